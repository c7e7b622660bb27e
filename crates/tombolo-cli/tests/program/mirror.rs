//! The mirror of `docs/how-to/local-reads.md`. Each test runs the Python and the Node.js program
//! side by side, and compares the last line that they have printed.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use crate::clients::interpreter;
use crate::common::{Node, Process, WAIT_TIMEOUT, trio, wait_until, wait_until_equal};
use crate::examples::{file, languages};
use crate::healing::{heal, split};
use crate::recipes::{call, set_up};
use tombolo_cli::client::Client;

const DATABASE: u8 = 6;

fn url(node: &Node) -> String {
    format!("redis://{}/{DATABASE}", node.resp())
}

/// Starts a mirror of `prefix` in each language.
fn mirrors(prefix: &str, nodes: &[Node]) -> Vec<Process> {
    let start = |ending| {
        let mut command = interpreter(&file(&format!("mirror.{ending}")));
        command.arg(prefix).args(nodes.iter().map(url));
        Process::start(command)
    };
    languages().map(start).collect()
}

fn all_show(mirrors: &[Process], expected: &str) {
    let is_state = |line: &&str| line.starts_with("current:") || line.starts_with("out of date:");
    for mirror in mirrors {
        wait_until(expected, || mirror.output().lines().rfind(is_state) == Some(expected));
    }
}

fn send(node: &Node, line: &str) {
    let reply = call(node, DATABASE, line);
    assert_eq!(reply.error(), None, "{line}");
}

#[test]
fn a_mirror_follows_expiry_a_partition_and_a_killed_node() {
    let nodes = trio(&["--fault-injection"]);
    set_up("how-to/local-reads.md", &nodes);
    send(&nodes[1], "MSET flag:a 1 flag:b,c 2 other 3");
    let first = mirrors("flag:", &nodes[..2]);
    let last = mirrors("flag:", &nodes[2..]);
    let all_are = |expected| [&first, &last].map(|mirrors| all_show(mirrors, expected));
    all_are("current: flag:a=1 flag:b,c=2");
    send(&nodes[1], "PEXPIRE flag:b,c 200");
    send(&nodes[1], "SET flag:d 4");
    all_are("current: flag:a=1 flag:d=4");

    wait_until_equal(&nodes);
    split(&nodes);
    send(&nodes[1], "SET flag:a 5");
    send(&nodes[1], "DEL flag:d");
    send(&nodes[2], "SET flag:e 6");
    all_show(&first, "out of date: flag:a=5");
    all_show(&last, "out of date: flag:a=1 flag:d=4 flag:e=6");
    heal(&nodes);
    all_are("current: flag:a=5 flag:e=6");

    // Only the mirrors in `first` know a second node to fail over to.
    nodes[2].process.signal(Signal::KILL);
    all_show(&last, "out of date: flag:a=5 flag:e=6");
    send(&nodes[1], "DEL flag:e");
    all_show(&first, "current: flag:a=5");
    nodes[0].process.signal(Signal::KILL);
    wait_until("a write on n2", || call(&nodes[1], DATABASE, "SET flag:a 7").error().is_none());
    all_show(&first, "current: flag:a=7");
}

#[test]
fn a_mirror_notices_an_unresponsive_node_a_flush_and_the_loss_of_either_connection() {
    let nodes = [Node::start("n1", &[])];
    let [node] = &nodes;
    node.wait_until_ready();
    // As a pattern, this prefix would also match the second key.
    send(node, "MSET f[*]:a 1 f*:a 2");
    let mirrors = mirrors("f[*]:", &nodes);
    all_show(&mirrors, "current: f[*]:a=1");
    node.process.signal(Signal::STOP);
    all_show(&mirrors, "out of date: f[*]:a=1");
    node.process.signal(Signal::CONT);
    all_show(&mirrors, "current: f[*]:a=1");
    for kind in ["normal", "pubsub"] {
        send(node, &format!("CLIENT KILL TYPE {kind}"));
        send(node, &format!("SET f[*]:a {kind}"));
        all_show(&mirrors, &format!("current: f[*]:a={kind}"));
    }
    send(node, "FLUSHDB");
    all_show(&mirrors, "current:");
}

#[test]
fn no_write_during_the_scan_is_lost() {
    const KEYS: usize = 3_000;
    let nodes = [Node::start("n1", &[])];
    let [node] = &nodes;
    node.wait_until_ready();
    let key = |number: usize| format!("k:{number:04}");
    let pairs: Vec<String> = (0..KEYS).map(|number| format!("{} old", key(number))).collect();
    send(node, &format!("MSET {}", pairs.join(" ")));

    // Each key is written at most once more, so no later invalidation repairs a missed one.
    let mirrors = mirrors("k:", &nodes);
    let have_scanned = AtomicBool::new(false);
    let mut values = vec![Some("old"); KEYS];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            mirrors.iter().for_each(|mirror| mirror.wait_for_output("current:"));
            have_scanned.store(true, Ordering::Relaxed);
        });
        let mut writer = Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap();
        writer.call(&["SELECT", &DATABASE.to_string()]).unwrap();
        for number in (0..KEYS).take_while(|_| !have_scanned.load(Ordering::Relaxed)) {
            values[number] = (number % 2 == 0).then_some("new");
            let reply = match values[number] {
                Some(value) => writer.call(&["SET", &key(number), value]),
                None => writer.call(&["DEL", &key(number)]),
            };
            assert_eq!(reply.unwrap().error(), None);
            // Spreads the writes over the start of the programs.
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    });
    let pair = |number| Some(format!(" {}={}", key(number), values[number]?));
    all_show(&mirrors, &format!("current:{}", (0..KEYS).filter_map(pair).collect::<String>()));
}

#[test]
fn both_processes_of_a_fork_have_a_working_mirror() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    send(&node, "SET flag:a 1");
    let mut mirrors = Vec::new();
    for ending in languages() {
        let script = format!("{}/tests/clients/forked_mirror.{ending}", env!("CARGO_MANIFEST_DIR"));
        for shown in ["parent", "child"] {
            let mut command = interpreter(script.as_ref());
            command.args([shown, "flag:", &url(&node)]).stdin(Stdio::piped());
            mirrors.push(Process::start(command));
        }
    }
    all_show(&mirrors, "current: flag:a=1");
    send(&node, "SET flag:a 2");
    all_show(&mirrors, "current: flag:a=2");
}
