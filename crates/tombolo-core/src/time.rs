//! Time as data: nothing in this crate reads a clock.

/// Wall-clock milliseconds since the Unix epoch, as the driver read them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Millis(pub u64);

impl Millis {
    /// Milliseconds from `earlier` to `self`; zero if `earlier` is not before it.
    pub fn since(self, earlier: Millis) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns true if this time is so far after `now` that it must come from a wrong clock.
    #[inline]
    pub fn is_far_after(self, now: Millis) -> bool {
        self.since(now) > 60_000
    }

    /// The time `span` milliseconds later, saturating at the maximum.
    pub fn plus(self, span: u64) -> Millis {
        Millis(self.0.saturating_add(span))
    }
}

/// A hybrid logical clock stamp (Kulkarni et al. 2014): 48 bits of milliseconds, 16 of a counter.
///
/// Stamps order concurrent writes. They are used for nothing else. So a wrong clock may let the
/// wrong one of two concurrent writes win, but it never loses or revives a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The wall-clock part of the stamp.
    #[inline]
    pub fn millis(self) -> Millis {
        Millis(self.0 >> 16)
    }
}

// MERGED: The hybrid logical clock.

/// A hybrid logical clock (Kulkarni et al. 2014) that is told the time instead of reading it.
#[derive(Clone, Debug, Default)]
pub struct HybridClock {
    last: Timestamp,
}

impl HybridClock {
    /// A stamp higher than every stamp given out or observed before, near `now` if the wall clock
    /// allows. Stamps keep growing even if the wall clock jumps back.
    #[inline]
    pub fn next(&mut self, now: Millis) -> Timestamp {
        // The lowest 16 bits count the writes of one millisecond. If they overflow, the stamp runs
        // into the next millisecond, and the order still holds.
        self.last = Timestamp(self.last.0.saturating_add(1).max(now.0 << 16));
        self.last
    }

    /// Forgets all stamps if the highest one comes from a clock that was far ahead.
    #[inline]
    pub fn rewind_to(&mut self, now: Millis) {
        if self.last.millis().is_far_after(now) {
            self.last = Timestamp::default();
        }
    }

    /// The highest stamp given out or observed.
    #[inline]
    pub fn last(&self) -> Timestamp {
        self.last
    }

    /// Makes every later stamp higher than `timestamp`.
    #[inline]
    pub fn observe(&mut self, timestamp: Timestamp) {
        self.last = self.last.max(timestamp);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_grow_when_the_wall_clock_jumps_back() {
        let mut clock = HybridClock::default();
        let first = clock.next(Millis(1_000));
        let second = clock.next(Millis(10));
        clock.observe(Timestamp(5_000 << 16));
        let third = clock.next(Millis(11));
        assert!(first < second && second < third);
        assert_eq!(third.millis(), Millis(5_000));
    }
}
