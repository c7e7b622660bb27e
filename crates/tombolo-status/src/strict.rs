//! The Raft group that keeps the strict tables.

use serde::{Deserialize, Serialize};

/// The Raft group of the strict tables, as one node sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StrictStatus {
    /// True once this node belongs to a group. The first strict table founds it.
    pub bootstrapped: bool,
    /// The leader, if this node hears from one that has a majority.
    pub leader: Option<String>,
    /// The reason why this node refuses requests to strict tables, with the remedy. `None` while it
    /// serves them, or could found a group for the first one.
    pub unavailable: Option<String>,
    /// Number of further voters that may fail while the rest are a majority. `None` if this node
    /// reaches no majority.
    pub survives: Option<u32>,
    /// Risks that are no faults yet, each with its remedy: a zone that has half of the voters.
    pub warnings: Vec<String>,
    /// Milliseconds by which the time of the strict tables is ahead of the cluster time. It is 0
    /// unless all clocks have jumped. Absolute expiries are converted by it.
    pub clock_offset_ms: i64,
    /// The voters and the learners, by name.
    pub nodes: Vec<StrictNode>,
    /// Index of the last entry of the log that this node has applied.
    pub applied: u64,
    /// Bytes of this node's log, without its snapshot.
    pub log_bytes: u64,
    /// Number of times that the group was recovered from a lost majority.
    pub recoveries: u32,
    /// Faults that need an operator, each with its remedy: a damaged log, a full disk, a second
    /// group.
    pub alarms: Vec<String>,
}

impl StrictStatus {
    /// Returns the members that vote.
    pub fn voters(&self) -> impl Iterator<Item = &StrictNode> {
        self.nodes.iter().filter(|member| member.votes)
    }

    /// Returns true if this node refuses requests to strict tables, or has an alarm.
    pub fn has_fault(&self) -> bool {
        self.unavailable.is_some() || !self.alarms.is_empty()
    }
}

/// A member of the Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StrictNode {
    /// Name of the node.
    pub name: String,
    /// The zone of the node, if it has one and this node has been linked with it.
    pub zone: Option<String>,
    /// True for a voter, false for a learner.
    pub votes: bool,
    /// True if the member is this node, or is linked to it with the log that the group knows.
    pub up: bool,
    /// Number of the leader's entries that the member lacks. `None` without a leader.
    pub lag: Option<u64>,
}
