//! The roster: what a table's writers need to know about the membership in order to compact
//! counters.
//!
//! A counter has one shard for each process that has incremented it. The shards of processes that
//! have ended can be compacted into one. The [`Roster`] says which processes may still be running.
//!
//! A process is *forgotten* if it was removed from the membership without being known to have
//! ended. It may still be running on another side of a partition.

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
    /// The number of nodes whose fate is known: the current nodes, plus the former nodes that are
    /// known to have ended. Each counter shard records the size of its cluster. If that size is
    /// above this number, a node that knows the shard may be cut off, so the shard is not
    /// compacted.
    ///
    /// While a node is forgotten (removed from the membership, but perhaps still running), only the
    /// current nodes count. Otherwise the ended nodes could make up for the missing node.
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
        Roster { may_run: BTreeSet::new(), nodes: 1, accounted: 1 }
    }
}
