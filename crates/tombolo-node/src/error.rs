//! The errors of writes, of reads, and of starting a node, and the reasons why a node stops.
//!
//! They are defined here because several layers of the crate return them. The crate `tombolo`
//! re-exports the public ones, so their documentation is written for applications.

use crate::acknowledgement::AckTimeout;
use crate::encoding::error::{DecodeError, EncodeError};
use crate::memory::mebibytes;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::SystemTime;
use tombolo_core::{AdminError, CreateTableError, Kind, Refused};
use tombolo_data::{Refusal, TransactionError};
use tombolo_io::discovery::AddressError;
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME};

/// An error from a write, an atomic operation or a transaction.
///
/// Most errors mean that nothing was changed. The exceptions are [`Timeout`](Self::Timeout),
/// [`Lost`](Self::Lost) and [`Popped`](Self::Popped), where the write was applied, and
/// [`Uncertain`](Self::Uncertain), where it may have been. [`WriteError::is_undone`] tells these
/// cases apart.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The node has not joined its cluster yet, or the table is still in its initial sync from the
    /// other nodes. Retry shortly.
    #[error(
        "the node has not joined the cluster yet, or the table is in its initial sync; try again \
         shortly"
    )]
    NotReady,
    /// The key and the value together exceed the size limit of a record, 64 MiB. Split the value.
    #[error("key and value are {size} bytes together, and at most {limit} are allowed")]
    TooLarge {
        /// Combined size of key and value, in bytes.
        size: usize,
        /// Maximum size of a record, in bytes.
        limit: usize,
    },
    /// This node has reached its memory limit, and the write needs more memory. Delete records, or
    /// raise the limit on every node with [`Node::set_max_memory`](crate::Node::set_max_memory).
    ///
    /// The node still accepts deletes, TTL updates, and values that are no larger than the ones
    /// they replace.
    #[error(
        "the memory of this node is full, so nothing was written; delete keys, or raise the \
         memory limit (max-memory) on every node"
    )]
    MemoryFull,
    /// The operation does not fit the table's kind. Either it is an operation for bags (tables with
    /// several values for each key) and the table is not a bag, or the reverse. Contains the
    /// table's kind.
    #[error(
        "this operation does not work on a table with kind={0}: a bag has operations to add and \
         remove single values, and kind=set and kind=ordered_set have operations to put a key's \
         value"
    )]
    Kind(Kind),
    /// The table stores Rust values, and a method of `tombolo_node::RawTable` tried to write
    /// arbitrary bytes. Use the methods of `Table` instead.
    #[error(
        "the table is typed, so it does not accept raw bytes: use the methods of its Table, such \
         as Table::transaction"
    )]
    Typed,
    /// A key or value for a typed table was given as JSON, and that JSON is not valid for the
    /// table.
    #[error("{0}")]
    Json(String),
    /// The table was dropped, or was replaced by a table that another node created with a different
    /// configuration at the same time. Open the table again. A dropped table is then created anew,
    /// empty.
    #[error(
        "the table was dropped, or replaced by another node's table of the same name; open it again"
    )]
    TableDropped,
    /// The table is paused on this node, and the write timed out before the
    /// pause ended.
    #[error("the table is paused on this node, so nothing was written; try again after the pause")]
    Paused,
    /// The node has left the cluster or has stopped. [`Node::stopped`](crate::Node::stopped)
    /// returns the reason. Start a new node.
    #[error("the node has stopped")]
    Stopped,
    /// A synchronous write method was called on an `ordered` table. The writes of such a table must
    /// go through the leader, so they need an asynchronous method. Only methods of
    /// `tombolo_node::RawTable` return this error.
    #[error(
        "writes to this table go through the leader, so they cannot be applied immediately; use \
         an asynchronous method, such as `write`"
    )]
    Ordered,
    /// The transaction must run on the leader, and this node cannot execute it now. Only methods of
    /// `tombolo_node::RawTable` return this error.
    #[error(
        "only the leader can execute this write, and this node is not the leader or is busy; send \
         the write to the leader"
    )]
    NotLeader,

    /// The write depends on the value of a key that has an unresolved conflict: the key was written
    /// concurrently, and no value has been chosen. That happens if the table's conflict function is
    /// missing on this node, has panicked or hangs, or if the policy keeps all values, as
    /// `merge_only` does.
    ///
    /// Retry, or replace the conflicting values with a plain write or with
    /// `Table::resolve`.
    #[error("{}", TransactionError::Unresolved)]
    Unresolved,
    /// An `on_node_down` hook, writing through its [guarded](crate::NodeDownEvent::guarded) handle,
    /// tried to change the value or expiry of a protected record. A record is protected if the node
    /// that went down may have written it after coming back. The record is unchanged.
    #[error("{}", TransactionError::Protected)]
    Protected,
    /// The operation is not valid for the key's current value, or for this table. For example, it
    /// increments a value that is not a number.
    #[error(transparent)]
    Invalid(TransactionError),
    /// A key or a value cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The write depends on a stored value that cannot be decoded as the handle's type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The leader refused the write. [`Refused`] says why.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// No leader was available before the timeout, because nodes are joining or leaving, or because
    /// this node cannot reach the leader that its peers follow. Nothing was changed, so it is safe
    /// to retry.
    #[error("the table had no leader before the timeout, so nothing was changed; try again")]
    NoLeader,
    /// The table is strict, and this node could not reach a leader with a majority before the
    /// timeout. Nothing was changed. The message says why, and how to fix it.
    #[error("nothing was done: {0}")]
    NoMajority(String),
    /// The write was sent to the leader, which failed or did not reply in time. The write may or
    /// may not take effect, now or later, but at most once. Read the key before you retry.
    #[error(
        "no reply from {leader}; the write may or may not take effect; read the key before trying \
         again"
    )]
    Uncertain {
        /// The name of the node that the write was last sent to.
        leader: String,
    },
    /// The write was applied, but its return value is lost. The leader failed before it replied,
    /// and the value was too large to be stored for a repeated request. Do not repeat the write.
    #[error(
        "the write took effect, but its result was lost when the leader failed; do not repeat the \
         write"
    )]
    Lost,
    /// An element was removed from its list, but cannot be decoded as the list's element type. The
    /// error contains the element.
    #[error("the element was removed from its list, but cannot be decoded: {0}")]
    Popped(DecodeError),
    /// The write was applied and continues to replicate, but not all required nodes acknowledged it
    /// in time. Do not repeat the write. To wait longer, pass the receipt in this error to
    /// `Table::acknowledged`.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
}

impl WriteError {
    /// Returns true if the write had no effect and never will, so that it is safe to retry.
    pub fn is_undone(&self) -> bool {
        !matches!(
            self,
            WriteError::Uncertain { .. }
                | WriteError::Lost
                | WriteError::Popped(_)
                | WriteError::Timeout(_)
        )
    }
}

/// An error from a read of a range, of a prefix, or of a key in a `Database`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The read needs a table that is sorted by key. Contains the
    /// table's actual kind.
    #[error(
        "the keys of the table are not sorted (kind={0}); use a table whose definition has \
         `.sorted()`"
    )]
    NotSorted(Kind),
    /// The key holds another data type, such as a set instead of a map. Redis calls this error
    /// `WRONGTYPE`.
    #[error("the key holds a value of another type; use another key, or remove this key first")]
    OtherType,
    /// The given key, bound or member cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The stored record cannot be decoded as the handle's type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl From<ReadError> for WriteError {
    fn from(error: ReadError) -> WriteError {
        match error {
            ReadError::NotSorted(kind) => WriteError::Kind(kind),
            ReadError::OtherType => WriteError::Invalid(TransactionError::WrongType),
            ReadError::Encode(error) => WriteError::Encode(error),
            ReadError::Decode(error) => WriteError::Decode(error),
        }
    }
}

impl From<TransactionError> for WriteError {
    fn from(error: TransactionError) -> WriteError {
        match error {
            TransactionError::TooLarge { size, limit } => WriteError::TooLarge { size, limit },
            TransactionError::MemoryFull => WriteError::MemoryFull,
            TransactionError::Unresolved => WriteError::Unresolved,
            TransactionError::Protected => WriteError::Protected,
            other => WriteError::Invalid(other),
        }
    }
}

impl From<Refusal> for WriteError {
    fn from(refusal: Refusal) -> WriteError {
        match refusal {
            Refusal::Paused => WriteError::Paused,
            Refusal::NotLeader => WriteError::NotLeader,
            Refusal::MemoryFull => WriteError::MemoryFull,
            Refusal::Changed => unreachable!("such a transaction is run again"),
        }
    }
}

/// The reason why a node stopped, from [`Node::stopped`](crate::Node::stopped).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// Another running process in the cluster has the same node name.
    #[error("{0}")]
    NameTaken(String),
    /// A newer process with the same node name has replaced this one.
    #[error("a newer process has taken this node's name ({by}); give each node a unique name")]
    Superseded {
        /// Identity of the newer process.
        by: String,
    },
    /// The node was restarted, but its start time is earlier than that of its previous process. The
    /// peers accept only the newest process of a node name, so they refuse this process. Either the
    /// clock of the previous process was ahead, or this machine's clock is behind. Start the node
    /// again, and pass `started` to
    /// [`NodeBuilder::started_after`](crate::NodeBuilder::started_after).
    #[error(
        "an earlier process with this node's name has a later start time, because one of the two \
         clocks was wrong; start this node again, with a later start time"
    )]
    Outranked {
        /// Start time of the earlier process.
        started: SystemTime,
    },
    /// The cluster's tables do not fit within this node's memory limit, so the node stopped while
    /// it was joining. Raise the limit, and start the node again.
    #[error(
        "the tables of the cluster do not fit into this node's max-memory of {}; give this node \
         as much memory as the other nodes have",
        mebibytes(*limit)
    )]
    Memory {
        /// Memory limit of this node, in bytes.
        limit: u64,
    },
    /// An essential task of the node panicked. This is a bug in Tombolo.
    #[error(
        "an internal check has failed, which is a bug in Tombolo; restart the node, and report \
         the panic from its log"
    )]
    Panicked,
    /// An operator [removed](crate::admin::Admin::remove) the node from the cluster. It has shut
    /// down cleanly.
    #[error("the node was removed from its cluster")]
    Removed,
    /// [`Node::leave`](crate::Node::leave) was called.
    #[error("the node left the cluster")]
    Left,
}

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

/// An error from a change to the *catalog*, the list of strict tables in the Raft log. Creating or
/// dropping a strict table is such a change. After `Uncertain` and `Stopped`, the change may or may
/// not have been made. After any other error, it was not made.
#[derive(Debug)]
#[cfg_attr(not(feature = "strict"), expect(dead_code))]
pub(crate) enum CatalogError {
    /// See [`WriteError::NoMajority`].
    NoMajority(String),
    /// See [`WriteError::Uncertain`].
    Uncertain(String),
    /// The state of the cluster does not allow the change. The message says how to fix that.
    Refused(String),
    /// The table cannot be created, for example because it exists with another configuration.
    CreateTable(CreateTableError),
    Stopped,
}

impl From<WriteError> for CatalogError {
    fn from(error: WriteError) -> CatalogError {
        match error {
            WriteError::NoMajority(why) => CatalogError::NoMajority(why),
            WriteError::Uncertain { leader } => CatalogError::Uncertain(leader),
            WriteError::Stopped => CatalogError::Stopped,
            other => CatalogError::Refused(other.to_string()),
        }
    }
}

impl From<CatalogError> for AdminError {
    fn from(error: CatalogError) -> AdminError {
        match error {
            CatalogError::NoMajority(why) => AdminError::NoMajority(why),
            CatalogError::Uncertain(leader) => AdminError::Uncertain(leader),
            CatalogError::Refused(why) => AdminError::Cluster(why),
            CatalogError::CreateTable(error) => AdminError::Cluster(error.to_string()),
            CatalogError::Stopped => AdminError::Cluster("the node has stopped".to_owned()),
        }
    }
}
