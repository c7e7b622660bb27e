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

mod de;
pub(crate) mod json;
mod ser;

use ser::KeyWriter;
use serde::Serialize;
use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _};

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
    let mut reader = de::KeyReader { rest: bytes };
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

#[cfg(test)]
mod tests;
