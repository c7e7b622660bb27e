//! The status of a node: the cluster, its nodes and their links, as this node sees them.
//!
//! [`Status`] is the root, from which all other status types are reached. A status is always the
//! view of one node. For example, if a partition separates n1 from n2 and n3, then n1 reports both
//! other nodes as down, while n2 reports only n1 as down. Both report the cluster state
//! [`ClusterState::Split`].
//!
//! The status also covers the staleness of the node's data ([`Freshness`]), the addresses that
//! discovery has found ([`DiscoveryStatus`]), and the Raft group of the strict tables
//! ([`StrictStatus`]).
//!
//! The types only carry data. The node fills them in, in `status_report` of the crate
//! `tombolo-node`.

use crate::json::{self, saturating_millis};
use crate::table::TableStatus;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tombolo_core::{Evidence, NodeState, UnknownWord, some_of};

/// Status of a node: its view of itself, the cluster and the tables at one moment.
///
/// Times are by the node's clock: compare them with `now`. The HTTP route `/api/v1/status` returns
/// this type as JSON, where a time is in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Status {
    /// Name of the node.
    pub name: String,
    /// Name of the cluster. If the node accepts several, the preferred one.
    pub cluster: String,
    /// Cluster names that the node accepts: more than one while a new name is rolled out.
    pub cluster_names: Vec<String>,
    /// The number of cluster secrets that the node accepts. It is more than 1 while the secret is
    /// being changed, and is 1 if the node has no secret.
    pub secrets: usize,
    /// Version of Tombolo.
    pub version: String,
    /// The version of the protocol between nodes that this node writes. A rolling upgrade is
    /// unfinished while any node has a higher `protocol_max`.
    pub protocol_version: u16,
    /// Address that the node advertises to other nodes.
    pub address: String,
    /// Start time of the process.
    #[serde(with = "json::time")]
    pub started: SystemTime,
    /// The time at which this status was taken. Compare times such as `since` and `last_seen` with
    /// it.
    #[serde(with = "json::time")]
    pub now: SystemTime,
    /// State of the cluster, as this node sees it.
    pub cluster_state: ClusterState,
    /// A sentence that explains `cluster_state`, and names the nodes and tables concerned.
    pub summary: String,
    /// True if the node is ready: `missing` is empty.
    pub ready: bool,
    /// Reasons why the node is not ready. See
    /// `Node::wait_for_ready`.
    pub missing: Vec<String>,
    /// The reason why clients should use another node: this node is not ready, or does not reach a
    /// majority of the nodes. The HTTP route `/ready?majority` reports the same. `None` if this
    /// node is ready and has a majority. Without a majority, the node still accepts writes to
    /// tables that are not strict.
    pub not_serving: Option<String>,
    /// The group of nodes within which this node counts its majority.
    pub failover_scope: FailoverScope,
    /// All nodes, this node first.
    pub nodes: Vec<NodeStatus>,
    /// The sites, sorted by name. Empty unless this node has a zone, and knows several sites.
    pub sites: Vec<SiteStatus>,
    /// This node's open connections to other nodes.
    pub links: Vec<LinkStatus>,
    /// The tables of this node, sorted by name.
    pub tables: Vec<TableStatus>,
    /// State of the discovery of other nodes.
    pub discovery: DiscoveryStatus,
    /// The most recent connections that this node or the other node rejected, oldest first.
    pub refusals: Vec<Refusal>,
    /// The nodes that `Admin::cut` has disconnected from this node, to simulate a network fault.
    pub cuts: Vec<String>,
    /// True while all merges are blocked so that they can be previewed. See `Admin::rehearse`.
    pub rehearsing: bool,
    /// The name of the default leader among the nodes that this node is connected to. That leader
    /// also writes the value that resolves a conflict. See `Node::leader`.
    pub leader: String,
    /// Clocks of this node's machine and of those of the connected nodes.
    pub clocks: Vec<ClockStatus>,
    /// The other nodes that are connected, and have every table that this node has.
    pub available: Vec<String>,
    /// The other nodes that are not connected, except those that have shut down cleanly.
    pub unavailable: Vec<String>,
    /// The nodes in `available` with which every table is synced.
    pub joined: Vec<String>,
    /// Connected nodes whose tables differ from this node's.
    pub peer_tables: Vec<PeerTables>,
    /// Upper bounds on how stale this node's copy of each other node's writes may be.
    pub freshness: Freshness,
    /// The Raft group of the strict tables. `None` while the cluster has had no such table.
    pub strict: Option<crate::StrictStatus>,
    /// Peers that are slow or whose links keep breaking, each with the reason.
    pub paths: Vec<PathStatus>,
    /// The most recent times that a node went down, oldest first.
    pub downs: Vec<NodeDown>,
    /// Calls of the application's hooks, conflict functions and discovery backends that have been
    /// running for more than a second.
    pub long_tasks: Vec<LongTask>,
    /// The application's callbacks that have panicked or hung, each listed once with a count.
    pub faults: Vec<FaultStatus>,
    /// Snapshots on disk, if the node keeps any.
    pub snapshots: Option<SnapshotStatus>,
    /// Memory of the process, and its limit.
    pub memory: MemoryStatus,
    /// Certificates that the node presents to peers and clients.
    pub certificates: Vec<CertificateStatus>,
    /// Settings that work now, but can lose data or availability later. The HTTP API adds the risks
    /// that arise from the commands that clients use.
    pub risks: Vec<Risk>,
}

default!(Status {
    started: UNIX_EPOCH, now: UNIX_EPOCH;
    name, cluster, cluster_names, secrets, version, address, cluster_state, summary, ready, missing,
    nodes, sites, links, tables, discovery, refusals, cuts, rehearsing, leader, clocks, available,
    unavailable, joined, peer_tables, strict, freshness, paths, downs, long_tasks, faults,
    snapshots, memory, certificates, protocol_version, not_serving, failover_scope, risks
});

/// The state of the cluster, as one node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClusterState {
    /// This node has neither joined nor bootstrapped a cluster yet. It serves at most its strict
    /// tables.
    #[default]
    Joining,
    /// No other node is known.
    Alone,
    /// All nodes reach each other and have finished their initial sync, and every table is complete
    /// on this node.
    Healthy,
    /// All nodes reach each other, and a sync is in progress.
    Converging,
    /// All nodes reach each other, but a table cannot be merged. For example, both sides of a
    /// network partition wrote to a table that requires a manual merge, or two nodes have
    /// incompatible configurations for it.
    MergeBlocked,
    /// A request, such as a Lua script, has stopped making progress on this node, and the node has
    /// cancelled it. Another node becomes the leader of the affected table if one is available,
    /// unless the table is strict.
    Stuck,
    /// Some nodes are down, and their processes are known to have ended without a clean shutdown.
    /// All running nodes reach each other. The nodes that are down remain in the cluster until they
    /// return or are forgotten.
    Degraded,
    /// There may be a network partition: some nodes cannot reach each other, or a node is down and
    /// may still be running.
    Split,
}

impl fmt::Display for ClusterState {
    /// Writes the name that the state has in JSON, such as `merge_blocked`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A site: the nodes whose zones have the same first part, such as `eu/a` and `eu/b`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SiteStatus {
    /// Name of the site. It is empty for the nodes without a zone.
    pub name: String,
    /// The names of the site's nodes that this node has ever been connected to.
    pub nodes: Vec<String>,
    /// The replication lag of the site: the age of the oldest write on this node that no node of
    /// the site has confirmed. It is 0 for this node's own site. For other sites, it is at least
    /// one round trip while clients write. Strict tables do not count.
    #[serde(with = "json::millis", rename = "lag_ms")]
    pub lag: Duration,
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Name of the node.
    pub name: String,
    /// Address that the node advertises.
    pub address: String,
    /// State of the node, as this node sees it.
    #[serde(with = "json::text")]
    pub state: NodeState,
    /// Time at which the node entered its current state.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Start time of the node's process.
    #[serde(with = "json::time")]
    pub started: SystemTime,
    /// If the node is not connected, the evidence on whether its process is still running.
    #[serde(with = "json::text")]
    pub evidence: Evidence,
    /// The names of the nodes that the node reports being connected to.
    pub linked_to: Vec<String>,
    /// True for the node that made this status.
    pub is_self: bool,
    /// The release of Tombolo that the node runs, or ran last. `None` if that is not known yet.
    pub release: Option<String>,
    /// Lowest version of the protocol that this release speaks.
    pub protocol_min: Option<u16>,
    /// Highest version of the protocol that this release speaks.
    pub protocol_max: Option<u16>,
}

default!(NodeStatus {
    state: NodeState::Down, since: UNIX_EPOCH, started: UNIX_EPOCH, evidence: Evidence::None;
    name, address, linked_to, is_self, release, protocol_min, protocol_max
});

/// An open connection to another node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LinkStatus {
    /// Name of the peer.
    pub peer: String,
    /// Time at which the link came up.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// True if the connection uses an additional secret (`accept_secret`), because the peer does
    /// not know this node's main cluster secret. This is expected while the secret is being
    /// changed.
    pub old_secret: bool,
    /// True if the peer does not accept this node's main cluster name, so that the connection uses
    /// an additional name. This is expected while the cluster is being renamed.
    pub old_cluster_name: bool,
    /// True if everything on the link is encrypted.
    pub encrypted: bool,
    /// The number of operations that were sent or queued, and that the peer has not acknowledged.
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
    /// The number of replicated operations received.
    pub ops_in: u64,
    /// The number of replicated operations sent.
    pub ops_out: u64,
    /// Number of times that the send queue overflowed and was dropped. The peer recovers by a sync.
    pub overflows: u64,
    /// Bytes of memory that the peer uses. `None` until it has reported them.
    pub memory_used: Option<u64>,
    /// Memory limit of the peer in bytes, if it has reported one.
    pub memory_limit: Option<u64>,
}

default!(LinkStatus {
    since: UNIX_EPOCH, last_seen: UNIX_EPOCH;
    peer, old_secret, old_cluster_name, encrypted, lag_ops, lag_bytes, round_trip, bytes_in,
    bytes_out, ops_in, ops_out, overflows, memory_used, memory_limit
});

/// A TLS certificate that a node presents, or the certificate of the CA against which it verifies
/// others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The connections that the certificate is used for: `nodes` or `clients`.
    pub shown_to: String,
    /// File of the certificate.
    #[serde(with = "json::path")]
    pub file: PathBuf,
    /// True if this is the certificate of the CA.
    pub is_ca: bool,
    /// Earliest expiry time among the certificates in the file.
    #[serde(with = "json::time")]
    pub expires: SystemTime,
}

default!(CertificateStatus {
    expires: UNIX_EPOCH;
    shown_to, file, is_ca
});

/// A connection between two nodes that one of them rejected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// Time of the refusal.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// The address of the other node.
    pub peer: String,
    /// Reason for the refusal, and how to fix it.
    pub reason: String,
}

default!(Refusal {
    at: UNIX_EPOCH;
    peer, reason
});

/// The clock of a node's machine, compared with the time that the cluster agrees on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClockStatus {
    /// Name of the node.
    pub node: String,
    /// Offset of the node's clock from the cluster time.
    #[serde(rename = "ahead_ms", with = "offset_millis")]
    pub offset: ClockOffset,
    /// True if the clock is off by more than `max_drift`.
    pub wrong: bool,
}

/// Differences between the tables of a connected node and those of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PeerTables {
    /// Name of the connected node.
    pub node: String,
    /// The tables of this node that the connected node does not have, or not yet.
    pub missing: Vec<String>,
    /// Tables of the connected node that this node cannot create, because it runs another version
    /// of Tombolo.
    pub unknown: Vec<String>,
    /// The tables that have different configurations on the two nodes.
    pub mismatched: Vec<String>,
}

/// A peer that is slow, or whose links keep breaking.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PathStatus {
    /// Name of the peer.
    pub peer: String,
    /// Description of the problem, and how to fix it.
    pub problem: String,
}

/// A record of one time that a node went down.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeDown {
    /// Name of the node that went down.
    pub node: String,
    /// Time at which the node went down.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Reason why the node went down.
    #[serde(with = "json::text")]
    pub reason: DownReason,
    /// Time for which the node had been up.
    #[serde(rename = "up_ms", with = "json::millis")]
    pub up_for: Duration,
}

default!(NodeDown {
    at: UNIX_EPOCH, reason: DownReason::Left;
    node, up_for
});

/// Reason why a node went down.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DownReason {
    /// The node shut down cleanly.
    Left,
    /// The link to the node was lost, and no other node can reach it.
    Unreachable {
        /// A description of why the connection was lost.
        link: String,
    },
    /// The node restarted: a newer process with the same name replaced it.
    Superseded,
}

const LEFT: &str = "it shut down cleanly";
const SUPERSEDED: &str = "a newer process with the same name replaced it";

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DownReason::Left => f.write_str(LEFT),
            DownReason::Unreachable { link } => write!(f, "it cannot be reached ({link})"),
            DownReason::Superseded => f.write_str(SUPERSEDED),
        }
    }
}

impl FromStr for DownReason {
    type Err = std::convert::Infallible;

    /// Parses the output of `Display`. Any other text becomes the `link` of
    /// [`DownReason::Unreachable`].
    fn from_str(text: &str) -> Result<DownReason, Self::Err> {
        let unreachable = text.strip_prefix("it cannot be reached (");
        let link = unreachable.and_then(|rest| rest.strip_suffix(')')).unwrap_or(text);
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
    /// The name of the callback: a hook, a conflict function or a discovery backend.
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
    /// The name of the callback.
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

default!(FaultStatus {
    first: UNIX_EPOCH, last: UNIX_EPOCH;
    what, table, cause, count
});

/// Snapshots that a node keeps on disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Directory of the snapshots.
    #[serde(with = "json::path")]
    pub dir: PathBuf,
    /// The interval at which tables that have changed are saved.
    #[serde(rename = "every_ms", with = "json::millis")]
    pub every: Duration,
    /// All changes made before this time are saved on disk. The time also advances while nothing
    /// changes. `None` until the node has saved all changed tables once since it started.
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

default!(TableSnapshot {
    at: UNIX_EPOCH;
    bytes
});

/// Difference between the clock of a machine and the cluster time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockOffset {
    /// The clock shows a later time. A clock that is exactly right is ahead by zero.
    Ahead(Duration),
    /// The clock shows an earlier time.
    Behind(Duration),
}

impl Default for ClockOffset {
    fn default() -> ClockOffset {
        ClockOffset::Ahead(Duration::ZERO)
    }
}

impl ClockOffset {
    /// Returns the offset in seconds, to the millisecond; negative if the clock is behind.
    pub fn as_secs_f64(self) -> f64 {
        self.as_millis() as f64 / 1e3
    }

    /// Makes an offset from milliseconds, which are negative if the clock is behind.
    pub fn from_millis(ahead: i64) -> ClockOffset {
        let size = Duration::from_millis(ahead.unsigned_abs());
        if ahead < 0 { ClockOffset::Behind(size) } else { ClockOffset::Ahead(size) }
    }

    pub(crate) fn as_millis(self) -> i64 {
        match self {
            ClockOffset::Ahead(size) => 0_i64.saturating_add_unsigned(saturating_millis(size)),
            ClockOffset::Behind(size) => 0_i64.saturating_sub_unsigned(saturating_millis(size)),
        }
    }
}

/// The offset of a clock in whole milliseconds; negative if the clock is behind.
mod offset_millis {
    use super::ClockOffset;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(offset: &ClockOffset, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_i64(offset.as_millis())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ClockOffset, D::Error> {
        i64::deserialize(from).map(ClockOffset::from_millis)
    }
}

/// Memory of a node, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// The bytes that count towards the limit: the records of all tables. If the global allocator
    /// is `CountedSystem`, this also includes the rest of the process's memory, except `clients`.
    pub used: u64,
    /// Memory limit in bytes, at which writes that need more memory are refused. `None` without a
    /// limit.
    pub limit: Option<u64>,
    /// Number of records that this node has evicted.
    pub evicted: u64,
    /// The bytes in use for clients: their requests, replies, transactions and subscriptions.
    pub clients: u64,
    /// The bytes that clients may use even when the data has reached the limit. `None` if there is
    /// no limit.
    pub reserved_for_clients: Option<u64>,
    /// The number of clients that were refused or disconnected, because they used too much memory.
    pub evicted_clients: u64,
}

impl MemoryStatus {
    /// Returns the percentage of the limit that is in use. `None` without a limit.
    pub fn percent(&self) -> Option<u64> {
        // A limit of 0 is allowed, so avoid dividing by zero.
        let limit = u128::from(self.limit?.max(1));
        Some((u128::from(self.used) * 100 / limit) as u64)
    }
}

/// A set-up that works now, but can lose data or availability later, such as a cluster without data
/// directories.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Risk {
    /// A stable identifier for the kind of risk, such as `no_data_dir`.
    pub name: String,
    /// A description of the risk, and of what it can lose.
    pub danger: String,
    /// A description of how to remove the risk. It names the flags of `tombolo serve`. An embedded
    /// node has methods of `NodeBuilder` instead, such as `data_dir` for `--data-dir`.
    pub remedy: String,
}

/// The group of nodes within which a majority is counted, and within which one master is chosen for
/// clients that want a single address.
///
/// The scope affects `Node::lacks_majority`, the HTTP routes `/ready?majority` and `/ready?master`,
/// and the replies to Sentinel commands. Use the same scope on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailoverScope {
    /// The cluster has one master. At most one side of a network partition keeps its clients.
    #[default]
    Cluster,
    /// Each site has its own master, and keeps its clients while it cannot reach the other sites.
    /// Two sites can then grant the same lock, unless the lock is in a strict table.
    Site,
}

impl fmt::Display for FailoverScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FailoverScope::Cluster => "cluster",
            FailoverScope::Site => "site",
        })
    }
}

impl FromStr for FailoverScope {
    type Err = UnknownWord;

    fn from_str(word: &str) -> Result<FailoverScope, UnknownWord> {
        match word {
            "cluster" => Ok(FailoverScope::Cluster),
            "site" => Ok(FailoverScope::Site),
            _ => Err(UnknownWord {
                word: word.to_owned(),
                what: "failover scope",
                known: "cluster or site".to_owned(),
            }),
        }
    }
}

/// Upper bounds on how stale the local copy of a table, or of all tables, may be.
///
/// This node pings every peer over the connection that carries the data, and the peer queues its
/// reply behind its writes. So when the reply arrives, this node has everything that the peer wrote
/// before the ping. The age of that ping is therefore a bound on the age of the data.
///
/// Nodes ping more often while the application queries the freshness. In a healthy cluster, the
/// bound is then at most about 250 ms. After 10 s without a query, the next query can return up to
/// 1.3 s. In an idle cluster of more than nine nodes, the first query can return many seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub struct Freshness {
    /// The bound for each other node, except nodes that have shut down cleanly.
    pub nodes: Vec<NodeFreshness>,
}

/// An upper bound on how stale this node's copy of another node's writes may be.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeFreshness {
    /// Name of the node.
    pub node: String,
    /// True if the node is connected, so that its writes arrive.
    pub reachable: bool,
    /// For how long this node may have missed writes of that node. `None` if this is unknown: a
    /// sync with the node is in progress, the table is paused, its merge is blocked, or this
    /// process has never been connected to the node.
    #[serde(rename = "age_ms", with = "json::maybe_millis")]
    pub age: Option<Duration>,
}

impl Freshness {
    /// Returns the largest bound among all nodes, connected or not, or `None` if it is unknown.
    pub fn age(&self) -> Option<Duration> {
        self.max_age(|_| true)
    }

    /// Returns the largest bound among the connected nodes, or `None` if it is unknown. This
    /// ignores writes on the other side of a network partition.
    pub fn reachable(&self) -> Option<Duration> {
        self.max_age(|peer| peer.reachable)
    }

    fn max_age(&self, is_included: impl Fn(&NodeFreshness) -> bool) -> Option<Duration> {
        let ages = self.nodes.iter().filter(|peer| is_included(peer)).map(|peer| peer.age);
        // If the age for any node is unknown, so is the maximum.
        ages.collect::<Option<Vec<_>>>().map(|ages| ages.into_iter().max().unwrap_or_default())
    }
}

impl Serialize for Freshness {
    /// Serializes the bound of each node, plus a summary text and the bound for the reachable
    /// nodes.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let reachable = self.reachable().map(json::saturating_millis);
        let mut fields = to.serialize_struct("Freshness", 3)?;
        fields.serialize_field("summary", &self.to_string())?;
        fields.serialize_field("reachable_ms", &reachable)?;
        fields.serialize_field("nodes", &self.nodes)?;
        fields.end()
    }
}

impl fmt::Display for Freshness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reachable = self.nodes.iter().filter(|peer| peer.reachable);
        let mut parts = Vec::new();
        if reachable.clone().next().is_none() {
            parts.push("this node reaches no other node".to_owned());
        }
        if let Some(age) = reachable.clone().filter_map(|peer| peer.age).max() {
            parts.push(format!("the data from all reachable nodes is at most {} old", span(age)));
        }
        let unsynced = reachable.filter(|peer| peer.age.is_none());
        parts.extend(unsynced.map(|peer| format!("still syncing with {}", peer.node)));
        let unreachable = self.nodes.iter().filter(|peer| !peer.reachable);
        let describe = |peer: &NodeFreshness| match peer.age {
            Some(age) => format!("the data from {} is {} old", peer.node, span(age)),
            None => format!("no data from {} yet", peer.node),
        };
        let unreachable_texts: Vec<String> = unreachable.map(describe).collect();
        if !unreachable_texts.is_empty() {
            parts.push(some_of(&unreachable_texts));
        }
        f.write_str(&parts.join("; "))
    }
}

fn span(age: Duration) -> String {
    if age >= Duration::from_secs(1) {
        format!("{} s", age.as_secs())
    } else {
        format!("{} ms", age.as_millis())
    }
}

/// State of the discovery of other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiscoveryStatus {
    /// True if the last request to every backend succeeded.
    pub works: bool,
    /// Addresses that the backends have found.
    pub addresses: Vec<String>,
    /// The number of nodes that the settings lead this node to expect: the value of `expect`, or
    /// else the number of `join` addresses.
    pub expected: usize,
    /// Errors of the last requests, if any.
    pub error: Option<String>,
    /// Result of contacting each address.
    pub nodes: Vec<DiscoveredStatus>,
    /// State of each backend.
    pub backends: Vec<BackendStatus>,
}

/// An address that discovery found, with the result of connecting to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiscoveredStatus {
    /// The address, `HOST:PORT`.
    pub address: String,
    /// If the host is a DNS name, one of the addresses that it resolves to. Each has its own entry.
    pub resolved: Option<String>,
    /// The result of connecting to a discovered address.
    #[serde(flatten)]
    pub reach: Reachability,
}

default!(DiscoveredStatus {
    reach: Reachability::Unknown;
    address, resolved
});

impl DiscoveredStatus {
    /// Returns true if no Tombolo node is at the address: another program answers, or nothing does.
    pub fn is_without_tombolo(&self) -> bool {
        matches!(self.reach, Reachability::NotTombolo(_) | Reachability::Nobody(_))
    }
}

/// The result of connecting to a discovered address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "reach", content = "detail", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reachability {
    /// No connection has been attempted yet.
    #[serde(with = "json::empty")]
    Unknown,
    /// The named node is at this address, and is connected. This node itself counts as connected.
    Linked(String),
    /// The named node is at this address, but is not connected now.
    Node(String),
    /// A node is at this address, but one of the two nodes rejects the connection. Contains the
    /// reason.
    Refused(String),
    /// The program at the address does not speak Tombolo's protocol. Contains what it sent.
    NotTombolo(String),
    /// Nothing answers at the address. Contains the error of the operating system.
    Nobody(String),
}

/// State of a discovery backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Name of the backend: `Discovery::name`.
    pub name: String,
    /// Phase of the backend, which determines the interval between requests.
    pub phase: DiscoveryPhase,
    /// The time of the backend's last reply.
    #[serde(default, with = "json::maybe_time")]
    pub answered: Option<SystemTime>,
    /// Start time of the running request, if there is one. While a request blocks, no other is
    /// made.
    #[serde(default, with = "json::maybe_time")]
    pub asked: Option<SystemTime>,
    /// Error of the backend's last request, if that failed, panicked or hangs.
    pub error: Option<String>,
    /// Time of the first failure in the current series; `None` if the last request succeeded.
    #[serde(default, with = "json::maybe_time")]
    pub failing_since: Option<SystemTime>,
    /// The addresses in the backend's last reply.
    pub addresses: Vec<String>,
}

default!(BackendStatus {
    phase: DiscoveryPhase::StartUp;
    name, answered, asked, error, failing_since, addresses
});

/// Phase of a discovery backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiscoveryPhase {
    /// The backend has not found another node's address yet, and is polled every second.
    StartUp,
    /// The backend has found an address. It is polled every five seconds, and whenever a node goes
    /// up or down.
    Regular,
    /// The last request failed. It is retried after one second. After a panic, the delay doubles
    /// from 1 s up to 32 s.
    Retrying,
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_down_reason_round_trips_through_text() {
        let unreachable = DownReason::Unreachable { link: "closed (by n2)".to_owned() };
        for reason in [DownReason::Left, DownReason::Superseded, unreachable] {
            assert_eq!(reason.to_string().parse(), Ok(reason));
        }
    }

    #[test]
    fn every_offset_in_milliseconds_round_trips() {
        for ahead in [i64::MIN, -300, 0, 1, i64::MAX] {
            assert_eq!(ClockOffset::from_millis(ahead).as_millis(), ahead);
        }
        assert_eq!(ClockOffset::from_millis(-3), ClockOffset::Behind(Duration::from_millis(3)));
    }

    fn peer(node: &str, reachable: bool, age: Option<u64>) -> NodeFreshness {
        let age = age.map(Duration::from_millis);
        NodeFreshness { node: node.to_owned(), reachable, age }
    }

    #[test]
    fn freshness_reports_reachable_and_unreachable_nodes() {
        let nodes = vec![
            peer("n2", true, Some(40)),
            peer("n3", true, Some(12)),
            peer("n7", false, Some(12_300)),
        ];
        let freshness = Freshness { nodes };
        let text = "the data from all reachable nodes is at most 40 ms old; the data from n7 is 12 \
                    s old";
        assert_eq!(freshness.to_string(), text);
        assert_eq!(freshness.reachable(), Some(Duration::from_millis(40)));
        assert_eq!(freshness.age(), Some(Duration::from_millis(12_300)));
    }

    #[test]
    fn one_unknown_age_makes_the_maximum_unknown() {
        let nodes = vec![peer("n2", true, Some(40)), peer("n3", true, None)];
        let freshness = Freshness { nodes };
        assert_eq!(
            freshness.to_string(),
            "the data from all reachable nodes is at most 40 ms old; still syncing with n3"
        );
        assert_eq!(freshness.reachable(), None);
        assert_eq!(freshness.age(), None);
        assert_eq!(Freshness::default().age(), Some(Duration::ZERO), "alone it is never stale");
    }

    #[test]
    fn the_result_of_dialling_is_two_fields_in_json() {
        let found = |reach| DiscoveredStatus { address: "a:1".to_owned(), resolved: None, reach };
        for (reach, word, detail) in [
            (Reachability::Unknown, "unknown", ""),
            (Reachability::Node("n2".to_owned()), "node", "n2"),
            (Reachability::NotTombolo("HTTP".to_owned()), "not_tombolo", "HTTP"),
        ] {
            let found = found(reach);
            let json = serde_json::to_value(&found).unwrap();
            let expected = serde_json::json!({
                "address": "a:1", "resolved": null, "reach": word, "detail": detail
            });
            assert_eq!(json, expected);
            assert_eq!(serde_json::from_value::<DiscoveredStatus>(json).unwrap(), found);
        }
    }
}
