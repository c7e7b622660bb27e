//! Reaches: the version vectors by which one record deletes all members of a large collection.
//!
//! Such a record is a *clear marker*. Its name is the reach of the members that the deleter had, so
//! it removes what the deleter saw, and nothing that was written concurrently.

use super::{PartKey, Sum};
use tombolo_core::{Dot, EntryRef, Incarnation, Stamp};

/// For each origin, its latest write to the members of one collection.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Reach(Vec<Latest>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Latest {
    origin: Incarnation,
    seq: u64,
    /// The stamp of the latest value, by which renewals name it.
    stamp: Stamp,
}

impl Latest {
    fn none(origin: Incarnation) -> Latest {
        Latest { origin, seq: 0, stamp: Stamp(0) }
    }
}

impl Reach {
    /// Parses the name of a clear marker. Bytes that are no reach cover nothing.
    pub fn parse(name: &[u8]) -> Reach {
        let (numbers, _) = name.as_chunks::<8>();
        let latest = numbers.as_chunks::<3>().0.iter().map(|latest| {
            let [origin, seq, stamp] = latest.map(u64::from_be_bytes);
            Latest { origin: Incarnation(origin), seq, stamp: Stamp(stamp) }
        });
        Reach(latest.collect())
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

    fn of(&self, origin: Incarnation) -> Latest {
        self.0.iter().copied().find(|it| it.origin == origin).unwrap_or(Latest::none(origin))
    }

    /// Returns true if a clear marker with this reach removes `event` of the record `part`.
    pub fn covers(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        // A renewal goes with its value (rule 9). A stamp far after the renewal's own came from a
        // wrong clock, and would cover values that were written since.
        let renews_covered = event.mark.original.is_some_and(|original| {
            let latest = self.of(original.origin).stamp;
            original.stamp <= latest && !latest.millis().is_far_after(event.stamp.millis())
        });
        // The writes of an open transaction have the number 0.
        let is_covered = (1..=self.of(event.dot.origin).seq).contains(&event.dot.seq);
        (is_covered || renews_covered) && is_member(part, event)
    }

    /// Returns true if this reach covers the dots of all events that `other` covers.
    pub fn includes(&self, other: &Reach) -> bool {
        other.0.iter().all(|theirs| {
            let mine = self.of(theirs.origin);
            theirs.seq <= mine.seq && theirs.stamp <= mine.stamp
        })
    }

    /// Extends the reach so that it includes `other`.
    pub fn join(&mut self, other: &Reach) {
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
fn is_member(part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
    part.role.of().is_some() && event.value.is_some_and(|value| !part.is_reset(value))
}

/// Keeps the [`Reach`] of a collection while its records change. It has an entry only for the
/// processes whose writes the collection still holds.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    origins: Vec<Counted>,
    /// Number of sums that every process must reset to remove them.
    shared_sums: u32,
}

/// The part of a [`Tally`] that removing an event does not restore; from [`Tally::savepoint`].
#[derive(Clone, Copy, Debug)]
pub struct TallySavepoint(Option<Latest>);

#[derive(Clone, Copy, Debug)]
struct Counted {
    latest: Latest,
    /// Number of events whose dot or original is of this origin.
    events: u32,
    /// Number of sums that all processes but this origin must reset to remove them.
    sums: u32,
}

impl Counted {
    #[inline]
    fn is_used(&self) -> bool {
        self.events > 0 || self.sums > 0
    }
}

#[inline(always)]
fn step(count: &mut u32, by: i32) {
    *count = count.checked_add_signed(by).expect("a lost event was counted");
}

impl Tally {
    /// Counts an event that the record `part` has gained.
    #[inline]
    pub fn add(&mut self, part: PartKey<'_>, event: &EntryRef<'_>) {
        self.count(&part, event, 1);
    }

    /// Stops counting an event that the record `part` has lost.
    #[inline]
    pub fn remove(&mut self, part: PartKey<'_>, event: &EntryRef<'_>) {
        self.count(&part, event, -1);
        if !self.origins.iter().all(Counted::is_used) {
            self.drop_unused();
        }
    }

    #[cold]
    fn drop_unused(&mut self) {
        self.origins.retain(Counted::is_used);
    }

    fn count(&mut self, part: &PartKey<'_>, event: &EntryRef<'_>, by: i32) {
        // The writes of an open transaction have the number 0, and no marker can name them.
        if event.dot.seq == 0 {
            return;
        }
        if part.role.is_sum() {
            self.count_sum(part.name, event, by);
        }
        if !is_member(*part, event) {
            return;
        }
        let of_dot = self.of(event.dot.origin);
        step(&mut of_dot.events, by);
        of_dot.latest.seq = of_dot.latest.seq.max(event.dot.seq);
        let original = event.original();
        let of_value =
            if original.origin == event.dot.origin { of_dot } else { self.of(original.origin) };
        step(&mut of_value.events, by);
        of_value.latest.stamp = of_value.latest.stamp.max(original.stamp);
    }

    #[inline(never)]
    fn count_sum(&mut self, name: &[u8], event: &EntryRef<'_>, by: i32) {
        if Sum::needs_reset(event.dot.origin, name, *event) {
            step(&mut self.shared_sums, by);
        } else if !event.value.is_some_and(Sum::is_sealed) {
            step(&mut self.of(event.dot.origin).sums, by);
        }
    }

    #[inline(always)]
    fn of(&mut self, origin: Incarnation) -> &mut Counted {
        match self.origins.iter().position(|it| it.latest.origin == origin) {
            Some(at) => &mut self.origins[at],
            None => self.add_origin(origin),
        }
    }

    #[cold]
    fn add_origin(&mut self, origin: Incarnation) -> &mut Counted {
        // Nearly every collection has one writer, and a `Vec` would reserve room for four.
        self.origins.reserve_exact(1);
        self.origins.push(Counted { latest: Latest::none(origin), events: 0, sums: 0 });
        self.origins.last_mut().expect("it was just added")
    }

    /// Returns what [`Tally::roll_back`] needs to undo an edit that adds the event `new`.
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
    pub fn reach(&self) -> Reach {
        Reach(self.origins.iter().filter(|it| it.events > 0).map(|it| it.latest).collect())
    }

    /// Returns false if [`Sum::needs_reset`] holds for none of the sums.
    pub(crate) fn may_need_resets(&self, remover: Incarnation) -> bool {
        self.shared_sums > 0
            || self.origins.iter().any(|it| it.sums > 0 && it.latest.origin != remover)
    }
}
