//! Events of the live status.

use serde::{Deserialize, Serialize};
use tombolo_node::Status;
use tombolo_node::status::{NodeConvergence, TableStatus};

/// One event of `/api/v1/status/live`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LiveView {
    /// True if the node allows drills.
    pub fault_injection: bool,
    /// True while the node refuses the connections of Redis clients because it has no majority,
    /// for example with the setting `require-majority`.
    pub refuses_clients: bool,
    /// The number of nodes that must acknowledge a Redis client's write, including this node.
    /// `None` unless the setting `ack` is a number.
    pub required_acks: Option<usize>,
    /// User that the request came from.
    pub user: UserView,
    /// The node's status, without its tables.
    pub status: Status,
    /// Tables that have changed since the last event. The first event lists all tables.
    pub tables: Vec<LiveTable>,
    /// Names of the tables that are gone since the last event.
    pub gone: Vec<String>,
    /// The current sample. In the first event, the samples of the last minutes precede it.
    pub samples: Vec<Sample>,
}

/// A user, and what its ACL permissions allow on the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UserView {
    /// Name of the user.
    pub name: String,
    /// What the user may do: any of `read`, `set`, `delete`, `slowlog`, `write`, `operate` and
    /// `inject_faults`.
    pub permissions: Vec<String>,
}

/// A table in an event.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LiveTable {
    /// Status of the table. The lists `seen` and `other_nodes` are empty, because their length is
    /// the number of nodes.
    #[serde(flatten)]
    pub status: TableStatus,
    /// Number of keys. A collection is one key, and so is each object of a bag.
    pub keys: usize,
    /// Writes of all nodes that this node has taken in. Two events give the rate.
    pub changes: u64,
    /// Members whose table is not known to equal this node's.
    pub behind: Vec<NodeConvergence>,
}

/// Figures of a node at one moment, for charts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Time of the sample, in milliseconds since the Unix epoch.
    pub at: u64,
    /// Writes of all nodes that this node has taken in, in all tables.
    pub changes: u64,
    /// Writes of this node that the slowest peer has not acknowledged.
    pub lag_ops: u64,
    /// Bytes of memory that this node uses.
    pub memory: u64,
    /// Figures of the Redis clients. `None` if the node does not serve the Redis protocol.
    pub clients: Option<ClientsSample>,
}

/// Figures of a node's Redis clients. The counts run from the start, or from `CONFIG RESETSTAT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientsSample {
    /// Clients that are connected now.
    pub connected: u64,
    /// Commands that were executed.
    pub commands: u64,
    /// Keys that commands have read, found or not.
    pub reads: u64,
    /// Error replies.
    pub errors: u64,
    /// Microseconds within which 99 % of the commands since the last sample were executed. `None`
    /// without such commands.
    pub p99_micros: Option<f64>,
}
