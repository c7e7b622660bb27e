//! The roster: what a table's writers need to know about the membership in order to compact
//! counters.
//!
//! A counter has one shard for each process that has incremented it. The shards of processes that
//! have ended can be compacted into one. The [`Roster`] says which processes may still be running.

use crate::id::Incarnation;
use alloc::collections::BTreeSet;

/// The other processes that may still write, and the size of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roster {
    /// The other nodes of the cluster, and the forgotten processes. Any other process has ended, or
    /// is unknown to this node.
    pub may_run: BTreeSet<Incarnation>,
    /// Number of nodes, this node included.
    pub nodes: u16,
    /// The size of the largest earlier cluster whose nodes are all accounted for: the current
    /// nodes, plus the nodes that left cleanly. While any node is forgotten, only the current nodes
    /// count, so that nodes which left cleanly cannot make up for the forgotten node.
    pub accounted: u16,
}

impl Roster {
    /// Returns true if a process was forgotten. It may be running on another side of a partition.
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
