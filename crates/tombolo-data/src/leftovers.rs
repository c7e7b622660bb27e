//! Leftovers: the records of expired and deleted collections, which readers do not see.
//!
//! Expired members are reclaimed, which loses nothing that another node has (rule 18). The other
//! leftovers matter for writes that another island has made meanwhile. A lifetime covers the
//! members that the island has added, and a reset cancels a part of the sum that it has extended. A
//! member that only this island has returns if the other one renewed its collection. So these wait
//! until they are stable. While a member is absent, those of the keys that it cannot know wait only
//! as far as they fit [`Limits::waiting_bytes`](tombolo_core::Limits::waiting_bytes)
//! (`docs/internals/decisions/expiry-reclaims-and-does-not-delete.md`).

use crate::encoding::{Lifetime, PartKey, Sum};
use crate::error::TransactionError;
use crate::records::Collection;
use crate::transaction::Transaction;
use crate::upkeep::Knowledge;
use std::{collections::BTreeMap, sync::Arc};
use tombolo_core::{Incarnation, Millis, VersionVector};

/// Approximate memory of a leftover in bytes, beside its key and value. Most of it is its share of
/// the collection's index.
const OVERHEAD: usize = 400;

/// Number of waiting keys that a round visits while an absent member keeps stability from moving.
const REVISITED: usize = 256;

/// The keys whose leftovers wait to become stable. The first to come keep their places. Leftovers
/// that must wait without a place are found by the search.
#[derive(Default)]
pub(crate) struct Waiting {
    keys: BTreeMap<Box<[u8]>, Wait>,
    bytes: usize,
    /// The stable writes at the last round, if a member was absent.
    stable: Option<VersionVector>,
    rounds: usize,
    /// The key whose leftovers did not fit, while they are deleted in several steps.
    too_large: Option<Box<[u8]>>,
    /// Number of leftovers that were freed for lack of memory, although an absent member needs
    /// them.
    pub(crate) given_up: u64,
}

/// The wait of one key.
pub(crate) struct Wait {
    bytes: usize,
    /// The lifetime, if it was to go and hid nothing any more.
    bare: Option<Lifetime>,
    /// The writes that this node had when it first found the collection so.
    since: Arc<VersionVector>,
}

impl Waiting {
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
        let turns = if is_stuck { self.keys.len().div_ceil(REVISITED) } else { 1 };
        self.stable = stable;
        self.rounds += 1;
        let all = self.keys.iter().zip(self.rounds..);
        // A wait from before the absence has yet to be counted against the budget.
        let due = all.filter(move |((_, wait), turn)| turn % turns == 0 || wait.bytes == 0);
        due.map(|((key, _), _)| &key[..])
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Wait> {
        let wait = self.keys.remove(key)?;
        self.bytes -= wait.bytes;
        debug_assert!(!self.keys.is_empty() || self.bytes == 0, "every wait gives its bytes back");
        Some(wait)
    }

    /// Returns the memory of `records`, if they fit beside the leftovers that wait already.
    fn room_for(
        &self,
        mut records: impl Iterator<Item = Vec<u8>>,
        knowledge: &Knowledge<'_>,
    ) -> Option<usize> {
        if knowledge.is_short {
            return None;
        }
        // Without an absent member the wait is short, so the rate of writes bounds the memory.
        // Only writes behind a lost one wait for ever, and their process writes no more.
        if knowledge.absence.is_none() {
            return Some(0);
        }
        let room = knowledge.limits.waiting_bytes.saturating_sub(self.bytes);
        records.try_fold(0, |bytes, record| {
            Some(bytes + OVERHEAD + knowledge.size(&record)).filter(|bytes| *bytes <= room)
        })
    }
}

/// Returns true if a collection may have records that readers do not need at `now`.
pub(crate) fn has_any(found: &dyn Collection, now: Millis) -> bool {
    // A lifetime without a deadline stays with its members: it shows that they were kept alive.
    let is_spare = |lifetime: Lifetime| found.of().is_none() || lifetime.deadline <= now;
    found.lifetime().is_some_and(is_spare) || found.remains().next().is_some()
}

/// This node's recent evictions that have left something: the first sequence number of each, under
/// its last.
#[derive(Default)]
pub(crate) struct Evictions(BTreeMap<u64, u64>);

impl Evictions {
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
pub(crate) enum Next {
    AtOnce,
    Round,
    /// It has no leftovers, or is among the [`Waiting`], or is left to the search.
    WhenFound,
}

/// One step of freeing the leftovers of a key.
pub(crate) struct Visit<'v, 't, 'k> {
    pub(crate) transaction: &'v mut Transaction<'t>,
    pub(crate) found: &'v dyn Collection,
    pub(crate) knowledge: &'v Knowledge<'k>,
    pub(crate) waiting: &'v mut Waiting,
    pub(crate) evictions: &'v Evictions,
    /// True if the racing resets exceed their budget, so that those of evictions must go at once.
    pub(crate) is_crowded: bool,
}

impl Visit<'_, '_, '_> {
    /// Frees some of the leftovers, or lets them wait. `waited` is the key's wait so far.
    pub(crate) fn free(&mut self, waited: Option<Wait>) -> Result<Next, TransactionError> {
        let Visit { found, knowledge, .. } = *self;
        let now = self.transaction.start.now;
        let lifetime = found.lifetime();
        let deadline = lifetime.map(|it| it.deadline).filter(|at| *at <= now);
        // Nothing is freed at once, so that a node with a fast clock does not decide for all.
        if deadline.is_some_and(|at| now < at.plus(knowledge.limits.max_drift)) {
            return Ok(Next::WhenFound);
        }
        let record = PartKey::lifetime(found.key());
        let is_leaving = lifetime.is_some() && found.of().is_none() || deadline.is_some();
        let may_fit = self.waiting.too_large.take_if(|key| **key == *found.key()).is_none();
        let leaving = is_leaving.then_some(record).into_iter().map(PartKey::to_bytes);
        let parts = found.remains().map(|part| part.key().to_bytes()).chain(leaving);
        let bytes = if may_fit { self.waiting.room_for(parts, knowledge) } else { None };
        let before = self.transaction.written();
        let is_clear = self.free_remains(0, bytes.is_some())?;
        let are_many = || found.remains().nth(knowledge.limits.step).is_some();
        // The first remains may wait for hours, and must not hold up those behind them.
        if self.transaction.written() == before && are_many() {
            let rank = self.transaction.random() as usize;
            self.free_remains(rank, bytes.is_some())?;
        }
        // The lifetime hides the remains, so it goes in a later transaction.
        if self.transaction.written() > before {
            // A step for short memory allows no waiting. That says nothing about the key's size.
            if bytes.is_none() && !knowledge.is_short && are_many() {
                self.waiting.too_large = Some(found.key().into());
            }
            return Ok(Next::AtOnce);
        }
        // On a table that is catching up, `seen` may lack the writes that removed the members.
        let is_whole = !self.transaction.records.is_catching_up();
        let bare = lifetime.filter(|_| is_whole && is_leaving && is_clear);
        let waited = waited.filter(|wait| bare.is_some() && wait.bare == bare);
        // These writes are no records, so all writes until then must be stable.
        let since = waited.map_or_else(|| Arc::clone(&knowledge.seen), |wait| wait.since);
        let name = record.to_bytes();
        let is_stable = knowledge.is_stable(&name);
        let is_spare = is_whole
            && !knowledge.is_receiving
            && self.has_served(&name, bytes.is_some())
            && knowledge.stable.includes(&since);
        // An expiry that every member has takes effect there by itself.
        let is_needed = !(is_stable && deadline.is_some()) && self.is_known();
        let is_racing = is_clear && is_leaving && bytes.is_none() && self.hides_late_elements();
        let may_go = is_clear
            && is_leaving
            && !is_racing
            && (deadline.is_some() || is_whole && !knowledge.may_await_members(&name));
        if may_go && (is_spare || !self.waits(is_needed, bytes.is_some())) {
            let floor = lifetime.filter(|_| is_stable).and_then(|it| sole_floor(it, now));
            self.transaction.free_part(record, deadline.or(floor))?;
        } else if let Some(bytes) = bytes.filter(|_| !is_clear || is_leaving) {
            self.waiting.bytes += bytes;
            self.waiting.keys.insert(found.key().into(), Wait { bytes, bare, since });
        } else if is_racing
            || found.remains().take(knowledge.limits.step).any(|it| self.is_racing(it.key()))
        {
            return Ok(Next::Round);
        }
        Ok(Next::WhenFound)
    }

    /// Frees some remains from `rank` on, except those that wait. Returns true if there were none.
    fn free_remains(&mut self, rank: usize, fits: bool) -> Result<bool, TransactionError> {
        let Visit { found, knowledge, .. } = *self;
        let now = self.transaction.start.now;
        let lifetime = found.lifetime().unwrap_or_default();
        // Members that a new collection under the same key has replaced wait for nothing.
        let has_expired = lifetime.deadline <= now;
        let is_known = has_expired && self.is_known();
        let mut is_clear = true;
        for remain in found.remains_from(rank).take(knowledge.limits.step) {
            let part = remain.key();
            is_clear = false;
            let name = part.to_bytes();
            let shown = self.transaction.record(&name, |entry| Some(part.is_reset(entry?.value?)));
            let is_reset = shown == Some(true);
            let stays = match shown {
                _ if !fits && self.is_racing(part) => true,
                Some(true) => {
                    !self.has_served(&name, fits)
                        && self.waits(is_written_elsewhere(part, knowledge), fits)
                }
                // A hidden sum shows again if its writer has extended it, and then needs its reset.
                _ if knowledge.reset(&name).is_some() && !self.has_served(&name, fits) => {
                    self.waits(is_known || is_written_elsewhere(part, knowledge), fits)
                }
                Some(false) => {
                    has_expired && !knowledge.is_stable(&name) && self.waits(is_known, fits)
                }
                None => false,
            };
            if !stays {
                self.transaction.free_part(part, (!is_reset).then(|| lifetime.cutoff(now)))?;
            }
        }
        Ok(is_clear)
    }

    /// Returns true if the reset or lifetime in `record` has waited long enough.
    ///
    /// A member may get it before the writes of a third node that it hides, which would then show
    /// until their successors arrive. So a stable record that `fits` waits until it is settled.
    fn has_served(&self, record: &[u8], fits: bool) -> bool {
        let knowledge = self.knowledge;
        knowledge.is_stable(record) && (!fits || knowledge.covers(&knowledge.settled, record))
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
        let knowledge = self.knowledge;
        let is_only_writer = self.transaction.start.rules.is_ordered && !knowledge.has_far_peers;
        if !part.role.is_sum() || is_only_writer && knowledge.delivered.is_none() {
            return false;
        }
        let record = part.to_bytes();
        let Some(reset) = knowledge.reset(&record) else { return false };
        let is_evicted =
            reset.origin == self.transaction.start.writer && self.evictions.has(reset.seq);
        let is_undelivered =
            knowledge.delivered.as_ref().is_some_and(|it| !knowledge.covers(&it.writes, &record));
        let may_be_extended = || {
            !is_only_writer
                && !knowledge.is_stable(&record)
                && !knowledge.covers(&knowledge.confirmed, &record)
                && !is_written_elsewhere(part, knowledge)
        };
        match is_evicted {
            true => !self.is_crowded && may_be_extended(),
            false => is_undelivered || may_be_extended(),
        }
    }

    /// Does [`Visit::is_racing`] for the TTL record: returns true if an element from before the
    /// expiry may not have reached every recipient. That element would show without the record,
    /// until its own removal arrives.
    fn hides_late_elements(&self) -> bool {
        let cutoff = self.found.lifetime().unwrap_or_default().cutoff(self.transaction.start.now);
        self.knowledge.delivered.as_ref().is_some_and(|delivered| delivered.time < cutoff)
    }

    /// Decides about a leftover that is not stable, and counts it if it is given up.
    fn waits(&mut self, is_needed: bool, fits: bool) -> bool {
        let is_given_up = is_needed && self.knowledge.is_short;
        self.waiting.given_up += u64::from(is_given_up);
        (is_needed || fits) && !is_given_up
    }

    /// Returns true if an absent member may know the collection.
    fn is_known(&self) -> bool {
        let Some(absence) = &self.knowledge.absence else { return false };
        let birth = self.knowledge.birth(self.found.key());
        birth.is_some_and(|birth| birth <= absence.since)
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
fn sole_floor(lifetime: Lifetime, now: Millis) -> Option<Millis> {
    Some(lifetime.cutoff(now)).filter(|floor| *floor > Millis(0) && lifetime.expires().is_none())
}

/// Returns true if the writer of `sum` may be extending it on another island.
fn is_written_elsewhere(sum: PartKey<'_>, knowledge: &Knowledge<'_>) -> bool {
    // The sums of a process's proposals have its inverted id.
    let writer = Sum::writer(sum.name);
    let ids = [writer, Incarnation(!writer.0)];
    knowledge.absence.as_ref().is_some_and(|it| !ids.iter().any(|id| it.present.contains(id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn waiting_keys_take_turns_only_while_nothing_becomes_stable() {
        let mut waiting = Waiting::default();
        for key in 0..4 * REVISITED {
            let wait = Wait { bytes: OVERHEAD, bare: None, since: Arc::default() };
            waiting.keys.insert(key.to_be_bytes().into(), wait);
        }
        let mut round = |stable: Option<u64>| -> Vec<_> {
            let stable = stable.map(|seq| VersionVector::from_iter([(Incarnation(1), seq)]));
            waiting.next_round(stable).map(<[u8]>::to_vec).collect()
        };
        for stable in [None, None, Some(1), Some(2)] {
            assert_eq!(round(stable).len(), 4 * REVISITED);
        }
        let turns = [Some(2); 4].map(round);
        assert!(turns.iter().all(|keys| keys.len() == REVISITED));
        assert_eq!(BTreeSet::from_iter(turns.concat()).len(), 4 * REVISITED);
    }
}
