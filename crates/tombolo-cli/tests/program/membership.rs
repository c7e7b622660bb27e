//! Several nodes: discovery, refusals on both sides, restarts and splits.

use crate::common::{Node, WAIT_TIMEOUT, free_ports, tombolo, trio, wait_until, wait_until_equal};
use rustix::process::Signal;
use tombolo_cli::client::{Reply, request};
use tombolo_node::status::ClusterState;

#[test]
fn a_discovery_file_may_appear_late_and_contain_a_wrong_line() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nodes");
    let spec = format!("file:{}", path.display());
    let nodes = ["n1", "n2"].map(|name| Node::start(name, &["--discovery", &spec]));
    for node in &nodes {
        wait_until("an answer", || node.status().is_some());
        assert_eq!(node.status().unwrap().cluster_state, ClusterState::Joining);
        let ready = node.request("GET", "/ready");
        assert_eq!((ready.code, ready.body.contains("does not exist yet")), (503, true));
    }
    let lines = format!(
        "# the nodes\nthis is no address\n{}\n\n{} # the second\n",
        nodes[0].cluster(),
        nodes[1].cluster()
    );
    std::fs::write(&path, lines).unwrap();
    crate::common::wait_until_healthy(&nodes);
    assert_eq!(nodes[0].call(&["SET", "a", "1"]), Reply::Simple("OK".into()));
    assert_eq!(nodes[1].call(&["GET", "a"]), Reply::Bulk(Some("1".into())));
    for node in &nodes {
        // The wrong line is reported in the status and in the log.
        let error = node.status().unwrap().discovery.error.unwrap();
        assert!(error.contains("this is no address"), "{error}");
        node.process.wait_for_output("this is no address");
    }
}

/// Starts two nodes that should refuse each other, and waits until both report the reason.
fn both_refuse(first: &[&str], second: &[&str], why: &str) {
    let one = Node::start("n1", first);
    one.wait_until_ready();
    let address = one.cluster();
    let join = [second, &["--join", &address]].concat();
    let other = Node::start("n2", &join);
    for node in [&one, &other] {
        node.process.wait_for_output(why);
        wait_until("a refusal in the status", || {
            node.status().is_some_and(|view| !view.refusals.is_empty())
        });
    }
    assert_eq!(one.status().unwrap().cluster_state, ClusterState::Alone);
    assert_eq!(other.status().unwrap().cluster_state, ClusterState::Joining);
    let log = one.process.output() + &other.process.output();
    assert!(!log.contains("s3cret-of-n1") && !log.contains("s3cret-of-n2"), "{log}");
}

#[test]
fn a_wrong_secret_is_reported_on_both_sides() {
    both_refuse(&["--secret", "s3cret-of-n1"], &["--secret", "s3cret-of-n2"], "secret");
}

#[test]
fn a_missing_secret_is_reported_on_both_sides() {
    both_refuse(&["--secret", "s3cret-of-n1"], &[], "secret");
}

#[test]
fn another_cluster_name_is_reported_on_both_sides() {
    both_refuse(&["--cluster-name", "blue"], &["--cluster-name", "green"], "green");
}

#[test]
fn a_second_node_with_the_same_name_is_refused() {
    let first = Node::start("twin", &[]);
    first.wait_until_ready();
    let mut second = Node::start("twin", &["--join", &first.cluster()]);
    assert_eq!(second.process.wait().code(), Some(1));
    let log = second.process.output();
    assert!(log.contains("\"twin\" is taken by a node at"), "{log}");
    assert!(log.contains("--name"), "{log}");
    assert_eq!(first.call(&["PING"]), Reply::Simple("PONG".into()));
    first.process.wait_for_output("taken");
}

#[test]
fn a_node_may_restart_under_its_name() {
    let nodes = trio(&[]);
    let ports = nodes[2].ports;
    let [one, two, three] = nodes;
    drop(three);
    assert_eq!(one.call(&["SET", "a", "1"]), Reply::Simple("OK".into()));
    let join = format!("{},{}", one.cluster(), two.cluster());
    let nodes = [one, two, Node::start_on(ports, "n3", &["--join", &join])];
    crate::common::wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(nodes[2].call(&["GET", "a"]), Reply::Bulk(Some("1".into())));
}

#[test]
fn a_killed_node_is_down_and_is_forgotten_by_all_nodes() {
    let [one, two, three] = trio(&[]);
    let forget = |node: &Node| {
        let output = tombolo().args(["forget", "n3", "--http", &node.http()]).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, error) = forget(&one);
    assert!(code == Some(1) && error.contains("\"n3\" is up"), "{error}");
    drop(three);
    for node in [&one, &two] {
        wait_until("down", || status(node).1.starts_with("degraded: n3 has been down for "));
    }
    let join = two.cluster();
    let pod = Node::start("pod", &["--join", &join]);
    pod.wait_until_ready();
    assert_eq!(forget(&one).0, Some(0));
    let nodes = [one, two, pod];
    crate::common::wait_until_healthy(&nodes);
    for node in &nodes {
        let view = node.status().unwrap();
        assert!(view.nodes.iter().all(|node| node.name != "n3"), "{:?}", view.nodes);
        assert_eq!(status(node).0, 0);
    }
    for node in &nodes[..2] {
        node.process.wait_for_output("the tables discard the tombstones that they kept for it");
    }
    assert!(forget(&nodes[2]).1.contains("has no node named n3"));
}

/// Runs `tombolo status` on a node. Returns its exit status and first line.
fn status(node: &Node) -> (i32, String) {
    let output = tombolo().args(["status", "--http", &node.http()]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code().unwrap(), text.lines().next().unwrap_or_default().to_owned())
}

#[test]
fn the_exit_status_distinguishes_healthy_split_and_unreachable_clusters() {
    let nodes = trio(&["--fault-injection"]);
    let (code, line) = status(&nodes[0]);
    assert_eq!((code, line.starts_with("healthy: all 3 nodes")), (0, true), "{line}");

    let unknown = nodes[0].request("POST", "/api/v1/fault-injection/cut?peer=n9");
    assert_eq!((unknown.code, unknown.body.contains("nodes are: n2, n3")), (404, true));
    for (node, peer) in [(0, "n3"), (2, "n1")] {
        let path = format!("/api/v1/fault-injection/cut?peer={peer}");
        assert_eq!(nodes[node].request("POST", &path).code, 200);
    }
    // n2 is linked to both others, and learns from them that they have no link to each other.
    wait_until("split", || status(&nodes[1]).0 == 1);
    let (_, line) = status(&nodes[1]);
    assert!(line.contains("n1 and n3 cannot reach each other"), "{line}");
    // A write at one end reaches the other end through the node in the middle.
    assert_eq!(nodes[0].call(&["SET", "far", "away"]), Reply::Simple("OK".into()));
    wait_until("relayed", || nodes[2].call(&["GET", "far"]) == Reply::Bulk(Some("away".into())));

    for node in [0, 2] {
        assert_eq!(nodes[node].request("POST", "/api/v1/fault-injection/heal").code, 200);
    }
    wait_until("healthy again", || status(&nodes[1]).0 == 0);
    let json = tombolo().args(["status", "--json", "--http", &nodes[0].http()]).output().unwrap();
    let view: tombolo_node::Status = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(view.name, "n1");

    let nowhere = format!("127.0.0.1:{}", free_ports(1));
    let output = tombolo().args(["status", "--http", &nowhere]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("cannot reach a node at") && error.contains("--http"), "{error}");
    assert!(request(&nowhere, "GET", "/", WAIT_TIMEOUT).is_err());
}

const MERGING: &str = "two separate clusters are merging";

/// Starts a node that bootstraps a cluster of its own, and later dials the addresses in `file`.
fn start_alone(name: &str, file: &std::path::Path) -> Node {
    std::fs::write(file, "").unwrap();
    let spec = format!("file:{}", file.display());
    let node = Node::start(name, &["--bootstrap", "--fault-injection", "--discovery", &spec]);
    node.wait_until_ready();
    node
}

fn warnings(nodes: &[Node]) -> Vec<usize> {
    nodes.iter().map(|node| node.process.output().matches(MERGING).count()).collect()
}

#[test]
fn two_clusters_with_data_that_never_met_warn_once_when_they_merge() {
    let folder = tempfile::tempdir().unwrap();
    let nodes = ["a", "b"].map(|name| start_alone(name, &folder.path().join(name)));
    for (node, key) in nodes.iter().zip(["a", "b"]) {
        assert_eq!(node.call(&["SET", key, "1"]), Reply::Simple("OK".into()));
    }
    std::fs::write(folder.path().join("a"), nodes[1].cluster()).unwrap();
    crate::common::wait_until_healthy(&nodes);
    for (node, peer) in nodes.iter().zip(["b", "a"]) {
        node.process.wait_for_output(MERGING);
        let log = node.process.output();
        let line = log.lines().find(|line| line.contains(MERGING)).unwrap();
        assert!(
            line.contains(&format!("peer=\"{peer}\"")) && line.contains("cluster-name"),
            "{line}"
        );
    }
    wait_until_equal(&nodes);
    assert_eq!(warnings(&nodes), [1, 1]);
}

#[test]
fn new_nodes_restarts_and_healed_partitions_cause_no_warning_of_two_clusters() {
    let folder = tempfile::tempdir().unwrap();
    let set =
        |node: &Node, key| assert_eq!(node.call(&["SET", key, "1"]), Reply::Simple("OK".into()));
    let mut nodes = Vec::from(["a", "b"].map(|name| start_alone(name, &folder.path().join(name))));
    // `b` has bootstrapped a cluster too, but has no data.
    set(&nodes[0], "first");
    std::fs::write(folder.path().join("b"), nodes[0].cluster()).unwrap();
    crate::common::wait_until_healthy(&nodes);
    nodes.push(Node::start("c", &["--join", &nodes[0].cluster()]));
    crate::common::wait_until_healthy(&nodes);
    assert_eq!(warnings(&nodes), [0, 0, 0]);

    // The next process of `c` knows no other node, and both sides write before they meet again.
    drop(nodes.pop());
    nodes.push(start_alone("c", &folder.path().join("c")));
    set(&nodes[0], "here");
    set(&nodes[2], "there");
    std::fs::write(folder.path().join("c"), nodes[0].cluster()).unwrap();
    crate::common::wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(warnings(&nodes), [0, 0, 0]);

    // A split, in which both sides write.
    for peer in ["a", "b"] {
        let path = format!("/api/v1/fault-injection/cut?peer={peer}");
        assert_eq!(nodes[2].request("POST", &path).code, 200);
    }
    wait_until("the split", || nodes[2].status().is_some_and(|view| view.links.is_empty()));
    set(&nodes[0], "left");
    set(&nodes[2], "right");
    assert_eq!(nodes[2].request("POST", "/api/v1/fault-injection/heal").code, 200);
    crate::common::wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(warnings(&nodes), [0, 0, 0]);
}

#[test]
fn a_suspended_process_is_not_taken_for_a_busy_one() {
    let nodes = trio(&[]);
    nodes[2].process.signal(Signal::STOP);
    // Peers wait two minutes for a busy node, far longer than `WAIT_TIMEOUT`. So this write would
    // time out if the node counted as busy.
    assert_eq!(nodes[0].call(&["SET", "a", "1"]), Reply::Simple("OK".into()));
    wait_until("its links have timed out", || {
        nodes[0].status().is_some_and(|view| view.links.len() == 1)
    });
    nodes[2].process.signal(Signal::CONT);
    crate::common::wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
}
