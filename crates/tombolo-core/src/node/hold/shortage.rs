//! Holds for lack of memory (rule 19).

use super::{BlockStage, BlockedPeer, MergeControl};
use crate::clock::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody};
use crate::node::event::Notice;
use crate::node::host::TableHost;
use crate::sync::SyncGoal;
use crate::time::Millis;

/// The last survey of a join that does not fit.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnmetNeed {
    /// Bytes by which the table would grow.
    bytes: u64,
    /// Bytes by which the limit is too low for that.
    pub(super) missing: u64,
    /// The time of the next survey.
    due: Millis,
}

impl<T: TableHost> MergeControl<'_, T> {
    /// Holds `peer`, because a join would make the table grow by `bytes`, and tells it so.
    pub(in crate::node) fn on_need(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        let missing = self.missing(id, bytes).max(1);
        let earlier = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.need);
        // A survey transfers all that differs, so surveys take a tenth of the time at most.
        let took = earlier.map_or(0, |need| self.now.since(need.due));
        let due = self.now.plus(10 * took.max(self.cx.settings.sync_interval));
        self.note_shortfall(peer, id, |blocked| {
            blocked.need = Some(UnmetNeed { bytes, missing, due })
        });
        self.send_missing_bytes(peer, id, missing);
    }

    /// Holds `peer`, which lacks `missing` bytes. With 0 it has found room.
    pub(in crate::node) fn on_out_of_memory(
        &mut self,
        peer: Incarnation,
        id: TableId,
        missing: u64,
    ) {
        if missing > 0 {
            self.note_shortfall(peer, id, |blocked| blocked.peer_lacks = Some(missing));
        } else {
            self.restart_comparison(peer, id, |blocked| blocked.peer_lacks = None);
        }
    }

    /// Ends the hold of `peer`, for which this node has found room.
    pub(in crate::node) fn on_enough_memory(&mut self, peer: Incarnation, id: TableId) {
        if !self.cx.catalog[id].config.holds() {
            return self.release(peer, id);
        }
        // Both sides may have written meanwhile, and such a table then needs a decision.
        self.send_missing_bytes(peer, id, 0);
        self.restart_comparison(peer, id, |blocked| blocked.need = None);
    }

    /// Begins an ordinary hold, if `change` ends the last shortage.
    fn restart_comparison(
        &mut self,
        peer: Incarnation,
        id: TableId,
        change: impl FnOnce(&mut BlockedPeer),
    ) {
        self.blocked_merges.get_mut(peer, id).map(change);
        if !self.blocked_merges.lacks_memory(peer, id) {
            self.block_again(peer, id);
        }
    }

    fn send_missing_bytes(&mut self, to: Incarnation, table: TableId, missing: u64) {
        let body = SyncBody::OutOfMemory { missing };
        self.cx.effects.send(to, Message::Sync { table, session: 0, body });
    }

    fn note_shortfall(
        &mut self,
        peer: Incarnation,
        table: TableId,
        note: impl FnOnce(&mut BlockedPeer),
    ) {
        let new = || BlockedPeer::new(self.now, VersionVector::default(), BlockStage::Diverged);
        let blocked = self.blocked_merges.blocked.entry((table, peer)).or_insert_with(new);
        let is_new = blocked.shortfall().is_none();
        note(blocked);
        if let Some(shortfall) = blocked.shortfall().filter(|_| is_new) {
            self.cx.effects.notify(Notice::NotEnoughMemory { table, peer, shortfall });
        }
    }

    fn missing(&self, id: TableId, bytes: u64) -> u64 {
        self.replication.memory_for(self.cx, id).map_or(0, |memory| memory.missing(bytes))
    }

    /// Ends the hold if the join fits now. Repeats the survey, because the peer may have shrunk.
    pub(super) fn recheck_memory(&mut self, peer: Incarnation, id: TableId) {
        let Some(need) = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.need) else {
            return;
        };
        let missing = self.missing(id, need.bytes);
        if missing == 0 {
            self.cx.catalog.with(id, |table| table.abandon(peer));
            return self.on_enough_memory(peer, id);
        }
        self.note_shortfall(peer, id, |blocked| blocked.need = Some(UnmetNeed { missing, ..need }));
        if self.now >= need.due {
            let timeout = self.cx.settings.sync_timeout;
            self.cx.catalog.with(id, |table| table.abandon_silent(peer, self.now, timeout));
            self.cx.start_sync(self.now, peer, id, SyncGoal::Estimate);
        }
    }
}
