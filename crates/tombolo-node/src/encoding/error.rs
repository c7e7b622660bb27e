//! Errors of writing Rust values as bytes, and of reading them back.

use super::{json, key, msgpack, plain};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use tombolo_core::Kind;

/// A key or value cannot be serialized, or would not deserialize to the same value. Nothing was
/// changed. `Table` lists the types that can be stored.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the {what} cannot be {done}: {cause}; change its type")]
pub struct EncodeError {
    what: &'static str,
    done: &'static str,
    cause: String,
}

/// A stored record cannot be decoded as the type that the table was opened with. Usually another
/// version of the application wrote the record; see
/// `Table`.
///
/// The record is unchanged, and other records can still be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the record {} of table {:?} does not match the type that the table was opened with: {}",
    .0.shown, .0.table, .0.cause
)]
pub struct DecodeError(Box<Unreadable>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Unreadable {
    table: String,
    key: Vec<u8>,
    form: KeyForm,
    /// The key as text.
    shown: String,
    value: Vec<u8>,
    cause: String,
}

/// The encoding of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyForm {
    /// The key of a typed set or bag.
    MessagePack,
    /// The key of a typed ordered set.
    Ordered,
    /// The key of a database.
    Plain,
}

impl DecodeError {
    /// Returns the key of the record that could not be decoded, or `None` if the key is not a `K`.
    /// In a `Database`, this is the key of the handle.
    pub fn key<K: Serialize + DeserializeOwned>(&self) -> Option<K> {
        decode_key(&self.0.key, self.0.form).ok()
    }

    /// Tries to decode the value as another type, such as `serde_json::Value`. Returns `None` if
    /// that fails too.
    pub fn value<V: DeserializeOwned>(&self) -> Option<V> {
        match self.0.form {
            KeyForm::Plain => plain::decode(&self.0.value).ok(),
            KeyForm::MessagePack | KeyForm::Ordered => msgpack::decode(&self.0.value).ok(),
        }
    }
}

/// Returns the error for a record of `table` that cannot be decoded.
pub fn decode_error(
    table: &str,
    (key, form): (&[u8], KeyForm),
    value: &[u8],
    cause: impl Display,
) -> DecodeError {
    let json = match form {
        KeyForm::MessagePack => json::show_key(Kind::Set, key),
        KeyForm::Ordered => json::show_key(Kind::OrderedSet, key),
        KeyForm::Plain => None,
    };
    let shown = json.unwrap_or_else(|| format!("\"{}\"", key.escape_ascii()));
    let table = table.to_owned();
    let cause = cause.to_string();
    DecodeError(Box::new(Unreadable {
        table,
        key: key.to_vec(),
        form,
        shown,
        value: value.to_vec(),
        cause,
    }))
}

/// Decodes a key that is stored in `form`.
pub fn decode_key<K: Serialize + DeserializeOwned>(
    bytes: &[u8],
    form: KeyForm,
) -> Result<K, serde::de::value::Error> {
    match form {
        KeyForm::MessagePack => msgpack::decode(bytes),
        KeyForm::Ordered => key::decode(bytes),
        KeyForm::Plain => plain::decode(bytes),
    }
}

/// Returns the error for a key or value (`what`) that cannot be serialized.
pub fn encode_error(what: &'static str, cause: impl Display) -> EncodeError {
    EncodeError { what, done: "encoded", cause: cause.to_string() }
}

/// Returns the error for a key or value (`what`) that would not deserialize to the same value.
pub fn read_back_error(what: &'static str, cause: impl Display) -> EncodeError {
    EncodeError { what, done: "read again", cause: cause.to_string() }
}
