//! The options of `tombolo import`.

use std::path::PathBuf;

use clap::Args;

use crate::client::NodeAddress;

/// Options of `tombolo import`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "--resp may name several nodes, with commas between them. The import goes \
    on with the next one if a node fails.\n\nExit status: 0 done or equal, 1 failed or different, \
    2 not begun.")]
pub struct ImportArgs {
    /// An RDB file, or a running server: redis://USER:PASSWORD@HOST:PORT, with TLS rediss://. All
    /// but the host may be left out.
    /// The password may also be in the variable REDISCLI_AUTH.
    pub source: String,
    /// The node to write to.
    #[command(flatten)]
    pub node: NodeAddress,
    /// Reads the source, and lists what it has and what cannot be carried. Writes nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Compares all keys and functions of both sides. Writes nothing.
    #[arg(long, conflicts_with_all = ["dry_run", "flush"])]
    pub compare: bool,
    /// Deletes all keys of the numbered databases and all functions first, once the data of the
    /// source has been checked.
    #[arg(long, conflicts_with = "merge")]
    pub flush: bool,
    /// Keeps the keys that only Tombolo has, such as those of another shard. Others are replaced.
    #[arg(long)]
    pub merge: bool,
    /// Leaves out what cannot be carried, and imports the rest.
    #[arg(long)]
    pub skip_unsupported: bool,
    /// Authority of the source's certificate [default: those of the system].
    #[arg(long, value_name = "FILE")]
    pub source_ca: Option<PathBuf>,
    /// Certificate to show to the source.
    #[arg(long, value_name = "FILE", requires = "source_key")]
    pub source_cert: Option<PathBuf>,
    /// Private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    pub source_key: Option<PathBuf>,
}
