//! Invariant B: no loss.
//!
//! If `seen` of a node covers a value that is not live there, the value expired, or was deleted, or
//! the node has a write that replaced it. So each node can be the only survivor without a loss.
//! Values that arrived beyond a gap count like covered ones.
//!
//! A value is replaced by a write whose writer saw it; in a last-writer-wins epoch by every newer
//! event of the key (rule 7); by an outcome or the choice of an island (rule 8); and in a table
//! that hides by the newer process of its owner (rule 10). A clear marker deletes the members that
//! were written before it (rule 15). A member that was reclaimed has expired;
//! `database/renewals.rs` checks that it returns if it was kept alive (rule 18).
//! `leases/checks.rs` does the same for an entry of a lease that some node has reclaimed.
//!
//! The write that replaced the value may itself be gone. Then one of its successors must be here,
//! or the last of them was a delete, or was removed together with its owner.

use super::{Checked, View};
use crate::oracle::Op;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::Dot;

pub(super) fn check(world: &World, view: &View<'_>) -> Checked {
    for op in view.log.iter().filter(|op| op.value.is_some() && view.has(op.dot)) {
        let over = world.oracle.may_be_over(op.expires) || is_removed_with_owner(world, view, op);
        if !over && !view.is_live(op.dot) && !is_accounted_for(world, view, op) {
            let text = format!("{:?} of {:?} was taken in and is gone", op.dot, op.key);
            return Err(view.violation(Invariant::NoLoss, text));
        }
    }
    Ok(())
}

/// Tests if this process knows a replacement of `op`, or if the replacement was deleted in turn.
///
/// In tables that keep tombstones (rule 7), the process must know the delete itself. There are
/// three exceptions, in which stability may have dropped the tombstone before: the last step of a
/// sync, members that were forgotten, and snapshots, which outlive their process.
pub(super) fn is_accounted_for(world: &World, view: &View<'_>, op: &Op) -> bool {
    let deletes_count =
        !view.log.is_always_lww() || world.config.forgetting || is_finishing(world, view);
    let is_delete = |by: &Op| {
        by.value.is_none() || world.oracle.may_be_over(by.expires) || view.log.was_reclaimed(by.dot)
    };
    let mut checked: BTreeSet<Dot> = BTreeSet::new();
    let mut open = vec![op];
    while let Some(op) = open.pop() {
        if view.log.is_cleared(op) || is_reclaimed(view, op.dot) {
            return true;
        }
        for by in beaters(view, op) {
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

/// Tests if some node has reclaimed `dot`, and this process has that op or lists the dot.
pub(super) fn is_reclaimed(view: &View<'_>, dot: Dot) -> bool {
    let is_listed = || view.process.look(view.table, |t| t.reclaimed().contains(dot)) == Some(true);
    view.log.reclaimers(dot).iter().any(|by| view.has(*by) || is_listed())
}

/// Returns the events that replace `op`: writes that saw it, and by rule 7 every newer event.
pub(super) fn beaters<'a>(view: &'a View<'_>, op: &'a Op) -> impl Iterator<Item = &'a Op> {
    let log = view.log;
    let replacers = log.replacers(op.dot).iter().filter_map(|dot| log.find(*dot));
    let newer = log.newest_first(&op.key).take_while(|other| other.rank() > op.rank());
    // A newer event that had not seen `op` replaces it only if the last writer won in some epoch
    // between the two.
    replacers.chain(newer.filter(|other| log.may_beat(op.mark.epoch, other.mark.epoch)))
}

pub(super) fn is_removed_with_owner(world: &World, view: &View<'_>, op: &Op) -> bool {
    view.log.ever_hid() && world.may_have_ended(op)
}

fn is_finishing(world: &World, view: &View<'_>) -> bool {
    let mut peers = world.by_incarnation.keys();
    peers.any(|peer| view.process.look(view.table, |t| t.is_finishing(*peer)) == Some(true))
}
