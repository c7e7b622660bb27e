//! The operator's commands on a split cluster: conflicts, resolve, undo, verify, preview, approve,
//! choose, create, alter.

use std::time::Duration;
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState};

use crate::common::{
    Node, Process, free_ports, tombolo, trio, wait_for, wait_until, wait_until_healthy,
};
use serde_json::Value;
use tombolo_cli::client::{Client, Reply};
use tombolo_server::http::view::ConflictsView;

/// Pause between two writes on different nodes, so that one is clearly later.
const LATER: Duration = Duration::from_millis(20);

/// Runs a command on `node`. Returns its exit status, stdout and stderr.
fn run(node: &Node, arguments: &[&str]) -> (i32, String, String) {
    run_at(&node.http(), arguments)
}

fn run_at(http: &str, arguments: &[&str]) -> (i32, String, String) {
    let output = tombolo().args(arguments).args(["--http", http]).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Runs a command that must succeed. Returns its output.
fn run_ok(node: &Node, arguments: &[&str]) -> String {
    let (code, out, error) = run(node, arguments);
    assert_eq!(code, 0, "{arguments:?}: {out}{error}");
    out
}

/// Runs a command that the node must refuse. Returns the error.
fn refused(node: &Node, arguments: &[&str]) -> String {
    let (code, out, error) = run(node, arguments);
    assert_eq!((code, out.as_str()), (1, ""), "{arguments:?}: {error}");
    error
}

fn call_in(node: &Node, table: &str, command: &[&str]) -> Reply {
    let mut client = Client::connect(&node.resp(), crate::common::WAIT_TIMEOUT).unwrap();
    assert_eq!(client.call(&["SELECT", table]).unwrap(), Reply::Simple("OK".into()));
    client.call(command).unwrap()
}

fn set(node: &Node, table: &str, key: &str, value: &str) {
    assert_eq!(call_in(node, table, &["SET", key, value]), Reply::Simple("OK".into()));
}

fn wait_for_value(nodes: &[Node], table: &str, key: &str, value: &str) {
    let wanted = Reply::Bulk(Some(value.to_owned()));
    wait_until(&format!("{key}={value}"), || {
        nodes.iter().all(|node| call_in(node, table, &["GET", key]) == wanted)
    });
}

/// Creates a table and waits until all nodes have it.
fn create(nodes: &[Node], arguments: &[&str]) {
    let made = run_ok(&nodes[0], &[&["create"], arguments].concat());
    assert!(made.starts_with(&format!("table {}: kind=", arguments[0])), "{made}");
    wait_until("the table everywhere", || {
        let has = |node: &Node| {
            let tables = node.status().unwrap().tables;
            tables.iter().any(|table| table.name == arguments[0] && table.complete)
        };
        nodes.iter().all(has)
    });
}

/// Cuts the links between the first node and the others.
fn split(nodes: &[Node; 3]) {
    for (node, peer) in [(0, "n2"), (0, "n3"), (1, "n1"), (2, "n1")] {
        let path = format!("/api/v1/fault-injection/cut?peer={peer}");
        assert_eq!(nodes[node].request("POST", &path).code, 200);
    }
    wait_until("the split", || {
        nodes
            .iter()
            .all(|node| node.status().is_some_and(|view| view.cluster_state == ClusterState::Split))
    });
}

fn heal(nodes: &[Node; 3]) {
    for node in nodes {
        assert_eq!(node.request("POST", "/api/v1/fault-injection/heal").code, 200);
    }
}

#[test]
fn a_conflict_is_listed_resolved_and_undone() {
    let nodes = trio(&["--fault-injection"]);
    assert_eq!(
        run_ok(&nodes[0], &["conflicts"]),
        "no unresolved conflicts, and the conflict log is empty\n"
    );
    create(&nodes, &["notes", "--policy", "merge_only"]);
    create(&nodes, &["news", "--policy", "newest"]);
    split(&nodes);
    for table in ["notes", "news"] {
        set(&nodes[0], table, "it's", "left");
        std::thread::sleep(LATER);
        set(&nodes[2], table, "it's", "right");
    }
    heal(&nodes);
    wait_until_healthy(&nodes);
    for table in ["notes", "news"] {
        wait_for_value(&nodes, table, "it's", "right");
    }
    wait_until("the alarm", || run_ok(&nodes[1], &["conflicts"]).starts_with("1 key has an"));
    let shown = run_ok(&nodes[1], &["conflicts", "--table", "notes"]);
    assert!(shown.contains("table notes, key it's, unresolved for "), "{shown}");
    assert!(shown.contains("to resolve: tombolo resolve notes 'it'\\''s' --take n3:"), "{shown}");
    assert!(shown.contains(&format!("--http {}", nodes[1].http())), "{shown}");
    let (_, status, _) = run(&nodes[1], &["status"]);
    assert!(status.contains("table notes: 1 key has an unresolved conflict"), "{status}");

    let error = refused(&nodes[1], &["resolve", "notes", "it's", "--take", "n9:1"]);
    assert!(error.contains("n9:1") && error.contains("n1:"), "{error}");
    assert!(error.contains("`tombolo conflicts"), "{error}");
    // The value that lost against the newest is recorded once every node is known to have both.
    let view = wait_for("both entries", || {
        let json = run_ok(&nodes[1], &["conflicts", "--json"]);
        let view: ConflictsView = serde_json::from_str(&json).unwrap();
        view.conflicts.iter().any(|one| one.table == "news").then_some(view)
    });
    let left = |value: &Option<Vec<u8>>| value.as_deref() == Some(b"left");
    let sibling = view.unresolved[0].siblings.iter().find(|one| left(&one.value)).unwrap();
    let output_text = run_ok(&nodes[1], &["resolve", "notes", "it's", "--take", &sibling.dot]);
    assert!(
        output_text.contains(&format!("now has the value of the write {}", sibling.dot)),
        "{output_text}"
    );
    wait_for_value(&nodes, "notes", "it's", "left");
    wait_until("no alarm", || run_ok(&nodes[2], &["conflicts"]).starts_with("no unresolved"));

    let lost = view.conflicts.iter().find(|one| one.table == "news").unwrap();
    assert!(run_ok(&nodes[1], &["undo", &lost.id, "--table", "news"]).contains("undone"));
    wait_for_value(&nodes, "news", "it's", "left");
    let error = refused(&nodes[1], &["undo", &lost.id, "--table", "news"]);
    assert!(error.contains("written after the conflict"), "{error}");

    let key = ["resolve", "notes", "aXQncw==", "--base64"];
    run_ok(&nodes[0], &[&key[..], &["--value", "Ym90aA=="]].concat());
    wait_for_value(&nodes, "notes", "it's", "both");
    run_ok(&nodes[0], &["resolve", "notes", "it's", "--delete"]);
    wait_until("gone", || call_in(&nodes[2], "notes", &["GET", "it's"]) == Reply::Bulk(None));
}

#[test]
fn a_blocked_merge_is_previewed_and_approved() {
    let nodes = trio(&["--fault-injection"]);
    create(&nodes, &["plans", "--policy", "newest", "--merge", "manual"]);
    set(&nodes[0], "plans", "old", "1");
    let none = run_ok(&nodes[0], &["preview"]);
    assert!(none.starts_with("no table on n1 has a blocked merge"), "{none}");
    assert!(refused(&nodes[0], &["approve", "plans"]).contains("has no blocked merge"));

    split(&nodes);
    set(&nodes[0], "plans", "both", "left");
    std::thread::sleep(LATER);
    set(&nodes[1], "plans", "both", "right");
    set(&nodes[1], "plans", "new", "2");
    assert_eq!(call_in(&nodes[1], "plans", &["DEL", "old"]), Reply::Integer(1));
    heal(&nodes);
    wait_until("a preview", || {
        let shown = run_ok(&nodes[0], &["preview", "--table", "plans"]);
        shown.contains("added: new") && shown.contains("deleted: old")
    });
    let shown = run_ok(&nodes[0], &["preview"]);
    assert!(shown.contains("in conflict: both"), "{shown}");
    assert!(shown.contains("conflicts: the newest value wins"), "{shown}");
    assert!(shown.contains(&format!("tombolo approve plans --http {}", nodes[0].http())));
    let (code, out, _) = run(&nodes[0], &["verify", "--table", "plans", "--within", "300ms"]);
    assert_eq!(code, 1, "{out}");
    assert!(out.contains("n1 is behind by ") && out.contains("the merge between n1 and"), "{out}");
    let (code, out, _) = wait_for("check reports the blocked merge", || {
        Some(run(&nodes[0], &["check"])).filter(|(_, out, _)| out.contains("a merge is blocked"))
    });
    assert!(code == 1 && out.contains("\nresult: 1 fault"), "{code}: {out}");

    run_ok(&nodes[0], &["approve", "plans"]);
    wait_for_value(&nodes, "plans", "both", "right");
    wait_for_value(&nodes, "plans", "new", "2");
    let out = run_ok(&nodes[2], &["verify"]);
    assert!(out.starts_with("equal: 2 tables on n1, n2, n3\n"), "{out}");
}

#[test]
fn one_side_of_a_blocked_merge_is_chosen() {
    let nodes = trio(&["--fault-injection"]);
    create(&nodes, &["plans", "--policy", "ignore"]);
    split(&nodes);
    set(&nodes[0], "plans", "both", "left");
    set(&nodes[1], "plans", "both", "right");
    heal(&nodes);
    wait_until("a blocked merge", || {
        let shown = run_ok(&nodes[0], &["preview"]);
        shown.contains("in conflict: both") && !shown.contains("approve")
    });
    run_ok(&nodes[0], &["choose", "plans"]);
    wait_for_value(&nodes, "plans", "both", "left");
}

#[test]
fn tables_are_altered_while_the_cluster_runs() {
    let nodes = trio(&[]);
    create(&nodes, &["list", "--kind", "ordered_set", "--policy", "newest", "--ttl", "1h"]);
    let altered = run_ok(&nodes[1], &["alter", "list", "--owner-down", "hide", "--ttl", "none"]);
    assert_eq!(
        altered,
        "table list: kind=ordered_set policy=newest owner_down=hide consistency=eventual \
         config_version=1\n"
    );
    wait_until("altered everywhere", || {
        run(&nodes[2], &["status"]).1.lines().any(|line| {
            let args: Vec<&str> = line.split_whitespace().collect();
            args.join(" ") == "list ordered_set eventual newest hide auto noeviction - 1"
        })
    });
    assert!(refused(&nodes[0], &["alter", "nothing", "--merge", "manual"]).contains("no table"));
    assert!(refused(&nodes[0], &["create", "12"]).contains("must not be a number"));
    let error = refused(
        &nodes[0],
        &["create", "x", "--owner-down", "hide", "--policy", "last_writer_wins"],
    );
    assert!(error.contains("use policy=newest"), "{error}");
}

#[test]
fn verify_reports_equal_only_for_nodes_that_it_compared() {
    let nodes = trio(&[]);
    set(&nodes[0], "default", "a", "1");
    let json = run_ok(&nodes[1], &["verify", "--json"]);
    let value: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&value["equal"], value["nodes"].as_array().unwrap().len()), (&true.into(), 3));
    assert_eq!(value["tables"]["default"]["result"], "equal");
    let error = refused(&nodes[0], &["verify", "--table", "nothing"]);
    assert!(error.contains("no node has a table nothing. The tables are: default"), "{error}");

    let [one, two, mut three] = nodes;
    three.process.signal(rustix::process::Signal::KILL);
    three.process.wait();
    let is_down = |view: Status| {
        view.nodes.iter().any(|node| node.name == "n3" && node.state == NodeState::Down)
    };
    wait_until("the death", || [&one, &two].iter().all(|node| node.status().is_some_and(is_down)));
    let both = format!("{},{}", one.http(), two.http());
    let (code, out, _) = run_at(&both, &["verify"]);
    assert_eq!(code, 1, "{out}");
    assert!(out.contains("n3 was not compared: it is down"), "{out}");

    // A node with another distance between its ports is only compared if its HTTP address is given.
    let ports = free_ports(3);
    let http = format!("127.0.0.1:{}", free_ports(1));
    let mut command = tombolo();
    command.args(["serve", "--name", "n4", "--http", &http, "--join", &one.cluster()]);
    command.args(["--resp", &format!("127.0.0.1:{ports}")]);
    command.args(["--listen", &format!("127.0.0.1:{}", ports + 2)]);
    let _four = Process::start(command);
    wait_until("n4", || run(&one, &["status"]).1.contains("\nn4 "));
    let (_, out, _) = run_at(&one.http(), &["verify", "--within", "1ms"]);
    assert!(out.contains("n4 was not compared: cannot reach a node at"), "{out}");
    assert!(out.contains("add its HTTP address to --http"), "{out}");
    let named = format!("{},{http}", one.http());
    let (_, out, _) = run_at(&named, &["verify"]);
    assert!(!out.contains("n4 was not compared"), "{out}");
}

#[test]
fn a_cluster_is_not_healthy_during_the_initial_sync_of_another_node() {
    let first = Node::start("n1", &["--sync-rate", "64KB"]);
    first.wait_until_ready();
    let fill = "for i = 1, 10000 do redis.call('SET', i, string.rep('x', 1000)) end";
    first.call(&["EVAL", fill, "0"]);
    let _second = Node::start("n2", &["--join", &first.cluster()]);
    wait_until("n1 names n2", || {
        let (code, out, _) = run(&first, &["status"]);
        code == 1 && out.contains("converging: n2 is in its initial sync")
    });
}

#[test]
fn nodes_and_tables_are_listed_and_owner_down_hide_needs_no_policy() {
    let node = Node::start("solo", &[]);
    node.wait_until_ready();
    let created = run_ok(&node, &["create", "presence", "--owner-down", "hide"]);
    assert!(created.contains("policy=newest owner_down=hide"), "{created}");
    let tables = run_ok(&node, &["tables"]);
    assert!(tables.starts_with("TABLE") && tables.contains("\npresence "), "{tables}");
    let status = run_ok(&node, &["status"]);
    assert!(status.contains("\nNODE ") && status.contains("\nsolo *"), "{status}");
}

#[test]
fn version_names_the_release() {
    let release = env!("CARGO_PKG_VERSION");
    let version = tombolo().arg("version").output().unwrap().stdout;
    assert!(version.starts_with(format!("tombolo {release} (protocol ").as_bytes()));
}

#[test]
fn the_status_fails_with_fewer_nodes_than_expected() {
    let mut nodes = trio(&[]);
    wait_until_healthy(&nodes);
    run_ok(&nodes[0], &["status"]);
    nodes[2].process.signal(rustix::process::Signal::TERM);
    nodes[2].process.wait();
    let (code, out, _) = wait_for("the node has left", || {
        Some(run(&nodes[0], &["status"]))
            .filter(|(_, out, _)| out.starts_with("healthy: all 2 nodes"))
    });
    assert!(code == 1 && out.contains("only 2 of 3 expected nodes are up"), "{code}: {out}");
}

#[test]
fn wrong_arguments_are_refused_before_any_request() {
    for (arguments, part) in [
        (&["alter", "t"][..], "--policy, --owner-down, --merge, --ttl"),
        (&["alter", "t", "--policy", "lww"], "last_writer_wins"),
        (&["alter", "t", "--merge", "maybe"], "auto or manual"),
        (&["alter", "t", "--owner-down", "no"], "keep or hide"),
        (&["alter", "t", "--ttl", "5"], "500ms, 5s or 2m, or none"),
        (&["create", "t", "--kind", "list"], "set, ordered_set or bag"),
        (&["resolve", "t", "k"], "--take"),
        (&["resolve", "t", "k", "--value", "?", "--base64"], "`k` is not valid base64"),
        (&["verify", "--within", "soon"], "500ms, 5s or 2m"),
    ] {
        let (code, out, error) = run_at("127.0.0.1:1", arguments);
        assert_eq!((code, out.as_str()), (2, ""), "{arguments:?}: {error}");
        assert!(error.contains(part), "{arguments:?}: {error}");
    }
}

#[test]
fn an_unreachable_node_is_reported_with_advice() {
    let nowhere = format!("127.0.0.1:{}", free_ports(1));
    for arguments in [
        &["conflicts"][..],
        &["resolve", "t", "k", "--delete"],
        &["undo", "00"],
        &["verify"],
        &["status", "--check", "synced", "--wait"],
        &["preview"],
        &["approve", "t"],
        &["choose", "t"],
        &["create", "t"],
        &["alter", "t", "--merge", "manual"],
    ] {
        let (code, out, error) = run_at(&nowhere, arguments);
        assert_eq!((code, out.as_str()), (2, ""), "{arguments:?}: {error}");
        assert!(error.contains("cannot reach a node at") && error.contains("--http"), "{error}");
    }
}

#[test]
fn leases_are_listed_and_revoked_from_the_command_line() {
    let nodes = trio(&[]);
    create(&nodes, &["rooms", "--kind", "bag", "--owner-down", "hide"]);
    assert_eq!(run_ok(&nodes[0], &["leases", "rooms"]), "table rooms has no leases\n");
    // More leases than one page has.
    let mut client = Client::connect(&nodes[0].resp(), crate::common::WAIT_TIMEOUT).unwrap();
    client.call(&["SELECT", "rooms"]).unwrap();
    let grants = (0..1_101).map(|_| client.call(&["TOMBOLO", "LEASE", "GRANT", "600000"]).unwrap());
    let granted = grants.reduce(|_, later| later).unwrap();
    let Reply::Bulk(Some(id)) = granted else { panic!("{granted:?}") };
    call_in(&nodes[0], "rooms", &["TOMBOLO", "WITH", &id, "SADD", "lobby", "ada", "bob"]);

    let listing = run_ok(&nodes[1], &["leases", "rooms", "--of", "default"]);
    let row = listing.lines().find(|line| line.starts_with(&id)).expect("the lease is listed");
    assert!(row.contains(" default ") && row.ends_with(" 2"), "{row}");
    let json: Value =
        serde_json::from_str(&run_ok(&nodes[1], &["leases", "rooms", "--json"])).unwrap();
    assert_eq!(json.as_array().unwrap().len(), 1_101);

    assert_eq!(
        run_ok(&nodes[1], &["revoke", "rooms", &id]),
        "table rooms: revoked 1 of 1 leases\n"
    );
    wait_until("the room is empty", || {
        nodes.iter().all(|node| call_in(node, "rooms", &["SCARD", "lobby"]) == Reply::Integer(0))
    });
    let (code, _, error) = run(&nodes[1], &["revoke", "rooms", &id]);
    assert!(code == 1 && error.contains("belong to no lease"), "{error}");
    assert!(refused(&nodes[1], &["revoke", "rooms", "x"]).contains("not a lease id"));
    assert!(refused(&nodes[1], &["leases", "default"]).contains("owner_down=hide"));
}
