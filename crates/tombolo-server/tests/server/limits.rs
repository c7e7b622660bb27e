//! The limits on what one client can take from a node: memory, time and connections.
//!
//! Each test plays a greedy or stalled client, such as one that requests a huge reply or never
//! reads its replies. The node must refuse or disconnect that client, keep serving the others, and
//! lose no data. For example, a pop whose reply is too large must leave the elements in their list.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
    thread,
    time::Duration,
};

use crate::support::{Client, Server, until, web};
use tombolo_server::{http, resp::RespSettings};

const MOMENT: Duration = Duration::from_millis(300);

/// Expects the server to close the connection, also while replies are unread.
fn expect_close(mut client: Client) {
    let mut rest = Vec::new();
    match client.stream.read_to_end(&mut rest) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

#[test]
fn a_command_cannot_collect_more_than_the_limit() {
    let server = Server::start(RespSettings { max_reply: 10_000, ..RespSettings::default() });
    let mut client = server.connect();
    let refused = "-ERR the reply is over the limit of 10000 bytes; request less data at a time|";
    client.command(&[b"SET", b"large", &vec![b'v'; 50_000]]);
    client.expect("+OK\r\n");
    client.ask("mget large large", refused);
    client.ask("getdel large", &format!("$50000|{}|", "v".repeat(50_000)));

    client.ask("tombolo create ordered kind ordered_set", "+OK|");
    for (table, put) in [("ordered", "set"), ("0", "sadd")] {
        client.ask(&format!("select {table}"), "+OK|");
        for number in 0..1_000 {
            let key = if put == "set" { "" } else { "key " };
            client.send(format!("{put} {key}a-rather-long-name-of-{number} 1\r\n"));
            client.line();
        }
    }
    client.ask("smembers key", refused);
    client.ask("sismember key 1", ":1|");
    client.ask("select ordered", "+OK|");
    client.ask("tombolo range - + limit 1000", refused);
    client.ask("keys *", refused);
    client.ask("keys *-77", "*1|$24|a-rather-long-name-of-77|");
    client.ask("scan 0 count 4000", refused);
    assert_ne!(client.call("scan 0 count 10")[0], "0");
}

/// Fills a list, a set and a sorted set, and checks that `pop` removes no element from any of them.
fn expect_nothing_lost(client: &mut Client, size: usize, pop: impl Fn(&mut Client, &str)) {
    let cases = [
        (["rpush", ""], "llen", &["lpop k 5", "rpop k 5", "lmpop 1 k left count 5"][..]),
        (["sadd", ""], "scard", &["spop k 5"]),
        (["zadd", "1"], "zcard", &["zpopmin k 5", "zmpop 1 k max count 5"]),
    ];
    for ([add, score], count, pops) in cases {
        for number in 0..5 {
            let value = vec![b'a' + number; size];
            let words = [add.as_bytes(), b"k", score.as_bytes(), &value];
            let words = words.into_iter().filter(|word| !word.is_empty());
            client.command(&words.collect::<Vec<_>>());
            client.line();
        }
        for command in pops {
            pop(client, command);
            client.ask(&format!("{count} k"), ":5|");
        }
        client.ask("del k", ":1|");
    }
}

#[test]
fn a_pop_whose_reply_is_too_large_takes_nothing() {
    let server = Server::start(RespSettings { max_reply: 1_000, ..RespSettings::default() });
    let mut client = server.connect();
    // The first atomic operation makes this node the leader, so it executes the later ones locally.
    client.ask("incr n", ":1|");
    expect_nothing_lost(&mut client, 400, |client, pop| {
        client.refused(pop, &["the reply is over the limit of 1000 bytes"]);
    });
}

#[test]
fn the_limit_of_a_reply_applies_when_another_node_leads() {
    let one = Server::start(RespSettings::default());
    let two = Server::named(
        "n2",
        &[&one],
        RespSettings { max_reply: 1_000, ..RespSettings::default() },
        false,
    );
    let servers = [one, two];
    crate::support::wait_until_healthy(&servers);
    let refusal = ["the reply is over the limit of 1000 bytes"];
    let mut client = servers[1].connect();
    expect_nothing_lost(&mut client, 400, |client, pop| {
        client.refused(pop, &refusal);
        let words: Vec<String> = pop.split(' ').map(|word| format!("'{word}'")).collect();
        client.refused(&format!("eval \"return redis.call({})\" 0", words.join(",")), &refusal);
    });
    client.ask(&format!("set value {}", "v".repeat(400)), "+OK|");
    client.send("multi\r\nincr n\r\n".to_owned() + &"get value\r\n".repeat(3));
    client.expect("+OK\r\n".to_owned() + &"+QUEUED\r\n".repeat(4));
    client.refused("exec", &refusal);
    client.ask("exists n", ":0|");
}

#[test]
fn a_pop_in_a_transaction_whose_reply_is_too_large_takes_nothing() {
    let server = Server::start(RespSettings { max_reply: 1_000, ..RespSettings::default() });
    expect_nothing_lost(&mut server.connect(), 400, |client, pop| {
        client.ask("multi", "+OK|");
        client.ask(pop, "+QUEUED|");
        client.ask(
            "exec",
            "*1|-ERR the reply is over the limit of 1000 bytes; request less data at a time|",
        );
    });
}

#[test]
fn the_replies_of_a_transaction_have_a_limit_together() {
    let server = Server::start(RespSettings { max_reply: 1 << 20, ..RespSettings::default() });
    let mut client = server.connect();
    client.ask("multi", "+OK|");
    client.send("command\r\n".repeat(100));
    client.expect("+QUEUED\r\n".repeat(100));
    let replies = client.call("exec");
    assert!(replies[0].is_array());
    let last = replies[99]["error"].as_str().unwrap();
    assert!(last.contains("the reply is over the limit of 1048576 bytes"), "{last}");
}

#[test]
fn a_transaction_cannot_multiply_a_value() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.command(&[b"SET", b"large", &vec![b'v'; 1 << 20]]);
    client.expect("+OK\r\n");
    client.ask("multi", "+OK|");
    client.send("get large\r\n".repeat(1_000));
    client.expect("+QUEUED\r\n".repeat(1_000));
    client.refused("exec", &["ERR the "]);
}

#[test]
fn sort_cannot_multiply_its_elements() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.command(&[&[b"RPUSH".as_slice(), b"l"][..], &[b"1".as_slice(); 50_000]].concat());
    client.expect(":50000\r\n");
    let patterns = [b"GET".as_slice(), b"#"].repeat(200_000);
    client.command(&[&[b"SORT".as_slice(), b"l"], &patterns[..]].concat());
    client.expect("-ERR SORT would read more than 67108864 bytes from other keys; ");
    assert_eq!(client.line(), "add a LIMIT, or use fewer patterns");
}

#[test]
fn a_pattern_cannot_stall_the_node() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.command(&[b"SET", &[b'a'; 100_000], b"v"]);
    client.expect("+OK\r\n");
    let pattern = format!("*{}b", "a".repeat(50_000));
    for words in [&[b"SCAN".as_slice(), b"0", b"MATCH"][..], &[b"KEYS"]] {
        client.command(&[words, &[pattern.as_bytes()]].concat());
        client.expect("-ERR the pattern takes too long to match");
        client.line();
    }
    client.ask("keys b*", "*0|");
}

#[test]
fn a_client_that_stalls_is_cut_off() {
    let server = Server::start(RespSettings { stall_timeout: MOMENT, ..RespSettings::default() });
    let mut client = server.connect();
    // Sending 8 MiB with `SET` could exceed the stall timeout, so `SETRANGE` creates the value.
    client.ask("setrange large 8388607 v", ":8388608|");
    let mut half = server.connect();
    half.send("*2\r\n$3\r\nGET\r\n$4\r\nla");
    expect_close(half);
    let mut non_reader = server.connect();
    non_reader.ask("ping", "+PONG|");
    non_reader.send("get large\r\n".repeat(10));
    until("the client that does not read is gone", || {
        client.call("info clients").as_str().unwrap().contains("connected_clients:1\r\n")
    });
    expect_close(non_reader);
    // The stall timeout does not apply to an idle connection.
    thread::sleep(2 * MOMENT);
    client.ask("ping", "+PONG|");
}

#[test]
fn an_idle_client_is_disconnected_once_there_is_a_timeout() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("config get timeout", "*2|$7|timeout|$1|0|");
    client.ask("config set timeout 1", "+OK|");
    client.expect_end();
}

#[test]
fn health_is_served_beside_idle_connections() {
    let server = Server::start(RespSettings::default());
    let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(server.http).unwrap()).collect();
    let mut probe = Client::connect(server.http);
    // Idle connections are closed after 10 s, which is too late for a probe.
    probe.stream.set_limit(Duration::from_secs(7));
    probe.send(format!("GET /health HTTP/1.1\r\nHost: {}\r\n\r\n", server.http));
    assert_eq!(probe.line(), "HTTP/1.1 200 OK");
    drop(idle);
}

#[test]
fn busy_unauthenticated_clients_are_evicted_for_probes() {
    let server = Server::start(RespSettings::default());
    server.connect().ask("acl setuser default >word", "+OK|");
    // Each wrong password keeps its connection busy for a while, so these connections stay busy for
    // minutes.
    let guesses = "GET / HTTP/1.1\r\nAuthorization: Bearer x\r\n\r\n".repeat(1_200);
    let connect = || Client::connect(server.http);
    let max_connections = http::HttpSettings::default().max_connections;
    let mut outsiders: Vec<_> = (0..max_connections).map(|_| connect()).collect();
    outsiders.iter_mut().for_each(|outsider| outsider.send(&guesses));
    for outsider in &mut outsiders {
        assert_eq!(outsider.line(), "HTTP/1.1 401 Unauthorized");
        outsider.stream.set_limit(Duration::ZERO);
    }
    assert_eq!(web::request(server.http, "GET", "/health", "", "").0, 200);
    let is_closed = |outsider: &mut Client| {
        let read = outsider.stream.read_to_end(&mut Vec::new());
        !read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    until("one of them has made room", || outsiders.iter_mut().any(is_closed));
}

#[test]
fn watched_keys_have_a_limit_in_bytes() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let mut watch = |byte| {
        client.command(&[b"WATCH", &vec![byte; 1 << 20]]);
        client.line()
    };
    (0..4).for_each(|byte| assert_eq!(watch(byte), "+OK"));
    assert!(watch(4).ends_with("with 4194304 bytes in total"));
    client.ask("unwatch", "+OK|");
    client.ask("watch a", "+OK|");
}

#[test]
fn no_table_is_created_while_the_memory_is_full() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("tombolo create old", "+OK|");
    client.ask("set a b", "+OK|");
    client.ask("config set maxmemory 1", "+OK|");
    client.refused("tombolo create new", &["OOM"]);
    let body = serde_json::json!({ "name": "new" });
    assert_eq!(web::post(server.http, "/api/v1/tables/create", body).0, 507);
    assert!(server.node.raw_table("new").is_none());
    // Applications create their tables at each start.
    client.ask("tombolo create old", "+OK|");
}

#[test]
fn unauthenticated_clients_are_evicted_and_do_not_stay() {
    let settings = RespSettings {
        password: Some("secret".into()),
        max_connections: 2,
        login_timeout: Duration::from_secs(5),
        ..RespSettings::default()
    };
    let server = Server::start(settings);
    let mut client = server.connect();
    client.ask("auth secret", "+OK|");
    let idle_client = server.connect();
    let mut guest = server.connect();
    expect_close(idle_client);
    guest.ask("auth secret", "+OK|");
    let mut third = server.connect();
    third.expect("-ERR max number of clients reached\r\n");
    drop(guest);
    until("a place is free", || {
        client.call("info clients").as_str().unwrap().contains("connected_clients:1\r\n")
    });
    let mut half = server.connect();
    half.send("*2\r\n$4\r\nAUTH\r\n$6\r\nsec");
    expect_close(half);
    client.ask("ping", "+PONG|");
}

#[test]
fn values_over_the_limit_are_refused_and_not_kept() {
    let settings = RespSettings { max_value: 1 << 20, ..RespSettings::default() };
    let server = Server::start(settings);
    let mut client = server.connect();
    client.command(&[b"SET", b"k", &vec![b'v'; (1 << 20) + 1]]);
    client.expect("-ERR 1048577 bytes in one request are over the limit of 1048576; ");
    assert_eq!(client.line(), "nothing was done");
    client.command(&[b"SET", b"k", &vec![b'v'; 1 << 20]]);
    client.expect("+OK\r\n");
    client.ask("strlen k", ":1048576|");
    client.ask("multi", "+OK|");
    client.command(&[b"SET", b"k", &vec![b'v'; (1 << 20) + 1]]);
    client.expect("-ERR 1048577 bytes");
    client.line();
    client.refused("exec", &["EXECABORT"]);
}

#[test]
fn the_commands_of_a_client_that_does_not_read_wait_within_the_budget() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.command(&[b"SET", b"large", &vec![b'v'; 1 << 20]]);
    client.expect("+OK\r\n");
    client.ask("config set maxmemory 1", "+OK|");
    client.stream.set_limit(Duration::from_secs(30));
    client.send("get large\r\n".repeat(100) + "del large\r\n");
    let many = "get large\r\n".repeat(100_000);
    let closed = (0..100).find_map(|_| client.stream.write_all(many.as_bytes()).err());
    let kind = closed.expect("the server takes no more").kind();
    assert!(matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{kind:?}");
    server.connect().ask("exists large", ":1|");
}

#[test]
fn a_client_may_send_an_entire_pipeline_before_it_reads() {
    // The requests and the replies are each far larger than the buffers of the sockets.
    const ROUNDS: usize = 400;
    let value = vec![b'v'; 100_000];
    for (server, closes) in crate::support::pair().iter().zip([true, false]) {
        let mut client = server.connect();
        client.stream.set_limit(Duration::from_secs(30));
        client.ask("set n 0", "+OK|");
        for _ in 0..ROUNDS {
            client.command(&[b"ECHO", &value]);
            client.command(&[b"INCR", b"n"]);
        }
        if closes {
            client.stream.socket().shutdown(Shutdown::Write).unwrap();
        }
        for round in 1..=ROUNDS {
            assert!(client.bulk() == value);
            assert_eq!(client.reply(), round);
        }
    }
}

#[test]
fn a_client_may_send_an_entire_pipeline_behind_a_command_that_blocks() {
    const ROUNDS: usize = 400;
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.stream.set_limit(Duration::from_secs(30));
    client.send("blpop jobs 0\r\n");
    (0..ROUNDS).for_each(|_| client.command(&[b"SET", b"k", &[b'v'; 100_000]]));
    server.connect().ask("rpush jobs a", ":1|");
    assert_eq!(client.reply()[1], "a");
    (0..ROUNDS).for_each(|_| client.expect("+OK\r\n"));
}

#[test]
fn a_command_that_arrives_while_the_last_reply_is_blocked_is_executed() {
    let (_server, mut client) = crate::support::server();
    let value = vec![b'v'; 16 << 20];
    client.command(&[b"ECHO", &value]);
    client.line();
    client.send("ping\r\n");
    assert!(client.exactly(value.len()) == value);
    client.expect("+PONG\r\n");
}

#[test]
fn connections_are_killed_by_their_age() {
    let server = Server::start(RespSettings::default());
    let mut old = server.connect();
    old.ask("ping", "+PONG|");
    let mut client = server.connect();
    client.ask("client kill maxage 1000", ":0|");
    until("the other one is old enough", || client.call("client kill maxage 1") == 1);
    old.expect_end();
}

#[test]
fn connections_over_the_limit_are_refused() {
    let server = Server::start(RespSettings { max_connections: 2, ..RespSettings::default() });
    let mut first = server.connect();
    let mut second = server.connect();
    first.ask("ping", "+PONG|");
    second.ask("ping", "+PONG|");
    let mut third = server.connect();
    third.expect("-ERR max number of clients reached\r\n");
    third.expect_end();
    first.ask("quit", "+OK|");
    first.expect_end();
    drop(first);
    until("a place becomes free", || !server_refuses(&server));
}

fn server_refuses(server: &Server) -> bool {
    let mut client = server.connect();
    client.send("ping\r\n");
    client.line() != "+PONG"
}

#[test]
fn counters_are_deleted_and_collections_expire_while_the_memory_is_full() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    for command in ["incr n", "incr m", "hincrby h f 1", "zincrby z 1 m", "rpush l a"] {
        client.call(command);
    }
    client.ask("config set maxmemory 1", "+OK|");
    client.refused("incr other", &["OOM"]);
    for command in ["del n", "hdel h f", "zrem z m", "expire l 100"] {
        client.ask(command, ":1|");
    }
    client.ask("flushall", "+OK|");
    client.ask("dbsize", ":0|");
}

#[test]
fn the_expiry_of_a_deleted_collection_does_not_stay_until_its_deadline() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    for command in ["hset h a 1", "expire h 86400", "del h", "hset kept a 1", "expire kept 86400"] {
        client.ask(command, ":1|");
    }
    let table = server.node.raw_table("default").unwrap();
    until("only one collection is left", || table.info().records == 2);
    assert!(client.call("ttl kept").as_i64() > Some(0));
}

#[test]
fn a_cache_of_counters_or_expiring_hashes_stays_full_and_takes_every_write() {
    const FILLED: u64 = 110;
    let server = Server::start(RespSettings::default());
    for (name, command) in [("counters", "incr KEY"), ("hashes", "hset KEY a 1")] {
        let mut client = server.connect();
        let create =
            format!("tombolo create {name} policy newest max_memory 20000 evict allkeys-lru");
        client.ask(&create, "+OK|");
        client.ask(&format!("select {name}"), "+OK|");
        for number in 0..1_000 {
            client.ask(&command.replace("KEY", &number.to_string()), ":1|");
            client.call(&format!("expire {number} 86400"));
            let keys = client.call("dbsize").as_u64();
            assert!(keys > Some(number.min(FILLED)), "{keys:?} {name} after {number}");
        }
    }
}

#[test]
fn a_client_that_waits_for_an_element_learns_that_its_table_is_dropped() {
    let server = Server::start(RespSettings::default());
    let [mut waiting, mut admin] = [server.connect(), server.connect()];
    waiting.ask("select 4", "+OK|");
    waiting.send("blpop jobs 0\r\n");
    until("it waits", || admin.info("clients").contains("blocked_clients:1"));
    admin.ask("tombolo drop db4", "+OK|");
    assert!(waiting.line().starts_with('-'));
}

#[test]
fn an_element_from_another_side_gets_the_expiry_of_a_collection_that_was_deleted() {
    let servers = crate::support::pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    for command in ["hset h a 1", "expire h 86400", "hset marker a 1"] {
        one.ask(command, ":1|");
    }
    crate::support::cut(&servers);
    one.ask("del h", ":1|");
    two.ask("hset h late 1", ":1|");
    // Use this key as a clock: garbage collection has made several passes by the time it is freed.
    one.ask("set clock x px 300", "+OK|");
    until("time has passed", || one.call("dbsize") == 1);
    crate::support::heal(&servers);
    until("the member has arrived", || one.call("hlen h") == 1);
    assert!(one.call("ttl h").as_i64() > Some(0));
}
