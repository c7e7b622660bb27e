//! The link to one peer: three TCP connections, and what this node has measured on them.
//!
//! TCP delivers in order. On a single connection, a heartbeat from node A would wait behind a large
//! sync, and node B would declare A down. So a link has three connections:
//!
//! - The *data connection* carries the bulk of replication: ops, acknowledgements, requests to the
//!   leader, and syncs.
//! - The *control connection* carries small messages that must not be delayed: probes, membership
//!   gossip, version vector reports and urgent Raft messages.
//! - The *topics connection* carries Pub/Sub messages, so that they never delay replication.
//!
//! The `send…` methods only queue a frame. Unless a method says that it flushes, the caller must
//! arrange a flush through the [`Mesh`](super::Mesh).
//!
//! A *piece* is a `Chunk` or the `End` of a sync response; see `flow_control.rs`. A *flow* is a
//! part of a send queue that keeps its order, such as the ops of one table; see `writer.rs`.
//!
//! # Pings
//!
//! A ping carries its send time, and the pong echoes that time. A pong on the control connection
//! only shows that the peer is alive. A pong on the data connection proves more, because the peer
//! queues it behind its ops. For example, A pings at 10:00:00 and gets B's pong two seconds later.
//! A has then received every op that B sent before 10:00:00. See [`Link::fresh_until`].
//!
//! # Closing
//!
//! Any thread may call [`Link::close`], which only signals the link's tasks. Those tasks then
//! remove the link from the node's list of links, and shut its sockets. A link is never reopened;
//! the nodes dial a new one.

use super::activity::{DataProbes, GracePeriod, LinkActivity, SlowestReply};
use super::flow_control::{PieceWindow, weight_of_piece};
use super::handshake::OutdatedSettings;
use super::security::{Connection, Opener};
use super::writer::{ConnectionWriter, FlowId, FlushResult, Packet};
use crate::clock::{millis, monotonic, monotonic_micros};
use crate::timeouts::LATE_PONG_MILLIS;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFuture};
use tombolo_core::{
    Incarnation, LinkFailure, LinkSample, LivenessTimeouts, Message, Millis, NodeId, SyncBody,
    TableId,
};
use tombolo_io::net::Stream;
use tombolo_wire::{DumpPart, DumpRequest};

/// Bytes in the data queue above which a flush is due at once. That is about 700 small ops.
const FLUSH_THRESHOLD: u64 = 128 * 1024;

/// Bytes in the topics queue above which [`Link::publish`] flushes at once.
const TOPICS_FLUSH_THRESHOLD: u64 = 64 * 1024;

/// Bytes in the data queue below which a new message would not be delayed noticeably.
const IDLE_BACKLOG: u64 = 1024;

/// Initial buffer size in bytes for a request to the leader, or its reply. Most of them fit.
const MESSAGE_CAPACITY: usize = 256;

/// The pseudo table id under which Pub/Sub packets are queued. They can then be dropped in an
/// overflow, like the ops of a table.
const TOPICS_FLOW: TableId = TableId(0);

/// The three connections to one peer process. See the [module overview](self).
///
/// Invariants:
///
/// - `incarnation == peer.incarnation()`, and neither changes. A restarted peer gets a new link.
/// - The connections fail together: an error on one cancels `closed`, which is never reset.
/// - [`Link::fresh_until`] never decreases, and the peer cannot move it into the future.
/// - Only the reader of the data connection calls [`Link::set_applying`], with alternating values.
pub(crate) struct Link {
    peer: NodeId,
    incarnation: Incarnation,
    /// A serial number that grows with each link of this process. The Raft group uses it to tell a
    /// new link to a peer from the previous one.
    #[cfg(feature = "strict")]
    number: u64,
    /// The process that dialled the link. If two processes dial each other at once, both ends use
    /// this field to keep the same link (`Engine::link_up`).
    dialled_by: Incarnation,
    /// Whether the handshake had to fall back to an old secret or cluster name.
    outdated: OutdatedSettings,
    encrypted: bool,
    /// Sends ops, acknowledgements, requests and syncs.
    data: ConnectionWriter,
    /// Sends the messages that must not wait behind bulk traffic.
    control: ConnectionWriter,
    /// Sends Pub/Sub messages, and reports about the usage of keys.
    topics: ConnectionWriter,
    /// Cancelled by [`Link::close`]. The tasks of the link wait for it.
    closed: CancellationToken,
    /// Active while this node or the peer is busy, so that late replies do not close the link.
    grace: GracePeriod,
    /// True while the TCP timeout of the three sockets is switched off.
    is_tcp_timeout_lifted: AtomicBool,
    counters: LinkCounters,
    activity: LinkActivity,
    data_probes: DataProbes,
    /// A conservative copy of the failure detector's decision. If this is false, the peer is
    /// certainly not `Unresponsive`. A ping of the peer can then be answered without locking the
    /// node machine to tell it that the peer responds.
    may_be_unresponsive: Mutex<bool>,
    /// The reason why the failure detector has closed the link, if it has.
    failure: OnceLock<LinkFailure>,
    /// The slowest recent pong on the data connection, for the status.
    slowest_reply: SlowestReply,
    /// Flow control for syncs: limits the bytes of sync responses that were sent to the peer, but
    /// that the peer has not processed yet.
    piece_window: PieceWindow,
    /// Pending requests of either node to read the other node's copy of a table.
    dumps: LinkDumps,
    /// The tables for which each of the two nodes has the *conflict function*, the application's
    /// code that merges siblings.
    functions: LinkFunctions,
    /// The callers of [`Link::ping_control`] that wait for a pong, each with the time of its ping.
    pong_waiters: Mutex<Vec<(u64, oneshot::Sender<()>)>>,
    /// Notified when a pong arrives on the data connection.
    data_pong_arrived: Notify,
}

impl Link {
    /// Creates a link from three connections whose handshakes have succeeded. Also returns the
    /// reading ends, which the caller must pass to the reader tasks.
    pub(crate) fn new(
        peer: NodeId,
        dialled_by: Incarnation,
        connections: Connections,
        outdated: OutdatedSettings,
    ) -> (Link, ReadingEnds) {
        let encrypted = connections.data.1.is_some();
        let (data_in, data) = split_connection(connections.data);
        let (control_in, control) = split_connection(connections.control);
        let (topics_in, topics) = split_connection(connections.topics);
        let link = Link {
            incarnation: peer.incarnation(),
            #[cfg(feature = "strict")]
            number: {
                static LINKS: AtomicU64 = AtomicU64::new(1);
                LINKS.fetch_add(1, Relaxed)
            },
            peer,
            dialled_by,
            outdated,
            encrypted,
            data: data.with_fair_queueing(),
            control,
            topics,
            closed: CancellationToken::new(),
            grace: GracePeriod::default(),
            is_tcp_timeout_lifted: AtomicBool::new(false),
            counters: LinkCounters::default(),
            activity: LinkActivity::new(monotonic()),
            data_probes: DataProbes::default(),
            may_be_unresponsive: Mutex::new(false),
            failure: OnceLock::new(),
            slowest_reply: SlowestReply::default(),
            piece_window: PieceWindow::default(),
            dumps: LinkDumps::default(),
            functions: LinkFunctions::default(),
            pong_waiters: Mutex::default(),
            data_pong_arrived: Notify::new(),
        };
        (link, ReadingEnds { data: data_in, control: control_in, topics: topics_in })
    }

    #[inline]
    pub(crate) fn peer(&self) -> &NodeId {
        &self.peer
    }

    #[inline]
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    #[cfg(feature = "strict")]
    #[inline]
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    #[inline]
    pub(crate) fn dialled_by(&self) -> Incarnation {
        self.dialled_by
    }

    #[inline]
    pub(crate) fn outdated(&self) -> OutdatedSettings {
        self.outdated
    }

    #[inline]
    pub(crate) fn is_encrypted(&self) -> bool {
        self.encrypted
    }

    #[inline]
    pub(crate) fn data(&self) -> &ConnectionWriter {
        &self.data
    }

    #[inline]
    pub(crate) fn control(&self) -> &ConnectionWriter {
        &self.control
    }

    #[inline]
    pub(crate) fn topics(&self) -> &ConnectionWriter {
        &self.topics
    }

    #[inline]
    pub(crate) fn activity(&self) -> &LinkActivity {
        &self.activity
    }

    #[inline]
    pub(crate) fn piece_window(&self) -> &PieceWindow {
        &self.piece_window
    }

    #[inline]
    pub(crate) fn dumps(&self) -> &LinkDumps {
        &self.dumps
    }

    #[inline]
    pub(crate) fn functions(&self) -> &LinkFunctions {
        &self.functions
    }

    // Sending

    /// Queues a message of the node machine on the connection that suits it. Returns the
    /// length of its frame in bytes.
    pub(crate) fn send(&self, message: &Message) -> usize {
        let table = message.table().map(|id| id.0);
        tracing::trace!(peer = self.peer.name, table, "send: {message}");
        let encode = |out: &mut Vec<u8>| tombolo_wire::encode_message(out, message);
        match message {
            Message::Atomic { table, .. } if message.goes_with_ops() => {
                self.push_behind_ops(*table, encode)
            }
            Message::Sync { table, body: SyncBody::Chunk(_) | SyncBody::End(_), .. } => {
                self.data.push_in_flow(FlowId::Sync(*table), encode)
            }
            // Gossip and version vector reports must arrive in time, even while a large sync fills
            // the data connection.
            Message::Membership(_)
            | Message::Report { .. }
            | Message::Sync { body: SyncBody::Offer, .. } => self.control.push_message(encode),
            Message::ClockReply { .. } if self.is_data_idle() => self.data.push_message(encode),
            Message::ClockReply { .. } => self.control.push_message(encode),
            // Send pings with each clock request. A ping on the data connection shows up to when
            // the peer's ops have arrived. If that connection is idle, the same ping measures the
            // round trip. Otherwise the round trip needs its own ping on the control connection.
            Message::ClockRequest { .. } if self.is_data_idle() => {
                self.counters.timed_ping.store(self.ping_data(), Relaxed);
                self.data.push_message(encode)
            }
            Message::ClockRequest { .. } => {
                self.ping_data();
                self.push_ping(monotonic_micros());
                self.control.push_message(encode)
            }
            Message::TableConfig { .. }
            | Message::Dropped(_)
            | Message::Withdrawn { .. }
            | Message::Join(_)
            | Message::Released
            | Message::Attach { .. }
            | Message::Ack { .. }
            | Message::MergeBlocked { .. }
            | Message::Atomic { .. }
            | Message::Sync { .. } => self.data.push_message(encode),
        }
    }

    /// Queues a message about strict tables, which is the concatenation of `parts`. An `urgent`
    /// message takes the control connection, and is flushed at once.
    pub(crate) fn send_strict(&self, urgent: bool, parts: &[&[u8]]) {
        let connection = if urgent { &self.control } else { &self.data };
        connection.push_message(|out| tombolo_wire::encode_strict(out, parts));
        if urgent {
            self.flush_control();
        }
    }

    /// Queues a possibly large message about strict tables on the data connection. The message
    /// waits in the sub-queue `flow`, which takes turns with the other sub-queues, so it does not
    /// delay other traffic.
    #[cfg(feature = "strict")]
    pub(crate) fn send_strict_in_flow(&self, flow: FlowId, parts: &[&[u8]]) {
        self.data.push_in_flow(flow, |out| tombolo_wire::encode_strict(out, parts));
    }

    /// Queues a request to the leader, or its reply, in the same sub-queue as the ops of `table`.
    /// So the message arrives after the earlier ops, and if the queue overflows, it is dropped with
    /// them. Returns the length of its frame.
    fn push_behind_ops(&self, table: TableId, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let mut bytes = Vec::with_capacity(MESSAGE_CAPACITY);
        let length = tombolo_wire::packet(&mut bytes, encode);
        debug_assert_eq!(bytes.len(), tombolo_wire::PACKET_HEAD + length);
        // Pass a count of 0, because the statistics count only real ops.
        self.data.push_ops(table, &Packet::from(Cow::Owned(bytes)), 0);
        length
    }

    /// Queues a `Chunk` or the `End` of a sync response, and counts it for flow control. Returns
    /// its length in bytes.
    pub(crate) fn send_piece(&self, piece: &Message) -> usize {
        let bytes = self.send(piece);
        self.piece_window.note_sent(weight_of_piece(bytes));
        bytes
    }

    /// Queues a packet on the topics connection. If the queue overflows, all waiting packets are
    /// dropped, and the Pub/Sub streams retransmit them.
    pub(crate) fn publish(&self, packet: Vec<u8>) {
        debug_assert!(packet.len() > tombolo_wire::PACKET_HEAD, "a packet contains a frame");
        self.topics.push_ops(TOPICS_FLOW, &Packet::from(Cow::Owned(packet)), 1);
        if self.topics.waiting() > TOPICS_FLUSH_THRESHOLD {
            self.flush_topics();
        }
    }

    /// Queues a message with this node's memory usage and limit, in bytes. The message takes the
    /// control connection if bytes are waiting there, and otherwise the data connection. So it
    /// leaves with the next flush, and needs no flush of its own.
    pub(crate) fn send_memory_usage(&self, used: u64, limit: Option<u64>) {
        let connection = if self.control.waiting() > 0 { &self.control } else { &self.data };
        connection.push_message(|out| tombolo_wire::encode_memory(out, used, limit));
    }

    /// Sends the list of `tables` for which this node has the conflict function, unless the peer
    /// has that list already. Flushes.
    pub(crate) fn announce_functions(&self, tables: &[TableId]) {
        if self.functions.update_own(tables) {
            self.control.push_message(|out| tombolo_wire::encode_functions(out, tables));
            self.flush_control();
        }
    }

    /// Returns true if the data queue should be flushed at once: it exceeds [`FLUSH_THRESHOLD`], or
    /// has at least `half` queued writes. `half` is half the number of writers that recently waited
    /// together; see [`WaiterPeak`](super::WaiterPeak).
    pub(crate) fn is_due(&self, half: Option<usize>) -> bool {
        self.data.waiting() > FLUSH_THRESHOLD
            || half.is_some_and(|half| self.data.waiting_entries() >= half)
    }

    /// Returns true if the data connection would deliver a small message without delay. Clock
    /// messages then use it, so that on an idle link they share a TCP segment with the ping.
    fn is_data_idle(&self) -> bool {
        // A late pong may mean that a lost large packet blocks the connection.
        self.data.waiting() < IDLE_BACKLOG && self.data_ping_age() < LATE_PONG_MILLIS
    }

    /// Writes the control queue without blocking. Closes the link if the write fails.
    pub(crate) fn flush_control(&self) {
        if self.control.flush() == FlushResult::Failed {
            self.close();
        }
    }

    /// Writes the topics queue without blocking. Closes the link if the write fails.
    pub(crate) fn flush_topics(&self) {
        if self.topics.flush() == FlushResult::Failed {
            self.close();
        }
        if self.topics.has_resumed() {
            // The peer need not be told of the overflow. The items of a Pub/Sub stream are
            // numbered, so the receiver notices the loss.
            self.topics.announce_gaps(|_| {
                let peer = &self.peer.name;
                tracing::warn!(
                    peer,
                    "the queue of Pub/Sub messages for the peer has overflowed, because the peer \
                     is too slow; its subscribers miss messages"
                );
            });
        }
    }

    // Receiving

    /// Counts bytes that were read from any of the three connections.
    #[inline]
    pub(crate) fn note_bytes_in(&self, bytes: u64) {
        self.counters.bytes_in.fetch_add(bytes, Relaxed);
    }

    /// Counts the records of received ops.
    #[inline]
    pub(crate) fn note_ops_in(&self, records: u64) {
        self.counters.ops_in.fetch_add(records, Relaxed);
    }

    /// Records that bytes have arrived on the data connection. The next control pong reports that
    /// to the peer.
    pub(crate) fn note_data_received(&self, now: Millis) {
        self.activity.note_data_received(now);
        self.counters.owes_receipt.store(true, Relaxed);
    }

    /// Marks the start or the end of applying the received data. If that takes long, the heartbeat
    /// thread tells the peers that this node is busy.
    #[inline]
    pub(crate) fn set_applying(&self, is_applying: bool) {
        debug_assert_ne!(self.is_applying(), is_applying, "a link has one data reader");
        self.counters.applying.store(is_applying, Relaxed);
    }

    pub(super) fn is_applying(&self) -> bool {
        self.counters.applying.load(Relaxed)
    }

    /// Tells the peer that this node has processed a message of `length` bytes from a sync
    /// response, so that the peer may send more. Flushes.
    pub(crate) fn note_piece_processed(&self, length: usize) {
        debug_assert!(length > 0, "a piece is a frame, which has a length prefix");
        let bytes = weight_of_piece(length);
        let processed = self.counters.pieces_in.fetch_add(bytes, Relaxed) + bytes;
        self.control.push_message(|out| tombolo_wire::encode_sync_processed(out, processed));
        self.flush_control();
    }

    /// Handles a `SyncProcessed` frame: the peer has processed `bytes` of sync responses in total.
    /// The frame also proves that the peer reads the data connection.
    ///
    /// Returns true if flow control had stopped the sync responses, and now lets them continue.
    pub(crate) fn on_sync_processed(&self, bytes: u64) -> bool {
        self.data_probes.note_receipt(monotonic());
        self.piece_window.note_processed(bytes)
    }

    /// Stores the memory usage and limit that the peer has reported, in bytes.
    pub(crate) fn set_peer_memory(&self, used: u64, limit: Option<u64>) {
        *self.counters.memory.lock() = Some((used, limit));
    }

    // Pings and pongs

    /// Queues a ping on the data connection, and returns its send time in microseconds. The peer
    /// queues the pong behind all ops that it has for this node.
    pub(crate) fn ping_data(&self) -> u64 {
        self.activity.note_heartbeat(monotonic());
        let sent = monotonic_micros();
        // Keep the time of an older unanswered ping, if there is one.
        let _ = self.counters.oldest_data_ping.compare_exchange(0, sent, Relaxed, Relaxed);
        self.data.push_message(|out| tombolo_wire::encode_ping(out, sent));
        sent
    }

    /// Handles a pong on the data connection, for the ping that was sent at `sent` microseconds.
    /// All ops that the peer queued before that ping have arrived.
    pub(crate) fn on_data_pong(&self, sent: u64) {
        // The peer only echoes `sent`, and must not be able to claim a time in the future.
        let now = monotonic_micros();
        let sent = sent.min(now);
        self.data_probes.note_receipt(monotonic());
        self.slowest_reply.note((now - sent) / 1_000);
        self.activity.note_round_trip(now - sent);
        self.counters.fresh_until.fetch_max(sent / 1_000, Relaxed);
        if sent >= self.counters.oldest_data_ping.load(Relaxed) {
            self.counters.oldest_data_ping.store(0, Relaxed);
        }
        if sent == self.counters.timed_ping.load(Relaxed) {
            self.counters.round_trip_micros.store(now - sent, Relaxed);
        }
        self.data_pong_arrived.notify_waiters();
    }

    /// Returns the monotonic time in milliseconds up to which this node has received the peer's
    /// ops, or 0 before the first pong.
    ///
    /// If the peer has dropped ops after an overflow, those are missing until a sync brings them.
    pub(crate) fn fresh_until(&self) -> u64 {
        self.counters.fresh_until.load(Relaxed)
    }

    /// Resolves at the next pong on the data connection. Call this before you check
    /// [`Link::fresh_until`], so that no pong is missed.
    pub(crate) fn next_data_pong(&self) -> Notified<'_> {
        self.data_pong_arrived.notified()
    }

    /// Returns the age in milliseconds of the oldest unanswered ping on the data connection, or 0
    /// if there is none.
    pub(crate) fn data_ping_age(&self) -> u64 {
        match self.counters.oldest_data_ping.load(Relaxed) {
            0 => 0,
            since => monotonic_micros().saturating_sub(since) / 1_000,
        }
    }

    /// Pings the peer on the control connection, and flushes. The receiver resolves at the pong.
    pub(crate) fn ping_control(&self) -> oneshot::Receiver<()> {
        let (waiter, pong) = oneshot::channel();
        let sent = monotonic_micros();
        self.activity.note_heartbeat(monotonic());
        self.pong_waiters.lock().push((sent, waiter));
        self.push_ping(sent);
        self.flush_control();
        pong
    }

    fn push_ping(&self, sent: u64) {
        self.control.push_message(|out| tombolo_wire::encode_ping(out, sent));
    }

    /// Queues a pong on the control connection. If bytes have arrived on the data connection since
    /// the previous pong, a `SyncProcessed` frame goes first. It tells the peer that its data
    /// connection works (see [`DataProbes`]).
    pub(crate) fn pong(&self, sent: u64) {
        if self.counters.owes_receipt.swap(false, Relaxed) {
            let processed = self.counters.pieces_in.load(Relaxed);
            self.control.push_message(|out| tombolo_wire::encode_sync_processed(out, processed));
        }
        self.control.push_message(|out| tombolo_wire::encode_pong(out, sent));
    }

    /// Handles a pong on the control connection, for the ping that was sent at `sent` microseconds.
    pub(crate) fn on_pong(&self, sent: u64) {
        self.counters.last_control_pong.fetch_max(sent, Relaxed);
        self.counters.round_trip_micros.store(monotonic_micros().saturating_sub(sent), Relaxed);
        let mut pong_waiters = self.pong_waiters.lock();
        // Remove the callers that have timed out, so that the list cannot grow without bound.
        pong_waiters.retain(|(_, waiter)| !waiter.is_closed());
        while let Some(at) = pong_waiters.iter().position(|(waits, _)| *waits == sent) {
            // The caller may have timed out just now.
            let _ = pong_waiters.swap_remove(at).1.send(());
        }
    }

    // Failure detection

    /// Returns the number of milliseconds since bytes last arrived from the peer.
    pub(crate) fn millis_since_received(&self) -> u64 {
        monotonic().since(self.activity.received())
    }

    /// Pings a quiet peer on the control connection, to find out if it is unresponsive. Does
    /// nothing if bytes have just arrived, or if the previous probe is still unanswered.
    pub(crate) fn probe(&self) {
        if self.activity.begin_probe(monotonic()) {
            self.push_ping(monotonic_micros());
            self.flush_control();
        }
    }

    /// Checks that the data connection still works, by a ping on it and one on the control
    /// connection (see [`DataProbes`]). Does that only if `is_urgent`, or if a pong on the data
    /// connection is late. Such probes are at least one interval apart, and none is sent while
    /// either node is busy.
    ///
    /// Returns true if a probe was queued. The caller must then flush the data connection.
    pub(crate) fn probe_data(&self, is_urgent: bool, timeouts: &LivenessTimeouts) -> bool {
        if self.grace.is_active() {
            self.data_probes.reset();
            return false;
        }
        let is_late = self.data_ping_age() >= millis(timeouts.data_probe_interval());
        let is_due = (is_urgent || is_late)
            && self.data_probes.begin(monotonic(), timeouts, self.activity.last_received());
        if is_due {
            self.push_ping(self.ping_data());
            self.flush_control();
        }
        is_due
    }

    /// Returns the milliseconds for which the checks of [`Link::probe_data`] have found the data
    /// connection not working.
    pub(crate) fn data_stalled_for(&self) -> u64 {
        self.data_probes.stalled_for(self.activity.last_received())
    }

    /// Returns the measurements of this link for the failure detector. The fields about probes keep
    /// their defaults, because the caller fills them in later, under the node's lock.
    pub(crate) fn sample_progress(&self, now: Millis) -> LinkSample {
        LinkSample {
            silent_for: now.since(self.activity.received()),
            heartbeat_age: self.activity.heartbeat_age(now),
            data_silent_for: self.activity.data_silent_for(now),
            data_ping_age: self.data_ping_age(),
            data_blocked_for: millis(self.data.stalled()),
            is_busy: self.grace.is_active(),
            ..LinkSample::default()
        }
    }

    /// Returns false only if the failure detector certainly does not count the peer as
    /// unresponsive.
    pub(crate) fn may_be_unresponsive(&self) -> bool {
        *self.may_be_unresponsive.lock()
    }

    /// Sets the result of [`Link::may_be_unresponsive`], and returns its old value. Set it to true
    /// before the failure detector gets a sample of this link, and to the detector's decision
    /// afterwards.
    pub(crate) fn set_may_be_unresponsive(&self, value: bool) -> bool {
        std::mem::replace(&mut *self.may_be_unresponsive.lock(), value)
    }

    /// Tells the peer that this node is alive, but will reply late. Flushes.
    pub(crate) fn send_busy(&self) {
        self.control.push_message(tombolo_wire::encode_busy);
        self.flush_control();
    }

    /// Tolerates late replies on this link for at least `span` from now.
    pub(super) fn extend_grace(&self, span: Duration) {
        self.grace.extend(span);
    }

    /// Switches the TCP timeout of the sockets off while one of the two nodes is busy, and back to
    /// `timeout` afterwards. Otherwise the operating system would close a connection whose receiver
    /// is alive, but too busy to read.
    pub(crate) fn adjust_tcp_timeout(&self, timeout: Duration) {
        let is_in_grace = self.grace.is_active();
        if self.is_tcp_timeout_lifted.swap(is_in_grace, Relaxed) != is_in_grace {
            for connection in [&self.data, &self.control, &self.topics] {
                connection.set_timeout((!is_in_grace).then_some(timeout));
            }
        }
    }

    // Statistics

    pub(crate) fn bytes_in(&self) -> u64 {
        self.counters.bytes_in.load(Relaxed)
    }

    /// Returns the number of bytes that were written to the three sockets.
    pub(crate) fn bytes_out(&self) -> u64 {
        [&self.data, &self.control, &self.topics]
            .iter()
            .map(|connection| connection.bytes_written())
            .sum()
    }

    pub(crate) fn ops_in(&self) -> u64 {
        self.counters.ops_in.load(Relaxed)
    }

    /// Returns the bytes of sync responses that this node has processed on this link, as
    /// [`weight_of_piece`] counts them.
    #[inline]
    pub(crate) fn pieces_in(&self) -> u64 {
        self.counters.pieces_in.load(Relaxed)
    }

    /// Returns the memory usage and limit that the peer has last reported, in bytes.
    pub(crate) fn peer_memory(&self) -> Option<(u64, Option<u64>)> {
        *self.counters.memory.lock()
    }

    /// Returns the latest round-trip time that was measured without a backlog.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.counters.round_trip_micros.load(Relaxed))
    }

    /// Returns the time that the slowest recent pong on the data connection took.
    pub(crate) fn slowest_reply_millis(&self) -> u64 {
        self.slowest_reply.millis()
    }

    // Closing

    /// Tells the tasks of the link to end it. Returns at once, and may be called repeatedly.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Closes the link for the failure detector, and keeps the first reason for [`Link::explain`].
    pub(crate) fn fail(&self, failure: LinkFailure) {
        self.failure.get_or_init(|| failure);
        self.close();
    }

    /// Returns true once [`Link::close`] was called. The link may still be in the node's list of
    /// links.
    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Resolves once [`Link::close`] was called.
    pub(crate) fn closing(&self) -> WaitForCancellationFuture<'_> {
        self.closed.cancelled()
    }

    /// Returns a guard that closes the link when it is dropped, for example by a panic.
    pub(crate) fn close_on_drop(&self) -> DropGuard {
        self.closed.clone().drop_guard()
    }

    /// Runs `work`, and cancels it when the link is closed.
    pub(crate) async fn run_until_closing(&self, work: impl Future<Output = ()>) {
        self.closed.run_until_cancelled(work).await;
    }

    /// Shuts down the three sockets. Bytes that a socket has already accepted are still sent.
    pub(crate) fn shut(&self) {
        self.data.shut();
        self.control.shut();
        self.topics.shut();
    }

    /// Returns the reason why the link ended, for the log and the status. In order of preference,
    /// that is a diagnosed MTU problem, the failure detector's reason, or the caller's `why`.
    pub(crate) fn explain(&self, why: &str, node_timeout: Duration) -> String {
        // Blame the MTU only if the data connection has timed out while the control connection
        // still worked. A TCP timeout alone proves nothing, because a network partition can cause
        // it too, even before the node timeout.
        let is_alive = Duration::from_millis(self.millis_since_received()) < node_timeout;
        if !self.data.has_timed_out() || !is_alive || !self.counters.is_only_data_stuck() {
            return self.failure.get().map_or_else(|| why.to_owned(), LinkFailure::to_string);
        }
        let peer = &self.peer.name;
        format!(
            "small packets arrive, but large packets do not: check the MTU of the network path to \
             {peer}"
        )
    }
}

/// The reading ends of a link's connections. Each goes to its own reader task.
pub(crate) struct ReadingEnds {
    pub(crate) data: ReadingEnd,
    pub(crate) control: ReadingEnd,
    pub(crate) topics: ReadingEnd,
}

/// The three connections from which a link is made.
pub(crate) struct Connections {
    pub(crate) data: Connection,
    pub(crate) control: Connection,
    pub(crate) topics: Connection,
}

/// The socket of a connection, with its decryption state if the link is encrypted.
pub(crate) type ReadingEnd = (Stream, Option<Opener>);

/// The counters and timestamps of a link. All times are those of the monotonic clock.
#[derive(Default)]
struct LinkCounters {
    /// True while the reader applies the bytes that last arrived on the data connection.
    applying: AtomicBool,
    /// True if bytes have arrived on the data connection since the last pong on the control
    /// connection.
    owes_receipt: AtomicBool,
    /// The send time in milliseconds of the latest answered ping on the data connection. See
    /// [`Link::fresh_until`].
    fresh_until: AtomicU64,
    /// The send time in microseconds of the oldest unanswered ping on the data connection, or 0.
    oldest_data_ping: AtomicU64,
    /// Send time, in microseconds, of the latest ping that was answered on the control connection.
    last_control_pong: AtomicU64,
    /// The send time in microseconds of the latest ping on an idle data connection. Only the pong
    /// for this ping updates `round_trip_micros`, because other pongs may have waited behind ops.
    timed_ping: AtomicU64,
    round_trip_micros: AtomicU64,
    /// The peer's use of memory and its limit, as it has last reported them.
    memory: Mutex<Option<(u64, Option<u64>)>>,
    bytes_in: AtomicU64,
    /// The bytes of sync responses that this node has processed, as [`weight_of_piece`] counts
    /// them.
    pieces_in: AtomicU64,
    ops_in: AtomicU64,
}

impl LinkCounters {
    /// Returns true if pings were still answered on the control connection, long after a ping got
    /// stuck on the data connection. A network partition would have stopped both at once.
    fn is_only_data_stuck(&self) -> bool {
        let stuck_since = self.oldest_data_ping.load(Relaxed);
        let passed_for = self.last_control_pong.load(Relaxed).saturating_sub(stuck_since) / 1_000;
        stuck_since > 0 && passed_for >= 2 * LATE_PONG_MILLIS
    }
}

fn split_connection((stream, cipher): Connection) -> (ReadingEnd, ConnectionWriter) {
    let (sealer, opener) = cipher.unzip();
    ((stream.clone(), opener), ConnectionWriter::new(stream, sealer))
}

/// The pending dump requests of a link.
///
/// With a dump, an operator on node A reads node B's copy of a table, one part for each request. A
/// link has at most one pending request in each direction, which bounds the memory for dumps.
#[derive(Default)]
pub(crate) struct LinkDumps {
    /// Locked by the caller whose request is pending. Further callers wait for the lock.
    turn: tokio::sync::Mutex<()>,
    calls: AtomicU64,
    /// This node's pending request: its number, and the channel for the reply.
    outgoing: Mutex<Option<(u64, oneshot::Sender<DumpPart>)>>,
    /// The peer's pending request. A newer request replaces it, so that a peer cannot make this
    /// node store more than one.
    incoming: Mutex<Option<DumpRequest>>,
    request_arrived: Notify,
}

impl LinkDumps {
    /// Stores a request of the peer, and wakes the task that serves dumps.
    pub(crate) fn on_request(&self, request: DumpRequest) {
        *self.incoming.lock() = Some(request);
        self.request_arrived.notify_one();
    }

    /// Resolves when a request of the peer has arrived.
    pub(crate) async fn request_arrived(&self) {
        self.request_arrived.notified().await;
    }

    /// Removes and returns the pending request of the peer.
    pub(crate) fn take_request(&self) -> Option<DumpRequest> {
        self.incoming.lock().take()
    }

    /// Passes the peer's reply to the waiting caller. A reply to an abandoned request is dropped.
    pub(crate) fn on_part(&self, part: DumpPart) {
        let mut outgoing = self.outgoing.lock();
        if outgoing.as_ref().is_some_and(|(call, _)| *call == part.call)
            && let Some((_, sender)) = outgoing.take()
        {
            // The caller may have timed out.
            let _ = sender.send(part);
        }
    }

    /// Calls `send` with the number of a new request, and waits for the reply. The future does not
    /// resolve when the link closes, so the caller must wait for [`Link::closing`] too.
    pub(crate) async fn request(&self, send: impl FnOnce(u64)) -> Option<DumpPart> {
        let _turn = self.turn.lock().await;
        // Number the request, because the reply to an earlier, abandoned request may still arrive.
        let call = self.calls.fetch_add(1, Relaxed);
        let (sender, reply) = oneshot::channel();
        *self.outgoing.lock() = Some((call, sender));
        send(call);
        reply.await.ok()
    }
}

/// The tables for which each end of a link has the *conflict function*, the application's code that
/// merges siblings.
///
/// Both lists start empty on each new link, so a cluster without conflict functions sends nothing.
#[derive(Default)]
pub(crate) struct LinkFunctions {
    /// The list that this node has last sent.
    sent: Mutex<Vec<TableId>>,
    /// The list that the peer has last sent.
    received: Mutex<BTreeSet<TableId>>,
}

impl LinkFunctions {
    /// Stores this node's current list. Returns true if it has changed, and must be sent.
    fn update_own(&self, tables: &[TableId]) -> bool {
        let mut sent = self.sent.lock();
        let has_changed = *sent != tables;
        if has_changed {
            *sent = tables.to_vec();
        }
        has_changed
    }

    /// Replaces the list of the peer.
    pub(crate) fn receive(&self, tables: Vec<TableId>) {
        *self.received.lock() = tables.into_iter().collect();
    }

    /// Returns true if the peer has the conflict function of a table.
    pub(crate) fn peer_has(&self, table: TableId) -> bool {
        self.received.lock().contains(&table)
    }
}

#[cfg(test)]
mod tests {
    use super::LinkCounters;

    #[test]
    fn the_mtu_is_blamed_only_if_later_pings_passed_on_the_control_connection() {
        let is_blamed = |oldest_data_ping: u64, answered: u64| {
            let [oldest_data_ping, answered] =
                [oldest_data_ping, answered].map(|ms| (ms * 1_000).into());
            LinkCounters {
                oldest_data_ping,
                last_control_pong: answered,
                ..LinkCounters::default()
            }
            .is_only_data_stuck()
        };
        assert!(is_blamed(10_000, 14_000));
        assert!(!is_blamed(10_000, 9_500), "a cut");
        assert!(!is_blamed(10_000, 10_600), "a cut while the data connection was busy");
        assert!(!is_blamed(0, 14_000), "no ping is stuck");
    }
}
