//! The simulator's records of requests to the leader, in each stage: received, running, executed
//! and replied to.

use crate::clients::ClientBatch;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{Dot, Entry, Incarnation, Millis, Refused, Reply, Request, RequestId, TableId};
use tombolo_data::{AtomicOp, ReadWriteSet};

/// A request that a process has received, and not executed yet.
pub(crate) struct ReceivedRequest {
    pub(crate) table: TableId,
    /// The process that gets the reply.
    pub(crate) requester: Incarnation,
    pub(crate) request: Request,
    /// The transaction of a long call that has run, and waits for its commit.
    pub(crate) running: Option<RunningCall>,
}

/// The transaction of a long call, between its run and its commit.
pub(crate) struct RunningCall {
    pub(crate) read_write_set: ReadWriteSet,
    pub(crate) output: Result<Vec<u8>, Refused>,
    pub(crate) time: Millis,
    /// The keys that the procedure read, each with the entry that the core showed at that moment.
    pub(crate) reads: Vec<(u8, Option<Entry>)>,
}

impl ReceivedRequest {
    pub(crate) fn new(table: TableId, requester: Incarnation, request: Request) -> ReceivedRequest {
        ReceivedRequest { table, requester, request, running: None }
    }
}

/// A request that the leader has executed, and has not replied to yet.
#[derive(Clone, Debug)]
pub struct PendingReply {
    pub(crate) table: TableId,
    pub(crate) requester: Incarnation,
    pub(crate) id: RequestId,
    pub(crate) dot: Dot,
    pub(crate) payload: Option<Arc<[u8]>>,
    pub(crate) is_payload_lost: bool,
    pub(crate) attempt: u32,
}

/// The history of an atomic request: its executions and its reply.
#[derive(Clone, Debug)]
pub struct RequestState {
    /// The process that sent the request.
    pub(crate) process: usize,
    pub(crate) table: TableId,
    /// The operation, if the request has only one.
    pub(crate) operation: Option<AtomicOp>,
    /// The commands, if the request is that of a database's client.
    pub(crate) batch: Option<ClientBatch>,
    /// The reply payload of each execution, by the dot of its last write.
    pub(crate) payloads: BTreeMap<Dot, Arc<[u8]>>,
    /// The writes that executed the request, each with the process that made it.
    pub executed_by: Vec<(Dot, usize)>,
    /// The reply that the client got.
    pub(crate) reply: Option<Reply>,
}

/// All requests that were ever made.
pub type Requests = BTreeMap<RequestId, RequestState>;
