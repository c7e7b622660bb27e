//! The set of one origin's live dots, optimised for the write path.
//!
//! Every write adds one sequence number to such a set, and usually removes an older one. A
//! compressed (Roaring) bitmap stores millions of numbers in little memory, but single updates are
//! slow. So [`LiveDots`] keeps the latest numbers as plain bits, and batches the removals of older
//! ones.

use alloc::vec::Vec;
use core::iter;
use roaring::{RoaringBitmap, RoaringTreemap};

/// The number of removals that are applied to the compressed set in one batch.
const REMOVAL_BATCH: usize = 64;

/// Number of the latest sequence numbers that are kept as plain bits.
const RECENT_WINDOW: u64 = 4_096;

/// A set of sequence numbers of one origin, compressed.
pub type DotSet = RoaringTreemap;

/// The sequence numbers of an origin's live dots, tombstones included.
///
/// A dot of a busy key or a short queue is overwritten while its number is still in the plain bits
/// of `recent`, so the number never reaches the compressed `set`. Any other overwrite removes a
/// number at a random position of `set`, which in a large table is a cache miss. Those removals are
/// applied in batches, so that the processor can overlap their misses.
#[derive(Default, Debug)]
pub(crate) struct LiveDots {
    /// The numbers below `first`.
    set: DotSet,
    /// Numbers that were removed, and may still be in `set`.
    removed: Vec<u64>,
    /// The first number of `recent`. Invariant: `first` is a multiple of [`RECENT_WINDOW`].
    first: u64,
    /// A bit for each number from `first` on.
    recent: Vec<u64>,
}

impl LiveDots {
    #[inline]
    pub(crate) fn insert(&mut self, seq: u64) {
        match self.recent_word(seq) {
            Some(at) => self.recent[at] |= bit(seq),
            None => self.insert_outside_window(seq),
        }
    }

    fn insert_outside_window(&mut self, seq: u64) {
        if seq < self.first {
            self.set.insert(seq);
            // `Replica::repair` replaces a damaged value by removing its dot and adding the same
            // dot again. Cancel the batched removal, which would otherwise delete the dot later.
            return self.removed.retain(|removed| *removed != seq);
        }
        if seq - self.first >= RECENT_WINDOW {
            self.move_recent_to_set();
            self.first = seq / RECENT_WINDOW * RECENT_WINDOW;
        }
        self.recent.resize(((seq - self.first) / 64) as usize, 0);
        self.recent.push(bit(seq));
    }

    /// Adds the recent numbers to `set` in bulk. Appending them one by one takes ten times as long.
    fn move_recent_to_set(&mut self) {
        let bytes: Vec<u8> = self.recent.drain(..).flat_map(u64::to_le_bytes).collect();
        // Given exactly 4,096 numbers, `from_lsb0_bytes` builds a bitmap that does not compare
        // equal to a bitmap with the same numbers inserted one by one. Converting half of the
        // window at a time avoids that.
        let step = RECENT_WINDOW as usize / 2;
        for (half, offset) in bytes.chunks(step / 8).zip((0..RECENT_WINDOW as u32).step_by(step)) {
            let bitmap = RoaringBitmap::from_lsb0_bytes(self.first as u32 + offset, half);
            if !bitmap.is_empty() {
                self.set |= &DotSet::from_bitmaps([((self.first >> 32) as u32, bitmap)]);
            }
        }
    }

    /// Returns the index of the word of `recent` that has the bit of `seq`.
    #[inline]
    fn recent_word(&self, seq: u64) -> Option<usize> {
        let at = seq.checked_sub(self.first)? / 64;
        (at < self.recent.len() as u64).then_some(at as usize)
    }

    #[inline]
    pub(crate) fn remove(&mut self, seq: u64) {
        if let Some(at) = self.recent_word(seq) {
            self.recent[at] &= !bit(seq);
        } else if seq < self.first {
            self.removed.push(seq);
            if self.removed.len() == REMOVAL_BATCH {
                self.apply_removals();
            }
        }
    }

    #[inline]
    pub(crate) fn contains(&self, seq: u64) -> bool {
        match self.recent_word(seq) {
            Some(at) => self.recent[at] & bit(seq) != 0,
            None => seq < self.first && self.set.contains(seq) && !self.removed.contains(&seq),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        let recent: u32 = self.recent.iter().map(|word| word.count_ones()).sum();
        self.set.difference_len(&self.removed.iter().collect()) + u64::from(recent)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the numbers.
    pub(crate) fn to_set(&self) -> DotSet {
        let mut set = self.set.clone();
        for seq in &self.removed {
            set.remove(*seq);
        }
        set.extend(numbers(self.first, &self.recent));
        set
    }

    /// Returns the numbers above `seq`.
    pub(crate) fn above(&self, seq: u64) -> DotSet {
        // Usually there are none. The set may be large, so check that before copying it.
        if self.set.max().is_none_or(|max| max <= seq) {
            let passed = (seq.saturating_sub(self.first) / 64).min(self.recent.len() as u64);
            let rest =
                numbers(self.first.saturating_add(64 * passed), &self.recent[passed as usize..]);
            return rest.filter(|recent| *recent > seq).collect();
        }
        let mut above = self.to_set();
        above.remove_range(0..=seq);
        above
    }

    /// Applies the batched removals, and frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.apply_removals();
        self.removed = Vec::new();
        self.recent
            .truncate(self.recent.iter().rposition(|word| *word != 0).map_or(0, |at| at + 1));
        self.recent.shrink_to_fit();
        // A Roaring bitmap stores each range of 65,536 numbers in a container. A container that was
        // once full keeps its 8 KiB even for a single number. Cloning the set drops that spare
        // capacity.
        if self.set.is_empty() || self.is_wasteful() {
            self.set = self.set.clone();
        }
    }

    /// Returns true if a copy of the set would take less than half of its memory.
    fn is_wasteful(&self) -> bool {
        let mut allocated = 0;
        let mut needed = 0;
        for part in self.set.bitmaps().map(|(_, bitmap)| bitmap.statistics()) {
            // The library counts 4 bytes for each slot of an array, although a slot takes 2.
            allocated += part.n_bytes_array_containers / 2;
            needed += 2 * u64::from(part.n_values_array_containers);
            let bitsets = u64::from(part.n_bitset_containers) << 13;
            allocated += bitsets;
            needed += bitsets;
        }
        allocated > 2 * needed
    }

    fn apply_removals(&mut self) {
        for seq in self.removed.drain(..) {
            self.set.remove(seq);
        }
    }
}

#[inline]
fn bit(seq: u64) -> u64 {
    1 << (seq % 64)
}

/// Returns the numbers that have a bit in `words`, which begin at the number `first`.
fn numbers(first: u64, words: &[u64]) -> impl Iterator<Item = u64> {
    words.iter().zip(0..).flat_map(move |(word, at)| {
        let rests = iter::successors(Some(*word), |rest| Some(rest & rest.wrapping_sub(1)));
        let bits = rests.take_while(|rest| *rest != 0).map(u64::trailing_zeros);
        bits.map(move |bit| first + 64 * at + u64::from(bit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_few_survivors_do_not_keep_the_memory_of_all_writes() {
        let mut live = LiveDots::default();
        (1..200_000).for_each(|seq| live.insert(seq));
        assert!(!live.is_wasteful());
        (1..200_000).filter(|seq| seq % 50_000 != 0).for_each(|seq| live.remove(seq));
        assert!(live.is_wasteful());
        live.shrink();
        assert!(!live.is_wasteful());
        assert_eq!(live.len(), 3);
    }

    #[test]
    fn full_runs_of_recent_numbers_equal_the_plain_set() {
        for first in [1, RECENT_WINDOW, 1 << 16, (1 << 32) - RECENT_WINDOW - 1] {
            for length in [RECENT_WINDOW, RECENT_WINDOW + 1, 3 * RECENT_WINDOW] {
                let mut live = LiveDots::default();
                let numbers = (first..first + length).chain([1 << 40]);
                numbers.clone().for_each(|seq| live.insert(seq));
                assert_eq!(live.to_set(), numbers.collect::<DotSet>());
            }
        }
    }

    proptest! {
        #[test]
        fn recent_numbers_and_gathered_removals_read_as_a_set(
            changes in prop::collection::vec((any::<bool>(), 1..400u64), 0..1_200),
            gap in prop::sample::select(&[1, 30, u64::MAX / 399][..]),
            shrinks_at in 0..1_200usize,
        ) {
            let mut live = LiveDots::default();
            let mut plain = DotSet::new();
            for (step, (removes, seq)) in changes.into_iter().enumerate() {
                // Later steps use higher numbers.
                let seq = seq.min(step as u64) * gap;
                if removes {
                    plain.remove(seq);
                    live.remove(seq);
                } else {
                    plain.insert(seq);
                    live.insert(seq);
                }
                if step == shrinks_at {
                    live.shrink();
                }
                prop_assert_eq!(live.contains(seq), plain.contains(seq));
                prop_assert_eq!(live.len(), plain.len());
                prop_assert!(live.removed.len() < REMOVAL_BATCH);
            }
            prop_assert_eq!(&live.to_set(), &plain);
            for seq in [200, 390, 399].map(|seq| seq * gap) {
                plain.remove_range(0..=seq);
                prop_assert_eq!(&live.above(seq), &plain);
            }
        }
    }
}
