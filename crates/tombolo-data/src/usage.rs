//! The level of use of a key, by which LRU and LFU choose what to evict.

/// The level of use of a key, in four bits. Uses raise it, and searches for victims lower it.
///
/// Above [`Usage::ONCE`], each level stands for twice as many uses as the one below. Below
/// [`Usage::NEW`], each stands for one more search that has found the key unused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Usage(u8);

impl Usage {
    /// Number of bits of a level.
    pub const BITS: u32 = 4;
    /// The level of a key that was just created.
    pub const NEW: Usage = Usage(5);
    /// The level of a key that was just used for the first time.
    pub const ONCE: Usage = Usage(6);
    const MOST: u8 = (1 << Usage::BITS) - 1;

    /// The level in the lowest bits of `bits`.
    #[inline]
    pub fn from_bits(bits: u8) -> Usage {
        Usage(bits & Usage::MOST)
    }

    /// The level as a number.
    #[inline]
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Returns the level that stands for the uses of both. The result is rounded up or down by
    /// `dice`, a random number. So the level of a key that is read all the time seldom changes.
    #[inline]
    #[must_use]
    pub fn plus(self, other: Usage, dice: u32) -> Usage {
        let high = self.max(other).0;
        let low = self.min(other);
        let rises = low >= Usage::ONCE && dice.trailing_zeros() >= u32::from(high - low.0);
        Usage((high + u8::from(rises)).min(Usage::MOST))
    }

    /// Returns the next lower level, which stands for half the uses.
    pub(crate) fn halved(self) -> Usage {
        Usage(self.0.saturating_sub(1))
    }

    /// Returns a lower level that tells only how long ago the key was used, not how often.
    pub(crate) fn aged(self) -> Usage {
        self.halved().min(Usage::ONCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_doubling_of_the_uses_adds_a_level() {
        // Counting upwards has as many trailing zeros as random numbers have.
        let after = |uses: u32| (1..=uses).fold(Usage(0), |it, dice| it.plus(Usage::ONCE, dice));
        assert_eq!([1, 2, 4, 64, 1 << 20].map(after), [6, 7, 8, 12, 15].map(Usage));
        assert_eq!(Usage(9).plus(Usage(9), 1), Usage(10));
        assert_eq!(Usage::NEW.plus(Usage(12), 0), Usage(12));
    }
}
