//! `tombolo demo`: the tour, and the end of all node processes, however the demo ends.

use std::net::TcpListener;
use std::process::Command;

use crate::common::{Process, free_ports, tombolo, wait_until};
use rustix::process::Signal;
use tombolo_cli::client::Client;

/// Size of the port range that three nodes use.
const PORTS: u16 = 23;

fn demo(base_port: u16, arguments: &[&str]) -> Process {
    let mut command = tombolo();
    command.args(["demo", "--base-port", &base_port.to_string()]).args(arguments);
    Process::start(command)
}

fn nobody_listens(base_port: u16) -> bool {
    let mut ports =
        (0..3).flat_map(|node| (0..3).map(move |offset| base_port + 10 * node + offset));
    ports.all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
}

#[test]
fn all_steps_of_the_tour_succeed() {
    let base_port = free_ports(PORTS);
    let mut demo = demo(base_port, &["--tour"]);
    // Wait for each step separately, because all steps together may exceed `WAIT_TIMEOUT`.
    (1..=10).for_each(|step| demo.wait_for_output(&format!("\n{step}. ")));
    let status = demo.wait();
    let output = demo.output();
    assert_eq!(status.code(), Some(0), "{output}");
    let warns = output.starts_with("This build is not optimised.");
    assert_eq!(warns, env!("OPT_LEVEL") == "0", "{output}");
    for text in [
        "all 10 steps passed",
        "\n   passed in ",
        "the write stays",
        "the later wins",
        "SIGKILL n3",
        "the highest version wins, even though it was written earlier",
        "1 key has an unresolved conflict",
        "tombolo resolve by-hand colour --take n1:",
        "--table by-time: red again, on every node",
        "its record is hidden after",
        "SET session:ada on n1, in an ordered table: OK",
        "SET lock:payroll NX on n1 is refused: TRYAGAIN",
        "every node has the session, and says that n3 holds the lock",
        "equal: 7 tables on n1, n2, n3",
    ] {
        assert!(output.contains(text), "no `{text}` in\n{output}");
    }
    assert!(!output.contains("set greeting hello"), "the nodes end with the tour");
    assert!(nobody_listens(base_port));
}

#[test]
fn the_demo_with_zones_shows_three_sites_and_their_lag() {
    // Six nodes, each with a relay on its fourth port.
    let base_port = free_ports(54);
    let mut demo = demo(base_port, &["--zones"]);
    // Wait for each step separately, because all steps together may exceed `WAIT_TIMEOUT`.
    for text in [
        "6 nodes started",
        "formed a cluster after",
        "a SET waits only for its own site",
        "a key written in eu becomes visible after: eu ",
        "every node reads 30 after",
        "lag of the sites while eu writes: ap ",
        "a lock in a strict table needs a majority, so it waits for other sites: eu ",
        "ap2  zone ap/b",
        "fault-injection/cut?peer={eu1,eu2,us1,us2}",
        "Ctrl-C stops all nodes",
    ] {
        demo.wait_for_output(text);
    }
    let first = format!("127.0.0.1:{base_port}");
    let mut client = Client::connect(&first, crate::common::WAIT_TIMEOUT).unwrap();
    let info = format!("{:?}", client.call(&["INFO", "tombolo"]).unwrap());
    assert!(info.contains("site1:name=eu,nodes=2,lag_ms=0"), "{info}");
    let status = format!("{:?}", client.call(&["TOMBOLO", "STATUS"]).unwrap());
    assert_eq!(status.matches("\"lag_ms\"").count(), 3, "{status}");
    demo.signal(Signal::INT);
    assert_eq!(demo.wait().code(), Some(0));
    assert!(nobody_listens(base_port) && nobody_listens(base_port + 30));
}

#[test]
fn ctrl_c_ends_all_nodes() {
    let base_port = free_ports(PORTS);
    let mut demo = demo(base_port, &[]);
    demo.wait_for_output("Ctrl-C stops all nodes");
    let output = demo.output();
    assert!(output.contains(&format!("redis-cli -p {base_port} set greeting hello")), "{output}");
    assert!(!nobody_listens(base_port));
    demo.signal(Signal::INT);
    assert_eq!(demo.wait().code(), Some(0));
    assert!(nobody_listens(base_port));
}

#[test]
fn the_death_of_the_parent_ends_all_nodes() {
    let base_port = free_ports(PORTS);
    let mut demo = demo(base_port, &[]);
    demo.wait_for_output("Ctrl-C stops all nodes");
    demo.signal(Signal::KILL);
    demo.wait();
    wait_until("the nodes to end", || nobody_listens(base_port));
}

#[test]
fn a_dead_node_is_reported_and_the_others_keep_running() {
    let base_port = free_ports(PORTS);
    let demo = demo(base_port, &[]);
    demo.wait_for_output("Ctrl-C stops all nodes");
    let output = demo.output();
    let line = output.lines().find(|line| line.trim_start().starts_with("n2 ")).unwrap();
    let pid: i32 = line.rsplit(' ').next().unwrap().parse().unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, Signal::KILL).unwrap();
    demo.wait_for_output("n2 stopped unexpectedly: killed by SIGKILL");
    demo.wait_for_output("tombolo serve --name n2");
    wait_until("n1 misses one of three nodes", || {
        run_in_shell("tombolo status", base_port).contains("only 2 of 3 expected nodes are up")
    });
    let first = format!("127.0.0.1:{base_port}");
    assert!(Client::connect(&first, crate::common::WAIT_TIMEOUT).unwrap().call(&["PING"]).is_ok());
}

#[test]
fn a_port_in_use_is_reported_before_anything_starts() {
    let base_port = free_ports(PORTS);
    let _holder = TcpListener::bind(("127.0.0.1", base_port + 11)).unwrap();
    let mut demo = demo(base_port, &[]);
    assert_eq!(demo.wait().code(), Some(1));
    let output = demo.output();
    let expected = format!("the HTTP port {} of n2 is not free", base_port + 11);
    assert!(output.contains(&expected) && output.contains("Stop what uses it"), "{output}");
    assert!(!output.contains("nodes started"), "{output}");
}

#[test]
fn one_node_is_enough_for_the_demo_but_not_for_the_tour() {
    let base_port = free_ports(PORTS);
    let mut single = demo(base_port, &["--nodes", "1"]);
    single.wait_for_output("Ctrl-C stops all nodes");
    single.signal(Signal::TERM);
    assert_eq!(single.wait().code(), Some(0));

    let mut tour = demo(base_port, &["--nodes", "1", "--tour"]);
    assert_eq!(tour.wait().code(), Some(1));
    assert!(tour.output().contains("--nodes must be 2 or more"), "{}", tour.output());
    let mut many = demo(base_port, &["--nodes", "10"]);
    assert_eq!(many.wait().code(), Some(2));
    assert!(many.output().contains("1..=9"), "{}", many.output());
}

/// Runs a line of a session of the book against the demo on `base_port`. Returns what it printed.
fn run_in_shell(line: &str, base_port: u16) -> String {
    // redis-cli prints as on a terminal, and curl uses no proxy.
    let line =
        line.replace("redis-cli", "redis-cli --no-raw").replace("curl", "curl --noproxy '*'");
    let line = line.replace("tombolo", env!("CARGO_BIN_EXE_tombolo"));
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]).env("TOMBOLO_HTTP", format!("127.0.0.1:{}", base_port + 1));
    let output = shell.output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn the_session_of_getting_started_prints_what_the_page_shows() {
    if !crate::discovery::is_enabled() {
        return;
    }
    let base_port = free_ports(PORTS);
    let demo = demo(base_port, &[]);
    demo.wait_for_output("Ctrl-C stops all nodes");
    let mut page = include_str!("../../../../docs/tutorials/getting-started.md").to_owned();
    for (before, offset) in [("-p ", 0), (":", 1), ("-p ", 10), ("-p ", 20)] {
        let port = |base: u16| format!("{before}{}", base + offset);
        page = page.replace(&port(7379), &port(base_port));
    }
    let sessions = page.split("```console").skip(1).map(|rest| rest.split("```").next().unwrap());
    let steps: Vec<&str> = sessions.flat_map(|session| session.split("\n$ ").skip(1)).collect();
    assert!(!steps.is_empty());
    for step in steps {
        let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
        let only_reads = line.starts_with("tombolo") || line.contains(" get ");
        wait_until(step, || {
            let printed = run_in_shell(line, base_port);
            let agrees = match shown.split_once('…') {
                Some((start, _)) => printed.starts_with(start),
                None => printed.trim_end() == shown.trim_end(),
            };
            // A person who types these commands gives the cluster time to settle, so a read is
            // retried. A write must print the right output at once.
            assert!(agrees || only_reads, "`{line}` printed {printed}");
            agrees
        });
    }
}
