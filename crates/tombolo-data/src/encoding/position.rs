//! Positions: the order in which small hashes and sets are listed, which is that of Redis.
//!
//! The value of a member's record begins with the member's position, mostly in one byte. A new
//! member gets the next position, and later writes repeat it. So the order travels with the
//! records, and is the same on every node.

use super::{Bytes, CollectionType};

impl CollectionType {
    /// Returns true if the members of this type have positions.
    #[inline]
    pub fn has_positions(self) -> bool {
        matches!(self, CollectionType::Hash | CollectionType::Set)
    }

    /// Encodes the position and the value of a member as the value of its record.
    #[inline]
    pub fn stored(self, position: u64, value: &[u8]) -> Bytes<'_> {
        if !self.has_positions() {
            return value.into();
        }
        match position {
            0 if value.is_empty() => [0].as_slice().into(),
            ..0x80 => Bytes::joined(&[position as u8], value),
            _ => Bytes::joined(&Bytes::of_numbers([position]), value),
        }
    }

    /// Splits the value of a member's record into the member's position and its value.
    #[inline(always)]
    pub fn split(self, stored: &[u8]) -> (u64, &[u8]) {
        if !self.has_positions() {
            return (0, stored);
        }
        match stored {
            [position @ ..0x80, value @ ..] => (u64::from(*position), value),
            _ => split_long_position(stored),
        }
    }
}

#[inline(never)]
fn split_long_position(stored: &[u8]) -> (u64, &[u8]) {
    postcard::take_from_bytes(stored).unwrap_or((0, stored))
}
