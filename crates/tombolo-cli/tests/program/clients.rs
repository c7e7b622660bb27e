//! Unmodified Redis clients against three nodes at once.
//!
//! `./test` installs the clients and sets the variables: TOMBOLO_TEST_PYTHON is a Python with
//! redis-py, limits and Django, TOMBOLO_TEST_NODE_PATH a directory with ioredis and
//! rate-limiter-flexible. If a variable or
//! TOMBOLO_TEST_CLIENTS=1 is set, a missing client is a failure. Otherwise the tests are skipped
//! with a message.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::common::{
    Node, Process, free_ports, tombolo, trio, wait_until, wait_until_equal, wait_until_healthy,
};

/// True if a test should run that needs the client named by `variable`.
pub fn is_enabled(variable: &str) -> bool {
    let is_set = std::env::var_os(variable).is_some_and(|value| !value.is_empty());
    let all = std::env::var("TOMBOLO_TEST_CLIENTS").is_ok_and(|value| value == "1");
    if !is_set && !all {
        eprintln!("SKIPPED: neither {variable} nor TOMBOLO_TEST_CLIENTS=1 is set; use ./test");
    }
    is_set || all
}

/// Runs a client that must succeed, and returns what it printed.
pub fn run(mut command: Command) -> String {
    let Output { status, stdout, stderr } = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?} cannot be run ({error}): use ./test"));
    let stdout = String::from_utf8_lossy(&stdout);
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{command:?}: {status}\n{stdout}\n{stderr}");
    stdout.into_owned()
}

fn script(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients").join(name)
}

fn ports(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.ports.to_string()).collect()
}

/// Makes a certificate. Returns the flags that give it to a node, and the file of its CA.
fn create_certificate(folder: &Path) -> ([String; 2], PathBuf) {
    for args in [&["init"][..], &["issue", "node"]] {
        let mut command = tombolo();
        command.arg("certs").args(args).arg("--dir").arg(folder);
        run(command);
    }
    let file = |name: &str| folder.join(name).display().to_string();
    let certificate = format!("--tls-cert={}", file("node.pem"));
    ([certificate, format!("--tls-key={}", file("node-key.pem"))], folder.join("ca.pem"))
}

/// Starts three nodes with a certificate. Returns them with the file of its CA.
fn trio_with_tls(folder: &Path) -> ([Node; 3], PathBuf) {
    let (flags, ca_file) = create_certificate(folder);
    (trio(&flags.each_ref().map(String::as_str)), ca_file)
}

/// Returns the command that runs a program in Python or in JavaScript, with its clients.
pub fn interpreter(file: &Path) -> Command {
    let python = std::env::var("TOMBOLO_TEST_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let is_python = file.extension().is_some_and(|it| it == "py");
    let mut command = Command::new(if is_python { &python } else { "node" });
    command.envs(std::env::var("TOMBOLO_TEST_NODE_PATH").map(|path| ("NODE_PATH", path)));
    command.arg(file);
    command
}

fn program(name: &str, nodes: &[Node]) -> Command {
    let mut command = interpreter(&script(name));
    command.args(ports(nodes));
    command
}

#[test]
fn redis_py_works_over_tls() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (nodes, ca_file) = trio_with_tls(folder.path());
    let mut command = program("redis_py.py", &nodes);
    command.env("CA", ca_file);
    assert!(run(command).contains("redis-py: all checks passed"));
}

#[test]
fn redis_py_uses_the_sentinels_over_tls_and_survives_a_killed_master() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let ([certificate, key], ca_file) = create_certificate(folder.path());
    let ports = [free_ports(4), free_ports(4), free_ports(4)];
    let join = format!("--join=127.0.0.1:{}", ports[0] + 2);
    let nodes = [0, 1, 2].map(|at| {
        let sentinel = format!("--sentinel=127.0.0.1:{}", ports[at] + 3);
        let advertise = format!("--advertise-resp=localhost:{}", ports[at]);
        let own = [&certificate, &key, &join, &sentinel, &advertise].map(String::as_str);
        let flags = [&own[..], &["--cluster-name=shop", "--password=word"]].concat();
        Node::start_on(ports[at], &format!("n{}", at + 1), &flags)
    });
    wait_until_healthy(&nodes);
    let mut command = program("sentinel.py", &[]);
    command.args(ports.map(|port| (port + 3).to_string()));
    command.arg(nodes[0].process.id().to_string()).arg(ca_file).arg("word");
    run(command);
}

#[test]
fn ioredis_works_over_tls() {
    if !is_enabled("TOMBOLO_TEST_NODE_PATH") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (nodes, ca_file) = trio_with_tls(folder.path());
    let mut command = program("ioredis.js", &nodes);
    command.env("CA", ca_file);
    assert!(run(command).contains("ioredis: all checks passed"));
}

#[test]
fn redis_py_on_three_nodes_at_once() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let nodes = trio(&[]);
    let output = run(program("redis_py.py", &nodes));
    assert!(output.contains("redis-py: all checks passed"), "{output}");
    let tables = wait_until_equal(&nodes);
    assert!(tables.iter().all(|(_, records, _)| *records > 0), "{tables:?}");
}

#[test]
fn ioredis_on_three_nodes_at_once() {
    if !is_enabled("TOMBOLO_TEST_NODE_PATH") {
        return;
    }
    let nodes = trio(&[]);
    let output = run(program("ioredis.js", &nodes));
    assert!(output.contains("ioredis: all checks passed"), "{output}");
    wait_until_equal(&nodes);
}

#[test]
fn messages_reach_all_nodes_also_after_one_was_killed() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let [one, two, three] = trio(&[]);
    let mut nodes = vec![one, two, three];
    for _ in 0..2 {
        let output = run(program("messages.py", &nodes));
        assert!(output.contains("redis-py: all messages arrived"), "{output}");
        let output = run(program("messages.js", &nodes));
        assert!(output.contains("ioredis: all messages arrived"), "{output}");
        // Dropping a node kills its process.
        nodes.pop();
        let alone = |node: &Node| node.status().is_some_and(|it| it.links.len() < nodes.len());
        wait_until("the others know", || nodes.iter().all(alone));
    }
}

#[test]
fn locks_transactions_and_scripts_stay_correct_while_the_leader_is_killed() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let python = std::env::var("TOMBOLO_TEST_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let [leader, second, third] = trio(&[]);
    let mut command = Command::new(python);
    command.arg(script("programs.py"));
    command.args([&leader, &second, &third].map(|node| node.ports.to_string()));
    let mut program = Process::start(command);
    program.wait_for_output("under way");
    drop(leader);
    assert!(program.wait().success(), "{}", program.output());
    assert!(program.output().contains("programs: all checks passed"), "{}", program.output());
    wait_until_equal(&[second, third]);
}

#[test]
fn ioredis_transactions_scripts_and_limits_on_three_nodes_at_once() {
    if !is_enabled("TOMBOLO_TEST_NODE_PATH") {
        return;
    }
    let nodes = trio(&[]);
    let mut command = Command::new("node");
    if let Ok(path) = std::env::var("TOMBOLO_TEST_NODE_PATH") {
        command.env("NODE_PATH", path);
    }
    command.arg(script("programs.js")).args(ports(&nodes));
    let output = run(command);
    assert!(output.contains("programs: all checks passed"), "{output}");
    wait_until_equal(&nodes);
}

fn redis_cli(node: &Node, args: &[&str]) -> String {
    let mut command = Command::new("redis-cli");
    command.args(["-p", &node.ports.to_string()]).args(args);
    run(command).trim_end().to_owned()
}

#[test]
fn redis_cli_reads_everywhere_what_it_wrote() {
    // redis-cli and redis-benchmark are installed together with the other clients.
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let nodes = trio(&[]);
    assert_eq!(redis_cli(&nodes[0], &["set", "greeting", "hello"]), "OK");
    for node in &nodes {
        assert_eq!(redis_cli(node, &["get", "greeting"]), "hello");
        assert_eq!(redis_cli(node, &["-3", "get", "greeting"]), "hello");
    }
    assert_eq!(redis_cli(&nodes[1], &["-n", "3", "set", "in", "db3"]), "OK");
    assert_eq!(redis_cli(&nodes[2], &["-n", "3", "get", "in"]), "db3");
    assert_eq!(redis_cli(&nodes[2], &["get", "in"]), "");
    let info = redis_cli(&nodes[0], &["info", "server"]);
    assert!(info.contains("redis_version:"), "{info}");
    let error = redis_cli(&nodes[0], &["nonsense"]);
    assert!(error.starts_with("ERR unknown command"), "{error}");
    assert_eq!(redis_cli(&nodes[1], &["del", "greeting"]), "1");
    assert_eq!(redis_cli(&nodes[0], &["exists", "greeting"]), "0");
    wait_until_equal(&nodes);
}

#[test]
fn a_node_with_a_password_requires_auth() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let node = Node::start("guarded", &["--password", "let me in"]);
    node.wait_until_ready();
    let refused = redis_cli(&node, &["get", "a"]);
    assert!(refused.starts_with("NOAUTH"), "{refused}");
    let port = node.ports.to_string();
    let mut command = Command::new("redis-cli");
    command.args(["-p", &port, "--no-auth-warning", "-a", "let me in", "set", "a", "b"]);
    assert_eq!(run(command).trim_end(), "OK");
}

#[test]
fn redis_benchmark_on_three_nodes_at_once() {
    if !is_enabled("TOMBOLO_TEST_PYTHON") {
        return;
    }
    let nodes = trio(&[]);
    let benchmarks = nodes.each_ref().map(|node| {
        let mut command = Command::new("redis-benchmark");
        command.args(["-p", &node.ports.to_string(), "-t", "set,get,mset", "-q"]);
        command.args(["-P", "16", "-c", "20", "-n", "6000", "-r", "1500"]);
        std::thread::spawn(move || run(command))
    });
    for benchmark in benchmarks {
        let output = benchmark.join().unwrap();
        let measured = output.matches("requests per second").count();
        assert!(measured >= 3 && !output.contains("rror"), "{output}");
    }
    let tables = wait_until_equal(&nodes);
    assert!(tables[0].1 > 0, "{tables:?}");
}
