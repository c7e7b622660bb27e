//! Rule 19: a chunk of a sync takes no node more than a tenth beyond its memory limit.
//!
//! The first filling of an empty table is exempt. So is a step in which earlier pieces or ops may
//! end their wait: they had their memory already, which the simulator does not count.
//!
//! The eviction after a chunk may add bytes, which are not the chunk's: the sum of another writer
//! is replaced by a reset, which is larger.
//!
//! A chunk may also take the room of the clear markers that its sender has dropped, if their
//! members may still arrive. Those go only at the end of the sync.

use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{JoinState, Replacement, Store, Tables};

/// Bytes by which the estimate of a chunk may be too low: its page may have to name further
/// processes. That matters only beside the tiny limits of a simulation.
const ESTIMATE_SLACK: u64 = 32;

/// The state of a process before a frame arrives.
pub(crate) struct MemoryBefore {
    used: u64,
    received: u64,
    added_by_evictions: u64,
}

/// Returns `None` if the frame is not to be judged.
pub(crate) fn before(world: &World, process: usize) -> Option<MemoryBefore> {
    let me = &world.procs[process];
    // Ops can advance `seen` during the first filling of a node that began empty.
    if !me.has_restored && me.node.join_state() != JoinState::Joined {
        return None;
    }
    let used = me.node.tables().memory().filter(|_| world.config.one_step_bytes == 0)?.used;
    let is_judged = |id| me.look(id, |t| !t.seen().is_empty() && t.waiting_ops().next().is_none());
    let all = me.node.tables().ids().into_iter().all(|id| is_judged(id) == Some(true));
    let added_by_evictions = me.added_by_evictions;
    all.then(|| MemoryBefore { used, received: received(world, process), added_by_evictions })
}

pub(crate) fn after(
    world: &World,
    process: usize,
    sender: usize,
    before: Option<MemoryBefore>,
) -> Checked {
    let Some((before, now)) = before.zip(world.procs[process].node.tables().memory()) else {
        return Ok(());
    };
    let ceiling = now.limit + now.limit / 10 + dropped_markers(world, process, sender);
    let allowed = ceiling.max(before.used + now.limit / 128) + ESTIMATE_SLACK;
    let resets = world.procs[process].added_by_evictions - before.added_by_evictions;
    if now.used <= allowed + resets || received(world, process) <= before.received {
        return Ok(());
    }
    let text = format!("a chunk has raised {} bytes to {now:?}", before.used);
    Err(Violation {
        invariant: Invariant::SyncWithinMemoryLimit,
        slots: vec![world.procs[process].slot],
        text,
    })
}

/// Returns the room of the clear markers that await members on `process`, and that `sender` has
/// dropped, in the tables that it is sending.
fn dropped_markers(world: &World, process: usize, sender: usize) -> u64 {
    let sender = &world.procs[sender];
    let mut growth = 0_i64;
    for id in world.procs[process].node.tables().ids() {
        let is_dropped = |dot| {
            sender.look(id, |t| t.seen().covers(dot) && !t.origins().is_live(dot)) == Some(true)
        };
        world.procs[process].look(id, |t| {
            if !t.progress().any(|(peer, _)| peer == sender.incarnation) {
                return;
            }
            let mut removals = Vec::new();
            for key in t.store().clear_markers() {
                let mut gone = Vec::new();
                t.store().entries(key, &mut |entry| gone.push(entry.dot));
                let awaits_members = !t.origins().covers_all(&t.store().reach_of(key));
                if awaits_members && gone.iter().copied().all(is_dropped) {
                    removals.push(Replacement { key, gone, new: Vec::new() });
                }
            }
            growth += t.store().growth(&removals, &mut |_, _| ());
        });
    }
    growth.min(0).unsigned_abs()
}

/// Returns the number of entries that the open syncs of a process have brought.
fn received(world: &World, process: usize) -> u64 {
    let me = &world.procs[process];
    let of_table = |id| me.look(id, |t| t.progress().map(|(_, it)| it.received).sum::<u64>());
    me.node.tables().ids().into_iter().filter_map(of_table).sum()
}
