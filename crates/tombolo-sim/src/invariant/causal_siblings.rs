//! Checks `CausalSiblings`: only concurrent values are resolved as a conflict (rule "Siblings").
//!
//! For example, node A writes `x=1`, node B deletes it, and node C then writes `x=2`. If the delete
//! is late, A stores both values, and they look like siblings. But C had seen the first value, so
//! there is no conflict. Waiting until the siblings are stable prevents a resolution.
//!
//! Three cases are exempt, because stability cannot cover them: a delete that was lost with all
//! processes that had it, records that expired, and records whose owner was superseded.

use super::{Checked, ReplicaView};
use crate::oracle::{Cause, Op};
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::Dot;

pub(super) fn check(world: &World, view: &ReplicaView<'_>, op: &Op) -> Checked {
    // Skip schedules that forget nodes: a forgotten node may hold the write that orders the
    // siblings.
    if op.cause != Cause::Resolution || world.config.forgetting {
        return Ok(());
    }
    for older in &op.replaces {
        for newer in op.replaces.iter().filter_map(|dot| view.log.find(*dot)) {
            // In a bag with `owner_down=hide`, a write keeps the equal values that other nodes own
            // (rule "Bags").
            let is_copy = |older: &Op| older.value == newer.value && older.owner != newer.owner;
            let keeps_copies = view.log.is_bag() && view.log.ever_hid();
            let was_kept = keeps_copies && view.log.find(*older).is_some_and(is_copy);
            if newer.knew.contains(older) && !was_kept && counts(world, view, *older) {
                let text = format!(
                    "{:?} replaces both {older:?} and {:?}, whose writer had seen it",
                    op.dot, newer.dot
                );
                return Err(view.violation(Invariant::CausalSiblings, text));
            }
        }
    }
    Ok(())
}

/// Tests if a running process has the version that replaced `older`, so that the order of the
/// siblings could be known.
fn counts(world: &World, view: &ReplicaView<'_>, older: Dot) -> bool {
    let Some(older) = view.log.find(older) else { return false };
    let removed_with_owner = view.log.ever_hid() && world.may_have_ended(older);
    let between = super::loss::replacements(view, older);
    let alive = world.alive();
    let mut known = between
        .filter(|by| alive.iter().any(|process| world.procs[*process].has(view.table, by.dot)));
    !removed_with_owner && !world.oracle.may_be_over(older.expires) && known.next().is_some()
}
