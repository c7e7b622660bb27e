//! Pausing and resuming tables.

use super::{Effect, Node, Tables};
use crate::id::TableId;
use crate::time::Millis;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Pauses a table on this node ([`Table::pause`](crate::Table::pause)). No peer counts as
    /// synced any more.
    pub fn pause(&mut self, id: TableId) {
        let Some(state) = self.tables.get_mut(&id) else { return };
        self.host.with(id, |table| table.pause());
        state.parts.clear();
        // Ops that come during the pause are not taken in, so each peer must be synced again.
        state.peers.values_mut().for_each(|synced| *synced = false);
        self.finishing.retain(|(_, table)| *table != id);
        self.wake(id);
    }

    /// Resumes a paused table, and requests a sync from every peer that carries the table.
    pub fn unpause(&mut self, now: Millis, id: TableId) -> Vec<Effect> {
        self.wake(id);
        let Some(state) = self.tables.get(&id) else { return Vec::new() };
        self.host.with(id, |table| table.unpause());
        if state.synced || state.writable {
            for peer in state.peers.keys().copied().collect::<Vec<_>>() {
                self.ask(now, peer, id);
            }
        } else if state.filled {
            // Restart the first filling, which the pause interrupted.
            self.ask_first(now, id);
        }
        core::mem::take(&mut self.effects)
    }

    /// Returns true if a table is paused.
    pub(super) fn is_paused(&self, id: TableId) -> bool {
        self.host.with(id, |table| table.is_paused())
    }
}
