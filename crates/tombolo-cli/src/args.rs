//! Defines the command line, with `clap`.
//!
//! The doc comments on the types in this file are the help texts that users see. The options of
//! `tombolo serve` stay unparsed text here. [`crate::config`] parses them, so that flags,
//! environment variables and the configuration file share the same checks.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser as _};
use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::client::{Api, CONNECTION_HEADING, DEFAULT_HTTP, NodeAddress};
use crate::config::{Flags, check_directory, parse_duration, parse_size};
use crate::export::ExportArgs;
use crate::try_function::TryFunctionArgs;

/// The release, and the versions of the protocol that it speaks.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let (lowest, highest) = tombolo_node::Node::PROTOCOLS.into_inner();
    format!("{} (protocol {lowest} to {highest})", env!("CARGO_PKG_VERSION"))
});

/// The command line.
#[derive(Debug, Parser)]
#[command(
    name = "tombolo",
    version = VERSION.as_str(),
    about = "A Redis-compatible in-memory store that replicates to every node"
)]
pub struct Cli {
    /// ACL user to log in as [default: default].
    #[arg(long, global = true, value_name = "NAME", env = "TOMBOLO_USER")]
    #[arg(help_heading = CONNECTION_HEADING)]
    pub user: Option<String>,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
    /// The TLS options for connections to nodes.
    #[command(flatten)]
    pub tls: TlsArgs,
}

/// Options of every command that connects to a node.
#[derive(Args, Clone, Debug)]
pub struct TlsArgs {
    /// Uses TLS, and verifies the node with the system's CAs.
    #[arg(long, global = true, help_heading = CONNECTION_HEADING)]
    pub tls: bool,
    /// Uses TLS, and verifies the node with this CA certificate.
    ///
    /// For example, certs/ca.pem from `tombolo certs init`.
    #[arg(long, global = true, value_name = "FILE", env = "TOMBOLO_CA")]
    #[arg(help_heading = CONNECTION_HEADING)]
    // The default parser refuses an empty `TOMBOLO_CA`, even for commands that do not use it.
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub ca: Option<PathBuf>,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs a node until SIGTERM or Ctrl-C.
    // The arguments are boxed, because they are much larger than those of the other commands.
    Serve(Box<ServeArgs>),
    /// Shows the nodes, links and tables of the cluster.
    ///
    /// The output is the view of one node. Exit status: 0 if the cluster is healthy (or the
    /// condition of --check is met), 1 if not, 2 if the node does not reply.
    Status(AtNode<StatusArgs>),
    /// Prints the release and the protocol versions that it supports.
    Version,
    /// Lists the tables with their database numbers, sizes and settings.
    Tables(NodeArgs),
    /// Shows the links and the busiest tables, updated every second.
    Top(NodeArgs),
    /// Prints the value of a key.
    Get(AtNode<GetArgs>),
    /// Sets the value of a key.
    Set(AtNode<SetArgs>),
    /// Deletes keys.
    ///
    /// Exit status: 1 if a key did not exist.
    Del(AtNode<DelArgs>),
    /// Lists the keys of a table that match a pattern.
    Scan(AtNode<ScanArgs>),
    /// Prints the keys of a table, and then every change.
    Watch(AtNode<WatchArgs>),
    /// Writes the man pages and shell completions to a directory.
    Manual(ManualArgs),
    /// Starts a temporary cluster on this machine, to try Tombolo.
    Demo(DemoArgs),
    /// Lists unresolved conflicts, and the values that merges discarded.
    ///
    /// A conflict arises when nodes write different values to one key concurrently, for example on
    /// two sides of a network partition.
    Conflicts(AtNode<ConflictsArgs>),
    /// Chooses the value of a key that has an unresolved conflict.
    Resolve(AtNode<ResolveArgs>),
    /// Restores a value that a merge discarded.
    Undo(AtNode<UndoArgs>),
    /// Lists the leases of a table.
    ///
    /// A lease is a timer that a client keeps renewing. When the lease ends, the records written
    /// with it disappear.
    Leases(AtNode<LeasesArgs>),
    /// Ends leases, and deletes their records.
    ///
    /// The leases may belong to any user. Exit status: 1 if a lease did not exist.
    Revoke(AtNode<RevokeArgs>),
    /// Tests a Lua conflict function, without a node.
    ///
    /// Nodes may merge values in any order, in any grouping, and more than once. This command
    /// checks that the function's result does not depend on any of these. Exit status: 0 if the
    /// function passes, 1 if not.
    TryFunction(TryFunctionArgs),
    /// Checks that all nodes have the same data.
    ///
    /// Exit status: 0 if all tables are equal, 1 if a table differs or could not be compared, 2 if
    /// no node replies.
    Verify(VerifyArgs),
    /// Shows what a blocked merge would change.
    ///
    /// After a network partition, the merge of a table is blocked if the table has merge=manual or
    /// policy=ignore. Each side serves its own data until you run `tombolo approve` or `tombolo
    /// choose`.
    Preview(AtNode<PreviewArgs>),
    /// Lets a blocked merge proceed, keeping the writes of both sides.
    ///
    /// The table's conflict policy decides each key that both sides changed.
    Approve(AtNode<TableArgs>),
    /// Ends a blocked merge by keeping only this node's side.
    ///
    /// The changes that the other sides made to the table are discarded, and recorded in the
    /// conflict log. Use --http to select a node of the side that you want to keep.
    Choose(AtNode<TableArgs>),
    /// Stops waiting for a node that is down and will not come back.
    ///
    /// All nodes free what they kept for that node, and the node loses its vote in strict tables.
    /// Writes that only the forgotten node had are lost unless it returns with its data. Do not use
    /// this command in a network partition, where the node may still be running.
    Forget(AtNode<NodeNameArgs>),
    /// Removes a node from the cluster permanently.
    ///
    /// The node loses its vote in strict tables, stops, and is forgotten. It cannot start again
    /// with its data directory. Send the command to another node than the one to remove.
    Remove(AtNode<RemoveArgs>),
    /// Restarts strict tables after most voters are lost (can lose writes).
    ///
    /// The strict tables continue from the log of one node. Acknowledged writes that only the lost
    /// voters had are lost. Do not use this command in a network partition: wait for the partition
    /// to heal.
    Recover(AtNode<RecoverArgs>),
    /// Finishes a rolling upgrade.
    Upgrade(UpgradeArgs),
    /// Creates a table on all nodes.
    ///
    /// The command also succeeds if the table already exists with the same settings.
    Create(AtNode<CreateArgs>),
    /// Changes the settings of a table while the cluster runs.
    ///
    /// Settings that you do not give stay unchanged.
    Alter(AtNode<AlterArgs>),
    /// Deletes a table and all its data permanently, on all nodes.
    Drop(AtNode<TableArgs>),
    /// Generates a random cluster secret.
    Secret,
    /// Creates a CA and TLS certificates for nodes.
    Certs(CertsArgs),
    /// Checks a node's settings and its cluster for risks.
    ///
    /// Give the same settings as to `tombolo serve`. If that node is running, the command also
    /// lists the risks of its cluster. Without any setting, it checks /etc/tombolo/tombolo.toml, if
    /// that file exists. With only --http, or only the environment variables of a client, it checks
    /// only the running node's cluster.
    ///
    /// Exit status: 0 if no problem was found; 1 if a problem was found, or the node cannot reach
    /// all other nodes; 2 if `tombolo serve` would refuse the settings, or the node given by --http
    /// alone does not reply.
    Check(Box<ServeArgs>),
    /// Saves the tables of a running node to a file.
    Backup(AtNode<BackupArgs>),
    /// Restores the keys of a backup on all nodes.
    ///
    /// Each key in the backup gets its saved type, value and expiry. Other keys stay, unless you
    /// add --exact.
    Restore(AtNode<RestoreArgs>),
    /// Copies data from Redis, Valkey or KeyDB.
    ///
    /// The source is an RDB file or a running server. The import follows the writes of a running
    /// server until you press Ctrl-C.
    Import(ImportArgs),
    /// Writes an RDB file for Redis or Valkey.
    ///
    /// The file contains the numbered databases and the functions.
    Export(ExportArgs),
}

/// Options of `tombolo serve`.
///
/// All values are text here, so that flags, variables and the file share the same checks and error
/// messages.
#[derive(Args, Clone, Debug, Default)]
#[command(
    after_help = "Every setting also works as a key in the --config file (cluster-name) and as \
                  an\nenvironment variable (TOMBOLO_CLUSTER_NAME). Flags override variables, which \
                  override the file."
)]
pub struct ServeArgs {
    /// Configuration file in TOML, with the same keys as the flags.
    #[arg(long, value_name = "FILE.toml")]
    pub config: Option<PathBuf>,
    /// One flag for each setting.
    #[command(flatten)]
    pub settings: Flags,
    /// Stops the node when its standard input closes, as it does when the parent process ends.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

/// Options of `tombolo certs`.
#[derive(Args, Clone, Debug)]
pub struct CertsArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: CertsCommand,
    /// Directory of the certificates and keys.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    #[arg(value_parser = PathBufValueParser::new().try_map(check_directory))]
    pub dir: PathBuf,
}

/// Subcommands of `tombolo certs`.
#[derive(Clone, Debug, Subcommand)]
pub enum CertsCommand {
    /// Creates a private CA, whose `ca.pem` verifies the nodes' certificates.
    Init,
    /// Issues a certificate for a node.
    Issue(IssueArgs),
}

/// Options of `tombolo certs issue`.
#[derive(Args, Clone, Debug)]
pub struct IssueArgs {
    /// Name of the node, which is also a host name that clients may use.
    pub name: String,
    /// Another host name or IP address of the node; may be repeated.
    #[arg(long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
}

/// Options of `tombolo status`.
#[derive(Args, Clone, Debug)]
pub struct StatusArgs {
    /// Prints the node's response as JSON.
    #[arg(long)]
    pub json: bool,
    /// Condition for exit status 0.
    ///
    /// The output is the same for every condition.
    #[arg(long, value_name = "CONDITION", value_enum, default_value_t = StatusCheck::Healthy)]
    pub check: StatusCheck,
    /// Waits until the condition of --check is met, and shows sync progress.
    ///
    /// Exits with 2 if the node does not reply, except with --check alive.
    #[arg(long)]
    pub wait: bool,
}

/// A condition that `tombolo status` reports in its exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StatusCheck {
    /// The node replies.
    Alive,
    /// All tables of the node are synced and writable. Other nodes may be down.
    Synced,
    /// The cluster state is `healthy` or `alone`, all expected nodes are up, and neither snapshots
    /// nor strict tables have a fault.
    Healthy,
}

/// Options of a subcommand that connects to one node.
#[derive(Args, Clone, Debug)]
pub struct AtNode<T: Args> {
    /// The subcommand's own options.
    #[command(flatten)]
    pub args: T,
    /// The node to connect to.
    #[command(flatten)]
    pub node: NodeArgs,
}

impl<T: Args> AtNode<T> {
    /// Runs `command` with a client for the node that `--http` names.
    pub fn run<R>(&self, command: fn(&Api, &T) -> R) -> R {
        command(&Api::new(&self.node.http), &self.args)
    }
}

/// Option of every subcommand that connects to one node.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// HTTP address of the node.
    #[arg(long, value_name = "HOST:PORT", env = "TOMBOLO_HTTP", default_value = DEFAULT_HTTP)]
    #[arg(help_heading = CONNECTION_HEADING)]
    pub http: String,
}

/// Table that every node has, which Redis clients use as database 0.
const DEFAULT_TABLE: &str = "default";

/// Options of `tombolo get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// The key (in a typed table: JSON, or a string without quotes).
    pub key: String,
    /// Table of the key.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo set`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// The key (in a typed table: JSON, or a string without quotes).
    pub key: String,
    /// The value (in a typed table: JSON).
    ///
    /// In a table of kind bag, the value is added to the key's other values.
    #[arg(allow_hyphen_values = true)]
    pub value: String,
    /// Time to live, such as 30s or 5m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Table of the key.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo del`.
#[derive(Args, Clone, Debug)]
pub struct DelArgs {
    /// The keys.
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<String>,
    /// Table of the keys.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo scan`.
#[derive(Args, Clone, Debug)]
pub struct ScanArgs {
    /// Pattern for the keys, as in Redis: user:*
    #[arg(default_value = "*")]
    pub pattern: String,
    /// Also prints the first 1,000 bytes of each value.
    #[arg(long)]
    pub values: bool,
    /// Table to search.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo watch`.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// Pattern for the keys, as in Redis: user:*
    #[arg(default_value = "*")]
    pub pattern: String,
    /// Table to watch.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo manual`.
#[derive(Args, Clone, Debug)]
pub struct ManualArgs {
    /// Directory to write to, such as /usr/local/share.
    pub directory: PathBuf,
}

/// Options of `tombolo demo`.
#[derive(Args, Clone, Debug)]
pub struct DemoArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Runs a guided tour with a network partition, a merge and a crash.
    ///
    /// Exit status: 0 only if every step succeeded.
    #[arg(long)]
    pub tour: bool,
    /// Starts three sites of two nodes, with intercontinental latency between them.
    #[arg(long, conflicts_with_all = ["tour", "nodes"])]
    pub zones: bool,
    /// Redis port of the first node. Its HTTP and cluster ports are the next two; each further
    /// node's ports are ten higher.
    // The limit leaves room for the ports of nine nodes.
    #[arg(long, hide = true, default_value_t = 7379,
        value_parser = clap::value_parser!(u16).range(1..=65000))]
    pub base_port: u16,
}

/// Options of `tombolo conflicts`.
#[derive(Args, Clone, Debug)]
pub struct ConflictsArgs {
    /// Shows only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
    /// Prints the node's response as JSON.
    #[arg(long)]
    pub json: bool,
}

/// Options of `tombolo resolve`.
#[derive(Args, Clone, Debug)]
pub struct ResolveArgs {
    /// Name of the table.
    pub table: String,
    /// The key in conflict.
    pub key: String,
    /// New content of the key.
    #[command(flatten)]
    pub choice: ChoiceArgs,
    /// Reads KEY and VALUE as base64, for binary data.
    #[arg(long)]
    pub base64: bool,
}

/// New content of a key in conflict.
#[derive(Args, Clone, Debug)]
// With this group, clap requires exactly one of the three.
#[group(required = true, multiple = false)]
pub struct ChoiceArgs {
    /// Keeps the value of this write, as listed by `tombolo conflicts`.
    #[arg(long, value_name = "NODE:SEQ@PROCESS")]
    pub take: Option<String>,
    /// Writes this value.
    // A value such as -5 is not an option.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub value: Option<String>,
    /// Deletes the key.
    #[arg(long)]
    pub delete: bool,
}

/// Options of `tombolo undo`.
#[derive(Args, Clone, Debug)]
pub struct UndoArgs {
    /// Identifier of the conflict, as listed by `tombolo conflicts`.
    pub id: String,
    /// Table of the conflict [default: search all tables].
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// Options of `tombolo verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// HTTP addresses of the nodes.
    ///
    /// One address is enough if, on every node, the HTTP port has the same offset from the port for
    /// other nodes.
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "TOMBOLO_HTTP",
        default_value = DEFAULT_HTTP,
        value_delimiter = ','
    )]
    #[arg(help_heading = CONNECTION_HEADING)]
    pub http: Vec<String>,
    /// Compares only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
    /// Prints the result as JSON.
    #[arg(long)]
    pub json: bool,
    /// Maximum time to wait for writes that are still replicating.
    #[arg(long, value_name = "DURATION", default_value = "10s",
        value_parser = parse_duration)]
    pub within: Duration,
}

/// Options of `tombolo preview`.
#[derive(Args, Clone, Debug)]
pub struct PreviewArgs {
    /// Shows only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// Options of `tombolo approve`, `tombolo choose` and `tombolo drop`.
#[derive(Args, Clone, Debug)]
pub struct TableArgs {
    /// Name of the table.
    pub table: String,
}

/// Options of `tombolo forget` and `tombolo remove`.
#[derive(Args, Clone, Debug)]
pub struct NodeNameArgs {
    /// Name of the node, as `tombolo status` shows it.
    #[arg(value_name = "NODE")]
    pub name: String,
}

/// Options of `tombolo remove`.
#[derive(Args, Clone, Debug)]
pub struct RemoveArgs {
    /// The node to remove.
    #[command(flatten)]
    pub node: NodeNameArgs,
    /// Also succeeds if the cluster has no such node, so that a script can repeat the command.
    #[arg(long)]
    pub if_exists: bool,
}

/// Options of `tombolo leases`.
#[derive(Args, Clone, Debug)]
pub struct LeasesArgs {
    /// Name of the table.
    pub table: String,
    /// Lists only the leases of this user.
    #[arg(long, value_name = "USER")]
    pub of: Option<String>,
    /// Prints the leases as a JSON array.
    #[arg(long)]
    pub json: bool,
}

/// Options of `tombolo revoke`.
#[derive(Args, Clone, Debug)]
pub struct RevokeArgs {
    /// Name of the table.
    pub table: String,
    /// Ids of the leases, as `tombolo leases` lists them.
    #[arg(required = true, value_name = "ID")]
    pub ids: Vec<String>,
}

/// Options of `tombolo upgrade`.
#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: UpgradeCommand,
    /// HTTP address of the node.
    #[arg(long, global = true, value_name = "HOST:PORT", help_heading = CONNECTION_HEADING)]
    #[arg(env = "TOMBOLO_HTTP", default_value = DEFAULT_HTTP)]
    pub http: String,
}

/// The subcommands of `tombolo upgrade`.
#[derive(Clone, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Switches the cluster to the protocol version of the new release.
    ///
    /// Run this command once every node runs the new release. Afterwards, no node can be
    /// downgraded. The command also succeeds if the cluster already uses that protocol version.
    Finish,
}

/// Options of `tombolo recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Accepts the loss of writes; without it, the command only explains the risk.
    #[arg(long)]
    pub yes: bool,
}

/// Options of `tombolo create`.
#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// Name of the table.
    pub table: String,
    /// set, ordered_set (sorted keys) or bag (several values per key) [default: set].
    #[arg(long, value_parser = validated_text::<tombolo_node::Kind>)]
    pub kind: Option<String>,
    /// bytes, or typed for a table of Rust values [default: bytes].
    #[arg(long, value_parser = validated_text::<tombolo_node::Encoding>)]
    pub encoding: Option<String>,
    /// Database number for SELECT, from 1 to 15.
    ///
    /// A number is free until a client has written to that database.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=15))]
    pub index: Option<u8>,
    /// Removed in 0.4.0. It is parsed only to tell users so.
    #[arg(long, hide = true, value_parser = refuse_fragments)]
    pub fragments: Option<String>,
    /// The rest of the table's configuration.
    #[command(flatten)]
    pub config: TableConfigArgs,
}

/// Options of `tombolo alter`.
#[derive(Args, Clone, Debug)]
pub struct AlterArgs {
    /// Name of the table.
    pub table: String,
    /// The changes.
    #[command(flatten)]
    pub config: TableConfigArgs,
}

/// Options of `tombolo backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// File to write; an existing file is replaced once the backup is complete.
    pub file: PathBuf,
    /// Backs up only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// Options of `tombolo restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// File to read.
    pub file: PathBuf,
    /// Checks the file and shows what would be restored, without writing.
    #[arg(long)]
    pub dry_run: bool,
    /// Also deletes the keys that are not in the backup.
    ///
    /// With a backup of all tables, this also empties the tables that are not in the backup.
    #[arg(long)]
    pub exact: bool,
    /// Also restores the records of tables with owner_down=hide.
    ///
    /// These records belonged to leases or nodes, and are skipped by default. With this option,
    /// they stay until the node that restores them restarts.
    #[arg(long)]
    pub adopt: bool,
    /// Restores only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// The settings of a table that can be altered later.
#[derive(Args, Clone, Debug, Default, PartialEq, Serialize)]
pub struct TableConfigArgs {
    /// Conflict policy, which decides between concurrent writes to a key.
    ///
    /// One of last_writer_wins, newest, merge_only, last_version(/FIELD), last_modified, lua(NAME),
    /// resolve(NAME), ignore or larger_side_wins.
    #[arg(long, value_name = "POLICY", value_parser = validated_text::<tombolo_node::Policy>)]
    pub policy: Option<String>,
    /// Whether to hide a record while its node or lease is down.
    #[arg(long, value_name = "keep|hide", value_parser = validated_text::<tombolo_node::OwnerDown>)]
    pub owner_down: Option<String>,
    /// After a network partition: merge at once, or wait for `tombolo approve`.
    #[arg(long, value_name = "auto|manual", value_parser = validated_text::<tombolo_node::Merge>)]
    pub merge: Option<String>,
    /// Default time to live, for keys written without an expiry.
    ///
    /// With none, such keys never expire.
    #[arg(long, value_name = "DURATION|none", value_parser = ttl)]
    #[serde(rename = "ttl_ms")]
    pub ttl: Option<u64>,
    /// Consistency mode: eventual, ordered, zonal or strict.
    ///
    /// In `eventual`, every node executes writes itself. In `ordered`, one leader executes every
    /// write. In `zonal`, each site has a leader. In `strict`, a majority of the voters stores
    /// every write on disk. Only a new table can be strict.
    #[arg(long, value_name = "MODE", value_parser = validated_text::<tombolo_node::Consistency>)]
    pub consistency: Option<String>,
    /// Memory limit of the table on each node, such as 100MB or 2GiB.
    #[arg(long, value_name = "SIZE|none", value_parser = max_memory)]
    pub max_memory: Option<u64>,
    /// Eviction policy when memory is full, as in Redis.
    ///
    /// One of noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu,
    /// volatile-random or volatile-ttl.
    #[arg(long, value_name = "POLICY", value_parser = validated_text::<tombolo_node::Evict>)]
    pub evict: Option<String>,
}

/// Checks that `text` parses as a `T`, and returns the text unchanged, to be sent to the node.
fn validated_text<T: std::str::FromStr<Err: std::fmt::Display>>(
    text: &str,
) -> Result<String, String> {
    text.parse::<T>().map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// Parses a size into bytes. 0 stands for `none`, which removes the limit.
fn max_memory(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    let size = parse_size(text).filter(|bytes| *bytes > 0);
    size.ok_or_else(|| "use a whole number of bytes, such as 500000, 100MB or 2GiB, or none".into())
}

/// Parses a time to live into milliseconds. 0 stands for `none`, which removes it.
fn ttl(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    let duration = parse_duration(text).map_err(|error| error + ", or none")?;
    Ok(duration.as_millis() as u64)
}

fn refuse_fragments(_: &str) -> Result<String, &'static str> {
    Err(tombolo_server::FRAGMENTS_REMOVED)
}

/// Options of `tombolo import`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "--resp takes several nodes, separated by commas. If a node fails, the \
                        import continues with the next.\n\nExit status: 0 imported (or equal, with \
                        --compare), 1 failed (or different), 2 could not start.")]
pub struct ImportArgs {
    /// An RDB file, or a running server as redis://USER:PASSWORD@HOST:PORT.
    ///
    /// Only the host is required. For TLS, write rediss://. You can also set the password in the
    /// environment variable REDISCLI_AUTH.
    pub source: String,
    /// The node to write to.
    #[command(flatten)]
    pub node: NodeAddress,
    /// Lists what the source contains and what is unsupported, without writing.
    #[arg(long)]
    pub dry_run: bool,
    /// Compares all keys and functions of the source and Tombolo, without writing.
    #[arg(long, conflicts_with_all = ["dry_run", "flush"])]
    pub compare: bool,
    /// Deletes all keys of the numbered databases and all functions first.
    ///
    /// Nothing is deleted until the data of the source has been checked.
    #[arg(long, conflicts_with = "merge")]
    pub flush: bool,
    /// Keeps the keys that only Tombolo has, and overwrites the others.
    #[arg(long)]
    pub merge: bool,
    /// Skips unsupported data, and imports the rest.
    #[arg(long)]
    pub skip_unsupported: bool,
    /// CA certificate to verify the source with [default: the system's CAs].
    #[arg(long, value_name = "FILE")]
    pub source_ca: Option<PathBuf>,
    /// Client certificate to present to the source.
    #[arg(long, value_name = "FILE", requires = "source_key")]
    pub source_cert: Option<PathBuf>,
    /// Private key for --source-cert.
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    pub source_key: Option<PathBuf>,
}
