//! The types with which a caller waits for a write to reach other nodes.
//!
//! A write commits on one node first, and returns a [`Receipt`]. The [`Ack`] mode says which other
//! nodes must have the write before the caller continues. That wait ends with [`Acked`] or with
//! [`AckTimeout`]. A timeout never undoes the write.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;
use tombolo_core::{Dot, Incarnation};

/// Which nodes must acknowledge a write before the write returns. A node acknowledges a write when
/// it has applied the write.
///
/// Set this with [`NodeBuilder::ack`](crate::NodeBuilder::ack),
/// `Table::with_ack` or `Write::ack`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Ack {
    /// Wait for every node that was connected at the time of the write. This is the default.
    ///
    /// The write stops waiting for a node that goes down or becomes unresponsive, so it also
    /// succeeds in a network partition. If the connection to a node keeps breaking, writes skip
    /// that node until it has fetched the writes that it missed.
    ///
    /// In a [zonal](crate::Consistency::Zonal) table, only the nodes of this node's site count. A
    /// node also does not count while the table's merge with that node is blocked, which means that
    /// the two keep separate data after a partition until an operator decides.
    #[default]
    All,
    /// Do not wait for other nodes. They receive the write in the background. A stream of such
    /// writes is sent in batches, which delays each write by up to 2 ms. If you write faster than
    /// any peer can receive, a write occasionally pauses: usually for a few milliseconds, but for
    /// over 100 ms with 64 writers on two processors.
    Local,
    /// Wait for this number of nodes, including this node. If fewer nodes are connected, the write
    /// waits for more to connect, until its timeout.
    Count(usize),
    /// Wait for every node of the cluster, including nodes that are down. The write waits until
    /// each such node has returned, has been replaced by a restarted process with its name, or has
    /// been forgotten, that is, removed from the cluster's list of nodes. This mode relies on
    /// progress reports that nodes send every 100 ms, so it is slower than [`Ack::All`] even when
    /// all nodes are up.
    Stable,
}

/// Identifies one write, by the process that made it and a sequence number. Pass it to
/// `Table::acknowledged` to wait for more acknowledgements.
///
/// For two writes of the same process to the same table, the later receipt compares greater, and a
/// node that has the later write also has the earlier one. Receipts of different processes are not
/// comparable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Receipt {
    #[serde(serialize_with = "to_hex", deserialize_with = "from_hex")]
    pub(crate) origin: Incarnation,
    #[serde(rename = "sequence")]
    pub(crate) seq: u64,
}

/// Serializes the origin as 16 hexadecimal digits, because many readers parse a JSON number as a
/// double, which has only 53 bits.
fn to_hex<S: Serializer>(origin: &Incarnation, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("{:016x}", origin.0))
}

fn from_hex<'de, D: Deserializer<'de>>(from: D) -> Result<Incarnation, D::Error> {
    u64::from_str_radix(&String::deserialize(from)?, 16).map(Incarnation).map_err(D::Error::custom)
}

impl PartialOrd for Receipt {
    fn partial_cmp(&self, other: &Receipt) -> Option<Ordering> {
        let comparable = self.origin == other.origin;
        comparable.then(|| self.seq.cmp(&other.seq))
    }
}

impl Receipt {
    /// Returns the id of the process that made the write. The id is unique in the cluster.
    pub fn origin(&self) -> u64 {
        self.origin.0
    }

    pub(crate) fn dot(&self) -> Dot {
        Dot { origin: self.origin, seq: self.seq }
    }

    /// Returns the position of the write among all writes of that process to the table, starting at
    /// 1.
    pub fn sequence(&self) -> u64 {
        self.seq
    }
}

/// The result of a successful write: which nodes have acknowledged it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Acked {
    /// The names of the other nodes that have the write.
    pub by: Arc<[String]>,
    /// The receipt of the write, or of the last write if there were several. Pass it to
    /// `Table::acknowledged` to wait for more nodes. `None` if
    /// nothing was written, for example because the key to remove did not exist.
    pub receipt: Option<Receipt>,
}

/// A write was applied, but not all required nodes acknowledged it before the timeout, or before
/// this node stopped. The write is not rolled back, and continues to replicate while this node
/// runs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct AckTimeout {
    /// The acknowledgements that the write required.
    pub wanted: Ack,
    /// The names of the other nodes that have the write.
    pub by: Vec<String>,
    /// The names of the connected nodes that have not acknowledged the write.
    pub missing: Vec<String>,
    /// True if this node stopped before the timeout.
    pub ended: bool,
    /// The receipt of the write. Pass it to `Table::acknowledged` to
    /// wait longer. `None` if an atomic operation had nothing to write.
    pub receipt: Option<Receipt>,
}

impl AckTimeout {
    /// Returns a message that says what the write was still waiting for, such as more nodes for
    /// [`Ack::Count`]. Returns `None` if the field `missing` already explains the timeout, as it
    /// does for [`Ack::All`].
    pub fn shortfall(&self) -> Option<String> {
        // `by` lists only the other nodes, so add 1 for this node.
        let have = 1 + self.by.len();
        let there = have + self.missing.len();
        match self.wanted {
            Ack::All | Ack::Local => None,
            Ack::Count(wanted) if there < wanted => {
                let verb = if there == 1 { "is" } else { "are" };
                Some(format!(
                    "{wanted} nodes are required and only {there} {verb} linked, counting this one"
                ))
            }
            Ack::Count(wanted) => {
                let verb = if have == 1 { "has" } else { "have" };
                Some(format!(
                    "{wanted} nodes are required and only {have} {verb} the write, counting this \
                     one"
                ))
            }
            Ack::Stable => Some(
                "every node must acknowledge the write, including nodes that are down".to_owned(),
            ),
        }
    }
}

impl fmt::Display for AckTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = if self.ended { "before this node stopped" } else { "in time" };
        match self.by.as_slice() {
            [] => write!(f, "applied here, but acknowledged by no peer {when}")?,
            by => write!(f, "applied here, but acknowledged only by {by:?} {when}")?,
        }
        if !self.missing.is_empty() {
            write!(f, ", missing {:?}", self.missing)?;
        }
        if let Some(shortfall) = self.shortfall() {
            write!(f, "; {shortfall}")?;
        }
        f.write_str(if self.ended {
            "; the peers that have the write replicate it, and if no peer has it, it may be lost \
             with this node"
        } else {
            "; the write is still being replicated, so do not repeat it"
        })
    }
}

impl std::error::Error for AckTimeout {}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(wanted: Ack, by: &[&str], missing: &[&str]) -> String {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        AckTimeout { wanted, by: names(by), missing: names(missing), ended: false, receipt: None }
            .to_string()
    }

    #[test]
    fn a_timeout_distinguishes_too_few_nodes_from_slow_nodes() {
        let few = text(Ack::Count(3), &["n2"], &[]);
        assert!(few.contains("in time; 3 nodes are required and only 2 are linked"), "{few}");
        let slow = text(Ack::Count(3), &["n2"], &["n3"]);
        let expected = r#"missing ["n3"]; 3 nodes are required and only 2 have the write"#;
        assert!(slow.contains(expected), "{slow}");
    }

    #[test]
    fn a_write_that_every_linked_peer_has_may_wait_for_other_nodes() {
        assert_eq!(
            text(Ack::Stable, &["n2"], &[]),
            "applied here, but acknowledged only by [\"n2\"] in time; every node must acknowledge \
             the write, including nodes that are down; the write is still being replicated, so do \
             not repeat it"
        );
    }
}
