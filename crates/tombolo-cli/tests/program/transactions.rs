//! Tests that transactions stay atomic when processes are killed under load.

use crate::common::{Node, WAIT_TIMEOUT, free_ports, trio, wait_until, wait_until_healthy};
use rustix::process::Signal;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::SystemTime;
use tombolo_cli::client::{Client, Reply};

const JOBS: usize = 2_000;
const ACCOUNTS: usize = 200;

fn connect(node: &Node) -> Client {
    Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap()
}

fn args(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

fn texts(reply: &Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { panic!("{reply:?}") };
    let text = |item: &Reply| match item {
        Reply::Bulk(Some(text)) => text.clone(),
        other => panic!("{other:?}"),
    };
    items.iter().map(text).collect()
}

/// Fills a queue with jobs, and gives each account 100.
fn fill(node: &Node) {
    let jobs = (0..JOBS).map(|job| format!(" {job}")).collect::<String>();
    let accounts = (0..ACCOUNTS).map(|account| format!(" a{account} 100")).collect::<String>();
    let commands = [args(&format!("RPUSH waiting{jobs}")), args(&format!("MSET{accounts}"))];
    let replies = connect(node).pipeline(&commands).unwrap();
    assert_eq!(replies[0], Reply::Integer(JOBS as i64));
}

/// Moves jobs and money, and counts its rounds, until `over` is set or the node has ended.
fn work(node: &Node, over: &AtomicBool, rounds: &AtomicUsize) {
    let mut client = connect(node);
    while !over.load(Relaxed) {
        let round = rounds.fetch_add(1, Relaxed);
        let queues = if round.is_multiple_of(3) { "active waiting" } else { "waiting active" };
        let commands = [
            format!("LMOVE {queues} LEFT RIGHT"),
            "MULTI".to_owned(),
            format!("DECRBY a{} 3", round * 7 % ACCOUNTS),
            format!("INCRBY a{} 3", round * 13 % ACCOUNTS),
            "EXEC".to_owned(),
        ];
        if client.pipeline(&commands.map(|line| args(&line))).is_err() {
            return;
        }
    }
}

/// Returns the money in all accounts.
fn total(client: &mut Client) -> i64 {
    let keys = (0..ACCOUNTS).map(|account| format!(" a{account}")).collect::<String>();
    let amounts = texts(&client.call(&args(&format!("MGET{keys}"))).unwrap());
    amounts.iter().map(|amount| amount.parse::<i64>().unwrap()).sum()
}

#[test]
fn a_cluster_that_is_killed_under_load_returns_with_every_job_and_all_money() {
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let ports = [(); 3].map(|()| free_ports(3));
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    // Different intervals give the nodes snapshots of different moments.
    let start = |at: usize| {
        let dir = folders[at].path().to_str().unwrap();
        let every = ["50ms", "170ms", "310ms"][at];
        let arguments = ["--join", &join, "--snapshot-dir", dir, "--snapshot-every", every];
        Node::start_on(ports[at], &format!("n{at}"), &arguments)
    };
    let mut nodes = [0, 1, 2].map(start);
    wait_until_healthy(&nodes);
    fill(&nodes[0]);
    for order in [[2, 1, 0], [0, 2, 1]] {
        let over = AtomicBool::new(false);
        let rounds = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(|| work(node, &over, &rounds));
            }
            wait_until("work is done", || rounds.load(Relaxed) > 100);
            let since = SystemTime::now();
            wait_until("all have a snapshot from under load", || {
                let saved = |node: &Node| Some(node.status()?.snapshots?.tables.get("default")?.at);
                nodes.iter().all(|node| saved(node).is_some_and(|at| at > since))
            });
            nodes.iter().for_each(|node| node.process.signal(Signal::KILL));
        });
        drop(nodes);
        nodes = order.map(start);
        wait_until_healthy(&nodes);
        for node in &nodes {
            let list = |key| texts(&node.call(&["LRANGE", key, "0", "-1"]));
            let jobs = [list("waiting"), list("active")].concat();
            let mut numbers: Vec<usize> = jobs.iter().map(|job| job.parse().unwrap()).collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..JOBS), "jobs are gone or doubled");
            assert!(!list("active").is_empty(), "the work is lost");
            assert_eq!(total(&mut connect(node)), 100 * ACCOUNTS as i64);
        }
    }
}

#[test]
fn readers_see_only_complete_transfers_while_the_leader_is_killed() {
    let nodes = trio(&[]);
    fill(&nodes[0]);
    let over = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    let read = |node: &Node| {
        let mut client = connect(node);
        while !over.load(Relaxed) {
            let total = total(&mut client);
            if total != 100 * ACCOUNTS as i64 {
                let info = format!("{:?}", client.call(&["INFO", "replication"]));
                assert!(info.contains("catching_up:1"), "the accounts hold {total}");
            }
        }
    };
    let more_work = || {
        let so_far = rounds.load(Relaxed);
        wait_until("work is done", || rounds.load(Relaxed) > so_far + 200);
    };
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| work(node, &over, &rounds));
        }
        for node in &nodes[1..] {
            scope.spawn(|| read(node));
        }
        let scenario = scope.spawn(|| {
            more_work();
            nodes[0].process.signal(Signal::KILL);
            more_work();
        });
        let ended = scenario.join();
        over.store(true, Relaxed);
        ended.unwrap();
    });
}
