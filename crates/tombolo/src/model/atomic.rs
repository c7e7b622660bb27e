//! Atomic operations (rule 12): requests and their results.

use super::error::WriteError;
use super::receipt::AckTimeout;
use crate::clock::millis_at;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::{Expect, KeyOperation, Refused};

/// An atomic operation: a condition on a key, and the change to make if it holds.
#[derive(Clone, PartialEq, Debug)]
pub struct AtomicOp {
    /// Key that the operation reads and changes.
    pub key: Vec<u8>,
    /// Condition on the key's visible value.
    pub expect: Expect,
    /// Change to make.
    pub edit: Edit,
    /// True to return the value that an [`Edit::Put`] or [`Edit::Delete`] replaced.
    pub tell_previous: bool,
}

/// The change that an atomic operation makes to a key.
#[derive(Clone, PartialEq, Debug)]
pub enum Edit {
    /// Sets the key to a new value.
    Put {
        /// The new value of the key.
        value: Box<[u8]>,
        /// The expiry of the new value.
        expiry: Expiry,
    },
    /// Deletes the key.
    Delete,
    /// Appends these bytes to the value.
    Append(Box<[u8]>),
    /// Adds to the value, a 64-bit integer in decimal digits. A missing value counts as 0.
    Add(i64),
    /// Adds to the value, a float in decimal digits. A missing value counts as 0.
    AddFloat(f64),
}

/// The expiry of a value that an atomic operation writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// The table's TTL applies, if it has one.
    Default,
    /// The new value keeps the expiry of the old one. Without an old value, the TTL applies.
    Keep,
    /// The value expires at this time.
    At(SystemTime),
}

// The core has its own form of these types, because it is `no_std` and knows no `SystemTime`.
impl From<AtomicOp> for KeyOperation {
    fn from(AtomicOp { key, expect, edit, tell_previous }: AtomicOp) -> KeyOperation {
        use tombolo_core::{Edit as CoreEdit, Expiry as CoreExpiry};
        let edit = match edit {
            Edit::Put { value, expiry } => {
                let expiry = match expiry {
                    Expiry::Default => CoreExpiry::Default,
                    Expiry::Keep => CoreExpiry::Keep,
                    Expiry::At(at) => CoreExpiry::At(millis_at(at)),
                };
                CoreEdit::Put { value, expiry }
            }
            Edit::Delete => CoreEdit::Delete,
            Edit::Append(bytes) => CoreEdit::Append(bytes),
            Edit::Add(by) => CoreEdit::Add(by),
            Edit::AddFloat(by) => CoreEdit::AddFloat(by),
        };
        KeyOperation { key: key.into(), expect, edit, tell_previous }
    }
}

/// Result of an atomic operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AtomicResult {
    /// The operation was executed. Contains the previous value, if that was asked for; the new
    /// number after an [`Edit::Add`] or [`Edit::AddFloat`]; the new length, in digits, after an
    /// [`Edit::Append`].
    Done(Option<Arc<[u8]>>),
    /// The condition did not hold: the key shows the contained value. Nothing was changed.
    Unmet(Option<Arc<[u8]>>),
}

/// Error of an atomic operation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AtomicError {
    /// The operation was not tried. Nothing was changed.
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
