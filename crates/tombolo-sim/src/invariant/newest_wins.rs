//! Invariant C, the half that holds at all times: in last-writer-wins tables no live value is older
//! than an event of its key that the node has seen.
//!
//! Two cases that rule 7 does not cover are exempt: the write of a process that began alone and had
//! met no other node yet (rule 1), and the write of a process that a node had not met when it
//! dropped the tombstone.
//!
//! In an altered table, an event removes an older one if the last writer won in any epoch from the
//! older event's to its own.

use super::{Checked, View};
use crate::violation::Invariant;
use crate::world::World;

pub(super) fn check(world: &World, view: &View<'_>) -> Checked {
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.value.is_some()) {
        let mut is_replaced = false;
        for op in view.log.newest_first(key) {
            // The remaining events are all older than the live value.
            if op.dot == entry.dot || op.rank() < entry.as_ref().rank() {
                break;
            }
            if !view.has(op.dot) || !view.log.must_beat(entry.mark.epoch, op.mark.epoch) {
                continue;
            }
            // A value may have gone with its owner before it met the live one, and with it all that
            // it had replaced (rule 10).
            is_replaced |= op.value.is_some() && view.log.ever_hid() && world.may_have_ended(op);
            if is_replaced && !view.is_live(op.dot) {
                continue;
            }
            // Comparing with the newest event is enough: it replaced all others.
            let alone = view.log.find(entry.dot).is_some_and(|written| written.alone);
            if alone || op.unmet.contains(&entry.dot.origin) {
                break;
            }
            let text = format!(
                "{:?} of {key:?} is live, but {:?} is newer and was seen",
                entry.dot, op.dot
            );
            return Err(view.violation(Invariant::NewestVersionWins, text));
        }
    }
    Ok(())
}
