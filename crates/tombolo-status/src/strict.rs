//! The status of the Raft group that replicates the strict tables.

use serde::{Deserialize, Serialize};

/// The Raft group of the strict tables, as one node sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StrictStatus {
    /// True once this node belongs to a Raft group. Creating the first strict table bootstraps the
    /// group.
    pub bootstrapped: bool,
    /// The name of the Raft leader, if this node reaches a leader that has a majority.
    pub leader: Option<String>,
    /// Why this node refuses requests to strict tables, and how to fix it. `None` if it serves
    /// them, or could bootstrap the Raft group for the first strict table.
    pub unavailable: Option<String>,
    /// How many more voters can fail before the majority is lost. `None` if this node reaches no
    /// majority.
    pub survives: Option<u32>,
    /// Risks that are not faults yet, each with its fix. For example, one zone has half of the
    /// voters.
    pub warnings: Vec<String>,
    /// How many milliseconds the clock of the strict tables is ahead of the cluster's time. It is 0
    /// unless the clocks of all nodes have jumped. Absolute expiry times are adjusted by this
    /// offset.
    pub clock_offset_ms: i64,
    /// The voters and the learners, sorted by name. A learner has the strict tables, but does not
    /// vote.
    pub nodes: Vec<StrictNode>,
    /// Index of the last entry of the log that this node has applied.
    pub applied: u64,
    /// Bytes of this node's log, without its snapshot.
    pub log_bytes: u64,
    /// How often the group has been recovered after it lost its majority.
    pub recoveries: u32,
    /// Faults that need an operator, each with its fix. For example, a damaged log, a full disk, or
    /// a second Raft group.
    pub alarms: Vec<String>,
}

impl StrictStatus {
    /// Returns the nodes that vote.
    pub fn voters(&self) -> impl Iterator<Item = &StrictNode> {
        self.nodes.iter().filter(|node| node.votes)
    }

    /// Returns true if this node refuses requests to strict tables, or has an alarm.
    pub fn has_fault(&self) -> bool {
        self.unavailable.is_some() || !self.alarms.is_empty()
    }
}

/// A voter or learner of the Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StrictNode {
    /// Name of the node.
    pub name: String,
    /// The zone of the node, if it has one and this node has been connected to it.
    pub zone: Option<String>,
    /// True for a voter, false for a learner.
    pub votes: bool,
    /// True if this is the local node, or if the node is connected and still has the Raft log that
    /// the group expects it to have.
    pub up: bool,
    /// Number of the leader's entries that the node lacks. `None` without a leader.
    pub lag: Option<u64>,
}
