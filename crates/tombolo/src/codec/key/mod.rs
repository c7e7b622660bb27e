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

mod de;
mod ser;
#[cfg(test)]
mod tests;

use super::msgpack::Encoded;
use serde::Serialize;
use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _};

/// Appends the bytes of a key to `out`, and returns all bytes.
pub(crate) fn encode<K: Serialize + ?Sized>(out: Vec<u8>, key: &K) -> Result<Encoded, Error> {
    let mut writer = ser::Writer { out };
    key.serialize(&mut writer)?;
    Ok(Encoded { bytes: writer.out, is_doubtful: false })
}

/// Decodes a key that takes up all of `bytes`.
pub(crate) fn decode<K: DeserializeOwned>(bytes: &[u8]) -> Result<K, Error> {
    let mut reader = de::Reader { rest: bytes };
    let key = K::deserialize(&mut reader)?;
    match reader.rest.len() {
        0 => Ok(key),
        left => Err(Error::custom(format_args!("{left} bytes are left over"))),
    }
}
