use crate::model::atomic::AtomicError;
use crate::model::error::WriteError;
use crate::model::receipt::AckTimeout;
use crate::shared::transaction::TransactionError;
use tombolo_core::Refused;

/// Error of a read or write in a [`Database`](super::Database).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The leader has not confirmed a transaction. The error says whether its writes were made.
    #[error(transparent)]
    Leader(#[from] AtomicError),
    /// The key holds another type, such as a set instead of a map. Nothing was changed. Use another
    /// key, or delete this one.
    #[error("the key holds another type; use another key, or delete this one")]
    OtherType,
    /// The write was not made, for example because the value is not a number that could be added
    /// to. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] TransactionError),
    /// The write was made and goes on replicating, but not all nodes acknowledged it in time. Do
    /// not repeat it: an increment would count twice.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
}

impl From<WriteError> for DatabaseError {
    fn from(error: WriteError) -> DatabaseError {
        DatabaseError::Refused(error.into())
    }
}

impl From<Refused> for DatabaseError {
    fn from(refused: Refused) -> DatabaseError {
        DatabaseError::Refused(refused.into())
    }
}
