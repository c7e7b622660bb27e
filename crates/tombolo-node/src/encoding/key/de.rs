//! Deserializes a key from the order-preserving format that the [parent module](super) describes.
//!
//! The bytes of a key do not describe themselves, so the requested Rust type decides how many bytes
//! each value takes. For example, `(u32, String)` takes four bytes, and then the bytes up to the
//! end marker of the string. The key's shape (see [`super::ser`]) keeps a key from being read as a
//! key of another type.
//!
//! The bytes may come from another node, so invalid bytes cause an error and never a panic.

use super::ser::{END, MORE, WIDE};
use serde::Deserializer;
use serde::de::value::Error;
use serde::de::{self, DeserializeSeed, Error as _, IntoDeserializer, Visitor};
use std::borrow::Cow;
use tombolo_data::encoding::composite;

pub(super) struct KeyReader<'b> {
    pub(super) rest: &'b [u8],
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

macro_rules! numbers {
    ($($name:ident $visit:ident: $number:ty, $flip:expr;)*) => {
        $(fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let flip: fn($number) -> _ = $flip;
            visitor.$visit(flip(<$number>::from_be_bytes(self.array()?)))
        })*
    };
}

impl<'de> Deserializer<'de> for &mut KeyReader<'_> {
    type Error = Error;

    numbers! {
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
