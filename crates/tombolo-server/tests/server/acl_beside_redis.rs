//! Compares the ACL of Tombolo with that of a real Redis.
//!
//! Both servers get the same random sequence of commands. An administrator changes a user, as in
//! `ACL SETUSER u -get`, and that user runs commands. All replies must be equal, apart from known
//! differences in wording. Further tests compare the categories of each command, and the
//! permissions that it needs on its keys. `beside_redis.rs` says when the tests are skipped.

use std::{collections::BTreeSet, fmt};

use crate::support::{
    Client, Server,
    redis::{Redis, is_wanted, reply},
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    test_runner::{Config, RngSeed, TestRunner},
};
use tombolo_server::resp::RespSettings;

/// Commands of the administrator, with placeholders.
const CHANGES: &[&str] = &[
    "acl setuser USER RULE",
    "acl setuser u RULE RULE",
    "acl setuser u RULE RULE RULE",
    "acl setuser u ( RULE RULE )",
    "acl setuser u on >p1 ~* &* +@all",
    "acl setuser u on >p1 ~a* %R~b* &a* +@read +@write +@pubsub -getdel",
    "acl setuser u (~a* RULE",
    "acl deluser v w",
    "acl deluser default",
    "acl getuser USER",
    "acl list",
    "acl users",
    "acl whoami",
    "acl dryrun USER get KEY",
    "acl dryrun u set KEY VALUE",
    "acl dryrun u getdel KEY",
    "acl dryrun u exists KEY KEY",
    "acl dryrun u rename KEY KEY",
    "acl dryrun u copy KEY KEY",
    "acl dryrun u eval s 1 KEY",
    "acl dryrun u publish KEY x",
    "acl dryrun u subscribe KEY",
    "acl dryrun u psubscribe KEY",
    "acl dryrun u config get x",
    "acl dryrun u config",
    "acl dryrun u nonsense",
    "acl dryrun u get",
    "acl cat nonsense",
    "acl cat read write",
    "acl genpass 0",
    "acl genpass x",
    "acl log KEY",
    "acl log",
    "acl log reset",
    "acl setuser",
    "acl nonsense",
    "acl load",
];

/// Commands of the user.
const USES: &[&str] = &[
    "auth u p1",
    "auth u p1",
    "auth u p2",
    "auth p1",
    "auth u p1 p1",
    "hello 2 auth u p1",
    "acl whoami",
    "get KEY",
    "mget KEY KEY",
    "set KEY VALUE",
    "getdel KEY",
    "exists KEY",
    "strlen KEY",
    "rename KEY KEY",
    "copy KEY KEY",
    "del KEY KEY",
    "keys nothing",
    "publish KEY x",
    "object encoding nothing",
    "config get nothing",
    "echo VALUE",
    "ping",
];

const USERS: &[&str] = &["u", "u", "v", "w", "x y", ""];
const KEYS: &[&str] = &["a", "ab", "b", "*", "a*", "", "-1", "5"];
const RULES: &[&str] = &[
    "on",
    "off",
    "ON",
    "nopass",
    "resetpass",
    "reset",
    ">p1",
    ">p2",
    "<p1",
    "#0000000000000000000000000000000000000000000000000000000000000000",
    "!0000000000000000000000000000000000000000000000000000000000000000",
    "#00",
    "~*",
    "allkeys",
    "resetkeys",
    "~a*",
    "~b",
    "%R~a*",
    "%W~b*",
    "%RW~a",
    "%x~a",
    "~a b",
    "&*",
    "&a*",
    "&b",
    "resetchannels",
    "allchannels",
    "+@all",
    "-@all",
    "+@read",
    "-@read",
    "+@write",
    "-@write",
    "+@string",
    "-@keyspace",
    "+@nonsense",
    "+get",
    "-get",
    "+SET",
    "+config|get",
    "-config",
    "+config|nonsense",
    "+config|get|x",
    "+select|0",
    "-select|0",
    "+nonsense",
    "+debug",
    "(~a* +get)",
    "(+nonsense)",
    "clearselectors",
    "sanitize-payload",
    "skip-sanitize-payload",
    "nonsense",
    "",
];

#[derive(Clone)]
struct Step {
    words: Vec<&'static str>,
    by_admin: bool,
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = if self.by_admin { "admin" } else { "user" };
        write!(f, "{who}: {:?}", self.words)
    }
}

fn step() -> impl Strategy<Value = Step> {
    let changes = select(CHANGES).prop_map(|command| (command, true));
    let uses = select(USES).prop_map(|command| (command, false));
    (prop_oneof![changes, uses], vec(0..1000_usize, 4)).prop_map(
        |((command, by_admin), choices)| {
            let mut choices = choices.into_iter();
            let word = |word| {
                let list = match word {
                    "USER" => USERS,
                    "KEY" => KEYS,
                    "VALUE" => KEYS,
                    "RULE" => RULES,
                    other => return other,
                };
                list[choices.next().expect("no command has more placeholders") % list.len()]
            };
            Step { words: command.split(' ').map(word).collect(), by_admin }
        },
    )
}

/// Sends a command, and returns the parts of its reply that can be compared.
fn call(client: &mut Client, step: &Step) -> Vec<String> {
    let words: Vec<&[u8]> = step.words.iter().map(|word| word.as_bytes()).collect();
    client.command(&words);
    let mut parts = Vec::new();
    reply(client, &mut parts);
    let mut shown = Vec::new();
    let mut parts = parts.into_iter();
    while let Some(part) = parts.next() {
        match part.as_str() {
            // Skip the text of the command rules, because Redis rewrites it from the commands that
            // remain allowed. `ACL DRYRUN` checks instead that both servers allow the same
            // commands.
            "commands" => drop(parts.next()),
            "age-seconds" | "client-info" | "id" | "version" => drop(parts.next()),
            // Redis 7.0 lacks these fields, so the lengths of the lists differ too.
            "entry-id" | "timestamp-created" | "timestamp-last-updated" => drop(parts.next()),
            "sanitize-payload" => {}
            "flags" => drop(parts.next()),
            "count" => drop(shown.pop()),
            _ if part.contains("o permissions to ") => shown.push(refused(&part).to_owned()),
            _ if part.starts_with("user ") => {
                let is_kept =
                    |word: &&str| !word.starts_with(['+', '-']) && *word != "sanitize-payload";
                let words = part.split(' ').filter(is_kept);
                shown.push(words.map(|word| word.trim_end_matches(')')).collect::<String>());
            }
            _ if part.starts_with("-ERR This Redis instance is not configured") => {}
            _ if part.starts_with("-ERR") => shown.push(without_password(part)),
            _ => shown.push(part),
        }
    }
    shown
}

/// Returns the subject of a refusal without its wording, which Redis has changed in version 7.2.
fn refused(text: &str) -> &str {
    match text.split_once("o permissions to ") {
        Some((_, "access one of the keys used as arguments")) => "access a key",
        Some((_, "access one of the channels used as arguments")) => "access a channel",
        Some((_, what)) => what,
        None => text,
    }
}

/// Truncates the rule that an error quotes at its password. Redis quotes the password, and Tombolo
/// does not.
fn without_password(mut error: String) -> String {
    if let (Some(start), Some(end)) = (error.find(['<', '>']), error.rfind('\''))
        && start < end
    {
        error.replace_range(start + 1..end, "");
    }
    error
}

#[test]
fn users_have_the_permissions_that_redis_gives_them() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let config = Config {
        cases: 40,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..Config::default()
    };
    let difference = TestRunner::new(config).run(&vec(step(), 1..60), |steps| {
        let mut model = [redis.connect(), redis.connect()];
        let mut node = [server.connect(), server.connect()];
        for admin in [&mut model[0], &mut node[0]] {
            admin.call("acl deluser u v w");
            admin.ask("acl setuser u", "+OK|");
            admin.ask("flushall", "+OK|");
            admin.ask("acl log reset", "+OK|");
        }
        for step in steps {
            let index = usize::from(!step.by_admin);
            let expected = call(&mut model[index], &step);
            prop_assert_eq!(call(&mut node[index], &step), expected, "{:?}", step);
        }
        Ok(())
    });
    // Proptest has shrunk the failure, so the message has the shortest list of commands that
    // differs.
    difference.unwrap_or_else(|difference| panic!("{difference}"));
}

#[test]
fn every_command_is_in_the_categories_of_redis() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut model = redis.connect();
    let mut node = server.connect();
    let words = |client: &mut Client, command: &str| {
        let response = client.call(command);
        let words = response.as_array().expect("a list").iter();
        words.map(|word| word.as_str().expect("a word").to_owned()).collect::<BTreeSet<_>>()
    };
    let known = &words(&mut model, "command list") & &words(&mut node, "command list");
    let categories = words(&mut model, "acl cat");
    let own = BTreeSet::from(["operate".to_owned()]);
    assert_eq!(words(&mut node, "acl cat"), &categories | &own);
    for category in categories {
        let command = format!("acl cat {category}");
        let expected = &words(&mut model, &command) & &known;
        assert_eq!(&words(&mut node, &command) & &known, expected, "{category}");
    }
    // A rule may name any command of Redis, even one that Tombolo lacks.
    for command in words(&mut model, "command list") {
        node.ask(&format!("acl setuser u +{command}"), "+OK|");
    }
}

#[test]
fn every_command_needs_the_permissions_on_keys_that_redis_requires() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut both = [redis.connect(), server.connect()];
    let listed = both.each_mut().map(|client| client.call("command list"));
    let known = listed[1].as_array().unwrap();
    let mut different = Vec::new();
    for command in listed[0].as_array().unwrap().iter().filter(|it| known.contains(it)) {
        let name = command.as_str().unwrap().replace('|', " ");
        for rule in ["%R~a", "%W~a", "~a"] {
            // Redis shows the claimed entries to a user who may only write.
            if rule == "%W~a" && ["xclaim", "xautoclaim"].contains(&&*name) {
                continue;
            }
            for client in &mut both {
                client.ask(&format!("acl setuser k reset +@all &* {rule}"), "+OK|");
            }
            // DRYRUN checks the number of arguments and the keys, but not the other arguments.
            for words in [
                "a",
                "b",
                "a a",
                "a b",
                "b a",
                "1 a",
                "1 b",
                "a a a",
                "a a 1",
                "x 1 a",
                "x 1 b",
                "a 1 a",
                "a 1 b",
                "b 1 a",
                "a a a a",
                "a 1 a a",
                "x a b a",
                "x b a a",
                "a 1 1 1 km",
                "a 1 1 1 km store b",
                "a 1 1 1 km storedist a",
            ] {
                let line = format!("acl dryrun k {name} {words}");
                // Redis overlooks the only key of a PFMERGE without sources.
                if name == "pfmerge" && !words.contains(' ') {
                    continue;
                }
                // Redis finds no keys if `numkeys` is not a number. Such a command fails in any
                // case.
                let count = words.split(' ').nth(1).map(str::parse::<usize>);
                if ["zunionstore", "zinterstore", "zdiffstore"].contains(&&*name)
                    && count.is_some_and(|count| count.is_err())
                {
                    continue;
                }
                let [expected, got] = both.each_mut().map(|client| client.call(&line));
                // An error concerns the arguments, not the permissions: some commands have another
                // arity than in the installed Redis.
                let is_same = got.as_str().map(refused) == expected.as_str().map(refused);
                if expected.get("error").is_none() && !is_same {
                    different.push(format!("{line} with {rule}: {got}, Redis {expected}"));
                }
            }
        }
    }
    assert!(different.is_empty(), "{different:#?}");
}
