//! Commands on keys with an unresolved conflict, whose policy needs a Rust resolver that no node
//! has.

use crate::conflicts::declared;
use crate::support::{Client, Server, cut, heal, until, wait_until_healthy};
use std::collections::BTreeSet;
use tombolo_io::task::block_on;
use tombolo_node::{Policy, TableConfig};
use tombolo_redis::CommandTable;
use tombolo_redis::protocol::{Command, split_inline};
use tombolo_redis::spec::{Run, WRITE};
use tombolo_world::{apply, simulated};

/// Examples of every command on data.
const CORPUS: &str = include_str!("../../../tombolo-redis/tests/commands/corpus.txt");

/// The commands that have a form which replaces a key without reading it.
const BLIND: &str = "del delex mset psetex restore set setex unlink";

/// Starts two servers, on which the keys from 0 to `keys` have siblings.
fn in_conflict(consistency: &str, keys: usize) -> ([Server; 2], [Client; 2]) {
    let (servers, mut clients) = declared(&format!("policy newest consistency {consistency}"));
    // Set the policy through the node, as a Rust application that has left since would have done. A
    // server refuses such a policy.
    let change = |it| TableConfig { policy: Policy::Resolve("r".into()), ..it };
    block_on(servers[0].node.admin().alter_with("t", change)).unwrap();
    cut(&servers);
    for (value, client) in clients.iter_mut().enumerate() {
        let pairs: Vec<_> = (0..keys).map(|key| format!("{key} {value}")).collect();
        client.ask(&format!("mset {}", pairs.join(" ")), "+OK|");
    }
    heal(&servers);
    wait_until_healthy(&servers);
    until("both have all", || servers.iter().all(|it| (0..keys).all(|key| has_both(it, key))));
    (servers, clients)
}

fn has_both(server: &Server, key: usize) -> bool {
    server.node.raw_table("t").unwrap().siblings(key.to_string().as_bytes()).len() == 2
}

#[apply(simulated)]
fn only_commands_that_ignore_the_value_replace_unresolved_siblings() {
    let table = CommandTable::new([]);
    let lines: Vec<_> = CORPUS.lines().filter(|it| it.starts_with(char::is_alphabetic)).collect();
    for consistency in ["eventual", "ordered"] {
        let (servers, [_, mut client]) = in_conflict(consistency, lines.len());
        let mut replacing = BTreeSet::new();
        for (key, line) in lines.iter().enumerate() {
            let mut words = split_inline(line.as_bytes()).unwrap();
            let command: Command = words.iter().map(Vec::as_slice).collect();
            let spec = table.resolve(command.args()).unwrap().unwrap();
            if !spec.has(WRITE) || !spec.has_keys() || matches!(spec.run, Run::Blocking(_)) {
                continue;
            }
            spec.key_positions(command.args()).for_each(|at| words[at] = key.to_string().into());
            client.command(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
            client.reply();
            replacing.extend((!has_both(&servers[1], key)).then_some(spec.name));
        }
        assert_eq!(replacing, BLIND.split(' ').collect(), "{consistency}");
    }
}

#[apply(simulated)]
fn an_unresolved_key_fails_its_transaction_and_nothing_else_of_a_pipeline() {
    let (servers, clients) = in_conflict("ordered", 1);
    for mut client in clients {
        for refused in [
            "append 0 x",
            "set 0 x get",
            "move 0 1",
            "copy 0 0 db 1",
            "eval \"redis.call('set', 0, redis.call('get', 0))\" 0",
            "multi\r\nget 0\r\ndel 0\r\nexec",
            "watch 0\r\nget 0\r\nmulti\r\nset 0 x\r\nexec",
        ] {
            client.send(format!("set n 1\r\nstrlen 0\r\n{refused}\r\nincr n\r\n"));
            client.expect("+OK\r\n:1\r\n");
            let replies: Vec<_> = refused.lines().map(|_| client.reply().to_string()).collect();
            assert!(
                replies.last().unwrap().contains("unresolved conflict"),
                "{refused}: {replies:?}"
            );
            client.expect(":2\r\n");
        }
    }
    assert!(has_both(&servers[0], 0));
    servers[1].connect().ask("tombolo resolve t 0 value x", "+OK|");
    assert!(!has_both(&servers[0], 0));
}
