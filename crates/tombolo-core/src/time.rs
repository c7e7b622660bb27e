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
