//! Rule 8: outcomes are written only for stable siblings, so an outcome never replaces two values
//! where the writer of one had seen the other. Such values are not in conflict: the later one wins,
//! and the older one is live only where the delete between the two has not arrived.
//!
//! Three cases are exempt, because stability cannot cover them: a delete that was lost with all
//! processes that had it, records that expired, and records of owners that a newer process has
//! replaced.

use super::{Checked, View};
use crate::oracle::{Cause, Op};
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::Dot;

pub(super) fn check(world: &World, view: &View<'_>, op: &Op) -> Checked {
    // Skip schedules that forget members: a forgotten member may hold the write that orders the
    // siblings.
    if op.cause != Cause::Resolution || world.config.forgetting {
        return Ok(());
    }
    for older in &op.replaces {
        for newer in op.replaces.iter().filter_map(|dot| view.log.find(*dot)) {
            // In a bag that hides, a write keeps the copies that other nodes own (rule 11).
            let is_copy = |older: &Op| older.value == newer.value && older.owner != newer.owner;
            let keeps_copies = view.log.is_bag() && view.log.ever_hid();
            let was_kept = keeps_copies && view.log.find(*older).is_some_and(is_copy);
            if newer.knew.contains(older) && !was_kept && counts(world, view, *older) {
                let text = format!(
                    "{:?} takes the place of {older:?} and of {:?}, whose writer had seen it",
                    op.dot, newer.dot
                );
                return Err(view.violation(Invariant::CausalSiblings, text));
            }
        }
    }
    Ok(())
}

/// Tests if a running process has the event that replaced `older`, so that the order of the
/// siblings could be known.
fn counts(world: &World, view: &View<'_>, older: Dot) -> bool {
    let Some(older) = view.log.find(older) else { return false };
    let banished = view.log.ever_hid() && world.may_have_ended(older);
    let between = super::loss::beaters(view, older);
    let alive = world.alive();
    let mut known = between
        .filter(|by| alive.iter().any(|process| world.procs[*process].has(view.table, by.dot)));
    !banished && !world.oracle.may_be_over(older.expires) && known.next().is_some()
}
