//! Leftovers: the records of expired and deleted collections, which readers do not see.
//!
//! Expired members are reclaimed, which loses nothing that another node has (rule 18). The other
//! leftovers matter for writes that another island has made meanwhile. A lifetime covers the
//! members that the island has added, and a reset cancels a part of the sum that it has extended. A
//! member that only this island has returns if the other one renewed its collection. So these wait
//! until they are stable. While a member is absent, those of the keys that it cannot know wait only
//! as far as they fit [`Limits::waiting_bytes`](tombolo_core::Limits::waiting_bytes)
//! (`docs/internals/decisions/expiry-reclaims-and-does-not-delete.md`).

use crate::encoding::{CounterShard, PartKey, TtlRecord};
use crate::error::TransactionError;
use crate::records::Collection;
use crate::transaction::Transaction;
use crate::upkeep::ClusterView;
use std::{collections::BTreeMap, sync::Arc};
use tombolo_core::{Incarnation, Millis, VersionVector};

/// Approximate memory of a leftover in bytes, beside its key and value. Most of it is its share of
/// the collection's index.
const GARBAGE_OVERHEAD: usize = 400;

/// Number of waiting keys that a round visits while an absent member keeps stability from moving.
const MAX_REVISITED_KEYS: usize = 256;

/// The keys whose leftovers wait to become stable. The first to come keep their places. Leftovers
/// that must wait without a place are found by the search.
#[derive(Default)]
pub(crate) struct WaitingKeys {
    keys: BTreeMap<Box<[u8]>, KeyWait>,
    bytes: usize,
    /// The stable writes at the last round, if a member was absent.
    stable: Option<VersionVector>,
    rounds: usize,
    /// The key whose leftovers did not fit, while they are deleted in several steps.
    too_large: Option<Box<[u8]>>,
    /// Number of leftovers that were freed for lack of memory, although an absent member needs
    /// them.
    pub(crate) freed_early: u64,
}

/// The wait of one key.
pub(crate) struct KeyWait {
    bytes: usize,
    /// The lifetime, if it was to go and hid nothing any more.
    bare: Option<TtlRecord>,
    /// The writes that this node had when it first found the collection so.
    since: Arc<VersionVector>,
}

impl WaitingKeys {
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(|key| &key[..])
    }

    /// Returns the keys that the next round visits. `stable` has the stable writes if a member is
    /// absent. While they stay the same, a visit seldom frees anything, so the keys take turns.
    pub(crate) fn next_round(
        &mut self,
        stable: Option<VersionVector>,
    ) -> impl Iterator<Item = &[u8]> {
        let is_stuck = stable.is_some() && stable == self.stable;
        let turns = if is_stuck { self.keys.len().div_ceil(MAX_REVISITED_KEYS) } else { 1 };
        self.stable = stable;
        self.rounds += 1;
        let all = self.keys.iter().zip(self.rounds..);
        // A wait from before the absence has yet to be counted against the budget.
        let due = all.filter(move |((_, wait), turn)| turn % turns == 0 || wait.bytes == 0);
        due.map(|((key, _), _)| &key[..])
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<KeyWait> {
        let wait = self.keys.remove(key)?;
        self.bytes -= wait.bytes;
        debug_assert!(!self.keys.is_empty() || self.bytes == 0, "every wait gives its bytes back");
        Some(wait)
    }

    /// Returns the memory of `records`, if they fit beside the leftovers that wait already.
    fn waiting_bytes_of(
        &self,
        mut records: impl Iterator<Item = Vec<u8>>,
        cluster: &ClusterView<'_>,
    ) -> Option<usize> {
        if cluster.is_under_pressure {
            return None;
        }
        // Without an absent member the wait is short, so the rate of writes bounds the memory.
        // Only writes behind a lost one wait for ever, and their process writes no more.
        if cluster.absence.is_none() {
            return Some(0);
        }
        let free_bytes = cluster.limits.waiting_bytes.saturating_sub(self.bytes);
        records.try_fold(0, |bytes, record| {
            Some(bytes + GARBAGE_OVERHEAD + cluster.size(&record))
                .filter(|bytes| *bytes <= free_bytes)
        })
    }
}

/// Returns true if a collection may have records that readers do not need at `now`.
pub(crate) fn may_have_garbage(found: &dyn Collection, now: Millis) -> bool {
    // A lifetime without a deadline stays with its members: it shows that they were kept alive.
    let is_obsolete = |ttl_record: TtlRecord| found.of().is_none() || ttl_record.deadline <= now;
    found.ttl_record().is_some_and(is_obsolete) || found.garbage().next().is_some()
}

/// This node's recent evictions that have left something: the first sequence number of each, under
/// its last.
#[derive(Default)]
pub(crate) struct RecentEvictions(BTreeMap<u64, u64>);

impl RecentEvictions {
    pub(crate) fn add(&mut self, first: u64, last: u64) {
        self.0.insert(last, first);
    }

    fn has(&self, seq: u64) -> bool {
        self.0.range(seq..).next().is_some_and(|(_, first)| *first <= seq)
    }

    /// Forgets those that end before `seq`.
    pub(crate) fn forget(&mut self, seq: u64) {
        self.0 = self.0.split_off(&seq);
    }
}

/// The time of the next visit of a key.
pub(crate) enum NextVisit {
    AtOnce,
    Round,
    /// It has no leftovers, or is among the [`WaitingKeys`], or is left to the search.
    WhenFound,
}

/// One step of freeing the leftovers of a key.
pub(crate) struct KeyVisit<'v, 't, 'k> {
    pub(crate) transaction: &'v mut Transaction<'t>,
    pub(crate) found: &'v dyn Collection,
    pub(crate) cluster: &'v ClusterView<'k>,
    pub(crate) waiting: &'v mut WaitingKeys,
    pub(crate) evictions: &'v RecentEvictions,
    /// True if the racing resets exceed their budget, so that those of evictions must go at once.
    pub(crate) is_crowded: bool,
}

impl KeyVisit<'_, '_, '_> {
    /// Frees some of the leftovers, or lets them wait. `waited` is the key's wait so far.
    pub(crate) fn free(&mut self, waited: Option<KeyWait>) -> Result<NextVisit, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record();
        let deadline = ttl_record.map(|it| it.deadline).filter(|at| *at <= now);
        // Nothing is freed at once, so that a node with a fast clock does not decide for all.
        if deadline.is_some_and(|at| now < at.plus(cluster.limits.max_drift)) {
            return Ok(NextVisit::WhenFound);
        }
        let record = PartKey::ttl(found.key());
        let is_leaving = ttl_record.is_some() && found.of().is_none() || deadline.is_some();
        let may_fit = self.waiting.too_large.take_if(|key| **key == *found.key()).is_none();
        let leaving = is_leaving.then_some(record).into_iter().map(PartKey::to_bytes);
        let parts = found.garbage().map(|part| part.key().to_bytes()).chain(leaving);
        let bytes = if may_fit { self.waiting.waiting_bytes_of(parts, cluster) } else { None };
        let before = self.transaction.written();
        let has_no_garbage = self.free_elements(0, bytes.is_some())?;
        let are_many = || found.garbage().nth(cluster.limits.step).is_some();
        // The first remains may wait for hours, and must not hold up those behind them.
        if self.transaction.written() == before && are_many() {
            let rank = self.transaction.random() as usize;
            self.free_elements(rank, bytes.is_some())?;
        }
        // The lifetime hides the remains, so it goes in a later transaction.
        if self.transaction.written() > before {
            // A step for short memory allows no waiting. That says nothing about the key's size.
            if bytes.is_none() && !cluster.is_under_pressure && are_many() {
                self.waiting.too_large = Some(found.key().into());
            }
            return Ok(NextVisit::AtOnce);
        }
        // On a table that is catching up, `seen` may lack the writes that removed the members.
        let is_consistent = !self.transaction.records.is_catching_up();
        let bare = ttl_record.filter(|_| is_consistent && is_leaving && has_no_garbage);
        let waited = waited.filter(|wait| bare.is_some() && wait.bare == bare);
        // These writes are no records, so all writes until then must be stable.
        let since = waited.map_or_else(|| Arc::clone(&cluster.seen), |wait| wait.since);
        let name = record.to_bytes();
        let is_stable = cluster.is_stable(&name);
        let is_obsolete = is_consistent
            && !cluster.is_receiving
            && self.has_waited_enough(&name, bytes.is_some())
            && cluster.stable.includes(&since);
        // An expiry that every member has takes effect there by itself.
        let is_needed = !(is_stable && deadline.is_some()) && self.is_known();
        let is_racing =
            has_no_garbage && is_leaving && bytes.is_none() && self.hides_late_elements();
        let may_go = has_no_garbage
            && is_leaving
            && !is_racing
            && (deadline.is_some() || is_consistent && !cluster.may_await_elements(&name));
        if may_go && (is_obsolete || !self.waits(is_needed, bytes.is_some())) {
            let floor = ttl_record.filter(|_| is_stable).and_then(|it| sole_floor(it, now));
            self.transaction.free_part(record, deadline.or(floor))?;
        } else if let Some(bytes) = bytes.filter(|_| !has_no_garbage || is_leaving) {
            self.waiting.bytes += bytes;
            self.waiting.keys.insert(found.key().into(), KeyWait { bytes, bare, since });
        } else if is_racing
            || found.garbage().take(cluster.limits.step).any(|it| self.is_racing(it.key()))
        {
            return Ok(NextVisit::Round);
        }
        Ok(NextVisit::WhenFound)
    }

    /// Frees some remains from `rank` on, except those that wait. Returns true if there were none.
    fn free_elements(&mut self, rank: usize, fits: bool) -> Result<bool, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record().unwrap_or_default();
        // Members that a new collection under the same key has replaced wait for nothing.
        let has_expired = ttl_record.deadline <= now;
        let is_known = has_expired && self.is_known();
        let mut has_no_garbage = true;
        for record in found.garbage_from(rank).take(cluster.limits.step) {
            let part = record.key();
            has_no_garbage = false;
            let name = part.to_bytes();
            let shown = self.transaction.record(&name, |entry| Some(part.is_reset(entry?.value?)));
            let is_reset = shown == Some(true);
            let stays = match shown {
                _ if !fits && self.is_racing(part) => true,
                Some(true) => {
                    !self.has_waited_enough(&name, fits)
                        && self.waits(is_written_elsewhere(part, cluster), fits)
                }
                // A hidden sum shows again if its writer has extended it, and then needs its reset.
                _ if cluster.reset(&name).is_some() && !self.has_waited_enough(&name, fits) => {
                    self.waits(is_known || is_written_elsewhere(part, cluster), fits)
                }
                Some(false) => {
                    has_expired && !cluster.is_stable(&name) && self.waits(is_known, fits)
                }
                None => false,
            };
            if !stays {
                self.transaction.free_part(part, (!is_reset).then(|| ttl_record.cutoff(now)))?;
            }
        }
        Ok(has_no_garbage)
    }

    /// Returns true if the reset or lifetime in `record` has waited long enough.
    ///
    /// A member may get it before the writes of a third node that it hides, which would then show
    /// until their successors arrive. So a stable record that `fits` waits until it is settled.
    fn has_waited_enough(&self, record: &[u8], fits: bool) -> bool {
        let cluster = self.cluster;
        cluster.is_stable(record) && (!fits || cluster.covers(&cluster.settled, record))
    }

    /// Returns true if `part` has a reset that must stay even if it has no room, because an
    /// increment is on its way. Without the reset, that increment would bring the whole sum back.
    ///
    /// - An increment that the reset cancels may not have reached every
    ///   [recipient](crate::absence::Delivery).
    /// - A present member may have made a further increment before it got the reset.
    ///
    /// Both waits end within a bounded number of rounds. The resets of evictions cause further
    /// evictions, so they have only the second wait, and a budget.
    fn is_racing(&self, part: PartKey<'_>) -> bool {
        let cluster = self.cluster;
        let is_only_writer = self.transaction.start.rules.is_ordered && !cluster.has_far_peers;
        if !part.role.is_shard() || is_only_writer && cluster.delivered.is_none() {
            return false;
        }
        let record = part.to_bytes();
        let Some(reset) = cluster.reset(&record) else { return false };
        let is_evicted =
            reset.origin == self.transaction.start.writer && self.evictions.has(reset.seq);
        let is_undelivered =
            cluster.delivered.as_ref().is_some_and(|it| !cluster.covers(&it.writes, &record));
        let may_be_extended = || {
            !is_only_writer
                && !cluster.is_stable(&record)
                && !cluster.covers(&cluster.confirmed, &record)
                && !is_written_elsewhere(part, cluster)
        };
        match is_evicted {
            true => !self.is_crowded && may_be_extended(),
            false => is_undelivered || may_be_extended(),
        }
    }

    /// Does [`KeyVisit::is_racing`] for the TTL record: returns true if an element from before the
    /// expiry may not have reached every recipient. That element would show without the record,
    /// until its own removal arrives.
    fn hides_late_elements(&self) -> bool {
        let cutoff = self.found.ttl_record().unwrap_or_default().cutoff(self.transaction.start.now);
        self.cluster.delivered.as_ref().is_some_and(|delivered| delivered.time < cutoff)
    }

    /// Decides about a leftover that is not stable, and counts it if it is given up.
    fn waits(&mut self, is_needed: bool, fits: bool) -> bool {
        let is_freed_early = is_needed && self.cluster.is_under_pressure;
        self.waiting.freed_early += u64::from(is_freed_early);
        (is_needed || fits) && !is_freed_early
    }

    /// Returns true if an absent member may know the collection.
    fn is_known(&self) -> bool {
        let Some(absence) = &self.cluster.absence else { return false };
        let creation_time = self.cluster.creation_time(self.found.key());
        creation_time.is_some_and(|creation_time| creation_time <= absence.since)
    }
}

/// Returns the floor of a TTL record that has no deadline: the time at which an earlier collection
/// under its key expired.
///
/// Such a record is reclaimed like an expired one, because stability does not prove that it hides
/// nothing on other nodes. Suppose that node A crashes while it sends an old element to node B.
/// B stores the element beyond a gap, so its reports do not name the element. A delete of the
/// record would make the element visible on B. After a reclaim, B keeps the record and offers it.
///
/// A record with a future deadline must not come back, because it would give that deadline to a
/// collection that a client has created in the meantime.
fn sole_floor(ttl_record: TtlRecord, now: Millis) -> Option<Millis> {
    Some(ttl_record.cutoff(now))
        .filter(|floor| *floor > Millis(0) && ttl_record.expires().is_none())
}

/// Returns true if the writer of `shard` may be extending it on another island.
fn is_written_elsewhere(shard: PartKey<'_>, cluster: &ClusterView<'_>) -> bool {
    // The sums of a process's proposals have its inverted id.
    let writer = CounterShard::writer(shard.name);
    let ids = [writer, Incarnation(!writer.0)];
    cluster.absence.as_ref().is_some_and(|it| !ids.iter().any(|id| it.present.contains(id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn waiting_keys_take_turns_only_while_nothing_becomes_stable() {
        let mut waiting = WaitingKeys::default();
        for key in 0..4 * MAX_REVISITED_KEYS {
            let wait = KeyWait { bytes: GARBAGE_OVERHEAD, bare: None, since: Arc::default() };
            waiting.keys.insert(key.to_be_bytes().into(), wait);
        }
        let mut round = |stable: Option<u64>| -> Vec<_> {
            let stable = stable.map(|seq| VersionVector::from_iter([(Incarnation(1), seq)]));
            waiting.next_round(stable).map(<[u8]>::to_vec).collect()
        };
        for stable in [None, None, Some(1), Some(2)] {
            assert_eq!(round(stable).len(), 4 * MAX_REVISITED_KEYS);
        }
        let turns = [Some(2); 4].map(round);
        assert!(turns.iter().all(|keys| keys.len() == MAX_REVISITED_KEYS));
        assert_eq!(BTreeSet::from_iter(turns.concat()).len(), 4 * MAX_REVISITED_KEYS);
    }
}
