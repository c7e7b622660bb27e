//! Signs that clients keep locks or queues in a table that is not strict.
//!
//! A node that has seen one subscribes to a private topic that names the use and the table. Linked
//! nodes know each other's subscriptions, so each of them can name the risk.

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

/// Beginning of the topics. The name of the use, a space and the name of the table follow.
const TOPICS: &str = "\0tombolo:uses ";

/// Seconds for which a use is named after its latest sign.
const KEPT: u64 = 3_600;

/// Number of uses that a node keeps.
const MOST: usize = 64;

/// Bytes of a key that are searched for the name of a lock, and most bytes of a lock's token.
const SHORT: usize = 128;

/// A use of a table that needs it to be strict.
#[derive(Clone, Copy)]
pub(crate) enum Use {
    Locks,
    Queues,
}

impl Use {
    fn name(self) -> &'static str {
        match self {
            Use::Locks => "locks",
            Use::Queues => "queues",
        }
    }

    fn loss(self) -> &'static str {
        match self {
            Use::Locks => {
                "In a network partition, or after a crash, two clients can hold the same lock."
            }
            Use::Queues => {
                "In a network partition, two workers can get the same job. A crash of all nodes \
                 loses the latest jobs."
            }
        }
    }
}

/// The way in which a command can show a use.
#[derive(Clone, Copy)]
enum Sign {
    Pop,
    Set,
    SetNx,
    Script,
}

impl Sign {
    fn of(command: &str) -> Option<Sign> {
        match command {
            "lpop" | "rpop" | "lmpop" | "lmove" | "rpoplpush" | "xreadgroup" => Some(Sign::Pop),
            "blpop" | "brpop" | "blmpop" | "blmove" | "brpoplpush" => Some(Sign::Pop),
            "bzpopmin" | "bzpopmax" | "bzmpop" => Some(Sign::Pop),
            "set" => Some(Sign::Set),
            "setnx" => Some(Sign::SetNx),
            "eval" | "evalsha" | "fcall" => Some(Sign::Script),
            _ => None,
        }
    }
}

/// Returns true if a key has a word such as `lock`, `redlock` or `mutex`.
fn is_named_lock(key: &[u8]) -> bool {
    let key = &key[..key.len().min(SHORT)];
    // Splitting the key into words takes several times as long as this search.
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

/// Returns true if a `SET` with options takes a lock. Caches and rate limiters use `NX` too, but
/// with seconds, or with a number or an encoded object as the value.
fn sets_lock(args: Args<'_>) -> bool {
    let is_token = |value: &[u8]| {
        value.len() <= SHORT
            && value.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_:.@+/=".contains(byte))
            && value.iter().any(u8::is_ascii_alphabetic)
    };
    args.has_option(3, "nx")
        && (args.has_option(3, "px") && is_token(args.at(2)) || is_named_lock(args.at(1)))
}

/// The uses that the clients of this node have shown.
pub(crate) struct Uses {
    /// The sign of each command, by its number.
    signs: Vec<Option<Sign>>,
    /// Seconds since the start, from 1 on. A connection reports a use once in each.
    second: AtomicU64,
    /// The topic of each use, with its latest second and its subscription.
    seen: Mutex<BTreeMap<String, (u64, Subscriber)>>,
}

impl Uses {
    pub(crate) fn new(commands: &CommandTable) -> Uses {
        let signs = commands.all().iter().map(|spec| Sign::of(spec.name)).collect();
        Uses { signs, second: AtomicU64::new(1), seen: Mutex::default() }
    }

    /// Returns the use that a client's command shows. The number of its words must be right.
    #[inline]
    pub(crate) fn shown_by(&self, spec: &Spec, args: Args<'_>) -> Option<Use> {
        let is_lock = match self.signs[usize::from(spec.number)]? {
            Sign::Pop => return Some(Use::Queues),
            Sign::Set => args.len() > 3 && sets_lock(args),
            Sign::SetNx => is_named_lock(args.at(1)),
            Sign::Script => args.at(2) != b"0" && args.get(3).is_some_and(is_named_lock),
        };
        is_lock.then_some(Use::Locks)
    }

    /// Returns the use that a script shows by calling a command. Its arguments are not known.
    pub(crate) fn shown_in_script(&self, spec: &Spec) -> Option<Use> {
        matches!(self.signs[usize::from(spec.number)], Some(Sign::Pop)).then_some(Use::Queues)
    }

    pub(crate) fn second(&self) -> u64 {
        self.second.load(Relaxed)
    }

    /// Tells all nodes of a use.
    #[cold]
    pub(crate) fn report(&self, node: &Node, table: &str, shown: Use) {
        let topic = format!("{TOPICS}{} {table}", shown.name());
        let mut seen = lock(&self.seen);
        if seen.len() >= MOST && !seen.contains_key(&topic) {
            return;
        }
        let (latest, subscriber) =
            seen.entry(topic.clone()).or_insert_with(|| (0, node.subscriber(0)));
        *latest = self.second();
        // A node without room for the subscription tries again at the next report.
        let _ = subscriber.subscribe(topic);
    }

    /// Begins the next second, and forgets the uses that have ended.
    pub(crate) fn end_second(&self) {
        let now = self.second.fetch_add(1, Relaxed) + 1;
        let mut seen = lock(&self.seen);
        seen.retain(|_, (latest, subscriber)| *latest + KEPT > now && !subscriber.is_cut_off());
    }
}

/// Returns the risks of the uses that this node and the linked ones have seen.
pub(crate) fn risks(node: &Node) -> Vec<Risk> {
    let risk = |topic: &[u8]| {
        let (name, table) = str::from_utf8(topic).ok()?.strip_prefix(TOPICS)?.split_once(' ')?;
        let shown = [Use::Locks, Use::Queues].into_iter().find(|it| it.name() == name)?;
        // The table may have been dropped since, or replaced with a strict one.
        node.raw_table(table).filter(|table| !table.is_strict())?;
        Some(Risk {
            name: format!("{name}_not_strict"),
            danger: format!(
                "Within the last hour, clients seem to have used {name} in the table {table}, \
                 which is not strict. {}",
                shown.loss()
            ),
            remedy: format!(
                "Move the {name} to a strict table: run `TOMBOLO CREATE {name} CONSISTENCY strict \
                 INDEX N` with a free database number N, and let the clients select database N. \
                 This risk is listed until an hour after the last such use."
            ),
        })
    };
    node.topics_beginning(TOPICS).keys().filter_map(|topic| risk(topic)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::commands::{TABLE, row::with_args};

    #[test]
    fn locks_and_queues_are_told_from_caches_and_rate_limiters() {
        let uses = Uses::new(&TABLE);
        let shown = |line: &str| {
            with_args(line, |args| uses.shown_by(TABLE.resolve(args).unwrap().unwrap(), args))
        };
        for line in [
            "SET report 8f14e45f-ceea NX PX 30000",
            "set lock:report 1 ex 30 nx",
            "setnx cron.Mutex 1",
            "evalsha 1234 1 myLock 30000",
            "fcall take 2 locks:7 token:7",
        ] {
            assert_eq!(shown(line).map(Use::name), Some("locks"), "{line}");
        }
        for line in ["brpop jobs 0", "lpop jobs", "xreadgroup group g c streams s >"] {
            assert_eq!(shown(line).map(Use::name), Some("queues"), "{line}");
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
            assert!(shown(line).is_none(), "{line}");
        }
    }

    #[tokio::test]
    async fn a_use_is_named_for_an_hour_after_its_latest_sign() {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let node = Node::builder().name("n1").listen(any_port).start().await.unwrap();
        crate::resp::own_tables::own_table(&node, "jobs").await.unwrap();
        let uses = Uses::new(&TABLE);
        for _ in 0..2 {
            uses.report(&node, "jobs", Use::Queues);
            (1..KEPT).for_each(|_| uses.end_second());
            assert_eq!(risks(&node).len(), 1);
        }
        uses.end_second();
        assert!(risks(&node).is_empty());
    }
}
