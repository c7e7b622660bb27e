//! The methods of [`Table`] that exchange data with peers: ops, acknowledgements, syncs and
//! snapshots.
//!
//! # Ops
//!
//! An op is *in turn* if the table has all writes that the op depends on. Such an op is applied at
//! once (rule "Applying ops"). Suppose instead that node B has seen A.5, and gets A.9. The op
//! waits, and B requests a sync. If the sync is small and quick, B applies the response and A.9 in
//! one step, so readers never see A.9 without A.6 to A.8. Otherwise B applies everything as it
//! arrives, and is *catching up* until the gap is closed (rule "Catching up").
//!
//! # Acknowledgements and reports
//!
//! A peer is *attached* while this node sends it the table's ops. Writers wait for the
//! acknowledgements of the attached peers. Peers also send *reports* of their `seen`, from which
//! the table learns which writes are stable, and that it lacks writes (rule "Stability").
//!
//! # Syncs and snapshots
//!
//! The methods for syncs pass the messages on to the module `sync`, which explains the protocol.
//!
//! A snapshot has the form of a sync response to an empty peer, except that all its records are
//! from one moment. A restarting node replays the snapshot with the code of a sync. A value that
//! was deleted after that moment is removed by the first real sync, as on a node that was cut off.
//!
//! # Terms
//!
//! - A *gap* is a run of missing sequence numbers of one origin, such as A.6 to A.8 above.
//! - The *high-water mark* is a version vector of all writes whose effects the records may already
//!   show. While `seen` covers it, the table is *consistent*: it has only complete transactions.
//! - A *fingerprint* is a checksum of a table's live values.
//! - A node is *absent* if it is in the cluster, but is not attached.
//! - A *remote* peer is in another site of a zonal table.

use super::Table;
use crate::causality::{Dot, Dots, VersionVector};
use crate::content::RestoreSyncs;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::{Chunk, OpRef, SyncBegin, SyncBody, SyncEnd, SyncRequest};
use crate::peers::PeerProgress;
use crate::request::{ExecutedRequest, RequestRef};
use crate::roster::Roster;
use crate::store::{BatchKind, Store};
use crate::sync::{
    ExclusiveWrite, FinishStep, MemoryCheck, MemoryDemand, MemoryUse, ResponseStep, SyncGoal,
    SyncProgress, SyncReport, SyncStage,
};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::mem;

/// The id that stands for the responder while a snapshot is replayed like a sync.
const SNAPSHOT_PEER: Incarnation = Incarnation::NOBODY;

/// The result of an op that a peer sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpArrival {
    /// The op was applied, or was known already.
    InOrder,
    /// The op depends on a write that is missing, so the caller must request a sync from the peer.
    /// The op was applied anyway, or waits for that write.
    Gap,
    /// The op was not applied, because the table is paused. A sync brings it afterwards.
    Paused,
}

/// Result of replaying one message of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayStep {
    /// More messages must follow.
    More,
    /// The replay is complete, and the table's `seen` covers the snapshot.
    Complete(SyncReport),
    /// The messages are not in the recorded order. `seen` has not advanced.
    Refused,
}

/// Applying the ops of peers, in an order that keeps transactions atomic.
impl<S: Store> Table<S> {
    /// Applies an op from the linked peer `from` (rule "Applying ops"). The op is the peer's own,
    /// or one that the peer forwards for the leader.
    #[inline]
    pub fn apply_op(&mut self, from: Incarnation, op: &OpRef<'_>) -> OpArrival {
        let ops = core::slice::from_ref(op);
        self.divert(from, ops).unwrap_or_else(|| {
            self.free_cleared_for_ops(from, 1);
            self.apply_in_turn(from, op)
        })
    }

    /// Applies the ops of one transaction from the linked peer `from`, in the order of their dots.
    /// Readers see all of them at once.
    pub fn apply_batch(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> OpArrival {
        if let Some(arrival) = self.divert(from, ops) {
            return arrival;
        }
        self.content.replica_mut().begin(BatchKind::of_values(ops.iter().map(|op| op.entry.value)));
        let arrival = ops.iter().fold(OpArrival::InOrder, |_, op| self.apply_in_turn(from, op));
        self.content.replica_mut().commit();
        arrival
    }

    /// Handles the ops of one transaction if they cannot be applied at once: they depend on a
    /// missing write, earlier ops of their link are waiting, or the table is paused. Returns `None`
    /// if the caller should apply them.
    #[inline]
    fn divert(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> Option<OpArrival> {
        if self.paused {
            ops.iter().for_each(|op| self.waiting_ops.note_dropped(from, op.entry.dot));
            return Some(OpArrival::Paused);
        }
        let dot = ops.first()?.entry.dot;
        if self.waiting_ops.has_dropped(from) && dot.seq > self.seen_of(dot.origin) {
            return self.divert_after_pause(from, ops);
        }
        // Ops also wait behind earlier ops of the same link. A leader sends both its own ops and
        // forwarded ops, and only their order on the link says which came first.
        if is_in_turn(ops.first()?, |origin| self.seen_of(origin))
            && !self.waiting_ops.has_from(from)
        {
            return None;
        }
        self.wait_or_apply(from, ops);
        Some(OpArrival::Gap)
    }

    /// Handles the first ops of a link after a pause, by making them depend on the ops that the
    /// pause has dropped. If the dropped ops were forwarded for other origins, no gap in the
    /// sequence numbers would show that they are missing.
    #[cold]
    fn divert_after_pause(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> Option<OpArrival> {
        let after = [ops[0].after, self.waiting_ops.take_dropped(from).as_slice()].concat();
        let mut ops = ops.to_vec();
        ops[0].after = &after;
        self.divert(from, &ops)
    }

    /// Makes `ops` wait for the writes that they depend on. If the buffer is full, applies them and
    /// all waiting ops instead.
    #[cold]
    fn wait_or_apply(&mut self, from: Incarnation, ops: &[OpRef<'_>]) {
        let buffer_bytes = self.buffer_limit();
        if !self.is_attached(from) || self.waiting_ops.keep(from, ops, buffer_bytes) {
            return;
        }
        let frames = self.waiting_ops.take_all();
        self.apply_at_once(frames);
        // A single op needs no batch, and a table that is catching up gets many of them.
        if ops.len() == 1 {
            return self.apply_in_any_order(from, ops);
        }
        self.content.replica_mut().begin(BatchKind::of_values(ops.iter().map(|op| op.entry.value)));
        self.apply_in_any_order(from, ops);
        self.content.replica_mut().commit();
    }

    #[inline]
    fn apply_in_turn(&mut self, from: Incarnation, op: &OpRef<'_>) -> OpArrival {
        let dot = op.entry.dot;
        // Observe the timestamp even if the op is ignored: later local writes must have higher
        // timestamps (rule "Local writes").
        self.content.replica_mut().observe(op.entry.timestamp);
        let Some(is_new) = self.peers.on_op(from, dot, self.content.replica()) else {
            // This node has not begun to replicate with the peer, so the op is ignored. A sync
            // brings it.
            return OpArrival::Gap;
        };
        if is_new {
            // While two sides merge after a partition, this node's followers may lack this op. For
            // example, the op comes from the leader of the other side, or it comes from another
            // site and is not forwarded to a peer that is still merging. This node's next write may
            // build on the op, so that write must name the op as a dependency (rule "Catching up").
            if self.is_merging_sides() {
                self.content.replica_mut().note_unrelayed();
            }
            self.content.merge_op(op);
        }
        let seen_seq = self.peers.advance_seen(from, dot.origin, self.content.replica_mut());
        if seen_seq >= dot.seq {
            OpArrival::InOrder
        } else {
            self.claim_overtaken(from, dot, seen_seq)
        }
    }

    /// Handles an op that was applied, but over which `seen` has not advanced, because the op is
    /// outside the unbroken range of ops that its link has delivered. If the op directly follows
    /// `seen`, advances `seen` over it. Otherwise ops are missing, and the result is
    /// `OpArrival::Gap`.
    ///
    /// That happens when replication with a peer stops and resumes on the same link, for example
    /// while a merge waits for an operator. The peer's new `Attach` message, which says where that
    /// range begins, then overtakes older ops in the queue.
    #[cold]
    fn claim_overtaken(&mut self, from: Incarnation, dot: Dot, seen: u64) -> OpArrival {
        if dot.seq - seen > 1 {
            return OpArrival::Gap;
        }
        self.content.replica_mut().advance(dot.origin, dot.seq);
        self.peers.advance_seen(from, dot.origin, self.content.replica_mut());
        OpArrival::InOrder
    }

    /// Applies ops even if writes that they depend on are missing. The table is then *catching up*
    /// until those writes arrive: readers may see a write without its dependencies.
    fn apply_in_any_order(&mut self, from: Incarnation, ops: &[OpRef<'_>]) {
        if self.is_remote(from) {
            self.content.replica_mut().note_unrelayed();
        }
        ops.iter().for_each(|op| _ = self.apply_in_turn(from, op));
        self.reflect(ops);
    }

    /// Records that readers may see the applied `ops`. Until `seen` covers these ops and the writes
    /// that they depend on, the table is *catching up*: its data may be incomplete.
    fn reflect(&mut self, ops: &[OpRef<'_>]) {
        let dots = ops.iter().flat_map(|op| op.after.iter().chain([&op.entry.dot]));
        self.content.replica_mut().raise_high_water_mark(dots.map(|dot| (dot.origin, dot.seq)));
    }

    /// Applies the buffered sync response of `peer` together with the ops that waited for it, in
    /// one step. If that would leave a transaction incomplete, applies nothing and returns
    /// [`FinishStep::Waits`].
    fn finish_at_once(&mut self, peer: Incarnation) -> FinishStep {
        let Some((theirs, high_water_mark)) = self.syncs.waiting(peer) else {
            return FinishStep::Nothing;
        };
        let mut seen = self.seen();
        seen.join(theirs);
        let in_turn = self.waiting_ops.follow(&mut seen);
        if !seen.includes(high_water_mark) {
            return FinishStep::Waits;
        }
        let frames = self.waiting_ops.take(in_turn);
        self.content.replica_mut().begin(BatchKind::Long);
        // Apply the ops first. Unlike a chunk, an op says which versions its writer had seen, which
        // the conflict log needs.
        for frame in &frames {
            let ops = frame.ops();
            if self.is_remote(frame.from) {
                self.content.replica_mut().note_unrelayed();
            }
            ops.iter().for_each(|op| _ = self.apply_in_turn(frame.from, op));
            self.syncs.on_late_ops(peer, &ops);
        }
        let finished = self.syncs.close(&mut self.content, &mut self.peers, peer);
        frames.iter().for_each(|frame| self.reflect(&frame.ops()));
        self.content.replica_mut().commit();
        finished
    }

    /// Returns the bytes that waiting ops, and each sync, may buffer. Buffering only serves to keep
    /// readers from seeing part of a transaction. So the limit is 0 if the table has no readers
    /// yet, or already has incomplete transactions.
    fn buffer_limit(&self) -> usize {
        if self.is_open && self.is_consistent() { self.limits.one_step_bytes } else { 0 }
    }

    /// Records that clients use the table from now on. Until then, no op and no sync is buffered.
    pub fn open(&mut self) {
        self.is_open = true;
        if self.is_consistent() {
            self.content.replica_mut().drop_high_water_mark();
        }
    }

    /// Applies the waiting ops whose dependencies have arrived. Returns the peers whose ops have
    /// stopped waiting since the last call. The caller must send each of them an acknowledgement.
    pub fn release_ops(&mut self) -> BTreeSet<Incarnation> {
        if !self.waiting_ops.is_empty() {
            let frames = match self.is_consistent() {
                true => self.waiting_ops.take_in_turn(self.seen()),
                false => self.waiting_ops.take_all(),
            };
            self.apply_at_once(frames);
        }
        self.waiting_ops.take_unacknowledged()
    }

    fn apply_at_once(&mut self, frames: Vec<OpFrame>) {
        if !frames.is_empty() {
            self.content.replica_mut().begin(BatchKind::Long);
            frames.iter().for_each(|frame| self.apply_in_any_order(frame.from, &frame.ops()));
            self.content.replica_mut().commit();
        }
    }

    /// Applies the ops and sync responses that have waited for missing writes for `timeout`
    /// milliseconds. The table is then *catching up*: readers may see part of a transaction until
    /// the missing writes arrive.
    pub fn end_waits(&mut self, now: Millis, timeout: u64) {
        self.syncs.end_waits(&mut self.content, now, timeout);
        if self.waiting_ops.is_overdue(now, timeout) {
            let mut frames = self.waiting_ops.take_in_turn(self.seen());
            frames.extend(self.waiting_ops.take_all());
            self.apply_at_once(frames);
        }
    }

    /// Returns the sender and the dot of each op that waits for missing writes.
    pub fn waiting_ops(&self) -> impl Iterator<Item = (Incarnation, Dot)> + '_ {
        self.waiting_ops.iter()
    }

    /// Returns true if the sync with `peer` that has just ended must be repeated for waiting ops.
    /// Its response may have begun before the peer had the writes that those ops depend on.
    ///
    /// An op causes at most one repetition, because a peer that only forwards the op may lack those
    /// writes too.
    pub fn take_repeat(&mut self, peer: Incarnation) -> bool {
        self.waiting_ops.take_repeat(peer)
    }

    /// Returns true if the table has only complete transactions, each with all writes that it
    /// depends on. Only such a state may be saved.
    pub fn is_consistent(&self) -> bool {
        self.content.replica().is_consistent()
    }

    /// Returns true while the table is not [consistent](Table::is_consistent), so that readers may
    /// see part of a transaction. It stays true a little longer, until [`Table::end_catching_up`]
    /// ends that state.
    pub fn is_catching_up(&self) -> bool {
        self.content.replica().high_water_mark().is_catching_up()
    }

    /// Returns the writes that readers may already see in part, although `seen` does not cover
    /// them. The result is empty unless the table is catching up.
    pub(crate) fn high_water_mark_beyond_seen(&self) -> VersionVector {
        self.content.replica().high_water_mark_beyond_seen()
    }

    /// Ends the state *catching up*, in which readers may see part of a transaction, if for
    /// `idle_timeout` milliseconds no missing write had a chance to arrive. `may_arrive` says
    /// whether a write still can arrive, and is called with the first missing write of each origin.
    ///
    /// If catching up ends now, returns the writes that are still missing, and are given up.
    /// Usually there are none.
    pub fn end_catching_up(
        &mut self,
        now: Millis,
        idle_timeout: u64,
        may_arrive: impl Fn(&Self, Dot) -> bool,
    ) -> Option<VersionVector> {
        let high_water_mark = self.high_water_mark_beyond_seen();
        let first = |origin| Dot { origin, seq: self.seen_of(origin) + 1 };
        let expects_more =
            high_water_mark.iter().any(|(origin, _)| may_arrive(self, first(origin)));
        self.content
            .replica_mut()
            .drop_high_water_mark_when_idle(expects_more, now, idle_timeout)
            .then_some(high_water_mark)
    }
}

/// The peers that get this node's ops, their acknowledgements, and their reports of `seen`.
impl<S: Store> Table<S> {
    /// Starts sending this node's ops to `peer`. Returns the sequence number for the `Attach`
    /// message: the peer gets the ops after this number on the link.
    pub fn attach(&mut self, peer: Incarnation) -> u64 {
        let base = self.resume();
        self.peers.attach(peer, base);
        base
    }

    /// Records that ops are sent again to a peer that may have missed some. Returns the sequence
    /// number for the `Attach` message, which tells the peer that the ops after this number will
    /// follow on the link.
    pub fn resume(&mut self) -> u64 {
        // From that number, the peer learns only whether it has missed this node's own ops. It may
        // also have missed ops that this node forwarded as the leader, such as those of other
        // sites. Their origins may have lost their links since. So this node's next op must name
        // those ops as dependencies.
        if self.is_ordered {
            self.content.replica_mut().note_unrelayed();
        }
        self.peers.set_gap(self.seen());
        self.last_written()
    }

    /// Lets this node's next op depend on `writes`, as far as `seen` covers them. A peer that lacks
    /// one of them requests a sync, and the op waits for that sync (rule "Catching up").
    pub fn depend_on(&mut self, writes: &VersionVector) {
        self.content.replica_mut().depend_on(writes);
    }

    /// A cheap test: returns false if [`Table::may_overtake`] is false for every write.
    #[inline]
    pub fn may_overtake_any(&self) -> bool {
        self.has_remote_peers() || !self.peers.gap().is_empty()
    }

    /// Returns true if a linked peer may apply this node's next op long before it gets the write
    /// `dot`. That is possible in two cases: `dot` is still in flight between two other sites, or
    /// the peer has missed its op and gets it only by a sync.
    ///
    /// For example, a writer that adds an element asks this about the collection's TTL record. If
    /// the element may arrive first, the writer writes the TTL record again.
    pub fn may_overtake(&self, dot: Dot) -> bool {
        let is_crossing =
            self.has_remote_peers() && dot.origin != self.me() && dot.seq > self.stable(dot.origin);
        is_crossing || self.peers.gap().covers(dot) && !self.all_have_reported(dot)
    }

    fn all_have_reported(&self, dot: Dot) -> bool {
        self.peers.iter().all(|(peer, _)| self.has_reported(peer, dot))
    }

    fn forget_closed_gap(&mut self) {
        if self.peers.gap().iter().all(|(origin, seq)| self.all_have_reported(Dot { origin, seq }))
        {
            self.peers.set_gap(VersionVector::default());
        }
    }

    /// Returns true if this node's ops go to `peer`.
    pub fn is_attached(&self, peer: Incarnation) -> bool {
        self.peers.get(peer).is_some()
    }

    /// Handles the `Attach` message, by which `peer` announces that it starts or resumes sending
    /// its ops, beginning after the sequence number `seq`. Returns [`OpArrival::Gap`] if the peer
    /// has dropped ops, so that a sync is needed.
    pub fn on_attach(&mut self, peer: Incarnation, seq: u64) -> OpArrival {
        let dropped = self.peers.on_attach(peer, seq, self.content.replica_mut());
        if dropped { OpArrival::Gap } else { OpArrival::InOrder }
    }

    /// Forgets the state of the link to `peer`, which is gone. The writes and reports that have
    /// arrived stay: `seen` never shrinks, so a report remains true.
    pub fn detach(&mut self, peer: Incarnation) {
        self.content.replica_mut().reclaimed_mut().note_possibly_shared();
        // A leaving peer may have sent its last writes to other nodes after it left the membership.
        if self.is_attached(peer) && !self.nodes().contains(&peer) {
            self.syncs.require_resyncs(self.stability.nodes().iter().copied());
            self.may_have_unreported_writes = true;
        }
        self.peers.detach(peer);
        self.forget_closed_gap();
        self.waiting_ops.forget(peer);
        self.responses.close(peer);
        self.syncs.forget(peer);
    }

    /// The session number of the latest sync that this table has requested, from any peer.
    pub(crate) fn last_session(&self) -> u64 {
        self.syncs.last_session()
    }

    /// Makes the next sync of this table get a session number above `session`.
    pub(crate) fn skip_sessions(&mut self, session: u64) {
        self.syncs.skip_sessions(session);
    }

    /// The peers that this node's ops go to, with the progress of each.
    pub fn attached_peers(&self) -> impl Iterator<Item = (Incarnation, &PeerProgress)> {
        self.peers.iter()
    }

    /// The sequence number up to which this node should acknowledge the ops of `peer`. `None` if
    /// this node does not replicate the table with `peer`.
    pub fn ack_for(&mut self, peer: Incarnation) -> Option<u64> {
        self.peers.get_mut(peer).map(PeerProgress::ack)
    }

    /// Records that `peer` acknowledged this node's ops up to `seq`.
    pub fn on_ack(&mut self, peer: Incarnation, seq: u64) {
        // A faulty peer may acknowledge ops that were not written yet.
        let seq = seq.min(self.last_written());
        if let Some(progress) = self.peers.get_mut(peer) {
            progress.on_ack(seq);
        }
    }

    /// Returns the sequence number up to which this node's ops are acknowledged by all peers that
    /// writers wait for. If writers wait for no peer, this is the number of the last write.
    pub fn acked_by_all(&self) -> u64 {
        self.peers.acked_by_all().unwrap_or_else(|| self.last_written())
    }

    /// Sets the peers that writers do not wait for, because they are unresponsive or flapping.
    pub fn set_skipped(&mut self, peers: BTreeSet<Incarnation>) {
        self.peers.set_skipped(peers);
    }

    /// Keeps writers from waiting for `peer` until the peer has acknowledged everything that this
    /// node has written so far.
    pub(crate) fn skip_until_caught_up(&mut self, peer: Incarnation) {
        let last = self.last_written();
        if let Some(progress) = self.peers.get_mut(peer) {
            progress.skip_until(last);
        }
    }

    /// Sets the linked peers in other sites, if the table is zonal. No writer waits for them.
    pub fn set_remote(&mut self, peers: BTreeSet<Incarnation>) {
        self.peers.set_remote(peers);
    }

    /// Returns true if writers wait for `peer` when it is linked.
    pub fn is_awaited(&self, peer: Incarnation) -> bool {
        self.peers.is_awaited(peer)
    }

    /// Returns true if `peer` has acknowledged every op that this node had written at the previous
    /// call.
    pub fn has_caught_up(&mut self, peer: Incarnation) -> bool {
        let last = self.last_written();
        self.peers.get_mut(peer).is_some_and(|progress| progress.has_caught_up(last))
    }

    /// Returns true if the ops of `peer` are applied as they arrive: no earlier op is missing, no
    /// sync with the peer is running, and the table is not paused.
    pub fn is_current(&self, peer: Incarnation) -> bool {
        let is_contiguous = self.peers.get(peer).is_some_and(PeerProgress::is_contiguous);
        is_contiguous && !self.paused && self.sync_activity(peer).is_none()
    }

    /// Returns true if the write `dot` was applied: `seen` covers it, or its origin has sent it as
    /// an op while earlier ops are still missing.
    pub fn has_applied(&self, dot: Dot) -> bool {
        self.peers.has_applied(dot, self.content.replica())
    }

    /// Returns true if a linked peer is known to have the write `dot`, of whatever origin.
    pub fn peer_has(&self, peer: Incarnation, dot: Dot) -> bool {
        if dot.origin == self.me() {
            return self.peers.get(peer).is_some_and(|progress| progress.has(dot.seq));
        }
        self.has_reported(peer, dot)
    }

    /// Returns true if a single linked peer is known to have every write that `seen` covers.
    pub fn is_shared(&self, seen: &VersionVector) -> bool {
        let has_all =
            |peer| seen.iter().all(|(origin, seq)| self.peer_has(peer, Dot { origin, seq }));
        self.peers.iter().any(|(peer, _)| has_all(peer))
    }

    /// Sets the other nodes of the cluster.
    pub fn set_nodes(&mut self, others: BTreeSet<Incarnation>) {
        if others != *self.nodes() {
            self.content.replica_mut().reclaimed_mut().note_possibly_shared();
            self.save_last_reports(&others);
            let before = self.stability.nodes();
            let has_lost_node = !before.is_subset(&others);
            let due = others.iter().copied().filter(|it| has_lost_node || !before.contains(it));
            self.syncs.require_resyncs(due);
            self.may_have_unreported_writes |= has_lost_node;
            self.syncs.retain_resyncs(&others);
            self.stability.set_nodes(others);
        }
    }

    /// Sets the other nodes that still report a link to a node that has left. Once such a link is
    /// closed, a [resync](Table::nodes_to_resync) fetches what has arrived on it.
    pub(crate) fn set_linked_to_leaving(&mut self, nodes: &BTreeSet<Incarnation>) {
        let closed = self.linked_to_leaving.difference(nodes).copied();
        self.syncs.require_resyncs(closed.filter(|node| self.stability.nodes().contains(node)));
        self.linked_to_leaving.clone_from(nodes);
    }

    /// The other nodes of the cluster.
    pub fn nodes(&self) -> &BTreeSet<Incarnation> {
        self.stability.nodes()
    }

    /// Returns true if `node` has reported `writes`, and this node has everything else that the
    /// report covers. This node then has every write that `node` made before it got `writes`, so no
    /// concurrent write of `node` can still arrive (rule "Stability").
    pub fn is_confirmed_by(&self, node: Incarnation, writes: &VersionVector) -> bool {
        let replica = self.content.replica();
        writes.iter().all(|(origin, seq)| {
            seq <= self.stability.stable_among(|it| it == node, origin, replica)
        })
    }

    /// Stores the [`Roster`], which says which processes may still be running. Writers need it to
    /// compact counters. The table only uses it to tell whether a node was removed from the
    /// membership while it was down.
    pub fn set_roster(&mut self, roster: Arc<Roster>) {
        self.roster = roster;
    }

    /// The [`Roster`]: the size of the cluster, and the processes that may still be running.
    pub fn roster(&self) -> &Arc<Roster> {
        &self.roster
    }

    /// Returns true if a node of the cluster may be on another side of a network partition: it has
    /// no link to this node, or their merge has not ended.
    #[inline]
    pub fn lacks_nodes(&self) -> bool {
        self.is_merging_sides() || self.absent().next().is_some()
    }

    /// Returns true if this node exchanges ops with a peer that may still follow another leader.
    /// That is a merging peer, or a peer on a losing side whose changes this node is overwriting
    /// before the merge begins.
    #[inline]
    fn is_merging_sides(&self) -> bool {
        self.peers.has_merging_peers() || self.syncs.is_overriding()
    }

    /// Records whether this node is still merging with a linked peer after a partition. Such a peer
    /// may still follow another leader.
    pub(crate) fn set_has_merging_peers(&mut self, has_merging_peers: bool) {
        self.peers.set_has_merging_peers(has_merging_peers);
    }

    /// Returns true if a node without a link may have the write `dot`: it has reported the write,
    /// or the write's origin has no link either.
    pub fn absent_may_have(&self, Dot { origin, seq }: Dot) -> bool {
        let is_foreign = origin != self.me() && !self.is_attached(origin);
        self.absent().any(|node| is_foreign || self.stability.seq_of(node, origin) >= seq)
    }

    fn absent(&self) -> impl Iterator<Item = Incarnation> {
        self.stability.nodes().iter().copied().filter(|node| !self.is_attached(*node))
    }

    /// Applies a report: the node `about` has seen `changes`, in addition to its earlier reports.
    /// Pass no `fingerprint` if a newer report may have overtaken this one. The old fingerprint
    /// would not match the newer `seen`, and equal replicas would seem to differ.
    ///
    /// Returns true if `about` has a write that this node lacks, and whose origin sends no ops
    /// here. Only a sync with the sender of the report will bring that write.
    pub fn on_report(
        &mut self,
        about: Incarnation,
        changes: &VersionVector,
        fingerprint: Option<u64>,
        now: Millis,
    ) -> bool {
        let me = self.me();
        // Ignore a report about this node itself, which another node has relayed.
        if about == me {
            return false;
        }
        // A report also counts as an acknowledgement of this node's ops.
        let reported_seq = changes.seq_of(me).min(self.last_written());
        match self.peers.get_mut(about) {
            Some(progress) => progress.on_reported(reported_seq),
            // The node `about` has no link here, and gets writes through other nodes. This node
            // would not notice if `about` were cut off. So assume that it may have any record, and
            // keep reclaimed dots restorable for long.
            None => self.content.replica_mut().reclaimed_mut().note_possibly_shared(),
        }
        let is_news = |(origin, seq)| seq > self.stability.seq_of(about, origin);
        if self.syncs.has_refused(about) && changes.iter().any(is_news) {
            self.syncs.on_offer(about);
        }
        self.stability.on_report(about, changes, fingerprint, self.content.replica(), now);
        self.forget_closed_gap();
        let replica = self.content.replica();
        // Ignore origins whose ops arrive here, because a gap in their ops triggers a sync anyway.
        let is_unseen = |origin, seq| seq > replica.origins().seen(origin) && origin != me;
        changes.iter().any(|(origin, seq)| is_unseen(origin, seq) && !self.gets_ops(origin))
    }

    /// Returns true if the ops of `origin` arrive here, from the origin or passed on by a peer.
    fn gets_ops(&self, origin: Incarnation) -> bool {
        let relay = self.role.relay.as_ref();
        let relay = relay.filter(|relay| relay.leader == origin || self.has_remote_peers());
        let parent = relay.and_then(|relay| self.peers.get(relay.parent));
        self.is_attached(origin) || parent.is_some_and(|parent| parent.relays(origin))
    }

    /// Returns true if `node` has made the write `dot`, or has reported it.
    pub(crate) fn has_reported(&self, node: Incarnation, dot: Dot) -> bool {
        node == dot.origin || self.stability.seq_of(node, dot.origin) >= dot.seq
    }

    /// The `seen` that `peer` reported last, and the checksum of its live values at that moment.
    pub fn reported(&self, peer: Incarnation) -> Option<(VersionVector, u64)> {
        self.stability.reported(peer)
    }

    /// Milliseconds for which `peer` is known to have been ahead of this node.
    pub fn behind(&self, peer: Incarnation, now: Millis) -> u64 {
        self.stability.behind(peer, now)
    }

    /// Returns true if the given node is known to have a write that this node lacks.
    pub fn is_behind(&self, peer: Incarnation) -> bool {
        self.stability.is_behind(peer)
    }

    /// Returns true if `peer` has the same `seen` as this node, but a different checksum of its
    /// live values (fingerprint).
    pub fn differs(&self, peer: Incarnation) -> bool {
        self.difference(peer).is_some()
    }

    /// If [`Table::differs`], returns the numeric difference between the two tables' checksums.
    /// Writes that both nodes apply do not change it.
    pub(crate) fn difference(&self, peer: Incarnation) -> Option<u64> {
        self.stability.difference(peer, self.content.replica())
    }

    /// The sequence number up to which the dots of `origin` are stable: every node has seen them.
    pub fn stable(&self, origin: Incarnation) -> u64 {
        self.stability.stable(origin, self.content.replica())
    }
}

/// Syncs: the requests of this node, and its responses to peers.
impl<S: Store> Table<S> {
    /// Requests a sync with `peer`, replacing any unfinished sync with that peer. Returns the
    /// session number and the request.
    ///
    /// If there are many origins, the request does not list those of former nodes. It divides them
    /// into groups, and sends one checksum for each group (see `OriginDigest`). The origins of the
    /// groups in `named_parts` are listed all the same.
    pub fn request_sync(
        &mut self,
        peer: Incarnation,
        goal: SyncGoal,
        named_parts: Vec<u8>,
        now: Millis,
    ) -> (u64, SyncBody) {
        self.content.replica_mut().reclaimed_mut().note_possibly_shared();
        self.syncs.request(&self.content, &self.stability, peer, goal, named_parts, now)
    }

    /// The time at which the running sync with `peer` was requested, or last got a message. `None`
    /// if no sync with `peer` is running.
    pub fn sync_activity(&self, peer: Incarnation) -> Option<Millis> {
        self.syncs.last_activity(peer)
    }

    /// The goal of the running sync with `peer`. `None` unless `session` is the number of that
    /// sync.
    pub fn goal(&self, peer: Incarnation, session: u64) -> Option<SyncGoal> {
        self.syncs.goal(peer, session)
    }

    /// The stage of the sync with `peer`.
    pub fn sync_stage(&self, peer: Incarnation) -> SyncStage {
        self.syncs.sync_stage(peer)
    }

    /// The running syncs that change the table, with their progress. Previews and other syncs that
    /// only inspect the response are left out.
    pub fn progress(&self) -> impl Iterator<Item = (Incarnation, SyncProgress)> + '_ {
        self.syncs.progress()
    }

    /// Returns true if a sync may have brought only a part of the collection `key`.
    pub fn may_be_cut_by_sync(&self, key: &[u8]) -> bool {
        self.syncs.may_have_cut(key)
    }

    /// Returns true if the write `dot` may have arrived as an op, while earlier writes of its
    /// origin are still missing. For example, if `dot` has added a field to a hash, a sync may
    /// still have to bring the older fields.
    pub fn may_have_overtaken_sync(&self, dot: Dot) -> bool {
        dot.seq > self.seen_of(dot.origin) && self.peers.may_have_sent_as_op(dot)
    }

    /// Abandons the sync with `peer`. The versions that have arrived stay, and `seen` does not
    /// advance.
    pub fn abandon(&mut self, peer: Incarnation) {
        self.syncs.abandon(peer);
    }

    /// Stops overwriting the changes of the side of `peer`, because the two sides now merge.
    pub(crate) fn cancel_override(&mut self, peer: Incarnation) {
        self.syncs.cancel_override(peer);
    }

    /// Abandons a merge with `peer` if this table has meanwhile got all of its writes from
    /// elsewhere.
    pub(crate) fn abandon_if_redundant(&mut self, peer: Incarnation) {
        if self.syncs.merging_writes(peer).is_some_and(|writes| self.origins().covers_all(writes)) {
            self.abandon(peer);
        }
    }

    /// Returns true if the response to a merge with `peer` has begun, and its records are still
    /// arriving, or are buffered and about to be merged.
    pub(crate) fn is_receiving_from(&self, peer: Incarnation) -> bool {
        self.syncs.is_bringing_records(peer)
    }

    /// Returns another peer whose running sync makes the sync `session` with `peer` redundant, if
    /// at least `min_entries` versions of that sync are still to come.
    pub(crate) fn find_source(
        &self,
        (peer, session): (Incarnation, u64),
        min_entries: u64,
        now: Millis,
    ) -> Option<Incarnation> {
        self.syncs.find_source((peer, session), min_entries, now)
    }

    /// Returns true if the sync with `peer` has had no message for `timeout` milliseconds, and then
    /// abandons it. A sync whose entire response has arrived needs no more messages, so it is not
    /// abandoned. The time before `last_arriving` does not count, because the peer's messages were
    /// only [late](crate::Event::Arriving) until then.
    pub fn abandon_stalled_sync(
        &mut self,
        peer: Incarnation,
        last_arriving: Millis,
        now: Millis,
        timeout: u64,
    ) -> bool {
        let last = self.sync_activity(peer).map(|last| last.max(last_arriving));
        let is_silent = last.is_some_and(|last| now.since(last) >= timeout);
        if is_silent && !self.syncs.is_finishing(peer) {
            self.abandon(peer);
        }
        is_silent
    }

    /// Handles the first message of a response, which has the peer's `seen`, its clock, and the
    /// number of versions to come.
    pub fn on_begin(&mut self, peer: Incarnation, session: u64, begin: &SyncBegin, now: Millis) {
        // The peer's `seen` may cover a delete whose tombstone is gone. Only the peer's clock still
        // has that timestamp, and later local writes must be newer.
        self.content.replica_mut().observe(begin.clock);
        // The beginning of a response is also the peer's first report. Later reports only name what
        // has changed since.
        if let Some(seen) = self.syncs.on_begin(peer, session, begin, now) {
            let is_latest =
                self.reported(peer).is_none_or(|(reported, _)| seen.includes(&reported));
            self.on_report(peer, &seen, is_latest.then_some(begin.fingerprint), now);
        }
    }

    /// Checks that the merge with `peer` fits into `memory`. If `chunk` or the rest of the response
    /// does not fit, the sync stops merging, and only measures how much memory the response needs.
    ///
    /// With [`MemoryCheck::MayEvict`], the result may be [`MemoryDemand::Eviction`] instead, and
    /// the sync stays a merge. Otherwise returns the bytes that the merge will add after `chunk`.
    pub(crate) fn check_memory(
        &mut self,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
        mode: MemoryCheck,
    ) -> MemoryDemand {
        self.syncs.check_memory(&mut self.content, (peer, session), chunk, memory, mode)
    }

    /// Frees memory for a merge. After [`FinishStep::Estimated`], this makes the next calls of
    /// [`Table::finish_step`] remove the records that are dead on `peer`. Keys for which the peer
    /// has new versions stay, so that readers do not find them missing.
    pub fn prune(&mut self, peer: Incarnation) {
        self.syncs.prune(&mut self.content, peer);
    }

    /// Handles a chunk of a sync response. If the goal is [`SyncGoal::Override`], returns the
    /// chunk's writes that only the peer's side of a partition has.
    pub fn on_chunk(
        &mut self,
        peer: Incarnation,
        session: u64,
        chunk: &Chunk,
        now: Millis,
    ) -> Vec<ExclusiveWrite> {
        self.may_have_unreported_writes |= chunk.entries() > 0;
        let buffer_bytes = self.buffer_limit();
        self.syncs.on_chunk(&mut self.content, (peer, session), chunk, buffer_bytes, now)
    }

    /// Stores the last message of a sync response. Call [`Table::finish_step`] repeatedly to apply
    /// it.
    pub fn on_end(&mut self, peer: Incarnation, session: u64, end: SyncEnd, now: Millis) {
        self.syncs.on_end(&self.content, peer, session, end, now);
    }

    /// Returns true if the entire response of `peer` has arrived, so that only the calls of
    /// [`Table::finish_step`] remain.
    pub fn is_finishing(&self, peer: Incarnation) -> bool {
        self.syncs.is_finishing(peer)
    }

    /// Does one short step of the work that follows the last message of a sync with `peer`: mainly
    /// removing the local versions that are dead on that peer. The last step of a merge advances
    /// `seen`.
    pub fn finish_step(&mut self, peer: Incarnation) -> FinishStep {
        let buffer_bytes = self.buffer_limit();
        match self.syncs.finish_step(&mut self.content, &mut self.peers, peer, buffer_bytes) {
            FinishStep::Waits => self.finish_at_once(peer),
            finished => finished,
        }
    }

    /// Returns true if the caller must send the peers a [`SyncBody::Offer`], which invites them to
    /// request a sync. That is the case if, since the last call, this table has restored a record,
    /// has kept a record that another node reclaimed, or has found new
    /// [unreported writes](Table::note_unreported_writes) (rule "Expired collections").
    ///
    /// If this node may itself need records back, this also schedules a sync from every peer.
    pub(crate) fn take_offer(&mut self) -> bool {
        let kept = self.content.take_restore_syncs();
        if kept == RestoreSyncs::OfferAndRequest {
            self.peers.iter().for_each(|(peer, _)| self.syncs.on_offer(peer));
        }
        self.note_unreported_writes() || kept != RestoreSyncs::Nothing
    }

    /// Updates the *unreported writes*: the live dots of ended processes that no node's `seen`
    /// covers, because they lie beyond a gap. Returns true if there are new ones.
    ///
    /// For example, C has crashed, and this node has C.9 but not C.8. No report will ever name C.9.
    /// So this node offers a sync, and each peer that gets C.9 offers one in turn. C.9 so reaches
    /// even the nodes that have no link to this node.
    fn note_unreported_writes(&mut self) -> bool {
        // During a large sync, every call would find new dots, and offer another sync.
        let is_merging = || self.syncs.progress().any(|(_, progress)| progress.received > 0);
        if !self.may_have_unreported_writes || !self.is_open || is_merging() {
            return false;
        }
        self.may_have_unreported_writes = false;
        let origins = self.origins();
        let has_ended = |it: &Incarnation| *it != self.me() && !self.nodes().contains(it);
        let beyond_gap = |origin| {
            let reported = self.nodes().iter().map(|node| self.stability.seq_of(*node, origin));
            let covered = reported.fold(origins.seen(origin), u64::max);
            Some((origin, origins.live_above(origin, covered))).filter(|(_, it)| !it.is_empty())
        };
        let found: Dots = origins.active().filter(has_ended).filter_map(beyond_gap).collect();
        let known = mem::replace(&mut self.unreported_writes, found);
        let mut found = self.unreported_writes.iter();
        found.any(|(origin, dots)| known.get(origin).is_none_or(|known| !dots.is_subset(known)))
    }

    /// Records that `peer` invites this node to request a sync, because it has records that its
    /// reports do not show. This node accepts even if it has reclaimed nothing so far, because a
    /// sync with a third node may soon add reclaimed dots.
    pub(crate) fn on_offer(&mut self, peer: Incarnation) {
        if self.is_attached(peer) {
            self.syncs.on_offer(peer);
        }
    }

    /// Returns true if a sync with `peer` is due, in order to restore reclaimed records or as a
    /// [resync](Table::nodes_to_resync).
    pub(crate) fn has_offer(&self, peer: Incarnation) -> bool {
        self.syncs.has_offer(peer)
    }

    /// Makes a [resync](Table::nodes_to_resync) with `peer` due. Unlike an offer, a resync stays
    /// due if its sync breaks off.
    pub(crate) fn require_resync(&mut self, peer: Incarnation) {
        if self.nodes().contains(&peer) {
            self.syncs.require_resyncs([peer].into_iter());
        }
    }

    /// Ignores the invitation of `peer` to request a sync, because `peer` is in another site. This
    /// site's leader syncs with that peer instead, and this node then restores the records from the
    /// leader.
    pub(crate) fn decline_offer(&mut self, peer: Incarnation) {
        self.syncs.decline_offer(peer);
    }

    /// Returns true if this table has reclaimed records, and a sync that may bring them back is
    /// running or due.
    pub fn may_restore(&self) -> bool {
        !self.syncs.is_idle() && !self.reclaimed().is_empty()
    }

    /// Returns the nodes with which a *resync* is due: a sync that fetches the last writes of ended
    /// processes, which reports may not name (rule "Expired collections").
    ///
    /// For example, process C crashes, and only node B has its last write, C.9. B may lack C.8, so
    /// that its reports never name C.9. Or B may be cut off before its next report. Once C has left
    /// the membership, writes that are concurrent with C.9 become stable without C.9.
    ///
    /// So a resync with every node becomes due when a process leaves the membership, and again when
    /// a [leaving peer](Table::has_leaving_peer) closes its link. A resync with a new node is due
    /// from the start. Any complete merge that was requested later counts as the resync.
    pub fn nodes_to_resync(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.syncs.nodes_to_resync()
    }

    /// Returns true if a process that is not in the membership has a link to this node, or if a
    /// node that has left has a link to one of this node's peers. That is normally a node which is
    /// shutting down. Stability no longer waits for that node, but its last writes may still be on
    /// their way.
    pub fn has_leaving_peer(&self) -> bool {
        let mut peers = self.peers.iter().map(|(peer, _)| peer);
        peers.any(|peer| !self.nodes().contains(&peer) || self.linked_to_leaving.contains(&peer))
    }

    /// Schedules the [resyncs](Table::nodes_to_resync) that are due with linked nodes, except where
    /// a sync is running. Call this regularly while the table has garbage. A table without garbage
    /// needs no resyncs.
    pub fn schedule_resyncs(&mut self) {
        // A resync that began now would be due again when the leaving node closes its links.
        if self.has_leaving_peer() {
            return;
        }
        let is_ready =
            |node: &Incarnation| self.is_attached(*node) && self.sync_activity(*node).is_none();
        for node in self.nodes_to_resync().filter(is_ready).collect::<Vec<_>>() {
            self.syncs.on_offer(node);
            self.content.replica_mut().mark_dirty();
        }
    }

    /// Begins the response to a request of `peer`: copies `seen` and the live dots in one step, and
    /// returns the first message. An older response to the same peer is abandoned.
    ///
    /// A request may replace old origins by checksums. If those checksums differ from this node's,
    /// returns [`SyncBody::NeedOrigins`] instead.
    pub fn begin_response(
        &mut self,
        peer: Incarnation,
        session: u64,
        request: SyncRequest,
    ) -> SyncBody {
        self.responses.begin(&mut self.content, peer, session, request)
    }

    /// Ends the response to `peer`, if it belongs to `session`.
    pub(crate) fn cancel_response(&mut self, peer: Incarnation, session: u64) {
        self.responses.cancel(peer, session);
    }

    /// Returns true if a response to `peer` is under way.
    pub fn is_responding(&self, peer: Incarnation) -> bool {
        self.responses.is_open(peer)
    }

    /// Does one short step of the sync response to `peer`: scans a further part of the table, or
    /// builds one chunk of records.
    pub fn response_step(&mut self, peer: Incarnation) -> ResponseStep {
        self.response_step_within(peer, usize::MAX)
    }

    /// Does the same as [`Table::response_step`], but ends a chunk at `max_bytes`.
    pub(crate) fn response_step_within(
        &mut self,
        peer: Incarnation,
        max_bytes: usize,
    ) -> ResponseStep {
        self.responses.step(&mut self.content, peer, self.limits.chunk_bytes.min(max_bytes))
    }
}

/// Snapshots: recording a table, and replaying the recording.
impl<S: Store> Table<S> {
    /// Returns the first messages and the last message of a snapshot of the table as it is now. The
    /// caller must put chunks with all of the store's current versions between them.
    pub fn record(&self) -> (Vec<SyncBody>, SyncBody) {
        let origins = self.origins();
        let mut opening = vec![SyncBody::Begin(SyncBegin {
            seen: self.seen().iter().collect(),
            clock: self.last_timestamp(),
            fingerprint: self.fingerprint(),
            lacking: origins.iter().map(|origin| origins.live_count(origin)).sum(),
        })];
        if !self.is_consistent() {
            let high_water_mark = self.content.replica().high_water_mark_beyond_seen();
            opening.push(SyncBody::Chunk(Chunk { high_water_mark, ..Chunk::default() }));
        }
        let executed = self.content.executed();
        let mut next = 0;
        while next < executed.learned() {
            let (requests, after) = executed.after(next, self.limits.chunk_bytes);
            opening.push(SyncBody::Chunk(Chunk { requests, ..Chunk::default() }));
            next = after;
        }
        // Live dots tell a requester what to remove. A replay starts with an empty table, so it
        // needs none.
        let pending_removals = origins.pending_removals();
        let reclaimed = self.reclaimed().to_dots();
        let leases = self.content.replica().lease_notes();
        (opening, SyncBody::End(SyncEnd { live: Vec::new(), pending_removals, reclaimed, leases }))
    }

    /// Replays one message of a snapshot. No sync and no write may change the table during a
    /// replay. The last message costs a walk over the table.
    pub fn replay(&mut self, now: Millis, body: SyncBody) -> ReplayStep {
        let is_open = self.sync_activity(SNAPSHOT_PEER).is_some();
        // No other sync runs during a replay, so the last session is that of the snapshot.
        let session = self.syncs.last_session();
        match body {
            SyncBody::Begin(begin) if !is_open => {
                let (session, _) =
                    self.request_sync(SNAPSHOT_PEER, SyncGoal::Merge, Vec::new(), now);
                self.on_begin(SNAPSHOT_PEER, session, &begin, now);
                ReplayStep::More
            }
            SyncBody::Chunk(chunk) if is_open => {
                self.on_chunk(SNAPSHOT_PEER, session, &chunk, now);
                ReplayStep::More
            }
            SyncBody::End(end) if is_open => {
                // No client uses the table yet, so all steps of the final phase run at once.
                self.on_end(SNAPSHOT_PEER, session, end, now);
                loop {
                    match self.finish_step(SNAPSHOT_PEER) {
                        FinishStep::Walked => {}
                        FinishStep::Complete(report) => return ReplayStep::Complete(report),
                        _ => break,
                    }
                }
                self.drop_replay();
                ReplayStep::Refused
            }
            _ => {
                self.drop_replay();
                ReplayStep::Refused
            }
        }
    }

    /// Ends a replay, complete or not. Entries that were replayed stay, and `seen` does not advance
    /// further.
    pub fn drop_replay(&mut self) {
        self.abandon(SNAPSHOT_PEER);
    }
}

/// The waiting ops, in the order of their arrival.
///
/// An op waits if it has arrived before writes that it depends on (rule "Catching up").
///
/// Suppose that node C gets the op B.3 of a new leader, which depends on A.8 of the previous
/// leader. If C applied B.3 at once, its readers would see a state that never existed on a leader.
/// So B.3 waits here until A.8 has arrived. The table limits both the size and the duration of that
/// wait.
///
/// A waiting op is like one that is still in flight: it is not acknowledged, and it is lost with
/// its link.
///
/// The unit that waits is a *frame*: a single op, or all ops of one transaction.
///
/// Invariants: the ops of one link leave in the order of their arrival, and the ops of one
/// transaction leave together. `bytes` is the total size of `frames`, and `senders` has exactly
/// their senders.
#[derive(Default, Debug)]
pub struct WaitingOps {
    frames: Vec<OpFrame>,
    bytes: usize,
    /// The peers that have sent the frames.
    senders: BTreeSet<Incarnation>,
    /// The peers whose ops have stopped waiting, and were not acknowledged since.
    unacknowledged: BTreeSet<Incarnation>,
    /// The ops that a pause of the table has dropped, by the peer that sent them. That peer's next
    /// op depends on them.
    dropped: BTreeMap<Incarnation, VersionVector>,
}

/// One op, or the ops of one transaction.
#[derive(Debug)]
pub struct OpFrame {
    /// The peer that sent the ops.
    pub from: Incarnation,
    ops: Vec<OwnedOp>,
    bytes: usize,
    /// The time of the first tick after the arrival.
    since: Option<Millis>,
    /// True once a sync was requested again because these ops were still waiting when the previous
    /// sync ended. That is done only once for them.
    has_repeated: bool,
}

/// One op, owned.
#[derive(Debug)]
struct OwnedOp {
    key: Box<[u8]>,
    entry: Entry,
    replaces: Box<[Dot]>,
    after: Box<[Dot]>,
    request: Option<ExecutedRequest>,
}

/// Returns true if `op` can be applied at once: `seen` covers all writes that it depends on, or
/// covers the op itself.
#[inline]
fn is_in_turn(op: &OpRef<'_>, seen: impl Fn(Incarnation) -> u64) -> bool {
    let Dot { origin, seq } = op.entry.dot;
    let seen_seq = seen(origin);
    seq <= seen_seq || seq == seen_seq + 1 && op.after.iter().all(|dot| dot.seq <= seen(dot.origin))
}

impl WaitingOps {
    /// Returns true if no op waits.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns the sender and the dot of each op that waits for missing writes.
    pub fn iter(&self) -> impl Iterator<Item = (Incarnation, Dot)> + '_ {
        self.frames.iter().flat_map(|it| it.ops.iter().map(|op| (it.from, op.entry.dot)))
    }

    /// Returns true if ops wait that `peer` has sent.
    #[inline]
    pub fn has_from(&self, peer: Incarnation) -> bool {
        self.senders.contains(&peer)
    }

    /// Makes `ops` wait, which are one op or one transaction. Returns false, and keeps none of
    /// them, if all waiting ops would take more than `max_bytes` bytes.
    pub fn keep(&mut self, from: Incarnation, ops: &[OpRef<'_>], max_bytes: usize) -> bool {
        let bytes = ops.iter().map(OwnedOp::size).sum::<usize>();
        if self.bytes + bytes > max_bytes {
            return false;
        }
        self.bytes += bytes;
        self.senders.insert(from);
        let ops = ops.iter().map(OwnedOp::of).collect();
        self.frames.push(OpFrame { from, ops, bytes, since: None, has_repeated: false });
        true
    }

    /// Returns true if the sync with `peer` should be requested again, because ops from that peer
    /// are still waiting. Returns true only once, unless further ops of the peer begin to wait.
    pub fn take_repeat(&mut self, peer: Incarnation) -> bool {
        let last = self.frames.iter_mut().rfind(|frame| frame.from == peer);
        last.is_some_and(|frame| !mem::replace(&mut frame.has_repeated, true))
    }

    /// Plans which waiting transactions could be applied, if the table had all writes that `seen`
    /// covers. Each of them may unblock others. Returns their positions in `frames`, in the order
    /// in which to apply them, and raises `seen` over their dots. The ops of one link keep their
    /// order.
    pub fn follow(&self, seen: &mut VersionVector) -> Vec<usize> {
        let mut order = Vec::new();
        let mut left: Vec<usize> = (0..self.frames.len()).collect();
        loop {
            let before = left.len();
            let mut stuck = BTreeSet::new();
            left.retain(|at| {
                let OpFrame { from, ops, .. } = &self.frames[*at];
                let goes = !stuck.contains(from)
                    && is_in_turn(&ops[0].as_ref(), |origin| seen.seq_of(origin));
                if goes {
                    let last = ops[ops.len() - 1].entry.dot;
                    seen.raise(last.origin, last.seq);
                    order.push(*at);
                } else {
                    stuck.insert(*from);
                }
                !goes
            });
            // Repeat until nothing changes: a frame may depend on a frame that arrived later on
            // another link.
            if left.len() == before {
                return order;
            }
        }
    }

    /// Takes the waiting transactions that a table with this `seen` can apply, ordered so that each
    /// follows the writes that it depends on.
    pub fn take_in_turn(&mut self, mut seen: VersionVector) -> Vec<OpFrame> {
        let order = self.follow(&mut seen);
        self.take(order)
    }

    /// Takes all waiting ops, in the order of their arrival.
    pub fn take_all(&mut self) -> Vec<OpFrame> {
        self.take((0..self.frames.len()).collect())
    }

    /// Takes the waiting ops and transactions at `positions` of `frames`, in that order.
    pub fn take(&mut self, positions: Vec<usize>) -> Vec<OpFrame> {
        let mut frames: Vec<Option<OpFrame>> = self.frames.drain(..).map(Some).collect();
        let taken: Vec<OpFrame> =
            positions.into_iter().filter_map(|at| frames[at].take()).collect();
        self.frames = frames.into_iter().flatten().collect();
        self.senders = self.frames.iter().map(|frame| frame.from).collect();
        self.bytes -= taken.iter().map(|frame| frame.bytes).sum::<usize>();
        debug_assert_eq!(self.bytes, self.frames.iter().map(|frame| frame.bytes).sum::<usize>());
        self.unacknowledged.extend(taken.iter().map(|frame| frame.from));
        taken
    }

    /// Takes the peers whose ops have stopped waiting since the last call.
    pub fn take_unacknowledged(&mut self) -> BTreeSet<Incarnation> {
        mem::take(&mut self.unacknowledged)
    }

    /// Returns true if an op has waited for `timeout` milliseconds, counted from the first call
    /// after its arrival.
    pub fn is_overdue(&mut self, now: Millis, timeout: u64) -> bool {
        let times = self.frames.iter_mut().map(|frame| *frame.since.get_or_insert(now));
        times.min().is_some_and(|since| now.since(since) >= timeout)
    }

    /// Drops the ops that `peer` has sent.
    pub fn forget(&mut self, peer: Incarnation) {
        self.frames.retain(|frame| frame.from != peer);
        self.senders.remove(&peer);
        self.dropped.remove(&peer);
        self.bytes = self.frames.iter().map(|frame| frame.bytes).sum();
    }

    /// Drops all waiting ops, because the table is paused. Their links stay.
    pub fn drop_all(&mut self) {
        let before = mem::take(self);
        self.dropped.clone_from(&before.dropped);
        before.iter().for_each(|(from, dot)| self.note_dropped(from, dot));
    }

    /// Records that the op `dot`, which `peer` has sent, was not applied.
    pub fn note_dropped(&mut self, peer: Incarnation, dot: Dot) {
        self.dropped.entry(peer).or_default().raise(dot.origin, dot.seq);
    }

    /// Returns true if a pause of the table has dropped ops of `peer` that
    /// [`WaitingOps::take_dropped`] has not returned yet.
    #[inline]
    pub fn has_dropped(&self, peer: Incarnation) -> bool {
        self.dropped.contains_key(&peer)
    }

    /// Takes the last dropped op of each origin, among those that `peer` has sent.
    pub fn take_dropped(&mut self, peer: Incarnation) -> Vec<Dot> {
        let dropped = self.dropped.remove(&peer).unwrap_or_default();
        dropped.iter().map(|(origin, seq)| Dot { origin, seq }).collect()
    }
}

impl OpFrame {
    /// The ops, in the order of their dots.
    pub fn ops(&self) -> Vec<OpRef<'_>> {
        self.ops.iter().map(OwnedOp::as_ref).collect()
    }
}

impl OwnedOp {
    fn of(op: &OpRef<'_>) -> OwnedOp {
        let dot = op.entry.dot;
        let request = op.request.map(|RequestRef { id, floor, payload, is_payload_lost }| {
            let payload = payload.map(Arc::from);
            ExecutedRequest { id, floor, dot, payload, is_payload_lost, old: false }
        });
        let entry = op.entry.to_entry();
        OwnedOp {
            key: op.key.into(),
            entry,
            replaces: op.replaces.into(),
            after: op.after.into(),
            request,
        }
    }

    fn as_ref(&self) -> OpRef<'_> {
        let request = self.request.as_ref().map(|known| RequestRef {
            id: known.id,
            floor: known.floor,
            payload: known.payload.as_deref(),
            is_payload_lost: known.is_payload_lost,
        });
        let entry = self.entry.as_ref();
        OpRef { key: &self.key, entry, replaces: &self.replaces, after: &self.after, request }
    }

    /// Returns the bytes of memory that a copy of `op` takes.
    fn size(op: &OpRef<'_>) -> usize {
        let payload = op.request.and_then(|request| request.payload);
        let bytes = [Some(op.key), op.entry.value, payload].into_iter().flatten().map(<[u8]>::len);
        size_of::<OwnedOp>()
            + size_of_val(op.replaces)
            + size_of_val(op.after)
            + bytes.sum::<usize>()
    }
}
