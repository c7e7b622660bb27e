//! Errors that several layers return.

use crate::model::memory::mebibytes;
use std::time::SystemTime;
use tombolo_core::Kind;
use tombolo_data::{Refusal, TransactionError};

/// Error of a write that was not made. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The node has not joined its cluster yet, or the table is being filled from the peers for the
    /// first time. Wait for [`RawTable::writable`](crate::raw::RawTable::writable), or try again.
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
    /// The table was dropped, or another node declared it differently before it was ever open here.
    /// Open the table again: a dropped table is then recreated empty.
    #[error("the table was dropped, or replaced by another node's; open it again")]
    Withdrawn,
    /// The table is paused by [`RawTable::pause`](crate::raw::RawTable::pause). Wait for
    /// [`RawTable::unpaused`](crate::raw::RawTable::unpaused).
    #[error("the table is paused; wait until it moves again")]
    Paused,
    /// The node has left the cluster or had to stop. Start it again.
    #[error("the node has stopped")]
    Stopped,
    /// The table is declared `consistency=ordered`, so a write cannot be made at once. Use
    /// [`RawTable::write`](crate::raw::RawTable::write), or a typed table.
    #[error("the leader orders the writes of this table; use a write that waits, such as `write`")]
    Ordered,
    /// The transaction needs the leader, and this node cannot execute it now. Use
    /// [`RawTable::transaction`](crate::raw::RawTable::transaction).
    #[error("the write needs the leader, which is another node or busy; send it there")]
    NotLeader,
    /// The keys lie in different fragments of the table, which cannot be written in one step.
    /// Declare the table without fragments, or write the keys one by one.
    #[error("the keys lie in different fragments of the table; write them one by one")]
    Fragments,
    /// The operation does not fit what the key holds, or the table.
    #[error(transparent)]
    Invalid(TransactionError),
}

impl From<TransactionError> for WriteError {
    fn from(error: TransactionError) -> WriteError {
        match error {
            TransactionError::TooLarge { size, limit } => WriteError::TooLarge { size, limit },
            TransactionError::MemoryFull => WriteError::MemoryFull,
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
    /// [`Node::leave`](crate::Node::leave) was called.
    #[error("the node left the cluster")]
    Left,
}
