//! Values as Redis clients write them: text and bytes as they are, and all else as JSON, in which a
//! number is its digits.
//!
//! The type chooses the form, not the value. Otherwise the text `1` could be read as a number.

use super::{EncodeError, EncodesAs, read_back};
use crate::encoding::msgpack::read::{self, Item, Reader};
use crate::encoding::msgpack::{self, json};
use serde::de::value::{Error, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, forward_to_deserialize_any};
use std::fmt;
use std::ops::Deref;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{self:?}")]
enum Form {
    Text,
    Bytes,
    Byte,
    Json,
}

/// Encodes a value of type `T`, which may be given in its borrowed form `B`. Fails if the value
/// would not [read back](read_back) as it was written.
pub(crate) fn encode<T, B>(value: &B) -> Result<Box<[u8]>, EncodeError>
where
    T: DeserializeOwned + EncodesAs<B>,
    B: Serialize + ?Sized,
{
    let bytes = encode_unchecked::<T, B>(value)?;
    read_back::check(value, || decode::<T>(&bytes))
        .map_err(|cause| EncodeError::unreadable("value", cause))?;
    Ok(bytes)
}

/// Encodes a value for a lookup or a removal. These store nothing, so the value is not read back.
pub(crate) fn encode_unchecked<T: DeserializeOwned, B>(value: &B) -> Result<Box<[u8]>, EncodeError>
where
    B: Serialize + ?Sized,
{
    let bytes: Box<[u8]> = match form::<T>() {
        Form::Byte | Form::Json => {
            serde_json::to_vec(value).map_err(|cause| EncodeError::new("value", cause))?.into()
        }
        Form::Text | Form::Bytes => {
            let packed = msgpack::encode(Vec::new(), value);
            let packed = packed.map_err(|cause| EncodeError::new("value", cause))?;
            return match (Reader { rest: &packed }).item() {
                Some(Item::Text(bytes) | Item::Bytes(bytes)) => Ok(bytes.into()),
                _ => msgpack::decode(&packed)
                    .map_err(|cause| EncodeError::unreadable("value", cause)),
            };
        }
    };
    let nulls = |json: &[u8]| json.windows(4).filter(|word| word == b"null").count();
    if let Some(packed) = (nulls(&bytes) > 0).then(|| packed(value)).flatten() {
        let exact = json::show(&packed, usize::MAX);
        if exact.is_some_and(|exact| nulls(exact.as_bytes()) < nulls(&bytes)) {
            return Err(EncodeError::unreadable("value", "JSON has only finite numbers"));
        }
        let mut reader = Reader { rest: &packed };
        if std::iter::from_fn(|| reader.item()).any(|item| matches!(item, Item::Extension(..))) {
            return Err(EncodeError::unreadable(
                "value",
                "JSON cannot distinguish `Some(None)` from `None`",
            ));
        }
    }
    Ok(bytes)
}

/// Returns the first of `stored` that encodes the same value as `bytes`, or else `bytes`. The two
/// can differ in the order of a hash map, or in the fields of another version of the program.
pub(crate) fn stored_like<T: Serialize + DeserializeOwned>(
    bytes: Box<[u8]>,
    mut stored: impl Iterator<Item: Deref<Target = [u8]>>,
) -> Box<[u8]> {
    let again = |it: &[u8]| packed(&decode::<T>(it).ok()?);
    let is_compound = form::<T>() == Form::Json && matches!(bytes.first(), Some(b'{' | b'['));
    let Some(wanted) = is_compound.then(|| again(&bytes)).flatten() else { return bytes };
    let is_same = |it: &[u8]| again(it).is_some_and(|it| read::is_same(&it, &wanted));
    stored.find(|it| it[..] == *bytes || is_same(it)).map_or(bytes, |it| (*it).into())
}

fn packed(value: &(impl Serialize + ?Sized)) -> Option<Vec<u8>> {
    msgpack::encode(Vec::new(), value).ok()
}

/// Decodes a value.
pub(crate) fn decode<'v, T: Deserialize<'v>>(bytes: &'v [u8]) -> Result<T, Error> {
    match form::<T>() {
        Form::Byte | Form::Json => serde_json::from_slice(bytes).map_err(de::Error::custom),
        Form::Text | Form::Bytes => T::deserialize(Verbatim(bytes)),
    }
}

/// Returns true if values of type `T` are stored as they are, so that they sort like their bytes.
pub(crate) fn is_verbatim<T: DeserializeOwned>() -> bool {
    matches!(form::<T>(), Form::Text | Form::Bytes)
}

fn form<'v, T: Deserialize<'v>>() -> Form {
    T::deserialize(Probe).err().unwrap_or(Form::Json)
}

/// Text or bytes, for a type that has asked [`Probe`] for these.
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

/// A deserializer whose error tells what a type has asked for.
struct Probe;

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

impl<'de> Deserializer<'de> for Probe {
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

impl<'de> SeqAccess<'de> for Probe {
    type Error = Form;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Form> {
        let is_byte = seed.deserialize(Element).err() == Some(Form::Byte);
        Err(if is_byte { Form::Bytes } else { Form::Json })
    }
}

/// The probe of a list's element. It does not look deeper, so a type that contains itself ends.
struct Element;

impl<'de> Deserializer<'de> for Element {
    type Error = Form;

    answers! { deserialize_any => Json, deserialize_u8 => Byte }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn is<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(value: T, bytes: &[u8]) {
        assert_eq!(*encode::<T, T>(&value).unwrap(), *bytes, "{value:?}");
        assert_eq!(decode::<T>(bytes).unwrap(), value);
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
        assert!(encode::<f64, f64>(&f64::NAN).is_err());
        assert!(encode::<Option<f64>, _>(&Some(f64::INFINITY)).is_err());
        assert!(encode::<Vec<Option<Option<u8>>>, _>(&vec![None, Some(None::<u8>)]).is_err());
        is((None::<u8>, "null".to_owned()), br#"[null,"null"]"#);
        is(std::collections::HashSet::from([7_u8]), b"\x07");
        for float in (1..200).map(|number| f64::from(number).sqrt() / 7e5) {
            assert_eq!(decode::<f64>(&encode::<f64, _>(&float).unwrap()).unwrap(), float);
        }
        assert!(decode::<String>(b"\xff").is_err());
    }
}
