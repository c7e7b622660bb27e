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
    /// The number of nodes whose fate is known: the current nodes, plus the nodes that have left
    /// cleanly and have stayed away until they were forgotten. Each counter shard records the size
    /// of its cluster. If that size is above this number, a missing node may have rewritten the
    /// shard, so the shard is not compacted.
    ///
    /// A node that has left only recently does not count, because it is likely to start again from
    /// its snapshots. If it counted, the last node of each shutdown would compact alone. Two nodes
    /// could then save different compactions of one counter, whose merge counts a shard twice.
    ///
    /// While a node is forgotten that has not left cleanly, and so may still be running, only the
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
