//! The error of a request to the leader (rule 12).

use crate::model::error::WriteError;
use crate::model::receipt::AckTimeout;
use tombolo_core::Refused;
use tombolo_data::TransactionError;

/// Error of an atomic operation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AtomicError {
    /// The operation cannot be made. Nothing was changed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The leader refused the operation. Nothing was changed. Another leader would refuse it, too.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The island had no leader in time, because members are coming or going, or because this node
    /// cannot reach the leader that its peers follow. Nothing was changed: try again.
    #[error("no node led the table in time, so nothing was changed; try again")]
    NoLeader,
    /// The leader was asked and has not answered in time, or ended. The operation may have been
    /// executed, once, or may yet be: read the key before trying again.
    #[error(
        "{asked} was asked and has not answered: it may have been carried out, or may yet be; \
         read the key before trying again"
    )]
    Uncertain {
        /// Name of the node that was asked last.
        asked: String,
    },
    /// The operation was executed, but its result was too large to be remembered when the leader
    /// ended.
    #[error("it was carried out, but its result was lost with the leader")]
    Lost,
    /// The operation was executed and goes on replicating, but not every awaited node acknowledged
    /// it in time.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
}

impl From<TransactionError> for AtomicError {
    fn from(error: TransactionError) -> AtomicError {
        AtomicError::Write(error.into())
    }
}
