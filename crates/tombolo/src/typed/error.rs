//! Errors of typed tables.

use crate::codec::{DecodeError, EncodeError};
use crate::model::atomic::AtomicError;
use crate::model::error::WriteError;
use crate::model::receipt::AckTimeout;
use crate::table::ordered::NotOrdered;

/// Error of a write to a typed table.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InsertError {
    /// The write was not made; nothing was changed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The write was made and goes on replicating, but not all nodes acknowledged it in time. Do
    /// not repeat it: [`Table::wait`](crate::Table::wait) waits longer for the receipt in this
    /// error.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
    /// The key or the value cannot be encoded; nothing was changed.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The leader of an `ordered` table has not confirmed the write. The error says whether it was
    /// made.
    #[error(transparent)]
    Leader(AtomicError),
}

impl From<AtomicError> for InsertError {
    fn from(error: AtomicError) -> InsertError {
        match error {
            AtomicError::Write(error) => error.into(),
            AtomicError::Timeout(timeout) => timeout.into(),
            other => InsertError::Leader(other),
        }
    }
}

/// Error of reading a range of an ordered table, or its first or last record. Reading changes
/// nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RangeError {
    /// The table is not ordered: declare it `kind=ordered_set`.
    #[error(transparent)]
    NotOrdered(#[from] NotOrdered),
    /// A bound of the range cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The record that was found is of another type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}
