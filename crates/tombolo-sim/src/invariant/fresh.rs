//! Rule 1: a new process that has found a peer writes only after its first sync.
//!
//! A process that finds nobody begins a cluster alone. It stays a member when it meets others
//! later.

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
