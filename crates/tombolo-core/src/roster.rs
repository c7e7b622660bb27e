//! The roster: what the tables need to know of the members in order to fold sums.

use crate::id::Incarnation;
use alloc::collections::BTreeSet;

/// The other processes that may still write, and the size of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roster {
    /// The other members, and the processes that were forgotten. All others have ended, or this
    /// node has never heard of them.
    pub may_run: BTreeSet<Incarnation>,
    /// Number of members, this node included.
    pub nodes: u16,
    /// The largest size of an earlier cluster of which no node is missing: the members, and those
    /// that said goodbye. While a member is forgotten, goodbyes do not make up for it.
    pub accounted: u16,
}

impl Roster {
    /// Returns true if a process was forgotten, which may be running on another island.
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
