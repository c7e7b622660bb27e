//! The live dots of one origin.

use alloc::borrow::Cow;
use alloc::vec::Vec;
use roaring::RoaringTreemap;

/// A set of sequence numbers of one origin, compressed.
pub type DotSet = RoaringTreemap;

/// Number of removals that are applied to the set together.
const GATHERED: usize = 64;

/// The sequence numbers of an origin's live dots, tombstones included.
///
/// Every overwrite removes a number at a random place, which in a large table is a cache miss. So
/// removals are gathered and applied in one loop, in which the processor overlaps their misses.
#[derive(Default, Debug)]
pub(super) struct LiveDots {
    set: DotSet,
    /// Numbers that were removed, and may still be in `set`.
    removed: Vec<u64>,
    /// Upper bound of the numbers. Most arriving dots are higher, which saves a lookup in `set`.
    highest: u64,
}

impl LiveDots {
    pub(super) fn insert(&mut self, seq: u64) {
        self.set.insert(seq);
        if seq <= self.highest {
            // A repair removes a dot and adds it again. Cancel that removal, or it would delete the
            // new dot later.
            self.removed.retain(|removed| *removed != seq);
        }
        self.highest = self.highest.max(seq);
    }

    pub(super) fn remove(&mut self, seq: u64) {
        // A higher number is not in the set, and `insert` would not cancel its removal.
        if seq <= self.highest {
            self.removed.push(seq);
        }
        debug_assert!(self.removed.len() <= GATHERED);
        if self.removed.len() == GATHERED {
            self.apply_removals();
        }
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        seq <= self.highest && self.set.contains(seq) && !self.removed.contains(&seq)
    }

    pub(super) fn len(&self) -> u64 {
        self.set.difference_len(&self.removed.iter().collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the numbers as a set. This copies the set while removals are gathered.
    pub(super) fn to_set(&self) -> Cow<'_, DotSet> {
        let mut set = Cow::Borrowed(&self.set);
        for seq in &self.removed {
            set.to_mut().remove(*seq);
        }
        set
    }

    /// Returns the numbers above `seq`.
    pub(super) fn above(&self, seq: u64) -> DotSet {
        // Usually there are none. The set may be large, so check that before copying it.
        if self.set.max().is_none_or(|max| max <= seq) {
            return DotSet::new();
        }
        let mut above = self.to_set().into_owned();
        above.remove_range(0..=seq);
        above
    }

    /// Applies the gathered removals, and frees the memory that is not in use.
    pub(super) fn shrink(&mut self) {
        self.apply_removals();
        self.removed = Vec::new();
        if self.set.is_empty() {
            // A set that was emptied would keep its memory.
            self.set = DotSet::new();
        }
    }

    fn apply_removals(&mut self) {
        for seq in self.removed.drain(..) {
            self.set.remove(seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn gathered_removals_are_never_visible(
            changes in prop::collection::vec((any::<bool>(), 1..400u64), 0..1_200),
            shrinks_at in 0..1_200usize,
        ) {
            let mut live = LiveDots::default();
            let mut plain = DotSet::new();
            for (step, (removes, seq)) in changes.into_iter().enumerate() {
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
                prop_assert!(live.removed.len() < GATHERED);
            }
            prop_assert_eq!(&*live.to_set(), &plain);
            plain.remove_range(0..=200);
            prop_assert_eq!(live.above(200), plain);
        }
    }
}
