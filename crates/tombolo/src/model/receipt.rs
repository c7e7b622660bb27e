//! Acknowledgement of writes: the nodes that are waited for, and receipts.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;
use tombolo_core::{Dot, Incarnation};

/// Nodes that must have a write before it resolves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Ack {
    /// Every node that was linked at the time of the write. A node that goes down or falls silent
    /// meanwhile is no longer waited for. A node whose links keep breaking is waited for again once
    /// it has caught up. In a [zonal](crate::Consistency::Zonal) table, only the nodes of this
    /// node's site count. Nodes that the table is held apart from never count.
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
/// has the earlier one, too. Receipts of different processes do not compare.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Receipt {
    #[serde(serialize_with = "to_hex", deserialize_with = "from_hex")]
    pub(crate) origin: Incarnation,
    #[serde(rename = "sequence")]
    pub(crate) seq: u64,
}

/// Writes 16 hexadecimal digits: many readers parse a JSON number as a double, which has 53 bits.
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
    /// Number of the process that made the write, unique in the cluster.
    pub fn origin(&self) -> u64 {
        self.origin.0
    }

    pub(crate) fn dot(&self) -> Dot {
        Dot { origin: self.origin, seq: self.seq }
    }

    /// Sequence number among the writes of the writing process to the table, from 1.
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
    /// nothing to delete, so that nothing was written.
    pub receipt: Option<Receipt>,
}

/// Error of a write that not every awaited node acknowledged in time, or before this node ended.
/// The write stays applied here and, while the node runs, goes on replicating.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct AckTimeout {
    /// Nodes that were waited for.
    pub wanted: Ack,
    /// Peers that have the write.
    pub by: Vec<String>,
    /// Linked peers that are not known to have the write.
    pub missing: Vec<String>,
    /// True if the node ended before the timeout.
    pub ended: bool,
    /// Receipt of the write, to wait longer. `None` if an atomic operation had nothing to write.
    pub receipt: Option<Receipt>,
}

impl AckTimeout {
    /// Explains what the write waited for, if `missing` does not tell it. `None` for [`Ack::All`].
    pub fn shortfall(&self) -> Option<String> {
        // The 1 stands for this node.
        let have = 1 + self.by.len();
        let there = have + self.missing.len();
        match self.wanted {
            Ack::All | Ack::Local => None,
            Ack::Count(wanted) if there < wanted => {
                let verb = if there == 1 { "is" } else { "are" };
                Some(format!(
                    "{wanted} nodes are wanted and {there} {verb} there, counting this one"
                ))
            }
            Ack::Count(wanted) => {
                let verb = if have == 1 { "has" } else { "have" };
                Some(format!("{wanted} nodes are wanted and {have} {verb} it, counting this one"))
            }
            Ack::Stable => {
                Some("every member must report it, also those that are down or cut off".to_owned())
            }
        }
    }
}

impl fmt::Display for AckTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = if self.ended { "before the node ended" } else { "in time" };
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
            "; those who have it pass it on, and if nobody does it is gone with this node"
        } else {
            "; it goes on replicating, so do not write it again for that"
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
    fn a_timeout_tells_too_few_nodes_from_slow_ones() {
        let few = text(Ack::Count(3), &["n2"], &[]);
        assert!(few.contains("in time; 3 nodes are wanted and 2 are there"), "{few}");
        let slow = text(Ack::Count(3), &["n2"], &["n3"]);
        assert!(slow.contains(r#"missing ["n3"]; 3 nodes are wanted and 2 have it"#), "{slow}");
    }

    #[test]
    fn a_write_that_every_linked_peer_has_may_wait_for_other_members() {
        assert_eq!(
            text(Ack::Stable, &["n2"], &[]),
            "applied here, but acknowledged only by [\"n2\"] in time; every member must report it, \
             also those that are down or cut off; it goes on replicating, so do not write it again \
             for that"
        );
    }
}
