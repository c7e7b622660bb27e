//! Removed-ahead dots are complete: a dot that was replaced by an event of this node, and that
//! `seen` does not cover, is in `removed_ahead`. Otherwise the node would accept the replaced dot
//! when it arrives late, which would break invariant A.
//!
//! A sync carries `removed_ahead` together with `seen` (rule 4d), so the same holds for events that
//! came by a sync.
//!
//! A reclaimed dot is refused too, and is not live. Otherwise it could be restored beside itself,
//! or after its delete (rule 18).

use super::{Checked, View};
use crate::violation::Invariant;
use tombolo_core::{Dot, Dots};

pub(super) fn check(view: &View<'_>) -> Checked {
    let mut ahead: Option<Dots> = None;
    for (dot, replacers) in view.log.replaced_beyond(&view.seen) {
        let Some(by) = replacers.iter().find(|by| view.has(**by)) else { continue };
        // Read the removed-ahead set lazily: few processes have dots that were replaced beyond
        // `seen`.
        let removed = || view.process.look(view.table, |t| t.origins().removed_ahead());
        if !dot.is_in(ahead.get_or_insert_with(|| removed().unwrap_or_default())) {
            let text = format!("{dot:?} was replaced by {by:?}, and would be let in");
            return Err(view.violation(Invariant::PendingRemovalsComplete, text));
        }
    }
    let admitted = view.process.look(view.table, |t| {
        let is_admitted = |dot: &Dot| !t.origins().refuses(*dot) || t.origins().is_live(*dot);
        Dot::each(&t.reclaimed().to_dots()).find(is_admitted)
    });
    let Some(dot) = admitted.flatten() else { return Ok(()) };
    Err(view.violation(
        Invariant::PendingRemovalsComplete,
        format!("{dot:?} is reclaimed, and is not kept out"),
    ))
}
