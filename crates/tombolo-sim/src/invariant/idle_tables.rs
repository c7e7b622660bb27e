//! Idle tables: a tick that skips them has the same effect as a tick that visits every table.

use super::{Checked, Violation};
use crate::violation::Invariant;
use tombolo_core::{Effect, Notice, TableId};

/// Checks the effects of a tick that looked at all tables, of which some were `resting` before.
pub(crate) fn check_idle_tick(slot: usize, resting: &[TableId], effects: &[Effect]) -> Checked {
    // Forgetting a member changes stability, which legitimately wakes all tables.
    if effects.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Forgotten { .. }))) {
        return Ok(());
    }
    let is_missed = |effect: &&Effect| table_of(effect).is_some_and(|id| resting.contains(&id));
    match effects.iter().find(is_missed) {
        None => Ok(()),
        Some(missed) => {
            let text = format!("n{slot} would have missed {missed:?}");
            Err(Violation { invariant: Invariant::IdleTablesNeedNoTick, slots: vec![slot], text })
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
        | Effect::Judge { table, .. }
        | Effect::Override { table, .. }
        | Effect::Evict { table, .. }
        | Effect::Serve { table, .. }
        | Effect::Notice(Notice::Differs { table, .. } | Notice::Apart { table, .. }) => {
            Some(*table)
        }
        Effect::Dial { .. }
        | Effect::CloseLink { .. }
        | Effect::PathsChanged
        | Effect::Answered { .. }
        | Effect::Notice(_) => None,
    }
}
