//! Conflicts: writes that a merge discarded, and keys that no policy could decide.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo::status::{Conflict, LedgerStatus, Undecided};

/// `/api/v1/conflicts`: the newest conflicts of some tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConflictsView {
    /// Conflicts in the ledgers, newest first.
    pub conflicts: Vec<Conflict>,
    /// Keys that wait for a decision, newest first.
    pub undecided: Vec<Undecided>,
    /// Size of each table's ledger, by the table's name.
    pub ledgers: BTreeMap<String, LedgerStatus>,
    /// Number of conflicts beyond the limit of this list.
    pub conflicts_left_out: usize,
    /// Number of undecided keys beyond the limit of this list.
    pub undecided_left_out: usize,
}
