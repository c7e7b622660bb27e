//! Checks `CausalTimestamps`: a write has a higher HLC timestamp than every version of its key that
//! the writer has seen (Kulkarni et al. 2014).
//!
//! The rule "Last writer wins" depends on this. Suppose that node A applies a delete of `x`, and
//! then writes `x` with a lower timestamp. Every node that has the tombstone would discard the
//! write.

use super::{Checked, ReplicaView};
use crate::oracle::Op;
use crate::violation::Invariant;

pub(super) fn check(view: &ReplicaView<'_>, op: &Op) -> Checked {
    // Compare timestamps, not ranks: a TTL update ranks by the timestamp of the value that it
    // updates.
    let order = |op: &Op| (op.written_in, op.timestamp, op.dot);
    for other in view.log.newest_first(&op.key) {
        if order(other) > order(op) && view.has(other.dot) {
            let text = format!(
                "the write {:?} of {:?} has a lower timestamp than {:?}, which the writer has seen",
                op.dot, op.key, other.dot
            );
            return Err(view.violation(Invariant::CausalTimestamps, text));
        }
    }
    Ok(())
}
