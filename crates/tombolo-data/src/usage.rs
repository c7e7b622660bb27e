//! The level of use of a key, by which LRU and LFU choose what to evict.

/// The level of use of a key, in four bits. Uses raise it, and searches for victims lower it.
///
/// Above [`UsageLevel::ONCE`], each level stands for twice as many uses as the one below. Below
/// [`UsageLevel::NEW`], each stands for one more search that has found the key unused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UsageLevel(u8);

impl UsageLevel {
    /// Number of bits of a level.
    pub const BITS: u32 = 4;
    /// The level of a key that was just created.
    pub const NEW: UsageLevel = UsageLevel(5);
    /// The level of a key that was just used for the first time.
    pub const ONCE: UsageLevel = UsageLevel(6);
    const MAX: u8 = (1 << UsageLevel::BITS) - 1;

    /// The level in the lowest bits of `bits`.
    #[inline]
    pub fn from_bits(bits: u8) -> UsageLevel {
        UsageLevel(bits & UsageLevel::MAX)
    }

    /// The level as a number.
    #[inline]
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Returns the level that stands for the uses of both. The result is rounded up or down by
    /// `random`, a random number. So the level of a key that is read all the time seldom changes.
    #[inline]
    #[must_use]
    pub fn plus(self, other: UsageLevel, random: u32) -> UsageLevel {
        let high = self.max(other).0;
        let low = self.min(other);
        let rises = low >= UsageLevel::ONCE && random.trailing_zeros() >= u32::from(high - low.0);
        UsageLevel((high + u8::from(rises)).min(UsageLevel::MAX))
    }

    /// Returns the next lower level, which stands for half the uses.
    pub(crate) fn halved(self) -> UsageLevel {
        UsageLevel(self.0.saturating_sub(1))
    }

    /// Returns a lower level that tells only how long ago the key was used, not how often.
    pub(crate) fn aged(self) -> UsageLevel {
        self.halved().min(UsageLevel::ONCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_doubling_of_the_uses_adds_a_level() {
        // Counting upwards has as many trailing zeros as random numbers have.
        let after = |uses: u32| {
            (1..=uses).fold(UsageLevel(0), |it, random| it.plus(UsageLevel::ONCE, random))
        };
        assert_eq!([1, 2, 4, 64, 1 << 20].map(after), [6, 7, 8, 12, 15].map(UsageLevel));
        assert_eq!(UsageLevel(9).plus(UsageLevel(9), 1), UsageLevel(10));
        assert_eq!(UsageLevel::NEW.plus(UsageLevel(12), 0), UsageLevel(12));
    }
}
