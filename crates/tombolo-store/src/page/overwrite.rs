//! The most common change: a new version of a record that needs no more room than the old one.
//!
//! `INCR c`, or `HSET h f 2` after `HSET h f 1`, changes only the dot, the timestamp and the bytes
//! of the value. The name, the flags and all lengths stay. [`RowRef::overwrite`] recognises this
//! case without packing a row, and the [`Overwrite`] is then two stores into the page.
//!
//! Invariant: the page has the same length and the same versions as after a
//! [`Change`](super::Change).

use super::row::{Address, RowRef};
use super::{MILLIS, SEQ, TICK, mask};
use tombolo_core::EntryRef;
use tombolo_data::encoding::Bytes;

/// The bytes that a new version stores over those of the old one.
pub(crate) struct Overwrite<'v> {
    /// The offset and the length of the columns [`SEQ`], [`MILLIS`] and [`TICK`] in the page.
    version_at: usize,
    version_length: usize,
    version: [u8; 32],
    value_at: usize,
    value: Bytes<'v>,
}

impl Overwrite<'_> {
    /// Changes `page`, which must have the bytes that the overwrite was computed for.
    #[inline(always)]
    pub(crate) fn apply(&self, page: &mut [u8]) {
        let version = &self.version[..self.version_length];
        page[self.version_at..][..version.len()].copy_from_slice(version);
        if !self.value.is_empty() {
            page[self.value_at..][..self.value.len()].copy_from_slice(&self.value);
        }
    }
}

impl RowRef<'_, '_> {
    /// Returns the overwrite that gives the record at `address` the version `new`. `None` unless
    /// this row is all that the member has, belongs to that record, and has room for `new`.
    #[inline(always)]
    pub(crate) fn overwrite<'v>(
        &self,
        address: &Address<'_>,
        new: &EntryRef<'v>,
    ) -> Option<Overwrite<'v>> {
        if !self.is_alone() || !self.is_of(address) {
            return None;
        }
        let page = self.page;
        let mut version = [0; 32];
        let mut version_length = 0;
        let stamp = new.stamp.0;
        for (column, number) in [(SEQ, new.dot.seq), (MILLIS, stamp >> 16), (TICK, stamp & 0xffff)]
        {
            let distance = number.wrapping_sub(page.bases[column]);
            let width = page.widths[column];
            // Every overwrite changes the dot, so a page without room for that has none at all.
            if distance > mask(width) || column == SEQ && width == 0 {
                return None;
            }
            version[version_length..][..8].copy_from_slice(&distance.to_le_bytes());
            version_length += usize::from(width);
        }
        let value = self.value_in_place_of(address, new)?;
        Some(Overwrite {
            version_at: page.cells + self.at.row * page.stride + usize::from(page.offsets[SEQ]),
            version_length,
            version,
            value_at: self.end().payload - value.len(),
            value,
        })
    }
}
