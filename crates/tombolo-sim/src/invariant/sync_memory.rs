//! Checks `SyncWithinMemoryLimit`: no chunk of a sync takes a node more than a tenth beyond its
//! memory limit (rule "Memory for a sync").
//!
//! The check compares the memory before and after each frame. These cases are exempt:
//!
//! - The initial sync of an empty table.
//! - A step that may apply pieces or ops that had been waiting. They occupied memory already, which
//!   the simulator does not count.
//! - Bytes that an eviction adds after the chunk. It replaces the counter shard of another writer
//!   by a reset, which is larger.
//! - The memory of range tombstones that the sender has dropped. If their elements may still
//!   arrive, they are freed only at the end of the sync, but the chunk may use their memory.

use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{JoinState, Replacement, Store, TableHost};

/// Bytes by which the estimate of a chunk may be too low, because its page may have to name further
/// origins. That matters only with the tiny limits of a simulation.
const ESTIMATE_SLACK: u64 = 32;

/// The state of a process before a frame arrives.
pub(crate) struct MemoryBefore {
    used: u64,
    received: u64,
    added_by_evictions: u64,
}

/// Reads the state before a frame arrives. Returns `None` if the frame is exempt.
pub(crate) fn before(world: &World, process: usize) -> Option<MemoryBefore> {
    let me = &world.procs[process];
    // Ops can advance `seen` during the initial sync of a node that began empty.
    if !me.has_restored && me.node.join_state() != JoinState::Joined {
        return None;
    }
    let used = me.node.tables().memory().filter(|_| world.config.one_step_bytes == 0)?.used;
    let is_checked =
        |id| me.with_table(id, |t| !t.seen().is_empty() && t.waiting_ops().next().is_none());
    let all = me.node.tables().ids().into_iter().all(|id| is_checked(id) == Some(true));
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
    let ceiling = (now.limit + now.limit / 10).max(before.used + now.limit / 128);
    let allowed = ceiling + dropped_range_tombstones(world, process, sender) + ESTIMATE_SLACK;
    let resets = world.procs[process].added_by_evictions - before.added_by_evictions;
    if now.used <= allowed + resets || received(world, process) <= before.received {
        return Ok(());
    }
    let text = format!("a chunk has raised {} bytes to {now:?}", before.used);
    Err(Violation {
        invariant: Invariant::SyncWithinMemoryLimit,
        involved: vec![world.procs[process].node_index],
        text,
    })
}

/// Returns the bytes of the range tombstones that `sender` has dropped, and that `process` keeps
/// because their elements may still arrive. Only tables with an open sync from `sender` count.
fn dropped_range_tombstones(world: &World, process: usize, sender: usize) -> u64 {
    let sender = &world.procs[sender];
    let mut growth = 0_i64;
    for id in world.procs[process].node.tables().ids() {
        let is_dropped = |dot| {
            sender.with_table(id, |t| t.seen().covers(dot) && !t.origins().is_live(dot))
                == Some(true)
        };
        world.procs[process].with_table(id, |t| {
            if !t.progress().any(|(peer, _)| peer == sender.incarnation) {
                return;
            }
            let mut removals = Vec::new();
            for key in t.store().range_tombstones() {
                let mut gone = Vec::new();
                t.store().entries(key, &mut |entry| gone.push(entry.dot));
                let awaits_elements = !t.origins().covers_all(&t.store().tombstone_range(key));
                if awaits_elements && gone.iter().copied().all(is_dropped) {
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
    let of_table = |id| me.with_table(id, |t| t.progress().map(|(_, it)| it.received).sum::<u64>());
    me.node.tables().ids().into_iter().filter_map(of_table).sum()
}
