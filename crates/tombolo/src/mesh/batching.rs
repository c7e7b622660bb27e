//! Size of the largest group of writers and requests that wait for the peers at once.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Smallest number of waiting writers that is split into halves. Below it, an early flush costs
/// more than it gains.
const LEAST: usize = 16;

/// Number of writers and requests that wait for the same acknowledgement.
///
/// One acknowledgement releases all waiting writers, and they write again together. So either the
/// writers or the peers would be idle at any time. To keep both busy, the writers are split into
/// two halves: one writes while the other waits. A flush is therefore due as soon as half of the
/// writers have queued something.
#[derive(Default)]
pub(crate) struct Batching {
    /// Peak number of waiters in the current tick period (`now`) and in the previous one
    /// (`before`).
    now: AtomicUsize,
    before: AtomicUsize,
}

impl Batching {
    /// Notes that `waiting` writers or requests wait for the same acknowledgement.
    pub(crate) fn note(&self, waiting: usize) {
        // The peak rarely changes, and a load is cheaper than a read-modify-write.
        if waiting > self.now.load(Relaxed) {
            self.now.fetch_max(waiting, Relaxed);
        }
    }

    /// Begins a new period, and forgets the one before the last.
    pub(crate) fn tick(&self) {
        self.before.store(self.now.swap(0, Relaxed), Relaxed);
    }

    /// Returns half the peak number of waiters, or `None` if they are too few to split.
    pub(crate) fn half(&self) -> Option<usize> {
        let crowd = self.now.load(Relaxed).max(self.before.load(Relaxed));
        (crowd >= LEAST).then_some(crowd.div_ceil(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_largest_crowd_of_late_counts() {
        let crowd = Batching::default();
        assert_eq!(crowd.half(), None);
        crowd.note(LEAST - 1);
        assert_eq!(crowd.half(), None, "a small one is not divided");
        [31, 63, 20].iter().for_each(|waiting| crowd.note(*waiting));
        assert_eq!(crowd.half(), Some(32));
        crowd.tick();
        crowd.note(17);
        assert_eq!(crowd.half(), Some(32));
        crowd.tick();
        assert_eq!(crowd.half(), Some(9), "the larger one is long ago");
        crowd.tick();
        assert_eq!(crowd.half(), None);
    }
}
