//! Link to one peer: its three lanes.

use super::activity::{DataProbes, GracePeriod, LinkActivity, SlowestReply};
use super::flow_control::{PieceWindow, weight_of_piece};
use super::handshake::OutdatedSettings;
use super::security::{Connection, Opener};
use super::send_queue::{FlowId, Packet};
use super::writer::{ConnectionWriter, FlushResult};
use crate::clock::{millis, monotonic, monotonic_micros};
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
use tombolo_platform::net::Stream;
use tombolo_wire::{DumpPart, DumpRequest};

/// Queue size in bytes above which a flush is due at once: about 700 small ops.
const FLUSH_THRESHOLD: u64 = 128 * 1024;

/// Queue size in bytes above which published messages are flushed at once.
const TOPICS_FLUSH_THRESHOLD: u64 = 64 * 1024;

/// Backlog in bytes below which the data lane counts as idle, so that a new message is not delayed.
const IDLE_BACKLOG: u64 = 1024;

/// Milliseconds without an answer after which the data lane may be stuck.
const LATE_PONG_MILLIS: u64 = 500;

/// Initial capacity for an atomic request or its reply. Most of them fit into it.
const MESSAGE_CAPACITY: usize = 256;

/// The one flow of the topics connection, whose packets are dropped like the ops of a table.
const TOPICS_FLOW: TableId = TableId(0);

/// A link that is up. If one of its lanes fails, all are closed.
pub(crate) struct Link {
    peer: NodeId,
    incarnation: Incarnation,
    /// A number that is higher for each later link of the process.
    #[cfg(feature = "strict")]
    number: u64,
    /// The process that dialled the link. It decides which of two links between the same processes
    /// stays (`Engine::link_up`).
    dialled_by: Incarnation,
    outdated: OutdatedSettings,
    encrypted: bool,
    /// Lane for bulk traffic: ops, acknowledgements, syncs.
    data: ConnectionWriter,
    /// Lane for messages that must not wait behind bulk traffic.
    control: ConnectionWriter,
    /// Lane for the messages that programs publish.
    topics: ConnectionWriter,
    closed: CancellationToken,
    /// Holds while one of the two nodes is busy.
    grace: GracePeriod,
    /// True while the system's timeout of the connections is lifted.
    is_tcp_timeout_lifted: AtomicBool,
    counters: LinkCounters,
    activity: LinkActivity,
    data_probes: DataProbes,
    /// False only while the failure detector is known not to have the peer as `Unresponsive`. The
    /// reader of the data lane then answers a ping without taking the node's lock.
    may_be_unresponsive: Mutex<bool>,
    /// The reason why the failure detector has closed the link, if it has.
    failure: OnceLock<LinkFailure>,
    /// The slowest recent answer of the peer.
    slowest_reply: SlowestReply,
    /// Window of the pieces of syncs that are on their way.
    piece_window: PieceWindow,
    /// Requests of the two nodes to read each other's tables.
    dumps: LinkDumps,
    /// The conflict functions that the two nodes have.
    functions: LinkFunctions,
    /// Callers that wait for the answer to a ping, by the time of sending.
    pong_waiters: Mutex<Vec<(u64, oneshot::Sender<()>)>>,
    /// Notified when an answer to a ping arrives on the data lane.
    data_pong_arrived: Notify,
}

impl Link {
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

    /// Queues a message on its lane. Returns the length of its frame.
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
            // Membership messages and reports must arrive in time, even while a large sync fills
            // the data lane.
            Message::Membership(_)
            | Message::Report { .. }
            | Message::Sync { body: SyncBody::Offer, .. } => self.control.push_message(encode),
            Message::ClockReply { .. } if self.is_data_idle() => self.data.push_message(encode),
            Message::ClockReply { .. } => self.control.push_message(encode),
            // Send pings with each clock request, to measure the age of the data and the round
            // trip.
            Message::ClockRequest { .. } if self.is_data_idle() => {
                self.counters.timed_ping.store(self.ping_data(), Relaxed);
                self.data.push_message(encode)
            }
            Message::ClockRequest { .. } => {
                self.ping_data();
                self.push_ping(monotonic_micros());
                self.control.push_message(encode)
            }
            Message::Declare { .. }
            | Message::Dropped(_)
            | Message::Join(_)
            | Message::Released
            | Message::Attach { .. }
            | Message::Ack { .. }
            | Message::MergeBlocked { .. }
            | Message::Atomic { .. }
            | Message::Sync { .. } => self.data.push_message(encode),
        }
    }

    /// Queues a message about the strict tables. An `urgent` one takes the control lane, and is
    /// flushed at once.
    pub(crate) fn send_strict(&self, urgent: bool, parts: &[&[u8]]) {
        let connection = if urgent { &self.control } else { &self.data };
        connection.push_message(|out| tombolo_wire::encode_strict(out, parts));
        if urgent {
            self.flush_control();
        }
    }

    /// Queues a frame about the strict tables that may be large, in a flow of the data connection.
    #[cfg(feature = "strict")]
    pub(crate) fn send_strict_in_flow(&self, flow: FlowId, parts: &[&[u8]]) {
        self.data.push_in_flow(flow, |out| tombolo_wire::encode_strict(out, parts));
    }

    /// Queues a frame that keeps its place among the ops of a table, and is dropped with them.
    /// Returns its length.
    fn push_behind_ops(&self, table: TableId, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let mut bytes = Vec::with_capacity(MESSAGE_CAPACITY);
        let length = tombolo_wire::packet(&mut bytes, encode);
        debug_assert_eq!(bytes.len(), tombolo_wire::PACKET_HEAD + length);
        // Pass a count of 0, because the statistics count only real ops.
        self.data.push_ops(table, &Packet::from(Cow::Owned(bytes)), 0);
        length
    }

    /// Queues a piece of a sync. Returns its length.
    pub(crate) fn send_piece(&self, piece: &Message) -> usize {
        let bytes = self.send(piece);
        self.piece_window.note_sent(weight_of_piece(bytes));
        bytes
    }

    /// Queues a packet on the topics lane. If the peer is too slow, the packet is dropped
    /// with all others that wait.
    pub(crate) fn publish(&self, packet: Vec<u8>) {
        debug_assert!(packet.len() > tombolo_wire::PACKET_HEAD, "a packet contains a frame");
        self.topics.push_ops(TOPICS_FLOW, &Packet::from(Cow::Owned(packet)), 1);
        if self.topics.waiting() > TOPICS_FLUSH_THRESHOLD {
            self.flush_topics();
        }
    }

    /// Queues this node's use of memory on a lane that is about to be written anyway.
    pub(crate) fn send_memory_usage(&self, used: u64, limit: Option<u64>) {
        let connection = if self.control.waiting() > 0 { &self.control } else { &self.data };
        connection.push_message(|out| tombolo_wire::encode_memory(out, used, limit));
    }

    /// Tells the peer the `tables` whose conflict function this node has, if they have changed.
    pub(crate) fn announce_functions(&self, tables: &[TableId]) {
        if self.functions.update_own(tables) {
            self.control.push_message(|out| tombolo_wire::encode_functions(out, tables));
            self.flush_control();
        }
    }

    /// Returns true if a flush is due at once: many bytes wait, or half of the usual waiting
    /// writers have queued something.
    pub(crate) fn is_due(&self, half: Option<usize>) -> bool {
        self.data.waiting() > FLUSH_THRESHOLD
            || half.is_some_and(|half| self.data.waiting_entries() >= half)
    }

    /// Returns true if the data lane would deliver a small message without delay. An idle link then
    /// uses only that lane, so that its messages share packets.
    fn is_data_idle(&self) -> bool {
        // An unanswered ping may mean that a lost large packet blocks the lane.
        self.data.waiting() < IDLE_BACKLOG && self.data_ping_age() < LATE_PONG_MILLIS
    }

    pub(crate) fn flush_control(&self) {
        if self.control.flush() == FlushResult::Failed {
            self.close();
        }
    }

    pub(crate) fn flush_topics(&self) {
        if self.topics.flush() == FlushResult::Failed {
            self.close();
        }
        if self.topics.has_resumed() {
            // The streams of messages notice their gaps by themselves.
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

    #[inline]
    pub(crate) fn note_bytes_in(&self, bytes: u64) {
        self.counters.bytes_in.fetch_add(bytes, Relaxed);
    }

    #[inline]
    pub(crate) fn note_ops_in(&self, records: u64) {
        self.counters.ops_in.fetch_add(records, Relaxed);
    }

    /// Notes that bytes have arrived on the data lane.
    pub(crate) fn note_data_received(&self, now: Millis) {
        self.activity.note_data_received(now);
        self.counters.owes_receipt.store(true, Relaxed);
    }

    #[inline]
    pub(crate) fn set_applying(&self, is_applying: bool) {
        debug_assert_ne!(self.is_applying(), is_applying, "a link has one data reader");
        self.counters.applying.store(is_applying, Relaxed);
    }

    pub(super) fn is_applying(&self) -> bool {
        self.counters.applying.load(Relaxed)
    }

    /// Tells the peer that a piece of `length` bytes was taken in, so that it may send more.
    pub(crate) fn note_piece_processed(&self, length: usize) {
        debug_assert!(length > 0, "a piece is a frame, which has a length prefix");
        let bytes = weight_of_piece(length);
        let processed = self.counters.pieces_in.fetch_add(bytes, Relaxed) + bytes;
        self.control.push_message(|out| tombolo_wire::encode_sync_processed(out, processed));
        self.flush_control();
    }

    /// Handles the peer's report that it reads the data lane, and has taken in `bytes` of pieces.
    /// Returns true if that makes room in a full window.
    pub(crate) fn on_sync_processed(&self, bytes: u64) -> bool {
        self.data_probes.note_receipt(monotonic());
        self.piece_window.note_processed(bytes)
    }

    pub(crate) fn set_peer_memory(&self, used: u64, limit: Option<u64>) {
        *self.counters.memory.lock() = Some((used, limit));
    }

    // Pings and pongs

    /// Pings the peer on the data lane, and returns the time. The answer comes behind the ops that
    /// wait there for this node.
    pub(crate) fn ping_data(&self) -> u64 {
        self.activity.note_heartbeat(monotonic());
        let sent = monotonic_micros();
        // Keep the time of an older unanswered ping, if there is one.
        let _ = self.counters.oldest_data_ping.compare_exchange(0, sent, Relaxed, Relaxed);
        self.data.push_message(|out| tombolo_wire::encode_ping(out, sent));
        sent
    }

    /// Records the answer to the data lane ping sent at `sent`. All that the peer wrote before then
    /// has arrived.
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

    pub(crate) fn fresh_until(&self) -> u64 {
        self.counters.fresh_until.load(Relaxed)
    }

    pub(crate) fn next_data_pong(&self) -> Notified<'_> {
        self.data_pong_arrived.notified()
    }

    /// Returns the number of milliseconds for which a ping on the data lane has had no answer.
    pub(crate) fn data_ping_age(&self) -> u64 {
        match self.counters.oldest_data_ping.load(Relaxed) {
            0 => 0,
            since => monotonic_micros().saturating_sub(since) / 1_000,
        }
    }

    /// Pings the peer. The receiver resolves when the answer arrives.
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

    /// Queues the answer to a ping on the control lane, with a receipt for the data lane if one is
    /// due (see [`crate::transport::activity`]).
    pub(crate) fn pong(&self, sent: u64) {
        if self.counters.owes_receipt.swap(false, Relaxed) {
            let processed = self.counters.pieces_in.load(Relaxed);
            self.control.push_message(|out| tombolo_wire::encode_sync_processed(out, processed));
        }
        self.control.push_message(|out| tombolo_wire::encode_pong(out, sent));
    }

    /// Handles the answer to the control lane ping sent at `sent`.
    pub(crate) fn on_pong(&self, sent: u64) {
        self.counters.last_control_pong.fetch_max(sent, Relaxed);
        self.counters.round_trip_micros.store(monotonic_micros().saturating_sub(sent), Relaxed);
        let mut pong_waiters = self.pong_waiters.lock();
        // Callers that gave up are removed here, so that the list cannot grow without a bound.
        pong_waiters.retain(|(_, waiter)| !waiter.is_closed());
        while let Some(at) = pong_waiters.iter().position(|(waits, _)| *waits == sent) {
            // The caller may have given up just now.
            let _ = pong_waiters.swap_remove(at).1.send(());
        }
    }

    // Failure detection

    /// Returns the number of milliseconds since bytes last arrived from the peer.
    pub(crate) fn millis_since_received(&self) -> u64 {
        monotonic().since(self.activity.received())
    }

    /// Pings a quiet peer to find out if it is unresponsive. No backlog delays the control lane.
    pub(crate) fn probe(&self) {
        if self.activity.begin_probe(monotonic()) {
            self.push_ping(monotonic_micros());
            self.flush_control();
        }
    }

    /// Sends a data probe, at most once in its interval, if an answer `is_urgent` or a ping on the
    /// data lane is late. Returns true if the caller must flush the data lane.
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

    /// Returns the milliseconds for which data probes have failed.
    pub(crate) fn data_stalled_for(&self) -> u64 {
        self.data_probes.stalled_for(self.activity.last_received())
    }

    /// Measures the progress of the lanes. The fields about the probe keep their defaults.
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

    pub(crate) fn may_be_unresponsive(&self) -> bool {
        *self.may_be_unresponsive.lock()
    }

    pub(crate) fn set_may_be_unresponsive(&self, value: bool) -> bool {
        std::mem::replace(&mut *self.may_be_unresponsive.lock(), value)
    }

    /// Tells the peer that this node is alive, but answers late.
    pub(crate) fn send_busy(&self) {
        self.control.push_message(tombolo_wire::encode_busy);
        self.flush_control();
    }

    pub(super) fn extend_grace(&self, span: Duration) {
        self.grace.extend(span);
    }

    /// Lifts the system's `timeout` of the connections while the link is excused, and restores it
    /// afterwards. The system also gives up a connection whose receiver is alive but does not read.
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

    /// Returns the number of bytes that were sent on all lanes.
    pub(crate) fn bytes_out(&self) -> u64 {
        [&self.data, &self.control, &self.topics]
            .iter()
            .map(|connection| connection.bytes_written())
            .sum()
    }

    pub(crate) fn ops_in(&self) -> u64 {
        self.counters.ops_in.load(Relaxed)
    }

    #[inline]
    pub(crate) fn pieces_in(&self) -> u64 {
        self.counters.pieces_in.load(Relaxed)
    }

    pub(crate) fn peer_memory(&self) -> Option<(u64, Option<u64>)> {
        *self.counters.memory.lock()
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.counters.round_trip_micros.load(Relaxed))
    }

    pub(crate) fn slowest_reply_millis(&self) -> u64 {
        self.slowest_reply.millis()
    }

    // Closing

    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Makes the tasks of the link end it, and keeps the reason for [`Link::explain`].
    pub(crate) fn fail(&self, failure: LinkFailure) {
        self.failure.get_or_init(|| failure);
        self.close();
    }

    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.closed.is_cancelled()
    }

    pub(crate) fn closing(&self) -> WaitForCancellationFuture<'_> {
        self.closed.cancelled()
    }

    pub(crate) fn close_on_drop(&self) -> DropGuard {
        self.closed.clone().drop_guard()
    }

    pub(crate) async fn run_until_closing(&self, work: impl Future<Output = ()>) {
        self.closed.run_until_cancelled(work).await;
    }

    /// Closes all connections. Bytes that the sockets have taken are still sent.
    pub(crate) fn shut(&self) {
        self.data.shut();
        self.control.shut();
        self.topics.shut();
    }

    /// Explains why the link ended, with a remedy if there is one.
    pub(crate) fn explain(&self, why: &str, node_timeout: Duration) -> String {
        // The system's timeout alone proves nothing: after a cut it may come before the silence
        // timeout.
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

/// The ends of a link's lanes that its tasks read from.
pub(crate) struct ReadingEnds {
    pub(crate) data: ReadingEnd,
    pub(crate) control: ReadingEnd,
    pub(crate) topics: ReadingEnd,
}

/// The connections of a link, one for each lane.
pub(crate) struct Connections {
    pub(crate) data: Connection,
    pub(crate) control: Connection,
    pub(crate) topics: Connection,
}

/// The end of a connection that is read from, with its decryption if the link has one.
pub(crate) type ReadingEnd = (Stream, Option<Opener>);

/// Counters and times of a link.
#[derive(Default)]
struct LinkCounters {
    /// True while the bytes that last arrived on the data lane are being applied.
    applying: AtomicBool,
    /// True if bytes have arrived on the data lane since the last pong on the control lane.
    owes_receipt: AtomicBool,
    /// Time at which the last answered ping was sent on the data lane. The answer follows the
    /// peer's ops. So this node has all that the peer had written until then, unless ops are
    /// missing in between. 0 before the first answer.
    fresh_until: AtomicU64,
    /// The time of the oldest ping on the data lane without an answer, in microseconds, or 0.
    oldest_data_ping: AtomicU64,
    /// Send time, in microseconds, of the latest ping that was answered on the control lane.
    last_control_pong: AtomicU64,
    /// Send time, in microseconds, of the last ping that was sent on an idle data lane. Its answer
    /// measures the round trip.
    timed_ping: AtomicU64,
    round_trip_micros: AtomicU64,
    /// The peer's use of memory and its limit, as it has last reported them.
    memory: Mutex<Option<(u64, Option<u64>)>>,
    bytes_in: AtomicU64,
    /// The pieces of syncs that have arrived, each counted by [`weight_of_piece`].
    pieces_in: AtomicU64,
    ops_in: AtomicU64,
}

impl LinkCounters {
    /// Returns true if pings kept passing on the control lane while one was stuck on the data lane.
    /// A cut stops both lanes at once.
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

// MERGED: Requests for parts of the peer's tables. Each link has at most one at a time in each
// direction.

/// Pending dump requests of a link, in both directions.
#[derive(Default)]
pub(crate) struct LinkDumps {
    /// Lock held by the caller whose request is in flight.
    turn: tokio::sync::Mutex<()>,
    calls: AtomicU64,
    /// This node's request that waits for its response.
    outgoing: Mutex<Option<(u64, oneshot::Sender<DumpPart>)>>,
    /// The peer's request that waits for this node's response. A newer one takes its place, so that
    /// a peer cannot make this node keep more than one.
    incoming: Mutex<Option<DumpRequest>>,
    request_arrived: Notify,
}

impl LinkDumps {
    /// Takes in a request of the peer.
    pub(crate) fn on_request(&self, request: DumpRequest) {
        *self.incoming.lock() = Some(request);
        self.request_arrived.notify_one();
    }

    /// Resolves when a request of the peer has come.
    pub(crate) async fn request_arrived(&self) {
        self.request_arrived.notified().await;
    }

    /// Returns the newest request of the peer, if it has no response yet.
    pub(crate) fn take_request(&self) -> Option<DumpRequest> {
        self.incoming.lock().take()
    }

    /// Handles a response of the peer, or drops it if no caller waits for it any more.
    pub(crate) fn on_part(&self, part: DumpPart) {
        let mut outgoing = self.outgoing.lock();
        if outgoing.as_ref().is_some_and(|(call, _)| *call == part.call)
            && let Some((_, sender)) = outgoing.take()
        {
            // The caller may have given up.
            let _ = sender.send(part);
        }
    }

    /// Sends a request with `send`, which is given its number, and waits for the response. `None`
    /// if the link ended before.
    pub(crate) async fn request(&self, send: impl FnOnce(u64)) -> Option<DumpPart> {
        let _turn = self.turn.lock().await;
        // Number the request, because the response to an earlier, abandoned one may still arrive.
        let call = self.calls.fetch_add(1, Relaxed);
        let (sender, reply) = oneshot::channel();
        *self.outgoing.lock() = Some((call, sender));
        send(call);
        reply.await.ok()
    }
}

// MERGED: What the two nodes of a link have told each other about their conflict functions.

/// The tables whose conflict function each end of a link has. Both lists begin empty, so a cluster
/// without conflict functions sends nothing. They end with the link.
#[derive(Default)]
pub(crate) struct LinkFunctions {
    /// The list that this node has last sent.
    sent: Mutex<Vec<TableId>>,
    /// The list that the peer has last sent.
    received: Mutex<BTreeSet<TableId>>,
}

impl LinkFunctions {
    /// Notes the present list of this node. Returns true if the list must be sent to the peer.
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
        assert!(!is_blamed(10_000, 10_600), "a cut while the data lane was busy");
        assert!(!is_blamed(0, 14_000), "no ping is stuck");
    }
}
