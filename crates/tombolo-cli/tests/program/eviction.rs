//! A cache at the memory limit of its process.

use crate::common::{Node, WAIT_TIMEOUT, free_ports, wait_until, wait_until_healthy};
use tombolo_cli::client::{Client, Reply};

const LIMIT: usize = 64 << 20;

/// Starts two nodes with [`LIMIT`], whose databases evict.
fn caches() -> [Node; 2] {
    let ports = [free_ports(3), free_ports(3)];
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let limit = LIMIT.to_string();
    let flags = ["--join", &join, "--max-memory", &limit, "--maxmemory-policy", "allkeys-random"];
    let nodes = [0, 1].map(|at| Node::start_on(ports[at], &format!("n{at}"), &flags));
    wait_until_healthy(&nodes);
    nodes
}

/// Writes new values of `size` bytes, as many as fill the limit. No write may be refused.
fn flood(client: &mut Client, size: usize) {
    let value = "x".repeat(size);
    let keys: Vec<String> = (0..LIMIT / size).map(|number| format!("{size}:{number}")).collect();
    for keys in keys.chunks((200_000 / size).max(1)) {
        let writes: Vec<_> = keys.iter().map(|key| ["SET", key, &value]).collect();
        for reply in client.pipeline(&writes).unwrap() {
            assert_eq!(reply, Reply::Simple("OK".into()));
        }
    }
}

/// Returns the resident memory in bytes, without the program's code.
fn resident(node: &Node) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
}

#[test]
fn a_cache_whose_values_change_size_stays_near_its_limit_and_gives_memory_back() {
    let nodes = caches();
    let mut client = Client::connect(&nodes[0].resp(), WAIT_TIMEOUT).unwrap();
    for size in [2_000, 10_000, 200_000, 4_000, 1_000_000] {
        flood(&mut client, size);
        for node in &nodes {
            let resident = resident(node);
            assert!(resident < LIMIT * 13 / 10, "{resident} bytes with values of {size}");
        }
    }
    client.call(&["FLUSHALL"]).unwrap();
    wait_until("the memory is back", || nodes.iter().all(|node| resident(node) < LIMIT / 3));
}

#[test]
fn a_write_to_one_database_evicts_keys_of_another() {
    let nodes = caches();
    let mut client = Client::connect(&nodes[1].resp(), WAIT_TIMEOUT).unwrap();
    client.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]).unwrap();
    for (database, size) in [("0", 50_000), ("1", 40_000)] {
        client.call(&["SELECT", database]).unwrap();
        flood(&mut client, size);
    }
    let Reply::Integer(new) = client.call(&["DBSIZE"]).unwrap() else { panic!("no number") };
    assert!(new as usize > LIMIT / 40_000 * 2 / 3, "{new} keys are left");
}
