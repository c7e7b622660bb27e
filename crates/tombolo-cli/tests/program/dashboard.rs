//! The dashboard in a headless Chromium, against three nodes.
//!
//! `./test` installs the browser and sets TOMBOLO_TEST_NODE_PATH, a directory with playwright-core
//! and ioredis. Without it the test is skipped with a message. With TOMBOLO_SCREENSHOTS set to a
//! directory, the test also takes the picture conflict.png of the documentation.

use std::path::Path;
use std::process::Command;

use crate::common::{Node, free_ports, wait_until_equal, wait_until_healthy};

/// Starts n1, n2 and n3 with data directories, so that they can have strict tables. Only n3 refuses
/// its Redis clients while it has no majority, and only n2 requires two copies of each write.
fn start_nodes(folder: &Path) -> [Node; 3] {
    let ports = [(); 3].map(|()| free_ports(3));
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let nodes = [0, 1, 2].map(|index| {
        let name = format!("n{}", index + 1);
        let data_dir = folder.join(&name);
        let mut arguments = vec!["--join", &join, "--data-dir", data_dir.to_str().unwrap()];
        // Partitions are detected sooner than by default, so that the test is short.
        arguments.extend(["--ping-interval=200ms", "--suspicion-timeout=300ms"]);
        arguments.extend(["--fault-injection", "--ack-timeout=2s"]);
        arguments.extend((name == "n2").then_some("--ack=2"));
        arguments.extend((name == "n3").then_some("--require-majority"));
        Node::start_on(ports[index], &name, &arguments)
    });
    wait_until_healthy(&nodes);
    nodes
}

#[test]
fn a_split_is_seen_and_healed_and_its_conflict_is_resolved_by_clicking() {
    let Some(libraries) = std::env::var_os("TOMBOLO_TEST_NODE_PATH") else {
        eprintln!("SKIPPED: TOMBOLO_TEST_NODE_PATH is not set; use ./test");
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let nodes = start_nodes(folder.path());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/dashboard.js");
    let mut command = Command::new("node");
    command.env("NODE_PATH", libraries).arg(script);
    command.args(nodes.iter().map(|node| node.ports.to_string()));
    let output = command.output().expect("node runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    wait_until_equal(&nodes);
}
