//! The order in which the clients of all nodes are served, and the moments at which they are
//! notified of changes.
//!
//! One Redis server gets these orders from its single thread, but a cluster has to create them. For
//! example, clients that block in `BLPOP` on n1, n2 and n3 must get elements in their order of
//! arrival. And the expiry of a key must be reported exactly once, before the key's next write.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::{Client, Server, node_builder, pair, server, strict_trio, trio, until};

fn in_both_kinds(test: impl Fn(&[Server; 3])) {
    let dir = tempfile::tempdir().unwrap();
    for servers in [trio(), strict_trio(dir.path(), RespSettings::default())] {
        for server in &servers {
            until("the table is loaded", || server.connect().call("dbsize").is_number());
        }
        test(&servers);
    }
}

/// Returns a client that is blocked in a command.
fn blocked(server: &Server, line: &str) -> Client {
    let mut requester = server.connect();
    let mut count = || {
        requester.info("clients").lines().find(|it| it.starts_with("blocked_")).map(str::to_owned)
    };
    let before = count();
    let mut client = server.connect();
    client.send(format!("{line}\r\n"));
    until("the client is blocked", || count() > before);
    client
}

#[apply(simulated)]
fn waiters_of_all_nodes_are_served_in_the_order_in_which_they_came() {
    in_both_kinds(|servers| {
        let nodes = [2, 1, 0, 1, 2, 2, 0];
        let mut pusher = servers[1].connect();
        let mut waiters = nodes.map(|node| blocked(&servers[node], "blpop jobs 0"));
        pusher.ask("rpush jobs 0 1 2 3 4 5 6", ":7|");
        for (waiter, job) in waiters.iter_mut().zip(0..) {
            assert_eq!(waiter.reply(), json!(["jobs", job.to_string()]));
        }
        pusher.ask("xgroup create s g 0 mkstream", "+OK|");
        let read = "xreadgroup group g c count 1 block 0 streams s >";
        let mut waiters = nodes.map(|node| blocked(&servers[node], read));
        (1..=7).for_each(|id| _ = pusher.call(&format!("xadd s {id} f v")));
        for (waiter, id) in waiters.iter_mut().zip(1..) {
            assert_eq!(waiter.reply()[0][1][0][0], json!(format!("{id}-0")));
        }
    });
}

#[apply(simulated)]
fn only_a_transaction_takes_its_own_push_from_a_waiter() {
    in_both_kinds(|servers| {
        for (waits, pushes) in [(0, 0), (1, 1), (2, 0), (0, 2)] {
            let mut waiter = blocked(&servers[waits], "blpop lock 0");
            let mut other = servers[pushes].connect();
            other.send("multi\r\nrpush lock own\r\nlpop lock\r\nexec\r\n");
            other.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n$3\r\nown\r\n");
            other.send("rpush lock token\r\nlpop lock\r\n");
            other.expect(":1\r\n$-1\r\n");
            assert_eq!(waiter.reply(), json!(["lock", "token"]));
            let mut waiter = blocked(&servers[waits], "blpop lock 0");
            other.send("rpush lock token\r\nexpire lock 0\r\n");
            other.expect(":1\r\n:0\r\n");
            assert_eq!(waiter.reply(), json!(["lock", "token"]));
        }
    });
}

#[apply(simulated)]
fn an_entry_is_not_removed_before_a_waiting_consumer_has_had_it() {
    in_both_kinds(|servers| {
        let mut producer = servers[0].connect();
        producer.ask("xgroup create s g 0 mkstream", "+OK|");
        for (id, removal) in [(1, "xdel s 1"), (2, "xtrim s maxlen 0"), (3, "xdelex s ids 1 3")] {
            let mut consumer = blocked(&servers[2], "xreadgroup group g c block 0 streams s >");
            producer.send(format!("xadd s {id} f v\r\n{removal}\r\n"));
            assert_eq!(consumer.reply()[0][1][0], json!([format!("{id}-0"), ["f", "v"]]));
            (0..2).for_each(|_| _ = producer.reply());
            producer.ask("xlen s", ":0|");
        }
    });
}

#[test]
fn keys_that_are_set_together_with_a_past_expiry_are_reported_as_expired() {
    in_both_kinds(|servers| {
        let [mut client, mut subscriber] = [1, 2].map(|node| servers[node].connect());
        client.ask("config set notify-keyspace-events KA", "+OK|");
        // Makes the leader load the setting now, and not only in the background.
        servers[0].connect().call("config get notify-keyspace-events");
        subscriber.call("subscribe __keyspace@0__:a");
        for line in ["msetex 1 a 1 pxat 1", "sadd a 1", "msetex 1 a 1 pxat 1", "incr a"] {
            client.call(line);
        }
        for event in "expire set expired sadd expire set expired incrby".split(' ') {
            assert_eq!(subscriber.reply()[2], event);
        }
    });
}

#[test]
fn a_new_score_of_negative_zero_is_returned_with_its_sign() {
    let (_server, mut client) = server();
    client.ask("zincrby z -0 a", "$2|-0|");
    client.ask("zadd z incr -0 b", "$2|-0|");
    client.ask("zincrby z -0 a", "$1|0|");
}

#[test]
fn a_message_that_redis_has_named_by_its_content_is_known_after_a_restore() {
    // The name that Redis 8.8 gives to the message of `XADD s IDMPAUTO p * a 1 bb 22`.
    let name = b"\xe0\xb4\xf3gC\xbc\x93\x00NM\xca\xaa\xa5A\"\x1a";
    let (_server, mut client) = server();
    client.command(&[b"xadd", b"s", b"idmp", b"p", name, b"*", b"a", b"1", b"bb", b"22"]);
    let id = client.reply();
    assert_eq!(client.call("xadd s idmpauto p * bb 22 a 1"), id);
}

#[test]
fn the_waiters_of_a_node_that_is_gone_keep_no_element() {
    let [first, second, third] = trio();
    let _gone = [(); 3].map(|()| blocked(&third, "blpop jobs 0"));
    let mut waiter = blocked(&second, "blpop jobs 0");
    ["n1", "n2"].iter().for_each(|name| third.node.admin().cut(name).unwrap());
    first.connect().call("rpush jobs one");
    assert_eq!(waiter.reply(), json!(["jobs", "one"]));
}

#[apply(simulated)]
fn a_blocked_client_is_notified_of_an_expiry() {
    in_both_kinds(|servers| {
        let mut client = servers[1].connect();
        client.call("hello 3");
        client.ask("client tracking on", "+OK|");
        servers[0].connect().ask("set token t px 700", "+OK|");
        client.call("get token");
        client.send("blpop jobs 0\r\n");
        client.expect(">2\r\n$10\r\ninvalidate\r\n*1\r\n$5\r\ntoken\r\n");
    });
}

#[test]
fn each_expiry_is_reported_once_and_before_the_next_write_of_its_key() {
    let ends = [
        ("set K 1 px 300", "set expire expired"),
        ("set K 1 px 300;incr K", "set expire incrby expired"),
        ("incr K;pexpire K 300", "incrby expire expired"),
        ("set K 1;incr K;pexpire K 300", "set incrby expire expired"),
        ("sadd K a;pexpire K 300", "sadd expire expired"),
        ("zincrby K 1 a;pexpire K 300", "zincr expire expired"),
        ("hset K a 1;hpexpire K 300 fields 1 a", "hset hexpire hexpired del"),
    ];
    let next = [("exists K", ""), ("incr K", "incrby"), ("set K 1", "set"), ("sadd K b", "sadd")];
    let scenario =
        |servers: &[Server; 3], (end, end_event): (&str, &str), (write, event): (&str, &str)| {
            let key = format!("{end}{write}").replace([' ', ';'], "-").to_lowercase();
            let [mut client, mut subscriber] = [(); 2].map(|()| servers[1].connect());
            subscriber.call(&format!("subscribe __keyspace@0__:{key}"));
            for line in format!("multi;{end};exec").split(';') {
                client.call(&line.replace('K', &key));
            }
            while client.call(&format!("exists {key}")) == json!(1) {
                thread::sleep(Duration::from_millis(5));
            }
            client.call(&write.replace('K', &key));
            // Meanwhile garbage collection frees the expired records, which must not cause an
            // event.
            thread::sleep(Duration::from_secs(4));
            client.call(&format!("publish __keyspace@0__:{key} end"));
            for expected in format!("{end_event} {event} end").split_whitespace() {
                assert_eq!(subscriber.reply()[2], json!(expected), "{key}");
            }
        };
    in_both_kinds(|servers| {
        servers[1].connect().ask("config set notify-keyspace-events KA", "+OK|");
        servers.iter().for_each(|it| _ = it.connect().call("config get notify-keyspace-events"));
        thread::scope(|scope| {
            for (end, write) in ends.into_iter().flat_map(|end| next.map(|write| (end, write))) {
                scope.spawn(move || scenario(servers, end, write));
            }
        });
    });
}

#[test]
fn a_server_that_is_behind_the_garbage_collection_reports_the_expiry_of_a_number_once() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events Ex", "+OK|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyevent@0__:expired");
    // The expiry sweep and the garbage collection of collections take turns, and either may come
    // first.
    let keys: Vec<_> = (0..10).map(|at| format!("count{at}")).collect();
    for (key, tenths) in keys.iter().zip(3..) {
        for line in ["multi", &format!("set {key} 1 px {tenths}00"), &format!("incr {key}"), "exec"]
        {
            client.call(line);
        }
    }
    server.stall(Duration::from_secs(5));
    client.ask("set later 1", "+OK|");
    client.call("publish __keyevent@0__:expired end");
    let end_event = std::iter::repeat_with(|| subscriber.reply()[2].as_str().unwrap().to_owned());
    let mut end_event: Vec<_> = end_event.take_while(|key| key != "end").collect();
    end_event.sort();
    assert_eq!(end_event, keys);
}

#[apply(simulated)]
fn a_key_that_is_written_while_thousands_of_expiries_wait_expires_first() {
    let ends = [
        ("set K 1 pxat T", "expired"),
        ("set K 1 pxat T;incr K", "expired"),
        ("sadd K a;pexpireat K T", "expired"),
        ("hsetex K pxat T fields 1 a 1", "hexpired del"),
        ("hsetex K pxat T fields 1 a 1;pexpireat K T", "expired"),
        ("hsetex K pxat T fields 2 a 1 c 1", "hexpired del"),
        ("hincrby K a 1;hpexpireat K T fields 1 a", "hexpired del"),
    ];
    let next = [
        ("incr K", "incrby"),
        ("set K 1", "set"),
        ("hset K a 2", "hset"),
        ("hset K z 2", "hset"),
        ("sadd K b;del K", "sadd del"),
        ("del K", ""),
    ];
    let one_of_two = ("hsetex K pxat T fields 1 a 1;hset K b 1", "hexpired");
    let beside = [("del K", "del"), ("hdel K b", "hdel del"), ("copy source K replace", "copy_to")];
    let scenarios = ends.into_iter().flat_map(|end| next.map(|write| (end, write)));
    let scenarios: Vec<_> = scenarios.chain(beside.map(|write| (one_of_two, write))).collect();
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events KA", "+OK|");
    client.ask("set source 1", "+OK|");
    let now: u64 = client.call("time")[0].as_str().unwrap().parse().unwrap();
    let deadline = format!("{}000", now + 5);
    // Expiries within one millisecond are reported in the order of their records.
    let crowd: String = (0..2000).map(|at| format!("a{at} 1 ")).collect();
    client.ask(&format!("msetex 2000 {crowd}pxat {deadline}"), ":1|");
    for (at, ((end, _), _)) in scenarios.iter().enumerate() {
        let lines = end.replace('K', &format!("k{at}")).replace('T', &deadline);
        lines.split(';').for_each(|line| _ = client.call(line));
    }
    let [mut subscriber, mut looker] = [(); 2].map(|()| server.connect());
    subscriber.call("psubscribe __keyspace@0__:k*");
    client.call("multi");
    for (at, (_, (write, _))) in scenarios.iter().enumerate() {
        write.replace('K', &format!("k{at}")).split(';').for_each(|line| _ = client.call(line));
    }
    while looker.call("exists a0") == 1 {
        tombolo_io::task::sleep(Duration::from_millis(1));
    }
    client.call("exec");
    tombolo_io::task::sleep(Duration::from_secs(4));
    client.call("publish __keyspace@0__:k end");
    let end_event: Vec<_> =
        std::iter::repeat_with(|| subscriber.reply()).take_while(|it| it[3] != "end").collect();
    for (at, ((end, expiry), (write, event))) in scenarios.iter().enumerate() {
        let of_key = end_event.iter().filter(|it| it[2] == format!("__keyspace@0__:k{at}"));
        let names: Vec<_> = of_key.map(|it| it[3].as_str().unwrap()).collect();
        assert_eq!(names.join(" "), format!("{expiry} {event}").trim(), "{end}, then {write}");
    }
}

#[apply(simulated)]
fn fields_that_expire_together_are_one_event_however_much_they_hold() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events KA", "+OK|");
    let now: u64 = client.call("time")[0].as_str().unwrap().parse().unwrap();
    let value = "v".repeat(20_000);
    // The fields are so large that 256 of them exceed the number of bytes by which a watcher may
    // fall behind.
    for field in 0..300 {
        client.ask(&format!("hsetex k pxat {}000 fields 1 {field} {value}", now + 20), ":1|");
    }
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyspace@0__:k");
    while client.call("exists k") == 1 {
        tombolo_io::task::sleep(Duration::from_millis(5));
    }
    client.ask("set k 1", "+OK|");
    tombolo_io::task::sleep(Duration::from_secs(4));
    client.call("publish __keyspace@0__:k end");
    ["hexpired", "del", "set", "end"].iter().for_each(|it| assert_eq!(subscriber.reply()[2], *it));
}

#[apply(simulated)]
fn a_hash_whose_last_field_has_expired_does_not_expire_once_more() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events KA", "+OK|");
    let mut subscriber = server.connect();
    client.ask("multi", "+OK|");
    client.ask("hsetex k px 1000 fields 1 a 1", "+QUEUED|");
    client.ask("pexpire k 1400", "+QUEUED|");
    subscriber.call("subscribe __keyspace@0__:k");
    client.call("exec");
    tombolo_io::task::sleep(Duration::from_secs(10));
    client.ask("set k 1 px 100", "+OK|");
    for event in "hset hexpire expire hexpired del set expire expired".split(' ') {
        assert_eq!(subscriber.reply()[2], event);
    }
}

#[apply(simulated)]
fn a_value_whose_time_is_over_when_it_is_written_does_not_expire_later() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events Ex", "+OK|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyevent@0__:expired");
    tombolo_io::task::sleep(Duration::from_secs(1));
    for line in ["set old 1", "set old 2 pxat 1", "set new 1 pxat 1", "msetex 1 stored 1 pxat 1"] {
        client.call(line);
    }
    tombolo_io::task::sleep(Duration::from_secs(10));
    client.call("publish __keyevent@0__:expired end");
    ["stored", "end"].iter().for_each(|key| assert_eq!(subscriber.reply()[2], *key));
}

#[apply(simulated)]
fn every_hash_that_is_written_just_after_its_last_field_has_expired_is_deleted_first() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events Eg", "+OK|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyevent@0__:del");
    // Most of the writes come before the node has reported the expiry.
    for round in 0..10 {
        let keys = ["a", "b", "c"].map(|key| format!("{key}{round}"));
        for key in &keys {
            client.ask(&format!("hsetex {key} px 200 fields 1 f v"), ":1|");
        }
        until("they have expired", || client.call(&format!("exists {}", keys[2])) == 0);
        client.ask(&format!("mset {} 1", keys.join(" 1 ")), "+OK|");
        client.call("publish __keyevent@0__:del end");
        for expected in keys.iter().map(String::as_str).chain(["end"]) {
            assert_eq!(subscriber.reply()[2], expected);
        }
    }
}

#[test]
fn a_transaction_spans_databases() {
    in_both_kinds(|servers| {
        let mut client = servers[1].connect();
        let mut exec = |lines: &[&str]| -> Value {
            client.ask("multi", "+OK|");
            lines.iter().for_each(|line| client.ask(line, "+QUEUED|"));
            client.call("exec")
        };
        let lines = ["set a 1", "select 1", "incr b", "select 0", "incr a", "move a 1", "get a"];
        assert_eq!(exec(&lines), json!(["OK", "OK", 1, "OK", 2, 1, null]));
        let lines =
            ["select 1", "copy a c db 0", "get a", "select 0", "get c", "flushall", "get c"];
        assert_eq!(exec(&lines), json!(["OK", 1, "2", "OK", "2", "OK", null]));
    });
}

#[test]
fn a_busy_key_is_moved_with_all_its_increments() {
    let servers = trio();
    let mut mover = servers[1].connect();
    mover.ask("set k 0", "+OK|");
    let add = |server: &Server| {
        let script = b"return redis.call('exists', 'k') == 1 and redis.call('incr', 'k')";
        let mut client = server.connect();
        let mut add = || {
            client.command(&[b"eval", script, b"1", b"k"]);
            client.reply()
        };
        std::iter::repeat_with(&mut add).take_while(Value::is_number).count()
    };
    let added: usize = thread::scope(|scope| {
        let adders = [0, 0, 2].map(|node| {
            scope.spawn({
                let server = &servers[node];
                move || add(server)
            })
        });
        until("the key is busy", || mover.call("strlen k").as_u64() >= Some(2));
        mover.ask("move k 1", ":1|");
        adders.into_iter().map(|adder| adder.join().unwrap()).sum()
    });
    mover.ask("select 1", "+OK|");
    assert_eq!(mover.call("get k"), json!(added.to_string()));
}

#[test]
fn a_message_that_is_sent_again_is_added_once_and_an_idle_one_is_claimed() {
    in_both_kinds(|servers| {
        let [mut one, mut two] = [1, 2].map(|node| servers[node].connect());
        let id = one.call("xadd s idmp p 1 * f v");
        assert_eq!(two.call("xadd s idmp p 1 * f w"), id);
        assert_eq!(
            one.call("xadd s idmpauto p * a 1 b 2"),
            two.call("xadd s idmpauto p * b 2 a 1")
        );
        for line in ["move s 1", "select 1", "move s 0", "select 0"] {
            one.call(line);
        }
        assert_eq!(two.call("xadd s idmp p 1 * f w"), id);
        one.ask("xcfgset s idmp-maxsize 1", "+OK|");
        ["1", "2", "1"]
            .iter()
            .for_each(|name| _ = one.call(&format!("xadd s idmp p {name} * f v")));
        two.ask("xlen s", ":5|");
        one.ask("xgroup create s g 0", "+OK|");
        one.call("xreadgroup group g first streams s >");
        let claimed = two.call("xreadgroup group g second count 1 block 0 claim 300 streams s >");
        assert_eq!([&claimed[0][1][0][0], &claimed[0][1][0][3]], [&id, &json!(1)]);
    });
}

#[test]
fn a_client_that_asks_for_it_finds_one_primary() {
    let masters = |name: &str, servers: &[Server]| {
        let is_master = |server: &&Server| {
            let mut client = server.connect();
            client.ask(&format!("client setname {name}"), "+OK|");
            client.info("replication").contains("role:master")
        };
        servers.iter().filter(is_master).count()
    };
    let servers = trio();
    assert_eq!(masters("shop", &servers), 3);
    until("one server is the primary", || masters("shop-one-primary", &servers) == 1);

    // This node has the lowest name, but no Redis port.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let builder = node_builder("a-program").listen("127.0.0.1:0".parse().unwrap());
    let joining = builder.join([servers[0].node.status().address]);
    let application = runtime.block_on(async { joining.start().await.unwrap() });
    until("all have met it", || servers.iter().all(|it| it.node.leader() == application.name()));
    until("one server is still the primary", || masters("shop-one-primary", &servers) == 1);
}

#[test]
fn watch_guards_a_write_behind_that_of_another_database() {
    let servers = trio();
    let add = |server: &Server| {
        let mut client = server.connect();
        let mut attempt = || {
            client.call("watch k");
            let next = client.call("get k").as_str().map_or(0, |it| it.parse().unwrap()) + 1;
            for line in ["multi", "select 1", "incr log", "select 0", &format!("set k {next}")] {
                client.call(line);
            }
            client.call("exec")
        };
        let done = std::iter::repeat_with(&mut attempt).filter(|it| !it[0].is_null()).take(30);
        done.for_each(|replies| assert!(replies[1].is_number() && replies[3] == "OK", "{replies}"));
    };
    thread::scope(|scope| servers.iter().for_each(|it| _ = scope.spawn(|| add(it))));
    let mut client = servers[0].connect();
    client.ask("get k", "$2|90|");
    for line in ["watch k", "multi", "move other 1", "set k 0"] {
        client.call(line);
    }
    client.refused("exec", &["EXECABORT", "WATCH"]);
}

#[test]
fn a_queue_that_is_moved_while_it_is_filled_and_emptied_delivers_each_job_once() {
    let servers = trio();
    let [mut producer, mut mover, mut worker] = [0, 1, 2].map(|node| servers[node].connect());
    worker.ask("select 1", "+OK|");
    let mut jobs = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| (0..100).for_each(|job| _ = producer.call(&format!("rpush q {job}"))));
        let working = scope.spawn(|| {
            while jobs.last() != Some(&json!("99")) {
                jobs.push(worker.call("blpop q 0")[1].take());
            }
        });
        while !working.is_finished() {
            mover.call("move q 1");
        }
    });
    assert_eq!(jobs, (0..100).map(|job| json!(job.to_string())).collect::<Vec<_>>());
}

#[test]
fn a_pause_blocks_every_part_of_a_transaction() {
    let servers = trio();
    let mut operator = servers[1].connect();
    for lines in ["flushall", "get k\r\nselect 1\r\nset k 1"] {
        operator.ask("client pause 100000 write", "+OK|");
        let mut client = blocked(&servers[1], &format!("multi\r\n{lines}\r\nexec"));
        operator.ask("client unpause", "+OK|");
        assert!(std::iter::repeat_with(|| client.reply()).take(5).any(|it| it.is_array()));
    }
}

#[apply(simulated)]
fn a_released_entry_is_copied_and_a_claimer_is_woken_behind_other_readers() {
    let servers = trio();
    let mut client = servers[0].connect();
    client.ask("xgroup create s g 0 mkstream", "+OK|");
    let mut readers = [(2, ""), (1, ""), (1, "claim 100 ")].map(|(node, claim)| {
        blocked(&servers[node], &format!("xreadgroup group g c block 0 {claim}streams s >"))
    });
    client.call("xadd s 1 f v");
    for reader in [0, 2] {
        assert_eq!(readers[reader].reply()[0][1][0][0], "1-0");
    }
    client.ask("xnack s g fail ids 1 1-0", ":1|");
    client.ask("copy s s db 1", ":1|");
    client.ask("select 1", "+OK|");
    assert_eq!(client.call("xpending s g")[0], 1);
}

#[test]
fn a_read_of_a_missing_key_is_reported_on_every_node() {
    in_both_kinds(|servers| {
        let [mut client, mut subscriber] = [1, 2].map(|node| servers[node].connect());
        client.ask("config set notify-keyspace-events Em", "+OK|");
        subscriber.call("subscribe __keyevent@0__:keymiss");
        let script = "eval \"redis.call('hget','e','f');redis.call('incr','n')\" 0";
        for line in ["set a 1", "mget a b c", "multi", "llen d", "exec", script] {
            client.call(line);
        }
        for key in ["b", "c", "d", "e"] {
            assert_eq!(subscriber.reply()[2], key);
        }
    });
}

#[test]
fn large_values_and_transactions_cost_subscribers_and_caches_nothing() {
    let servers = pair();
    let mut writer = servers[0].connect();
    writer.ask("config set notify-keyspace-events Eg", "+OK|");
    writer.ask("mset cached 1 last 1", "+OK|");
    let mut listeners = [0, 1].map(|node| {
        let mut client = servers[node].connect();
        until("the node has the setting", || {
            client.call("config get notify-keyspace-events")[1] != ""
        });
        client.call("hello 3");
        client.ask("client tracking on", "+OK|");
        client.call("mget cached last");
        client.call("subscribe __keyevent@0__:del");
        client
    });
    let large = vec![b'x'; 5 << 20];
    writer.ask("setbit bitmap 40000000 1", ":0|");
    writer.command(&[b"sadd", b"set", &large]);
    assert_eq!(writer.reply(), 1);
    let keys: Vec<_> = (0..5_000).map(|key| format!("{key:01000}")).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_bytes(), b"v"]);
    writer.command(&[&b"mset"[..]].into_iter().chain(pairs).collect::<Vec<_>>());
    writer.expect("+OK\r\n");
    writer.ask("del bitmap", ":1|");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), json!(["message", "__keyevent@0__:del", "bitmap"]));
    }
    writer.ask("set last 2", "+OK|");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), json!(["invalidate", ["last"]]), "and no flush before it");
    }
}

#[test]
fn consumers_that_claim_make_no_attempts_for_the_entries_of_others() {
    let (server, mut client) = server();
    client.ask("xgroup create s g 0 mkstream", "+OK|");
    let mut consumers: Vec<_> = (0..5)
        .map(|n| format!("xreadgroup group g c{n} block 0 claim {} streams s >", 600_000 - n))
        .map(|line| blocked(&server, &line))
        .collect();
    // Each attempt of a consumer updates its `seen-time`.
    let seen_times = |client: &mut Client| {
        let text = client.call("xinfo stream s full").to_string();
        let times = text.split("seen-time").skip(2).map(|rest| rest[..15].to_owned());
        times.collect::<Vec<_>>()
    };
    let before = seen_times(&mut client);
    assert_eq!(before.len(), 4, "all consumers but the first");
    client.call("xadd s 1 f v");
    assert_eq!(consumers[0].reply()[0][1][0][0], "1-0");
    thread::sleep(Duration::from_millis(100));
    assert_eq!(seen_times(&mut client), before);
}

#[test]
fn each_idle_entry_is_claimed_by_one_waiting_consumer() {
    in_both_kinds(|servers| {
        let mut client = servers[0].connect();
        client.ask("xgroup create s g 0 mkstream", "+OK|");
        (1..=3).for_each(|id| _ = client.call(&format!("xadd s {id} f v")));
        client.call("xreadgroup group g crashed streams s >");
        client.call("xclaim s g crashed 0 1 idle 999000 justid");
        client.ask("xdel s 1", ":1|");
        let claim = |idle| format!("xreadgroup group g c count 1 block 0 claim {idle} streams s >");
        let mut long_waiter = blocked(&servers[1], &claim(900_000));
        let mut others = [1, 1].map(|node| blocked(&servers[node], &claim(600_000)));
        // A deleted entry is never claimed. The two others become idle in a moment.
        client.call("xclaim s g crashed 0 2 3 idle 599800 justid");
        let ids = others.each_mut().map(|consumer| consumer.reply()[0][1][0][0].clone());
        assert_eq!(ids, ["2-0", "3-0"]);
        client.ask("xnack s g fail ids 1 3-0", ":1|");
        assert_eq!(long_waiter.reply()[0][1][0][0], "3-0");
    });
}

#[test]
fn another_consumer_claims_an_idle_entry_while_the_first_one_does_not_read() {
    let (server, mut client) = server();
    client.ask("xgroup create s g 0 mkstream", "+OK|");
    client.call("xadd s 1 f v");
    client.call("xreadgroup group g crashed streams s >");
    let claim = |name, idle| format!("xreadgroup group g {name} block 0 claim {idle} streams s >");
    let line = format!("hello 3\r\nsubscribe news\r\n{}", claim("stuck", 600_000));
    let _stuck = blocked(&server, &line);
    let mut standby = blocked(&server, &claim("standby", 700_000));
    // Publish more than fits into the buffers of the sockets, but too little to disconnect the
    // subscriber.
    let message = vec![b'm'; 1 << 20];
    for _ in 0..24 {
        client.command(&[b"publish", b"news", &message]);
        assert_eq!(client.reply(), 1);
    }
    client.call("xclaim s g crashed 0 1 idle 800000 justid");
    assert_eq!(standby.reply()[0][1][0][0], "1-0");
    assert!(client.info("clients").contains("blocked_clients:1"), "the first one still waits");
}
