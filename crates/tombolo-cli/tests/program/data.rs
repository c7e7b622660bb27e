//! The commands for records: `get`, `set`, `del`, `scan`, `watch` and `top`.

use std::process::Output;

use crate::common::{Node, Process, tombolo};

pub fn run(node: &Node, arguments: &[&str]) -> Output {
    let mut command = tombolo();
    command.args(arguments).args(["--http", &node.http()]);
    command.output().unwrap()
}

/// Runs a command that must succeed, and returns what it printed.
#[track_caller]
pub fn run_ok(node: &Node, arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = run(node, arguments);
    assert!(status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

#[test]
fn records_are_written_read_listed_and_deleted() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    run_ok(&node, &["set", "user:1", "-5 ü", "--ttl", "5m"]);
    run_ok(&node, &["set", "room:1", "chess"]);
    assert_eq!(run_ok(&node, &["get", "user:1"]), "-5 ü\n");
    assert_eq!(run_ok(&node, &["scan", "room:*"]), "room:1\n");
    assert_eq!(run_ok(&node, &["scan", "user:*", "--values"]), "user:1\t-5 ü\n");
    let output = run(&node, &["create", "tags", "--fragments", "4"]);
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && output_text.contains("fragments were removed in 0.4.0"),
        "{output_text}"
    );
    run_ok(&node, &["create", "tags", "--kind", "bag"]);
    for tag in ["new", "old"] {
        run_ok(&node, &["set", "a", tag, "--table", "tags"]);
    }
    let tags = run_ok(&node, &["scan", "--values", "--table", "tags"]);
    assert!(tags.lines().count() == 2 && tags.contains("a\tnew\n"), "{tags}");
    let several = run(&node, &["get", "a", "--table", "tags"]);
    assert!(String::from_utf8_lossy(&several.stderr).contains("tombolo scan"));
    run_ok(&node, &["del", "room:1", "user:1"]);
    assert_eq!(run_ok(&node, &["scan"]), "");
    let missing = run(&node, &["get", "user:1"]);
    assert_eq!(missing.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("no such key"));
    assert_eq!(run(&node, &["del", "user:1"]).status.code(), Some(1));
    let unknown = run(&node, &["get", "a", "--table", "x"]);
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("the tables are: default, tags"));
}

#[test]
fn a_watch_prints_the_records_and_each_change() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    run_ok(&node, &["set", "room:1", "chess"]);
    let mut command = tombolo();
    command.args(["watch", "room:*", "--http", &node.http()]);
    let watch = Process::start(command);
    watch.wait_for_output("insert\troom:1\tchess\n");
    run_ok(&node, &["set", "user:1", "ada"]);
    run_ok(&node, &["set", "room:1", "go"]);
    run_ok(&node, &["del", "room:1"]);
    watch.wait_for_output("update\troom:1\tgo\ndelete\troom:1\tgo\n");
    assert!(!watch.output().contains("ada"));
}

#[test]
fn top_prints_one_frame_without_a_terminal() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    assert!(run_ok(&node, &["top"]).contains("default"));
}
