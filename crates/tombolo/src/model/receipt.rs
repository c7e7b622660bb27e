//! Acknowledgement of writes: the nodes that are waited for, and receipts.

use super::json;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::sync::Arc;
use tombolo_core::{Dot, Incarnation};

/// Nodes that must have a write before it resolves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Ack {
    /// Every node that was linked at the time of the write. A node that goes down meanwhile is no
    /// longer waited for. A node whose links keep breaking is waited for again once it has caught
    /// up.
    #[default]
    All,
    /// This node alone. The others get the write as fast as they can. A writer that is faster than
    /// every peer is slowed down: it pauses for a few milliseconds now and then.
    Local,
    /// The given number of nodes, this one included. With fewer nodes linked, the write waits for
    /// others to link until its timeout.
    Count(usize),
    /// Every member of the cluster, also those that are down or cut off now: the write waits until
    /// each of them is back, replaced by a newer process of its name, or forgotten. Members report
    /// ten times a second.
    Stable,
}

/// Name of one write: the process that made it, and its sequence number.
///
/// Of two writes of one process to one table, the later one compares greater. A node that has it
/// has the earlier one, too. Receipts of different processes or fragments do not compare.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Receipt {
    #[serde(with = "json::IncarnationText")]
    pub(crate) origin: Incarnation,
    pub(crate) fragment: u16,
    #[serde(rename = "sequence")]
    pub(crate) seq: u64,
}

impl PartialOrd for Receipt {
    fn partial_cmp(&self, other: &Receipt) -> Option<Ordering> {
        let comparable = (self.origin, self.fragment) == (other.origin, other.fragment);
        comparable.then(|| self.seq.cmp(&other.seq))
    }
}

impl Receipt {
    /// Number of the process that made the write, unique in the cluster.
    pub fn origin(&self) -> u64 {
        self.origin.0
    }

    pub(crate) fn dot(&self) -> Dot {
        Dot { origin: self.origin, seq: self.seq }
    }

    /// Fragment of the table that was written, from 0. A table without fragments has only that one.
    pub fn fragment(&self) -> u16 {
        self.fragment
    }

    /// Sequence number among the writes of the writing process to the fragment, from 1.
    pub fn sequence(&self) -> u64 {
        self.seq
    }
}

/// Acknowledgements of a write.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Acked {
    /// Peers that have the write.
    pub by: Arc<[String]>,
    /// Receipt of the write, or of the last of several, to wait for more nodes. `None` if there was
    /// nothing to delete, so that nothing was written. It covers only the writes to its fragment.
    pub receipt: Option<Receipt>,
}

/// Error of a write that not every awaited node acknowledged in time, or before this node ended.
/// The write stays applied here and, while the node runs, goes on replicating.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "applied here, but acknowledged only by {by:?} {} and not by {}; {}",
    if *.ended { "before the node ended" } else { "in time" },
    if .missing.is_empty() { "others: none is linked".to_owned() } else { format!("{missing:?}") },
    if *.ended {
        "those who have it pass it on, and if nobody does it is gone with this node"
    } else {
        "it goes on replicating, so do not write it again for that"
    }
)]
#[non_exhaustive]
pub struct AckTimeout {
    /// Peers that have the write.
    pub by: Vec<String>,
    /// Linked peers that are not known to have the write.
    pub missing: Vec<String>,
    /// True if the node ended before the timeout.
    pub ended: bool,
    /// Receipt of the write, to wait longer. `None` if an atomic operation had nothing to write.
    pub receipt: Option<Receipt>,
}
