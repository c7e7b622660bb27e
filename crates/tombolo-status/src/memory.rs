//! Memory of a node.

use serde::{Deserialize, Serialize};

/// Memory of a node, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// Bytes of the data: the records of all tables, and the rest of the process without `clients`
    /// if its allocator is `CountedSystem`.
    pub used: u64,
    /// Memory limit in bytes, at which writes that need more memory are refused. `None` without a
    /// limit.
    pub limit: Option<u64>,
    /// Number of records that this node has evicted.
    pub evicted: u64,
    /// Bytes that clients make the node hold: requests, replies, transactions, subscriptions.
    pub clients: u64,
    /// Bytes that clients may hold even if the data is at the limit. `None` without a limit.
    pub reserved_for_clients: Option<u64>,
    /// Number of clients that were refused or disconnected because they held too much.
    pub evicted_clients: u64,
}

impl MemoryStatus {
    /// Returns the percentage of the limit that is in use. `None` without a limit.
    pub fn percent(&self) -> Option<u64> {
        // A limit of 0 is allowed, so avoid dividing by zero.
        let limit = u128::from(self.limit?.max(1));
        Some((u128::from(self.used) * 100 / limit) as u64)
    }
}
