//! Checks invariant B, `NoLoss`: a node that has applied a write still has its value, unless there
//! is a good reason.
//!
//! For example, `seen` on node B covers the write A.3 of `x`, but B does not store it. No sync will
//! ever send A.3 to B again. So if B were the only survivor, the value would be lost. Writes that
//! were applied beyond a gap count too, because they were acknowledged.
//!
//! These are the good reasons:
//!
//! - The value has expired.
//! - B has a write that replaced the value: one whose writer had seen it, a newer version under
//!   rule "Last writer wins", or a resolution or an override under rule "Siblings".
//! - The value was removed with its owner (rule "Hidden owners").
//! - A range tombstone covers the value (rule "Range tombstones").
//! - The value was reclaimed. `database/ttl_updates.rs` checks that it returns if its TTL was
//!   extended, and `leases/checks.rs` does the same for the entries of a lease.
//!
//! The replacing write may itself be gone. Then B must have one of its successors, unless the last
//! of them was a delete, or was removed with its owner.

use super::{Checked, ReplicaView};
use crate::oracle::Op;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::Dot;

pub(super) fn check(world: &World, view: &ReplicaView<'_>) -> Checked {
    for op in view.log.iter().filter(|op| op.value.is_some() && view.has(op.dot)) {
        let over = world.oracle.may_be_over(op.expires) || is_removed_with_owner(world, view, op);
        if !over && !view.is_live(op.dot) && !is_accounted_for(world, view, op) {
            let text = format!("{:?} of {:?} was applied and is gone", op.dot, op.key);
            return Err(view.violation(Invariant::NoLoss, text));
        }
    }
    Ok(())
}

/// Tests if this process knows a replacement of `op`, or if the replacement was deleted in turn.
///
/// In tables that keep tombstones (rule "Last writer wins"), the process must know the delete
/// itself. There are three exceptions, in which stability may have dropped the tombstone before:
/// the last step of a sync, nodes that were forgotten, and snapshots, which outlive their process.
pub(super) fn is_accounted_for(world: &World, view: &ReplicaView<'_>, op: &Op) -> bool {
    let deletes_count =
        !view.log.is_always_lww() || world.config.forgetting || is_finishing(world, view);
    let is_delete = |by: &Op| {
        by.value.is_none() || world.oracle.may_be_over(by.expires) || view.log.was_reclaimed(by.dot)
    };
    let mut checked: BTreeSet<Dot> = BTreeSet::new();
    let mut open = vec![op];
    while let Some(op) = open.pop() {
        if view.log.is_range_deleted(op) || is_reclaimed(view, op.dot) {
            return true;
        }
        for by in replacements(view, op) {
            let ended = is_removed_with_owner(world, view, by) || deletes_count && is_delete(by);
            if ended || view.knows(by.dot) {
                return true;
            }
            // In a table with tombstones, the process must know the replacement itself, not only a
            // successor of the replacement.
            if deletes_count && checked.insert(by.dot) {
                open.push(by);
            }
        }
    }
    false
}

/// Tests if some node has reclaimed `dot`, and this process has applied that op or lists the dot as
/// reclaimed.
pub(super) fn is_reclaimed(view: &ReplicaView<'_>, dot: Dot) -> bool {
    let is_listed =
        || view.process.with_table(view.table, |t| t.reclaimed().contains(dot)) == Some(true);
    view.log.reclaimers(dot).iter().any(|by| view.has(*by) || is_listed())
}

/// Returns the versions that replace `op`: the writes that saw it, and under
/// rule "Last writer wins" every newer version.
pub(super) fn replacements<'a>(
    view: &'a ReplicaView<'_>,
    op: &'a Op,
) -> impl Iterator<Item = &'a Op> {
    let log = view.log;
    let replacers = log.replacers(op.dot).iter().filter_map(|dot| log.find(*dot));
    let newer = log.newest_first(&op.key).take_while(|other| other.rank() > op.rank());
    // A newer version that had not seen `op` replaces it only if the policy was last-writer-wins in
    // some config version between the two.
    replacers.chain(
        newer.filter(|other| log.may_beat(op.meta.config_version, other.meta.config_version)),
    )
}

pub(super) fn is_removed_with_owner(world: &World, view: &ReplicaView<'_>, op: &Op) -> bool {
    view.log.ever_hid() && world.may_have_ended(op)
}

fn is_finishing(world: &World, view: &ReplicaView<'_>) -> bool {
    let mut peers = world.by_incarnation.keys();
    peers.any(|peer| view.process.with_table(view.table, |t| t.is_finishing(*peer)) == Some(true))
}
