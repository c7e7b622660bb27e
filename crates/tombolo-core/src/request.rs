//! Requests to the leader of a table, and the leader's replies (rule "Requests to the leader",
//! rule "At most once").
//!
//! An atomic operation such as `INCR` must run on the leader. Suppose that node B forwards `INCR c`
//! to leader A, and the reply is lost. B sends the request again, but `c` must grow only once. So
//! every request has an id, which is replicated with the op that executes the request. Any node
//! that has the op knows that the request was executed, and repeats the stored reply.
//!
//! The ids must not pile up. Every request therefore carries a *floor*: the requester has the
//! replies to all its requests below that number, so other nodes can forget them. The technique is
//! RIFL (Lee, Park, Kejriwal, Matsushita and Ousterhout, "Implementing Linearizability at Large
//! Scale and Low Latency", SOSP 2015).
//!
//! The core treats the operation itself as opaque bytes.

use crate::causality::Dot;
use crate::id::Incarnation;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The largest reply payload, in bytes, that is replicated with its op so that a later leader can
/// repeat the reply.
pub const MAX_REMEMBERED_PAYLOAD: usize = 4_096;

/// The id of an atomic request, unique in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The process that made the request.
    pub origin: Incarnation,
    /// The sequence number of the request. The requester uses one sequence for all tables.
    pub number: u64,
}

/// An operation that a local caller submits. The node adds an id, and sends it as a [`Request`].
#[derive(Clone, PartialEq, Debug)]
pub struct NewRequest {
    /// The operation, in the encoding of `tombolo-data`.
    pub call: Arc<[u8]>,
    /// See [`Request::copies`].
    pub copies: Option<u32>,
    /// The timeout in milliseconds. It limits the wait for a leader, and the leader's wait for
    /// acknowledgements. Time in the leader's queue and the execution itself do not count.
    pub timeout: u32,
    /// See [`Request::after`].
    pub after: u64,
}

/// A request to the leader of a table.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The id of the request.
    pub id: RequestId,
    /// The lowest request number for which the requester may still await a reply. Nodes forget the
    /// requester's earlier requests.
    pub floor: u64,
    /// The number of this attempt, from 1. The requester ignores a reply that says "nothing was
    /// done" unless it is for the latest attempt, because the leader may still execute a later
    /// attempt.
    pub attempt: u32,
    /// True if another leader may already have executed the request. The receiver must not execute
    /// it: the receiver repeats the remembered reply, or else replies [`Reply::Uncertain`].
    pub is_lookup_only: bool,
    /// The sequence number of the requester's last local write. The leader executes the request
    /// only once it has that write, so the request sees the requester's earlier writes.
    pub after: u64,
    /// The operation, in the encoding of `tombolo-data`.
    pub call: Arc<[u8]>,
    /// Number of nodes that must have the write before the reply, the leader included. `None` means
    /// every node that is linked with the leader.
    pub copies: Option<u32>,
    /// Time limit of the leader's wait for acknowledgements, in milliseconds.
    pub ack_timeout: u32,
}

/// The id and the reply of an executed request. The op with its write carries them to every node,
/// so that a later leader can answer a retry without executing the request again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestRef<'a> {
    /// The id of the request.
    pub id: RequestId,
    /// The lowest request number for which the requester may still await a reply. Nodes forget the
    /// requester's earlier requests.
    pub floor: u64,
    /// The reply payload, if the operation has a result.
    pub payload: Option<&'a [u8]>,
    /// True if the payload exceeded [`MAX_REMEMBERED_PAYLOAD`], and was left out.
    pub is_payload_lost: bool,
}

/// An executed request, remembered so that no leader executes it again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutedRequest {
    /// The id of the request.
    pub id: RequestId,
    /// The lowest request number for which the requester may still await a reply. Nodes forget the
    /// requester's earlier requests.
    pub floor: u64,
    /// The write that executed the request.
    pub dot: Dot,
    /// The reply payload, if the operation has a result.
    pub payload: Option<Arc<[u8]>>,
    /// True if the payload was too large to be remembered.
    pub is_payload_lost: bool,
    /// True if the node that sends this entry in a sync has known the request for a while. The
    /// receiver then forgets the request earlier. Otherwise two nodes could remember it for ever,
    /// by sending it back and forth.
    pub old: bool,
}

/// The reply of a leader to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The request was executed.
    Executed(ExecutedReply),
    /// The request cannot be executed by any node. Nothing was done.
    Refused(Refused),
    /// The result is unknown: an earlier leader may have executed the request, but no reachable
    /// node is known to have the write. The write may be lost, or may arrive when a partition
    /// heals. The request is not executed again.
    Uncertain,
    /// The node is not the leader, or is not ready yet. Nothing was done, and the requester should
    /// retry.
    Retry,
}

/// The reply to a request that was executed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExecutedReply {
    /// The write that executed the request. `None` if there was nothing to change.
    pub dot: Option<Dot>,
    /// If the request changed nothing: the leader's last write before the request. The reply may
    /// depend on that write.
    pub read: Option<Dot>,
    /// The reply payload, if the operation has a result.
    pub payload: Option<Arc<[u8]>>,
    /// True if the payload is missing. It exceeded [`MAX_REMEMBERED_PAYLOAD`], so it was not
    /// replicated, and the first reply was lost with its leader or dropped from a full queue.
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
    /// Returns the write that the requester must have applied before it passes the reply to its
    /// caller, so that the caller can read its own write.
    ///
    /// Returns `None` if acknowledgements are missing, because the requester itself may be the node
    /// that did not get the write.
    pub fn dot(&self) -> Option<Dot> {
        match self {
            Reply::Executed(done) if done.missing.is_empty() => done.dot.or(done.read),
            _ => None,
        }
    }

    /// Returns true if the operation made a write. Such a reply is final, whichever attempt it is
    /// for.
    pub fn has_written(&self) -> bool {
        matches!(self, Reply::Executed(ExecutedReply { dot: Some(_), .. }))
    }
}

/// This node's role in the leadership of one table. The [`Node`](crate::Node) decides it, and hands
/// it to the table, which needs it for every op and request.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LeaderRole {
    /// True if this node may execute requests: it is the leader, and all its followers have granted
    /// their leader leases.
    pub serves: bool,
    /// Where this node gets the leader's ops from. `None` if this node leads, or has no leader.
    pub relay: Option<Relay>,
    /// The peers whose route to the leader passes through this node. This node forwards the
    /// leader's ops to them.
    pub children: Vec<Incarnation>,
    /// In a zonal table, the leaders of the other sites. They are the only nodes outside this site
    /// that get this node's ops (rule "Sites").
    pub remote_leaders: Vec<Incarnation>,
}

/// Says from which peer a follower gets its leader's ops. Other nodes forward the ops if the
/// follower reaches the leader only through them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relay {
    /// The leader, which is the origin of the ops.
    pub leader: Incarnation,
    /// The peer that delivers the ops: the leader itself, or the next node on the route to the
    /// leader.
    pub parent: Incarnation,
}
