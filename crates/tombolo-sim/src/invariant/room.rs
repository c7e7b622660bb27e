//! Rule 19: a chunk of a sync takes no node more than a tenth beyond its memory limit.
//!
//! The first filling of an empty table is exempt. So is a step in which earlier pieces or ops may
//! end their wait: they had their memory already, which the simulator does not count.

use crate::violation::{Checked, Violation};
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Store, Tables};
use tombolo_data::{Collection, Subject};

/// Bytes by which the estimate of a chunk may be too low: its page may have to name further
/// processes. That matters only beside the tiny limits of a simulation.
const MISJUDGED: u64 = 32;

/// Bytes that a collection may gain by leaving its one page, which the estimate foresees only if
/// a single record causes it.
const TREES: u64 = 1_500;

/// The state of a process before a frame arrives.
pub(crate) struct Room {
    used: u64,
    received: u64,
    large: BTreeSet<Vec<u8>>,
}

/// Returns `None` if the frame is not to be judged.
pub(crate) fn before(world: &World, process: usize) -> Option<Room> {
    let me = &world.procs[process];
    let used = me.node.tables().memory().filter(|_| world.config.one_step_bytes == 0)?.used;
    let is_judged = |id| me.look(id, |t| !t.seen().is_empty() && t.waiting_ops().next().is_none());
    let all = me.node.tables().ids().into_iter().all(|id| is_judged(id) == Some(true));
    all.then(|| Room { used, received: received(world, process), large: large(world, process) })
}

pub(crate) fn after(world: &World, process: usize, before: Option<Room>) -> Checked {
    let Some((before, now)) = before.zip(world.procs[process].node.tables().memory()) else {
        return Ok(());
    };
    let allowed = (now.limit + now.limit / 10).max(before.used + now.limit / 128) + MISJUDGED;
    if now.used <= allowed || received(world, process) <= before.received {
        return Ok(());
    }
    let grown = large(world, process).difference(&before.large).count() as u64;
    if now.used <= allowed + TREES * grown {
        return Ok(());
    }
    let text = format!("a chunk has raised {} bytes to {now:?}", before.used);
    Err(Violation {
        invariant: "a sync keeps to the memory",
        slots: vec![world.procs[process].slot],
        text,
    })
}

/// Returns the keys of a process whose collections are trees of pages.
fn large(world: &World, process: usize) -> BTreeSet<Vec<u8>> {
    let me = &world.procs[process];
    let mut keys = BTreeSet::new();
    for id in me.node.tables().ids() {
        let Some(reader) = me.node.tables().reader(id) else { continue };
        if !reader.collections().is_empty() {
            reader.collections().scan(0, usize::MAX, |found| {
                keys.extend(found.tally().map(|_| found.key().to_vec()));
            });
        }
        // A scan leaves out a collection of which only a marker is left.
        me.look(id, |t| {
            keys.extend(t.store().clear_markers().iter().map(|it| Subject::of(it).key.to_vec()));
        });
    }
    keys
}

/// Returns the number of entries that the open syncs of a process have brought.
fn received(world: &World, process: usize) -> u64 {
    let me = &world.procs[process];
    let of_table = |id| me.look(id, |t| t.progress().map(|(_, it)| it.received).sum::<u64>());
    me.node.tables().ids().into_iter().filter_map(of_table).sum()
}
