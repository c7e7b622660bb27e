//! Routes to the leader of a table, as nodes announce them to their peers (rule 12).

use crate::id::{Incarnation, NodeId};
use alloc::vec::Vec;

/// The fitness of a node to lead. The lowest standing leads, and among equals the lowest id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LeaderPriority {
    /// The node serves clients whose requests not every node can execute.
    Preferred,
    /// The standing of a node that has announced nothing else.
    Ordinary,
    /// The node has said goodbye, is stalled, or its work is overdue. It leads only while no other
    /// can.
    Leaving,
}

/// A chain of links from a leader to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The leader.
    pub leader: NodeId,
    /// The leader's standing.
    pub priority: LeaderPriority,
    /// The leader's [`Following::serial`] when it began to lead. A lease for an earlier term is
    /// void.
    pub term: u64,
    /// The nodes of the chain: the leader first, and last the node that has this route.
    pub path: Vec<Incarnation>,
    /// The number of links, in which a link that keeps breaking counts as many.
    pub cost: u32,
}

impl Route {
    /// Returns true if both routes lead to the same term of the same leader.
    pub(crate) fn agrees(&self, other: &Route) -> bool {
        self.term == other.term && self.path.first() == other.path.first()
    }

    /// The next node on the way to the leader; `None` for the leader's own route.
    pub(crate) fn parent(&self) -> Option<Incarnation> {
        self.path.iter().rev().nth(1).copied()
    }
}

/// A node's choice of a leader for one table. Each announcement replaces the one before.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Following {
    /// The route to the leader; `None` if the node knows no open copy of the table.
    pub route: Option<Route>,
    /// The number of times that the route has changed.
    pub serial: u64,
    /// True if the node grants its lease to the next node of the route. The leader's own lease
    /// means that it executes requests.
    pub lease: bool,
}
