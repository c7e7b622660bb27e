//! The state of the node, for status reports.

use crate::clock::VersionVector;
use crate::declaration::TableConfig;
use crate::id::{Incarnation, NodeId, TableId};
use crate::sync::Preview;
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

/// A link that is up.
#[derive(Clone, Debug)]
pub struct LinkView {
    /// The peer.
    pub peer: NodeId,
    /// The time at which the link came up.
    pub since: Millis,
}

/// The node machine's view of a table. The table itself reports on its content.
#[derive(Clone, Debug)]
pub struct TableView {
    /// The id of the table.
    pub id: TableId,
    /// The name of the table.
    pub name: String,
    /// The declaration of the table here.
    pub config: TableConfig,
    /// True if the table accepts writes.
    pub writable: bool,
    /// The linked peers with which the table is not synced yet. Empty if the table is complete.
    pub missing: Vec<Incarnation>,
    /// The linked peers with an open copy that do not take part in the choice of the table's leader
    /// yet, because one end of the link has not caught up.
    pub merging: Vec<Incarnation>,
    /// The linked peers that declare the table differently, with their declarations.
    pub mismatches: Vec<(Incarnation, TableConfig)>,
    /// The linked peers that the table is held apart from.
    pub blocked: Vec<BlockedMergeView>,
    /// Number of alterations of the table.
    pub config_version: u8,
    /// The linked peers that also have the table.
    pub carried_by: Vec<Incarnation>,
    /// True while the table is paused.
    pub paused: bool,
}

/// A peer that a table is kept apart from.
#[derive(Clone, Debug)]
pub struct BlockedMergeView {
    /// The peer.
    pub peer: Incarnation,
    /// The time at which the hold began.
    pub since: Millis,
    /// True if the two nodes are known to be in different islands.
    pub is_diverged: bool,
    /// The last preview of a join here, with its time.
    pub preview: Option<(Preview, Millis)>,
    /// The memory that the merge lacks, if that is why the table is kept apart.
    pub shortfall: Option<MemoryShortfall>,
}

/// The memory that a node lacks to merge a table (rule 19).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShortfall {
    /// True if this node lacks it, and false if the peer does.
    pub is_here: bool,
    /// Bytes by which the limit is too low, at least.
    pub bytes: u64,
}

/// A reason why a node is not ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnreadyReason {
    /// A peer refuses this process because its node name is already in use.
    NameTaken,
    /// A discovery back-end has not answered since the node started.
    Discovery,
    /// A known address that is not linked, where a process may be.
    Address {
        /// The address, as `HOST:PORT`.
        address: String,
        /// True if a process answered at the address.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than are expected to begin a cluster.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// Number of nodes that are expected to begin the cluster.
        expected: usize,
    },
    /// The node will restart its site from its snapshots, whatever the other reasons say, once it
    /// has reached no running node of its cluster for `timeout`.
    SiteRestart {
        /// The bootstrap timeout, in milliseconds.
        timeout: u64,
    },
    /// The table was not filled yet.
    InitialSync(TableId),
    /// The table is paused.
    Paused(TableId),
    /// Linked peers declare the table differently.
    Mismatch(TableId),
}

/// The `seen` of each table when the node began to leave, for the tables that no peer is known to
/// have caught up with.
pub type UnsharedWrites = BTreeMap<TableId, VersionVector>;
