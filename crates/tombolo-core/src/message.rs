//! All messages between nodes.
//!
//! A link between two nodes has two lanes, with no order between the lanes. The *data* lane carries
//! [`Message::Dropped`], [`Message::Declare`], [`Message::Join`], [`Message::Attach`], ops,
//! [`Message::Ack`], [`Message::Sync`], [`Message::MergeBlocked`], [`Message::Atomic`] and
//! [`Message::Released`]; the *control* lane carries what must not wait behind them:
//! [`Message::Membership`], [`Message::Report`], [`SyncBody::Offer`], [`Message::ClockRequest`] and
//! [`Message::ClockReply`].
//!
//! Requests and replies ([`AtomicMessage`]) keep their place among the ops, so that a request comes
//! after the earlier writes of its sender, and a reply after the op. The chunks and the end of
//! a sync follow the earlier ops of their table, and later ops and messages may overtake them. All
//! other messages keep their order, and overtake ops that wait. Tables have no order among them.
//!
//! When two nodes link, each declares its tables. A node that receives a matching declaration
//! attaches the table: it announces where its new ops start, sends those ops on the link, and
//! requests a sync. A response is `SyncBegin`, any number of `Chunk`s, `Done`. Each batch of ops is
//! acknowledged by one cumulative sequence number.

use crate::causality::{Dot, DotSet, Dots, VersionVector};
use crate::client_lease::LeaseNotes;
use crate::config::{ConfigHistory, TableConfig};
use crate::entry::{Entry, EntryRef};
use crate::id::{Incarnation, NodeId, TableId, mix};
use crate::membership::NodeInfo;
use crate::request::{ExecutedRequest, Reply, Request, RequestId, RequestRef};
use crate::store::Store;
use crate::store::page::{ChunkPage, MalformedPage, PageRecords, RECORD_OVERHEAD};
use crate::time::{Millis, Timestamp};
use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// One op, borrowed from the buffer that it was read from (rule 2). Ops come from their origin.
/// Only those of a leader are passed on, to the nodes that have no link to it (rule 12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpRef<'a> {
    /// The key that was written.
    pub key: &'a [u8],
    /// The event.
    pub entry: EntryRef<'a>,
    /// The dots that the writer saw under the key and supersedes.
    pub replaces: &'a [Dot],
    /// Writes of other origins that this op and the later ones of its origin follow: of each
    /// origin, those up to the dot. Only a leader names any (rule 16).
    pub after: &'a [Dot],
    /// The request that the op executes, if it executes one (rule 12).
    pub request: Option<RequestRef<'a>>,
}

/// The generations of a table that were dropped (rule 14).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// The name of the table.
    pub name: String,
    /// The number of generations: all below this number are dropped.
    pub generations: u32,
}

/// A message between nodes that is not an op.
#[derive(Clone, PartialEq, Debug)]
pub enum Message {
    /// Announces a table that the sender has, with its declaration.
    Declare {
        /// The table's name.
        name: String,
        /// The declaration of the table at the sender.
        config: TableConfig,
        /// The earlier declarations of the table.
        history: ConfigHistory,
    },
    /// Announces dropped tables (rule 14). Sent on a new link before the tables are declared, and
    /// at every drop.
    Dropped(Vec<Dropped>),
    /// The sender's ops of the table that follow on this lane start after `seq`. Sent again after
    /// ops were dropped from a full queue (rule 13).
    Attach {
        /// The table.
        table: TableId,
        /// The sequence number before the first op that follows.
        seq: u64,
    },
    /// The sender has applied the receiver's ops of the table up to `seq`, as far as they were sent
    /// on this link (rule 6).
    Ack {
        /// The table.
        table: TableId,
        /// The sequence number of the last op that is acknowledged.
        seq: u64,
    },
    /// A step of anti-entropy (rule 4).
    Sync {
        /// The table.
        table: TableId,
        /// The asker's session number for this sync. Messages of older sessions are ignored.
        session: u64,
        /// The request, or a part of the response.
        body: SyncBody,
    },
    /// The changes of the `seen` of `about` since the last report about it on this link (rule 6).
    Report {
        /// The table.
        table: TableId,
        /// The process that has the reported `seen`: the sender, or a member whose report the
        /// sender passes on.
        about: Incarnation,
        /// The components of `seen` that changed.
        seen: VersionVector,
        /// The table's fingerprint at the reported `seen`.
        fingerprint: u64,
    },
    /// The sender holds its table apart from the receiver's, or takes no sync from it, because both
    /// were written independently. The message also describes the sender's island, for the policy
    /// `larger_side_wins`.
    MergeBlocked {
        /// The table.
        table: TableId,
        /// Number of nodes in the sender's island.
        nodes: u32,
        /// The lowest node name in the sender's island.
        lowest: String,
        /// True if the receiver must hold its table too, even if it replicates with the sender: in
        /// a rehearsal, or because the two have taken the sides of different islands.
        must_block: bool,
    },
    /// A message about the atomic operations on the table (rule 12).
    Atomic {
        /// The table.
        table: TableId,
        /// The lease message, request or reply.
        body: AtomicMessage,
    },
    /// The sender's progress in joining its cluster (rule 1). Sent on a new link after all tables
    /// are declared, and at every change.
    Join(JoinState),
    /// The answer to a goodbye: the sender's requests do not depend on the receiver any more
    /// (rule 12).
    Released,
    /// The members that the sender knows (rule 1).
    Membership(Vec<NodeInfo>),
    /// A request for the receiver's wall clock time.
    ClockRequest {
        /// The sender's steady clock, to be sent back.
        sent_at: Millis,
    },
    /// The answer to [`Message::ClockRequest`].
    ClockReply {
        /// The sender's steady clock from the request, echoed back.
        sent_at: Millis,
        /// The wall clock of the node that answers.
        wall: Millis,
    },
}

impl Message {
    /// Returns true if the message is queued in order with the ops of the data lane. Like ops, such
    /// a message is dropped when the queue overflows. Nothing is lost, because the asker retries.
    pub fn goes_with_ops(&self) -> bool {
        matches!(self, Message::Atomic { body, .. } if body.is_request_or_reply())
    }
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

/// The progress of a process in joining its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum JoinState {
    /// The node is linked with no node that has joined.
    #[default]
    Searching,
    /// The node is linked with a node that has joined, and its tables are being filled.
    Joining,
    /// The node has every table of the cluster, or has begun the cluster. It stays in this state
    /// during a split.
    Joined,
}

/// The steps of one sync.
#[derive(Clone, PartialEq, Debug)]
pub enum SyncBody {
    /// Rule 4a: the request for the entries that the asker lacks.
    Request(SyncRequest),
    /// The digest differs for some origins that the request omitted. The asker must ask again, and
    /// name all origins of these digest parts.
    NeedOrigins {
        /// The parts of the digest that must be named in full.
        parts: Vec<u8>,
    },
    /// Rule 4b: the start of the response, with the responder's `seen` at the capture.
    Begin(SyncBegin),
    /// Rule 4c: one chunk of the entries that the asker lacks.
    Chunk(Chunk),
    /// Rule 4d: the end of the response.
    End(SyncEnd),
    /// Rule 18: the sender holds records that another node has reclaimed. The receiver should
    /// ask for a sync.
    Offer,
    /// Rule 4f: the requester gets the same writes from another peer. The responder stops sending
    /// the response of this session.
    Cancel,
    /// Rule 19: the sender cannot merge the receiver's table, and holds its own apart from it. The
    /// receiver must do the same, until the sender attaches again.
    OutOfMemory {
        /// Bytes by which the sender's memory limit is too low, at least. With 0 it has room again,
        /// and the table's declaration decides about the hold.
        missing: u64,
    },
}

/// The last message of a sync response: the responder's dots at the capture.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SyncEnd {
    /// The live dots of the origins whose `seen` or checksum differed, or of which the asker has
    /// reclaimed dots.
    pub live: Vec<LiveSet>,
    /// The dots that were removed ahead, which may be reclaimed ones.
    pub pending_removals: Dots,
    /// The reclaimed dots (rule 18).
    pub reclaimed: Dots,
    /// The reclaimed records of leases that may be lost, and the forgotten members (rule 20).
    pub leases: LeaseNotes,
}

impl SyncEnd {
    /// Returns true if `dot` is known to have been live at the responder's capture.
    pub(crate) fn is_live(&self, dot: Dot) -> bool {
        self.live.iter().any(|theirs| theirs.origin == dot.origin && theirs.live.contains(dot.seq))
    }

    /// Returns true if `dot` is known to be dead at the responder, which has `seen`.
    pub(crate) fn is_dead(&self, dot: Dot, seen: &VersionVector) -> bool {
        self.is_gone(dot, seen) && !dot.is_in(&self.reclaimed)
    }

    /// Returns true if `dot` is known to have been dead or reclaimed at the capture of the
    /// responder, which has `seen`.
    pub(crate) fn is_gone(&self, dot: Dot, seen: &VersionVector) -> bool {
        let theirs = self.live.iter().find(|theirs| theirs.origin == dot.origin);
        seen.covers(dot) && theirs.is_some_and(|it| !it.live.contains(dot.seq))
            || dot.is_in(&self.pending_removals)
    }
}

/// A message between nodes about atomic operations (rule 12).
#[derive(Clone, PartialEq, Debug)]
pub enum AtomicMessage {
    /// The sender's copy of the table is open for writes, so the sender may become leader.
    Ready,
    /// Says whether the sender waits for its merge with the receiver. If so, the receiver need not
    /// wait, and may count the sender for its majority.
    Defer {
        /// True if the sender's side executes no request until the merge has ended.
        defers: bool,
    },
    /// The sender and the other nodes of its side have the writes that the receiver had when the
    /// two met. Two nodes choose a common leader once each has sent this message.
    CaughtUp {
        /// True if the receiver is to repeat its own `CaughtUp`, in case it has sent one before.
        wants_reply: bool,
    },
    /// The sender's route to its leader, and its lease.
    Following(Following),
    /// A question to the leader: does it execute requests?
    Probe {
        /// The number of the asker's route.
        serial: u64,
    },
    /// The answer to [`AtomicMessage::Probe`].
    ProbeReply {
        /// The number that the probe had.
        serial: u64,
        /// True if the sender executes requests.
        serves: bool,
    },
    /// A probe, echo, request or reply between nodes that have no link, which peers pass on.
    Relayed {
        /// The nodes on the way, from the first sender to the last receiver.
        path: Vec<Incarnation>,
        /// The number of the asker's route; 0 on the way back.
        serial: u64,
        /// The message for the last receiver.
        body: Box<AtomicMessage>,
    },
    /// An atomic request for the receiver to execute as leader.
    Request(Request),
    /// The answer to a request of the receiver.
    Reply {
        /// The id of the request.
        id: RequestId,
        /// The number of the attempt that is answered.
        attempt: u32,
        /// The leader's reply.
        reply: Reply,
    },
}

/// The request of a sync: the causal context of the asker.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SyncRequest {
    /// The asker's `seen`.
    pub seen: VersionVector,
    /// The digest of the origins that `seen` and `checksums` omit; `None` if no origin is omitted.
    pub rest: Option<OriginDigest>,
    /// The asker's live dots that its `seen` does not cover.
    pub live_beyond: Dots,
    /// The checksums of the asker's live values, by origin; an absent origin has checksum 0.
    pub checksums: BTreeMap<Incarnation, u64>,
    /// The asker's reclaimed dots, which it wants back if they were kept alive (rule 18).
    pub reclaimed: Dots,
    /// The purpose of the response.
    pub purpose: SyncPurpose,
}

/// Checksums over the origins that a sync request omits because they are gone for good. A table
/// keeps thousands of such origins (rule 5), and two nodes nearly always agree about them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OriginDigest {
    /// The parts of the digest whose origins are all named in the request.
    pub named_parts: Vec<u8>,
    /// One checksum for each of the 256 parts of the digest.
    pub checksums: Vec<u64>,
}

/// The first message of a sync response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SyncBegin {
    /// The responder's `seen` at the capture (S of rule 4b), as the components that differ from the
    /// `seen` of the request. A component may also be lower than in the request.
    pub seen: BTreeMap<Incarnation, u64>,
    /// The responder's hybrid logical clock. `seen` may cover a delete whose tombstone is gone, so
    /// that no entry carries its stamp. The asker's next write must still be newer than that
    /// delete.
    pub clock: Timestamp,
    /// The responder's fingerprint at the capture. Together with `seen` it serves as a report.
    pub fingerprint: u64,
    /// Number of entries that the asker lacks, for showing the progress of the sync.
    pub lacking: u64,
}

/// The purpose of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SyncPurpose {
    /// Merges the responder's table into the asker's. From an asker that held its table apart, the
    /// request also ends the hold.
    #[default]
    Merge,
    /// Fills an empty table from several peers at once. This peer sends the part `index` of `of`,
    /// by [`part_of`]. The asker's `seen` does not advance at the end.
    InitialSync {
        /// Number of the part, from 0.
        index: u32,
        /// Total number of parts.
        of: u32,
    },
    /// Previews a join, without merging anything.
    Preview,
}

/// The part that `key` falls into when the keys are split into `of` parts, the same on every node.
pub fn part_of(key: &[u8], of: u32) -> u32 {
    let hash = key.iter().fold(0, |hash, byte| mix(hash ^ u64::from(*byte)));
    (hash % u64::from(of.max(1))) as u32
}

/// The live dots of one origin at a capture.
#[derive(Clone, PartialEq, Debug)]
pub struct LiveSet {
    /// The process that wrote the dots.
    pub origin: Incarnation,
    /// The live dots of the origin.
    pub live: DotSet,
}

/// One chunk of a sync response: keys with entries that the asker lacks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Chunk {
    /// The components of the responder's `seen` that advanced between the capture and the reading
    /// of this chunk.
    pub seen_since: VersionVector,
    /// Further writes that the response may reflect, up to this chunk: the responder is catching
    /// up, or its table has changed during the walk (rule 16).
    pub ahead: VersionVector,
    /// The dots that the responder has reclaimed, and that no earlier chunk has named. They are not
    /// dead, although no key lists them (rule 18).
    pub reclaimed: Dots,
    /// The keys of the chunk, with their entries.
    pub keys: Vec<ChunkKey>,
    /// Pages of collections, of which the requester lacks every record. They follow `keys`.
    pub pages: Vec<ChunkPage>,
    /// Requests that the responder knows to be executed. They are sent before their writes, in
    /// separate chunks: an interrupted sync must not leave a write whose request is unknown.
    pub requests: Vec<ExecutedRequest>,
}

/// The content of a key at the responder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkKey {
    /// The key.
    pub key: Box<[u8]>,
    /// Other live dots of the key. The asker has their entries.
    pub others: Vec<Dot>,
    /// The entries that the asker lacks.
    pub entries: Vec<Entry>,
    /// `Some` if the responder has read a small key of clients at once, and this is the last of its
    /// records in the chunk. The list has the live dots of the key's records that are not sent.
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

    /// Returns a chunk with the same meaning, in which keys take the place of the pages.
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
    /// Returns a record that says nothing about the other records of its key.
    pub fn new(key: Box<[u8]>, others: Vec<Dot>, entries: Vec<Entry>) -> ChunkKey {
        ChunkKey { key, others, entries, rest_of_key: None }
    }

    /// Returns the keys that mean the same as `page`, which has these `records`.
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

    /// The bytes of the key and its values, and an estimate for the rest.
    pub fn size(&self) -> usize {
        let values = self.entries.iter().filter_map(|entry| entry.value.as_deref());
        self.key.len() + RECORD_OVERHEAD + values.map(<[u8]>::len).sum::<usize>()
    }

    /// Returns true if the responder lists `dot` as live under this key.
    pub fn lists(&self, dot: Dot) -> bool {
        self.entries.iter().any(|entry| entry.dot == dot) || self.others.contains(&dot)
    }
}

// MERGED: Routes to the leader of a table, as nodes announce them to their peers (rule 12).

/// The fitness of a node to lead. The lowest standing leads, and among equals the lowest id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LeaderPriority {
    /// The node serves clients whose requests not every node can execute.
    Preferred,
    /// The standing of a node that has announced nothing else.
    Ordinary,
    /// The node has said goodbye, is stalled, or its work is overdue. It leads only while no other
    /// can.
    Leaving,
}

/// A chain of links from a leader to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The leader.
    pub leader: NodeId,
    /// The leader's standing.
    pub priority: LeaderPriority,
    /// The leader's [`Following::serial`] when it began to lead. A lease for an earlier term is
    /// void.
    pub term: u64,
    /// The nodes of the chain: the leader first, and last the node that has this route.
    pub path: Vec<Incarnation>,
    /// The number of links, in which a link that keeps breaking counts as many.
    pub cost: u32,
}

impl Route {
    /// Returns true if both routes lead to the same term of the same leader.
    pub(crate) fn agrees(&self, other: &Route) -> bool {
        self.term == other.term && self.path.first() == other.path.first()
    }

    /// The next node on the way to the leader; `None` for the leader's own route.
    pub(crate) fn parent(&self) -> Option<Incarnation> {
        self.path.iter().rev().nth(1).copied()
    }
}

/// A node's choice of a leader for one table. Each announcement replaces the one before.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Following {
    /// The route to the leader; `None` if the node knows no open copy of the table.
    pub route: Option<Route>,
    /// The number of times that the route has changed.
    pub serial: u64,
    /// True if the node grants its lease to the next node of the route. The leader's own lease
    /// means that it executes requests.
    pub lease: bool,
}

// MERGED: Messages in one line of text, for traces of the protocol.

impl Message {
    /// The table that the message is about; none if it is about the nodes.
    pub fn table(&self) -> Option<TableId> {
        match self {
            Message::Declare { name, .. } => Some(TableId::of(name)),
            Message::Attach { table, .. }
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
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Declare { name, config, .. } => {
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
                write!(f, "held apart by the island of {lowest}, {nodes} nodes")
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
                write!(f, "members: {}", names.join(", "))
            }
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
                    SyncPurpose::Merge => "join",
                    SyncPurpose::InitialSync { .. } => "fill a part of an empty table",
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
            SyncBody::Offer => f.write_str("I have kept records that were reclaimed"),
            SyncBody::End(SyncEnd { live, pending_removals, .. }) => {
                let ahead: u64 = pending_removals.values().map(|dots| dots.len()).sum();
                write!(f, "done, live dots of {} origins, {ahead} removed ahead", live.len())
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
