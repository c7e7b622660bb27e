//! Sums: the increments of one writer, so that the increments of two islands add up.
//!
//! A counter's value is the value that was set last, plus the sums of all nodes that have been
//! leader. Only its own writer extends a sum. Setting or deleting the counter writes a reset into
//! each visible sum of another writer, and only later increments of that sum still count. After a
//! reset the writer starts a new sum. So a reset can be dropped once every member has it.

use super::CollectionType;
use std::ops::{Add, Sub};
use tombolo_core::{EntryRef, Incarnation};

/// Length of the name of a sum.
pub const SUM_NAME: usize = 24;

/// A sum of increments: an integer part and a floating-point part.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Total {
    /// Sum of the integer increments.
    pub whole: i128,
    /// Sum of the floating-point increments.
    pub part: f64,
}

impl From<i64> for Total {
    fn from(whole: i64) -> Total {
        Total { whole: whole.into(), part: 0.0 }
    }
}

impl From<f64> for Total {
    fn from(part: f64) -> Total {
        Total { whole: 0, part }
    }
}

impl Total {
    /// Returns the digits of the number `base` plus this total. A missing base counts as 0, and a
    /// text that is no number stays as it is.
    pub fn added_to(self, base: Option<&[u8]>) -> Vec<u8> {
        let text = base.unwrap_or(b"0");
        let number = str::from_utf8(text).ok();
        let whole = number.filter(|_| self.part == 0.0).and_then(|text| text.parse::<i64>().ok());
        if let Some(whole) = whole {
            let sum = i128::from(whole).saturating_add(self.whole);
            return (sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64).to_string().into_bytes();
        }
        match number.and_then(|text| text.parse::<f64>().ok()) {
            Some(number) => (number + self.whole as f64 + self.part).to_string().into_bytes(),
            None => text.to_vec(),
        }
    }

    /// Returns the value of a member that was set to `base`, with this total added.
    pub fn added_to_member(self, of: CollectionType, base: Option<&[u8]>) -> Vec<u8> {
        if of != CollectionType::SortedSet {
            return self.added_to(base);
        }
        let score = base.and_then(|value| value.try_into().ok()).map_or(0.0, f64::from_be_bytes);
        finite(score + (self.whole as f64 + self.part)).to_be_bytes().to_vec()
    }
}

impl Add for Total {
    type Output = Total;

    fn add(self, other: Total) -> Total {
        let whole = self.whole.saturating_add(other.whole);
        Total { whole, part: finite(self.part + other.part) }
    }
}

impl Sub for Total {
    type Output = Total;

    fn sub(self, other: Total) -> Total {
        let whole = self.whole.saturating_sub(other.whole);
        Total { whole, part: finite(self.part - other.part) }
    }
}

/// Maps NaN, the result of infinity minus infinity, to zero.
fn finite(part: f64) -> f64 {
    if part.is_nan() { 0.0 } else { part }
}

/// The increments of one writer, and the share of those increments that resets have cancelled.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Sum {
    /// The sum at its latest version.
    latest: Versioned,
    /// The sum as the latest reset saw it.
    reset: Versioned,
}

/// A total with a version that grows with each change. Version 0 means no total yet.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Versioned {
    version: u64,
    total: Total,
}

impl Versioned {
    fn later(self, other: Versioned) -> Versioned {
        if other.version > self.version { other } else { self }
    }
}

impl Sum {
    /// Parses the value of a record. Returns `None` if the value is not a sum.
    pub fn parse(value: &[u8]) -> Option<Sum> {
        let (latest, reset) = value.split_first_chunk()?;
        let reset = match reset {
            [] => Versioned::default(),
            reset => read(reset.try_into().ok()?),
        };
        Some(Sum { latest: read(*latest), reset })
    }

    /// Returns the increments in the value of a sum's record that no reset has seen.
    pub fn total_in(value: Option<&[u8]>) -> Total {
        value.and_then(Sum::parse).and_then(Sum::total).unwrap_or_default()
    }

    /// Returns true if the value of a sum's record has no increments left, and stands for a delete.
    pub fn is_reset(value: &[u8]) -> bool {
        Sum::parse(value).is_some_and(|sum| sum.total().is_none())
    }

    /// The version of the latest increment.
    pub fn version(self) -> u64 {
        self.latest.version
    }

    /// The name of a sum that `writer` begins for `member`, with a number that it uses only once.
    /// The name holds the member's position too, because a field may consist of sums alone.
    pub fn name(member: &[u8], position: u64, writer: Incarnation, unique: u64) -> Vec<u8> {
        [member, [position, writer.0, unique].map(u64::to_be_bytes).as_flattened()].concat()
    }

    /// The position of the member that the sum with this name belongs to.
    pub fn position(name: &[u8]) -> u64 {
        let own = &name[name.len().saturating_sub(SUM_NAME)..];
        own.first_chunk().map_or(0, |position| u64::from_be_bytes(*position))
    }

    /// Encodes the sum as the value of its record.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64);
        write(self.latest, &mut bytes);
        if self.reset.version > 0 {
            write(self.reset, &mut bytes);
        }
        bytes
    }

    /// Merges two concurrent versions of one sum.
    #[must_use]
    pub fn join(self, other: Sum) -> Sum {
        let latest = self.latest.later(other.latest);
        Sum { latest, reset: self.reset.later(other.reset) }
    }

    /// Returns the sum of the increments that no reset has seen. `None` if there are none.
    pub fn total(self) -> Option<Total> {
        let is_open = self.latest.version > self.reset.version;
        is_open.then(|| self.latest.total - self.reset.total)
    }

    /// The sum after another increment by its own writer. `version` is higher than any before.
    #[must_use]
    pub fn increased(self, by: Total, version: u64) -> Sum {
        debug_assert!(version > self.latest.version, "a merge keeps the later version of a sum");
        let total = self.latest.total + by;
        Sum { latest: Versioned { version, total }, ..self }
    }

    /// Returns true if the sum with this name belongs to `writer`.
    pub fn is_of(writer: Incarnation, name: &[u8]) -> bool {
        name[..name.len().saturating_sub(8)].ends_with(&writer.0.to_be_bytes())
    }

    /// Returns true if `remover` must reset the sum in `entry`, because another process may write
    /// it meanwhile. Otherwise a plain delete does, which leaves nothing behind.
    pub fn needs_reset(remover: Incarnation, name: &[u8], entry: EntryRef<'_>) -> bool {
        // The sum of a proposal is written by a leader, so its origin is never the remover.
        let is_own = Sum::is_of(remover, name) && entry.dot.origin == remover;
        // A sum that has met a reset may have siblings, which another node replaces by an outcome.
        !is_own || entry.value.and_then(Sum::parse).is_some_and(|sum| sum.reset.version > 0)
    }

    /// The sum after a client set or deleted the counter.
    #[must_use]
    pub fn reset(self) -> Sum {
        let seen = self.latest.later(self.reset);
        Sum { latest: seen, reset: seen }
    }
}

fn read(bytes: [u8; 32]) -> Versioned {
    let (version, rest) = bytes.split_at(8);
    let (whole, part) = rest.split_at(16);
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap_or_default());
    let whole = i128::from_be_bytes(whole.try_into().unwrap_or_default());
    let total = Total { whole, part: f64::from_bits(number(part)) };
    Versioned { version: number(version), total }
}

fn write(value: Versioned, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&value.version.to_be_bytes());
    bytes.extend_from_slice(&value.total.whole.to_be_bytes());
    bytes.extend_from_slice(&value.total.part.to_bits().to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Total = Total { whole: 1, part: 0.0 };

    fn whole(sum: Sum) -> Option<i128> {
        sum.total().map(|total| total.whole)
    }

    #[test]
    fn values_are_read_as_they_are_written() {
        let sum = Sum::default().increased(Total { whole: -5, part: 0.5 }, 3);
        for sum in [Sum::default(), sum, sum.reset(), sum.reset().increased(ONE, 4)] {
            assert_eq!(Sum::parse(&sum.to_bytes()), Some(sum));
        }
        assert_eq!(Sum::parse(&[0; 31]), None);
    }

    #[test]
    fn a_reset_takes_away_what_it_saw() {
        let seen = Sum::default().increased(ONE, 1).increased(ONE, 2);
        assert_eq!((whole(seen), whole(seen.reset())), (Some(2), None));
        let unseen = seen.increased(ONE, 3);
        for joined in [unseen.join(seen.reset()), seen.reset().join(unseen)] {
            assert_eq!(whole(joined), Some(1));
            assert_eq!(whole(joined.increased(ONE, 4)), Some(2));
        }
        assert_eq!(whole(unseen.reset().join(seen.reset())), None);
    }

    #[test]
    fn the_name_of_a_sum_tells_its_writer() {
        let name = Sum::name(b"field", 6, Incarnation(7), 8);
        assert!(Sum::is_of(Incarnation(7), &name) && !Sum::is_of(Incarnation(8), &name));
    }
}
