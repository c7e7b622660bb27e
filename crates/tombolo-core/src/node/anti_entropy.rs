//! Decides when each table syncs with which peer (rule "Syncs"), and sends the reports from which
//! peers notice missing writes. The module `sync` has the exchange itself. [`Replication`] makes
//! these decisions for the node, and keeps a [`TableReplication`] for each table.
//!
//! There is no sync on a timer: a healthy cluster compares nothing. A table requests a sync from a
//! peer when:
//!
//! - the two begin to replicate the table, for example on a new link;
//! - the peer's ops have a gap;
//! - the peer's reports have been ahead for `sync_interval`;
//! - the peer offers records that its reports do not show, such as reclaimed ones;
//! - garbage waits for the last writes of an ended process, which the peer may have; or
//! - both have seen the same writes, but their *fingerprints*, which are checksums of their live
//!   values, have differed for five times `sync_interval`.
//!
//! A sync whose response stalls is requested again. [`SyncTurns`] has the order in which concurrent
//! syncs get their steps.
//!
//! # Memory
//!
//! The merges of several tables run side by side. Suppose that the tables `a` and `b` need 60 MB
//! each, and that 100 MB are free. If each merge looked only at the free memory, both would begin,
//! and both would stop half merged, with parts of transactions.
//!
//! So a merge *reserves* the bytes that it still expects to add, and the merges of other tables
//! count them as used (rule "Memory for a sync"). Here `a` is merged completely, and the merge of
//! `b` is blocked before it has changed anything. The merges of one table do not count each other's
//! bytes, because they mostly bring the same records.
//!
//! A merge that does not fit turns into a *size estimate*, which reads the response and merges
//! nothing. The node then blocks the merge, or *admits* it ([`Admission`]). Before an admitted
//! merge, the node *prunes*: it removes the records that are dead on the peer, which a sync
//! normally removes last.
//!
//! # Duplicate syncs
//!
//! A large difference is fetched from one peer, even if several peers have it.
//!
//! Suppose that node A was cut off while B, C and D took a gigabyte of writes. When the links come
//! back, A requests a sync from each of them. Three gigabytes would cross the network, and on a
//! thin path the three transfers would overflow the router's queue. The lost packets then delay the
//! writes of B, C and D, which wait for A's acknowledgements.
//!
//! So A cancels a large first sync if another running merge brings nearly the same writes, and is
//! not much slower. The other merge is the *source* of the cancelled sync. A requests the cancelled
//! sync again once it has stored the source's records, or once the source has broken off, waits for
//! ops, or is unresponsive. The second response leaves out everything that A has stored meanwhile,
//! so it is usually tiny.
//!
//! Invariant: a sync is cancelled at most once before it completes, so it cannot starve.
//!
//! # Sites
//!
//! In a zonal table, the missing writes should cross the network between two sites only once. So
//! only the leader of a site syncs with the peers of other sites, one after the other
//! (rule "Sites"). For its followers, the leader is the *gateway* to those peers. A follower syncs
//! with such a peer itself only if its leader has no link to the peer.
//!
//! # The initial sync
//!
//! The *initial sync* is the first copy of a table to a node that does not have it
//! (rule "Joining a cluster").
//!
//! Suppose that node D joins A, B and C. If D requested an ordinary sync from each, it would get
//! the entire table three times. Instead:
//!
//! 1. D requests one *part* of the keys from each peer, so the three transfers run in parallel.
//!    These parts do not advance `seen`.
//! 2. D then runs an ordinary sync with one peer. That sends only the writes that the parts have
//!    missed, and advances `seen`.
//! 3. D syncs with the other peers, which by then have little to send.
//!
//! The *sources* of an initial sync are the peers that D may copy the table from. With a single
//! source, step 1 is skipped. Sources whose replica is open are preferred, and so are those of D's
//! own site. A table that was restored from a snapshot starts at step 2.
//!
//! # Reports
//!
//! A *report* says which writes of one table a node has applied (rule "Stability").
//!
//! Peers need reports to find stable writes, and to notice that they lack writes. A peer first gets
//! this node's complete `seen`, usually at the start of a sync response. After that it gets only
//! the changes, about ten times a second. For example, after the writes A.8 and A.9, the report is
//! just `{A: 9}`.
//!
//! A report also has the replica's fingerprint.
//!
//! If node B is linked with A and C, but those two have no link, B also forwards their reports to
//! each other.
//!
//! [`LagHistory`] remembers when the writes that are not stable arrived here. From that and a
//! node's report, it computes how many milliseconds that node lags behind (rule "Sites").

use super::catalog::TableHost;
use super::context::Context;
use super::event::{Effect, Notice};
use super::links::Link;
use super::settings::Settings;
use crate::causality::{Dot, VersionVector};
use crate::id::{Incarnation, TableId};
use crate::liveness::Liveness;
use crate::membership::{MembershipList, NodeEntry};
use crate::message::{Chunk, JoinState, Message, SyncBody};
use crate::store::Store;
use crate::sync::{FinishStep, MemoryCheck, MemoryDemand, MemoryUse, ResponseStep, SyncGoal};
use crate::table::Table;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::mem;
use core::ops::{Index, RangeInclusive};

/// A sync response counts as small until it has sent this many bytes. A small response may continue
/// even while flow control ([`SyncWindow`]) holds back the other responses on its link.
const SMALL_RESPONSE_BYTES: usize = 8 * 1024;

/// Besides records, a sync response carries the ids of the requests that leaders have executed.
/// This is the estimated size of one such entry, in bytes.
const EXECUTED_REQUEST_BYTES: usize = 32;

/// A sync that duplicates another sync is cancelled only if about this number of chunks (messages
/// of the response) is still to come. A shorter sync is not worth cancelling.
const MIN_CHUNKS_LEFT: u64 = 4;

/// The anti-entropy state of all tables.
#[derive(Default, Debug)]
pub(super) struct Replication {
    tables: BTreeMap<TableId, TableReplication>,
    /// The responses that are being sent.
    responding: BTreeSet<(Incarnation, TableId)>,
    /// The sync responses that have sent only a few KiB so far, each with its number of bytes. They
    /// may continue while flow control ([`SyncWindow`]) holds back the larger responses.
    ///
    /// Invariant: each is in `responding`, and has sent less than [`SMALL_RESPONSE_BYTES`].
    small_responses: BTreeMap<(Incarnation, TableId), usize>,
    /// For each peer, the order in which the responses to it get their steps.
    response_turns: BTreeMap<Incarnation, SyncTurns>,
    /// The syncs whose response has arrived completely, and which are now removing the dead
    /// versions and advancing `seen`, in small steps.
    finishing: BTreeSet<(Incarnation, TableId)>,
    finish_turns: SyncTurns,
    /// The bytes that each running merge is expected to add to its table
    /// (rule "Memory for a sync").
    reserved: BTreeMap<(Incarnation, TableId), u64>,
    /// The tables that have the content of a snapshot, and were not synced yet.
    restored: BTreeSet<TableId>,
    /// True if any table came from a snapshot.
    has_restored: bool,
}

/// The anti-entropy state of one table.
#[derive(Default, Debug)]
pub(super) struct TableReplication {
    /// The linked peers that replicate the table. The value is true once a sync with the peer has
    /// completed.
    peers: BTreeMap<Incarnation, bool>,
    /// The peers that began to replicate the table with this node when this node's replica was
    /// already open.
    met_open: BTreeSet<Incarnation>,
    admitted: BTreeMap<Incarnation, Admission>,
    /// The peers whose first sync was cancelled, because a running sync with another peer brings
    /// nearly the same writes. Each maps to that other peer.
    sources: BTreeMap<Incarnation, Incarnation>,
    initial_sync: InitialSync,
    reports: Reports,
    /// The peers that have seen the same writes as this node, but report another fingerprint
    /// (checksum of the live values). For each peer: the time since which the difference has been
    /// unchanged, the difference of the fingerprints, and the number of values that had expired
    /// here.
    differs: BTreeMap<Incarnation, (Millis, [u64; 2])>,
    /// Tracks whether this node has caught up with each peer in another site. The peer's first
    /// report sets the target: the entry is `Some` with the reported writes until this node has
    /// them all, and `None` from then on.
    caught_up: BTreeMap<Incarnation, Option<VersionVector>>,
    /// The peer in another site from which the last sync was requested.
    last_remote: Option<Incarnation>,
}

/// The way in which a merge may go ahead although it did not fit into memory at first
/// (rule "Memory for a sync").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    /// The merge fits once the records that are dead on the peer are removed in advance. `stalls`
    /// counts the preceding attempts in a row that ran short of memory before they merged anything.
    Pruned { stalls: u8 },
    /// The given table evicts keys to free memory for the merge.
    Evicting(TableId),
    /// The merge goes ahead without any further check of memory.
    Forced,
}

/// The result of one step of the responses to a peer.
#[derive(PartialEq, Debug)]
pub enum ResponseProgress {
    /// No response to the peer is under way.
    Idle,
    /// A part of a table was scanned. There is more to do, but nothing to send yet.
    Walked,
    /// A message to send to the peer.
    Send(Message),
}

/// The state of a link's flow control, which limits the chunks (messages with the records of a sync
/// response) that are in flight to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncWindow {
    /// True if the limit is reached. Only the responses that have sent just a few KiB so far may
    /// then continue.
    ///
    /// Suppose that the sync of `cache` keeps the window full, while the new leader of `locks`
    /// fetches three keys. If that response waited for the window too, each step of its scan would
    /// wait for one chunk of `cache`, and so would the clients of `locks`.
    pub is_full: bool,
    /// The size in bytes at which a chunk takes no further key.
    pub chunk_bytes: usize,
}

impl SyncWindow {
    /// The window of a link without flow control.
    pub const UNLIMITED: SyncWindow = SyncWindow { is_full: false, chunk_bytes: usize::MAX };
}

impl Index<TableId> for Replication {
    type Output = TableReplication;

    fn index(&self, id: TableId) -> &TableReplication {
        &self.tables[&id]
    }
}

/// Tables and their peers.
impl Replication {
    fn of(&mut self, id: TableId) -> &mut TableReplication {
        self.tables.get_mut(&id).expect("the table exists")
    }

    pub(super) fn add(&mut self, id: TableId) {
        self.tables.insert(id, TableReplication::default());
    }

    /// Forgets a table, with its running syncs.
    pub(super) fn remove(&mut self, id: TableId) {
        self.tables.remove(&id);
        self.restored.remove(&id);
        self.reserved.retain(|(_, table), _| *table != id);
        self.responding.retain(|(_, table)| *table != id);
        self.small_responses.retain(|(_, table), _| *table != id);
        self.finishing.retain(|(_, table)| *table != id);
    }

    /// Starts replicating a table with `peer`: makes the driver send the peer every new op, and
    /// requests a sync for the peer's earlier writes.
    pub(super) fn add_and_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        peer: Incarnation,
        id: TableId,
    ) {
        self.add_peer(cx, peer, id);
        cx.effects.push(Effect::Attach { table: id, to: peer });
        // During its initial sync, a table syncs with one peer after the other.
        if self.is_past_initial_sync(cx, id) {
            self.request_sync(cx, now, peer, id);
        }
    }

    /// Adds `peer` to those that replicate the table, but does not start sending it ops. The caller
    /// does that with [`Effect::Attach`].
    pub(super) fn add_peer(
        &mut self,
        cx: &Context<impl TableHost>,
        peer: Incarnation,
        id: TableId,
    ) {
        self.of(id).met_open.extend(cx.catalog[id].writable.then_some(peer));
        let before = self.of(id).peers.insert(peer, false);
        assert!(before.is_none(), "a second attachment would skip acknowledgements");
    }

    /// Stops replicating a table with `peer`.
    pub(super) fn detach(&mut self, cx: &Context<impl TableHost>, peer: Incarnation, id: TableId) {
        let state = self.of(id);
        state.peers.remove(&peer);
        state.met_open.remove(&peer);
        state.admitted.remove(&peer);
        state.sources.remove(&peer);
        state.initial_sync.forget(peer);
        state.reports.forget(peer);
        state.differs.remove(&peer);
        state.caught_up.remove(&peer);
        cx.catalog.with(id, |table| table.detach(peer));
    }

    /// Ends the running syncs with a peer whose link is gone.
    pub(super) fn end_syncs(&mut self, peer: Incarnation) {
        self.responding.retain(|(to, _)| *to != peer);
        self.small_responses.retain(|(to, _), _| *to != peer);
        self.response_turns.remove(&peer);
        self.finishing.retain(|(from, _)| *from != peer);
    }

    /// Pauses a table. It drops ops meanwhile, so each peer must be synced again afterwards.
    pub(super) fn pause(&mut self, cx: &mut Context<impl TableHost>, id: TableId) {
        cx.catalog.set_paused(id, true);
        let state = self.of(id);
        state.initial_sync.end_all_parts();
        state.peers.values_mut().for_each(|synced| *synced = false);
        self.finishing.retain(|(_, table)| *table != id);
    }

    /// Resumes a paused table, and requests a sync from every peer.
    pub(super) fn unpause(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        cx.catalog.set_paused(id, false);
        if self.is_past_initial_sync(cx, id) {
            let peers: Vec<Incarnation> = self[id].peers().collect();
            peers.into_iter().for_each(|peer| self.request_sync(cx, now, peer, id));
        } else if self[id].initial_sync.has_begun() {
            self.request_first_sync(cx, now, id, is_open);
        }
    }

    /// Returns true if anti-entropy has no work for the table until another event arrives.
    pub(super) fn is_at_rest(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        let state = &self[id];
        !state.initial_sync.awaits_parts()
            && state.differs.is_empty()
            && state
                .peers()
                .all(|it| state.is_synced_with(it) || state.is_left_to_leader(cx, id, it))
            && state.peers().all(|peer| state.has_sent_full_report(peer) || !cx.is_remote(id, peer))
            && !cx.catalog.with(id, |table| {
                let is_active = |peer| {
                    table.sync_activity(peer).is_some()
                        || table.has_offer(peer)
                        || table.is_behind(peer)
                        || table.differs(peer)
                };
                let waits = table.waiting_ops().next().is_some();
                waits || table.is_catching_up() || state.peers().any(is_active)
            })
    }
}

/// Requesting syncs, and handling their messages.
impl Replication {
    /// Requests a sync of a table from `peer`, unless one is under way.
    ///
    /// Does nothing before the initial sync has begun, or while several peers are each sending a
    /// part of the keys. An ordinary sync would then transfer the other peers' parts again.
    pub(super) fn request_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        peer: Incarnation,
        id: TableId,
    ) {
        let state = &self[id];
        let may = !self.is_empty(cx, id) && !state.initial_sync.awaits_parts();
        if !may || !state.has_peer(peer) || !cx.may_sync_from(peer) {
            return;
        }
        if !state.may_request(cx, now, id, peer) || state.awaits_source(cx, id, peer) {
            // Mark the peer as not synced, so that a later tick requests the sync.
            self.of(id).peers.insert(peer, false);
            return;
        }
        if cx.links.is_remote(peer) {
            self.of(id).last_remote = Some(peer);
        }
        cx.start_sync(now, peer, id, SyncGoal::Merge);
    }

    /// Abandons the sync with `peer`, and lets a later tick request it again. The sync must not be
    /// dropped for good, because an election may be waiting for it: a node accepts a peer's leader
    /// lease only after a sync with that peer.
    pub(super) fn postpone(
        &mut self,
        cx: &Context<impl TableHost>,
        peer: Incarnation,
        id: TableId,
    ) {
        cx.catalog.with(id, |table| table.abandon(peer));
        self.of(id).peers.entry(peer).and_modify(|synced| *synced = false);
    }

    /// Repeats the syncs whose response has stalled, and requests a sync from the peers whose
    /// reports have been ahead of this node for too long.
    ///
    /// No new sync is requested from `rivals`. These peers have the writes of another side of a
    /// partition, whose merge with this side is blocked (see `blocked_merge.rs`).
    pub(super) fn tick(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        awake: &[TableId],
        lacks_memory: impl Fn(Incarnation, TableId) -> bool,
        rivals: &BTreeSet<(Incarnation, TableId)>,
    ) {
        self.release_abandoned(cx);
        let mut wanted = Vec::new();
        for id in awake.iter().copied() {
            tick(cx, now, id, |peer| lacks_memory(peer, id));
            // A response that has arrived completely may be waiting for writes that its records
            // depend on. Those writes may have arrived by now, so try again to finish the sync.
            cx.catalog.with(id, |table| {
                let complete = self.tables[&id].peers().filter(|peer| table.is_finishing(*peer));
                self.finishing.extend(complete.map(|peer| (peer, id)));
            });
            let due = self.of(id).take_due(cx, now, id, rivals);
            wanted.extend(due.into_iter().map(|peer| (peer, id)));
        }
        for table in awake.iter().copied() {
            for peer in self.of(table).take_differing(cx, now, table) {
                cx.effects.notify(Notice::Differs { table, peer });
                wanted.push((peer, table));
            }
        }
        wanted.into_iter().for_each(|(peer, id)| self.request_sync(cx, now, peer, id));
    }

    /// Handles one message of the sync `session` of `table` with the peer `from`. This node may be
    /// the requester or the responder.
    ///
    /// `is_open` is true if the peer's replica is open, and matters only for `Begin`. Suppose that
    /// the new node C syncs with B, which is still in its own initial sync. B's response may lack
    /// records, even if B opens before the response ends. So C notes whether B was open when the
    /// response began: only then does C count it as a sync with an open replica.
    pub(super) fn on_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        body: SyncBody,
        is_open: bool,
    ) {
        match body {
            SyncBody::Request(request) => {
                let body = cx
                    .catalog
                    .with(table, |table_state| table_state.begin_response(from, session, request));
                if let SyncBody::Begin(begin) = &body {
                    self.responding.insert((from, table));
                    self.small_responses.insert((from, table), 0);
                    let differing = begin.seen.iter().map(|(origin, seq)| (*origin, *seq));
                    self.of(table).reports.note_full_report(from, begin.fingerprint, differing);
                }
                cx.effects.send(from, Message::Sync { table, session, body });
            }
            // To stay small, the request had left out the origins whose processes have ended, and
            // had only a checksum for each group of them. Some checksums differ on the peer. So
            // request the sync again, and list the origins of those groups.
            SyncBody::NeedOrigins { parts } => {
                let request = cx.catalog.with(table, |table_state| {
                    table_state
                        .goal(from, session)
                        .map(|goal| table_state.request_sync(from, goal, parts, now))
                });
                if let Some((session, body)) = request {
                    cx.effects.send(from, Message::Sync { table, session, body });
                }
            }
            SyncBody::Begin(begin) => {
                if is_open {
                    self.of(table).initial_sync.on_open_response(from);
                }
                let goal = cx.catalog.with(table, |table_state| {
                    table_state.on_begin(from, session, &begin, now);
                    table_state.goal(from, session)
                });
                self.on_own_report(cx, table, from);
                if goal == Some(SyncGoal::Merge) {
                    cx.effects.notify(Notice::Syncing { table, peer: from });
                }
            }
            SyncBody::Chunk(chunk) => {
                self.on_chunk(cx, now, (from, table, session), &chunk);
                self.cancel_duplicate(cx, now, (from, table, session), &chunk);
            }
            SyncBody::Cancel => cx.catalog.with(table, |it| it.cancel_response(from, session)),
            SyncBody::OutOfMemory { .. } => unreachable!("the holds take it"),
            SyncBody::Offer => cx.catalog.with(table, |it| it.on_offer(from)),
            SyncBody::End(end) => {
                cx.catalog.with(table, |it| it.on_end(from, session, end, now));
                self.reserved.remove(&(from, table));
                // The end of the response is applied later in small steps, because that needs walks
                // over the entire table.
                self.finishing.insert((from, table));
            }
        }
    }

    pub(super) fn has_syncs(&self) -> bool {
        !self.responding.is_empty() || !self.finishing.is_empty()
    }

    /// Returns true if a response to `to` is being sent.
    pub(super) fn is_responding(&self, to: Incarnation) -> bool {
        self.responding.range((to, TableId(0))..=(to, TableId(u64::MAX))).next().is_some()
    }

    /// Does a bounded step of one response to `to`. The tables whose queues have space take turns.
    pub(super) fn response_step(
        &mut self,
        cx: &Context<impl TableHost>,
        to: Incarnation,
        window: SyncWindow,
        has_queue_space: impl Fn(TableId) -> bool,
    ) -> ResponseProgress {
        if !self.is_responding(to) {
            return ResponseProgress::Idle;
        }
        let turns = self.response_turns.entry(to).or_default();
        let is_admitted = |id| !window.is_full || self.small_responses.contains_key(&(to, id));
        let next =
            turns.next(&self.responding, to..=to, |id| is_admitted(id) && has_queue_space(id));
        let Some((_, table)) = next else { return ResponseProgress::Idle };
        match cx
            .catalog
            .with(table, |table_state| table_state.response_step_within(to, window.chunk_bytes))
        {
            ResponseStep::Nothing => {
                self.responding.remove(&(to, table));
                self.small_responses.remove(&(to, table));
                ResponseProgress::Walked
            }
            ResponseStep::Walked => ResponseProgress::Walked,
            ResponseStep::Send(session, body) => {
                if let SyncBody::Chunk(chunk) = &body {
                    self.count_chunk((to, table), chunk);
                }
                ResponseProgress::Send(Message::Sync { table, session, body })
            }
        }
    }

    /// Adds the size of `chunk` to the bytes that a sync response has sent. From
    /// [`SMALL_RESPONSE_BYTES`] on, the response must obey the link's flow control.
    fn count_chunk(&mut self, response: (Incarnation, TableId), chunk: &Chunk) {
        let Some(sent) = self.small_responses.get_mut(&response) else { return };
        *sent += chunk.size();
        *sent += chunk.requests.len() * EXECUTED_REQUEST_BYTES;
        if *sent >= SMALL_RESPONSE_BYTES {
            self.small_responses.remove(&response);
        }
    }

    /// Does a bounded step of the last phase of a sync whose response has arrived completely. That
    /// phase removes the dead versions, and advances `seen`. `None` if no sync is in that phase.
    pub(super) fn finish_step(
        &mut self,
        cx: &Context<impl TableHost>,
    ) -> Option<(Incarnation, TableId, FinishStep)> {
        let peers = Incarnation(0)..=Incarnation(u64::MAX);
        let (peer, table) = self.finish_turns.next(&self.finishing, peers, |_| true)?;
        let finished = cx.catalog.with(table, |table_state| table_state.finish_step(peer));
        // `Walked` and `Exclusive` are intermediate steps. After `Waits`, the next tick resumes the
        // sync.
        if !matches!(finished, FinishStep::Walked | FinishStep::Exclusive(_)) {
            self.finishing.remove(&(peer, table));
        }
        if matches!(finished, FinishStep::PartReceived(_)) {
            self.of(table).initial_sync.end_part(peer);
        }
        Some((peer, table, finished))
    }

    /// Notes a complete sync with `peer`. Returns true if it is the table's first.
    pub(super) fn on_synced(&mut self, peer: Incarnation, id: TableId) -> bool {
        self.restored.remove(&id);
        let state = self.of(id);
        state.admitted.remove(&peer);
        state.sources.remove(&peer);
        state.caught_up.insert(peer, None);
        state.peers.entry(peer).and_modify(|synced| *synced = true);
        state.initial_sync.on_synced(peer)
    }

    /// Cancels the sync whose `chunk` has just been merged, if a sync with another peer brings
    /// nearly the same writes. See "Duplicate syncs" in the module overview.
    fn cancel_duplicate(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        let state = self.of(table);
        let may_cancel = state.awaits_sync(from)
            && !state.has_cancelled(from)
            && state.admission(from).is_none();
        if !may_cancel || chunk.entries() == 0 {
            return;
        }
        let min_entries = MIN_CHUNKS_LEFT * chunk.entries();
        let source = cx.catalog.with(table, |it| it.find_source((from, session), min_entries, now));
        let Some(source) = source else { return };
        cx.catalog.with(table, |it| it.abandon(from));
        state.sources.values_mut().filter(|it| **it == from).for_each(|it| *it = source);
        state.sources.insert(from, source);
        cx.effects.send(from, Message::Sync { table, session, body: SyncBody::Cancel });
    }

    /// Handles a report of `peer` about itself. If the peer is in another site, its first report on
    /// a link says which writes this node needs in order to count as caught up with that peer.
    pub(super) fn on_own_report(
        &mut self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) {
        let state = self.of(id);
        if cx.links.is_remote(peer) {
            let reported = || cx.catalog.with(id, |table| table.reported(peer));
            state.caught_up.entry(peer).or_insert_with(|| reported().map(|(seen, _)| seen));
        }
    }
}

/// The memory for syncs.
impl Replication {
    /// Returns true if the syncs of the table must be checked against the memory limit.
    ///
    /// That is false only during the initial sync of a node that started without snapshots. Such a
    /// node has no old records to remove or to lose, and stops if the tables do not fit.
    fn has_content(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        self.has_restored || cx.join.has_joined() || self.is_past_initial_sync(cx, id)
    }

    /// Returns true if a table that was loaded from a snapshot is in its first sync. That sync may
    /// free memory, by removing the records that were deleted since the snapshot.
    pub(super) fn is_restoring(&self, cx: &Context<impl TableHost>) -> bool {
        self.restored.iter().any(|id| self.is_in_initial_sync(cx, *id) && !cx.is_paused(*id))
    }

    /// Returns the memory that a merge of the table `id` can count on: the bytes that merges of
    /// other tables have reserved count as used. `None` if the node has no limit.
    pub(super) fn memory_for(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
    ) -> Option<MemoryUse> {
        let memory = cx.catalog.host().memory()?;
        let of_others = self.reserved.iter().filter(|((_, table), _)| *table != id);
        let used = of_others.fold(memory.used, |used, (_, bytes)| used.saturating_add(*bytes));
        Some(MemoryUse { used, ..memory })
    }

    /// Reserves the `bytes` that the merge with `peer` is expected to add, so that the merges of
    /// other tables count them as used. A merge that evicts keys frees its own memory, and reserves
    /// nothing.
    fn reserve(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        if bytes == 0 || matches!(self[id].admission(peer), Some(Admission::Evicting(_))) {
            self.reserved.remove(&(peer, id));
        } else {
            self.reserved.insert((peer, id), bytes);
        }
    }

    /// Releases the memory that was reserved for merges which have broken off, so that the merges
    /// of other tables can use it.
    fn release_abandoned(&mut self, cx: &Context<impl TableHost>) {
        self.reserved
            .retain(|(peer, id), _| cx.catalog.with(*id, |it| it.sync_activity(*peer).is_some()));
    }

    fn on_chunk(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        let expected = self.check_memory(cx, (from, table, session), chunk);
        let exclusive = cx.catalog.with(table, |it| it.on_chunk(from, session, chunk, now));
        self.reserve(from, table, expected);
        cx.effects.override_writes(table, exclusive);
        release_ops(cx, table);
        if let Some(Admission::Evicting(table)) = self[table].admission(from)
            && cx.catalog.host().memory().is_some_and(MemoryUse::is_under_pressure)
        {
            // Evict twice as much as has arrived, so that the used memory falls again.
            let bytes = 2 * chunk.size();
            cx.effects.push(Effect::Evict { table, bytes });
        }
    }

    /// Checks the memory for `chunk` before it is merged. Returns the bytes that the merge is
    /// expected to add after that chunk.
    ///
    /// A merge that does not fit normally becomes a size estimate. But an open table with an
    /// eviction policy evicts keys at once, if the peer can have deleted or overwritten hardly any
    /// of this node's records.
    fn check_memory(
        &mut self,
        cx: &Context<impl TableHost>,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) -> u64 {
        let may_evict = || cx.catalog[table].writable && cx.catalog.host().evictable(table) > 0;
        let (mode, memory) = match self[table].admission(from) {
            _ if !self.has_content(cx, table) => return 0,
            Some(Admission::Forced) => return 0,
            // Ignore the memory that the merges of other tables have reserved. The decision to
            // admit this merge has taken their reservations into account.
            Some(_) => (MemoryCheck::Admitted, cx.catalog.host().memory()),
            None if may_evict() => (MemoryCheck::MayEvict, self.memory_for(cx, table)),
            None => (MemoryCheck::EntireResponse, self.memory_for(cx, table)),
        };
        let Some(memory) = memory else { return 0 };
        match cx.catalog.with(table, |it| it.check_memory((from, session), chunk, memory, mode)) {
            MemoryDemand::Bytes(expected) => expected,
            MemoryDemand::Eviction => {
                self.of(table).admitted.insert(from, Admission::Evicting(table));
                self.check_memory(cx, (from, table, session), chunk)
            }
        }
    }

    /// Allows the merge with `peer`, after a size estimate has found that it adds `bytes`. The
    /// table first removes the records that are dead on the peer. The next sync then merges in the
    /// way that `admission` says.
    pub(super) fn admit(
        &mut self,
        cx: &Context<impl TableHost>,
        peer: Incarnation,
        id: TableId,
        admission: Admission,
        bytes: u64,
    ) {
        self.of(id).admitted.insert(peer, admission);
        self.reserve(peer, id, bytes);
        cx.catalog.with(id, |table| table.prune(peer));
        self.finishing.insert((peer, id));
    }
}

/// Reports.
impl Replication {
    /// Sends this node's complete `seen` to a peer. A peer normally gets it in a sync response, but
    /// may request no sync if its merge is blocked or it is in another site.
    ///
    /// Does nothing during the initial sync, because the table's content is still incomplete.
    pub(super) fn send_full_report(
        &mut self,
        cx: &mut Context<impl TableHost>,
        to: Incarnation,
        table: TableId,
    ) {
        if self.is_in_initial_sync(cx, table) {
            return;
        }
        let (seen, fingerprint) = cx.catalog.with(table, |it| (it.seen(), it.fingerprint()));
        self.of(table).reports.note_full_report(to, fingerprint, core::iter::empty());
        cx.effects.send(to, Message::Report { table, about: cx.me(), seen, fingerprint });
    }

    /// Sends every peer the changes of this node's `seen` (rule "Stability"). A peer also gets the
    /// reports of the nodes that it has no link to, so that deletes become stable in a partial
    /// partition.
    pub(super) fn report(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        awake: &[TableId],
    ) {
        // On most ticks no table has pending work. Return early then, so that such a tick does not
        // loop over the peers.
        if awake.is_empty() {
            return;
        }
        for id in awake.iter().copied() {
            // A peer normally gets its first report in a sync response, but most peers in other
            // sites request no sync.
            let lacks_full_report = |peer: &Incarnation| {
                cx.is_remote(id, *peer) && !self[id].has_sent_full_report(*peer)
            };
            let unreported: Vec<Incarnation> = self[id].peers().filter(lacks_full_report).collect();
            unreported.into_iter().for_each(|peer| self.send_full_report(cx, peer, id));
            let is_in_initial_sync = self.is_in_initial_sync(cx, id);
            let TableReplication { peers, reports, .. } = self.of(id);
            if is_in_initial_sync {
                // Stop reporting to the peers that do not replicate the table, because their merge
                // is blocked. They get a full report again once the initial sync is over.
                reports.retain_peers(|peer| peers.contains_key(&peer));
            }
            reports.send_news(cx, now, id, peers.keys().copied());
        }
        // Also forward reports that were themselves forwarded, so that the two ends of a chain of
        // nodes learn of each other.
        let awaited = cx.nodes.awaited();
        let mut unlinked_by_peer: BTreeMap<Incarnation, Vec<Incarnation>> = BTreeMap::new();
        for entry in cx.nodes.others().filter(|entry| cx.liveness.is_linked(&entry.node.id)) {
            let to = entry.node.id.incarnation();
            let is_unlinked =
                |about: &Incarnation| *about != to && !entry.node.linked_to.contains(about);
            unlinked_by_peer.insert(to, awaited.iter().copied().filter(is_unlinked).collect());
        }
        for (to, unlinked) in
            unlinked_by_peer.into_iter().filter(|(_, unlinked)| !unlinked.is_empty())
        {
            for id in awake.iter().copied() {
                if self[id].has_peer(to) {
                    self.of(id).reports.relay(cx, id, to, &unlinked);
                }
            }
        }
    }

    /// Forgets which reports were forwarded about processes that are no longer in `awaited`, the
    /// nodes that a write must reach to become stable.
    pub(super) fn keep_nodes(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.tables.values_mut().for_each(|state| state.reports.keep_nodes(awaited));
    }
}

/// The peers of one table, and the syncs that are due with them.
impl TableReplication {
    pub(super) fn peers(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.peers.keys().copied()
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub(super) fn has_peer(&self, peer: Incarnation) -> bool {
        self.peers.contains_key(&peer)
    }

    pub(super) fn is_synced_with(&self, peer: Incarnation) -> bool {
        self.peers.get(&peer) == Some(&true)
    }

    /// Returns true if `peer` replicates the table, and no sync with it has completed.
    pub(super) fn awaits_sync(&self, peer: Incarnation) -> bool {
        self.peers.get(&peer) == Some(&false)
    }

    pub(super) fn was_open_at_meeting(&self, peer: Incarnation) -> bool {
        self.met_open.contains(&peer)
    }

    pub(super) fn admission(&self, peer: Incarnation) -> Option<Admission> {
        self.admitted.get(&peer).copied()
    }

    /// Returns true if `peer` was sent this node's complete `seen`, so that later reports can be
    /// deltas.
    pub(super) fn has_sent_full_report(&self, peer: Incarnation) -> bool {
        self.reports.has_sent_full_report(peer)
    }

    /// Returns true if the table has the content of the entire cluster: it was synced with a peer
    /// whose replica is open, or with every peer that it may sync from. The second case is for
    /// nodes that start a cluster together. None of their replicas is open, and each may have
    /// records that the others lack.
    pub(super) fn has_all_records(&self, cx: &Context<impl TableHost>) -> bool {
        let sources = self.peers.iter().filter(|(peer, _)| self.is_source(cx, **peer));
        let mut sources = sources.peekable();
        self.initial_sync.has_synced_with_open()
            || sources.peek().is_some() && sources.all(|(_, synced)| *synced)
    }

    /// Returns true if the table may request its records from `peer`.
    fn is_source(&self, cx: &Context<impl TableHost>, peer: Incarnation) -> bool {
        cx.may_sync_from(peer) && !self.initial_sync.skips(peer)
    }

    pub(super) fn has_synced_with_open(&self) -> bool {
        self.initial_sync.has_synced_with_open()
    }

    /// Abandons stalled syncs, and returns the peers to request a sync from.
    fn take_due(
        &mut self,
        cx: &Context<impl TableHost>,
        now: Millis,
        id: TableId,
        rivals: &BTreeSet<(Incarnation, TableId)>,
    ) -> Vec<Incarnation> {
        self.leave_to_leader(cx, id);
        let Settings { sync_timeout, sync_interval, .. } = cx.settings;
        // Peers of this site go first, and those of other sites take turns.
        let mut sources: Vec<Incarnation> =
            self.peers().filter(|peer| self.is_source(cx, *peer)).collect();
        let turn =
            |peer: Incarnation| cx.links.is_remote(peer).then(|| Some(peer) <= self.last_remote);
        sources.sort_by_key(|peer| turn(*peer));
        let TableReplication { peers, initial_sync, differs, .. } = self;
        let mut due = Vec::new();
        cx.catalog.with(id, |table| {
            // If an op replaces a write that has not arrived yet, the table remembers that write's
            // dot as a *pending removal*. That takes memory until `seen` covers the dot
            // (rule "Slow peers").
            let has_many_pending =
                table.origins().pending_removals_len() > table.limits().pending_removals;
            let is_first = !initial_sync.has_synced();
            // A new zonal table may have opened without an initial sync.
            let has_begun = initial_sync.has_begun() || cx.catalog[id].writable;
            let is_busy = is_first && peers.keys().any(|peer| table.sync_activity(*peer).is_some());
            for peer in sources {
                let was_idle = table.sync_activity(peer).is_none();
                let last_arriving = cx.links.last_arriving(peer);
                let stuck = table.abandon_stalled_sync(peer, last_arriving, now, sync_timeout);
                if table.sync_activity(peer).is_none() {
                    initial_sync.end_part(peer);
                }
                if !table.differs(peer) {
                    differs.remove(&peer);
                }
                let lag = table.behind(peer, now);
                // Many pending removals (see above) are a reason for an early sync, but only if the
                // peer has writes that this node lacks. If an origin died before it sent its ops,
                // no peer has those writes, and syncs would repeat in vain.
                let behind = lag >= sync_interval || has_many_pending && lag > 0;
                // During its initial sync, a table syncs with one peer at a time.
                let waits = is_first && (is_busy || !has_begun || !due.is_empty());
                let is_wanted = behind || !peers[&peer] || table.has_offer(peer);
                if was_idle && is_wanted && !waits && !rivals.contains(&(peer, id)) || stuck {
                    due.push(peer);
                }
            }
        });
        due
    }

    /// Returns the peers that have seen the same writes as this node, but whose fingerprint (a
    /// checksum of the live values) has differed from this node's for long.
    ///
    /// A brief difference is normal, because one node removes expired values before the other. A
    /// lasting one means that a node lacks dots of a process that died before it had linked with
    /// every node. A sync repairs that.
    fn take_differing(
        &mut self,
        cx: &Context<impl TableHost>,
        now: Millis,
        id: TableId,
    ) -> Vec<Incarnation> {
        let mut found = Vec::new();
        for peer in self.peers.keys().copied() {
            // A paused table removes no expired values, so its fingerprint is bound to differ.
            let state = cx.catalog.with(id, |table| {
                Some([table.difference(peer).filter(|_| !table.is_paused())?, table.expired()])
            });
            let Some(state) = state else { continue };
            let since = self.differs.entry(peer).or_insert((now, state));
            // The difference keeps changing while each node frees expired or deleted records at its
            // own pace. A difference that needs a repair stays the same.
            if since.1 != state {
                *since = (now, state);
            }
            if now.since(since.0) >= 5 * cx.settings.sync_interval {
                since.0 = now;
                found.push(peer);
            }
        }
        found
    }

    /// Returns true if the first sync with `peer` was cancelled, because a sync with another peer
    /// brings nearly the same writes.
    pub(super) fn has_cancelled(&self, peer: Incarnation) -> bool {
        self.sources.contains_key(&peer)
    }

    /// Returns true if the sync with `peer` was cancelled as a duplicate, and the other sync, which
    /// brings the same writes, is still delivering them.
    fn awaits_source(&self, cx: &Context<impl TableHost>, id: TableId, peer: Incarnation) -> bool {
        self.sources.get(&peer).is_some_and(|source| {
            !cx.liveness.is_unresponsive(*source)
                && cx.catalog.with(id, |table| table.is_receiving_from(*source))
        })
    }
}

/// Syncs between sites.
impl TableReplication {
    /// Returns the leader through which this node gets the writes of `peer`, if the peer is in
    /// another site and this node does not sync with it directly.
    fn gateway_to(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> Option<Incarnation> {
        let has_all_records = cx.catalog[id].writable || self.has_synced_with_open();
        let may_have = has_all_records && cx.is_remote(id, peer);
        may_have.then(|| cx.catalog.with(id, |table| table.gateway_to(peer))).flatten()
    }

    /// Returns true if the table has the writes that `peer` had when the two nodes linked, either
    /// by a sync or through the leader.
    pub(super) fn has_content_of(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        match self.gateway_to(cx, id, peer) {
            Some(_) => self.caught_up.get(&peer) == Some(&None),
            None => self.is_synced_with(peer),
        }
    }

    /// Milliseconds for which the table has had a write that `node` has not reported.
    pub(super) fn lag_of(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        node: Incarnation,
        now: Millis,
    ) -> u64 {
        cx.catalog.with(id, |table| self.reports.lag.of(table, node, now))
    }

    /// Returns true if a sync with `peer` may begin now. That is always so for a peer in this site.
    ///
    /// The writes of another site should cross the network only once. So a sync with another site
    /// waits while another running sync may bring the same writes. And in a zonal table, a follower
    /// leaves such syncs to its leader.
    fn may_request(
        &self,
        cx: &Context<impl TableHost>,
        now: Millis,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        let has_all_records = cx.catalog[id].writable || self.has_synced_with_open();
        if !cx.links.is_remote(peer) || has_all_records && !cx.is_remote(id, peer) {
            return true;
        }
        if let Some(leader) = self.gateway_to(cx, id, peer) {
            // A follower syncs with another site itself only if its leader has no link to the peer.
            // Links come up one by one after a partition, so give the leader some time to establish
            // that link.
            let timeout = cx.settings.sync_timeout;
            let is_needed = may_have_unreported(cx, id, peer)
                || cx.catalog.with(id, |table| table.behind(peer, now)) >= timeout;
            let linked = cx.links.get(peer).map_or(0, |link| now.since(link.since));
            if has_link(cx, leader, peer) || !is_needed || linked < timeout {
                return false;
            }
        }
        let may_bring_it = |other: &Incarnation| {
            let link = cx
                .links
                .get(*other)
                .filter(|_| *other != peer && !cx.liveness.is_unresponsive(*other));
            link.is_some_and(|link| link.is_remote || !has_all_records)
        };
        let mut others = self.peers().filter(may_bring_it);
        cx.catalog.with(id, |table| others.all(|other| table.sync_activity(other).is_none()))
    }

    /// In a zonal table, notes that this node's leader fetches the writes of the peers in other
    /// sites. Those peers stay marked as not synced, so that this node syncs with each of them if
    /// it ever leads. The offer of a peer stays valid if the leader has no link to that peer.
    fn leave_to_leader(&mut self, cx: &Context<impl TableHost>, id: TableId) {
        if !cx.catalog[id].config.is_zonal() {
            return;
        }
        let remote = self.peers().filter_map(|peer| Some((peer, self.gateway_to(cx, id, peer)?)));
        for (peer, leader) in remote.collect::<Vec<_>>() {
            self.peers.insert(peer, false);
            cx.catalog.with(id, |table| {
                if has_link(cx, leader, peer) {
                    table.decline_offer(peer);
                } else if table.has_offer(peer) {
                    table.require_resync(peer);
                }
                if let Some(first) = self.caught_up.get_mut(&peer) {
                    first.take_if(|writes| table.origins().covers_all(writes));
                }
            });
        }
    }

    /// Returns true if this node need not sync with `peer`, because it gets that peer's writes
    /// through the leader of its own site.
    fn is_left_to_leader(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        let suffices = |leader| has_link(cx, leader, peer) || !may_have_unreported(cx, id, peer);
        self.gateway_to(cx, id, peer).is_some_and(suffices) && self.has_content_of(cx, id, peer)
    }
}

/// Returns true if the gossip of `node` says that `node` is linked with `peer`.
fn has_link(cx: &Context<impl TableHost>, node: Incarnation, peer: Incarnation) -> bool {
    cx.nodes.find(node).is_some_and(|it| it.node.linked_to.contains(&peer))
}

/// Returns true if `peer` may have records that its reports do not show: it has offered a sync, or
/// a [resync](Table::nodes_to_resync) with it is due.
fn may_have_unreported(cx: &Context<impl TableHost>, id: TableId, peer: Incarnation) -> bool {
    cx.catalog
        .with(id, |table| table.has_offer(peer) || table.nodes_to_resync().any(|it| it == peer))
}

/// Applies the buffered ops of a table that no longer have to wait, and acknowledges them. An op
/// waits in the buffer if it arrives before a write that it depends on.
pub(super) fn release_ops(cx: &mut Context<impl TableHost>, table: TableId) {
    cx.catalog.with(table, |table_state| {
        for peer in table_state.release_ops() {
            if let Some(seq) = table_state.ack_for(peer) {
                cx.effects.send(peer, Message::Ack { table, seq });
            }
        }
    });
}

/// Does the periodic work of rule "Catching up" for one table. Ops and sync responses wait in a
/// buffer while they depend on missing writes. This function applies those that have waited too
/// long. It also ends the state "catching up" if no missing write can arrive.
///
/// `lacks_memory` is true for a peer whose merge is blocked for lack of memory. No write can arrive
/// from such a peer.
pub(super) fn tick(
    cx: &mut Context<impl TableHost>,
    now: Millis,
    table: TableId,
    lacks_memory: impl Fn(Incarnation) -> bool,
) {
    let idle_timeout = cx.settings.sync_interval;
    let missing = cx.catalog.with(table, |table_state| {
        // A buffered op is not acknowledged, so its writer is held up, and the wait must be short.
        // The leader of a site waits longer: its syncs with other sites take longer, and no writer
        // waits for an acknowledgement from another site.
        let is_gateway = table_state.leads() && table_state.has_remote_peers();
        table_state.end_waits(now, if is_gateway { idle_timeout } else { idle_timeout / 4 });
        table_state.end_catching_up(now, idle_timeout, |table_state, dot| {
            may_arrive(&cx.nodes, &cx.liveness, table_state, dot, &lacks_memory)
        })
    });
    if let Some(missing) = missing.filter(|missing| !missing.is_empty()) {
        cx.effects.notify(Notice::Lost { table, missing });
    }
    release_ops(cx, table);
}

/// Returns true if the write `dot` may still arrive: a linked node has it, or a node without a link
/// may be running.
fn may_arrive<S: Store>(
    nodes: &MembershipList,
    liveness: &Liveness,
    table: &Table<S>,
    dot: Dot,
    lacks_memory: impl Fn(Incarnation) -> bool,
) -> bool {
    nodes.others().any(|entry: &NodeEntry| {
        let node = entry.node.id.incarnation();
        !liveness.has_ended(node)
            && !lacks_memory(node)
            && (!liveness.is_linked(&entry.node.id) || table.peer_has(node, dot))
    })
}

/// The progress of one table's initial sync.
#[derive(Default, Debug)]
pub(super) struct InitialSync {
    /// True once the initial sync has begun, or the table was restored from a snapshot.
    begun: bool,
    /// An empty table fetches a different part of the keys from each peer, in parallel. These are
    /// the peers that are still sending their part.
    parts: BTreeSet<Incarnation>,
    /// True if a sync was ever completed.
    synced: bool,
    /// The peers whose replica was open when their current sync response began. Only such a
    /// response is sure to have all of the table's records.
    open_at_begin: BTreeSet<Incarnation>,
    /// True if a sync has completed with a peer whose replica was open when its response began.
    synced_with_open: bool,
    /// The unresponsive peers that the table does not wait for.
    skipped: BTreeSet<Incarnation>,
}

impl InitialSync {
    /// Begins the initial sync. Each peer in `parts` will send one part of the keys. `parts` is
    /// empty if an ordinary sync brings all keys.
    pub(super) fn begin(&mut self, parts: &[Incarnation]) {
        assert!(!self.begun && !self.synced, "a table is filled once");
        self.begun = true;
        self.parts.extend(parts);
    }

    fn has_begun(&self) -> bool {
        self.begun
    }

    fn awaits_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Records that the part of the keys that `peer` was to send has arrived, or never will.
    fn end_part(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
    }

    /// Sets the unresponsive peers that the initial sync does not wait for. If such a peer was to
    /// send a part of the keys, the ordinary sync at the end brings those keys instead.
    pub(super) fn skip(&mut self, peers: BTreeSet<Incarnation>) {
        self.parts.retain(|peer| !peers.contains(peer));
        self.skipped = peers;
    }

    pub(super) fn skips(&self, peer: Incarnation) -> bool {
        self.skipped.contains(&peer)
    }

    fn end_all_parts(&mut self) {
        self.parts.clear();
    }

    /// Records that the replica of `peer` is open as its sync response begins. Only such a response
    /// is sure to be complete. A replica that opens later may still have lacked records at this
    /// moment.
    fn on_open_response(&mut self, peer: Incarnation) {
        self.open_at_begin.insert(peer);
    }

    /// Notes a complete sync. Returns true if it is the first.
    pub(super) fn on_synced(&mut self, peer: Incarnation) -> bool {
        self.synced_with_open |= self.open_at_begin.remove(&peer);
        !core::mem::replace(&mut self.synced, true)
    }

    fn has_synced(&self) -> bool {
        self.synced
    }

    /// Returns true if the table was synced with a peer whose replica was open. Such a replica has
    /// finished its own initial sync, so it has the content of the entire cluster.
    pub(super) fn has_synced_with_open(&self) -> bool {
        self.synced_with_open
    }

    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
        self.open_at_begin.remove(&peer);
    }
}

/// The steps of the initial sync. In all of them, `is_open` is true for a peer whose copy of the
/// table is open.
impl Replication {
    fn is_past_initial_sync(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        self[id].initial_sync.has_synced() || cx.catalog[id].writable
    }

    /// Returns true if the table has a peer to sync from, but has neither completed a sync nor
    /// opened yet. A peer does not count if neither it nor this node has joined a cluster.
    pub(super) fn is_in_initial_sync(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        !self.is_past_initial_sync(cx, id) && self[id].peers().any(|peer| cx.may_sync_from(peer))
    }

    /// Returns true if the initial sync of a table has not even begun.
    pub(super) fn is_empty(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        !self.is_past_initial_sync(cx, id) && !self[id].initial_sync.has_begun()
    }

    /// Records that the table was loaded from a snapshot. It fetches only the difference, by an
    /// ordinary sync, and not one part of the keys from each peer.
    pub(super) fn on_restored(&mut self, id: TableId) {
        self.of(id).initial_sync.begin(&[]);
        self.restored.insert(id);
        self.has_restored = true;
    }

    /// Lets the initial sync of a new table go on without the peers that have become unresponsive.
    ///
    /// Suppose that a client creates a table, and node C is suspended just after it has announced
    /// that table. The other nodes would wait for the records of C until their links time out. But
    /// C has nothing that they need, if one of these is true:
    /// - A responsive peer has an open copy, which has the content of the entire cluster.
    /// - C lacked the table when its link came up, and has not opened its copy since. (If C had the
    ///   table before, its copy may be open although this node has not been told yet.)
    ///
    /// Invariant: the table still opens only after a sync with at least one peer.
    pub(super) fn skip_unresponsive(
        &mut self,
        cx: &Context<impl TableHost>,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        let state = self.of(id);
        let mut skipped = BTreeSet::new();
        if cx.catalog[id].is_late && !cx.catalog[id].writable {
            let is_unresponsive = |peer: &Incarnation| cx.liveness.is_unresponsive(*peer);
            let has_open_source = state.peers().filter(|it| !is_unresponsive(it)).any(&is_open);
            let lacked_table = |peer: Incarnation| {
                let all_configs_received =
                    cx.links.get(peer).and_then(|link| link.all_configs_received);
                all_configs_received.is_some_and(|at| at < cx.catalog[id].created)
            };
            let is_needless =
                |peer: &Incarnation| has_open_source || lacked_table(*peer) && !is_open(*peer);
            skipped.extend(state.peers().filter(is_unresponsive).filter(is_needless));
        }
        for peer in skipped.iter().copied() {
            cx.catalog.with(id, |table| {
                if !table.is_finishing(peer) {
                    table.abandon(peer);
                }
            });
        }
        state.initial_sync.skip(skipped);
    }

    /// Begins the initial sync of an empty table, if there are peers to copy it from. It uses the
    /// peers whose replica is open, or all peers if no replica is open.
    pub(super) fn begin_initial_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        let (open, closed) = self.initial_sources(cx, id, &is_open);
        let is_new = |link: &Link| now.since(link.since) < cx.settings.startup_timeout;
        let may_open = |peer: &Incarnation| cx.links.get(*peer).is_some_and(is_new);
        // The replicas of newly linked peers may open in a moment, so wait a little for them.
        // Otherwise a new node would copy everything from one peer, which takes longer.
        if !cx.join.has_joined() && !open.is_empty() && closed.iter().any(may_open) {
            return;
        }
        if open.first().is_some_and(|peer| cx.links.is_remote(*peer)) && awaits_neighbour(cx, now) {
            return;
        }
        let mut sources = if open.is_empty() { closed } else { open };
        // Normally each peer sends one part of the keys, and those parts are not checked against
        // the memory limit. The table fits on each peer, so it fits here too, unless other tables
        // already use much memory. In that case, use an ordinary sync from a single peer, which is
        // checked (rule "Memory for a sync").
        let is_tight = |memory: MemoryUse| memory.used > memory.limit / 16;
        if sources.len() > 1
            && self.has_content(cx, id)
            && cx.catalog.host().memory().is_some_and(is_tight)
        {
            sources.truncate(1);
        }
        match &sources[..] {
            [] => {}
            // With a single peer, one ordinary sync brings all records and also advances `seen`.
            [_] => {
                self.of(id).initial_sync.begin(&[]);
                self.request_first_sync(cx, now, id, is_open);
            }
            sources => {
                self.of(id).initial_sync.begin(sources);
                for (index, peer) in (0..).zip(sources) {
                    cx.start_sync(
                        now,
                        *peer,
                        id,
                        SyncGoal::InitialSync { index, of: sources.len() as u32 },
                    );
                }
            }
        }
    }

    /// Returns the peers that could send the initial sync of the table `id`, in two lists: the
    /// peers whose replica is open, so that it already serves clients, and the other peers.
    ///
    /// Each list prefers the peers of this node's site, and has those of other sites only if there
    /// are none. A newly created zonal table never uses other sites, because it opens without
    /// waiting for them.
    fn initial_sources(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) -> (Vec<Incarnation>, Vec<Incarnation>) {
        let nearest = |peers: Vec<Incarnation>| {
            let (remote, near): (Vec<_>, Vec<_>) =
                peers.iter().partition(|it| cx.links.is_remote(**it));
            if near.is_empty() && !cx.catalog[id].opens_in_its_site() { remote } else { near }
        };
        let initial_sources = self[id].peers().filter(|peer| self[id].is_source(cx, *peer));
        let (open, closed) = initial_sources.partition(|peer| is_open(*peer));
        (nearest(open), nearest(closed))
    }

    /// Requests an ordinary sync from one peer, unless a sync is under way already. This sync
    /// completes the initial sync: it brings the records that are still missing, and advances
    /// `seen`.
    pub(super) fn request_first_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        if self[id]
            .peers()
            .any(|peer| cx.catalog.with(id, |table| table.sync_activity(peer).is_some()))
        {
            return;
        }
        // A single sync with an open copy is enough, because such a copy has the content of the
        // entire cluster.
        let (open, closed) = self.initial_sources(cx, id, is_open);
        if let Some(peer) = open.first().or(closed.first()) {
            self.request_sync(cx, now, *peer, id);
        }
    }
}

/// Returns true if this node should wait for a neighbour: a node of the same site that has a lower
/// id, and has not joined either. The neighbour copies the table from the other site, and this node
/// then copies the table from the neighbour. So the table crosses between the sites only once
/// (rule "Sites").
fn awaits_neighbour(cx: &Context<impl TableHost>, now: Millis) -> bool {
    let goes_first = |link: &Link| match link.join {
        Some(JoinState::Joining) => true,
        // The neighbour is not linked with the cluster yet. Limit the wait, because this node may
        // be the neighbour's only way into the cluster.
        Some(JoinState::Searching) => now.since(link.since) < 2 * cx.settings.startup_timeout,
        Some(JoinState::Joined) | None => false,
    };
    let is_responsive = |link: &Link| !cx.liveness.is_unresponsive(link.peer.incarnation());
    let mut near = cx.links.iter().map(|(_, link)| link).filter(|link| !link.is_remote);
    !cx.join.has_joined()
        && near.any(|link| link.peer < cx.settings.id && is_responsive(link) && goes_first(link))
}

/// [`LagHistory`] groups the writes by their time of arrival, and keeps at most this many groups.
/// With 64 groups, a measured lag of an hour is accurate to about a fifth.
const MAX_LAG_SAMPLES: usize = 64;

/// What this node has reported to each peer about one table, so that later reports can carry only
/// the changes.
#[derive(Default, Debug)]
struct Reports {
    /// The peers that were sent this node's complete `seen`. Only these peers can use a report that
    /// has just the changes.
    sent: BTreeMap<Incarnation, SentReport>,
    /// The `seen` and the fingerprint of other nodes, as last relayed to each peer.
    relayed: BTreeMap<(Incarnation, Incarnation), (VersionVector, u64)>,
    lag: LagHistory,
}

/// The state of the reports to one peer.
#[derive(Debug)]
struct SentReport {
    /// The last fingerprint sent.
    fingerprint: u64,
    /// The components of `seen` that were sent in a sync response. The next report repeats them,
    /// because reports use another connection, and may arrive before the response.
    ///
    /// A peer counts a report for stability only once it has all writes in that report. Without
    /// these components, the peer would count the report too early.
    repeated: VersionVector,
}

impl Reports {
    /// Records that `peer` is sent this node's complete `seen`, so that later reports only carry
    /// its changes. If a sync response sends that `seen`, then `in_sync` has the components that
    /// the peer may lack. The next report repeats them.
    fn note_full_report(
        &mut self,
        peer: Incarnation,
        fingerprint: u64,
        in_sync: impl Iterator<Item = (Incarnation, u64)>,
    ) {
        let first = || SentReport { fingerprint, repeated: in_sync.collect() };
        self.sent.entry(peer).or_insert_with(first).fingerprint = fingerprint;
    }

    fn has_sent_full_report(&self, peer: Incarnation) -> bool {
        self.sent.contains_key(&peer)
    }

    /// Stops reporting changes to the peers for which `stays` is false.
    fn retain_peers(&mut self, stays: impl Fn(Incarnation) -> bool) {
        self.sent.retain(|peer, _| stays(*peer));
    }

    /// Reports the changes of this node's `seen` since the last call.
    ///
    /// If the table has kept or restored records that some node has reclaimed as expired, this
    /// first offers a sync to the `peers`, so that they can fetch those records again.
    fn send_news(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        table: TableId,
        peers: impl Iterator<Item = Incarnation>,
    ) {
        let about = cx.me();
        // Take the changes once for all peers, because every peer has got all earlier changes.
        let (news, fingerprint, has_offer) =
            cx.catalog.with(table, |it| (it.take_news(), it.fingerprint(), it.take_offer()));
        if !cx.settings.site.is_empty() && !news.is_empty() {
            cx.catalog.with(table, |it| self.lag.note(it, now, news.clone()));
        }
        // Send `Offer`, which invites the peer to request a sync, before the report. A peer that
        // has reclaimed records would conclude from the report alone that none of them will come
        // back.
        for to in peers.filter(|_| has_offer) {
            cx.effects.send(to, Message::Sync { table, session: 0, body: SyncBody::Offer });
        }
        for (to, sent) in &mut self.sent {
            // The fingerprint (the checksum of the live values) can change although `seen` does
            // not: values expire, or an op is applied while earlier ops of its origin are missing.
            if !news.is_empty() || sent.fingerprint != fingerprint {
                sent.fingerprint = fingerprint;
                let mut seen = mem::take(&mut sent.repeated);
                seen.join(&news);
                cx.effects.send(*to, Message::Report { table, about, seen, fingerprint });
            }
        }
    }

    /// Forwards to the peer `to` the changes in the reports of the nodes `unlinked`, which have no
    /// link to that peer.
    fn relay(
        &mut self,
        cx: &mut Context<impl TableHost>,
        table: TableId,
        to: Incarnation,
        unlinked: &[Incarnation],
    ) {
        cx.catalog.with(table, |table_state| {
            for about in unlinked.iter().copied() {
                let Some((seen, fingerprint)) = table_state.reported(about) else { continue };
                let (sent, sent_fingerprint) = self.relayed.entry((to, about)).or_default();
                let news = seen.beyond(sent);
                if !news.is_empty() || *sent_fingerprint != fingerprint {
                    sent.join(&news);
                    *sent_fingerprint = fingerprint;
                    cx.effects.send(to, Message::Report { table, about, seen: news, fingerprint });
                }
            }
        });
    }

    /// Forgets the reports that were forwarded about processes which stability no longer waits for.
    /// The peers forget them too. If such a process returns, its complete report is forwarded.
    fn keep_nodes(&mut self, awaited: &BTreeSet<Incarnation>) {
        self.relayed.retain(|(_, about), _| awaited.contains(about));
    }

    fn forget(&mut self, peer: Incarnation) {
        self.sent.remove(&peer);
        self.relayed.retain(|(to, _), _| *to != peer);
    }
}

/// The writes of a table that are not stable, grouped by their time of arrival, the oldest first.
/// This shows how far another node lags: by the age of the oldest group that its reports do not
/// cover.
#[derive(Default, Debug)]
struct LagHistory(Vec<(Millis, VersionVector)>);

impl LagHistory {
    /// Notes the writes that `table` has got since the last call.
    fn note<S: Store>(&mut self, table: &Table<S>, now: Millis, news: VersionVector) {
        let is_stable =
            |writes: &VersionVector| writes.iter().all(|(of, seq)| seq <= table.stable(of));
        self.0.drain(..self.0.iter().take_while(|(_, writes)| is_stable(writes)).count());
        self.push(now, news);
    }

    fn push(&mut self, now: Millis, news: VersionVector) {
        self.0.push((now, news));
        if self.0.len() <= MAX_LAG_SAMPLES {
            return;
        }
        // There are too many groups. Merge one group into its predecessor, which makes its writes
        // seem older. Choose the group for which the relative error is smallest.
        let error = |at: &usize| {
            let [earlier, later] = [at - 1, at + 1].map(|at| now.since(self.0[at].0));
            (earlier << 10) / (later + 1)
        };
        let at = (1..MAX_LAG_SAMPLES).min_by_key(error).expect("there are several");
        let (_, writes) = self.0.remove(at);
        self.0[at - 1].1.join(&writes);
    }

    /// Milliseconds for which `table` has had a write that `node` has not reported.
    fn of<S: Store>(&self, table: &Table<S>, node: Incarnation, now: Millis) -> u64 {
        self.since(|dot| table.has_reported(node, dot)).map_or(0, |since| now.since(since))
    }

    fn since(&self, has: impl Fn(Dot) -> bool) -> Option<Millis> {
        let has_all =
            |writes: &VersionVector| writes.iter().all(|(origin, seq)| has(Dot { origin, seq }));
        self.0.iter().find(|(_, writes)| !has_all(writes)).map(|(since, _)| *since)
    }
}

/// A sync, by its peer and its table.
type SyncId = (Incarnation, TableId);

/// The position of a round robin over a changing set of syncs.
///
/// After a heal, node A may owe node B a gigabyte of the table `cache`, and ten keys of `locks`. If
/// A served one table after the other, the clients of `locks` could wait for a minute. So the syncs
/// take turns, and a small sync ends after a few rounds.
///
/// Plain round robin is not enough for hundreds of large syncs on a slow link. A round would
/// outlast the requester's timeout, and all syncs would start again and again. Every second step
/// therefore goes to the first sync, so that at least one sync always completes.
#[derive(Default, Debug)]
struct SyncTurns {
    /// The sync that had the most recent turn in the round robin. The next turn goes to the sync
    /// after it.
    last: Option<SyncId>,
    /// Every second step goes to the sync with the lowest id, so that at least one sync finishes
    /// soon. This is true if the last step was of that kind, so that the round robin is next.
    has_served_first: bool,
}

impl SyncTurns {
    /// Returns the sync that gets the next step. A sync is eligible if its peer is in the range
    /// `peers`, and `is_ready` is true for its table.
    fn next(
        &mut self,
        syncs: &BTreeSet<SyncId>,
        peers: RangeInclusive<Incarnation>,
        is_ready: impl Fn(TableId) -> bool,
    ) -> Option<SyncId> {
        let end = (*peers.end(), TableId(u64::MAX));
        let ready_from = |start| syncs.range(start..=end).copied().filter(|sync| is_ready(sync.1));
        let first = ready_from((*peers.start(), TableId(0))).next()?;
        self.has_served_first = !self.has_served_first;
        if self.has_served_first {
            return Some(first);
        }
        let after = |last: SyncId| ready_from(last).find(|sync| *sync > last.max(first));
        self.last = self.last.and_then(after).or_else(|| after(first));
        self.last.or(Some(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lag_stays_exact_beside_one_of_an_hour() {
        let mut lag = LagHistory::default();
        for seq in 1..=36_000 {
            lag.push(Millis(100 * seq), [(Incarnation(1), seq)].into_iter().collect());
        }
        assert_eq!(lag.0.len(), MAX_LAG_SAMPLES);
        for lacked in [1, 10, 100, 3_000, 36_000] {
            let since = lag.since(|dot| dot.seq <= 36_000 - lacked).unwrap();
            let lag_ms = Millis(3_600_100).since(since);
            assert!((100 * lacked..=135 * lacked).contains(&lag_ms), "{lacked}: {lag_ms}");
        }
        assert_eq!(lag.since(|_| true), None);
    }

    #[test]
    fn the_first_sync_gets_every_second_step_and_the_others_take_turns() {
        let peer = Incarnation(5);
        let mut syncs: BTreeSet<SyncId> = (1..=4).map(|table| (peer, TableId(table))).collect();
        syncs.extend([(Incarnation(4), TableId(9)), (Incarnation(6), TableId(9))]);
        let mut turns = SyncTurns::default();
        let mut steps = |ready: &[u64]| -> [u64; 8] {
            let is_ready = |table: TableId| ready.contains(&table.0);
            [(); 8].map(|()| turns.next(&syncs, peer..=peer, is_ready).map_or(0, |sync| sync.1.0))
        };
        assert_eq!(steps(&[1, 2, 3, 4, 9]), [1, 2, 1, 3, 1, 4, 1, 2]);
        assert_eq!(steps(&[2, 4]), [2, 4, 2, 4, 2, 4, 2, 4]);
        assert_eq!(steps(&[3]), [3; 8]);
        assert_eq!(steps(&[9]), [0; 8]);
    }
}
