//! Upkeep: the housekeeping of a table, in steps that are short whatever its size.

use super::Table;
use crate::budgets::Budget;
use crate::clock::{Dot, VersionVector};
use crate::replica::Sweep;
use crate::store::{Cursor, Store};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Number of rounds over which one sweep of a table is spread.
const ROUNDS: usize = 16;

/// Maximum number of records that one round of a sweep examines, so that a large idle table costs
/// little.
const LOOKED_AT: usize = 100_000;

/// Approximate memory of a tombstone, in bytes.
const TOMBSTONE: usize = 128;

/// Milliseconds within which a linked member must confirm the writes whose items were given up.
const CONFIRMED_WITHIN: u64 = 10_000;

/// Items that a round has given up. A burst of deletes exceeds a budget in a whole cluster too, so
/// they count as an overrun only if a member fails to confirm the deletes.
#[derive(Debug)]
struct GivenUp {
    budget: Budget,
    items: u64,
    /// The writes that this node had then.
    seen: VersionVector,
    at: Millis,
}

/// Progress of a table's upkeep.
#[derive(Default, Debug)]
pub(super) struct Upkeep {
    /// True if a round has begun and is not over.
    in_round: bool,
    /// The start of the next step of the sweep.
    next: Cursor,
    /// Number of records that the current round has yet to examine.
    left: usize,
    /// Number of rounds since the reclaimed dots were last rotated.
    rounds: usize,
    /// The oldest first.
    given_up: VecDeque<GivenUp>,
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
    pub fn upkeep(&mut self, now: Millis, time: Millis, may_sweep: Sweep) -> bool {
        self.set_wall(time);
        if self.paused {
            return false;
        }
        if !self.upkeep.in_round {
            self.begin_round(now);
        }
        // Notify watchers before sweeping, so that they learn promptly of records that readers no
        // longer see.
        self.upkeep.in_round = self.advance_leases()
            || self.drop_stable(now) == self.limits.step
            || self.tell_turned()
            || self.content.replica_mut().store_mut().reindex_step(self.limits.step)
            || self.free_revoked_leases()
            || self.free_hidden_records(false)
            || self.free_cleared()
            || self.sweep(time, may_sweep) && self.upkeep.left > 0;
        if !self.upkeep.in_round {
            let markers = self.drop_clear_markers();
            self.give_up(Budget::Markers, markers, now);
            let deletes = self.content.renewals_mut().take_given_up();
            self.give_up(Budget::Deletes, deletes, now);
            self.count_overruns(now);
        }
        self.upkeep.in_round
    }

    /// Forgets deletes that are remembered only for an absent node, if they outnumber the keys.
    /// Also begins to free the hidden records of nodes that are down.
    /// Call this before [`Table::upkeep`] while the node is under memory pressure.
    pub fn relieve_memory_pressure(&mut self) {
        self.free_hidden_records(true);
        if self.members().iter().any(|member| !self.is_attached(*member)) {
            let keys = self.len();
            self.content.renewals_mut().shrink_to(keys);
        }
    }

    fn give_up(&mut self, budget: Budget, items: u64, at: Millis) {
        if items > 0 {
            self.upkeep.given_up.push_back(GivenUp { budget, items, seen: self.seen(), at });
        }
    }

    /// Counts the items that were given up, if a member is away, has writes that are not merged,
    /// or lags far behind. Forgets those whose deletes all members have confirmed.
    fn count_overruns(&mut self, now: Millis) {
        while let Some(oldest) = self.upkeep.given_up.front() {
            let members = || self.members().iter().copied();
            let is_whole = members().all(|member| {
                self.peers.get(member).is_some_and(|it| it.continues(oldest.seen.reach(member)))
            });
            let is_confirmed = members().all(|member| self.is_confirmed_by(member, &oldest.seen));
            if !is_whole || !is_confirmed && now.since(oldest.at) > CONFIRMED_WITHIN {
                self.overruns.add(oldest.budget, oldest.items);
            } else if !is_confirmed {
                return;
            }
            self.upkeep.given_up.pop_front();
        }
    }

    /// Returns true if the table needs upkeep even without new writes: it has tombstones, values
    /// that expire, or remembered deletes.
    pub fn needs_upkeep(&self) -> bool {
        self.content.replica().needs_sweep()
            || self.tombstones() > 0
            || self.reclaimed().is_aging()
            || self.content.renewals().len() > 0
            || !self.content.replica().clear_markers().is_empty()
            || !self.upkeep.given_up.is_empty()
            || self.is_turning()
            || self.needs_lease_upkeep()
            || self.hidden_sweep.is_pending()
    }

    /// Returns true if a value may have expired by `time`, and has not been removed.
    pub fn has_expired(&self, time: Millis) -> bool {
        self.content.replica().is_sweep_due(time, 0, Sweep::All)
    }

    /// Begins a round of upkeep, and does its cheap tasks.
    fn begin_round(&mut self, now: Millis) {
        // The next three statements release state that no member needs any more.
        self.content.executed_mut().tick(now);
        self.content.forget_stable(|origin, replica| self.stability.stable(origin, replica));
        self.settle_origins();
        // Also without an open response, so that the newly reclaimed dots do not pile up.
        self.responses.note_reclaimed(&mut self.content);
        self.age_dots();
        let records = self.len() + self.tombstones();
        self.upkeep.left = records.div_ceil(ROUNDS).min(LOOKED_AT);
    }

    /// Shrinks the live dots and rotates the reclaimed ones once in a period, but not while a sync
    /// may bring some back.
    fn age_dots(&mut self) {
        self.upkeep.rounds += 1;
        if self.upkeep.rounds < self.limits.reclaimed_rounds || self.may_restore() {
            return;
        }
        self.upkeep.rounds = 0;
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

    /// Stops counting the collection of the record `lifetime` as a key if it has expired by `time`,
    /// and tells the watchers so, once.
    pub fn note_expiry(&mut self, lifetime: &[u8], time: Millis) {
        self.content.note_expiry(lifetime, time);
    }

    /// Does one step of telling the watchers of the values that have expired by `time`, which
    /// otherwise hear of that from the sweep. Returns true if there is more to do.
    /// Between the put and the delete of the record `bracket`, only the expiries of the written
    /// keys are told, each right after a [`Shown`](crate::ChangeKind::Shown) of `bracket`.
    pub fn tell_expiries(&mut self, time: Millis, bracket: &'static [u8]) -> bool {
        self.set_wall(time);
        self.content.tell_expiries(bracket)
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

    /// The time of the next expiry that [`Table::tell_expiries`] will tell, if that is near.
    pub fn next_expiry(&self) -> Option<Millis> {
        self.content.feed().next_expiry()
    }

    /// Compacts the state of origins that are gone, if there are many.
    fn settle_origins(&mut self) {
        let members = self.stability.members();
        // Settling scans all origins, which pays off only if about half of them can be settled.
        if self.origins().unsettled() > 2 * (members.len() + 16) {
            // Keep members and peers unsettled: their `seen` will soon advance again.
            let mut present = members.clone();
            present.insert(self.me());
            present.extend(self.peers.iter().map(|(peer, _)| peer));
            self.content.replica_mut().settle_origins(&present);
        }
    }

    /// Drops stable tombstones, which are unnecessary because no member can still send an older
    /// event. Drops at most [`Limits::step`](super::Limits::step), and returns their number.
    ///
    /// Tombstones beyond [`Limits::waiting_bytes`](super::Limits::waiting_bytes) wait only for the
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
        let surplus = tombstones.len().saturating_sub(limits.waiting_bytes / TOMBSTONE);
        if found.len() < surplus.min(limits.step) {
            let is_linked = |member| peers.get(member).is_some();
            let shared = |origin| stability.stable_among(is_linked, origin, replica);
            found = tombstones.stable(shared, surplus.min(limits.step));
            let early = found.iter().filter(|(_, dot)| dot.seq > stable(dot.origin));
            overruns.add(Budget::Tombstones, early.count() as u64);
        }
        for (key, dot) in &found {
            content.merge(key, &[*dot], None);
        }
        found.len()
    }

    /// Removes the records of a table that was dropped (rule 14): those at one step of a walk that
    /// begins at `from`. Returns the start of the next step, if there is one. Watchers are told of
    /// every record.
    pub fn wipe(&mut self, from: &Cursor) -> Option<Cursor> {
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
    pub fn tell_turned(&mut self) -> bool {
        let super::Limits { step, chunk_bytes, .. } = self.limits;
        self.content.settle_keys(None, step, chunk_bytes)
            || self.content.publish_turned(chunk_bytes)
    }

    /// Does one step of a sweep: removes values that expired more than `max_drift` ago, and the
    /// records of superseded owners. Returns true if the sweep continues; if not, the next call
    /// begins another one.
    ///
    /// Readers stop seeing a value at the moment it expires. The delay keeps a node with a fast
    /// clock from removing the value early for all nodes (rule 9).
    pub fn sweep(&mut self, time: Millis, which: Sweep) -> bool {
        self.set_wall(time);
        let which = match which {
            _ if self.is_strict => Sweep::All,
            _ if self.defers_expiries() => Sweep::Nothing,
            which => which,
        };
        if self.paused {
            return false;
        }
        let max_drift = self.limits.max_drift;
        if !self.content.replica().is_sweep_due(time, max_drift, which) {
            self.upkeep.next = Cursor::START;
            return false;
        }
        let (next, looked_at) = self.content.sweep(&self.upkeep.next, time, max_drift, which);
        let goes_on = next.is_some();
        self.upkeep.next = next.unwrap_or_default();
        self.upkeep.left = self.upkeep.left.saturating_sub(looked_at);
        goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declaration::{Epochs, TableConfig};
    use crate::entry::Change;
    use crate::id::Incarnation;
    use crate::store::BTreeStore;
    use crate::table::Limits;

    fn table(limits: Limits) -> Table<BTreeStore> {
        let declaration = TableConfig::last_writer_wins();
        Table::new(Incarnation(1), BTreeStore::default(), limits, &declaration, Epochs::default())
    }

    #[test]
    fn a_sweep_spares_a_value_that_a_slower_clock_may_still_show() {
        let limits = Limits::default();
        let mut table = table(limits);
        let now = Millis(1_000);
        let late = now.plus(limits.max_drift);
        for (key, at) in [(b"a", now), (b"b", late)] {
            table.write(now, key, Change::Put { value: b"v", expires: Some(at), owner: None });
        }
        while table.sweep(late, Sweep::All) {}
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn a_round_ends_only_a_part_of_many_expired_values() {
        let limits = Limits::default();
        let mut table = table(limits);
        let now = Millis(1_000);
        for key in 0..200u8 {
            let change = Change::Put { value: b"v", expires: Some(now), owner: None };
            table.write(now, &[key], change);
        }
        let late = now.plus(limits.max_drift);
        let mut left = Vec::new();
        for _ in 0..ROUNDS {
            while table.upkeep(late, late, Sweep::All) {}
            left.push(table.len());
        }
        assert!((1..200).contains(&left[0]), "{left:?}");
        assert_eq!(left.last(), Some(&0), "{left:?}");
    }
}
