//! Atomic operations (rule 12): requests to the leader of a table, and its replies.
//!
//! A request is data, so that it can be sent, and sent again: the core does not look into it.
//! Its id travels with the op that
//! executes it. A node that has the op knows that the request was executed, and does not execute it
//! again.
//!
//! Ids are forgotten early: every request names its *floor*, the number below which its asker has
//! all replies (after RIFL: Lee, Park, Kejriwal, Matsushita and Ousterhout, "Implementing
//! Linearizability at Large Scale and Low Latency", SOSP 2015).

use crate::causality::Dot;
use crate::id::Incarnation;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// Size limit in bytes of a result that travels with its op, so that a later leader can repeat the
/// reply.
pub const MAX_REMEMBERED_PAYLOAD: usize = 4_096;

/// The id of an atomic request, unique in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The process that made the request.
    pub origin: Incarnation,
    /// Sequence number of the request among those of its asker, over all tables.
    pub number: u64,
}

/// A caller's wish for an operation, from which its node makes a [`Request`].
#[derive(Clone, PartialEq, Debug)]
pub struct NewRequest {
    /// The work to do, as `tombolo-data` encodes it.
    pub call: Arc<[u8]>,
    /// As [`Request::copies`].
    pub copies: Option<u32>,
    /// Time limit in milliseconds of the wait for a leader, and of the leader's wait for
    /// acknowledgements. The leader's work and its queue do not count.
    pub timeout: u32,
    /// As [`Request::after`].
    pub after: u64,
}

/// A request to the leader of a table.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// Number of the attempt. A reply that nothing was done counts only for the latest attempt,
    /// because an earlier attempt may still be in flight.
    pub attempt: u32,
    /// True if another leader may have executed the request. It is then answered from memory, or
    /// as uncertain, and never executed.
    pub is_lookup_only: bool,
    /// Sequence number of the asker's own last write, which the leader must have first.
    pub after: u64,
    /// The work to do, as `tombolo-data` encodes it.
    pub call: Arc<[u8]>,
    /// Number of nodes that must have the write before the reply, the leader included. `None` means
    /// every node that is linked with the leader.
    pub copies: Option<u32>,
    /// Time limit of the leader's wait for acknowledgements, in milliseconds.
    pub ack_timeout: u32,
}

/// The part of a request that travels with the op that executes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestRef<'a> {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// The result to return to the asker, if the operation has one.
    pub payload: Option<&'a [u8]>,
    /// True if the result is too large to be remembered: more than [`MAX_REMEMBERED_PAYLOAD`].
    pub is_payload_lost: bool,
}

/// An executed request, remembered so that no leader executes it again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutedRequest {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// The write that executed the request.
    pub dot: Dot,
    /// The result to return to the asker, if the operation has one.
    pub payload: Option<Arc<[u8]>>,
    /// True if the result was too large to be remembered.
    pub is_payload_lost: bool,
    /// True if the sender will soon forget the request.
    pub old: bool,
}

/// The answer of a leader to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The request was executed.
    Executed(ExecutedReply),
    /// The request cannot be executed by any node. Nothing was done.
    Refused(Refused),
    /// The outcome is unknown: a leader that is gone may have executed the request, and no node of
    /// this island is known to have the write. The write may be lost, or may arrive when another
    /// island joins. The request is not executed again.
    Uncertain,
    /// The node is not the leader, or is not ready yet. Nothing was done, and the asker should
    /// retry.
    Retry,
}

/// The reply to a request that was executed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExecutedReply {
    /// The write that executed the request. `None` if there was nothing to change.
    pub dot: Option<Dot>,
    /// The leader's last write before a request that changed nothing. The answer may depend on it.
    pub read: Option<Dot>,
    /// The answer for the asker.
    pub payload: Option<Arc<[u8]>>,
    /// True if the result is lost. The result had more than [`MAX_REMEMBERED_PAYLOAD`], and the leader that
    /// executed the request ended before it could reply, or its reply was dropped from a full
    /// queue.
    pub is_payload_lost: bool,
    /// Names of the nodes that are known to have the write, besides the leader.
    pub by: Arc<[String]>,
    /// Names of the nodes that the leader waited for, but that did not acknowledge the write.
    pub missing: Vec<String>,
}

/// The reason why the leader refused an atomic operation, a transaction or a procedure such as a
/// script. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Neither the leader nor this node has a procedure of this name.
    #[error("neither the leader nor this node can run the procedure; register it on every node")]
    NoProcedure,
    /// The procedure ended with a panic, and its message is in the leader's log.
    #[error("the procedure panicked on the leader; the leader's log has the panic message")]
    Panicked,
    /// Other writers changed the keys that the operation had read, on every attempt. It is safe to
    /// retry.
    #[error("other writers changed the same keys at every attempt; try again")]
    Contended,
    /// A key that the request depends on has changed.
    #[error("a key that the request depends on has changed")]
    Changed,
    /// The leader or this node does not have enough free memory for the writes.
    #[error("the memory is full; delete keys, or give every node more memory")]
    Memory,
    /// The leader cancelled the procedure, because it had made no progress for too long. Or the
    /// leader did not start a long procedure, because four others still hang in the same table.
    #[error("the procedure made no progress on the leader, and was cancelled; nothing was written")]
    Overdue,
    /// The request needs more memory than the leader allows for one client. Split it into smaller
    /// requests.
    #[error(
        "the call needs more memory than a node allows for one client; split it into smaller calls"
    )]
    TooLarge,
    /// The procedure reads a key with an unresolved conflict, which the application's conflict
    /// function must merge first. So the procedure must run on the calling node, but it is not
    /// registered there.
    #[error(
        "the procedure reads a key with an unresolved conflict, so it must run on this node; \
         nothing was written; register the procedure on every node"
    )]
    UnresolvedConflict,
}

impl Refused {
    /// All refusals, in the order of their numbers.
    pub const ALL: [Refused; 8] = [
        Refused::NoProcedure,
        Refused::Panicked,
        Refused::Changed,
        Refused::Memory,
        Refused::Overdue,
        Refused::TooLarge,
        Refused::Contended,
        Refused::UnresolvedConflict,
    ];

    /// Returns the index of this variant in [`Refused::ALL`]. The leader of a strict table sends
    /// this number in its reply.
    pub fn number(&self) -> usize {
        match self {
            Refused::NoProcedure => 0,
            Refused::Panicked => 1,
            Refused::Changed => 2,
            Refused::Memory => 3,
            Refused::Overdue => 4,
            Refused::TooLarge => 5,
            Refused::Contended => 6,
            Refused::UnresolvedConflict => 7,
        }
    }
}

impl Reply {
    /// The write that the asker must have before it hands the reply to its caller. A reply that
    /// reports missing acknowledgements promises no write, because the asker may be what is
    /// missing.
    pub fn dot(&self) -> Option<Dot> {
        match self {
            Reply::Executed(done) if done.missing.is_empty() => done.dot.or(done.read),
            _ => None,
        }
    }

    /// Returns true if the operation made a write. Such a reply counts for every attempt of the
    /// request.
    pub fn has_written(&self) -> bool {
        matches!(self, Reply::Executed(ExecutedReply { dot: Some(_), .. }))
    }
}

/// This node's part in the leadership of a table, as the node machine has decided it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LeaderRole {
    /// True if this node leads its island and holds the leases, so that it executes requests.
    pub serves: bool,
    /// The place of this node on the way of the leader's ops; `None` unless another node leads.
    pub relay: Option<Relay>,
    /// The peers that follow the leader through this node, which passes ops on to them.
    pub children: Vec<Incarnation>,
    /// The leaders of other sites. No other far peer gets this node's ops (rule 21).
    pub remote_leaders: Vec<Incarnation>,
}

/// The way of the leader's ops through a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relay {
    /// The origin of the ops.
    pub leader: Incarnation,
    /// The peer from which they come: the leader, or a node that is nearer to it.
    pub parent: Incarnation,
}
