//! Checks `IdleTablesNeedNoTick`.
//!
//! A node with many tables skips the idle ones in its ticks. That is correct only if they would
//! have done nothing. So some ticks visit all tables, and must produce no effect for a table that
//! was idle.

use super::{Checked, Violation};
use crate::violation::Invariant;
use tombolo_core::{Effect, Notice, TableId};

/// Checks the effects of a tick that has visited all tables. `idle` lists those that were idle.
pub(crate) fn check_idle_tick(node_index: usize, idle: &[TableId], effects: &[Effect]) -> Checked {
    // Forgetting a node changes stability, which legitimately wakes all tables.
    if effects.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Forgotten { .. }))) {
        return Ok(());
    }
    let is_missed = |effect: &&Effect| table_of(effect).is_some_and(|id| idle.contains(&id));
    match effects.iter().find(is_missed) {
        None => Ok(()),
        Some(missed) => {
            let text = format!("n{node_index} would have missed {missed:?}");
            Err(Violation {
                invariant: Invariant::IdleTablesNeedNoTick,
                involved: vec![node_index],
                text,
            })
        }
    }
}

/// Returns the table that an effect concerns, if any.
fn table_of(effect: &Effect) -> Option<TableId> {
    match effect {
        Effect::Send { message, .. } => message.table(),
        Effect::Attach { table, .. }
        | Effect::Writable { table }
        | Effect::Adopt { table, .. }
        | Effect::ResolveConflicts { table, .. }
        | Effect::Override { table, .. }
        | Effect::Evict { table, .. }
        | Effect::Serve { table, .. }
        | Effect::Notice(Notice::Differs { table, .. } | Notice::MergeBlocked { table, .. }) => {
            Some(*table)
        }
        Effect::Dial { .. }
        | Effect::CloseLink { .. }
        | Effect::PathsChanged
        | Effect::Replied { .. }
        | Effect::Notice(_) => None,
    }
}
