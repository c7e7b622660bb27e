//! The table of all settings of a node, and the sources of their values.
//!
//! One row of the `settings!` macro defines a setting: its field of [`Config`], its flag,
//! environment variable and file key, its help text, and its parser. For example, this row creates
//! `--ack-timeout` and `TOMBOLO_ACK_TIMEOUT`:
//!
//! ```text
//! "ack-timeout" ack_timeout: Duration = DURATION, default "5s";
//! ```
//!
//! To add a setting, add its row, list it in [`HELP_GROUPS`], and add it to the table in
//! `docs/reference/configuration.md`. Tests check that the three agree.
//!
//! # Sources
//!
//! [`Sources`] collects the unparsed values of the settings from flags, environment variables and
//! the file. All three are reduced to the same form, a list of texts for each setting. So one
//! parser serves them all. A source with a higher priority replaces the entire list: `--join a:1`
//! does not add to the `join` of the file.
//!
//! Some values are secrets. No type here prints a value in `Debug`, and error messages omit values
//! that may be secret.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fmt, process};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use tombolo_node::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

use super::value::{
    ACK, ACL_FILE, BOOLEAN, CONSISTENCY, COUNT, DATABASES, DIRECTORY, DISCOVERY, DURATION,
    DURATION_OR_NEVER, EVICTION, FAILOVER_SCOPE, FILE, FILTER, HOST_PORT, HTTP_SOCKET, MEMORY,
    MaxMemory, NAME, NAMES, NODES, PASSWORD, RATE, RESP_SOCKET, SECRETS, SEEDS, SENTINEL_SOCKET,
    SIZE, SOCKET, TABLES, THREADS, ValueParser, ValueType, ZONE,
};
use crate::text::suggestion;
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
const CONFIDENTIAL: [&str; 3] = ["password", "secret", "discovery"];

/// Returns the former name of a setting, which still works as a flag, a variable and a key.
fn alias(name: &str) -> Option<&'static str> {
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

    /// Returns the setting that replaces an option of Redis, such as `resp` for `port`.
    pub(crate) fn for_redis_option(option: &str) -> Option<&'static Setting> {
        let (_, name) = REDIS_OPTIONS.into_iter().find(|(redis, _)| *redis == option)?;
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Returns the flag with the placeholder of its value, such as `--resp IP:PORT`.
    pub(crate) fn usage(&self) -> String {
        format!("--{} {}", self.name, self.placeholder)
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

// Sources.

/// Settings that take further values from numbered variables, such as `TOMBOLO_SECRET_2`. Their
/// values may contain any character, so no separator would be safe.
const NUMBERED: [&str; 2] = ["secret", "discovery"];
const NUMBERS: RangeInclusive<usize> = 2..=8;

/// The unparsed values of each setting. There are several for a repeated flag or a list in the
/// file.
type RawValues = BTreeMap<&'static str, Vec<String>>;

/// The flags of all settings. `Debug` prints no values, because some are secret.
#[derive(Clone, Default)]
pub struct Flags(RawValues);

impl fmt::Debug for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Flags {
    /// Returns the value of `--http`, if that is the only flag.
    pub fn http_alone(&self) -> Option<&str> {
        self.0.get("http").filter(|_| self.0.len() == 1)?.last().map(String::as_str)
    }

    /// Removes secrets from the command line, which every user of the machine can read with `ps`.
    ///
    /// The process replaces itself by `exec`, and passes the secret flags as environment variables
    /// instead. This function returns only if there is nothing to hide, or if `exec` fails.
    pub fn hide_secrets(&self) {
        // An invalid value stays on the command line, so that its error names the flag.
        let is_valid = |name: &str, value: &String| match name {
            "discovery" => tombolo_node::discovery::parse(value).is_ok(),
            _ => !value.is_empty(),
        };
        let secret = |name| {
            let (name, values) = self.0.get_key_value(name)?;
            let fits = values.len() <= *NUMBERS.end() && values.iter().all(|it| is_valid(name, it));
            fits.then_some((name, values))
        };
        let secrets: Vec<_> = CONFIDENTIAL.into_iter().filter_map(secret).collect();
        let Some(program) = env::current_exe().ok().filter(|_| !secrets.is_empty()) else { return };
        let mut command = process::Command::new(program);
        let mut arguments = env::args_os();
        command.arg0(arguments.next().unwrap_or_default());
        while let Some(argument) = arguments.next() {
            let text = argument.to_string_lossy();
            let flag = text.strip_prefix("--").and_then(|flag| flag.split('=').next());
            if !secrets.iter().any(|(name, _)| flag == Some(name)) {
                command.arg(&argument);
            } else if !text.contains('=') {
                // The value is the next word.
                arguments.next();
            }
        }
        for (name, values) in secrets {
            // A flag overrides all variables of its setting.
            variables_of(name).for_each(|variable| _ = command.env_remove(variable));
            command.envs(variables_of(name).zip(values));
        }
        // After a failure the secrets stay on the command line, and the log warns of that.
        let _ = command.exec();
    }
}

/// Returns the names of the environment variables of a setting, in the order of their values.
fn variables_of(setting: &'static str) -> impl Iterator<Item = String> {
    let first = variable_of(setting);
    let more = NUMBERS.filter(move |_| NUMBERED.contains(&setting));
    std::iter::once(first.clone()).chain(more.map(move |number| format!("{first}_{number}")))
}

/// Returns the variable that was probably meant, if `name` is unknown but nearly equals a known
/// variable. For example, `TOMBOLO_DATADIR` gives `TOMBOLO_DATA_DIR`.
///
/// Other unknown variables give `None`, because they are normal: Kubernetes sets `TOMBOLO_PORT`,
/// `TOMBOLO_SERVICE_HOST` and more for a service named `tombolo`. That is also why this function
/// does not use [`suggestion`], which finds all names with a long common prefix similar.
pub(super) fn intended_variable(name: &str) -> Option<String> {
    let max_typos = if name.strip_prefix("TOMBOLO_")?.len() < 8 { 1 } else { 2 };
    let current = SETTINGS.iter().map(|setting| setting.name);
    let former = SETTINGS.iter().filter_map(|setting| alias(setting.name));
    let known = current.chain(former).chain(["config", "ca", "user"]).flat_map(variables_of);
    let (typos, nearest) = known.map(|it| (strsim::osa_distance(name, &it), it)).min()?;
    (1..=max_typos).contains(&typos).then_some(nearest)
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = |name| matches.get_many(name).into_iter().flatten().cloned().collect();
        Ok(Self(raw_values(values)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let mut settings = Vec::from_iter(SETTINGS);
        settings.sort_by_key(|setting| setting.group());
        command.args(settings.into_iter().map(Setting::flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
impl<const N: usize> From<[(&'static str, &str); N]> for Flags {
    fn from(flags: [(&'static str, &str); N]) -> Self {
        let values = |name| {
            let given = flags.iter().filter(|(flag, _)| *flag == name);
            given.map(|(_, value)| (*value).to_owned()).collect()
        };
        Self(raw_values(values))
    }
}

/// The unparsed values of each setting, from the source with the highest priority. Each comes with
/// the name of its source, such as `--resp`, for error messages.
pub struct Sources {
    given: BTreeMap<&'static str, (Vec<String>, String)>,
    /// A warning for each value that a source of higher priority has overridden, and for each
    /// misspelt variable.
    warnings: Vec<String>,
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

impl Sources {
    /// Collects the values from `flags`, from the environment, and from the file `path` or that of
    /// the variable `TOMBOLO_CONFIG`. `variable` looks up an environment variable.
    ///
    /// Unknown variables that begin with `TOMBOLO_` are ignored: Kubernetes sets `TOMBOLO_PORT` and
    /// others for a service named `tombolo`.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, is not TOML, or has an unknown key.
    pub fn collect(
        path: Option<&Path>,
        flags: &Flags,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, UsageError> {
        // Many tools can only set a variable to the empty string, not unset it.
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let values = |setting| variables_of(setting).filter_map(|name| variable(&name)).collect();
        let named = || variable("TOMBOLO_CONFIG").map(PathBuf::from);
        let path = path.map(Path::to_owned).or_else(named);
        // The sources are added in ascending priority, and each replaces the values of the earlier
        // ones.
        let mut given = BTreeMap::new();
        let mut warnings = Vec::new();
        let mut add = |texts: RawValues, origin: &dyn Fn(&str) -> String| {
            for (name, texts) in texts {
                let earlier = given.insert(name, (texts.clone(), origin(name)));
                if let Some((_, loser)) =
                    earlier.filter(|(old, _)| old.join(",") != texts.join(","))
                {
                    warnings.push(format!("{loser} is ignored: {} overrides it", origin(name)));
                }
            }
        };
        if let Some(path) = path {
            add(read_file(&path)?, &|name| in_file(name, &path));
        }
        let of_alias = |name| alias(name).map(values).unwrap_or_default();
        add(raw_values(of_alias), &|name| variable_of(alias(name).unwrap_or(name)));
        add(raw_values(values), &variable_of);
        add(flags.0.clone(), &|name| format!("--{name}"));
        Ok(Self { given, warnings })
    }

    /// Collects the values as [`Sources::collect`] does, with the environment of this process.
    /// Also notes misspelt variables, for [`Sources::ignored_values`].
    ///
    /// # Errors
    ///
    /// As [`Sources::collect`].
    pub fn of_process(path: Option<&Path>, flags: &Flags) -> Result<Self, UsageError> {
        let mut sources = Self::collect(path, flags, |name| env::var(name).ok())?;
        for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            if let Some(intended) = intended_variable(&name) {
                sources.warnings.push(format!(
                    "{name} is ignored: there is no such variable. Did you mean {intended}?"
                ));
            }
        }
        Ok(sources)
    }

    /// Returns a warning for each value that was given but has no effect. `config` must have been
    /// built from these sources.
    pub fn ignored_values(&self, config: &Config) -> Vec<String> {
        // A site that restarts from its snapshots waits for `bootstrap-timeout`, also with
        // `expect`.
        let may_restart_site = config.zone.is_some() && config.data_dir.is_some();
        let reasons = [
            ("snapshot-every", config.data_dir.is_none(), "nothing is saved without --data-dir"),
            ("advertise-resp", config.sentinel.is_none(), "it is used only with --sentinel"),
            ("expect", config.bootstrap, "--bootstrap overrides it"),
            ("bootstrap-timeout", config.bootstrap, "--bootstrap overrides it"),
            (
                "bootstrap-timeout",
                config.expect.is_some() && !may_restart_site,
                "--expect overrides it",
            ),
        ];
        let ignored =
            reasons.iter().filter(|(name, applies, _)| *applies && self.given.contains_key(name));
        let lines =
            ignored.map(|(name, _, why)| format!("{} is ignored: {why}", self.origin(name)));
        self.warnings.iter().cloned().chain(lines).collect()
    }

    /// Returns true if no source gives any setting.
    pub fn is_empty(&self) -> bool {
        self.given.is_empty()
    }

    /// Returns the value of `TOMBOLO_HTTP` if the only settings are variables that clients use too.
    /// `tombolo check` then checks the running node, and no configuration.
    pub fn http_of_client(&self) -> Option<&str> {
        let of_client = ["TOMBOLO_HTTP", "TOMBOLO_RESP", "TOMBOLO_PASSWORD"];
        let is_client = self.given.values().all(|(_, origin)| of_client.contains(&origin.as_str()));
        self.given.get("http").filter(|_| is_client)?.0.last().map(String::as_str)
    }

    /// Returns the source of a setting, such as `--resp` or `TOMBOLO_RESP`. It is empty if the
    /// setting was not given.
    pub(crate) fn origin(&self, name: &str) -> &str {
        self.given.get(name).map_or("", |(_, origin)| origin)
    }

    /// Parses the value of a setting, if one was given.
    pub(super) fn read<T>(
        &self,
        name: &str,
        value: &ValueType<T>,
    ) -> Result<Option<T>, UsageError> {
        self.given.get(name).map(|(texts, origin)| parse(name, texts, origin, value)).transpose()
    }

    /// Parses the value of a setting, or its default value.
    fn read_or<T>(&self, name: &str, value: &ValueType<T>, default: &str) -> Result<T, UsageError> {
        match self.read(name, value)? {
            Some(given) => Ok(given),
            None => parse(name, &[default.to_owned()], &format!("default of `{name}`"), value),
        }
    }
}

/// Names a key of the file, for error messages.
fn in_file(name: &str, path: &Path) -> String {
    format!("`{name}` in {}", path.display())
}

fn parse<T>(
    name: &str,
    texts: &[String],
    origin: &str,
    value: &ValueType<T>,
) -> Result<T, UsageError> {
    // A list is equivalent to one comma-separated text.
    let joined = texts.join(",");
    let parsed = match value.parse {
        ValueParser::One(parse) | ValueParser::Switch(parse) | ValueParser::Joined(parse) => {
            parse(&joined)
        }
        ValueParser::Each(parse) => parse(texts),
    };
    parsed.ok_or_else(|| {
        // A URL with a password, or a private key, may have been given to the wrong setting.
        let may_be_secret =
            CONFIDENTIAL.contains(&name) || joined.contains('@') || joined.contains("-----BEGIN");
        let shown =
            if may_be_secret { "the given value".to_owned() } else { format!("`{joined}`") };
        UsageError(format!("{origin}: {shown} is not valid. Expected {}", value.accepted))
    })
}

/// Collects the settings for which `values` returns at least one text.
fn raw_values(values: impl Fn(&'static str) -> Vec<String>) -> RawValues {
    let all = SETTINGS.iter().map(|setting| (setting.name, values(setting.name)));
    all.filter(|(_, values)| !values.is_empty()).collect()
}

/// Finds a setting by its key in the file, where dashes and underscores are equivalent.
pub(super) fn named(key: &str) -> Option<&'static str> {
    let name = key.replace('_', "-");
    let mut names = SETTINGS.iter().map(|setting| setting.name);
    names.find(|known| *known == name || alias(known) == Some(name.as_str()))
}

fn read_file(path: &Path) -> Result<RawValues, UsageError> {
    let unreadable =
        |error| UsageError(format!("--config: cannot read {}: {error}", path.display()));
    read_text(&std::fs::read_to_string(path).map_err(unreadable)?, path)
}

/// Options of Redis, each with the setting that replaces it. Redis takes them as keys of
/// `redis.conf` and as flags, so users try both.
const REDIS_OPTIONS: [(&str, &str); 8] = [
    ("maxmemory", "max-memory"),
    ("port", "resp"),
    ("bind", "resp"),
    ("requirepass", "password"),
    ("dir", "data-dir"),
    ("save", "snapshot-every"),
    ("replicaof", "join"),
    ("slaveof", "join"),
];

pub(super) fn read_text(text: &str, path: &Path) -> Result<RawValues, UsageError> {
    let table: toml::Table = text.parse().map_err(|source: toml::de::Error| {
        // The parser's full message quotes the file, which could reveal a secret.
        let start = source.span().map_or(0, |span| span.start);
        let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
        let reason = source.message();
        UsageError(format!(
            "--config: {} is not TOML: line {line}: {reason}. Write each setting like \
             max-memory = \"4GiB\"; the syntax of redis.conf is not supported",
            path.display()
        ))
    })?;
    let mut values = BTreeMap::new();
    for (name, value) in &table {
        // A misspelt key is an error, because ignoring it would silently leave the default in
        // place.
        let key = named(name).ok_or_else(|| {
            let advice = Setting::for_redis_option(name)
                .map(|ours| format!("Did you mean {}?", ours.name))
                .or_else(|| suggestion(name, SETTINGS.iter().map(|setting| setting.name)))
                .unwrap_or_else(|| "`tombolo serve --help` lists the settings".to_owned());
            UsageError(format!("{}: there is no key `{name}`. {advice}", path.display()))
        })?;
        let origin = in_file(key, path);
        let shapes = "a string, a number, true, false, or a list of strings";
        let wrong = || UsageError(format!("{origin}: the value must be {shapes}"));
        let value = match value {
            toml::Value::Table(tables) if key == "tables" => tables_as_texts(tables)
                .map_err(|reason| UsageError(format!("{origin}: {reason}")))?,
            other => as_texts(other).ok_or_else(wrong)?,
        };
        // TOML treats `cluster-name` and `cluster_name` as different keys, but they are one
        // setting.
        if values.insert(key, value).is_some() {
            let twice = "is given twice, in two spellings. Keep one";
            return Err(UsageError(format!("{origin} {twice}")));
        }
    }
    Ok(values)
}

/// Converts a value of the file to the texts that the flag would have.
fn as_texts(value: &toml::Value) -> Option<Vec<String>> {
    match value {
        toml::Value::String(text) => Some(vec![text.clone()]),
        toml::Value::Integer(number) => Some(vec![number.to_string()]),
        toml::Value::Boolean(truth) => Some(vec![truth.to_string()]),
        // An empty list is treated as an empty text, which only some settings accept.
        toml::Value::Array(values) if values.is_empty() => Some(vec![String::new()]),
        toml::Value::Array(values) => {
            values.iter().map(|value| value.as_str().map(str::to_owned)).collect()
        }
        _ => None,
    }
}

/// Converts the sections `[tables.NAME]` of the file to the texts that `--tables` would have.
fn tables_as_texts(tables: &toml::Table) -> Result<Vec<String>, String> {
    let is_word =
        |text: &str| !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c == ';');
    let mut texts = Vec::new();
    for (name, options) in tables {
        let Some(options) = options.as_table().filter(|_| is_word(name)) else {
            return Err(format!(
                "`{name}` is not a table. Begin each table with a line [tables.NAME], and put all \
                 other settings above the first such line"
            ));
        };
        let mut text = name.clone();
        for (key, value) in options {
            if value.is_table() {
                return Err(format!("a name with a dot needs quotes: [tables.\"{name}.{key}\"]"));
            }
            match as_texts(value).as_deref() {
                Some([argument]) if is_word(key) && is_word(argument) => {
                    text += &format!(" {key}={argument}")
                }
                _ => {
                    return Err(format!(
                        "table {name}: `{key}` must be a number, or a string without spaces and \
                         semicolons"
                    ));
                }
            }
        }
        texts.push(text);
    }
    Ok(texts)
}
