//! Conflicts: writes that a merge discarded, and keys that no policy could decide.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo_node::status::{Conflict, ConflictLogStatus, Unresolved};

/// `/api/v1/conflicts`: the newest conflicts of some tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConflictsView {
    /// Conflicts in the ledgers, newest first.
    pub conflicts: Vec<Conflict>,
    /// Keys that wait for a decision, newest first.
    pub unresolved: Vec<Unresolved>,
    /// Size of each table's ledger, by the table's name.
    pub conflict_logs: BTreeMap<String, ConflictLogStatus>,
    /// Number of conflicts beyond the limit of this list.
    pub conflicts_left_out: usize,
    /// Number of unresolved keys beyond the limit of this list.
    pub unresolved_left_out: usize,
}
