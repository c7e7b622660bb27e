//! Checks `ConflictLogComplete`: no value is discarded without a trace.
//!
//! For example, two sides write `x=1` and `x=2`, and the merge keeps 2. No client has knowingly
//! overwritten 1, so the conflict log of some node must list it.
//!
//! Harmless losses are exempt: an equal value is kept, the value expired, or its owner was
//! superseded in a table with `owner_down=hide`. A table is skipped if one of its logs has
//! overflowed, because the log reports that itself.

use super::{Checked, Violation};
use crate::oracle::{Cause, Op, WriteLog};
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Dot, TableId};

pub(super) fn check(world: &World) -> Checked {
    if world.config.forgetting {
        return Ok(());
    }
    for (table, log) in &world.oracle.logs {
        let Some(noted) = noted(world, *table) else { continue };
        // Skip values with an expiry, which may be gone for that reason alone.
        for op in log.iter().filter(|op| op.value.is_some() && op.expires.is_none()) {
            if was_lost(world, *table, log, op) && !noted.contains(&op.dot) {
                let node_index = world.procs[world.by_incarnation[&op.dot.origin]].node_index;
                let text = format!("{op:?} was discarded, and is in no conflict log");
                let involved = vec![node_index];
                return Err(Violation {
                    invariant: Invariant::ConflictLogComplete,
                    involved,
                    text,
                });
            }
        }
    }
    Ok(())
}

/// Returns the values that the conflict logs of all processes list as lost, ended processes
/// included. Returns `None` if a conflict log overflowed.
fn noted(world: &World, table: TableId) -> Option<BTreeSet<Dot>> {
    let mut noted = BTreeSet::new();
    for process in &world.procs {
        let dropped = process.with_table(table, |t| {
            let lost = t.conflict_log().iter().flat_map(|conflict| &conflict.lost);
            noted.extend(lost.map(|entry| entry.dot));
            t.conflict_log().dropped()
        });
        // A conflict log that evicted entries can no longer prove that it recorded every conflict.
        if dropped.is_some_and(|dropped| dropped > 0) {
            return None;
        }
    }
    Some(noted)
}

fn was_lost(world: &World, table: TableId, log: &WriteLog, op: &Op) -> bool {
    let replacers = || log.replacers(op.dot).iter().filter_map(|dot| log.find(*dot));
    // A client that replaced the value had seen it, so the value was not lost. `check_losers`
    // checks what the garbage collection of a database frees.
    if replacers().any(|by| matches!(by.cause, Cause::Client | Cause::GarbageCollection)) {
        return false;
    }
    let has_ended = log.is_range_deleted(op) || log.was_reclaimed(op.dot);
    if has_ended || log.ever_hid() && world.may_have_ended(op) {
        return false;
    }
    let mut others = log.newest_first(&op.key).filter(|other| other.dot != op.dot);
    if others.any(|other| other.value == op.value) {
        return false;
    }
    // A value is lost only if every running process has applied it, and none still stores it.
    let alive = world.alive();
    let had = |process: &usize| world.procs[*process].has(table, op.dot);
    let live = |process: &usize| world.procs[*process].stores(table, op);
    !alive.is_empty() && alive.iter().all(had) && !alive.iter().any(live)
}
