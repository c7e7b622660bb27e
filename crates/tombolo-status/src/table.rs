//! The status of a table: its configuration, its content, the state of its syncs, and its
//! conflicts.
//!
//! A [`TableStatus`] describes one node's copy of a table. For example, while a new node n3 copies
//! the table `carts` from n1, n3 reports a [`ProgressStatus`] for that table. Once the sync has
//! ended, the table is `complete`, and a [`SyncStatus`] says how many records n1 has sent. If a
//! merge after a network partition is blocked, the table has a [`PendingMerge`] instead.
//!
//! A [`Conflict`] is an entry of the conflict log, and [`Unresolved`] is a key whose conflict is
//! unresolved.

use crate::json;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tombolo_core::{
    Consistency, Encoding, Evict, Kind, Merge, Outcome, OwnerDown, Policy, TableConfig,
};

/// The configuration and state of one table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TableStatus {
    /// Name of the table.
    pub name: String,
    /// The database number with which Redis clients select the table, as in `SELECT 4`. `None` if
    /// the table has no number. Only the server reports this, over HTTP and the Redis port: the
    /// status that a Rust application gets from its own node always has `None`.
    pub database: Option<u8>,
    /// The table's configuration. In JSON, its fields are flattened into the table's status.
    #[serde(flatten, with = "TableConfigFields")]
    pub config: TableConfig,
    /// How often the configuration has been altered.
    pub config_version: u8,
    /// Number of keys that hold a value.
    pub records: usize,
    /// Bytes of all keys and values, plus about 40 for each record.
    pub bytes: usize,
    /// The number of tombstones: markers of deleted and expired records, which are kept until every
    /// node has seen them.
    pub tombstones: usize,
    /// The number of records that have expired and were removed since this node started.
    pub expired: u64,
    /// Checksum of the live records. Equal tables have equal fingerprints.
    #[serde(with = "json::hex")]
    pub fingerprint: u64,
    /// The version vector. For each node, a number N means that this node has applied the first N
    /// writes of that node.
    #[serde(with = "json::seen")]
    pub seen: Vec<(String, u64)>,
    /// True if the table accepts writes.
    pub writable: bool,
    /// True if the table is synced with every connected node, and they all follow the same leader.
    pub complete: bool,
    /// True while readers on this node may see parts of transactions. See
    /// `Node::catching_up`.
    pub catching_up: bool,
    /// Connected nodes that the table is not synced with yet.
    pub missing: Vec<String>,
    /// The number of this node's writes that some connected node has not acknowledged.
    pub unacknowledged: u64,
    /// The number of writes and deletes made through this node.
    pub writes: u64,
    /// Set if a connected node has a different configuration for this table. The message shows
    /// both.
    pub config_mismatch: Option<String>,
    /// Set if the table's conflict function has been missing for several seconds. The message names
    /// the function, and says how to add it. No value is lost meanwhile, but conflicts stay
    /// unresolved.
    pub missing_function: Option<String>,
    /// The number of records that are hidden because their owner is down.
    pub hidden: u64,
    /// The number of keys that have several conflicting values.
    pub siblings: usize,
    /// The table keeps data for nodes that are down, such as tombstones, within memory budgets. For
    /// each budget that was exceeded since this node started, this map has the number of items that
    /// were discarded early.
    pub budget_exceeded: BTreeMap<String, u64>,
    /// Size of the conflict log.
    pub conflict_log: ConflictLogStatus,
    /// The progress of the syncs in which the table is receiving records.
    pub progress: Option<ProgressStatus>,
    /// Result of the last sync that changed anything, for each node.
    pub syncs: Vec<SyncStatus>,
    /// Connected nodes with which the table is not merged yet.
    pub pending_merges: Vec<PendingMerge>,
    /// Connected nodes that have the table, too.
    pub other_nodes: Vec<String>,
    /// The connected nodes that have a different configuration for this table. Not part of the
    /// JSON.
    #[serde(skip)]
    pub conflicts_with: Vec<String>,
    /// Set while the table is paused on this node. See `Table::pause`.
    pub paused: Option<PauseStatus>,
}

/// The fields of a table's configuration in JSON.
#[derive(Serialize, Deserialize)]
#[serde(remote = "TableConfig")]
struct TableConfigFields {
    #[serde(with = "json::text")]
    kind: Kind,
    #[serde(with = "json::text")]
    policy: Policy,
    #[serde(with = "json::text")]
    owner_down: OwnerDown,
    #[serde(with = "json::text")]
    merge: Merge,
    #[serde(rename = "ttl_ms", with = "json::maybe_millis")]
    ttl: Option<Duration>,
    #[serde(with = "json::text")]
    consistency: Consistency,
    max_memory: Option<u64>,
    #[serde(with = "json::text")]
    evict: Evict,
    #[serde(with = "json::text")]
    encoding: Encoding,
}

/// The state of a table that is paused on one node. See `Table::pause`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PauseStatus {
    /// Time at which the pause began.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Number of guards that hold the pause. It ends when the last one is dropped.
    pub guards: usize,
}

default!(PauseStatus {
    since: UNIX_EPOCH;
    guards
});

/// The progress of the syncs in which the table is receiving records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProgressStatus {
    /// The total number of records that the peers will send in these syncs.
    pub expected: u64,
    /// Records received so far.
    pub received: u64,
    /// Time at which the first of these syncs began.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Estimated time until all records are here; unknown at the beginning.
    #[serde(rename = "remaining_ms", with = "json::maybe_millis")]
    pub remaining: Option<Duration>,
    /// Names of the peers that are sending.
    pub from: Vec<String>,
}

default!(ProgressStatus {
    since: UNIX_EPOCH;
    expected, received, remaining, from
});

/// Result of the last sync of a table with one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SyncStatus {
    /// Name of the node.
    pub peer: String,
    /// Time at which the sync was complete.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// The number of records that the peer sent.
    pub brought: u64,
    /// The number of values that this node removed, because the peer knew that they had been
    /// deleted or overwritten.
    pub removed: u64,
    /// Number of keys that are in conflict because of the sync.
    pub conflicts: u64,
}

default!(SyncStatus {
    at: UNIX_EPOCH;
    peer, brought, removed, conflicts
});

/// A connected node with which a table is not merged yet, because both sides of a network partition
/// may have written to it, or because there is not enough memory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingMerge {
    /// Name of the node.
    pub peer: String,
    /// The time since which the merge has been pending.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// True once it is certain that the two nodes were on different sides of a partition, so that
    /// the merge is blocked.
    pub blocked: bool,
    /// Preview of the merge, once it has been computed.
    pub preview: Option<PreviewStatus>,
    /// Set if the merge is waiting for free memory. It starts automatically once there is enough.
    pub missing_memory: Option<MissingMemory>,
}

default!(PendingMerge {
    since: UNIX_EPOCH;
    peer, blocked, preview, missing_memory
});

/// The memory that a node lacks to merge a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MissingMemory {
    /// Name of the node: this one, or the peer.
    pub node: String,
    /// The minimum number of bytes by which that node's memory limit is too low.
    pub bytes: u64,
}

/// Changes that a merge would make to a table of this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreviewStatus {
    /// Time at which the preview was computed. It is refreshed every ten seconds, unless the
    /// differences are very large.
    #[serde(with = "json::time")]
    pub looked: SystemTime,
    /// The number of keys that the merge would add.
    pub adds: u64,
    /// The number of keys that the merge would give a newer value.
    pub updates: u64,
    /// The number of keys that the merge would delete.
    pub deletes: u64,
    /// The number of keys that both sides wrote. The conflict policy decides their values.
    pub conflicts: u64,
    /// A sample of the keys that would be added, of those that would be deleted, and of those in
    /// conflict, in this order. In JSON these are the fields `added`, `deleted` and `conflicting`.
    #[serde(flatten, with = "json::preview_keys")]
    pub keys: [Vec<Vec<u8>>; 3],
}

default!(PreviewStatus {
    looked: UNIX_EPOCH;
    adds, updates, deletes, conflicts, keys
});

/// Size of a table's conflict log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConflictLogStatus {
    /// The number of conflicts logged since the node started.
    pub noted: u64,
    /// The number of entries that are in the log now.
    pub kept: usize,
    /// The number of entries that were dropped because the log was full.
    pub dropped: u64,
    /// The size of the log's entries, in bytes.
    pub bytes: usize,
    /// The size limit of the log, in bytes.
    pub limit: usize,
    /// The number of keys with an unresolved conflict.
    pub unresolved: usize,
}

/// A comparison of one table between this node and all other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Convergence {
    /// True if every other node has reported the same version vector and fingerprint as this node
    /// has.
    pub converged: bool,
    /// The comparison with each other node, based on its last report. Nodes report ten times per
    /// second, so a table that is being written rarely shows as converged.
    pub nodes: Vec<NodeConvergence>,
}

/// Comparison of one node's table with this node's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeConvergence {
    /// Name of the node.
    pub node: String,
    /// True if the node has reported on this table.
    pub known: bool,
    /// The number of writes that this node has, and the other node lacks.
    pub lacks: u64,
    /// The number of writes that the other node has, and this node lacks.
    pub ahead: u64,
    /// True if both nodes have seen the same writes, yet hold different keys, values or expiries.
    /// This happens briefly when one has removed an expired record before the other.
    pub differs: bool,
}

/// An entry of the conflict log: a merge that discarded a value, or that left a conflict
/// unresolved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Conflict {
    /// Identifier of the conflict, equal on all nodes that recorded it: 16 hexadecimal digits.
    pub id: String,
    /// Time at which this node recorded the conflict.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Name of the table.
    pub table: String,
    /// The key. It is serialized as two fields: as text in `key`, and as exact bytes in
    /// `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key, formatted for display. In a bag, this includes the value.
    pub key_text: String,
    /// Policy of the table when the conflict was recorded.
    pub policy: String,
    /// How the conflict was resolved.
    #[serde(with = "json::text")]
    pub outcome: Outcome,
    /// The write that won. `None` if the key no longer exists, or if the conflict is unresolved.
    pub kept: Option<KeyVersion>,
    /// The writes that were discarded. If the conflict is unresolved, all conflicting writes.
    pub lost: Vec<KeyVersion>,
    /// If the conflict was logged as unresolved and has been resolved since, the time of that
    /// resolution.
    #[serde(default, with = "json::maybe_time")]
    pub settled: Option<SystemTime>,
}

default!(Conflict {
    at: UNIX_EPOCH, outcome: Outcome::Unresolved;
    id, table, key, key_text, policy, kept, lost, settled
});

/// A key with an unresolved conflict. It keeps all conflicting values until a client or an operator
/// resolves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unresolved {
    /// Name of the table.
    pub table: String,
    /// The key. It is serialized as two fields: as text in `key`, and as exact bytes in
    /// `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key, formatted for display. In a bag, this includes the value.
    pub key_text: String,
    /// Time at which the conflict was recorded.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Why the conflict policy did not pick a value.
    pub cause: String,
    /// The conflicting values of the key, newest last.
    pub siblings: Vec<KeyVersion>,
}

default!(Unresolved {
    since: UNIX_EPOCH;
    table, key, key_text, cause, siblings
});

/// One write or delete of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The unique id of the write, as `NODE:SEQUENCE@PROCESS`. If the process that made the write
    /// is no longer known, it is `PROCESS:SEQUENCE`.
    pub dot: String,
    /// Time of the write, by the hybrid logical clock.
    #[serde(with = "json::time")]
    pub written: SystemTime,
    /// The value, formatted for display; Rust values are shown as JSON. The serialized field is
    /// named `value`.
    #[serde(rename = "value")]
    pub value_text: Option<String>,
    /// The value; `None` for a delete. The serialized field is named `value_base64`.
    #[serde(rename = "value_base64", with = "json::value")]
    pub value: Option<Vec<u8>>,
    /// Time at which the record expires.
    #[serde(default, with = "json::maybe_time")]
    pub expires: Option<SystemTime>,
    /// True if this write was itself made to resolve a conflict.
    pub outcome: bool,
}

default!(KeyVersion {
    written: UNIX_EPOCH;
    dot, value_text, value, expires, outcome
});
