//! Compares the replies of three nodes with those of a real Redis, for random commands.
//!
//! Each test has a list of templates, such as `incrbyfloat float FLOAT`, whose words in capitals
//! are replaced with random values. Each command goes to one of the nodes and to Redis. If the
//! replies differ, proptest shrinks the sequence to a short one.
//!
//! `./test` installs `redis-server`, and sets `TOMBOLO_TEST_PYTHON` or `TOMBOLO_TEST_CLIENTS=1`.
//! With either variable a missing Redis is a failure. Otherwise the tests are skipped with a
//! message.

use std::fmt;

use crate::support::typed::{BITS, HASHES, LISTS, MIXED, SETS, SORTED_SETS, STREAMS};
use crate::support::{
    Client, Server,
    redis::{Redis, is_wanted, reply},
    strict_trio, until, wait_until_healthy,
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    test_runner::{Config, RngSeed, TestRunner},
};
use tombolo_server::resp::RespSettings;

/// Commands with placeholders: a key, a value, a number, a float, a time in the far future, and an
/// option of SET. Times that are relative to now would differ by some milliseconds.
const STRINGS: &[&str] = &[
    "get KEY",
    "set KEY VALUE",
    "set KEY VALUE OPTION",
    "set KEY VALUE OPTION OPTION",
    "set KEY VALUE exat SECONDS OPTION",
    "set KEY VALUE pxat MILLIS",
    "setex KEY NUMBER0 VALUE",
    "setnx KEY VALUE",
    "getset KEY VALUE",
    "getdel KEY",
    "getex KEY",
    "getex KEY persist",
    "getex KEY exat SECONDS",
    "getex KEY OPTION",
    "mget KEY KEY KEY",
    "mset KEY VALUE KEY VALUE",
    "mset KEY VALUE KEY",
    "incr KEY",
    "decr KEY",
    "incrby KEY NUMBER",
    "decrby KEY NUMBER",
    // Use a separate key: Redis adds floats with more precision, which shows in large numbers.
    "incrbyfloat float FLOAT",
    "set float abc",
    "del float",
    "append KEY VALUE",
    "strlen KEY",
    "lcs KEY KEY",
    "lcs KEY KEY len",
    "lcs KEY KEY idx minmatchlen NUMBER withmatchlen",
    "getrange KEY NUMBER NUMBER",
    "substr KEY NUMBER NUMBER",
    "setrange KEY OFFSET VALUE",
    "exists KEY KEY",
    "touch KEY KEY",
    "type KEY",
    "del KEY KEY",
    "unlink KEY",
    "rename KEY KEY",
    "renamenx KEY KEY",
    "copy KEY KEY",
    "copy KEY KEY replace",
    "expireat KEY SECONDS",
    "expireat KEY SECONDS CONDITION",
    "pexpireat KEY MILLIS",
    "pexpireat KEY MILLIS CONDITION CONDITION",
    "expire KEY NUMBER0",
    "expiretime KEY",
    "pexpiretime KEY",
    "persist KEY",
    "keys VALUE",
    "keys *",
    "dbsize",
    "scan 0 match",
    "echo VALUE",
    "object encoding nothing",
    "command getkeys set KEY VALUE",
    "command getkeys mget KEY KEY VALUE",
    "command getkeys VALUE KEY",
    "command getkeys get KEY VALUE",
    "client unblock 99999 VALUE",
    "get",
    "nonsense KEY VALUE",
];

/// A transaction belongs to one connection, so all these commands go to one node.
const TRANSACTIONS: &[&str] = &[
    "multi",
    "multi",
    "exec",
    "exec",
    "discard",
    "watch KEY",
    "unwatch",
    "get KEY",
    "mget KEY KEY",
    "set KEY VALUE",
    "set KEY VALUE OPTION",
    "set KEY VALUE exat SECONDS",
    "getex KEY persist",
    "getdel KEY",
    "getset KEY VALUE",
    "mset KEY VALUE KEY VALUE",
    "incr KEY",
    "incrby KEY NUMBER",
    "append KEY VALUE",
    "strlen KEY",
    "getrange KEY NUMBER NUMBER",
    "setrange KEY OFFSET VALUE",
    "exists KEY KEY",
    "type KEY",
    "del KEY KEY",
    "rename KEY KEY",
    "renamenx KEY KEY",
    "copy KEY KEY replace",
    "pexpireat KEY MILLIS CONDITION",
    "pexpiretime KEY",
    "persist KEY",
    "dbsize",
    "echo VALUE",
    "ping",
    "get",
    "nonsense KEY",
];

const KEYS: &[&str] = &["a", "b", "c", "", "\0\r\n", "a key that is longer than others"];
const VALUES: &[&str] = &[
    "1",
    "",
    "abc",
    "-1",
    "9223372036854775807",
    "-9223372036854775808",
    "0.5",
    "10.25",
    "01",
    " 1",
    "+1",
    "nan",
    "1e2",
    "a\r\n\0b",
    "*",
    "[a-c]",
    "a value of more than forty-four characters",
];
const NUMBERS: &[&str] = &[
    "1",
    "0",
    "-1",
    "5",
    "-100",
    "100",
    "9223372036854775807",
    "-9223372036854775808",
    "x",
    "",
    "1.5",
    "9223372036854775808",
];
const NO_TIMES: &[&str] = &["0", "-1", "x", "", "9223372036854775807"];
const OFFSETS: &[&str] = &["0", "3", "60", "-1", "x"];
const FLOATS: &[&str] = &["0.5", "-2", "1e3", "inf", "nan", "x", "", "3"];
const SECONDS: &[&str] = &["4102444800", "4102444801", "x", "-5"];
const MILLIS: &[&str] = &["4102444800000", "4102444800001", "x", "-5"];
const OPTIONS: &[&str] = &["nx", "xx", "get", "keepttl", "GET", "persist", "ex", "nonsense"];
const SCORES: &[&str] = &["1", "2", "-1.5", "0", "inf", "-inf", "3.25", "x", "1e3"];
const RANKS: &[&str] = &["0", "1", "-1", "2", "-2", "-100", "100", "x"];
const COUNTS: &[&str] = &["1", "2", "0", "3", "17", "-1", "x"];
const BOUNDS: &[&str] = &["-inf", "+inf", "1", "(1", "(2", "3", "-2", "x", "(x"];
const NAME_BOUNDS: &[&str] = &["-", "+", "[a", "(abc", "[1", "(9", "", "abc"];
const CONDITIONS: &[&str] = &["nx", "xx", "gt", "lt", "nonsense"];

const IDS: &[&str] = &["1", "2-1", "3", "4-*", "4-1", "5", "6", "7", "0", "-", "+", "(3", "x"];

/// A command, and the node that gets it.
#[derive(Clone)]
struct Step {
    words: Vec<&'static str>,
    node: usize,
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: {:?}", self.node, self.words)
    }
}

/// A random command. The choices are simple numbers, so that a failure shrinks to the first words
/// of the lists.
fn step(commands: &'static [&str]) -> impl Strategy<Value = Step> {
    (select(commands), vec(0..100_usize, 7), 0..3_usize).prop_map(|(command, choices, node)| {
        let mut choices = choices.into_iter();
        let word = |word| {
            let list = match word {
                "KEY" => KEYS,
                "VALUE" => VALUES,
                "NUMBER" => NUMBERS,
                "NUMBER0" => NO_TIMES,
                "OFFSET" => OFFSETS,
                "FLOAT" => FLOATS,
                "SECONDS" => SECONDS,
                "MILLIS" => MILLIS,
                "OPTION" => OPTIONS,
                "SCORE" => SCORES,
                "RANK" => RANKS,
                // Leave out the rank that is not a number. Redis 7.0 notices it only if the key is
                // a string.
                "PLACE" => &RANKS[..RANKS.len() - 1],
                "COUNT" => COUNTS,
                "BOUND" => BOUNDS,
                "NAMEBOUND" => NAME_BOUNDS,
                "CONDITION" => CONDITIONS,
                "ID" => IDS,
                "GROUP" => &["g", "g", "g", "h"],
                other => return other,
            };
            list[choices.next().expect("no command has more placeholders") % list.len()]
        };
        Step { words: command.split(' ').map(word).collect(), node }
    })
}

/// The commands whose replies have no defined order.
const UNORDERED: &[&str] =
    &["keys", "smembers", "sunion", "sinter", "sdiff", "spop", "srandmember", "sscan"];

fn send(client: &mut Client, step: &Step) {
    let words: Vec<&[u8]> = step.words.iter().map(|word| word.as_bytes()).collect();
    client.command(&words);
}

fn receive(client: &mut Client, step: &Step) -> Vec<String> {
    let mut parts = Vec::new();
    reply(client, &mut parts);
    if UNORDERED.contains(&step.words[0]) {
        parts.sort();
    }
    parts
}

/// Compares three nodes with a Redis. Does nothing if the tests with Redis are skipped.
fn compare_all(commands: &'static [&str]) {
    if !is_wanted() {
        eprintln!("SKIPPED: neither TOMBOLO_TEST_PYTHON nor TOMBOLO_TEST_CLIENTS=1 is set");
        return;
    }
    let redis = Redis::start();
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), false);
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    compare(&redis, &servers, commands, 100);
}

#[test]
fn a_strict_database_replies_as_redis_does() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let dir = tempfile::tempdir().unwrap();
    let servers = strict_trio(dir.path(), RespSettings::default());
    for commands in [STRINGS, MIXED, HASHES, SETS, SORTED_SETS, LISTS, BITS, TRANSACTIONS] {
        compare(&redis, &servers, commands, 2);
    }
}

#[test]
fn strings_are_those_of_redis() {
    compare_all(STRINGS);
}

#[test]
fn commands_on_keys_of_other_types_reply_as_in_redis() {
    compare_all(MIXED);
}

#[test]
fn hashes_are_those_of_redis() {
    compare_all(HASHES);
}

#[test]
fn sets_are_those_of_redis() {
    compare_all(SETS);
}

#[test]
fn sorted_sets_are_those_of_redis() {
    compare_all(SORTED_SETS);
}

#[test]
fn lists_are_those_of_redis() {
    compare_all(LISTS);
}

#[test]
fn streams_are_those_of_redis() {
    compare_all(STREAMS);
}

#[test]
fn an_approximate_trim_leaves_as_many_entries_as_in_redis() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut clients = [redis.connect(), server.connect()];
    let mut compare = |line: String| {
        let [there, here] = clients.each_mut().map(|client| client.call(&line));
        assert_eq!(here, there, "{line}");
    };
    for (key, size) in [1, 30, 61, 124, 700, 5_000].into_iter().enumerate() {
        for n in 1..330_usize {
            let id = format!("{}-{}", n / 3 * 1_000, n * n % 500 + n % 3 * 500);
            let name = if n % 7 == 0 { "other" } else { "name" };
            let number = (-3_i64).pow(n as u32 % 39);
            let fields = format!("{name} {} n {number}", "x".repeat(size + n % 5));
            compare(format!("xadd {key} maxlen ~ 150 {id} {fields}"));
            compare(format!("xlen {key}"));
            if n == 170 {
                compare(format!("rename {key} moved"));
                compare(format!("rename moved {key}"));
            }
        }
        for trim in
            ["maxlen 140", "maxlen ~ 120", "minid ~ 90000", "maxlen ~ 0 limit 60", "maxlen ~ 0"]
        {
            compare(format!("xtrim {key} {trim}"));
        }
    }
}

#[test]
fn bitmaps_are_those_of_redis() {
    compare_all(BITS);
}

#[test]
fn a_dump_goes_to_redis_and_comes_back() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut there = redis.connect();
    let mut here = server.connect();
    // Redis compresses long values in its dumps.
    let long = [VALUES.concat().repeat(9), "ab".repeat(40_000)];
    for value in VALUES.iter().copied().chain(long.iter().map(String::as_str)) {
        move_by_dump(value, &mut there, &mut here);
        move_by_dump(value, &mut here, &mut there);
    }
}

#[test]
fn a_dump_of_any_type_goes_to_redis_and_comes_back() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut there = redis.connect();
    let mut here = server.connect();
    // From 512 elements on at the latest, Redis uses another encoding for each type.
    for count in [1, 20, 600] {
        let numbers = (0..count).map(|number| (number * number * 1_000 - 70_000).to_string());
        let mut values: Vec<String> = numbers.collect();
        move_collections_by_dump(&values, &mut there, &mut here);
        values.extend(VALUES.iter().map(|value| value.to_string()));
        move_collections_by_dump(&values, &mut there, &mut here);
        move_collections_by_dump(&values, &mut here, &mut there);
    }
}

/// Makes a key of each type on one server, and moves it to the other by DUMP and RESTORE.
fn move_collections_by_dump(values: &[String], from: &mut Client, to: &mut Client) {
    from.ask("flushall", "+OK|");
    let plain = values.iter().map(String::as_bytes);
    let scored = plain.clone().flat_map(|value| [&b"-2.5"[..], value]);
    let types: [(&str, &str, Vec<&[u8]>); 4] = [
        ("rpush", "lrange k 0 -1", plain.clone().collect()),
        ("sadd", "sort k alpha", plain.clone().collect()),
        ("zadd", "zrange k 0 -1 withscores", scored.collect()),
        ("hset", "hlen k", plain.flat_map(|value| [value, value]).collect()),
    ];
    for (command, question, words) in types {
        from.call("del k");
        from.command(&[&[command.as_bytes(), b"k"], &words[..]].concat());
        assert!(from.reply().as_u64().unwrap() > 0);
        from.command(&[b"DUMP", b"k"]);
        let dump = from.bulk();
        to.command(&[b"RESTORE", b"k", b"100000", &dump, b"REPLACE"]);
        to.expect("+OK\r\n");
        assert!(to.call("pttl k").as_i64().unwrap() > 0);
        assert_eq!(to.call(question), from.call(question));
        // Redis has the fields of a hash in an order of its own.
        for value in words.iter().filter(|_| command == "hset") {
            to.command(&[b"HGET", b"k", value]);
            assert_eq!(to.bulk(), *value);
        }
        to.command(&[b"RESTORE", b"k", b"0", &dump]);
        to.expect("-BUSYKEY Target key name already exists.\r\n");
    }
}

/// Sets a value on one server, and moves it to the other by DUMP and RESTORE.
fn move_by_dump(value: &str, from: &mut Client, to: &mut Client) {
    from.command(&[b"SET", b"k", value.as_bytes()]);
    from.expect("+OK\r\n");
    from.ask("dump nothing", "$-1|");
    from.ask("dump", "-ERR wrong number of arguments for 'dump' command|");
    from.command(&[b"DUMP", b"k"]);
    let dump = from.bulk();
    to.command(&[b"RESTORE", b"copy", b"0", &dump, b"REPLACE"]);
    to.expect("+OK\r\n");
    to.command(&[b"RESTORE", b"copy", b"0", &dump]);
    to.expect("-BUSYKEY Target key name already exists.\r\n");
    to.command(&[b"GET", b"copy"]);
    assert_eq!(to.bulk(), value.as_bytes());
}

#[test]
fn every_transaction_replies_as_in_redis() {
    compare_all(TRANSACTIONS);
}

fn compare(redis: &Redis, servers: &[Server; 3], commands: &'static [&str], cases: u32) {
    let config = Config {
        cases,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..Config::default()
    };
    let scenario = (any::<bool>(), vec(step(commands), 1..120));
    let difference = TestRunner::new(config).run(&scenario, |(pipelined, steps)| {
        let mut model = redis.connect();
        model.ask("flushall", "+OK|");
        let mut nodes = servers.each_ref().map(Server::connect);
        for node in &mut nodes {
            until("the table is loaded", || node.call("dbsize").is_number());
        }
        nodes[0].ask("flushdb", "+OK|");
        if pipelined {
            let node = &mut nodes[steps[0].node];
            steps.iter().for_each(|step| send(node, step));
            for step in &steps {
                send(&mut model, step);
                let expected = receive(&mut model, step);
                prop_assert_eq!(receive(node, step), expected, "{:?} in a pipeline", step);
            }
            return Ok(());
        }
        let is_alone = commands == TRANSACTIONS;
        let first = steps[0].node;
        for step in steps {
            let node = &mut nodes[if is_alone { first } else { step.node }];
            send(&mut model, &step);
            send(node, &step);
            let expected = receive(&mut model, &step);
            prop_assert_eq!(receive(node, &step), expected, "{:?}", step);
        }
        Ok(())
    });
    // Proptest has shrunk the failure, so the message has the shortest list of commands that
    // differs.
    difference.unwrap_or_else(|difference| panic!("{difference}"));
}
