//! The Raft group of the strict tables from an operator's view: disks that are lost or damaged,
//! voters that are replaced, and a lost majority.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_cli::client::Reply;
use tombolo_node::status::StrictStatus;

use crate::common::{Node, free_ports, tombolo, wait_for, wait_until, wait_until_healthy};

/// The ports and disks of four machines. The nodes of the first three name each other in `--join`.
struct Machines {
    folder: TempDir,
    ports: [u16; 4],
    /// The value of `--ack-timeout`. The default is short, for tests that wait for a refusal.
    ack_timeout: &'static str,
}

impl Machines {
    fn new() -> Machines {
        let ports = [(); 4].map(|()| free_ports(3));
        Machines { folder: tempfile::tempdir().unwrap(), ports, ack_timeout: "1s" }
    }

    /// Returns machines for a test that cannot repeat its writes after a timeout.
    fn with_long_ack_timeout() -> Machines {
        Machines { ack_timeout: "10s", ..Machines::new() }
    }

    fn disk(&self, at: usize) -> PathBuf {
        self.folder.path().join(at.to_string())
    }

    /// Starts a node whose numbered databases are strict.
    fn start_with(&self, at: usize, more: &[&str]) -> Node {
        let disk = self.disk(at);
        let usual = ["--consistency=strict", "--ack-timeout", self.ack_timeout, "--data-dir"];
        let arguments = [&usual[..], &[disk.to_str().unwrap()], more].concat();
        Node::start_on(self.ports[at], &format!("n{}", at + 1), &arguments)
    }

    fn start(&self, at: usize) -> Node {
        let join = [0, 1, 2].map(|at| format!("127.0.0.1:{}", self.ports[at] + 2));
        self.start_with(at, &["--join", &join.join(",")])
    }

    /// Starts three nodes that all vote.
    fn trio(&self) -> [Node; 3] {
        let nodes = [0, 1, 2].map(|at| self.start(at));
        wait_until_healthy(&nodes);
        set(&nodes[0], "first", "kept from the beginning");
        wait_for_voters(&nodes.each_ref(), "n1 n2 n3");
        nodes
    }
}

fn group(node: &Node) -> StrictStatus {
    node.status().and_then(|status| status.strict).unwrap_or_default()
}

/// Waits until each of `nodes` sees exactly these voters, and all of them up to date.
fn wait_for_voters(nodes: &[&Node], names: &str) {
    let sees_them = |node: &&Node| {
        let group = group(node);
        let voters: Vec<&str> = group.voters().map(|voter| voter.name.as_str()).collect();
        voters.join(" ") == names && group.voters().all(|voter| voter.up && voter.lag == Some(0))
    };
    wait_until(&format!("the voters {names}"), || nodes.iter().all(sees_them));
}

/// Repeats an idempotent command, until the node has a majority for it.
fn call_retrying(node: &Node, command: &[&str]) -> Reply {
    node.wait_until_ready();
    let is_served = |reply: &Reply| !matches!(reply, Reply::Error(_));
    wait_for(&command.join(" "), || Some(node.call(command)).filter(is_served))
}

fn set(node: &Node, key: &str, value: &str) {
    assert_eq!(call_retrying(node, &["SET", key, value]), Reply::Simple("OK".into()));
}

fn assert_value(node: &Node, key: &str, value: &str) {
    assert_eq!(call_retrying(node, &["GET", key]), Reply::Bulk(Some(value.into())), "{key}");
}

/// Runs a command of `tombolo` against a node. Returns its exit status and all that it printed.
fn operate(node: &Node, args: &[&str]) -> (i32, String) {
    let output = tombolo().args(args).args(["--http", &node.http()]).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

fn wait_for_alarm(node: &Node, word: &str) {
    wait_until("an alarm", || !group(node).alarms.is_empty());
    let (code, text) = operate(node, &["status"]);
    assert!(code == 1 && text.contains("an alarm") && text.contains(word), "{text}");
    assert!(node.request("GET", "/metrics").body.contains("\ntombolo_strict_alarms 1\n"));
}

#[test]
fn a_strict_table_without_a_data_directory_is_refused_with_the_remedy() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    let (code, text) = operate(&node, &["create", "jobs", "--consistency", "strict"]);
    assert!(code == 1 && text.contains("--data-dir"), "{text}");
    assert_eq!(node.status().unwrap().tables.len(), 1);
}

#[test]
fn a_database_that_exists_does_not_become_strict_and_the_log_says_so() {
    let machines = Machines::new();
    let mut node = Node::start("n1", &["--data-dir", machines.disk(0).to_str().unwrap()]);
    set(&node, "old", "value");
    node.process.signal(Signal::TERM);
    node.process.wait();
    let node = machines.start_with(0, &[]);
    node.process.wait_for_output("--consistency strict does not apply");
    assert_value(&node, "old", "value");
}

#[test]
fn a_lock_and_its_fencing_token_survive_the_kill_of_all_nodes() {
    let page = include_str!("../../../../docs/how-to/recipes/lock.md");
    let script = page.split("```lua").nth(1).unwrap().split("```").next().unwrap();
    let lock = |node: &Node, holder| {
        assert_value(node, "first", "kept from the beginning");
        node.call(&["EVAL", script, "2", "lock", "token", holder, "600000"])
    };
    let machines = Machines::with_long_ack_timeout();
    let nodes = machines.trio();
    assert_eq!(lock(&nodes[1], "ada"), Reply::Integer(1));
    // Dropping a node kills its process.
    drop(nodes);
    let nodes = [2, 0].map(|at| machines.start(at));
    assert_eq!(lock(&nodes[0], "bob"), Reply::Bulk(None));
    assert_value(&nodes[1], "first", "kept from the beginning");
    assert_eq!(nodes[1].call(&["DELEX", "lock", "IFEQ", "ada"]), Reply::Integer(1));
    assert_eq!(lock(&nodes[0], "bob"), Reply::Integer(2));
    assert!(!nodes[0].process.output().contains("openraft"));
}

#[test]
fn a_node_that_lost_its_disk_does_not_vote_until_it_has_learned_everything() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    drop(three);
    set(&one, "late", "only on two disks");
    drop([one, two]);
    fs::remove_dir_all(machines.disk(1)).unwrap();
    // These two nodes would be a majority, but neither has the write.
    let [two, three] = [1, 2].map(|at| machines.start(at));
    for node in [&two, &three] {
        wait_until("a link", || node.status().is_some_and(|status| !status.links.is_empty()));
    }
    // Long enough for an election, if they could hold one.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        for node in [&two, &three] {
            let reply = node.call(&["GET", "late"]);
            let code = reply.error().and_then(|error| error.split(' ').next());
            assert!(matches!(code, Some("TRYAGAIN" | "LOADING")), "{reply:?}");
            assert_eq!(group(node).leader, None);
        }
    }
    let one = machines.start(0);
    wait_for_voters(&[&one, &two, &three], "n1 n2 n3");
    drop(one);
    assert_value(&two, "late", "only on two disks");
}

#[test]
fn a_voter_that_is_forgotten_is_replaced_by_a_new_node() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    drop(three);
    wait_until("n3 is forgotten", || operate(&one, &["forget", "n3"]).0 == 0);
    let four = machines.start(3);
    wait_for_voters(&[&one, &two, &four], "n1 n2 n4");
    drop(one);
    assert_value(&four, "first", "kept from the beginning");
}

#[test]
fn a_survivor_stays_ready_without_a_majority_and_can_be_recovered() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    let metrics = || one.request("GET", "/metrics").body;
    wait_until("the lag is known", || metrics().contains("tombolo_lag_seconds{node=\"n2\"}"));
    let (code, text) = operate(&one, &["recover", "--yes"]);
    assert!(code == 1 && text.contains("majority"), "{text}");
    drop([two, three]);
    wait_until("no link", || one.status().is_some_and(|status| status.links.is_empty()));
    wait_until("no majority", || group(&one).unavailable.is_some());
    assert_eq!(one.request("GET", "/ready").code, 200);
    assert!(operate(&one, &["status"]).1.contains("strict tables are unavailable on this node"));
    assert!(operate(&one, &["check"]).1.contains("the strict tables have a fault on n1"));
    assert!(format!("{:?}", one.call(&["INFO", "tombolo"])).contains("strict_available:0"));
    assert!(format!("{:?}", one.call(&["TOMBOLO", "STATUS"])).contains("unavailable"));

    let (code, text) = operate(&one, &["recover"]);
    assert!(code == 2 && text.contains("second holder") && text.contains("--yes"), "{text}");
    assert_eq!(one.request("POST", "/api/v1/strict/recover").code, 400);
    assert_eq!(group(&one).recoveries, 0);
    let (code, text) = operate(&one, &["recover", "--yes"]);
    assert_eq!(code, 0, "{text}");
    assert_value(&one, "first", "kept from the beginning");
    set(&one, "after", "the recovery");
    // If the lost voters return after all, they adopt the survivor's state.
    let [two, three] = [1, 2].map(|at| machines.start(at));
    wait_for_voters(&[&one, &two, &three], "n1 n2 n3");
    assert_value(&three, "after", "the recovery");
}

#[test]
fn two_raft_groups_that_meet_do_not_merge_and_raise_an_alarm() {
    let machines = Machines::new();
    let [one, two] = [0, 1].map(|at| machines.start_with(at, &[]));
    set(&one, "owner", "n1");
    set(&two, "owner", "n2");
    drop(two);
    let two = machines.start_with(1, &["--join", &one.cluster()]);
    for (node, name) in [(&one, "n1"), (&two, "n2")] {
        wait_for_alarm(node, "group");
        assert_value(node, "owner", name);
    }
}

/// Flips a bit of `text` in the files below `path`. Returns the number of changed files.
fn damage(path: &Path, text: &str) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| damage(&entry.unwrap().path(), text)).sum();
    }
    let mut bytes = fs::read(path).unwrap();
    let Some(at) = bytes.windows(text.len()).position(|it| it == text.as_bytes()) else { return 0 };
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
    1
}

#[test]
fn a_damaged_log_raises_an_alarm_and_harms_no_other_node() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    // Damage at the very end of the log would count as a torn write.
    set(&three, "second", "behind the damage");
    wait_for_voters(&[&three], "n1 n2 n3");
    drop(three);
    assert_eq!(damage(&machines.disk(2).join("strict"), "kept from the beginning"), 1);
    let three = machines.start(2);
    wait_for_alarm(&three, "damaged");
    for node in [&one, &two, &three] {
        assert_value(node, "first", "kept from the beginning");
    }
    wait_for_alarm(&one, "n3 does not vote");
    assert!(!group(&one).voters().any(|voter| voter.name == "n3" && voter.up));
}

#[test]
fn two_voters_that_restart_serve_while_the_third_is_frozen() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    three.process.signal(Signal::STOP);
    drop([one, two]);
    let nodes = [0, 1].map(|at| machines.start(at));
    assert_value(&nodes[0], "first", "kept from the beginning");
}

#[test]
fn a_removed_node_ends_and_never_starts_with_its_files_again() {
    let machines = Machines::new();
    let [one, two, three] = machines.trio();
    let (code, text) = operate(&one, &["remove", "n3x"]);
    assert!(code == 1 && text.contains("nothing was done. Did you mean n3?"), "{text}");
    assert_eq!(operate(&one, &["remove", "n3x", "--if-exists"]).0, 0);
    assert_eq!(operate(&one, &["remove", "n1", "--if-exists"]).0, 1, "a node cannot remove itself");
    for (name, mut node) in [("n3", three), ("n2", two)] {
        let (code, text) = operate(&one, &["remove", name]);
        assert_eq!(code, 0, "{text}");
        assert!(node.process.wait().success());
    }
    assert_value(&one, "first", "kept from the beginning");
    wait_for_voters(&[&one], "n1");
    let mut three = machines.start(2);
    assert!(!three.process.wait().success());
    assert!(three.process.output().contains("empty its data directory"));
}

#[test]
fn a_restore_takes_no_number_from_a_strict_table_and_gives_a_new_cluster_its_numbers() {
    let machines = Machines::new();
    let [one, other] = [0, 1].map(|at| machines.start_with(at, &[]));
    let [older, newer] = ["older", "newer"].map(|name| machines.folder.path().join(name));
    let [older, newer] = [&older, &newer].map(|path| path.to_str().unwrap());
    let run = |node: &Node, args: &[&str]| {
        let (code, text) = operate(node, args);
        assert_eq!(code, 0, "{args:?}: {text}");
    };
    call_retrying(&one, &["TOMBOLO", "CREATE", "cache", "INDEX", "1"]);
    run(&one, &["backup", older]);
    call_retrying(&one, &["TOMBOLO", "CREATE", "locks", "CONSISTENCY", "strict", "INDEX", "7"]);
    run(&one, &["backup", newer]);
    run(&one, &["restore", older, "--exact"]);
    other.wait_until_ready();
    run(&other, &["restore", newer]);
    for node in [&one, &other] {
        call_retrying(node, &["SELECT", "7"]);
        assert!(node.status().unwrap().tables.iter().all(|table| table.name != "db7"));
    }
}

fn create(node: &Node, name: &str) {
    call_retrying(node, &["TOMBOLO", "CREATE", name, "CONSISTENCY", "strict", "INDEX", "7"]);
}

#[test]
fn a_drop_frees_a_number_through_a_crash_and_a_restore_says_that_it_is_taken() {
    let machines = Machines::with_long_ack_timeout();
    let backup = machines.folder.path().join("backup").display().to_string();
    let mut node = machines.start_with(0, &[]);
    create(&node, "locks");
    assert_eq!(operate(&node, &["backup", &backup]).0, 0);
    node.process.signal(Signal::TERM);
    node.process.wait();
    let node = machines.start_with(0, &[]);
    call_retrying(&node, &["TOMBOLO", "DROP", "locks"]);
    drop(node);
    let node = machines.start_with(0, &[]);
    create(&node, "jobs");
    let (code, output_text) = operate(&node, &["restore", &backup]);
    assert!(
        code == 1 && output_text.contains("database 7 is the strict table jobs"),
        "{output_text}"
    );
}
