//! Status of a table: its declaration and content, and the state of its syncs.

use crate::json;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use tombolo_core::{Consistency, Encoding, Evict, Kind, Merge, OwnerDown, Policy, TableConfig};

/// Declaration and state of one table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TableStatus {
    /// Name of the table.
    pub name: String,
    /// Declaration of the table. In JSON its fields are flattened into the table's status.
    #[serde(flatten, with = "DeclarationFields")]
    pub config: TableConfig,
    /// Number of alterations of the declaration.
    pub config_version: u8,
    /// Number of keys that hold a value.
    pub records: usize,
    /// Bytes of all keys and values, plus about 40 for each record.
    pub bytes: usize,
    /// Deletes and expired records that are kept until every member has seen them.
    pub tombstones: usize,
    /// Records that have expired and were removed, since this node started.
    pub expired: u64,
    /// Checksum of the live records. Equal tables have equal fingerprints.
    #[serde(with = "json::hex")]
    pub fingerprint: u64,
    /// Version vector: for each member the number of writes taken in without a gap.
    #[serde(with = "json::seen")]
    pub seen: Vec<(String, u64)>,
    /// True if the table takes writes.
    pub writable: bool,
    /// True if the table is synced with every linked node, and has the same leader.
    pub complete: bool,
    /// True while readers on this node may see parts of transactions. See
    /// `Node::catching_up`.
    pub catching_up: bool,
    /// Linked nodes that the table is not synced with yet.
    pub missing: Vec<String>,
    /// Writes of this node that some linked node has not acknowledged.
    pub unacknowledged: u64,
    /// Writes and deletes made through this node.
    pub writes: u64,
    /// Both declarations, if a linked node declares the table differently.
    pub config_mismatch: Option<String>,
    /// The alarm for a conflict function that has been missing for some seconds: a text that names
    /// the function and the remedy. No value is lost meanwhile, but conflicts stay unresolved.
    pub missing_function: Option<String>,
    /// Records that are hidden because their owner is down.
    pub hidden: u64,
    /// Keys that hold several concurrent values.
    pub siblings: usize,
    /// For each budget that was exceeded since this node started, the number of items that the
    /// table has given up although an absent node could need them.
    pub budget_exceeded: BTreeMap<String, u64>,
    /// Size of the conflict ledger.
    pub conflict_log: ConflictLogStatus,
    /// Progress of the syncs that are bringing records, if there are any.
    pub progress: Option<ProgressStatus>,
    /// Result of the last sync that changed anything, for each node.
    pub syncs: Vec<SyncStatus>,
    /// Linked nodes with which the table is not merged yet.
    pub pending_merges: Vec<PendingMerge>,
    /// Linked nodes that have the table, too.
    pub other_nodes: Vec<String>,
    /// Linked nodes that declare the table differently. Not part of the JSON.
    #[serde(skip)]
    pub conflicts_with: Vec<String>,
    /// Pause of the table on this node, if there is one.
    pub paused: Option<PauseStatus>,
}

/// The fields of a declaration in JSON.
#[derive(Serialize, Deserialize)]
#[serde(remote = "TableConfig")]
struct DeclarationFields {
    #[serde(with = "json::word")]
    kind: Kind,
    #[serde(with = "json::word")]
    policy: Policy,
    #[serde(with = "json::word")]
    owner_down: OwnerDown,
    #[serde(with = "json::word")]
    merge: Merge,
    #[serde(rename = "ttl_ms", with = "json::maybe_millis")]
    ttl: Option<Duration>,
    #[serde(with = "json::word")]
    consistency: Consistency,
    max_memory: Option<u64>,
    #[serde(with = "json::word")]
    evict: Evict,
    #[serde(with = "json::word")]
    encoding: Encoding,
}

/// Pause of a table on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PauseStatus {
    /// Time at which the pause began.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Number of guards that hold the pause. It ends when the last one is dropped.
    pub guards: usize,
}

/// Progress of the syncs that are bringing records to a table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProgressStatus {
    /// Records announced by all peers that are sending.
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

/// Result of the last sync of a table with one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SyncStatus {
    /// Name of the node.
    pub peer: String,
    /// Time at which the sync was complete.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Records that the node sent.
    pub brought: u64,
    /// Values that were removed here because the node had seen that they were deleted or replaced.
    pub removed: u64,
    /// Number of keys that are in conflict because of the sync.
    pub conflicts: u64,
}

/// A linked node with which a table is not merged yet, because both sides may have written it
/// during a network split, or because memory is lacking.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingMerge {
    /// Name of the node.
    pub peer: String,
    /// Time since which the table is held apart from that node's copy.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// True once it is certain that the two sides were separate islands.
    pub blocked: bool,
    /// Preview of the merge, once it has been computed.
    pub preview: Option<PreviewStatus>,
    /// The memory that the merge lacks. It then begins by itself once there is room.
    pub missing_memory: Option<MissingMemory>,
}

/// The memory that a node lacks to merge a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MissingMemory {
    /// Name of the node: this one, or the peer.
    pub node: String,
    /// Bytes by which its `max-memory` is too low, at least.
    pub bytes: u64,
}

/// Changes that a merge would make to a table of this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreviewStatus {
    /// Time at which the preview was computed. It is refreshed every ten seconds, unless the
    /// differences are very large.
    #[serde(with = "json::time")]
    pub looked: SystemTime,
    /// Keys that the merge would add.
    pub adds: u64,
    /// Keys that the merge would give a newer value.
    pub updates: u64,
    /// Keys that the merge would delete.
    pub deletes: u64,
    /// Keys that both sides wrote: the policy decides.
    pub conflicts: u64,
    /// First few of the keys to be added, of those to be deleted, and of those in conflict. In JSON
    /// these are the fields `added`, `deleted` and `conflicting`.
    #[serde(flatten, with = "json::preview_keys")]
    pub keys: [Vec<Vec<u8>>; 3],
}

/// Size of a table's conflict ledger.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConflictLogStatus {
    /// Conflicts recorded since the node started.
    pub noted: u64,
    /// Conflicts still held.
    pub kept: usize,
    /// Conflicts dropped to make room for newer ones.
    pub dropped: u64,
    /// Bytes used by the conflicts held.
    pub bytes: usize,
    /// Size limit of the ledger, in bytes.
    pub limit: usize,
    /// Keys that wait for a decision.
    pub unresolved: usize,
}

/// Comparison of a table between all members.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Convergence {
    /// True if every other member has reported the same version vector and fingerprint as this node
    /// has.
    pub converged: bool,
    /// Comparison with each other member, by its last report. Reports come ten times a second and
    /// show one moment of the member, so a table that is being written is hardly ever converged.
    pub nodes: Vec<NodeConvergence>,
}

/// Comparison of one member's table with this node's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeConvergence {
    /// Name of the member.
    pub node: String,
    /// True if the member has reported on this table.
    pub known: bool,
    /// Writes that this node has and the member lacks.
    pub lacks: u64,
    /// Writes that the member has and this node lacks.
    pub ahead: u64,
    /// True if both nodes have seen the same writes, yet hold different keys, values or expiries.
    /// This happens briefly when one has swept an expired record before the other.
    pub differs: bool,
}
