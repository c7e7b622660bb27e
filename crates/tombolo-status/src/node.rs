//! Status of a node: the cluster, members and links as it sees them.

use crate::discovery::DiscoveryStatus;
use crate::failover_scope::FailoverScope;
use crate::freshness::Freshness;
use crate::json;
use crate::memory::MemoryStatus;
use crate::offset::ClockOffset;
use crate::table::TableStatus;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, SystemTime};
use tombolo_core::{Evidence, NodeState};

/// Status of a node: its view of itself, the cluster and the tables at one moment.
///
/// Times are by the node's clock: compare them with `now`. The HTTP interface answers
/// `/api/v1/status` with this type as JSON, where a time is in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Status {
    /// Name of the node.
    pub name: String,
    /// Name of the cluster. If the node accepts several, the preferred one.
    pub cluster: String,
    /// Cluster names that the node accepts: more than one while a new name is rolled out.
    pub cluster_names: Vec<String>,
    /// Number of secrets that the node accepts; 1 also if it has none. More than one while a change
    /// of the secret rolls out.
    pub secrets: usize,
    /// Version of Tombolo.
    pub version: String,
    /// Level of the cluster: the version of the protocol that this node writes. An upgrade is
    /// unfinished while the `protocol_max` of a member is higher.
    pub protocol_version: u16,
    /// Address that the node advertises to other nodes.
    pub address: String,
    /// Start time of the process.
    #[serde(with = "json::time")]
    pub started: SystemTime,
    /// Time of this status, by the clock that `since` and `last_heard` are read from.
    #[serde(with = "json::time")]
    pub now: SystemTime,
    /// State of the cluster, as this node sees it.
    pub cluster_state: ClusterState,
    /// The verdict as readable text, with the nodes and tables that it concerns.
    pub summary: String,
    /// True if the node is ready: `missing` is empty.
    pub ready: bool,
    /// Reasons why the node is not ready. See
    /// `Node::wait_for_ready`.
    pub missing: Vec<String>,
    /// The reason why clients should go to another node, as `/ready?majority` gives it. `None` if
    /// the node is ready and has a majority.
    pub not_serving: Option<String>,
    /// The group of nodes within which this node counts its majority.
    pub failover_scope: FailoverScope,
    /// All members, this node first.
    pub nodes: Vec<NodeStatus>,
    /// The sites, by name. Empty unless this node has a zone, and knows several sites.
    pub sites: Vec<SiteStatus>,
    /// Links of this node that are up.
    pub links: Vec<LinkStatus>,
    /// Tables of this node, by name.
    pub tables: Vec<TableStatus>,
    /// State of the discovery of other nodes.
    pub discovery: DiscoveryStatus,
    /// Newest refused links, whichever side refused, oldest first.
    pub refusals: Vec<Refusal>,
    /// Members that a drill cuts this node off from.
    pub cuts: Vec<String>,
    /// True while a drill keeps all tables from merging with islands that return.
    pub rehearsing: bool,
    /// Node that writes the outcomes of conflicts in this node's island.
    pub leader: String,
    /// Clocks of this node's machine and of those of the linked nodes.
    pub clocks: Vec<ClockStatus>,
    /// Other members that are linked and have every table that this node has.
    pub available: Vec<String>,
    /// Other members that are not linked, and have not said goodbye.
    pub unavailable: Vec<String>,
    /// Available members with which every table is synced.
    pub joined: Vec<String>,
    /// Linked nodes whose tables differ from this node's.
    pub peer_tables: Vec<PeerTables>,
    /// Age of the newest data that this node has from each member.
    pub freshness: Freshness,
    /// The Raft group of the strict tables. `None` while the cluster has had no such table.
    pub strict: Option<crate::StrictStatus>,
    /// Peers that are slow or whose links keep breaking, each with the reason.
    pub paths: Vec<PathStatus>,
    /// Newest entries of the down history, oldest first.
    pub downs: Vec<NodeDown>,
    /// Calls of the program's hooks, resolvers and discovery back-ends that have run for over a
    /// second.
    pub long_tasks: Vec<LongTask>,
    /// Functions of the program that failed, each listed once with a count.
    pub faults: Vec<FaultStatus>,
    /// Snapshots on disk, if the node keeps any.
    pub snapshots: Option<SnapshotStatus>,
    /// Memory of the process, and its limit.
    pub memory: MemoryStatus,
    /// Certificates that the node presents to peers and clients.
    pub certificates: Vec<CertificateStatus>,
    /// Risks of the cluster's set-up. The HTTP interface adds those of the clients' commands.
    pub risks: Vec<crate::Risk>,
}

/// State of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClusterState {
    /// This node has not joined a cluster yet, nor begun one, and serves at most its strict tables.
    #[default]
    Joining,
    /// No other member is known.
    Alone,
    /// Every member is linked with every other and filled, and every table is complete here.
    Healthy,
    /// Every member is linked with every other; some table is still being synced.
    Converging,
    /// Every member is linked with every other, but some table is held apart from another island's
    /// copy. Either both islands wrote to it and its declaration requires a manual merge, or their
    /// declarations are incompatible.
    MergeBlocked,
    /// A call hangs on this node. The node has given it up. Unless the table is strict, the node
    /// leads it only while no other node can.
    Stuck,
    /// All running members are linked with each other, but some members ended without a goodbye.
    /// These remain members until they come back or are forgotten.
    Degraded,
    /// Some members cannot reach each other, or are silent and may be alive on the other side.
    Split,
}

impl fmt::Display for ClusterState {
    /// Writes the word that stands for the verdict in JSON.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A site: the members whose zones have the same first part.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SiteStatus {
    /// Name of the site. It is empty for the members without a zone.
    pub name: String,
    /// Names of the members, as far as this node has been linked with them.
    pub nodes: Vec<String>,
    /// Time for which this node has had a write that no member of the site has reported: 0 for
    /// its own. Strict tables do not count. While clients write, it is a round trip or more.
    #[serde(with = "json::millis", rename = "lag_ms")]
    pub lag: Duration,
}

/// A member of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Name of the member.
    pub name: String,
    /// Address that the member advertises.
    pub address: String,
    /// State of the member, as this node sees it.
    #[serde(with = "json::word")]
    pub state: NodeState,
    /// Time at which the member entered its current state.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Start time of the member's process.
    #[serde(with = "json::time")]
    pub started: SystemTime,
    /// Evidence on whether the member's process is alive, if it is not linked with this node.
    #[serde(with = "json::word")]
    pub evidence: Evidence,
    /// Names of the nodes that the member reports links to.
    pub linked_to: Vec<String>,
    /// True for the node that made this status.
    pub is_self: bool,
    /// Release of Tombolo that the member runs, or ran last. `None` until this node hears of it.
    pub release: Option<String>,
    /// Lowest version of the protocol that this release speaks.
    pub protocol_min: Option<u16>,
    /// Highest version of the protocol that this release speaks.
    pub protocol_max: Option<u16>,
}

/// A link that is up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LinkStatus {
    /// Name of the peer.
    pub peer: String,
    /// Time at which the link came up.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// True while the peer does not know this node's preferred secret: the link uses another one
    /// that both accept.
    pub old_secret: bool,
    /// True while the peer does not know this node's preferred cluster name.
    pub old_cluster_name: bool,
    /// True if everything on the link is encrypted.
    pub encrypted: bool,
    /// Ops sent or queued that the peer has not acknowledged.
    pub lag_ops: u64,
    /// Bytes queued for the peer.
    pub lag_bytes: u64,
    /// Time at which the last bytes from the peer arrived.
    #[serde(with = "json::time")]
    pub last_seen: SystemTime,
    /// Round-trip time of the last ping.
    #[serde(rename = "round_trip_micros", with = "json::micros")]
    pub round_trip: Duration,
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent.
    pub bytes_out: u64,
    /// Ops received.
    pub ops_in: u64,
    /// Ops sent.
    pub ops_out: u64,
    /// Number of times that the send queue overflowed and was dropped. The peer recovers by a sync.
    pub overflows: u64,
    /// Bytes of memory that the peer uses. `None` until it has reported them.
    pub memory_used: Option<u64>,
    /// Memory limit of the peer in bytes, if it has reported one.
    pub memory_limit: Option<u64>,
}

/// A certificate that a node presents, or the authority against which it verifies those of others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// Audience of the certificate: `nodes` or `clients`.
    pub shown_to: String,
    /// File of the certificate.
    #[serde(with = "json::path")]
    pub file: PathBuf,
    /// True if this is the certificate of the authority.
    pub is_ca: bool,
    /// Earliest expiry time among the certificates in the file.
    #[serde(with = "json::time")]
    pub expires: SystemTime,
}

/// A link that was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// Time of the refusal.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Address of the other side.
    pub peer: String,
    /// Reason for the refusal, and the remedy.
    pub reason: String,
}

/// The clock of a node's machine, compared with the time that the cluster agrees on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClockStatus {
    /// Name of the node.
    pub node: String,
    /// Offset of the node's clock from the cluster time.
    #[serde(rename = "ahead_ms", with = "json::offset")]
    pub offset: ClockOffset,
    /// True if the clock is off by more than `max_drift`.
    pub wrong: bool,
}

/// Differences between the tables of a linked node and those of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PeerTables {
    /// Name of the linked node.
    pub node: String,
    /// Tables of this node that the linked node has not declared, or not yet.
    pub missing: Vec<String>,
    /// Tables of the linked node that this node cannot create, because it runs another version of
    /// Tombolo.
    pub unknown: Vec<String>,
    /// Tables that the two nodes declare differently.
    pub conflicts: Vec<String>,
}

/// A peer that is slow, or whose links keep breaking.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PathStatus {
    /// Name of the peer.
    pub peer: String,
    /// Description of the problem, and the remedy.
    pub problem: String,
}

/// An entry of the down history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeDown {
    /// Name of the member that went down.
    pub node: String,
    /// Time at which the member went down.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Reason why the member went down.
    #[serde(with = "json::word")]
    pub reason: DownReason,
    /// Time for which the member had been up.
    #[serde(rename = "up_ms", with = "json::millis")]
    pub up_for: Duration,
}

/// Reason why a member went down.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DownReason {
    /// The member said goodbye.
    Left,
    /// The link to the member was lost, and no other node can reach it.
    Unreachable {
        /// The fault that was found with the link.
        link: String,
    },
    /// A newer process of the member's name took its place.
    Superseded,
}

const LEFT: &str = "it said goodbye";
const SUPERSEDED: &str = "a newer process of its name took its place";

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DownReason::Left => f.write_str(LEFT),
            DownReason::Unreachable { link } => write!(f, "it is not heard any more ({link})"),
            DownReason::Superseded => f.write_str(SUPERSEDED),
        }
    }
}

impl FromStr for DownReason {
    type Err = std::convert::Infallible;

    /// Parses the output of `Display`. Any other text is taken as the fault of a link.
    fn from_str(text: &str) -> Result<DownReason, Self::Err> {
        let silent = text.strip_prefix("it is not heard any more (");
        let link = silent.and_then(|rest| rest.strip_suffix(')')).unwrap_or(text);
        Ok(match text {
            LEFT => DownReason::Left,
            SUPERSEDED => DownReason::Superseded,
            _ => DownReason::Unreachable { link: link.to_owned() },
        })
    }
}

/// A call of a user callback that has run for over a second.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LongTask {
    /// Name of the function: a hook, a resolver or a discovery back-end.
    pub what: String,
    /// Table that the callback was called for, if any.
    pub table: Option<String>,
    /// Time since the call began.
    #[serde(rename = "age_ms", with = "json::millis")]
    pub age: Duration,
}

/// A user callback that failed: it panicked, or does not return.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FaultStatus {
    /// Name of the function.
    pub what: String,
    /// Table that the callback was called for, if any.
    pub table: Option<String>,
    /// Text of the last error.
    pub cause: String,
    /// Time of the first error.
    #[serde(with = "json::time")]
    pub first: SystemTime,
    /// Time of the last error.
    #[serde(with = "json::time")]
    pub last: SystemTime,
    /// Number of errors.
    pub count: u64,
}

/// Snapshots that a node keeps on disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Directory of the snapshots.
    #[serde(with = "json::path")]
    pub dir: PathBuf,
    /// Interval at which a table that changed is written.
    #[serde(rename = "every_ms", with = "json::millis")]
    pub every: Duration,
    /// Latest time at which the snapshots had all changes. It also advances while nothing changes.
    /// `None` until the first complete round of this process.
    #[serde(default, with = "json::maybe_time")]
    pub saved_until: Option<SystemTime>,
    /// Error of the last attempt to write a snapshot, cleared by the next success. The node keeps
    /// running meanwhile.
    pub error: Option<String>,
    /// Newest snapshot of each table.
    pub tables: BTreeMap<String, TableSnapshot>,
}

/// Newest snapshot of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableSnapshot {
    /// Time at which the snapshot was written.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Size of the snapshot, in bytes.
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_down_reason_round_trips_through_text() {
        let silent = DownReason::Unreachable { link: "closed (by n2)".to_owned() };
        for reason in [DownReason::Left, DownReason::Superseded, silent] {
            assert_eq!(reason.to_string().parse(), Ok(reason));
        }
    }
}
