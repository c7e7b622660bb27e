//! Checks invariant A, `NoZombie`: a node that has applied a write or delete stores none of the
//! values that it replaced.
//!
//! For example, node A deletes `x`. A later sync from node B, which still has the old value, must
//! not bring it back to A.
//!
//! Writes that arrived beyond a gap count as applied, because they are acknowledged. Replaced
//! tombstones are not checked, because no reader sees them.

use super::{Checked, ReplicaView};
use crate::violation::Invariant;

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.value.is_some()) {
        // Only writes that saw the entry count here. `newest_wins.rs` checks concurrent ones.
        let mut replacers = view.log.replacers(entry.dot).iter();
        if let Some(by) = replacers.find(|by| view.has(**by)) {
            let text = format!("{:?} of {key:?} is live, but {by:?} replaced it", entry.dot);
            return Err(view.violation(Invariant::NoZombie, text));
        }
    }
    Ok(())
}
