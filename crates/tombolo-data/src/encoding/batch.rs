//! The entries of a stream that an approximate trim removes together.
//!
//! Redis removes whole nodes of its tree, so their size decides how long a capped stream gets.
//! A batch ends where such a node does with Redis's default settings.

use super::id::StreamId;
use super::varint::{push_varint, take_varint};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Redis's `stream-node-max-entries`.
const MAX_BATCH_ENTRIES: u8 = 100;
/// Redis's `stream-node-max-bytes`.
const MAX_BATCH_BYTES: usize = 4_096;
/// Bytes of a node besides its entries and the names of their fields.
const BATCH_HEADER_BYTES: usize = 13;

/// The batch that a writer is filling.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) struct TrimBatch {
    /// The id of the first entry, which may have been removed.
    pub(crate) first: StreamId,
    entries: u8,
    /// The size that Redis's node would have.
    bytes: usize,
    /// A hash of the names of the first entry's fields. An entry with the same names omits them.
    names: u16,
}

impl TrimBatch {
    /// Appends the batch to the value of its run.
    #[inline]
    pub(super) fn append_to(&self, bytes: &mut Vec<u8>) {
        self.first.append_to(bytes);
        bytes.push(self.entries);
        push_varint(bytes, self.bytes as u64);
        push_varint(bytes, self.names.into());
    }

    /// Takes what [`TrimBatch::append_to`] has written from the front of `bytes`.
    #[inline]
    pub(super) fn take(bytes: &mut &[u8]) -> Option<TrimBatch> {
        Some(TrimBatch {
            first: StreamId::take(bytes)?,
            entries: *bytes.split_off_first()?,
            bytes: take_varint(bytes)?.try_into().ok()?,
            names: take_varint(bytes)?.try_into().ok()?,
        })
    }

    /// Returns the batch of the next entry: this one with the entry, or a new one. `fields` are
    /// names and values, alternating.
    pub(crate) fn with<'f>(
        self,
        id: StreamId,
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> TrimBatch {
        let [mut items, mut length, mut of_names, mut of_values] = [0; 4];
        let mut names = 0;
        for item in fields {
            if items % 2 == 0 {
                names = xxh3_64_with_seed(item, names);
                of_names += size_of_item(item);
            } else {
                of_values += size_of_item(item);
            }
            items += 1;
            length += item.len();
        }
        let names = names as u16;
        let count = items as i64 / 2;
        of_names += size_of_number(count);
        let fits =
            (1..MAX_BATCH_ENTRIES).contains(&self.entries) && self.bytes + length < MAX_BATCH_BYTES;
        let new = TrimBatch { first: id, entries: 0, bytes: BATCH_HEADER_BYTES + of_names, names };
        // The id is lower than the first if that entry was removed, and the last id set back.
        let batch = if fits && self.first < id { self } else { new };
        let (own, elements) = if names == batch.names { (0, 3) } else { (of_names, count + 4) };
        let StreamId { ms, seq } = batch.first;
        let [ms, seq] = [id.ms.wrapping_sub(ms), id.seq.wrapping_sub(seq)].map(u64::cast_signed);
        let frame: usize = [0, ms, seq, count + elements].map(size_of_number).iter().sum();
        TrimBatch {
            entries: batch.entries + 1,
            bytes: batch.bytes + frame + own + of_values,
            ..batch
        }
    }
}

/// Returns the bytes that a word takes in a listpack. Exact up to the size of a node.
fn size_of_item(item: &[u8]) -> usize {
    let may_be_number = matches!(item, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = || str::from_utf8(item.get(..21).unwrap_or(item)).ok()?.parse().ok();
    match (may_be_number.then(number).flatten(), item.len()) {
        (Some(number), _) => size_of_number(number),
        (None, length @ ..64) => length + 2,
        (None, length @ ..126) => length + 3,
        (None, length) => length + 4,
    }
}

fn size_of_number(number: i64) -> usize {
    let magnitude = if number < 0 { !number } else { number };
    match i64::BITS - magnitude.leading_zeros() {
        ..=7 if number >= 0 => 2,
        ..=12 => 3,
        13..=15 => 4,
        16..=23 => 5,
        24..=31 => 6,
        _ => 10,
    }
}
