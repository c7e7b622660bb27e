//! Compares three nodes with a real Redis 8, for random pipelines and transactions.
//!
//! The commands come from the templates in `generated.txt`. Both systems must give the same replies
//! and the same keyspace notifications, and the nodes must invalidate at least the keys that Redis
//! invalidates.
//!
//! If `./test` can install Redis 8, it names the binary in `TOMBOLO_TEST_REDIS_8`. Otherwise the
//! tests are skipped.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use tombolo_server::resp::RespSettings;

use crate::support::redis::{Redis, reply};
use crate::support::{Client, Server, encode, strict_trio, trio, until};

const COMMANDS: &str = include_str!("generated.txt");

/// Commands that one connection sends at once.
#[derive(Clone, Debug)]
struct Batch {
    node: usize,
    lines: Vec<String>,
}

/// Replaces the choices in `words`, each by the next number.
fn expand(
    words: &str,
    named: &BTreeMap<&str, &str>,
    numbers: &mut dyn Iterator<Item = usize>,
) -> Vec<String> {
    let mut expanded = Vec::new();
    for word in words.split(' ') {
        let choices: Vec<_> = word.split('|').collect();
        let chosen = choices[numbers.next().unwrap_or(0) % choices.len()];
        for word in chosen.split(',').filter(|word| *word != "_") {
            match named.get(word) {
                Some(choice) => expanded.extend(expand(choice, named, numbers)),
                None => expanded.push(word.to_owned()),
            }
        }
    }
    expanded
}

fn batch() -> impl Strategy<Value = Batch> {
    let lines = || COMMANDS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let named: BTreeMap<_, _> = lines().filter_map(|line| line.split_once(" = ")).collect();
    let commands: Vec<_> = lines().filter(|line| !line.contains(" = ")).collect();
    let line = (0..commands.len(), vec(0..60_usize, 24)).prop_map(move |(command, numbers)| {
        expand(commands[command], &named, &mut numbers.into_iter()).join(" ")
    });
    (0..3_usize, 0..3, vec(line, 1..8)).prop_map(|(node, form, mut lines)| {
        if form == 1 {
            lines.insert(0, "multi".to_owned());
            lines.push("exec".to_owned());
        }
        if form == 2 {
            let call = |line: &String| format!("redis.pcall('{}')", line.replace(' ', "','"));
            lines =
                vec![format!("eval {} 0", lines.iter().map(call).collect::<Vec<_>>().join(";"))];
        }
        Batch { node, lines }
    })
}

/// The connections to one of the two systems.
struct Side {
    writers: [Client; 3],
    subscriber: Client,
    cache: Client,
    _tracking: Client,
    batches: usize,
}

/// The replies to a batch, its events, and the keys that were invalidated.
type Observed = (Vec<Vec<String>>, Vec<String>, BTreeSet<String>);

fn next(client: &mut Client) -> Vec<String> {
    let mut parts = Vec::new();
    reply(client, &mut parts);
    parts
}

impl Side {
    fn new(connect: impl Fn(usize) -> Client) -> Side {
        let mut writers = [0, 1, 2].map(&connect);
        writers[0].ask("flushall", "+OK|");
        writers[0].ask("config set notify-keyspace-events EAnoc", "+OK|");
        // `CONFIG GET` makes each node reload the setting at once.
        writers.iter_mut().for_each(|it| _ = it.call("config get notify-keyspace-events"));
        let [mut subscriber, mut cache, mut tracking] = [1, 2, 2].map(&connect);
        subscriber.call("psubscribe __keyevent@0__:*");
        let id = cache.call("client id");
        cache.call("subscribe __redis__:invalidate");
        tracking.ask(&format!("client tracking on bcast redirect {id}"), "+OK|");
        Side { writers, subscriber, cache, _tracking: tracking, batches: 0 }
    }

    fn run(&mut self, Batch { node, lines }: &Batch) -> Observed {
        let writer = &mut self.writers[*node];
        let encoded =
            |line: &String| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        writer.send(lines.iter().flat_map(encoded).collect::<Vec<_>>());
        let replies = lines.iter().map(|_| next(writer)).collect();
        // Write a marker key, whose notification tells the listeners that the batch is over.
        self.batches += 1;
        let end = format!("end-{}", self.batches);
        writer.call(&format!("mset {end} 1"));
        let events = std::iter::repeat_with(|| next(&mut self.subscriber)[3..].join(" "));
        let events = events.take_while(|event| !event.ends_with(&format!("set {end}"))).collect();
        let mut stale = BTreeSet::new();
        while !stale.contains(&end) {
            stale.extend(next(&mut self.cache).into_iter().skip(4));
        }
        (replies, events, stale)
    }
}

fn compare(servers: &[Server; 3], cases: u32) {
    let Some(redis) = Redis::start_8() else { return };
    for server in servers {
        until("the table is loaded", || server.connect().call("dbsize").is_number());
    }
    let config = Config {
        cases,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        max_shrink_time: 30_000,
        ..Config::default()
    };
    let difference = TestRunner::new(config).run(&vec(batch(), 1..40), |batches| {
        let mut model = Side::new(|_| redis.connect());
        let mut nodes = Side::new(|node| servers[node].connect());
        for batch in &batches {
            let expected = model.run(batch);
            let found = nodes.run(batch);
            prop_assert_eq!(found.0, expected.0, "the replies to {:?}", batch);
            prop_assert_eq!(found.1, expected.1, "the events of {:?}", batch);
            // The nodes may invalidate more keys, because they also replicate a write that changes
            // nothing.
            prop_assert!(found.2.is_superset(&expected.2), "{:?} invalidates {:?}", batch, found.2);
        }
        Ok(())
    });
    difference.unwrap_or_else(|difference| panic!("{difference}"));
}

#[test]
fn an_ordered_database_replies_notifies_and_invalidates_as_redis_does() {
    compare(&trio(), 40);
}

#[test]
fn a_strict_database_replies_notifies_and_invalidates_as_redis_does() {
    let dir = tempfile::tempdir().unwrap();
    compare(&strict_trio(dir.path(), RespSettings::default()), 6);
}
