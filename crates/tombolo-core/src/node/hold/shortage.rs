//! Holds for lack of memory (rule 19).

use super::{Held, Holding, Stage};
use crate::clock::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody};
use crate::node::event::Notice;
use crate::node::host::Tables;
use crate::sync::Aim;
use crate::time::Millis;

/// The last survey of a join that does not fit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unmet {
    /// Bytes by which the table would grow.
    bytes: u64,
    /// Bytes by which the limit is too low for that.
    pub(super) missing: u64,
    /// The time of the next survey.
    due: Millis,
}

impl<T: Tables> Holding<'_, T> {
    /// Holds `peer`, because a join would make the table grow by `bytes`, and tells it so.
    pub(in crate::node) fn on_need(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        let missing = self.missing(id, bytes).max(1);
        let earlier = self.holds.get(peer, id).and_then(|held| held.need);
        // A survey transfers all that differs, so surveys take a tenth of the time at most.
        let took = earlier.map_or(0, |need| self.now.since(need.due));
        let due = self.now.plus(10 * took.max(self.cx.settings.sync_interval));
        self.note_shortage(peer, id, |held| held.need = Some(Unmet { bytes, missing, due }));
        self.say_missing(peer, id, missing);
    }

    /// Holds `peer`, which lacks `missing` bytes. With 0 it has found room.
    pub(in crate::node) fn on_full(&mut self, peer: Incarnation, id: TableId, missing: u64) {
        if missing > 0 {
            self.note_shortage(peer, id, |held| held.peer_lacks = Some(missing));
        } else {
            self.meet_anew(peer, id, |held| held.peer_lacks = None);
        }
    }

    /// Ends the hold of `peer`, for which this node has found room.
    pub(in crate::node) fn on_room(&mut self, peer: Incarnation, id: TableId) {
        if !self.cx.catalog[id].declaration.holds() {
            return self.release(peer, id);
        }
        // Both sides may have written meanwhile, and such a table then needs a decision.
        self.say_missing(peer, id, 0);
        self.meet_anew(peer, id, |held| held.need = None);
    }

    /// Begins an ordinary hold, if `change` ends the last shortage.
    fn meet_anew(&mut self, peer: Incarnation, id: TableId, change: impl FnOnce(&mut Held)) {
        self.holds.get_mut(peer, id).map(change);
        if !self.holds.is_short(peer, id) {
            self.hold_anew(peer, id);
        }
    }

    fn say_missing(&mut self, to: Incarnation, table: TableId, missing: u64) {
        let body = SyncBody::Full { missing };
        self.cx.effects.send(to, Message::Sync { table, session: 0, body });
    }

    fn note_shortage(&mut self, peer: Incarnation, table: TableId, note: impl FnOnce(&mut Held)) {
        let new = || Held::new(self.now, VersionVector::default(), Stage::Apart);
        let held = self.holds.held.entry((table, peer)).or_insert_with(new);
        let is_new = held.shortage().is_none();
        note(held);
        if let Some(shortage) = held.shortage().filter(|_| is_new) {
            self.cx.effects.notify(Notice::Short { table, peer, shortage });
        }
    }

    fn missing(&self, id: TableId, bytes: u64) -> u64 {
        self.replication.memory_for(self.cx, id).map_or(0, |memory| memory.missing(bytes))
    }

    /// Ends the hold if the join fits now. Repeats the survey, because the peer may have shrunk.
    pub(super) fn look_for_room(&mut self, peer: Incarnation, id: TableId) {
        let Some(need) = self.holds.get(peer, id).and_then(|held| held.need) else { return };
        let missing = self.missing(id, need.bytes);
        if missing == 0 {
            self.cx.catalog.with(id, |table| table.abandon(peer));
            return self.on_room(peer, id);
        }
        self.note_shortage(peer, id, |held| held.need = Some(Unmet { missing, ..need }));
        if self.now >= need.due {
            let timeout = self.cx.settings.ask_timeout;
            self.cx.catalog.with(id, |table| table.abandon_silent(peer, self.now, timeout));
            self.cx.ask_for(self.now, peer, id, Aim::Survey);
        }
    }
}
