//! Converts between Rust keys and values and the bytes that a table stores.
//!
//! Each typed handle has a [`Codec`], which chooses among the formats of [`tombolo_node::encoding`]
//! by the table's kind and encoding. A write also checks that its bytes decode to the original
//! value; see [`read_back`]. A lookup stores nothing, and skips that check.

pub(crate) mod packed;
pub(crate) mod plain;
mod read_back;

pub use read_back::{Compact, EncodesAs};
pub use tombolo_node::encoding::error::{DecodeError, EncodeError};
pub(crate) use tombolo_node::encoding::msgpack::decode as decode_value;

use packed::PackedRecords;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::cell::Cell;
use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;
use tombolo_core::{Encoding, Kind};
use tombolo_node::RawTable;
use tombolo_node::encoding::error::{KeyForm, decode_key};
use tombolo_node::encoding::error::{decode_error, encode_error, read_back_error};
use tombolo_node::encoding::key;
use tombolo_node::encoding::msgpack::{self, read};

/// Initial capacity for an encoded key and an encoded value, in bytes. Longer ones cost further
/// allocations.
pub(crate) const KEY_CAPACITY: usize = 32;
pub(crate) const VALUE_CAPACITY: usize = 128;

/// A record as bytes: key and value.
pub(crate) type Record = (Vec<u8>, Vec<u8>);

/// Returns true if `stored` and `wanted` encode the same value of type `V`. Another version of the
/// program may have written other fields, or in another order. The order of a hash map varies, too.
pub(crate) fn is_value<V>(stored: &[u8], wanted: &[u8]) -> bool
where
    V: Serialize + DeserializeOwned,
{
    // Re-encoding gives the stored value the fields and the order of this version of the
    // application.
    let again = || msgpack::encode(Vec::new(), &decode_value::<V>(stored).ok()?).ok();
    stored == wanted || again().is_some_and(|again| read::is_same(&again, wanted))
}

/// Encodes and decodes the keys and values of one table. The format is MessagePack, except for the
/// keys of a sorted table, whose bytes compare like the keys. A table's kind never changes, so a
/// codec stays valid.
///
/// Encoding for a write fails unless the key or value would [`read_back`] as it was written.
#[derive(Clone)]
pub(crate) struct Codec {
    table: Arc<str>,
    kind: Kind,
    /// True if the table has `encoding=bytes`, and so uses the [`plain`] format instead.
    is_plain: bool,
}

impl Codec {
    /// Returns the codec for the keys and values of `table`.
    pub(crate) fn of(table: &RawTable) -> Codec {
        Codec::new(table.name(), table.kind()).with_encoding(table.encoding())
    }

    pub(crate) fn new(table: &str, kind: Kind) -> Codec {
        Codec { table: table.into(), kind, is_plain: false }
    }

    pub(crate) fn with_encoding(self, encoding: Encoding) -> Codec {
        Codec { is_plain: encoding == Encoding::Bytes, ..self }
    }

    pub(crate) fn is_ordered(&self) -> bool {
        self.kind == Kind::OrderedSet
    }

    /// Encodes a key of type `K`, which may be given in its borrowed form `Q`.
    pub(crate) fn key<K, Q>(&self, key: &Q) -> Result<Vec<u8>, EncodeError>
    where
        K: Serialize + DeserializeOwned + EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.add_key::<K, Q>(Vec::with_capacity(KEY_CAPACITY), key)
    }

    /// Encodes a key for a lookup or a removal. The key is not read back, so that a record remains
    /// accessible if an earlier release stored it under a key that a write would now reject.
    pub(crate) fn lookup_key<K, Q>(&self, key: &Q) -> Result<Vec<u8>, EncodeError>
    where
        K: DeserializeOwned,
        Q: Serialize + ?Sized,
    {
        self.encode_key::<K, Q>(Vec::with_capacity(KEY_CAPACITY), key)
    }

    /// Calls `read_key` with the bytes of a key, in a reused buffer. Returns `None` if the key
    /// cannot be encoded, and so cannot be in the table. A lookup stores nothing, so the key is not
    /// read back.
    #[inline]
    pub(crate) fn with_key<K, Q, R>(&self, key: &Q, read_key: impl FnOnce(&[u8]) -> R) -> Option<R>
    where
        K: Serialize + DeserializeOwned,
        Q: Serialize + ?Sized,
    {
        thread_local!(static KEY_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let mut bytes = self
            .encode_key::<K, Q>(KEY_BUFFER.try_with(Cell::take).unwrap_or_default(), key)
            .ok()?;
        let result = read_key(&bytes);
        if bytes.capacity() <= 8 * KEY_CAPACITY {
            bytes.clear();
            let _ = KEY_BUFFER.try_with(|buffer| buffer.set(bytes));
        }
        Some(result)
    }

    /// Encodes the first part of a key of an ordered table.
    pub(crate) fn key_prefix<P>(&self, part: &P) -> Result<Vec<u8>, EncodeError>
    where
        P: Serialize + ?Sized,
    {
        if self.is_plain {
            // In the plain format only text has prefixes, because JSON does not sort like its
            // value.
            let Ok(serde_json::Value::String(text)) = serde_json::to_value(part) else {
                return Err(encode_error(
                    "key",
                    "in a table with encoding=bytes, a prefix must be a string",
                ));
            };
            return Ok(text.into_bytes());
        }
        // A prefix need not decode as a whole key, so it gets no round-trip check.
        key::encode_prefix(part).map_err(|cause| encode_error("key", cause))
    }

    /// Encodes a value of type `V`, which may be given in its borrowed form `W`.
    pub(crate) fn value<V, W>(&self, value: &W) -> Result<Vec<u8>, EncodeError>
    where
        V: DeserializeOwned + EncodesAs<W>,
        W: Serialize + ?Sized,
    {
        self.add_value::<V, W>(Vec::with_capacity(VALUE_CAPACITY), value)
    }

    /// Appends the bytes of a key to `out`.
    pub(crate) fn add_key<K, Q>(&self, out: Vec<u8>, key: &Q) -> Result<Vec<u8>, EncodeError>
    where
        K: Serialize + DeserializeOwned + EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let start = out.len();
        let bytes = self.encode_key::<K, Q>(out, key)?;
        read_back::check(key, || self.decode_written_key::<K>(&bytes[start..]))
            .map_err(|cause| read_back_error("key", cause))?;
        Ok(bytes)
    }

    /// Appends the bytes of a value to `out`.
    pub(crate) fn add_value<V, W>(
        &self,
        mut out: Vec<u8>,
        value: &W,
    ) -> Result<Vec<u8>, EncodeError>
    where
        V: DeserializeOwned + EncodesAs<W>,
        W: Serialize + ?Sized,
    {
        if self.is_plain {
            out.extend_from_slice(&plain::encode::<V, W>(value)?);
            return Ok(out);
        }
        let start = out.len();
        let mut bytes =
            msgpack::encode(out, value).map_err(|cause| encode_error("value", cause))?;
        // A bag identifies an object by its bytes, which must not depend on the order of fields.
        if self.kind == Kind::Bag
            && let Some(sorted) = read::sorted(&bytes[start..])
        {
            bytes.truncate(start);
            bytes.extend(sorted);
        }
        read_back::check(value, || decode_value::<V>(&bytes[start..]))
            .map_err(|cause| read_back_error("value", cause))?;
        Ok(bytes)
    }

    /// Appends the bytes of a key to `out`, without reading them back.
    #[inline]
    fn encode_key<K, Q>(&self, mut out: Vec<u8>, key: &Q) -> Result<Vec<u8>, EncodeError>
    where
        K: DeserializeOwned,
        Q: Serialize + ?Sized,
    {
        if self.is_plain {
            out.extend_from_slice(&plain::encode_unchecked::<K, Q>(key)?);
            return Ok(out);
        }
        let encode = if self.is_ordered() { key::encode } else { msgpack::encode };
        encode(out, key).map_err(|cause| encode_error("key", cause))
    }

    /// Decodes a key that was just encoded, and checks that the result encodes to the same bytes.
    ///
    /// An application may look up a key that it has read from the table, which encodes the key
    /// again. With different bytes the lookup would miss the record.
    fn decode_written_key<K>(&self, bytes: &[u8]) -> Result<K, serde::de::value::Error>
    where
        K: Serialize + DeserializeOwned,
    {
        let key = decode_key(bytes, self.key_form())?;
        match self.encode_key::<K, K>(Vec::with_capacity(bytes.len()), &key) {
            Ok(again) if again == bytes => Ok(key),
            _ => Err(serde::de::Error::custom("it would be read back as a different key")),
        }
    }

    /// Encodes a record of the types `K` and `V`.
    pub(crate) fn record<K, V, Q, W>(&self, key: &Q, value: &W) -> Result<Record, EncodeError>
    where
        K: Serialize + DeserializeOwned + EncodesAs<Q>,
        V: DeserializeOwned + EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        Ok((self.key::<K, Q>(key)?, self.value::<V, W>(value)?))
    }

    /// Encodes a single record for operations that take many.
    pub(crate) fn packed<K, V, Q, W>(
        &self,
        key: &Q,
        value: &W,
    ) -> Result<PackedRecords, EncodeError>
    where
        K: Serialize + DeserializeOwned + EncodesAs<Q>,
        V: DeserializeOwned + EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let push =
            |packed: &mut PackedRecords, (key, value)| packed.push::<K, V, Q, W>(self, key, value);
        PackedRecords::of([(key, value)], push)
    }

    pub(crate) fn records<K, V>(
        &self,
        records: impl IntoIterator<Item = (impl Borrow<K>, impl Borrow<V>)>,
    ) -> Result<PackedRecords, EncodeError>
    where
        K: Serialize + DeserializeOwned,
        V: Serialize + DeserializeOwned,
    {
        PackedRecords::of(records, |packed, (key, value)| {
            packed.push::<K, V, K, V>(self, key.borrow(), value.borrow())
        })
    }

    pub(crate) fn keys<K: Serialize + DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item = impl Borrow<K>>,
    ) -> Result<PackedRecords, EncodeError> {
        PackedRecords::of(keys, |packed, key| packed.push_key::<K, K>(self, key.borrow()))
    }

    pub(crate) fn decode_key<K: Serialize + DeserializeOwned>(
        &self,
        bytes: &[u8],
    ) -> Result<K, DecodeError> {
        decode_key(bytes, self.key_form()).map_err(|cause| self.error(bytes, &[], cause))
    }

    /// Decodes the value that `key` holds.
    #[inline]
    pub(crate) fn decode_value<'v, V: Deserialize<'v>>(
        &self,
        key: &[u8],
        bytes: &'v [u8],
    ) -> Result<V, DecodeError> {
        let decoded = if self.is_plain { plain::decode(bytes) } else { decode_value(bytes) };
        decoded.map_err(|cause| self.error(key, bytes, cause))
    }

    pub(crate) fn pair<K: Serialize + DeserializeOwned, V: DeserializeOwned>(
        &self,
        key: &[u8],
        value: &[u8],
    ) -> Result<(K, V), DecodeError> {
        Ok((self.decode_key(key)?, self.decode_value(key, value)?))
    }

    pub(crate) fn pairs<K: Serialize + DeserializeOwned, V: DeserializeOwned>(
        &self,
        records: &[(Vec<u8>, impl Deref<Target = [u8]>)],
    ) -> Result<Vec<(K, V)>, DecodeError> {
        records.iter().map(|(key, value)| self.pair(key, value)).collect()
    }

    #[cold]
    pub(crate) fn error(&self, key: &[u8], value: &[u8], cause: impl Display) -> DecodeError {
        decode_error(&self.table, (key, self.key_form()), value, cause)
    }

    fn key_form(&self) -> KeyForm {
        match self.is_ordered() {
            _ if self.is_plain => KeyForm::Plain,
            true => KeyForm::Ordered,
            false => KeyForm::MessagePack,
        }
    }
}

#[cfg(test)]
mod tests;
