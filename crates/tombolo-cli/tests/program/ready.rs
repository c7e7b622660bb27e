//! A node that says that it is ready serves.

use tombolo_cli::client::{Client, request};

use crate::common::{Node, WAIT_TIMEOUT, free_ports, trio, wait_until};

/// The first commands of a client: on database 0, and on each table that is created on demand.
const FIRST_COMMANDS: [&[&str]; 6] = [
    &["SET", "k", "v"],
    &["SELECT", "3"],
    &["INCR", "n"],
    &["ACL", "SETUSER", "app"],
    &["CONFIG", "SET", "notify-keyspace-events", "KA"],
    &["SCRIPT", "LOAD", "return 1"],
];

#[test]
fn each_node_of_a_new_cluster_serves_from_its_first_sign_of_readiness() {
    let signs = [
        ("/ready", r#""ready": true"#),
        ("/api/v1/status", r#""ready": true"#),
        ("/metrics", "\ntombolo_ready 1"),
    ];
    let ports = signs.map(|_| free_ports(3));
    let join = &ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let folder = tempfile::tempdir().unwrap();
    let nodes = ports.map(|port| {
        let name = format!("n{port}");
        let dir = folder.path().join(&name);
        Node::start_on(port, &name, &["--join", join, "--data-dir", dir.to_str().unwrap()])
    });
    std::thread::scope(|scope| {
        for (node, (path, sign)) in nodes.iter().zip(signs) {
            scope.spawn(move || {
                let response = || request(&node.http(), "GET", path, WAIT_TIMEOUT);
                wait_until(path, || response().is_ok_and(|it| it.body.contains(sign)));
                let mut client = Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap();
                for command in FIRST_COMMANDS {
                    assert_eq!(client.call(command).unwrap().error(), None, "{command:?}");
                }
            });
        }
    });
}

#[test]
fn nodes_that_were_killed_and_replaced_do_not_prevent_a_majority() {
    let mut nodes = Vec::from(trio(&[]));
    for name in ["n4", "n5", "n6"] {
        // Dropping a node kills its process.
        nodes.remove(0);
        let new = Node::start(name, &["--join", &nodes[1].cluster()]);
        new.wait_until_ready();
        nodes.push(new);
    }
    let serves = |node: &Node| node.request("GET", "/ready?majority").code == 200;
    wait_until("all three serve", || nodes.iter().all(serves));
}
