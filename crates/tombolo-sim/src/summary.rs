//! A cheap summary of a table. The invariants scan all records, so they are skipped while the
//! summary is unchanged.

use crate::tables::SimTables;
use std::collections::BTreeSet;
use tombolo_core::{Incarnation, Node, TableId, VersionVector};

/// Everything about a table whose change could break an invariant on its records. Most steps change
/// none of it.
///
/// The passing of time and the writes of other processes are left out: they only add reasons for a
/// record to be gone.
#[derive(PartialEq, Debug)]
pub(crate) struct TableSummary {
    seen: VersionVector,
    /// Changes of the store, and the counters that the core keeps beside it.
    counts: ([u64; 3], [usize; 5]),
    /// Number of ops that were applied.
    applied: usize,
    is_consistent: bool,
    is_catching_up: bool,
    is_finishing: bool,
    /// The owners that are up, if the table hides the others.
    up: Option<BTreeSet<Incarnation>>,
}

impl TableSummary {
    pub(crate) fn of(
        node: &Node<SimTables>,
        table: TableId,
        applied: usize,
    ) -> Option<TableSummary> {
        let up = node.tables().hides(table).then(|| node.liveness().up());
        node.tables().with_table(table, |t| TableSummary {
            seen: t.seen(),
            counts: (
                [t.store().changes, t.fingerprint(), t.hidden()],
                [
                    t.len(),
                    t.tombstones(),
                    t.sibling_keys(),
                    t.alarms(),
                    t.origins().pending_removals_len(),
                ],
            ),
            applied,
            is_consistent: t.is_consistent(),
            is_catching_up: t.is_catching_up(),
            is_finishing: t.attached_peers().any(|(peer, _)| t.is_finishing(peer)),
            up,
        })
    }
}
