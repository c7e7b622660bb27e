//! Classifies a Rust type as a number, text, a list and so on.
//!
//! Opening a table uses this to tell a wrong type from a newer version of the right one. For
//! example, a struct that has gained a field keeps its shape, but a `String` in place of a `u64`
//! does not.

use serde::de::{self, DeserializeOwned, Deserializer, Visitor};
use std::fmt::Display;

/// The kind of value that a type reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Shape {
    /// A boolean.
    #[error("booleans")]
    Boolean,
    /// An integer or a floating-point number.
    #[error("numbers")]
    Number,
    /// A string or a character.
    #[error("text")]
    Text,
    /// A sequence, a tuple or bytes.
    #[error("lists")]
    List,
    /// A struct or a map.
    #[error("structs or maps")]
    Map,
    /// The type reads several kinds, as an enum or `serde_json::Value` does.
    #[error("any type")]
    Any,
}

impl Shape {
    /// Returns the shape of `T`, by the first request of its `Deserialize`.
    pub fn of<T: DeserializeOwned>() -> Shape {
        T::deserialize(ShapeProbe).err().unwrap_or(Shape::Any)
    }
}

impl de::Error for Shape {
    fn custom<T: Display>(_: T) -> Shape {
        Shape::Any
    }
}

/// A deserializer that fails with the shape that it is asked for.
struct ShapeProbe;

macro_rules! fail_with {
    ($shape:ident: $($method:ident($($argument:ty),*)),*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* _: V) -> Result<V::Value, Shape> {
            Err(Shape::$shape)
        }
    )*};
}

impl<'de> Deserializer<'de> for ShapeProbe {
    type Error = Shape;

    fail_with!(Any: deserialize_any());
    fail_with!(Boolean: deserialize_bool());
    fail_with!(Number: deserialize_f32(), deserialize_f64(), deserialize_i8(), deserialize_i16(),
        deserialize_i32(), deserialize_i64(), deserialize_i128(), deserialize_u8(),
        deserialize_u16(), deserialize_u32(), deserialize_u64(), deserialize_u128());
    fail_with!(Text: deserialize_char(), deserialize_str(), deserialize_string());
    fail_with!(List: deserialize_bytes(), deserialize_byte_buf(), deserialize_seq(),
        deserialize_tuple(usize), deserialize_tuple_struct(&'static str, usize));
    fail_with!(Map: deserialize_map(), deserialize_struct(&'static str, &'static [&'static str]));

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Shape> {
        visitor.visit_newtype_struct(self)
    }

    serde::forward_to_deserialize_any!(option unit unit_struct enum identifier ignored_any);
}
