//! The node: members, links, declared tables, and which sync to start and when.
//!
//! Everything here is slow path. Ops and acknowledgements go straight between a link and its table.
//!
//! [`Node`] composes parts. Each part owns its fields, and uses only the groups above its own.

mod anti_entropy;
mod blocked_merge;
mod bootstrap;
mod catalog;
mod clocks;
mod context;
mod event;
mod leadership;
mod links;
mod membership;
mod settings;
mod status;

pub use anti_entropy::{ResponseProgress, SyncWindow};
pub use catalog::{NewTable, TableHost};
pub use event::{
    BlockedMergeView, DialResult, Effect, Event, LinkView, MemoryShortfall, Notice, TableView,
    UnreadyReason, UnsharedWrites,
};
pub use settings::{BootstrapRule, Settings};

use crate::config::{ConfigHistory, OwnerDown, TableConfig, TableConfigError};
use crate::error::{AdminError, CreateTableError, TableConfigMismatch};
use crate::id::{Incarnation, NodeId, TableId, split_name};
use crate::membership::NodeInfo;
use crate::message::{Dropped, Message, SyncBody, SyncPurpose};
use crate::request::{NewRequest, RequestId};
use crate::sync::{FinishStep, MemoryNeed, SyncReport};
use crate::table::OpArrival;
use crate::time::Millis;
use crate::timeouts::PROBE_AFTER_LINK_LOSS;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use anti_entropy::{Admission, Replication};
use blocked_merge::{BlockedMerges, MergeControl};
use catalog::{CatalogEntry, Mismatch, StrictNames};
use context::{Agreement, Context, agree};
use leadership::Leaders;
use links::Link;
use membership::{ClusterEncounters, Membership};

/// Number of admitted joins in a row that may merge nothing, before one that fits is forced. One is
/// too few: a write on either side can make a survey disagree with the join before it.
const MAX_STALLS: u8 = 3;

/// Number of tables up to which this node creates the tables of its peers.
const MAX_PEER_TABLES: usize = 32_768;

// MERGED: The node machine: composes the parts, and passes each event and call on to them.
//
// Ids of tables that come from outside are checked here. The parts rely on their being declared.

/// One node of the cluster.
pub struct Node<T> {
    cx: Context<T>,
    replication: Replication,
    blocked_merges: BlockedMerges,
    leaders: Leaders,
    encounters: ClusterEncounters,
    membership: Membership,
    strict_names: StrictNames,
}

impl<T: TableHost> Node<T> {
    /// A node that knows nobody yet.
    pub fn new(settings: Settings, host: T, now: Millis) -> Node<T> {
        Node {
            replication: Replication::default(),
            blocked_merges: BlockedMerges::default(),
            leaders: Leaders::default(),
            encounters: ClusterEncounters::default(),
            membership: Membership::new(&settings),
            strict_names: StrictNames::default(),
            cx: Context::new(settings, host, now),
        }
    }

    /// The only way in: takes an event, returns what must happen outside, in this order.
    pub fn handle(&mut self, now: Millis, event: Event) -> Vec<Effect> {
        // Requests and replies come in thousands, and nothing else follows from them.
        if event.is_request_or_reply() {
            self.on_event(now, event);
            return self.cx.effects.take();
        }
        if let Some(table) = event.table() {
            self.cx.wake(table);
        }
        self.on_event(now, event);
        // In this order, because each step may make the next one possible.
        self.membership.dial(&mut self.cx, now);
        if self.cx.join.start(now, &self.cx.settings, self.membership.dials()) {
            self.cx.wake_all();
        }
        self.drive_join(now);
        let concerned = self.cx.active_tables.take_concerned();
        self.begin_initial_syncs(now, &concerned);
        self.open_tables(now, &concerned);
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.leaders.release(&mut self.cx);
        self.cx.effects.take()
    }

    fn on_event(&mut self, now: Millis, event: Event) {
        let Node { cx, replication, leaders, membership, .. } = self;
        match event {
            Event::Linked { peer, site, nodes } => {
                self.encounters.begin(cx, now, &peer, &nodes);
                membership.on_linked(cx, replication, now, &peer, &nodes);
                cx.link(now, peer, &site);
            }
            Event::Unlinked { peer, closed } => self.on_unlinked(now, &peer, closed),
            Event::Received { from, message } => self.on_message(now, from, message),
            Event::Gap { table, .. }
            | Event::Replied { table, .. }
            | Event::Resumed { table, .. }
                if !cx.catalog.has(table) => {}
            Event::Gap { from, table } => {
                anti_entropy::release_ops(cx, table);
                replication.request_sync(cx, now, from, table);
            }
            Event::Replied { table, id, attempt, reply } => {
                leaders.on_reply(cx, now, table, (id, attempt), reply);
            }
            Event::Discovered { addresses, complete } => {
                membership.on_discovered(now, addresses, complete);
            }
            Event::Dialled { address, met } => {
                membership.on_dialled(cx, replication, now, &address, met);
            }
            // A table with an open sync or a request is always awake.
            Event::Arriving { from } => {
                for id in cx.active_tables.awake() {
                    cx.catalog.with(*id, |table| table.note_activity(from, now));
                }
            }
            Event::LinksSampled(samples) => cx.on_links_sampled(now, &samples),
            Event::Woken { paused } => cx.liveness.resumed(paused, now),
            Event::Resumed { peer, table } => {
                leaders.resend_requests(now, peer, table);
                // The peer acknowledges nothing until a sync has brought the dropped ops. For a
                // merging peer, that sync has to wait for the entire merge.
                if leaders.merging_peers(table).any(|merging| merging == peer) {
                    cx.catalog.with(table, |it| it.skip_until_caught_up(peer));
                }
            }
            Event::NameTaken { taken } => cx.join.set_name_taken(taken),
            Event::TimeRefused { address, ahead, offset } => {
                cx.clocks.on_refused(now, &address, ahead, offset, cx.join.has_joined());
            }
            Event::Tick { wall } => self.on_tick(now, wall),
        }
    }

    fn on_unlinked(&mut self, now: Millis, id: &NodeId, closed: bool) {
        if !self.cx.unlink(now, id, closed) {
            return;
        }
        self.membership.on_unlinked(&mut self.cx, &mut self.replication, now, id);
        let peer = id.incarnation();
        self.replication.end_syncs(peer);
        self.strict_names.forget(peer);
        for table in self.cx.catalog.ids().collect::<Vec<_>>() {
            // Another leader may answer the requests that the peer took with it.
            self.leaders.resend_requests(now, peer, table);
            self.part_from(peer, table);
        }
    }

    /// Makes every part forget that `peer` has the table.
    fn part_from(&mut self, peer: Incarnation, table: TableId) {
        self.cx.catalog.set_mismatch(table, peer, None);
        self.replication.detach(&self.cx, peer, table);
        self.blocked_merges.forget(peer, table);
        self.leaders.forget(peer, table);
    }

    /// Returns true if `peer` declares the table as this node does.
    fn shares(&self, peer: Incarnation, table: TableId) -> bool {
        self.replication[table].has_peer(peer) || self.blocked_merges.has(peer, table)
    }

    fn merge_control(&mut self, now: Millis) -> MergeControl<'_, T> {
        self.blocked_merges.at(&mut self.cx, &mut self.replication, now)
    }

    fn on_message(&mut self, now: Millis, from: Incarnation, message: Message) {
        let cx = &mut self.cx;
        // The link may have ended while the message was in a queue.
        if cx.links.get(from).is_none() {
            return;
        }
        match message {
            Message::Declare { name, config, history } => {
                self.on_declare(now, from, &name, &config, &history);
            }
            // The peer may declare a table differently, and then uses another id.
            _ if message.table().is_some_and(|table| !cx.catalog.has(table)) => {}
            Message::Dropped(all) => all.iter().for_each(|one| self.learn_drop(Some(from), one)),
            Message::Attach { table, seq } => self.on_attach(now, from, table, seq),
            Message::Ack { table, seq } => cx.catalog.with(table, |it| it.on_ack(from, seq)),
            Message::Sync { table, session, body } => self.on_sync(now, from, table, session, body),
            Message::Report { table, about, seen, fingerprint } => {
                // No link will bring these events, so only a sync with the peer that reported them
                // can.
                if cx.catalog.with(table, |it| it.on_report(about, &seen, fingerprint, now))
                    && !self.merge_control(now).is_rival(from, table)
                {
                    self.replication.request_sync(&mut self.cx, now, from, table);
                }
                // Reports that are passed on say nothing of the peer itself.
                if about == from {
                    self.replication.on_own_report(&self.cx, table, from);
                    self.merge_control(now).on_own_seen(from, table);
                }
            }
            Message::MergeBlocked { table, nodes, lowest, must_block } => {
                self.on_merge_blocked(now, from, table, must_block);
                self.blocked_merges.on_merge_blocked(
                    from,
                    table,
                    (!must_block).then_some((nodes, lowest)),
                );
            }
            Message::Atomic { table, body } => self.leaders.on_message(cx, now, from, table, body),
            Message::Join(state) => {
                cx.links.set_join(now, from, state);
                self.encounters.on_join_state(from, state);
                // From now on tables may be filled from the peer, or need not wait for it.
                cx.wake_all();
            }
            Message::Released => cx.links.on_released(from),
            Message::Membership(nodes) => {
                if nodes.iter().any(|node| node.left && node.id.incarnation() == from) {
                    cx.links.on_goodbye(from);
                }
                self.membership.learn(cx, &mut self.replication, now, from, &nodes);
            }
            Message::ClockRequest { sent_at } => {
                cx.clocks.on_request(now, from, sent_at, &mut cx.effects)
            }
            Message::ClockReply { sent_at, wall } => cx.clocks.on_reply(now, from, sent_at, wall),
        }
    }

    fn on_tick(&mut self, now: Millis, wall: Millis) {
        self.membership.advance(&mut self.cx, &mut self.replication, now);
        self.end_flapping(now);
        self.encounters.tick(&self.cx, &self.replication, now);
        // Before the probes: a write is a reason to probe every peer.
        self.cx.wake_dirty();
        let is_at_rest = self.is_at_rest();
        self.cx.clocks.tick(now, wall, is_at_rest, &self.cx.links, &mut self.cx.effects);
        // Before the reports, which may be about members that a peer has not heard of.
        self.membership.announce(&mut self.cx);
        let awake = self.cx.active_tables.attend();
        let rivals = self.merge_control(now).notify_rivals(&awake);
        let lacks_memory = |peer, id| self.blocked_merges.lacks_memory(peer, id);
        self.replication.tick(&mut self.cx, now, &awake, lacks_memory, &rivals);
        self.merge_control(now).tick(&awake);
        if self.cx.active_tables.begin_round(now, self.cx.settings.report_interval) {
            self.replication.report(&mut self.cx, now, &awake);
            awake.into_iter().for_each(|table| self.end_turn(table));
        }
    }

    /// Makes writers wait again for the flapping peers that have caught up.
    fn end_flapping(&mut self, now: Millis) {
        let Context { liveness, catalog, .. } = &mut self.cx;
        let has_caught_up = |peer| {
            catalog.iter().all(|(id, entry)| {
                // Tables that are kept apart or declared differently send the peer nothing.
                entry.mismatches.contains_key(&peer)
                    || self.blocked_merges.has(peer, id)
                    || self.replication[id].has_peer(peer)
                        && catalog.with(id, |table| table.has_caught_up(peer))
            })
        };
        if liveness.end_flapping(now, has_caught_up) {
            self.cx.publish_skipped_peers();
        }
    }

    /// Asks the driver to apply the policy to a table with siblings, or lets a table rest if only
    /// another event can make a tick do anything for it.
    fn end_turn(&mut self, table: TableId) {
        let cx = &mut self.cx;
        let entry = &cx.catalog[table];
        let has_siblings = cx.catalog.with(table, |table_state| table_state.has_siblings());
        if has_siblings {
            let rank = cx.joined_peers().filter(|peer| **peer < cx.settings.id).count();
            // Tables that hide write no outcomes: siblings may have several owners, and an outcome
            // has only one.
            let keeps = entry.config.owner_down == OwnerDown::Keep;
            cx.effects.push(Effect::ResolveConflicts {
                table,
                rank: (keeps && entry.writable).then_some(rank),
            });
        }
        let rests = entry.writable
            && !has_siblings
            && !self.blocked_merges.has_any(table)
            && self.replication.is_at_rest(cx, table)
            && self.leaders.is_at_rest(cx, &self.replication, table);
        cx.active_tables.end_turn(table, rests);
    }
}

// MERGED: The moments at which tables are filled, the node joins, and tables open (rule 1).

impl<T: TableHost> Node<T> {
    /// Lists the reasons why the node does not serve clients; empty if the node is ready.
    ///
    /// A node that has joined stays ready when it loses its peers, and during the syncs with peers
    /// that return. A new table does not count either: all nodes would be unready at once.
    pub fn unready(&self, now: Millis) -> Vec<UnreadyReason> {
        let cx = &self.cx;
        let mut missing = self.obstacles(now);
        for (id, entry) in cx.catalog.iter() {
            if !entry.mismatches.is_empty() {
                missing.push(UnreadyReason::Mismatch(id));
            }
            if cx.is_paused(id) {
                missing.push(UnreadyReason::Paused(id));
            } else if !entry.writable && !entry.is_late {
                missing.push(UnreadyReason::InitialSync(id));
            }
        }
        missing
    }

    /// Lists the reasons against beginning a cluster; empty if the node has found one.
    pub fn obstacles(&self, now: Millis) -> Vec<UnreadyReason> {
        if self.cx.join.has_joined() || self.cx.links.any_joined() {
            return Vec::new();
        }
        let Context { join, settings, links, .. } = &self.cx;
        let dials = self.membership.dials();
        let mut obstacles = join.obstacles(now, settings, links, dials);
        if !obstacles.is_empty()
            && let Some(timeout) = join.site_restart_timeout(settings, dials)
        {
            obstacles.insert(0, UnreadyReason::SiteRestart { timeout });
        }
        obstacles
    }

    /// Returns true if a table of a node that has joined is not open yet, or may be electing a
    /// leader. The driver must then probe the peers, because both steps can go on without a peer
    /// that is [unresponsive](crate::PeerState::Unresponsive).
    pub fn awaits_peers(&self, now: Millis) -> bool {
        let is_waiting = |id: &TableId| {
            self.cx.catalog.get(*id).is_some_and(|it| !it.writable)
                || self.leaders.is_electing(&self.cx, *id)
        };
        // If the leader's link has ended, the stale route of a suspended peer may replace it.
        let has_lost_link = self.cx.links.has_lost_any_within(now, PROBE_AFTER_LINK_LOSS);
        self.cx.join.has_joined()
            && (has_lost_link || self.cx.active_tables.awake().iter().any(is_waiting))
    }

    /// Joins if that is allowed, and sends the new join state to the peers.
    fn drive_join(&mut self, now: Millis) {
        if self.cx.join.is_pending()
            && let Some(notice) = self.way_to_join(now)
        {
            self.cx.join.complete();
            self.cx.wake_all();
            self.cx.effects.notify(notice);
        }
        self.cx.join.announce(&self.cx.links, &mut self.cx.effects);
    }

    /// Returns the notice for the way in which the node may join now: a joined peer has filled
    /// every table, the node may begin a cluster, or it may restart its site.
    fn way_to_join(&mut self, now: Millis) -> Option<Notice> {
        if self.cx.links.any_joined() {
            self.cx.join.on_cluster_reached(now);
            // A node that joins half filled would serve reads that miss records.
            return self.has_all_tables(now).then_some(Notice::Joined { begun: false });
        }
        if self.obstacles(now).is_empty() {
            return Some(Notice::Joined { begun: true });
        }
        let Context { join, settings, links, .. } = &self.cx;
        let may_restart = join.may_restart_site(now, settings, links, self.membership.dials());
        may_restart.then_some(Notice::SiteRestarted)
    }

    /// Returns true if every table may open.
    fn has_all_tables(&mut self, now: Millis) -> bool {
        let first = self.cx.join.lacking();
        let lacking = self.cx.catalog.ids_from(first).find(|id| !self.may_open(now, *id));
        lacking.inspect(|id| self.cx.join.wait_for(*id)).is_none()
    }

    /// Begins to fill the empty tables among `concerned`.
    fn begin_initial_syncs(&mut self, now: Millis, concerned: &[TableId]) {
        // The old content of other tables may take the room that these need (rule 19).
        let waits =
            || self.replication.is_restoring(&self.cx) && self.cx.catalog.host().memory().is_some();
        if !self.cx.join.has_started() || waits() {
            return;
        }
        for id in concerned.iter().copied() {
            self.replication.skip_unresponsive(&self.cx, id, self.leaders.open_copies(id));
            let is_empty = self.replication.is_empty(&self.cx, id);
            if is_empty && !self.cx.is_paused(id) && !self.awaits_config(now, id) {
                self.replication.begin_initial_sync(
                    &mut self.cx,
                    now,
                    id,
                    self.leaders.open_copies(id),
                );
            }
        }
    }

    /// Opens the filled tables of a node that has joined. Each peer first gets the time to say if
    /// it has the table.
    fn open_tables(&mut self, now: Millis, concerned: &[TableId]) {
        if !self.cx.join.has_joined() {
            return;
        }
        for table in concerned.iter().copied() {
            if !self.cx.catalog[table].writable && self.may_open(now, table) {
                self.cx.catalog.open(table);
                self.cx.effects.push(Effect::Writable { table });
            }
        }
    }

    fn may_open(&self, now: Millis, id: TableId) -> bool {
        let state = &self.replication[id];
        let awaits = self.awaits_config(now, id);
        // No peer can fill the table: no peer was ever linked, all linked peers declare the table
        // differently, or the link broke during the first sync and no peer came back.
        let nobody = !state.has_peers()
            && !self.cx.links.were_lost_within(now, self.cx.settings.startup_timeout);
        // The peer that does not fit into the memory may have the only open copy (rule 19).
        let lacks_memory =
            self.blocked_merges.peers(id).any(|peer| self.blocked_merges.lacks_memory(peer, id));
        // It has a part of one island's records, and the peers may be of another (rule 8).
        let is_torn =
            self.blocked_merges.has_any(id) && self.blocked_merges.lacks_adopted(&self.cx, id);
        let is_complete =
            state.has_all_records(&self.cx) || nobody && !is_torn || self.is_synced_in_site(id);
        !awaits && if lacks_memory { state.has_synced_with_open() } else { is_complete }
    }

    /// Returns true if the table needs only the peers of this site, and is synced with them.
    fn is_synced_in_site(&self, id: TableId) -> bool {
        let state = &self.replication[id];
        let mut near = state.peers().filter(|peer| !self.cx.is_remote(id, *peer));
        self.cx.catalog[id].opens_in_its_site() && near.all(|peer| state.is_synced_with(peer))
    }

    /// Returns true if some linked peer has not declared the table yet, and may still do so.
    fn awaits_config(&self, now: Millis, id: TableId) -> bool {
        let entry = &self.cx.catalog[id];
        let state = &self.replication[id];
        let counts = |link: &Link| !(link.is_remote && entry.opens_in_its_site());
        self.cx.links.iter().filter(|(_, link)| counts(link)).any(|(peer, link)| {
            // While a hold is unresolved, the peer may turn out to be the one that fills this
            // table.
            let has_declared = state.has_peer(peer)
                // The first write must wait for a peer whose declaration gives way.
                || entry.mismatches.get(&peer).is_some_and(|mismatch| mismatch.lasts)
                || self.blocked_merges.is_diverged(peer, id)
                || self.blocked_merges.has(peer, id) && state.has_peers();
            // A peer sends its join state after all its declarations, so until then it may have the
            // table. A peer that sends nothing at all loses its link.
            let since = link.since.max(entry.created);
            let may_declare = now.since(since) < self.cx.settings.startup_timeout
                && !self.cx.liveness.is_unresponsive(peer);
            link.join.is_none() || !has_declared && may_declare
        })
    }
}

// MERGED: The messages and the steps of syncs.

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
        anti_entropy::release_ops(&mut self.cx, table);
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

    fn on_attach(&mut self, now: Millis, from: Incarnation, id: TableId, seq: u64) {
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
    fn on_merge_blocked(&mut self, now: Millis, from: Incarnation, id: TableId, must_block: bool) {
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

    fn on_sync(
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
        if matches!(&body, SyncBody::Request(request) if request.purpose != SyncPurpose::Preview) {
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

// MERGED: The decisions about a sync that does not fit into the memory as it comes (rule 19).

impl<T: TableHost> Node<T> {
    /// Lets the join with `peer` go on, or holds the peer apart, now that its `need` is known.
    fn on_estimated(&mut self, now: Millis, peer: Incarnation, id: TableId, need: MemoryNeed) {
        let memory = self.replication.memory_for(&self.cx, id);
        let missing = memory.map_or(0, |memory| memory.missing(need.bytes));
        let has_free_memory = memory.is_none_or(|memory| memory.has_space_for(need.bytes));
        let stalls = match self.replication[id].admission(peer).filter(|_| !need.has_merged) {
            Some(Admission::Pruned { stalls }) => stalls + 1,
            Some(_) => 1,
            None => 0,
        };
        // If the peer has all that is here, it has made the room already, or the limits differ.
        let must_evict = need.has_own_records && !has_free_memory;
        let cache = must_evict.then(|| self.cache_for(id, missing)).flatten();
        let is_open = |cache: &TableId| self.cx.catalog[*cache].writable;
        let is_blocked = self.blocked_merges.has(peer, id);
        let admission = match cache.filter(is_open) {
            Some(cache) if stalls == 0 => Some(Admission::Evicting(cache)),
            _ if missing == 0 && stalls < MAX_STALLS => Some(Admission::Pruned { stalls }),
            _ if missing == 0 => Some(Admission::Forced),
            _ => None,
        };
        if let Some(admission) = admission.filter(|_| !is_blocked) {
            return self.replication.admit(&self.cx, peer, id, admission, need.bytes);
        }
        self.cx.catalog.with(id, |table| table.abandon(peer));
        // A node that starts evicts nothing. It asks again while the peer takes its records.
        let peer_evicts = cache.is_some_and(|cache| !self.cx.catalog[cache].writable);
        if is_blocked && (admission.is_some() || peer_evicts) {
            self.merge_control(now).on_enough_memory(peer, id);
        } else if !peer_evicts {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_need(peer, id, need.bytes);
        }
    }

    /// Holds a table apart from `peer`, which lacks `missing` bytes to merge it.
    fn on_out_of_memory(&mut self, now: Millis, peer: Incarnation, id: TableId, missing: u64) {
        let is_news = missing > 0 || self.blocked_merges.lacks_memory(peer, id);
        if is_news && self.shares(peer, id) {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_out_of_memory(peer, id, missing);
        }
    }

    fn stop_replicating(&mut self, peer: Incarnation, id: TableId) {
        if self.replication[id].has_peer(peer) {
            self.part_from(peer, id);
        }
    }

    /// Returns the table that can free `missing` bytes for the table `id`. That is the table itself
    /// if it can evict at all, because the keys that arrive count too.
    fn cache_for(&self, id: TableId, missing: u64) -> Option<TableId> {
        let catalog = &self.cx.catalog;
        let largest = || catalog.iter().map(|(id, _)| (catalog.host().evictable(id), id)).max();
        let other = || largest().filter(|(bytes, _)| *bytes > missing).map(|(_, id)| id);
        (catalog.host().evictable(id) > 0).then_some(id).or_else(other)
    }
}

// MERGED: Tables that are created, restored, altered and dropped, here or by a peer.

impl<T: TableHost> Node<T> {
    /// Declares a table on this node, and so in the cluster. An existing table stays as it is if
    /// its declaration, or one that it had before it was altered, is the same.
    pub fn create(
        &mut self,
        now: Millis,
        name: &str,
        config: TableConfig,
    ) -> Result<(TableId, Vec<Effect>), CreateTableError> {
        config.check()?;
        let id = self.id_of(name);
        if let Some(entry) = self.cx.catalog.get(id) {
            let agrees = entry.config == config || entry.history.contains_config(&config);
            // The id is a hash, so two names may have the same.
            if entry.name != name || !agrees {
                return Err(self.refuse(id, config));
            }
            return Ok((id, Vec::new()));
        }
        // This limit applies only to local declarations. Peers' tables have a higher one, because
        // all nodes need the same tables.
        if self.cx.catalog.len() >= CreateTableError::MAX_TABLES {
            return Err(CreateTableError::TooMany(name.into()));
        }
        self.add_table(now, name, &config, &ConfigHistory::default());
        let concerned = self.cx.active_tables.take_concerned();
        self.open_tables(now, &concerned);
        Ok((id, self.cx.effects.take()))
    }

    /// The error for a caller whose declaration differs from that of the table `id`.
    fn refuse(&self, id: TableId, ours: TableConfig) -> CreateTableError {
        let entry = &self.cx.catalog[id];
        CreateTableError::Mismatch(Box::new(TableConfigMismatch {
            table: entry.name.clone(),
            peer: self.cx.settings.id.name.clone(),
            ours,
            theirs: entry.config.clone(),
        }))
    }

    /// Creates a table as an earlier process had it. Its snapshot must be [replayed] before the
    /// node handles any event. The table syncs only the difference from each peer, and opens for
    /// writes after the first sync, or when no peer is found (rule 1).
    ///
    /// `nodes` are the members that the earlier process knew, itself included. They are treated
    /// like a peer's gossip: processes that have been replaced since are superseded, and stability
    /// waits for the others.
    ///
    /// [replayed]: crate::Table::replay
    pub fn restore(
        &mut self,
        now: Millis,
        name: &str,
        config: TableConfig,
        history: ConfigHistory,
        nodes: &[NodeInfo],
    ) -> Result<(TableId, Vec<Effect>), CreateTableError> {
        let (base, generation) = split_name(name);
        config.check()?;
        if generation < self.generation(base) {
            return Err(CreateTableError::Dropped(base.into()));
        }
        self.learn_drop(None, &Dropped { name: base.into(), generations: generation });
        let id = self.id_of(base);
        // A declaration that was never in use gives way, as it does to that of a peer.
        let is_unused =
            |entry: &CatalogEntry| !entry.config.can_become(&config) && !entry.history.is_settled();
        if self.cx.catalog.get(id).is_some_and(is_unused) {
            self.remove_table(id);
        }
        // The table may exist already, perhaps with an older declaration.
        if let Some(entry) = self.cx.catalog.get(id) {
            if !entry.config.can_become(&config) {
                return Err(self.refuse(id, config));
            }
            if history.wins_over(&config, &entry.history, &entry.config) {
                self.cx.adopt(id, &config, &history);
            }
            return Ok((id, self.cx.effects.take()));
        }
        // Learn the members first: a table that hides refuses records of superseded processes.
        self.learn_nodes(now, nodes);
        self.add_table(now, base, &config, &history);
        self.cx.catalog.settle(id);
        self.replication.on_restored(id);
        if config.is_zonal() {
            self.cx.join.on_zonal_snapshot();
        }
        Ok((id, self.cx.effects.take()))
    }

    /// Takes in the members that an earlier process knew, as [`Node::restore`] does.
    pub fn restore_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) -> Vec<Effect> {
        self.learn_nodes(now, nodes);
        self.cx.effects.take()
    }

    /// Notes that all files are read, before the first event. The time in which the node looks for
    /// its peers begins now.
    pub fn begin_search(&mut self, now: Millis) {
        self.cx.join.begin_search(now);
    }

    fn learn_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) {
        let Node { cx, replication, membership, .. } = self;
        membership.learn(cx, replication, now, Incarnation::NOBODY, nodes);
    }

    /// Sets the names of the strict tables, which their log owns (rule 17). A table of such a name
    /// that was never in use is removed, and is not taken from a peer. One that was in use stays,
    /// and is replicated as before.
    pub fn set_strict_names(&mut self, now: Millis, names: BTreeSet<String>) -> Vec<Effect> {
        for name in self.strict_names.set_names(names) {
            let Some(id) = self.cx.catalog.find(&name) else { continue };
            if !self.cx.catalog[id].history.is_settled() {
                self.remove_table(id);
                continue;
            }
            // The peers may have set it aside, before it was in use.
            self.cx.declare_to_all(id);
        }
        for ((from, name), (config, history)) in self.strict_names.take_postponed() {
            self.on_declare(now, from, &name, &config, &history);
        }
        self.cx.effects.take()
    }

    /// Alters a table on this node, and announces the change to the cluster. A node's writes belong
    /// to the new epoch once the node has learned of the alteration. Earlier events follow the old
    /// rules, wherever and whenever they arrive. Islands that alter one table differently agree
    /// when they meet.
    ///
    /// # Errors
    ///
    /// If there is no such table, or the alteration is not allowed.
    pub fn alter(
        &mut self,
        now: Millis,
        name: &str,
        config: TableConfig,
    ) -> Result<Vec<Effect>, AdminError> {
        let id = self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        let entry = &self.cx.catalog[id];
        entry.config.check_alteration(name, &config)?;
        if entry.config != config {
            let history = entry.history.after(&entry.config);
            let history = history.ok_or_else(|| AdminError::TooOften(name.into()))?;
            self.cx.adopt(id, &config, &history);
            // The leader of a site must not go on as that of an ordered table, even until a tick.
            self.leaders.drive(&mut self.cx, &self.replication, now, &[id]);
        }
        Ok(self.cx.effects.take())
    }

    /// Drops a table with all its records, and announces the drop to the cluster. A table that is
    /// created later with the same name is a new, empty table.
    ///
    /// # Errors
    ///
    /// [`AdminError`], if there is no such table or too many names were dropped.
    pub fn drop_table(&mut self, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        if !self.cx.catalog.can_remember_drop(name) {
            return Err(AdminError::TooMany(name.into()));
        }
        let generations = self.generation(name) + 1;
        self.learn_drop(None, &Dropped { name: name.into(), generations });
        Ok(self.cx.effects.take())
    }

    /// Restores the drops that an earlier process of this node saved with its snapshots.
    pub fn restore_dropped(&mut self, dropped: Vec<Dropped>) -> Vec<Effect> {
        dropped.iter().for_each(|dropped| self.learn_drop(None, dropped));
        self.cx.effects.take()
    }

    /// Removes the generations that were dropped, and passes the news on: not every node is linked
    /// with the one that dropped the table.
    fn learn_drop(&mut self, from: Option<Incarnation>, dropped: &Dropped) {
        let Some(id) = self.cx.catalog.note_drop(dropped) else { return };
        for to in self.cx.links.peers().filter(|to| Some(*to) != from) {
            self.cx.effects.send(to, Message::Dropped(alloc::vec![dropped.clone()]));
        }
        if self.cx.catalog.has(id) {
            self.remove_table(id);
            self.cx.effects.notify(Notice::Dropped { table: dropped.name.clone() });
        }
    }

    fn add_table(
        &mut self,
        now: Millis,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        assert!(!config.is_strict(), "strict tables belong to the Raft log");
        let id = self.cx.add_table(now, name, config, history);
        self.replication.add(id);
        self.leaders.add(id);
    }

    fn remove_table(&mut self, id: TableId) {
        self.leaders.remove(id, &mut self.cx.effects);
        self.blocked_merges.remove(id);
        self.replication.remove(id);
        self.cx.active_tables.remove(id);
        self.cx.catalog.remove(id);
    }

    fn on_declare(
        &mut self,
        now: Millis,
        from: Incarnation,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        let (base, generation) = split_name(name);
        if let Err(error) = config.check() {
            return self.refuse_peer(from, base, error);
        }
        // Only the Raft log creates strict tables, so a correct peer never declares one.
        if config.is_strict() {
            return;
        }
        // The peer has not learned yet that the table was dropped.
        if generation < self.generation(base) {
            return;
        }
        self.learn_drop(None, &Dropped { name: base.into(), generations: generation });
        let id = self.id_of(base);
        let is_new = !self.cx.catalog.has(id);
        if is_new && self.strict_names.has(base) && !history.is_settled() {
            // The strict table may have been dropped already, further on in the log.
            return self.strict_names.postpone(from, name, config, history);
        }
        // Ids are hashes, so a hostile peer can choose a name that has the id of a strict table.
        if is_new && self.cx.catalog.host().is_taken(id) {
            return;
        }
        if is_new && self.cx.catalog.len() >= MAX_PEER_TABLES {
            return self.refuse_peer(
                from,
                base,
                TableConfigError::TooManyTables { most: MAX_PEER_TABLES },
            );
        }
        if is_new {
            self.add_table(now, base, config, history);
            let peer = self.cx.links.name(from).into();
            self.cx.effects.notify(Notice::Adopted { table: base.into(), peer });
        }
        match agree(&mut self.cx, from, base, config, history) {
            Agreement::Reached => {}
            Agreement::Replace => {
                self.remove_table(id);
                self.add_table(now, base, config, history);
            }
            Agreement::Mismatch => {
                let found = Mismatch { theirs: config.clone(), lasts: history.is_settled() };
                return self.on_mismatch(from, id, &found);
            }
        }
        // The ids differ if the generation was too high to be accepted.
        if id == TableId::of(name) && !self.shares(from, id) {
            self.cx.catalog.set_mismatch(id, from, None);
            self.merge_control(now).meet(from, id);
        }
    }

    fn refuse_peer(&mut self, from: Incarnation, table: &str, error: TableConfigError) {
        let peer = self.cx.links.name(from).into();
        self.cx.effects.notify(Notice::Refused { table: table.into(), peer, error });
    }

    /// Handles a peer whose declaration is incompatible with ours: the table is not replicated
    /// between the two nodes, and no write here waits for the peer.
    fn on_mismatch(&mut self, from: Incarnation, id: TableId, found: &Mismatch) {
        if self.shares(from, id) {
            self.part_from(from, id);
        }
        self.cx.catalog.set_mismatch(id, from, Some(found));
        // Report only a declaration that is in use: an unused one is soon replaced by ours.
        if found.lasts {
            let mismatch = self.cx.catalog[id].mismatch(self.cx.links.name(from), &found.theirs);
            self.cx.effects.notify(Notice::Mismatch(mismatch));
        }
    }
}

// MERGED: The calls of programs and operators that change no declaration.

impl<T: TableHost> Node<T> {
    /// Asks the leader of `table` to execute an operation. [`Effect::Replied`] follows once,
    /// unless [`Node::cancel_request`] is called. By then this node has the write that the reply names.
    pub fn request(
        &mut self,
        now: Millis,
        table: TableId,
        new_request: NewRequest,
    ) -> (RequestId, Vec<Effect>) {
        let id = self.leaders.request(&mut self.cx, &self.replication, now, table, new_request);
        (id, self.cx.effects.take())
    }

    /// Drops a request that no caller waits for any more. The request may have been executed, or
    /// may still be.
    pub fn cancel_request(&mut self, table: TableId, id: RequestId) {
        self.leaders.cancel_request(table, id);
    }

    /// Replaces the call of an unanswered request, for all further attempts. An earlier attempt may
    /// still be executed, so the caller must accept the reply to either call.
    pub fn rewrite_request(
        &mut self,
        table: TableId,
        id: RequestId,
        rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>,
    ) {
        self.leaders.rewrite_request(table, id, rewrite);
    }

    /// Sends the leader of `table` a call that writes nothing, ahead of the requests that wait
    /// here. It is sent once, or not at all if there is no leader, and gets no answer.
    pub fn send_unqueued(&mut self, table: TableId, call: Arc<[u8]>) -> Vec<Effect> {
        self.leaders.send_unqueued(&mut self.cx, table, call);
        self.cx.effects.take()
    }

    /// Makes the nodes choose a leader of `table`. Without this call, they do so for an `eventual`
    /// table only at its first request.
    pub fn collect_leases(&mut self, now: Millis, table: TableId) -> Vec<Effect> {
        if self.cx.catalog.has(table) {
            self.leaders.want(&mut self.cx, &self.replication, now, table);
        }
        self.cx.effects.take()
    }

    /// Dials the lost peers until they are linked, whatever
    /// [`Settings::reconnect`](crate::Settings::reconnect) says.
    pub fn reconnect(&mut self, now: Millis) -> Vec<Effect> {
        self.membership.reconnect(&mut self.cx, now);
        self.cx.effects.take()
    }

    /// Makes this node lead before all nodes that have not called this, whatever their names.
    pub fn prefer_as_leader(&mut self, now: Millis) -> Vec<Effect> {
        self.leaders.prefer();
        self.lead_anew(now)
    }

    /// Makes this node lead `table` only while no other can, or ends that.
    pub fn set_overdue(&mut self, now: Millis, table: TableId, is_overdue: bool) -> Vec<Effect> {
        self.leaders.set_overdue(table, is_overdue);
        self.lead_anew(now)
    }

    /// Makes this node lead only while no other can, or ends that. The next event applies it.
    ///
    /// After a long pause the driver executes no request until all former peers have answered. If
    /// one of them has died, that takes a silence timeout, for which another node should lead.
    pub fn set_stalled(&mut self, is_stalled: bool) {
        if self.leaders.set_stalled(is_stalled) {
            self.cx.wake_all();
        }
    }

    /// Updates the leadership of all tables, and returns the effects. After a merge, the leader of
    /// one island must not lead both, even briefly, before it holds the leases of the other.
    fn lead_anew(&mut self, now: Millis) -> Vec<Effect> {
        self.cx.wake_all();
        let concerned = self.cx.active_tables.take_concerned();
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.cx.effects.take()
    }

    /// Applies an operator's approval: the table merges with every peer that it is held apart from.
    pub fn approve(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).approve(name)?;
        Ok(self.lead_anew(now))
    }

    /// Applies an operator's choice of this node's side. The content of this island replaces that
    /// of every peer from which the table is held apart.
    pub fn choose(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).choose(name)?;
        Ok(self.cx.effects.take())
    }

    /// Starts or ends a rehearsal. During a rehearsal, every table is held apart from islands that
    /// return, whatever its declaration, so that operators can see what a join would do.
    /// Afterwards, tables with `merge=auto` join.
    pub fn rehearse(&mut self, now: Millis, on: bool) -> Vec<Effect> {
        self.merge_control(now).rehearse(on);
        self.lead_anew(now)
    }

    /// Pauses a table on this node ([`Table::pause`](crate::Table::pause)). No peer counts as
    /// synced any more.
    pub fn pause(&mut self, id: TableId) {
        if self.cx.catalog.has(id) {
            self.replication.pause(&self.cx, id);
            self.cx.wake(id);
        }
    }

    /// Resumes a paused table, and requests a sync from every peer that carries the table.
    pub fn unpause(&mut self, now: Millis, id: TableId) -> Vec<Effect> {
        if self.cx.catalog.has(id) {
            self.replication.unpause(&mut self.cx, now, id, self.leaders.open_copies(id));
            self.cx.wake(id);
        }
        self.cx.effects.take()
    }

    /// Forgets a member that is down, on all nodes.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: the member is unknown, is this node, or is up.
    pub fn forget(&mut self, name: &str) -> Result<Vec<Effect>, AdminError> {
        let was_node = self.cx.nodes.knows_name(name);
        match self.membership.forget(&mut self.cx, &mut self.replication, name) {
            // A node that waits for its cluster may be waiting for a former member.
            Err(AdminError::UnknownNode { .. }) if was_node && self.cx.join.is_pending() => {}
            forgotten => forgotten?,
        }
        self.cx.join.stop_expecting(name);
        Ok(self.cx.effects.take())
    }

    /// Returns true if this node executes the requests of any table.
    pub fn leads_any_table(&self) -> bool {
        self.leaders.serves_any()
    }

    /// Announces that this node leaves: the peers stop waiting for it, and do not count it as down.
    pub fn leave(&mut self) -> Vec<Effect> {
        self.membership.leave(&mut self.cx);
        self.cx.effects.take()
    }

    /// Returns true if this node has said goodbye, and no request of a peer depends on it any more.
    pub fn is_released(&self) -> bool {
        self.cx.links.have_released()
    }

    /// Wakes all tables. Returns those that were at rest. The simulator checks that a tick then
    /// finds nothing to do for them.
    pub fn wake_resting(&mut self) -> Vec<TableId> {
        self.cx.wake_dirty();
        let awake = self.cx.active_tables.awake();
        let resting = self.cx.catalog.ids().filter(|id| !awake.contains(id)).collect();
        self.cx.wake_all();
        resting
    }
}
