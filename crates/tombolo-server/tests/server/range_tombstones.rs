//! Deleting a large collection, which is one write; see rule "Range tombstones".

use crate::support::{Client, Server, cut, heal, pair, until, wait_until_healthy};
use serde_json::json;
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

/// Gives the key `k` 3,000 elements, by a command in which `#` stands for a number.
fn fill(client: &mut Client, command: &str, member: &str) {
    for thousand in [0, 1_000, 2_000] {
        let numbers = thousand..thousand + 1_000;
        let members: Vec<_> = numbers.map(|it| member.replace('#', &it.to_string())).collect();
        assert!(client.call(&format!("{command} k {}", members.join(" "))).is_number());
    }
}

fn table(server: &Server) -> RawTable {
    server.node.raw_table("default").unwrap()
}

/// Returns the number of writes that all nodes together have made to the database.
fn writes(servers: &[Server]) -> u64 {
    let tables = servers.iter().flat_map(|server| server.node.status().tables);
    tables.filter(|table| table.name == "default").map(|table| table.writes).sum()
}

#[apply(simulated)]
fn one_write_deletes_a_large_collection_and_every_node_frees_it() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    let scores = "eval \"for m = 1, 3000 do redis.call('zincrby', 'k', 1, m) end\" 0";
    for (command, member) in [("hset", "f# #"), ("sadd", "m#"), ("zadd", "# m#"), ("rpush", "#")] {
        fill(&mut clients[1], command, member);
        if command == "zadd" {
            clients[1].ask(scores, "$-1|");
        }
        let before = writes(&servers);
        clients[1].ask("unlink k", ":1|");
        for client in &mut clients {
            client.ask("exists k", ":0|");
            client.ask("dbsize", ":0|");
        }
        until("no record is left", || servers.iter().all(|it| table(it).is_empty()));
        assert_eq!(writes(&servers), before + 1, "{command}");
    }
}

#[apply(simulated)]
fn members_that_follow_the_delete_stay() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    fill(&mut clients[1], "hset", "f# old");
    for command in ["multi", "hset k f1 early early 1", "del k", "hset k f2 new", "exec"] {
        clients[1].call(command);
    }
    clients[1].ask("hset k f3 later", ":1|");
    until("the old fields are freed", || servers.iter().all(|it| table(it).len() == 2));
    for client in &mut clients {
        assert_eq!(client.call("hgetall k"), json!(["f2", "new", "f3", "later"]));
    }
}

#[apply(simulated)]
fn the_delete_removes_what_it_saw_and_frees_it_during_a_partition() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    fill(&mut clients[0], "hset", "f# old");
    cut(&servers);
    clients[1].ask("hset k f1 again added new", ":1|");
    assert_eq!(clients[1].call("hexpire k 1000 fields 1 f2"), json!([1]));
    clients[0].ask("del k", ":1|");
    until("only the marker is left", || table(&servers[0]).len() == 1);
    heal(&servers);
    wait_until_healthy(&servers);
    until("the marker is gone", || servers.iter().all(|it| table(it).len() == 2));
    for client in &mut clients {
        assert_eq!(client.call("hmget k f1 added f2 f3"), json!(["again", "new", null, null]));
    }
}

#[apply(simulated)]
fn subscribers_learn_of_the_delete_once() {
    let servers = pair();
    let [mut client, mut subscriber] = servers.each_ref().map(Server::connect);
    fill(&mut client, "sadd", "m#");
    subscriber.ask("config set notify-keyspace-events KA", "+OK|");
    subscriber.call("subscribe __keyspace@0__:k");
    client.ask("del k", ":1|");
    assert_eq!(subscriber.reply()[2], "del");
    until("no record is left", || table(&servers[1]).is_empty());
    client.ask("sadd k new", ":1|");
    assert_eq!(subscriber.reply()[2], "sadd");
}
