//! Values as Redis clients write them: text and bytes as they are, and all else as JSON, in which a
//! number is its digits.
//!
//! The type chooses the form, not the value. Otherwise the text `1` could be read as a number.

use serde::de::value::{Error, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, SeqAccess, Visitor};
use serde::{Deserialize, forward_to_deserialize_any};
use std::fmt;

/// How the values of a type are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{self:?}")]
pub enum Form {
    /// As UTF-8 text, unchanged.
    Text,
    /// As bytes, unchanged.
    Bytes,
    /// As JSON. The type is `u8`, so a list of it has the form [`Form::Bytes`].
    Byte,
    /// As JSON.
    Json,
}

/// Decodes a value.
pub fn decode<'v, T: Deserialize<'v>>(bytes: &'v [u8]) -> Result<T, Error> {
    match form::<T>() {
        Form::Byte | Form::Json => serde_json::from_slice(bytes).map_err(de::Error::custom),
        Form::Text | Form::Bytes => T::deserialize(Verbatim(bytes)),
    }
}

/// Returns true if values of type `T` are stored as they are, so that they sort like their bytes.
pub fn is_verbatim<T: DeserializeOwned>() -> bool {
    matches!(form::<T>(), Form::Text | Form::Bytes)
}

/// Returns the form in which values of type `T` are stored.
pub fn form<'v, T: Deserialize<'v>>() -> Form {
    T::deserialize(FormProbe).err().unwrap_or(Form::Json)
}

/// A deserializer that passes text or bytes on unchanged.
struct Verbatim<'v>(&'v [u8]);

impl<'de> Deserializer<'de> for Verbatim<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(str::from_utf8(self.0).map_err(de::Error::custom)?)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.0)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        SeqDeserializer::new(self.0.iter().copied()).deserialize_any(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string option unit unit_struct
        tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// A deserializer that always fails. Its error is the [`Form`] that the type's `Deserialize` asked
/// for.
struct FormProbe;

impl de::Error for Form {
    fn custom<T: fmt::Display>(_: T) -> Form {
        Form::Json
    }
}

macro_rules! answers {
    ($($method:ident => $form:ident),+) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Form> {
            Err(Form::$form)
        })+
    };
}

impl<'de> Deserializer<'de> for FormProbe {
    type Error = Form;

    answers! {
        deserialize_any => Json, deserialize_u8 => Byte, deserialize_str => Text,
        deserialize_string => Text, deserialize_bytes => Bytes, deserialize_byte_buf => Bytes
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Form> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Form> {
        visitor.visit_seq(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char option unit unit_struct tuple
        tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for FormProbe {
    type Error = Form;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Form> {
        let is_byte = seed.deserialize(ElementProbe).err() == Some(Form::Byte);
        Err(if is_byte { Form::Bytes } else { Form::Json })
    }
}

/// Like [`FormProbe`], for the element type of a list. It does not descend further, so that probing
/// a recursive type terminates.
struct ElementProbe;

impl<'de> Deserializer<'de> for ElementProbe {
    type Error = Form;

    answers! { deserialize_any => Json, deserialize_u8 => Byte }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
