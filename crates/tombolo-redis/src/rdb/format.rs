//! The parts of a dump: its forms, its items, its footer and its errors.

use crc::{CRC_64_REDIS, Crc};

use crate::protocol::Failure;

pub(super) const CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
/// Version of the format that Redis 7.0 writes.
pub(super) const VERSION: u16 = 10;
/// Format version of Redis 7.4, the first in which hash fields can expire.
pub(super) const VERSION_WITH_EXPIRY: u16 = 12;
/// Length of the version and the checksum at the end.
const FOOTER: usize = 10;

/// Values of a dump's first byte, which gives the value's type and encoding.
pub(super) mod form {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    /// A sorted set whose scores are stored as text.
    pub(crate) const SORTED_SET_OF_TEXT: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const SORTED_SET: u8 = 5;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const SORTED_SET_LISTPACK: u8 = 17;
    pub(crate) const LIST_OF_LISTPACKS: u8 = 18;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const HASH_WITH_EXPIRY: u8 = 24;
    pub(crate) const HASH_LISTPACK_WITH_EXPIRY: u8 = 25;
    /// A library of functions.
    pub(crate) const LIBRARY: u8 = 245;
}

/// A string, or one member of a collection. All items of a dump are of one kind.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Item<'a> {
    String(&'a [u8]),
    /// An element of a list.
    Element(&'a [u8]),
    /// A member of a set.
    Member(&'a [u8]),
    /// A member of a sorted set.
    Scored(&'a [u8], f64),
    /// A field of a hash: name, value, and its own expiry in milliseconds since the Unix epoch.
    Field(&'a [u8], &'a [u8], Option<u64>),
}

pub(super) fn damaged() -> Failure {
    Failure::other("ERR Bad data format")
}

/// Appends the version and the checksum.
pub(super) fn finish(mut out: Vec<u8>, version: u16) -> Vec<u8> {
    out.extend(version.to_le_bytes());
    out.extend(CHECKSUM.checksum(&out).to_le_bytes());
    out
}

/// Returns a dump without its footer, which it checks.
pub(super) fn body(dump: &[u8]) -> Result<&[u8], Failure> {
    // The checksum also covers the version. The version is not checked: unknown encodings are
    // refused later.
    match dump.split_last_chunk() {
        Some((checked, sum))
            if dump.len() >= FOOTER && CHECKSUM.checksum(checked).to_le_bytes() == *sum =>
        {
            Ok(&dump[..dump.len() - FOOTER])
        }
        _ => Err(Failure::other("ERR DUMP payload version or checksum are wrong")),
    }
}
