//! Checks `PendingRemovalsComplete`.
//!
//! Suppose that the write B.1 replaces A.3, and reaches node C first. C must remember A.3 as a
//! *pending removal* until its `seen` covers that dot. Otherwise C would accept A.3 when it arrives
//! late, which would break invariant A.
//!
//! A sync carries the pending removals together with `seen` (rule "Syncs"), so the same holds for
//! versions that came by a sync.
//!
//! A reclaimed dot must be refused too, and must not be live. Otherwise it could be stored twice,
//! or be restored after its delete (rule "Expired collections").

use super::{Checked, ReplicaView};
use crate::violation::Invariant;
use tombolo_core::{Dot, Dots};

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    let mut pending: Option<Dots> = None;
    for (dot, replacers) in view.log.replaced_beyond(&view.seen) {
        let Some(by) = replacers.iter().find(|by| view.has(**by)) else { continue };
        // Read the pending removals lazily: few processes have dots that were replaced beyond
        // `seen`.
        let removed = || view.process.with_table(view.table, |t| t.origins().pending_removals());
        if !dot.is_in(pending.get_or_insert_with(|| removed().unwrap_or_default())) {
            let text = format!("{dot:?} was replaced by {by:?}, and would be let in");
            return Err(view.violation(Invariant::PendingRemovalsComplete, text));
        }
    }
    let admitted = view.process.with_table(view.table, |t| {
        let is_admitted = |dot: &Dot| !t.origins().refuses(*dot) || t.origins().is_live(*dot);
        Dot::each(&t.reclaimed().to_dots()).find(is_admitted)
    });
    let Some(dot) = admitted.flatten() else { return Ok(()) };
    Err(view.violation(
        Invariant::PendingRemovalsComplete,
        format!("{dot:?} is reclaimed, but could be applied again"),
    ))
}
