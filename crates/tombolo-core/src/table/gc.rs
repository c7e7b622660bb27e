//! Garbage collection of a table, in steps that are short whatever its size.
//!
//! The driver begins a *round* about ten times a second, and calls [`Table::gc`] until the round is
//! over. A round drops stable tombstones, frees the elements that range tombstones have deleted
//! (rule "Range tombstones"), and sweeps a part of the table for expired values. Every node does
//! that by itself, and sends no ops.
//!
//! Several steps *reclaim* records: they free the records locally, but a sync can restore them.
//! That is necessary because a node that keeps a record alive, for example by renewing its lease,
//! may be cut off rather than dead.
//!
//! # Client leases
//!
//! [`Table::gc`] hides the leases whose term is over, and frees the revoked ones. Reclaiming a
//! lease that has timed out depends on the nodes that are absent, so the driver calls
//! [`Table::set_absent_nodes`] once a second, and [`Table::free_leases`] until that returns false.
//! `replica/leases.rs` explains the rules.
//!
//! # Hidden records
//!
//! The hidden records of a process that may never return must be freed too.
//!
//! In a table with `owner_down=hide`, the records of node A are removed when a new process named A
//! starts. If node names change with each deployment, as pod names in Kubernetes do, that never
//! happens. And while A is down, its hidden records can fill the memory of a table that shows no
//! key at all.
//!
//! So a node frees the records of a hidden process a minute after that process has left or was
//! forgotten, and at once if memory is under pressure. A may only be cut off, so the records are
//! *reclaimed* and not deleted, like those of a lease that has timed out. A still has them, and the
//! first sync after the heal brings them back (see `Replica::keeps`).
//!
//! A may lack a value that another node wrote for A. For example, B runs `EXPIRE` on a key of A
//! just after the network has failed. B's write replaces A's value after the heal, so the key would
//! be lost if B had reclaimed its write. Such a value stays until A has reported the write, or
//! until [`TableLimits::forgotten_wait`](crate::table::TableLimits::forgotten_wait) after A has
//! left or was forgotten.
//!
//! The table has no index of the records of a process. One walk in short steps finds them.
//!
//! # Terms
//!
//! - A *sweep* is the scan of the table that removes expired values. To *publish* a change is to
//!   add it to the feed, for watchers.
//! - A client lease is stored as a *grant* record, which is written once, and a *term* record,
//!   which each renewal rewrites. The *entries* of a lease are these two and the records that it
//!   owns. Deleting the grant *revokes* the lease.
//! - A node is *absent* if it is in the cluster, but does not replicate with this node now. After a
//!   long absence it is *forgotten*: it is removed from the membership, but may still return.
//! - Garbage that waits for an absent node has a memory limit, its *budget*. An *overrun* is an
//!   item that was dropped for that limit, although a node may still need it.

use super::Table;
use crate::budgets::Budget;
use crate::causality::{Dot, VersionVector};
use crate::client_lease::{ForgottenNode, LeaseId};
use crate::id::Incarnation;
use crate::replica::{LeaseInfo, SweepScope};
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use crate::timeouts::{CONFIRMATION_TIMEOUT, FORMER_NODE_GRACE, HIDDEN_COUNT_INTERVAL};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

/// The scan for expired values covers the table in this many rounds of garbage collection. A round
/// begins about ten times a second.
const ROUNDS_PER_SWEEP: usize = 16;

/// The maximum number of records that the scan for expired values examines in one round of garbage
/// collection, so that a large idle table costs little.
const MAX_EXAMINED_PER_ROUND: usize = 100_000;

/// Approximate memory of a tombstone, in bytes.
const TOMBSTONE_BYTES: usize = 128;

/// Upper estimate of the memory of a range tombstone with the index of its collection, in bytes.
const RANGE_TOMBSTONE_BYTES: usize = 1_024;

/// The time within which this node is expected to notice that another node is unreachable, as a
/// multiple of `max_drift`. Records of an ended client lease that other nodes may lack are kept at
/// least that long, unless memory is short.
const GRACE_FACTOR: u64 = 4;

/// Progress of a table's garbage collection.
#[derive(Default, Debug)]
pub(super) struct GcState {
    /// True while a *round* is under way: a series of calls of [`Table::gc`], which ends when that
    /// returns false.
    in_round: bool,
    /// The position at which the scan for expired values continues.
    next: WalkCursor,
    /// The number of records that the scan for expired values has yet to examine in the current
    /// round of garbage collection.
    left: usize,
    /// The number of rounds of garbage collection since `age_dots` last did its periodic work.
    rounds: usize,
    /// The garbage that was dropped early to save memory, as long as it is unknown whether all
    /// nodes have received the deletes that it stood for. The oldest comes first.
    dropped_items: VecDeque<DroppedItems>,
}

/// Garbage, such as range tombstones, that was dropped early because it exceeded its memory limit
/// `budget`.
///
/// A burst of deletes exceeds that limit in a healthy cluster too, and does no harm there. So the
/// items are reported to operators as an *overrun* only if some node then fails to confirm the
/// deletes.
#[derive(Debug)]
struct DroppedItems {
    budget: Budget,
    items: u64,
    /// This node's `seen` when the items were dropped.
    seen: VersionVector,
    at: Millis,
}

/// The state of the scan that frees the records of processes that are down, in a table with
/// `owner_down=hide`.
#[derive(Default, Debug)]
pub(super) struct HiddenSweep {
    /// The processes that still own records here, but are no longer in the membership: they have
    /// left, or were down for too long. Each has the time at which this node noticed that.
    former_nodes: BTreeMap<Incarnation, Millis>,
    /// The last reported `seen` of each node that is no longer in the membership. A value that such
    /// a node owns, but has not received, is kept for a while in case the node returns.
    last_reports: BTreeMap<Incarnation, VersionVector>,
    /// The time at which the hidden records were last counted, and whether memory was under
    /// pressure then.
    last_count: (Millis, bool),
    /// The processes whose records the current scan of the table frees.
    targets: BTreeSet<Incarnation>,
    /// The position at which the scan of the table continues. `None` unless a scan is under way.
    next: Option<WalkCursor>,
    /// For each process, the number of its versions that the last scan could not free: its
    /// tombstones, and the values that other nodes wrote for it and that it may lack. Another scan
    /// would be useless, so none begins for the process until that number changes.
    left: BTreeMap<Incarnation, u64>,
}

impl HiddenSweep {
    /// Returns true if a scan for records to free is under way, or may become due merely because
    /// time passes.
    pub(super) fn is_pending(&self) -> bool {
        self.next.is_some() || !self.former_nodes.is_empty() || !self.last_reports.is_empty()
    }
}

/// The rounds of garbage collection: tombstones, expired values and reclaimed dots.
impl<S: Store> Table<S> {
    /// Does one short step of garbage collection. For example, it drops stable tombstones, removes
    /// expired values, or tells watchers of the records whose owner went down or came back. Returns
    /// true if the current round has more to do.
    ///
    /// The driver begins a round about ten times a second, and calls this until the round is over.
    /// It releases the lock between two steps. A round drops all stable tombstones, so they cannot
    /// pile up.
    ///
    /// `now` is the monotonic time, and `time` is the cluster's wall clock time. `may_sweep` says
    /// which expired values may be removed, and is the result of
    /// [`Node::may_sweep`](crate::Node::may_sweep).
    pub fn gc(&mut self, now: Millis, time: Millis, may_sweep: SweepScope) -> bool {
        self.set_wall(time);
        if self.paused {
            return false;
        }
        if !self.gc.in_round {
            self.begin_round(now);
        }
        // Notify watchers before sweeping, so that they learn promptly of records that readers no
        // longer see.
        self.gc.in_round = self.advance_leases()
            || self.drop_stable(now) == self.limits.step
            || self.publish_visibility_changes()
            || self.content.replica_mut().store_mut().reindex_step(self.limits.step)
            || self.free_revoked_leases()
            || self.free_hidden_records(false)
            || self.free_cleared()
            || self.sweep(time, may_sweep) && self.gc.left > 0;
        if !self.gc.in_round {
            let range_tombstones = self.drop_range_tombstones();
            self.note_dropped_items(Budget::RangeTombstones, range_tombstones, now);
            let deletes = self.content.recent_deletes_mut().take_dropped_count();
            self.note_dropped_items(Budget::Deletes, deletes, now);
            self.count_overruns(now);
        }
        self.gc.in_round
    }

    /// Frees memory that is kept only for unreachable nodes. Call this before [`Table::gc`] while
    /// the node is under memory pressure.
    ///
    /// - It begins to free the records of nodes that are down, in a table with `owner_down=hide`.
    /// - The table remembers recent deletes, so that a concurrent TTL update cannot undo them. If a
    ///   node is unreachable, this forgets the oldest of those deletes when they outnumber the
    ///   table's keys and exceed a fixed minimum.
    pub fn relieve_memory_pressure(&mut self) {
        self.free_hidden_records(true);
        if self.nodes().iter().any(|node| !self.is_attached(*node)) {
            let keys = self.len();
            self.content.recent_deletes_mut().shrink_to(keys);
        }
    }

    fn note_dropped_items(&mut self, budget: Budget, items: u64, at: Millis) {
        if items > 0 {
            self.gc.dropped_items.push_back(DroppedItems { budget, items, seen: self.seen(), at });
        }
    }

    /// Decides, for garbage that was dropped early to save memory, whether another node may have
    /// needed it. If a node is unreachable, has writes that this node has not merged, or lags far
    /// behind, the items are counted in [`Table::overruns`], which operators see. If instead all
    /// nodes confirm that they have the deletes, no harm was done, and the items are not counted.
    fn count_overruns(&mut self, now: Millis) {
        while let Some(oldest) = self.gc.dropped_items.front() {
            let nodes = || self.nodes().iter().copied();
            let is_unbroken = nodes().all(|node| {
                self.peers.get(node).is_some_and(|it| it.continues(oldest.seen.seq_of(node)))
            });
            let is_confirmed = nodes().all(|node| self.is_confirmed_by(node, &oldest.seen));
            if !is_unbroken || !is_confirmed && now.since(oldest.at) > CONFIRMATION_TIMEOUT {
                self.overruns.add(oldest.budget, oldest.items);
            } else if !is_confirmed {
                return;
            }
            self.gc.dropped_items.pop_front();
        }
    }

    /// Returns true if the table needs garbage collection even without new writes. For example, it
    /// has tombstones, values that expire, or recent deletes that it remembers until they are
    /// stable.
    pub fn needs_gc(&self) -> bool {
        self.content.replica().needs_sweep()
            || self.tombstones() > 0
            || self.reclaimed().is_aging()
            || self.content.recent_deletes().len() > 0
            || !self.content.replica().range_tombstones().is_empty()
            || !self.gc.dropped_items.is_empty()
            || self.has_visibility_changes()
            || self.needs_lease_gc()
            || self.hidden_sweep.is_pending()
    }

    /// Returns true if a value may have expired by `time`, and has not been removed.
    pub fn has_expired(&self, time: Millis) -> bool {
        self.content.replica().is_sweep_due(time, 0, SweepScope::All)
    }

    /// Begins a round of garbage collection, and does its cheap tasks.
    fn begin_round(&mut self, now: Millis) {
        // The next three statements free state that no node needs any more.
        self.content.executed_mut().tick(now);
        self.content.forget_stable(|origin, replica| self.stability.stable(origin, replica));
        self.deactivate_origins();
        // Do this even if no sync response is being sent, because the call also empties the list of
        // newly reclaimed dots, which would otherwise grow without limit.
        self.responses.note_reclaimed(&mut self.content);
        self.age_dots();
        let records = self.len() + self.tombstones();
        self.gc.left = records.div_ceil(ROUNDS_PER_SWEEP).min(MAX_EXAMINED_PER_ROUND);
    }

    /// Does two periodic tasks, once in `reclaimed_rounds` rounds of garbage collection. It
    /// compacts the memory of the live dots. And it drops the oldest reclaimed dots, so that their
    /// records can no longer be restored, unless a disconnected node may still have those records.
    /// Both tasks are postponed while a sync may restore reclaimed records.
    fn age_dots(&mut self) {
        self.gc.rounds += 1;
        if self.gc.rounds < self.limits.reclaimed_rounds || self.may_restore() {
            return;
        }
        self.gc.rounds = 0;
        self.content.replica_mut().shrink_origins();
        let seen = self.seen();
        let stable = self.all_stable();
        let reclaimed = self.content.replica_mut().reclaimed_mut();
        let dropped = reclaimed.rotate(seen, &stable, self.limits.waiting_bytes);
        if self.roster.has_forgotten() {
            self.overruns.add(Budget::Reclaimed, dropped);
        }
    }

    /// Returns the writes that every node has (rule "Stability").
    pub fn all_stable(&self) -> VersionVector {
        self.seen().iter().map(|(origin, _)| (origin, self.stable(origin))).collect()
    }

    /// If the collection of `ttl_record` has expired by `time`, removes it from the count of keys,
    /// and tells watchers of the expiry, unless they were told already.
    pub fn note_expiry(&mut self, ttl_record: &[u8], time: Millis) {
        self.content.note_expiry(ttl_record, time);
    }

    /// Does one step of telling watchers of the values that have expired by `time`. Without this,
    /// they would learn of an expiry only when garbage collection removes the value. Returns true
    /// if there is more to do.
    ///
    /// `bracket` is the key of a marker record. A transaction with keyspace notifications writes
    /// the marker first, and deletes it last, so that watchers can tell which changes belong to the
    /// transaction. Between those two changes, the feed has only the expiries of keys that the
    /// transaction writes. To set such an expiry apart from the transaction's own changes, a
    /// [`Shown`](crate::ChangeKind::Shown) change of the marker directly precedes it.
    pub fn publish_expiries(&mut self, time: Millis, bracket: &'static [u8]) -> bool {
        self.set_wall(time);
        self.content.publish_expiries(bracket)
    }

    /// Begins or ends a period in which this node does not act on expiry times, because it may have
    /// missed TTL updates, for example after its process was suspended. Call this before each
    /// method that takes the cluster time.
    ///
    /// Meanwhile watchers are told of no expiry, no expired value is removed, and no client lease
    /// times out. There is one exception: if an expired key is written again, watchers get the
    /// expiry before the write. A strict table never defers, because its time comes with its
    /// writes.
    #[inline]
    pub fn defer_expiries(&mut self, defers: bool) {
        self.content.replica_mut().defer_expiries(defers && !self.is_strict);
    }

    /// Returns true while [expiries are deferred](Table::defer_expiries).
    pub fn defers_expiries(&self) -> bool {
        self.content.replica().defers_expiries()
    }

    /// The time of the next expiry that [`Table::publish_expiries`] will publish. `None` if no
    /// expiry is due soon.
    pub fn next_expiry(&self) -> Option<Millis> {
        self.content.feed().next_expiry()
    }

    /// Saves memory if many origins have ended: those without live dots are stored in a compact,
    /// *inactive* form.
    fn deactivate_origins(&mut self) {
        let nodes = self.stability.nodes();
        // Compacting scans all active origins, which pays off only if about half of them are gone.
        if self.origins().active_count() > 2 * (nodes.len() + 16) {
            // Keep the current nodes and peers active, because their `seen` will soon advance
            // again.
            let mut present = nodes.clone();
            present.insert(self.me());
            present.extend(self.peers.iter().map(|(peer, _)| peer));
            self.content.replica_mut().deactivate_origins(&present);
        }
    }

    /// Drops stable tombstones, which are unnecessary because no node can still send an older
    /// version. Drops at most [`TableLimits::step`](crate::table::TableLimits::step), and returns
    /// their number.
    ///
    /// If the tombstones exceed
    /// [`TableLimits::waiting_bytes`](crate::table::TableLimits::waiting_bytes), the surplus is
    /// dropped as soon as all linked nodes have it, without waiting for unreachable nodes.
    pub fn drop_stable(&mut self, now: Millis) -> usize {
        if self.paused {
            return 0;
        }
        let Table { content, stability, peers, limits, overruns, .. } = self;
        let replica = content.replica();
        // A peer's report counts for stability only once this node's `seen` covers it. `seen` may
        // have advanced since the reports arrived, so check them again.
        stability.count(replica, now);
        let stable = |origin| stability.stable(origin, replica);
        let tombstones = replica.tombstones();
        let mut found = tombstones.stable(stable, limits.step);
        let surplus = tombstones.len().saturating_sub(limits.waiting_bytes / TOMBSTONE_BYTES);
        if found.len() < surplus.min(limits.step) {
            let is_linked = |node| peers.get(node).is_some();
            let shared = |origin| stability.stable_among(is_linked, origin, replica);
            found = tombstones.stable(shared, surplus.min(limits.step));
            let unstable = found.iter().filter(|(_, dot)| dot.seq > stable(dot.origin));
            overruns.add(Budget::Tombstones, unstable.count() as u64);
        }
        for (key, dot) in &found {
            content.merge(key, &[*dot], None);
        }
        found.len()
    }

    /// Does one step of removing all records of a dropped table (rule "Dropped tables"), starting
    /// at `from`. Returns the start of the next step, if there is one. Watchers get a delete for
    /// every record.
    pub fn wipe(&mut self, from: &WalkCursor) -> Option<WalkCursor> {
        let mut found: Vec<(Box<[u8]>, Dot)> = Vec::new();
        let next = self.store().walk(from, &mut |key, entry| found.push((key.into(), entry.dot)));
        for (key, dot) in found {
            self.content.merge(&key, &[dot], None);
        }
        next
    }

    /// Mutable access to the store, for memory maintenance only. The records must not change.
    pub fn store_mut(&mut self) -> &mut S {
        self.content.replica_mut().store_mut()
    }

    /// Does one step of telling watchers of the records that disappeared or reappeared, because the
    /// node or the client lease that owns them went down or came back. Returns false if there was
    /// nothing to do.
    pub fn publish_visibility_changes(&mut self) -> bool {
        let crate::table::TableLimits { step, chunk_bytes, .. } = self.limits;
        self.content.settle_keys(None, step, chunk_bytes)
            || self.content.publish_owner_changes(chunk_bytes)
    }

    /// Does one step of a *sweep*, a scan of the table. It removes the values that expired more
    /// than `max_drift` ago, and the records of [restarted owners](Table::supersede). Returns true
    /// if the sweep continues; if not, the next call begins another one.
    ///
    /// Readers stop seeing a value at the moment it expires. The delay keeps a node with a fast
    /// clock from removing the value early for all nodes (rule "Expiry and clocks").
    pub fn sweep(&mut self, time: Millis, which: SweepScope) -> bool {
        self.set_wall(time);
        let which = match which {
            _ if self.is_strict => SweepScope::All,
            _ if self.defers_expiries() => SweepScope::Nothing,
            which => which,
        };
        if self.paused {
            return false;
        }
        let max_drift = self.limits.max_drift;
        if !self.content.replica().is_sweep_due(time, max_drift, which) {
            self.gc.next = WalkCursor::START;
            return false;
        }
        let (next, examined) = self.content.sweep(&self.gc.next, time, max_drift, which);
        let goes_on = next.is_some();
        self.gc.next = next.unwrap_or_default();
        self.gc.left = self.gc.left.saturating_sub(examined);
        goes_on
    }
}

/// Freeing the elements that range tombstones have deleted.
impl<S: Store> Table<S> {
    /// Frees at most [`TableLimits::step`](crate::TableLimits::step) records that range tombstones
    /// have deleted. Sends nothing, because every node does this by itself. Returns false if there
    /// were none.
    pub fn free_cleared(&mut self) -> bool {
        !self.paused && self.free(self.limits.step)
    }

    /// Before `ops` ops of `peer` are applied, frees up to twice as many records that range
    /// tombstones have deleted. Ops cannot be refused, so a node that is too busy for garbage
    /// collection would otherwise run out of memory.
    ///
    /// [`Table::apply_op`] calls this itself. Before the ops of a transaction, the driver calls it
    /// in short steps until it returns false. If this node does not replicate the table with
    /// `peer`, the ops will be ignored, so nothing is freed for them.
    #[inline]
    pub fn free_cleared_for_ops(&mut self, peer: Incarnation, ops: usize) -> bool {
        self.can_free() && self.is_attached(peer) && self.free_cleared_for(ops)
    }

    /// Makes room for `writes` incoming writes, by freeing up to twice as many records that range
    /// tombstones have deleted. Returns true if it freed any.
    ///
    /// A range tombstone hides a large collection at once, but the elements take memory until
    /// garbage collection frees them. Suppose that node A keeps filling and deleting a large set,
    /// and node B is too busy applying these writes to collect garbage. B would run out of memory.
    /// So B frees up to two deleted records for each write, which is faster than writes add them.
    pub(super) fn free_cleared_for(&mut self, writes: usize) -> bool {
        self.can_free() && self.free(2 * writes)
    }

    #[inline]
    fn can_free(&self) -> bool {
        !self.content.replica().range_tombstones().is_empty() && !self.paused
    }

    fn free(&mut self, limit: usize) -> bool {
        (0..limit).take_while(|_| self.content.free_next()).count() > 0
    }

    /// Drops the range tombstones that are stable, and those that exceed
    /// [`TableLimits::waiting_bytes`](crate::TableLimits::waiting_bytes). All nodes choose the same
    /// tombstones to keep, so that their fingerprints agree. Returns the number of dropped
    /// tombstones that were not stable.
    fn drop_range_tombstones(&mut self) -> u64 {
        let replica = self.content.replica();
        let may_wait = self.limits.waiting_bytes / RANGE_TOMBSTONE_BYTES;
        let mut droppable: Vec<(Box<[u8]>, Dot)> = Vec::new();
        for (number, key) in replica.range_tombstones().iter().enumerate() {
            // A range tombstone may arrive before the elements that it deletes, and must stay until
            // they have arrived.
            let has_elements =
                || replica.origins().covers_all(&replica.store().tombstone_range(key));
            replica.store().entries(key, &mut |entry| {
                if number >= may_wait && has_elements()
                    || entry.dot.seq <= self.stable(entry.dot.origin)
                {
                    droppable.push((key.clone(), entry.dot));
                }
            });
        }
        let unstable =
            droppable.iter().filter(|(_, dot)| dot.seq > self.stable(dot.origin)).count();
        for (key, dot) in droppable {
            self.content.merge(&key, &[dot], None);
        }
        unstable as u64
    }
}

/// Freeing the records of processes that may never return, in a table with `owner_down=hide`.
impl<S: Store> Table<S> {
    /// In a table with `owner_down=hide`, does one step of reclaiming the records whose owner is no
    /// longer in the membership. Under memory pressure, it also reclaims the records of owners that
    /// are merely down. Writes nothing. Returns false if there was nothing to do.
    pub fn free_hidden_records(&mut self, is_under_pressure: bool) -> bool {
        if self.paused || self.defers_expiries() {
            return false;
        }
        self.plan_hidden_sweep(is_under_pressure);
        let Some(from) = self.hidden_sweep.next.take() else { return false };
        let replica = self.content.replica();
        let targets = &self.hidden_sweep.targets;
        let mut found: Vec<(Box<[u8]>, Dot)> = Vec::new();
        let next = replica.store().walk(&from, &mut |key, entry| {
            // A process may have returned since the walk began.
            let is_target = targets.contains(&entry.owner()) && replica.hides(entry.owner());
            if is_target && entry.value.is_some() && !self.is_kept_for(entry.owner(), entry.dot) {
                found.push((key.into(), entry.dot));
            }
        });
        found.iter().for_each(|(key, dot)| self.content.reclaim_hidden(key, *dot));
        if next.is_none() {
            let targets = core::mem::take(&mut self.hidden_sweep.targets);
            let hidden = self.content.replica().hidden_processes().into_iter();
            self.hidden_sweep.left.extend(hidden.filter(|(owner, _)| targets.contains(owner)));
        }
        self.hidden_sweep.next = next;
        true
    }

    /// Saves the last reported `seen` of each node that is leaving the membership, that is, of each
    /// node that is not in `remaining`. [`Stability`](crate::stability::Stability) is about to
    /// forget those nodes, but their reports are still needed to tell which of their records they
    /// lack.
    pub(super) fn save_last_reports(&mut self, remaining: &BTreeSet<Incarnation>) {
        if !self.content.replica().hides_owners() {
            return;
        }
        for node in self.stability.nodes().difference(remaining) {
            let seen = self.stability.reported(*node).map(|(seen, _)| seen);
            self.hidden_sweep.last_reports.insert(*node, seen.unwrap_or_default());
        }
    }

    /// Returns true if the value `dot` must not be reclaimed, because its `owner` may lack it. That
    /// happens if another node wrote the value for the owner. No sync with the owner could then
    /// restore the value.
    fn is_kept_for(&self, owner: Incarnation, dot: Dot) -> bool {
        if self.nodes().contains(&owner) {
            return !self.has_reported(owner, dot);
        }
        let seen = self.hidden_sweep.last_reports.get(&owner);
        dot.origin != owner && seen.is_some_and(|seen| !seen.covers(dot))
    }

    /// Begins a scan for the records of owners that are down, if some of those records are due to
    /// be freed.
    fn plan_hidden_sweep(&mut self, is_under_pressure: bool) {
        let now = self.wall;
        let sweep = &mut self.hidden_sweep;
        let (counted_at, was_under_pressure) = sweep.last_count;
        let is_recent = now.0.abs_diff(counted_at.0) < HIDDEN_COUNT_INTERVAL
            && (was_under_pressure || !is_under_pressure);
        if sweep.next.is_some() || is_recent {
            return;
        }
        sweep.last_count = (now, is_under_pressure);
        let hidden = self.content.replica().hidden_processes();
        let former = hidden.keys().filter(|owner| !self.stability.nodes().contains(owner));
        let since = |owner| sweep.former_nodes.get(owner).map_or(now, |since| now.min(*since));
        sweep.former_nodes = former.map(|owner| (*owner, since(owner))).collect();
        sweep.left.retain(|owner, left| hidden.get(owner) == Some(left));
        sweep.last_reports.retain(|owner, _| {
            let Some(since) = sweep.former_nodes.get(owner) else { return false };
            let is_awaited = now.since(*since) < self.limits.forgotten_wait;
            if !is_awaited {
                sweep.left.remove(owner);
            }
            is_awaited
        });
        let is_due = |owner: &Incarnation| {
            let since = sweep.former_nodes.get(owner);
            let is_gone = since.is_some_and(|since| now.since(*since) >= FORMER_NODE_GRACE);
            (is_under_pressure || is_gone) && !sweep.left.contains_key(owner)
        };
        sweep.targets = hidden.keys().copied().filter(is_due).collect();
        sweep.next = (!sweep.targets.is_empty()).then_some(WalkCursor::START);
    }
}

/// Client leases: queries, and the steps that end and free leases.
impl<S: Store> Table<S> {
    /// Returns true if the table stores anything of a client lease: a record that a lease owns, or
    /// one of the two internal records of a lease, its grant and its term.
    pub fn has_leases(&self) -> bool {
        self.content.replica().has_leases()
    }

    /// Returns true while the table needs regular calls of [`Table::free_leases`].
    ///
    /// A table that allows client leases also needs those calls while a node is down, even before
    /// its first lease. That is how the table learns when the node went down. A node cannot know a
    /// lease that was created later, so the records of such a lease need not be kept for that node.
    pub fn needs_lease_gc(&self) -> bool {
        let replica = self.content.replica();
        let is_node_down = || self.nodes().iter().any(|node| replica.hides(*node));
        replica.remembers_leases()
            || replica.hides_owners() && (replica.has_absent_node() || is_node_down())
    }

    /// Returns the state of a lease, if this node knows the lease.
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.content.replica().lease(id)
    }

    /// Returns the first `limit` client leases whose ids follow `after`, including leases that have
    /// ended.
    pub fn leases(&self, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        self.content.replica().leases(after, limit)
    }

    /// Does the same as [`Table::leases`] for the leases of `user`. This includes a lease that has
    /// timed out, as long as its grant, the record that created it, is still stored.
    pub fn leases_of(&self, user: u64, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        self.content.replica().leases_of(user, after, limit)
    }

    /// Returns the first `limit` users after `after` that have a stored client lease, in ascending
    /// order.
    pub fn lease_users(&self, after: Option<u64>, limit: usize) -> Vec<u64> {
        self.content.replica().lease_users(after, limit)
    }

    /// Computes the index of leases again from all records, for tests and simulators.
    ///
    /// # Errors
    ///
    /// A description of the first difference between the index and the records.
    pub fn check_leases(&self) -> Result<(), String> {
        self.content.replica().check_leases()
    }

    /// Returns true if writes of this node may be reaching `node`: there is a link, or the node is
    /// believed to be up because another node reaches it.
    pub fn may_reach(&self, node: Incarnation) -> bool {
        self.is_attached(node) || !self.content.replica().hides(node)
    }

    /// Tells the table about unreachable nodes, which may be renewing client leases on another side
    /// of a partition. The table keeps records of timed-out leases for those nodes.
    ///
    /// `absent_since` is the last contact with the unreachable nodes of the cluster, which cannot
    /// know a lease that was created later. `forgotten` has the nodes that were down for so long
    /// that they were removed from the membership.
    pub fn set_absent_nodes(
        &mut self,
        absent_since: Option<Millis>,
        forgotten: Vec<ForgottenNode>,
    ) {
        let stable = absent_since.map(|_| self.all_stable()).unwrap_or_default();
        self.content.replica_mut().set_absent_nodes(absent_since, stable, forgotten);
    }

    /// Returns the nodes that were removed from the membership, but may still be renewing leases on
    /// another side of a partition. These are the nodes from the last call of
    /// [`Table::set_absent_nodes`], and those that a snapshot or a sync has named since then.
    pub fn forgotten_nodes(&self) -> &[ForgottenNode] {
        self.content.replica().forgotten_nodes()
    }

    /// Returns true if some client lease was granted at or before `time`, or if the time of its
    /// grant is not known here.
    pub fn may_have_lease_from(&self, time: Millis) -> bool {
        self.content.replica().may_have_lease_from(time)
    }

    /// Frees about [`TableLimits::step`](crate::TableLimits::step) records of the client leases
    /// that have ended by `time`. Writes nothing. Returns false if there was nothing to do.
    ///
    /// Normally a timed-out lease is not freed during a sync, which may bring a renewal. And a
    /// record that other nodes may lack is kept while a node is unreachable. Memory pressure ends
    /// both waits.
    pub fn free_leases(&mut self, time: Millis, is_under_pressure: bool) -> bool {
        if self.paused || !self.has_leases() {
            return false;
        }
        self.set_wall(time);
        if self.free_revoked_leases() {
            return true;
        }
        // A lease that seems to have timed out may have a renewal among the missing writes.
        if self.defers_expiries() || !is_under_pressure && self.progress().next().is_some() {
            return false;
        }
        let mut work = 0;
        while work < self.limits.step
            && let Some(entries) = self.visit_next_lease(is_under_pressure, self.limits.step - work)
        {
            work += entries.max(1);
        }
        self.count_lost_records();
        work > 0
    }

    /// Returns a lease that the caller must revoke: the lease is live again after a partition, but
    /// one of its records no longer exists on any node.
    pub fn take_lease_with_lost_record(&mut self) -> Option<LeaseId> {
        if self.paused || self.may_restore() {
            return None;
        }
        let grace = self.lease_grace();
        let lease = self.content.replica_mut().take_lease_with_lost_record(grace);
        self.count_lost_records();
        lease
    }

    /// Does one step of ending the client leases that were not renewed in time, so that readers no
    /// longer see their records. Also forgets the leases that are completely freed. Returns true if
    /// there may be more to do.
    fn advance_leases(&mut self) -> bool {
        let step = self.limits.step;
        let retention = self.lease_grace();
        let replica = self.content.replica_mut();
        replica.remembers_leases()
            && (replica.time_out_leases(step) || replica.forget_freed_leases(retention, step))
    }

    /// Does one step of removing the records of client leases that were revoked, including their
    /// internal records. Returns false if there were none.
    fn free_revoked_leases(&mut self) -> bool {
        let mut work = 0;
        while work < self.limits.step
            && let Some(id) = self.content.replica().next_revoked_lease()
        {
            let replica = self.content.replica();
            let (mut entries, _) = replica.lease_records(id, self.limits.step - work);
            entries.extend(replica.lease_bookkeeping(id));
            work += entries.len().max(1);
            entries.iter().for_each(|(key, dot)| self.content.merge(key, &[*dot], None));
        }
        work > 0
    }

    /// Does one step of freeing the next client lease that is due: it has timed out, or only a part
    /// of it has arrived. Handles about `limit` of its records, and returns their number. `None` if
    /// no lease is due.
    fn visit_next_lease(&mut self, is_under_pressure: bool, limit: usize) -> Option<usize> {
        let max_drift = self.limits.max_drift;
        let replica = self.content.replica();
        // A lease is incomplete if records of it have arrived, but its grant or its term record has
        // not. A sync may still bring the missing record, so such a lease is not freed during a
        // sync, even under memory pressure.
        let is_complete = self.syncs.is_idle() && replica.is_consistent();
        if let Some(id) = replica.next_timed_out_lease(max_drift) {
            return Some(self.begin_freeing_lease(id));
        }
        if let Some(id) = replica.next_incomplete_lease(max_drift).filter(|_| is_complete) {
            if self.content.replica_mut().begin_requesting_grant(id) {
                self.content.request_reclaimed();
                return Some(0);
            }
            if self.content.replica_mut().wait_for_end_of_term(id) {
                return Some(0);
            }
            return Some(self.begin_freeing_lease(id));
        }
        let id = replica.next_lease_to_free(is_under_pressure)?;
        Some(self.free_lease_records(id, is_under_pressure, limit))
    }

    /// Begins to free a client lease, by reclaiming its internal records: first the grant, without
    /// which the lease cannot become visible again, and then its terms. Returns their number.
    fn begin_freeing_lease(&mut self, id: LeaseId) -> usize {
        let grace = self.lease_grace();
        self.content.replica_mut().begin_freeing_lease(id, grace);
        let entries = self.content.replica().lease_bookkeeping(id);
        entries
            .iter()
            .for_each(|(key, dot)| self.content.reclaim_lease_entry(id, key, *dot, false));
        entries.len()
    }

    /// Frees the next records of an ended client lease, whose grant (the record that created it) is
    /// already gone. A record that other nodes may lack is kept for now, unless memory is under
    /// pressure. Visits about `limit` records, and returns their number.
    fn free_lease_records(&mut self, id: LeaseId, is_under_pressure: bool, limit: usize) -> usize {
        let replica = self.content.replica();
        // A revocation from the other side of a partition can arrive after the grant was reclaimed
        // here.
        let is_revoked = replica.is_lease_revoked(id);
        let unstable_wait = !is_under_pressure && replica.do_unstable_records_wait(id);
        let cannot_wait = is_under_pressure && replica.do_unstable_records_wait(id);
        let (records, next) = replica.lease_records(id, limit);
        for (key, dot) in &records {
            if is_revoked {
                self.content.merge(key, &[*dot], None);
                continue;
            }
            let is_unstable = dot.seq > self.stable(dot.origin);
            // Memory pressure forces out a record that may exist on no other node. Note that, so
            // that the lease is revoked if it returns without the record. Do so even if all nodes
            // seem reachable, because a partition may not be noticed yet.
            if cannot_wait && is_unstable {
                self.content.replica_mut().note_possible_loss(id, *dot);
            }
            let waits = unstable_wait && is_unstable
                || !is_under_pressure && self.content.replica().waits_for_forgotten_node(id, *dot);
            if !waits {
                self.content.reclaim_lease_entry(id, key, *dot, !is_unstable);
            }
        }
        self.content.replica_mut().continue_lease_pass(id, next);
        records.len()
    }

    fn lease_grace(&self) -> u64 {
        GRACE_FACTOR * self.limits.max_drift
    }

    fn count_lost_records(&mut self) {
        let dropped_count = self.content.replica_mut().take_lost_records();
        self.overruns.add(Budget::Garbage, dropped_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigHistory, Consistency, OwnerDown, TableConfig};
    use crate::entry::Change;
    use crate::id::Incarnation;
    use crate::store::BTreeStore;
    use crate::table::TableLimits;

    fn table(limits: TableLimits) -> Table<BTreeStore> {
        let config = TableConfig::last_writer_wins();
        Table::new(Incarnation(1), BTreeStore::default(), limits, &config, ConfigHistory::default())
    }

    #[test]
    fn a_sweep_keeps_a_value_that_a_slower_clock_may_still_show() {
        let limits = TableLimits::default();
        let mut table = table(limits);
        let now = Millis(1_000);
        let late = now.plus(limits.max_drift);
        for (key, at) in [(b"a", now), (b"b", late)] {
            table.write(now, key, Change::Put { value: b"v", expires: Some(at), owner: None });
        }
        while table.sweep(late, SweepScope::All) {}
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn a_round_ends_only_a_part_of_many_expired_values() {
        let limits = TableLimits::default();
        let mut table = table(limits);
        let now = Millis(1_000);
        for key in 0..200u8 {
            let change = Change::Put { value: b"v", expires: Some(now), owner: None };
            table.write(now, &[key], change);
        }
        let late = now.plus(limits.max_drift);
        let mut left = Vec::new();
        for _ in 0..ROUNDS_PER_SWEEP {
            while table.gc(late, late, SweepScope::All) {}
            left.push(table.len());
        }
        assert!((1..200).contains(&left[0]), "{left:?}");
        assert_eq!(left.last(), Some(&0), "{left:?}");
    }

    /// A renewal arrives after this node has freed the lease. No link breaks in this case, so only
    /// the renewal can start the sync that restores the lease.
    #[test]
    fn a_running_term_of_a_freed_lease_makes_the_table_request_a_sync() {
        let [me, peer] = [1, 2].map(Incarnation);
        let mut config = TableConfig::database(Consistency::Eventual);
        config.owner_down = OwnerDown::Hide;
        let store = BTreeStore::default();
        let mut table =
            Table::new(me, store, TableLimits::default(), &config, ConfigHistory::default());
        table.set_owners(Some([me, peer].into()));
        table.attach(peer);
        let id = LeaseId::new(7);
        let [grant, term] = id.records();
        let put = |table: &mut Table<BTreeStore>, now, key: &[u8], value: &[u8]| {
            let change = Change::Put { value, expires: None, owner: Some(id.keeper()) };
            table.write(Millis(now), key, change);
        };
        let requests_sync = |table: &mut Table<BTreeStore>, now| {
            let time = Millis(now);
            while table.gc(time, time, SweepScope::All) || table.free_leases(time, false) {}
            table.take_offer();
            table.may_restore()
        };
        put(&mut table, 1_000, &grant, &[0; 16]);
        put(&mut table, 1_000, &term, &5_000_u64.to_be_bytes());
        assert!(!requests_sync(&mut table, 7_000));
        put(&mut table, 7_000, &term, &60_000_u64.to_be_bytes());
        assert!(requests_sync(&mut table, 8_500));
    }
}
