//! Invariant A: no zombie.
//!
//! A node whose `seen` covers a write or delete has none of the dots live that it replaced. The
//! same holds for events that arrived beyond a gap, because they are acknowledged. Replaced
//! tombstones are not checked, because no reader sees them.

use super::{Checked, View};
use crate::violation::Invariant;

pub(super) fn check(view: &View<'_>) -> Checked {
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.value.is_some()) {
        // Only writes that saw the entry count here. Rule 7 has a separate check.
        let mut replacers = view.log.replacers(entry.dot).iter();
        if let Some(by) = replacers.find(|by| view.has(**by)) {
            let text = format!("{:?} of {key:?} is live, but {by:?} replaced it", entry.dot);
            return Err(view.violation(Invariant::NoZombie, text));
        }
    }
    Ok(())
}
