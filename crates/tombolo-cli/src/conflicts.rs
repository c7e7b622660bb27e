//! `tombolo conflicts`, `tombolo resolve` and `tombolo undo`: inspect and decide conflicts.
//!
//! Suppose that n1 writes `red` and n2 writes `blue` to one key during a network partition. After
//! the merge, the table's conflict policy leads to one of two states:
//!
//! - The key keeps both values as siblings. `conflicts` lists the key as unresolved, and `resolve`
//!   chooses its value.
//! - The policy has discarded one value. `conflicts` lists that value from the node's conflict log,
//!   and `undo` restores it.

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::bail;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tombolo_node::status::{Conflict, KeyVersion, Outcome, Unresolved};
use tombolo_server::http::view::ConflictsView;

use crate::args::{ChoiceArgs, ConflictsArgs, ResolveArgs, UndoArgs};
use crate::client::{Api, ApiError, percent_encoded};
use crate::exit::Exit;
use crate::terminal::{Page, Tone, print_error, print_json, print_line, wants_colours};
use crate::text::{Grid, age, bytes, grouped, shell_word, shortened};
use crate::usage_error::UsageError;

/// Longest part of a key or value that is shown.
const MAX_SHOWN_CHARS: usize = 32;

/// Runs `tombolo conflicts`.
pub fn list(api: &Api, args: &ConflictsArgs) -> Exit {
    let table = args.table.as_ref().map(|table| format!("?table={}", percent_encoded(table)));
    let text = api.get_text(&format!("conflicts{}", table.unwrap_or_default()))?;
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&text);
    } else {
        let view: ConflictsView = api.parsed(&text)?;
        render(&view, SystemTime::now(), &api.hint(), wants_colours()).print();
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo resolve`.
pub fn resolve(api: &Api, args: &ResolveArgs) -> Exit {
    let body = resolve_body(args).map_err(UsageError)?;
    let became = match &args.choice {
        ChoiceArgs { take: Some(dot), .. } => format!("now has the value of the write {dot}"),
        ChoiceArgs { value: Some(_), .. } => "now has the given value".to_owned(),
        _ => "is now deleted".to_owned(),
    };
    let done = format!("table {}, key {}: resolved; the key {became}", args.table, args.key);
    post_decision(api, "conflicts/resolve", &body, &done)
}

fn resolve_body(args: &ResolveArgs) -> Result<Value, String> {
    if args.base64 {
        // Validate here, so that the error names the option and not an HTTP parameter.
        for text in [Some(&args.key), args.choice.value.as_ref()].into_iter().flatten() {
            BASE64_STANDARD.decode(text).map_err(|_| {
                format!("--base64: `{text}` is not valid base64. Leave --base64 out for plain text")
            })?;
        }
    }
    // The HTTP interface has a `_base64` variant of each parameter that may be binary.
    let name = |plain: &str| if args.base64 { format!("{plain}_base64") } else { plain.to_owned() };
    let mut body = json!({ "table": args.table });
    body[name("key")] = json!(args.key);
    match &args.choice {
        ChoiceArgs { take: Some(dot), .. } => body["take"] = json!(dot),
        ChoiceArgs { value: Some(value), .. } => body[name("value")] = json!(value),
        _ => body["delete"] = json!(true),
    }
    Ok(body)
}

/// Runs `tombolo undo`.
pub fn undo(api: &Api, args: &UndoArgs) -> Exit {
    // Without a table, the node looks for the id in all its tables.
    let body = json!({ "id": args.id, "table": args.table });
    let done = "undone. The discarded value is restored, and replicates to the other nodes";
    post_decision(api, "conflicts/undo", &body, &format!("{}: {done}", args.id))
}

/// Posts a resolution or an undo, and prints `done`. If the node refuses, the error suggests
/// `tombolo conflicts`.
fn post_decision(api: &Api, path: &str, body: &Value, done: &str) -> Exit {
    match api.post(path, body) {
        Ok(_) => print_line(done),
        Err(refusal @ ApiError::Refused(_)) => {
            print_error(refusal);
            bail!("`tombolo conflicts{}` lists the current conflicts", api.hint());
        }
        Err(error) => bail!(error),
    }
    Ok(ExitCode::SUCCESS)
}

/// Renders conflicts as text. Unresolved keys come first, each with the command that resolves it.
/// `hint`, from [`Api::hint`], is appended to these commands.
pub fn render(view: &ConflictsView, now: SystemTime, hint: &str, colours: bool) -> Page {
    let mut page = Page::new(colours);
    let (tone, headline) = headline(view);
    page.toned(tone, headline);
    for unresolved_key in &view.unresolved {
        page.gap().add("", &unresolved(unresolved_key, now, hint, colours));
    }
    if view.unresolved_left_out > 0 {
        page.gap()
            .line(format!("{} more unresolved keys are not listed", view.unresolved_left_out));
    }
    if !view.conflicts.is_empty() {
        page.gap().add("", &conflict_log(&view.conflicts, now).render("", colours));
        let undoable = view.conflicts.iter().any(|one| one.outcome != Outcome::Unresolved);
        if undoable {
            page.gap()
                .line(format!("to restore a discarded value: tombolo undo ID --table TABLE{hint}"));
        }
    }
    if view.conflicts_left_out > 0 {
        page.line(format!("{} older conflicts are not listed", view.conflicts_left_out));
    }
    for (table, conflict_log) in &view.conflict_logs {
        if conflict_log.dropped > 0 {
            let line = format!(
                "the conflict log of table {table} dropped its {} oldest entries to stay within \
                 {}: raise --conflict-log-bytes to keep more",
                grouped(conflict_log.dropped),
                bytes(conflict_log.limit as u64)
            );
            page.toned(Tone::Busy, line);
        }
    }
    page
}

fn headline(view: &ConflictsView) -> (Tone, String) {
    let unresolved: usize = view.unresolved.len() + view.unresolved_left_out;
    let logged = view.conflicts.len() + view.conflicts_left_out;
    match (unresolved, logged) {
        (0, 0) => {
            (Tone::Plain, "no unresolved conflicts, and the conflict log is empty".to_owned())
        }
        (0, _) => (Tone::Plain, "no unresolved conflicts".to_owned()),
        (1, _) => (Tone::Bad, "1 key has an unresolved conflict".to_owned()),
        _ => (Tone::Bad, format!("{unresolved} keys have unresolved conflicts")),
    }
}

/// Renders one unresolved key with its values, and the command to resolve it.
fn unresolved(unresolved_key: &Unresolved, now: SystemTime, hint: &str, colours: bool) -> Page {
    let mut page = Page::new(colours);
    page.line(format!(
        "table {}, key {}, unresolved for {}: {}",
        unresolved_key.table,
        shortened(&unresolved_key.key_text, MAX_SHOWN_CHARS),
        age(unresolved_key.since, now),
        unresolved_key.cause
    ));
    // Siblings are sorted by their HLC timestamps, so the newest is the last.
    let dot =
        unresolved_key.siblings.last().map_or("NODE:SEQ@PROCESS", |sibling| sibling.dot.as_str());
    let read = |sibling: &KeyVersion| {
        if sibling.dot == dot { "  (newest; readers see this value)" } else { "" }
    };
    let grid = Grid::of(&unresolved_key.siblings)
        .column("WRITE", |sibling| &sibling.dot)
        .column(">WRITTEN", |sibling| age(sibling.written, now) + " ago")
        .column("VALUE", |sibling| value(sibling) + read(sibling));
    page.add("", &grid.render("  ", colours));
    let (key, flag) = key_argument(unresolved_key);
    // Suggests the newest value, which readers see already.
    let command = format!(
        "tombolo resolve {} {key} --take {}{flag}{hint}",
        shell_word(&unresolved_key.table),
        shell_word(dot)
    );
    page.line(format!("  to resolve: {command}"));
    page.line("  or replace --take with --value VALUE or with --delete");
    page
}

/// Returns the key as a shell argument for `tombolo resolve`, and ` --base64` if the key had to be
/// encoded.
fn key_argument(unresolved_key: &Unresolved) -> (String, &'static str) {
    let key_text = str::from_utf8(&unresolved_key.key).ok().filter(|key| {
        // clap would read a key that begins with a dash as an option.
        !key.contains(crate::terminal::is_unprintable) && !key.starts_with('-') && !key.is_empty()
    });
    // In a typed table, the encoded bytes of a key may be valid text, but not the text that names
    // the key.
    let key_text = key_text.filter(|key| *key == unresolved_key.key_text);
    match key_text {
        Some(key) => (shell_word(key), ""),
        None => (shell_word(&BASE64_STANDARD.encode(&unresolved_key.key)), " --base64"),
    }
}

fn conflict_log(conflicts: &[Conflict], now: SystemTime) -> Grid<&Conflict> {
    let open = |one: &&Conflict| one.outcome == Outcome::Unresolved && one.settled.is_none();
    // Unresolved conflicts come first, whatever their age, because they need a decision.
    let first = conflicts.iter().filter(open);
    let rest = conflicts.iter().filter(|one| !open(one));
    Grid::of(first.chain(rest))
        .column("ID", |one| &one.id)
        .column(">AGE", |one| age(one.at, now))
        .column("TABLE", |one| &one.table)
        .column("KEY", |one| shortened(&one.key_text, MAX_SHOWN_CHARS))
        .column("POLICY", |one| &one.policy)
        .toned("RESOLUTION", |one| match (one.outcome, one.settled) {
            (Outcome::Unresolved, Some(_)) => ("resolved later".to_owned(), Tone::Faint),
            (Outcome::Unresolved, None) => ("unresolved".to_owned(), Tone::Bad),
            (Outcome::Collapsed, _) => ("resolved".to_owned(), Tone::Plain),
            (other, _) => (other.to_string(), Tone::Plain),
        })
        .column("KEPT", |one| one.kept.as_ref().map_or_else(|| "-".to_owned(), version))
        .column("DISCARDED", |one| one.lost.iter().map(version).collect::<Vec<_>>().join(", "))
}

fn version(version: &KeyVersion) -> String {
    format!("{} ({})", value(version), version.dot)
}

fn value(version: &KeyVersion) -> String {
    match &version.value_text {
        Some(value) => shortened(value, MAX_SHOWN_CHARS),
        None => "a delete".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tombolo_node::status::{Conflict, ConflictLogStatus, KeyVersion, Outcome, Unresolved};

    use super::*;
    use crate::args::{Cli, Command};
    use crate::fixtures::at;

    fn version(dot: &str, value: Option<&str>) -> KeyVersion {
        KeyVersion {
            dot: dot.into(),
            written: at(90_000),
            value_text: value.map(str::to_owned),
            value: value.map(|text| text.as_bytes().to_vec()),
            ..Default::default()
        }
    }

    fn conflict(id: &str, outcome: Outcome) -> Conflict {
        Conflict {
            id: id.into(),
            at: at(95_000),
            table: "carts".into(),
            key: b"ada".to_vec(),
            key_text: "ada".into(),
            policy: "newest".into(),
            outcome,
            kept: Some(version("n2:9", Some("two"))),
            lost: vec![version("n1:4", Some("one")), version("n1:5", None)],
            settled: None,
        }
    }

    fn view() -> ConflictsView {
        let unresolved_key = Unresolved {
            table: "carts".into(),
            key: b"it's".to_vec(),
            key_text: "it's".into(),
            since: at(90_000),
            cause: "the policy merge_only keeps all values".into(),
            siblings: vec![version("n1:7", Some("a\x1b[2J")), version("n3:2", Some("b"))],
        };
        let open = Conflict { kept: None, ..conflict("00000000000000bb", Outcome::Unresolved) };
        let conflict_log =
            ConflictLogStatus { dropped: 1_200, limit: 1 << 20, ..Default::default() };
        ConflictsView {
            conflicts: vec![conflict("00000000000000aa", Outcome::Discarded), open],
            unresolved: vec![unresolved_key],
            conflict_logs: [("carts".to_owned(), conflict_log)].into(),
            conflicts_left_out: 3,
            unresolved_left_out: 0,
        }
    }

    #[test]
    fn unresolved_keys_come_first_with_the_command_to_resolve_them() {
        let golden = "\
1 key has an unresolved conflict

table carts, key it's, unresolved for 10 s: the policy merge_only keeps all values
  WRITE   WRITTEN  VALUE
  n1:7   10 s ago  a?[2J
  n3:2   10 s ago  b  (newest; readers see this value)
  to resolve: tombolo resolve carts 'it'\\''s' --take n3:2 --http h:1
  or replace --take with --value VALUE or with --delete

ID                AGE  TABLE  KEY  POLICY  RESOLUTION  KEPT        DISCARDED
00000000000000bb  5 s  carts  ada  newest  unresolved  -           one (n1:4), a delete (n1:5)
00000000000000aa  5 s  carts  ada  newest  discarded   two (n2:9)  one (n1:4), a delete (n1:5)

to restore a discarded value: tombolo undo ID --table TABLE --http h:1
3 older conflicts are not listed
the conflict log of table carts dropped its 1,200 oldest entries to stay within 1.0 MiB: raise \
--conflict-log-bytes to keep more
";
        assert_eq!(&*render(&view(), at(100_000), " --http h:1", false), golden);
    }

    #[test]
    fn a_key_that_cannot_be_typed_is_given_in_base64() {
        for (key, base64) in
            [(&b"\xff"[..], "'/w=='"), (b"-x", "'LXg='"), (b"", "''"), (b"a\nb", "YQpi")]
        {
            let mut view = view();
            view.unresolved[0].key = key.to_vec();
            let text = render(&view, at(0), "", false);
            assert!(text.contains(&format!("carts {base64} --take n3:2 --base64\n")), "{text}");
        }
    }

    #[test]
    fn a_conflict_that_the_policy_has_decided_is_shown_as_resolved() {
        let conflicts = vec![conflict("00000000000000aa", Outcome::Collapsed)];
        let text =
            render(&ConflictsView { conflicts, ..Default::default() }, at(100_000), "", false);
        assert!(text.contains("newest  resolved    two (n2:9)"), "{text}");
    }

    #[test]
    fn the_absence_of_conflicts_is_reported() {
        let text = render(&ConflictsView::default(), at(0), "", false);
        assert_eq!(&*text, "no unresolved conflicts, and the conflict log is empty\n");
    }

    fn resolve_args(arguments: &[&str]) -> Result<ResolveArgs, String> {
        let all = ["tombolo", "resolve", "carts", "ada"].iter().chain(arguments);
        match Cli::try_parse_from(all).map_err(|error| error.to_string())?.command {
            Command::Resolve(command) => Ok(command.args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn resolve_takes_exactly_one_choice() {
        let body = |arguments: &[&str]| resolve_body(&resolve_args(arguments).unwrap()).unwrap();
        assert_eq!(
            body(&["--take", "n1:7"]),
            json!({"table": "carts", "key": "ada", "take": "n1:7"})
        );
        assert_eq!(body(&["--delete"]), json!({"table": "carts", "key": "ada", "delete": true}));
        assert_eq!(
            body(&["--value", "-1"]),
            json!({"table": "carts", "key": "ada", "value": "-1"})
        );
        let error = resolve_args(&[]).unwrap_err();
        assert!(error.contains("--take") && error.contains("--delete"), "{error}");
        let error = resolve_args(&["--take", "n1:7", "--delete"]).unwrap_err();
        assert!(error.contains("cannot be used with"), "{error}");
    }

    #[test]
    fn base64_is_checked_before_it_is_sent() {
        let error = resolve_body(&resolve_args(&["--delete", "--base64"]).unwrap()).unwrap_err();
        assert_eq!(error, "--base64: `ada` is not valid base64. Leave --base64 out for plain text");
        let mut args = resolve_args(&["--value", "/w==", "--base64"]).unwrap();
        args.key = "Zm8=".into();
        let body = json!({"table": "carts", "key_base64": "Zm8=", "value_base64": "/w=="});
        assert_eq!(resolve_body(&args).unwrap(), body);
    }
}
