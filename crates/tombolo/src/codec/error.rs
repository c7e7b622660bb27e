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
    pub(super) fn new(what: &'static str, cause: impl Display) -> EncodeError {
        EncodeError { what, done: "encoded", cause: cause.to_string() }
    }

    pub(super) fn unreadable(what: &'static str, cause: impl Display) -> EncodeError {
        EncodeError { what, done: "read again", cause: cause.to_string() }
    }
}

/// A record's bytes are not of the type that the table was opened with. Another program wrote
/// them, or another version of this one: open the table with the type that wrote it.
///
/// The record stays as it is, and other records can be read all the same.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a record of table {table:?} does not have the type it was opened with: {cause}")]
pub struct DecodeError {
    pub(super) table: String,
    pub(super) cause: String,
}
