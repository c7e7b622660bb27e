//! Upkeep: the housekeeping of a table, in steps that are short whatever its size.

use super::Table;
use crate::budgets::Budget;
use crate::clock::{Dot, VersionVector};
use crate::replica::SweepScope;
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Number of rounds over which one sweep of a table is spread.
const ROUNDS_PER_SWEEP: usize = 16;

/// Maximum number of records that one round of a sweep examines, so that a large idle table costs
/// little.
const MAX_EXAMINED_PER_ROUND: usize = 100_000;

/// Approximate memory of a tombstone, in bytes.
const TOMBSTONE_BYTES: usize = 128;

/// Milliseconds within which a linked member must confirm the writes whose items were given up.
const CONFIRMATION_TIMEOUT: u64 = 10_000;

/// Items that a round has given up. A burst of deletes exceeds a budget in a whole cluster too, so
/// they count as an overrun only if a member fails to confirm the deletes.
#[derive(Debug)]
struct DroppedItems {
    budget: Budget,
    items: u64,
    /// The writes that this node had then.
    seen: VersionVector,
    at: Millis,
}

/// Progress of a table's upkeep.
#[derive(Default, Debug)]
pub(super) struct GcState {
    /// True if a round has begun and is not over.
    in_round: bool,
    /// The start of the next step of the sweep.
    next: WalkCursor,
    /// Number of records that the current round has yet to examine.
    left: usize,
    /// Number of rounds since the reclaimed dots were last rotated.
    rounds: usize,
    /// The oldest first.
    dropped_items: VecDeque<DroppedItems>,
}

impl<S: Store> Table<S> {
    /// Does one short step of the upkeep: drops stable tombstones, tells watchers about owners that
    /// went up or down, removes expired values. Returns true if the current round has more to do.
    ///
    /// The driver begins a round about ten times a second, and calls this until the round is over.
    /// Between two steps the driver releases the lock. A round drops all stable tombstones, so they
    /// cannot pile up.
    ///
    /// `time` is the cluster time, and `may_sweep` the result of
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

    /// Forgets deletes that are remembered only for an absent node, if they outnumber the keys.
    /// Also begins to free the hidden records of nodes that are down.
    /// Call this before [`Table::gc`] while the node is under memory pressure.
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

    /// Counts the items that were given up, if a member is away, has writes that are not merged,
    /// or lags far behind. Forgets those whose deletes all members have confirmed.
    fn count_overruns(&mut self, now: Millis) {
        while let Some(oldest) = self.gc.dropped_items.front() {
            let nodes = || self.nodes().iter().copied();
            let is_consistent = nodes().all(|node| {
                self.peers.get(node).is_some_and(|it| it.continues(oldest.seen.seq_of(node)))
            });
            let is_confirmed = nodes().all(|node| self.is_confirmed_by(node, &oldest.seen));
            if !is_consistent || !is_confirmed && now.since(oldest.at) > CONFIRMATION_TIMEOUT {
                self.overruns.add(oldest.budget, oldest.items);
            } else if !is_confirmed {
                return;
            }
            self.gc.dropped_items.pop_front();
        }
    }

    /// Returns true if the table needs upkeep even without new writes: it has tombstones, values
    /// that expire, or remembered deletes.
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

    /// Begins a round of upkeep, and does its cheap tasks.
    fn begin_round(&mut self, now: Millis) {
        // The next three statements release state that no member needs any more.
        self.content.executed_mut().tick(now);
        self.content.forget_stable(|origin, replica| self.stability.stable(origin, replica));
        self.deactivate_origins();
        // Also without an open response, so that the newly reclaimed dots do not pile up.
        self.responses.note_reclaimed(&mut self.content);
        self.age_dots();
        let records = self.len() + self.tombstones();
        self.gc.left = records.div_ceil(ROUNDS_PER_SWEEP).min(MAX_EXAMINED_PER_ROUND);
    }

    /// Shrinks the live dots and rotates the reclaimed ones once in a period, but not while a sync
    /// may bring some back.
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

    /// Returns the writes that every member has (rule 6).
    pub fn all_stable(&self) -> VersionVector {
        self.seen().iter().map(|(origin, _)| (origin, self.stable(origin))).collect()
    }

    /// Stops counting the collection of the record `ttl_record` as a key if it has expired by `time`,
    /// and tells the watchers so, once.
    pub fn note_expiry(&mut self, ttl_record: &[u8], time: Millis) {
        self.content.note_expiry(ttl_record, time);
    }

    /// Does one step of telling the watchers of the values that have expired by `time`, which
    /// otherwise hear of that from the sweep. Returns true if there is more to do.
    /// Between the put and the delete of the record `bracket`, only the expiries of the written
    /// keys are told, each right after a [`Shown`](crate::ChangeKind::Shown) of `bracket`.
    pub fn publish_expiries(&mut self, time: Millis, bracket: &'static [u8]) -> bool {
        self.set_wall(time);
        self.content.publish_expiries(bracket)
    }

    /// Begins or ends a time in which renewals may be missing, as after a pause of the process.
    /// Call this before each step that passes the cluster time.
    ///
    /// Meanwhile no deadline that passes is told to watchers, no expired value is swept, and no
    /// client lease ends by its term. A key that expired before a later write of it is still told
    /// before that write. A strict table never defers, because its time comes with its writes.
    #[inline]
    pub fn defer_expiries(&mut self, defers: bool) {
        self.content.replica_mut().defer_expiries(defers && !self.is_strict);
    }

    /// Returns true while [expiries are deferred](Table::defer_expiries).
    pub fn defers_expiries(&self) -> bool {
        self.content.replica().defers_expiries()
    }

    /// The time of the next expiry that [`Table::publish_expiries`] will tell, if that is near.
    pub fn next_expiry(&self) -> Option<Millis> {
        self.content.feed().next_expiry()
    }

    /// Compacts the state of origins that are gone, if there are many.
    fn deactivate_origins(&mut self) {
        let nodes = self.stability.nodes();
        // Settling scans all origins, which pays off only if about half of them can be settled.
        if self.origins().active_count() > 2 * (nodes.len() + 16) {
            // Keep members and peers unsettled: their `seen` will soon advance again.
            let mut present = nodes.clone();
            present.insert(self.me());
            present.extend(self.peers.iter().map(|(peer, _)| peer));
            self.content.replica_mut().deactivate_origins(&present);
        }
    }

    /// Drops stable tombstones, which are unnecessary because no member can still send an older
    /// event. Drops at most [`TableLimits::step`](super::TableLimits::step), and returns their number.
    ///
    /// Tombstones beyond [`TableLimits::waiting_bytes`](super::TableLimits::waiting_bytes) wait only for the
    /// members that are linked.
    pub fn drop_stable(&mut self, now: Millis) -> usize {
        if self.paused {
            return 0;
        }
        let Table { content, stability, peers, limits, overruns, .. } = self;
        let replica = content.replica();
        // More reports may count now, because this node's `seen` has advanced since they arrived.
        stability.count(replica, now);
        let stable = |origin| stability.stable(origin, replica);
        let tombstones = replica.tombstones();
        let mut found = tombstones.stable(stable, limits.step);
        let surplus = tombstones.len().saturating_sub(limits.waiting_bytes / TOMBSTONE_BYTES);
        if found.len() < surplus.min(limits.step) {
            let is_linked = |node| peers.get(node).is_some();
            let shared = |origin| stability.stable_among(is_linked, origin, replica);
            found = tombstones.stable(shared, surplus.min(limits.step));
            let waiting_ops = found.iter().filter(|(_, dot)| dot.seq > stable(dot.origin));
            overruns.add(Budget::Tombstones, waiting_ops.count() as u64);
        }
        for (key, dot) in &found {
            content.merge(key, &[*dot], None);
        }
        found.len()
    }

    /// Removes the records of a table that was dropped (rule 14): those at one step of a walk that
    /// begins at `from`. Returns the start of the next step, if there is one. Watchers are told of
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

    /// Does one step of telling watchers about records whose owners went up or down. Returns false
    /// if there was nothing to do.
    pub fn publish_visibility_changes(&mut self) -> bool {
        let super::TableLimits { step, chunk_bytes, .. } = self.limits;
        self.content.settle_keys(None, step, chunk_bytes)
            || self.content.publish_owner_changes(chunk_bytes)
    }

    /// Does one step of a sweep: removes values that expired more than `max_drift` ago, and the
    /// records of superseded owners. Returns true if the sweep continues; if not, the next call
    /// begins another one.
    ///
    /// Readers stop seeing a value at the moment it expires. The delay keeps a node with a fast
    /// clock from removing the value early for all nodes (rule 9).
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declaration::{ConfigHistory, TableConfig};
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
}
