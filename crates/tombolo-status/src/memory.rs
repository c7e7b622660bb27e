//! Memory of a node.

use serde::{Deserialize, Serialize};

/// Memory of a node, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// The bytes that count towards the limit: the records of all tables. If the global allocator
    /// is `CountedSystem`, this also includes the rest of the process's memory, except `clients`.
    pub used: u64,
    /// Memory limit in bytes, at which writes that need more memory are refused. `None` without a
    /// limit.
    pub limit: Option<u64>,
    /// Number of records that this node has evicted.
    pub evicted: u64,
    /// The bytes in use for clients: their requests, replies, transactions and subscriptions.
    pub clients: u64,
    /// The bytes that clients may use even when the data has reached the limit. `None` if there is
    /// no limit.
    pub reserved_for_clients: Option<u64>,
    /// The number of clients that were refused or disconnected, because they used too much memory.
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
