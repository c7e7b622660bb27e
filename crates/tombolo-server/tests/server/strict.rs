//! Strict tables, through Redis clients and HTTP.
//!
//! A strict table is linearizable. So a read on n3 must see a write that n1 has just acknowledged,
//! and a node without a majority must refuse both reads and writes. The tests also cover the
//! features that need extra work on top of the Raft log, such as `WATCH`, blocking commands and
//! expiry.

use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;
use tombolo_node::{Consistency, Evict};
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::retry_until_ok;
use crate::support::web::{get, post, refused};
use crate::support::{Client, Server, heal, node_builder, strict_trio, until, wait_until_healthy};

/// Starts three voters. The directory comes first in the result, so that `let (dir, servers) = …`
/// drops it after the servers.
fn trio_with(settings: RespSettings) -> (TempDir, [Server; 3]) {
    let dir = tempfile::tempdir().unwrap();
    let servers = strict_trio(dir.path(), settings);
    (dir, servers)
}

fn trio() -> (TempDir, [Server; 3]) {
    trio_with(RespSettings::default())
}

/// Cuts a server off from the others.
fn isolate(servers: &[Server], name: &str) {
    let alone = servers.iter().find(|server| server.node.name() == name).unwrap();
    for other in servers.iter().filter(|other| other.node.name() != name) {
        other.node.admin().cut(name).unwrap();
        alone.node.admin().cut(other.node.name()).unwrap();
    }
    until("the node is alone", || alone.node.status().links.is_empty());
}

#[apply(simulated)]
fn a_read_on_any_node_sees_the_latest_write() {
    let (_dir, servers) = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    let reads = ["get n", "eval_ro \"return redis.call('get', 'n')\" 0"];
    for number in 1..=60 {
        assert_eq!(clients[number % 3].call("incr n"), number);
        let reader = &mut clients[(number + 1 + number / 3 % 2) % 3];
        assert_eq!(reader.call(reads[number % 2]), number.to_string());
    }
    // The receipts of all nodes have one order, so they serve as fencing tokens.
    let tokens = clients.each_mut().map(|client| {
        client.ask("set lock me", "+OK|");
        client.call("tombolo receipt")[1].as_u64().unwrap()
    });
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    clients[2].ask("wait 1 0", ":1|");
    clients[2].refused("tombolo waitfor all 0", &["disks of a majority"]);
    clients[2].refused("tombolo pause default 100", &["strict table cannot be paused"]);
}

#[apply(simulated)]
fn a_minority_refuses_every_read_and_write_while_an_ordered_table_goes_on() {
    let ack_timeout = Duration::from_secs(1);
    let (_dir, servers) = trio_with(RespSettings { ack_timeout, ..RespSettings::default() });
    let mut majority = servers[0].connect();
    retry_until_ok(&mut majority, "tombolo create cache consistency ordered index 2");
    retry_until_ok(
        &mut majority,
        "tombolo create tree kind ordered_set consistency strict index 3",
    );
    retry_until_ok(&mut majority, "set k old");
    wait_until_healthy(&servers);
    let elsewhere = "eval_ro \"redis.call('select', 0) return redis.call('get', 'k')\" 0";
    let flagged = r##"eval "#!lua flags=no-writes\nreturn redis.call('get', 'k')" 0"##;
    // Each case has the commands that are sent before the cut, and the one that is refused.
    let cases: &[(&[&str], &str)] = &[
        (&["get k"], "get k"),
        (&[], "dbsize"),
        (&[], "scan 0"),
        (&[], "sort nothing"),
        (&[], "watch k"),
        (&[], "copy k k db 2"),
        (&[], flagged),
        (&["select 2"], elsewhere),
        (&["select 3"], "tombolo first"),
        (&["multi", "get k"], "exec"),
        (&["watch k", "select 2", "multi"], "exec"),
        (&[], "tombolo drop tree"),
        (&[], "tombolo alter tree max_memory 100mb"),
    ];
    let mut clients: Vec<Client> = cases.iter().map(|_| servers[2].connect()).collect();
    for ((before, _), client) in cases.iter().zip(&mut clients) {
        before.iter().for_each(|line| drop(retry_until_ok(client, line)));
    }
    isolate(&servers, "n3");
    retry_until_ok(&mut majority, "set k new");

    let mut pipelining = servers[2].connect();
    pipelining.send("get k\r\n".repeat(1_000));
    for ((_, line), client) in cases.iter().zip(&mut clients) {
        client.send(format!("{line}\r\n"));
    }
    refused(get(servers[2].http, "/api/v1/record?table=default&key=k"), 503, &["majority"]);
    let is_refused = |client: &mut Client| client.line().starts_with("-TRYAGAIN");
    for ((_, line), client) in cases.iter().zip(&mut clients) {
        assert!(is_refused(client), "{line}");
    }
    assert!((0..1_000).all(|_| is_refused(&mut pipelining)));
    let mut minority = servers[2].connect();
    minority.refused("set k lost", &["TRYAGAIN", "majority"]);
    minority.refused("blpop jobs 0", &["TRYAGAIN"]);
    minority.ask("select 2", "+OK|");
    retry_until_ok(&mut minority, "set k cached");
    assert_eq!(minority.call("get k"), "cached");

    heal(&servers);
    assert_eq!(retry_until_ok(&mut pipelining, "get k"), "new");
}

#[apply(simulated)]
fn a_watch_notices_a_key_that_came_and_went() {
    let (_dir, servers) = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    for (watcher, writer) in [(0, 1), (1, 2), (2, 0)] {
        for queued in ["set other 1", "get other"] {
            clients[watcher].ask("watch k", "+OK|");
            clients[writer].ask("set k 1", "+OK|");
            clients[writer].ask("del k", ":1|");
            clients[watcher].ask(&format!("multi\r\n{queued}\r\nexec"), "+OK|+QUEUED|*-1|");
            clients[watcher].ask("watch k", "+OK|");
            clients[writer]
                .ask("multi\r\nset k 1\r\ndel k\r\nexec", "+OK|+QUEUED|+QUEUED|*2|+OK|:1|");
            clients[watcher].ask(&format!("multi\r\n{queued}\r\nexec"), "+OK|+QUEUED|*-1|");
        }
        for (add, remove) in [("incr k", "del k"), ("hincrby k f 1", "hdel k f")] {
            clients[watcher].ask("watch k", "+OK|");
            let transaction = format!("multi\r\n{add}\r\n{remove}\r\nexec");
            clients[writer].ask(&transaction, "+OK|+QUEUED|+QUEUED|*2|:1|:1|");
            clients[watcher].ask("multi\r\nset other 1\r\nexec", "+OK|+QUEUED|*-1|");
        }
        clients[watcher].ask("watch k", "+OK|");
        clients[writer].ask("set unwatched 1", "+OK|");
        clients[watcher].ask("multi\r\nset other 1\r\nexec", "+OK|+QUEUED|*1|+OK|");
    }
}

#[apply(simulated)]
fn a_blocked_client_and_a_cache_learn_of_writes_on_another_node() {
    let (_dir, servers) = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    for (waiter, pusher) in [(0, 1), (1, 2), (2, 0)] {
        clients[waiter].send("blmove jobs claimed left right 0\r\n");
        let mut observer = servers[waiter].connect();
        until("it waits", || observer.info("clients").contains("blocked_clients:1"));
        clients[pusher].ask("rpush jobs job", ":1|");
        assert_eq!(clients[waiter].reply(), "job");
    }
    clients[1].call("hello 3");
    clients[1].ask("client tracking on", "+OK|");
    assert_eq!(clients[1].call("llen claimed"), 3);
    clients[2].ask("del claimed", ":1|");
    assert_eq!(clients[1].reply(), json!(["invalidate", ["claimed"]]));
}

#[apply(simulated)]
fn keys_of_all_types_expire_without_requests_and_then_the_log_rests() {
    let (_dir, servers) = trio();
    let [mut writer, mut listener] = [1, 2].map(|at| servers[at].connect());
    listener.ask("config set notify-keyspace-events Ex", "+OK|");
    listener.call("subscribe __keyevent@0__:expired");
    let fills = ["set k v", "incr k", "hset k f v", "sadd k m", "zadd k 1 m", "rpush k e"];
    for (number, fill) in fills.iter().enumerate() {
        retry_until_ok(&mut writer, &fill.replace(" k", &format!(" k{number}")));
        writer.ask(&format!("pexpire k{number} 200"), ":1|");
    }
    let mut expired: Vec<String> = fills.iter().map(|_| listener.reply()[2].to_string()).collect();
    expired.sort();
    assert_eq!(expired.concat().replace('"', ""), "k0k1k2k3k4k5");
    writer.ask("hset fields f v\r\nhpexpire fields 200 fields 1 f", ":1|*1|:1|");
    for server in &servers {
        let table = server.node.raw_table("default").unwrap();
        until("the memory is free", || table.len() + table.tombstones() == 0);
    }
    let applied = || servers[0].node.status().strict.unwrap().applied;
    until("the log rests", || {
        let before = applied();
        tombolo_io::task::sleep(Duration::from_millis(1_500));
        applied() == before
    });
    // The table's clock has not advanced while the log was idle. That must not shorten the TTL of
    // this write.
    let before =
        tombolo_io::wall().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
    let set = json!({ "table": "default", "key": "k", "value": "v", "ttl_ms": 60_000 });
    assert_eq!(post(servers[2].http, "/api/v1/records/set", set).0, 200);
    assert!(writer.call("pexpiretime k").as_u64().unwrap() > before + 59_000);
}

#[apply(simulated)]
fn a_large_collection_is_deleted_and_filled_again_at_once() {
    let (_dir, servers) = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    let fill = "eval \"for n = 1, 5000 do redis.call('sadd', 's', n * ARGV[1]) end\" 0";
    for (round, emptying) in ["del s", "flushdb", "unlink s"].into_iter().enumerate() {
        retry_until_ok(&mut clients[round], &format!("{fill} {}", round + 1));
        clients[(round + 1) % 3].ask("scard s", ":5000|");
        retry_until_ok(&mut clients[round], emptying);
    }
    clients[0].ask("sadd s 3", ":1|");
    for (client, server) in clients.iter_mut().zip(&servers) {
        assert_eq!(client.call("smembers s"), json!(["3"]));
        let table = server.node.raw_table("default").unwrap();
        until("the old members are freed", || table.len() + table.tombstones() < 10);
    }
}

#[apply(simulated)]
fn a_full_strict_table_refuses_writes_whatever_the_eviction_policy_is() {
    let maxmemory_policy = Some("allkeys-lru".parse::<Evict>().unwrap());
    let (_dir, servers) = trio_with(RespSettings { maxmemory_policy, ..RespSettings::default() });
    let mut client = servers[1].connect();
    client.ask("config set maxmemory-policy allkeys-lfu", "+OK|");
    client.ask("select 4", "+OK|");
    client.ask("tombolo alter db4 max_memory 1mb", "+OK|");
    let value = "v".repeat(50_000);
    let mut written = 0;
    until("the table is full", || {
        let reply = client.call(&format!("set k{written} {value}"));
        written += usize::from(reply == "OK");
        reply["error"].as_str().is_some_and(|error| error.starts_with("OOM"))
    });
    assert_eq!(client.call("dbsize"), written);
    client.ask("flushdb", "+OK|");
    retry_until_ok(&mut client, &format!("set k {value}"));
}

#[test]
fn every_node_saves_the_number_of_a_table_that_merges_without_waiting_for_its_interval() {
    let (dir, servers) = trio();
    servers[1].connect().ask("tombolo create carts consistency ordered index 7", "+OK|");
    let has_saved = |name: &str| {
        let files = std::fs::read_dir(dir.path().join(name)).unwrap().flatten();
        files.filter_map(|file| std::fs::read(file.path()).ok()).any(|bytes| {
            let text = String::from_utf8_lossy(&bytes);
            text.contains("tombolo:databases") && text.contains("carts")
        })
    };
    assert!(has_saved("n2"));
    until("the others have saved it", || has_saved("n1") && has_saved("n3"));
}

#[apply(simulated)]
fn a_server_with_strict_databases_waits_for_nodes_with_a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let settings = RespSettings { consistency: Consistency::Strict, ..RespSettings::default() };
    let learner = Server::built(node_builder("n1"), settings.clone(), false);
    assert!(learner.connect().line().contains("--data-dir"));
    let _voters = ["n2", "n3"].map(|name| {
        let builder = node_builder(name).data_dir(dir.path().join(name));
        Server::built(builder.join([learner.node.status().address]), settings.clone(), false)
    });
    until("the database is there", || learner.node.raw_table("default").is_some());
    assert_eq!(retry_until_ok(&mut learner.connect(), "incr n"), 1);
}
