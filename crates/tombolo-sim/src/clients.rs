//! The state of a simulated database's clients, and of its oracle.

use crate::model::{Applied, Command, Content, History, StreamHistory};
use crate::stream_clients::StreamClients;
use crate::workload::Workload;
use std::collections::BTreeMap;
use tombolo_core::Dot;
use tombolo_data::Watched;

/// The way in which a client sends its commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SendMode {
    /// One command after the other, without waiting for the replies.
    Pipeline,
    /// Between `MULTI` and `EXEC`.
    Exec,
    /// As calls of a Lua script, which runs without the table's lock.
    Script,
    /// As a Rust program's transaction, which runs on the client's node. The leader validates it.
    Proposal,
}

/// Commands that a client sends at once.
#[derive(Clone, Debug)]
pub(crate) struct ClientBatch {
    pub(crate) form: SendMode,
    pub(crate) commands: Vec<Command>,
    pub(crate) watch: Option<Watch>,
    /// The time at which a proposal ran, and its answer.
    pub(crate) proposed: Option<(u64, Vec<u8>)>,
}

/// The oracle's record of a `WATCH`.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) key: String,
    /// The content that the client's node showed when the watch began.
    pub(crate) shown: Visible,
    /// That node's knowledge of each transaction.
    pub(crate) knew: Vec<Applied>,
}

/// The content of the database, as a client of one node reads it at one time.
#[derive(Clone, Debug)]
pub(crate) struct Visible {
    pub(crate) time: u64,
    pub(crate) content: Content,
}

/// A client's write of a lifetime.
pub(crate) struct TtlUpdate {
    /// The process that made it.
    pub(crate) process: usize,
    pub(crate) dot: Dot,
    /// The members that this process showed afterwards.
    pub(crate) members: Vec<Dot>,
}

/// The clients of the database, and everything that they have written.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) workload: Workload,
    pub(crate) history: History,
    /// The source of the commands, and their history, if the keys are streams.
    pub(crate) of_streams: StreamClients,
    pub(crate) stream_history: StreamHistory,
    /// The writes of each transaction of the history.
    pub(crate) writes: Vec<Vec<Dot>>,
    /// The transaction of each of these writes.
    pub(crate) by_dot: BTreeMap<Dot, usize>,
    pub(crate) renewals: Vec<TtlUpdate>,
    /// For each key, the writes of the transactions that have folded its sums.
    pub(crate) folds: BTreeMap<String, Vec<Dot>>,
    /// For each key, the dots that one node has reclaimed and another may have kept alive.
    pub(crate) contested: BTreeMap<String, Vec<Dot>>,
    /// The content before the return of a node that no client wrote to.
    pub(crate) without_idle_node: Option<Content>,
    /// True during the checks at the end.
    pub(crate) has_settled: bool,
    /// The latest time that any process has had.
    pub(crate) latest: u64,
    /// For each process, the length of the history when it last got a part of a sync.
    pub(crate) synced_at: BTreeMap<usize, usize>,
    /// For each process, the number of its store's changes at the last check.
    pub(crate) checked_at: BTreeMap<usize, u64>,
    /// For each process, the client that has sent `WATCH` and no `EXEC` yet.
    pub(crate) watching: BTreeMap<usize, (Watched, Watch)>,
}
