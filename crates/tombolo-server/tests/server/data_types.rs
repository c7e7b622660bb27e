//! How hashes, sets, sorted sets, lists and counters merge after a partition
//! (`docs/reference/data-types.md`), and how their commands behave across nodes.
//!
//! Most tests use a [`Split`]. For example, n1 and n2 each set another field of the hash `h` while
//! they are partitioned. After the heal, both nodes must have both fields.

use std::time::{Duration, Instant};

use crate::support::{
    Client, Server, cut, has_only_strings, heal, pair, until, wait_until_healthy,
};
use serde_json::{Value, json};
use tombolo_server::resp::RespSettings;

/// Two nodes on different sides of a partition, with a client for each.
struct Split {
    servers: [Server; 2],
    clients: [Client; 2],
}

impl Split {
    /// Sends commands that both nodes see, and cuts the links.
    fn after(commands: &[&str]) -> Split {
        let servers = pair();
        let mut clients = servers.each_ref().map(Server::connect);
        commands.iter().for_each(|command| accepted(&mut clients[0], command));
        cut(&servers);
        Split { servers, clients }
    }

    /// Sends commands to each side, heals the partition, and waits until both nodes give the same
    /// reply to `question`. Returns that reply.
    fn merge(mut self, sides: [&[&str]; 2], question: &str) -> Value {
        for (client, commands) in self.clients.iter_mut().zip(sides) {
            commands.iter().for_each(|command| accepted(client, command));
        }
        self.join();
        self.clients[0].call(question)
    }

    /// Heals the partition, and waits until both nodes have the same fingerprint.
    fn join(&mut self) {
        heal(&self.servers);
        wait_until_healthy(&self.servers);
        let clients = &mut self.clients;
        until("both nodes have the same", || {
            let [one, other] = clients.each_mut().map(|it| it.call("tombolo fingerprint"));
            one == other && !one.is_null()
        });
    }
}

/// Sends a command that must not end in an error.
#[track_caller]
fn accepted(client: &mut Client, command: &str) {
    let reply = client.call(command);
    assert!(reply.get("error").is_none(), "{command}: {reply}");
}

fn sorted(value: Value) -> Value {
    let mut items: Vec<Value> = value.as_array().expect("an array").clone();
    items.sort_by_key(Value::to_string);
    items.into()
}

#[test]
fn a_merged_hash_has_the_fields_of_both_sides() {
    let split = Split::after(&["hset h old 1 gone 1"]);
    let sides: [&[&str]; 2] =
        [&["hset h a 1", "hdel h gone", "hdel h old"], &["hset h b 2", "hset h old 3"]];
    let fields = split.merge(sides, "hgetall h");
    assert_eq!(sorted(fields), json!(["1", "2", "3", "a", "b", "old"]));
}

#[test]
fn a_delete_removes_only_the_elements_that_it_saw() {
    let split = Split::after(&["sadd s a b"]);
    let members = split.merge([&["del s"], &["sadd s b c"]], "smembers s");
    assert_eq!(sorted(members), json!(["b", "c"]));
}

#[test]
fn increments_add_up() {
    let mut split = Split::after(&["hset h n 5", "zadd z 10 m", "hincrby h n 1"]);
    let one: &[&str] = &["hincrby h n 2", "hincrby h new 1", "zincrby z 1 m", "zincrby z 1 m"];
    let other: &[&str] = &["hincrby h n 3", "hincrby h new 1", "zadd z 20 m"];
    for (client, commands) in split.clients.iter_mut().zip([one, other]) {
        commands.iter().for_each(|command| accepted(client, command));
    }
    split.join();
    assert_eq!(split.clients[0].call("hmget h n new"), json!(["11", "2"]));
    assert_eq!(split.clients[1].call("zscore z m"), json!("22"));
}

#[test]
fn a_reset_takes_away_the_increments_that_it_saw() {
    let split = Split::after(&["hincrby h n 5"]);
    let values = split.merge([&["hset h n 10"], &["hincrby h n 1"]], "hget h n");
    assert_eq!(values, json!("11"));
    let split = Split::after(&["hincrby h n 5"]);
    assert_eq!(split.merge([&["hdel h n"], &["hincrby h n 1"]], "hget h n"), json!("1"));
}

#[test]
fn lists_keep_the_elements_of_both_sides_and_popped_ones_do_not_return() {
    let split = Split::after(&["rpush l a b"]);
    let sides: [&[&str]; 2] = [&["lpop l", "rpush l 1 2"], &["rpush l x y"]];
    let elements = split.merge(sides, "lrange l 0 -1");
    let text = elements.as_array().unwrap().iter().filter_map(Value::as_str).collect::<String>();
    assert!(["b12xy", "bxy12"].contains(&text.as_str()), "{text}");
}

#[test]
fn an_expiry_covers_elements_that_arrive_late() {
    let mut split = Split::after(&["sadd s a", "sadd t a"]);
    accepted(&mut split.clients[1], "sadd s late");
    accepted(&mut split.clients[0], "pexpire s 300");
    accepted(&mut split.clients[0], "expire t 60");
    accepted(&mut split.clients[1], "expire t 1000");
    let expired = Instant::now() + Duration::from_millis(300);
    until("the time is over", || Instant::now() > expired);
    split.join();
    for client in &mut split.clients {
        assert_eq!(client.call("exists s"), json!(0));
        assert!(client.call("ttl t").as_i64() > Some(60), "the later EXPIRE counts");
    }
}

#[test]
fn a_string_wins_over_elements_and_a_delete_ends_both() {
    let mut split = Split::after(&[]);
    accepted(&mut split.clients[0], "set k text");
    accepted(&mut split.clients[1], "hset k f 1");
    split.join();
    for client in &mut split.clients {
        assert_eq!(client.call("type k"), json!("string"));
        client.refused("hget k f", &["WRONGTYPE"]);
    }
    until("the hash is in the conflict log of one node", || {
        let of_all = split.servers.iter().flat_map(|server| {
            let table = server.node.raw_table("default").expect("the numbered table");
            table.conflicts().into_iter().map(|conflict| conflict.key_text)
        });
        of_all.eq(["k f"])
    });
    assert_eq!(split.clients[0].call("del k"), json!(1));
    for client in &mut split.clients {
        until("the key is gone", || client.call("exists k") == json!(0));
    }
}

#[test]
fn types_do_not_mix() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let wrong = "WRONGTYPE Operation against a key holding the wrong kind of value";
    for command in ["hset k f 1", "sadd k m", "zadd k 1 m", "rpush k e"] {
        accepted(&mut client, "del k");
        accepted(&mut client, command);
        client.refused("get k", &[wrong]);
        client.refused("incr k", &[wrong]);
        client.refused("append k x", &[wrong]);
        client.refused("set k x ifeq old", &[wrong]);
        client.refused("delex k ifeq old", &["Key should be of string type"]);
        assert_eq!(client.call("setnx k x"), json!(0));
        assert_eq!(client.call("mget k"), json!([null]));
        accepted(&mut client, "set k text");
        client.refused(command, &[wrong]);
        assert_eq!(client.call("get k"), json!("text"));
        accepted(&mut client, "del k");
        accepted(&mut client, command);
        assert_eq!(client.call("delex k"), json!(1));
        assert_eq!(client.call("exists k"), json!(0));
    }
}

#[test]
fn a_list_that_is_rotated_keeps_its_expiry() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    accepted(&mut client, "rpush k e");
    accepted(&mut client, "expireat k 32503680000");
    for command in ["lmove k k left right", "rpoplpush k k"] {
        assert_eq!(client.call(command), json!("e"));
        assert_eq!(client.call("expiretime k"), json!(32_503_680_000_u64));
    }
}

#[test]
fn no_random_field_has_expired() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    accepted(&mut client, "hset k old 1 new 2");
    accepted(&mut client, "hpexpire k 1 fields 1 old");
    until("it has expired", || client.call("hexists k old") == 0);
    for _ in 0..20 {
        assert_eq!(client.call("hrandfield k"), "new");
        assert_eq!(client.call("hrandfield k 2"), json!(["new"]));
        assert_eq!(client.call("hrandfield k -3"), json!(["new", "new", "new"]));
    }
}

#[test]
fn fields_are_read_and_written_together_with_their_expiry() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    assert_eq!(clients[0].call("hsetex h ex 1000 fields 2 a 1 b 2"), json!(1));
    assert_eq!(clients[1].call("hsetex h fnx fields 2 c 3 a 4"), json!(0));
    assert_eq!(clients[1].call("hsetex h fxx keepttl fields 1 a 4"), json!(1));
    assert!(clients[0].call("httl h fields 1 a")[0].as_i64().unwrap() > 990);
    assert_eq!(clients[0].call("hsetex h fields 1 a 5"), json!(1));
    assert_eq!(clients[1].call("httl h fields 2 a c"), json!([-1, -2]));
    assert_eq!(clients[1].call("hgetex h persist fields 2 b c"), json!(["2", null]));
    assert_eq!(clients[0].call("httl h fields 1 b"), json!([-1]));
    // The new expiry is in the past, so the field is read and then deleted.
    assert_eq!(clients[0].call("hgetex h pxat 1 fields 1 b"), json!(["2"]));
    assert_eq!(clients[1].call("hgetdel h fields 3 a a b"), json!(["5", null, null]));
    for client in &mut clients {
        assert_eq!(client.call("exists h"), json!(0));
    }
    clients[0].refused("hgetdel h fields 2 a", &["must match the number of arguments"]);
    clients[0].refused("hsetex h fields 1 a 1 b", &["must match the number of arguments"]);
}

#[test]
fn no_option_writes_to_a_reserved_key() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    accepted(&mut client, "geoadd k 1 1 m");
    for command in ["georadius k 1 1 9 km", "georadiusbymember k m 9 km", "sort k alpha"] {
        let command = format!(r#"{command} store "\xffT\xff""#);
        client.refused(&command, &["keys that begin with the bytes FF 54 FF are reserved"]);
    }
}

#[test]
fn nothing_is_left_of_expired_collections_in_any_table() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("tombolo create sessions policy newest", "+OK|");
    for table in ["0", "sessions"] {
        client.ask(&format!("select {table}"), "+OK|");
        client.send(
            (0..3_000)
                .map(|key| format!("hset {key} f v\r\npexpire {key} 1\r\n"))
                .collect::<String>(),
        );
        client.expect(":1\r\n".repeat(6_000));
    }
    for table in ["default", "sessions"] {
        let table = server.node.raw_table(table).unwrap();
        until("all are gone", || has_only_strings(&table));
    }
}

/// Waits until this many clients of a server are blocked.
fn until_blocked(server: &Server, count: usize) {
    let mut client = server.connect();
    let line = format!("blocked_clients:{count}\r\n");
    until("the clients wait", || client.call("info clients").as_str().unwrap().contains(&line));
}

#[test]
fn each_element_goes_to_one_waiting_client() {
    let servers = pair();
    let mut waiting = [0, 0, 1].map(|server: usize| (server, servers[server].connect()));
    for (count, (server, client)) in waiting.iter_mut().enumerate() {
        // Earlier replies must not wait for the element.
        client.send("ping\r\nblpop other l 0\r\n");
        assert_eq!(client.reply(), json!("PONG"));
        until_blocked(&servers[*server], if *server == 0 { count + 1 } else { 1 });
    }
    let mut other = servers[1].connect();
    (0..3).for_each(|element| accepted(&mut other, &format!("rpush l {element}")));
    let mut taken = waiting.each_mut().map(|(_, client)| client.reply().to_string());
    taken.sort();
    assert_eq!(taken, [0, 1, 2].map(|element| format!("[\"l\",\"{element}\"]")));
    assert_eq!(other.call("exists l"), json!(0));
}

#[test]
fn an_element_is_not_lost_to_a_client_that_has_gone() {
    let server = Server::start(RespSettings::default());
    let mut gone = server.connect();
    gone.send("blpop l 0\r\n");
    until_blocked(&server, 1);
    drop(gone);
    until_blocked(&server, 0);
    let mut client = server.connect();
    accepted(&mut client, "rpush l a");
    assert_eq!(client.call("lrange l 0 -1"), json!(["a"]));
    // The test's client parses a null array as an empty array.
    assert_eq!(client.call("bzpopmin z 0.01"), json!([]));
}

#[test]
fn a_collection_of_any_size_is_moved_and_deleted() {
    const MEMBERS: i64 = 20_000;
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    for from in (0..MEMBERS).step_by(5_000) {
        let members: String = (from..from + 5_000).map(|member| format!(" {member}")).collect();
        assert_eq!(clients[0].call(&format!("sadd s{members}")), json!(5_000));
    }
    accepted(&mut clients[0], "rename s t");
    until("the other node has the set", || clients[1].call("scard t") == json!(MEMBERS));
    assert_eq!(clients[0].call("del t"), json!(1));
    until("the set is gone", || clients[1].call("dbsize") == json!(0));
}

#[test]
fn keys_of_any_type_go_to_another_database() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    accepted(&mut clients[0], "rpush l 1 2 3");
    accepted(&mut clients[0], "set n 5 ex 1000");
    accepted(&mut clients[0], "incr n");
    assert_eq!(clients[0].call("copy l copied db 3"), json!(1));
    assert_eq!(clients[0].call("copy n copied db 3"), json!(0));
    assert_eq!(clients[0].call("copy n copied db 3 replace"), json!(1));
    assert_eq!(clients[0].call("move l 3"), json!(1));
    assert_eq!(clients[0].call("move l 3"), json!(0));
    assert_eq!(clients[0].call("exists l n"), json!(1));
    clients[0].refused("move n 0", &["source and destination objects are the same"]);
    clients[0].refused("move n 16", &["DB index is out of range"]);
    accepted(&mut clients[1], "select 3");
    assert_eq!(clients[1].call("lrange l 0 -1"), json!(["1", "2", "3"]));
    assert_eq!(clients[1].call("get copied"), json!("6"));
    assert!(clients[1].call("ttl copied").as_i64().unwrap() > 990);
}

#[test]
fn a_number_that_is_set_and_increased_is_a_string() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    accepted(&mut clients[0], "set n 5 ex 1000");
    assert_eq!(clients[1].call("incr n"), json!(6));
    assert_eq!(clients[0].call("incrbyfloat n 0.5"), json!("6.5"));
    for client in &mut clients {
        assert_eq!(client.call("get n"), json!("6.5"));
        assert_eq!(client.call("strlen n"), json!(3));
        assert!(client.call("ttl n").as_i64().unwrap() > 990);
        assert_eq!(client.call("dbsize"), json!(1));
        assert_eq!(client.call("keys *"), json!(["n"]));
    }
    accepted(&mut clients[1], "expire n 2000");
    assert!(clients[0].call("ttl n").as_i64().unwrap() > 1990);
    assert_eq!(clients[0].call("append n 1"), json!(4));
    assert_eq!(clients[1].call("get n"), json!("6.51"));
    accepted(&mut clients[1], "flushall");
    assert_eq!(clients[0].call("incr n"), json!(1));
}

#[test]
fn another_client_can_end_a_wait() {
    let server = Server::start(RespSettings::default());
    let mut waiting = server.connect();
    let mut other = server.connect();
    let id = waiting.call("client id").as_u64().unwrap();
    other.ask(&format!("client unblock {id}"), ":0|");
    for (reason, reply) in [
        ("", "*-1|"),
        ("timeout", "*-1|"),
        ("error", "-UNBLOCKED client unblocked via CLIENT UNBLOCK|"),
    ] {
        waiting.send("blpop list 0\r\n");
        until("the wait has ended", || other.call(&format!("client unblock {id} {reason}")) == 1);
        waiting.expect(reply.replace('|', "\r\n"));
    }
    other.refused("client unblock x", &["not an integer"]);
    other.refused(&format!("client unblock {id} nonsense"), &["TIMEOUT or ERROR"]);
}

#[test]
fn increments_add_up_whichever_command_makes_them() {
    let split = Split::after(&["zadd z 10 m"]);
    assert_eq!(split.merge([&["zadd z incr 1 m"], &["zadd z incr 2 m"]], "zscore z m"), "13");
    let side: &[&str] = &["hincrby h f 1", "hexpire h 1000 fields 1 f", "hpersist h fields 1 f"];
    assert_eq!(Split::after(&["hset h f 10"]).merge([side, side], "hget h f"), "12");
}

#[test]
fn pushes_in_a_row_stay_together_at_the_other_end_too() {
    let sides: [&[&str]; 2] = [&["lpush l a", "lpush l b"], &["lpush l x", "lpush l y"]];
    let list = Split::after(&["rpush l 0"]).merge(sides, "lrange l 0 3");
    assert!([json!(["b", "a", "y", "x"]), json!(["y", "x", "b", "a"])].contains(&list), "{list}");
}

#[test]
fn a_pipeline_for_the_leader_gets_its_replies_in_order() {
    let servers = pair();
    let mut client = servers[1].connect();
    client.send("hincrby h f 2\r\nzadd h nx 1 m\r\nhsetnx h f 0\r\nhincrby h f 3\r\nhget h f\r\n");
    assert_eq!(client.reply(), 2);
    assert!(client.line().starts_with("-WRONGTYPE"));
    client.expect(":0\r\n:5\r\n$1\r\n5\r\n");
}

#[test]
fn a_small_hash_shows_its_fields_in_the_order_of_their_writes() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    for field in ["name", "age", "zip", "city"] {
        accepted(&mut clients[0], &format!("hset h {field} 1"));
    }
    assert_eq!(clients[1].call("hkeys h"), json!(["name", "age", "zip", "city"]));
    assert_eq!(clients[1].call("hscan h 0 novalues")[1], clients[0].call("hkeys h"));
}

/// Adds more members to a set than one batch can delete.
fn fill(client: &mut Client, key: &str) {
    for thousand in 0..17 {
        let members: Vec<String> = (0..1_000).map(|it| format!("{thousand}.{it}")).collect();
        accepted(client, &format!("sadd {key} {}", members.join(" ")));
    }
}

#[test]
fn a_large_collection_is_deleted_entirely() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    fill(&mut client, "large");
    client.ask("set small 1", "+OK|");
    client.ask("unlink small large nothing large", ":2|");
    let table = server.node.raw_table("default").unwrap();
    until("the members are freed", || has_only_strings(&table));
}

/// Adds 600 members to a set, with more bytes than one batch holds.
fn fill_with_long_members(client: &mut Client, key: &str) {
    for number in 0..600 {
        accepted(client, &format!("sadd {key} {number:08000}"));
    }
}

#[test]
fn large_collections_are_copied_moved_and_replaced_entirely() {
    let servers = pair();
    let [mut client, mut other] = servers.each_ref().map(Server::connect);
    fill_with_long_members(&mut client, "a");
    client.ask("hset b field 1", ":1|");
    client.ask("expire a 1000", ":1|");
    client.ask("copy a b replace", ":1|");
    client.ask("rename b c", "+OK|");
    client.ask("set a text", "+OK|");
    client.ask("move c 1", ":1|");
    until("the other node has the result", || other.call("keys *") == json!(["a"]));
    other.ask("get a", "$4|text|");
    other.ask("select 1", "+OK|");
    until("the other node has all members", || other.call("scard c") == 600);
    assert!(other.call("ttl c").as_i64() > Some(0));
    assert!(servers[0].node.raw_table("default").unwrap().conflicts().is_empty());
}

#[test]
fn clients_of_the_node_see_no_part_of_a_large_rename() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let mut reader = server.connect();
    fill(&mut client, "from");
    client.send("rename from to\r\n");
    until("it is renamed", || {
        let count = reader.call("scard to");
        assert!(count == 0 || count == 17_000, "{count}");
        count == 17_000
    });
    reader.ask("exists from", ":0|");
    client.expect("+OK\r\n");
}

#[test]
fn a_waiting_pop_gets_the_end_of_a_large_list_that_is_renamed() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let mut waiter = server.connect();
    for number in 0..600 {
        accepted(&mut client, &format!("rpush from {number:08000}"));
    }
    waiter.send("brpop to 0\r\n");
    until("the client waits", || client.info("clients").contains("blocked_clients:1"));
    client.ask("rename from to", "+OK|");
    assert_eq!(waiter.reply(), json!(["to", format!("{:08000}", 599)]));
}

#[test]
fn a_change_of_the_expiry_undoes_no_write_and_no_delete() {
    let mut split =
        Split::after(&["mset set old deleted old renewed old", "hset h gone 1 stays 1"]);
    let first: &[&str] = &["set set new", "del deleted", "hdel h gone"];
    let later: &[&str] = &[
        "expire set 100",
        "getex deleted ex 100",
        r#"eval "return redis.call('expire', 'renewed', 100)" 0"#,
        "hexpire h 100 fields 2 gone stays",
    ];
    for (client, commands) in split.clients.iter_mut().zip([first, later]) {
        commands.iter().for_each(|command| accepted(client, command));
    }
    split.join();
    for client in &mut split.clients {
        assert_eq!(client.call("mget set deleted renewed"), json!(["new", null, "old"]));
        client.ask("ttl set", ":-1|");
        assert_eq!(client.call("hkeys h"), json!(["stays"]));
    }
}

#[test]
fn a_large_collection_that_loses_its_key_is_dropped() {
    let mut split = Split::after(&[]);
    fill(&mut split.clients[0], "k");
    accepted(&mut split.clients[1], "set k text");
    split.join();
    let table = split.servers[1].node.raw_table("default").unwrap();
    until("the members are dropped", || has_only_strings(&table));
    split.clients[0].ask("get k", "$4|text|");
}

#[test]
fn collections_are_only_in_tables_that_can_read_them() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("hset h f 1", ":1|");
    client.refused("tombolo alter default ttl 900000", &["has hashes", "delete them first"]);
    client.ask("del h", ":1|");
    client.ask("tombolo alter default ttl 900000", "+OK|");
    client.refused(r#"eval "redis.call('hset', 'h', 'f', 1)" 0"#, &["only strings"]);
    client.ask("dbsize", ":0|");
}

#[test]
fn a_job_is_claimed_by_one_client() {
    let servers = pair();
    let mut clients = servers.each_ref().map(Server::connect);
    let kinds = [("zadd due 1 {}", "zrem due {}"), ("rpush taken {}", "lrem taken 1 {}")];
    for (add, claim) in kinds {
        let pipeline = |command: &str| -> String {
            (0..200).map(|job| command.replace("{}", &job.to_string()) + "\r\n").collect()
        };
        clients[1].send(pipeline(add));
        (0..200).for_each(|_| drop(clients[1].reply()));
        clients.iter_mut().for_each(|client| client.send(pipeline(claim)));
        for job in 0..200 {
            let claims = clients.iter_mut().filter_map(|client| client.reply().as_u64());
            assert_eq!(claims.sum::<u64>(), 1, "{claim} of {job}");
        }
    }
}

#[test]
fn commands_that_wait_learn_that_their_table_was_dropped() {
    let server = Server::start(RespSettings::default());
    let [mut admin, mut popper, mut writer] = [(); 3].map(|()| server.connect());
    popper.ask("select 3", "+OK|");
    popper.send("blpop jobs 0\r\n");
    writer.send("select 3\r\nmulti\r\nincr n\r\n");
    writer.expect("+OK\r\n+OK\r\n+QUEUED\r\n");
    crate::support::until("it waits", || admin.info("clients").contains("blocked_clients:1"));
    admin.ask("tombolo drop db3", "+OK|");
    assert!(popper.line().contains("the table db3 was dropped"));
    writer.refused("exec", &["the table db3 was dropped"]);
}

#[test]
fn the_tables_of_the_server_cannot_be_dropped() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("tombolo create locks index 7", "+OK|");
    client.refused("tombolo drop tombolo:databases", &["an internal table of the server"]);
}

#[test]
fn fields_of_both_sides_have_one_order_and_a_position_is_no_conflict() {
    let mut split = Split::after(&["hset h z 0"]);
    accepted(&mut split.clients[0], "hset h same 1 y 1 other 1");
    accepted(&mut split.clients[1], "hset h x 2 other 2 same 1");
    split.join();
    let [one, other] = split.clients.each_mut().map(|client| client.call("hkeys h"));
    assert_eq!((&one, &one[0]), (&other, &json!("z")));
    let table = split.servers[0].node.raw_table("default").unwrap();
    until("both conflicts are resolved", || table.conflict_log().noted == 2);
    let [conflict] = &table.conflicts()[..] else { panic!("only `other` has lost a value") };
    assert_eq!(conflict.key_text, "h other");
    assert!(matches!(conflict.lost[0].value.as_deref(), Some(b"1" | b"2")));
}

#[test]
fn the_conflict_log_shows_the_ttls_of_a_counter_as_text() {
    let mut split = Split::after(&["incr hits", "expire hits 900"]);
    accepted(&mut split.clients[0], "expire hits 600");
    accepted(&mut split.clients[1], "persist hits");
    split.join();
    let table = split.servers[0].node.raw_table("default").unwrap();
    until("the conflict is resolved", || table.conflict_log().noted == 1);
    let [conflict] = &table.conflicts()[..] else { panic!("only the TTL has a conflict") };
    let versions = conflict.kept.iter().chain(&conflict.lost);
    let mut texts = Vec::from_iter(versions.filter_map(|it| it.value_text.as_deref()));
    texts.sort_unstable();
    assert_eq!(texts, ["a TTL of 600 s", "no TTL"]);
}

#[test]
fn a_table_without_collections_names_the_reason_and_the_alternative() {
    let servers = pair();
    let mut client = servers[1].connect();
    client.ask("hset h f 1", ":1|");
    let cases = [
        ("kind ordered_set", ["kind=ordered_set", "a table with kind=set"]),
        ("owner_down hide", ["owner_down=hide", "kind=bag and owner_down=hide"]),
        ("policy merge_only", ["its conflict policy", "policy=newest"]),
        ("policy last_writer_wins consistency ordered", ["its conflict policy", "policy=newest"]),
        ("ttl 900000", ["default TTL", "an expiry on each key"]),
        ("kind bag", ["is a bag", "a table with kind=set"]),
    ];
    for (number, (options, parts)) in (1..).zip(cases) {
        client.ask(&format!("tombolo create t{number} {options} index {number}"), "+OK|");
        client.ask(&format!("select {number}"), "+OK|");
        let script = r#"eval "redis.call('hset', 'k', 'f', 1)" 0"#;
        let writes = ["hset k f 1", "lpush k a", "zadd k 1 a", "xadd k * f 1", script, "sadd k a"];
        for line in writes.iter().filter(|line| options != "kind bag" || !line.starts_with("sadd"))
        {
            client.refused(line, &["WRONGTYPE", parts[0], parts[1]]);
        }
        assert!(!servers[1].node.raw_table(&format!("t{number}")).unwrap().was_written());
    }
    client.ask("select 0", "+OK|");
    client.refused("copy h h db 5", &["default TTL"]);
}
