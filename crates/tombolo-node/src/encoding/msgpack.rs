//! MessagePack with the names of fields: the format of typed values, and of the keys of sets.
//!
//! Any type that can be written as JSON can be read again from these bytes, and fields may be
//! added, removed and reordered. Some things differ from the crate `rmp-serde`, so that such types
//! are read as they were written:
//!
//! - `Some(None)` and `Some(())` differ from `None`. Nil inside `n` layers of `Some` is an
//!   extension of type `SOME` with the byte `n`.
//! - Integers that need more than 64 bits are decimal text.
//! - Types that have a text and a binary form use the text. Otherwise serde could not read them
//!   inside of tagged, untagged and flattened types.
//!
//! In addition, lists of `u8` are stored as bytes, which halves their size. The items of hash
//! sets and hash maps are sorted, so that equal ones have equal bytes.
//!
//! `docs/internals/decisions/own-messagepack-serializer.md` explains why `rmp-serde` cannot replace
//! this module.
//!
//! # The parts
//!
//! 1. The serializer, behind [`encode()`], and the deserializer, behind [`decode`].
//! 2. Adapters for lists of bytes, which serde treats like any other list of numbers.
//! 3. The [`Reader`], which reads item by item without a Rust type, and [`is_same`], which compares
//!    values whose maps may be in different orders.
//! 4. The conversion to and from JSON, for tools that do not have the application's Rust types.
//!
//! JSON says less than MessagePack. For example, `[1, 2]` may be an array or two bytes, and `1.5`
//! may be an `f32` or an `f64`. To encode JSON, the functions therefore take an *example*: a key or
//! value that is already stored, and whose form the result follows.
//!
//! Invariant: invalid bytes cause an error and never a panic, because they may come from another
//! application. The depth of nesting is limited, to protect the stack.

use rmp::{Marker, encode};
use serde::de::value::{BorrowedStrDeserializer, Error};
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, Visitor};
use serde::ser::{self, Impossible, SerializeMap as _, Serializer};
use serde::{Serialize, forward_to_deserialize_any};
use serde_json::value::RawValue;
use serde_json::{from_str, to_string};
use std::collections::BTreeMap;
use std::fmt::{Display, Error as NotByte};
use std::mem::discriminant;
use std::ops::Range;
use std::str::FromStr;

/// Extension type of nil inside of `Some`. Applications may use the types from 0 to 127.
const SOME: i8 = b'S' as i8;

/// First bytes of nil inside of `Some`. The number of levels follows as one byte.
const SOME_NIL: [u8; 2] = [Marker::FixExt1.to_u8(), SOME as u8];

/// Maximum nesting depth of containers, variants and options. The limit keeps a value from another
/// program from overflowing the stack.
pub const MAX_DEPTH: usize = 128;

fn too_deep() -> Error {
    Error::custom(format_args!("it is nested more than {MAX_DEPTH} levels deep"))
}

/// Appends the bytes of a value to `out`.
pub fn encode<T>(out: Vec<u8>, value: &T) -> Result<Vec<u8>, Error>
where
    T: Serialize + ?Sized,
{
    let mut writer = MsgpackWriter::new(out);
    value.serialize(&mut writer)?;
    Ok(writer.out)
}

/// Decodes a value that takes up all of `bytes`.
pub fn decode<'b, T: serde::Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, Error> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder)?;
    match decoder.left() {
        0 => Ok(value),
        left => Err(Error::custom(format_args!("{left} bytes are left over"))),
    }
}

/// The serde serializer.
///
/// Serde does not say in advance that a sequence consists of bytes, and its length may be missing
/// or wrong. So [`ItemsWriter`] starts each sequence as a byte string, converts it to an array at
/// the first item that is not a `u8`, and corrects the header at the end.
///
/// Keys and the values of bags are identified by their bytes, so equal values need equal bytes. Two
/// equal hash sets or hash maps may iterate in different orders, so their items are sorted.
struct MsgpackWriter {
    out: Vec<u8>,
    depth: usize,
}

type WriteResult = Result<(), Error>;

impl MsgpackWriter {
    fn new(out: Vec<u8>) -> MsgpackWriter {
        MsgpackWriter { out, depth: 0 }
    }

    fn header(&mut self, shape: ListKind, count: usize) -> WriteResult {
        let count = u32::try_from(count).map_err(Error::custom)?;
        written(match shape {
            ListKind::Array => encode::write_array_len(&mut self.out, count),
            ListKind::Map => encode::write_map_len(&mut self.out, count),
            ListKind::Bytes => encode::write_bin_len(&mut self.out, count),
        })
    }

    fn descend(&mut self) -> WriteResult {
        self.depth += 1;
        if self.depth > MAX_DEPTH { Err(too_deep()) } else { Ok(()) }
    }

    fn nested<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        self.descend()?;
        value.serialize(&mut *self)?;
        self.depth -= 1;
        Ok(())
    }

    /// Begins a variant: a map from its name to its content.
    fn variant(&mut self, name: &str) -> WriteResult {
        self.header(ListKind::Map, 1)?;
        self.serialize_str(name)
    }

    fn items(
        &mut self,
        shape: ListKind,
        announced: Option<usize>,
    ) -> Result<ItemsWriter<'_>, Error> {
        self.descend()?;
        let announced = announced.unwrap_or(0);
        // An empty list has no known item type. Write an array, which other MessagePack decoders
        // expect.
        let shape =
            if shape == ListKind::Bytes && announced == 0 { ListKind::Array } else { shape };
        let start = self.out.len();
        self.header(shape, announced)?;
        // Remember the header's position: it is rewritten if the count or item type turns out to
        // differ.
        let header = start..self.out.len();
        Ok(ItemsWriter { writer: self, shape, header, announced, count: 0 })
    }

    /// Writes an array or a map with its items in the order of their bytes.
    fn sorted<T>(
        &mut self,
        shape: ListKind,
        items: impl IntoIterator<Item = T>,
        write: impl Fn(&mut MsgpackWriter, T) -> WriteResult,
    ) -> WriteResult {
        let start = self.out.len();
        let mut spans = Vec::new();
        for item in items {
            let begin = self.out.len() - start;
            write(self, item)?;
            spans.push(begin..self.out.len() - start);
        }
        let bytes = self.out.split_off(start);
        spans.sort_unstable_by_key(|span| &bytes[span.clone()]);
        self.header(shape, spans.len())?;
        spans.into_iter().for_each(|span| self.out.extend_from_slice(&bytes[span]));
        Ok(())
    }
}

fn written<T>(result: Result<T, impl Display>) -> WriteResult {
    result.map(drop).map_err(Error::custom)
}

impl<'w> Serializer for &'w mut MsgpackWriter {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = ItemsWriter<'w>;
    type SerializeTuple = ItemsWriter<'w>;
    type SerializeTupleStruct = ItemsWriter<'w>;
    type SerializeTupleVariant = ItemsWriter<'w>;
    type SerializeMap = ItemsWriter<'w>;
    type SerializeStruct = ItemsWriter<'w>;
    type SerializeStructVariant = ItemsWriter<'w>;

    fn serialize_bool(self, truth: bool) -> WriteResult {
        written(encode::write_bool(&mut self.out, truth))
    }

    fn serialize_i8(self, number: i8) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i16(self, number: i16) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i32(self, number: i32) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i64(self, number: i64) -> WriteResult {
        // Equal numbers get equal bytes, whatever their type. So a field may become unsigned or
        // wider.
        written(encode::write_sint(&mut self.out, number))
    }

    fn serialize_i128(self, number: i128) -> WriteResult {
        match (i64::try_from(number), u64::try_from(number)) {
            (Ok(number), _) => self.serialize_i64(number),
            (_, Ok(number)) => self.serialize_u64(number),
            _ => self.collect_str(&number),
        }
    }

    fn serialize_u8(self, number: u8) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u16(self, number: u16) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u32(self, number: u32) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u64(self, number: u64) -> WriteResult {
        written(encode::write_uint(&mut self.out, number))
    }

    fn serialize_u128(self, number: u128) -> WriteResult {
        match u64::try_from(number) {
            Ok(number) => self.serialize_u64(number),
            Err(_) => self.collect_str(&number),
        }
    }

    fn serialize_f32(self, number: f32) -> WriteResult {
        written(encode::write_f32(&mut self.out, number))
    }

    fn serialize_f64(self, number: f64) -> WriteResult {
        written(encode::write_f64(&mut self.out, number))
    }

    fn serialize_char(self, letter: char) -> WriteResult {
        self.serialize_str(letter.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, text: &str) -> WriteResult {
        let length = u32::try_from(text.len()).map_err(Error::custom)?;
        written(encode::write_str_len(&mut self.out, length))?;
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> WriteResult {
        self.header(ListKind::Bytes, bytes.len())?;
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn serialize_none(self) -> WriteResult {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> WriteResult {
        let start = self.out.len();
        self.nested(value)?;
        // Check afterwards if the value was written as nil, because plain nil would be read as
        // `None`.
        let levels = match self.out[start..] {
            [marker] if marker == Marker::Null.to_u8() => 1,
            // This cannot overflow: `nested` refuses more than `MAX_DEPTH` levels.
            [marker, kind, levels] if [marker, kind] == SOME_NIL => levels + 1,
            _ => return Ok(()),
        };
        self.out.truncate(start);
        self.out.extend_from_slice(&SOME_NIL);
        self.out.push(levels);
        Ok(())
    }

    fn serialize_unit(self) -> WriteResult {
        written(encode::write_nil(&mut self.out))
    }

    fn serialize_unit_struct(self, _: &'static str) -> WriteResult {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, name: &'static str) -> WriteResult {
        self.serialize_str(name)
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> WriteResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> WriteResult
    where
        T: Serialize + ?Sized,
    {
        self.variant(name)?;
        self.nested(value)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, length)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> WriteResult {
        if is_unordered::<I>() {
            return self.sorted(ListKind::Array, items, |writer, item| writer.nested(&item));
        }
        let mut items = items.into_iter();
        let mut list = self.serialize_seq(Some(items.size_hint().0))?;
        items.try_for_each(|item| list.item(&item))?;
        list.finish()
    }

    fn collect_map<K, V, I>(self, entries: I) -> WriteResult
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        if is_unordered::<I>() {
            return self.sorted(ListKind::Map, entries, |writer, (key, value)| {
                writer.nested(&key)?;
                writer.nested(&value)
            });
        }
        let mut entries = entries.into_iter();
        let mut map = self.serialize_map(Some(entries.size_hint().0))?;
        entries.try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.finish()
    }

    fn serialize_tuple(self, length: usize) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_tuple_struct(
        self,
        _: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.variant(name)?;
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Map, length)
    }

    fn serialize_struct(self, _: &'static str, length: usize) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Map, Some(length))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.variant(name)?;
        self.items(ListKind::Map, Some(length))
    }
}

/// Kind of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListKind {
    Array,
    Map,
    /// An array that has only bytes so far. Every array begins as one.
    Bytes,
}

/// An array or a map that is being written.
struct ItemsWriter<'w> {
    writer: &'w mut MsgpackWriter,
    shape: ListKind,
    /// Position of the header in the output.
    header: Range<usize>,
    /// Number of items in the header.
    announced: usize,
    count: usize,
}

impl ItemsWriter<'_> {
    // Byte lists are often long, or are keys encoded for every lookup, so this path is kept short.
    #[inline]
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        // `ByteOnly` writes nothing, so a value that it refuses can still be written in full.
        if self.shape == ListKind::Bytes
            && let Ok(byte) = value.serialize(ByteOnly)
        {
            self.count += 1;
            self.writer.out.push(byte);
            return Ok(());
        }
        self.item_of_array(value)
    }

    #[inline(never)]
    fn item_of_array<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        if self.shape == ListKind::Bytes {
            self.become_array()?;
        }
        self.count += 1;
        value.serialize(&mut *self.writer)
    }

    /// Rewrites the bytes so far as an array of numbers, because the next item is not a byte.
    #[cold]
    fn become_array(&mut self) -> WriteResult {
        let bytes = self.writer.out.split_off(self.header.end);
        self.writer.out.truncate(self.header.start);
        self.shape = ListKind::Array;
        self.writer.header(self.shape, self.announced)?;
        self.header.end = self.writer.out.len();
        bytes.iter().try_for_each(|byte| byte.serialize(&mut *self.writer))
    }

    fn key<T: Serialize + ?Sized>(&mut self, key: &T) -> WriteResult {
        self.count += 1;
        key.serialize(&mut *self.writer)
    }

    fn finish(self) -> WriteResult {
        self.writer.depth -= 1;
        // Implementations of `Serialize` may announce no length or a wrong one.
        if self.count == self.announced { Ok(()) } else { self.correct() }
    }

    /// Writes the header again, with the right number of items.
    #[cold]
    fn correct(self) -> WriteResult {
        let mut right = MsgpackWriter::new(Vec::new());
        right.header(self.shape, self.count)?;
        self.writer.out.splice(self.header, right.out);
        Ok(())
    }
}

macro_rules! arrays {
    ($($of:ident $add:ident;)*) => {
        $(impl ser::$of for ItemsWriter<'_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $add<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
                self.item(value)
            }

            fn end(self) -> WriteResult {
                self.finish()
            }
        })*
    };
}

arrays! {
    SerializeSeq serialize_element;
    SerializeTuple serialize_element;
    SerializeTupleStruct serialize_field;
    SerializeTupleVariant serialize_field;
}

macro_rules! structs {
    ($($of:ident;)*) => {
        $(impl ser::$of for ItemsWriter<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T>(&mut self, name: &'static str, value: &T) -> WriteResult
            where
                T: Serialize + ?Sized,
            {
                self.key(name)?;
                value.serialize(&mut *self.writer)
            }

            fn end(self) -> WriteResult {
                self.finish()
            }
        })*
    };
}

structs! {
    SerializeStruct;
    SerializeStructVariant;
}

impl ser::SerializeMap for ItemsWriter<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> WriteResult {
        self.key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        value.serialize(&mut *self.writer)
    }

    fn end(self) -> WriteResult {
        self.finish()
    }
}

/// Paths of the containers whose order of iteration is arbitrary.
const UNORDERED: [&str; 2] = ["&std::collections::hash::", "&hashbrown::"];

/// Returns true if `I` is a reference to a hash set or a hash map.
#[inline]
pub(crate) fn is_unordered<I>() -> bool {
    // Serde passes such a container to `collect_seq` or `collect_map` like any other, and only the
    // name of its type tells it apart. The compiler reduces this to a constant.
    let name = std::any::type_name::<I>();
    name.starts_with(UNORDERED[0]) || name.starts_with(UNORDERED[1])
}

/// The serde deserializer.
///
/// [`Decoder`] reads one item at a time, and passes it to the visitor of the requested type. The
/// fields of a struct are found by name, so a struct can read values that an older version of it
/// has written. A value that does not fit the requested type is an error, for example an integer
/// that would be rounded as a float.
struct Decoder<'de> {
    reader: Reader<'de>,
    depth: usize,
    /// True within the key of a map.
    is_name: bool,
}

impl<'de> Decoder<'de> {
    #[inline]
    fn new(bytes: &'de [u8]) -> Decoder<'de> {
        Decoder { reader: Reader { rest: bytes }, depth: 0, is_name: false }
    }

    /// Returns the number of bytes that were not decoded.
    #[inline]
    fn left(&self) -> usize {
        self.reader.rest.len()
    }

    #[inline]
    fn item(&mut self) -> Result<Item<'de>, Error> {
        self.reader
            .item()
            .ok_or_else(|| Error::custom("the bytes are truncated, or are not MessagePack"))
    }

    /// Decodes an integer. As the key of a map it may be a text, which is all that JSON has there.
    #[inline]
    fn integer<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        let item = match self.item()? {
            Item::Text(text) if self.is_name => {
                utf8(text)?.parse().map_or(Item::Text(text), Item::Integer)
            }
            item => item,
        };
        self.visit(item, visitor)
    }

    fn nested<T>(
        &mut self,
        decode: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.depth += 1;
        // Allow twice the depth: a variant is one level for the encoder, but two here if its type
        // is unknown.
        if self.depth > 2 * MAX_DEPTH {
            return Err(too_deep());
        }
        // An error ends the decoding, so the depth need not be restored after one.
        let value = decode(self)?;
        self.depth -= 1;
        Ok(value)
    }

    #[inline]
    fn visit<V: Visitor<'de>>(&mut self, item: Item<'de>, visitor: V) -> Result<V::Value, Error> {
        match item {
            Item::Nil => visitor.visit_unit(),
            Item::Bool(truth) => visitor.visit_bool(truth),
            Item::Integer(number) => match u64::try_from(number) {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_i64(i64::try_from(number).map_err(Error::custom)?),
            },
            Item::Float(number) => visitor.visit_f64(number),
            Item::Text(text) => visitor.visit_borrowed_str(utf8(text)?),
            Item::Bytes(bytes) => {
                // `Vec<u8>` and `[u8; N]` ask for a sequence. Types that ask for bytes go through
                // `deserialize_bytes`.
                let mut bytes = Bytes { left: bytes.iter() };
                let value = visitor.visit_seq(&mut bytes)?;
                none_left(value, bytes.left.len())
            }
            Item::Array(count) => self.nested(|decoder| {
                let mut items = ItemsAccess { decoder, left: count, fields: &[] };
                let value = visitor.visit_seq(&mut items)?;
                none_left(value, items.left)
            }),
            Item::Map(count) => self.nested(|decoder| {
                let mut items = ItemsAccess { decoder, left: count, fields: &[] };
                let value = visitor.visit_map(&mut items)?;
                none_left(value, items.left)
            }),
            // Each `Some` of the type removes one level. At level 0 the value is nil.
            Item::Extension(SOME, &[levels]) => Nil { levels }.deserialize_option(visitor),
            Item::Extension(kind, _) => {
                Err(Error::custom(format_args!("extension type {kind} has no Rust type")))
            }
        }
    }
}

/// Returns `value`, or an error if some items were not consumed.
fn none_left<T>(value: T, left: usize) -> Result<T, Error> {
    // A tuple or an array stops at its own length. Further items show that another type was
    // written.
    match left {
        0 => Ok(value),
        _ => Err(Error::custom(format_args!("{left} items are left over"))),
    }
}

#[inline]
fn utf8(text: &[u8]) -> Result<&str, Error> {
    str::from_utf8(text).map_err(Error::custom)
}

/// Parses the text of an integer that needs more than 64 bits. Any other text was a string.
fn wide<N: FromStr>(text: &[u8]) -> Result<N, Error> {
    let text = utf8(text)?;
    let is_narrow = text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok();
    let number = text.parse().ok().filter(|_| !is_narrow);
    number.ok_or_else(|| Error::custom("a string is not a valid integer of this type"))
}

/// Refuses a number that would change as a float. `rounded` rounds to the float's type.
fn exact(item: Item<'_>, rounded: fn(f64) -> f64) -> Result<Item<'_>, Error> {
    let fits = match item {
        Item::Integer(number) => rounded(number as f64) as i128 == number,
        Item::Float(number) => number.is_nan() || rounded(number) == number,
        _ => true,
    };
    if fits { Ok(item) } else { Err(Error::custom("a number does not fit this type of float")) }
}

/// Rounds to an `f32`. A number that JSON gave as `0.1` stays, because that `f32` is printed so.
fn as_f32(number: f64) -> f64 {
    let nearest = f64::from(number as f32);
    if nearest == number { nearest } else { (number as f32).to_string().parse().unwrap_or(nearest) }
}

macro_rules! integers {
    ($($method:ident)+) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.integer(visitor)
        })+
    };
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
    }

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = self.item()?;
        self.visit(item, visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Skip a field that this version of the application does not know, without allocation or
        // recursion.
        self.reader.skip(1).ok_or_else(|| Error::custom("the bytes end too early"))?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let rest = self.reader.rest;
        if rest.first() == Some(&Marker::Null.to_u8()) {
            self.item()?;
            visitor.visit_none()
        } else if rest.starts_with(&SOME_NIL) {
            self.deserialize_any(visitor)
        } else {
            // `Some` takes no bytes. Only the limit on the depth ends the reading of a type like
            // `struct Endless(Option<Box<Endless>>)`.
            self.nested(|decoder| visitor.visit_some(decoder))
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.item()? {
            Item::Text(name) => visitor.visit_enum(BorrowedStrDeserializer::new(utf8(name)?)),
            Item::Map(1) => self.nested(|decoder| visitor.visit_enum(decoder)),
            _ => Err(Error::custom(
                "expected an enum: the name of a variant, or a map with that name as its key",
            )),
        }
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.item()? {
            Item::Text(text) => visitor.visit_i128(wide(text)?),
            item => self.visit(item, visitor),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.item()? {
            Item::Text(text) => visitor.visit_u128(wide(text)?),
            item => self.visit(item, visitor),
        }
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = self.item()?;
        self.visit(exact(item, as_f32)?, visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = self.item()?;
        self.visit(exact(item, |number| number)?, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.item()? {
            // Serde would fill the fields by position.
            Item::Array(_) | Item::Bytes(_) => {
                Err(Error::custom("expected a struct, found a list"))
            }
            Item::Map(left) => self.nested(|decoder| {
                let mut items = ItemsAccess { decoder, left, fields };
                let value = visitor.visit_map(&mut items)?;
                none_left(value, items.left)
            }),
            item => self.visit(item, visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.item()? {
            Item::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            item => self.visit(item, visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    forward_to_deserialize_any! {
        bool char str string unit unit_struct seq tuple tuple_struct map identifier
    }
}

/// The items of an array or a map that are still to be decoded.
struct ItemsAccess<'d, 'de> {
    decoder: &'d mut Decoder<'de>,
    left: usize,
    /// The names of a struct's fields, from the one that is expected next.
    fields: &'static [&'static str],
}

impl ItemsAccess<'_, '_> {
    fn size_hint(&self) -> Option<usize> {
        // Each item takes at least one byte, so a forged count cannot reserve more than the input
        // length.
        Some(self.left.min(self.decoder.left()))
    }
}

impl<'de> de::SeqAccess<'de> for &mut ItemsAccess<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        ItemsAccess::size_hint(self)
    }
}

impl<'de> de::MapAccess<'de> for &mut ItemsAccess<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        // Fields mostly come in the order of the type. Their names then need no check for UTF-8.
        if let [name, later @ ..] = self.fields
            && self.left > 0
            && self.decoder.reader.take_text(name)
        {
            self.fields = later;
            self.left -= 1;
            return seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some);
        }
        let outer = std::mem::replace(&mut self.decoder.is_name, true);
        let key = de::SeqAccess::next_element_seed(self, seed);
        self.decoder.is_name = outer;
        key
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        ItemsAccess::size_hint(self)
    }
}

/// An enum that is a map from the name of its variant to the content.
impl<'de> de::EnumAccess<'de> for &mut Decoder<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Decoder<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        serde::Deserialize::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}

/// Deserializer for nil wrapped in `levels` layers of `Some`.
struct Nil {
    levels: u8,
}

impl<'de> Deserializer<'de> for Nil {
    type Error = Error;

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.levels.checked_sub(1) {
            None => visitor.visit_unit(),
            Some(levels) => visitor.visit_some(Nil { levels }),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.levels {
            0 => visitor.visit_none(),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// Serializer that accepts a single `u8`, and refuses everything else at once, with an error that
/// has no content.
///
/// `Vec<u8>` and `[u8; 16]` are stored as MessagePack byte strings. These take half the space of an
/// array of numbers, and half the time.
struct ByteOnly;

macro_rules! refuse {
    ($($name:ident($($argument:ty),*) $(-> $compound:ident)?;)*) => {
        $(fn $name(self, $(_: $argument),*) -> Result<refuse!(@ $($compound)?), NotByte> {
            Err(NotByte)
        })*
    };
    (@) => { u8 };
    (@ $compound:ident) => { Impossible<u8, NotByte> };
}

impl Serializer for ByteOnly {
    type Ok = u8;
    type Error = NotByte;
    type SerializeSeq = Impossible<u8, NotByte>;
    type SerializeTuple = Impossible<u8, NotByte>;
    type SerializeTupleStruct = Impossible<u8, NotByte>;
    type SerializeTupleVariant = Impossible<u8, NotByte>;
    type SerializeMap = Impossible<u8, NotByte>;
    type SerializeStruct = Impossible<u8, NotByte>;
    type SerializeStructVariant = Impossible<u8, NotByte>;

    fn serialize_u8(self, byte: u8) -> Result<u8, NotByte> {
        Ok(byte)
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> Result<u8, NotByte>
    where
        T: Serialize + ?Sized,
    {
        // A wrapper like `struct Id(u8)` is written as its content, also in a list.
        value.serialize(self)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, _: &T) -> Result<u8, NotByte> {
        Err(NotByte)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Result<u8, NotByte> {
        Err(NotByte)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result<u8, NotByte> {
        // The default method would first build the whole text.
        Err(NotByte)
    }

    refuse! {
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_f32(f32);
        serialize_f64(f64);
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
        serialize_seq(Option<usize>) -> compound;
        serialize_tuple(usize) -> compound;
        serialize_tuple_struct(&'static str, usize) -> compound;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> compound;
        serialize_map(Option<usize>) -> compound;
        serialize_struct(&'static str, usize) -> compound;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> compound;
    }
}

/// Bytes as a list of numbers.
struct Bytes<'de> {
    left: std::slice::Iter<'de, u8>,
}

impl<'de> de::SeqAccess<'de> for &mut Bytes<'de> {
    type Error = Error;

    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: de::DeserializeSeed<'de>,
    {
        self.left.next().map(|byte| seed.deserialize(Byte(*byte))).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left.len())
    }
}

/// Deserializer of one byte of a list.
struct Byte(u8);

impl<'de> Deserializer<'de> for Byte {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // The items may have become optional since the list was written.
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// A value, without the content of an array or a map.
pub enum Item<'a> {
    /// The value `nil`.
    Nil,
    /// A boolean.
    Bool(bool),
    /// An integer of any width.
    Integer(i128),
    /// A floating-point number of either width.
    Float(f64),
    /// A string, which is not checked to be UTF-8.
    Text(&'a [u8]),
    /// Binary data.
    Bytes(&'a [u8]),
    /// An extension: its type and its data.
    Extension(i8, &'a [u8]),
    /// An array: the number of values that follow.
    Array(usize),
    /// A map: the number of entries that follow, each a key and a value.
    Map(usize),
}

/// Reads values one after the other. Every method returns `None` if the bytes are not MessagePack.
///
/// The [`Reader`] is safe on hostile input. It allocates nothing, and skips a value in a loop that
/// counts the values still to come, so that nesting uses no stack.
pub struct Reader<'a> {
    /// The bytes that have not been read yet.
    pub rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Returns `None` if bytes are left.
    pub(crate) fn at_end(&self) -> Option<()> {
        self.rest.is_empty().then_some(())
    }

    /// Skips a whole value and returns its bytes.
    pub(crate) fn value(&mut self) -> Option<&'a [u8]> {
        let begin = self.rest;
        self.skip(1)?;
        // `rest` is always a suffix of `begin`, so the difference in length is what was read.
        Some(&begin[..begin.len() - self.rest.len()])
    }

    /// Skips `count` values with all that they contain.
    pub(crate) fn skip(&mut self, count: usize) -> Option<()> {
        let mut left = count;
        while left > 0 {
            let inside = match self.item()? {
                Item::Array(elements) => elements,
                Item::Map(entries) => entries.checked_mul(2)?,
                _ => 0,
            };
            // Counts come from untrusted input, so their sum may overflow.
            left = (left - 1).checked_add(inside)?;
        }
        Some(())
    }

    /// Takes the next value if it is the short text `text`.
    #[inline]
    fn take_text(&mut self, text: &str) -> bool {
        let Some((marker, rest)) = self.rest.split_first() else { return false };
        let is_text = text.len() < 32 && *marker == Marker::FixStr(text.len() as u8).to_u8();
        let rest = rest.strip_prefix(text.as_bytes()).filter(|_| is_text);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Reads a value; of an array or a map, only the number of its items.
    #[inline]
    pub fn item(&mut self) -> Option<Item<'a>> {
        let [marker] = self.array()?;
        Some(match Marker::from_u8(marker) {
            Marker::Null => Item::Nil,
            Marker::True => Item::Bool(true),
            Marker::False => Item::Bool(false),
            Marker::FixPos(value) => integer(value),
            Marker::FixNeg(value) => integer(value),
            Marker::U8 => integer(u8::from_be_bytes(self.array()?)),
            Marker::U16 => integer(u16::from_be_bytes(self.array()?)),
            Marker::U32 => integer(u32::from_be_bytes(self.array()?)),
            Marker::U64 => integer(u64::from_be_bytes(self.array()?)),
            Marker::I8 => integer(i8::from_be_bytes(self.array()?)),
            Marker::I16 => integer(i16::from_be_bytes(self.array()?)),
            Marker::I32 => integer(i32::from_be_bytes(self.array()?)),
            Marker::I64 => integer(i64::from_be_bytes(self.array()?)),
            Marker::F32 => float(f32::from_be_bytes(self.array()?)),
            Marker::F64 => float(f64::from_be_bytes(self.array()?)),
            Marker::FixStr(length) => Item::Text(self.take(usize::from(length))?),
            Marker::Str8 => Item::Text(self.counted::<1>()?),
            Marker::Str16 => Item::Text(self.counted::<2>()?),
            Marker::Str32 => Item::Text(self.counted::<4>()?),
            Marker::Bin8 => Item::Bytes(self.counted::<1>()?),
            Marker::Bin16 => Item::Bytes(self.counted::<2>()?),
            Marker::Bin32 => Item::Bytes(self.counted::<4>()?),
            Marker::FixArray(elements) => Item::Array(usize::from(elements)),
            Marker::Array16 => Item::Array(self.length::<2>()?),
            Marker::Array32 => Item::Array(self.length::<4>()?),
            Marker::FixMap(entries) => Item::Map(usize::from(entries)),
            Marker::Map16 => Item::Map(self.length::<2>()?),
            Marker::Map32 => Item::Map(self.length::<4>()?),
            Marker::FixExt1 => self.extension(1)?,
            Marker::FixExt2 => self.extension(2)?,
            Marker::FixExt4 => self.extension(4)?,
            Marker::FixExt8 => self.extension(8)?,
            Marker::FixExt16 => self.extension(16)?,
            Marker::Ext8 => self.length::<1>().and_then(|n| self.extension(n))?,
            Marker::Ext16 => self.length::<2>().and_then(|n| self.extension(n))?,
            Marker::Ext32 => self.length::<4>().and_then(|n| self.extension(n))?,
            // The only marker byte that MessagePack leaves undefined.
            Marker::Reserved => return None,
        })
    }

    fn extension(&mut self, length: usize) -> Option<Item<'a>> {
        let kind = i8::from_be_bytes(self.array()?);
        Some(Item::Extension(kind, self.take(length)?))
    }

    /// Reads a big-endian length of `N` bytes, at most four.
    #[inline]
    fn length<const N: usize>(&mut self) -> Option<usize> {
        Some(self.array::<N>()?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }

    /// Reads a length of `N` bytes, and that many bytes.
    #[inline]
    fn counted<const N: usize>(&mut self) -> Option<&'a [u8]> {
        self.length::<N>().and_then(|length| self.take(length))
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*taken)
    }

    #[inline]
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }
}

fn integer(value: impl Into<i128>) -> Item<'static> {
    Item::Integer(value.into())
}

fn float(value: impl Into<f64>) -> Item<'static> {
    Item::Float(value.into())
}

/// Returns true if two encoded values differ at most in the order of the entries of their maps.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    // Compare the lengths first, because sorting allocates and does not change the length.
    one == other || one.len() == other.len() && sorted(one) == sorted(other)
}

/// Returns the bytes of a value with the entries of all maps in the order of their keys.
pub fn sorted(value: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(value.len());
    append_sorted(&mut Reader { rest: value }, &mut out)?;
    Some(out)
}

// The depth of the recursion is limited, because only values that were decoded or encoded here
// come to this function.
fn append_sorted(reader: &mut Reader<'_>, out: &mut Vec<u8>) -> Option<()> {
    let begin = reader.rest;
    let item = reader.item()?;
    out.extend_from_slice(&begin[..begin.len() - reader.rest.len()]);
    match item {
        Item::Array(count) => (0..count).try_for_each(|_| append_sorted(reader, out)),
        Item::Map(count) => {
            // Maps that were built in another order have the same content, and must give the same
            // bytes.
            let mut entries = Vec::new();
            for _ in 0..count {
                let mut key = Vec::new();
                let mut value = Vec::new();
                append_sorted(reader, &mut key)?;
                append_sorted(reader, &mut value)?;
                entries.push((key, value));
            }
            // A stable sort, because a map may repeat a key.
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            out.extend(entries.into_iter().flat_map(|(key, value)| [key, value]).flatten());
            Some(())
        }
        _ => Some(()),
    }
}

/// Returns a value as JSON, truncated shortly after `limit` bytes. Returns `None` if the bytes are
/// not exactly one value.
pub fn to_json(value: &[u8], limit: usize) -> Option<String> {
    let reader = Reader { rest: value };
    let mut showing = ValueToJson { reader, out: String::new(), limit, is_name: false };
    let is_complete = showing.value(0).and_then(|()| showing.reader.at_end()).is_some();
    (is_complete || showing.out.len() >= limit).then_some(showing.out)
}

struct ValueToJson<'v> {
    reader: Reader<'v>,
    out: String,
    limit: usize,
    /// True within the key of a map.
    is_name: bool,
}

impl ValueToJson<'_> {
    fn value(&mut self, depth: usize) -> Option<()> {
        let remaining =
            self.limit.checked_sub(self.out.len()).filter(|_| depth <= 2 * MAX_DEPTH)?;
        let is_f32 = is_f32(self.reader.rest);
        let text = match self.reader.item()? {
            Item::Nil | Item::Extension(SOME, [_]) => to_string(&()),
            Item::Extension(..) => return None,
            Item::Bool(truth) => to_string(&truth),
            Item::Integer(number) => to_string(&number),
            // JSON has no such numbers.
            Item::Float(number) if !number.is_finite() => to_string(&number.to_string()),
            Item::Float(number) if is_f32 => to_string(&(number as f32)),
            Item::Float(number) => to_string(&number),
            Item::Text(text) if text.len() > remaining => {
                self.out.push_str(&to_string(&String::from_utf8_lossy(&text[..remaining])).ok()?);
                // Remove the closing quote, so that the truncated string does not look complete.
                self.out.pop();
                return None;
            }
            Item::Text(text) => to_string(str::from_utf8(text).ok()?),
            Item::Bytes(bytes) if bytes.len() > remaining => {
                self.out.push_str(to_string(&bytes[..remaining]).ok()?.trim_end_matches(']'));
                return None;
            }
            Item::Bytes(bytes) => to_string(bytes),
            Item::Array(count) => return self.items(['[', ']'], count, depth, Self::value),
            Item::Map(count) => return self.items(['{', '}'], count, depth, Self::entry),
        };
        self.out.push_str(&text.ok()?);
        Some(())
    }

    fn items(
        &mut self,
        [open, close]: [char; 2],
        count: usize,
        depth: usize,
        item: fn(&mut Self, usize) -> Option<()>,
    ) -> Option<()> {
        self.out.push(open);
        for index in 0..count {
            self.out.extend((index > 0).then_some(','));
            item(self, depth + 1)?;
        }
        self.out.push(close);
        Some(())
    }

    /// Prints an entry of a map. A key that is not a string is printed as a string that contains
    /// its JSON.
    fn entry(&mut self, depth: usize) -> Option<()> {
        if matches!(head(self.reader.rest)?, Item::Text(_)) {
            self.value(depth)?;
        } else if self.is_name {
            // Each further level of quotes would double the length.
            return None;
        } else {
            let start = self.out.len();
            self.is_name = true;
            self.value(depth)?;
            self.is_name = false;
            let name = self.out.split_off(start);
            self.out.push_str(&to_string(&name).ok()?);
        }
        self.out.push(':');
        self.value(depth)
    }
}

/// Encodes `json` as a key of the same form as the stored key `example`. Returns `None` if the JSON
/// does not fit that form, or if it is ambiguous and there is no example.
pub(crate) fn key_from_json(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    JsonToValue { is_key: true, depth: 0 }.value(json.get(), example)
}

/// Encodes `json` as a value. The stored value `example` decides what JSON leaves open: the width
/// of floats, which lists are bytes, and the types of map keys. Returns `None` if the JSON is
/// nested too deeply.
pub(crate) fn value_from_json(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    JsonToValue { is_key: false, depth: 0 }.value(json.get(), example)
}

#[derive(Clone, Copy)]
struct JsonToValue {
    /// True if the bytes must be exactly those that the application writes.
    is_key: bool,
    depth: usize,
}

impl JsonToValue {
    fn value(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        let inner = JsonToValue { depth: self.depth + 1, ..self };
        let bytes = match json.bytes().next()? {
            _ if self.depth > MAX_DEPTH => None,
            b'[' => inner.list(json, example),
            b'{' => inner.map(json, example),
            _ => scalar(json, example),
        }?;
        let fits = match (head(&bytes)?, example.and_then(head)) {
            (Item::Float(_) | Item::Map(_), None) => false,
            (Item::Array(_), None) => from_str::<Vec<u8>>(json).is_err(),
            (_, None) => true,
            (Item::Array(one), Some(Item::Array(other))) => one == other,
            (Item::Map(one), Some(Item::Map(other))) => one == other,
            (Item::Bytes(one), Some(Item::Bytes(other))) => one.len() == other.len(),
            (item, Some(other)) => discriminant(&item) == discriminant(&other),
        };
        (fits || !self.is_key).then_some(bytes)
    }

    fn list(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        if let Some(Item::Bytes(_)) = example.and_then(head)
            && let Ok(bytes) = from_str::<Vec<u8>>(json)
        {
            return bytes_of(&bytes);
        }
        let items: Vec<&RawValue> = from_str(json).ok()?;
        let examples = match example.and_then(head) {
            Some(Item::Array(_)) => children(example?, items.len()),
            _ => Vec::new(),
        };
        let mut out = Vec::new();
        rmp::encode::write_array_len(&mut out, items.len().try_into().ok()?).ok()?;
        for (index, item) in items.iter().enumerate() {
            out.extend(self.value(item.get(), examples.get(index).or(examples.last()).copied())?);
        }
        Some(out)
    }

    fn map(self, json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
        let mut entries: BTreeMap<String, &RawValue> = from_str(json).ok()?;
        let examples = match example.and_then(head) {
            Some(Item::Map(_)) => children(example?, usize::MAX),
            _ => Vec::new(),
        };
        let mut out = Vec::new();
        rmp::encode::write_map_len(&mut out, entries.len().try_into().ok()?).ok()?;
        // The entries that the example has come first, in its order.
        for pair in examples.as_chunks::<2>().0 {
            let name = match head(pair[0])? {
                Item::Text(name) => String::from_utf8_lossy(name).into_owned(),
                _ => to_json(pair[0], usize::MAX).unwrap_or_default(),
            };
            if let Some(value) = entries.remove(&name) {
                out.extend_from_slice(pair[0]);
                out.extend(self.value(value.get(), Some(pair[1]))?);
            }
        }
        if self.is_key && !entries.is_empty() {
            return None;
        }
        // If the example is a map and not a struct, any of its entries can be the example for a new
        // one.
        let alike =
            examples.first_chunk().filter(|[key, _]| !matches!(head(key), Some(Item::Text(_))));
        for (name, value) in entries {
            out.extend(match alike.zip(from_str::<&RawValue>(&name).ok()) {
                Some(([key, _], name)) => self.value(name.get(), Some(key))?,
                None => bytes_of(&name)?,
            });
            out.extend(self.value(value.get(), alike.map(|[_, value]| *value))?);
        }
        Some(out)
    }
}

fn scalar(json: &str, example: Option<&[u8]>) -> Option<Vec<u8>> {
    let float = |text: &str| match example.is_some_and(is_f32) {
        true => bytes_of(&text.parse::<f32>().ok()?),
        false => bytes_of(&text.parse::<f64>().ok()?),
    };
    match json {
        "null" => bytes_of(&()),
        "true" | "false" => bytes_of(&(json == "true")),
        r#""NaN""# | r#""inf""# | r#""-inf""#
            if matches!(example.and_then(head), Some(Item::Float(_))) =>
        {
            float(json.trim_matches('"'))
        }
        _ if json.starts_with('"') => bytes_of(&from_str::<String>(json).ok()?),
        _ => match (json.parse::<i128>(), json.parse::<u128>()) {
            (Ok(number), _) => bytes_of(&number),
            (_, Ok(number)) => bytes_of(&number),
            _ => float(json),
        },
    }
}

fn bytes_of(value: &impl Serialize) -> Option<Vec<u8>> {
    encode(Vec::new(), value).ok()
}

fn head(value: &[u8]) -> Option<Item<'_>> {
    Reader { rest: value }.item()
}

fn is_f32(value: &[u8]) -> bool {
    value.first() == Some(&Marker::F32.to_u8())
}

/// Returns the first `limit` items of an array, or keys and values of a map.
fn children(value: &[u8], limit: usize) -> Vec<&[u8]> {
    let mut reader = Reader { rest: value };
    reader.item();
    std::iter::from_fn(|| reader.value()).take(limit).collect()
}
