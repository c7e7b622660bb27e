//! Checks `NewestVersionWins`, the part of invariant C that holds at all times: in a
//! last-writer-wins table, no stored value is older than a version of its key that the node has
//! applied.
//!
//! For example, node A has applied a delete of `x` with the timestamp 9. It must not store a value
//! of `x` with the timestamp 7, even after it has dropped the tombstone.
//!
//! Two kinds of old writes are exempt, because no tombstone could wait for them: that of a process
//! which bootstrapped alone and had met no other node yet, and that of a process which the node had
//! not met when it dropped the tombstone.
//!
//! In an altered table, a version removes an older one if the policy was last-writer-wins in any
//! config version from the older one's to its own.

use super::{Checked, ReplicaView};
use crate::violation::Invariant;
use crate::world::World;

pub(super) fn check(world: &World, view: &ReplicaView<'_>) -> Checked {
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.value.is_some()) {
        let mut is_replaced = false;
        for op in view.log.newest_first(key) {
            // The remaining versions are all older than the live value.
            if op.dot == entry.dot || op.rank() < entry.as_ref().rank() {
                break;
            }
            if !view.has(op.dot)
                || !view.log.must_beat(entry.meta.config_version, op.meta.config_version)
            {
                continue;
            }
            // The newer value may have been removed with its owner before it met the stored one. It
            // then takes along all versions that it had replaced (rule "Hidden owners").
            is_replaced |= op.value.is_some() && view.log.ever_hid() && world.may_have_ended(op);
            if is_replaced && !view.is_live(op.dot) {
                continue;
            }
            // Comparing with the newest version is enough: it replaced all others.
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
