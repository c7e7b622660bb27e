//! Streams on several nodes: blocked readers, notifications, and partitions.
//!
//! For example, consumers wait in `XREADGROUP … BLOCK` on different nodes. Each new entry must go
//! to exactly one consumer of a group. After a partition, the group must also deliver the entries
//! that the other side has added.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tombolo_node::Consistency;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::{
    Client, Server, cut, heal, pair, strict_trio, trio, trio_with, until, wait_until_healthy,
};

/// Sends a command to a node, and returns the client once it waits.
fn waiting(server: &Server, line: &str) -> Client {
    let mut observer = server.connect();
    let mut blocked = || {
        let info = observer.info("clients");
        let count = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
        count.unwrap().parse::<usize>().unwrap()
    };
    let before = blocked();
    let mut client = server.connect();
    client.send(format!("{line}\r\n"));
    until("the client waits", || blocked() > before);
    client
}

/// Returns the first field's value of each entry in a reply to XREAD on one stream.
fn values(reply: &Value) -> Vec<String> {
    let entries = reply[0][1].as_array().unwrap_or_else(|| panic!("{reply}"));
    entries.iter().map(|entry| entry[1][1].as_str().unwrap().to_owned()).collect()
}

/// Every reader and every group gets an entry, and the consumers of a group take turns.
fn serves_all_blocked_readers(servers: &[Server; 3]) {
    let mut writer = servers[0].connect();
    writer.ask("xadd s 1 n old", "$3|1-0|");
    writer.ask("xgroup create s g $", "+OK|");
    writer.ask("xgroup create s h $", "+OK|");
    let node = &servers[1];
    // The first reader waits for an id that never comes, and must not delay the others.
    let _ahead = waiting(node, "xread block 0 streams s 99");
    let [mut ada, mut bob] = ["ada", "bob"]
        .map(|name| waiting(node, &format!("xreadgroup group g {name} block 0 streams s >")));
    let mut others = [
        waiting(node, "xread block 0 streams s $"),
        waiting(node, "xread block 0 streams missing s + $"),
        waiting(node, "xreadgroup group h cy block 0 streams s >"),
        waiting(&servers[2], "xread block 0 streams s $"),
    ];
    writer.ask("xadd s 2 n first", "$3|2-0|");
    for client in others.iter_mut().chain([&mut ada]) {
        assert_eq!(values(&client.reply()), ["first"]);
    }
    writer.ask("xadd s 3 n second", "$3|3-0|");
    assert_eq!(values(&bob.reply()), ["second"]);
    assert_eq!(writer.call("xpending s g"), json!([2, "2-0", "3-0", [["ada", "1"], ["bob", "1"]]]));
    ada.ask("xreadgroup group g ada block 10 streams s >", "*-1|");
    ada.ask("xread block 10 streams s $", "*-1|");
}

#[apply(simulated)]
fn all_blocked_readers_are_served_in_an_ordered_table() {
    serves_all_blocked_readers(&trio());
}

#[apply(simulated)]
fn all_blocked_readers_are_served_in_an_eventual_table() {
    let settings = RespSettings { consistency: Consistency::Eventual, ..RespSettings::default() };
    serves_all_blocked_readers(&trio_with(&settings));
}

#[apply(simulated)]
fn all_blocked_readers_are_served_in_a_strict_table() {
    let dir = tempfile::tempdir().unwrap();
    serves_all_blocked_readers(&strict_trio(dir.path(), RespSettings::default()));
}

#[apply(simulated)]
fn a_consumer_stops_waiting_when_its_group_is_gone_and_a_reader_does_not() {
    let servers = pair();
    let mut writer = servers[0].connect();
    let fill = "for i = 1, ARGV[1] do redis.call('xadd', 's', i, 'n', i) end";
    let ends = [
        ("xgroup destroy s g", "NOGROUP"),
        ("del s", "NOGROUP"),
        ("flushdb", "NOGROUP"),
        ("pexpire s 1", "NOGROUP"),
        ("set s text", "WRONGTYPE"),
    ];
    // A large stream is deleted in another way than a small one.
    for (entries, (end, error)) in [1, 5_000].into_iter().flat_map(|it| ends.map(|end| (it, end))) {
        writer.call("del s");
        writer.call(&format!("eval \"{fill}\" 0 {entries}"));
        writer.ask("xgroup create s g $", "+OK|");
        let mut reader = waiting(&servers[1], "xread block 0 streams s $");
        let consumers =
            [(); 2].map(|()| waiting(&servers[1], "xreadgroup group g c block 0 streams s >"));
        writer.call(end);
        for mut consumer in consumers {
            let reply = consumer.reply();
            assert!(
                reply["error"].as_str().is_some_and(|it| it.starts_with(error)),
                "{end}: {reply}"
            );
        }
        writer.call("del s");
        writer.call("xadd s * n new");
        assert_eq!(values(&reader.reply()), ["new"], "{end}");
    }
}

#[apply(simulated)]
fn nothing_waits_in_a_transaction_or_a_script() {
    let servers = pair();
    let mut client = servers[1].connect();
    client.ask("xgroup create s g $ mkstream", "+OK|");
    client.send("multi\r\nxread block 0 streams s $\r\n");
    client
        .ask("xreadgroup group g c block 0 streams s >\r\nexec", "+OK|+QUEUED|+QUEUED|*2|*-1|*-1|");
    client.ask("eval \"return redis.call('xread', 'block', 0, 'streams', 's', '$')\" 0", "$-1|");
    client.ask("xgroup createconsumer s g c", ":0|");
}

#[apply(simulated)]
fn a_reader_that_waits_for_the_last_entry_gets_only_that_one() {
    let servers = pair();
    let mut reader = waiting(&servers[1], "xread block 0 streams s +");
    let both = "redis.call('xadd', 's', 1, 'n', 1) redis.call('xadd', 's', 2, 'n', 2)";
    servers[0].connect().call(&format!("eval \"{both}\" 0"));
    assert_eq!(values(&reader.reply()), ["2"]);
}

/// As in Redis, entries count for WATCH, and groups do not.
fn watches_only_the_entries(servers: &[Server; 3]) {
    let mut writer = servers[0].connect();
    let mut watcher = servers[1].connect();
    let steps = [
        ("xgroup create s g $ mkstream", true),
        ("xadd s 1 n 1", true),
        ("xadd s 2 n 2", true),
        ("xgroup create s h 0", false),
        ("xreadgroup group g ada streams s >", false),
        ("xclaim s g bob 0 1", false),
        ("xautoclaim s g cy 0 0", false),
        ("xack s g 1", false),
        ("xgroup setid s g 0", false),
        ("xgroup delconsumer s g cy", false),
        ("xgroup destroy s h", false),
        ("xdel s 7", false),
        ("xtrim s maxlen 5", false),
        ("xdel s 2", true),
        ("xadd s maxlen 1 3 n 3", true),
        ("xtrim s maxlen 0", true),
        ("xadd s maxlen 0 4 n 4", true),
        ("del s", true),
    ];
    for (line, is_change) in steps {
        watcher.ask("watch s", "+OK|");
        assert!(writer.call(line).get("error").is_none(), "{line}");
        watcher.ask("multi\r\nxlen s\r\nincr other", "+OK|+QUEUED|+QUEUED|");
        assert_eq!(watcher.call("exec") == json!([]), is_change, "{line}");
    }
    // In a strict table, the claims of the consumers and the transaction end up in one batch of the
    // leader.
    writer.call("xadd s 1 n 1");
    writer.call("xgroup create s g 0");
    for _ in 0..20 {
        watcher.ask("watch s\r\nmulti\r\nxlen s\r\nincr other", "+OK|+OK|+QUEUED|+QUEUED|");
        let mut consumers = [(); 4].map(|()| servers[1].connect());
        consumers.iter_mut().for_each(|it| it.send("xclaim s g ada 0 1 force justid\r\n"));
        assert_eq!(watcher.call("exec")[0], 1);
        consumers.iter_mut().for_each(|it| assert_eq!(it.reply(), json!(["1-0"])));
    }
}

#[apply(simulated)]
fn the_work_of_a_group_is_no_change_for_watch() {
    watches_only_the_entries(&trio());
    let dir = tempfile::tempdir().unwrap();
    watches_only_the_entries(&strict_trio(dir.path(), RespSettings::default()));
}

#[apply(simulated)]
fn each_change_is_announced_on_another_node() {
    let servers = pair();
    let mut subscriber = servers[1].connect();
    subscriber.ask("config set notify-keyspace-events Ktg", "+OK|");
    subscriber.call("subscribe __keyspace@0__:s");
    let mut writer = servers[0].connect();
    let steps: [(&str, &[&str]); 17] = [
        ("xgroup create s g $ mkstream", &["xgroup-create"]),
        ("xadd s 1 n 1", &["xadd"]),
        ("xreadgroup group g ada streams s >", &["xgroup-createconsumer"]),
        ("xack s g 1", &[]),
        ("xadd s maxlen 1 2 n 2", &["xadd", "xtrim"]),
        ("xdel s 2", &["xdel"]),
        ("xgroup setid s g 0", &["xgroup-setid"]),
        ("xgroup delconsumer s g ada", &["xgroup-delconsumer"]),
        ("xgroup createconsumer s g bob", &["xgroup-createconsumer"]),
        ("xgroup destroy s g", &["xgroup-destroy"]),
        ("xadd s 3 n 3", &["xadd"]),
        ("xadd s 4 n 4", &["xadd"]),
        ("xdel s 4", &["xdel"]),
        ("xtrim s maxlen 0", &["xtrim"]),
        ("xsetid s 9", &["xsetid"]),
        ("xadd s 10 n 10", &["xadd"]),
        ("del s", &["del"]),
    ];
    for (line, events) in steps {
        writer.call(line);
        events.iter().for_each(|event| assert_eq!(subscriber.reply()[2], *event, "{line}"));
    }
}

#[apply(simulated)]
fn a_cached_range_is_invalidated_by_an_entry() {
    let servers = pair();
    let mut client = servers[1].connect();
    client.call("hello 3");
    client.ask("client tracking on", "+OK|");
    client.ask("xread streams s 0", "_|");
    servers[0].connect().call("xadd s * n 1");
    assert_eq!(client.reply(), json!(["invalidate", ["s"]]));
}

#[apply(simulated)]
fn after_a_partition_a_group_delivers_the_entries_of_both_sides() {
    // A sync applies large entries in several steps. Meanwhile the nodes are catching up, and hide
    // some entries from readers.
    for padding in [0, 1 << 20].map(|size| vec![b'x'; size]) {
        let servers = pair();
        let mut clients = servers.each_ref().map(Server::connect);
        clients[0].ask("xgroup create s g $ mkstream", "+OK|");
        cut(&servers);
        let mut ids = BTreeSet::new();
        for number in 0..24 {
            let client = &mut clients[number % 2];
            client.command(&[
                b"xadd",
                b"s",
                b"*",
                b"n",
                number.to_string().as_bytes(),
                b"p",
                &padding,
            ]);
            ids.insert(client.reply().as_str().unwrap().to_owned());
        }
        assert_eq!(ids.len(), 24);
        // One side reads all its entries. The entries of the other side then have ids below the
        // group's last delivered id.
        let read = "xreadgroup group g c block 0 streams s >";
        let mut delivered = values(&clients[0].call(read));
        let mut consumer = waiting(&servers[0], read);
        heal(&servers);
        delivered.extend(values(&consumer.reply()));
        while delivered.len() < 24 {
            delivered.extend(values(&consumer.call(read)));
        }
        assert_eq!(delivered.iter().collect::<BTreeSet<_>>().len(), 24, "{delivered:?}");
        wait_until_healthy(&servers);
        until("both sides agree", || clients.iter_mut().all(|it| it.call("xpending s g")[0] == 24));
        clients[1].ask("xlen s", ":24|");
        clients[1].ask("xreadgroup group g c streams s >", "*-1|");
    }
}

#[apply(simulated)]
fn an_approximate_trim_goes_on_where_the_entries_of_two_sides_alternate() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    cut(&servers);
    for (first, client) in (1..).zip(&mut clients) {
        let fill = format!("for id = {first}, 400, 2 do redis.call('xadd', 's', id, 'n', 1) end");
        client.call(&format!("eval \"{fill}\" 0"));
    }
    heal(&servers);
    wait_until_healthy(&servers);
    until("both have all", || clients.iter_mut().all(|it| it.call("xlen s") == 400));
    (0..4).for_each(|_| drop(clients[0].call("xtrim s maxlen ~ 10 limit 100")));
    clients[0].ask("xlen s", ":10|");
}

#[apply(simulated)]
fn watch_sees_the_delete_of_a_stream_of_which_a_partition_has_left_only_a_group() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    one.ask("xadd s 1 n 1\r\nxgroup create s g 0", "$3|1-0|+OK|");
    cut(&servers);
    one.ask("del s", ":1|");
    two.call("xreadgroup group g c streams s >");
    heal(&servers);
    wait_until_healthy(&servers);
    until("both have merged", || one.call("exists s") == 1 && two.call("xlen s") == 0);
    two.ask("watch s", "+OK|");
    one.ask("del s", ":1|");
    two.ask("multi\r\nset other 1\r\nexec", "+OK|+QUEUED|*-1|");
}

#[apply(simulated)]
fn consumers_empty_a_stream_that_has_filled_its_table() {
    let servers = pair();
    let mut client = servers[0].connect();
    client.ask("tombolo create small policy newest consistency ordered max_memory 20000", "+OK|");
    client.ask("select small", "+OK|");
    client.ask("xgroup create s g $ mkstream", "+OK|");
    let added = (0..1_000).take_while(|_| client.call("xadd s * n 1").is_string()).count();
    client.refused("xadd s * n 1", &["OOM"]);
    let reply = client.call("xreadgroup group g new streams s >");
    assert_eq!(values(&reply).len(), added);
    for entry in reply[0][1].as_array().unwrap() {
        client.ask(&format!("xack s g {0}\r\nxdel s {0}", entry[0]), ":1|:1|");
    }
    assert!(client.call("xadd s * n 1").is_string());
}
