//! The dashboard in a headless Chromium, against three nodes.
//!
//! `./test` installs the browser and sets TOMBOLO_TEST_NODE_PATH, a directory with playwright-core
//! and ioredis. Without it the test is skipped with a message. With TOMBOLO_SCREENSHOTS set to a
//! directory, the test also takes the pictures of the documentation.

use std::path::Path;
use std::process::Command;

use crate::common::{trio, wait_until_equal};

#[test]
fn a_split_is_seen_and_healed_and_its_conflict_is_resolved_by_clicking() {
    let Some(libraries) = std::env::var_os("TOMBOLO_TEST_NODE_PATH") else {
        eprintln!("SKIPPED: TOMBOLO_TEST_NODE_PATH is not set; use ./test");
        return;
    };
    // Splits are found sooner than by default, so that the test is short.
    let quick = ["--ping-interval", "200ms", "--suspicion-timeout", "300ms"];
    let nodes = trio(&[&["--fault-injection"][..], &quick].concat());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/dashboard.js");
    let mut command = Command::new("node");
    command.env("NODE_PATH", libraries).arg(script);
    command.args(nodes.iter().map(|node| node.ports.to_string()));
    let output = command.output().expect("node runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    wait_until_equal(&nodes);
}
