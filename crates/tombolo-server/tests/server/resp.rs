//! The Redis protocol against a real node, byte for byte: basic commands, pipelining, RESP3,
//! authentication, and the errors for malformed input.

use std::{io::Write, thread, time::Duration};

use crate::support::wire::Wire;
use crate::support::{Server, encode, pair, server, until};
use tombolo_node::Ack;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

#[test]
fn strings_are_set_read_and_deleted() {
    let (_server, mut client) = server();
    client.ask("get a", "$-1|");
    client.ask("set a 1", "+OK|");
    client.ask("GET a", "$1|1|");
    client.ask("set a 2 nx", "$-1|");
    client.ask("set b 2 xx", "$-1|");
    client.ask("set a 2 xx get", "$1|1|");
    client.ask("set fresh 1 nx get", "$-1|");
    client.ask("setnx a 3", ":0|");
    client.ask("setnx c 3", ":1|");
    client.ask("getset c 4", "$1|3|");
    client.ask("getdel c", "$1|4|");
    client.ask("getdel c", "$-1|");
    client.ask("mset x 1 y \"\" z 3", "+OK|");
    client.ask("mget x nothing y z", "*4|$1|1|$-1|$0||$1|3|");
    client.ask("strlen x", ":1|");
    client.ask("strlen nothing", ":0|");
    client.ask("exists x x nothing", ":2|");
    client.ask("type x", "+string|");
    client.ask("type nothing", "+none|");
    client.ask("del x y nothing", ":2|");
    client.ask("unlink z", ":1|");
    client.ask("mget x y z", "*3|$-1|$-1|$-1|");
}

#[test]
fn a_lock_is_extended_and_given_back_by_its_owner_only() {
    let (_server, mut client) = server();
    client.ask("set lock mine nx px 30000", "+OK|");
    client.ask("set lock mine ifeq other px 60000", "$-1|");
    client.ask("set lock mine ifeq mine get px 60000", "$4|mine|");
    client.ask("delex lock ifeq other", ":0|");
    client.ask("delex lock ifeq mine", ":1|");
    client.ask("delex lock ifeq mine", ":0|");
    client.ask("set lock mine ifeq mine", "$-1|");
    client.ask("delex lock", ":0|");
    client.ask("delex lock ifne mine", ":0|");
}

#[test]
fn keys_and_values_of_any_bytes() {
    let (_server, mut client) = server();
    let key: Vec<u8> = (0..=255).collect();
    let value: Vec<u8> = (0..=255).rev().cycle().take(300_000).collect();
    client.command(&[b"SET", &key, &value]);
    client.expect("+OK\r\n");
    client.command(&[b"GET", &key]);
    assert_eq!(client.bulk(), value);
    client.command(&[b"SET", b"", b""]);
    client.expect("+OK\r\n");
    client.command(&[b"GET", b""]);
    client.expect("$0\r\n\r\n");
    client.ask(r#"set "\x00\xff" "a\r\nb""#, "+OK|");
    client.command(&[b"GET", b"\x00\xff"]);
    client.expect("$4\r\na\r\nb\r\n");
}

#[apply(simulated)]
fn keys_expire() {
    let (_server, mut client) = server();
    client.ask("set k v ex 100", "+OK|");
    client.ask("ttl k", ":100|");
    client.ask("set k v keepttl", "+OK|");
    client.ask("ttl k", ":100|");
    client.ask("persist k", ":1|");
    client.ask("persist k", ":0|");
    client.ask("pttl k", ":-1|");
    client.ask("ttl nothing", ":-2|");
    client.ask("pexpireat k 32503680000000", ":1|");
    client.ask("pexpiretime k", ":32503680000000|");
    client.ask("expiretime k", ":32503680000|");
    client.ask("expire k 10 gt", ":0|");
    client.ask("expire k 10 lt", ":1|");
    client.ask("expire k 10 nx", ":0|");
    client.ask("getex k px 50000", "$1|v|");
    client.ask("ttl k", ":50|");
    client.ask("expire k -1", ":1|");
    client.ask("get k", "$-1|");
    client.ask("psetex p 30 v", "+OK|");
    client.ask("get p", "$1|v|");
    tombolo_io::task::sleep(Duration::from_millis(60));
    client.ask("get p", "$-1|");
    client.ask("exists p", ":0|");
    client.ask("set past v exat 1", "+OK|");
    client.ask("get past", "$-1|");
    client.ask("set k v ex 0", "-ERR invalid expire time in 'set' command|");
}

#[test]
fn scan_finds_every_key() {
    let (_server, mut client) = server();
    client.ask("randomkey", "$-1|");
    for n in 0..1000 {
        client.send(encode(&[b"SET", format!("key:{n}").as_bytes(), b"v"]));
    }
    client.expect("+OK\r\n".repeat(1000));
    client.ask("dbsize", ":1000|");
    client.ask("keys key:77[05]", "*2|");
    let mut found = [client.bulk(), client.bulk()];
    found.sort();
    assert_eq!(found, [b"key:770", b"key:775"]);
    let mut cursor = "0".to_owned();
    let mut seen = Vec::new();
    loop {
        client.send(format!("scan {cursor} match key:* count 50 type string\r\n"));
        assert_eq!(client.line(), "*2");
        cursor = String::from_utf8(client.bulk()).unwrap();
        let count: usize = client.line()[1..].parse().unwrap();
        seen.extend((0..count).map(|_| client.bulk()));
        if cursor == "0" {
            break;
        }
    }
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 1000);
    client.send("randomkey\r\n");
    assert!(client.bulk().starts_with(b"key:"));
    client.ask("flushdb", "+OK|");
    client.ask("dbsize", ":0|");
    client.ask("keys *", "*0|");
}

#[apply(simulated)]
fn parts_of_values_are_read_and_replaced() {
    let (_server, mut client) = server();
    client.ask("setrange k 3 abc", ":6|");
    client.ask(r#"getrange k 0 -1"#, "$6|\0\0\0abc|");
    client.ask("expire k 100", ":1|");
    client.ask("setrange k 0 12345678", ":8|");
    client.ask("substr k 2 3", "$2|34|");
    client.ask("ttl k", ":100|");
    client.ask("setrange k 0 \"\"", ":8|");
    client.ask("setrange nothing 5 \"\"", ":0|");
    client.ask("getrange nothing 0 -1", "$0||");
    client.ask("setrange k -1 x", "-ERR offset is out of range|");
    client.refused("setrange k 67108864 x", &["67108866 bytes is over the limit", "nothing was"]);
}

#[test]
fn bitop_of_one_string_is_that_string() {
    let (_server, mut client) = server();
    client.ask("set one abc", "+OK|");
    for operation in ["and", "or", "xor"] {
        client.ask(&format!("bitop {operation} result one"), ":3|");
        client.ask("get result", "$3|abc|");
    }
}

#[apply(simulated)]
fn keys_are_renamed_and_copied() {
    let (_server, mut client) = server();
    client.ask("rename nothing a", "-ERR no such key|");
    client.ask("set a 1 ex 100", "+OK|");
    client.ask("rename a b", "+OK|");
    client.ask("exists a", ":0|");
    client.ask("ttl b", ":100|");
    client.ask("set c 3", "+OK|");
    client.ask("renamenx b c", ":0|");
    client.ask("renamenx b b", ":0|");
    client.ask("rename b b", "+OK|");
    client.ask("renamenx b d", ":1|");
    client.ask("mget b c d", "*3|$-1|$1|3|$1|1|");
    client.ask("copy c d", ":0|");
    client.ask("copy d c replace", ":1|");
    client.ask("mget c d", "*2|$1|1|$1|1|");
    client.ask("ttl c", ":100|");
    client.ask("copy nothing e", ":0|");
    client.ask("copy c c", "-ERR source and destination objects are the same|");
}

#[test]
fn a_flush_leaves_nothing_to_count() {
    let (_server, mut client) = server();
    client.ask("set a 1 px 1", "+OK|");
    thread::sleep(Duration::from_millis(20));
    client.ask("flushdb", "+OK|");
    client.ask("dbsize", ":0|");
    client.ask("tombolo create named", "+OK|");
    for table in ["0", "5", "named"] {
        client.ask(&format!("select {table}"), "+OK|");
        client.ask("set a 1", "+OK|");
    }
    client.ask("select 0", "+OK|");
    client.ask("flushall async", "+OK|");
    client.ask("flushall now", "-ERR syntax error|");
    for (table, left) in [("0", 0), ("5", 0), ("named", 1)] {
        client.ask(&format!("select {table}"), "+OK|");
        client.ask("dbsize", &format!(":{left}|"));
    }
    client.ask("flushall", "+OK|");
    client.ask("dbsize", ":0|");
}

#[test]
fn clients_are_killed() {
    let (server, mut client) = server();
    let mut other = server.connect();
    let id = other.call("client id");
    client.ask(&format!("client kill id {id}"), ":1|");
    other.expect_end();
    client.ask(&format!("client kill id {id}"), ":0|");
    let mut blocked = server.connect();
    let address = blocked.stream.socket().local_addr().unwrap();
    blocked.ask("set a 1", "+OK|");
    blocked.send("wait 5 0\r\n");
    until("the client waits", || client.info("clients").contains("blocked_clients:1"));
    client.ask(&format!("client kill {address}"), "+OK|");
    blocked.expect_end();
    assert!(client.info("clients").contains("connected_clients:1\r\nmax"));
    client.ask(&format!("client kill {address}"), "-ERR No such client|");
    client.ask("client kill type normal", ":0|");
    client.ask("client kill type normal skipme no", ":1|");
    client.expect_end();
}

#[test]
fn pipelining_keeps_the_order() {
    let (_server, mut client) = server();
    let mut writer = Wire::of(client.stream.socket().clone());
    let sender = thread::spawn(move || {
        for n in 0..20_000 {
            let n = n.to_string();
            writer.write_all(&encode(&[b"SET", b"counter", n.as_bytes()])).unwrap();
            writer.write_all(&encode(&[b"GET", b"counter"])).unwrap();
        }
    });
    for n in 0..20_000 {
        let n = n.to_string();
        client.expect(format!("+OK\r\n${}\r\n{n}\r\n", n.len()));
    }
    sender.join().unwrap();
}

/// One of the two nodes leads. The other one forwards these commands together.
#[test]
fn pipelined_atomic_operations_are_as_if_alone() {
    for server in &pair() {
        let mut client = server.connect();
        client.ask("flushall", "+OK|");
        client.send("set n 9223372036854775805\r\n");
        client.send("incr n\r\n".repeat(3) + "decr n\r\nincrby n -1\r\n");
        client.send("setnx a 1\r\nset b 1 nx\r\nsetnx a 2\r\nappend b x\r\nincr b\r\nget b\r\n");
        client.expect("+OK\r\n:9223372036854775806\r\n:9223372036854775807\r\n");
        client.expect("-ERR increment or decrement would overflow\r\n");
        client.expect(":9223372036854775806\r\n:9223372036854775805\r\n");
        client.expect(":1\r\n+OK\r\n:0\r\n:2\r\n");
        client.expect("-ERR value is not an integer or out of range\r\n$2\r\n1x\r\n");
        client.send("incr n\r\nincr \"\\xff\\x54\\xff\"\r\n");
        client.expect(":9223372036854775806\r\n-ERR keys that begin with the bytes FF 54 FF");
        client.line();
    }
}

#[test]
fn incomplete_requests_wait_for_more_input() {
    let (_server, mut client) = server();
    for byte in encode(&[b"SET", b"slow", b"motion"]) {
        client.send([byte]);
    }
    client.expect("+OK\r\n");
    client.send("*2\r\n$3\r\nGET\r\n$4\r\nsl");
    thread::sleep(Duration::from_millis(50));
    client.send("ow\r\n");
    client.expect("$6\r\nmotion\r\n");
}

#[test]
fn errors_match_redis() {
    let (_server, mut client) = server();
    let cases = [
        ("get", "ERR wrong number of arguments for 'get' command"),
        ("GET a b", "ERR wrong number of arguments for 'get' command"),
        ("mset a", "ERR wrong number of arguments for 'mset' command"),
        ("mset a 1 b", "ERR wrong number of arguments for 'mset' command"),
        ("ping a b", "ERR wrong number of arguments for 'ping' command"),
        ("client", "ERR wrong number of arguments for 'client' command"),
        ("client setname", "ERR wrong number of arguments for 'client|setname' command"),
        ("client foo", "ERR unknown subcommand 'foo'. Try CLIENT HELP."),
        (
            "failover",
            "ERR unknown command 'failover', with args beginning with: (Tombolo has no masters and \
             replicas; to add a node, start it with --join)",
        ),
        ("foo a b", "ERR unknown command 'foo', with args beginning with: 'a' 'b' "),
        ("foo \"a\\r\\nb\"", "ERR unknown command 'foo', with args beginning with: 'a  b' "),
        ("set a 1 ex x", "ERR value is not an integer or out of range"),
        ("set a 1 bar", "ERR syntax error"),
        ("expire a x", "ERR value is not an integer or out of range"),
        ("scan x", "ERR invalid cursor"),
        ("select 16", "ERR DB index is out of range"),
        ("select -1", "ERR DB index is out of range"),
        (
            "select nothing",
            "ERR there is no table 'nothing'; create it with TOMBOLO CREATE nothing, or list the \
             tables with TOMBOLO TABLES",
        ),
        ("wait 0 -1", "ERR timeout is negative"),
        ("blpop k -1", "ERR timeout is negative"),
        ("blpop k 1e19", "ERR timeout is out of range"),
        ("hello 4", "NOPROTO unsupported protocol version"),
        ("hello x", "ERR Protocol version is not an integer or out of range"),
    ];
    for (line, text) in cases {
        client.send(format!("{line}\r\n"));
        client.expect(format!("-{text}\r\n"));
    }
    client.ask("ping", "+PONG|");
}

#[test]
fn protocol_errors_close_the_connection() {
    let (server, _) = server();
    let cases: [(&[u8], &str); 7] = [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*1048577\r\n", "invalid multibulk length"),
        (b"*1\r\n$1073741824\r\n", "invalid bulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\nPING\r\n", "expected '$', got 'P'"),
        (b"get \"a\r\n", "unbalanced quotes in request"),
        (&[b'a'; 70_000], "too big inline request"),
    ];
    for (bytes, text) in cases {
        let mut client = server.connect();
        client.send("ping\r\n");
        client.send(bytes);
        client.expect(format!("+PONG\r\n-ERR Protocol error: {text}\r\n"));
        client.expect_end();
    }
    let mut browser = server.connect();
    browser.send("POST / HTTP/1.1\r\nHost: x\r\n\r\nSET a 1\r\n");
    browser.expect_end();
    server.connect().ask("get a", "$-1|");
}

#[test]
fn random_bytes_do_no_harm() {
    let (server, mut witness) = server();
    // A generator with a fixed seed, so that a failure can be reproduced.
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    for _ in 0..200 {
        let noise: Vec<u8> = (0..2000)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 56) as u8
            })
            .collect();
        let mut client = server.connect();
        // The server may close the connection before everything is sent.
        let _ = client.stream.write_all(&noise);
    }
    witness.ask("ping", "+PONG|");
}

#[test]
fn resp3_has_its_own_types() {
    let (_server, mut client) = server();
    client.send("hello 3 setname tester\r\n");
    client.expect("%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n");
    client.bulk();
    client.expect("$5\r\nproto\r\n:3\r\n$2\r\nid\r\n");
    client.line();
    client.expect("$4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n");
    client.expect("$7\r\nmodules\r\n*0\r\n");
    client.ask("get nothing", "_|");
    client.ask("mget nothing", "*1|_|");
    client.ask("client getname", "$6|tester|");
    client.ask("config get save", "%1|$4|save|$0||");
    client.ask("command info nothing", "*1|_|");
    client.send("client info\r\n");
    let info = String::from_utf8(client.bulk()).unwrap();
    assert!(info.starts_with("txt:id=") && info.contains(" resp=3 "), "{info}");
    client.ask("reset", "+RESET|");
    client.ask("get nothing", "$-1|");
    client.ask("client getname", "$-1|");
}

#[test]
fn a_client_needs_the_password() {
    let settings = RespSettings { password: Some("secret".into()), ..RespSettings::default() };
    let server = Server::start(settings);
    let mut client = server.connect();
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.|";
    client.ask("get a", "-NOAUTH Authentication required.|");
    client.ask("auth wrong", wrong);
    client.ask("auth other secret", wrong);
    client.send("hello 3\r\n");
    assert!(client.line().starts_with("-NOAUTH HELLO must be called with the client already"));
    client.ask("auth secret", "+OK|");
    client.ask("get a", "$-1|");
    client.ask("reset", "+RESET|");
    client.ask("get a", "-NOAUTH Authentication required.|");
    client.ask("hello 2 auth default wrong", wrong);
    client.send("hello 2 auth default secret\r\n");
    assert_eq!(client.line(), "*14");
    let mut outsider = server.connect();
    outsider.ask("*11", "-ERR Protocol error: unauthenticated multibulk length|");
    outsider.expect_end();
    let mut outsider = server.connect();
    outsider.send("*1\r\n$16385\r\n");
    outsider.expect("-ERR Protocol error: unauthenticated bulk length\r\n");
    outsider.expect_end();
}

#[test]
fn each_table_has_its_own_keys() {
    let (_server, mut client) = server();
    client.ask("set where default", "+OK|");
    client.ask("select 3", "+OK|");
    client.ask("get where", "$-1|");
    client.ask("set where three", "+OK|");
    client.ask("select db3", "+OK|");
    client.ask("get where", "$5|three|");
    client.ask("tombolo create sessions kind set policy newest", "+OK|");
    client.ask("tombolo create sessions", "+OK|");
    client.ask("select sessions", "+OK|");
    client.ask("dbsize", ":0|");
    client.ask("select 0", "+OK|");
    client.ask("get where", "$7|default|");
    client.send("tombolo fingerprint\r\n");
    assert_eq!(client.bulk().len(), 16);
    client.refused("tombolo fingerprint nothing", &["there is no table \"nothing\"", "sessions"]);
    client.send("tombolo tables\r\n");
    assert_eq!(client.line(), "*3");
}

#[apply(simulated)]
fn corner_cases_match_redis() {
    let (_server, mut client) = server();
    client.ask("getex nothing ex 0", "$-1|");
    client.ask("set a 1 ex 10 ex 20", "+OK|");
    client.ask("getex a ex 0", "-ERR invalid expire time in 'getex' command|");
    client.ask("ttl a", ":20|");
    client.ask("incrbyfloat a inf", "-ERR increment would produce NaN or Infinity|");
    client.ask("set a 1e4932", "+OK|");
    client.ask("incrbyfloat a 1e4932", "-ERR increment would produce NaN or Infinity|");
    client.ask("client list id 0", "$0||");
    let listed = client.call("command list filterby pattern memory*");
    assert_eq!(listed, serde_json::json!(["memory", "memory|usage", "memory|help"]));
}

#[test]
fn numbered_databases_are_ordered_unless_declared_otherwise() {
    let (_server, mut client) = server();
    client.ask("tombolo create db7 policy newest consistency eventual", "+OK|");
    client.ask("select 7", "+OK|");
    client.ask("select 8", "+OK|");
    let tables = client.call("tombolo tables").to_string();
    for (name, number, consistency) in
        [("default", 0, " consistency=ordered"), ("db7", 7, ""), ("db8", 8, " consistency=ordered")]
    {
        let config = format!("kind=set policy=newest owner_down=keep{consistency}");
        let entry = format!(r#""{name}","database",{number},"config","{config}""#);
        assert!(tables.contains(&entry), "{entry} is not in {tables}");
    }
    client.refused("tombolo create db8 policy newest", &["db8", "consistency=ordered"]);
    client.ask("tombolo alter db8 consistency eventual", "+OK|");
    client.ask("tombolo create db8 policy newest", "+OK|");
}

#[test]
fn the_memory_limit_is_set_and_refuses_as_in_redis() {
    let (_server, mut client) = server();
    client.ask("set a 1", "+OK|");
    client.ask("config set maxmemory 1", "+OK|");
    client.ask("config get maxmemory", "*2|$9|maxmemory|$1|1|");
    client.ask("set b 1", "-OOM command not allowed when used memory > 'maxmemory'.|");
    client.ask("incr b", "-OOM command not allowed when used memory > 'maxmemory'.|");
    client.ask("get a", "$1|1|");
    client.ask("del a", ":1|");
    client.ask("config set maxmemory 0 maxmemory-policy allkeys-lru", "+OK|");
    client.ask("config get maxmemory-policy", "*2|$16|maxmemory-policy|$11|allkeys-lru|");
    client.ask("set b 1", "+OK|");
    client.ask("tombolo create small max_memory 1kb", "+OK|");
    client.ask("select small", "+OK|");
    client.send(format!("set a {}\r\n", "x".repeat(2_000)));
    assert!(client.line().starts_with("-OOM "));
    client.refused("tombolo create t max_memory much", &["MAX_MEMORY 'much'"]);
    client.refused("config set maxmemory all", &["'maxmemory'", "must be a memory value"]);
    client.refused("config set maxmemory-policy lru", &["'maxmemory-policy'", "allkeys-lru"]);
    client.refused("config set maxmemory", &["wrong number"]);
}

#[test]
fn an_unacknowledged_write_gets_noack_and_reads_do_not_wait() {
    // Writes need three nodes, and there is only one.
    let ack_timeout = Duration::from_secs(1);
    let settings = RespSettings { ack: Ack::Count(3), ack_timeout, ..RespSettings::default() };
    let server = Server::start(settings);
    let mut client = server.connect();
    let refusal = "-NOACK the write was applied here, but acknowledged only by [] within 1000 ms, \
                   missing []; 3 nodes are required and only 1 is linked, counting this one; \
                   replication continues, \
                   so do not repeat the write\r\n";
    // The first write makes the node the leader. Before that, a pipeline would be forwarded as one
    // request, and all its commands would get the same error.
    client.ask("set a 0", refusal);
    client.send("set a 1\r\nget a\r\nset b 2\r\ndel nothing\r\nmset c 3 d 4\r\nget d\r\n");
    client.expect(refusal);
    client.expect("$1\r\n1\r\n");
    client.expect(refusal);
    client.expect(":0\r\n");
    client.expect(refusal);
    client.expect("$1\r\n4\r\n");
    // A batch waits for acknowledgements only once, and a read does not wait at all. Otherwise each
    // of these loops would take minutes, and the test would time out.
    client.send("set a 1\r\n".repeat(200));
    client.expect(refusal.repeat(200));
    for _ in 0..200 {
        client.ask("mget a b", "*2|$1|1|$1|2|");
    }
    client.ask("wait 1 10", ":0|");
}

#[test]
fn a_client_gets_only_the_replies_that_it_wants() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.send("client reply skip\r\nset k 1\r\nget k\r\n");
    client.expect("$1\r\n1\r\n");
    client.send("client reply off\r\nincr k\r\nincr k\r\nset k 9 nx\r\nclient reply on\r\n");
    client.expect("+OK\r\n");
    client.ask("get k", "$1|3|");
}
