//! The roster: what a table's writers need to know about the membership in order to compact
//! counters.
//!
//! A counter has one shard for each process that has incremented it. The shards of processes that
//! have ended can be compacted into one. The [`Roster`] says which processes may still be running.
//!
//! A process is *forgotten* if it was removed from the membership without being known to have
//! ended. It may still be running on another side of a partition.
//!
//! A node that has shut down cleanly is *expected to restart* while it is still in the membership
//! list, by default for an hour. Compaction must wait for such a node. Suppose that node A stops
//! last when the cluster shuts down, and compacts a counter alone. At the next start, A stops again
//! before node B has synced with it, and B compacts the counter alone too. The two snapshots have
//! different compactions, whose merge counts a shard twice.

use crate::id::Incarnation;
use alloc::collections::BTreeSet;

/// Lists the other processes that may still write, and gives the size of the cluster. The counter
/// shards of all other processes no longer grow, and can be compacted into one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roster {
    /// The other nodes of the cluster, and the *forgotten* processes, which were removed from the
    /// membership but may still be running. Any other process has ended, or is unknown to this
    /// node.
    pub may_run: BTreeSet<Incarnation>,
    /// Number of nodes, this node included.
    pub nodes: u16,
    /// The size of the cluster, which each new version of a counter shard records. It equals
    /// `nodes`, but does not shrink for a node that is expected to restart.
    pub size: u16,
    /// The number of nodes whose fate is known: the current nodes, plus the nodes that have left
    /// cleanly and are no longer expected to restart. If a shard records a larger size, a missing
    /// node may have rewritten the shard, so the shard is not compacted.
    ///
    /// While a node is forgotten or expected to restart, only the current nodes count. Otherwise
    /// the nodes that left long ago could make up for the missing node.
    pub accounted: u16,
}

impl Roster {
    /// Returns true if a process was *forgotten*: it was removed from the membership, but may still
    /// be running on another side of a partition.
    #[inline]
    pub fn has_forgotten(&self) -> bool {
        self.may_run.len() >= usize::from(self.nodes)
    }
}

impl Default for Roster {
    /// The roster of a node that is alone.
    fn default() -> Roster {
        Roster { may_run: BTreeSet::new(), nodes: 1, size: 1, accounted: 1 }
    }
}
