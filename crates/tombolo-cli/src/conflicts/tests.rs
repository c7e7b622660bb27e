use clap::Parser;
use tombolo_node::status::{Conflict, ConflictLogStatus, KeyEvent, Outcome, Unresolved};

use super::*;
use crate::args::{Cli, Command};
use crate::fixtures::at;

fn event(dot: &str, value: Option<&str>) -> KeyEvent {
    KeyEvent {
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
        kept: Some(event("n2:9", Some("two"))),
        lost: vec![event("n1:4", Some("one")), event("n1:5", None)],
        settled: None,
    }
}

fn view() -> ConflictsView {
    let waiting = Unresolved {
        table: "carts".into(),
        key: b"it's".to_vec(),
        key_text: "it's".into(),
        since: at(90_000),
        cause: "the policy merge_only keeps all values".into(),
        siblings: vec![event("n1:7", Some("a\x1b[2J")), event("n3:2", Some("b"))],
    };
    let open = Conflict { kept: None, ..conflict("00000000000000bb", Outcome::Unresolved) };
    let ledger = ConflictLogStatus { dropped: 1_200, limit: 1 << 20, ..Default::default() };
    ConflictsView {
        conflicts: vec![conflict("00000000000000aa", Outcome::Discarded), open],
        unresolved: vec![waiting],
        conflict_logs: [("carts".to_owned(), ledger)].into(),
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
    let text = render(&ConflictsView { conflicts, ..Default::default() }, at(100_000), "", false);
    assert!(text.contains("newest  resolved    two (n2:9)"), "{text}");
}

#[test]
fn an_empty_list_is_stated() {
    let text = render(&ConflictsView::default(), at(0), "", false);
    assert_eq!(&*text, "no unresolved conflicts, and the conflict log is empty\n");
}

fn resolve_args(arguments: &[&str]) -> Result<ResolveArgs, String> {
    let all = ["tombolo", "resolve", "carts", "ada"].iter().chain(arguments);
    match Cli::try_parse_from(all).map_err(|error| error.to_string())?.command {
        Command::Resolve(asked) => Ok(asked.args),
        other => panic!("{other:?}"),
    }
}

#[test]
fn one_choice_is_sent_and_no_other_number_is_taken() {
    let body = |arguments: &[&str]| resolve_body(&resolve_args(arguments).unwrap()).unwrap();
    assert_eq!(body(&["--take", "n1:7"]), json!({"table": "carts", "key": "ada", "take": "n1:7"}));
    assert_eq!(body(&["--delete"]), json!({"table": "carts", "key": "ada", "delete": true}));
    assert_eq!(body(&["--value", "-1"]), json!({"table": "carts", "key": "ada", "value": "-1"}));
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
