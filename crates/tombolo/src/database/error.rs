use crate::model::atomic::AtomicError;
use crate::model::error::WriteError;
use crate::model::receipt::AckTimeout;
use tombolo_data::TransactionError;

/// Error of a read or write in a [`Database`](super::Database).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The leader has not confirmed the write. The error says whether it was made.
    #[error(transparent)]
    Leader(AtomicError),
    /// The key holds another type, such as a set instead of a map. Nothing was changed. Use another
    /// key, or delete this one.
    #[error("the key holds another type; use another key, or delete this one")]
    OtherType,
    /// The write was not made, for example because the value is not a number that could be added
    /// to. Nothing was changed.
    #[error(transparent)]
    Refused(WriteError),
    /// The write was made and goes on replicating, but not all nodes acknowledged it in time. Do
    /// not repeat it: an increment would count twice.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
}

impl From<WriteError> for DatabaseError {
    fn from(error: WriteError) -> DatabaseError {
        let is_type = error == WriteError::Invalid(TransactionError::WrongType);
        if is_type { DatabaseError::OtherType } else { DatabaseError::Refused(error) }
    }
}

impl From<TransactionError> for DatabaseError {
    fn from(error: TransactionError) -> DatabaseError {
        WriteError::from(error).into()
    }
}

impl From<AtomicError> for DatabaseError {
    fn from(error: AtomicError) -> DatabaseError {
        match error {
            AtomicError::Write(error) => error.into(),
            AtomicError::Timeout(timeout) => timeout.into(),
            other => DatabaseError::Leader(other),
        }
    }
}
