//! A command gives the same result alone, in a pipeline, in `EXEC` and in a script.
//!
//! Each of these takes another path through the executor. The tests run each paragraph of
//! `corpus.txt` on all paths, and compare the replies and the resulting tables.

use std::collections::BTreeSet;

use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
};
use tombolo_redis::{CallHeader, protocol::Protocol, spec::Run};

use crate::support::{Database, TABLE, command, paragraphs, plain, quote, spec_of};

/// Calls the commands in its arguments, each of which begins with its number of arguments.
const SCRIPT: &str = "local replies, at = {}, 1
    while at <= #ARGV do
        replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, at + ARGV[at]))
        at = at + ARGV[at] + 1
    end
    return replies";

fn alone(database: &mut Database, protocol: Protocol, lines: &[&str]) -> Vec<String> {
    let header = CallHeader { protocol, ..CallHeader::default() };
    lines.iter().map(|line| database.execute(&header, line)).collect()
}

fn pipelined(database: &mut Database, protocol: Protocol, lines: &[&str]) -> Vec<String> {
    database.call(&CallHeader { protocol, ..CallHeader::default() }, lines).unwrap().0
}

fn in_exec(database: &mut Database, protocol: Protocol, lines: &[&str]) -> Vec<String> {
    database.call(&CallHeader { protocol, ..CallHeader::default() }.for_exec(), lines).unwrap().0
}

/// Runs as many commands as possible in one script.
fn in_scripts(database: &mut Database, protocol: Protocol, lines: &[&str]) -> Vec<String> {
    let is_allowed = |line: &&str| spec_of(line).is_for_scripts();
    let run = |lines: &[&str]| {
        if !is_allowed(&lines[0]) {
            return alone(database, protocol, lines).concat();
        }
        let counted = |line: &&str| format!("{} {line}", command(line).args().len());
        let arguments: Vec<String> = lines.iter().map(counted).collect();
        let reply =
            database.run(&format!("eval {} 0 {}", quote(SCRIPT.as_bytes()), arguments.join(" ")));
        reply.strip_prefix(&format!("*{} ", lines.len())).expect(&reply).to_owned()
    };
    lines.chunk_by(|one, other| is_allowed(one) == is_allowed(other)).map(run).collect()
}

type Way = fn(&mut Database, Protocol, &[&str]) -> Vec<String>;

/// Checks that `way` gives the same results as single commands. For each paragraph and each cut,
/// the commands before the cut run alone, and the rest run in `way`.
fn gives_the_same(way: Way, protocol: Protocol, show: fn(Vec<String>) -> String) {
    for lines in paragraphs() {
        let lines: Vec<&str> = lines.into_iter().map(plain).collect();
        let mut expected = Database::new();
        let replies = alone(&mut expected, protocol, &lines);
        for cut in 0..lines.len() {
            let mut database = Database::new();
            alone(&mut database, protocol, &lines[..cut]);
            let found = way(&mut database, protocol, &lines[cut..]);
            assert_eq!(show(found), show(replies[cut..].to_vec()), "from {:?} on", lines[cut]);
            assert_eq!(database.content(), expected.content(), "from {:?} on", lines[cut]);
        }
    }
}

#[test]
fn the_corpus_has_every_command_on_data() {
    let used: BTreeSet<_> = paragraphs().flatten().map(|line| spec_of(plain(line)).name).collect();
    let on_data = TABLE.all().iter().filter(|it| matches!(it.run, Run::Data(_) | Run::Blocking(_)));
    assert_eq!(used, on_data.map(|spec| spec.name).collect());
}

#[test]
fn only_the_marked_commands_fail_and_they_change_nothing() {
    for lines in paragraphs() {
        let mut database = Database::new();
        for line in lines {
            let before = database.content();
            let reply = database.run(plain(line));
            assert_eq!(reply.starts_with('-'), line.starts_with('!'), "{line}: {reply}");
            assert!(!reply.starts_with('-') || database.content() == before, "{line}");
        }
    }
}

#[test]
fn a_pipeline_gives_the_results_of_its_commands() {
    gives_the_same(pipelined, Protocol::Resp2, |replies| replies.join("| "));
}

#[test]
fn exec_gives_the_results_of_its_commands() {
    gives_the_same(in_exec, Protocol::Resp3, |replies| replies.join("| "));
}

#[test]
fn a_script_gives_the_results_of_its_commands() {
    // Lua has only one kind of null.
    gives_the_same(in_scripts, Protocol::Resp2, |replies| replies.concat().replace("*-1 ", "$-1 "));
}

/// Commands whose replies have a free choice or order once there are several keys.
const UNPREDICTABLE: [&str; 8] = [
    "keys",
    "scan",
    "randomkey",
    "spop",
    "srandmember",
    "hrandfield",
    "zrandmember",
    "memory|usage",
];

/// Returns random sequences of commands from two paragraphs of the corpus, and from its last
/// paragraph but one, which has the commands on keys of any type.
fn mixed() -> impl Strategy<Value = Vec<String>> {
    let all: Vec<Vec<&str>> = paragraphs().collect();
    let generic = all[all.len() - 2].clone();
    (select(all.clone()), select(all)).prop_flat_map(move |(one, other)| {
        let lines = [&one[..], &one, &one, &other, &generic].concat().into_iter().map(plain);
        let lines = lines.filter(|line| {
            let spec = spec_of(line);
            // A command that finds nothing waits only outside of EXEC.
            let waits = spec.wait(command(line).args()).is_ok_and(|wait| wait.is_some());
            !waits && !UNPREDICTABLE.contains(&spec.name)
        });
        let keys = [select(&["a", "a", "b"][..]), select(&["a", "b", "c"][..])];
        vec((select(lines.collect::<Vec<_>>()), keys).prop_map(with_keys), 1..40)
    })
}

/// Replaces the keys of a command: its first key with `keys[0]`, and all others with `keys[1]`.
pub fn with_keys((line, keys): (&str, [&str; 2])) -> String {
    let command = command(line);
    let mut words: Vec<String> = command.args().from(0).map(quote).collect();
    for (index, at) in spec_of(line).key_positions(command.args()).enumerate() {
        words[at] = keys[index.min(1)].to_owned();
    }
    words.join(" ")
}

proptest! {
    #[test]
    fn any_commands_on_few_keys_give_the_same_in_exec(lines in mixed(), cut in any::<Index>()) {
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        let (before, together) = lines.split_at(cut.index(lines.len()));
        let [expected, found] = [alone as Way, in_exec].map(|way| {
            let mut database = Database::new();
            alone(&mut database, Protocol::Resp2, before);
            (way(&mut database, Protocol::Resp2, together), database.content())
        });
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn changes_of_large_collections_in_one_call_equal_those_in_many() {
    let numbered = |each: fn(usize) -> String| (0..600).map(each).collect::<Vec<_>>().join(" ");
    let fill = [
        format!("sadd s {}", numbered(|at| format!("m{at}"))),
        format!("zadd z {}", numbered(|at| format!("{at} m{at}"))),
        format!("hset h {}", numbered(|at| format!("m{at} {at}"))),
    ];
    let mut lines = Vec::new();
    for at in 0..700 {
        let [one, other] = [at * 7 % 650, at * 11 % 650];
        lines.extend([
            format!("sadd s m{one}"),
            format!("srem s m{other} m{at} m{one}"),
            format!("zadd z gt ch {at} m{one}"),
            format!("zrem z m{other}"),
            format!("hsetnx h m{one} 1"),
            format!("hdel h m{other}"),
        ]);
        if at % 50 == 0 {
            lines.extend(
                ["scard s", "zincrby z 1 m7", "hincrby h m7 1", "zpopmin z"].map(String::from),
            );
        }
    }
    lines.extend(["exists s", "zrange z 0 -1 withscores", "hlen h"].map(String::from));
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    let [singly, together] = [alone as Way, in_exec].map(|way| {
        let mut database = Database::new();
        fill.iter().for_each(|line| drop(database.run(line)));
        way(&mut database, Protocol::Resp2, &lines)
    });
    assert_eq!(singly, together);
}
