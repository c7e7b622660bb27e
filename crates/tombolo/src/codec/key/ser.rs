//! Writing keys.

use crate::codec::composite;
use crate::codec::msgpack::unordered::is_unordered;
use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};

/// Precedes each item of a sequence or map, and the value of a `Some`.
pub(super) const MORE: u8 = 1;
/// Marker that follows the last item, or encodes `None`.
pub(super) const END: u8 = 0;
/// Precedes the number of a variant that takes four bytes.
pub(super) const WIDE: u8 = u8::MAX;

/// Offset basis and prime of the hash FNV-1a with 32 bits.
const BASIS: u32 = 0x811c_9dc5;
const PRIME: u32 = 0x0100_0193;

pub(super) struct Writer {
    pub(super) out: Vec<u8>,
    /// Hash of the types and names that were written so far.
    pub(super) shape: u32,
}

type Written = Result<(), Error>;

impl Writer {
    pub(super) fn write<K: Serialize + ?Sized>(out: Vec<u8>, key: &K) -> Result<Writer, Error> {
        let mut writer = Writer { out, shape: BASIS };
        key.serialize(&mut writer)?;
        Ok(writer)
    }

    /// Adds the name of a type, field or variant to the shape.
    fn note(&mut self, name: &str) {
        // The zero byte keeps the names apart.
        for byte in name.bytes().chain([0]) {
            self.shape = (self.shape ^ u32::from(byte)).wrapping_mul(PRIME);
        }
    }

    fn variant(&mut self, index: u32, name: &str) {
        self.note(name);
        match u8::try_from(index) {
            Ok(index) if index < WIDE => self.out.push(index),
            _ => {
                // `WIDE` is greater than every one-byte index, so the later variants sort last.
                self.out.push(WIDE);
                self.out.extend_from_slice(&index.to_be_bytes());
            }
        }
    }
}

macro_rules! numbers {
    ($($name:ident: $number:ty, $flip:expr;)*) => {
        $(fn $name(self, number: $number) -> Written {
            let flip: fn($number) -> _ = $flip;
            self.note(stringify!($number));
            self.out.extend_from_slice(&flip(number).to_be_bytes());
            Ok(())
        })*
    };
}

impl Serializer for &mut Writer {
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

    fn serialize_str(self, text: &str) -> Written {
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Written {
        self.note("str");
        composite::prefix(&mut self.out, bytes);
        Ok(())
    }

    fn serialize_none(self) -> Written {
        self.note("None");
        self.out.push(END);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        self.note("Some");
        self.out.push(MORE);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Written {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Written {
        Ok(())
    }

    fn serialize_unit_variant(self, _: &'static str, index: u32, name: &'static str) -> Written {
        self.variant(index, name);
        Ok(())
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> Written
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
    ) -> Written
    where
        T: Serialize + ?Sized,
    {
        self.variant(index, name);
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        // Write no length prefix, which would sort lists by length first.
        Ok(self)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(mut self, items: I) -> Result<(), Error> {
        must_be_ordered::<I>()?;
        let add = |item| ser::SerializeSeq::serialize_element(&mut self, &item);
        items.into_iter().try_for_each(add)?;
        ser::SerializeSeq::end(self)
    }

    fn collect_map<K, V, I>(mut self, entries: I) -> Result<(), Error>
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        must_be_ordered::<I>()?;
        let add = |(key, value)| ser::SerializeMap::serialize_entry(&mut self, &key, &value);
        entries.into_iter().try_for_each(add)?;
        ser::SerializeMap::end(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.variant(index, name);
        Ok(self)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self, Error> {
        // Without names the parts of a flattened type cannot be told apart.
        let flattened = || Error::custom("keys of ordered tables have no flattened parts");
        length.map(|_| self).ok_or_else(flattened)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.variant(index, name);
        Ok(self)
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

impl ser::SerializeSeq for &mut Writer {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
        self.out.push(MORE);
        value.serialize(&mut **self)
    }

    fn end(self) -> Written {
        self.out.push(END);
        Ok(())
    }
}

impl ser::SerializeMap for &mut Writer {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Written {
        self.out.push(MORE);
        key.serialize(&mut **self)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
        value.serialize(&mut **self)
    }

    fn end(self) -> Written {
        self.out.push(END);
        Ok(())
    }
}

macro_rules! fields {
    ($($of:ident $field:ident ($($name:ident)?) $($skip:ident)?;)*) => {
        $(impl ser::$of for &mut Writer {
            type Ok = ();
            type Error = Error;

            fn $field<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Written {
                $(self.note($name);)?
                value.serialize(&mut **self)
            }

            $(fn $skip(&mut self, name: &'static str) -> Written {
                Err(Error::custom(format_args!(
                    "keys of ordered tables have all their fields, and {name:?} is skipped"
                )))
            })?

            fn end(self) -> Written {
                Ok(())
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
        true => Err(Error::custom("a key of an ordered table needs a BTreeSet or a BTreeMap")),
        false => Ok(()),
    }
}
