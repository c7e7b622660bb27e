//! `maxmemory-policy` in a cluster.

use crate::support::{Client, Server, cut, heal, pair, trio, until, wait_until_healthy};
use std::time::Duration;
use tombolo_io::task;
use tombolo_node::Evict;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

fn policy(server: &Server, database: &str) -> String {
    let mut client = server.connect();
    client.ask(&format!("select {database}"), "+OK|");
    let response = client.call("config get maxmemory-policy");
    response[1].as_str().unwrap().to_owned()
}

#[test]
fn the_policy_covers_every_numbered_database_on_every_node() {
    let [one, two] = pair();
    let mut client = one.connect();
    client.ask("tombolo create named\r\ntombolo create five index 5", "+OK|+OK|");
    client.ask("select 1\r\nconfig set maxmemory-policy allkeys-lfu", "+OK|+OK|");
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    for (server, unused) in servers.iter().zip(["7", "8", "9"]) {
        for database in ["0", "1", "5", unused] {
            assert_eq!(policy(server, database), "allkeys-lfu", "{database}");
        }
        assert_eq!(policy(server, "named"), "noeviction");
        assert!(server.connect().info("memory").contains("maxmemory_policy:allkeys-lfu"));
    }
}

#[test]
fn a_database_that_was_first_used_during_a_partition_gets_the_policy() {
    let servers = pair();
    let mut client = servers[0].connect();
    client.ask("config set maxmemory-policy volatile-ttl", "+OK|");
    cut(&servers);
    client.ask("config set maxmemory-policy allkeys-lru", "+OK|");
    client.ask("select 2\r\ntombolo alter db2 evict noeviction", "+OK|+OK|");
    assert_eq!(policy(&servers[1], "3"), "volatile-ttl");
    heal(&servers);
    until("it evicts", || servers.iter().all(|server| policy(server, "3") == "allkeys-lru"));
    assert_eq!(policy(&servers[1], "2"), "noeviction", "its own policy stays");
}

#[test]
fn a_policy_at_the_start_applies_once() {
    let with = |evict| RespSettings { maxmemory_policy: Some(evict), ..RespSettings::default() };
    let one = Server::named("n1", &[], RespSettings::default(), false);
    assert_eq!(policy(&one, "1"), "noeviction");
    let two = Server::named("n2", &[&one], with(Evict::AllKeysLru), false);
    until("the policy is set", || {
        let settings = one.node.raw_table("tombolo:settings");
        settings.is_some_and(|table| table.is_writable() && table.len() == 2)
    });
    assert_eq!([policy(&one, "1"), policy(&one, "2")], ["allkeys-lru"; 2]);
    two.connect().ask("config set maxmemory-policy volatile-lru", "+OK|");
    let servers = [Server::named("n3", &[&one], with(Evict::AllKeysLru), false), one, two];
    wait_until_healthy(&servers);
    assert_eq!([policy(&servers[0], "1"), policy(&servers[0], "4")], ["volatile-lru"; 2]);
}

fn fill(client: &mut Client, prefix: &str, count: usize) {
    let value = "x".repeat(1_000);
    (0..count).for_each(|number| client.ask(&format!("set {prefix}{number} {value}"), "+OK|"));
}

#[test]
fn keys_that_are_read_on_a_follower_survive_a_flood() {
    let servers = trio();
    let leads = |server: &&Server| server.node.leader() == server.node.name();
    let mut writer = servers.iter().find(leads).unwrap().connect();
    let follower = servers.iter().find(|server| !leads(server)).unwrap();
    let mut reader = follower.connect();
    writer.ask("tombolo alter default max_memory 800000 evict allkeys-lru", "+OK|");
    fill(&mut writer, "hot", 100);
    let keys: Vec<String> = (0..100).map(|number| format!("hot{number}")).collect();
    for turn in 0..40 {
        reader.call(&format!("mget {}", keys.join(" ")));
        // Leave the follower time to report its reads to the leader, however fast the machine is.
        std::thread::sleep(std::time::Duration::from_millis(20));
        fill(&mut writer, &format!("cold{turn}:"), 50);
    }
    writer.ask("exists cold0:0", ":0|");
    writer.ask(&format!("exists {}", keys.join(" ")), ":100|");
}

/// `session0` expires first, but n2 lacks one of its fields. So n1 could evict it only by deleting
/// it for all nodes, and prefers a session that a sync can restore.
#[apply(simulated)]
fn a_session_that_a_sync_can_restore_is_evicted_before_one_that_it_cannot() {
    let servers = pair();
    let mut client = servers[0].connect();
    client.ask("tombolo alter default max_memory 200000 evict volatile-ttl", "+OK|");
    let value = "x".repeat(1_000);
    for number in 0..100 {
        client.ask(&format!("hset session{number} user {value}"), ":1|");
        client.ask(&format!("expire session{number} {}", 1_000 + number), ":1|");
    }
    task::sleep(Duration::from_secs(5));
    cut(&servers);
    client.ask("hset session0 visits 1", ":1|");
    for number in 0.. {
        client.ask(&format!("set filler{number} {value}"), "+OK|");
        if client.call("exists session1") == 0 {
            break;
        }
    }
    client.ask("hlen session0", ":2|");
}
