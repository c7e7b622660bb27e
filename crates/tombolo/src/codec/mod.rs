//! Converts between Rust keys and values and the bytes that a table stores.
//!
//! Each typed handle has a [`Codec`], which chooses among the formats of [`tombolo_node::encoding`]
//! by the table's kind and encoding. A write also checks that its bytes decode to the original
//! value; see [`read_back`]. A lookup stores nothing, and skips that check.
//!
//! [`PackedRecords`] encodes the records of a bulk write, such as `insert_many`, into one buffer.
//!
//! [`encode_plain`] and the functions after it write the *plain* format, which databases share with
//! Redis clients: text and bytes unchanged, and all else as JSON. [`tombolo_node::encoding::plain`]
//! chooses the form, and decodes it.

mod read_back;

pub use read_back::{Compact, EncodesAs};
pub use tombolo_node::encoding::error::{DecodeError, EncodeError};
pub(crate) use tombolo_node::encoding::msgpack::decode as decode_value;
pub(crate) use tombolo_node::encoding::plain::{decode as decode_plain, is_verbatim};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::cell::Cell;
use std::fmt::Display;
use std::mem::take;
use std::ops::Deref;
use std::sync::Arc;
use tombolo_core::{Encoding, Kind};
use tombolo_node::RawTable;
use tombolo_node::encoding::error::{
    KeyForm, decode_error, decode_key, encode_error, read_back_error,
};
use tombolo_node::encoding::key;
use tombolo_node::encoding::msgpack::{self, Item, Reader};
use tombolo_node::encoding::plain::{Form, form};

/// Initial capacity for an encoded key and an encoded value, in bytes. Longer ones cost further
/// allocations.
const KEY_CAPACITY: usize = 32;
const VALUE_CAPACITY: usize = 128;

/// Largest capacity that is reserved in advance, in bytes. The reservation is an estimate from the
/// size of the first record.
const MAX_RESERVED_BYTES: usize = 1024 * 1024;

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
    stored == wanted || again().is_some_and(|again| msgpack::is_same(&again, wanted))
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
    /// True if the table has `encoding=bytes`, and so uses the plain format instead.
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

    fn with_encoding(self, encoding: Encoding) -> Codec {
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
    fn add_key<K, Q>(&self, out: Vec<u8>, key: &Q) -> Result<Vec<u8>, EncodeError>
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
    fn add_value<V, W>(&self, mut out: Vec<u8>, value: &W) -> Result<Vec<u8>, EncodeError>
    where
        V: DeserializeOwned + EncodesAs<W>,
        W: Serialize + ?Sized,
    {
        if self.is_plain {
            out.extend_from_slice(&encode_plain::<V, W>(value)?);
            return Ok(out);
        }
        let start = out.len();
        let mut bytes =
            msgpack::encode(out, value).map_err(|cause| encode_error("value", cause))?;
        // A bag identifies an object by its bytes, which must not depend on the order of fields.
        if self.kind == Kind::Bag
            && let Some(sorted) = msgpack::sorted(&bytes[start..])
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
            out.extend_from_slice(&encode_plain_unchecked::<K, Q>(key)?);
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
        let decoded = if self.is_plain { decode_plain(bytes) } else { decode_value(bytes) };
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
    fn push_key<K, Q>(&mut self, codec: &Codec, key: &Q) -> Result<(), EncodeError>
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

/// Encodes a value of type `T`, which may be given in its borrowed form `B`. Fails if the value
/// would not [read back](read_back) as it was written.
pub(crate) fn encode_plain<T, B>(value: &B) -> Result<Box<[u8]>, EncodeError>
where
    T: DeserializeOwned + EncodesAs<B>,
    B: Serialize + ?Sized,
{
    let bytes = encode_plain_unchecked::<T, B>(value)?;
    read_back::check(value, || decode_plain::<T>(&bytes))
        .map_err(|cause| read_back_error("value", cause))?;
    Ok(bytes)
}

/// Encodes a value for a lookup or a removal. These store nothing, so the value is not read back.
pub(crate) fn encode_plain_unchecked<T: DeserializeOwned, B>(
    value: &B,
) -> Result<Box<[u8]>, EncodeError>
where
    B: Serialize + ?Sized,
{
    let bytes: Box<[u8]> = match form::<T>() {
        Form::Byte | Form::Json => {
            serde_json::to_vec(value).map_err(|cause| encode_error("value", cause))?.into()
        }
        Form::Text | Form::Bytes => {
            let packed = msgpack::encode(Vec::new(), value);
            let packed = packed.map_err(|cause| encode_error("value", cause))?;
            return match (Reader { rest: &packed }).item() {
                Some(Item::Text(bytes) | Item::Bytes(bytes)) => Ok(bytes.into()),
                _ => msgpack::decode(&packed).map_err(|cause| read_back_error("value", cause)),
            };
        }
    };
    let nulls = |json: &[u8]| json.windows(4).filter(|word| word == b"null").count();
    if let Some(packed) = (nulls(&bytes) > 0).then(|| packed(value)).flatten() {
        let exact = msgpack::to_json(&packed, usize::MAX);
        if exact.is_some_and(|exact| nulls(exact.as_bytes()) < nulls(&bytes)) {
            return Err(read_back_error("value", "JSON has only finite numbers"));
        }
        let mut reader = Reader { rest: &packed };
        if std::iter::from_fn(|| reader.item()).any(|item| matches!(item, Item::Extension(..))) {
            return Err(read_back_error(
                "value",
                "JSON cannot distinguish `Some(None)` from `None`",
            ));
        }
    }
    Ok(bytes)
}

/// Returns the first of the `stored` elements that encodes the same value as `bytes`, or else
/// `bytes`. Equal values can have different bytes: a hash map may be in another order, and another
/// version of the application may have written other fields.
pub(crate) fn stored_like<T: Serialize + DeserializeOwned>(
    bytes: Box<[u8]>,
    mut stored: impl Iterator<Item: Deref<Target = [u8]>>,
) -> Box<[u8]> {
    let again = |it: &[u8]| packed(&decode_plain::<T>(it).ok()?);
    let is_compound = form::<T>() == Form::Json && matches!(bytes.first(), Some(b'{' | b'['));
    let Some(wanted) = is_compound.then(|| again(&bytes)).flatten() else { return bytes };
    let is_same = |it: &[u8]| again(it).is_some_and(|it| msgpack::is_same(&it, &wanted));
    stored.find(|it| it[..] == *bytes || is_same(it)).map_or(bytes, |it| (*it).into())
}

fn packed(value: &(impl Serialize + ?Sized)) -> Option<Vec<u8>> {
    msgpack::encode(Vec::new(), value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::option::of;
    use proptest::prelude::*;
    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};
    use std::collections::{BTreeMap, HashMap, HashSet};
    use std::fmt::{self, Debug};
    use std::net::IpAddr;
    use std::time::Duration;
    use tombolo_core::Kind;
    use tombolo_node::encoding::msgpack::{MAX_DEPTH, decode, encode};

    fn bytes_of<T: Serialize>(value: &T) -> Vec<u8> {
        encode(Vec::new(), value).unwrap()
    }

    /// Writes and reads a value.
    fn again<T: Serialize + DeserializeOwned>(value: &T) -> T {
        decode(&bytes_of(value)).unwrap()
    }

    fn comes_back<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) {
        assert_eq!(again(&value), value);
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Unit;

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Blob {
        compact: Compact<(u8, i32)>,
        list: Vec<u8>,
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Wrapped(Option<i64>);

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    enum External {
        Unit,
        New(Option<Wrapped>),
        Tuple(u8, String),
        Struct { at: f64, deeper: Option<Box<External>> },
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    #[serde(tag = "type")]
    enum Tagged {
        Unit,
        Login { from: IpAddr, nested: Option<Option<u8>>, bytes: [u8; 4] },
        Blob(Blob),
        New(Named),
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    #[serde(tag = "t", content = "c")]
    enum Adjacent {
        Unit,
        Tuple(i32, i32),
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    #[serde(untagged)]
    enum Untagged {
        Number(i64),
        Text(String),
        Pair(char, bool),
        Named(Named),
        Nothing,
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Named {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        nick: Option<String>,
        age: u32,
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Everything {
        nested: Option<Option<Option<u32>>>,
        nothing: Option<()>,
        unit: Option<Unit>,
        wrapped: Option<Wrapped>,
        array: [u16; 3],
        list: Vec<(char, f32)>,
        external: External,
        tagged: Option<Tagged>,
        adjacent: Vec<Adjacent>,
        untagged: Option<Untagged>,
        wide: (i128, u128),
        by_number: BTreeMap<i8, Duration>,
        by_pair: BTreeMap<(bool, String), Option<Value>>,
        any: Value,
        #[serde(skip)]
        skipped: u8,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        often_empty: Vec<i32>,
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
    struct Flattened {
        id: u64,
        #[serde(flatten)]
        named: Named,
        #[serde(flatten)]
        others: BTreeMap<String, Value>,
    }

    fn text() -> impl Strategy<Value = String> {
        prop_oneof![4 => "[a-c]{0,3}", 1 => any::<String>()]
    }

    fn named() -> impl Strategy<Value = Named> {
        (text(), of(text()), any::<u32>()).prop_map(|(name, nick, age)| Named { name, nick, age })
    }

    fn wrapped() -> impl Strategy<Value = Wrapped> {
        of(any::<i64>()).prop_map(Wrapped)
    }

    fn external() -> impl Strategy<Value = External> {
        let leaf = prop_oneof![
            Just(External::Unit),
            of(wrapped()).prop_map(External::New),
            (any::<u8>(), text()).prop_map(|(number, text)| External::Tuple(number, text)),
        ];
        leaf.prop_recursive(4, 8, 1, |inner| {
            (-1e9..1e9, of(inner))
                .prop_map(|(at, deeper)| External::Struct { at, deeper: deeper.map(Box::new) })
        })
    }

    fn tagged() -> impl Strategy<Value = Tagged> {
        prop_oneof![
            Just(Tagged::Unit),
            (any::<IpAddr>(), of(of(any::<u8>())), any::<[u8; 4]>())
                .prop_map(|(from, nested, bytes)| Tagged::Login { from, nested, bytes }),
            named().prop_map(Tagged::New),
            (any::<(u8, i32)>(), any::<Vec<u8>>())
                .prop_map(|(pair, list)| Tagged::Blob(Blob { compact: Compact(pair), list })),
        ]
    }

    fn untagged() -> impl Strategy<Value = Untagged> {
        prop_oneof![
            any::<i64>().prop_map(Untagged::Number),
            text().prop_map(Untagged::Text),
            (any::<char>(), any::<bool>())
                .prop_map(|(letter, truth)| Untagged::Pair(letter, truth)),
            named().prop_map(Untagged::Named),
            Just(Untagged::Nothing),
        ]
    }

    fn json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            (-1e300..1e300).prop_map(Value::from),
            text().prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 4, |inner| {
            let object = btree_map(text(), inner.clone(), 0..4);
            prop_oneof![
                vec(inner, 0..20).prop_map(Value::from),
                object.prop_map(|object| Value::Object(object.into_iter().collect())),
            ]
        })
    }

    fn everything() -> impl Strategy<Value = Everything> {
        let options = (of(of(of(any::<u32>()))), of(Just(())), of(Just(Unit)), of(wrapped()));
        let lists = (any::<[u16; 3]>(), vec((any::<char>(), -1e9f32..1e9), 0..3));
        let pairs = (any::<i32>(), any::<i32>()).prop_map(|(a, b)| Adjacent::Tuple(a, b));
        let adjacent = vec(prop_oneof![Just(Adjacent::Unit), pairs], 0..3);
        let enums = (external(), of(tagged()), adjacent, of(untagged()));
        let durations = any::<Duration>();
        let by_pair = btree_map((any::<bool>(), text()), of(json()), 0..3);
        let maps = (btree_map(any::<i8>(), durations, 0..3), by_pair, json());
        let rest = (any::<(i128, u128)>(), vec(any::<i32>(), 0..3));
        (options, lists, enums, maps, rest).prop_map(|(options, lists, enums, maps, rest)| {
            Everything {
                nested: options.0,
                nothing: options.1,
                unit: options.2,
                wrapped: options.3,
                array: lists.0,
                list: lists.1,
                external: enums.0,
                tagged: enums.1,
                adjacent: enums.2,
                untagged: enums.3,
                wide: rest.0,
                by_number: maps.0,
                by_pair: maps.1,
                any: maps.2,
                skipped: 0,
                often_empty: rest.1,
            }
        })
    }

    proptest! {
        #[test]
        fn every_shape_comes_back_as_it_was(value in everything()) {
            prop_assert_eq!(again(&value), value);
        }

        #[test]
        fn flattened_parts_come_back(
            id: u64,
            named in named(),
            others in btree_map("x[a-z]{0,3}", json(), 0..20),
        ) {
            let value = Flattened { id, named, others };
            prop_assert_eq!(again(&value), value);
        }

        #[test]
        fn invalid_bytes_are_an_error(bytes in vec(any::<u8>(), 0..40)) {
            let _ = decode::<Everything>(&bytes);
            let _ = decode::<Value>(&bytes);
            let _ = decode::<Tagged>(&bytes);
        }

        #[test]
        fn a_shortened_or_longer_value_is_an_error(
            value in everything(),
            cut: prop::sample::Index,
        ) {
            let mut bytes = bytes_of(&value);
            prop_assert!(decode::<Everything>(&bytes[..cut.index(bytes.len())]).is_err());
            bytes.push(0);
            prop_assert!(decode::<Everything>(&bytes).is_err());
        }
    }

    #[test]
    fn the_bytes_are_those_of_other_messagepack_programs() {
        let ada = Named { name: "ada".to_owned(), nick: None, age: 36 };
        assert_eq!(bytes_of(&ada), *b"\x82\xa4name\xa3ada\xa3age\x24");
        assert_eq!(bytes_of(&External::Tuple(1, String::new())), *b"\x81\xa5Tuple\x92\x01\xa0");
        assert_eq!(bytes_of(&(-1, 300, [1.5f32])), *b"\x93\xff\xcd\x01\x2c\x91\xca\x3f\xc0\0\0");
        assert_eq!(bytes_of(&Some(None::<u8>)), *b"\xd4S\x01");
    }

    #[test]
    fn fields_may_be_added_removed_and_reordered() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Old {
            a: u8,
            gone: Vec<u8>,
            b: i16,
        }
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct New {
            b: i64,
            added: Option<String>,
            a: u64,
            #[serde(default)]
            flag: bool,
        }
        let old = Old { a: 1, gone: vec![7; 3], b: -2 };
        let new: New = decode(&bytes_of(&old)).unwrap();
        assert_eq!(new, New { b: -2, added: None, a: 1, flag: false });
        let error = decode::<Old>(&bytes_of(&new)).unwrap_err().to_string();
        assert_eq!(error, "missing field `gone`");
        assert!(decode::<u8>(&bytes_of(&300)).is_err());
        assert!(decode::<[u8; 2]>(&bytes_of(&[1, 2, 3])).is_err());
        assert_eq!(decode::<i64>(&bytes_of(&3u8)).unwrap(), 3);
    }

    #[test]
    fn a_value_that_encodes_is_never_too_deep_to_decode() {
        let mut value = External::Unit;
        let mut json = Value::Null;
        for _ in 0..MAX_DEPTH {
            json = Value::from(vec![json]);
            if encode(Vec::new(), &value).is_ok() {
                comes_back(value.clone());
                value = External::Struct { at: 0.0, deeper: Some(Box::new(value)) };
            }
        }
        assert!(encode(Vec::new(), &value).is_err());
        comes_back(json.clone());
        assert!(encode(Vec::new(), &vec![json]).is_err());
        // A hostile value of many arrays, each in the one before.
        assert!(decode::<Value>(&[0x91; 1_000_000]).is_err());
    }

    #[test]
    fn a_wrong_length_is_corrected() {
        struct Lying(usize);
        impl Serialize for Lying {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeSeq;
                let mut items = serializer.serialize_seq(Some(self.0))?;
                (0..20).try_for_each(|item| items.serialize_element(&item))?;
                items.end()
            }
        }
        for announced in [0, 20, 70_000] {
            let list: Vec<u8> = decode(&bytes_of(&Lying(announced))).unwrap();
            assert_eq!(list, Vec::from_iter(0..20));
        }
    }

    #[test]
    fn lists_of_bytes_are_bytes() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Id(u8);
        assert_eq!(bytes_of(&[7u8, 200]), *b"\xc4\x02\x07\xc8");
        assert_eq!(bytes_of(&vec![Id(7)]), *b"\xc4\x01\x07");
        assert_eq!(bytes_of(&(7u8, 300, 'a')), *b"\x93\x07\xcd\x01\x2c\xa1a");
        assert_eq!(bytes_of(&Vec::<u8>::new()), *b"\x90");
        comes_back(vec![Id(0), Id(255)]);
        comes_back(vec![vec![1u8; 300], vec![], vec![2]]);
        comes_back((1u8, 2u8, Some(3u8), "four".to_owned()));
        comes_back([[9u8; 16]; 2]);
        comes_back(BTreeMap::from([(vec![1u8], (0u8, 0u8))]));
        // A field whose type became wider, or optional.
        assert_eq!(decode::<Vec<Option<i64>>>(&bytes_of(&[1u8, 2])).unwrap(), [Some(1), Some(2)]);
        assert!(decode::<[u8; 3]>(&bytes_of(&[1u8, 2])).is_err());
        assert!(decode::<[u8; 1]>(&bytes_of(&[1u8, 2])).is_err());
    }

    #[test]
    fn equal_hash_sets_and_hash_maps_have_equal_bytes() {
        let set = || (0..50_u16).collect::<HashSet<_>>();
        let map = || (0..50_u8).map(|key| (key, set())).collect::<HashMap<_, _>>();
        assert_eq!(bytes_of(&map()), bytes_of(&map()));
        comes_back(map());
        comes_back((0..=255).collect::<HashSet<u8>>());
        assert!(tombolo_node::encoding::key::encode(Vec::new(), &set()).is_err());
        assert!(tombolo_node::encoding::key::encode(Vec::new(), &HashMap::from([(1, 2)])).is_err());
    }

    #[test]
    fn a_value_of_another_type_is_not_converted() {
        #[derive(Deserialize, Debug)]
        #[expect(dead_code, reason = "it is only decoded")]
        struct Point {
            x: u8,
            y: u8,
        }
        assert!(decode::<Point>(&bytes_of(&b"hi".to_vec())).is_err());
        assert!(decode::<Point>(&bytes_of(&(1_u16, 2_u16))).is_err());
        assert!(decode::<f32>(&bytes_of(&1e300_f64)).is_err());
        assert!(decode::<f64>(&bytes_of(&((1_u64 << 53) + 1))).is_err());
        assert!(decode::<u128>(&bytes_of(&"007")).is_err());
        assert_eq!(decode::<f64>(&bytes_of(&0.1_f32)), Ok(f64::from(0.1_f32)));
        assert_eq!(decode::<f32>(&bytes_of(&7)), Ok(7.0));
        assert_eq!(decode::<f32>(&bytes_of(&0.1_f64)), Ok(0.1));
        assert!(decode::<f32>(&bytes_of(&0.123_456_789_012_f64)).is_err());
    }

    #[test]
    fn integer_keys_of_a_map_from_json_are_read_without_an_example() {
        let json = serde_json::value::RawValue::from_string(r#"{"7":"8"}"#.to_owned()).unwrap();
        let bytes = tombolo_node::encoding::json::write_value(tombolo_core::Kind::Set, &json, None)
            .unwrap();
        let read: std::collections::BTreeMap<u32, String> = super::decode_value(&bytes).unwrap();
        assert_eq!(read, [(7, "8".to_owned())].into());
        assert!(super::decode_value::<std::collections::BTreeMap<u32, u32>>(&bytes).is_err());
    }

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

    fn is<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(value: T, bytes: &[u8]) {
        assert_eq!(*encode_plain::<T, T>(&value).unwrap(), *bytes, "{value:?}");
        assert_eq!(decode_plain::<T>(bytes).unwrap(), value);
    }

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Name(String);

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Tree(Vec<Tree>);

    #[test]
    fn each_type_has_the_bytes_that_a_redis_client_would_write() {
        is("1".to_owned(), b"1");
        is(Name("ada".to_owned()), b"ada");
        is(vec![0_u8, 255], b"\0\xff");
        is(Vec::<u8>::new(), b"");
        is(7_u8, b"7");
        is(-1.5, b"-1.5");
        is(vec![1_u16], b"[1]");
        is(Tree(vec![Tree(vec![])]), b"[[]]");
        is(json!("1"), b"\"1\"");
        is(Some("a".to_owned()), b"\"a\"");
        assert!(encode_plain::<f64, f64>(&f64::NAN).is_err());
        assert!(encode_plain::<Option<f64>, _>(&Some(f64::INFINITY)).is_err());
        assert!(encode_plain::<Vec<Option<Option<u8>>>, _>(&vec![None, Some(None::<u8>)]).is_err());
        is((None::<u8>, "null".to_owned()), br#"[null,"null"]"#);
        is(std::collections::HashSet::from([7_u8]), b"\x07");
        for float in (1..200).map(|number| f64::from(number).sqrt() / 7e5) {
            assert_eq!(
                decode_plain::<f64>(&encode_plain::<f64, _>(&float).unwrap()).unwrap(),
                float
            );
        }
        assert!(decode_plain::<String>(b"\xff").is_err());
    }
}
