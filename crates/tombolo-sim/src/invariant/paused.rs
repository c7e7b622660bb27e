//! A paused table does not change: its live dots and its `seen` stay equal until the last pause
//! guard is dropped.

use super::{Checked, ReplicaView};
use crate::process::PausedState;
use crate::violation::Invariant;
use tombolo_core::Dot;

impl PausedState {
    /// Reads the present contents of a table.
    pub fn of(view: &ReplicaView<'_>) -> PausedState {
        let live = view.entries.iter().map(|(_, entry)| (entry.dot, entry.value.is_some()));
        let mut live: Vec<(Dot, bool)> = live.collect();
        live.sort_unstable();
        PausedState { seen: view.seen.clone(), live }
    }
}

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    let Some(before) = view.process.paused.get(&view.table) else { return Ok(()) };
    let now = PausedState::of(view);
    if now.seen == before.seen && now.live == before.live {
        return Ok(());
    }
    let text = format!("{:?} is paused, but changed from {before:?} to {now:?}", view.table);
    Err(view.violation(Invariant::PausedTableUnchanged, text))
}
