//! The messages and the steps of syncs.

use super::Node;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody, SyncPurpose};
use crate::node::catching_up;
use crate::node::event::{Effect, Notice};
use crate::node::host::TableHost;
use crate::node::replication::{ResponseProgress, SyncWindow};
use crate::sync::{FinishStep, SyncReport};
use crate::table::OpArrival;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

impl<T: TableHost> Node<T> {
    /// Returns true if there is anything to do for [`Node::respond_step`] or [`Node::finish_sync_step`].
    pub fn has_syncs(&self) -> bool {
        self.replication.has_syncs()
    }

    /// The peers that are waiting for a sync response, or for the rest of one.
    pub fn requesting_peers(&self) -> BTreeSet<Incarnation> {
        self.cx.links.peers().filter(|peer| self.replication.is_responding(*peer)).collect()
    }

    /// Does a bounded step of the responses to `to`. The driver calls this when there is room to
    /// send.
    pub fn respond_step(&mut self, to: Incarnation) -> ResponseProgress {
        self.respond_step_within(to, SyncWindow::UNLIMITED, |_| true)
    }

    /// Does the same, but only for a response that the link's `window` admits, and whose table
    /// `has_free_memory` in the send queue. Returns [`ResponseProgress::Idle`] if there is no such response.
    pub fn respond_step_within(
        &mut self,
        to: Incarnation,
        window: SyncWindow,
        has_free_memory: impl Fn(TableId) -> bool,
    ) -> ResponseProgress {
        self.replication.response_step(&self.cx, to, window, has_free_memory)
    }

    /// Does a bounded step of the syncs whose responses are complete. `None` when no work is left.
    pub fn finish_sync_step(&mut self, now: Millis) -> Option<Vec<Effect>> {
        let (peer, table, finished) = self.replication.finish_step(&self.cx)?;
        catching_up::release_ops(&mut self.cx, table);
        match finished {
            FinishStep::Walked | FinishStep::Waits | FinishStep::Nothing => {}
            FinishStep::Complete(report) => self.on_synced(now, peer, table, report),
            FinishStep::PartReceived(report) => {
                self.cx.effects.notify(Notice::PartReceived { table, peer, report });
                self.replication.request_first_sync(
                    &mut self.cx,
                    now,
                    table,
                    self.leaders.open_copies(table),
                );
            }
            FinishStep::Estimated(need) => self.on_estimated(now, peer, table, need),
            FinishStep::Pruned => self.replication.request_sync(&mut self.cx, now, peer, table),
            FinishStep::Previewed(preview) => {
                self.merge_control(now).on_previewed(peer, table, preview)
            }
            FinishStep::Exclusive(exclusive) => self.cx.effects.override_writes(table, exclusive),
            FinishStep::Overridden => self.merge_control(now).merge(peer, table),
        }
        // With this sync the node may have joined, tables may open, and leaders may serve.
        self.cx.wake(table);
        self.drive_join(now);
        let concerned = self.cx.active_tables.take_concerned();
        self.open_tables(now, &concerned);
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        Some(self.cx.effects.take())
    }

    fn on_synced(&mut self, now: Millis, peer: Incarnation, table: TableId, report: SyncReport) {
        self.leaders.on_synced(peer, table);
        if self.replication.on_synced(peer, table) {
            self.merge_control(now).on_first_sync(table);
        }
        self.cx.effects.notify(Notice::Synced { table, peer, report });
        // Acknowledge again: the sync may have filled a gap before ops that arrived from the peer.
        if let Some(seq) = self.cx.catalog.with(table, |table_state| table_state.ack_for(peer)) {
            self.cx.effects.send(peer, Message::Ack { table, seq });
        }
        if self.cx.catalog.with(table, |it| it.take_repeat(peer)) {
            self.replication.request_sync(&mut self.cx, now, peer, table);
        }
    }

    pub(super) fn on_attach(&mut self, now: Millis, from: Incarnation, id: TableId, seq: u64) {
        self.merge_control(now).on_attach(from, id);
        // The peer also attaches after dropping a full queue, which may have held replies to this
        // node's requests.
        self.leaders.resend_requests(now, from, id);
        if self.cx.catalog.with(id, |table| table.on_attach(from, seq)) == OpArrival::Gap {
            self.replication.request_sync(&mut self.cx, now, from, id);
        }
    }

    /// Handles a peer that takes nothing in from this node. If the two part, writers here no longer
    /// wait for the peer, and a first filling no longer waits for its part.
    pub(super) fn on_merge_blocked(
        &mut self,
        now: Millis,
        from: Incarnation,
        id: TableId,
        must_block: bool,
    ) {
        if !self.replication[id].has_peer(from) {
            return;
        }
        if must_block {
            self.part_from(from, id);
            self.merge_control(now).block_again(from, id);
        } else if self.merge_control(now).is_rival(from, id) {
            self.part_from(from, id);
            self.merge_control(now).block_rival(from, id);
        } else if !self.replication[id].has_sent_full_report(from) {
            // The peer asks for no sync, and so may know only an old report.
            self.replication.send_full_report(&mut self.cx, from, id);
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
        if let SyncBody::OutOfMemory { missing } = body {
            return self.on_out_of_memory(now, from, table, missing);
        }
        // A preview changes nothing, so a held peer gets a response to it.
        if matches!(&body, SyncBody::Request(ask) if ask.purpose != SyncPurpose::Preview) {
            self.merge_control(now).on_sync_request(from, table);
            if self.blocked_merges.withholds_content(from, table) {
                return;
            }
        }
        // A peer that declares the table differently gets none of its content.
        if !self.shares(from, table) {
            return;
        }
        let brings_records = matches!(&body, SyncBody::Begin(begin) if begin.lacking > 0);
        if brings_records && self.replication[table].awaits_sync(from) {
            self.encounters.on_records(from, &mut self.cx.effects);
        }
        let is_open = self.leaders.open_copies(table)(from);
        let sync = (from, table, session);
        if let SyncBody::Chunk(chunk) = &body {
            let high_water_mark = chunk.seen_since.iter().chain(chunk.ahead.iter());
            self.merge_control(now).check_response(sync, high_water_mark);
        }
        let is_begin = matches!(body, SyncBody::Begin(_));
        self.replication.on_sync(&mut self.cx, now, sync, body, is_open);
        // The beginning has counted as a report, and changed no record.
        if is_begin {
            self.merge_control(now).check_response(sync, core::iter::empty());
        }
    }
}
