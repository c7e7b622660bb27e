//! All settings of a node. One row defines a setting: its field of [`Config`], flag, environment
//! variable, file key, `--help` and validation.
//!
//! A test compares the rows with the table in `docs/reference/configuration.md`.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tombolo_node::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

use super::value::{
    ACK, ACL_FILE, CONSISTENCY, COUNT, DATABASES, DISCOVERY, DURATION, EVICTION, FAILOVER_SCOPE,
    FILE, FILTER, FOLDER, HOST_PORT, HTTP_SOCKET, MEMORY, MaxMemory, NAME, NAMES, NODES, PASSWORD,
    PATIENCE, RATE, RESP_SOCKET, SECRETS, SEEDS, SENTINEL_SOCKET, SIZE, SOCKET, TABLES, THREADS,
    TRUTH, ZONE,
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
    /// Name of the node, unique in the cluster [default: HOSTNAME-PORT]. PORT is the port for other
    /// nodes, as in node-1-7381.
    "name" name: Option<String> = NAME;

    /// Location of the node: SITE or SITE/ZONE, such as eu/a. Each site has its own leader for the
    /// zonal tables, and the voters of strict tables are spread over sites and zones. By default,
    /// each node is in a zone of its own.
    "zone" zone: Option<String> = ZONE;

    /// Name of the cluster. Nodes with another cluster name are refused. To rename a running
    /// cluster, give the new name and then the old name.
    "cluster-name" cluster_names: Vec<String> = NAMES, default "tombolo";

    /// Address to listen on for other nodes.
    "listen" listen: SocketAddr = SOCKET, default "127.0.0.1:7381";

    /// Address that other nodes connect to [default: same as --listen].
    "advertise" advertise: Option<String> = HOST_PORT;

    /// Address to listen on for Redis clients.
    "resp" resp: SocketAddr = RESP_SOCKET, default "127.0.0.1:7379";

    /// Address to listen on as a Redis Sentinel [default: off]. Clients use the cluster name as the
    /// master name.
    "sentinel" sentinel: Option<SocketAddr> = SENTINEL_SOCKET;

    /// Address of this node that Sentinel gives to clients. The default is the address of --resp.
    /// If that is a wildcard address, the host that other nodes connect to is used.
    "advertise-resp" advertise_resp: Option<String> = HOST_PORT;

    /// One master for the cluster, or one for each site. This applies to Sentinel and to health
    /// checks. A site with its own master keeps its clients while it is cut off from the other
    /// sites. Use the same value on all nodes.
    "failover-scope" failover_scope: FailoverScope = FAILOVER_SCOPE, default "cluster";

    /// Disconnects Redis clients while this node has no majority. Use it behind a load balancer
    /// that keeps connections open to a node that fails its health check.
    "require-majority" require_majority: bool = TRUTH, default "false";

    /// Address for the dashboard, metrics and admin API.
    "http" http: SocketAddr = HTTP_SOCKET, default "127.0.0.1:7380";

    /// Addresses of other nodes, which may start later.
    "join" join: Vec<String> = SEEDS;

    /// Finds other nodes: file:PATH, dns:NAME or a postgres:// URL. The file has one HOST:PORT per
    /// line. In PostgreSQL, the nodes register themselves. May be repeated.
    "discovery" discovery: Vec<String> = DISCOVERY;

    /// Starts a new cluster if no node replies in time. A site that restarts during a network
    /// partition serves the data of its snapshots after this time.
    "bootstrap-timeout" bootstrap_timeout: Option<Duration> = PATIENCE, default "30s";

    /// Number of nodes to wait for before starting a new cluster. The number includes this node.
    "expect" expect: Option<usize> = NODES;

    /// Starts a new cluster without waiting. The node still joins an existing cluster if a known
    /// address leads to one. Use it only for the first start, or when you know that no other node
    /// has data.
    "bootstrap" begin: bool = TRUTH, default "false";

    /// Cluster secret that all nodes share; `tombolo secret` generates one. Prefer the
    /// configuration file or the environment variable, because other users of the machine can read
    /// flags. To change the secret of a running cluster, give the new secret and repeat the flag
    /// with the old one.
    "secret" secrets: Vec<String> = SECRETS;

    /// Certificate for links to other nodes, instead of a secret. The file is in PEM format, with
    /// the issuers' certificates after the node's. `tombolo certs` creates one. If you also set a
    /// secret, a peer may use either, so a running cluster can switch from one to the other.
    "link-cert" link_cert: Option<PathBuf> = FILE;

    /// Private key for --link-cert.
    "link-key" link_key: Option<PathBuf> = FILE;

    /// CA certificate that verifies other nodes. Anyone with a certificate from this CA can join
    /// the cluster.
    "link-ca" link_ca: Option<PathBuf> = FILE;

    /// Does not encrypt links, even with a secret. Both ends of a link must set it. Use it only on
    /// a network that nobody else can read or modify.
    "plain-links" plain_links: bool = TRUTH, default "false";

    /// Also accepts nodes that have no secret. Use it while you add the first secret to a running
    /// cluster.
    "accept-no-secret" accept_no_secret: bool = TRUTH, default "false";

    /// Password of the user `default`. Redis clients must send it with AUTH, and HTTP clients on
    /// other machines must send it too. Prefer the configuration file or the environment variable,
    /// because other users of the machine can read flags.
    "password" password: Option<String> = PASSWORD;

    /// Users and their permissions, as a Redis ACL file. The file applies until a user is changed
    /// with `ACL SETUSER`, whose changes are stored on all nodes.
    "acl-file" acl_file: Option<PathBuf> = ACL_FILE;

    /// Certificate for Redis and HTTP clients. Clients on other machines must then use TLS. The
    /// file is in PEM format, with the issuers' certificates after the node's. `tombolo certs`
    /// creates one.
    "tls-cert" tls_cert: Option<PathBuf> = FILE;

    /// Private key for --tls-cert.
    "tls-key" tls_key: Option<PathBuf> = FILE;

    /// Turns off the warning about clients without TLS. Set it if nobody else can read the clients'
    /// network. It affects only `tombolo check` and the log.
    "private-network" private_network: bool = TRUTH, default "false";

    /// Allows other machines without a password or secret. Use it only if no untrusted machine can
    /// reach the node.
    "insecure" insecure: bool = TRUTH, default "false";

    /// Maximum number of Redis clients. The limit of open files may lower it.
    "max-clients" max_clients: usize = COUNT, default "16384";

    /// Disconnects a Redis client that is idle this long.
    "idle-timeout" idle_timeout: Option<Duration> = PATIENCE, default "never";

    /// Worker threads [default: half of the CPUs, from 1 to 8].
    "threads" threads: Option<usize> = THREADS;

    /// Maximum size of the reply to one Redis command. A reply with a single value may be larger.
    "max-reply" max_reply: usize = SIZE, default "256MiB";

    /// Mode of new databases: ordered, zonal, eventual or strict. In `ordered`, one leader executes
    /// every write. In `zonal`, each site has a leader. In `eventual`, every node executes writes
    /// itself. In `strict`, a majority of the voters stores every write on disk. The setting
    /// applies to the numbered databases that this node creates; an existing database keeps its
    /// mode.
    "consistency" consistency: Consistency = CONSISTENCY, default "ordered";

    /// Database numbers that are always strict. This overrides --consistency. The node never serves
    /// a table that is not strict under these numbers, even before it has reached its cluster. Use
    /// the same value on all nodes.
    "strict-databases" strict_databases: Vec<u8> = DATABASES;

    /// Tables to create at startup, unless they exist. Give each table a name and the options of
    /// `tombolo create`, for example 'rooms kind=bag owner_down=hide index=4; codes ttl=5m'. The
    /// node creates the tables before it serves clients. May be repeated.
    "tables" tables: Vec<String> = TABLES;

    /// Nodes that must have a write before the reply. `all` means all linked nodes, `local` means
    /// only this node, and a number includes this node.
    "ack" ack: Ack = ACK, default "all";

    /// Maximum time to wait for the nodes of --ack.
    "ack-timeout" ack_timeout: Duration = DURATION, default "5s";

    /// Maximum difference between the clocks of nodes.
    "max-drift" max_drift: Duration = DURATION, default "1s";

    /// Forgets a node that is down for this long. The effect is like that of `tombolo forget`, but
    /// a voter keeps its vote.
    "forget-after" forget_after: Duration = DURATION, default "1h";

    /// Interval between pings to each other node.
    "ping-interval" ping_interval: Duration = DURATION, default "1s";

    /// Closes a link that receives nothing this long. It must be at least twice --ping-interval.
    "node-timeout" node_timeout: Duration = DURATION, default "3s";

    /// Time until a node that no node reaches is down.
    "suspicion-timeout" suspicion_timeout: Duration = DURATION, default "2400ms";

    /// Bytes per second to send in syncs [default: unlimited]. A sync copies data to a node that is
    /// new or has missed writes.
    "sync-rate" sync_rate: Option<u64> = RATE;

    /// Memory limit: a percentage, a size such as 4GiB, or unlimited. A percentage refers to the
    /// memory of the container or machine. At the limit, writes that need more memory are refused.
    /// Use the same value on all nodes.
    "max-memory" max_memory: MaxMemory = MEMORY, default "70%";

    /// Eviction policy of the numbered databases, as in Redis. Examples are allkeys-lru and
    /// volatile-ttl. By default, the node keeps the cluster's current policy, which is noeviction
    /// in a new cluster.
    "maxmemory-policy" maxmemory_policy: Option<Evict> = EVICTION;

    /// Size of each table's conflict log.
    "conflict-log-bytes" conflict_log_bytes: usize = SIZE, default "1MiB";

    /// Directory for snapshots and strict tables [default: memory only]. The node loads its content
    /// at startup. Each node needs its own directory.
    "data-dir" data_dir: Option<PathBuf> = FOLDER;

    /// Interval between snapshots of changed tables.
    "snapshot-every" snapshot_every: Duration = DURATION, default "60s";

    /// Allows cutting links on purpose, to test network partitions. It enables POST
    /// /api/v1/fault-injection/... and the dashboard's controls.
    "fault-injection" drills: bool = TRUTH, default "false";

    /// Log level or filter, such as debug or tombolo=debug. The log goes to stderr.
    "log" log: Targets = FILTER, default "info";

    /// Writes each log message as a JSON object.
    "log-json" log_json: bool = TRUTH, default "false";
}
