//! Conversions between a [`PartKey`] and the form in which the core passes it to the store.

use super::{PartKey, ROLE_BY_TAG};
use tombolo_core::RecordKey;

impl<'a> PartKey<'a> {
    /// Splits the encoded key of any record into its parts.
    #[inline]
    pub fn locate(encoded: &'a [u8]) -> RecordKey<'a> {
        PartKey::parse(encoded)
            .map_or(RecordKey::string(encoded), |part| part.with_encoded(encoded))
    }

    /// Returns the key of the record for the core. `buffer` takes its encoded form.
    #[inline]
    pub fn to_record(self, buffer: &'a mut Vec<u8>) -> RecordKey<'a> {
        self.encode(buffer);
        self.with_encoded(buffer)
    }

    /// Returns the parts of `record`, or `None` for a string.
    #[inline]
    pub fn of_record(record: &RecordKey<'a>) -> Option<PartKey<'a>> {
        let (tag, name) = record.part?;
        let role = ROLE_BY_TAG[usize::from(tag)].expect("the tag was made from a role");
        Some(PartKey { role, key: record.key, name })
    }

    #[inline]
    fn with_encoded(self, encoded: &'a [u8]) -> RecordKey<'a> {
        RecordKey { encoded, key: self.key, part: Some((self.role.tag(), self.name)) }
    }
}
