//! All settings of a node. One row defines a setting: its field of [`Config`], flag, environment
//! variable, file key, `--help` and validation.
//!
//! A test compares the rows with the table in `docs/reference/configuration.md`.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tombolo::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

use super::value::{
    ACK, ACL_FILE, CONSISTENCY, COUNT, DATABASES, DISCOVERY, DURATION, EVICTION, FAILOVER_SCOPE,
    FILE, FILTER, FOLDER, HOST_PORT, MEMORY, MaxMemory, NAME, NAMES, NODES, PASSWORD, PATIENCE,
    RATE, SECRETS, SEEDS, SIZE, SOCKET, TABLES, THREADS, TRUTH, ZONE,
};
use super::{Setting, Sources};
use crate::misuse::Misuse;

/// Makes [`Config`] and [`SETTINGS`] of rows `"key" field: Type = VALUES, default "text";`.
///
/// Without a default, the field is `None`, false or empty.
macro_rules! settings {
    ($(
        $(#[doc = $help:literal])+
        $name:literal $field:ident: $type:ty = $value:ident $(, default $default:literal)?;
    )+) => {
        /// A complete configuration with valid values. `Debug` prints none: some are secret.
        #[derive(Clone)]
        pub struct Config {
            $($(#[doc = $help])+ pub $field: $type,)+
        }

        impl fmt::Debug for Config {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct("Config").finish_non_exhaustive()
            }
        }

        /// The settings, in the order of the documentation.
        pub static SETTINGS: &[Setting] = &[$(
            Setting::new($name, concat!($($help),+), &$value, settings!(@default $($default)?)),
        )+];

        impl Config {
            pub(super) fn read_each(sources: &Sources) -> Result<Self, Misuse> {
                Ok(Self {
                    $($field: settings!(@read sources, $name, $value $(, $default)?),)+
                })
            }
        }
    };
    (@default) => { None };
    (@default $default:literal) => { Some($default) };
    (@read $sources:ident, $name:literal, $value:ident) => {
        $sources.read($name, &$value)?.map(Into::into).unwrap_or_default()
    };
    (@read $sources:ident, $name:literal, $value:ident, $default:literal) => {
        $sources.read_or($name, &$value, $default)?
    };
}

settings! {
    /// Name of the node, unique in the cluster [default: host name and cluster port].
    "name" name: Option<String> = NAME;

    /// Place of the node: a zone such as eu, or a zone of a site such as eu/a. Each site has a
    /// leader of the zonal tables, and the voters of strict tables are spread over sites and zones
    /// [default: a zone of its own].
    "zone" zone: Option<String> = ZONE;

    /// Name of the cluster. Nodes of other clusters are refused. Several names are accepted while
    /// the name of a running cluster is changed, the new one first.
    "cluster-name" cluster_names: Vec<String> = NAMES, default "tombolo";

    /// Address for connections from other nodes.
    "listen" listen: SocketAddr = SOCKET, default "127.0.0.1:7381";

    /// Address under which other nodes reach this one [default: that of --listen].
    "advertise" advertise: Option<String> = HOST_PORT;

    /// Address for Redis clients.
    "resp" resp: SocketAddr = SOCKET, default "127.0.0.1:7379";

    /// Address on which the node answers as a Redis Sentinel. The master has the name of the
    /// cluster [default: no such port].
    "sentinel" sentinel: Option<SocketAddr> = SOCKET;

    /// Address that Sentinels tell clients for this node [default: that of --resp; if that is every
    /// address, with the host that other nodes dial].
    "advertise-resp" advertise_resp: Option<String> = HOST_PORT;

    /// Group of nodes that shares one master, for Sentinels and health checks: the cluster, or each
    /// site. A site with its own master keeps its clients while it is cut off. Set it on all nodes.
    "failover-scope" failover_scope: FailoverScope = FAILOVER_SCOPE, default "cluster";

    /// Closes all connections of Redis clients while this node has no majority. Set it behind a
    /// load balancer that leaves connections open on a node that fails its health check.
    "require-majority" require_majority: bool = TRUTH, default "false";

    /// Address for health, metrics and status over HTTP.
    "http" http: SocketAddr = SOCKET, default "127.0.0.1:7380";

    /// Addresses of other nodes. They may start later.
    "join" join: Vec<String> = SEEDS;

    /// Source of further addresses: a file with one HOST:PORT per line, a name in the DNS, or a
    /// PostgreSQL database where the nodes register themselves. May be repeated.
    "discovery" discovery: Vec<String> = DISCOVERY;

    /// Time after which a node begins a new cluster if no known address answers, or never. A site
    /// that restarts during a network partition serves from its snapshots after this time.
    "bootstrap-timeout" bootstrap_timeout: Option<Duration> = PATIENCE, default "30s";

    /// Begins a cluster only when this many new nodes are linked, this one included.
    "expect" expect: Option<usize> = NODES;

    /// Begins a cluster at once, unless a known address leads to one. Use it only for the first
    /// start, or when you know that no other node has data.
    "bootstrap" begin: bool = TRUTH, default "false";

    /// Shared secret of the cluster's nodes; `tombolo secret` prints a strong one. Prefer the file
    /// or the variable: other users of the machine can read flags. Repeat it with the old secret
    /// while the secret of a running cluster is changed.
    "secret" secrets: Vec<String> = SECRETS;

    /// Certificate of this node for other nodes, in place of the secret, in the PEM format with
    /// those of its issuers after it. `tombolo certs` makes one. With a secret as well, links are
    /// accepted by either, while a running cluster changes from one to the other.
    "link-cert" link_cert: Option<PathBuf> = FILE;

    /// Private key of that certificate.
    "link-key" link_key: Option<PathBuf> = FILE;

    /// Certificate of the authority of all nodes. Whoever has a certificate of it can join.
    "link-ca" link_ca: Option<PathBuf> = FILE;

    /// Leaves the links to other nodes unencrypted although there is a secret. Both ends of a link
    /// must be set so. Only for networks that nobody else can change or read.
    "plain-links" plain_links: bool = TRUTH, default "false";

    /// Also links with nodes that have no secret, while a running cluster gets its first one.
    "accept-no-secret" accept_no_secret: bool = TRUTH, default "false";

    /// Password of the user `default`. Redis clients must send it (AUTH), and HTTP clients on other
    /// machines. Prefer the file or the variable.
    "password" password: Option<String> = PASSWORD;

    /// Further users and their rights, in the format of Redis's ACL file. It counts until a user is
    /// changed by `ACL SETUSER`, which all nodes keep.
    "acl-file" acl_file: Option<PathBuf> = ACL_FILE;

    /// Certificate for Redis and HTTP clients, in the PEM format, with those of its issuers after
    /// it. Clients on other machines must use TLS then. `tombolo certs` makes one.
    "tls-cert" tls_cert: Option<PathBuf> = FILE;

    /// Private key of that certificate.
    "tls-key" tls_key: Option<PathBuf> = FILE;

    /// States that nobody else can read the network of the clients. The lack of TLS is then no
    /// weakness for `tombolo check` and the log. Nothing else changes.
    "private-network" private_network: bool = TRUTH, default "false";

    /// Serves other machines without a password, and links with nodes without a secret. Only for
    /// networks that are closed to everybody else.
    "insecure" insecure: bool = TRUTH, default "false";

    /// Limit of connected Redis clients. The limit of open files may lower it.
    "max-clients" max_clients: usize = COUNT, default "16384";

    /// Time without a request after which a Redis client is disconnected, or never.
    "idle-timeout" idle_timeout: Option<Duration> = PATIENCE, default "never";

    /// Threads that serve clients and links [default: half of the processors, from 1 to 8].
    "threads" threads: Option<usize> = THREADS;

    /// Limit of the reply to one Redis command, apart from a single value.
    "max-reply" max_reply: usize = SIZE, default "256MiB";

    /// Consistency of the numbered databases that this node creates: ordered, where the leader
    /// executes every write, zonal, where each site has a leader, eventual, or strict, where a
    /// majority has every write on disk. An existing database keeps its own.
    "consistency" consistency: Consistency = CONSISTENCY, default "ordered";

    /// Numbers of the databases that are strict, whatever --consistency says. The node never serves
    /// another table under them, even if it has never met its cluster. Set it on all nodes.
    "strict-databases" strict_databases: Vec<u8> = DATABASES;

    /// Tables that the node creates before it serves a client, unless they exist. Each has a name
    /// and the options of `tombolo create`, as in 'rooms kind=bag owner_down=hide index=4; codes
    /// ttl=5m'. May be repeated.
    "tables" tables: Vec<String> = TABLES;

    /// Nodes that must have a write before its reply: all, local, or a number that includes this
    /// node.
    "ack" ack: Ack = ACK, default "all";

    /// Longest wait for these acknowledgements.
    "ack-timeout" ack_timeout: Duration = DURATION, default "5s";

    /// Largest difference between the clocks of linked nodes.
    "max-drift" max_drift: Duration = DURATION, default "1s";

    /// Time after which all nodes forget a member that is down, as by `tombolo forget`.
    "forget-after" forget_after: Duration = DURATION, default "1h";

    /// Time between two questions to every other node for a sign of life.
    "ping-interval" ping_interval: Duration = DURATION, default "1s";

    /// Time without any input after which a link is closed; at least twice --ping-interval.
    "node-timeout" node_timeout: Duration = DURATION, default "3s";

    /// Time for which a member that no node can reach still counts as up.
    "suspicion-timeout" suspicion_timeout: Duration = DURATION, default "2400ms";

    /// Bytes per second that this node sends in syncs, to fill or update other nodes' tables
    /// [default: unlimited].
    "sync-rate" sync_rate: Option<u64> = RATE;

    /// Memory from which on writes that grow are refused: a share of what the container or the
    /// machine has, a number of bytes, or unlimited. Use the same on every node.
    "max-memory" max_memory: MaxMemory = MEMORY, default "70%";

    /// Keys that all numbered databases delete when the memory is full, as in Redis: allkeys-lru,
    /// volatile-ttl, ... [default: as the cluster has it, at first noeviction].
    "maxmemory-policy" maxmemory_policy: Option<Evict> = EVICTION;

    /// Size of the conflict ledger of each table.
    "conflict-log-bytes" conflict_log_bytes: usize = SIZE, default "1MiB";

    /// Directory for the log of strict tables and the snapshots of all others, which the node loads
    /// when it starts. Each node needs its own [default: nothing is kept].
    "data-dir" data_dir: Option<PathBuf> = FOLDER;

    /// Interval at which snapshots of changed tables are written there.
    "snapshot-every" snapshot_every: Duration = DURATION, default "60s";

    /// Allows POST /api/v1/fault-injection/..., which cuts and restores links.
    "fault-injection" drills: bool = TRUTH, default "false";

    /// Log messages to write to stderr, such as info, debug or tombolo=debug.
    "log" log: Targets = FILTER, default "info";

    /// Writes each log message as a JSON object.
    "log-json" log_json: bool = TRUTH, default "false";
}
