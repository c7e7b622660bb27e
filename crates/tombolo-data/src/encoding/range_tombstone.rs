//! Reaches: the version vectors by which one record deletes all members of a large collection.
//!
//! Such a record is a *clear marker*. Its name is the reach of the members that the deleter had, so
//! it removes what the deleter saw, and nothing that was written concurrently.

use super::{CounterShard, PartKey};
use tombolo_core::{Dot, EntryRef, Incarnation, Stamp};

/// For each origin, its latest write to the members of one collection.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TombstoneRange(Vec<LatestWrite>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LatestWrite {
    origin: Incarnation,
    seq: u64,
    /// The stamp of the latest value, by which renewals name it.
    stamp: Stamp,
}

impl LatestWrite {
    fn none(origin: Incarnation) -> LatestWrite {
        LatestWrite { origin, seq: 0, stamp: Stamp(0) }
    }
}

impl TombstoneRange {
    /// Parses the name of a clear marker. Bytes that are no reach cover nothing.
    pub fn parse(name: &[u8]) -> TombstoneRange {
        let (numbers, _) = name.as_chunks::<8>();
        let latest = numbers.as_chunks::<3>().0.iter().map(|latest| {
            let [origin, seq, stamp] = latest.map(u64::from_be_bytes);
            LatestWrite { origin: Incarnation(origin), seq, stamp: Stamp(stamp) }
        });
        TombstoneRange(latest.collect())
    }

    /// Encodes the reach as the name of a clear marker.
    pub fn to_bytes(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|it| [it.origin.0, it.seq, it.stamp.0]);
        numbers.flat_map(u64::to_be_bytes).collect()
    }

    /// Returns true if the reach covers nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last dot of each origin that the reach covers.
    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|it| Dot { origin: it.origin, seq: it.seq })
    }

    fn of(&self, origin: Incarnation) -> LatestWrite {
        self.0.iter().copied().find(|it| it.origin == origin).unwrap_or(LatestWrite::none(origin))
    }

    /// Returns true if a clear marker with this reach removes `version` of the record `part`.
    pub fn covers(&self, part: PartKey<'_>, version: &EntryRef<'_>) -> bool {
        // A renewal goes with its value (rule 9). A stamp far after the renewal's own came from a
        // wrong clock, and would cover values that were written since.
        let updates_covered_value = version.mark.original.is_some_and(|original| {
            let latest = self.of(original.origin).stamp;
            original.stamp <= latest && !latest.millis().is_far_after(version.stamp.millis())
        });
        // The writes of an open transaction have the number 0.
        let is_covered = (1..=self.of(version.dot.origin).seq).contains(&version.dot.seq);
        (is_covered || updates_covered_value) && is_removable(part, version)
    }

    /// Returns true if this reach covers the dots of all events that `other` covers.
    pub fn includes(&self, other: &TombstoneRange) -> bool {
        other.0.iter().all(|theirs| {
            let mine = self.of(theirs.origin);
            theirs.seq <= mine.seq && theirs.stamp <= mine.stamp
        })
    }

    /// Extends the reach so that it includes `other`.
    pub fn merge(&mut self, other: &TombstoneRange) {
        for theirs in &other.0 {
            match self.0.iter_mut().find(|mine| mine.origin == theirs.origin) {
                Some(mine) => {
                    mine.seq = mine.seq.max(theirs.seq);
                    mine.stamp = mine.stamp.max(theirs.stamp);
                }
                None => self.0.push(*theirs),
            }
        }
    }
}

/// Returns true for the events that a marker can remove. A reset must outlast the marker, to cancel
/// the increments in a later version of its sum.
#[inline]
fn is_removable(part: PartKey<'_>, version: &EntryRef<'_>) -> bool {
    part.role.of().is_some() && version.value.is_some_and(|value| !part.is_reset(value))
}

/// Keeps the [`TombstoneRange`] of a collection while its records change. It has an entry only for
/// the processes whose writes the collection still holds.
#[derive(Clone, Debug, Default)]
pub struct OriginTally {
    origins: Vec<OriginCounts>,
    /// Number of sums that every process must reset to remove them.
    shared_shards: u32,
}

/// The part of a [`OriginTally`] that removing an event does not restore; from
/// [`OriginTally::savepoint`].
#[derive(Clone, Copy, Debug)]
pub struct TallySavepoint(Option<LatestWrite>);

#[derive(Clone, Copy, Debug)]
struct OriginCounts {
    latest: LatestWrite,
    /// Number of events whose dot or original is of this origin.
    versions: u32,
    /// Number of sums that all processes but this origin must reset to remove them.
    shards: u32,
}

impl OriginCounts {
    #[inline]
    fn is_used(&self) -> bool {
        self.versions > 0 || self.shards > 0
    }
}

#[inline(always)]
fn adjust(count: &mut u32, by: i32) {
    *count = count.checked_add_signed(by).expect("a lost event was counted");
}

impl OriginTally {
    /// Counts an event that the record `part` has gained.
    #[inline]
    pub fn add(&mut self, part: PartKey<'_>, version: &EntryRef<'_>) {
        self.count(&part, version, 1);
    }

    /// Stops counting an event that the record `part` has lost.
    #[inline]
    pub fn remove(&mut self, part: PartKey<'_>, version: &EntryRef<'_>) {
        self.count(&part, version, -1);
        if !self.origins.iter().all(OriginCounts::is_used) {
            self.drop_unused();
        }
    }

    #[cold]
    fn drop_unused(&mut self) {
        self.origins.retain(OriginCounts::is_used);
    }

    fn count(&mut self, part: &PartKey<'_>, version: &EntryRef<'_>, by: i32) {
        // The writes of an open transaction have the number 0, and no marker can name them.
        if version.dot.seq == 0 {
            return;
        }
        if part.role.is_shard() {
            self.count_shard(part.name, version, by);
        }
        if !is_removable(*part, version) {
            return;
        }
        let of_dot = self.of(version.dot.origin);
        adjust(&mut of_dot.versions, by);
        of_dot.latest.seq = of_dot.latest.seq.max(version.dot.seq);
        let original = version.original();
        let of_value =
            if original.origin == version.dot.origin { of_dot } else { self.of(original.origin) };
        adjust(&mut of_value.versions, by);
        of_value.latest.stamp = of_value.latest.stamp.max(original.stamp);
    }

    #[inline(never)]
    fn count_shard(&mut self, name: &[u8], version: &EntryRef<'_>, by: i32) {
        if CounterShard::needs_reset(version.dot.origin, name, *version) {
            adjust(&mut self.shared_shards, by);
        } else if !version.value.is_some_and(CounterShard::is_frozen) {
            adjust(&mut self.of(version.dot.origin).shards, by);
        }
    }

    #[inline(always)]
    fn of(&mut self, origin: Incarnation) -> &mut OriginCounts {
        match self.origins.iter().position(|it| it.latest.origin == origin) {
            Some(at) => &mut self.origins[at],
            None => self.add_origin(origin),
        }
    }

    #[cold]
    fn add_origin(&mut self, origin: Incarnation) -> &mut OriginCounts {
        // Nearly every collection has one writer, and a `Vec` would reserve room for four.
        self.origins.reserve_exact(1);
        self.origins.push(OriginCounts {
            latest: LatestWrite::none(origin),
            versions: 0,
            shards: 0,
        });
        self.origins.last_mut().expect("it was just added")
    }

    /// Returns what [`OriginTally::roll_back`] needs to undo an edit that adds the event `new`.
    #[inline]
    pub fn savepoint(&self, new: Option<&EntryRef<'_>>) -> TallySavepoint {
        let mut all = self.origins.iter().map(|it| it.latest);
        TallySavepoint(new.and_then(|new| all.find(|it| it.origin == new.dot.origin)))
    }

    /// Lowers the reach to what it was at `savepoint`. The tally must count the same events again
    /// as it did then.
    pub fn roll_back(&mut self, savepoint: TallySavepoint) {
        if let Some(latest) = savepoint.0 {
            self.of(latest.origin).latest = latest;
        }
    }

    /// Returns a reach that covers all events.
    pub fn range(&self) -> TombstoneRange {
        TombstoneRange(
            self.origins.iter().filter(|it| it.versions > 0).map(|it| it.latest).collect(),
        )
    }

    /// Returns false if [`CounterShard::needs_reset`] holds for none of the sums.
    pub(crate) fn may_need_resets(&self, remover: Incarnation) -> bool {
        self.shared_shards > 0
            || self.origins.iter().any(|it| it.shards > 0 && it.latest.origin != remover)
    }
}
