//! Generates random commands on streams.
//!
//! A client looks at the streams `k0` and `k1`, and draws a command that fits their content. For
//! example, most ids that it names are those of existing entries. Each schedule enables only some
//! kinds of command; [`KINDS`] explains why.

use crate::reference::{Command, Stream, StreamId, Streams};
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
enum CommandKind {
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
const KINDS: [(CommandKind, usize, usize); 12] = [
    (CommandKind::Add, 35, 100),
    (CommandKind::AddWithId, 10, 30),
    (CommandKind::Read, 25, 100),
    (CommandKind::Acknowledge, 8, 80),
    (CommandKind::Claim, 8, 60),
    (CommandKind::Remove, 5, 40),
    (CommandKind::Trim, 12, 40),
    (CommandKind::Regroup, 6, 40),
    (CommandKind::SetLast, 8, 30),
    (CommandKind::Delete, 2, 25),
    (CommandKind::Expire, 4, 25),
    (CommandKind::Copy, 4, 25),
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
        let id = random_id(rng, &stream, now);
        self.values += 1;
        let entry = format!("v {}", self.values);
        let line = match kind {
            CommandKind::Add => format!("XADD {key} * {entry}"),
            CommandKind::AddWithId if rng.chance(50) => {
                format!("XADD {key} {}-* {entry}", stream.last.0 + 1)
            }
            CommandKind::AddWithId => {
                format!("XADD {key} {}-1 {entry}", stream.last.0 + rng.below(3) as u64)
            }
            CommandKind::Remove => format!("XDEL {key} {id}"),
            CommandKind::Trim => match rng.below(4) {
                0 => format!("XADD {key} MAXLEN {} * {entry}", rng.below(4)),
                1 => format!("XTRIM {key} MINID {id}"),
                _ => format!("XTRIM {key} MAXLEN {}", [0, 0, 1, 5][rng.below(4)]),
            },
            CommandKind::SetLast => match rng.below(10) {
                0 => format!("XSETID {key} {id} ENTRIESADDED {}", rng.below(50)),
                1..5 => format!("XSETID {key} {id}"),
                _ => format!(
                    "XSETID {key} {}",
                    stream.after(StreamId::MIN).last().unwrap_or(StreamId(1, 0))
                ),
            },
            CommandKind::Delete => format!("DEL {key}"),
            CommandKind::Expire if rng.chance(30) => format!("PERSIST {key}"),
            CommandKind::Expire => {
                format!("PEXPIREAT {key} {}", now + [5, 40, 120, 100_000][rng.below(4)])
            }
            CommandKind::Copy if rng.chance(50) => format!("COPY {key} k{} REPLACE", 1 - at),
            CommandKind::Copy => format!("RENAME {key} k{}", 1 - at),
            _ if !stream.groups.contains_key(group) && rng.chance(90) => {
                format!("XGROUP CREATE {key} {group} {} MKSTREAM", random_position(rng, id))
            }
            _ => on_group(rng, kind, &key, &stream, group, id),
        };
        line.split(' ').map(str::to_string).collect()
    }
}

fn on_group(
    rng: &mut Rng,
    kind: CommandKind,
    key: &str,
    stream: &Stream,
    group: &str,
    id: StreamId,
) -> String {
    let consumer = ["a", "b"][rng.below(2)];
    let pending = stream.groups.get(group).into_iter().flat_map(|group| group.pending.keys());
    let pending: Vec<StreamId> = pending.copied().collect();
    let mut random_pending = || rng.pick(&pending).unwrap_or(id);
    let ids = [random_pending(), random_pending()];
    let read =
        format!("XREADGROUP GROUP {group} {consumer} COUNT {}", [1, 2, 3, 100][rng.below(4)]);
    match (kind, rng.below(10)) {
        (CommandKind::Acknowledge, _) => format!("XACK {key} {group} {} {}", ids[0], ids[1]),
        (CommandKind::Claim, 0..5) => format!("XAUTOCLAIM {key} {group} {consumer} 0 0 COUNT 1000"),
        (CommandKind::Claim, 5..8) => format!("XCLAIM {key} {group} {consumer} 0 {}", ids[0]),
        (CommandKind::Claim, _) => format!("{read} STREAMS {key} 0"),
        (CommandKind::Regroup, 0..5) => {
            format!("XGROUP SETID {key} {group} {}", random_position(rng, id))
        }
        (CommandKind::Regroup, 5..9) => format!("XGROUP DESTROY {key} {group}"),
        (CommandKind::Regroup, _) => format!("XGROUP DELCONSUMER {key} {group} {consumer}"),
        (_, 0..2) => format!("{read} NOACK STREAMS {key} >"),
        _ => format!("{read} STREAMS {key} >"),
    }
}

/// Draws an id: mostly that of an entry, and else one ahead of the stream.
fn random_id(rng: &mut Rng, stream: &Stream, now: u64) -> StreamId {
    let ahead = StreamId(stream.last.0.max(now) + rng.below(30) as u64, 1);
    let ids: Vec<StreamId> = stream.after(StreamId::MIN).collect();
    rng.pick(&ids).filter(|_| rng.chance(70)).unwrap_or(ahead)
}

/// Draws the position at which a group starts.
fn random_position(rng: &mut Rng, id: StreamId) -> String {
    match rng.below(10) {
        0..5 => "0".to_string(),
        5..8 => "$".to_string(),
        _ => id.to_string(),
    }
}
