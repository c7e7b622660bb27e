//! Errors that several layers return.

use crate::model::coding::{DecodeError, EncodeError};
use crate::model::memory::mebibytes;
use crate::model::receipt::AckTimeout;
use std::time::SystemTime;
use tombolo_core::{Kind, Refused};
use tombolo_data::{Refusal, TransactionError};

/// Error of a write, an atomic operation or a transaction.
///
/// Nothing was changed, except after [`Timeout`](Self::Timeout) and [`Lost`](Self::Lost), and
/// perhaps after [`Uncertain`](Self::Uncertain). [`WriteError::is_undone`] tells these apart.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The node has not joined its cluster yet, or the table is being filled from the peers for the
    /// first time. Try again shortly.
    #[error("the node has not joined the cluster, or the table is being filled; try again shortly")]
    NotReady,
    /// Key and value together are larger than a record may be. Split the value.
    #[error("key and value are {size} bytes together, and at most {limit} are allowed")]
    TooLarge {
        /// Combined size of key and value, in bytes.
        size: usize,
        /// Maximum size of a record, in bytes.
        limit: usize,
    },
    /// The memory of this node is full, and the write needs more of it. Deletes, changes of an
    /// expiry and values that are no longer than the ones they replace are accepted. Delete
    /// records, or raise the limit on every node ([`Node::set_max_memory`]).
    ///
    /// [`Node::set_max_memory`]: crate::Node::set_max_memory
    #[error("the memory of this node is full; delete records, or raise max-memory on every node")]
    MemoryFull,
    /// The operation needs another kind of table: objects are added to and deleted from bags, and
    /// values are put into the others.
    #[error(
        "the table is kind={0}: objects are added to and deleted from kind=bag, \
         values are put into kind=set and kind=ordered_set"
    )]
    Kind(Kind),
    /// The table holds Rust values, and a call of the feature `raw` wrote other bytes, or could
    /// have. Use the methods of [`Table`](crate::Table).
    #[error(
        "the table is typed, and takes no other bytes: use the methods of its Table, such as \
         Table::transaction, or give JSON to `tombolo set` or HTTP"
    )]
    Typed,
    /// A text is not the JSON of a key or a value of a typed table.
    #[error("{0}")]
    Json(String),
    /// The table was dropped, or another node declared it differently before it was ever open here.
    /// Open the table again: a dropped table is then recreated empty.
    #[error("the table was dropped, or replaced by another node's; open it again")]
    TableDropped,
    /// The table is [paused](crate::Table::pause).
    #[error("the table is paused; wait until it moves again")]
    Paused,
    /// The node has left the cluster or had to stop. Start it again.
    #[error("the node has stopped")]
    Stopped,
    /// The table is declared `consistency=ordered`, so a write cannot be made at once. Only
    /// calls of the feature `raw` fail so.
    #[error("the leader orders the writes of this table; use a write that waits, such as `write`")]
    Ordered,
    /// The transaction needs the leader, and this node cannot execute it now. Only calls of
    /// the feature `raw` fail so.
    #[error("the write needs the leader, which is another node or busy; send it there")]
    NotLeader,

    /// The write depends on a key with concurrent values, and the table's resolver or version
    /// function has not decided them: it is missing on this node, has panicked, hangs, or keeps
    /// both, as `merge_only` does. Try again, or replace all values by a plain write or
    /// [`Table::resolve`](crate::Table::resolve).
    #[error("{}", TransactionError::Unresolved)]
    Unresolved,
    /// The write is [guarded](crate::NodeDownEvent::guarded), and would have changed the value or
    /// the expiry of a record that the node may have written after its return.
    #[error("{}", TransactionError::Spared)]
    Protected,
    /// The operation does not fit what the key holds, or the table.
    #[error(transparent)]
    Invalid(TransactionError),
    /// A key or a value cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The write depends on a value that is of another type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The leader has refused the write. Another leader would refuse it, too.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The island had no leader in time, because members are coming or going, or because this node
    /// cannot reach the leader that its peers follow. Try again.
    #[error("no node led the table in time, so nothing was changed; try again")]
    NoLeader,
    /// The table is strict, and this node has had no leader with a majority for the whole timeout.
    /// The text has the reason and the remedy.
    #[error("nothing was done: {0}")]
    NoMajority(String),
    /// The leader was asked and has not answered in time, or ended. The write may have been made,
    /// once, or may yet be: read the key before trying again.
    #[error(
        "{asked} was asked and has not answered: it may have been carried out, or may yet be; \
         read the key before trying again"
    )]
    Uncertain {
        /// Name of the node that was asked last.
        asked: String,
    },
    /// The write was made, but its result was too large to be remembered when the leader ended.
    #[error("it was carried out, but its result was lost with the leader")]
    Lost,
    /// An element has left its list, and is not of the list's type. The error has its bytes.
    #[error("the element was taken from its list: {0}")]
    Popped(DecodeError),
    /// The write was made and goes on replicating, but not all nodes acknowledged it in time. Do
    /// not repeat it: [`Table::acknowledged`](crate::Table::acknowledged) waits longer for the
    /// receipt in this error.
    #[error(transparent)]
    Timeout(#[from] AckTimeout),
}

impl WriteError {
    /// Returns true if nothing was written, and nothing will be.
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

/// Error of a read that can fail for more than the type of a record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The read needs an ordered table, and the table is of this kind.
    #[error("the table is kind={0}, whose keys are in no order; declare it kind=ordered_set")]
    NotSorted(Kind),
    /// The key of a database holds another type, such as a set instead of a map.
    #[error("the key holds another type; use another key, or remove this one")]
    OtherType,
    /// The key, the bound or the member that was asked for cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The record that was found is of another type.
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
            TransactionError::Spared => WriteError::Protected,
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

/// Reason why a node stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// Another process of this name is in the cluster and alive.
    #[error("{0}")]
    NameTaken(String),
    /// A newer process of this name took this one's place.
    #[error("a newer process took this node's name ({by}); give this one another name")]
    Superseded {
        /// Identity of the newer process.
        by: String,
    },
    /// A peer knows an earlier process of this name with a later start time. That process has
    /// ended. So either its clock was ahead, or this process's clock is behind. Start again with
    /// [`NodeBuilder::started_after`](crate::NodeBuilder::started_after).
    #[error(
        "an earlier process of this node's name started later by its clock: start this one again \
         as a later one"
    )]
    Outranked {
        /// Start time of the earlier process.
        started: SystemTime,
    },
    /// The tables of the cluster need more memory than this node may use. The node stopped joining
    /// before it ran out of memory. Give it more memory, and start it again.
    #[error(
        "the tables of the cluster do not fit into max-memory, which is {} here: give this node \
         as much memory as the others have",
        mebibytes(*limit)
    )]
    Memory {
        /// Memory limit of this node, in bytes.
        limit: u64,
    },
    /// A task that the node cannot do without has panicked. That is a bug of Tombolo.
    #[error("an internal check has failed: start the node again, and report the panic in its log")]
    Panicked,
    /// An operator has [removed](crate::admin::Admin::remove) the node. It has left in order.
    #[error("the node was removed from its cluster")]
    Removed,
    /// [`Node::leave`](crate::Node::leave) was called.
    #[error("the node left the cluster")]
    Left,
}
