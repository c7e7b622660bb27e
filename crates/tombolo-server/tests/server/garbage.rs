//! The memory of a database depends on its live data, not on its past.

use crate::support::{Client, Server, cut, pair, trio, until};
use tombolo_server::resp::RespSettings;

/// Number of keys to create and remove. Their garbage is several times what a node may keep for a
/// node that is down.
const MANY: usize = 12_000;

/// Sends commands, each of which must reply with a number.
fn send_all(client: &mut Client, commands: &[String]) {
    client.send(commands.iter().map(|command| format!("{command}\r\n")).collect::<String>());
    for command in commands {
        let reply = client.line();
        assert!(reply.starts_with(':'), "{command}: {reply}");
    }
}

/// Makes counters and hashes that expire at once, or are deleted.
fn churn(client: &mut Client) {
    for first in (0..MANY).step_by(30) {
        let commands = (first..first + 30).flat_map(|n| match n % 3 {
            0 => vec![format!("incr k{n}"), format!("pexpire k{n} 1")],
            1 => vec![format!("hset k{n} f v"), format!("pexpire k{n} 1")],
            _ => vec![format!("hincrby k{n} f 1"), format!("expire k{n} 900"), format!("del k{n}")],
        });
        send_all(client, &commands.collect::<Vec<_>>());
    }
}

/// Connects to a server once it has joined.
fn serving(server: &Server) -> Client {
    let mut client = server.connect();
    until("the server has joined", || client.call("exists k").is_number());
    client
}

fn records(server: &Server) -> usize {
    server.node.raw_table("default").unwrap().len()
}

#[test]
fn dead_keys_are_freed_while_a_node_is_down() {
    let servers = trio();
    let [leader, follower, down] = &servers;
    down.node.admin().cut("n1").unwrap();
    down.node.admin().cut("n2").unwrap();
    until("the node is down", || leader.node.status().links.len() == 1);
    let mut listener = follower.connect();
    listener.ask("config set notify-keyspace-events Ex", "+OK|");
    let mut client = leader.connect();
    let live: Vec<String> = (0..5_000).map(|n| format!("sadd live{n} m")).collect();
    live.chunks(100).for_each(|commands| send_all(&mut client, commands));
    // The node that is down may have the keys of the first two seconds, so their garbage must be
    // kept without a limit. Let that time pass.
    std::thread::sleep(std::time::Duration::from_secs(3));
    churn(&mut client);
    for server in [leader, follower] {
        until("little garbage is left", || records(server) < live.len() + MANY / 2);
        until("no dead key counts", || server.connect().call("dbsize") == live.len());
    }

    listener.call("subscribe __keyevent@0__:expired");
    send_all(&mut client, &["hset last a 1 b 2 c 3".into(), "pexpire last 1".into()]);
    while listener.reply()[2] != "last" {}

    down.node.admin().heal();
    until("nothing is left", || servers.iter().all(|server| records(server) == live.len()));
}

#[test]
fn no_live_key_is_evicted_and_no_write_refused_for_a_dead_key() {
    for policy in ["allkeys-lru", "noeviction"] {
        let servers = pair();
        let mut client = servers[0].connect();
        let create = "tombolo create small policy newest consistency ordered max_memory 60000";
        client.ask(&format!("{create} evict {policy}"), "+OK|");
        client.ask("select small", "+OK|");
        let live: Vec<String> = (0..50).map(|n| format!("live{n}")).collect();
        live.iter().for_each(|key| client.ask(&format!("set {key} v"), "+OK|"));
        cut(&servers);
        for first in (0..3_000).step_by(30) {
            let expiring = |n| [format!("incr k{n}"), format!("pexpire k{n} 1")];
            send_all(&mut client, &(first..first + 30).flat_map(expiring).collect::<Vec<_>>());
            until("they have expired", || client.call(&format!("exists k{}", first + 29)) == 0);
        }
        assert_eq!(client.call(&format!("exists {}", live.join(" "))), live.len());
    }
}

#[test]
fn counter_shards_are_compacted_without_a_change_that_clients_notice() {
    let mut leader = Server::start(RespSettings::default());
    let follower = Server::named("n2", &[&leader], RespSettings::default(), true);
    let mut client = serving(&follower);
    let mut watcher = follower.connect();
    let mut listener = follower.connect();
    listener.ask("config set notify-keyspace-events EA", "+OK|");
    let members: Vec<String> = (0..300).map(|n| format!("hincrby large f{n} 1")).collect();
    let reads = ["get count", "get float", "hgetall small", "zscore board m", "hget large f7"];
    let mut before = Vec::new();
    for by in ["0.1", "0.2", "0.3", "1e-17"] {
        let mut writer = serving(&leader);
        writer.call("incr count");
        writer.call(&format!("incrbyfloat float {by}"));
        writer.call(&format!("hincrby small {by} 1"));
        writer.call("hincrby small 0.1 1");
        writer.call(&format!("zincrby board {by} m"));
        send_all(&mut writer, &members);
        before = reads.map(|read| client.call(read)).to_vec();
        if by == "1e-17" {
            listener.call("psubscribe __keyevent@0__:*");
            watcher.ask("watch count float small board large", "+OK|");
        }
        drop(leader);
        leader = Server::named("n1", &[&follower], RespSettings::default(), true);
    }
    until("each counter has one shard", || records(&follower) == 307);
    assert_eq!(reads.map(|read| client.call(read)).to_vec(), before);
    watcher.ask("multi", "+OK|");
    watcher.ask("set end 1", "+QUEUED|");
    watcher.ask("exec", "*1|+OK|");
    assert_eq!(listener.reply()[3], "end");
}
