//! The commands with which an operator decides what a network partition has left open: the
//! conflicts of single keys, and the blocked merge of an entire table.
//!
//! # Conflicts: `tombolo conflicts`, `resolve` and `undo`
//!
//! Suppose that n1 writes `red` and n2 writes `blue` to one key during a network partition. After
//! the merge, the table's conflict policy leads to one of two states:
//!
//! - The key keeps both values as siblings. `conflicts` lists the key as unresolved, and `resolve`
//!   chooses its value.
//! - The policy has discarded one value. `conflicts` lists that value from the node's conflict log,
//!   and `undo` restores it.
//!
//! # Blocked merges: `tombolo preview`, `approve` and `choose`
//!
//! Suppose that the table `carts` has `merge=manual`, and a partition between n1 and n2 heals. The
//! nodes do not merge the table, and each keeps serving its own data. `preview` shows what the
//! merge would change on one node. `approve` lets the merge proceed. `choose` keeps only the side
//! of the node that gets the command.
//!
//! The nodes compute the previews, and include them in their status.

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::bail;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tombolo_node::status::{
    Conflict, KeyVersion, Outcome, PendingMerge, PreviewStatus, TableStatus, Unresolved,
};
use tombolo_node::{Policy, PolicyParts, Status};
use tombolo_server::http::view::ConflictsView;

use crate::args::{ChoiceArgs, ConflictsArgs, PreviewArgs, ResolveArgs, TableArgs, UndoArgs};
use crate::client::{Api, ApiError, STATUS_TIMEOUT, percent_encoded};
use crate::exit::Exit;
use crate::tables::post_to_table;
use crate::terminal::{Page, Tone, print_error, print_json, print_line, wants_colours};
use crate::text::{Grid, age, bytes, counted, grouped, shell_word, shortened};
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

// Blocked merges.

/// Number of keys that are listed for each kind of change.
const MAX_LISTED_KEYS: usize = 8;

/// Runs `tombolo preview`.
pub fn preview(api: &Api, args: &PreviewArgs) -> Exit {
    let status = api.status(STATUS_TIMEOUT)?;
    let table = args.table.as_deref();
    // Without this check, a misspelt name would look like a table with nothing to merge.
    if let Some(name) = table
        && status.tables.iter().all(|table| table.name != name)
    {
        let known: Vec<&str> = status.tables.iter().map(|table| table.name.as_str()).collect();
        bail!("there is no table {name}. The tables are: {}", known.join(", "));
    }
    render_preview(&status, table, &api.hint(), wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo approve`.
pub fn approve(api: &Api, args: &TableArgs) -> Exit {
    let done = "is now merging with the other side; the table's conflict policy decides each \
                conflict";
    decide_merge(api, args, "tables/approve", done)
}

/// Runs `tombolo choose`.
pub fn choose(api: &Api, args: &TableArgs) -> Exit {
    let done = "will have the data of this node's side on every node; the discarded changes of the \
                other side go to the conflict log";
    decide_merge(api, args, "tables/choose", done)
}

fn decide_merge(api: &Api, args: &TableArgs, path: &str, done: &str) -> Exit {
    post_to_table(api, path, &args.table)?;
    print_line(format!("table {} {done}", args.table));
    print_line(format!("to follow the merge: tombolo status{}", api.hint()));
    Ok(ExitCode::SUCCESS)
}

/// Renders the previews of the node's blocked merges, for all tables or for the table `only`.
/// `hint`, from [`Api::hint`], is appended to the suggested commands.
fn render_preview(status: &Status, only: Option<&str>, hint: &str, colours: bool) -> Page {
    let tables = status.tables.iter().filter(|table| only.is_none_or(|name| table.name == name));
    let pending: Vec<&TableStatus> =
        tables.filter(|table| !table.pending_merges.is_empty()).collect();
    if pending.is_empty() {
        return no_blocked_merge(status);
    }
    let mut page = Page::new(colours);
    page.line(format!("preview of the blocked merges on {}", status.name));
    for table in pending {
        let policy = &table.config.policy;
        let merge = table.config.merge;
        page.gap().part(Tone::Strong, &table.name).line(format!("  policy={policy} merge={merge}"));
        page.add("", &counts(table, status.now).render("  ", colours));
        for peer in &table.pending_merges {
            keys(peer, &mut page);
        }
        // Each table ends with the commands that can follow, ready to copy.
        add_next_commands(table, status, hint, &mut page);
    }
    page
}

fn no_blocked_merge(status: &Status) -> Page {
    let mut page = Page::new(false);
    page.line(format!("no table on {} has a blocked merge", status.name));
    if status.rehearsing {
        page.line(
            "fault injection blocks all merges: when a node reconnects, its merges appear here",
        );
    } else {
        page.line(
            "to preview a table's merge after a future network partition, set merge=manual: \
             `tombolo alter TABLE --merge manual`",
        );
        page.line(
            "to preview all tables in a test, start the node with --fault-injection and send POST \
             /api/v1/fault-injection/rehearse?on=true",
        );
    }
    page
}

fn counts(table: &TableStatus, now: SystemTime) -> Grid<&PendingMerge> {
    // Without a preview the counts are not known yet, which is not the same as 0.
    let number = |pending: &PendingMerge, count: fn(&PreviewStatus) -> u64, tone| {
        pending
            .preview
            .as_ref()
            .map_or(("-".to_owned(), Tone::Plain), |it| counted(count(it), tone))
    };
    let previewed = |preview: &PreviewStatus| age(preview.looked, now) + " ago";
    Grid::of(&table.pending_merges)
        .column("PEER", |pending| &pending.peer)
        .column(">FOR", |pending| age(pending.since, now))
        .column(">PREVIEWED", |pending| pending.preview.as_ref().map_or("-".to_owned(), previewed))
        .toned(">ADD", |pending| number(pending, |it| it.adds, Tone::Plain))
        .toned(">UPDATE", |pending| number(pending, |it| it.updates, Tone::Plain))
        .toned(">DELETE", |pending| number(pending, |it| it.deletes, Tone::Plain))
        .toned(">CONFLICT", |pending| number(pending, |it| it.conflicts, Tone::Busy))
        .column("NOTE", |pending| note(pending, &table.config.policy))
}

fn note(pending: &PendingMerge, policy: &Policy) -> String {
    match &pending.preview {
        _ if pending.missing_memory.is_some() => {
            "not enough memory; see `tombolo status`".to_owned()
        }
        _ if !pending.blocked => "checking whether a merge is needed".to_owned(),
        None => "computing the preview; try again shortly".to_owned(),
        Some(preview) if preview.conflicts > 0 => {
            format!("conflicts: {}", policy.info().description)
        }
        Some(_) => String::new(),
    }
}

fn keys(pending: &PendingMerge, page: &mut Page) {
    let Some(preview) = &pending.preview else { return };
    let [added, deleted, conflicting] = &preview.keys;
    let lists = [
        ("added", added, preview.adds),
        ("deleted", deleted, preview.deletes),
        ("in conflict", conflicting, preview.conflicts),
    ];
    for (what, named, count) in lists {
        if !named.is_empty() {
            let shown: Vec<String> =
                named.iter().take(MAX_LISTED_KEYS).map(|key| key_text(key)).collect();
            // A preview names the first few keys only, but counts all.
            let more = if count > shown.len() as u64 { ", …" } else { "" };
            page.line(format!("  {}, {what}: {}{more}", pending.peer, shown.join(", ")));
        }
    }
}

fn key_text(key: &[u8]) -> String {
    shortened(&String::from_utf8_lossy(key), MAX_SHOWN_CHARS)
}

/// Adds the commands that end the blocked merge of `table`.
fn add_next_commands(table: &TableStatus, status: &Status, hint: &str, page: &mut Page) {
    let name = shell_word(&table.name);
    // A table with the policy `ignore` cannot be merged, so only `choose` applies.
    if table.config.policy != Policy::Ignore {
        page.line(format!("  to merge: tombolo approve {name}{hint}"));
    }
    page.line(format!("  to keep only the side of {}: tombolo choose {name}{hint}", status.name));
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tombolo_node::status::{
        Conflict, ConflictLogStatus, KeyVersion, Outcome, PendingMerge, PreviewStatus, TableStatus,
        Unresolved,
    };
    use tombolo_node::{Merge, Policy, Status, TableConfig};

    use super::{render_preview, *};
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

    fn table(name: &str) -> TableStatus {
        TableStatus {
            name: name.into(),
            config: TableConfig {
                policy: Policy::Newest,
                merge: Merge::Manual,
                ..TableConfig::last_writer_wins()
            },
            records: 1_200,
            writable: true,
            complete: true,
            ..Default::default()
        }
    }

    fn status(tables: Vec<TableStatus>) -> Status {
        Status { name: "n1".into(), now: at(100_000), tables, ..Default::default() }
    }

    #[test]
    fn a_preview_lists_the_changes_and_the_next_commands() {
        let preview = PreviewStatus {
            adds: 1_000,
            updates: 2,
            deletes: 0,
            conflicts: 1,
            keys: [
                (0..20).map(|index| format!("k{index}").into_bytes()).collect(),
                vec![],
                vec![b"a\x1bb".to_vec()],
            ],
            looked: at(96_000),
        };
        let blocked = PendingMerge {
            peer: "n2".into(),
            since: at(90_000),
            blocked: true,
            preview: Some(preview),
            missing_memory: None,
        };
        let early = PendingMerge {
            peer: "n3".into(),
            since: at(99_500),
            blocked: false,
            ..Default::default()
        };
        let carts = TableStatus { pending_merges: vec![blocked, early], ..table("carts") };
        let status = status(vec![carts, table("other")]);
        let golden = "\
preview of the blocked merges on n1

carts  policy=newest merge=manual
  PEER   FOR  PREVIEWED    ADD  UPDATE  DELETE  CONFLICT  NOTE
  n2    10 s    4 s ago  1,000       2       0         1  conflicts: the newest value wins
  n3     0 s          -      -       -       -         -  checking whether a merge is needed
  n2, added: k0, k1, k2, k3, k4, k5, k6, k7, …
  n2, in conflict: a?b
  to merge: tombolo approve carts --http h:1
  to keep only the side of n1: tombolo choose carts --http h:1
";
        assert_eq!(&*render_preview(&status, None, " --http h:1", false), golden);
        let none = render_preview(&status, Some("other"), "", false);
        assert!(none.starts_with("no table on n1 has a blocked merge\n"), "{none}");
        assert!(none.contains("merge=manual") && none.contains("rehearse"), "{none}");
    }
}
