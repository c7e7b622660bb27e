//! Reasons why a node cannot start.

use crate::model::error::StopReason;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tombolo_discovery::AddressError;
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME};

/// An error from [`NodeBuilder::start`](crate::NodeBuilder::start). Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node cannot listen on its address, for example because the port is in use, or the
    /// address does not belong to this machine.
    #[error("cannot listen on {address} for other nodes: {error}")]
    Listen {
        /// The address to listen on.
        address: SocketAddr,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The listen address is not a loopback address, and the node has neither a secret nor a
    /// certificate. Set [`NodeBuilder::secret`](crate::NodeBuilder::secret), or
    /// [`NodeBuilder::insecure`](crate::NodeBuilder::insecure) on a trusted network.
    #[error(
        "anyone who can reach {0} could join as a node: give all nodes a `secret`, or call \
         `insecure` on a trusted network"
    )]
    Open(SocketAddr),
    /// An address given to [`NodeBuilder::join`](crate::NodeBuilder::join) is not of the form
    /// `HOST:PORT`.
    #[error("cannot join: {0}")]
    Join(AddressError),
    /// The advertised address is not `HOST:PORT`.
    #[error("cannot advertise: {0}")]
    Advertise(AddressError),
    /// The name of the node, of its zone or of the cluster is not valid.
    #[error(
        "{0:?} is not a valid name: a name has 1 to {MAX_NAME} bytes and no control characters"
    )]
    Name(String),
    /// More than 8 secrets, or more than 8 cluster names, were given.
    #[error("{count} {what} are given, and at most {MAX_ACCEPTED} are allowed")]
    TooMany {
        /// The setting with too many values: `secrets` or `cluster names`.
        what: &'static str,
        /// Number of different secrets or names.
        count: usize,
    },
    /// The TLS certificate for connections between nodes cannot be used. The message says why.
    #[error("the certificate for links to other nodes cannot be used: {0}")]
    Certificate(String),
    /// The node stopped while it was starting, for example because another running process has the
    /// same node name.
    #[error("{0}")]
    Stopped(StopReason),
    /// The node's thread or its runtime could not be created.
    #[error("cannot start the node's thread: {0}")]
    Thread(io::Error),
    /// [`NodeBuilder::on_current_runtime`](crate::NodeBuilder::on_current_runtime) was set, but the
    /// node was not started inside a Tokio runtime.
    #[error(
        "there is no Tokio runtime; start the node inside a runtime, or do not call \
         `on_current_runtime`"
    )]
    NoRuntime,
    /// The data directory cannot be used. Fix the cause, or choose another directory.
    #[error("cannot use the data directory {}: {error}", dir.display())]
    Snapshots {
        /// The data directory.
        dir: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file in the data directory is damaged, or belongs to another release or cluster. The node
    /// does not start, because starting without the file could lose its data. No file was changed.
    #[error("cannot use {} (no file was changed): {reason}", file.display())]
    Unreadable {
        /// The first file that cannot be used.
        file: PathBuf,
        /// The cause, and how to fix it.
        reason: String,
    },
    /// `ping_interval`, `node_timeout` or `suspicion_timeout` is not between 50 ms and 1 h, or
    /// `node_timeout` is less than twice `ping_interval`.
    #[error(
        "ping_interval, node_timeout and suspicion_timeout must be between 50 ms and 1 h, and \
         node_timeout must be at least twice ping_interval, so that one late reply does not close \
         a link"
    )]
    Detector,
    /// The listen address is a wildcard such as `0.0.0.0`, so the node does not know at which
    /// address other nodes can reach it. Set
    /// [`NodeBuilder::advertise`](crate::NodeBuilder::advertise).
    #[error(
        "{0} stands for every address of this machine; set `advertise` to the address that other \
         nodes should connect to"
    )]
    Unspecified(SocketAddr),
}
