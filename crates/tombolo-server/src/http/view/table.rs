//! Tables: the list of them, and the result of a restore.

use serde::{Deserialize, Serialize};
use tombolo::Receipt;
use tombolo::backup::RestoredTable;
use tombolo::status::TableStatus;

/// `/api/v1/tables`: all tables of the node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TablesView {
    /// Status of each table.
    pub tables: Vec<TableStatus>,
}

/// `/api/v1/restore`: result of a restore, or of its dry run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreView {
    /// True if nothing was written.
    pub dry_run: bool,
    /// One entry for each table of the backup.
    pub tables: Vec<RestoredTable>,
}

/// Response to a request that wrote a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WrittenView {
    /// Receipt of the write.
    pub receipt: Receipt,
}
