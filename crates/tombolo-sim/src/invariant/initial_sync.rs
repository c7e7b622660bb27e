//! Checks `NoWriteBeforeInitialSync`: a new process that has found a peer writes only after its
//! initial sync (rule "Joining a cluster").
//!
//! A process that opened the table without any peer is exempt, also after it has met other nodes.

use super::{Checked, ReplicaView};
use crate::violation::Invariant;

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    let replica_log = view.process.replica_logs.get(&view.table);
    if replica_log.is_some_and(|replica_log| replica_log.synced || replica_log.opened_alone) {
        return Ok(());
    }
    Err(view
        .violation(Invariant::NoWriteBeforeInitialSync, "wrote before its first sync".to_string()))
}
