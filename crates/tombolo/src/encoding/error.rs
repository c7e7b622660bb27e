//! Errors of writing Rust values as bytes, and of reading them back.

use std::fmt::Display;

/// A key or value cannot be serialized, or would not deserialize to the same value. Nothing was
/// changed. [`Table`](crate::Table#types-that-can-be-stored) lists the types that can be stored.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the {what} cannot be {done}: {cause}; change its type")]
pub struct EncodeError {
    what: &'static str,
    done: &'static str,
    cause: String,
}

impl EncodeError {
    pub(crate) fn new(what: &'static str, cause: impl Display) -> EncodeError {
        EncodeError { what, done: "encoded", cause: cause.to_string() }
    }

    pub(crate) fn unreadable(what: &'static str, cause: impl Display) -> EncodeError {
        EncodeError { what, done: "read again", cause: cause.to_string() }
    }
}

/// A stored record cannot be decoded as the type that the table was opened with. Usually another
/// version of the application wrote the record; see
/// [`Table`](crate::Table#versions-of-an-application).
///
/// The record is unchanged, and other records can still be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the record {} of table {:?} does not match the type that the table was opened with: {}",
    .0.shown, .0.table, .0.cause
)]
pub struct DecodeError(pub(crate) Box<Unreadable>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Unreadable {
    pub(crate) table: String,
    pub(crate) key: Vec<u8>,
    pub(crate) form: KeyForm,
    /// The key as text.
    pub(crate) shown: String,
    pub(crate) value: Vec<u8>,
    pub(crate) cause: String,
}

/// The encoding of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyForm {
    MessagePack,
    Ordered,
    /// The key of a database.
    Plain,
}
