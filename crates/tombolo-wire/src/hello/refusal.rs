//! The reasons for refusing a connection.
//!
//! The refusing node sends its reason to the other node, and both log the same text. So an operator
//! learns the cause from either log.

use crate::framing::FrameError;
use crate::{DecodeError, MAX_HELLO_FRAME};

/// The protocol version of 0.4.0, the first release from which a rolling upgrade is possible. The
/// data of a cluster with a lower version can only be moved by a backup.
pub const FIRST_UPGRADABLE_PROTOCOL: u16 = 17;

/// The advice for a node or a data directory of a release before 0.4.0.
pub const MOVE_DATA_BY_BACKUP: &str = "To move the data, run `tombolo backup tables.backup` with \
    the old release while the old cluster is up. Then start a new cluster of this release with \
    empty data directories, and run `tombolo restore tables.backup` with this release";

/// The reason why a connection is refused. It is sent to the other side before the connection is
/// closed, and both sides log it. So its text speaks of "the refusing node" and "the refused node",
/// and says what to do. `ours` is always a value of the refusing node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The other side uses another protocol.
    #[error(
        "the other side does not speak Tombolo's node protocol: \
         use the address given as --listen of a Tombolo node (Redis clients use --resp)"
    )]
    NotTombolo,
    /// One node does not support the protocol version that the other uses. If a node supports
    /// several versions, the refusal reports the one that is nearest to the other node's version.
    #[error(
        "the protocol versions differ: the refusing node speaks {ours}, the refused node \
         {theirs}; {}",
        protocol_advice(*.ours, *.theirs)
    )]
    Protocol {
        /// Version of the refusing node.
        ours: u16,
        /// Version of the refused node.
        theirs: u16,
    },
    /// The nodes belong to different clusters.
    #[error(
        "no cluster name in common: the refusing node belongs to {}, the refused node to {}; \
         start both with the same cluster name (--cluster-name, or NodeBuilder::cluster_name in \
         Rust), or do not let them join or discover each other",
        quoted(.ours),
        quoted(.theirs)
    )]
    Cluster {
        /// Names that the refusing node accepts.
        ours: Vec<String>,
        /// Names that the refused node accepts.
        theirs: Vec<String>,
    },
    /// No proof is valid, so the nodes have no secret in common.
    #[error(
        "no secret in common: start both nodes with the same cluster secret (--secret, or \
         NodeBuilder::secret in Rust); to change the secret of a running cluster, every node \
         must accept both the old and the new secret for a while"
    )]
    Secret,
    /// The refusing node only links with nodes that have a certificate.
    #[error(
        "the refusing node accepts only certificates, and no secret: start the refused node with \
         --link-cert, --link-key and --link-ca (NodeBuilder::certificate in Rust)"
    )]
    Certificate,
    /// Another running node has the refused node's name.
    #[error(
        "the name {name:?} is taken by a node at {address:?} that started at {} and was last \
         seen {last_seen_millis_ago} ms ago: give the refused node another name (--name, or \
         NodeBuilder::name in Rust), or stop the other node",
        utc(*.started)
    )]
    NameTaken {
        /// The node name that is in use.
        name: String,
        /// Start time of the other node, in microseconds since the Unix epoch.
        started: u64,
        /// Address of the other node.
        address: String,
        /// Milliseconds since the other node was last seen.
        last_seen_millis_ago: u64,
    },
    /// The refused node is an outdated process: a process that started later has the same node
    /// name.
    #[error(
        "a newer process with the name {name:?} is known, started at {}: the refused node must \
         stop; restart it if it is the one that should keep the name",
        utc(*.by)
    )]
    Superseded {
        /// The node name that both processes have.
        name: String,
        /// Start time of the newer process, in microseconds since the Unix epoch.
        by: u64,
    },
    /// The clocks differ too much.
    #[error(
        "the refused node's clock is {millis} ms {} the refusing node's, and at most {max} ms are \
         allowed: set the clocks of both machines (run NTP)",
        if *.ahead { "ahead of" } else { "behind" }
    )]
    ClockDrift {
        /// Difference between the clocks, in milliseconds.
        millis: u64,
        /// True if the refused node's clock is ahead.
        ahead: bool,
        /// Largest allowed difference in milliseconds.
        max: u64,
    },
    /// A node dialled itself.
    #[error(
        "the address belongs to the connecting node itself: nothing to do, the node skips its own \
         address from now on"
    )]
    OneSelf,
    /// Fault injection has cut the link between the two nodes.
    #[error(
        "fault injection has cut the link between these two nodes: end it with POST \
         /api/v1/fault-injection/heal on the refusing node"
    )]
    Cut,
    /// The refused node violated the protocol on an earlier link.
    #[error(
        "the refused node sent an invalid message, and is blocked for a minute: the status of the \
         refusing node has the details; run the same release of Tombolo on both nodes"
    )]
    Banned,
    /// The nodes are already linked by another connection.
    #[error("the two nodes are linked by another connection already: nothing to do")]
    AlreadyLinked,
    /// A frame of the handshake was over the limit.
    #[error(
        "a frame of the handshake has {length} bytes and at most {limit} are allowed: run the \
         same release of Tombolo on both nodes"
    )]
    TooLarge {
        /// Announced length of the frame, in bytes.
        length: u64,
        /// Largest allowed length of a frame, in bytes.
        limit: u64,
    },
    /// The checksum of the handshake is wrong.
    #[error(
        "the handshake was corrupted in transit (wrong checksum): check the memory of the two \
         nodes, the network between them, and any proxy"
    )]
    Damaged,
    /// A frame of the handshake is invalid.
    #[error(
        "the handshake could not be read ({what}): run the same release of Tombolo on both nodes"
    )]
    Garbled {
        /// Description of the invalid frame: its kind, the field and the problem.
        what: String,
    },
}

impl From<FrameError> for Refusal {
    fn from(error: FrameError) -> Refusal {
        match error {
            FrameError::TooLong { length, limit } => {
                Refusal::TooLarge { length: length as u64, limit: limit as u64 }
            }
            // No release of Tombolo sends an empty frame.
            FrameError::Empty => Refusal::NotTombolo,
        }
    }
}

impl From<DecodeError> for Refusal {
    fn from(error: DecodeError) -> Refusal {
        let what = error.to_string();
        // The other side would reject a longer text, and never learn the reason for the refusal.
        debug_assert!(what.len() <= super::MAX_NAME && super::MAX_NAME < MAX_HELLO_FRAME);
        Refusal::Garbled { what }
    }
}

/// Returns what an operator must do about two nodes whose protocol versions differ.
fn protocol_advice(ours: u16, theirs: u16) -> String {
    if ours.min(theirs) < FIRST_UPGRADABLE_PROTOCOL {
        return format!(
            "the node with the lower version runs Tombolo 0.3.0 or older, which cannot be \
             upgraded node by node. {MOVE_DATA_BY_BACKUP}"
        );
    }
    "upgrade the node with the lower version, release by release, with `tombolo upgrade finish` \
     after each"
        .to_owned()
}

/// Names in quotes, with commas between them.
fn quoted(names: &[String]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

/// Formats microseconds since the Unix epoch as a date and time.
fn utc(micros: u64) -> String {
    let seconds = micros / 1_000_000;
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    // Years are counted from 1 March of the year 0, so that a leap day is the last day of its year.
    // 1970 began 719,468 days later.
    let days = seconds / 86_400 + 719_468;
    // The calendar repeats after 400 years, which have 146,097 days.
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // From March on, every five months have 153 days.
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = (month_from_march + 2) % 12 + 1;
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests;
