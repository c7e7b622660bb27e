//! Dots and sets of dots.
//!
//! A run has at most [`MAX_ORIGINS`] processes with at most [`MAX_WRITES`] writes each, so that a
//! set of dots fits into one machine word. `seen` is such a set, too. A version vector is then a
//! set without gaps, the union of two vectors is their maximum, and a dot is covered if it is an
//! element. [`Dots::is_prefix`] is asserted wherever `seen` changes.

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub, SubAssign};

/// Limit of the processes in a run, including restarted ones.
pub const MAX_ORIGINS: usize = 4;
/// Limit of the writes and deletes of one process.
pub const MAX_WRITES: usize = 4;
/// Number of possible dots.
pub const MAX_DOTS: usize = MAX_ORIGINS * MAX_WRITES;

/// The id of a write or delete: the process that made it, and its sequence number there, from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Dot(u8);

impl Dot {
    /// The write of `origin` with this sequence number.
    #[must_use]
    pub fn new(origin: usize, number: usize) -> Self {
        assert!(origin < MAX_ORIGINS, "more processes than a dot can name");
        assert!((1..=MAX_WRITES).contains(&number), "more writes of a process than a dot can name");
        // Sequence numbers count from 1, bits from 0.
        Self((origin * MAX_WRITES + number - 1) as u8)
    }

    /// The process that made the write.
    #[must_use]
    pub fn origin(self) -> usize {
        self.index() / MAX_WRITES
    }

    /// The sequence number among the writes of the dot's origin, from 1.
    #[must_use]
    pub fn number(self) -> usize {
        self.index() % MAX_WRITES + 1
    }

    /// Index of the dot in arrays.
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// True if `dots` contains the previous dot of the same origin, or if this is the first.
    #[must_use]
    pub fn follows(self, dots: Dots) -> bool {
        // The next lower bit belongs to the same origin, because the sequence number is above 1.
        self.number() == 1 || dots.contains(Self(self.0 - 1))
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", process_name(self.origin()), self.number())
    }
}

/// Name of a process: a letter, in the order in which the processes started.
#[must_use]
pub fn process_name(origin: usize) -> char {
    char::from(b'A' + origin as u8)
}

/// A set of dots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Dots(u16);

impl Dots {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// The set with one dot.
    #[must_use]
    pub fn of(dot: Dot) -> Self {
        Self(1 << dot.index())
    }

    /// All possible dots of one process.
    #[must_use]
    pub fn of_origin(origin: usize) -> Self {
        // One bit for each sequence number, shifted to the origin's position.
        Self(((1 << MAX_WRITES) - 1) << (origin * MAX_WRITES))
    }

    /// True if the set contains the dot.
    #[must_use]
    pub fn contains(self, dot: Dot) -> bool {
        self.0 >> dot.index() & 1 == 1
    }

    /// The bits of the set, for hashing.
    pub(crate) fn to_bytes(self) -> [u8; 2] {
        self.0.to_le_bytes()
    }

    /// True if the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Number of dots in the set.
    #[must_use]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// True if the set is a subset of `other`.
    #[must_use]
    pub fn is_within(self, other: Self) -> bool {
        (self - other).is_empty()
    }

    /// Adds a dot.
    pub fn insert(&mut self, dot: Dot) {
        *self |= Self::of(dot);
    }

    /// Removes a dot.
    pub fn remove(&mut self, dot: Dot) {
        *self -= Self::of(dot);
    }

    /// True if the set has no gaps: with each dot it contains all earlier ones of the same origin.
    #[must_use]
    pub fn is_prefix(self) -> bool {
        self.into_iter().all(|dot| dot.follows(self))
    }
}

impl BitOr for Dots {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for Dots {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for Dots {
    type Output = Self;
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Dots {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl SubAssign for Dots {
    fn sub_assign(&mut self, other: Self) {
        self.0 &= !other.0;
    }
}

impl FromIterator<Dot> for Dots {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        dots.into_iter().fold(Self::NONE, |set, dot| set | Self::of(dot))
    }
}

impl IntoIterator for Dots {
    type Item = Dot;
    type IntoIter = Iter;
    fn into_iter(self) -> Iter {
        Iter(self.0)
    }
}

/// Iterator over a set, in the order of origin and sequence number.
pub struct Iter(u16);

impl Iterator for Iter {
    type Item = Dot;
    fn next(&mut self) -> Option<Dot> {
        if self.0 == 0 {
            return None;
        }
        let lowest = self.0.trailing_zeros() as u8;
        // Clears the lowest set bit.
        self.0 &= self.0 - 1;
        Some(Dot(lowest))
    }
}

impl fmt::Display for Dots {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.into_iter().map(|dot| dot.to_string()).collect();
        if names.is_empty() {
            write!(formatter, "-")
        } else {
            write!(formatter, "{}", names.join(" "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dot_keeps_its_origin_and_number() {
        for origin in 0..MAX_ORIGINS {
            for number in 1..=MAX_WRITES {
                let dot = Dot::new(origin, number);
                assert_eq!((dot.origin(), dot.number()), (origin, number));
                assert!(Dots::of_origin(origin).contains(dot));
            }
        }
    }

    #[test]
    fn a_prefix_has_no_hole() {
        let first = Dot::new(1, 1);
        let second = Dot::new(1, 2);
        assert!(Dots::from_iter([first, second]).is_prefix());
        assert!(!Dots::of(second).is_prefix());
        assert!(second.follows(Dots::of(first)) && !second.follows(Dots::NONE));
    }
}
