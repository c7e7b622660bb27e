//! Pub/sub and keyspace notifications, on one node and across nodes.
//!
//! Once a `SUBSCRIBE` on n1 is confirmed, the client must get every message that is published on
//! any node. A subscriber that has missed a message, for example during a partition, must be
//! disconnected, so that it notices the gap.

use crate::support::{
    Server, cut, has_only_strings, heal, node_builder, pair, server, until, wait_until_healthy,
};
use serde_json::json;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

#[apply(simulated)]
fn a_message_reaches_the_subscribers_on_every_node() {
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), false);
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    let mut subscribers = servers.each_ref().map(Server::connect);
    for subscriber in &mut subscribers {
        subscriber.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
        subscriber.ask("psubscribe n*", "*3|$10|psubscribe|$2|n*|:2|");
    }
    // A confirmed subscription is known on every node.
    for server in &servers {
        server.connect().ask("publish news hello", ":6|");
        for subscriber in &mut subscribers {
            subscriber.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$5\r\nhello\r\n");
            subscriber.expect("*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$5\r\nhello\r\n");
        }
    }
    let mut client = servers[1].connect();
    client.ask("pubsub numsub news weather", "*4|$4|news|:3|$7|weather|:0|");
    client.ask("pubsub numpat", ":1|");
    client.ask("pubsub channels", "*1|$4|news|");
    client.ask("pubsub channels w*", "*0|");
    drop(subscribers);
    until("the end of the subscribers is known", || client.call("publish news x") == 0);
}

/// Starts two nodes, of which the second can be [blocked](Server::block). While it is blocked, the
/// confirmation of a subscription has to wait.
fn pair_with_blockable_node() -> [Server; 2] {
    let one = Server::start(RespSettings::default());
    let two = node_builder("n2").join([one.node.status().address]).on_current_runtime();
    let servers = [one, Server::built(two, RespSettings::default(), false)];
    wait_until_healthy(&servers);
    servers
}

#[test]
fn messages_of_old_subscriptions_flow_while_new_ones_wait_for_their_confirmation() {
    let servers = pair_with_blockable_node();
    let mut publisher = servers[0].connect();
    let mut subscribers = ["hello 2", "hello 3"].map(|hello| {
        let mut subscriber = servers[0].connect();
        subscriber.call(hello);
        subscriber.call("subscribe old");
        subscriber.call("subscribe ended");
        subscriber
    });
    let blocked = servers[1].block();
    let pipeline =
        "subscribe new\r\nunsubscribe ended\r\npsubscribe o*\r\nssubscribe s\r\nping\r\n";
    subscribers.iter_mut().for_each(|subscriber| subscriber.send(pipeline));
    until("they have subscribed", || publisher.call("pubsub shardnumsub s")[1] == 2);
    for line in ["publish new 1", "spublish s 2", "publish old 3"] {
        publisher.call(line);
    }
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.reply(), json!(["message", "old", "3"]));
    }
    drop(blocked);
    let rest = [
        json!(["subscribe", "new", 3]),
        json!(["unsubscribe", "ended", 2]),
        json!(["psubscribe", "o*", 3]),
        json!(["ssubscribe", "s", 1]),
        json!(["message", "new", "1"]),
        json!(["smessage", "s", "2"]),
        json!(["pmessage", "o*", "old", "3"]),
    ];
    for (subscriber, pong) in subscribers.iter_mut().zip([json!(["pong", ""]), json!("PONG")]) {
        rest.iter().for_each(|expected| assert_eq!(&subscriber.reply(), expected));
        assert_eq!(subscriber.reply(), pong);
    }
    servers[1].connect().ask("publish new 4", ":2|");
}

#[test]
fn messages_and_invalidations_overtake_a_waiting_confirmation_but_split_no_reply() {
    let servers = pair_with_blockable_node();
    let mut other = servers[0].connect();
    let mut target = servers[0].connect();
    let id = target.call("client id");
    target.call("subscribe __redis__:invalidate");
    other.ask(&format!("client tracking on redirect {id}"), "+OK|");
    other.ask("get k", "$-1|");
    let mut in_transaction = servers[0].connect();
    for line in ["hello 3", "subscribe old", "multi", "echo a", "subscribe new"] {
        in_transaction.call(line);
    }
    let blocked = servers[1].block();
    target.send("subscribe new\r\n");
    in_transaction.send("exec\r\n");
    until("they have subscribed", || other.call("pubsub numsub new")[1] == 2);
    other.ask("publish old 1", ":1|");
    assert_eq!(in_transaction.reply(), json!(["message", "old", "1"]));
    other.send("set k 1\r\n");
    assert_eq!(target.reply(), json!(["message", "__redis__:invalidate", ["k"]]));
    drop(blocked);
    assert_eq!(target.reply(), json!(["subscribe", "new", 2]));
    assert_eq!(in_transaction.reply(), json!(["a", ["subscribe", "new", 2]]));
}

#[apply(simulated)]
fn subscriptions_are_counted_and_end() {
    let (_server, mut client) = server();
    client.ask(
        "subscribe a b a",
        "*3|$9|subscribe|$1|a|:1|*3|$9|subscribe|$1|b|:2|*3|$9|subscribe|$1|a|:2|",
    );
    client.ask("ssubscribe a", "*3|$10|ssubscribe|$1|a|:1|");
    client.ask("ping", "*2|$4|pong|$0||");
    client.ask("ping hi", "*2|$4|pong|$2|hi|");
    client.refused("get a", &["Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / "]);
    client.ask("unsubscribe b c", "*3|$11|unsubscribe|$1|b|:1|*3|$11|unsubscribe|$1|c|:1|");
    client.ask("sunsubscribe", "*3|$12|sunsubscribe|$1|a|:0|");
    client.ask("unsubscribe", "*3|$11|unsubscribe|$1|a|:0|");
    client.ask("unsubscribe", "*3|$11|unsubscribe|$-1|:0|");
    client.ask("punsubscribe", "*3|$12|punsubscribe|$-1|:0|");
    client.ask("get a", "$-1|");
    // Subscribe to the internal topic of the shard channel `x`.
    client.call(r#"subscribe "\x00shard:x""#);
    client.call("sunsubscribe x");
    client.ask("unsubscribe", "*3|$11|unsubscribe|$-1|:0|");
    client.ask("subscribe a", "*3|$9|subscribe|$1|a|:1|");
    client.ask("reset", "+RESET|");
    client.ask("publish a x", ":0|");
}

#[apply(simulated)]
fn resp3_clients_go_on_with_commands() {
    let (server, mut client) = server();
    client.call("hello 3");
    client.ask("subscribe news", ">3|$9|subscribe|$4|news|:1|");
    client.ask("set a 1", "+OK|");
    client.ask("ping", "+PONG|");
    // The reply to the publisher comes before its own message.
    client.ask("publish news x", ":1|>3|$7|message|$4|news|$1|x|");
    server.connect().ask("publish news y", ":1|");
    client.expect(">3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\ny\r\n");
    client.ask("get a", "$1|1|");
    let list = client.call("client list type pubsub");
    assert!(list.as_str().unwrap().contains(" flags=P db=0 sub=1 psub=0 ssub=0 "), "{list}");
}

#[apply(simulated)]
fn shard_channels_are_separate_from_plain_channels() {
    let servers = pair();
    let mut subscriber = servers[0].connect();
    subscriber.ask("ssubscribe s", "*3|$10|ssubscribe|$1|s|:1|");
    subscriber.ask("psubscribe *", "*3|$10|psubscribe|$1|*|:1|");
    let mut client = servers[1].connect();
    client.ask("spublish s x", ":1|");
    subscriber.expect("*3\r\n$8\r\nsmessage\r\n$1\r\ns\r\n$1\r\nx\r\n");
    client.ask("publish s y", ":1|");
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\ns\r\n$1\r\ny\r\n");
    client.ask("pubsub shardchannels", "*1|$1|s|");
    client.ask("pubsub shardnumsub s", "*2|$1|s|:1|");
    client.ask("pubsub channels", "*0|");
}

#[apply(simulated)]
fn a_client_that_does_not_read_is_disconnected_and_slows_nobody() {
    let settings = RespSettings { max_unread: 100_000, ..RespSettings::default() };
    let server = Server::start(settings);
    let mut sleeper = server.connect();
    sleeper.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    let mut reader = server.connect();
    reader.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    let mut publisher = server.connect();
    let message = "m".repeat(50_000);
    let expected = format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$50000\r\n{message}\r\n");
    // The system's buffers take some megabytes before the server's queue fills.
    until("the sleeper is disconnected", || {
        publisher.command(&[b"PUBLISH", b"news", message.as_bytes()]);
        let receivers = publisher.reply();
        reader.expect(&expected);
        receivers == json!(1)
    });
}

#[apply(simulated)]
fn notifications_report_keys_on_whichever_node_they_change() {
    let servers = pair();
    let mut subscriber = servers[0].connect();
    let mut client = servers[1].connect();
    servers[0].connect().ask("config set notify-keyspace-events KEAn", "+OK|");
    servers[0]
        .connect()
        .ask("config get notify-keyspace-events", "*2|$22|notify-keyspace-events|$4|AnKE|");
    subscriber.call("psubscribe __key*__:*");
    let mut expect = |channel: &str, message: &str| {
        let found = subscriber.reply();
        assert_eq!(found, json!(["pmessage", "__key*__:*", channel, message]));
    };
    client.ask("set k 1", "+OK|");
    expect("__keyspace@0__:k", "new");
    expect("__keyevent@0__:new", "k");
    expect("__keyspace@0__:k", "set");
    expect("__keyevent@0__:set", "k");
    client.ask("del k", ":1|");
    expect("__keyspace@0__:k", "del");
    expect("__keyevent@0__:del", "k");
    client.ask("hset h f 1", ":1|");
    expect("__keyspace@0__:h", "new");
    expect("__keyevent@0__:new", "h");
    expect("__keyspace@0__:h", "hset");
    expect("__keyevent@0__:hset", "h");
    client.ask("del h", ":1|");
    expect("__keyspace@0__:h", "del");
    expect("__keyevent@0__:del", "h");
    client.ask("incr n", ":1|");
    expect("__keyspace@0__:n", "new");
    expect("__keyevent@0__:new", "n");
    expect("__keyspace@0__:n", "incrby");
    expect("__keyevent@0__:incrby", "n");
    // A database that is created later has notifications from its first key on.
    client.ask("select 3", "+OK|");
    client.ask("set k 1", "+OK|");
    expect("__keyspace@3__:k", "new");
    expect("__keyevent@3__:new", "k");
    expect("__keyspace@3__:k", "set");
    expect("__keyevent@3__:set", "k");
    client.ask("set k 1 px 1000", "+OK|");
    expect("__keyspace@3__:k", "set");
    expect("__keyevent@3__:set", "k");
    expect("__keyspace@3__:k", "expire");
    expect("__keyevent@3__:expire", "k");
    expect("__keyspace@3__:k", "expired");
    expect("__keyevent@3__:expired", "k");
}

#[apply(simulated)]
fn the_expiry_of_a_collection_or_counter_is_reported_once() {
    let server = Server::start(RespSettings::default());
    let mut subscriber = server.connect();
    let mut client = server.connect();
    client.ask("config set notify-keyspace-events Kgx", "+OK|");
    subscriber.call("subscribe __keyspace@0__:k");
    let table = server.node.raw_table("default").unwrap();
    for command in ["hset k a 1 b 2", "incr k"] {
        client.call(command);
        client.ask("pexpire k 1000", ":1|");
        assert_eq!(subscriber.reply()[2], "expire");
        assert_eq!(subscriber.reply()[2], "expired");
        crate::support::until("its records are gone", || has_only_strings(&table));
    }
    subscriber.ask("ping", "*2|$4|pong|$0||");
}

#[apply(simulated)]
fn a_subscription_is_confirmed_to_a_client_that_wants_no_replies() {
    let (_server, mut client) = server();
    client.send("client reply off\r\nget a\r\n");
    client.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    client.send("ping\r\n");
    client.ask("unsubscribe", "*3|$11|unsubscribe|$4|news|:0|");
}

#[apply(simulated)]
fn notifications_stay_on_after_the_node_that_enabled_them_has_gone() {
    let [configured, other] = pair();
    configured.connect().ask("config set notify-keyspace-events Eg", "+OK|");
    drop(configured);
    let mut subscriber = other.connect();
    subscriber.call("subscribe __keyevent@0__:del");
    let mut client = other.connect();
    client.ask("set session 1", "+OK|");
    client.ask("del session", ":1|");
    assert_eq!(subscriber.reply()[2], "session");
}

#[apply(simulated)]
fn a_command_on_several_elements_is_one_event() {
    let servers = pair();
    let mut subscriber = servers[1].connect();
    let mut client = servers[1].connect();
    client.ask("config set notify-keyspace-events KA", "+OK|");
    subscriber.call("subscribe __keyspace@0__:k");
    let steps = [
        ("sadd k a b c", "sadd"),
        ("sadd k d e", "sadd"),
        ("srem k a b", "srem"),
        ("spop k 3", "spop del"),
        ("rpush k c d e f", "rpush"),
        ("lpush k b a", "lpush"),
        ("linsert k after c x", "linsert"),
        ("lset k 0 y", "lset"),
        ("lrem k 0 d", "lrem"),
        ("rpop k 2", "rpop"),
        ("lpop k", "lpop"),
    ];
    // Send all commands before reading any event. Events must not be merged because the subscriber
    // is slow.
    steps.iter().for_each(|(command, _)| drop(client.call(command)));
    for (command, events) in steps {
        events.split(' ').for_each(|event| assert_eq!(subscriber.reply()[2], event, "{command}"));
    }
}

#[apply(simulated)]
fn increments_that_are_taken_away_are_reported_once() {
    let (server, mut client) = server();
    let mut subscriber = server.connect();
    client.ask("config set notify-keyspace-events KA", "+OK|");
    subscriber.call("subscribe __keyspace@0__:k");
    let table = server.node.raw_table("default").unwrap();
    let cases = [
        (["incr k", "del k"], "incrby del"),
        (["zincrby k 1 m", "zrem k m"], "zincr zrem del"),
        (["incr k", "set k 5"], "incrby set"),
    ];
    for (commands, events) in cases {
        commands.iter().for_each(|command| drop(client.call(command)));
        events.split(' ').for_each(|event| assert_eq!(subscriber.reply()[2], event, "{events}"));
        until("the increments are cleaned up", || has_only_strings(&table));
        // The reply to a write follows the events of all earlier changes.
        client.ask("set other 1", "+OK|");
        client.ask("publish __keyspace@0__:k end", ":1|");
        assert_eq!(subscriber.reply()[2], "end");
    }
}

#[apply(simulated)]
fn every_kind_of_subscriber_loses_its_connection_if_it_has_missed_a_message() {
    let servers = pair();
    let mut client = servers[0].connect();
    client.ask("config set notify-keyspace-events KEA", "+OK|");
    let subscriber = |command| {
        let mut subscriber = servers[1].connect();
        subscriber.call(command);
        subscriber
    };
    let notified = ["subscribe __keyevent@0__:set", "psubscribe __keyspace@*:k"].map(subscriber);
    let published = ["subscribe news", "psubscribe n*", "ssubscribe s"].map(subscriber);
    let mut other = subscriber("psubscribe w*");
    cut(&servers);
    until("they are apart", || servers[0].node.subscribers("news") == 0);
    client.ask("publish news x", ":0|");
    client.ask("spublish s x", ":0|");
    // This key is written and deleted during the partition, so the sync after the heal has no trace
    // of it.
    client.ask("set k 1", "+OK|");
    client.ask("del k", ":1|");
    heal(&servers);
    notified.into_iter().chain(published).for_each(|mut subscriber| subscriber.expect_end());
    client.ask("publish weather rain", ":1|");
    assert_eq!(other.reply()[3], "rain");
}

#[apply(simulated)]
fn larger_values_than_a_table_keeps_still_reach_its_subscribers_and_caches() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events EA", "+OK|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyevent@0__:set");
    let mut cache = server.connect();
    ["hello 3", "client tracking on", "get a"].iter().for_each(|command| drop(cache.call(command)));
    let value = vec![b'v'; 3 << 20];
    client.command(&[b"MSET", b"a", &value, b"b", &value, b"c", &value]);
    client.expect("+OK\r\n");
    ["a", "b", "c"].iter().for_each(|key| assert_eq!(subscriber.reply()[2], *key));
    cache.expect(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n");
}

#[apply(simulated)]
fn an_unswept_string_does_not_hide_the_next_expiry_of_its_key() {
    let (server, mut client) = server();
    let mut subscriber = server.connect();
    client.ask("config set notify-keyspace-events Kx", "+OK|");
    subscriber.call("subscribe __keyspace@0__:k");
    for next in ["hset k a 1", "rpush k a", "sadd k a", "zadd k 1 a", "xadd k * a 1", "incr k"] {
        for commands in [&["set k 1", "incr k"][..], &[next], &["set k a"], &[next]] {
            commands.iter().for_each(|command| _ = client.call(command));
            client.ask("pexpire k 100", ":1|");
            assert_eq!(subscriber.reply()[2], "expired", "{commands:?}");
            client.ask("exists k", ":0|");
        }
    }
    subscriber.ask("ping", "*2|$4|pong|$0||");
}
