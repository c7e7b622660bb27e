//! While the cluster is healthy, a numbered database behaves like one Redis server, whichever nodes
//! get the commands.
//!
//! The tests send racing commands to different nodes, and check that the result is that of some
//! serial order. For example, if several clients move the same key at once, exactly one succeeds.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use serde_json::{Value, json};
use tombolo_node::Consistency;
use tombolo_server::resp::RespSettings;

use crate::support::web::post;
use crate::support::{
    Client, Server, cut, encode, heal, pair, server, trio, trio_with, until, wait_until_healthy,
};

/// Number of times that a race is run.
const ROUNDS: usize = 12;

/// Sends one command on each client before any reply is read, so that the commands race. Returns
/// the replies.
fn at_once<const N: usize>(clients: &mut [Client; N], lines: [&str; N]) -> [Value; N] {
    clients.iter_mut().zip(lines).for_each(|(client, line)| client.send(format!("{line}\r\n")));
    clients.each_mut().map(Client::reply)
}

/// Returns the content of the keys that the races use, and whether each key expires.
fn state(client: &mut Client) -> Value {
    let of_key = |key| {
        let content = match client.call(&format!("type {key}")).as_str().unwrap() {
            "hash" => client.call(&format!("hgetall {key}")),
            "list" => client.call(&format!("lrange {key} 0 -1")),
            _ => client.call(&format!("get {key}")),
        };
        json!([content, client.call(&format!("ttl {key}")).as_i64() > Some(0)])
    };
    ["k", "a", "b"].into_iter().map(of_key).collect()
}

#[test]
fn two_writes_that_are_sent_at_once_take_effect_one_after_the_other() {
    let script =
        r#"eval "if redis.call('exists', 'k') == 1 then redis.call('hset', 'k', 'g', 2) end" 0"#;
    let races = [
        ("set k old", "del k", "set k new xx"),
        ("hset k f 1", "del k", script),
        ("del k", "set k plain", "set k guarded nx"),
        ("set k old", "expire k 100", "append k er"),
        ("set k old", "expire k 100", "set k new keepttl"),
        ("rpush k one", "lset k 0 x", "lpop k"),
        ("set k old", "rename k a", "renamenx k b"),
        ("set k 5", "set k 100", "incr k"),
        ("hset k f 1", "hset k f 7", "hincrby k f 1"),
    ];
    let servers = trio();
    let (_alone, mut serial) = server();
    for (prepare, first, second) in races {
        let outcomes = [[0, 1], [1, 0]].map(|order| {
            serial.call("del k a b");
            serial.call(prepare);
            let mut replies = [Value::Null, Value::Null];
            order.into_iter().for_each(|at| replies[at] = serial.call([first, second][at]));
            (replies, state(&mut serial))
        });
        for round in 0..ROUNDS {
            let mut clients = [round, round + 1].map(|node| servers[node % 3].connect());
            clients[0].call("del k a b");
            clients[0].call(prepare);
            let outcome = (at_once(&mut clients, [first, second]), state(&mut clients[1]));
            assert!(outcomes.contains(&outcome), "{first} beside {second} gave {outcome:?}");
        }
    }
}

#[test]
fn exactly_one_client_learns_that_it_was_first() {
    let servers = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    for _ in 0..ROUNDS {
        for line in ["sadd k m", "srem k m", "hset k f v", "hdel k f", "zadd k 1 m", "del k"] {
            let replies = at_once(&mut clients, [line; 3]);
            assert_eq!(
                replies.iter().filter(|reply| **reply == 1).count(),
                1,
                "{line}: {replies:?}"
            );
        }
    }
}

#[test]
fn of_several_clients_that_move_a_key_one_succeeds_and_one_copy_is_left() {
    let servers = trio();
    let mut clients = servers.each_ref().map(Server::connect);
    let mut databases = [0, 1, 2].map(|number| {
        let mut client = servers[number].connect();
        client.ask(&format!("select {number}"), "+OK|");
        client
    });
    for _ in 0..ROUNDS {
        databases.iter_mut().for_each(|client| drop(client.call("del k")));
        clients[0].ask("rpush k a b", ":2|");
        let replies = at_once(&mut clients, ["move k 1", "move k 2", "move k 1"]);
        let winners: Vec<_> = (0..3).filter(|at| replies[*at] == 1).collect();
        assert_eq!(winners.len(), 1, "{replies:?}");
        let contents = databases.each_mut().map(|client| client.call("lrange k 0 -1"));
        let mut expected = [json!([]), json!([]), json!([])];
        expected[[1, 2, 1][winners[0]]] = json!(["a", "b"]);
        assert_eq!(contents, expected);
    }
}

#[test]
fn a_write_beside_a_move_is_not_lost() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    let mut there = servers[0].connect();
    there.ask("select 1", "+OK|");
    for _ in 0..ROUNDS {
        there.call("flushall");
        clients[0].ask("rpush k a", ":1|");
        assert_eq!(at_once(&mut clients, ["move k 1", "rpush k b"])[0], 1);
        let contents = json!([clients[0].call("lrange k 0 -1"), there.call("lrange k 0 -1")]);
        assert!(
            contents == json!([[], ["a", "b"]]) || contents == json!([["b"], ["a"]]),
            "{contents}"
        );
    }
}

#[test]
fn large_commands_give_the_same_results_on_every_node() {
    const MEMBERS: usize = 20_000;
    let names: Vec<String> = (0..MEMBERS).map(|number| format!("m{number}")).collect();
    let members = names.join(" ");
    let scored = format!("1 {}", names.join(" 1 "));
    let element = "x".repeat(5_000_000);
    let lines = [
        format!("sadd k {members}"),
        format!("spop k {MEMBERS}"),
        format!("rpush k {members}"),
        format!("lpop k {MEMBERS}"),
        format!("zadd k nx {scored}"),
        format!("zpopmin k {MEMBERS}"),
        format!("rpush k {element}"),
        "lmove k other left left".to_owned(),
        "del k other".to_owned(),
    ];
    let [on_leader, elsewhere] = pair().each_ref().map(|server| {
        let mut client = server.connect();
        lines.each_ref().map(|line| {
            client.command(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            match client.reply() {
                // Sort the elements, because `SPOP` returns them in no defined order.
                Value::Array(all) => all.iter().map(Value::to_string).collect(),
                Value::Object(error) => panic!("{}: {error:?}", &line[..9]),
                other => BTreeSet::from([other.to_string()]),
            }
        })
    });
    assert!(on_leader == elsewhere);
    assert_eq!(on_leader[1].len(), MEMBERS);
}

#[test]
fn a_transaction_through_a_follower_has_no_limit_but_memory() {
    let servers = pair();
    let [mut leader, mut client] = servers.each_ref().map(Server::connect);
    let value = vec![b'v'; 1 << 20];
    let mut bytes = encode(&[b"multi"]);
    for part in 0..20 {
        let members: Vec<String> = (0..5_000).map(|number| format!("{part}:{number}")).collect();
        let words = [&b"sadd"[..], b"set"].into_iter().chain(members.iter().map(String::as_bytes));
        bytes.extend(encode(&words.collect::<Vec<_>>()));
        bytes.extend(encode(&[b"set", format!("large{part}").as_bytes(), &value]));
    }
    client.send(bytes);
    client.expect(format!("+OK\r\n{}", "+QUEUED\r\n".repeat(40)));
    client.ask("exec", &format!("*40|{}", ":5000|+OK|".repeat(20)));
    for client in [&mut client, &mut leader] {
        client.ask("scard set", ":100000|");
        client.ask("strlen large19", ":1048576|");
    }
    client.ask("flushdb", "+OK|");
    client.ask("dbsize", ":0|");
    assert!(servers.iter().all(|server| server.node.status().links.len() == 1));
}

#[test]
fn a_connection_reads_its_own_writes_without_acknowledgements() {
    let servers =
        trio_with(&RespSettings { ack: tombolo_node::Ack::Local, ..RespSettings::default() });
    let mut client = servers[2].connect();
    for number in 100..300 {
        client.ask(&format!("set k {number}\r\nget k"), &format!("+OK|$3|{number}|"));
    }
}

#[test]
fn commands_on_two_databases_see_writes_that_have_not_arrived_yet() {
    let servers =
        trio_with(&RespSettings { ack: tombolo_node::Ack::Local, ..RespSettings::default() });
    let [mut writer, _, mut client] = servers.each_ref().map(Server::connect);
    for length in (500_000..).take(ROUNDS) {
        // The writer's reply does not wait for the large value to reach the other node.
        let mut write = |key: &str| writer.call(&format!("setrange {key} {} x", length - 1));
        write("k");
        client.ask("copy k k db 1 replace\r\nselect 1\r\nstrlen k", &format!(":1|+OK|:{length}|"));
        client.ask("select 0\r\nwatch w\r\nselect 1\r\nmulti\r\ndel k", "+OK|+OK|+OK|+OK|+QUEUED|");
        write("w");
        client.ask("exec\r\nselect 0", "*-1|+OK|");
    }
}

#[test]
fn waiting_clients_of_a_follower_get_each_element_in_their_order() {
    let servers = pair();
    let [mut producer, mut observer] = servers.each_ref().map(Server::connect);
    for _ in 0..ROUNDS {
        let mut workers = [1, 2, 3].map(|count| {
            let mut worker = servers[1].connect();
            worker.send("blpop jobs 0\r\n");
            until("it waits", || {
                observer.info("clients").contains(&format!("blocked_clients:{count}"))
            });
            worker
        });
        producer.ask("rpush jobs a b c", ":3|");
        assert_eq!(workers.each_mut().map(|worker| worker.reply()[1].clone()), ["a", "b", "c"]);
    }
}

#[test]
fn an_eventual_database_takes_plain_writes_on_any_node() {
    let servers =
        trio_with(&RespSettings { consistency: Consistency::Eventual, ..RespSettings::default() });
    let mut clients = servers.each_ref().map(Server::connect);
    let mut writers = |line| {
        let mut writer = |client: &mut Client| {
            client.call(line);
            client.call("tombolo receipt")[0].to_string()
        };
        clients.iter_mut().map(&mut writer).collect::<BTreeSet<_>>().len()
    };
    assert_eq!(writers("set k v"), 3);
    assert_eq!(writers("incr n"), 1);
    let replies = at_once(&mut clients, ["set lock me nx"; 3]);
    assert_eq!(replies.iter().filter(|reply| **reply == "OK").count(), 1);
    clients[2].ask("multi\r\nincr n\r\nget k\r\nexec", "+OK|+QUEUED|+QUEUED|*2|:4|$1|v|");
}

#[test]
fn a_write_that_finds_no_memory_fails_alone_in_its_pipeline() {
    let servers = pair();
    for mut client in servers.each_ref().map(Server::connect) {
        client.ask("tombolo create t policy newest consistency ordered max_memory 5000", "+OK|");
        client.ask("select t", "+OK|");
        client.send(format!("set a 1\r\nset b {}\r\nget a\r\ndel a\r\n", "v".repeat(9_000)));
        client.expect("+OK\r\n-OOM ");
        client.line();
        client.expect("$1\r\n1\r\n:1\r\n");
    }
}

#[test]
fn an_operator_writes_and_resolves_through_a_follower() {
    let servers = pair();
    let [mut leader, mut follower] = servers.each_ref().map(Server::connect);
    let through = |path: &str, body| post(servers[1].http, &format!("/api/v1/{path}"), body).0;
    let record = json!({ "table": "default", "key": "k" });
    assert_eq!(
        through("records/set", json!({ "table": "default", "key": "k", "value": "v" })),
        200
    );
    leader.ask("get k", "$1|v|");
    assert_eq!(through("records/delete", record.clone()), 200);
    assert_eq!(through("records/delete", record), 404);

    cut(&servers);
    leader.ask("set k earlier", "+OK|");
    follower.ask("set k later", "+OK|");
    heal(&servers);
    wait_until_healthy(&servers);
    follower.ask("tombolo resolve default k value mine", "+OK|");
    leader.ask("get k", "$4|mine|");
    let resolution = json!({ "table": "default", "key": "k", "value": "theirs" });
    assert_eq!(through("conflicts/resolve", resolution), 200);
    leader.ask("get k", "$6|theirs|");
}

#[test]
fn a_long_script_is_not_starved_by_writers_of_its_key() {
    let script = "local due = redis.call('zrangebyscore', 'jobs', 0, 5000) \
                  for _, job in ipairs(due) do redis.call('zincrby', 'jobs', 1, job) end \
                  for _ = 1, 1e6 do end return #due";
    for consistency in [Consistency::Ordered, Consistency::Eventual] {
        let servers = trio_with(&RespSettings { consistency, ..RespSettings::default() });
        let mut client = servers[2].connect();
        client.call(r#"eval "for i = 1, 500 do redis.call('zadd', 'jobs', 0, i) end" 0"#);
        let is_over = &AtomicBool::new(false);
        let replies = std::thread::scope(|scope| {
            for (node, mut producer) in servers.iter().map(Server::connect).enumerate() {
                scope.spawn(move || {
                    for job in (0..).take_while(|_| !is_over.load(Relaxed)) {
                        producer.ask(&format!("zadd jobs 1e9 {node}-{job}"), ":1|");
                    }
                });
            }
            let replies = [(); 5].map(|()| client.call(&format!(r#"eval "{script}" 0"#)));
            is_over.store(true, Relaxed);
            replies
        });
        assert_eq!(replies, [500; 5], "{consistency:?}");
        assert_eq!(client.call("zcount jobs 5 5"), 500, "each script has run once");
    }
}
