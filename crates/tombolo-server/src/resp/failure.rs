//! Converts the errors of the node into error replies.
//!
//! The first word of a reply tells the client what it may do. After `TRYAGAIN` or `LOADING` nothing
//! has happened, and a retry is safe. After `NOACK` the write is in effect, but not yet on enough
//! nodes. After `UNCERTAIN` the write may or may not take effect.

use std::time::Duration;

use tombolo_node::{AckTimeout, CreateError, RawTable, Refused, TransactionError, WriteError};
use tombolo_redis::protocol::Failure;

use crate::admin::AdminFailure;

/// Returns the reply to a failed write on this node.
pub(crate) fn of_write(error: WriteError) -> Failure {
    match error {
        // A dropped table may have been created again. `LOADING` makes the client retry, and the
        // retry finds the new table if there is one.
        WriteError::NotReady | WriteError::TableDropped => Failure::Loading,
        WriteError::TooLarge { size, limit } => Failure::TooLarge { size, limit },
        kind @ WriteError::Kind(_) => Failure::Other(format!("WRONGTYPE {kind}")),
        WriteError::Invalid(error) => error.into(),
        WriteError::MemoryFull => Failure::MemoryFull,
        WriteError::Unresolved => TransactionError::Unresolved.into(),
        WriteError::Paused => Failure::Paused,
        WriteError::Stopped => Failure::Stopped,
        other => Failure::Other(format!("ERR {other}")),
    }
}

pub(crate) fn of_create(error: CreateError) -> Failure {
    AdminFailure::from(error).into()
}

/// Returns the reply to a failed request to the leader, whose timeout was `waited`.
pub(crate) fn of_call(error: WriteError, waited: Duration) -> Failure {
    match error {
        WriteError::Timeout(lacking) => unacknowledged(&lacking, waited),
        WriteError::Refused(Refused::Memory) => Failure::MemoryFull,
        WriteError::Refused(Refused::TooLarge) => Failure::OverBudget,
        WriteError::NoLeader
        | WriteError::NoMajority(_)
        | WriteError::Refused(Refused::Contended) => Failure::Other(format!("TRYAGAIN {error}")),
        WriteError::Uncertain { .. } | WriteError::Lost => {
            Failure::Other(format!("UNCERTAIN {error}"))
        }
        other => of_write(other),
    }
}

/// Returns the reply to a write that too few nodes acknowledged within `waited`.
pub(crate) fn unacknowledged(lacking: &AckTimeout, waited: Duration) -> Failure {
    let shortfall = lacking.shortfall().map(|text| text + "; ").unwrap_or_default();
    Failure::Other(format!(
        "NOACK the write was applied here, but acknowledged only by [{}] within {} ms, missing \
         [{}]; {shortfall}replication continues, so do not repeat the write",
        lacking.by.join(", "),
        waited.as_millis(),
        lacking.missing.join(", "),
    ))
}

impl From<AdminFailure> for Failure {
    fn from(error: AdminFailure) -> Failure {
        match error {
            AdminFailure::Write(error) => of_write(error),
            AdminFailure::Leader(error, waited) => of_call(error, waited),
            AdminFailure::Uncertain(text) => Failure::Other(format!("UNCERTAIN {text}")),
            other => Failure::Other(format!("ERR {other}")),
        }
    }
}

/// Returns the reply to a data command on a *typed* table, which stores the serialized values of a
/// Rust application.
#[cold]
pub(crate) fn typed() -> Failure {
    Failure::other(
        "WRONGTYPE the table is typed: it stores the values of a Rust application, which Redis \
         commands cannot read or write. Use `tombolo get`, `set`, `del` and `scan`, or the HTTP \
         API, which use JSON. To share a table with Redis clients, the application must create it \
         with Definition::plain",
    )
}

/// Returns the reply to a command on a table that was dropped.
pub(crate) fn dropped(table: &RawTable) -> Failure {
    Failure::Other(format!("ERR the table {} was dropped; SELECT another table", table.name()))
}
