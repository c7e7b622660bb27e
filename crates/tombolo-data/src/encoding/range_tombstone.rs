//! Range tombstones, which delete a large collection with one write (rule "Range tombstones").
//!
//! Deleting a million elements one by one would block the table, and flood the links. But a flag
//! that says "this key is deleted" would also remove elements that another node adds concurrently.
//!
//! So `DEL` writes one record whose name is a version vector of the elements that the deleter had:
//! a [`TombstoneRange`]. For example, node A deletes a set whose latest elements have the dots
//! A.900 and B.40. The tombstone removes all elements of that set with dots up to these two. An
//! element that node B adds concurrently as B.41 survives.
//!
//! To know that range without reading all elements, the store keeps an [`OriginTally`] for each
//! large collection.

use super::{CounterShard, Subkey};
use tombolo_core::{Dot, EntryRef, Incarnation, Timestamp};

/// The writes that a range tombstone deletes: for each origin, all writes to the collection up to
/// the latest one named here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TombstoneRange(Vec<LatestWrite>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LatestWrite {
    origin: Incarnation,
    seq: u64,
    /// The HLC timestamp of the origin's latest value. A TTL update has a new dot, and refers to
    /// the value that it updates by this timestamp.
    timestamp: Timestamp,
}

impl LatestWrite {
    fn none(origin: Incarnation) -> LatestWrite {
        LatestWrite { origin, seq: 0, timestamp: Timestamp(0) }
    }
}

impl TombstoneRange {
    /// Parses the name of a range tombstone. Malformed bytes at the end are ignored.
    pub fn parse(name: &[u8]) -> TombstoneRange {
        let (numbers, _) = name.as_chunks::<8>();
        let latest = numbers.as_chunks::<3>().0.iter().map(|latest| {
            let [origin, seq, timestamp] = latest.map(u64::from_be_bytes);
            LatestWrite { origin: Incarnation(origin), seq, timestamp: Timestamp(timestamp) }
        });
        TombstoneRange(latest.collect())
    }

    /// Encodes the range as the name of a range tombstone.
    pub fn to_bytes(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|it| [it.origin.0, it.seq, it.timestamp.0]);
        numbers.flat_map(u64::to_be_bytes).collect()
    }

    /// Returns true if the range covers no write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the last covered dot of each origin.
    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|it| Dot { origin: it.origin, seq: it.seq })
    }

    fn of(&self, origin: Incarnation) -> LatestWrite {
        self.0.iter().copied().find(|it| it.origin == origin).unwrap_or(LatestWrite::none(origin))
    }

    /// Returns true if a tombstone with this range removes `version` of the record `subkey`.
    pub fn covers(&self, subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
        // The tombstone also removes a TTL update of a value that it removes
        // (rule "Expiry and clocks"). A TTL update has a new dot, and names its value by the
        // timestamp of the original write. So compare that timestamp with `latest`, the tombstone's
        // timestamp for that origin. Exception: if `latest` is far after the update's own
        // timestamp, `latest` came from a wrong clock. Ignore it then, or the tombstone would
        // remove values that were written after the delete.
        let updates_covered_value = version.meta.original.is_some_and(|original| {
            let latest = self.of(original.origin).timestamp;
            original.timestamp <= latest
                && !latest.millis().is_far_after(version.timestamp.millis())
        });
        // Uncommitted writes of a staged transaction have the sequence number 0, and are never
        // covered.
        let is_covered = (1..=self.of(version.dot.origin).seq).contains(&version.dot.seq);
        (is_covered || updates_covered_value) && is_removable(subkey, version)
    }

    /// Returns true if this range covers every write that `other` covers.
    pub fn includes(&self, other: &TombstoneRange) -> bool {
        other.0.iter().all(|theirs| {
            let mine = self.of(theirs.origin);
            theirs.seq <= mine.seq && theirs.timestamp <= mine.timestamp
        })
    }

    /// Extends the range so that it includes `other`.
    pub fn merge(&mut self, other: &TombstoneRange) {
        for theirs in &other.0 {
            match self.0.iter_mut().find(|mine| mine.origin == theirs.origin) {
                Some(mine) => {
                    mine.seq = mine.seq.max(theirs.seq);
                    mine.timestamp = mine.timestamp.max(theirs.timestamp);
                }
                None => self.0.push(*theirs),
            }
        }
    }
}

/// Returns true if a range tombstone can remove this version: it is an element, or a counter shard
/// with increments. A *reset*, the version by which `SET` or `DEL` cancels a shard's increments,
/// must stay. A later version of the shard repeats those increments, and the reset must cancel them
/// again.
#[inline]
fn is_removable(subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
    subkey.role.of().is_some() && version.value.is_some_and(|value| !subkey.is_reset(value))
}

/// Tracks the [`TombstoneRange`] of a collection while its records change, so that `DEL` need not
/// read them. The store reports every version that it adds or removes.
///
/// Invariant: `origins` has an entry exactly for those processes that have a counted version or
/// shard in the collection. So it does not grow with every restart.
#[derive(Clone, Debug, Default)]
pub struct OriginTally {
    origins: Vec<OriginCounts>,
    /// The number of counter shards for which [`CounterShard::needs_reset`] is true, whichever
    /// process removes them.
    shared_shards: u32,
}

/// The state for [`OriginTally::roll_back`]. Removing a version restores the counts, but does not
/// lower the origin's latest write, so that write is saved here.
#[derive(Clone, Copy, Debug)]
pub struct TallySavepoint(Option<LatestWrite>);

#[derive(Clone, Copy, Debug)]
struct OriginCounts {
    latest: LatestWrite,
    /// How many stored versions name this origin in their dot, plus how many name it as the origin
    /// of their original write.
    versions: u32,
    /// The number of this origin's own counter shards. The origin may simply delete them. Any other
    /// process must cancel them by a reset, because the origin may be incrementing them
    /// concurrently.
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
    /// Counts a version that was added to the record `subkey`.
    #[inline]
    pub fn add(&mut self, subkey: Subkey<'_>, version: &EntryRef<'_>) {
        self.count(&subkey, version, 1);
    }

    /// Stops counting a version that was removed from the record `subkey`.
    #[inline]
    pub fn remove(&mut self, subkey: Subkey<'_>, version: &EntryRef<'_>) {
        self.count(&subkey, version, -1);
        if !self.origins.iter().all(OriginCounts::is_used) {
            self.drop_unused();
        }
    }

    #[cold]
    fn drop_unused(&mut self) {
        self.origins.retain(OriginCounts::is_used);
    }

    fn count(&mut self, subkey: &Subkey<'_>, version: &EntryRef<'_>, by: i32) {
        // Uncommitted writes have the sequence number 0, and no tombstone can name them.
        if version.dot.seq == 0 {
            return;
        }
        if subkey.role.is_shard() {
            self.count_shard(subkey.name, version, by);
        }
        if !is_removable(*subkey, version) {
            return;
        }
        let of_dot = self.of(version.dot.origin);
        adjust(&mut of_dot.versions, by);
        of_dot.latest.seq = of_dot.latest.seq.max(version.dot.seq);
        let original = version.original();
        let of_value =
            if original.origin == version.dot.origin { of_dot } else { self.of(original.origin) };
        adjust(&mut of_value.versions, by);
        of_value.latest.timestamp = of_value.latest.timestamp.max(original.timestamp);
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
        // Nearly every collection has one writer, and a `Vec` would allocate for four.
        self.origins.reserve_exact(1);
        self.origins.push(OriginCounts {
            latest: LatestWrite::none(origin),
            versions: 0,
            shards: 0,
        });
        self.origins.last_mut().expect("it was just added")
    }

    /// Returns what [`OriginTally::roll_back`] needs to undo an edit that adds the version `new`.
    #[inline]
    pub fn savepoint(&self, new: Option<&EntryRef<'_>>) -> TallySavepoint {
        let mut all = self.origins.iter().map(|it| it.latest);
        TallySavepoint(new.and_then(|new| all.find(|it| it.origin == new.dot.origin)))
    }

    /// Lowers the range to what it was at `savepoint`. The caller must first undo its calls of
    /// `add` and `remove`.
    pub fn roll_back(&mut self, savepoint: TallySavepoint) {
        if let Some(latest) = savepoint.0 {
            self.of(latest.origin).latest = latest;
        }
    }

    /// Returns a range that covers all counted versions.
    pub fn range(&self) -> TombstoneRange {
        TombstoneRange(
            self.origins.iter().filter(|it| it.versions > 0).map(|it| it.latest).collect(),
        )
    }

    /// Returns false if it is certain that `remover` can delete every counter shard of the
    /// collection without writing a reset. See [`CounterShard::needs_reset`].
    pub(crate) fn may_need_resets(&self, remover: Incarnation) -> bool {
        self.shared_shards > 0
            || self.origins.iter().any(|it| it.shards > 0 && it.latest.origin != remover)
    }
}
