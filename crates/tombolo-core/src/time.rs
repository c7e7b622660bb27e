//! Time as data: milliseconds, HLC timestamps, and the hybrid logical clock.
//!
//! Nothing in this crate reads a clock. The driver passes the time into each step, so that a
//! simulated run is reproducible.

/// A point in time, in milliseconds since the Unix epoch. Depending on the argument, it is a
/// reading of the driver's monotonic clock, of a wall clock, or the cluster time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Millis(pub u64);

impl Millis {
    /// Milliseconds from `earlier` to `self`; zero if `earlier` is not before it.
    pub fn since(self, earlier: Millis) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns true if this time is more than a minute after `now`, so that it must come from a
    /// wrong clock.
    #[inline]
    pub fn is_far_after(self, now: Millis) -> bool {
        self.since(now) > 60_000
    }

    /// The time `span` milliseconds later, saturating at the maximum.
    pub fn plus(self, span: u64) -> Millis {
        Millis(self.0.saturating_add(span))
    }
}

/// A hybrid logical clock timestamp (Kulkarni et al. 2014): 48 bits of milliseconds, 16 of a
/// counter.
///
/// Timestamps order concurrent writes. They are used for nothing else. So a wrong clock may let the
/// wrong one of two concurrent writes win, but it never loses or revives a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The wall-clock part of the timestamp.
    #[inline]
    pub fn millis(self) -> Millis {
        Millis(self.0 >> 16)
    }
}

/// A hybrid logical clock (Kulkarni et al. 2014). The caller passes in the physical time.
#[derive(Clone, Debug, Default)]
pub struct HybridClock {
    last: Timestamp,
}

impl HybridClock {
    /// Returns a timestamp that is higher than all that were issued or observed before, and as
    /// close to `now` as that allows. Timestamps keep growing even if the wall clock jumps back.
    #[inline]
    pub fn next(&mut self, now: Millis) -> Timestamp {
        // The lowest 16 bits count the writes of one millisecond. If they overflow, the timestamp
        // runs into the next millisecond, and the order still holds.
        self.last = Timestamp(self.last.0.saturating_add(1).max(now.0 << 16));
        self.last
    }

    /// Resets the clock if its highest timestamp is more than a minute ahead of `now`, and so came
    /// from a wrong clock.
    #[inline]
    pub fn rewind_to(&mut self, now: Millis) {
        if self.last.millis().is_far_after(now) {
            self.last = Timestamp::default();
        }
    }

    /// The highest timestamp given out or observed.
    #[inline]
    pub fn last(&self) -> Timestamp {
        self.last
    }

    /// Makes every later timestamp higher than `timestamp`.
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
