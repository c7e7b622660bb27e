//! The set of reclaimed dots, and how long each stays in it (rule "Expired collections").
//!
//! A node *reclaims* an expired record: it frees the record, but keeps the dot in this set. If
//! another node has extended the TTL concurrently, a sync restores the record. A dot that leaves
//! the set is dead, and its record can no longer return.
//!
//! The set must not grow for ever, so the dots age in four *generations*. A periodic *rotation*
//! moves them from one generation to the next. For example, node A reclaims A.7. The dot is
//! `fresh`, becomes `aging` at the next rotation, and is dropped at the second rotation, about a
//! minute later.
//!
//! But if node C had A.7 when its link broke, C may still extend the TTL, so the dot moves to
//! `kept` instead. When `kept` exceeds its memory budget, its dots become `retiring`. The retiring
//! dots are dropped once a later write has been reclaimed and is stable.

use crate::causality::{Dot, DotSet, Dots, VersionVector};
use crate::id::Incarnation;
use core::mem;

/// The dots of the records that this node has freed as expired, and that a sync may still restore.
/// Each dot is in one of four generations, by its age. [`ReclaimedDots::rotate`] moves the dots on,
/// and finally drops them.
#[derive(Default, Debug)]
pub struct ReclaimedDots {
    /// The dots that were reclaimed since the last call of [`ReclaimedDots::rotate`].
    fresh: Dots,
    /// The dots that were reclaimed between the last two calls of [`ReclaimedDots::rotate`].
    aging: Dots,
    /// Dots that are older than those in `aging`. They stay restorable, because a disconnected node
    /// may still have their records.
    kept: Dots,
    /// The dots that were in `kept` when that set exceeded its memory budget, and that are about to
    /// be dropped. [`ReclaimedDots::rotate`] drops them once a write that is newer than
    /// `retired_at` has been reclaimed too, and is stable.
    retiring: Dots,
    /// `seen` at the time when `retiring` was filled.
    retired_at: VersionVector,
    /// The writes that a disconnected node may have, even a node that was removed from the
    /// membership. If such a write is reclaimed, its dot ends up in `kept`.
    shared: VersionVector,
    /// True if a disconnected node may have any write that this node has now. The next call of
    /// [`ReclaimedDots::rotate`] then sets `shared` to the table's `seen`.
    is_possibly_shared: bool,
    /// The dots that this node has reclaimed since [`ReclaimedDots::take_news`].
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

    /// Returns the reclaimed dots that are not in `known`.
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

    /// Returns true if there are recently reclaimed dots, which [`ReclaimedDots::rotate`] has yet
    /// to move to an older generation or to drop.
    pub fn is_aging(&self) -> bool {
        !self.fresh.is_empty() || !self.aging.is_empty()
    }

    /// Returns the dots that this node has reclaimed since the last call, including those that were
    /// restored or have died since.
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

    /// Removes `dot`. Returns true if it was in the set.
    pub(super) fn remove(&mut self, dot: Dot) -> bool {
        self.change(dot.origin, |dots| dots.remove(dot.seq))
    }

    /// Calls `change` with each generation's dots of `origin`. `change` may only remove dots, and
    /// returns true if it has removed any. Returns true if any of the calls did.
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

    /// Records that a disconnected node may have all writes so far, for example because a link has
    /// just broken. That node may extend their TTL. So if those writes are reclaimed, their dots
    /// stay restorable, instead of being dropped after about a minute.
    pub fn note_possibly_shared(&mut self) {
        self.is_possibly_shared = true;
    }

    /// Ages the dots by one step: those in `fresh` move to `aging`. The dots that were in `aging`
    /// move to `kept` if a disconnected node may have their records. Otherwise they are dropped, so
    /// that no sync can restore their records any more.
    ///
    /// `budget` is the memory limit of `kept`, in bytes. Returns the number of dots that were
    /// dropped now because they had exceeded that limit.
    pub fn rotate(&mut self, seen: VersionVector, stable: &VersionVector, budget: usize) -> u64 {
        if mem::take(&mut self.is_possibly_shared) {
            self.shared.clone_from(&seen);
        }
        let aged = mem::replace(&mut self.aging, mem::take(&mut self.fresh));
        // Drop the `retiring` dots only once a write after `retired_at` has been reclaimed and is
        // stable. So a node without clients never drops them, and can still get the records back.
        let follows = |(origin, dots): (&Incarnation, &DotSet)| {
            dots.rank(stable.seq_of(*origin)) > dots.rank(self.retired_at.seq_of(*origin))
        };
        let dropped =
            if aged.iter().any(follows) { mem::take(&mut self.retiring) } else { Dots::new() };
        for (origin, mut dots) in aged {
            // Keep the dots whose records a disconnected node may have. These are the dots that
            // `shared` covers, and also the dots beyond `seen`. The latter came with a sync that
            // broke off, so their sender has lost its link.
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

/// Returns the bytes that a set takes, without the small overhead of each Roaring container.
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
    fn a_dot_that_arrived_out_of_order_is_kept() {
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
        assert_eq!(age(&mut reclaimed, 7, 5, 0), 0, "a node is down");
        reclaimed.insert(dot(7));
        assert_eq!(age(&mut reclaimed, 7, 7, 0), 1);
        assert!(!reclaimed.contains(dot(1)) && reclaimed.contains(dot(2)));
    }
}
