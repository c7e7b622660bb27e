//! Encodes the records of a bulk write, such as `insert_many`, into one buffer.

use super::{Codec, EncodeError, EncodesAs, KEY_CAPACITY, VALUE_CAPACITY};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::mem::take;

/// Largest capacity that is reserved in advance, in bytes. The reservation is an estimate from the
/// size of the first record.
const MAX_RESERVED_BYTES: usize = 1024 * 1024;

/// Encoded records, stored back to back. All of them together need only two buffers. Hundreds of
/// small allocations in one call would exhaust the allocator's caches.
#[derive(Default)]
pub(crate) struct PackedRecords {
    bytes: Vec<u8>,
    /// End of each key and of its value, as offsets in `bytes`.
    ends: Vec<(usize, usize)>,
}

impl PackedRecords {
    /// Packs all `items`. `each` appends one of them.
    pub(crate) fn of<T>(
        items: impl IntoIterator<Item = T>,
        each: impl Fn(&mut PackedRecords, T) -> Result<(), EncodeError>,
    ) -> Result<PackedRecords, EncodeError> {
        let mut items = items.into_iter();
        let mut packed = PackedRecords::default();
        let Some(first) = items.next() else { return Ok(packed) };
        packed.bytes.reserve(KEY_CAPACITY + VALUE_CAPACITY);
        each(&mut packed, first)?;
        // The size hint may be wrong, so the reservation is capped at `MAX_RESERVED_BYTES`.
        let more = items.size_hint().0;
        // The buffer has one record now, and the others are likely to be as long.
        packed.bytes.reserve(packed.bytes.len().saturating_mul(more).min(MAX_RESERVED_BYTES));
        packed.ends.reserve(more.min(MAX_RESERVED_BYTES / size_of::<(usize, usize)>()));
        for item in items {
            each(&mut packed, item)?;
        }
        Ok(packed)
    }

    /// Packs one record. If that fails, the buffer is lost, and this `PackedRecords` must not be
    /// used any more.
    pub(crate) fn push<K, V, Q, W>(
        &mut self,
        codec: &Codec,
        key: &Q,
        value: &W,
    ) -> Result<(), EncodeError>
    where
        K: Serialize + DeserializeOwned + EncodesAs<Q>,
        V: DeserializeOwned + EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.bytes = codec.add_key::<K, Q>(take(&mut self.bytes), key)?;
        let key_end = self.bytes.len();
        self.bytes = codec.add_value::<V, W>(take(&mut self.bytes), value)?;
        self.ends.push((key_end, self.bytes.len()));
        Ok(())
    }

    /// Packs one key without a value, for a removal.
    pub(crate) fn push_key<K, Q>(&mut self, codec: &Codec, key: &Q) -> Result<(), EncodeError>
    where
        K: DeserializeOwned,
        Q: Serialize + ?Sized,
    {
        self.bytes = codec.encode_key::<K, Q>(take(&mut self.bytes), key)?;
        self.ends.push((self.bytes.len(), self.bytes.len()));
        Ok(())
    }

    /// Returns the keys with their values, in the order in which they were packed.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut start = 0;
        self.ends.iter().map(move |&(key, value)| {
            let record = (&self.bytes[start..key], &self.bytes[key..value]);
            start = value;
            record
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_core::Kind;

    #[test]
    fn packed_records_equal_separately_encoded_records() {
        for kind in [Kind::Set, Kind::OrderedSet] {
            let codec = Codec::new("t", kind);
            let records = [("a", 1u32), ("", 70_000), ("bcd", 0)];
            let packed = PackedRecords::of(records, |packed, (key, value)| {
                packed.push::<String, u32, _, _>(&codec, key, &value)
            });
            let packed = packed.unwrap();
            let expected =
                records.map(|(key, value)| codec.record::<String, u32, _, _>(key, &value).unwrap());
            let found: Vec<_> = packed.iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
            assert_eq!(found, expected);
            let keys = PackedRecords::of(records, |packed, (key, _)| {
                packed.push_key::<String, _>(&codec, key)
            })
            .unwrap();
            let expected = records.map(|(key, _)| (codec.key::<String, _>(key).unwrap(), vec![]));
            let found: Vec<_> = keys.iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_record_that_cannot_be_written_is_an_error_and_none_is_no_record() {
        struct Unwritable;
        impl EncodesAs<Unwritable> for String {}
        impl Serialize for Unwritable {
            fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("not this one"))
            }
        }
        let codec = Codec::new("t", Kind::Set);
        let push = |packed: &mut PackedRecords, good: bool| match good {
            true => packed.push::<String, String, _, _>(&codec, "key", "value"),
            false => packed.push::<String, String, _, _>(&codec, "key", &Unwritable),
        };
        assert!(PackedRecords::of([true, false], push).is_err());
        assert_eq!(PackedRecords::of([], push).unwrap().iter().count(), 0);
    }
}
