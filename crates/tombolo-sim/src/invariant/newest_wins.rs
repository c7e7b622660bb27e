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
use crate::world::World;
use tombolo_core::Incarnation;

pub(super) fn check(world: &World, view: &View<'_>) -> Checked {
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.value.is_some()) {
        // The value is hidden until its sweep, and the newer one has gone with its owner (rule 10).
        let both_go = |newer: Incarnation| {
            view.process.node.tables().hides(view.table)
                && world.is_superseded(newer)
                && view.process.node.members().superseded().contains(&entry.as_ref().owner())
        };
        for op in view.log.newest_first(key) {
            // The remaining events are all older than the live value.
            if op.dot == entry.dot || op.rank() < entry.as_ref().rank() {
                break;
            }
            if !view.has(op.dot) || !view.log.must_beat(entry.mark.epoch, op.mark.epoch) {
                continue;
            }
            // Comparing with the newest event is enough: it replaced all others.
            let alone = view.log.find(entry.dot).is_some_and(|written| written.alone);
            // A value may have gone with its owner before it met the live one (rule 10).
            let went = op.value.is_some()
                && !view.is_live(op.dot)
                && view.log.ever_hid()
                && world.is_superseded(op.owner);
            if alone || op.unmet.contains(&entry.dot.origin) || both_go(op.owner) || went {
                break;
            }
            let text = format!(
                "{:?} of {key:?} is live, but {:?} is newer and was seen",
                entry.dot, op.dot
            );
            return Err(view.violation("C, the newest event wins", text));
        }
    }
    Ok(())
}
