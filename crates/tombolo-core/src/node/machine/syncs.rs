//! The messages and the steps of syncs.

use super::Node;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, Purpose, SyncBody};
use crate::node::catching_up;
use crate::node::event::{Effect, Notice};
use crate::node::host::Tables;
use crate::node::replication::{Answer, SyncWindow};
use crate::sync::{Finished, SyncReport};
use crate::table::Arrival;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Returns true if there is anything to do for [`Node::answer_some`] or [`Node::finish_some`].
    pub fn has_syncs(&self) -> bool {
        self.replication.has_syncs()
    }

    /// The peers that are waiting for a sync response, or for the rest of one.
    pub fn asking_peers(&self) -> BTreeSet<Incarnation> {
        self.cx.links.peers().filter(|peer| self.replication.is_answering(*peer)).collect()
    }

    /// Does a bounded step of the responses to `to`. The driver calls this when there is room to
    /// send.
    pub fn answer_some(&mut self, to: Incarnation) -> Answer {
        self.answer_some_of(to, SyncWindow::UNLIMITED, |_| true)
    }

    /// Does the same, but only for a response that the link's `window` admits, and whose table
    /// `has_room` in the send queue. Returns [`Answer::Idle`] if there is no such response.
    pub fn answer_some_of(
        &mut self,
        to: Incarnation,
        window: SyncWindow,
        has_room: impl Fn(TableId) -> bool,
    ) -> Answer {
        self.replication.answer_step(&self.cx, to, window, has_room)
    }

    /// Does a bounded step of the syncs whose responses are complete. `None` when no work is left.
    pub fn finish_some(&mut self, now: Millis) -> Option<Vec<Effect>> {
        let (peer, table, finished) = self.replication.finish_step(&self.cx)?;
        catching_up::release_ops(&mut self.cx, table);
        match finished {
            Finished::Walked | Finished::Waits | Finished::Nothing => {}
            Finished::Complete(report) => self.on_synced(now, peer, table, report),
            Finished::Filled(report) => {
                self.cx.effects.notify(Notice::Filled { table, peer, report });
                self.replication.ask_first(
                    &mut self.cx,
                    now,
                    table,
                    self.leaders.open_copies(table),
                );
            }
            Finished::Surveyed(need) => self.on_surveyed(now, peer, table, need),
            Finished::Pruned => self.replication.ask(&mut self.cx, now, peer, table),
            Finished::Looked(preview) => self.holding(now).on_looked(peer, table, preview),
            Finished::Exclusive(exclusive) => self.cx.effects.override_writes(table, exclusive),
            Finished::Overridden => self.holding(now).merge(peer, table),
        }
        // With this sync the node may have joined, tables may open, and leaders may serve.
        self.cx.wake(table);
        self.drive_join(now);
        let concerned = self.cx.attention.take_concerned();
        self.open_tables(now, &concerned);
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        Some(self.cx.effects.take())
    }

    fn on_synced(&mut self, now: Millis, peer: Incarnation, table: TableId, report: SyncReport) {
        self.leaders.on_synced(peer, table);
        if self.replication.on_synced(peer, table) {
            self.holding(now).on_filled(table);
        }
        self.cx.effects.notify(Notice::Synced { table, peer, report });
        // Acknowledge again: the sync may have filled a gap before ops that arrived from the peer.
        if let Some(seq) = self.cx.catalog.with(table, |machine| machine.ack_for(peer)) {
            self.cx.effects.send(peer, Message::Ack { table, seq });
        }
        if self.cx.catalog.with(table, |it| it.take_repeat(peer)) {
            self.replication.ask(&mut self.cx, now, peer, table);
        }
    }

    pub(super) fn on_attach(&mut self, now: Millis, from: Incarnation, id: TableId, seq: u64) {
        self.holding(now).on_attach(from, id);
        // The peer also attaches after dropping a full queue, which may have held replies to this
        // node's requests.
        self.leaders.ask_again(now, from, id);
        if self.cx.catalog.with(id, |table| table.on_attach(from, seq)) == Arrival::Gap {
            self.replication.ask(&mut self.cx, now, from, id);
        }
    }

    /// Handles a peer that takes nothing in from this node. If the two part, writers here no longer
    /// wait for the peer, and a first filling no longer waits for its part.
    pub(super) fn on_apart(
        &mut self,
        now: Millis,
        from: Incarnation,
        id: TableId,
        must_hold: bool,
    ) {
        if !self.replication[id].has_peer(from) {
            return;
        }
        if must_hold {
            self.part_from(from, id);
            self.holding(now).hold_anew(from, id);
        } else if self.holding(now).is_rival(from, id) {
            self.part_from(from, id);
            self.holding(now).hold_rival(from, id);
        } else if !self.replication[id].has_told(from) {
            // The peer asks for no sync, and so may know only an old report.
            self.replication.tell_standing(&mut self.cx, from, id);
        }
    }

    pub(super) fn on_sync(
        &mut self,
        now: Millis,
        from: Incarnation,
        table: TableId,
        session: u64,
        body: SyncBody,
    ) {
        if let SyncBody::Full { missing } = body {
            return self.on_full(now, from, table, missing);
        }
        // A preview changes nothing, so a held peer gets a response to it.
        if matches!(&body, SyncBody::Ask(ask) if ask.purpose != Purpose::Look) {
            self.holding(now).on_ask(from, table);
            if self.holds.withholds(from, table) {
                return;
            }
        }
        // A peer that declares the table differently gets none of its content.
        if !self.shares(from, table) {
            return;
        }
        let brings_records = matches!(&body, SyncBody::Begin(begin) if begin.lacking > 0);
        if brings_records && self.replication[table].awaits_sync(from) {
            self.meetings.on_records(from, &mut self.cx.effects);
        }
        let is_open = self.leaders.open_copies(table)(from);
        let sync = (from, table, session);
        if let SyncBody::Chunk(chunk) = &body {
            let horizon = chunk.seen_since.iter().chain(chunk.ahead.iter());
            self.holding(now).check_response(sync, horizon);
        }
        let is_begin = matches!(body, SyncBody::Begin(_));
        self.replication.on_sync(&mut self.cx, now, sync, body, is_open);
        // The beginning has counted as a report, and changed no record.
        if is_begin {
            self.holding(now).check_response(sync, core::iter::empty());
        }
    }
}
