//! A table's dealings with its peers.
//!
//! The core table (`tombolo_core::Table`) implements the replication rules. This file connects it
//! to the links and to the callers, in six parts:
//!
//! 1. **Ops.** [`RawTable::attach`] starts the stream of this node's ops to a peer.
//!    [`RawTable::apply_transactions`] applies the ops that a peer sends (rule "Applying ops").
//! 2. **Acknowledgements.** After node A has made the write A.7, [`RawTable::acknowledged`] waits
//!    until the peers that the [`Ack`] mode requires have acknowledged A.7 or a later write.
//! 3. **Freshness:** an upper bound on how far this node's replica lags behind the others.
//! 4. **Comparison** of replicas, by version vectors and by [`Digest`]s.
//! 5. **Dumps,** which read a peer's replica over the link.
//! 6. **The Raft log,** by which a strict table changes instead of by ops.
//!
//! A *receipt* is the public form of a dot, and identifies one write. A *fingerprint* is a checksum
//! of stored values. To *flush* the links is to write their queued messages to the sockets.

use super::state::LockedState;
use super::{RawTable, Value};
use crate::acknowledgement::{Ack, AckTimeout, Acked, Receipt};
#[cfg(feature = "strict")]
use crate::clock::ClockOffset;
use crate::scheduling::yield_cpu;
use crate::timeouts::SHORT_ACK_TIMEOUT;
use crate::transport::FlushClaim;
use crate::transport::link::Link;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_core::{
    Incarnation, Kind, Message, OpArrival, OpRef, Store, Table, TableId, VersionVector, WalkCursor,
    fingerprint_of, part_of,
};
#[cfg(feature = "strict")]
use tombolo_core::{InstalledDots, Millis, RequestId};
use tombolo_data::encoding::composite;
#[cfg(feature = "strict")]
use tombolo_data::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition, Records};
use tombolo_io::timer::{self, sleep};
use tombolo_status::{Convergence, Freshness, NodeConvergence, StrictStatus};
use tombolo_wire::{DumpPage, DumpRecord, DumpRequest};

/// Units of tokio's cooperative budget that a write with `Ack::Local` consumes. A task has 128
/// units each time that it is polled, so it yields after eight such writes.
const LOCAL_WRITE_BUDGET: usize = 16;

/// Number of records that a dump of the local replica copies before it yields to other tasks.
const RECORDS_PER_DUMP_STEP: usize = 1_024;

/// Approximate size of one write in a log entry, in bytes.
#[cfg(feature = "strict")]
const ENTRY_BYTES_PER_WRITE: usize = 32;

/// Approximate number of copies of an entry that exist while it goes to the disk and to the
/// followers.
#[cfg(feature = "strict")]
const ENTRY_COPIES: usize = 6;

/// Bytes that a transaction of a strict table may always write to its Raft log entry, even if the
/// node's memory budget for clients is nearly used up.
#[cfg(feature = "strict")]
const MIN_ENTRY_BUDGET: usize = 8 << 20;

/// Ops, and the acknowledgements that have arrived for them.
impl RawTable {
    /// Maximum number of a peer's records that are applied under one acquisition of the lock. A
    /// transaction is never divided, so one with more records exceeds this limit.
    pub(crate) const RECORDS_PER_LOCK: usize = 64;

    /// Applies `transactions` that the node `origin` has made. They came from the peer `from`,
    /// which differs from `origin` if that peer has relayed them. If other peers get these ops
    /// through this node, it relays them in turn.
    ///
    /// Readers see each transaction entirely or not at all. Returns [`OpArrival::InOrder`] unless
    /// an earlier write was missing for some transaction, or the table is paused.
    ///
    /// The table stays locked for all of them, so the caller must pass at most
    /// [`Self::RECORDS_PER_LOCK`] records, or one transaction.
    pub(crate) fn apply_transactions(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) -> OpArrival {
        // Load the records into the CPU cache first, all at once and without the lock. This
        // shortens the time under the lock by a third. Load at most `RECORDS_PER_LOCK`, because
        // more records would evict each other from the cache.
        let records = transactions.iter().copied().flatten();
        self.records().prefetch_keys(records.take(Self::RECORDS_PER_LOCK).map(|record| record.key));
        let mut writes = 0;
        let mut bytes = 0;
        for record in transactions.iter().filter(|records| records.len() > 1).copied().flatten() {
            writes += 1;
            bytes += record.key.len() + record.entry.value.map_or(0, <[u8]>::len);
        }
        self.track_long_lock(writes, bytes, || {
            // A peer's ops must be applied even if memory is short. So first free, in short steps,
            // elements of deleted collections that are still stored. Do that inside
            // `track_long_lock`, which marks the table as busy. Otherwise the node machine would
            // block on the table's lock during these steps, while it holds its own lock.
            if writes > 0 && !self.records().collections().is_empty() {
                let free_memory = |done: usize| {
                    self.peek_core(|table| {
                        table.free_cleared_for_ops(from, Self::RECORDS_PER_LOCK.min(writes - done))
                    })
                };
                _ = (0..writes).step_by(Self::RECORDS_PER_LOCK).all(free_memory);
            }
            self.lock_and_apply((origin, from), transactions)
        })
    }

    /// The part of [`RawTable::apply_transactions`] that runs under the lock.
    fn lock_and_apply(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) -> OpArrival {
        let mut locked = self.state.locked.lock();
        self.set_clock(locked.table_mut());
        let mut worst = OpArrival::InOrder;
        let mut to_relay = Vec::new();
        for records in transactions {
            // A *resolution* is a write that replaces the siblings of a key, and only one node
            // should write resolutions. If the peer writes them, this node need not take over that
            // job. A resolution is always a transaction of its own, so checking the first record is
            // enough.
            if records[0].entry.meta.is_resolution {
                self.state.live_config.resolution_passes().yield_to_peer();
            }
            let (arrival, must_relay) = locked.apply_transaction((origin, from), records);
            to_relay.extend(must_relay.then_some(*records));
            if arrival != OpArrival::InOrder {
                worst = arrival;
            }
        }
        if !to_relay.is_empty() {
            locked.relay((origin, from), &to_relay);
            self.mesh().schedule_flush();
        }
        worst
    }

    /// Starts sending this node's ops to the peer of `link`. The first message, `Attach`, tells the
    /// peer after which sequence number the ops start.
    pub(crate) fn attach(&self, link: &Arc<Link>) {
        let mut locked = self.state.locked.lock();
        link.send(&Message::Attach { table: self.id(), seq: locked.attach(link) });
        self.acks().forget_confirmed();
    }

    /// Resumes sending ops on a link whose send queue has overflowed, so that some ops were
    /// discarded (rule "Slow peers"). Tells the peer where the ops continue, and repeats this
    /// node's last acknowledgement.
    pub(crate) fn resume(&self, link: &Arc<Link>) {
        let mut locked = self.state.locked.lock();
        if locked.table().is_attached(link.incarnation()) {
            // The peer will see the gap left by the discarded ops, and request a sync.
            let seq = locked.table_mut().resume();
            link.send(&Message::Attach { table: self.id(), seq });
            if let Some(seq) = locked.table_mut().ack_for(link.incarnation()) {
                link.send(&Message::Ack { table: self.id(), seq });
            }
        }
    }

    /// Records that `peer` has acknowledged this node's ops up to `seq`.
    pub(crate) fn on_ack(&self, peer: Incarnation, seq: u64) {
        self.with_core(|table| table.on_ack(peer, seq));
    }

    /// Returns true if every node is known to have the write (rule "Stability").
    fn is_stable(&self, receipt: Receipt) -> bool {
        self.state.locked.lock().table().stable(receipt.origin) >= receipt.seq
    }

    /// Returns the names of the peers that have a write, like [`RawTable::acked_by`], but is faster
    /// for a write that has just been acknowledged.
    ///
    /// One acknowledgement can wake many writers, which all call this. Only the first takes the
    /// table's lock, and it caches the names for the others.
    #[inline]
    fn just_acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        if receipt.origin != self.me() {
            return self.acked_by(receipt);
        }
        let acks = self.acks();
        if let Some(names) = acks.confirmed_by(receipt.seq) {
            return names;
        }
        let last = self.receipt(acks.acked());
        if last.seq > receipt.seq {
            let locked = self.state.locked.lock();
            if let Some(names) = all_peers_if_they_have(&locked, last) {
                acks.confirm(last.seq, Arc::clone(&names));
                return names;
            }
        }
        self.acked_by(receipt)
    }

    /// Returns the names of the linked peers that are known to have a write.
    pub(crate) fn acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        if let Some(names) = all_peers_if_they_have(&self.state.locked.lock(), receipt) {
            return names;
        }
        let copies = self.copies(receipt).into_iter();
        copies.filter(|(_, has)| *has).map(|(name, _)| name).collect()
    }

    /// Returns true if every linked peer that [`Ack::All`] waits for is known to have the write.
    fn all_have(&self, receipt: Receipt) -> bool {
        let locked = self.state.locked.lock();
        let table = locked.table();
        let peers = table.attached_peers().map(|(peer, _)| peer);
        let mut awaited = peers.filter(|peer| table.is_awaited(*peer));
        awaited.all(|peer| table.peer_has(peer, receipt.dot()))
    }

    /// Returns true if some linked peer has not acknowledged all writes of this node.
    pub(crate) fn is_ahead(&self) -> bool {
        let locked = self.state.locked.lock();
        let written = locked.table().last_written();
        locked.table().attached_peers().any(|(_, progress)| progress.acked() < written)
    }

    /// Returns the name of each linked peer, and whether that peer is known to have the write.
    pub(crate) fn copies(&self, receipt: Receipt) -> Vec<(String, bool)> {
        let locked = self.state.locked.lock();
        let table = locked.table();
        let has = |link: &Arc<Link>| table.peer_has(link.incarnation(), receipt.dot());
        locked.peers().links().iter().map(|link| (link.peer().name.clone(), has(link))).collect()
    }
}

/// Returns the names of all linked peers, if each is known to have a write.
fn all_peers_if_they_have(locked: &LockedState, receipt: Receipt) -> Option<Arc<[String]>> {
    let table = locked.table();
    let all_have = table.attached_peers().all(|(peer, _)| table.peer_has(peer, receipt.dot()));
    all_have.then(|| locked.peers().names())
}

/// Waiting for acknowledgements.
impl RawTable {
    /// Waits until the nodes that `ack` requires have the write of `receipt`. They then also have
    /// all earlier writes of the same node to this table.
    ///
    /// A timeout of 200 ms or more may be exceeded by up to 100 ms, because its timer is set only
    /// once the wait has lasted for a while.
    ///
    /// # Errors
    ///
    /// [`AckTimeout`] if the nodes do not acknowledge the write in time. The write is not rolled
    /// back, and continues to replicate.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn acknowledged(
        &self,
        receipt: Receipt,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        // A writer that never waits would starve the other tasks of its thread, which may include
        // the node's links. So make it yield after eight writes.
        let work = if ack == Ack::Local { LOCAL_WRITE_BUDGET } else { 1 };
        for _ in 0..work {
            tokio::task::coop::consume_budget().await;
        }
        // A write to a strict table returns only once a majority has it, so there is nothing to
        // wait for.
        if ack == Ack::Local || !self.backend().replicates_by_ops() {
            self.mesh().pace(self.id()).await;
            return Ok(Acked { receipt: Some(receipt), ..Acked::default() });
        }
        let is_acknowledged = AckWait::new(self, receipt, ack, timeout).await;
        self.mesh().delegation().wake_others();
        if is_acknowledged {
            return Ok(Acked { by: self.just_acked_by(receipt), receipt: Some(receipt) });
        }
        let (by, missing): (Vec<_>, Vec<_>) =
            self.copies(receipt).into_iter().partition(|(_, has)| *has);
        let names = |peers: Vec<(String, bool)>| peers.into_iter().map(|(name, _)| name).collect();
        Err(AckTimeout {
            wanted: ack,
            by: names(by),
            missing: names(missing),
            ended: self.mesh().has_ended(),
            receipt: Some(receipt),
        })
    }

    /// Lets the calling writer send the queued ops to the sockets itself, instead of waking the
    /// node's background task to do so. That saves a thread switch. The returned *claim* is the
    /// writer's promise to do this flush. `None` means that the caller need not flush.
    ///
    /// Call it before a write that will wait for `ack`, and pass the claim to
    /// [`RawTable::all_acknowledged`]. `transport/delegation.rs` explains the mechanism.
    #[inline]
    pub fn claim_flush(&self, ack: Ack) -> Option<FlushClaim<'_>> {
        // A writer that waits for nobody should not pay for the system calls of a flush.
        if ack == Ack::Local { None } else { self.mesh().claim_flush() }
    }

    /// Waits like [`RawTable::acknowledged`] for `last`, the last write that the caller has made.
    /// Returns at once if `last` is `None`, because nothing was written.
    ///
    /// `claim` is the result of [`RawTable::claim_flush`]. If it is `Some`, this call also sends
    /// the queued ops to the sockets.
    pub async fn all_acknowledged(
        &self,
        last: Option<Receipt>,
        claim: Option<FlushClaim<'_>>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        let Some(receipt) = last else { return Ok(Acked::default()) };
        if let Some(claim) = claim.filter(|_| !self.state.acks.is_alone(receipt.seq)) {
            claim.flush_with_others().await;
        }
        self.acknowledged(receipt, ack, timeout).await
    }

    /// Returns the names of the peers that are known to have a write.
    pub fn acknowledged_by(&self, receipt: Receipt) -> Vec<String> {
        self.acked_by(receipt).to_vec()
    }
}

/// A future that resolves to true once enough nodes have a write. It resolves to false after the
/// timeout, or if the node stops first.
struct AckWait<'a> {
    table: &'a RawTable,
    receipt: Receipt,
    ack: Ack,
    polled: bool,
    timeout: Duration,
    /// The timer of the timeout. Most writes are acknowledged within microseconds, and a timer
    /// costs more than the write. So for a long timeout, the timer is set only when the future is
    /// polled a second time. If nothing else wakes the future, the periodic
    /// `AckTracker::request_timers` does.
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync + 'a>>>,
}

impl<'a> AckWait<'a> {
    fn new(table: &'a RawTable, receipt: Receipt, ack: Ack, timeout: Duration) -> Self {
        AckWait { table, receipt, ack, polled: false, timeout, timer: None }
    }

    fn set_timer(&mut self) {
        let mesh = self.table.mesh();
        let timeout = sleep(self.timeout);
        self.timer = Some(Box::pin(async move {
            timeout.await;
            mesh.overdue(Instant::now()).await;
        }));
    }

    /// Returns `Some(true)` if enough nodes have the write, `Some(false)` if the node has stopped,
    /// and otherwise `None`. It does not check the timeout.
    fn outcome(&self) -> Option<bool> {
        let satisfied = self.is_satisfied();
        (satisfied || self.table.mesh().has_ended()).then_some(satisfied)
    }

    fn is_ours(&self) -> bool {
        self.receipt.origin == self.table.me()
    }

    fn is_satisfied(&self) -> bool {
        match self.ack {
            Ack::Local => true,
            Ack::All if self.is_ours() => self.table.acks().acked() >= self.receipt.seq,
            Ack::All => self.table.all_have(self.receipt),
            Ack::Stable => self.table.is_stable(self.receipt),
            Ack::Count(count) => {
                let copies = self.table.copies(self.receipt);
                // The 1 stands for this node.
                1 + copies.iter().filter(|(_, has)| *has).count() >= count
            }
        }
    }
}

impl Future for AckWait<'_> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<bool> {
        if let Some(outcome) = self.outcome() {
            return Poll::Ready(outcome);
        }
        if !std::mem::replace(&mut self.polled, true) {
            if self.timeout < SHORT_ACK_TIMEOUT {
                self.set_timer();
            }
            if self.is_ours() && self.table.state.acks.is_alone(self.receipt.seq) {
                // Send the op to the sockets now. A delay pays only if other writers add their ops
                // meanwhile, and this writer seems to be the only one.
                self.table.mesh().flush();
            } else {
                self.table.mesh().end_lingering();
            }
        } else if self.timer.is_none() {
            // A second poll means that the wait is long, or that only some peers have acknowledged.
            // Set the timer now.
            self.set_timer();
        }
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(false);
        }
        let is_for_all = self.ack == Ack::All && self.is_ours();
        let is_timed = self.timer.is_some();
        let waiting =
            self.table.state.acks.register(self.receipt.seq, is_for_all, context.waker(), is_timed);
        self.table.mesh().batching().note(waiting);
        // The acknowledgement may have come between the first check and the registration.
        self.outcome().map_or(Poll::Pending, Poll::Ready)
    }
}

/// An error from `Table::fresh_within`: the local copy may be older
/// than the caller allows. Retry later, or read anyway if stale data is acceptable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node cannot confirm that its data is at most {} ms old: \
         {freshness}", .bound.as_millis())]
#[non_exhaustive]
pub struct Stale {
    /// Maximum age that the caller allowed.
    pub bound: Duration,
    /// Upper bounds on the actual age of the copy.
    pub freshness: Freshness,
}

/// The freshness of this replica.
impl RawTable {
    /// Returns upper bounds on the age of this node's replica, that is, on how long ago a write
    /// could have been made that is still missing here.
    ///
    /// It briefly locks the node and the table, so do not call it for every read. The age of a
    /// strict table is not known: use [`RawTable::barrier`] instead.
    pub fn freshness(&self) -> Freshness {
        let engine = self.engine();
        engine.membership().watch_freshness(
            engine.machine(),
            engine.links(),
            std::slice::from_ref(self),
        )
    }

    /// Returns `Ok` if this node's replica is known to have every write that any node had made
    /// `bound` ago. A subsequent read sees at least those writes.
    ///
    /// A node that is down counts too, because it may be running on the other side of a network
    /// partition. Such a node is ignored only once it has shut down cleanly, or a restarted process
    /// has taken its name. If that is too demanding, compare with [`Freshness::reachable`] instead.
    ///
    /// The age is measured by pings, which are frequent only while the application asks for it. So
    /// small bounds fail even in a healthy cluster (see [`Freshness`]):
    ///
    /// - A bound below 300 ms fails now and then.
    /// - After 10 s without a call, the first call may fail for a bound below 1.3 s.
    /// - In an idle cluster of more than nine nodes, that first call may fail for a bound of many
    ///   seconds.
    ///
    /// # Errors
    ///
    /// [`Stale`], with the upper bound on the age of the copy.
    pub fn fresh_within(&self, bound: Duration) -> Result<(), Stale> {
        let freshness = self.freshness();
        let is_fresh = freshness.age().is_some_and(|age| age <= bound);
        if is_fresh { Ok(()) } else { Err(Stale { bound, freshness }) }
    }
}

/// A summary of one replica, for finding the keys in which two replicas differ.
///
/// The keys are hashed into [`Digest::PARTS`] parts. Compare the `parts` of two nodes, and then
/// list the keys of each part that differs with [`RawTable::digest_part`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Digest {
    /// The version vector: the number of writes applied from each process, as pairs of process id
    /// and count.
    pub seen: Vec<(u64, u64)>,
    /// A checksum of all values of the table: see [`RawTable::fingerprint`].
    pub fingerprint: u64,
    /// One checksum for each of the [`Digest::PARTS`] groups into which the keys are hashed.
    /// Records that expire before the `min_expiry` of [`RawTable::digest`] are left out.
    pub parts: Vec<u64>,
    /// True if nothing was written while `parts` was computed. Otherwise `parts` may mix several
    /// states of the table.
    pub at_rest: bool,
}

impl Digest {
    /// The number of groups (*parts*) into which a digest hashes the keys.
    pub const PARTS: u32 = 256;
}

/// Comparing replicas.
impl RawTable {
    /// Compares this node's replica with that of every other node. It sends no message, but uses
    /// the version vector and the checksum of the values ([fingerprint](RawTable::fingerprint))
    /// that each node has last reported.
    ///
    /// For a strict table it compares the nodes' positions in the Raft log, which all strict tables
    /// share.
    pub fn converged(&self) -> Convergence {
        let others = self.engine().machine().other_nodes();
        let start = |(_, node): &(Incarnation, String)| {
            let node = node.clone();
            NodeConvergence { node, known: true, lacks: 0, ahead: 0, differs: false }
        };
        let mut nodes: Vec<NodeConvergence> = others.iter().map(start).collect();
        if let Some(raft) = self.raft_backend() {
            let group = raft.status().unwrap_or_default();
            // Before the Raft group is bootstrapped, the table is empty on all nodes.
            for convergence in nodes.iter_mut().filter(|_| group.bootstrapped) {
                compare_log_positions(&group, &self.engine().me().name, convergence);
            }
        } else {
            self.with_core(|table| {
                let seen = table.seen();
                for ((peer, _), convergence) in others.iter().zip(&mut nodes) {
                    compare_with_peer(table, &seen, *peer, convergence);
                }
            });
        }
        let equal = |node: &NodeConvergence| {
            node.known && node.lacks == 0 && node.ahead == 0 && !node.differs
        };
        Convergence { converged: nodes.iter().all(equal), nodes }
    }

    /// Computes a [`Digest`] of the table. It scans the entire table, and releases the lock after
    /// each short step.
    ///
    /// Records that expire before `min_expiry` are left out of the parts. Nodes free expired
    /// records at different times, so pass the same time in the future on all nodes that you
    /// compare. `UNIX_EPOCH` leaves nothing out.
    pub fn digest(&self, min_expiry: SystemTime) -> Digest {
        let before = self.seen_and_fingerprint();
        let mut parts = vec![0u64; Digest::PARTS as usize];
        self.walk(min_expiry, |key, fingerprint| {
            let part = &mut parts[part_of(key, Digest::PARTS) as usize];
            *part = part.wrapping_add(fingerprint);
        });
        let after = self.seen_and_fingerprint();
        // Equal version vectors mean that no write happened during the walk.
        let at_rest = before.0 == after.0;
        let (seen, fingerprint) = after;
        Digest { seen, fingerprint, parts, at_rest }
    }

    /// A [`Digest`] hashes the keys into numbered groups, its *parts*. Returns the keys of the
    /// group `part` in their order, each with a checksum of its values. See [`RawTable::digest`]
    /// for `min_expiry`.
    pub fn digest_part(&self, part: u32, min_expiry: SystemTime) -> Vec<(Vec<u8>, u64)> {
        let mut keys: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        self.walk(min_expiry, |key, fingerprint| {
            if part_of(key, Digest::PARTS) == part {
                let sum = keys.entry(key.to_vec()).or_default();
                *sum = sum.wrapping_add(fingerprint);
            }
        });
        keys.into_iter().collect()
    }

    /// Returns the version vector and the fingerprint of the table, as of one moment.
    fn seen_and_fingerprint(&self) -> (Vec<(u64, u64)>, u64) {
        self.with_core(|table| {
            let seen = table.seen().iter().map(|(origin, seq)| (origin.0, seq)).collect();
            (seen, table.fingerprint())
        })
    }

    /// Calls `visit` with the key and the checksum of every stored value that does not expire
    /// before `min_expiry`. That includes values that are hidden from readers, for example because
    /// their owner is down.
    fn walk(&self, min_expiry: SystemTime, mut visit: impl FnMut(&[u8], u64)) {
        let min_expiry = self.clock_offset().stored(min_expiry);
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            next = self.peek_core(|table| {
                table.store().walk(&from, &mut |key, entry| {
                    let is_included = entry.expires.is_none_or(|at| at >= min_expiry);
                    if let Some(fingerprint) = fingerprint_of(key, &entry).filter(|_| is_included) {
                        visit(key, fingerprint);
                    }
                })
            });
            // The table may be large: let other threads run between two steps.
            std::thread::yield_now();
        }
    }
}

/// Compares the table with the last report of `peer`, and stores the result in `convergence`.
/// `seen` is this node's version vector.
fn compare_with_peer<S: Store>(
    table: &Table<S>,
    seen: &VersionVector,
    peer: Incarnation,
    convergence: &mut NodeConvergence,
) {
    let Some((theirs, fingerprint)) = table.reported(peer) else {
        convergence.known = false;
        return;
    };
    let beyond = |one: &VersionVector, other: &VersionVector| {
        let missing = one.iter().map(|(origin, seq)| seq.saturating_sub(other.seq_of(origin)));
        missing.fold(0, u64::saturating_add)
    };
    let lacks = beyond(seen, &theirs);
    let ahead = beyond(&theirs, seen);
    // Only replicas that have seen the same writes must have equal fingerprints.
    convergence.differs = lacks == 0 && ahead == 0 && fingerprint != table.fingerprint();
    convergence.lacks = lacks;
    convergence.ahead = ahead;
}

/// Compares the position of another node in the Raft log with that of the node `me`, and stores the
/// result in `convergence`.
fn compare_log_positions(group: &StrictStatus, me: &str, convergence: &mut NodeConvergence) {
    let lag = |name: &str| group.nodes.iter().find(|it| it.name == name && it.up)?.lag;
    let Some((ours, theirs)) = lag(me).zip(lag(&convergence.node)) else {
        convergence.known = false;
        return;
    };
    convergence.lacks = theirs.saturating_sub(ours);
    convergence.ahead = ours.saturating_sub(theirs);
}

/// An error from `Table::remote_dump`. It is safe to retry.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// No node with this name is connected: it is down, or does not exist. Wait until it
    /// reconnects, or use another node.
    #[error("no node called {node:?} is linked; the linked nodes are {linked:?}")]
    NotLinked {
        /// The name of the node whose copy was requested.
        node: String,
        /// The names of the connected nodes.
        linked: Vec<String>,
    },
    /// The node is connected, but does not have the table yet, because the table was just created.
    /// Retry shortly.
    #[error("node {node:?} does not have the table {table:?} yet; try again shortly")]
    UnknownTable {
        /// The name of the node whose copy was requested.
        node: String,
        /// Name of the table.
        table: String,
    },
    /// The connection closed before all records had arrived. The partial result is discarded.
    #[error(
        "the link to {node:?} broke before everything was read; try again once the node is linked"
    )]
    Lost {
        /// The name of the node whose copy was requested.
        node: String,
    },
    /// The next part of the records did not arrive in time. The partial result is discarded. A
    /// timeout of zero always gives this error.
    #[error("node {node:?} did not send the next part in time; try again with a longer timeout")]
    Timeout {
        /// The name of the node whose copy was requested.
        node: String,
    },
    /// A record does not match the types that the table was opened with. Open the table with types
    /// that fit all records, or remove the record.
    #[error(transparent)]
    Decode(#[from] crate::encoding::error::DecodeError),
}

/// Dumps of a peer's replica.
impl RawTable {
    /// Returns every record of the table as readers on the linked node `node` see it: pairs of key
    /// and value. In a bag, a key appears once for each of its values. With this node's own name it
    /// returns the local copy.
    ///
    /// A record that exists during the entire call is returned exactly once. The copy is read in
    /// parts of 256 KiB. `timeout` is the limit for each part, not for the entire call; zero is
    /// always too short for another node. All records are held in memory until the call returns.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; each variant says what to do.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use tombolo_node::{Ack, TableConfig, Node};
    /// let any = "127.0.0.1:0".parse()?;
    /// let a = Node::builder().name("a").listen(any).start().await?;
    /// let b = Node::builder().name("b").listen(any).join([a.status().address]).start().await?;
    /// let pages = b.raw_table_with("pages", TableConfig::default()).await?;
    /// let receipt = pages.insert(b"/", b"<h1>", None)?;
    /// pages.acknowledged(receipt, Ack::All, Duration::from_secs(5)).await?;
    /// let of_a = pages.remote_dump("a", Duration::from_secs(5)).await?;
    /// assert_eq!((&of_a[0].0[..], &*of_a[0].1), (&b"/"[..], &b"<h1>"[..]));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn remote_dump(
        &self,
        node: &str,
        timeout: Duration,
    ) -> Result<Vec<(Vec<u8>, Value)>, DumpError> {
        let engine = self.engine();
        let mut records = Vec::new();
        // There is no link to this node itself, so its own records are read directly.
        if node == engine.me().name {
            let mut next = Some(WalkCursor::START);
            while let Some(from) = next {
                let mut left = RECORDS_PER_DUMP_STEP;
                next = self.records().resume(&from, self.now(), |stored, entry| {
                    self.visit_merging_counters(stored, entry, |key, entry| {
                        let bytes = entry.value.unwrap_or_default().into();
                        let expires = entry.expires.map(|at| self.clock_offset().shown(at));
                        records.push((key.to_vec(), Value::new(bytes, expires)));
                    });
                    left = left.saturating_sub(1);
                    if left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                });
                yield_cpu().await;
            }
        } else {
            let linked = engine.mesh().named(node);
            let link = linked.ok_or_else(|| DumpError::NotLinked {
                node: node.to_owned(),
                linked: engine.mesh().links().iter().map(|link| link.peer().name.clone()).collect(),
            })?;
            self.dump_from(&link, self.id(), timeout, &mut records).await?;
        }
        Ok(match self.kind() {
            Kind::Bag => records.into_iter().filter_map(|kept| self.object_of(kept)).collect(),
            Kind::Set | Kind::OrderedSet => records,
        })
    }

    /// Appends all records of the peer's replica to `records`, page by page.
    async fn dump_from(
        &self,
        link: &Link,
        table: TableId,
        timeout: Duration,
        records: &mut Vec<(Vec<u8>, Value)>,
    ) -> Result<(), DumpError> {
        let mut cursor = 0;
        loop {
            let page = self.dump_part(link, table, cursor, timeout).await?;
            let page = page.ok_or_else(|| DumpError::UnknownTable {
                node: link.peer().name.clone(),
                table: self.name().to_owned(),
            })?;
            records.extend(page.records.into_iter().map(|DumpRecord { key, value, expires }| {
                let expires = expires.map(|at| self.clock_offset().shown(at));
                (key.into_vec(), Value::new(value.into(), expires))
            }));
            // The last page has `next == 0`. Stop at any other cursor that does not grow too,
            // because the same pages would be requested for ever.
            if page.next <= cursor {
                return Ok(());
            }
            cursor = page.next;
        }
    }

    /// Requests the page of the peer's replica that begins at `cursor`. Returns `None` if the peer
    /// does not have the table, or no longer knows the cursor.
    async fn dump_part(
        &self,
        link: &Link,
        table: TableId,
        cursor: u64,
        timeout: Duration,
    ) -> Result<Option<DumpPage>, DumpError> {
        let node = || link.peer().name.clone();
        let begun = Instant::now();
        let pending = link.dumps().request(|call| {
            let request = DumpRequest { table, call, cursor };
            link.data().push_message(|out| tombolo_wire::encode_dump_request(out, &request));
            // Flush now, because there may be no later write to flush the request.
            self.engine().mesh().flush_data(link);
        });
        tokio::select! {
            reply = timer::timeout(timeout, pending) => match reply {
                // A late reply can arrive before the coarse timer fires, so check the elapsed time.
                Ok(Some(part)) if begun.elapsed() < timeout => Ok(part.page),
                Ok(None) => Err(DumpError::Lost { node: node() }),
                Ok(Some(_)) | Err(_) => Err(DumpError::Timeout { node: node() }),
            },
            // Other tasks may keep a closed link alive, so the request would not fail by itself.
            () = link.closing() => Err(DumpError::Lost { node: node() }),
        }
    }

    /// Converts a dumped record of a bag to the key and value (*object*) that the application
    /// wrote. The stored key combines the two: see [`RawTable::record_of_object`].
    fn object_of(&self, (composite, value): (Vec<u8>, Value)) -> Option<(Vec<u8>, Value)> {
        let (key, identity) = composite::decode(&composite)?;
        let object = match self.has_secondary_key() {
            true => value,
            false => Value::new(identity.into(), value.expires()),
        };
        Some((key.into_owned(), object))
    }
}

/// The steps by which the Raft log changes a strict table (rule "Strict tables").
///
/// The leader executes a batch of requests into a log entry, without changing the table
/// (`begin_entry`). Once the entry is committed, every node applies its writes and its
/// time (`apply`). A node that is too far behind installs a Raft snapshot instead,
/// between `begin_install` and `end_install`.
///
/// Keys expire by the time in the last applied entry, the *table's time*, so that they expire at
/// the same log position on every node.
///
/// The module `strict` drives these steps. They are here because they need the table's lock.
#[cfg(feature = "strict")]
impl RawTable {
    /// Sets the milliseconds by which the time of the Raft log is ahead of the cluster time, the
    /// wall-clock time that users see. The two drift apart when the clocks jump. Takes the table's
    /// lock. A transaction that has begun keeps the offset that it began with.
    pub(crate) fn set_clock_offset(&self, millis: i64) {
        assert!(self.state.clock.follows_log(), "only a strict table has a time of its own");
        let mut locked = self.state.locked.lock();
        self.state.live_config.set_clock_offset(ClockOffset(millis));
        locked.keyspace().set_rules(self.rules());
    }

    /// Returns true if a key would expire if the log's time advanced to `time`, or if an expired
    /// key has not been freed yet. The leader then has a reason to append an entry even without a
    /// write.
    pub(crate) fn has_expired_unlogged(&self, time: Millis) -> bool {
        let time = time.max(self.now());
        self.peek_core(|table| table.has_expired(time))
            || !self.state.records.due(None, time, 1).is_empty()
    }

    /// Starts the log entry for a batch of requests that the leader executes at `time`. The
    /// returned builder appends their writes to the buffer `entry`. The size of transactions is
    /// limited so that all copies of the entry fit into memory.
    pub(crate) fn begin_entry(&self, time: Millis, entry: Vec<u8>) -> LogEntryBuilder<'_> {
        let budget = (self.memory().left_for_clients() / ENTRY_COPIES).max(MIN_ENTRY_BUDGET);
        self.with_writer(|writer| {
            writer.memory_limit = writer.memory_limit.min(budget);
            writer.begin_entry(time, entry)
        })
    }

    /// Applies a committed log entry, whose encoding has `bytes` bytes. Calls `on_reply` for each
    /// request in the entry.
    pub(crate) fn apply(
        &self,
        entry: LogEntry<'_>,
        bytes: usize,
        on_reply: impl FnMut(RequestId, &[u8], u64),
    ) -> Result<(), LogMismatch> {
        self.track_long_lock(bytes / ENTRY_BYTES_PER_WRITE, 0, || {
            self.with_writer(|writer| {
                self.state.clock.set(entry.time);
                writer.apply(entry, on_reply)
            })
        })
    }

    /// Begins to replace the records with those of a Raft snapshot. The result is for collecting
    /// the dots of the snapshot's records. [`RawTable::end_install`] then removes all other
    /// records.
    pub(crate) fn begin_install(&self) -> InstalledDots {
        self.state.clock.note_reload();
        self.peek_core(|table| table.begin_install())
    }

    /// Finishes the installation of a snapshot: removes the records that the snapshot did not
    /// contain, and continues the log at `position`.
    pub(crate) fn end_install(&self, installed: &InstalledDots, position: LogPosition) {
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            next = self.peek_core(|table| table.uninstall(installed, &from));
        }
        self.with_writer(|writer| {
            self.state.clock.set(Millis(position.time));
            writer.resume_at(position);
        });
    }
}
