//! Checks `ResolutionsAreFinal`: siblings that are all resolutions are not resolved again
//! (rule "Siblings").
//!
//! Otherwise two leaders with different results could resolve each other's results for ever. So
//! every resolution must replace or keep at least one ordinary value.

use super::{Checked, ReplicaView};
use crate::oracle::{Cause, Op};
use crate::violation::Invariant;

pub(super) fn check(view: &ReplicaView<'_>, op: &Op) -> Checked {
    let is_resolution = |op: &Op| op.cause == Cause::Resolution;
    let mut replaced = op.replaces.iter().filter_map(|dot| view.log.find(*dot));
    let now = view.process.node.tables().wall();
    let mut kept =
        view.entries.iter().filter(|(key, it)| *key == op.key && it.as_ref().is_visible(now));
    let keeps_a_write = op.value.is_none() && kept.any(|(_, entry)| !entry.meta.is_resolution);
    if is_resolution(op) && !keeps_a_write && replaced.all(|op| op.meta.is_resolution) {
        let text = format!("{:?} replaces only resolutions: {:?}", op.dot, op.replaces);
        return Err(view.violation(Invariant::ResolutionsAreFinal, text));
    }
    Ok(())
}
