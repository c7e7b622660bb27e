//! Splits the key of a record into the key that users know, and the rest.
//!
//! The record of the field `f` in the hash `h` has the key `FF 'T' FF | role | 1 | h | f`, where 1
//! is the length of `h`. `PartKey` of `tombolo-data` defines that form. This module needs only its
//! shape, and does not know what a role means.
//!
//! Invariant: [`RecordKey::split`] loses nothing, for any bytes. A key of another shape is sent as
//! it is, so a change of `PartKey` could make ops larger, but never wrong.

/// The first bytes of the key of every record that belongs to a collection.
const PART_PREFIX: [u8; 3] = [0xff, b'T', 0xff];

/// A length from this value on is written as this byte and a big-endian `u32`.
const LONG_KEY: u8 = u8::MAX;

/// What tells a record from the other records of its collection.
#[derive(Clone, Copy)]
pub(super) struct PartName<'a> {
    pub(super) role: u8,
    pub(super) name: &'a [u8],
}

/// The key of a record, in pieces.
#[derive(Clone, Copy)]
pub(super) struct RecordKey<'a> {
    /// The key that users know.
    pub(super) key: &'a [u8],
    /// `None` if `key` is the entire key of the record, as for a string.
    pub(super) part: Option<PartName<'a>>,
}

impl<'a> RecordKey<'a> {
    #[inline]
    pub(super) fn split(record: &'a [u8]) -> RecordKey<'a> {
        RecordKey::split_part(record).unwrap_or(RecordKey { key: record, part: None })
    }

    #[inline]
    fn split_part(record: &'a [u8]) -> Option<RecordKey<'a>> {
        let (&[role, short], rest) = record.strip_prefix(&PART_PREFIX)?.split_first_chunk()?;
        let (key, name) = if short < LONG_KEY {
            rest.split_at_checked(short.into())?
        } else {
            let (long, rest) = rest.split_first_chunk()?;
            let length = u32::from_be_bytes(*long) as usize;
            // `join` would write a short length in the short form.
            rest.split_at_checked(length).filter(|_| length >= LONG_KEY.into())?
        };
        Some(RecordKey { key, part: Some(PartName { role, name }) })
    }
}

impl PartName<'_> {
    /// Appends the key of this record of the collection `key`, which must be shorter than 4 GiB.
    #[inline]
    pub(super) fn join(self, key: &[u8], out: &mut Vec<u8>) {
        let short = u8::try_from(key.len()).unwrap_or(LONG_KEY);
        out.extend_from_slice(&PART_PREFIX);
        out.extend_from_slice(&[self.role, short]);
        if short == LONG_KEY {
            out.extend_from_slice(&(key.len() as u32).to_be_bytes());
        }
        out.extend_from_slice(key);
        out.extend_from_slice(self.name);
    }
}
