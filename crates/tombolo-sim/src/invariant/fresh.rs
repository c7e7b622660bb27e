//! Checks `NoWriteBeforeInitialSync`: a new process that has found a peer writes only after its
//! initial sync (rule "Joining a cluster").
//!
//! A process that opened the table without any peer is exempt, also after it has met other nodes.

use super::{Checked, View};
use crate::violation::Invariant;

pub(super) fn check(view: &View<'_>) -> Checked {
    let truth = view.process.truth.get(&view.table);
    if truth.is_some_and(|truth| truth.synced || truth.opened_alone) {
        return Ok(());
    }
    Err(view
        .violation(Invariant::NoWriteBeforeInitialSync, "wrote before its first sync".to_string()))
}
