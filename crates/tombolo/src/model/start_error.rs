//! Reasons why a node cannot start.

use crate::model::error::StopReason;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tombolo_discovery::AddressError;
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME};

/// Reason why a node could not start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The address to listen on is taken, or does not belong to this machine.
    #[error("cannot listen on {address} for other nodes: {error}")]
    Listen {
        /// The address to listen on.
        address: SocketAddr,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The node would listen beyond the loopback interface without credentials.
    #[error(
        "anyone who reaches {0} could join as a node: give all nodes a `secret`, or call \
         `insecure` on a trusted network"
    )]
    Open(SocketAddr),
    /// An address to join is not `HOST:PORT`.
    #[error("cannot join: {0}")]
    Join(AddressError),
    /// The advertised address is not `HOST:PORT`.
    #[error("cannot advertise: {0}")]
    Advertise(AddressError),
    /// The name of the node, of its zone or of the cluster is not valid.
    #[error("{0:?} cannot be a name: it takes 1 to {MAX_NAME} bytes without control characters")]
    Name(String),
    /// The builder accepts more secrets or cluster names than a handshake can carry.
    #[error("{count} {what} are given, and at most {MAX_ACCEPTED} are allowed")]
    TooMany {
        /// The setting with too many values: `secrets` or `cluster names`.
        what: &'static str,
        /// Number of different secrets or names.
        count: usize,
    },
    /// The certificate for other nodes cannot be used.
    #[error("the certificate for other nodes cannot be used: {0}")]
    Certificate(String),
    /// The peers refused the node: another process of its name is alive, or is newer.
    #[error("{0}")]
    Stopped(StopReason),
    /// The node's thread or its runtime could not be created.
    #[error("cannot start the node's thread: {0}")]
    Thread(io::Error),
    /// The node was to run [on the current runtime](crate::NodeBuilder::on_current_runtime), and
    /// there is none.
    #[error("there is no Tokio runtime; start the node in one, or without on_current_runtime")]
    NoRuntime,
    /// The directory for snapshots cannot be used. Repair it, or choose another.
    #[error("cannot keep snapshots in {}: {error}", dir.display())]
    Snapshots {
        /// The snapshot directory.
        dir: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file in the data directory is damaged, or is of another release or cluster. Starting
    /// without it could lose its data.
    #[error("cannot use {}, and changed no file: {reason}", file.display())]
    Unreadable {
        /// The first file that cannot be used.
        file: PathBuf,
        /// The cause, and the remedy.
        reason: String,
    },
    /// The timeouts of the failure detector are out of range, or inconsistent with each other.
    #[error(
        "ping_interval, node_timeout and suspicion_timeout must lie between 50 ms and 1 h, and \
         node_timeout must be at least twice ping_interval, or one late answer breaks a link"
    )]
    Detector,
    /// The listening address stands for all addresses of the machine, so the node does not know
    /// which one other nodes can dial. Set [`advertise`](crate::NodeBuilder::advertise).
    #[error("{0} stands for every address of this machine: say with `advertise` which to dial")]
    Unspecified(SocketAddr),
}
