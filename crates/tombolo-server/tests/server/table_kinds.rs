//! The kinds of tables (`set`, `ordered_set` and `bag`) over the Redis protocol: creating and
//! altering tables, reading ranges, and the errors of commands that need another kind.

use crate::support::{Client, Server, pair, server};
use serde_json::json;
use tombolo_world::{apply, simulated};

#[test]
fn ordered_tables_are_read_by_ranges() {
    let (_server, mut client) = server();
    client.ask("tombolo create o KIND ordered_set", "+OK|");
    client.ask("select o", "+OK|");
    client.ask("tombolo first", "$-1|");
    client.ask("tombolo range - +", "*0|");
    client.ask("mset b 2 a 1 d 4 c 3", "+OK|");
    assert_eq!(
        client.call("tombolo range - +"),
        json!([["a", "1"], ["b", "2"], ["c", "3"], ["d", "4"]])
    );
    let mut keys = |words: &str| {
        let reply = client.call(&format!("tombolo range {words}"));
        let pairs = reply.as_array().unwrap_or_else(|| panic!("{words}: {reply}")).iter();
        pairs.map(|pair| pair[0].as_str().unwrap().to_owned()).collect::<String>()
    };
    assert_eq!(keys("[b [c"), "bc");
    assert_eq!(keys("(b +"), "cd");
    assert_eq!(keys("- (c"), "ab");
    assert_eq!(keys("- + REV"), "dcba");
    assert_eq!(keys("[b + REV LIMIT 2"), "dc");
    assert_eq!(keys("- + LIMIT 0"), "");
    assert_eq!(keys("[d [a"), "");
    assert_eq!(keys("(b (b"), "");
    client.ask("tombolo first", "*2|$1|a|$1|1|");
    client.ask("tombolo last", "*2|$1|d|$1|4|");
    client.ask("tombolo next b", "*2|$1|c|$1|3|");
    client.ask("tombolo next bb", "*2|$1|c|$1|3|");
    client.ask("tombolo next d", "$-1|");
    client.ask("tombolo previous b", "*2|$1|a|$1|1|");
    client.ask("tombolo previous a", "$-1|");
    client.ask("type a", "+string|");
    client.refused("tombolo range a b", &["'a' is not a valid range bound", "[key"]);
    client.refused("tombolo range + -", &["the lower bound of a range must come first"]);
}

#[test]
fn a_long_range_is_read_in_steps() {
    let (_server, mut client) = server();
    client.ask("tombolo create o KIND ordered_set", "+OK|");
    client.ask("select o", "+OK|");
    for n in 0..1_500 {
        client.command(&[b"SET", format!("{n:04}").as_bytes(), b"v"]);
    }
    client.expect("+OK\r\n".repeat(1_500));
    let mut keys = |words: &str| {
        let reply = client.call(&format!("tombolo range {words}"));
        let pairs = reply.as_array().unwrap().iter();
        pairs.map(|pair| pair[0].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let all: Vec<String> = (0..1_500).map(|n| format!("{n:04}")).collect();
    assert_eq!(keys("- +"), all[..1_000], "as many as without a limit");
    assert_eq!(keys("(0999 +"), all[1_000..], "and the rest");
    assert_eq!(keys("- + LIMIT 2000"), all);
    let mut reverse = all;
    reverse.reverse();
    assert_eq!(keys("- + REV LIMIT 2000"), reverse);
}

#[test]
fn members_may_have_any_bytes() {
    let (_server, mut client) = server();
    let key: Vec<u8> = (0..=255).collect();
    client.command(&[b"SADD", &key, b"\0\xff", b""]);
    client.expect(":2\r\n");
    client.command(&[b"SMEMBERS", &key]);
    client.expect(b"*2\r\n$2\r\n\0\xff\r\n$0\r\n\r\n");
}

#[test]
fn commands_for_another_kind_say_what_to_do() {
    let (_server, mut client) = server();
    client.ask("tombolo create b KIND bag", "+OK|");
    client.ask("set k v", "+OK|");
    client.ask("tombolo create usual\r\nselect usual\r\nsadd k x", "+OK|+OK|:1|");
    client.ask("tombolo create t policy last_writer_wins", "+OK|");
    client.ask("select t", "+OK|");
    for line in ["sadd k x", "hset k f v", "zadd k 1 x", "lpush k x"] {
        client.refused(line, &["WRONGTYPE", "policy=newest"]);
    }
    client.ask("incr n", ":1|");
    client.ask("setbit k 1 1", ":0|");
    client.ask("select 0", "+OK|");
    for line in ["tombolo range - +", "tombolo first", "tombolo last", "tombolo next k"] {
        client.refused(line, &["WRONGTYPE", "kind=set", "KIND ordered_set"]);
    }
    client.refused("tombolo previous k", &["WRONGTYPE", "KIND ordered_set"]);
    client.ask("get k", "$1|v|");
    client.ask("select b", "+OK|");
    client.ask("sadd k x", ":1|");
    for line in ["get k", "set k v", "hset other f v"] {
        client.refused(line, &["WRONGTYPE"]);
    }
    client.refused("tombolo first", &["WRONGTYPE", "kind=bag"]);
    client.ask("echo still", "$5|still|");
}

#[test]
fn tables_are_created_and_altered() {
    let (_server, mut client) = server();
    let create = "tombolo create t kind ordered_set policy last_version(/V) owner_down hide \
                  merge manual ttl 60000";
    client.ask(create, "+OK|");
    client.ask(create, "+OK|");
    let declared = |client: &mut Client| {
        let tables = client.call("tombolo tables");
        let tables = tables.as_array().unwrap().clone();
        let table = tables.into_iter().find(|table| table["name"] == "t").unwrap();
        table["config"].as_str().unwrap().to_owned()
    };
    client.ask("hello 3", "");
    client.reply();
    let first = "kind=ordered_set policy=last_version(/V) owner_down=hide merge=manual ttl=60000ms";
    assert_eq!(declared(&mut client), first);
    client.refused("tombolo create t kind bag", &["configuration mismatch", "ordered_set"]);
    client.ask("tombolo alter t POLICY newest MERGE auto", "+OK|");
    let second = "kind=ordered_set policy=newest owner_down=hide ttl=60000ms";
    assert_eq!(declared(&mut client), second);
    client.refused("tombolo alter t policy last_writer_wins", &["use policy=newest"]);
    client.refused("tombolo alter t kind bag", &["cannot be altered", "create another table"]);
    client.refused("tombolo alter t policy lww", &["\"lww\" is not a policy", "merge_only"]);
    client.refused("tombolo alter t ttl soon", &["TTL 'soon'"]);
    client.refused("tombolo alter t", &["nothing to alter", "policy"]);
    client.refused("tombolo alter t foo bar", &["'foo'", "POLICY"]);
    client.refused("tombolo alter nothing policy newest", &["no table \"nothing\"", "default"]);
    assert_eq!(declared(&mut client), second);
    client.ask("tombolo alter t OWNER_DOWN keep TTL 0", "+OK|");
    assert_eq!(declared(&mut client), "kind=ordered_set policy=newest owner_down=keep");
}

#[test]
fn a_refused_creation_changes_nothing() {
    let (_server, mut client) = server();
    client.refused("tombolo create x policy lww", &["\"lww\" is not a policy", "newest"]);
    client.refused("tombolo create x policy last_writer_wins owner_down hide", &["policy=newest"]);
    client.refused("tombolo create x kind list", &["\"list\" is not a kind", "ordered_set"]);
    client.refused("tombolo create x ttl 0", &["leave the ttl out"]);
    client.refused("tombolo create x policy last_version(no:path)", &["no:path"]);
    client.refused("tombolo create 5", &["must not be a number"]);
    client.refused("select x", &["there is no table 'x'", "TOMBOLO CREATE x"]);
}

#[apply(simulated)]
fn a_ttl_counts_in_milliseconds() {
    let (_server, mut client) = server();
    client.ask("tombolo create t ttl 40000", "+OK|");
    client.ask("select t", "+OK|");
    client.ask("set k v", "+OK|");
    client.ask("ttl k", ":40|");
}

#[test]
fn a_named_table_has_its_number_on_every_node() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    one.ask("tombolo create locks consistency ordered index 7", "+OK|");
    two.ask("select 7", "+OK|");
    two.ask("set job me nx", "+OK|");
    let line = two.call("client info");
    assert!(line.as_str().unwrap().contains(" db=7 ") && line.as_str().unwrap().contains("=locks"));
    one.ask("select locks", "+OK|");
    one.ask("get job", "$2|me|");
    let keyspace = one.call("info keyspace");
    assert!(keyspace.as_str().unwrap().contains("db7:keys=1,"), "{keyspace}");
    // Repeating the create changes nothing. A create can also give a number to an existing table.
    two.ask("tombolo create locks consistency ordered index 7", "+OK|");
    two.ask("tombolo create other", "+OK|");
    two.ask("tombolo create other index 8", "+OK|");
    two.refused("tombolo create third index 8", &["database 8 is the table other"]);
    one.ask("select 9", "+OK|");
    one.ask("set k v", "+OK|");
    two.refused("tombolo create third index 9", &["database 9 is the table db9"]);
    two.refused("tombolo alter third index 9", &["use CREATE with INDEX"]);
    one.ask("flushall", "+OK|");
    two.ask("get job", "$-1|");
}

#[test]
fn a_connection_goes_on_in_a_table_that_was_created_anew() {
    let (_server, mut client) = server();
    client.ask("tombolo create rooms", "+OK|");
    client.ask("select rooms", "+OK|");
    client.ask("set a 1", "+OK|");
    client.ask("tombolo drop rooms", "+OK|");
    client.ask("tombolo create rooms", "+OK|");
    // Make more writes than the old table had.
    for _ in 0..3 {
        client.ask("set a 2", "+OK|");
    }
}
