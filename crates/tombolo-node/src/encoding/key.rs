//! Keys of ordered tables as bytes that compare like the keys themselves.
//!
//! | type | bytes |
//! |---|---|
//! | `bool`, `u8` … `u128`, `char` | big-endian |
//! | `i8` … `i128` | big-endian, with the sign bit flipped |
//! | `f32`, `f64` | big-endian, in the order of `total_cmp` |
//! | strings, bytes | a zero byte as `00 FF`, `00 00` at the end |
//! | `Option` | `00`, or `01` and the value: `None` comes first |
//! | sequences, maps | each item after `01`, `00` at the end: a prefix sorts first |
//! | tuples, structs | their fields, one after the other |
//! | enums | the number of the variant (one byte below 255, else `FF` and four), its fields |
//! | `()`, a unit struct | nothing |
//!
//! So the bytes compare like the derived `Ord`. There are two exceptions: enums whose variants are
//! declared in another order than their discriminants, and wrappers like `Reverse`, which serde
//! does not see.
//!
//! No value is preceded by its length, and the end of each can be recognised. So a key is never a
//! prefix of another key of the same type.
//!
//! These bytes do not reveal their type: a `u64` would decode as an `i64` with another value. So
//! they are followed by the key's *shape*, which has the types of the numbers and the names of the
//! fields and variants. Two keys differ before their shapes begin, so shapes do not affect the
//! order.
//!
//! [`encode`] and [`decode`] are the entry points. The file then has the serializer, the
//! deserializer, and the conversion to and from JSON for tools.
//!
//! Invariant: invalid bytes cause an error and never a panic, because they may come from another
//! node.

use super::msgpack::{MAX_DEPTH, is_unordered};
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, Visitor};
use serde::ser::{self, Serializer};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{from_str, to_string};
use std::borrow::Cow;
use std::collections::BTreeMap;
use tombolo_data::encoding::composite;

/// Appends the bytes of a key to `out`, and returns all bytes.
pub fn encode<K: Serialize + ?Sized>(out: Vec<u8>, key: &K) -> Result<Vec<u8>, Error> {
    let KeyWriter { mut out, shape } = KeyWriter::write(out, key)?;
    out.extend(shape.iter().rev());
    Ok(out)
}

/// Returns the bytes with which the keys begin whose first fields are `prefix`.
pub fn encode_prefix<P: Serialize + ?Sized>(prefix: &P) -> Result<Vec<u8>, Error> {
    Ok(KeyWriter::write(Vec::new(), prefix)?.out)
}

/// Decodes a key that takes up all of `bytes`.
pub fn decode<K: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<K, Error> {
    let mut reader = KeyReader { rest: bytes };
    let key = K::deserialize(&mut reader)?;
    // Serde gives a deserializer fewer names than a serializer, so encode the key again to get the
    // shape to compare.
    let shape = KeyWriter::write(Vec::with_capacity(bytes.len()), &key)?.shape;
    if !reader.rest.iter().rev().eq(&shape) {
        return Err(Error::custom(
            "the key was written as another type, or with other field or variant names",
        ));
    }
    Ok(key)
}

/// Precedes each item of a sequence or map, and the value of a `Some`.
const MORE: u8 = 1;
/// Marker that follows the last item, or encodes `None`.
const END: u8 = 0;
/// Precedes the number of a variant that takes four bytes.
const WIDE: u8 = u8::MAX;

/// Serializes a key.
///
/// The writer produces the key's bytes, and also its *shape*: tokens that describe those bytes, so
/// that tools can show the key without knowing its type. For example, the shape of `(7u32, "a")`
/// says: a list, a `u32`, a string, the end of the list.
///
/// The shape is appended to the bytes in reverse order. So it needs no length: a reader takes
/// tokens from the end of the key and values from its beginning, until the two meet.
struct KeyWriter {
    out: Vec<u8>,
    /// Tokens for the types and names that were written so far.
    shape: Vec<u8>,
}

type KeyWriteResult = Result<(), Error>;

impl KeyWriter {
    fn write<K: Serialize + ?Sized>(out: Vec<u8>, key: &K) -> Result<KeyWriter, Error> {
        let mut writer = KeyWriter { out, shape: Vec::new() };
        key.serialize(&mut writer)?;
        Ok(writer)
    }

    /// Adds the name of a field or variant to the shape.
    fn name(&mut self, name: &str) {
        self.shape.push(NAME);
        self.shape.extend_from_slice(name.as_bytes());
        self.shape.push(END_OF_NAME);
    }

    /// Writes a structural byte, such as the number of a variant, and records that byte in the
    /// shape.
    fn mark(&mut self, byte: u8) {
        self.out.push(byte);
        self.shape.extend_from_slice(&[MARK, byte]);
    }

    fn note(&mut self, token: u8) -> &mut KeyWriter {
        self.shape.push(token);
        self
    }

    fn close(&mut self) -> KeyWriteResult {
        self.note(CLOSE);
        Ok(())
    }

    fn variant(&mut self, index: u32, name: &str) {
        match u8::try_from(index) {
            Ok(index) if index < WIDE => self.mark(index),
            // `WIDE` is greater than every one-byte index, so the later variants sort last.
            _ => [WIDE].into_iter().chain(index.to_be_bytes()).for_each(|byte| self.mark(byte)),
        }
        self.name(name);
    }
}

macro_rules! serialize_numbers {
    ($($name:ident: $number:ty, $flip:expr;)*) => {
        $(fn $name(self, number: $number) -> KeyWriteResult {
            let flip: fn($number) -> _ = $flip;
            self.note(<$number>::TOKEN);
            self.out.extend_from_slice(&flip(number).to_be_bytes());
            Ok(())
        })*
    };
}

impl Serializer for &mut KeyWriter {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    serialize_numbers! {
        serialize_u8: u8, |number| number;
        serialize_u16: u16, |number| number;
        serialize_u32: u32, |number| number;
        serialize_u64: u64, |number| number;
        serialize_u128: u128, |number| number;
        // As raw bits, negative numbers sort after positive ones. Flipping the sign bit fixes that.
        serialize_i8: i8, |number| number ^ i8::MIN;
        serialize_i16: i16, |number| number ^ i16::MIN;
        serialize_i32: i32, |number| number ^ i32::MIN;
        serialize_i64: i64, |number| number ^ i64::MIN;
        serialize_i128: i128, |number| number ^ i128::MIN;
        serialize_f32: f32, |number| ordered_f32(number.to_bits());
        serialize_f64: f64, |number| ordered_f64(number.to_bits());
        serialize_bool: bool, u8::from;
        serialize_char: char, u32::from;
    }

    fn serialize_str(self, text: &str) -> KeyWriteResult {
        composite::prefix(&mut self.note(String::TOKEN).out, text.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> KeyWriteResult {
        composite::prefix(&mut self.note(BYTES).out, bytes);
        Ok(())
    }

    fn serialize_none(self) -> KeyWriteResult {
        self.mark(END);
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> KeyWriteResult {
        self.mark(MORE);
        value.serialize(self)
    }

    fn serialize_unit(self) -> KeyWriteResult {
        self.note(NULL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> KeyWriteResult {
        self.serialize_unit()
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
    ) -> KeyWriteResult {
        self.variant(index, name);
        Ok(())
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> KeyWriteResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> KeyWriteResult
    where
        T: Serialize + ?Sized,
    {
        self.note(VARIANT).variant(index, name);
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        // Write no length prefix, which would sort lists by length first.
        Ok(self.note(LIST))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), Error> {
        must_be_ordered::<I>()?;
        let mut list = self.serialize_seq(None)?;
        let add = |item| ser::SerializeSeq::serialize_element(&mut list, &item);
        items.into_iter().try_for_each(add)?;
        ser::SerializeSeq::end(list)
    }

    fn collect_map<K, V, I>(self, entries: I) -> Result<(), Error>
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        must_be_ordered::<I>()?;
        let mut map = self.note(LIST);
        let add = |(key, value)| ser::SerializeMap::serialize_entry(&mut map, &key, &value);
        entries.into_iter().try_for_each(add)?;
        ser::SerializeMap::end(map)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self.note(LIST))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self.note(LIST))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.note(VARIANT).variant(index, name);
        Ok(self.note(LIST))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self, Error> {
        // Without names the parts of a flattened type cannot be told apart.
        let flattened =
            || Error::custom("the keys of a sorted table cannot use `#[serde(flatten)]`");
        length.ok_or_else(flattened)?;
        Ok(self.note(LIST))
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self.note(OBJECT))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.note(VARIANT).variant(index, name);
        Ok(self.note(OBJECT))
    }

    fn is_human_readable(&self) -> bool {
        // Binary forms compare like the values. As text, the address 10.0.0.1 would come before
        // 9.0.0.1.
        false
    }
}

// Raw float bits do not compare like floats: the sign bit is set for negative numbers, and the most
// negative have the highest bits.
fn ordered_f32(bits: u32) -> u32 {
    if bits >> 31 == 0 { bits ^ (1 << 31) } else { !bits }
}

fn ordered_f64(bits: u64) -> u64 {
    if bits >> 63 == 0 { bits ^ (1 << 63) } else { !bits }
}

impl ser::SerializeSeq for &mut KeyWriter {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> KeyWriteResult {
        self.mark(MORE);
        value.serialize(&mut **self)
    }

    fn end(self) -> KeyWriteResult {
        self.mark(END);
        self.close()
    }
}

impl ser::SerializeMap for &mut KeyWriter {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> KeyWriteResult {
        self.mark(MORE);
        key.serialize(self.note(LIST))
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> KeyWriteResult {
        value.serialize(&mut **self)?;
        self.close()
    }

    fn end(self) -> KeyWriteResult {
        self.mark(END);
        self.close()
    }
}

macro_rules! fields {
    ($($of:ident $field:ident ($($name:ident)?) $($skip:ident)?;)*) => {
        $(impl ser::$of for &mut KeyWriter {
            type Ok = ();
            type Error = Error;

            fn $field<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> KeyWriteResult {
                $(self.name($name);)?
                value.serialize(&mut **self)
            }

            $(fn $skip(&mut self, name: &'static str) -> KeyWriteResult {
                Err(Error::custom(format_args!(
                    "the keys of a sorted table cannot skip fields, and {name:?} is skipped"
                )))
            })?

            fn end(self) -> KeyWriteResult {
                self.close()
            }
        })*
    };
}

fields! {
    SerializeTuple serialize_element ();
    SerializeTupleStruct serialize_field ();
    SerializeTupleVariant serialize_field ();
    SerializeStruct serialize_field (name) skip_field;
    SerializeStructVariant serialize_field (name) skip_field;
}

/// Refuses a hash set or a hash map: two equal ones could become two keys.
fn must_be_ordered<I>() -> Result<(), Error> {
    match is_unordered::<I>() {
        true => Err(Error::custom(
            "a set or map in the key of a sorted table must be a BTreeSet or a BTreeMap",
        )),
        false => Ok(()),
    }
}

/// Token that precedes a copy of a structural byte of the key: the number of a variant, or the
/// marker before an option or an item.
const MARK: u8 = b'#';
/// `None`, or a type without content.
const NULL: u8 = b'n';
/// Bytes that serde writes as such, not as a list.
const BYTES: u8 = b'y';
/// Begins a sequence, a tuple, a map or an entry of a map.
const LIST: u8 = b'[';
/// Begins a struct. Each field follows its name.
const OBJECT: u8 = b'{';
/// Ends a list or a struct.
const CLOSE: u8 = b'.';
/// Precedes the name and the content of a variant. A variant without content has only its name.
const VARIANT: u8 = b':';
/// Begins the name of a field or a variant.
const NAME: u8 = b'"';
/// Ends a name. UTF-8 never has this byte.
const END_OF_NAME: u8 = 0xFF;

/// A type that one token describes.
trait ScalarType {
    const TOKEN: u8;
}

macro_rules! scalar_types {
    ($($scalar:ty: $token:literal),*) => {
        $(impl ScalarType for $scalar {
            const TOKEN: u8 = $token;
        })*
    };
}

scalar_types! {
    u8: b'B', u16: b'H', u32: b'I', u64: b'Q', u128: b'W',
    i8: b'b', i16: b'h', i32: b'i', i64: b'q', i128: b'w',
    f32: b'f', f64: b'd', bool: b'?', char: b'c', String: b's'
}

/// Deserializes a key.
///
/// The bytes of a key do not describe themselves, so the requested Rust type decides how many bytes
/// each value takes. For example, `(u32, String)` takes four bytes, and then the bytes up to the
/// end marker of the string. The key's shape (see [`KeyWriter`]) keeps a key from being read as a
/// key of another type.
struct KeyReader<'b> {
    rest: &'b [u8],
}

impl<'b> KeyReader<'b> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let ends = || Error::custom("the bytes end too early");
        let (bytes, rest) = self.rest.split_first_chunk::<N>().ok_or_else(ends)?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn byte(&mut self) -> Result<u8, Error> {
        self.array::<1>().map(|[byte]| byte)
    }

    /// Returns true if a value or another item follows.
    fn more(&mut self) -> Result<bool, Error> {
        match self.byte()? {
            END => Ok(false),
            MORE => Ok(true),
            other => Err(Error::custom(format_args!("invalid continuation byte {other}"))),
        }
    }

    fn bytes(&mut self) -> Result<Cow<'b, [u8]>, Error> {
        let unended = || Error::custom("unterminated string or byte string");
        // A string is escaped and terminated like the first part of a composite key, so the second
        // part is the remaining input.
        let (bytes, rest) = composite::decode(self.rest).ok_or_else(unended)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn variant(&mut self) -> Result<u32, Error> {
        match self.byte()? {
            WIDE => self.array().map(u32::from_be_bytes),
            index => Ok(index.into()),
        }
    }
}

macro_rules! deserialize_numbers {
    ($($name:ident $visit:ident: $number:ty, $flip:expr;)*) => {
        $(fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let flip: fn($number) -> _ = $flip;
            visitor.$visit(flip(<$number>::from_be_bytes(self.array()?)))
        })*
    };
}

impl<'de> Deserializer<'de> for &mut KeyReader<'_> {
    type Error = Error;

    deserialize_numbers! {
        deserialize_u8 visit_u8: u8, |number| number;
        deserialize_u16 visit_u16: u16, |number| number;
        deserialize_u32 visit_u32: u32, |number| number;
        deserialize_u64 visit_u64: u64, |number| number;
        deserialize_u128 visit_u128: u128, |number| number;
        deserialize_i8 visit_i8: i8, |number| number ^ i8::MIN;
        deserialize_i16 visit_i16: i16, |number| number ^ i16::MIN;
        deserialize_i32 visit_i32: i32, |number| number ^ i32::MIN;
        deserialize_i64 visit_i64: i64, |number| number ^ i64::MIN;
        deserialize_i128 visit_i128: i128, |number| number ^ i128::MIN;
        deserialize_f32 visit_f32: u32, |bits| f32::from_bits(float_of_32(bits));
        deserialize_f64 visit_f64: u64, |bits| f64::from_bits(float_of_64(bits));
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // False and true are written as the bytes of `END` and `MORE`.
        let truth = self.more()?;
        visitor.visit_bool(truth)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let code = u32::from_be_bytes(self.array()?);
        let none = || Error::custom(format_args!("{code} is not a valid Unicode code point"));
        visitor.visit_char(char::from_u32(code).ok_or_else(none)?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(str::from_utf8(&self.bytes()?).map_err(Error::custom)?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let bytes = self.bytes()?;
        visitor.visit_bytes(&bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.more()? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(KeyItemsAccess(self))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(KeyItemsAccess(self))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(FieldsAccess { reader: self, left: length })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(
            "sorted keys are not self-describing, so types that need `deserialize_any` are not \
             supported",
        ))
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        // Must match the serializer, or types with a text and a binary form would be misread.
        false
    }
}

// The inverse of `ordered_f32` and `ordered_f64`: a set first bit now means a positive number.
fn float_of_32(bits: u32) -> u32 {
    if bits >> 31 == 1 { bits ^ (1 << 31) } else { !bits }
}

fn float_of_64(bits: u64) -> u64 {
    if bits >> 63 == 1 { bits ^ (1 << 63) } else { !bits }
}

/// Access to the fields of a tuple, struct or variant. Counts the fields that are left.
struct FieldsAccess<'r, 'b> {
    reader: &'r mut KeyReader<'b>,
    left: usize,
}

impl<'de> de::SeqAccess<'de> for FieldsAccess<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        // Tuples and structs have no end mark, because the type knows their length.
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// The items of a sequence or a map, up to the end mark.
struct KeyItemsAccess<'r, 'b>(&'r mut KeyReader<'b>);

impl<'de> de::SeqAccess<'de> for KeyItemsAccess<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if self.0.more()? { seed.deserialize(&mut *self.0).map(Some) } else { Ok(None) }
    }
}

impl<'de> de::MapAccess<'de> for KeyItemsAccess<'_, '_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if self.0.more()? { seed.deserialize(&mut *self.0).map(Some) } else { Ok(None) }
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        // A map value has no marker of its own: the one before its key covers the whole entry.
        seed.deserialize(&mut *self.0)
    }
}

impl<'de> de::EnumAccess<'de> for &mut KeyReader<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        // The derived code of an enum accepts the number of a variant as well as its name.
        let index = self.variant()?;
        let variant: Result<T::Value, Error> = seed.deserialize(index.into_deserializer());
        Ok((variant?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut KeyReader<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

/// Returns a key as JSON. `None` if the bytes are no key.
///
/// An application stores a key such as `(7u32, "a")` as bytes. A tool must show that key as
/// `[7,"a"]`, and does not know its Rust type. Each key therefore ends with its *shape*, tokens
/// that describe the bytes (see [`KeyWriter`]). This function follows the shape of the key itself.
/// JSON does not say whether 7 is a `u32` or a `u64`, so [`from_json`] takes the shape from a
/// stored key.
pub(crate) fn to_json(key: &[u8]) -> Option<String> {
    let mut showing = KeyToJson { key: KeyReader { rest: key }, out: String::new() };
    let token = showing.token()?;
    showing.value(token, 0)?;
    showing.key.rest.is_empty().then_some(showing.out)
}

/// Encodes `json` as a key with the same shape as the stored key `example`. Returns `None` if the
/// JSON does not fit that shape. Only a string can be encoded without an example.
pub(crate) fn from_json(json: &RawValue, example: Option<&[u8]>) -> Option<Vec<u8>> {
    let example = example.unwrap_or(&[String::TOKEN]);
    let mut writing = JsonToKey { example, out: Vec::new() };
    let token = writing.token()?;
    writing.value(token, json.get(), 0)?;
    writing.out.extend_from_slice(&example[writing.example.len()..]);
    Some(writing.out)
}

/// Takes the next byte of a shape.
fn pop(key: &mut &[u8]) -> Option<u8> {
    key.split_off_last().copied()
}

/// Takes a name, whose token was taken before.
fn name(key: &mut &[u8]) -> Option<String> {
    let end = key.iter().rposition(|byte| *byte == END_OF_NAME)?;
    let name = key[end + 1..].iter().rev().copied().collect();
    *key = &key[..end];
    String::from_utf8(name).ok()
}

macro_rules! json_scalars {
    ($($scalar:ty),*; $($text:ty),*) => {
        fn show_scalar(token: u8, key: &mut KeyReader<'_>) -> Option<String> {
            match token {
                $(<$scalar>::TOKEN => to_string(&<$scalar>::deserialize(key).ok()?).ok(),)*
                $(<$text>::TOKEN => to_string(&<$text>::deserialize(key).ok()?).ok(),)*
                _ => None,
            }
        }

        fn write_scalar(token: u8, json: &str) -> Option<Vec<u8>> {
            match token {
                // Unlike `serde_json`, `parse` finds the nearest float.
                $(<$scalar>::TOKEN => bytes_of(&json.parse::<$scalar>().ok()?),)*
                $(<$text>::TOKEN => bytes_of(&from_str::<$text>(json).ok()?),)*
                _ => None,
            }
        }
    };
}

json_scalars!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64, bool; char, String);

fn bytes_of(scalar: &impl Serialize) -> Option<Vec<u8>> {
    Some(KeyWriter::write(Vec::new(), scalar).ok()?.out)
}

struct KeyToJson<'k> {
    key: KeyReader<'k>,
    out: String,
}

impl KeyToJson<'_> {
    /// Takes the next token of the shape, and checks that the key has the structural bytes that
    /// precede it.
    fn token(&mut self) -> Option<u8> {
        let key = &mut self.key.rest;
        loop {
            let token = pop(key)?;
            if token != MARK {
                return Some(token);
            }
            if pop(key)? != *key.split_off_first()? {
                return None;
            }
        }
    }

    fn value(&mut self, token: u8, depth: usize) -> Option<()> {
        let text = match token {
            _ if depth > MAX_DEPTH => return None,
            NULL => "null".to_owned(),
            NAME => to_string(&name(&mut self.key.rest)?).ok()?,
            BYTES => {
                let (bytes, rest) = composite::decode(self.key.rest)?;
                self.key.rest = rest;
                to_string(&bytes).ok()?
            }
            LIST => return self.items(['[', ']'], depth, Self::value),
            OBJECT => return self.items(['{', '}'], depth, Self::field),
            VARIANT => {
                self.out.push('{');
                let token = self.token()?;
                self.field(token, depth + 1)?;
                "}".to_owned()
            }
            scalar => show_scalar(scalar, &mut self.key)?,
        };
        self.out.push_str(&text);
        Some(())
    }

    fn field(&mut self, token: u8, depth: usize) -> Option<()> {
        self.value(Some(token).filter(|token| *token == NAME)?, depth)?;
        self.out.push(':');
        let token = self.token()?;
        self.value(token, depth)
    }

    fn items(
        &mut self,
        [open, close]: [char; 2],
        depth: usize,
        item: fn(&mut Self, u8, usize) -> Option<()>,
    ) -> Option<()> {
        self.out.push(open);
        let mut token = self.token()?;
        while token != CLOSE {
            item(self, token, depth + 1)?;
            token = self.token()?;
            self.out.extend((token != CLOSE).then_some(','));
        }
        self.out.push(close);
        Some(())
    }
}

struct JsonToKey<'k> {
    /// The example, without the tokens that were taken.
    example: &'k [u8],
    out: Vec<u8>,
}

type Fields<'j> = BTreeMap<String, &'j RawValue>;

impl JsonToKey<'_> {
    /// Takes the next token of the example's shape, and writes the structural bytes that precede
    /// it.
    fn token(&mut self) -> Option<u8> {
        loop {
            match pop(&mut self.example)? {
                MARK => self.out.push(pop(&mut self.example)?),
                token => return Some(token),
            }
        }
    }

    fn value(&mut self, token: u8, json: &str, depth: usize) -> Option<()> {
        let fits = match token {
            _ if depth > MAX_DEPTH => false,
            NULL => json == "null",
            NAME => name(&mut self.example)? == from_str::<String>(json).ok()?,
            BYTES => {
                composite::prefix(&mut self.out, &from_str::<Vec<u8>>(json).ok()?);
                true
            }
            LIST => {
                for item in from_str::<Vec<&RawValue>>(json).ok()? {
                    let token = self.token()?;
                    self.value(token, item.get(), depth + 1)?;
                }
                self.token()? == CLOSE
            }
            OBJECT => {
                let mut fields: Fields<'_> = from_str(json).ok()?;
                while !fields.is_empty() {
                    self.field(&mut fields, depth + 1)?;
                }
                self.token()? == CLOSE
            }
            VARIANT => {
                let mut fields: Fields<'_> = from_str(json).ok()?;
                self.field(&mut fields, depth + 1)?;
                fields.is_empty()
            }
            scalar => {
                self.out.extend(write_scalar(scalar, json)?);
                true
            }
        };
        fits.then_some(())
    }

    /// Writes the field that the shape names next, and removes it from `fields`.
    fn field(&mut self, fields: &mut Fields<'_>, depth: usize) -> Option<()> {
        self.token().filter(|token| *token == NAME)?;
        let json = fields.remove(&name(&mut self.example)?)?;
        let token = self.token()?;
        self.value(token, json.get(), depth)
    }
}

#[cfg(test)]
mod tests {
    use super::{decode, encode_prefix};
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use serde::de::DeserializeOwned;
    use serde::de::value::Error;
    use serde::{Deserialize, Serialize};
    use std::cmp::Ordering;
    use std::collections::BTreeMap;
    use std::fmt::Debug;
    use std::net::IpAddr;
    use std::time::Duration;

    #[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
    enum Shape {
        Empty,
        Circle(u32),
        Box(i8, i8),
        Named { name: String, sides: Vec<Option<i16>> },
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
    struct Key {
        shape: Shape,
        place: (i64, String),
        id: Id,
        flags: BTreeMap<String, bool>,
    }

    #[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
    struct Id(u128);

    fn encode<K: Serialize + ?Sized>(key: &K) -> Result<Vec<u8>, Error> {
        super::encode(Vec::new(), key)
    }

    /// Generates strings that are short and use few letters, so that many are equal or share a
    /// prefix.
    fn text() -> impl Strategy<Value = String> {
        let letters =
            vec(prop::sample::select(vec!['\0', '\u{1}', 'a', 'b', '\u{ff}', '😀']), 0..4);
        prop_oneof![4 => letters.prop_map(String::from_iter), 1 => any::<String>()]
    }

    fn near<T: From<i8> + Debug>() -> impl Strategy<Value = T> {
        (-2i8..3).prop_map(T::from)
    }

    fn shape() -> impl Strategy<Value = Shape> {
        prop_oneof![
            Just(Shape::Empty),
            (0u32..3).prop_map(Shape::Circle),
            (near(), near()).prop_map(|(width, height)| Shape::Box(width, height)),
            (text(), vec(prop::option::of(near()), 0..3))
                .prop_map(|(name, sides)| Shape::Named { name, sides }),
        ]
    }

    fn key() -> impl Strategy<Value = Key> {
        let flags = btree_map(text(), any::<bool>(), 0..3);
        (shape(), (near(), text()), (0u128..3).prop_map(Id), flags)
            .prop_map(|(shape, place, id, flags)| Key { shape, place, id, flags })
    }

    #[track_caller]
    fn compare_alike<K: Serialize + DeserializeOwned + Ord + Debug>(one: &K, other: &K) {
        let a = encode(one).unwrap();
        let b = encode(other).unwrap();
        assert_eq!(a.cmp(&b), one.cmp(other), "{one:?} {a:?} and {other:?} {b:?}");
        assert!(a == b || !b.starts_with(&a), "{one:?} is the beginning of {other:?}");
        assert_eq!(&decode::<K>(&a).unwrap(), one);
        let shown = super::to_json(&a).unwrap();
        let json = serde_json::from_str(&shown).unwrap();
        assert_eq!(super::from_json(json, Some(&a)), Some(a), "{shown}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn numbers_compare_as_their_bytes(
            a in any::<(u8, i16, u32, i64, i128, u128, char, bool)>(),
            b in any::<(u8, i16, u32, i64, i128, u128, char, bool)>(),
        ) {
            compare_alike(&a, &b);
            compare_alike(&a.1, &b.1);
            compare_alike(&a.2, &b.2);
            compare_alike(&a.3, &b.3);
            compare_alike(&a.4, &b.4);
            compare_alike(&(a.0, -a.4.saturating_abs()), &(a.0, b.4));
            compare_alike(&a.6, &b.6);
        }

        #[test]
        fn floats_compare_by_total_order(a in any::<u64>(), b in any::<u64>()) {
            let a = f64::from_bits(a);
            let b = f64::from_bits(b);
            prop_assert_eq!(encode(&a).unwrap().cmp(&encode(&b).unwrap()), a.total_cmp(&b));
            prop_assert_eq!(decode::<f64>(&encode(&a).unwrap()).unwrap().to_bits(), a.to_bits());
            let a = a as f32;
            let b = b as f32;
            prop_assert_eq!(encode(&a).unwrap().cmp(&encode(&b).unwrap()), a.total_cmp(&b));
            prop_assert_eq!(decode::<f32>(&encode(&a).unwrap()).unwrap().to_bits(), a.to_bits());
        }

        #[test]
        fn strings_and_lists_compare_as_their_bytes(
            a in (text(), vec(text(), 0..3), prop::option::of(text())),
            b in (text(), vec(text(), 0..3), prop::option::of(text())),
        ) {
            compare_alike(&a.0, &b.0);
            compare_alike(&a.1, &b.1);
            compare_alike(&a.2, &b.2);
            compare_alike(&a, &b);
        }

        #[test]
        fn structs_and_enums_compare_as_their_bytes(a in key(), b in key()) {
            compare_alike(&a.shape, &b.shape);
            compare_alike(&a, &b);
        }

        #[test]
        fn types_of_the_standard_library_compare_as_their_bytes(
            a in any::<(IpAddr, Duration)>(),
            b in any::<(IpAddr, Duration)>(),
        ) {
            compare_alike(&a.0, &b.0);
            compare_alike(&a, &b);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in vec(0u8..4, 0..60)) {
            let _ = decode::<Key>(&bytes);
            let shape = bytes.iter().map(|byte| b"[.s#"[usize::from(*byte)]);
            let _ = super::to_json(&Vec::from_iter(bytes.iter().copied().chain(shape)));
            let _ = decode::<(u64, f32, char, Option<bool>)>(&bytes);
            if let Ok(texts) = decode::<Vec<(Id, String)>>(&bytes) {
                prop_assert_eq!(encode(&texts).unwrap(), bytes);
            }
        }
    }

    #[test]
    fn the_bytes_are_as_documented() {
        assert_eq!(encode(&(7u8, "a")).unwrap(), *b"\x07a\0\0.sB[");
        assert_eq!(encode_prefix(&-1i16).unwrap(), [0x7f, 0xff]);
        assert_eq!(encode_prefix(&("a\0", 1u8)).unwrap(), *b"a\0\xff\0\0\x01");
        assert_eq!(encode_prefix(&Some(vec![7u8])).unwrap(), [1, 1, 7, 0]);
        assert_eq!(encode_prefix(&Shape::Box(0, -1)).unwrap(), [2, 0x80, 0x7f]);
        assert_eq!(encode_prefix(&()).unwrap(), [0u8; 0]);
        assert_eq!(encode(&1.0f32).unwrap().cmp(&encode(&-1.0f32).unwrap()), Ordering::Greater);
    }

    /// An enum with any number of variants, which a derived one could not have in a test.
    struct Variant(u32);

    impl Serialize for Variant {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_unit_variant("Variant", self.0, "")
        }
    }

    #[test]
    fn variants_beyond_a_byte_compare_alike() {
        let numbers = [0, 1, 253, 254, 255, 256, 65_535, 65_536, u32::MAX];
        let encoded = numbers.map(|number| encode(&Variant(number)).unwrap());
        assert!(encoded.is_sorted_by(|one, next| one < next && !next.starts_with(one)));
        assert_eq!((encoded[3].len(), encoded[4].len()), (3 + 2, 15 + 2));
    }

    #[test]
    fn trailing_or_missing_bytes_are_an_error() {
        let text = |result: Result<u16, super::Error>| result.unwrap_err().to_string();
        let longer = [encode(&7u16).unwrap(), vec![3]].concat();
        assert!(text(decode(&longer)).contains("another type"));
        assert_eq!(text(decode(&[1])), "the bytes end too early");
        assert!(decode::<String>(b"abc").is_err());
        assert!(decode::<String>(b"\xff\0\0").is_err());
        assert!(decode::<Shape>(&[9]).is_err());
        assert!(decode::<bool>(&[2]).is_err());
    }

    #[test]
    fn a_key_is_never_read_as_a_key_of_another_type() {
        #[derive(Serialize, Deserialize)]
        struct Old {
            room: u32,
            seat: u32,
        }
        #[derive(Serialize, Deserialize)]
        struct Swapped {
            seat: u32,
            room: u32,
        }
        #[derive(Serialize, Deserialize)]
        enum Inserted {
            Point,
            Empty,
        }
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        enum Appended {
            Empty,
            Point,
        }
        let number = encode(&3u64).unwrap();
        assert!(decode::<i64>(&number).is_err() && decode::<f64>(&number).is_err());
        assert!(decode::<(u32, u32)>(&number).is_err());
        assert!(decode::<u32>(&encode("ab").unwrap()).is_err());
        assert!(decode::<Option<u8>>(&encode(&false).unwrap()).is_err());
        assert!(decode::<Vec<u8>>(&encode(&false).unwrap()).is_err());
        assert!(decode::<Swapped>(&encode(&Old { room: 1, seat: 2 }).unwrap()).is_err());
        let empty = encode(&Shape::Empty).unwrap();
        assert!(decode::<Inserted>(&empty).is_err());
        assert_eq!(decode::<Appended>(&empty).unwrap(), Appended::Empty);
    }
}
