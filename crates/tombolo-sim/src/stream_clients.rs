//! Generates random commands on streams.

use crate::model::{Command, Id, Stream, Streams};
use crate::rng::Rng;

/// The names of the consumer groups, the more frequent one first.
const GROUPS: [&str; 4] = ["g", "g", "g", "h"];

/// The source of a schedule's commands on streams.
#[derive(Debug, Default)]
pub(crate) struct StreamClients {
    /// The weight of each kind of command, in the order of [`KINDS`].
    weights: Vec<usize>,
    values: u64,
}

#[derive(Clone, Copy)]
enum Kind {
    Add,
    AddWithId,
    Read,
    Acknowledge,
    Claim,
    Remove,
    Trim,
    Regroup,
    SetLast,
    Delete,
    Expire,
    Copy,
}

/// Each kind of command, with its weight, and the percentage of the schedules that have it. Most
/// kinds exempt some entries from the checks, so a schedule with all kinds would check little.
const KINDS: [(Kind, usize, usize); 12] = [
    (Kind::Add, 35, 100),
    (Kind::AddWithId, 10, 30),
    (Kind::Read, 25, 100),
    (Kind::Acknowledge, 8, 80),
    (Kind::Claim, 8, 60),
    (Kind::Remove, 5, 40),
    (Kind::Trim, 12, 40),
    (Kind::Regroup, 6, 40),
    (Kind::SetLast, 8, 30),
    (Kind::Delete, 2, 25),
    (Kind::Expire, 4, 25),
    (Kind::Copy, 4, 25),
];

impl StreamClients {
    /// Draws the kinds of commands of a schedule.
    pub(crate) fn new(rng: &mut Rng) -> StreamClients {
        let weights = KINDS.map(|(_, weight, percent)| weight * usize::from(rng.chance(percent)));
        StreamClients { weights: weights.into(), values: 0 }
    }

    /// Draws a command of a client that has `seen` the streams `k0` and `k1` at `now`.
    pub(crate) fn command(&mut self, rng: &mut Rng, now: u64, seen: &Streams) -> Command {
        // The second key is rare, so that the first has a long history.
        let at = usize::from(rng.chance(15));
        let key = format!("k{at}");
        let stream = seen.keys.get(&key).cloned().unwrap_or_default();
        let group = GROUPS[rng.below(GROUPS.len())];
        let kinds =
            KINDS.iter().zip(&self.weights).flat_map(|(kind, weight)| vec![kind.0; *weight]);
        let kind = rng.pick(&kinds.collect::<Vec<_>>()).expect("some kinds are in every schedule");
        let id = some_id(rng, &stream, now);
        self.values += 1;
        let entry = format!("v {}", self.values);
        let line = match kind {
            Kind::Add => format!("XADD {key} * {entry}"),
            Kind::AddWithId if rng.chance(50) => {
                format!("XADD {key} {}-* {entry}", stream.last.0 + 1)
            }
            Kind::AddWithId => {
                format!("XADD {key} {}-1 {entry}", stream.last.0 + rng.below(3) as u64)
            }
            Kind::Remove => format!("XDEL {key} {id}"),
            Kind::Trim => match rng.below(4) {
                0 => format!("XADD {key} MAXLEN {} * {entry}", rng.below(4)),
                1 => format!("XTRIM {key} MINID {id}"),
                _ => format!("XTRIM {key} MAXLEN {}", [0, 0, 1, 5][rng.below(4)]),
            },
            Kind::SetLast => match rng.below(10) {
                0 => format!("XSETID {key} {id} ENTRIESADDED {}", rng.below(50)),
                1..5 => format!("XSETID {key} {id}"),
                _ => format!("XSETID {key} {}", stream.after(Id::MIN).last().unwrap_or(Id(1, 0))),
            },
            Kind::Delete => format!("DEL {key}"),
            Kind::Expire if rng.chance(30) => format!("PERSIST {key}"),
            Kind::Expire => {
                format!("PEXPIREAT {key} {}", now + [5, 40, 120, 100_000][rng.below(4)])
            }
            Kind::Copy if rng.chance(50) => format!("COPY {key} k{} REPLACE", 1 - at),
            Kind::Copy => format!("RENAME {key} k{}", 1 - at),
            _ if !stream.groups.contains_key(group) && rng.chance(90) => {
                format!("XGROUP CREATE {key} {group} {} MKSTREAM", some_place(rng, id))
            }
            _ => on_group(rng, kind, &key, &stream, group, id),
        };
        line.split(' ').map(str::to_string).collect()
    }
}

fn on_group(rng: &mut Rng, kind: Kind, key: &str, stream: &Stream, group: &str, id: Id) -> String {
    let consumer = ["a", "b"][rng.below(2)];
    let pending = stream.groups.get(group).into_iter().flat_map(|group| group.pending.keys());
    let pending: Vec<Id> = pending.copied().collect();
    let mut some_pending = || rng.pick(&pending).unwrap_or(id);
    let ids = [some_pending(), some_pending()];
    let read =
        format!("XREADGROUP GROUP {group} {consumer} COUNT {}", [1, 2, 3, 100][rng.below(4)]);
    match (kind, rng.below(10)) {
        (Kind::Acknowledge, _) => format!("XACK {key} {group} {} {}", ids[0], ids[1]),
        (Kind::Claim, 0..5) => format!("XAUTOCLAIM {key} {group} {consumer} 0 0 COUNT 1000"),
        (Kind::Claim, 5..8) => format!("XCLAIM {key} {group} {consumer} 0 {}", ids[0]),
        (Kind::Claim, _) => format!("{read} STREAMS {key} 0"),
        (Kind::Regroup, 0..5) => format!("XGROUP SETID {key} {group} {}", some_place(rng, id)),
        (Kind::Regroup, 5..9) => format!("XGROUP DESTROY {key} {group}"),
        (Kind::Regroup, _) => format!("XGROUP DELCONSUMER {key} {group} {consumer}"),
        (_, 0..2) => format!("{read} NOACK STREAMS {key} >"),
        _ => format!("{read} STREAMS {key} >"),
    }
}

/// Draws an id: mostly that of an entry, and else one ahead of the stream.
fn some_id(rng: &mut Rng, stream: &Stream, now: u64) -> Id {
    let ahead = Id(stream.last.0.max(now) + rng.below(30) as u64, 1);
    let ids: Vec<Id> = stream.after(Id::MIN).collect();
    rng.pick(&ids).filter(|_| rng.chance(70)).unwrap_or(ahead)
}

/// Draws the position at which a group starts.
fn some_place(rng: &mut Rng, id: Id) -> String {
    match rng.below(10) {
        0..5 => "0".to_string(),
        5..8 => "$".to_string(),
        _ => id.to_string(),
    }
}
