//! The state machine of one node, [`Node`], which makes all decisions that are not on the write
//! path.
//!
//! It decides which addresses to dial, who belongs to the cluster, which tables exist, when to
//! sync, and who leads. Ops and acknowledgements do not pass through it: they go straight from a
//! link to their table.
//!
//! # Driving it
//!
//! The driver keeps the `Node` behind one lock, passes each [`Event`] to [`Node::handle`], and
//! carries out the returned [`Effect`]s in order. It also calls [`Node::respond_step`] when a link
//! can take more data, and [`Node::finish_sync_step`] while that has work.
//!
//! For example, a new node B starts beside a running node A:
//!
//! 1. The event `Discovered` yields the effect `Dial`. After the handshake, the driver reports
//!    `Linked`.
//! 2. A announces its tables. B creates each table, attaches A (begins to send A its ops), and
//!    requests a sync.
//! 3. When every table is synced, B has *joined*. Its tables *open*, which yields the effect
//!    `Writable`.
//! 4. A and B elect a leader for each table that needs a leader.
//!
//! # Queries
//!
//! The driver changes the node machine with events, and reads it through queries. For example,
//! [`Node::join_state`] says how far the node has come in joining its cluster, and
//! [`Node::unsynced_peers`] names the peers with which a table is not synced yet.
//!
//! After a network partition, each side may keep its own leader until the two have merged. Load
//! balancers and Sentinels send clients to the nodes that have a *majority*, so several queries say
//! which peers count for it.
//!
//! Invariant: no query changes anything.
//!
//! # Terms
//!
//! - A node *announces* a table by sending a peer the table's name and config.
//! - A config is *in use* once the table has opened under it on some node. Two configs are
//!   *incompatible*, a *mismatch*, if neither can be altered into the other.
//! - A *side* is a group of nodes that stayed connected during a network partition.
//! - The merge of a table with a peer is *blocked* while the two nodes are linked but do not
//!   exchange the table's writes, because a decision or free memory is missing.
//! - A node *bootstraps* a cluster if it finds no cluster to join.
//!
//! # Tables that sleep
//!
//! A node may have thousands of idle tables, so a tick visits only the tables that are *awake*. An
//! event or a write wakes a table, and the table goes back to sleep once no part has work for it.
//!
//! # Parts
//!
//! | module | subject |
//! |---|---|
//! | `context` | the state that all parts share, such as `links`, `clocks` and the `catalog` |
//! | `bootstrap` | dialling, and joining or bootstrapping a cluster |
//! | `membership` | gossip, and the effects of nodes that come and go |
//! | `anti_entropy` | when to sync with which peer, and the reports of `seen` |
//! | `blocked_merge` | merges that wait for a decision or for memory |
//! | `leadership` | elections, and requests to the leader |
//!
//! This file passes events and calls on to the parts, and has the decisions that need several of
//! them.
//!
//! Invariant: the parts only get ids of tables that are in the catalog. This file checks every id
//! that comes from outside.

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

pub use anti_entropy::{ResponseProgress, SyncWindow};
pub use catalog::{NewTable, TableHost};
pub use event::{
    BlockedMergeView, DialResult, Effect, Event, LinkView, MemoryShortfall, Notice, TableView,
    UnreadyReason, UnsharedWrites,
};
pub use settings::{BootstrapRule, Settings};

use crate::causality::VersionVector;
use crate::cluster_time::ClusterClock;
use crate::config::{ConfigHistory, OwnerDown, TableConfig, TableConfigError};
use crate::error::{AdminError, CreateTableError, TableConfigMismatch};
use crate::id::{Incarnation, NodeId, TableId, split_name};
use crate::liveness::Liveness;
use crate::membership::{MembershipList, NodeInfo};
use crate::message::{Dropped, JoinState, Message, SyncBody, SyncPurpose};
use crate::replica::SweepScope;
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

/// Limits the retries of a merge that is estimated to fit into memory, but then runs short of
/// memory before it has merged anything. After this many such attempts in a row, the merge runs
/// without memory checks (rule "Memory for a sync").
///
/// A limit of 1 would be too low, because one concurrent write on either node can make an attempt
/// fail although the estimate was right.
const MAX_STALLS: u8 = 3;

/// The maximum number of tables on a node. Once the node has that many, it ignores any further
/// table that a peer announces, and notifies the operator.
const MAX_PEER_TABLES: usize = 32_768;

/// The state machine of one node. `T` gives it access to the tables.
pub struct Node<T> {
    cx: Context<T>,
    replication: Replication,
    blocked_merges: BlockedMerges,
    leaders: Leaders,
    encounters: ClusterEncounters,
    membership: Membership,
    strict_names: StrictNames,
}

/// Events: the entry point, and the dispatch of messages and ticks.
impl<T: TableHost> Node<T> {
    /// Creates a node that knows no other node and has no tables.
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

    /// Handles one event. `now` is the driver's monotonic time. Returns the effects that the driver
    /// must carry out, in this order.
    pub fn handle(&mut self, now: Millis, event: Event) -> Vec<Effect> {
        // Fast path: requests to a leader and their replies come in thousands. They cannot affect
        // dialling, joining or elections, so they skip the steps below.
        if event.is_request_or_reply() {
            self.on_event(now, event);
            return self.cx.effects.take();
        }
        if let Some(table) = event.table() {
            self.cx.wake(table);
        }
        self.on_event(now, event);
        // The order matters, because each step may enable the next step.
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

    /// Reads the machine's wall clock with `wall`, if `event` asks for that clock. The driver calls
    /// this before [`Node::handle`]. Without this call, the node replies with the reading of its
    /// last tick, and a peer may count a wrong clock that has been corrected since.
    pub fn read_wall_for(&mut self, now: Millis, event: &Event, wall: impl FnOnce() -> Millis) {
        if let Event::Received { message: Message::ClockRequest { .. }, .. } = event {
            self.cx.clocks.read_wall(now, wall());
        }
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
            Event::Arriving { from } => cx.links.on_arriving(now, from),
            Event::LinksSampled(samples) => cx.on_links_sampled(now, &samples),
            Event::Woken { paused } => cx.liveness.resumed(paused, now),
            Event::Resumed { peer, table } => {
                leaders.resend_requests(now, peer, table);
                // The send queue to the peer has dropped ops, and the peer acknowledges no later op
                // until a sync has brought it the dropped ones. If the peer is still catching up
                // with this node after a partition, that sync must wait for the end of the entire
                // merge. That may take long, so writers must not wait for the peer.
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
            // The requests that were sent through the peer may be lost. Another leader may know
            // their results.
            self.leaders.resend_requests(now, peer, table);
            self.stop_sharing(peer, table);
        }
    }

    /// Stops sharing `table` with `peer`, in every part of the node.
    fn stop_sharing(&mut self, peer: Incarnation, table: TableId) {
        self.cx.catalog.set_mismatch(table, peer, None);
        self.replication.detach(&self.cx, peer, table);
        self.blocked_merges.forget(peer, table);
        self.leaders.forget(&self.cx, peer, table);
    }

    /// Returns true if `peer` has the table with a compatible config, whether or not their merge is
    /// blocked.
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
            Message::TableConfig { name, config, history } => {
                self.on_table_config(now, from, &name, &config, &history);
            }
            Message::Withdrawn { table } => self.on_withdrawn(from, table),
            // Ignore messages about unknown tables. A table that is dropped and created again gets
            // a new id, and one of the two nodes may not have learned of the drop yet.
            _ if message.table().is_some_and(|table| !cx.catalog.has(table)) => {}
            Message::Dropped(all) => all.iter().for_each(|one| self.learn_drop(Some(from), one)),
            Message::Attach { table, seq } => self.on_attach(now, from, table, seq),
            Message::Ack { table, seq } => cx.catalog.with(table, |it| it.on_ack(from, seq)),
            Message::Sync { table, session, body } => self.on_sync(now, from, table, session, body),
            Message::Report { table, about, seen, fingerprint } => {
                self.on_report(now, from, table, about, &seen, fingerprint);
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
                // A peer sends `Join` after the configs of all its tables. So each table can now
                // decide whether to sync from the peer, or to stop waiting for it.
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

    /// Handles a report about the node `about`, which `from` has sent or forwarded.
    fn on_report(
        &mut self,
        now: Millis,
        from: Incarnation,
        table: TableId,
        about: Incarnation,
        seen: &VersionVector,
        fingerprint: u64,
    ) {
        // A linked node sends its own reports, which may have overtaken a forwarded one.
        let is_latest = about == from || !self.replication[table].has_peer(about);
        let fingerprint = is_latest.then_some(fingerprint);
        let needs_sync =
            self.cx.catalog.with(table, |it| it.on_report(about, seen, fingerprint, now));
        // The report may show writes whose origin sends no ops to this node. Only a sync with the
        // sender can bring those writes. But do not sync if the sender is a *rival*: it has the
        // writes of another side of a partition, and the merge with that side still needs a
        // decision.
        if needs_sync && !self.merge_control(now).is_rival(from, table) {
            self.replication.request_sync(&mut self.cx, now, from, table);
        }
        // A forwarded report says nothing about its sender.
        if about == from {
            self.replication.on_own_report(&self.cx, table, from);
            self.merge_control(now).on_own_seen(from, table);
        }
    }

    fn on_tick(&mut self, now: Millis, wall: Millis) {
        self.membership.advance(&mut self.cx, &mut self.replication, now);
        self.end_flapping(now);
        self.encounters.tick(&self.cx, &self.replication, now);
        // Mark the recently written tables as active before `clocks.tick`. A node with active
        // tables sends heartbeats to every peer, whereas an idle node may ping only a few peers.
        self.cx.wake_dirty();
        let is_at_rest = self.is_at_rest();
        self.cx.clocks.tick(now, wall, is_at_rest, &self.cx.links, &mut self.cx.effects);
        // Gossip comes before the reports, which may be about nodes that a peer does not know yet.
        self.membership.announce(&mut self.cx);
        let awake = self.cx.active_tables.tables_for_tick();
        let rivals = self.merge_control(now).notify_rivals(&awake);
        let lacks_memory = |peer, id| self.blocked_merges.lacks_memory(peer, id);
        self.replication.tick(&mut self.cx, now, &awake, lacks_memory, &rivals);
        self.merge_control(now).tick(&awake);
        if self.cx.active_tables.begin_round(now, self.cx.settings.report_interval) {
            self.replication.report(&mut self.cx, now, &awake);
            awake.into_iter().for_each(|table| self.end_table_tick(table));
        }
    }

    /// Makes writers wait again for the flapping peers (whose links kept breaking) once their
    /// penalty time is over and they have caught up in every table.
    fn end_flapping(&mut self, now: Millis) {
        let Context { liveness, catalog, .. } = &mut self.cx;
        let has_caught_up = |peer| {
            catalog.iter().all(|(id, entry)| {
                // A table with a blocked merge or a config mismatch sends the peer nothing, so it
                // cannot lag.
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

    /// Ends a tick's work on a table. If the table has siblings, tells the driver to apply the
    /// conflict policy. If the table has no pending work, later ticks skip it until an event or a
    /// write wakes it.
    fn end_table_tick(&mut self, table: TableId) {
        let cx = &mut self.cx;
        let entry = &cx.catalog[table];
        let has_siblings = cx.catalog.with(table, |table_state| table_state.has_siblings());
        if has_siblings {
            let rank = cx.joined_peers().filter(|peer| **peer < cx.settings.id).count();
            // A table with `owner_down=hide` never replaces siblings by one new write. The siblings
            // may have different owners, and the new write could have only one owner.
            let keeps = entry.config.owner_down == OwnerDown::Keep;
            cx.effects.push(Effect::ResolveConflicts {
                table,
                rank: (keeps && entry.writable).then_some(rank),
            });
        }
        let is_idle = entry.writable
            && !has_siblings
            && !self.blocked_merges.has_any(table)
            && self.replication.is_at_rest(cx, table)
            && self.leaders.is_at_rest(cx, &self.replication, table);
        cx.active_tables.end_table_tick(table, is_idle);
    }
}

/// Joining the cluster, and opening tables for reads and writes (rule "Joining a cluster").
impl<T: TableHost> Node<T> {
    /// Lists the reasons why the node does not serve clients; empty if the node is ready.
    ///
    /// A node that has joined stays ready when it loses its peers, and during the syncs with peers
    /// that return. The initial sync of a newly created table does not count either, because it
    /// would make all nodes unready at once.
    pub fn unready(&self, now: Millis) -> Vec<UnreadyReason> {
        let cx = &self.cx;
        let mut missing = self.obstacles(now);
        for (id, entry) in cx.catalog.iter() {
            if !entry.mismatches.is_empty() {
                missing.push(UnreadyReason::Mismatch(id));
            }
            if entry.is_paused {
                missing.push(UnreadyReason::Paused(id));
            } else if !entry.writable && !entry.is_late {
                missing.push(UnreadyReason::InitialSync(id));
            }
        }
        missing
    }

    /// Lists the reasons why this node may not bootstrap (start) a new cluster. The list is empty
    /// if the node may bootstrap. It is also empty if no bootstrap is needed, because this node or
    /// a linked peer already belongs to a cluster.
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

    /// Returns true if this node has joined its cluster, and may be waiting for a peer in order to
    /// open a table or to elect a leader.
    ///
    /// The driver must then send the peers extra pings. These reveal quickly whether a peer is
    /// [unresponsive](crate::PeerState::Unresponsive), and both steps can go on without such a
    /// peer.
    pub fn awaits_peers(&self, now: Millis) -> bool {
        let is_waiting = |id: &TableId| {
            self.cx.catalog.get(*id).is_some_and(|it| !it.writable)
                || self.leaders.is_electing(&self.cx, *id)
        };
        // Also probe for a while after a link has ended. Suppose that the leader A has died, and
        // that C is suspended. C's last announcement still offers a route to A, so this node may
        // use that route instead of starting an election.
        let has_lost_link = self.cx.links.has_lost_any_within(now, PROBE_AFTER_LINK_LOSS);
        self.cx.join.has_joined()
            && (has_lost_link || self.cx.active_tables.awake().iter().any(is_waiting))
    }

    /// Marks this node as joined if that is possible now. Then sends its `JoinState` (searching,
    /// joining or joined) to each peer that does not know the current state.
    fn drive_join(&mut self, now: Millis) {
        if self.cx.join.is_pending()
            && let Some(notice) = self.join_notice(now)
        {
            self.cx.join.complete();
            self.cx.wake_all();
            self.cx.effects.notify(notice);
        }
        self.cx.join.announce(&self.cx.links, &mut self.cx.effects);
    }

    /// Decides whether this node may now count as *joined*: a full member of a cluster, whose
    /// tables may open. If so, returns the notice that tells the operator how it has joined. There
    /// are three ways:
    ///
    /// - A linked peer has joined, and all tables have completed their initial sync.
    /// - No cluster was found, and the node may bootstrap a new one.
    /// - The node is cut off from its cluster, but has the snapshot of a zonal table, and may serve
    ///   its site with that data (see "Restarting a site" in `bootstrap.rs`).
    fn join_notice(&mut self, now: Millis) -> Option<Notice> {
        if self.cx.links.any_joined() {
            self.cx.join.on_cluster_reached(now);
            // A node that joined during its initial sync would serve reads that miss records.
            return self.has_all_tables(now).then_some(Notice::Joined { bootstrapped: false });
        }
        if self.obstacles(now).is_empty() {
            return Some(Notice::Joined { bootstrapped: true });
        }
        let Context { join, settings, links, .. } = &self.cx;
        let may_restart = join.may_restart_site(now, settings, links, self.membership.dials());
        may_restart.then_some(Notice::SiteRestarted)
    }

    /// Returns true if no table still waits for its initial sync or for a peer, so that all tables
    /// may open.
    fn has_all_tables(&mut self, now: Millis) -> bool {
        let first = self.cx.join.lacking();
        let lacking = self.cx.catalog.ids_from(first).find(|id| !self.may_open(now, *id));
        lacking.inspect(|id| self.cx.join.wait_for(*id)).is_none()
    }

    /// Begins the initial sync of the empty tables among `concerned`, which are the tables that the
    /// current event has touched.
    fn begin_initial_syncs(&mut self, now: Millis, concerned: &[TableId]) {
        // With a memory limit, first let the tables that were loaded from snapshots sync. Their
        // syncs may remove outdated records, and so free the memory that the empty tables need
        // (rule "Memory for a sync").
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

    /// Opens those tables for reads and writes whose initial sync is over, if the node has joined.
    /// Looks only at `concerned`, the tables that the current event has touched. Each peer first
    /// gets time to say whether it has the table too.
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
        // There is no peer to sync from: none was ever linked, all linked peers have an
        // incompatible config, or the link broke during the first sync and no peer came back.
        let nobody = !state.has_peers()
            && !self.cx.links.were_lost_within(now, self.cx.settings.startup_timeout);
        // A peer whose merge is blocked for lack of memory may be the only node with the table's
        // records. So in that case the table opens only after a sync with a peer that already
        // serves the table (rule "Memory for a sync").
        let lacks_memory =
            self.blocked_merges.peers(id).any(|peer| self.blocked_merges.lacks_memory(peer, id));
        // Suppose that the table has copied only a part of its records from one side of a
        // partition, and has then lost its links to that side. The remaining peers may belong to
        // the other side, with which the merge is blocked, and cannot send the rest. The table must
        // not open with that partial content (rule "Siblings").
        let is_torn =
            self.blocked_merges.has_any(id) && self.blocked_merges.lacks_adopted(&self.cx, id);
        let is_complete =
            state.has_all_records(&self.cx) || nobody && !is_torn || self.is_synced_in_site(id);
        !awaits && if lacks_memory { state.has_synced_with_open() } else { is_complete }
    }

    /// Returns true for a newly created zonal table that is synced with all peers of this node's
    /// site. Such a table may open without waiting for other sites.
    fn is_synced_in_site(&self, id: TableId) -> bool {
        let state = &self.replication[id];
        let mut near = state.peers().filter(|peer| !self.cx.is_remote(id, *peer));
        self.cx.catalog[id].opens_in_its_site() && near.all(|peer| state.is_synced_with(peer))
    }

    /// Returns true if the table must wait for a linked peer, because that peer has not yet said
    /// that it has the table too, and may still do so. Such a peer may have records for the table.
    fn awaits_config(&self, now: Millis, id: TableId) -> bool {
        let entry = &self.cx.catalog[id];
        let state = &self.replication[id];
        let counts = |link: &Link| !(link.is_remote && entry.opens_in_its_site());
        self.cx.links.iter().filter(|(_, link)| counts(link)).any(|(peer, link)| {
            // A peer whose merge is blocked may still turn out to be the source of the initial
            // sync. So keep waiting for that peer, unless it is known to be on another side of a
            // partition, or the table has another peer to sync from.
            let has_sent_config = state.has_peer(peer)
                // A peer with an incompatible config counts only if the table has opened under that
                // config somewhere. Otherwise the peer is about to switch to this node's config, so
                // the first write must wait for the peer.
                || entry.mismatches.get(&peer).is_some_and(|mismatch| mismatch.is_in_use)
                || self.blocked_merges.is_diverged(peer, id)
                || self.blocked_merges.has(peer, id) && state.has_peers();
            // A peer sends its join state after the configs of all its tables. So until `link.join`
            // is set, the config of this table may still come. That wait needs no timeout, because
            // a peer that sends nothing at all loses its link.
            let since = link.since.max(entry.created);
            let may_send_config = now.since(since) < self.cx.settings.startup_timeout
                && !self.cx.liveness.is_unresponsive(peer);
            link.join.is_none() || !has_sent_config && may_send_config
        })
    }
}

/// The messages and the steps of syncs.
impl<T: TableHost> Node<T> {
    /// Returns true if there is work for [`Node::respond_step`] or [`Node::finish_sync_step`].
    pub fn has_syncs(&self) -> bool {
        self.replication.has_syncs()
    }

    /// The peers that are waiting for a sync response, or for the rest of one.
    pub fn requesting_peers(&self) -> BTreeSet<Incarnation> {
        self.cx.links.peers().filter(|peer| self.replication.is_responding(*peer)).collect()
    }

    /// Does a bounded step of the sync responses to the peer `to`. The driver calls this when the
    /// link can take more data.
    pub fn respond_step(&mut self, to: Incarnation) -> ResponseProgress {
        self.respond_step_within(to, SyncWindow::UNLIMITED, |_| true)
    }

    /// Does the same as [`Node::respond_step`], but respects the link's flow control. It chooses
    /// only a response that `window` allows, and for whose table `has_queue_space` is true. Returns
    /// [`ResponseProgress::Idle`] if there is no such response.
    pub fn respond_step_within(
        &mut self,
        to: Incarnation,
        window: SyncWindow,
        has_queue_space: impl Fn(TableId) -> bool,
    ) -> ResponseProgress {
        self.replication.response_step(&self.cx, to, window, has_queue_space)
    }

    /// Does a bounded step of the last phase of a sync whose response has arrived completely. That
    /// phase removes the dead versions, and advances `seen`. Returns `None` when no work is left.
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
        // This sync may be the last one that the node needed in order to join its cluster, to open
        // a table, or to begin executing requests as a leader.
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
        // Acknowledge the peer's ops again. An acknowledgement never extends past missing ops, and
        // the sync may have brought the missing ones.
        if let Some(seq) = self.cx.catalog.with(table, |table_state| table_state.ack_for(peer)) {
            self.cx.effects.send(peer, Message::Ack { table, seq });
        }
        if self.cx.catalog.with(table, |it| it.take_repeat(peer)) {
            self.replication.request_sync(&mut self.cx, now, peer, table);
        }
    }

    fn on_attach(&mut self, now: Millis, from: Incarnation, id: TableId, seq: u64) {
        self.merge_control(now).on_attach(from, id);
        // The peer sends `Attach` ("my ops follow from here") also after its send queue has
        // overflowed. The dropped messages may have included replies to this node's requests.
        self.leaders.resend_requests(now, from, id);
        if self.cx.catalog.with(id, |table| table.on_attach(from, seq)) == OpArrival::Gap {
            self.replication.request_sync(&mut self.cx, now, from, id);
        }
    }

    /// Handles the message that the peer `from` has blocked the merge of a table, while this node
    /// still replicates the table with that peer.
    ///
    /// This node blocks the merge too if the peer demands that (`must_block`), or if the two nodes
    /// have meanwhile taken the writes of different sides of a partition (see "Adopting a side" in
    /// `blocked_merge.rs`). This node's writers and its initial sync then no longer wait for the
    /// peer.
    fn on_merge_blocked(&mut self, now: Millis, from: Incarnation, id: TableId, must_block: bool) {
        if !self.replication[id].has_peer(from) {
            return;
        }
        if must_block {
            self.stop_sharing(from, id);
            self.merge_control(now).block_again(from, id);
        } else if self.merge_control(now).is_rival(from, id) {
            self.stop_sharing(from, id);
            self.merge_control(now).block_rival(from, id);
        } else if !self.replication[id].has_sent_full_report(from) {
            // A peer normally gets this node's complete `seen` in a sync response. This peer
            // requests no sync, so send it a full report instead.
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
        // A *preview* is a sync that only finds out what a merge would do, and changes nothing. So
        // even a peer whose merge is blocked may request a preview.
        if matches!(&body, SyncBody::Request(request) if request.purpose != SyncPurpose::Preview) {
            self.merge_control(now).on_sync_request(from, table);
            if self.blocked_merges.withholds_content(from, table) {
                return;
            }
        }
        // A peer with an incompatible config gets none of the table's content.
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
            let high_water_mark = chunk.seen_since.iter().chain(chunk.high_water_mark.iter());
            self.merge_control(now).check_response(sync, high_water_mark);
        }
        let is_begin = matches!(body, SyncBody::Begin(_));
        self.replication.on_sync(&mut self.cx, now, sync, body, is_open);
        // Check a `Begin` only after handling it. The check needs the peer's `seen`, which the
        // message carries. The late check is safe, because a `Begin` changes no record.
        if is_begin {
            self.merge_control(now).check_response(sync, core::iter::empty());
        }
    }
}

/// Syncs that do not fit into memory (rule "Memory for a sync").
impl<T: TableHost> Node<T> {
    /// Decides what happens to the merge with `peer`, now that a size estimate has measured the
    /// memory that it will `need` (rule "Memory for a sync"). There are three outcomes:
    ///
    /// - The node merges, and evicts keys to make space.
    /// - The merge fits if the node first *prunes*: it removes the records that the peer has
    ///   deleted before the merge, instead of at its end.
    /// - The node blocks the merge until there is enough memory.
    fn on_estimated(&mut self, now: Millis, peer: Incarnation, id: TableId, need: MemoryNeed) {
        let memory = self.replication.memory_for(&self.cx, id);
        let missing = memory.map_or(0, |memory| memory.missing(need.bytes));
        let has_free_memory = memory.is_none_or(|memory| memory.has_space_for(need.bytes));
        let stalls = match self.replication[id].admission(peer).filter(|_| !need.has_merged) {
            Some(Admission::Pruned { stalls }) => stalls + 1,
            Some(_) => 1,
            None => 0,
        };
        // Evict only if this node has records that the peer lacks. Otherwise the merged table is
        // the peer's table, which fits on the peer. So the peer has already evicted what was
        // necessary, or the two nodes have different memory limits.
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
        // The table that should evict keys may not be open yet, as on a starting node, and then
        // cannot evict. This node requests the sync again later. Meanwhile the peer merges this
        // node's records, and evicts keys there.
        let peer_evicts = cache.is_some_and(|cache| !self.cx.catalog[cache].writable);
        if is_blocked && (admission.is_some() || peer_evicts) {
            self.merge_control(now).on_enough_memory(peer, id);
        } else if !peer_evicts {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_need(peer, id, need.bytes);
        }
    }

    /// Handles the message that `peer` has `missing` bytes too little memory to merge this node's
    /// table. The two nodes then stop replicating the table. 0 means that the peer has enough
    /// memory again.
    fn on_out_of_memory(&mut self, now: Millis, peer: Incarnation, id: TableId, missing: u64) {
        let is_news = missing > 0 || self.blocked_merges.lacks_memory(peer, id);
        if is_news && self.shares(peer, id) {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_out_of_memory(peer, id, missing);
        }
    }

    fn stop_replicating(&mut self, peer: Incarnation, id: TableId) {
        if self.replication[id].has_peer(peer) || self.blocked_merges.is_overriding(peer, id) {
            self.stop_sharing(peer, id);
        }
    }

    /// Returns the table that should evict keys to free `missing` bytes for a merge of the table
    /// `id`.
    ///
    /// The table `id` itself is chosen if it can evict anything, because it can also evict the keys
    /// that the merge brings. Otherwise the table with the most evictable bytes is chosen, if they
    /// are enough.
    fn cache_for(&self, id: TableId, missing: u64) -> Option<TableId> {
        let catalog = &self.cx.catalog;
        let largest = || catalog.iter().map(|(id, _)| (catalog.host().evictable(id), id)).max();
        let other = || largest().filter(|(bytes, _)| *bytes > missing).map(|(_, id)| id);
        (catalog.host().evictable(id) > 0).then_some(id).or_else(other)
    }
}

/// Creating, restoring, altering and dropping tables, on this node or for a peer.
impl<T: TableHost> Node<T> {
    /// Creates a table on this node, and announces it to the cluster. Nothing changes if the table
    /// already exists, and `config` is its current config or one of its earlier configs.
    ///
    /// # Errors
    ///
    /// If the config is invalid or differs from that of the existing table, or if there are too
    /// many tables.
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
            // The id is a hash, so two names may have the same id.
            if entry.name != name || !agrees {
                return Err(self.refuse(id, config));
            }
            return Ok((id, Vec::new()));
        }
        // This limit applies only to tables that are created here. Tables that peers announce have
        // the higher limit `MAX_PEER_TABLES`, because all nodes need the same tables.
        if self.cx.catalog.len() >= CreateTableError::MAX_TABLES {
            return Err(CreateTableError::TooMany(name.into()));
        }
        self.add_table(now, name, &config, &ConfigHistory::default());
        let concerned = self.cx.active_tables.take_concerned();
        self.open_tables(now, &concerned);
        Ok((id, self.cx.effects.take()))
    }

    /// The error for a caller whose config differs from that of the table `id`.
    fn refuse(&self, id: TableId, ours: TableConfig) -> CreateTableError {
        let entry = &self.cx.catalog[id];
        CreateTableError::Mismatch(Box::new(TableConfigMismatch {
            table: entry.name.clone(),
            peer: self.cx.settings.id.name.clone(),
            ours,
            theirs: entry.config.clone(),
        }))
    }

    /// Creates a table with the config that an earlier process of this node has saved in a
    /// snapshot. The snapshot must be [replayed] before the node handles any event. The table then
    /// fetches only the difference from each peer. It opens for writes after the first sync, or
    /// when no peer is found (rule "Joining a cluster").
    ///
    /// `nodes` is the membership list of the earlier process, including that process itself. It is
    /// merged like a peer's gossip, so a write becomes stable only once those nodes have it too. A
    /// listed process does not count if its node has restarted since.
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
        // Replace an existing table whose config is incompatible with the snapshot's, if that table
        // has never opened on any node. A peer's config would replace such a table too.
        let is_unused =
            |entry: &CatalogEntry| !entry.config.can_become(&config) && !entry.history.is_settled();
        if self.cx.catalog.get(id).is_some_and(is_unused) {
            self.remove_table(id);
        }
        // The table may exist already, perhaps with an older config.
        if let Some(entry) = self.cx.catalog.get(id) {
            if !entry.config.can_become(&config) {
                return Err(self.refuse(id, config));
            }
            if history.wins_over(&config, &entry.history, &entry.config) {
                self.cx.adopt(id, &config, &history);
            }
            return Ok((id, self.cx.effects.take()));
        }
        // Learn the nodes before creating the table. A table with `owner_down=hide` must refuse the
        // snapshot's records whose owner has been replaced by a newer process of the same name.
        self.learn_nodes(now, nodes);
        self.add_table(now, base, &config, &history);
        self.cx.catalog.settle(id);
        self.replication.on_restored(id);
        if config.is_zonal() {
            self.cx.join.on_zonal_snapshot();
        }
        Ok((id, self.cx.effects.take()))
    }

    /// Adds the nodes that an earlier process knew to the membership list, as [`Node::restore`]
    /// does.
    pub fn restore_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) -> Vec<Effect> {
        self.learn_nodes(now, nodes);
        self.cx.effects.take()
    }

    /// Starts the timeouts of the search for peers. Call this when all snapshots are loaded, before
    /// the first event.
    pub fn begin_search(&mut self, now: Millis) {
        self.cx.join.begin_search(now);
    }

    fn learn_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) {
        let Node { cx, replication, membership, .. } = self;
        membership.learn(cx, replication, now, Incarnation::NOBODY, nodes);
    }

    /// Sets the names of the strict tables, which the Raft log creates and drops
    /// (rule "Strict tables").
    ///
    /// If an ordinary table has such a name, and has never opened on any node, it is removed. It is
    /// not created for a peer either. An ordinary table that has opened somewhere stays, and is
    /// replicated as before.
    pub fn set_strict_names(&mut self, now: Millis, names: BTreeSet<String>) -> Vec<Effect> {
        for name in self.strict_names.set_names(names) {
            let Some(id) = self.cx.catalog.find(&name) else { continue };
            self.cx.catalog.settle_if_written(id);
            if !self.cx.catalog[id].history.is_settled() {
                self.withdraw_table(id);
                continue;
            }
            // Send the peers the table's config again. When they first got the config, the table
            // may not have opened yet. They would then have left the name to the strict table.
            self.cx.send_config_to_all(id);
        }
        self.retry_postponed_configs(now);
        self.cx.effects.take()
    }

    /// Removes a table that has never opened, and tells the peers. Otherwise they would wait for
    /// this node's records, and would not start replicating again if the table came back.
    fn withdraw_table(&mut self, table: TableId) {
        self.remove_table(table);
        for to in self.cx.links.peers() {
            self.cx.effects.send(to, Message::Withdrawn { table });
        }
    }

    /// Handles a peer that has removed its replica of `table`. For this table, both nodes return to
    /// the state of a new link: they replicate it again once each has the other's config.
    fn on_withdrawn(&mut self, from: Incarnation, table: TableId) {
        self.strict_names.forget_config(from, table);
        if let Some(entry) = self.cx.catalog.get(table) {
            self.cx.effects.send(from, entry.config_message());
            self.stop_sharing(from, table);
        }
    }

    /// Handles the configs that peers have sent under the names of strict tables, as if they had
    /// just arrived. Those that must still wait are postponed again.
    fn retry_postponed_configs(&mut self, now: Millis) {
        for ((from, _), (name, config, history)) in self.strict_names.take_postponed() {
            self.on_table_config(now, from, &name, &config, &history);
        }
    }

    /// Alters a table on this node, and announces the change to the cluster.
    ///
    /// Each write carries the version of the config that its node knew when it made the write. So a
    /// write from before the alteration follows the old conflict policy, wherever and whenever it
    /// arrives. If two sides of a partition alter one table differently, the same config wins on
    /// both when they merge.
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
            // Run the election at once. If a zonal table has become ordered, the leader of one site
            // must not act as the leader of all, even until the next tick.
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

    /// Restores the names of dropped tables, which an earlier process of this node saved with its
    /// snapshots. They keep a peer from bringing a dropped table back.
    pub fn restore_dropped(&mut self, dropped: Vec<Dropped>) -> Vec<Effect> {
        dropped.iter().for_each(|dropped| self.learn_drop(None, dropped));
        self.cx.effects.take()
    }

    /// Records that a table name was dropped, and removes the table if the drop is new to this
    /// node. Passes a new drop on to all peers but `from`, because not every node is linked with
    /// the node that dropped the table.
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

    fn on_table_config(
        &mut self,
        now: Millis,
        from: Incarnation,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        let (base, generation) = split_name(name);
        self.strict_names.forget_config(from, TableId::of(name));
        if let Err(error) = config.check() {
            return self.refuse_peer(from, base, error);
        }
        // Only the Raft log creates strict tables, so a correct peer never announces one.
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
            // The name belongs to a strict table. But a later entry of the Raft log may drop that
            // table, so keep the peer's config for later.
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
                TableConfigError::TooManyTables { limit: MAX_PEER_TABLES },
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
                let found = Mismatch { theirs: config.clone(), is_in_use: history.is_settled() };
                return self.on_mismatch(from, id, &found);
            }
        }
        // A table's id depends on its name, and on how often that name was dropped. If this node
        // has ignored the peer's count of drops as implausibly high, the two ids differ, and the
        // nodes do not share the table.
        if id == TableId::of(name) && !self.shares(from, id) {
            self.cx.catalog.set_mismatch(id, from, None);
            self.merge_control(now).meet(from, id);
        }
        // Other peers may have announced this table before it had opened anywhere. They start
        // replicating when they get this node's config, and do not send their own config again.
        if is_new && self.strict_names.has(base) {
            self.retry_postponed_configs(now);
        }
    }

    fn refuse_peer(&mut self, from: Incarnation, table: &str, error: TableConfigError) {
        let peer = self.cx.links.name(from).into();
        self.cx.effects.notify(Notice::Refused { table: table.into(), peer, error });
    }

    /// Handles a peer whose config is incompatible with this node's: the table is not replicated
    /// between the two nodes, and no write here waits for the peer.
    fn on_mismatch(&mut self, from: Incarnation, id: TableId, found: &Mismatch) {
        if self.shares(from, id) {
            self.stop_sharing(from, id);
        }
        self.cx.catalog.set_mismatch(id, from, Some(found));
        // Notify the operator only if the peer's table has opened under its config. Otherwise the
        // peer will soon replace its config by this node's.
        if found.is_in_use {
            let mismatch = self.cx.catalog[id].mismatch(self.cx.links.name(from), &found.theirs);
            self.cx.effects.notify(Notice::Mismatch(mismatch));
        }
    }
}

/// Requests to the leader, and the commands of applications and operators.
impl<T: TableHost> Node<T> {
    /// Submits an operation to the leader of `table`.
    ///
    /// Exactly one [`Effect::Replied`] follows, unless [`Node::cancel_request`] is called. If the
    /// reply reports a write, this node has applied that write by then. So the caller can read its
    /// own write.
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

    /// Replaces the call (the encoded operation) of a request that has no reply yet, for all
    /// further attempts. An earlier attempt may still be executed, so the caller must accept the
    /// reply to either call.
    pub fn rewrite_request(
        &mut self,
        table: TableId,
        id: RequestId,
        rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>,
    ) {
        self.leaders.rewrite_request(table, id, rewrite);
    }

    /// Sends the leader of `table` a call that writes nothing, ahead of the queued requests. It is
    /// sent once, or not at all if there is no leader, and the caller gets no reply.
    pub fn send_unqueued(&mut self, table: TableId, call: Arc<[u8]>) -> Vec<Effect> {
        self.leaders.send_unqueued(&mut self.cx, table, call);
        self.cx.effects.take()
    }

    /// Starts the election of a leader for `table`. Without this call, an `eventual` table elects a
    /// leader only when the first request needs one.
    pub fn collect_leases(&mut self, now: Millis, table: TableId) -> Vec<Effect> {
        if self.cx.catalog.has(table) {
            self.leaders.want(&mut self.cx, &self.replication, now, table);
        }
        self.cx.effects.take()
    }

    /// Dials the lost peers until they are linked, regardless of
    /// [`Settings::reconnect`](crate::Settings::reconnect).
    pub fn reconnect(&mut self, now: Millis) -> Vec<Effect> {
        self.membership.reconnect(&mut self.cx, now);
        self.cx.effects.take()
    }

    /// Gives this node priority in leader elections. Normally the node with the lowest name leads.
    /// A node that has called this method comes before all nodes that have not, whatever their
    /// names.
    pub fn prefer_as_leader(&mut self, now: Millis) -> Vec<Effect> {
        self.leaders.prefer();
        self.rerun_elections(now)
    }

    /// Sets whether this node, as the leader of `table`, is stuck in a request that does not
    /// finish. If so, this node leads the table only while no other node can, so that another node
    /// executes the waiting requests.
    pub fn set_overdue(&mut self, now: Millis, table: TableId, is_overdue: bool) -> Vec<Effect> {
        self.leaders.set_overdue(table, is_overdue);
        self.rerun_elections(now)
    }

    /// Sets whether this node has *stalled*: its process was paused for so long that its peers may
    /// have closed their links. A stalled node leads only while no other node can. The next event
    /// applies the change.
    ///
    /// After such a pause, the driver executes no request until all former peers have replied. If
    /// one of them has died, that takes a node timeout, during which another node should lead.
    pub fn set_stalled(&mut self, is_stalled: bool) {
        if self.leaders.set_stalled(is_stalled) {
            self.cx.wake_all();
        }
    }

    /// Reruns the elections of all tables at once, and returns the effects.
    ///
    /// This must not wait for the next tick. Suppose that an operator has just allowed two sides of
    /// a partition to merge. The leader of one side must not lead both sides, even briefly, before
    /// the nodes of the other side have granted it their leader leases.
    fn rerun_elections(&mut self, now: Millis) -> Vec<Effect> {
        self.cx.wake_all();
        let concerned = self.cx.active_tables.take_concerned();
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.cx.effects.take()
    }

    /// Carries out an operator's approval to merge a table that both sides of a partition have
    /// written, and whose merge is blocked. The conflict policy decides the keys that both sides
    /// wrote.
    ///
    /// # Errors
    ///
    /// If there is no such table, or it has no blocked merge.
    pub fn approve(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).approve(name)?;
        Ok(self.rerun_elections(now))
    }

    /// Carries out an operator's choice of this node's side of a partition, for a table whose merge
    /// is blocked. This side's content replaces that of every peer with which the merge is blocked.
    ///
    /// # Errors
    ///
    /// If there is no such table, it is not open, or it has no merge that waits for a decision.
    pub fn choose(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).choose(name)?;
        Ok(self.cx.effects.take())
    }

    /// Starts or ends a *rehearsal*, in which operators can preview a merge before it happens.
    /// During a rehearsal, no table merges automatically when a partition heals, whatever its
    /// config. When the rehearsal ends, the tables with `merge=auto` merge.
    pub fn rehearse(&mut self, now: Millis, on: bool) -> Vec<Effect> {
        self.merge_control(now).rehearse(on);
        self.rerun_elections(now)
    }

    /// Pauses a table on this node ([`Table::pause`](crate::Table::pause)). A paused table drops
    /// the ops of its peers, so it needs a new sync with every peer afterwards.
    pub fn pause(&mut self, id: TableId) {
        if self.cx.catalog.has(id) {
            self.replication.pause(&mut self.cx, id);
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

    /// Forgets the node `name` in the entire cluster, so that writes can become stable without it.
    /// The node must be down.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: the node is unknown, is this node, or is up.
    pub fn forget(&mut self, name: &str) -> Result<Vec<Effect>, AdminError> {
        let was_node = self.cx.nodes.knows_name(name);
        match self.membership.forget(&mut self.cx, &mut self.replication, name) {
            // A node that has not joined yet may be waiting for `name` in order to bootstrap,
            // although `name` has already left or was forgotten. Succeed, so that the wait ends
            // below.
            Err(AdminError::UnknownNode { .. }) if was_node && self.cx.join.is_pending() => {}
            forgotten => forgotten?,
        }
        self.cx.join.stop_expecting(name);
        Ok(self.cx.effects.take())
    }

    /// Returns true if this node is the leader of any table, and currently executes its requests.
    pub fn leads_any_table(&self) -> bool {
        self.leaders.serves_any()
    }

    /// Announces that this node leaves: the peers stop waiting for it, and do not count it as down.
    pub fn leave(&mut self) -> Vec<Effect> {
        self.membership.leave(&mut self.cx);
        self.cx.effects.take()
    }

    /// Returns true if this node, which has announced that it leaves, may stop. That is the case
    /// once every linked peer has confirmed that none of its requests still depends on this node.
    pub fn is_released(&self) -> bool {
        self.cx.links.have_released()
    }

    /// Makes the next ticks visit all tables, and returns the tables that ticks were skipping as
    /// idle. The simulator checks that a tick then finds nothing to do for those tables.
    pub fn wake_sleeping(&mut self) -> Vec<TableId> {
        self.cx.wake_dirty();
        let awake = self.cx.active_tables.awake();
        let sleeping = self.cx.catalog.ids().filter(|id| !awake.contains(id)).collect();
        self.cx.wake_all();
        sleeping
    }
}

/// Queries, for status reports, health checks and the driver's decisions.
impl<T: TableHost> Node<T> {
    /// The tables.
    pub fn tables(&self) -> &T {
        self.cx.catalog.host()
    }

    /// The nodes of the cluster.
    pub fn nodes(&self) -> &MembershipList {
        &self.cx.nodes
    }

    /// The failure detector, which knows the state of each node.
    pub fn liveness(&self) -> &Liveness {
        &self.cx.liveness
    }

    /// The node's progress in joining a cluster.
    pub fn join_state(&self) -> JoinState {
        self.cx.join.state(&self.cx.links)
    }

    /// Returns true once the node's first search for peers is over: it has joined a cluster, has
    /// dialled every known address, or has searched for the startup timeout.
    pub fn has_started(&self) -> bool {
        self.cx.join.has_joined() || self.cx.join.has_started()
    }

    /// Returns true if ticks may come at longer intervals: no table has pending work, and each
    /// other node is linked or known to be gone.
    pub fn is_at_rest(&self) -> bool {
        self.cx.join.has_joined()
            && self.cx.active_tables.awake().is_empty()
            && !self.cx.liveness.is_unsettled()
            && self.membership.dials().is_backed_off()
    }

    /// Returns true if another node may be running without a link to this node, for example at a
    /// known address that does not respond.
    pub fn may_miss_nodes(&self) -> bool {
        self.membership.dials().may_miss_nodes()
    }

    /// Returns true during a [rehearsal](Node::rehearse), in which no table merges automatically
    /// after a partition, so that operators can preview the merge.
    pub fn is_rehearsing(&self) -> bool {
        self.blocked_merges.is_rehearsal()
    }

    /// Returns true if the cluster has a zonal table, so that each site serves its own clients.
    pub fn has_zonal_tables(&self) -> bool {
        self.cx.catalog.iter().any(|(_, entry)| entry.config.is_zonal())
    }

    /// Returns true if the linked `peer` was on another side of a network partition, and the two
    /// sides have not finished merging. Each side may still have a leader of its own. So this node
    /// must not count the peer when it checks whether it has a majority of the nodes.
    pub fn is_on_other_side(&self, peer: Incarnation) -> bool {
        self.leaders.is_on_other_side(&self.cx, peer)
    }

    /// Returns true if the linked `peer` is in another site, while this node's own site is still
    /// merging a zonal table after a partition.
    ///
    /// Load balancers and Sentinels send clients to the nodes that are linked with a majority.
    /// Suppose that `eu1` and `eu2` were cut off from each other, and both are linked with `us1`,
    /// which takes no part in their merge. If both counted `us1`, both would have a majority, so
    /// only one of them may count it.
    pub fn is_between_sides(&self, peer: Incarnation) -> bool {
        self.leaders.is_between_sides(&self.cx, peer)
    }

    /// Returns true if, after a partition, this node leaves the requests of some table to the other
    /// side until it has caught up with that side. Clients should use the other side meanwhile, and
    /// that side may count this node towards its majority of the nodes.
    ///
    /// Pass `in_site` as true if clients stay in their site. A side in another site is then of no
    /// use to them, and does not count.
    pub fn defers_to_other_side(&self, in_site: bool) -> bool {
        self.leaders.defers(&self.cx, in_site)
    }

    /// Returns true if this node is new to `table`, and is still catching up with `peer` before the
    /// two elect a leader. "New" means that the replica here was not open when the link came up,
    /// and has not caught up with any node that serves the table. So this node has never executed a
    /// request of the table.
    pub fn awaits_first_merge(&self, table: TableId, peer: Incarnation) -> bool {
        self.cx.catalog.has(table) && self.leaders.awaits_first_merge(table, peer)
    }

    /// Returns true if `peer` replicates `table`, but does not take part in the choice of its
    /// leader yet, because one of the two nodes has not caught up.
    pub fn is_merging_with(&self, table: TableId, peer: Incarnation) -> bool {
        self.cx.catalog.has(table) && self.leaders.merging_peers(table).any(|it| it == peer)
    }

    /// The name of the node that usually leads: the lowest name among this node and its linked
    /// peers that have joined. Peers that are still merging with this node after a partition do not
    /// count. With zonal tables, only the peers of this node's site count.
    pub fn leader_name(&self) -> &str {
        let is_zonal = self.has_zonal_tables();
        let counts = |peer: &&NodeId| !(is_zonal && self.cx.links.is_remote(peer.incarnation()));
        let is_own_side = |peer: &&NodeId| !self.is_on_other_side(peer.incarnation());
        &self
            .cx
            .joined_peers()
            .filter(counts)
            .filter(is_own_side)
            .fold(&self.cx.settings.id, Ord::min)
            .name
    }

    /// Returns how far `node` lags behind this node, in milliseconds: the age of the oldest write
    /// here that the reports of `node` do not cover. Strict tables do not count. The lag is tracked
    /// only if this node has a site.
    pub fn lag_of(&self, node: Incarnation, now: Millis) -> u64 {
        let lag = |id| self.replication[id].lag_of(&self.cx, id, node, now);
        self.cx.catalog.ids().map(lag).max().unwrap_or(0)
    }

    /// The links that are up.
    pub fn link_views(&self) -> Vec<LinkView> {
        let links = self.cx.links.iter();
        links.map(|(_, link)| LinkView { peer: link.peer.clone(), since: link.since }).collect()
    }

    /// The cluster time, and the clocks from which it is derived.
    pub fn clock(&self) -> &ClusterClock {
        self.cx.clocks.time()
    }

    /// The wall clocks of this node and the linked ones: how far each is ahead of the cluster time,
    /// in milliseconds.
    pub fn clock_errors(&self) -> Vec<(NodeId, i64)> {
        self.cx.clocks.errors(&self.cx.links)
    }

    /// Returns which expired values the tables may remove.
    ///
    /// A process that knows other nodes, but has measured none of their clocks, must not remove
    /// their values. It may have started from a snapshot on a machine whose clock is wrong.
    pub fn may_sweep(&self, now: Millis) -> SweepScope {
        if self.clock().is_compared() {
            return SweepScope::All;
        }
        if !self.cx.nodes.awaited().is_empty() {
            return SweepScope::Nothing;
        }
        // If the entire cluster was shut down cleanly, the nodes that left may be about to start
        // again. Until their clocks can be compared, this node removes only its own expired values.
        let may_return = self.cx.join.age(now) < self.cx.settings.forget_after;
        if self.cx.nodes.had_others() && may_return { SweepScope::Own } else { SweepScope::All }
    }

    /// The id of the table `name`, whether or not the table exists. The id changes each time that
    /// the name is dropped.
    pub fn id_of(&self, name: &str) -> TableId {
        self.cx.catalog.id_of(name)
    }

    /// The generation of the table `name`: the number of times that the name was dropped.
    pub fn generation(&self, name: &str) -> u32 {
        self.cx.catalog.generation(name)
    }

    /// The dropped tables, to be saved for the next process of this node.
    pub fn dropped(&self) -> Vec<Dropped> {
        self.cx.catalog.dropped()
    }

    /// The `TableConfig` message of a table, with its current and earlier configs.
    pub fn config_message(&self, id: TableId) -> Option<Message> {
        self.cx.catalog.get(id).map(CatalogEntry::config_message)
    }

    /// Returns what this node knows about each table and its peers.
    pub fn table_views(&self) -> Vec<TableView> {
        self.cx.catalog.ids().map(|id| self.view(id)).collect()
    }

    /// Returns what this node knows about a table and its peers, or `None` if there is no such
    /// table.
    pub fn table_view(&self, id: TableId) -> Option<TableView> {
        self.cx.catalog.has(id).then(|| self.view(id))
    }

    /// Returns true if a linked peer shares a table with this node, and has not yet said that its
    /// own copy is open.
    pub fn is_peer_in_initial_sync(&self, peer: Incarnation) -> bool {
        let is_shared = |id: &TableId| self.replication[*id].peers().any(|it| it == peer);
        self.cx.catalog.ids().filter(is_shared).any(|id| !self.leaders.open_copies(id)(peer))
    }

    fn view(&self, id: TableId) -> TableView {
        let entry = &self.cx.catalog[id];
        let state = &self.replication[id];
        let is_missing = |peer: &Incarnation| !state.has_content_of(&self.cx, id, *peer);
        let is_open = self.leaders.open_copies(id);
        TableView {
            id,
            name: entry.name.clone(),
            config: entry.config.clone(),
            writable: entry.writable,
            missing: self.partners(id).filter(is_missing).collect(),
            merging: self.leaders.merging_peers(id).filter(|peer| is_open(*peer)).collect(),
            mismatches: entry
                .mismatches
                .iter()
                .map(|(peer, it)| (*peer, it.theirs.clone()))
                .collect(),
            blocked: self.blocked_merges.views(id),
            config_version: entry.history.current(),
            carried_by: state.peers().chain(self.blocked_merges.peers(id)).collect(),
            paused: self.cx.is_paused(id),
        }
    }

    /// The linked peers that replicate a table or may do so soon: all except those with an
    /// incompatible config, and those with which the merge stays blocked after a partition.
    fn partners(&self, id: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        let mismatches = &self.cx.catalog[id].mismatches;
        let peers = self.cx.links.peers();
        peers.filter(move |peer| {
            !mismatches.contains_key(peer) && !self.blocked_merges.is_diverged(*peer, id)
        })
    }

    /// Returns true if the merge of `table` with `peer` is *blocked*: the two nodes are linked, but
    /// do not exchange the table's writes, because a decision or free memory is missing.
    pub fn is_merge_blocked_with(&self, table: TableId, peer: Incarnation) -> bool {
        self.blocked_merges.has(peer, table)
    }

    /// The linked peers with which a table is not synced, for any reason. All linked peers if there
    /// is no such table.
    pub fn unsynced_peers(&self, table: TableId) -> Vec<Incarnation> {
        let is_synced = |peer| {
            self.cx.catalog.has(table)
                && self.replication[table].has_content_of(&self.cx, table, peer)
        };
        self.cx.links.peers().filter(|peer| !is_synced(*peer)).collect()
    }

    /// Returns true if this node has all writes that the linked `peer` made before its latest
    /// message, in every open table.
    ///
    /// Tables that accept no writes from the peer, such as paused tables, do not count. Nor do
    /// zonal tables if the peer is in another site.
    pub fn is_current_with(&self, peer: Incarnation) -> bool {
        let mut near = self.cx.catalog.iter().filter(|(id, _)| !self.cx.is_remote(*id, peer));
        near.all(|(id, _)| self.has_writes_of(id, peer, &mut None))
    }

    /// Returns true if the table `id` has the writes that the linked `peer` made before its latest
    /// message. Unlike [`Node::is_current_with`], this also checks a zonal table for a peer in
    /// another site.
    ///
    /// The writes of such a peer may come through this site's leader, so a message from the peer
    /// does not prove that they have arrived. Instead, the table must have the writes that the peer
    /// has reported. The first call stores that report in `awaited`. Pass the same variable again,
    /// so that later writes do not prolong the wait.
    pub fn has_writes_of(
        &self,
        id: TableId,
        peer: Incarnation,
        awaited: &mut Option<VersionVector>,
    ) -> bool {
        let catalog = &self.cx.catalog;
        let takes_writes = catalog.has(id)
            && catalog[id].writable
            && !catalog[id].mismatches.contains_key(&peer)
            && !self.blocked_merges.has(peer, id)
            && !self.cx.is_paused(id);
        if !takes_writes {
            return true;
        }
        if !self.cx.is_remote(id, peer) {
            return self.replication[id].is_synced_with(peer)
                && catalog.with(id, |table| table.is_current(peer));
        }
        let has_report = catalog.with(id, |table| {
            let report = || table.reported(peer).map(|(seen, _)| seen).unwrap_or_default();
            table.origins().covers_all(awaited.get_or_insert_with(report))
        });
        has_report && self.replication[id].has_content_of(&self.cx, id, peer)
    }

    /// Returns the `seen` of every open table, as the writes that a leaving node must hand to a
    /// peer before it stops. After a partition, no other node may have them. [`Node::drop_shared`]
    /// removes the tables whose writes a peer has received.
    ///
    /// Call this only once. While other nodes write, `seen` keeps growing, and no peer's report
    /// would ever cover its latest value.
    pub fn unshared(&self) -> UnsharedWrites {
        let open = self.cx.catalog.iter().filter(|(_, it)| it.writable);
        open.map(|(id, _)| (id, self.cx.catalog.with(id, |table| table.seen()))).collect()
    }

    /// Removes from `unshared` the tables that a linked peer has caught up with, and those that no
    /// other node replicates. The remaining tables have writes that would be lost with this node.
    pub fn drop_shared(&self, unshared: &mut UnsharedWrites) {
        if self.cx.links.is_empty() {
            // A link that broke may be up again in a moment.
            let is_up = self.cx.liveness.is_unsettled();
            unshared.retain(|_, _| is_up);
            return;
        }
        unshared.retain(|id, seen| {
            self.cx.catalog.has(*id)
                && self.partners(*id).next().is_some()
                && !self.cx.catalog.with(*id, |table| table.is_shared(seen))
        });
    }
}
