//! Detects *risky uses*: clients that keep locks or job queues in a table that is not strict.
//!
//! Such a table works until a partition, when two clients can get the same lock. So the server
//! looks for typical commands, such as `SET lock:report TOKEN NX PX 30000` or `BRPOP jobs 0`, and
//! `tombolo check` then lists a risk for an hour. The detection is a heuristic, and never changes a
//! command.
//!
//! To tell the other nodes, a node subscribes to a private topic that names the use and the table.
//! Linked nodes know each other's subscriptions, so each of them can list the risk.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tombolo_node::status::Risk;
use tombolo_node::{Node, Subscriber};
use tombolo_redis::CommandTable;
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::Spec;

use crate::lock::lock;
use crate::timeouts::RISKY_USE_RETENTION_SECONDS;

/// The prefix of the topics. The name of the use, a space and the name of the table follow.
const USE_TOPICS: &str = "\0tombolo:uses ";

/// Maximum number of risky uses that a node remembers. Each kind of use counts once per table.
const MAX_USES: usize = 64;

/// Number of leading bytes of a key that are searched for a word such as `lock`. Also the maximum
/// length of a `SET` value that is taken for a lock's token.
const MAX_INSPECTED_BYTES: usize = 128;

/// A use of a table that is safe only if the table is strict.
#[derive(Clone, Copy)]
pub(crate) enum RiskyUse {
    Locks,
    Queues,
}

impl RiskyUse {
    fn name(self) -> &'static str {
        match self {
            RiskyUse::Locks => "locks",
            RiskyUse::Queues => "queues",
        }
    }

    fn loss(self) -> &'static str {
        match self {
            RiskyUse::Locks => {
                "In a network partition, or after a crash, two clients can hold the same lock."
            }
            RiskyUse::Queues => {
                "In a network partition, two workers can get the same job. A crash of all nodes \
                 loses the latest jobs."
            }
        }
    }
}

/// The kinds of commands that can indicate a risky use.
#[derive(Clone, Copy)]
enum UseSignal {
    Pop,
    Set,
    SetNx,
    Script,
}

impl UseSignal {
    fn of(command: &str) -> Option<UseSignal> {
        match command {
            "lpop" | "rpop" | "lmpop" | "lmove" | "rpoplpush" | "xreadgroup" => {
                Some(UseSignal::Pop)
            }
            "blpop" | "brpop" | "blmpop" | "blmove" | "brpoplpush" => Some(UseSignal::Pop),
            "bzpopmin" | "bzpopmax" | "bzmpop" => Some(UseSignal::Pop),
            "set" => Some(UseSignal::Set),
            "setnx" => Some(UseSignal::SetNx),
            "eval" | "evalsha" | "fcall" => Some(UseSignal::Script),
            _ => None,
        }
    }
}

/// Returns true if a key has a word such as `lock`, `redlock` or `mutex`.
fn is_named_lock(key: &[u8]) -> bool {
    let key = &key[..key.len().min(MAX_INSPECTED_BYTES)];
    // A quick filter, because splitting the key into words takes several times as long: `lock`
    // contains a `k`, and `mutex` an `x`.
    let may_end_word = |byte: &u8| matches!(byte | 0x20, b'k' | b'x');
    if !key.iter().skip("loc".len()).any(may_end_word) {
        return false;
    }
    let is_lock = |word: &[u8]| {
        let ends_with = |end: &str| {
            let start = word.len().checked_sub(end.len());
            start.is_some_and(|start| word[start..].eq_ignore_ascii_case(end.as_bytes()))
        };
        let others = ["block", "blocks", "clock", "clocks", "unlock", "unlocks"];
        (ends_with("lock") || ends_with("locks") || ends_with("mutex"))
            && !others.into_iter().any(ends_with)
    };
    let words = key.split(|byte| !byte.is_ascii_alphabetic());
    words.filter(|word| word.len() >= "lock".len()).any(is_lock)
}

/// Returns true if a `SET` with options takes a lock. A lock typically has `NX`, `PX` and a random
/// token as its value. Caches and rate limiters use `NX` too, but with `EX`, or with a number or an
/// encoded object as the value.
fn sets_lock(args: Args<'_>) -> bool {
    let is_token = |value: &[u8]| {
        value.len() <= MAX_INSPECTED_BYTES
            && value.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_:.@+/=".contains(byte))
            && value.iter().any(u8::is_ascii_alphabetic)
    };
    args.has_option(3, "nx")
        && (args.has_option(3, "px") && is_token(args.at(2)) || is_named_lock(args.at(1)))
}

/// The risky uses that this node has seen from its clients.
pub(crate) struct UsageDetector {
    /// For each command, indexed by `Spec::number`: the kind of risky use that the command can
    /// indicate, if any.
    signals: Vec<Option<UseSignal>>,
    /// Seconds since the start, counted from 1. A connection reports each use at most once a
    /// second.
    second: AtomicU64,
    /// The uses, each under the topic that describes it (see [`USE_TOPICS`]). The value has the
    /// second in which the use was last seen, and the subscription that makes it visible to peers.
    seen: Mutex<BTreeMap<String, (u64, Subscriber)>>,
}

impl UsageDetector {
    pub(crate) fn new(commands: &CommandTable) -> UsageDetector {
        let signals = commands.all().iter().map(|spec| UseSignal::of(spec.name)).collect();
        UsageDetector { signals, second: AtomicU64::new(1), seen: Mutex::default() }
    }

    /// Returns the risky use that a client's command suggests, such as `Queues` for `BRPOP`. The
    /// command's arity must have been checked.
    #[inline]
    pub(crate) fn detect(&self, spec: &Spec, args: Args<'_>) -> Option<RiskyUse> {
        let is_lock = match self.signals[usize::from(spec.number)]? {
            UseSignal::Pop => return Some(RiskyUse::Queues),
            UseSignal::Set => args.len() > 3 && sets_lock(args),
            UseSignal::SetNx => is_named_lock(args.at(1)),
            UseSignal::Script => args.at(2) != b"0" && args.get(3).is_some_and(is_named_lock),
        };
        is_lock.then_some(RiskyUse::Locks)
    }

    /// Does the same as [`UsageDetector::detect`] for a command that a script has called. Its
    /// arguments are not known here, so only the pops of job queues can be recognised.
    pub(crate) fn detect_in_script(&self, spec: &Spec) -> Option<RiskyUse> {
        matches!(self.signals[usize::from(spec.number)], Some(UseSignal::Pop))
            .then_some(RiskyUse::Queues)
    }

    pub(crate) fn second(&self) -> u64 {
        self.second.load(Relaxed)
    }

    /// Records a risky use of `table`, and makes it known to all linked nodes by subscribing to a
    /// topic that describes the use.
    #[cold]
    pub(crate) fn report(&self, node: &Node, table: &str, risky_use: RiskyUse) {
        let topic = format!("{USE_TOPICS}{} {table}", risky_use.name());
        let mut seen = lock(&self.seen);
        if seen.len() >= MAX_USES && !seen.contains_key(&topic) {
            return;
        }
        let (latest, subscriber) =
            seen.entry(topic.clone()).or_insert_with(|| (0, node.subscriber(0)));
        *latest = self.second();
        // If the node has no memory for the subscription, the next report tries again.
        let _ = subscriber.subscribe(topic);
    }

    /// Advances the second, and forgets the uses that were not seen for an hour.
    pub(crate) fn end_second(&self) {
        let now = self.second.fetch_add(1, Relaxed) + 1;
        let mut seen = lock(&self.seen);
        seen.retain(|_, (latest, subscriber)| {
            *latest + RISKY_USE_RETENTION_SECONDS > now && !subscriber.is_cut_off()
        });
    }
}

/// Returns a warning for `tombolo check` for each risky use that this node or a linked one has seen
/// within the last hour.
pub(crate) fn risks(node: &Node) -> Vec<Risk> {
    let risk = |topic: &[u8]| {
        let (name, table) =
            str::from_utf8(topic).ok()?.strip_prefix(USE_TOPICS)?.split_once(' ')?;
        let risky_use =
            [RiskyUse::Locks, RiskyUse::Queues].into_iter().find(|it| it.name() == name)?;
        // The table may have been dropped since, or replaced with a strict one.
        node.raw_table(table).filter(|table| !table.backend().is_linearizable())?;
        Some(Risk {
            name: format!("{name}_not_strict"),
            danger: format!(
                "Within the last hour, clients seem to have used {name} in the table {table}, \
                 which is not strict. {}",
                risky_use.loss()
            ),
            remedy: format!(
                "Move the {name} to a strict table: run `TOMBOLO CREATE {name} CONSISTENCY strict \
                 INDEX N` with a free database number N, and let the clients select database N. \
                 This risk is listed until an hour after the last such use."
            ),
        })
    };
    node.topics_beginning(USE_TOPICS).keys().filter_map(|topic| risk(topic)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::commands::TABLE;
    use crate::resp::commands::entry::with_args;

    #[test]
    fn locks_and_queues_are_distinguished_from_caches_and_rate_limiters() {
        let uses = UsageDetector::new(&TABLE);
        let risky_use = |line: &str| {
            with_args(line, |args| uses.detect(TABLE.resolve(args).unwrap().unwrap(), args))
        };
        for line in [
            "SET report 8f14e45f-ceea NX PX 30000",
            "set lock:report 1 ex 30 nx",
            "setnx cron.Mutex 1",
            "evalsha 1234 1 myLock 30000",
            "fcall take 2 locks:7 token:7",
        ] {
            assert_eq!(risky_use(line).map(RiskyUse::name), Some("locks"), "{line}");
        }
        for line in ["brpop jobs 0", "lpop jobs", "xreadgroup group g c streams s >"] {
            assert_eq!(risky_use(line).map(RiskyUse::name), Some("queues"), "{line}");
        }
        for line in [
            "set lock:1 open",
            "set page:1 text px 30000",
            "set page:1 text nx ex 300",
            "set user:1 [1,2,a] nx px 30000",
            "set rate:1 0 nx px 60000",
            "setnx block:7 text",
            "setnx unlocks:clock:locksmith 1",
            "evalsha 1234 1 rate:1 lock",
            "eval return 0 lock",
            "ltrim recent 0 9",
            "xread streams news 0",
        ] {
            assert!(risky_use(line).is_none(), "{line}");
        }
    }

    #[tokio::test]
    async fn a_use_is_listed_for_an_hour_after_it_was_last_seen() {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let node = Node::builder().name("n1").listen(any_port).start().await.unwrap();
        crate::resp::internal_tables::internal_table(&node, "jobs").await.unwrap();
        let uses = UsageDetector::new(&TABLE);
        for _ in 0..2 {
            uses.report(&node, "jobs", RiskyUse::Queues);
            (1..RISKY_USE_RETENTION_SECONDS).for_each(|_| uses.end_second());
            assert_eq!(risks(&node).len(), 1);
        }
        uses.end_second();
        assert!(risks(&node).is_empty());
    }
}
