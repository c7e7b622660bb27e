//! Lists of bytes, which serde treats like any other list of numbers.
//!
//! `Vec<u8>` and `[u8; 16]` are stored as MessagePack byte strings. These take half the space of an
//! array of numbers, and half the time.

use serde::de::value::Error;
use serde::de::{self, Deserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde::ser::{Impossible, Serialize, Serializer};
use std::fmt::{Display, Error as NotByte};

/// Serializer that accepts a single `u8`, and refuses everything else at once, with an error that
/// has no content.
pub(super) struct ByteOnly;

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
pub(super) struct Bytes<'de> {
    pub(super) left: std::slice::Iter<'de, u8>,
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
