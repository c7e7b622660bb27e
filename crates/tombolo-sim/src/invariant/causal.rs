//! Hybrid logical clocks (Kulkarni et al. 2014): a write has a higher stamp than every event of its
//! key that the writer has seen. Rule 7 depends on it: a write with a lower stamp than a delete
//! which its writer has seen would be refused by every node that has the tombstone.

use super::{Checked, View};
use crate::oracle::Op;
use crate::violation::Invariant;

pub(super) fn check(view: &View<'_>, op: &Op) -> Checked {
    // Compare stamps, not ranks: a renewal's rank uses the stamp of its original.
    let order = |op: &Op| (op.written_in, op.stamp, op.dot);
    for other in view.log.newest_first(&op.key) {
        if order(other) > order(op) && view.has(other.dot) {
            let text = format!(
                "the write {:?} of {:?} has a lower stamp than {:?}, which the writer has seen",
                op.dot, op.key, other.dot
            );
            return Err(view.violation(Invariant::CausalTimestamps, text));
        }
    }
    Ok(())
}
