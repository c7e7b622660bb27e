//! Positions: the order in which small hashes and sets are listed, which is that of Redis.
//!
//! The value of a member's record begins with the member's position, mostly in one byte. A new
//! member gets the next position, and later writes repeat it. So the order travels with the
//! records, and is the same on every node.

use super::CollectionType;
use std::borrow::Cow;

impl CollectionType {
    /// Returns true if the members of this type have positions.
    #[inline]
    pub(crate) fn has_positions(self) -> bool {
        matches!(self, CollectionType::Hash | CollectionType::Set)
    }

    /// Encodes the position and the value of a member as the value of its record.
    pub fn stored(self, position: u64, value: &[u8]) -> Cow<'_, [u8]> {
        if !self.has_positions() {
            return value.into();
        }
        let mut buffer = [0; 10];
        let position = postcard::to_slice(&position, &mut buffer).expect("ten bytes hold a u64");
        let mut stored = Vec::with_capacity(position.len() + value.len());
        stored.extend_from_slice(position);
        stored.extend_from_slice(value);
        stored.into()
    }

    /// Splits the value of a member's record into the member's position and its value.
    #[inline]
    pub fn split(self, stored: &[u8]) -> (u64, &[u8]) {
        if !self.has_positions() {
            return (0, stored);
        }
        postcard::take_from_bytes(stored).unwrap_or((0, stored))
    }
}
