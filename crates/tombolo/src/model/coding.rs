//! Errors of writing Rust values as bytes, and of reading them back.

use std::fmt::Display;

/// Error for a key or value that cannot be serialized, or could not be deserialized again. Nothing
/// was changed. Change the type.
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

/// A record's bytes are not of the type that the table was opened with. Another version of the
/// program wrote them: see [`Table`](crate::Table#versions-of-a-program).
///
/// The record stays as it is, and other records can be read all the same.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the record {} of table {:?} does not have the type it was opened with: {}",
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
