//! The table of all settings of a node.
//!
//! One row of the `settings!` macro defines a setting: its field of [`Config`], its flag,
//! environment variable and file key, its help text, and its parser. For example, the row
//! `"ack-timeout" ack_timeout: Duration = DURATION, default
//! "5s";` creates `--ack-timeout` and `TOMBOLO_ACK_TIMEOUT`.
//!
//! To add a setting, add its row, list it in [`HELP_GROUPS`], and add it to the table in
//! `docs/reference/configuration.md`. Tests check that the three agree.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction};
use tombolo_node::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

use super::Sources;
use super::value::{
    ACK, ACL_FILE, BOOLEAN, CONSISTENCY, COUNT, DATABASES, DIRECTORY, DISCOVERY, DURATION,
    DURATION_OR_NEVER, EVICTION, FAILOVER_SCOPE, FILE, FILTER, HOST_PORT, HTTP_SOCKET, MEMORY,
    MaxMemory, NAME, NAMES, NODES, PASSWORD, RATE, RESP_SOCKET, SECRETS, SEEDS, SENTINEL_SOCKET,
    SIZE, SOCKET, TABLES, THREADS, ValueParser, ValueType, ZONE,
};
use crate::usage_error::UsageError;

/// Generates [`Config`] and [`SETTINGS`] from rows of the form `"key" field: Type = VALUE_TYPE,
/// default "text";`.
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
            pub(super) fn read_each(sources: &Sources) -> Result<Self, UsageError> {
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
    "require-majority" require_majority: bool = BOOLEAN, default "false";

    /// Address for the dashboard, metrics and admin API.
    "http" http: SocketAddr = HTTP_SOCKET, default "127.0.0.1:7380";

    /// Addresses of other nodes, which may start later.
    "join" join: Vec<String> = SEEDS;

    /// Finds other nodes: file:PATH, dns:NAME or a postgres:// URL. The file has one HOST:PORT per
    /// line. In PostgreSQL, the nodes register themselves. May be repeated.
    "discovery" discovery: Vec<String> = DISCOVERY;

    /// Starts a new cluster if no node replies in time. A site that restarts during a network
    /// partition serves the data of its snapshots after this time.
    "bootstrap-timeout" bootstrap_timeout: Option<Duration> = DURATION_OR_NEVER, default "30s";

    /// Number of nodes to wait for before starting a new cluster. The number includes this node.
    "expect" expect: Option<usize> = NODES;

    /// Starts a new cluster without waiting. The node still joins an existing cluster if a known
    /// address leads to one. Use it only for the first start, or when you know that no other node
    /// has data.
    "bootstrap" bootstrap: bool = BOOLEAN, default "false";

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
    "plain-links" plain_links: bool = BOOLEAN, default "false";

    /// Also accepts nodes that have no secret. Use it while you add the first secret to a running
    /// cluster.
    "accept-no-secret" accept_no_secret: bool = BOOLEAN, default "false";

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
    "private-network" private_network: bool = BOOLEAN, default "false";

    /// Allows other machines without a password or secret. Use it only if no untrusted machine can
    /// reach the node.
    "insecure" insecure: bool = BOOLEAN, default "false";

    /// Maximum number of Redis clients. The limit of open files may lower it.
    "max-clients" max_clients: usize = COUNT, default "16384";

    /// Disconnects a Redis client that is idle this long.
    "idle-timeout" idle_timeout: Option<Duration> = DURATION_OR_NEVER, default "never";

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
    "data-dir" data_dir: Option<PathBuf> = DIRECTORY;

    /// Interval between snapshots of changed tables.
    "snapshot-every" snapshot_every: Duration = DURATION, default "60s";

    /// Allows cutting links on purpose, to test network partitions. It enables POST
    /// /api/v1/fault-injection/... and the dashboard's controls.
    "fault-injection" fault_injection: bool = BOOLEAN, default "false";

    /// Log level or filter, such as debug or tombolo=debug. The log goes to stderr.
    "log" log: Targets = FILTER, default "info";

    /// Writes each log message as a JSON object.
    "log-json" log_json: bool = BOOLEAN, default "false";
}

/// Settings whose values may contain a password, and must not appear in messages.
pub(super) const CONFIDENTIAL: [&str; 3] = ["password", "secret", "discovery"];

/// Returns the former name of a setting, which still works as a flag, a variable and a key.
pub(super) fn alias(name: &str) -> Option<&'static str> {
    match name {
        "data-dir" => Some("snapshot-dir"),
        "bootstrap" => Some("begin"),
        "bootstrap-timeout" => Some("begin-after"),
        "node-timeout" => Some("silence-timeout"),
        "conflict-log-bytes" => Some("ledger-bytes"),
        "fault-injection" => Some("drills"),
        _ => None,
    }
}

/// The headings of `tombolo serve --help`, each with the names of its settings.
pub(super) const HELP_GROUPS: [(&str, &str); 9] = [
    ("Addresses", "resp http listen advertise"),
    (
        "Forming a cluster",
        "name cluster-name zone join discovery expect bootstrap bootstrap-timeout",
    ),
    (
        "Tables and consistency",
        "tables consistency strict-databases ack ack-timeout conflict-log-bytes",
    ),
    ("Memory and disk", "max-memory maxmemory-policy data-dir snapshot-every"),
    ("Security for clients", "password acl-file tls-cert tls-key private-network insecure"),
    ("Security between nodes", "secret link-cert link-key link-ca plain-links accept-no-secret"),
    (
        "Failover and failure detection",
        "sentinel advertise-resp failover-scope require-majority ping-interval node-timeout \
         suspicion-timeout forget-after max-drift",
    ),
    ("Limits", "max-clients idle-timeout max-reply threads sync-rate"),
    ("Logging and testing", "log log-json fault-injection"),
];

/// One setting of a node.
#[derive(Debug)]
pub struct Setting {
    /// Key in the configuration file. With two dashes in front, this is the flag.
    pub name: &'static str,
    /// Value that applies if none is given.
    pub default: Option<&'static str>,
    /// Description in Markdown. `--help` shows its first sentence, and `tombolo help` all of it.
    help: &'static str,
    placeholder: &'static str,
    is_list: bool,
    is_switch: bool,
}

impl Setting {
    pub(super) const fn new<T>(
        name: &'static str,
        help: &'static str,
        value: &ValueType<T>,
        default: Option<&'static str>,
    ) -> Self {
        Self {
            name,
            default,
            help,
            placeholder: value.placeholder,
            is_list: matches!(value.parse, ValueParser::Joined(_) | ValueParser::Each(_)),
            is_switch: matches!(value.parse, ValueParser::Switch(_)),
        }
    }

    /// Returns the position of the setting's heading in [`HELP_GROUPS`].
    pub(super) fn group(&self) -> Option<usize> {
        HELP_GROUPS.iter().position(|(_, names)| names.split(' ').any(|name| name == self.name))
    }

    /// Returns the first sentence of the description, followed by the default value.
    fn summary(&self) -> String {
        let first = self.help.split_once(". ").map_or(self.help, |(first, _)| first);
        let help = first.trim().trim_end_matches('.');
        match self.default {
            // A switch is off by default, which the help need not state.
            Some(default) if !self.is_switch => format!("{help} [default: {default}]"),
            _ => help.to_owned(),
        }
    }

    /// Definition of the flag.
    pub(super) fn flag(&self) -> Arg {
        // Repeating a flag is an error unless the setting is a list.
        let action = if self.is_list { ArgAction::Append } else { ArgAction::Set };
        let flag = Arg::new(self.name)
            .long(self.name)
            .aliases(alias(self.name))
            .value_name(self.placeholder)
            .help(self.summary())
            .long_help(self.help.split_once(". ").map_or_else(
                || self.summary(),
                |(_, details)| format!("{}\n\n{details}", self.summary()),
            ))
            .help_heading(self.group().map(|group| HELP_GROUPS[group].0))
            .action(action)
            // A generated password may begin with a dash.
            .allow_hyphen_values(CONFIDENTIAL.contains(&self.name));
        if self.is_switch {
            // The equals sign keeps a bare flag from taking the next argument as its value.
            return flag.num_args(0..=1).require_equals(true).default_missing_value("true");
        }
        flag
    }
}

/// Name of the environment variable of a setting.
pub(super) fn variable_of(name: &str) -> String {
    format!("TOMBOLO_{}", name.replace('-', "_").to_uppercase())
}
