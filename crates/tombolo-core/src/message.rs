//! The messages between nodes. The crate `tombolo-wire` encodes them.
//!
//! # A typical exchange
//!
//! When nodes A and B link, each sends a [`Message::TableConfig`] for each of its tables. If the
//! configs match, A *attaches* B: it sends [`Message::Attach`] with the sequence number at which
//! its ops start, and from then on sends B every op. B acknowledges each batch with one
//! [`Message::Ack`]. To get the earlier writes, B requests a sync. A's response is a `Begin`, any
//! number of `Chunk`s, and an `End` (see [`SyncBody`]). B and A do the same in the other direction.
//!
//! # Order
//!
//! The core uses two connections of a link, with no order between them. The *control* connection
//! carries what must not wait behind data: [`Message::Membership`], [`Message::Report`],
//! [`SyncBody::Offer`], [`Message::ClockRequest`] and [`Message::ClockReply`]. The *data*
//! connection carries the ops and all other messages, in this order:
//!
//! - Requests and replies ([`AtomicMessage`]) keep their position among the ops. So a request
//!   arrives after the earlier writes of its sender, and a reply after its op.
//! - The chunks and the end of a sync follow the earlier ops of their table, but later ops and
//!   messages may overtake them.
//! - All other messages keep their order among each other, and overtake queued ops.
//! - There is no order between tables.
//!
//! # Terms
//!
//! - A *pending removal* is a dot that a node has removed although its `seen` does not cover the
//!   dot yet, because the write that replaces it arrived first.
//! - A *fingerprint* is a checksum of a table's live values.
//! - A *side* is a group of nodes that reach each other during a partition. A merge of two sides is
//!   *blocked* while they do not replicate the table with each other, usually until an operator
//!   decides.
//! - A *route* is the chain of links through which a node reaches the leader.

use crate::causality::{Dot, DotSet, Dots, VersionVector};
use crate::client_lease::LeaseNotes;
use crate::config::{ConfigHistory, TableConfig};
use crate::entry::{Entry, EntryRef};
use crate::id::{Incarnation, NodeId, TableId, mix};
use crate::membership::NodeInfo;
use crate::request::{ExecutedRequest, Reply, Request, RequestId, RequestRef};
use crate::store::{ChunkPage, MalformedPage, PageRecords, RECORD_OVERHEAD, Store};
use crate::time::{Millis, Timestamp};
use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// An op: one write as it is sent to the peers (rule "Local writes"), borrowed from the buffer that
/// it was read from.
///
/// Ops normally come directly from their origin. A leader's ops are also forwarded to nodes that
/// have no link to the leader (rule "Requests to the leader").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpRef<'a> {
    /// The key that was written.
    pub key: &'a [u8],
    /// The new version. It has no value if the write is a delete.
    pub entry: EntryRef<'a>,
    /// The dots of the versions that the writer saw under the key, and that this write replaces.
    pub replaces: &'a [Dot],
    /// The writes of other origins that this op depends on. This op, and all later ops of its
    /// origin, must be applied after the writes up to these dots. The list is empty unless the
    /// writer is a leader (rule "Catching up").
    pub after: &'a [Dot],
    /// If a leader made this write for a forwarded request: the id and the result of that request
    /// (rule "Requests to the leader").
    pub request: Option<RequestRef<'a>>,
}

/// Says how often a table name was dropped (rule "Dropped tables").
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// The name of the table.
    pub name: String,
    /// The number of drops. The tables that have had this name are numbered from 0, and all with a
    /// lower number than this are dropped.
    pub generations: u32,
}

/// A message between nodes that is not an op.
#[derive(Clone, PartialEq, Debug)]
pub enum Message {
    /// Announces a table that the sender has, with its config.
    TableConfig {
        /// The table's name.
        name: String,
        /// The config of the table at the sender.
        config: TableConfig,
        /// The earlier configs of the table.
        history: ConfigHistory,
    },
    /// Announces dropped tables (rule "Dropped tables"). Sent on a new link before the tables are
    /// announced, and at every drop.
    Dropped(Vec<Dropped>),
    /// Takes back the sender's [`Message::TableConfig`]: the sender has removed its replica, which
    /// never opened, because a strict table has taken the name (rule "Strict tables"). Unlike a
    /// drop, this message leaves the receiver's replica as it is.
    Withdrawn {
        /// The table.
        table: TableId,
    },
    /// Says that the sender's next op of the table has the sequence number `seq + 1`. Sent when
    /// replication begins on a link, and again after ops were dropped from a full queue
    /// (rule "Slow peers").
    Attach {
        /// The table.
        table: TableId,
        /// The sequence number before the first op that follows.
        seq: u64,
    },
    /// The sender has applied all ops of the table that the receiver sent on this link, up to `seq`
    /// (rule "Stability").
    Ack {
        /// The table.
        table: TableId,
        /// The sequence number of the last op that is acknowledged.
        seq: u64,
    },
    /// One message of a sync, in which a node fetches the writes that it has missed (rule "Syncs").
    Sync {
        /// The table.
        table: TableId,
        /// The requester's session number for this sync. Messages of older sessions are ignored.
        session: u64,
        /// The request, or a part of the response.
        body: SyncBody,
    },
    /// Reports which writes the node `about` has applied (rule "Stability"). It has only the
    /// changes since the last report about that node on this link.
    Report {
        /// The table.
        table: TableId,
        /// The process that has the reported `seen`: the sender, or a node whose report the sender
        /// passes on.
        about: Incarnation,
        /// The components of `seen` that changed.
        seen: VersionVector,
        /// The checksum of the table's live values at the reported `seen`. Nodes with equal `seen`
        /// compare it to detect that their data differs.
        fingerprint: u64,
    },
    /// Says that the sender does not merge the table with the receiver for now, because the two are
    /// on different sides of a partition that were written independently. It also describes the
    /// sender's side, so that the policy `larger_side_wins` can choose the winner.
    MergeBlocked {
        /// The table.
        table: TableId,
        /// The number of nodes on the sender's side of the partition.
        nodes: u32,
        /// The lowest node name in the sender's side.
        lowest: String,
        /// True if the receiver must stop replicating the table with the sender, even if it has
        /// already begun. That is necessary in two cases:
        ///
        /// - An operator has made all tables block their merges, in order to preview them (see
        ///   [`Node::rehearse`](crate::Node::rehearse)).
        /// - The two nodes have meanwhile merged with different sides of a partition, and would
        ///   connect those sides without a decision.
        must_block: bool,
    },
    /// A message about the table's leader: its election, a request to it, or its reply
    /// (rule "Requests to the leader").
    Atomic {
        /// The table.
        table: TableId,
        /// The election message, request or reply.
        body: AtomicMessage,
    },
    /// The sender's progress in joining its cluster (rule "Joining a cluster"). Sent on a new link
    /// after all tables are announced, and at every change.
    Join(JoinState),
    /// The reply to a node that leaves: the sender's requests no longer depend on the receiver, so
    /// the receiver may stop (rule "Leader leases").
    Released,
    /// Gossip: entries of the sender's membership list (rule "Joining a cluster").
    Membership(Vec<NodeInfo>),
    /// A request for the receiver's wall clock time.
    ClockRequest {
        /// The sender's monotonic clock. The reply echoes it, which gives the round trip.
        sent_at: Millis,
    },
    /// The reply to [`Message::ClockRequest`].
    ClockReply {
        /// The `sent_at` of the request.
        sent_at: Millis,
        /// The wall clock of the node that replies.
        wall: Millis,
    },
}

impl Message {
    /// The table that the message is about; none if it is about the nodes.
    pub fn table(&self) -> Option<TableId> {
        match self {
            Message::TableConfig { name, .. } => Some(TableId::of(name)),
            Message::Withdrawn { table }
            | Message::Attach { table, .. }
            | Message::Ack { table, .. }
            | Message::Sync { table, .. }
            | Message::Report { table, .. }
            | Message::MergeBlocked { table, .. }
            | Message::Atomic { table, .. } => Some(*table),
            Message::Dropped(_)
            | Message::Join(_)
            | Message::Released
            | Message::Membership(_)
            | Message::ClockRequest { .. }
            | Message::ClockReply { .. } => None,
        }
    }

    /// Returns true if the message is queued in order with the ops of the data connection. Like
    /// ops, such a message is dropped when the queue overflows. That does no harm, because the
    /// requester retries.
    pub fn goes_with_ops(&self) -> bool {
        matches!(self, Message::Atomic { body, .. } if body.is_request_or_reply())
    }
}

/// The progress of a process in joining its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum JoinState {
    /// The node has found no cluster yet: none of its linked peers is `Joined`.
    #[default]
    Searching,
    /// The node is linked with a node that has joined, and is in the initial sync of its tables.
    Joining,
    /// The node has every table of the cluster, or has started a new cluster. It stays in this
    /// state during a partition.
    Joined,
}

/// The messages of one sync (rule "Syncs"). `sync/mod.rs` explains the protocol.
#[derive(Clone, PartialEq, Debug)]
pub enum SyncBody {
    /// Requests the versions that the requester lacks.
    Request(SyncRequest),
    /// Asks the requester to repeat its request with more detail.
    ///
    /// Every restart of a node adds an origin, so a table may have thousands. To stay small, a
    /// request does not list the old origins. It divides them into 256 groups, and has one checksum
    /// for each group ([`OriginDigest`]).
    ///
    /// Suppose that B requests a sync from A, and has missed a write of an old origin in group 17.
    /// A sees that the checksum of group 17 differs from its own, but cannot tell which write B
    /// lacks. So A replies with `parts: [17]`, and B repeats its request with the origins of that
    /// group listed one by one.
    NeedOrigins {
        /// The groups of origins that the next request must list, each as its index in
        /// [`OriginDigest::checksums`].
        parts: Vec<u8>,
    },
    /// Starts the response, with the responder's `seen` at that moment.
    Begin(SyncBegin),
    /// Carries some of the versions that the requester lacks.
    Chunk(Chunk),
    /// Ends the response, and says which dots were live, so that the requester can remove the dead
    /// ones.
    End(SyncEnd),
    /// Says that the sender has records which its reports do not show: another node has reclaimed
    /// them as expired, or they are the last writes of an ended process, beyond a gap. The receiver
    /// should request a sync (rule "Expired collections").
    Offer,
    /// Stops the response of this session, because the requester gets the same writes from another
    /// peer.
    Cancel,
    /// Says that the sender lacks the memory to merge the receiver's table, and has stopped
    /// replicating the table with the receiver. The receiver must stop too, until it gets a new
    /// [`Message::Attach`] from the sender (rule "Memory for a sync").
    OutOfMemory {
        /// The bytes by which the sender's memory limit is too low, at least. 0 means that the
        /// sender has enough memory again, so that only the table's config decides whether the
        /// merge stays blocked.
        missing: u64,
    },
}

/// The last message of a sync response: the responder's dots at the start of the response.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SyncEnd {
    /// The responder's live dots, by origin. An origin is left out if both nodes have the same
    /// `seen` and the same checksum for it, and the requester has reclaimed none of its dots.
    pub live: Vec<LiveSet>,
    /// The dots that the responder has removed although its `seen` does not cover them, for example
    /// because the write that replaces them arrived first. Some of them may be reclaimed rather
    /// than dead.
    pub pending_removals: Dots,
    /// The dots that the responder has freed as expired, and that are therefore not dead
    /// (rule "Expired collections").
    pub reclaimed: Dots,
    /// Facts about client leases that the responder's records do not show, because it has freed the
    /// records. An example is which leases may have lost a record (rule "Client leases").
    pub leases: LeaseNotes,
}

impl SyncEnd {
    /// Returns true if `dot` is known to have been live on the responder when its response began.
    pub(crate) fn is_live(&self, dot: Dot) -> bool {
        self.live.iter().any(|theirs| theirs.origin == dot.origin && theirs.live.contains(dot.seq))
    }

    /// Returns true if `dot` is known to be dead on the responder, whose version vector is `seen`.
    pub(crate) fn is_dead(&self, dot: Dot, seen: &VersionVector) -> bool {
        self.is_gone(dot, seen) && !dot.is_in(&self.reclaimed)
    }

    /// Returns true if `dot` is known to have been dead or reclaimed on the responder, whose
    /// version vector is `seen`.
    pub(crate) fn is_gone(&self, dot: Dot, seen: &VersionVector) -> bool {
        let theirs = self.live.iter().find(|theirs| theirs.origin == dot.origin);
        seen.covers(dot) && theirs.is_some_and(|it| !it.live.contains(dot.seq))
            || dot.is_in(&self.pending_removals)
    }
}

/// A message about a table's leader, which executes the atomic operations: its election, a request
/// to it, or its reply (rule "Requests to the leader").
#[derive(Clone, PartialEq, Debug)]
pub enum AtomicMessage {
    /// The sender's copy of the table is open for writes, so the sender may become leader.
    Ready,
    /// Sent while two sides merge after a partition, and each still has its own leader. Says
    /// whether the sender's side executes no requests until the merge has ended. If so, the
    /// receiver's side can go on executing, and may count the sender as part of its majority.
    Defer {
        /// True if the sender's side executes no request until the merge has ended.
        defers: bool,
    },
    /// Says that the sender, and the nodes that share its leader, have the writes that the receiver
    /// had when the two linked. Two nodes elect a common leader once each has sent this message.
    CaughtUp {
        /// True if the receiver is to repeat its own `CaughtUp`, in case it has sent one before.
        wants_reply: bool,
    },
    /// Announces which leader the sender follows, through which nodes, and whether it grants its
    /// leader lease.
    Following(Following),
    /// Asks the leader whether it currently executes requests.
    Probe {
        /// The version number of the requester's route to the leader ([`Following::serial`]).
        serial: u64,
    },
    /// The reply to [`AtomicMessage::Probe`].
    ProbeReply {
        /// The `serial` of the probe.
        serial: u64,
        /// True if the sender executes requests.
        serves: bool,
    },
    /// A probe, request or reply between two nodes without a link. The nodes on `path` forward it.
    Relayed {
        /// The nodes from the first sender to the final receiver.
        path: Vec<Incarnation>,
        /// The version number of the requester's route to the leader ([`Following::serial`]), or 0
        /// on the way back.
        serial: u64,
        /// The message for the last receiver.
        body: Box<AtomicMessage>,
    },
    /// An atomic request for the receiver to execute as leader.
    Request(Request),
    /// The reply to a request of the receiver.
    Reply {
        /// The id of the request.
        id: RequestId,
        /// The number of the attempt that the reply is for.
        attempt: u32,
        /// The leader's reply.
        reply: Reply,
    },
}

impl AtomicMessage {
    /// Returns true for a request or a reply, also if it is relayed.
    pub(crate) fn is_request_or_reply(&self) -> bool {
        match self {
            AtomicMessage::Request(_) | AtomicMessage::Reply { .. } => true,
            AtomicMessage::Relayed { body, .. } => body.is_request_or_reply(),
            _ => false,
        }
    }
}

/// The request of a sync. It describes what the requester has, so that the responder can send the
/// rest.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SyncRequest {
    /// The requester's `seen`.
    pub seen: VersionVector,
    /// Checksums that stand for the origins which `seen` and `checksums` omit to keep the request
    /// small. `None` if no origin is omitted.
    pub rest: Option<OriginDigest>,
    /// The requester's live dots that its `seen` does not cover.
    pub live_beyond: Dots,
    /// The checksums of the requester's live values, by origin; an absent origin has checksum 0.
    pub checksums: BTreeMap<Incarnation, u64>,
    /// The dots that the requester has freed as expired. The responder sends those that have not
    /// expired on its side, so that the requester can restore them (rule "Expired collections").
    pub reclaimed: Dots,
    /// The purpose of the response.
    pub purpose: SyncPurpose,
}

/// Checksums that stand for the origins of former nodes, which a sync request omits to stay small.
///
/// Every restart adds an origin, so a table may have thousands
/// (rule "Origins are never forgotten"), and two nodes nearly always agree about the old ones. The
/// origins are divided into 256 groups, called *parts*, with one checksum each. A request lists the
/// origins of a part only if its checksum differs on the responder.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OriginDigest {
    /// The groups whose origins the request lists one by one, so that their checksums are not
    /// compared.
    pub named_parts: Vec<u8>,
    /// One checksum for each of the 256 groups of origins.
    pub checksums: Vec<u64>,
}

/// The first message of a sync response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SyncBegin {
    /// The responder's `seen` at the start of the response, as the components that differ from the
    /// `seen` of the request. A component may also be lower than in the request.
    pub seen: BTreeMap<Incarnation, u64>,
    /// The responder's hybrid logical clock. `seen` may cover a delete whose tombstone is gone, so
    /// that no entry carries its timestamp. The requester's next write must still be newer than
    /// that delete.
    pub clock: Timestamp,
    /// The checksum of the responder's live values at the start of the response. Together with
    /// `seen`, it counts as a [`Message::Report`].
    pub fingerprint: u64,
    /// Number of entries that the requester lacks, for showing the progress of the sync.
    pub lacking: u64,
}

/// What the requester will do with a sync response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SyncPurpose {
    /// Merges the responder's table into the requester's. If the requester had blocked the merge,
    /// the request also says that it no longer does.
    #[default]
    Merge,
    /// Fills the requester's empty table from several peers at once, with one part of the keys from
    /// each. This peer sends the keys for which [`part_of`] returns `index`. The requester's `seen`
    /// does not advance at the end.
    InitialSync {
        /// Number of the part, from 0.
        index: u32,
        /// Total number of parts.
        of: u32,
    },
    /// Only inspects the response, for example to preview a merge or to estimate its size.
    Preview,
}

/// The part that `key` falls into when the keys are split into `of` parts, the same on every node.
pub fn part_of(key: &[u8], of: u32) -> u32 {
    let hash = key.iter().fold(0, |hash, byte| mix(hash ^ u64::from(*byte)));
    (hash % u64::from(of.max(1))) as u32
}

/// The dots of one origin that were live at the start of a response.
#[derive(Clone, PartialEq, Debug)]
pub struct LiveSet {
    /// The process that wrote the dots.
    pub origin: Incarnation,
    /// The live dots of the origin.
    pub live: DotSet,
}

/// One chunk of a sync response: keys with entries that the requester lacks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Chunk {
    /// The components of the responder's `seen` that advanced between the start of the response and
    /// the reading of this chunk.
    pub seen_since: VersionVector,
    /// Writes that the response may contain only in part, beyond the `seen` with which it began.
    /// That happens if the responder is itself catching up, or its table has changed during the
    /// response. The requester may show incomplete transactions until its `seen` covers these
    /// writes (rule "Catching up").
    pub high_water_mark: VersionVector,
    /// The dots that the responder has freed as expired, except those that an earlier chunk has
    /// named. No key lists them as live, but they were not deleted, so the requester must not
    /// remove its own versions for that reason (rule "Expired collections").
    pub reclaimed: Dots,
    /// The dots that the responder has removed although its `seen` does not cover them, except
    /// those that an earlier chunk has named. For example, the responder has B.9, which replaces
    /// A.4, but has never received A.4.
    ///
    /// The requester removes these versions from the keys of this chunk and of later chunks, but
    /// not from the keys of earlier chunks.
    pub pending_removals: Dots,
    /// The keys of the chunk, with their entries.
    pub keys: Vec<ChunkKey>,
    /// Blocks of a collection's elements in the store's own format. The requester lacks every
    /// record in them. They are applied after `keys`.
    pub pages: Vec<ChunkPage>,
    /// The ids and results of client requests that a leader has executed. They come in chunks of
    /// their own, before their writes. So even after an interrupted sync, a node that has such a
    /// write recognises a retry of its request.
    pub requests: Vec<ExecutedRequest>,
}

/// The versions of one record on the responder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkKey {
    /// The key.
    pub key: Box<[u8]>,
    /// The other dots of the record that are live on the responder. Their versions are not sent
    /// here, normally because the requester has seen them.
    pub others: Vec<Dot>,
    /// The entries that the requester lacks.
    pub entries: Vec<Entry>,
    /// `Some` if this is the chunk's last record of a small client key, such as a hash with a few
    /// fields. The list has the live dots of that key's records that are not sent. The requester
    /// can then update the entire key in one step.
    pub rest_of_key: Option<Vec<Dot>>,
}

impl Chunk {
    /// The number of entries of all keys and pages.
    pub(crate) fn entries(&self) -> u64 {
        let of_pages = self.pages.iter().map(|page| u64::from(page.records));
        self.keys.iter().map(|key| key.entries.len() as u64).chain(of_pages).sum()
    }

    /// The sum of the sizes of all keys and pages, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.keys.iter().map(ChunkKey::size).chain(self.pages.iter().map(ChunkPage::size)).sum()
    }

    /// Returns an equivalent chunk in which each page is unpacked into single records.
    ///
    /// # Errors
    ///
    /// If a store of the type `S` cannot read one of the pages.
    pub fn without_pages<S: Store>(&self) -> Result<Cow<'_, Chunk>, MalformedPage> {
        if self.pages.is_empty() {
            return Ok(Cow::Borrowed(self));
        }
        let mut chunk = self.clone();
        let mut records = PageRecords::default();
        for page in core::mem::take(&mut chunk.pages) {
            S::unpack_page(&page, &mut records)?;
            chunk.keys.extend(ChunkKey::all_of_page(&page, &records));
        }
        Ok(Cow::Owned(chunk))
    }
}

impl ChunkKey {
    /// Creates the item for one record, with [`ChunkKey::rest_of_key`] set to `None`.
    pub fn new(key: Box<[u8]>, others: Vec<Dot>, entries: Vec<Entry>) -> ChunkKey {
        ChunkKey { key, others, entries, rest_of_key: None }
    }

    /// Converts `page`, whose unpacked content is `records`, into one [`ChunkKey`] for each record.
    pub(crate) fn all_of_page(page: &ChunkPage, records: &PageRecords) -> Vec<ChunkKey> {
        let keys = records
            .iter()
            .map(|(key, entry)| ChunkKey::new(key.into(), Vec::new(), [entry.to_entry()].into()));
        let mut keys: Vec<ChunkKey> = keys.collect();
        if let Some(last) = keys.last_mut().filter(|_| page.is_entire_key) {
            last.rest_of_key = Some(Vec::new());
        }
        keys
    }

    /// Returns the bytes of the key and its values, plus an estimate for the metadata.
    pub fn size(&self) -> usize {
        let values = self.entries.iter().filter_map(|entry| entry.value.as_deref());
        self.key.len() + RECORD_OVERHEAD + values.map(<[u8]>::len).sum::<usize>()
    }

    /// Returns true if the responder lists `dot` as live under this key.
    pub fn lists(&self, dot: Dot) -> bool {
        self.entries.iter().any(|entry| entry.dot == dot) || self.others.contains(&dot)
    }
}

/// A node's priority in the election of a leader. The first variant wins, and the lowest node id
/// breaks ties.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LeaderPriority {
    /// The node serves clients whose requests not every node can execute, such as Redis clients.
    Preferred,
    /// The default priority.
    Ordinary,
    /// The node is leaving, is recovering from a long pause of its process, or is stuck in a
    /// request. It leads only while no other node can.
    Leaving,
}

/// A chain of links from a leader to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The leader.
    pub leader: NodeId,
    /// The leader's priority.
    pub priority: LeaderPriority,
    /// Identifies the period in which this node leads: its [`Following::serial`] when it began to
    /// lead. A leader lease that was granted for an earlier term is void.
    pub term: u64,
    /// The nodes of the chain: the leader first, and last the node that has this route.
    pub path: Vec<Incarnation>,
    /// The number of links on the path, plus a large penalty for each link that keeps breaking.
    pub cost: u32,
}

impl Route {
    /// Returns true if both routes lead to the same leader, in the same period of its leadership
    /// (`term`).
    pub(crate) fn agrees(&self, other: &Route) -> bool {
        self.term == other.term && self.path.first() == other.path.first()
    }

    /// The next node on the way to the leader; `None` for the leader's own route.
    pub(crate) fn parent(&self) -> Option<Incarnation> {
        self.path.iter().rev().nth(1).copied()
    }
}

/// A node's choice of a leader for one table, as the node announces it to its peers
/// (rule "Choosing a leader"). Each announcement replaces the previous announcement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Following {
    /// The node's leader, and the chain of links to it. `None` if the node knows of no open replica
    /// of the table, so that no node can lead.
    pub route: Option<Route>,
    /// The version number of the route: the number of times that it has changed.
    pub serial: u64,
    /// True if the node grants its leader lease, the permission for the leader to execute writes,
    /// to the next node on the route. The node thereby promises that neither it nor any node behind
    /// it on the route acts as a leader.
    ///
    /// In the leader's own announcement, true means that the leader executes requests.
    pub lease: bool,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::TableConfig { name, config, .. } => {
                write!(f, "declare {name}: {config}")
            }
            Message::Dropped(tables) => write!(f, "dropped {} tables", tables.len()),
            Message::Attach { seq, .. } => write!(f, "attach: my ops follow after {seq}"),
            Message::Ack { seq, .. } => write!(f, "acknowledge your ops up to {seq}"),
            Message::Sync { session, body, .. } => write!(f, "sync {session}: {body}"),
            Message::Report { seen, .. } => {
                write!(f, "report: `seen` moved for {} origins", seen.iter().count())
            }
            Message::MergeBlocked { nodes, lowest, .. } => {
                write!(f, "merge blocked by the side of {lowest}, {nodes} nodes")
            }
            Message::Atomic { body, .. } => write!(f, "atomic operations: {body}"),
            Message::Join(state) => f.write_str(match state {
                JoinState::Searching => "I look for a cluster",
                JoinState::Joining => "I am joining",
                JoinState::Joined => "I have joined",
            }),
            Message::Membership(nodes) => {
                let names: alloc::vec::Vec<String> =
                    nodes.iter().map(|node| alloc::format!("{}", node.id)).collect();
                write!(f, "membership: {}", names.join(", "))
            }
            Message::Withdrawn { .. } => f.write_str("I no longer have the table"),
            Message::Released => f.write_str("my requests do not need you any more"),
            Message::ClockRequest { .. } => f.write_str("which time does your wall clock show?"),
            Message::ClockReply { wall, .. } => write!(f, "my wall clock shows {} ms", wall.0),
        }
    }
}

impl fmt::Display for SyncBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SyncBody::Request(request) => {
                let origins = request.seen.iter().count();
                let purpose = match request.purpose {
                    SyncPurpose::Merge => "merge",
                    SyncPurpose::InitialSync { .. } => "initial sync",
                    SyncPurpose::Preview => "preview",
                };
                write!(f, "request ({purpose}), `seen` names {origins} origins")
            }
            SyncBody::NeedOrigins { parts } => {
                write!(f, "name more origins, {} parts", parts.len())
            }
            SyncBody::Begin(begin) => write!(f, "begin, you lack {} records", begin.lacking),
            SyncBody::Chunk(chunk) => {
                let entries = chunk.entries();
                write!(f, "chunk of {} keys", chunk.keys.len())?;
                if !chunk.pages.is_empty() {
                    write!(f, " and {} pages", chunk.pages.len())?;
                }
                write!(f, " with {entries} records")
            }
            SyncBody::OutOfMemory { missing } => write!(f, "I lack {missing} bytes to merge"),
            SyncBody::Cancel => f.write_str("stop the response"),
            SyncBody::Offer => f.write_str("I have records that my reports do not show"),
            SyncBody::End(SyncEnd { live, pending_removals, .. }) => {
                let pending: u64 = pending_removals.values().map(|dots| dots.len()).sum();
                write!(f, "end, live dots of {} origins, {pending} pending removals", live.len())
            }
        }
    }
}

impl fmt::Display for AtomicMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtomicMessage::Ready => f.write_str("my copy is open"),
            AtomicMessage::Defer { defers: true } => f.write_str("I wait for our merge"),
            AtomicMessage::Defer { defers: false } => f.write_str("I no longer wait for our merge"),
            AtomicMessage::CaughtUp { .. } => f.write_str("my side has caught up"),
            AtomicMessage::Following(following) => match &following.route {
                Some(route) => {
                    let lease = if following.lease { "with" } else { "without" };
                    let links = route.path.len().saturating_sub(1);
                    write!(f, "I follow {} over {links} links, {lease} my lease", route.leader.name)
                }
                None => f.write_str("I follow nobody"),
            },
            AtomicMessage::Probe { .. } => f.write_str("do you execute requests?"),
            AtomicMessage::ProbeReply { serves: true, .. } => f.write_str("I execute requests"),
            AtomicMessage::ProbeReply { serves: false, .. } => f.write_str("I execute no requests"),
            AtomicMessage::Relayed { body, .. } => write!(f, "relayed: {body}"),
            AtomicMessage::Request(request) => write!(f, "request {}", request.id.number),
            AtomicMessage::Reply { id, attempt, .. } => {
                write!(f, "reply to request {}, attempt {attempt}", id.number)
            }
        }
    }
}
