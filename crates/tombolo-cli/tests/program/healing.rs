//! Merges after a long partition or outage, with keys that have expired meanwhile, and with little
//! free memory.

use crate::common::{
    Node, WAIT_TIMEOUT, free_ports, trio, wait_for, wait_until, wait_until_equal,
    wait_until_healthy,
};
use rustix::process::Signal;
use std::ops::Range;
use std::path::Path;
use tombolo_cli::client::{Client, Reply};

const LIMIT: u64 = 48 << 20;

const VALUE_BYTES: usize = 20_000;

/// Number of values that take a hundredth of [`LIMIT`].
const PERCENT: usize = LIMIT as usize / VALUE_BYTES / 100;

fn connect(node: &Node) -> Client {
    Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap()
}

/// Sends the command `line` once for each number, with `#` replaced by the number and `$` by a
/// large value.
fn send_each(node: &Node, numbers: Range<usize>, line: &str) -> Vec<Reply> {
    let value = "x".repeat(VALUE_BYTES);
    let lines: Vec<String> =
        numbers.map(|it| line.replace('#', &it.to_string()).replace('$', &value)).collect();
    let mut client = connect(node);
    let mut replies = Vec::new();
    for lines in lines.chunks(50) {
        let commands: Vec<Vec<&str>> = lines.iter().map(|it| it.split(' ').collect()).collect();
        replies.extend(client.pipeline(&commands).unwrap());
    }
    let error = replies.iter().find(|reply| matches!(reply, Reply::Error(_)));
    assert!(error.is_none(), "{error:?}");
    replies
}

/// Cuts the last node off from the others.
pub fn split(nodes: &[Node; 3]) {
    for (node, peer) in [(2, "n1"), (2, "n2"), (0, "n3"), (1, "n3")] {
        let path = format!("/api/v1/fault-injection/cut?peer={peer}");
        assert_eq!(nodes[node].request("POST", &path).code, 200);
    }
    wait_until("the split", || nodes[2].status().is_some_and(|view| view.links.is_empty()));
}

pub fn heal(nodes: &[Node]) {
    for node in nodes {
        assert_eq!(node.request("POST", "/api/v1/fault-injection/heal").code, 200);
    }
}

/// Returns the highest resident size that the process ever had, without the program's code.
fn peak(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
    let bytes = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    };
    bytes("VmHWM:").saturating_sub(bytes("RssFile:"))
}

/// Checks the bound of docs/reference/memory.md.
fn assert_within_bound(nodes: &[Node]) {
    for node in nodes {
        assert!(peak(node) < LIMIT * 11 / 10 + (25 << 20), "{} bytes", peak(node));
    }
}

/// Two nodes that keep their files in a folder, and can start again.
struct Pair<'a> {
    folder: &'a Path,
    ports: [u16; 2],
    flags: &'a [&'a str],
}

impl Pair<'_> {
    fn start(&self, at: usize) -> Node {
        let name = format!("n{at}");
        let dir = self.folder.join(&name);
        let join = self.ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
        let usual = ["--fault-injection", "--join", &join, "--data-dir", dir.to_str().unwrap()];
        Node::start_on(self.ports[at], &name, &[&usual[..], self.flags].concat())
    }
}

fn stop(node: &mut Node) {
    node.process.signal(Signal::TERM);
    assert_eq!(node.process.wait().code(), Some(0));
}

fn records(node: &Node) -> Option<usize> {
    Some(node.status()?.tables.iter().map(|table| table.records).sum())
}

#[test]
fn an_idle_node_deletes_no_key_whose_ttl_the_other_side_has_extended() {
    // More keys than fit into the budget for expired records that a node keeps for a later merge.
    const KEYS: Range<usize> = 0..2_000;
    let nodes = trio(&["--fault-injection"]);
    for line in ["HSET h# a 1 b 2", "HINCRBY h# c 3", "RPUSH l# a b", "ZADD z# 1 a", "INCR c#"] {
        send_each(&nodes[0], KEYS, line);
    }
    send_each(&nodes[0], 0..2, "XADD s# * a b");
    let expire_all = |key: &str, command: &str| {
        let numbers = if key == "s" { 0..2 } else { KEYS };
        send_each(&nodes[0], numbers, &command.replace('?', &format!("{key}#")))
    };
    wait_until_equal(&nodes);
    // The TTL is long enough for a slow machine. It runs out only on the idle node, because the
    // other side extends or removes it.
    for key in ["h", "l", "z", "c", "s"] {
        expire_all(key, "EXPIRE ? 10");
    }
    split(&nodes);
    let kept = ["h", "l", "s"].map(|key| expire_all(key, "PERSIST ?"));
    let renewed = ["z", "c"].map(|key| expire_all(key, "EXPIRE ? 9000"));
    send_each(&nodes[0], 0..1, "DEL h#");
    // The idle node frees the expired elements, and keeps at most the TTL record of each
    // collection.
    let ttl_records = 4 * KEYS.len() + 2;
    wait_until("the elements are freed", || records(&nodes[2]).is_some_and(|it| it <= ttl_records));
    heal(&nodes);
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    let alive = |replies: &[Reply], from: usize, size| {
        let sizes = replies.iter().map(|it| if *it == Reply::Integer(1) { size } else { 0 });
        sizes.skip(from).map(Reply::Integer).collect::<Vec<_>>()
    };
    for node in &nodes {
        assert_eq!(send_each(node, 1..KEYS.end, "HLEN h#"), alive(&kept[0], 1, 3));
        assert_eq!(send_each(node, KEYS, "LLEN l#"), alive(&kept[1], 0, 2));
        assert_eq!(send_each(node, 0..2, "XLEN s#"), alive(&kept[2], 0, 1));
        assert_eq!(send_each(node, KEYS, "ZCARD z#"), alive(&renewed[0], 0, 1));
        assert_eq!(send_each(node, KEYS, "EXISTS c#"), alive(&renewed[1], 0, 1));
        assert_eq!(node.call(&["EXISTS", "h0"]), Reply::Integer(0), "a logout stays a logout");
    }
}

#[test]
fn a_node_with_an_old_snapshot_starts_and_keeps_its_own_writes() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--max-memory", &LIMIT.to_string()];
    let pair = Pair { folder: folder.path(), ports: [free_ports(3), free_ports(3)], flags: &flags };
    let mut nodes = [0, 1].map(|at| pair.start(at));
    wait_until_healthy(&nodes);
    send_each(&nodes[0], 0..75 * PERCENT, "RPUSH jobs $");
    assert_eq!(nodes[1].request("POST", "/api/v1/fault-injection/cut?peer=n0").code, 200);
    wait_until("the split", || nodes[1].status().is_some_and(|view| view.links.is_empty()));
    send_each(&nodes[1], 0..1, "SET own# write");
    stop(&mut nodes[1]);
    send_each(&nodes[0], 0..75 * PERCENT, "LPOP jobs");
    send_each(&nodes[0], 0..75 * PERCENT, "RPUSH jobs $");
    nodes[1] = pair.start(1);
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(nodes[0].call(&["EXISTS", "own0"]), Reply::Integer(1));
    assert_eq!(nodes[1].call(&["LLEN", "jobs"]), Reply::Integer(75 * PERCENT as i64));
    assert_within_bound(&nodes[1..]);
}

#[test]
fn a_full_cache_evicts_as_it_merges() {
    let limit = LIMIT.to_string();
    let nodes =
        trio(&["--fault-injection", "--max-memory", &limit, "--maxmemory-policy", "allkeys-lru"]);
    split(&nodes);
    for (node, side) in [(0, "left"), (2, "right")] {
        send_each(&nodes[node], 0..50 * PERCENT, &format!("SET {side}# $"));
        send_each(&nodes[node], 0..60 * PERCENT, "SET both# $");
    }
    heal(&nodes);
    send_each(&nodes[1], 0..10 * PERCENT, "SET meanwhile# $");
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    send_each(&nodes[1], 0..10 * PERCENT, "SET afterwards# $");
    assert!(records(&nodes[0]) > Some(30 * PERCENT), "{:?} are left", records(&nodes[0]));
    assert_within_bound(&nodes);
}

#[test]
fn a_cache_that_merges_evicts_no_part_of_a_hash() {
    const KEYS: Range<usize> = 0..100 * PERCENT / 8;
    let limit = LIMIT.to_string();
    let nodes = trio(&[
        "--fault-injection",
        "--max-memory",
        &limit,
        "--maxmemory-policy",
        "allkeys-random",
    ]);
    split(&nodes);
    for (node, side) in [(0, "left"), (2, "right")] {
        send_each(&nodes[node], KEYS, &format!("HSET {side}# a $ b $ c $ d $ e $ f $ g $ h $"));
        send_each(&nodes[node], KEYS, &format!("EXPIRE {side}# 9000"));
    }
    let evicted = || nodes.iter().filter_map(Node::status).map(|it| it.memory.evicted).sum::<u64>();
    let before = evicted();
    heal(&nodes);
    // The merge must evict about as many keys as one side has. On a busy machine, it takes longer
    // than one wait allows, so the test waits for it in steps.
    for quarters in 1..=3 {
        let count = (KEYS.len() * quarters / 4) as u64;
        wait_until("the merge evicts keys", || evicted() >= before + count);
    }
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    for side in ["left", "right"] {
        let sizes = send_each(&nodes[1], KEYS, &format!("HLEN {side}#"));
        assert!(sizes.iter().all(|it| matches!(it, Reply::Integer(0 | 8))), "{sizes:?}");
        assert!(!send_each(&nodes[1], KEYS, &format!("TTL {side}#")).contains(&Reply::Integer(-1)));
    }
}

#[test]
fn a_merge_that_does_not_fit_is_blocked_with_an_alarm_until_memory_is_free() {
    let nodes = trio(&["--fault-injection", "--max-memory", &LIMIT.to_string()]);
    split(&nodes);
    send_each(&nodes[0], 0..75 * PERCENT, "SET left# $");
    send_each(&nodes[2], 0..75 * PERCENT, "SET right# $");
    heal(&nodes);
    for node in &nodes {
        let missing = wait_for("the alarm", || {
            let status = node.status().filter(|it| it.summary.contains("cannot merge"))?;
            status
                .tables
                .into_iter()
                .flat_map(|table| table.pending_merges)
                .find_map(|pending| pending.missing_memory)
        });
        assert!((LIMIT * 4 / 10..LIMIT).contains(&missing.bytes), "{missing:?}");
        node.process.wait_for_output("lacks at least");
    }
    assert_within_bound(&nodes);
    // Both sides stay writable. After these deletes, the next size estimate shows that the merge
    // fits.
    send_each(&nodes[2], 10 * PERCENT..75 * PERCENT, "DEL right#");
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_eq!(nodes[1].call(&["DBSIZE"]), Reply::Integer(85 * PERCENT as i64));
}

#[test]
fn of_two_tables_that_do_not_fit_together_one_merges_completely() {
    let nodes = trio(&["--fault-injection", "--max-memory", &LIMIT.to_string()]);
    let count = 33 * PERCENT;
    let on_database = |node: &Node, database: &str| {
        let mut client = connect(node);
        client.pipeline(&[vec!["SELECT", database]]).unwrap();
        client
    };
    let size = |node: &Node, database| on_database(node, database).pipeline(&[vec!["DBSIZE"]]);
    for node in &nodes {
        on_database(node, "1").pipeline(&[vec!["SET", "k", "v"], vec!["DEL", "k"]]).unwrap();
    }
    wait_until_healthy(&nodes);
    split(&nodes);
    let value = "x".repeat(VALUE_BYTES);
    let sides = [(0, "0", count), (0, "1", count), (2, "2", 50 * PERCENT)];
    for (node, database, keys) in sides {
        let mut client = on_database(&nodes[node], database);
        for key in 0..keys {
            client.pipeline(&[vec!["SET", &key.to_string(), &value]]).unwrap();
        }
    }
    heal(&nodes);
    let sizes = wait_for("one table is complete", || {
        let sizes = ["0", "1"].map(|database| size(&nodes[2], database).unwrap().remove(0));
        sizes.contains(&Reply::Integer(count as i64)).then_some(sizes)
    });
    assert!(sizes.contains(&Reply::Integer(0)), "{sizes:?}");
}

#[test]
fn a_full_node_takes_hashes_whose_fields_were_all_replaced() {
    let nodes = trio(&["--fault-injection", "--max-memory", &LIMIT.to_string()]);
    // Each hash fits into one page of the store. With its old and its new fields together, it would
    // need a tree of several pages.
    let hash =
        |name| (0..3).map(|at| format!(" {name}{at} {}", "x".repeat(500))).collect::<String>();
    send_each(&nodes[0], 0..8_000, &format!("HSET hash#{}", hash("old")));
    send_each(&nodes[0], 0..62 * PERCENT, "SET string# $");
    wait_until_equal(&nodes);
    split(&nodes);
    for some in (0..8_000).step_by(1_000).map(|first| first..first + 1_000) {
        send_each(&nodes[0], some.clone(), "DEL hash#");
        send_each(&nodes[0], some, &format!("HSET hash#{}", hash("new")));
    }
    heal(&nodes);
    wait_until_healthy(&nodes);
    wait_until_equal(&nodes);
    assert_within_bound(&nodes);
}

#[test]
fn eviction_finds_the_few_keys_that_expire() {
    let flags = ["--max-memory", &LIMIT.to_string(), "--maxmemory-policy", "volatile-lru"];
    let node = Node::start("one", &flags);
    node.wait_until_ready();
    let pairs: Vec<String> = (0..100).map(|at| format!("k#:{at} v")).collect();
    send_each(&node, 0..2_500, &format!("MSET {}", pairs.join(" ")));
    let mut client = connect(&node);
    let page = "x".repeat(300_000);
    for number in 0..300 {
        let reply = client.call(&["SET", &format!("page{number}"), &page, "EX", "3600"]).unwrap();
        assert_eq!(reply, Reply::Simple("OK".into()), "page {number}");
    }
}

#[test]
fn tombstones_beyond_their_budget_raise_an_alarm() {
    let nodes = trio(&["--fault-injection"]);
    let create = ["TOMBOLO", "CREATE", "flags", "POLICY", "last_writer_wins"];
    assert_eq!(nodes[0].call(&create), Reply::Simple("OK".into()));
    wait_until_healthy(&nodes);
    split(&nodes);
    let mut client = connect(&nodes[0]);
    client.call(&["SELECT", "flags"]).unwrap();
    for first in (0..20_000).step_by(200) {
        let keys: Vec<String> = (first..first + 200).map(|number| number.to_string()).collect();
        let writes = keys.iter().flat_map(|key| [vec!["SET", key, "v"], vec!["DEL", key]]);
        client.pipeline(&writes.collect::<Vec<_>>()).unwrap();
    }
    nodes[0].process.wait_for_output("deleted keys may reappear with an older value");
    let metrics = nodes[0].request("GET", "/metrics").body;
    assert!(
        metrics.contains("tombolo_table_budget_exceeded_total{table=\"default\"} 0"),
        "{metrics}"
    );
    assert!(
        !metrics.contains("tombolo_table_budget_exceeded_total{table=\"flags\"} 0"),
        "{metrics}"
    );
}
