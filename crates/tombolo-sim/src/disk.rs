//! The simulated disks. They belong to nodes, and so outlive processes. `snapshots.rs` writes and
//! reads them.

use crate::backups::Backup;
use crate::blackout::Blackout;
use std::collections::BTreeMap;
use tombolo_core::{
    ConfigHistory, Dots, Dropped, Entry, NodeInfo, TableConfig, TableId, VersionVector,
};

/// A snapshot of one table, as its file holds it.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) name: String,
    pub(crate) table_config: TableConfig,
    pub(crate) history: ConfigHistory,
    pub(crate) nodes: Vec<NodeInfo>,
    /// The messages of the sync response that make up the snapshot, one per frame.
    pub(crate) frames: Vec<Vec<u8>>,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub struct OpenSnapshot {
    pub(crate) process: usize,
    pub(crate) snapshot: Snapshot,
    /// The messages that are not written yet.
    pub(crate) rest: tombolo_store::SnapshotStream,
    /// The state of the table when the snapshot started. The finished snapshot must equal it.
    pub(crate) state: TableState,
}

/// The state of a table at one moment.
#[derive(PartialEq, Default, Debug)]
pub(crate) struct TableState {
    pub(crate) seen: VersionVector,
    pub(crate) pending_removals: Dots,
    /// Every entry with its key, sorted by dot.
    pub(crate) entries: Vec<(Box<[u8]>, Entry)>,
}

/// The disks of all nodes.
#[derive(Default, Debug)]
pub struct Disks {
    /// Complete snapshots, the oldest first.
    pub(crate) complete: BTreeMap<(usize, TableId), Vec<Snapshot>>,
    /// Snapshots that are being written. They stay incomplete when their process ends.
    pub(crate) open: BTreeMap<(usize, TableId), OpenSnapshot>,
    /// The tables that each node knew to be dropped. Every drop is written to disk at once.
    pub(crate) dropped: BTreeMap<usize, Vec<Dropped>>,
    /// The blackout at the end of the schedule, once it has happened.
    pub(crate) blackout: Option<Blackout>,
    /// Backups that are being made, by process and table.
    pub(crate) backups: BTreeMap<(usize, TableId), Backup>,
}
