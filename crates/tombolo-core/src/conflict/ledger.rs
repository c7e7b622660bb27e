//! The conflict ledger: a log of the events that merges discarded, and of unresolved conflicts.

use crate::clock::Dot;
use crate::entry::Entry;
use crate::id::mix;
use crate::time::Millis;
use crate::word::words;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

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

/// A ledger entry: one merge that discarded events, or left a conflict unresolved.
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
    /// The event that won the merge. `None` for a delete, and while the conflict is unresolved.
    pub kept: Option<Entry>,
    /// The events that the key no longer holds. While the conflict is unresolved, all its siblings.
    pub lost: Vec<Entry>,
    /// The time at which an unresolved conflict was decided.
    pub settled: Option<Millis>,
}

impl Conflict {
    fn compute_id(&self) -> u64 {
        let dots = self.kept.iter().chain(&self.lost).map(|entry| entry.dot);
        // The id is a sum, so it is the same in whatever order a node met the events.
        dots.fold(self.outcome as u64, |id, dot| id.wrapping_add(mix(dot.origin.0 ^ mix(dot.seq))))
    }

    fn bytes(&self) -> usize {
        let values = self.kept.iter().chain(&self.lost).map(|entry| entry.value.as_deref());
        128 + self.key.len() + values.map(|value| 64 + value.map_or(0, <[u8]>::len)).sum::<usize>()
    }
}

/// The newest conflicts of one table, up to a memory limit.
#[derive(Default, Debug)]
pub struct ConflictLog {
    limit: usize,
    bytes: usize,
    /// Number of conflicts ever noted, and so the position of the next one.
    noted: u64,
    dropped: u64,
    retracted: u64,
    entries: BTreeMap<u64, Conflict>,
    /// The ledger entry of each discarded event. If an op arrives whose writer had seen the event,
    /// there was no conflict, and the entry is corrected.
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

    /// Number of conflicts ever noted, retracted ones included.
    pub fn noted(&self) -> u64 {
        self.noted
    }

    /// Number of conflicts that were evicted to make room for newer ones.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Number of conflicts that were retracted: a writer turned out to have seen the discarded
    /// events.
    pub fn retracted(&self) -> u64 {
        self.retracted
    }

    /// Memory used by the ledger, and its limit, in bytes.
    pub fn bytes(&self) -> (usize, usize) {
        (self.bytes, self.limit)
    }

    pub(crate) fn note(&mut self, mut conflict: Conflict) {
        conflict.id = conflict.compute_id();
        self.bytes += conflict.bytes();
        // Only discards can be retracted later. An outcome replaced its siblings on purpose.
        if conflict.outcome == Outcome::Discarded {
            self.discarded.extend(conflict.lost.iter().map(|lost| (lost.dot, self.noted)));
        }
        self.entries.insert(self.noted, conflict);
        self.noted += 1;
        // The newest conflicts are of most use to an operator.
        while self.bytes > self.limit {
            let Some(oldest) = self.entries.keys().next().copied() else { break };
            self.remove(oldest);
            self.dropped += 1;
        }
    }

    /// Removes the event `dot` from its ledger entry, because a writer turned out to have seen the
    /// event: it was overwritten, not discarded.
    pub(crate) fn retract(&mut self, dot: Dot) {
        let Some(at) = self.discarded.remove(&dot) else { return };
        let Some(conflict) = self.entries.get_mut(&at) else { return };
        self.bytes -= conflict.bytes();
        conflict.lost.retain(|lost| lost.dot != dot);
        // The id is a sum over the events. Recompute it to match nodes that never recorded the
        // retracted event.
        conflict.id = conflict.compute_id();
        self.bytes += conflict.bytes();
        if conflict.lost.is_empty() {
            self.remove(at);
            self.retracted += 1;
        }
    }

    /// Notes that the unresolved conflict of `key` was decided.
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
                // A newer ledger entry may contain the same event. The index then points to that
                // entry, and must stay.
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
            "larger than all there is room for"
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
