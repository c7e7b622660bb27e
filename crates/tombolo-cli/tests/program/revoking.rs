//! Tests that a revoked user or password stays revoked after a crash or a restore, and that a node
//! logs each setting that the cluster overrides.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::common::{Node, tombolo, wait_until};

/// The files of a node that writes no periodic snapshot.
struct Machine(TempDir);

impl Machine {
    fn new() -> Machine {
        let machine = Machine(tempfile::tempdir().unwrap());
        fs::write(machine.path("acl"), "").unwrap();
        machine
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn start(&self, name: &str, more: &[&str]) -> Node {
        let [dir, acl] = ["data", "acl"].map(|name| self.path(name));
        let flags = ["--data-dir", &dir, "--acl-file", &acl, "--snapshot-every", "1h"];
        let node = Node::start(name, &[&flags, more].concat());
        node.wait_until_ready();
        node
    }
}

#[track_caller]
fn run(node: &Node, line: &str) {
    assert_eq!(node.call(&line.split(' ').collect::<Vec<_>>()).error(), None, "{line}");
}

fn admits_ada(node: &Node) -> bool {
    node.call(&["AUTH", "ada", "old"]).error().is_none()
}

fn wait_for_snapshot(node: &Node, table: &str) {
    wait_until(table, || node.status().unwrap().snapshots.unwrap().tables.contains_key(table));
}

#[test]
fn each_revocation_outlasts_a_crash_right_after_its_reply() {
    for revocation in ["ACL DELUSER ada", "ACL SETUSER ada resetpass >new", "ACL LOAD"] {
        let machine = Machine::new();
        let mut first = machine.start("n1", &[]);
        run(&first, "ACL SETUSER ada on >old");
        first.process.signal(Signal::TERM);
        first.process.wait();
        let second = machine.start("n1", &[]);
        assert!(admits_ada(&second));
        run(&second, revocation);
        drop(second);
        assert!(!admits_ada(&machine.start("n1", &[])), "{revocation}");
    }
}

#[test]
fn a_node_saves_the_changes_of_its_peer_and_logs_the_settings_that_they_override() {
    let machines = [Machine::new(), Machine::new()];
    fs::write(machines[1].path("acl"), "user ada on >old").unwrap();
    let policy = ["--maxmemory-policy", "allkeys-lru"];
    let one = machines[0].start("n1", &[]);
    let two = machines[1].start("n2", &["--join", &one.cluster()]);
    run(&one, "ACL SETUSER ada on >old");
    run(&one, "CONFIG SET maxmemory-policy allkeys-lfu");
    for table in ["tombolo:users", "tombolo:settings", "default"] {
        wait_for_snapshot(&two, table);
    }
    run(&one, "ACL DELUSER ada");
    run(&two, "ACL SAVE");
    drop((one, two));

    fs::write(machines[1].path("acl"), "user eve on >pw").unwrap();
    let flags = [&["--bootstrap", "--consistency", "eventual"][..], &policy].concat();
    let alone = machines[1].start("n2", &flags);
    assert!(!admits_ada(&alone));
    alone.process.wait_for_output(r#"differ from the file in ["eve"]"#);
    alone.process.wait_for_output("--consistency eventual does not apply to database 0");
    alone.process.wait_for_output("evict=allkeys-lru");
    run(&alone, "CONFIG SET maxmemory-policy noeviction");
    alone.process.wait_for_output("--maxmemory-policy allkeys-lru does not apply");
}

#[test]
fn a_restore_brings_back_a_deleted_user_only_on_request() {
    let machine = Machine::new();
    let node = machine.start("n1", &[]);
    let tool = |args: &[&str]| {
        let place = [&machine.path("backup"), "--http", &node.http()];
        let output = tombolo().args(args).args(place).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run(&node, "ACL SETUSER ada on >old");
    tool(&["backup"]);
    run(&node, "ACL DELUSER ada");
    assert!(tool(&["restore"]).contains("users were not changed"));
    assert!(!admits_ada(&node));
    tool(&["restore", "--table", "tombolo:users"]);
    assert!(admits_ada(&node));
}

#[test]
fn loading_an_acl_file_that_hangs_times_out() {
    let machine = Machine::new();
    let node = machine.start("n1", &[]);
    fs::remove_file(machine.path("acl")).unwrap();
    // A pipe without a writer cannot be opened.
    assert!(Command::new("mkfifo").arg(machine.path("acl")).status().unwrap().success());
    let reply = node.call(&["ACL", "LOAD"]);
    assert!(reply.error().is_some_and(|error| error.contains("does not respond")), "{reply:?}");
}
