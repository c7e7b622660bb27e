//! The checks and the waiting of `tombolo status`, and the subcommands that they replace.

use rustix::process::Signal;
use tombolo_node::Status;

use crate::common::{Node, Process, free_ports, tombolo, trio, wait_until};
use crate::data::{run, run_ok};

/// Returns the exit statuses of the checks `alive`, `synced` and `healthy`.
fn exit_statuses(node: &Node) -> [i32; 3] {
    ["alive", "synced", "healthy"]
        .map(|check| run(node, &["status", "--check", check]).status.code().unwrap())
}

fn start_waiting(http: &str, arguments: &[&str]) -> Process {
    let mut command = tombolo();
    command.args(["status", "--wait", "--http", http]).args(arguments);
    Process::start(command)
}

/// Starts n1 with 1,500 records of 1 kB, and n2, which receives them at `sync_rate`.
fn start_initial_sync(sync_rate: &str) -> [Node; 2] {
    let first = Node::start("n1", &["--sync-rate", sync_rate]);
    first.wait_until_ready();
    let fill = "for i = 1, 1500 do redis.call('SET', i, string.rep('x', 1000)) end";
    assert_eq!(first.call(&["EVAL", fill, "0"]).error(), None);
    let second = Node::start("n2", &["--join", &first.cluster()]);
    wait_until("a reply", || second.status().is_some());
    [first, second]
}

#[test]
fn a_missing_node_fails_only_the_cluster_check_and_a_wait_ends_when_the_node_returns() {
    let [first, second, mut third] = trio(&[]);
    assert_eq!(exit_statuses(&first), [0, 0, 0]);
    third.process.signal(Signal::TERM);
    third.process.wait();
    assert_eq!(exit_statuses(&third), [2, 2, 2]);
    wait_until("only `healthy` fails", || exit_statuses(&first) == [0, 0, 1]);

    let mut healthy = start_waiting(&first.http(), &[]);
    let mut alive = start_waiting(&third.http(), &["--check", "alive"]);
    healthy.wait_for_output("only 2 of 3 expected nodes are up");
    alive.wait_for_output("waiting: cannot reach a node at");
    let _third = Node::start_on(third.ports, "n3", &["--join", &second.cluster()]);
    assert_eq!([healthy.wait().code(), alive.wait().code()], [Some(0); 2]);
    assert!(healthy.output().contains("healthy: all 3 nodes"), "{}", healthy.output());
    let output = alive.output();
    assert!(
        output.contains("node n3 at") && output.contains(env!("CARGO_PKG_VERSION")),
        "{output}"
    );
}

#[test]
fn a_wait_follows_an_initial_sync_and_then_prints_the_status() {
    let [_first, second] = start_initial_sync("400KB");
    let mut text = start_waiting(&second.http(), &["--check", "synced"]);
    let mut json = start_waiting(&second.http(), &["--check", "synced", "--json"]);
    assert_eq!([text.wait().code(), json.wait().code()], [Some(0); 2]);
    let output = text.output();
    let (progress, status) = output.split_once("\nNODE ").unwrap();
    assert!(progress.contains(" of 1,500 records from n1"), "{output}");
    let is_complete = |line: &str| line.contains(" 1,500 ") && line.ends_with(" complete");
    assert!(status.lines().any(is_complete), "{output}");
    let view: Status = serde_json::from_str(&json.output()).unwrap();
    assert!(view.tables.iter().any(|table| table.records == 1_500 && table.complete));
    run_ok(&second, &["status", "--check", "synced"]);
}

#[test]
fn a_syncing_node_is_alive_but_not_synced_and_its_crash_ends_a_wait() {
    let [_first, second] = start_initial_sync("64KB");
    let mut waiting = start_waiting(&second.http(), &["--check", "synced"]);
    waiting.wait_for_output(" of 1,500 records from n1");
    assert_eq!(exit_statuses(&second), [0, 1, 1]);
    second.process.signal(Signal::KILL);
    assert_eq!(waiting.wait().code(), Some(2));
}

#[test]
fn a_removed_subcommand_names_its_replacement_and_is_offered_nowhere() {
    let nowhere = format!("127.0.0.1:{}", free_ports(1));
    let error_of = |arguments: &[&str]| {
        let output = tombolo().args(arguments).output().unwrap();
        assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let help = String::from_utf8(tombolo().arg("--help").output().unwrap().stdout).unwrap();
    let folder = tempfile::tempdir().unwrap();
    assert!(tombolo().arg("manual").arg(folder.path()).status().unwrap().success());
    let bash = folder.path().join("bash-completion/completions/tombolo.bash");
    let bash = std::fs::read_to_string(bash).unwrap();
    let offers = |name: &str| {
        let page = folder.path().join(format!("man/man1/tombolo-{name}.1"));
        [help.contains(&format!("\n  {name} ")), bash.contains(&format!(",{name})")), page.exists()]
    };
    assert_eq!(offers("status"), [true; 3]);
    for (name, replacement) in [
        ("members", "`tombolo status`"),
        ("ping", "`tombolo status --check alive`"),
        ("join-progress", "`tombolo status --check synced --wait`"),
        ("bench", "redis-benchmark or valkey-benchmark"),
    ] {
        for arguments in
            [&[name][..], &["--user", "ada", name, "--http", &nowhere], &["help", name]]
        {
            let error = error_of(arguments);
            assert!(error.contains(replacement), "{arguments:?}: {error}");
        }
        assert!(error_of(&["certs", name]).contains("unrecognized subcommand"));
        assert_eq!(offers(name), [false; 3], "{name}");
    }
}
