//! The state of the Redis clients of a simulated database, and the history of their writes that the
//! checks in `database/` use.

use crate::reference::{Applied, Command, Content, History, StreamHistory};
use crate::stream_clients::StreamClients;
use crate::workload::Workload;
use std::collections::BTreeMap;
use tombolo_core::Dot;
use tombolo_data::WatchedKeys;

/// The way in which a client sends its commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SendMode {
    /// One command after the other, without waiting for the replies.
    Pipeline,
    /// Between `MULTI` and `EXEC`.
    Exec,
    /// As calls of a Lua script, which runs without the table's lock.
    Script,
    /// As the transaction of a Rust application. It runs on the client's node, and the leader
    /// validates its reads and commits its writes.
    Proposal,
}

/// Commands that a client sends at once.
#[derive(Clone, Debug)]
pub(crate) struct ClientBatch {
    pub(crate) mode: SendMode,
    pub(crate) commands: Vec<Command>,
    pub(crate) watch: Option<Watch>,
    /// For a proposal: the time at which it ran on the client's node, and its encoded replies.
    pub(crate) proposed: Option<(u64, Vec<u8>)>,
}

/// The oracle's record of a `WATCH`.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) key: String,
    /// The content that the client's node showed when the watch began.
    pub(crate) shown: Visible,
    /// For each earlier transaction, how much of it the client's node had applied at that moment.
    pub(crate) knew: Vec<Applied>,
}

/// The content of the database, as a client of one node reads it at one time.
#[derive(Clone, Debug)]
pub(crate) struct Visible {
    pub(crate) time: u64,
    pub(crate) content: Content,
}

/// A client's write of a collection's TTL record, for example by `EXPIRE` or `PERSIST`.
pub(crate) struct TtlUpdate {
    /// The process that made the write.
    pub(crate) process: usize,
    pub(crate) dot: Dot,
    /// The elements that the process showed afterwards. The new TTL keeps these alive.
    pub(crate) elements: Vec<Dot>,
}

/// The clients of the database, and everything that they have written.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) workload: Workload,
    pub(crate) history: History,
    /// The generator of commands, and their history, if the keys are streams.
    pub(crate) of_streams: StreamClients,
    pub(crate) stream_history: StreamHistory,
    /// The writes of each transaction of the history.
    pub(crate) writes: Vec<Vec<Dot>>,
    /// For each dot in `writes`, the number of its transaction.
    pub(crate) by_dot: BTreeMap<Dot, usize>,
    pub(crate) ttl_updates: Vec<TtlUpdate>,
    /// For each key, the writes of the transactions that have compacted its counter shards.
    pub(crate) compactions: BTreeMap<String, Vec<Dot>>,
    /// For each key, the dots that one node has reclaimed and another may have kept alive.
    pub(crate) contested: BTreeMap<String, Vec<Dot>>,
    /// The content just before an idle node returned, if the schedule had such an absence.
    pub(crate) without_idle_node: Option<Content>,
    /// True during the checks at the end.
    pub(crate) has_settled: bool,
    /// The latest cluster time that any process has used, in milliseconds.
    pub(crate) latest: u64,
    /// For each process, the length of the history when the process last received a sync message.
    pub(crate) synced_at: BTreeMap<usize, usize>,
    /// For each process, the number of its store's changes at the last check.
    pub(crate) checked_at: BTreeMap<usize, u64>,
    /// For each process, the client that has sent `WATCH` and no `EXEC` yet.
    pub(crate) watching: BTreeMap<usize, (WatchedKeys, Watch)>,
}
