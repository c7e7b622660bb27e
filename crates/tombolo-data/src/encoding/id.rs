//! The ids of a stream's entries.

use super::varint::{push_varint, take_varint};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The id of an entry of a stream. It is written as `1700000000000-0`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct StreamId {
    /// For a generated id, the time in milliseconds since the Unix epoch.
    pub ms: u64,
    /// The order among the ids with the same `ms`.
    pub seq: u64,
}

impl StreamId {
    /// The lowest id, which no entry has.
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    /// The highest id.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    /// Returns the next higher id, unless this is the highest.
    pub fn next(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    /// Returns the next lower id, unless this is the lowest.
    pub fn previous(self) -> Option<StreamId> {
        self.number().checked_sub(1).map(StreamId::from_number)
    }

    fn number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }

    /// Returns the id with which the name of a record ends.
    pub(crate) fn ending(name: &[u8]) -> StreamId {
        StreamId::from_number(name.last_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    /// Returns `other` with its `ms` counted back from this id's, which makes a recent id short.
    /// A second call undoes that.
    pub(crate) fn back_to(self, other: StreamId) -> StreamId {
        StreamId { ms: self.ms.saturating_sub(other.ms), ..other }
    }

    /// Appends the id to the value of a record.
    #[inline]
    pub(super) fn append_to(self, bytes: &mut Vec<u8>) {
        push_varint(bytes, self.ms);
        push_varint(bytes, self.seq);
    }

    /// Takes what [`StreamId::append_to`] has written from the front of `bytes`.
    #[inline(always)]
    pub(super) fn take(bytes: &mut &[u8]) -> Option<StreamId> {
        Some(StreamId { ms: take_varint(bytes)?, seq: take_varint(bytes)? })
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}
