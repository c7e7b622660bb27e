//! The commands and fields that Redis has gained from version 7.0 to 7.4, and those of Valkey.
//!
//! Tombolo reports the version 7.4, so clients rely on these features. The comparisons with a real
//! Redis may run against 7.0, and so cannot cover them.

use serde_json::json;
use tombolo_server::resp::RespSettings;

use crate::support::{pair, server, strict_trio, until};

#[test]
fn a_cache_is_notified_of_the_keys_that_a_script_has_read() {
    let servers = pair();
    let mut other = servers[0].connect();
    let mut client = servers[1].connect();
    assert_eq!(client.call("hello 3")["version"], "7.4.1");
    client.ask("client tracking on", "+OK|");
    let stale = |key| format!(">2|$10|invalidate|*1|$1|{key}|");
    let read = "eval 'return redis.call([[exists]], KEYS[2])' 2 a b";
    let in_exec = format!("multi\r\n{read}\r\nexec");
    for (command, reply) in [(read, ":0|"), (&in_exec, "+OK|+QUEUED|*1|:1|")] {
        client.ask(command, reply);
        other.ask("set a 1\r\nset b 1", "+OK|+OK|");
        client.expect(stale("b").replace('|', "\r\n"));
    }
    client.ask("eval 'return redis.call([[exists]], [[c]])' 0", &format!(":0|{}", stale("c")));
}

#[test]
fn waitaof_counts_disks_only_in_a_strict_table() {
    let (_server, mut client) = server();
    client.ask("set k 1\r\nwaitaof 0 1 1", "+OK|*2|:0|:0|");
    client.refused("waitaof 1 0 0", &["appendonly is disabled", "strict table"]);
    let script = "return {redis.call([[wait]], 1, 0), redis.call([[waitaof]], 0, 1, 0)}";
    client.ask(&format!("eval '{script}' 0"), "*2|:0|*2|:0|:0|");

    let dir = tempfile::tempdir().unwrap();
    let servers = strict_trio(dir.path(), RespSettings::default());
    let mut client = servers[1].connect();
    until("a write is taken", || client.call("set k 1") == "OK");
    client.ask("waitaof 1 1 0", "*2|:1|:1|");
}

#[test]
fn the_state_of_a_connection_is_shown_and_counted() {
    let (server, mut client) = server();
    let mut watcher = server.connect();
    watcher.ask("watch a b\r\nmulti\r\nget a", "+OK|+OK|+QUEUED|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe news");
    let mut worker = server.connect();
    worker.send("blpop jobs 0\r\n");
    let mut is_listed = |text| client.call("client list").as_str().unwrap().contains(text);
    assert!(is_listed(" flags=x db=0 sub=0 psub=0 ssub=0 multi=1 watch=2 qbuf=0 "));
    until("the worker is listed as blocked", || is_listed(" flags=b "));
    assert!(client.info("clients").contains("pubsub_clients:1\r\nwatching_clients:1"));
    watcher.call("exec");
    drop(subscriber);
    let none = "pubsub_clients:0\r\nwatching_clients:0";
    until("neither counts", || client.info("clients").contains(none));
}

#[test]
fn refusals_have_numbers_and_are_counted() {
    let (server, mut admin) = server();
    admin.ask("acl setuser app on >p +get", "+OK|");
    let mut app = server.connect_as("app", "p");
    ["get k", "set k 1", "get k"].iter().for_each(|line| app.refused(line, &["NOPERM"]));
    admin.call("hello 3");
    let log = admin.call("acl log");
    assert_eq!([&log[0]["entry-id"], &log[0]["count"], &log[1]["entry-id"]], [0, 2, 1]);
    assert!(log[0]["timestamp-created"].as_u64() <= log[1]["timestamp-created"].as_u64());
    assert!(log[1]["client-info"].as_str().unwrap().contains(" cmd=set "));
    assert!(admin.info("stats").contains("denied_cmd:1\r\nacl_access_denied_key:2"));
}

#[test]
fn a_command_that_exec_refuses_is_logged() {
    let (server, mut admin) = server();
    admin.ask("acl setuser app on >p ~* +@all", "+OK|");
    let mut app = server.connect_as("app", "p");
    app.ask("multi\r\nincr n", "+OK|+QUEUED|");
    admin.ask("acl setuser app -incr", "+OK|");
    app.call("exec");
    let log = admin.call("acl log");
    assert_eq!([&log[0][5], &log[0][7]], ["multi", "incr"]);
}

#[test]
fn a_pause_of_writes_does_not_prolong_that_of_reads() {
    let (_server, mut client) = server();
    client.ask("client pause 50 all\r\nclient pause 600000 write\r\nget k", "+OK|+OK|$-1|");
}

#[test]
fn the_expiry_of_a_field_has_its_events() {
    let (server, mut client) = server();
    client.ask("config set notify-keyspace-events Kh", "+OK|");
    client.ask("hset h stays 1 goes 1", ":2|");
    let mut subscriber = server.connect();
    subscriber.call("subscribe __keyspace@0__:h");
    client.refused("hpexpireat h 70368744177664 fields 1 goes", &["invalid expire time"]);
    client.call("hpexpire h 50 fields 1 goes");
    for event in ["hexpire", "hexpired"] {
        assert_eq!(subscriber.reply()[2], event);
    }
}

#[test]
fn wrong_ranges_of_bits_are_refused_for_a_missing_key() {
    let (_server, mut client) = server();
    client.refused("bitcount nothing 0 x", &["not an integer"]);
    client.refused("bitpos nothing 1 0 1 word", &["syntax error"]);
}

#[test]
fn the_additions_of_valkey_are_supported() {
    let (_server, mut client) = server();
    client.ask("client capa redirect\r\nzadd z 1 m", "+OK|:1|");
    assert_eq!(client.call("zscan z 0 noscores"), json!(["0", ["m"]]));
    let name = client.call("script load 'return 1'");
    client.ask(&format!("script show {}", name.as_str().unwrap()), "$8|return 1|");
}

#[test]
fn a_union_adds_its_smallest_set_first() {
    let (_server, mut client) = server();
    client.ask("zadd z1 0.1 a 1 b 1 c\r\nzadd z2 0.2 a 1 b\r\nzadd z3 0.3 a", ":3|:2|:1|");
    client.ask("zunionstore all 3 z1 z2 z3\r\nzscore all a", ":3|$3|0.6|");
}

#[test]
fn the_newer_forms_of_options_numbers_and_json_are_taken() {
    let (_server, mut client) = server();
    client.ask("hsetex h xx fields 1 a 1", ":0|");
    client.ask("hsetex h fields 1 a 1 nx ex 100", ":1|");
    client.ask("hsetex h nx fields 1 b 1", ":0|");
    client.ask("hexpire h 50 fields 1 a gt", "*1|:0|");
    client.ask("hgetex h fields 1 a persist", "*1|$1|1|");
    client.ask("httl h fields 1 a", "*1|:-1|");
    client.ask("zincrby z -0x1.8p+1 a", "$2|-3|");
    let script = "cjson.decode_array_with_array_mt(true);return(cjson.encode(cjson.decode('[]')))";
    client.command(&[b"eval", script.as_bytes(), b"0"]);
    assert_eq!(client.reply(), "[]");
    client.refused("eval error({}) 0", &["ERR unknown error"]);
}

#[test]
fn clients_are_listed_and_closed_by_the_filters_of_valkey() {
    let (server, mut client) = server();
    let mut other = server.connect();
    other.ask("client setname worker", "+OK|");
    other.ask("select 3", "+OK|");
    let mut count = |filter: &str| {
        client.call(&format!("client list {filter}")).as_str().unwrap().lines().count()
    };
    let filters = ["ip 127.0.0.1 flags N", "name worker db 3", "not-db 3", "not-db 3 skipme yes"];
    assert_eq!(filters.map(&mut count), [2, 1, 1, 0]);
    client.refused("client kill id 0", &["greater than 0"]);
    client.ask("client kill not-name worker", ":0|");
    client.ask("client kill name worker", ":1|");
}
