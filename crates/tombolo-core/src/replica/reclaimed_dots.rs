//! The dots of expired records that were freed, and that another node may have kept alive
//! (rule 18).

use crate::causality::{Dot, DotSet, Dots, VersionVector};
use crate::id::Incarnation;
use core::mem;

/// The reclaimed dots of a table. Each is in one of four generations.
#[derive(Default, Debug)]
pub struct ReclaimedDots {
    /// The dots since the last rotation.
    fresh: Dots,
    /// The dots of the period before.
    aging: Dots,
    /// Older dots that a node without a link may have.
    kept: Dots,
    /// Kept dots that have outgrown their budget.
    retiring: Dots,
    /// `seen` when they did so.
    retired_at: VersionVector,
    /// The writes that a node without a link may have, whether or not it is still a member.
    shared: VersionVector,
    /// True if such a node may have any write that this node has now.
    is_possibly_shared: bool,
    /// See [`ReclaimedDots::take_news`].
    news: Dots,
}

impl ReclaimedDots {
    fn generations(&self) -> [&Dots; 4] {
        [&self.fresh, &self.aging, &self.kept, &self.retiring]
    }

    /// Returns true if no dot is reclaimed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.generations().iter().all(|dots| dots.is_empty())
    }

    /// Returns true if `dot` is reclaimed.
    pub fn contains(&self, dot: Dot) -> bool {
        self.generations().iter().any(|dots| dot.is_in(dots))
    }

    /// Returns a copy of all dots.
    pub fn to_dots(&self) -> Dots {
        self.beyond(&Dots::new())
    }

    /// Returns the dots that are not among the `known`.
    pub fn beyond(&self, known: &Dots) -> Dots {
        let mut all = Dots::new();
        for (origin, dots) in self.generations().into_iter().flatten() {
            let new = known.get(origin).map_or_else(|| dots.clone(), |known| dots - known);
            if !new.is_empty() {
                *all.entry(*origin).or_default() |= new;
            }
        }
        all
    }

    /// Returns true if a rotation would move or drop a dot.
    pub fn is_aging(&self) -> bool {
        !self.fresh.is_empty() || !self.aging.is_empty()
    }

    /// Returns the dots that this node has freed since the last call, also those that are live
    /// again or dead by now.
    pub(crate) fn take_news(&mut self) -> Dots {
        mem::take(&mut self.news)
    }

    pub(super) fn insert(&mut self, dot: Dot) {
        for dots in [&mut self.fresh, &mut self.news] {
            dots.entry(dot.origin).or_default().insert(dot.seq);
        }
    }

    pub(super) fn insert_all(&mut self, origin: Incarnation, dots: DotSet) {
        if !dots.is_empty() {
            *self.fresh.entry(origin).or_default() |= dots;
        }
    }

    /// Returns true if `dot` was reclaimed.
    pub(super) fn remove(&mut self, dot: Dot) -> bool {
        self.change(dot.origin, |dots| dots.remove(dot.seq))
    }

    /// Calls `change` with each generation's dots of `origin`. It may only remove some, and
    /// returns true if it has. Returns true if any call did.
    pub(super) fn change(
        &mut self,
        origin: Incarnation,
        change: impl Fn(&mut DotSet) -> bool,
    ) -> bool {
        let mut has_removed = false;
        for all in [&mut self.fresh, &mut self.aging, &mut self.kept, &mut self.retiring] {
            let Some(dots) = all.get_mut(&origin) else { continue };
            has_removed |= change(dots);
            if dots.is_empty() {
                all.remove(&origin);
            }
        }
        has_removed
    }

    /// Notes that a node which has no link may have all writes up to now.
    pub fn note_possibly_shared(&mut self) {
        self.is_possibly_shared = true;
    }

    /// Ends a period: the dots of the one before are kept if another node may have them, and are
    /// dead otherwise. Returns the number of kept dots that were dropped because they took more
    /// than `budget` bytes.
    pub fn rotate(&mut self, seen: VersionVector, stable: &VersionVector, budget: usize) -> u64 {
        if mem::take(&mut self.is_possibly_shared) {
            self.shared.clone_from(&seen);
        }
        let aged = mem::replace(&mut self.aging, mem::take(&mut self.fresh));
        // Only a client's write can follow the retirement, so a node without clients drops nothing.
        let follows = |(origin, dots): (&Incarnation, &DotSet)| {
            dots.rank(stable.seq_of(*origin)) > dots.rank(self.retired_at.seq_of(*origin))
        };
        let dropped =
            if aged.iter().any(follows) { mem::take(&mut self.retiring) } else { Dots::new() };
        for (origin, mut dots) in aged {
            // A dot beyond `seen` came with a sync that broke off, so its peer has lost the link.
            let shared = self.shared.seq_of(origin);
            let seen = seen.seq_of(origin);
            if shared < seen {
                dots.remove_range(shared + 1..=seen);
            }
            if !dots.is_empty() {
                *self.kept.entry(origin).or_default() |= dots;
            }
        }
        let bytes: u64 = self.kept.values().map(bytes_of).sum();
        if bytes > budget as u64 && self.retiring.is_empty() {
            self.retiring = mem::take(&mut self.kept);
            self.retired_at = seen;
        }
        dropped.values().map(DotSet::len).sum()
    }
}

/// The memory of a set, without the small part that each of its containers takes.
fn bytes_of(dots: &DotSet) -> u64 {
    let parts = dots.bitmaps().map(|(_, bitmap)| bitmap.statistics());
    let bitsets = |count: u32| u64::from(count) << 13;
    let bytes = parts.map(|it| {
        it.n_bytes_array_containers + it.n_bytes_run_containers + bitsets(it.n_bitset_containers)
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Incarnation = Incarnation(1);

    fn dot(seq: u64) -> Dot {
        Dot { origin: ORIGIN, seq }
    }

    /// Rotates until no dot ages any more. Returns the number of dots dropped for the budget.
    fn age(reclaimed: &mut ReclaimedDots, seen: u64, stable: u64, budget: usize) -> u64 {
        let vector = |seq| VersionVector::from_iter([(ORIGIN, seq)]);
        (0..2).map(|_| reclaimed.rotate(vector(seen), &vector(stable), budget)).sum()
    }

    #[test]
    fn only_dots_from_before_a_disturbance_outlast_two_periods() {
        let mut reclaimed = ReclaimedDots::default();
        reclaimed.note_possibly_shared();
        age(&mut reclaimed, 5, 0, 1_000);
        [5, 6].into_iter().for_each(|seq| reclaimed.insert(dot(seq)));
        age(&mut reclaimed, 9, 9, 1_000);
        assert!(reclaimed.contains(dot(5)) && !reclaimed.contains(dot(6)));
        assert!(!reclaimed.is_aging());
    }

    #[test]
    fn a_dot_that_came_ahead_of_its_turn_is_kept() {
        let mut reclaimed = ReclaimedDots::default();
        [5, 6].into_iter().for_each(|seq| reclaimed.insert(dot(seq)));
        age(&mut reclaimed, 5, 0, 1_000);
        assert!(!reclaimed.contains(dot(5)) && reclaimed.contains(dot(6)));
    }

    #[test]
    fn dots_beyond_the_budget_stay_until_a_later_write_is_reclaimed_and_stable() {
        let mut reclaimed = ReclaimedDots::default();
        for seq in [1, 2] {
            reclaimed.note_possibly_shared();
            reclaimed.insert(dot(seq));
            assert_eq!(age(&mut reclaimed, 5, 5, 0), 0, "no client has written");
        }
        reclaimed.insert(dot(6));
        assert_eq!(age(&mut reclaimed, 7, 5, 0), 0, "a member is away");
        reclaimed.insert(dot(7));
        assert_eq!(age(&mut reclaimed, 7, 7, 0), 1);
        assert!(!reclaimed.contains(dot(1)) && reclaimed.contains(dot(2)));
    }
}
