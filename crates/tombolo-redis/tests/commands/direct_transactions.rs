//! Direct transactions give the same replies and the same table as staged ones.
//!
//! Random commands run on two tables, of which one stages all transactions. The commands share a
//! few keys, so that types collide, and collections grow large and become small again.

use proptest::{collection::vec, prelude::*, sample::select};
use tombolo_core::Millis;

use crate::support::{Database, command, quote};

/// Commands with placeholders, which [`fill`] replaces. `KEY` is mostly the key of the line's type.
const COMMANDS: [(&str, &str); 7] = [
    (
        "string",
        "set KEY NUM; set KEY VALUE px TTL; set KEY NUM keepttl; incr KEY; incrby KEY NUM; \
         incrbyfloat KEY 0.5; append KEY NUM; getdel KEY; getex KEY px TTL; get KEY; \
         mset KEY NUM OTHER VALUE; setrange KEY NUM x",
    ),
    (
        "hash",
        "hset KEY NAME VALUE; hset KEY PAIRS; hset KEY NAME NUM NAME 1; hincrby KEY NAME NUM; \
         hdel KEY NAME; hdel KEY NAMES; hpexpire KEY TTL fields 1 NAME; hlen KEY; hget KEY NAME; \
         hpersist KEY fields 1 NAME; hsetnx KEY NAME NUM; hgetall KEY",
    ),
    (
        "set",
        "sadd KEY NAME NUM; sadd KEY NAMES; srem KEY NAME; srem KEY NAMES; scard KEY; \
         smove KEY OTHER NAME; sunionstore OTHER KEY; smembers KEY",
    ),
    (
        "zset",
        "zadd KEY NUM NAME; zadd KEY PAIRS; zincrby KEY NUM NAME; zrem KEY NAME; zrem KEY NAMES; \
         zpopmin KEY NUM; zremrangebyrank KEY 1 -2; zrange KEY 0 3 withscores",
    ),
    (
        "list",
        "lpush KEY VALUE; rpush KEY NAME NUM; rpush KEY NAMES; lpop KEY; rpop KEY NUM; \
         ltrim KEY 0 NUM; lmove KEY KEY left right; lmove KEY OTHER right left; lset KEY 0 VALUE; \
         linsert KEY before NAME NUM; lrem KEY 0 NAME; lrange KEY 0 3",
    ),
    (
        "stream",
        "xadd KEY * NAME VALUE; xadd KEY maxlen NUM * NAME NUM; xtrim KEY maxlen 1; xlen KEY; \
         xgroup create KEY g 0 mkstream; xreadgroup group g c count 2 streams KEY >; \
         xrange KEY - + count 3",
    ),
    (
        "any",
        "del OTHER; del OTHER KEY; pexpire OTHER TTL; pexpire OTHER 1; persist OTHER; pttl OTHER; \
         rename OTHER KEY; copy KEY OTHER replace; type OTHER; dbsize; scan 0 count 1000",
    ),
];

/// Commands whose replies have no defined order.
const UNORDERED: [&str; 3] = ["hgetall", "smembers", "scan"];

/// Number of members that make a collection large.
const MANY: usize = 600;

/// Calls the commands in its arguments, each after its number of arguments, and catches their
/// errors.
const SCRIPT: &str = "local replies, at = {}, 1
    while at <= #ARGV do
        replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, at + ARGV[at]))
        at = at + ARGV[at] + 1
    end
    if KEYS[1] == 'fails' then error('at the end') end
    return replies";

#[derive(Clone, Debug)]
enum Step {
    Alone(String),
    Exec(Vec<String>),
    Script { lines: Vec<String>, fails: bool },
    Wait(u64),
    Check,
}

fn fill(template: &str, [key, other]: [&str; 2], number: usize, is_long: bool) -> String {
    let many = |of: fn(usize) -> String| (1..MANY).map(of).collect::<Vec<_>>().join(" ");
    let word = |word: &str| match word {
        "KEY" => key.to_owned(),
        "OTHER" => other.to_owned(),
        "NUM" => number.to_string(),
        "TTL" => (10 + 10 * number).to_string(),
        "NAME" => format!("member{number}"),
        "VALUE" => "v".repeat(if is_long { 3_000 } else { 1 + number }),
        "NAMES" => many(|at| format!("member{at}")),
        // The names are the second words in a sorted set, and the first ones in a hash.
        "PAIRS" if template.contains("zadd") => many(|at| format!("{at} member{at}")),
        "PAIRS" => many(|at| format!("member{at} {at}")),
        word => word.to_owned(),
    };
    template.split_whitespace().map(word).collect::<Vec<_>>().join(" ")
}

fn line() -> impl Strategy<Value = String> {
    let of_type =
        |(key, all): (&'static str, &'static str)| all.split(';').map(move |it| (key, it));
    let templates: Vec<_> = COMMANDS.into_iter().flat_map(of_type).collect();
    let key = || select(COMMANDS.map(|(key, _)| key).to_vec());
    let other_key = prop::option::weighted(0.15, key());
    (select(templates), other_key, key(), 0..4_usize, prop::bool::weighted(0.2)).prop_map(
        |((key, template), other_key, other, number, is_long)| {
            fill(template, [other_key.unwrap_or(key), other], number, is_long)
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => line().prop_map(Step::Alone),
        3 => vec(line(), 2..6).prop_map(Step::Exec),
        3 => (vec(line(), 2..6), prop::bool::weighted(0.3))
            .prop_map(|(lines, fails)| Step::Script { lines, fails }),
        2 => (1..30_u64).prop_map(Step::Wait),
        1 => Just(Step::Check),
    ]
}

/// Returns the words of a reply to `lines`. They are sorted if their order is not defined.
fn words(reply: &str, lines: &[String]) -> Vec<String> {
    let mut words: Vec<_> = reply.split(' ').map(str::to_owned).collect();
    if lines.iter().any(|line| UNORDERED.iter().any(|name| line.starts_with(name))) {
        words.sort();
    }
    words
}

fn take(database: &mut Database, step: &Step) -> Vec<String> {
    match step {
        Step::Alone(line) => words(&database.run(line), std::slice::from_ref(line)),
        Step::Exec(lines) => {
            let borrowed: Vec<_> = lines.iter().map(String::as_str).collect();
            words(&database.exec(&borrowed).concat(), lines)
        }
        Step::Script { lines, fails } => {
            let counted = |line: &String| format!("{} {line}", command(line).args().len());
            let arguments = lines.iter().map(counted).collect::<Vec<_>>().join(" ");
            let key = if *fails { "fails" } else { "succeeds" };
            let call = format!("eval {} 1 {key} {arguments}", quote(SCRIPT.as_bytes()));
            words(&database.run(&call), lines)
        }
        Step::Wait(millis) => {
            database.now = Millis(database.now.0 + millis);
            Vec::new()
        }
        Step::Check => {
            database.check_derived_state();
            database.content().into_iter().flat_map(|(key, [dump, at])| [key, dump, at]).collect()
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_time: 30_000, ..Default::default() })]

    #[test]
    fn direct_transactions_equal_staged_ones(steps in vec(step(), 150)) {
        let mut direct = Database::new();
        let mut staged = Database::new();
        staged.always_stages = true;
        let end = [Step::Check, Step::Alone("flushdb".to_owned()), Step::Check];
        for (number, step) in steps.iter().chain(&end).enumerate() {
            prop_assert_eq!(take(&mut direct, step), take(&mut staged, step), "step {}", number);
            prop_assert_eq!(direct.run("dbsize"), staged.run("dbsize"), "step {}", number);
        }
        // The store counts an expired key until it notices the expiry, and a direct transaction
        // may notice that earlier. So the counts are compared once both tables have.
        for database in [&mut direct, &mut staged] {
            database.notice_expiries();
            prop_assert_eq!(database.stored_keys(), 0);
        }
        prop_assert_eq!(staged.direct_writes, 0);
        // Most transactions must really have been direct. Skip this check if a shrunk case has too
        // few writes.
        let Database { writes, direct_writes, .. } = direct;
        prop_assert!(writes < 20 || 2 * direct_writes > writes, "{} of {}", direct_writes, writes);
    }
}
