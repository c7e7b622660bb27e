//! Definition of the command line. Values of `serve` stay text here; [`crate::config`] parses them.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::client::{Api, DEFAULT_HTTP};
use crate::config::{Flags, parse_duration, parse_size};
use crate::export::ExportArgs;
use crate::import::ImportArgs;
use crate::laws::LawsArgs;
use crate::leases::{LeasesArgs, RevokeArgs};
use crate::upgrade::UpgradeArgs;

/// The release, and the versions of the protocol that it speaks.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let (lowest, highest) = tombolo::Node::PROTOCOLS.into_inner();
    format!("{} (protocol {lowest} to {highest})", env!("CARGO_PKG_VERSION"))
});

/// The command line.
#[derive(Debug, Parser)]
#[command(
    name = "tombolo",
    version = VERSION.as_str(),
    about = "Replicated in-memory tables for any Redis client",
    after_help = "Commands that ask a node on another machine take its password from the \
        environment variable TOMBOLO_PASSWORD."
)]
pub struct Cli {
    /// Name of the user that requests to a node are made as [default: default].
    #[arg(long, global = true, value_name = "NAME", env = "TOMBOLO_USER")]
    pub user: Option<String>,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
    /// TLS towards the nodes that a command asks.
    #[command(flatten)]
    pub tls: TlsArgs,
}

/// Options of every command that asks a node.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options for nodes that serve TLS")]
pub struct TlsArgs {
    /// Reaches nodes over TLS. Their certificates are checked by the authorities of the system.
    #[arg(long, global = true)]
    pub tls: bool,
    /// Reaches nodes over TLS. Their certificates are checked by the authority in this file, such
    /// as certs/ca.pem of `tombolo certs`.
    #[arg(long, global = true, value_name = "FILE", env = "TOMBOLO_CA")]
    pub ca: Option<PathBuf>,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs one node until SIGTERM or Ctrl-C.
    // The arguments are boxed, because they are much larger than those of the other commands.
    Serve(Box<ServeArgs>),
    /// Shows the nodes, links and tables of the cluster, as one node sees them. Exit status: 0 the
    /// cluster is healthy (or another --check passes), 1 it is not, 2 the node does not reply.
    Status(AtNode<StatusArgs>),
    /// Prints the release of this program, and the versions of the protocol that it speaks.
    Version,
    /// Lists the tables, with their sizes and declarations.
    Tables(NodeArgs),
    /// Shows the cluster, its links and its busiest tables, live.
    Top(NodeArgs),
    /// Prints the value of a key.
    Get(AtNode<GetArgs>),
    /// Writes a record.
    Set(AtNode<SetArgs>),
    /// Deletes keys. Exit status 1 if one was not there.
    Del(AtNode<DelArgs>),
    /// Lists the keys of a table that match a pattern.
    Scan(AtNode<ScanArgs>),
    /// Prints the records of a table, and then every change on any node.
    Watch(AtNode<WatchArgs>),
    /// Writes the manual pages and the completions of the shells.
    Manual(ManualArgs),
    /// Starts a cluster on this machine to try Tombolo out.
    Demo(DemoArgs),
    /// Lists conflicts: writes that merges discarded, and keys that wait for a decision.
    Conflicts(AtNode<ConflictsArgs>),
    /// Decides the content of a key in conflict.
    Resolve(AtNode<ResolveArgs>),
    /// Reverts the outcome of a merge.
    Undo(AtNode<UndoArgs>),
    /// Lists the leases of a table, with their users and their numbers of records.
    Leases(AtNode<LeasesArgs>),
    /// Ends leases of any user, with their records. Exit status 1 if one was not there.
    Revoke(AtNode<RevokeArgs>),
    /// Tries a conflict function in Lua for order, grouping and repeats, without a node. Exit
    /// status: 0 it keeps these laws, 1 it does not.
    TryFunction(LawsArgs),
    /// Compares all tables of all nodes. Exit status: 0 equal, 1 different or unknown, 2 no answer.
    Verify(VerifyArgs),
    /// Previews the merge of tables that wait for an operator.
    Preview(AtNode<PreviewArgs>),
    /// Merges a table with the islands that it is kept apart from.
    Approve(AtNode<TableArgs>),
    /// Replaces the other islands' changes to a table by those of the asked node's island.
    Choose(AtNode<TableArgs>),
    /// Forgets a member that is down and does not come back, on all nodes.
    Forget(AtNode<MemberArgs>),
    /// Takes a node out of the cluster for good: it loses its vote, stops, and is forgotten. Ask
    /// another node.
    Remove(AtNode<MemberArgs>),
    /// Lets strict tables go on from one node's log, after most voters are lost for good.
    /// Acknowledged writes may be lost.
    Recover(AtNode<RecoverArgs>),
    /// Finishes a rolling upgrade.
    Upgrade(UpgradeArgs),
    /// Creates a table on all nodes.
    Create(AtNode<CreateArgs>),
    /// Alters the declaration of a table while the cluster runs. Options left out stay unchanged.
    Alter(AtNode<AlterArgs>),
    /// Drops a table with all its records, on all nodes and for good.
    Drop(AtNode<TableArgs>),
    /// Prints a new random secret for the nodes of a cluster.
    Secret,
    /// Makes certificates for nodes, which show them to clients and to each other.
    Certs(CertsArgs),
    /// Names the weaknesses of a configuration, and the risks of its cluster if the node runs.
    /// Without any setting it checks /etc/tombolo/tombolo.toml, if that exists. With --http alone
    /// or just a client's variables, it only asks that node. Exit status: 0 nothing was found, 1
    /// something was, or the node does not see its whole cluster, 2 `serve` would refuse the
    /// configuration, or that node does not answer.
    Check(Box<ServeArgs>),
    /// Backs up the tables of a running node into a file.
    Backup(AtNode<BackupArgs>),
    /// Gives each key of a backup its saved type, value and expiry, on every node.
    Restore(AtNode<RestoreArgs>),
    /// Copies the data of Redis, Valkey or KeyDB: from an RDB file, or from a running server, which
    /// it then follows until Ctrl-C.
    Import(ImportArgs),
    /// Writes the numbered databases and the functions into an RDB file for Redis or Valkey.
    Export(ExportArgs),
}

/// Options of `tombolo serve`.
///
/// All values are text here, so that flags, variables and the file share the same checks and error
/// messages.
#[derive(Args, Clone, Debug, Default)]
#[command(after_help = "Every flag but --config is also a key of that file (cluster-name or \
    cluster_name) and an environment variable (TOMBOLO_CLUSTER_NAME). Flags override variables, \
    and variables override the file.")]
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
    /// Folder of the certificates and keys.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
}

/// Subcommands of `tombolo certs`.
#[derive(Clone, Debug, Subcommand)]
pub enum CertsCommand {
    /// Makes a private authority. Clients check the nodes' certificates by its `ca.pem`.
    Init,
    /// Issues a certificate for a node.
    Issue(IssueArgs),
}

/// Options of `tombolo certs issue`.
#[derive(Args, Clone, Debug)]
pub struct IssueArgs {
    /// Name of the node, which is also a host name that clients may use.
    pub name: String,
    /// Further host name or IP address that clients use. May be repeated.
    #[arg(long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
}

/// Options of `tombolo status`.
#[derive(Args, Clone, Debug)]
pub struct StatusArgs {
    /// Prints the node's response as JSON.
    #[arg(long)]
    pub json: bool,
    /// Condition for exit status 0. The output is the same for every condition.
    #[arg(long, value_name = "CONDITION", value_enum, default_value_t = StatusCheck::Healthy)]
    pub check: StatusCheck,
    /// Waits until the condition of --check is met, and shows the progress of syncs meanwhile.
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
    /// The cluster state is `whole` or `alone`, all expected nodes are up, and neither snapshots
    /// nor strict tables have a fault.
    Healthy,
}

/// Options of a subcommand that asks one node.
#[derive(Args, Clone, Debug)]
pub struct AtNode<T: Args> {
    /// The subcommand's own options.
    #[command(flatten)]
    pub args: T,
    /// The node to ask.
    #[command(flatten)]
    pub node: NodeArgs,
}

impl<T: Args> AtNode<T> {
    /// Runs `command` with the interface of the node.
    pub fn run<R>(&self, command: fn(&Api, &T) -> R) -> R {
        command(&Api::new(&self.node.http), &self.args)
    }
}

/// Option of every subcommand that asks one node.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// HTTP address of the node to ask.
    #[arg(long, value_name = "HOST:PORT", env = "TOMBOLO_HTTP", default_value = DEFAULT_HTTP)]
    pub http: String,
}

/// Table that every node has, which Redis clients use as database 0.
const DEFAULT_TABLE: &str = "default";

/// Options of `tombolo get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// The key. A typed table takes JSON, or a string without its quotes.
    pub key: String,
    /// Table of the key.
    #[arg(long, value_name = "TABLE", default_value = DEFAULT_TABLE)]
    pub table: String,
}

/// Options of `tombolo set`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// The key. A typed table takes JSON, or a string without its quotes.
    pub key: String,
    /// The value; JSON in a typed table. A table of kind bag adds it to those that the key has.
    #[arg(allow_hyphen_values = true)]
    pub value: String,
    /// Time after which the record expires.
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
    /// Prints the values, too: the first 1,000 bytes of each.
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
    /// Plays a tour with a split, a heal and a crash. Exit status 0 only if every step succeeded.
    #[arg(long)]
    pub tour: bool,
    /// Starts three sites of two nodes, with the round trips of three continents between them.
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
    /// Reads KEY and V as base64, for bytes that are not text.
    #[arg(long)]
    pub base64: bool,
}

/// New content of a key in conflict.
#[derive(Args, Clone, Debug)]
// With this group, clap asks for exactly one of the three.
#[group(required = true, multiple = false)]
pub struct ChoiceArgs {
    /// Keeps the value written by this write. `tombolo conflicts` lists the names of the writes.
    #[arg(long, value_name = "NODE:SEQ@PROCESS")]
    pub take: Option<String>,
    /// Writes this value.
    // A value such as -5 is not an option.
    #[arg(long, value_name = "V", allow_hyphen_values = true)]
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
    /// Table of the conflict. By default, all ledgers are searched.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// Options of `tombolo verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// HTTP addresses of nodes. Further nodes are found through the first, if the distance between
    /// HTTP and cluster port is the same on all.
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "TOMBOLO_HTTP",
        default_value = DEFAULT_HTTP,
        value_delimiter = ','
    )]
    pub http: Vec<String>,
    /// Compares only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
    /// Prints the result as JSON.
    #[arg(long)]
    pub json: bool,
    /// Longest wait for writes in progress.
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
pub struct MemberArgs {
    /// Name of the member, as `tombolo status` shows it.
    pub member: String,
}

/// Options of `tombolo recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Accepts the loss. Without it, the command only says what may be lost.
    #[arg(long)]
    pub yes: bool,
}

/// Options of `tombolo create`.
#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// Name of the table.
    pub table: String,
    /// set, ordered_set or bag [default: set].
    #[arg(long, value_parser = word::<tombolo::Kind>)]
    pub kind: Option<String>,
    /// bytes, or typed for a table that Rust programs open with their types [default: bytes].
    #[arg(long, value_parser = word::<tombolo::Encoding>)]
    pub encoding: Option<String>,
    /// Database number from 1 to 15, by which Redis clients select the table. A number is free
    /// until a client has written to it.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=15))]
    pub index: Option<u8>,
    /// Removed in 0.4.0. It is parsed only to tell users so.
    #[arg(long, hide = true, value_parser = refuse_fragments)]
    pub fragments: Option<String>,
    /// The rest of the declaration.
    #[command(flatten)]
    pub declared: DeclaredArgs,
}

/// Options of `tombolo alter`.
#[derive(Args, Clone, Debug)]
pub struct AlterArgs {
    /// Name of the table.
    pub table: String,
    /// The changes.
    #[command(flatten)]
    pub declared: DeclaredArgs,
}

/// Options of `tombolo backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// File to write. An existing file is replaced once the backup is complete.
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
    /// Checks the file and reports what would be restored. Writes nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Also deletes the keys that the backup lacks. With a backup of all tables, that empties the
    /// tables that it lacks.
    #[arg(long)]
    pub exact: bool,
    /// Also restores the records of tables with owner_down=hide, which belonged to leases or nodes.
    /// They then stay until the restoring node restarts. By default such records are left alone.
    #[arg(long)]
    pub adopt: bool,
    /// Restores only this table.
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
}

/// Fields of a declaration that can be altered later.
#[derive(Args, Clone, Debug, Default, PartialEq, Serialize)]
pub struct DeclaredArgs {
    /// Policy for concurrent writes: last_writer_wins, newest, merge_only, last_version(/FIELD),
    /// last_modified, lua(NAME), resolve(NAME), ignore or larger_side_wins.
    #[arg(long, value_name = "POLICY", value_parser = word::<tombolo::Policy>)]
    pub policy: Option<String>,
    /// Treatment of records whose node is down: keep or hide.
    #[arg(long, value_name = "keep|hide", value_parser = word::<tombolo::OwnerDown>)]
    pub owner_down: Option<String>,
    /// Merge with islands that return: auto, or hold to wait for `tombolo approve`.
    #[arg(long, value_name = "auto|manual", value_parser = word::<tombolo::Merge>)]
    pub merge: Option<String>,
    /// Time to live of records that are written without an expiry. None means for ever.
    #[arg(long, value_name = "DURATION|none", value_parser = ttl)]
    #[serde(rename = "ttl_ms")]
    pub ttl: Option<u64>,
    /// Node that executes a write: eventual for the one that is asked, ordered for the leader,
    /// zonal for the leader of its site, strict for the leader of a majority that has it on disk.
    /// Only a new table can be strict.
    #[arg(long, value_name = "LEVEL", value_parser = word::<tombolo::Consistency>)]
    pub consistency: Option<String>,
    /// Bytes that the records may take on each node: 100MB, 2GiB, or none.
    #[arg(long, value_name = "SIZE|none", value_parser = max_memory)]
    pub max_memory: Option<u64>,
    /// Records to delete when the memory is full: noeviction, allkeys-lru, allkeys-lfu,
    /// allkeys-random, volatile-lru, volatile-lfu, volatile-random or volatile-ttl.
    #[arg(long, value_name = "POLICY", value_parser = word::<tombolo::Evict>)]
    pub evict: Option<String>,
}

/// Validates a word with the library's parser, and returns it unchanged for the node.
fn word<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<String, String> {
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
