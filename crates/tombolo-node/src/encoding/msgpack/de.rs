//! Deserializes a value from MessagePack, with the conventions of the [parent module](super).
//!
//! [`Decoder`] reads one item at a time, and passes it to the visitor of the requested type. The
//! fields of a struct are found by name, so a struct can read values that an older version of it
//! has written. A value that does not fit the requested type is an error, for example an integer
//! that would be rounded as a float.
//!
//! The bytes may come from another application, so invalid bytes cause an error and never a panic.
//! The depth of nesting is limited, to protect the stack.

use super::byte::Bytes;
use super::read::{Item, Reader};
use super::{MAX_DEPTH, SOME, SOME_NIL, too_deep};
use rmp::Marker;
use serde::de::value::{BorrowedStrDeserializer, Error};
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, Visitor};
use serde::forward_to_deserialize_any;
use std::str::FromStr;

pub(super) struct Decoder<'de> {
    reader: Reader<'de>,
    depth: usize,
    /// True within the key of a map.
    is_name: bool,
}

impl<'de> Decoder<'de> {
    #[inline]
    pub(super) fn new(bytes: &'de [u8]) -> Decoder<'de> {
        Decoder { reader: Reader { rest: bytes }, depth: 0, is_name: false }
    }

    /// Returns the number of bytes that were not decoded.
    #[inline]
    pub(super) fn left(&self) -> usize {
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
