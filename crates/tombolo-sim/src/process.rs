//! A simulated process: one incarnation of a node, with the production core and the simulator's
//! notes about it.

use crate::oracle::{Op, ReplicaLog};
use crate::requests::{PendingReply, ReceivedRequest};
use crate::summary::TableSummary;
use crate::tables::{SimTable, SimTables};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    DialResult, Dot, Incarnation, Millis, Node, NodeId, Store, TableId, VersionVector,
};

/// Contents of a table when it was paused.
#[derive(Clone, Debug)]
pub struct PausedState {
    pub(crate) seen: VersionVector,
    /// The live dots in order, each with true for a value and false for a tombstone.
    pub(crate) live: Vec<(Dot, bool)>,
}

/// A process of a node.
pub struct Process {
    /// True once a table was loaded from a snapshot.
    pub(crate) has_restored: bool,
    /// True once a zonal table was loaded from a snapshot.
    pub(crate) has_zonal_snapshot: bool,
    /// Number of the node.
    pub node_index: usize,
    /// Full node id.
    pub id: NodeId,
    /// Short form of the node id.
    pub incarnation: Incarnation,
    /// The state machine of the production core.
    pub node: Node<SimTables>,
    /// True while the process runs. The memory of an ended process stays readable for the checks.
    pub alive: bool,
    /// The cluster time at which the process ended, or 0.
    pub(crate) ended: Millis,
    /// The cluster time of this process's first garbage collection since any process last ended.
    /// From then on it can notice the absence.
    pub(crate) first_gc_at: Option<Millis>,
    /// The tables that are open for writes.
    pub writable: BTreeSet<TableId>,
    /// The tables that were ever writable, also if they have been dropped since.
    pub opened: BTreeSet<TableId>,
    /// The tables that the process had before it joined.
    pub early_tables: BTreeSet<TableId>,
    /// The recipients of each table's ops, as process numbers.
    pub fan_out: BTreeSet<(TableId, usize)>,
    /// The simulator's own record of each table.
    pub replica_logs: BTreeMap<TableId, ReplicaLog>,
    /// The summary of each table at the last check of its records.
    pub(crate) checked: BTreeMap<TableId, TableSummary>,
    /// True after discovery has returned addresses.
    pub discovered: bool,
    /// The outcome of the last dial to each node.
    pub dial_results: BTreeMap<usize, DialResult>,
    /// True once the process has joined or bootstrapped a cluster.
    pub joined: bool,
    /// Linked peers that had joined when the link came up, with the tables that they had open.
    pub joined_peers: BTreeMap<usize, BTreeSet<TableId>>,
    /// True once the process has learned that a newer process has its name.
    pub superseded: bool,
    /// True if the process has ever had a table whose configuration can block a merge.
    pub may_block_merge: bool,
    /// The tables whose merge with a peer is blocked for lack of memory, with that peer's process
    /// number.
    pub(crate) blocked_by_memory: BTreeSet<(TableId, usize)>,
    /// The bytes of memory that were in use when the last frame arrived.
    pub(crate) used_before_frame: u64,
    /// The bytes that evictions for syncs have added in total, by replacing counter shards with
    /// resets.
    pub(crate) added_by_evictions: u64,
    /// The dropped tables that the process once had.
    pub dropped: BTreeSet<TableId>,
    /// The paused tables, with their contents at the beginning of the pause.
    pub paused: BTreeMap<TableId, PausedState>,
    /// The tables whose initial sync is split among several peers, with the process number of each
    /// such peer.
    pub initial_syncs: BTreeSet<(TableId, usize)>,
    /// Requests that the process has yet to execute, in the order of their arrival.
    pub(crate) to_serve: Vec<ReceivedRequest>,
    /// Requests that this leader has executed, and whose replies wait for the peers'
    /// acknowledgements.
    pub pending_replies: Vec<PendingReply>,
}

impl Process {
    /// Calls `visit` with a table, if it exists.
    pub fn with_table<R>(&self, id: TableId, visit: impl FnOnce(&mut SimTable) -> R) -> Option<R> {
        self.node.tables().with_table(id, visit)
    }

    /// Returns the sequence number up to which `seen` covers `origin`.
    pub fn seen_of(&self, table: TableId, origin: Incarnation) -> u64 {
        self.with_table(table, |t| t.seen_of(origin)).unwrap_or(0)
    }

    /// Tests if `seen` covers `dot`, or the dot arrived beyond a gap. Always true if the process
    /// has dropped the table.
    pub fn has(&self, table: TableId, dot: Dot) -> bool {
        dot.seq <= self.seen_of(table, dot.origin)
            || self.dropped.contains(&table)
            || self
                .replica_logs
                .get(&table)
                .is_some_and(|replica_log| replica_log.applied.contains(&dot))
    }

    /// Tests if a version is live on this process.
    pub fn stores(&self, table: TableId, op: &Op) -> bool {
        let mut live = false;
        self.with_table(table, |t| {
            t.store().entries(&op.key, &mut |entry| live |= entry.dot == op.dot);
        });
        live
    }
}
