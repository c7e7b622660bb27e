//! Disks of the nodes, which outlive their processes.

use std::collections::BTreeMap;
use tombolo_core::{Declaration, Dot, Dropped, Epochs, Member, TableId, VersionVector};

/// A snapshot of one table, as its file holds it.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) name: String,
    pub(crate) declaration: Declaration,
    pub(crate) epochs: Epochs,
    pub(crate) members: Vec<Member>,
    /// The messages of the sync response that make up the snapshot, one per frame.
    pub(crate) frames: Vec<Vec<u8>>,
    /// `seen` of the process at the end of the snapshot.
    pub(crate) seen: VersionVector,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub struct Recording {
    pub(crate) process: usize,
    pub(crate) snapshot: Snapshot,
}

/// The disks of all nodes.
#[derive(Default, Debug)]
pub struct Disks {
    /// Complete snapshots, the oldest first.
    pub(crate) complete: BTreeMap<(usize, TableId), Vec<Snapshot>>,
    /// Snapshots that are being written. They stay incomplete when their process ends.
    pub(crate) open: BTreeMap<(usize, TableId), Recording>,
    /// The tables that each node knew to be dropped. Every drop is written to disk at once.
    pub(crate) dropped: BTreeMap<usize, Vec<Dropped>>,
    /// `seen` of each snapshot from which a process was started.
    pub(crate) started_from: BTreeMap<TableId, Vec<VersionVector>>,
}

impl Disks {
    /// Tests if `event`, and the events that it replaced, may both be missing in a snapshot that
    /// was used: stability dropped the event before the snapshot reached its key. A sync has the
    /// same gap until its last step, but there the responder is alive and has seen the event. A
    /// snapshot outlives its process.
    pub(crate) fn may_have_dropped(&self, table: TableId, event: Dot) -> bool {
        let records = self.started_from.get(&table);
        records.is_some_and(|records| records.iter().any(|seen| seen.covers(event)))
    }
}
