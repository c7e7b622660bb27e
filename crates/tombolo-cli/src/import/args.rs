//! The options of `tombolo import`.

use std::path::PathBuf;

use clap::Args;

use crate::client::NodeAddress;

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
