//! Tracks the conflicts of a table: the keys with siblings, and the conflict log (rule "Siblings").
//!
//! Suppose that node A writes `x = 1` and node B writes `x = 2` during a partition. After the
//! merge, one of two things happens:
//!
//! - Under `last_writer_wins`, the older value is discarded at once. The [`ConflictLog`] keeps it,
//!   so that an operator can see and undo the loss.
//! - Under any other policy, both values stay as siblings, and [`Siblings`] lists `x`. Once every
//!   node has both writes, `x` becomes a [`ResolvableKey`]. The driver runs the policy outside of
//!   the table's lock. It then writes a [`Resolution`], or raises an *alarm* if the policy leaves
//!   the choice to a person.
//!
//! Invariant: [`Siblings`] lists exactly the keys with more than one value, because
//! [`Conflicts::on_change`] follows every change of the replica.

use crate::causality::Dot;
use crate::config::TableConfig;
use crate::entry::Entry;
use crate::id::mix;
use crate::message::OpRef;
use crate::replica::{Discarded, Replica};
use crate::store::Store;
use crate::text::words;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

/// The bytes of copied values after which [`Siblings::resolvable`] ends its step.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// The conflicts of one table.
#[derive(Debug)]
pub struct Conflicts {
    siblings: Siblings,
    conflict_log: ConflictLog,
    /// The table's conflict policy as text. Each new entry of the conflict log gets a copy.
    policy: Arc<str>,
}

impl Conflicts {
    /// Creates the conflict tracking of an empty table. The conflict log keeps at most
    /// `conflict_log_bytes`.
    pub fn new(conflict_log_bytes: usize, config: &TableConfig) -> Conflicts {
        Conflicts {
            siblings: Siblings::default(),
            conflict_log: ConflictLog::new(conflict_log_bytes),
            policy: config.policy.to_string().into(),
        }
    }

    /// Switches to `config`, after the table was altered at `time`. A new policy clears the
    /// *alarms*, the marks on keys whose conflict the old policy left to a person, because the new
    /// policy may decide those conflicts.
    pub fn adopt(&mut self, config: &TableConfig, time: Millis) {
        let policy = config.policy.to_string();
        if *policy == *self.policy {
            return;
        }
        self.policy = policy.into();
        self.end_alarms(time);
    }

    /// Clears all *alarms*, the marks on keys whose conflict the policy has left to a person. The
    /// policy is then applied to those keys again.
    pub fn end_alarms(&mut self, time: Millis) {
        for key in self.siblings.end_alarms() {
            self.conflict_log.settle(&key, time);
        }
    }

    pub fn conflict_log(&self) -> &ConflictLog {
        &self.conflict_log
    }

    pub fn siblings(&self) -> &Siblings {
        &self.siblings
    }

    /// Returns the next keys whose siblings can be resolved. See [`Siblings::resolvable`].
    pub fn resolvable<S: Store>(
        &mut self,
        replica: &Replica<S>,
        is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        limit: usize,
    ) -> Vec<ResolvableKey> {
        self.siblings.resolvable(replica, is_stable, now, limit)
    }

    /// Updates the sibling index and the conflict log after the replica has changed `key`.
    #[inline]
    pub fn on_change<S: Store>(&mut self, key: &[u8], replica: &mut Replica<S>) {
        let time = replica.time();
        for discarded in replica.delta_mut().take_discarded() {
            self.note_discarded(key, discarded, time);
        }
        // Most changes concern a key with one value, and need no lookup in the sibling index.
        let delta = replica.delta();
        if delta.touches_siblings() && self.siblings.count(key, delta.values_after()) {
            self.conflict_log.settle(key, time);
        }
    }

    /// Updates the conflict log for a peer's op, before the op is merged.
    ///
    /// A version may have been logged as discarded only because ops arrived out of order. If this
    /// op replaces such a version, the op's writer had seen that version. So it was an ordinary
    /// overwrite, and the version is removed from the log.
    ///
    /// The op may also bring back a value that was deleted here, because the other side of a
    /// partition was chosen as the winner. The lost delete is then logged.
    pub fn on_op<S: Store>(&mut self, op: &OpRef<'_>, replica: &Replica<S>) {
        if overrides_delete(op, replica) {
            let kept = Some(op.entry.to_entry());
            self.note(op.key, Outcome::Overruled, kept, Vec::new(), replica.time());
        }
        // Most conflict logs are empty, and looking up each dot would slow every op down.
        if !self.conflict_log.is_empty() {
            op.replaces.iter().for_each(|dot| self.conflict_log.retract(*dot));
        }
    }

    /// Records in the conflict log the versions that were discarded at `time`.
    pub fn note_discarded(&mut self, key: &[u8], discarded: Discarded, time: Millis) {
        let Discarded { kept, lost, by_resolution } = discarded;
        let outcome = if by_resolution { Outcome::Collapsed } else { Outcome::Discarded };
        self.note(key, outcome, kept, lost, time);
    }

    /// Marks a key's conflict as unresolved, because the policy leaves the choice to a person.
    /// Returns false if the key no longer has these siblings.
    pub fn alarm<S: Store>(
        &mut self,
        replica: &Replica<S>,
        resolvable: &ResolvableKey,
        now: Millis,
        cause: &str,
    ) -> bool {
        // The policy ran without the lock, so the key may have changed meanwhile.
        if replica.visible(&resolvable.key, now) != resolvable.siblings {
            return false;
        }
        let Some(is_new) = self.siblings.raise(&resolvable.key, now, cause) else { return false };
        if is_new {
            let siblings = resolvable.siblings.clone();
            self.note(&resolvable.key, Outcome::Unresolved, None, siblings, replica.time());
        }
        true
    }

    fn note(
        &mut self,
        key: &[u8],
        outcome: Outcome,
        kept: Option<Entry>,
        lost: Vec<Entry>,
        time: Millis,
    ) {
        self.conflict_log.note(Conflict {
            // `ConflictLog::note` computes the id.
            id: 0,
            at: time,
            key: key.into(),
            policy: Arc::clone(&self.policy),
            outcome,
            kept,
            lost,
            settled: None,
        });
    }
}

/// Returns true if `op` brings back a value that was deleted here. That happens when one side of a
/// partition is chosen as the winner, for example by an operator, and writes its values again.
fn overrides_delete<S: Store>(op: &OpRef<'_>, replica: &Replica<S>) -> bool {
    let origins = replica.origins();
    let is_dead = |dot: &Dot| dot.seq <= origins.seen(dot.origin) && !origins.is_live(*dot);
    // The key was deleted here if it has no value, and every dot that `op` replaces is dead.
    op.entry.meta.is_resolution
        && op.entry.value.is_some()
        && !origins.refuses(op.entry.dot)
        && !op.replaces.is_empty()
        && op.replaces.iter().all(is_dead)
        && replica.values(op.key).is_empty()
}

/// The keys that have more than one value.
#[derive(Default, Debug)]
pub struct Siblings {
    keys: BTreeMap<Box<[u8]>, Alarm>,
    /// The last key that [`Siblings::resolvable`] examined; `None` to start from the first key.
    cursor: Option<Box<[u8]>>,
    alarms: usize,
}

/// The mark on a key whose conflict the policy has left to a person: since when, and why. `None` if
/// the key has no such mark.
type Alarm = Option<(Millis, Box<str>)>;

/// A key whose siblings are all stable, so that its conflict may be resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResolvableKey {
    /// The key that has the siblings.
    pub key: Box<[u8]>,
    /// The visible values of the key, the newest last.
    pub siblings: Vec<Entry>,
}

impl ResolvableKey {
    /// Returns true if all siblings have the same value, so that any of them can replace the
    /// others.
    pub fn agree(&self) -> bool {
        self.siblings.windows(2).all(|pair| pair[0].value == pair[1].value)
    }
}

/// A key whose conflict the policy could not resolve. It waits for a client or an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unresolved {
    /// The key that has the siblings.
    pub key: Box<[u8]>,
    /// The time since which the key has been waiting for a decision.
    pub since: Millis,
    /// The reason why the policy did not decide.
    pub cause: Box<str>,
}

/// The result of a conflict policy, which replaces the siblings of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resolution<'a> {
    /// Replaces the siblings with a value.
    Value {
        /// The value that replaces the siblings.
        value: &'a [u8],
        /// Expiry time of the value.
        expires: Option<Millis>,
    },
    /// Replaces the siblings with a value that counts as no newer than `sibling`. So the value
    /// loses against any concurrent write that replaces `sibling`, as a TTL update of that sibling
    /// would (rule "Expiry and clocks").
    Amend {
        /// The value that replaces the siblings.
        value: &'a [u8],
        /// The sibling whose place the new value takes. The new value gets this sibling's expiry
        /// time and its original write.
        sibling: &'a Entry,
    },
    /// Deletes all siblings.
    Delete,
    /// Keeps this sibling as it is. The others are deleted.
    Keep(&'a Entry),
}

impl<'a> Resolution<'a> {
    /// Returns the value to write and its expiry. Both are `None` if the resolution only deletes.
    pub(crate) fn value(self) -> (Option<&'a [u8]>, Option<Millis>) {
        match self {
            Resolution::Value { value, expires } => (Some(value), expires),
            Resolution::Amend { value, sibling } => (Some(value), sibling.expires),
            Resolution::Delete | Resolution::Keep(_) => (None, None),
        }
    }
}

impl Siblings {
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn keys(&self) -> Vec<Box<[u8]>> {
        self.keys.keys().cloned().collect()
    }

    /// The number of keys with an unresolved conflict.
    pub fn alarms(&self) -> usize {
        self.alarms
    }

    /// Records that `key` now has `values` values. Returns true if the policy had left the key's
    /// conflict to a person. That mark, the [`Alarm`], is removed, because the conflict has ended
    /// or changed.
    fn count(&mut self, key: &[u8], values: usize) -> bool {
        let before = if values > 1 {
            // A changed set of siblings is a new conflict, on which the policy must run again. So
            // clear the mark that left the old conflict to a person.
            self.keys.insert(key.into(), None)
        } else {
            self.keys.remove(key)
        };
        let is_over = before.flatten().is_some();
        self.alarms -= usize::from(is_over);
        debug_assert!(self.alarms <= self.keys.len(), "only a key with siblings has an alarm");
        is_over
    }

    /// Clears all [`Alarm`]s, the marks on keys whose conflict the policy has left to a person.
    /// Returns the keys that had such a mark.
    fn end_alarms(&mut self) -> Vec<Box<[u8]>> {
        self.alarms = 0;
        let keys = self.keys.iter_mut();
        keys.filter_map(|(key, alarm)| alarm.take().map(|_| key.clone())).collect()
    }

    /// Marks the conflict of `key` as left to a person. Returns `Some(true)` if the mark is new,
    /// `Some(false)` if the key had it already, and `None` if the key has no siblings.
    fn raise(&mut self, key: &[u8], now: Millis, cause: &str) -> Option<bool> {
        let alarm = self.keys.get_mut(key)?;
        let is_new = alarm.is_none();
        if is_new {
            *alarm = Some((now, cause.into()));
            self.alarms += 1;
        }
        Some(is_new)
    }

    /// Returns at most `limit` keys with an unresolved conflict, starting at the key `from`.
    pub fn unresolved(&self, from: &[u8], limit: usize) -> Vec<Unresolved> {
        let range = (Bound::Included(from), Bound::Unbounded);
        let found = self.keys.range::<[u8], _>(range).filter_map(|(key, alarm)| {
            let (since, cause) = alarm.clone()?;
            Some(Unresolved { key: key.clone(), since, cause })
        });
        found.take(limit).collect()
    }

    /// Returns the unresolved conflict of `key`, if it has one.
    pub fn unresolved_key(&self, key: &[u8]) -> Option<Unresolved> {
        let (since, cause) = self.keys.get(key)?.clone()?;
        Some(Unresolved { key: key.into(), since, cause })
    }

    /// Returns the next keys that are ready for the conflict policy. A key is ready if all its
    /// siblings are stable, unless the policy has already left its conflict to a person, or every
    /// sibling is itself the result of resolving a conflict.
    ///
    /// Each call continues where the last one stopped. It examines at most `limit` keys, and fewer
    /// if their values are large.
    fn resolvable<S: Store>(
        &mut self,
        replica: &Replica<S>,
        mut is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        limit: usize,
    ) -> Vec<ResolvableKey> {
        let from = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let range = (from.as_ref().map(|key| &**key), Bound::Unbounded);
        let next: Vec<(&Box<[u8]>, &Alarm)> =
            self.keys.range::<[u8], _>(range).take(limit).collect();
        let mut found = Vec::new();
        let mut bytes = 0;
        for (key, _) in next.iter().filter(|(_, alarm)| alarm.is_none()) {
            // Leave out the values that readers do not see, because they have expired or their
            // owner is down. They are not part of a conflict.
            let siblings = replica.visible(key, now);
            // A version that is not stable may still turn out to be overwritten, by a write that is
            // in flight.
            let all_stable = siblings.iter().all(|entry| is_stable(replica, entry.dot));
            // Two leaders may each have resolved the same conflict, and their results are siblings
            // again. If those results were resolved once more, the leaders could overwrite each
            // other for ever (rule "Siblings").
            let settled = siblings.iter().all(|entry| entry.meta.is_resolution);
            if siblings.len() > 1 && all_stable && !settled {
                let values = siblings.iter().filter_map(|entry| entry.value.as_deref());
                bytes += values.map(<[u8]>::len).sum::<usize>();
                found.push(ResolvableKey { key: (*key).clone(), siblings });
            }
            if bytes >= MAX_COPIED_BYTES {
                self.cursor = Some((*key).clone());
                return found;
            }
        }
        // Fewer than `limit` keys means that the scan is complete, and the next call starts over.
        let last = next.last().filter(|_| next.len() == limit).map(|(key, _)| (*key).clone());
        self.cursor = last;
        found
    }
}

/// The way in which a conflict ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Outcome {
    /// The later of two concurrent writes won, and the other was discarded.
    Discarded,
    /// The policy's result, or the value of the winning side, replaced the conflicting values.
    Collapsed,
    /// The policy did not pick a value, so all conflicting values are kept.
    Unresolved,
    /// The winning side of a partition overrode a delete, and so restored the value.
    Overruled,
}

words!(Outcome, "outcome of a conflict",
    Outcome::Discarded => "discarded", Outcome::Collapsed => "collapsed",
    Outcome::Unresolved => "unresolved", Outcome::Overruled => "overruled");

/// An entry of the conflict log: one merge that discarded versions, or left a conflict unresolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Conflict {
    /// Id of the entry, the same on every node that records this merge.
    pub id: u64,
    /// Cluster time at which this node recorded the merge.
    pub at: Millis,
    /// The key that had the conflict.
    pub key: Box<[u8]>,
    /// The table's policy at the time of the merge.
    pub policy: Arc<str>,
    /// Result of the merge.
    pub outcome: Outcome,
    /// The version that won the merge. `None` for a delete, and while the conflict is unresolved.
    pub kept: Option<Entry>,
    /// The versions that were discarded. While the conflict is unresolved, all its siblings.
    pub lost: Vec<Entry>,
    /// The time at which an unresolved conflict was decided.
    pub settled: Option<Millis>,
}

impl Conflict {
    fn compute_id(&self) -> u64 {
        let dots = self.kept.iter().chain(&self.lost).map(|entry| entry.dot);
        // The id is a sum, so it is the same in whatever order a node met the versions.
        dots.fold(self.outcome as u64, |id, dot| id.wrapping_add(mix(dot.origin.0 ^ mix(dot.seq))))
    }

    fn bytes(&self) -> usize {
        let values = self.kept.iter().chain(&self.lost).map(|entry| entry.value.as_deref());
        128 + self.key.len() + values.map(|value| 64 + value.map_or(0, <[u8]>::len)).sum::<usize>()
    }
}

/// The latest conflicts of one table, up to a memory limit.
///
/// Invariant: `bytes` is the size of `entries`, and is at most `limit`.
#[derive(Default, Debug)]
pub struct ConflictLog {
    limit: usize,
    bytes: usize,
    /// The number of conflicts that were ever logged. It is the next key of `entries`.
    noted: u64,
    dropped: u64,
    retracted: u64,
    entries: BTreeMap<u64, Conflict>,
    /// For each discarded version, the key of its conflict in `entries`. If an op arrives whose
    /// writer had seen the version, there was no conflict after all, and the entry is corrected.
    discarded: BTreeMap<Dot, u64>,
}

impl ConflictLog {
    pub(crate) fn new(limit: usize) -> ConflictLog {
        ConflictLog { limit, ..ConflictLog::default() }
    }

    /// The conflicts, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Conflict> {
        self.entries.values()
    }

    /// The newest conflict with this id.
    pub fn find(&self, id: u64) -> Option<&Conflict> {
        self.iter().rev().find(|conflict| conflict.id == id)
    }

    /// Number of conflicts that are kept.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if no conflict is kept.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of conflicts that were ever logged, including those that have left the log since.
    pub fn noted(&self) -> u64 {
        self.noted
    }

    /// The number of conflicts that were dropped because the log was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Number of conflicts that were removed from the log because they were none after all: a later
    /// op showed that its writer had seen and overwritten the discarded versions.
    pub fn retracted(&self) -> u64 {
        self.retracted
    }

    /// Memory used by the conflict log, and its limit, in bytes.
    pub fn bytes(&self) -> (usize, usize) {
        (self.bytes, self.limit)
    }

    pub(crate) fn note(&mut self, mut conflict: Conflict) {
        conflict.id = conflict.compute_id();
        self.bytes += conflict.bytes();
        // Only the outcome `Discarded` can later turn out to be an ordinary overwrite, so only its
        // versions are indexed. The other outcomes are deliberate decisions.
        if conflict.outcome == Outcome::Discarded {
            self.discarded.extend(conflict.lost.iter().map(|lost| (lost.dot, self.noted)));
        }
        self.entries.insert(self.noted, conflict);
        self.noted += 1;
        // Drop the oldest conflicts, because the newest are of most use to an operator.
        while self.bytes > self.limit {
            let Some(oldest) = self.entries.keys().next().copied() else { break };
            self.remove(oldest);
            self.dropped += 1;
        }
        debug_assert!(self.bytes <= self.limit, "the conflict log keeps to its limit");
    }

    /// Removes the version `dot` from its conflict log entry, because a writer turned out to have
    /// seen the version: it was overwritten, not discarded.
    fn retract(&mut self, dot: Dot) {
        let Some(at) = self.discarded.remove(&dot) else { return };
        let Some(conflict) = self.entries.get_mut(&at) else { return };
        self.bytes -= conflict.bytes();
        conflict.lost.retain(|lost| lost.dot != dot);
        // The id is computed from the dots of the versions. Recompute it, so that it matches the id
        // on nodes that never logged the removed version.
        conflict.id = conflict.compute_id();
        self.bytes += conflict.bytes();
        if conflict.lost.is_empty() {
            self.remove(at);
            self.retracted += 1;
        }
    }

    /// Records that the unresolved conflict of `key` was decided.
    pub(crate) fn settle(&mut self, key: &[u8], now: Millis) {
        let open = |conflict: &&mut Conflict| {
            conflict.outcome == Outcome::Unresolved && conflict.settled.is_none()
        };
        let same = self.entries.values_mut().rev().filter(open).find(|open| *open.key == *key);
        if let Some(conflict) = same {
            conflict.settled = Some(now);
        }
    }

    fn remove(&mut self, at: u64) {
        if let Some(conflict) = self.entries.remove(&at) {
            self.bytes -= conflict.bytes();
            for lost in &conflict.lost {
                // A newer entry of the log may contain the same version. `self.discarded` then
                // points to that newer entry, and must keep doing so.
                if self.discarded.get(&lost.dot) == Some(&at) {
                    self.discarded.remove(&lost.dot);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::WriteMeta;
    use crate::id::Incarnation;
    use crate::time::Timestamp;
    use alloc::vec;

    fn entry(seq: u64, size: usize) -> Entry {
        Entry {
            dot: Dot { origin: Incarnation(1), seq },
            timestamp: Timestamp(seq),
            meta: WriteMeta::default(),
            expires: None,
            value: Some(vec![7; size].into()),
        }
    }

    fn conflict(kept: u64, lost: u64, size: usize) -> Conflict {
        Conflict {
            id: 0,
            at: Millis(1),
            key: b"k".as_slice().into(),
            policy: "newest".into(),
            outcome: Outcome::Discarded,
            kept: Some(entry(kept, size)),
            lost: vec![entry(lost, size)],
            settled: None,
        }
    }

    #[test]
    fn older_conflicts_are_evicted_and_are_counted() {
        let mut conflict_log = ConflictLog::new(5_000);
        for at in 0..20 {
            conflict_log.note(conflict(2 * at + 1, 2 * at, 500));
        }
        assert!(conflict_log.bytes().0 <= 5_000 && conflict_log.len() >= 3);
        assert_eq!(conflict_log.noted(), 20);
        assert_eq!(conflict_log.dropped() as usize, 20 - conflict_log.len());
        assert_eq!(conflict_log.discarded.len(), conflict_log.len());
        conflict_log.note(conflict(100, 99, 10_000));
        assert!(
            conflict_log.is_empty() && conflict_log.bytes().0 == 0,
            "larger than the entire log"
        );
    }

    #[test]
    fn retracting_the_only_losing_value_removes_the_conflict() {
        let mut conflict_log = ConflictLog::new(5_000);
        conflict_log.note(conflict(2, 1, 10));
        conflict_log.retract(entry(2, 10).dot);
        assert_eq!(conflict_log.len(), 1);
        conflict_log.retract(entry(1, 10).dot);
        assert!(
            conflict_log.is_empty() && conflict_log.dropped() == 0 && conflict_log.bytes().0 == 0
        );
    }

    #[test]
    fn retracting_one_losing_value_keeps_the_others() {
        let mut conflict_log = ConflictLog::new(5_000);
        let mut two = conflict(3, 1, 10);
        two.lost.push(entry(2, 10));
        conflict_log.note(two);
        conflict_log.retract(entry(2, 10).dot);
        let left: Vec<u64> =
            conflict_log.iter().flat_map(|c| &c.lost).map(|lost| lost.dot.seq).collect();
        assert_eq!((left, conflict_log.noted()), (vec![1], 1));
        let mut alone = ConflictLog::new(5_000);
        alone.note(conflict(3, 1, 10));
        assert_eq!(conflict_log.iter().next(), alone.iter().next());
        assert_eq!(conflict_log.bytes(), alone.bytes());
    }
}
