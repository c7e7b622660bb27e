//! Serializes a key in the order-preserving format that the [parent module](super) describes.
//!
//! The writer produces the key's bytes, and also its *shape*: tokens that describe those bytes, so
//! that tools can show the key without knowing its type. For example, the shape of `(7u32, "a")`
//! says: a list, a `u32`, a string, the end of the list.
//!
//! The shape is appended to the bytes in reverse order. So it needs no length: a reader takes
//! tokens from the end of the key and values from its beginning, until the two meet.

use crate::encoding::msgpack::ser::is_unordered;
use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};
use tombolo_data::encoding::composite;

/// Precedes each item of a sequence or map, and the value of a `Some`.
pub(super) const MORE: u8 = 1;
/// Marker that follows the last item, or encodes `None`.
pub(super) const END: u8 = 0;
/// Precedes the number of a variant that takes four bytes.
pub(super) const WIDE: u8 = u8::MAX;

pub(super) struct KeyWriter {
    pub(super) out: Vec<u8>,
    /// Tokens for the types and names that were written so far.
    pub(super) shape: Vec<u8>,
}

type KeyWriteResult = Result<(), Error>;

impl KeyWriter {
    pub(super) fn write<K: Serialize + ?Sized>(out: Vec<u8>, key: &K) -> Result<KeyWriter, Error> {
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

macro_rules! numbers {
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

    numbers! {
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
pub(super) const MARK: u8 = b'#';
/// `None`, or a type without content.
pub(super) const NULL: u8 = b'n';
/// Bytes that serde writes as such, not as a list.
pub(super) const BYTES: u8 = b'y';
/// Begins a sequence, a tuple, a map or an entry of a map.
pub(super) const LIST: u8 = b'[';
/// Begins a struct. Each field follows its name.
pub(super) const OBJECT: u8 = b'{';
/// Ends a list or a struct.
pub(super) const CLOSE: u8 = b'.';
/// Precedes the name and the content of a variant. A variant without content has only its name.
pub(super) const VARIANT: u8 = b':';
/// Begins the name of a field or a variant.
pub(super) const NAME: u8 = b'"';
/// Ends a name. UTF-8 never has this byte.
pub(super) const END_OF_NAME: u8 = 0xFF;

/// A type that one token describes.
pub(super) trait ScalarType {
    const TOKEN: u8;
}

macro_rules! scalars {
    ($($scalar:ty: $token:literal),*) => {
        $(impl ScalarType for $scalar {
            const TOKEN: u8 = $token;
        })*
    };
}

scalars! {
    u8: b'B', u16: b'H', u32: b'I', u64: b'Q', u128: b'W',
    i8: b'b', i16: b'h', i32: b'i', i64: b'q', i128: b'w',
    f32: b'f', f64: b'd', bool: b'?', char: b'c', String: b's'
}
