//! The sending side of one TCP connection: a bounded queue, and non-blocking writes to the socket.
//!
//! Outgoing bytes pass through three stages:
//!
//! 1. The [`SendQueue`], which decides whose bytes leave next.
//! 2. The [`OutBuffer`], which contains the current batch, and encrypts it.
//! 3. The socket's send buffer in the operating system.
//!
//! Once bytes have left the first stage, nothing can overtake them. Linux lets a socket buffer 4
//! MB, which takes 1.6 s on a link of 20 Mbit/s. A small write to the table `rooms` would wait that
//! long behind a burst in the table `cache`. So the data connection keeps the later stages short:
//! the socket accepts only [`MAX_UNSENT`] bytes beyond those in flight, and a batch has only
//! [`BatchSize`] bytes.
//!
//! Any thread may call [`ConnectionWriter::flush`]. If the socket is full, the flush returns, and
//! the link's task continues it after [`ConnectionWriter::unblocked`].
//!
//! # The order of the queue
//!
//! All tables and the Raft group share the data connection of a link. Suppose that a job writes 50
//! MB into the table `cache`, and that the link carries 20 Mbit/s. In a single queue, the renewal
//! of a lease in the table `rooms` would wait behind the cache for seconds.
//!
//! So the queue is split into *flows* ([`FlowId`]), each of them first-in first-out. The flows take
//! turns, with about the same number of bytes in each turn. A packet that exceeds a turn is cut
//! into [`Fragment`]s, so a large value delays only its own flow. As in FQ-CoDel (RFC 8290), a flow
//! that was idle need not wait for all others, and an overflow hits the longest flow.
//!
//! In this module, a *message* is a packet that belongs to no flow, and leaves before all flows.
//! Messages are the small frames that steer replication, such as table configurations,
//! acknowledgements, pings and the start of a sync. A *piece* is a `Chunk` or the `End` of a sync.
//!
//! A *pong* is the reply to a ping. In an *overflow*, the queue is full, and drops the waiting ops
//! of one table. The peer is later told of that *gap*, and fills it by a sync.
//!
//! # Invariants
//!
//! The protocol relies on these orders, and on no others:
//!
//! 1. Messages keep their order. For example, `Join` follows the `TableConfig` of every table.
//! 2. Nothing overtakes a message. So ops follow the `TableConfig` and the `Attach` of their table,
//!    and the chunks of a sync follow its `Begin`.
//! 3. A flow keeps its order. The ops, requests and replies of a table are one flow. So a request
//!    follows the earlier writes of its sender, and a reply follows the write that it reports.
//! 4. A piece follows the earlier ops of its table. The piece may contain their results, but only
//!    an op says which version its write replaced, and the peer's conflict log needs that.
//! 5. A pong follows the earlier ops of all tables. If ops were dropped instead, no pong is sent
//!    until their table has told the peer about the gap.
//!
//! Ops and messages may overtake the pieces of their own table. That is safe: the peer must cope
//! with that order anyway, because a sync from a third node can run beside this node's ops.

use super::security::{MAX_CLEAR, Sealer};
use bytes::Bytes;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;
use std::{io, mem};
use tokio::sync::Notify;
use tokio::time::Instant;
use tombolo_core::TableId;
use tombolo_io::net::Stream;
use tombolo_wire::{Fragment, LARGE_PACKET, packet_size};

/// Unsent bytes that the socket of the data connection may buffer (`TCP_NOTSENT_LOWAT`).
const MAX_UNSENT: u32 = 64 * 1024;

/// The most bytes that are taken from the send queue at once for writing to the socket: see
/// [`BatchSize`].
const MAX_BATCH: usize = 256 * 1024;

/// Once this many bytes of one table wait in the queue, no further chunk of its sync is queued. The
/// same limit applies to the parts of a dump, by which an operator reads a table from another node.
const MAX_BULK_BACKLOG: usize = 256 * 1024;

/// A connection is quiet if it writes fewer bytes than this between two calls of
/// [`ConnectionWriter::shrink_if_quiet`].
const QUIET_BYTES: u64 = 16 * 1024;

/// Largest number of bytes that are encrypted ahead of the socket.
const SEALED_AT_ONCE: usize = 4 * MAX_CLEAR;

/// Bytes of ops that may wait for a peer in all tables together, plus [`SendQueue::allowance`].
/// Beyond this limit, the ops of the table with the longest backlog are dropped. A sync repairs the
/// loss (rule "Slow peers").
const OPS_LIMIT: usize = 8 * 1024 * 1024;

/// Limit on the waiting bytes that cannot be dropped. Exceeding it fails the connection. A healthy
/// peer stays far below this limit.
const UNDROPPABLE_LIMIT: usize = 128 * 1024 * 1024;

/// The send queue has sub-queues (*flows*), such as one for the ops of each table, which take
/// turns. A flow may always send this many bytes in its turn. A packet up to this size is never cut
/// into fragments.
pub(crate) const MIN_TURN: usize = 16 * 1024;

/// A large packet is sent in parts (*fragments*), so that other packets can pass between them. This
/// is the largest fragment in bytes. It fits into the receiver's usual input buffer.
const MAX_FRAGMENT: usize = 32 * 1024;

/// The number of pongs that may wait behind ops. A further pong replaces the newest waiting pong.
/// That loses nothing, because a later pong also proves that the earlier ops have arrived.
const MAX_WAITING_PONGS: usize = 16;

/// Number of empty buffers that are kept for reuse by new flows.
const MAX_SPARE_BUFFERS: usize = 32;
/// Number of the spare buffers that may keep a large capacity.
const MAX_LARGE_SPARE_BUFFERS: usize = 2;

/// Capacity in bytes above which a buffer is freed as soon as it is empty.
const MAX_KEPT_CAPACITY: usize = 1024 * 1024;

/// Capacity in bytes that a buffer may keep however little of it is used.
const SMALL_CAPACITY: usize = 16 * 1024;

/// A buffer above [`SMALL_CAPACITY`] is freed after it was filled to less than an eighth this many
/// times in a row.
const MAX_UNDERUSED: u8 = 64;

/// The size from which bytes are passed on by reference instead of copied. Such bytes need a system
/// call of their own, so copying is cheaper for fewer bytes.
const MIN_SHARED_BYTES: usize = 64 * 1024;

/// The sending side of one connection to a peer.
///
/// A writer appends to `queue` under a short lock, and never touches the socket. A flush moves a
/// batch from `queue` to `out`, and writes as much as the socket accepts.
///
/// Lock order: `out`, then `queue`.
pub(crate) struct ConnectionWriter {
    stream: Stream,
    queue: Mutex<WriterQueue>,
    out: Mutex<OutBuffer>,
    /// Wakes the link's task when a flush has stopped at a full socket, or the connection has
    /// failed.
    blocked: Notify,
    /// The bytes in `queue`. The next two fields are the number of pushes in `queue`, and the bytes
    /// in `out`. All three can be read without a lock, but change only under the lock of the buffer
    /// that they describe.
    queued: AtomicU64,
    queued_entries: AtomicUsize,
    in_out_buffer: AtomicU64,
    /// Total number of bytes that the socket has accepted.
    written: AtomicU64,
    /// True if a table's ops were dropped and are now queued again, and
    /// [`ConnectionWriter::announce_gaps`] has yet to tell the peer. It changes only under the lock
    /// of `queue`.
    has_resumed: AtomicBool,
    failed: AtomicBool,
    /// True once the peer has closed the connection.
    closed: AtomicBool,
    /// True once the operating system has closed the connection because of the TCP timeout.
    timed_out: AtomicBool,
    /// Value of `written` at the last check for progress, and the time when it last changed.
    progress: Mutex<(u64, Instant)>,
}

/// Result of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlushResult {
    /// The entire queue was written to the socket.
    Empty,
    /// The socket is full, or another thread is flushing. The remaining bytes will be written
    /// without a further call.
    Busy,
    /// The connection is broken.
    Failed,
}

impl ConnectionWriter {
    /// Creates the writer of a connection. It encrypts if there is a `sealer`.
    pub(crate) fn new(stream: Stream, sealer: Option<Sealer>) -> ConnectionWriter {
        let sealing = sealer.map(|sealer| Ciphertext { sealer, bytes: Vec::new(), written: 0 });
        ConnectionWriter {
            stream,
            queue: Mutex::default(),
            out: Mutex::new(OutBuffer { sealing, ..OutBuffer::default() }),
            blocked: Notify::new(),
            queued: AtomicU64::new(0),
            queued_entries: AtomicUsize::new(0),
            in_out_buffer: AtomicU64::new(0),
            written: AtomicU64::new(0),
            has_resumed: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            progress: Mutex::new((0, Instant::now())),
        }
    }

    /// Makes the tables and other senders take turns on this connection, and splits large packets
    /// into fragments. The reader at the other end must reassemble the fragments.
    pub(crate) fn with_fair_queueing(mut self) -> ConnectionWriter {
        // Without the limit the link works too, but urgent packets wait in the socket.
        let _ = self.stream.limit_unsent(MAX_UNSENT);
        let batch_size = BatchSize { bytes: MIN_TURN, was_full: false, has_blocked: false };
        self.out.get_mut().batch_size = Some(batch_size);
        self
    }

    /// Queues the frames that `encode` writes, ahead of all waiting ops and sync chunks. Returns
    /// their length in bytes.
    ///
    /// If [`UNDROPPABLE_LIMIT`] is exceeded because the peer does not read, this fails the
    /// connection and returns 0.
    pub(crate) fn push_message(&self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        self.push(None, encode)
    }

    /// Like [`ConnectionWriter::push_message`], but the packet waits in the sub-queue `flow`, which
    /// takes turns with the other sub-queues.
    pub(crate) fn push_in_flow(&self, flow: FlowId, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        self.push(Some(flow), encode)
    }

    fn push(&self, flow: Option<FlowId>, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let mut queue = self.queue.lock();
        // Unlike ops, these packets cannot be dropped, because no sync would repair the loss.
        let Some(length) = queue.packets.push(flow, encode) else {
            self.fail();
            return 0;
        };
        queue.entries += 1;
        self.update_counters(&queue);
        length
    }

    /// Queues a packet with `count` records of `table`. If the queue overflows, the table with the
    /// longest backlog loses all its waiting ops.
    pub(crate) fn push_ops(&self, table: TableId, packet: &Packet<'_>, count: u64) {
        let mut queue = self.queue.lock();
        queue.packets.push_ops(table, packet, count);
        queue.entries += 1;
        self.update_counters(&queue);
    }

    /// Queues a pong behind the waiting ops of all tables, so that it proves to the peer that these
    /// ops have arrived. If the queue has dropped ops, pongs are discarded until the peer was told
    /// of that.
    pub(crate) fn push_pong(&self, sent: u64) {
        let mut queue = self.queue.lock();
        queue.packets.push_pong(sent);
        queue.entries += 1;
        self.update_counters(&queue);
    }

    /// Returns true if the queue has dropped a table's ops and now accepts them again, but the peer
    /// has not been told of the gap yet.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed.load(Relaxed)
    }

    /// Calls `announce` with each table whose ops the queue has dropped and now accepts again. The
    /// callback must queue the message from which the peer learns that it has missed ops.
    pub(crate) fn announce_gaps(&self, mut announce: impl FnMut(TableId)) {
        let tables = {
            let mut queue = self.queue.lock();
            self.has_resumed.store(false, Relaxed);
            queue.packets.take_resumed()
        };
        tables.iter().for_each(|table| announce(*table));
        self.queue.lock().packets.note_announced(tables.len());
    }

    /// Updates the counters that are read without the lock.
    fn update_counters(&self, queue: &WriterQueue) {
        self.queued.store(queue.packets.len() as u64, Relaxed);
        self.queued_entries.store(queue.entries, Relaxed);
    }

    /// Returns the statistics of the ops.
    pub(crate) fn ops_stats(&self) -> OpsStats {
        self.queue.lock().packets.ops_stats()
    }

    pub(crate) fn bytes_written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Returns the number of bytes that wait to be written.
    pub(crate) fn waiting(&self) -> u64 {
        self.queued.load(Relaxed) + self.in_out_buffer.load(Relaxed)
    }

    /// Returns the number of packets, such as writes and requests, that were queued and wait to be
    /// written to the socket.
    pub(crate) fn waiting_entries(&self) -> usize {
        self.queued_entries.load(Relaxed)
    }

    /// Returns true if so few bytes wait in total that any table may queue another chunk of a sync.
    pub(crate) fn has_capacity(&self) -> bool {
        (self.waiting() as usize) < MAX_BULK_BACKLOG
    }

    /// Returns true if a further chunk of the sync of `table` may be queued.
    ///
    /// The table's waiting ops count as backlog too. The chunk would have to wait for them, and
    /// would meanwhile occupy the flow control window that the syncs of all tables share.
    pub(crate) fn can_queue_piece(&self, table: TableId) -> bool {
        let packets = &self.queue.lock().packets;
        packets.backlog(FlowId::Ops(table)) + packets.backlog(FlowId::Sync(table))
            < MAX_BULK_BACKLOG
            // Huge values in several tables must not add up to the limit that fails the link.
            && !packets.exceeds_undroppable(UNDROPPABLE_LIMIT / 4)
    }

    /// Returns the number of syncs that have at least [`MAX_BULK_BACKLOG`] bytes queued.
    pub(crate) fn count_backlogged_syncs(&self) -> usize {
        let is_long = |(id, bytes): &(FlowId, usize)| {
            matches!(id, FlowId::Sync(_)) && *bytes >= MAX_BULK_BACKLOG
        };
        self.queue.lock().packets.backlogs().filter(is_long).count()
    }

    /// Returns each table whose ops wait in the queue, with the number of their bytes.
    pub(crate) fn backlogs_of_ops(&self) -> Vec<(TableId, usize)> {
        let of_ops = |(id, bytes)| match id {
            FlowId::Ops(table) => Some((table, bytes)),
            _ => None,
        };
        self.queue.lock().packets.backlogs().filter_map(of_ops).collect()
    }

    /// Returns true if there is room for another part of a dump, by which an operator on the peer
    /// reads this node's copy of a table.
    pub(crate) fn can_queue_dump(&self) -> bool {
        self.queue.lock().packets.backlog(FlowId::Dump) < MAX_BULK_BACKLOG
    }

    /// Returns true if the queue is so long that ops may soon be dropped.
    pub(crate) fn is_congested(&self) -> bool {
        self.waiting() as usize > OPS_LIMIT / 4
    }

    /// Returns true if the queue is congested, and `table` has at least an average share of it.
    pub(crate) fn is_congested_by(&self, table: TableId) -> bool {
        self.is_congested() && self.queue.lock().packets.is_heavy_user(table)
    }

    /// Writes the queue, as far as the socket accepts the bytes. Never blocks.
    pub(crate) fn flush(&self) -> FlushResult {
        loop {
            // No byte is left behind: the thread that holds the lock checks the queue again after
            // it has released the lock. Bytes that are queued after that check are flushed by their
            // own writer.
            let Some(mut out) = self.out.try_lock() else { return FlushResult::Busy };
            let flushed = self.write_out(&mut out);
            drop(out);
            if flushed != FlushResult::Empty {
                return flushed;
            }
            if self.queue.lock().packets.is_empty() {
                return FlushResult::Empty;
            }
        }
    }

    fn write_out(&self, out: &mut OutBuffer) -> FlushResult {
        loop {
            if out.remaining() == 0 && !self.refill(out) {
                return FlushResult::Empty;
            }
            match self.stream.try_write(out.next()) {
                Ok(count) if count > 0 => {
                    out.advance(count);
                    self.in_out_buffer.store(out.remaining() as u64, Relaxed);
                    self.written.fetch_add(count as u64, Relaxed);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if let Some(batch_size) = &mut out.batch_size {
                        batch_size.has_blocked = true;
                    }
                    // The link's task resumes the flush when the socket is writable again.
                    self.blocked.notify_one();
                    return FlushResult::Busy;
                }
                Err(error) => {
                    self.note_error(&error);
                    return self.fail();
                }
                // A socket that takes no byte, and reports no error, is closed.
                Ok(_) => return self.fail(),
            }
        }
    }

    fn fail(&self) -> FlushResult {
        self.failed.store(true, Relaxed);
        self.blocked.notify_one();
        FlushResult::Failed
    }

    /// Records whether an error of a read or write means that the peer has closed the connection,
    /// or that the connection has timed out.
    pub(crate) fn note_error(&self, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        let kinds = [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof];
        if kinds.contains(&error.kind()) {
            self.closed.store(true, Relaxed);
        }
        if error.kind() == io::ErrorKind::TimedOut {
            self.timed_out.store(true, Relaxed);
        }
    }

    /// Returns true if the peer has closed the connection. Its operating system also does that when
    /// the process ends, so this suggests a crash rather than a partition.
    pub(crate) fn is_closed(&self) -> bool {
        // Only the first read or write reports the timeout. Later ones fail as if the peer had
        // closed.
        self.closed.load(Relaxed) && !self.has_timed_out()
    }

    /// Returns true if the operating system has closed the connection because of the TCP timeout.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.timed_out.load(Relaxed)
    }

    /// Moves the next batch into the empty buffer `out`. Returns false if the queue had no bytes.
    fn refill(&self, out: &mut OutBuffer) -> bool {
        let budget = out.batch_size.as_mut().map_or(usize::MAX, BatchSize::next);
        let mut queue = self.queue.lock();
        if let Some(batch_size) = &mut out.batch_size {
            batch_size.was_full = queue.packets.len() > budget;
        }
        queue.packets.fill(&mut out.packets, budget);
        queue.entries = 0;
        self.update_counters(&queue);
        if queue.packets.has_resumed() {
            self.has_resumed.store(true, Relaxed);
        }
        if !out.packets.is_empty() {
            self.in_out_buffer.store(out.packets.len() as u64, Relaxed);
            return true;
        }
        if std::mem::take(&mut queue.should_shrink) {
            out.packets.shrink();
            queue.packets.shrink();
        }
        false
    }

    /// Makes the next flush free the large buffers, if little was written since the previous call.
    ///
    /// After a burst of writes, a few buffers keep up to 1 MiB each for the next burst. On an idle
    /// link, the next ping causes the flush that frees them. This function cannot free them itself:
    /// a thread that locks `out` must also write what other threads queue meanwhile.
    pub(crate) fn shrink_if_quiet(&self) {
        let mut queue = self.queue.lock();
        let written = self.written.load(Relaxed);
        let before = std::mem::replace(&mut queue.written_before, written);
        queue.should_shrink = written.wrapping_sub(before) < QUIET_BYTES;
    }

    /// Returns the time for which bytes have waited without any progress on the socket. It must be
    /// called regularly, because only a call notices progress.
    pub(crate) fn stalled(&self) -> Duration {
        let written = self.written.load(Relaxed);
        let mut progress = self.progress.lock();
        if progress.0 != written || self.waiting() == 0 {
            *progress = (written, Instant::now());
        }
        progress.1.elapsed()
    }

    /// Sets the TCP timeout: the operating system closes the connection if the peer accepts no
    /// bytes for that long. `None` switches the timeout off.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) {
        // An error means that the connection is closed already.
        let _ = self.stream.set_timeout(timeout);
    }

    /// Shuts the socket down in both directions, even if other references to the writer remain.
    /// Bytes that the socket has already accepted are still sent.
    pub(crate) fn shut(&self) {
        // An error means that the connection is closed already.
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// Waits until a flush has stopped at a full socket, and the socket is writable again. Returns
    /// false once the connection is broken.
    pub(crate) async fn unblocked(&self) -> bool {
        self.blocked.notified().await;
        !self.failed.load(Relaxed) && self.stream.writable().await.is_ok()
    }
}

#[derive(Default)]
struct WriterQueue {
    packets: SendQueue,
    /// Number of packets that were queued since bytes were last taken out for the socket. Each
    /// stands for a write or a request.
    entries: usize,
    /// The value of [`ConnectionWriter::written`] at the last call of
    /// [`ConnectionWriter::shrink_if_quiet`].
    written_before: u64,
    /// True if the next flush that empties the queue should free the large buffers.
    should_shrink: bool,
}

/// The number of bytes that a flush takes from the send queue at once.
///
/// A fast link needs large batches, which save system calls. On a slow link, an urgent packet would
/// wait for the rest of a large batch. So the size follows what the socket takes without blocking.
struct BatchSize {
    bytes: usize,
    /// True if the queue had more than `bytes` when the last batch was taken.
    was_full: bool,
    /// True if the socket was full at some point during the last batch.
    has_blocked: bool,
}

impl BatchSize {
    /// Returns the size of the next batch, once the socket has taken the last one.
    fn next(&mut self) -> usize {
        if std::mem::take(&mut self.has_blocked) {
            self.bytes = (self.bytes / 2).max(MIN_TURN);
        } else if self.was_full {
            self.bytes = (self.bytes * 2).min(MAX_BATCH);
        }
        self.bytes
    }
}

/// The outgoing buffer: bytes that have left the queue, and are being written to the socket.
#[derive(Default)]
struct OutBuffer {
    /// Bytes that are neither written nor encrypted yet.
    packets: PacketBuffer,
    sealing: Option<Ciphertext>,
    /// `None` if the entire queue is taken out for the socket at once, so that no packet has to be
    /// cut into fragments.
    batch_size: Option<BatchSize>,
}

/// Encrypted bytes on their way to the socket.
struct Ciphertext {
    sealer: Sealer,
    bytes: Vec<u8>,
    written: usize,
}

impl OutBuffer {
    /// Returns the number of bytes that the socket has not taken yet.
    fn remaining(&self) -> usize {
        let sealed = self.sealing.as_ref().map_or(0, |out| out.bytes.len() - out.written);
        self.packets.len() + sealed
    }

    /// Returns the next bytes for the socket, encrypted if the link is.
    fn next(&mut self) -> &[u8] {
        let Some(sealing) = &mut self.sealing else { return self.packets.front() };
        // Encrypt the next portion only after the socket has taken the previous one.
        if sealing.written == sealing.bytes.len() {
            sealing.bytes.clear();
            sealing.written = 0;
            let clear = self.packets.front();
            let count = clear.len().min(SEALED_AT_ONCE);
            sealing.sealer.seal(&clear[..count], &mut sealing.bytes);
            self.packets.consume(count);
        }
        &sealing.bytes[sealing.written..]
    }

    /// Records that the socket took `count` of the pending bytes.
    fn advance(&mut self, count: usize) {
        match &mut self.sealing {
            Some(sealing) => sealing.written += count,
            None => self.packets.consume(count),
        }
    }
}

/// Identifies a *flow*: a first-in first-out part of the send queue, such as the ops of one table.
/// The flows take turns on the connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum FlowId {
    /// The ops, requests and replies of a table. If the send queue is full, only this kind of flow
    /// loses its packets.
    Ops(TableId),
    /// The chunks and the end of a sync response.
    Sync(TableId),
    /// Entries and snapshots of the Raft log.
    #[cfg(feature = "strict")]
    RaftLog,
    /// The requests to the leader of a strict table.
    #[cfg(feature = "strict")]
    StrictRequests(TableId),
    /// The replies of the Raft leader, which may arrive in any order. Large replies have a flow of
    /// their own, so that they do not delay small ones.
    #[cfg(feature = "strict")]
    StrictReplies { are_large: bool },
    /// The parts of a table that an operator reads from another node.
    Dump,
}

/// Statistics of the ops that were queued.
#[derive(Clone, Copy, Default)]
pub(crate) struct OpsStats {
    /// Number of records that were queued, including dropped ones.
    pub(crate) queued: u64,
    /// Number of times that the queue was full, and dropped a table's waiting ops.
    pub(crate) overflows: u64,
}

/// The waiting packets of one *flow*: a first-in first-out part of the send queue, such as the ops
/// of one table. The flows take turns on the connection.
#[derive(Default)]
struct Flow {
    /// The unsent rest of a large packet that is being sent in several parts (*fragments*). It is
    /// not dropped when the queue is full, because the peer already has the beginning.
    rest: Bytes,
    /// The id in the fragments of `rest`, by which the peer reassembles the packet.
    rest_number: u64,
    /// The complete packets behind `rest`.
    packets: PacketBuffer,
    /// The offset after the last queued byte. Each queued byte advances it by one. A pong or a sync
    /// chunk that must follow this flow's ops remembers the offset, and waits until the flow has
    /// sent everything before it.
    ///
    /// Invariant: a new flow starts at or after the `end` of every earlier flow. So a remembered
    /// offset that has been sent never looks unsent again, although an empty flow is removed and
    /// later created again.
    end: u64,
    /// Only if this flow has the chunks of a sync: they must follow the earlier ops of their table.
    /// This is the offset, in the flow of those ops, up to which the ops must be sent first.
    after_ops: u64,
    /// True if the queue was full, and has dropped this flow's packets. New packets of the flow are
    /// dropped too, until the flow has had its last turn and is removed.
    has_overflowed: bool,
}

impl Flow {
    fn len(&self) -> usize {
        self.rest.len() + self.packets.len()
    }

    /// Moves up to `share` bytes to `out`. A packet that is longer is cut into fragments, and
    /// continues in the next turn. `fragmented` counts the packets that had to be cut.
    fn take_turn(&mut self, share: usize, fragmented: &mut u64, out: &mut PacketBuffer) {
        if self.rest.is_empty() {
            if self.packets.len() <= share {
                return out.append(&mut self.packets);
            }
            let front = self.packets.split_front(share);
            if front.len() <= share {
                return out.push_bytes(front);
            }
            *fragmented += 1;
            self.rest_number = *fragmented;
            self.rest = front;
        }
        let turn = self.rest.split_to(share.min(self.rest.len()));
        for bytes in turn.chunks(MAX_FRAGMENT) {
            out.encode(|frame| Fragment { packet: self.rest_number, bytes }.encode(frame));
        }
    }
}

/// A pong that waits for the ops that were queued before it.
struct WaitingPong {
    sent: u64,
    /// For each table, the offset up to which its ops must be sent before the pong.
    after_ops: Vec<(TableId, u64)>,
}

/// The round-robin order in which the sub-queues (*flows*) of a connection may send. `new` has the
/// flows that have not had a turn yet, and `backlogged` the others. The two lists alternate, so
/// that neither can starve the other.
#[derive(Default)]
struct FlowSchedule {
    new: VecDeque<FlowId>,
    backlogged: VecDeque<FlowId>,
    was_new: bool,
}

impl FlowSchedule {
    fn next(&mut self) -> Option<FlowId> {
        self.was_new = !self.new.is_empty() && (!self.was_new || self.backlogged.is_empty());
        if self.was_new { self.new.pop_front() } else { self.backlogged.pop_front() }
    }
}

/// Everything that waits for one connection.
#[derive(Default)]
struct SendQueue {
    messages: PacketBuffer,
    /// Invariant: each flow has bytes or has overflowed, and is listed exactly once in `turns`.
    flows: BTreeMap<FlowId, Flow>,
    turns: FlowSchedule,
    /// Buffers of removed flows, so that a new flow needs no allocation.
    spare_buffers: Vec<PacketBuffer>,
    pongs: VecDeque<WaitingPong>,
    /// Total number of bytes that were ever queued in flows. A new flow starts at this offset.
    pushed: u64,
    /// Bytes that wait in all flows.
    flow_bytes: usize,
    /// The bytes that can be dropped if the queue is full: the packets of ops of which nothing was
    /// sent yet.
    ///
    /// Invariant: `droppable_bytes <= flow_bytes`.
    droppable_bytes: usize,
    /// Size of the largest packet in any flow since the queue was last idle.
    largest_packet: usize,
    /// Number of packets that were ever fragmented. It provides the ids for fragments.
    fragmented: u64,
    /// The tables whose ops were dropped because the queue was full, and whose ops are now queued
    /// again. [`SendQueue::take_resumed`] empties the list.
    resumed: Vec<TableId>,
    /// The number of times that ops were dropped, and the peer has not been told yet (see
    /// [`SendQueue::note_announced`]). No pong is sent while this is above 0.
    unannounced_gaps: usize,
    ops_stats: OpsStats,
}

/// Queueing.
impl SendQueue {
    /// Queues a packet that must not be dropped. It waits in the sub-queue `flow`, which takes
    /// turns with the others. With `None`, it leaves ahead of all sub-queues. Returns the length of
    /// its frame, or `None` if [`UNDROPPABLE_LIMIT`] is exceeded.
    fn push(&mut self, flow: Option<FlowId>, encode: impl FnOnce(&mut Vec<u8>)) -> Option<usize> {
        debug_assert!(!matches!(flow, Some(FlowId::Ops(_))), "ops go through `push_ops`");
        if self.exceeds_undroppable(UNDROPPABLE_LIMIT + self.allowance()) {
            return None;
        }
        let Some(id) = flow else { return Some(self.messages.encode(encode)) };
        let after_ops = match id {
            FlowId::Sync(table) => self.flows.get(&FlowId::Ops(table)).map_or(0, |ops| ops.end),
            _ => 0,
        };
        let flow = self.open_flow(id);
        let frame_length = flow.packets.encode(encode);
        let length = tombolo_wire::PACKET_HEAD + frame_length;
        flow.end += length as u64;
        flow.after_ops = after_ops;
        self.pushed += length as u64;
        self.flow_bytes += length;
        self.largest_packet = self.largest_packet.max(length);
        Some(frame_length)
    }

    /// Queues a packet with the ops of `count` records of a table, or with a request or a reply.
    fn push_ops(&mut self, table: TableId, packet: &Packet<'_>, count: u64) {
        self.ops_stats.queued += count;
        let flow = self.open_flow(FlowId::Ops(table));
        // Earlier ops of this table were dropped, so drop these too. The peer has to sync anyway,
        // and that sync brings them.
        if flow.has_overflowed {
            return;
        }
        let length = packet.len();
        flow.packets.push(packet);
        flow.end += length as u64;
        self.pushed += length as u64;
        self.flow_bytes += length;
        self.droppable_bytes += length;
        self.largest_packet = self.largest_packet.max(length);
        while self.droppable_bytes > OPS_LIMIT + self.allowance() {
            self.drop_longest_ops();
        }
    }

    /// Queues a pong behind all waiting ops. `sent` is the time that the ping carried.
    fn push_pong(&mut self, sent: u64) {
        if self.unannounced_gaps > 0 {
            return;
        }
        let ends = self.flows.iter().filter_map(|(id, flow)| match id {
            FlowId::Ops(table) => Some((*table, flow.end)),
            _ => None,
        });
        let after_ops: Vec<(TableId, u64)> = ends.collect();
        if after_ops.is_empty() {
            // If the limit is exceeded, the pong is lost, and the next message fails the link.
            let _ = self.push(None, |out| tombolo_wire::encode_pong(out, sent));
            return;
        }
        self.pongs.truncate(MAX_WAITING_PONGS - 1);
        self.pongs.push_back(WaitingPong { sent, after_ops });
    }

    fn open_flow(&mut self, id: FlowId) -> &mut Flow {
        self.flows.entry(id).or_insert_with(|| {
            self.turns.new.push_back(id);
            let packets = self.spare_buffers.pop().unwrap_or_default();
            Flow { packets, end: self.pushed, ..Flow::default() }
        })
    }

    /// Returns the bytes by which [`OPS_LIMIT`] and [`UNDROPPABLE_LIMIT`] are raised. The largest
    /// packet must fit into the queue, and so must the ops that pile up while the peer receives and
    /// applies that packet.
    fn allowance(&self) -> usize {
        2 * self.largest_packet
    }

    /// Drops all waiting ops of the table with the longest backlog. Dropping only some would gain
    /// nothing, because a single missing op already forces a sync.
    #[cold]
    fn drop_longest_ops(&mut self) {
        let of_ops = self.flows.iter_mut().filter(|(id, _)| matches!(id, FlowId::Ops(_)));
        let longest = of_ops.map(|(_, flow)| flow).max_by_key(|flow| flow.packets.len());
        let flow = longest.expect("droppable bytes are in a flow of ops");
        let dropped = mem::take(&mut flow.packets).len();
        flow.has_overflowed = true;
        self.flow_bytes -= dropped;
        self.droppable_bytes -= dropped;
        self.pongs.clear();
        self.unannounced_gaps += 1;
        self.ops_stats.overflows += 1;
    }
}

/// Sending.
impl SendQueue {
    /// Moves the next bytes to send to `out`: all packets that have precedence, such as
    /// acknowledgements, and about `budget` bytes from the sub-queues (*flows*) that take turns. If
    /// nothing is moved, the queue [is empty](SendQueue::is_empty) afterwards.
    fn fill(&mut self, out: &mut PacketBuffer, budget: usize) {
        out.append(&mut self.messages);
        let mut left = budget;
        while left > 0
            && let Some(id) = self.turns.next()
        {
            // If all flows fit into the budget, as on a fast link, no packet has to be split.
            let share = if self.flow_bytes <= left { left } else { budget / self.flows.len() };
            left = left.saturating_sub(self.serve(id, share.min(left).max(MIN_TURN), out));
        }
        debug_assert_eq!(self.turns.new.len() + self.turns.backlogged.len(), self.flows.len());
        debug_assert!(self.droppable_bytes <= self.flow_bytes);
        self.release_pongs(out);
        if out.is_empty() {
            debug_assert!(self.is_empty() && self.flow_bytes + self.droppable_bytes == 0);
            self.largest_packet = 0;
        }
    }

    /// Lets the sub-queue `id` move up to `share` bytes to `out`, and returns the number of bytes
    /// that have left the sub-queue. A sync sends nothing while earlier ops of its table still
    /// wait.
    fn serve(&mut self, id: FlowId, share: usize, out: &mut PacketBuffer) -> usize {
        if let FlowId::Sync(table) = id
            && !self.have_ops_passed(table, self.flows[&id].after_ops)
        {
            self.turns.backlogged.push_back(id);
            return 0;
        }
        let flow = self.flows.get_mut(&id).expect("a flow with a turn exists");
        let length_before = flow.len();
        let complete_before = flow.packets.len();
        flow.take_turn(share, &mut self.fragmented, out);
        let taken = length_before - flow.len();
        self.flow_bytes -= taken;
        if let FlowId::Ops(_) = id {
            self.droppable_bytes -= complete_before - flow.packets.len();
        }
        if flow.len() > 0 {
            self.turns.backlogged.push_back(id);
        } else {
            self.close_flow(id);
        }
        taken
    }

    fn close_flow(&mut self, id: FlowId) {
        let mut flow = self.flows.remove(&id).expect("a flow is closed once");
        if let FlowId::Ops(table) = id
            && flow.has_overflowed
        {
            self.resumed.push(table);
        }
        if self.spare_buffers.len() >= MAX_LARGE_SPARE_BUFFERS {
            flow.packets.shrink();
        }
        if self.spare_buffers.len() < MAX_SPARE_BUFFERS {
            self.spare_buffers.push(flow.packets);
        }
    }

    /// Returns true if the ops of `table` before the offset `position` were sent or dropped.
    fn have_ops_passed(&self, table: TableId, position: u64) -> bool {
        let ops = self.flows.get(&FlowId::Ops(table));
        // If an overflow has dropped the packets behind a half-sent packet, `end` still counts
        // them. The subtraction below would then report the half-sent packet as sent, so check for
        // that case first.
        let is_unfinished = |ops: &Flow| ops.has_overflowed && !ops.rest.is_empty();
        ops.is_none_or(|ops| !is_unfinished(ops) && ops.end - ops.len() as u64 >= position)
    }

    fn release_pongs(&mut self, out: &mut PacketBuffer) {
        while let Some(mut pong) = self.pongs.pop_front() {
            while let Some((table, end)) = pong.after_ops.last()
                && self.have_ops_passed(*table, *end)
            {
                pong.after_ops.pop();
            }
            if !pong.after_ops.is_empty() {
                return self.pongs.push_front(pong);
            }
            out.encode(|frame| tombolo_wire::encode_pong(frame, pong.sent));
        }
    }

    /// Returns true if [`SendQueue::take_resumed`] would return a table.
    fn has_resumed(&self) -> bool {
        !self.resumed.is_empty()
    }

    /// Returns the tables whose ops were dropped because the queue was full, and whose ops are now
    /// queued again. The caller must tell the peer of each table's gap, and then call
    /// [`SendQueue::note_announced`].
    fn take_resumed(&mut self) -> Vec<TableId> {
        mem::take(&mut self.resumed)
    }

    /// Records that the peer was told of this number of `gaps`, which dropped ops have left. Pongs
    /// are sent again once the peer knows of all gaps.
    fn note_announced(&mut self, gaps: usize) {
        self.unannounced_gaps -= gaps;
    }

    /// Frees the large buffers of an empty queue.
    fn shrink(&mut self) {
        debug_assert!(self.is_empty());
        self.messages.shrink();
        self.spare_buffers.truncate(MAX_LARGE_SPARE_BUFFERS);
        self.spare_buffers.iter_mut().for_each(PacketBuffer::shrink);
        self.turns = FlowSchedule::default();
    }
}

/// Sizes and statistics.
impl SendQueue {
    /// Returns the number of bytes that wait.
    fn len(&self) -> usize {
        self.messages.len() + self.flow_bytes
    }

    /// Returns true if [`SendQueue::fill`] has nothing to do.
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.flows.is_empty()
    }

    /// Returns true if more than `limit` of the waiting bytes are not ops, and so cannot be
    /// dropped. A half-sent packet of ops cannot be dropped either, but is not counted, because
    /// each table has at most one.
    fn exceeds_undroppable(&self, limit: usize) -> bool {
        let bytes = self.len() - self.droppable_bytes;
        let of_ops = || self.flows.iter().filter(|(id, _)| matches!(id, FlowId::Ops(_)));
        bytes > limit && bytes - of_ops().map(|(_, flow)| flow.rest.len()).sum::<usize>() > limit
    }

    /// Returns the number of bytes that wait in one flow.
    fn backlog(&self, id: FlowId) -> usize {
        self.flows.get(&id).map_or(0, Flow::len)
    }

    /// Returns each flow with the number of bytes that wait in it.
    fn backlogs(&self) -> impl Iterator<Item = (FlowId, usize)> {
        self.flows.iter().map(|(id, flow)| (*id, flow.len()))
    }

    /// Returns true if at least an average share of the waiting ops belongs to `table`.
    fn is_heavy_user(&self, table: TableId) -> bool {
        self.backlog(FlowId::Ops(table)) * self.flows.len() >= self.droppable_bytes.max(1)
    }

    fn ops_stats(&self) -> OpsStats {
        self.ops_stats
    }
}

/// A packet that can be queued for several peers. Small packets are copied, so that many of them
/// leave in one system call. Large packets are shared, so that they need their memory only once.
pub(crate) enum Packet<'a> {
    /// Each queue makes a copy.
    Copied(Cow<'a, [u8]>),
    /// All queues refer to the same bytes.
    Shared(Bytes),
}

impl<'a> From<Cow<'a, [u8]>> for Packet<'a> {
    fn from(bytes: Cow<'a, [u8]>) -> Packet<'a> {
        match bytes {
            Cow::Owned(bytes) if bytes.len() > LARGE_PACKET => Packet::Shared(bytes.into()),
            bytes => Packet::Copied(bytes),
        }
    }
}

impl Packet<'_> {
    pub(super) fn len(&self) -> usize {
        match self {
            Packet::Copied(bytes) => bytes.len(),
            Packet::Shared(bytes) => bytes.len(),
        }
    }
}

/// A queue of bytes, which copies small packets into `tail`, and keeps large ones by reference in
/// `parts`. Its content is `parts`, followed by `tail`.
#[derive(Default)]
struct PacketBuffer {
    parts: VecDeque<Bytes>,
    /// Total length of `parts`.
    in_parts: usize,
    tail: Vec<u8>,
    /// Number of bytes at the start of `tail` that were consumed.
    consumed: usize,
    /// Number of times in a row that `tail` was filled to less than an eighth of its capacity.
    underused: u8,
}

impl PacketBuffer {
    fn len(&self) -> usize {
        self.in_parts + self.tail.len() - self.consumed
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn push(&mut self, packet: &Packet<'_>) {
        match packet {
            Packet::Copied(bytes) => self.tail.extend_from_slice(bytes),
            Packet::Shared(bytes) => self.push_part(bytes.clone()),
        }
    }

    /// Appends packets that [`PacketBuffer::split_front`] has returned.
    fn push_bytes(&mut self, bytes: Bytes) {
        if bytes.len() < MIN_SHARED_BYTES {
            self.tail.extend_from_slice(&bytes);
        } else {
            self.push_part(bytes);
        }
    }

    /// Removes complete packets from the front, with at most `limit` bytes in all. If the first
    /// packet is longer than that, removes only that packet.
    ///
    /// The queue must not be empty, and [`PacketBuffer::consume`] must not have been called on it.
    fn split_front(&mut self, limit: usize) -> Bytes {
        if self.parts.is_empty() {
            // Turn the tail into a part, so that its front can be split off. Otherwise the tail
            // would keep growing for as long as the queue is never empty.
            self.push_part(Bytes::new());
        }
        let part = self.parts.front_mut().expect("the queue is not empty");
        let mut end = 0;
        while let Some(size) = packet_size(&part[end..]).expect("a part has complete packets")
            && (end == 0 || end + size <= limit)
        {
            end += size;
        }
        let front = part.split_to(end);
        if part.is_empty() {
            self.parts.pop_front();
        }
        self.in_parts -= end;
        front
    }

    /// Appends a packet with the frames that `encode` writes. Returns their length.
    fn encode(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        tombolo_wire::packet(&mut self.tail, encode)
    }

    /// Moves all bytes of `other` to the end. None of them may have been consumed.
    fn append(&mut self, other: &mut PacketBuffer) {
        if self.is_empty() && !other.is_empty() {
            // Swap the buffers instead of copying, because writers wait for the queue's lock.
            return std::mem::swap(self, other);
        }
        other.parts.drain(..).for_each(|part| self.push_part(part));
        other.in_parts = 0;
        self.tail.extend_from_slice(&other.tail);
        // Call this even for an empty tail. Otherwise an unused buffer would never be freed.
        other.clear_tail();
    }

    fn push_part(&mut self, part: Bytes) {
        let tail = Bytes::from(std::mem::take(&mut self.tail));
        for part in [tail.slice(std::mem::take(&mut self.consumed)..), part] {
            if !part.is_empty() {
                self.in_parts += part.len();
                self.parts.push_back(part);
            }
        }
    }

    /// Returns the first contiguous bytes. The slice is empty only if the queue is.
    fn front(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail[self.consumed..], |part| part)
    }

    /// Removes `count` bytes of those that [`PacketBuffer::front`] returned.
    fn consume(&mut self, count: usize) {
        if let Some(part) = self.parts.front_mut() {
            self.in_parts -= count;
            bytes::Buf::advance(part, count);
            if part.is_empty() {
                self.parts.pop_front();
            }
            return;
        }
        self.consumed += count;
        if self.consumed == self.tail.len() {
            self.clear_tail();
        }
    }

    /// Frees the buffers of an empty queue, unless they are small.
    fn shrink(&mut self) {
        let capacity = self.tail.capacity() + self.parts.capacity() * size_of::<Bytes>();
        if self.is_empty() && capacity > SMALL_CAPACITY {
            *self = PacketBuffer::default();
        }
    }

    fn clear_tail(&mut self) {
        let is_underused = self.tail.capacity() > SMALL_CAPACITY.max(8 * self.tail.len());
        self.underused = if is_underused { self.underused + 1 } else { 0 };
        self.consumed = 0;
        self.tail.clear();
        if self.tail.capacity() > MAX_KEPT_CAPACITY || self.underused == MAX_UNDERUSED {
            self.tail = Vec::new();
            self.underused = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tombolo_wire::{PACKET_HEAD, packet, split_packet};

    async fn writer() -> (ConnectionWriter, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (peer, _) = listener.accept().await.unwrap();
        stream.writable().await.unwrap();
        (ConnectionWriter::new(stream.into(), None), peer)
    }

    #[tokio::test]
    async fn a_message_overtakes_the_waiting_ops() {
        let (writer, mut peer) = writer().await;
        writer.push_ops(TableId(1), &Packet::Copied(b"<overtaken>"[..].into()), 1);
        writer.push_message(|out| out.extend_from_slice(b"<message>"));
        assert_eq!(writer.flush(), FlushResult::Empty);
        writer.shut();
        let mut bytes = Vec::new();
        peer.read_to_end(&mut bytes).await.unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.ends_with("<message><overtaken>"), "{text}");
    }

    #[test]
    fn batches_grow_only_while_the_socket_takes_full_ones_at_once() {
        let mut size = BatchSize { bytes: MIN_TURN, was_full: false, has_blocked: false };
        let mut after_ten_batches = |was_full, has_blocked| {
            for _ in 0..10 {
                size = BatchSize { was_full, has_blocked, ..size };
                size.next();
            }
            size.bytes
        };
        assert_eq!(after_ten_batches(false, false), MIN_TURN);
        assert_eq!(after_ten_batches(true, false), MAX_BATCH);
        assert_eq!(after_ten_batches(true, true), MIN_TURN);
    }

    const CACHE: TableId = TableId(1);
    const ROOMS: TableId = TableId(2);

    /// The frame type of a pong. The packets of the tests have letters as their frame types.
    const PONG: u8 = 10;

    /// Returns a function that writes a frame of the kind `label`, for a packet of `size` bytes.
    fn frame(label: u8, size: usize) -> impl FnOnce(&mut Vec<u8>) {
        move |out| {
            let length = size - PACKET_HEAD - 4;
            out.extend_from_slice(&(length as u32).to_le_bytes());
            out.extend_from_slice(&vec![label; length]);
        }
    }

    fn ops(label: u8, size: usize) -> Packet<'static> {
        let mut bytes = Vec::new();
        packet(&mut bytes, frame(label, size));
        Packet::from(std::borrow::Cow::Owned(bytes))
    }

    /// A queue, and a peer that reads it over a slow link.
    #[derive(Default)]
    struct Wire {
        queue: SendQueue,
        incomplete: BTreeMap<u64, Vec<u8>>,
        /// The labels of the complete packets, in the order of their arrival.
        arrived: Vec<u8>,
        bytes: usize,
    }

    impl Wire {
        fn push_ops(&mut self, table: TableId, label: u8, count: usize, size: usize) {
            let packet = ops(label, size);
            (0..count).for_each(|_| self.queue.push_ops(table, &packet, 1));
        }

        fn step(&mut self) {
            let mut out = PacketBuffer::default();
            self.queue.fill(&mut out, MIN_TURN);
            self.bytes += out.len();
            while !out.is_empty() {
                let (frames, size) = split_packet(out.front()).unwrap().unwrap();
                self.receive(&frames[4..]);
                out.consume(size);
            }
        }

        fn receive(&mut self, frame: &[u8]) {
            let Some(fragment) = Fragment::decode(frame).unwrap() else {
                return self.arrived.push(frame[0]);
            };
            let bytes = self.incomplete.entry(fragment.packet).or_default();
            bytes.extend_from_slice(fragment.bytes);
            if let Some((frames, _)) = split_packet(bytes).unwrap() {
                self.arrived.push(frames[4]);
            }
        }

        /// Returns the number of bytes that pass until a packet with this label has arrived.
        fn bytes_until(&mut self, label: u8) -> usize {
            self.bytes = 0;
            while !self.arrived.contains(&label) {
                assert!(!self.queue.is_empty(), "{label} is lost");
                self.step();
            }
            self.bytes
        }

        fn drain(&mut self) -> &[u8] {
            while !self.queue.is_empty() {
                self.step();
            }
            &self.arrived
        }
    }

    #[test]
    fn a_small_write_passes_many_ops_or_one_large_value_of_other_tables() {
        for (tables, count, size) in [(1, 2_000, 1_000), (1, 1, 2_000_000), (40, 1, 100_000)] {
            let mut wire = Wire::default();
            (0..tables).for_each(|table| wire.push_ops(TableId(10 + table), b'c', count, size));
            (0..2 * tables).for_each(|_| wire.step());
            wire.push_ops(ROOMS, b'r', 1, 100);
            assert!(wire.bytes_until(b'r') < 3 * MIN_TURN, "{tables} x {count} x {size}");
            assert_eq!(wire.drain().len(), tables as usize * count + 1);
        }
    }

    #[test]
    fn one_packet_beyond_the_limit_does_not_block_messages() {
        let mut queue = SendQueue::default();
        let huge = frame(b's', UNDROPPABLE_LIMIT + MIN_TURN);
        assert!(queue.push(Some(FlowId::Dump), huge).is_some());
        assert!(queue.push(None, frame(b'm', 100)).is_some());
    }

    #[test]
    fn two_backlogged_tables_get_equal_shares() {
        let mut wire = Wire::default();
        wire.push_ops(CACHE, b'c', 2_000, 1_000);
        wire.push_ops(ROOMS, b'r', 1, 500_000);
        assert!((950_000..1_050_000).contains(&wire.bytes_until(b'r')));
    }

    #[test]
    fn a_flow_keeps_its_order_and_only_messages_overtake_it() {
        let mut wire = Wire::default();
        wire.push_ops(CACHE, b'a', 1, 100_000);
        wire.push_ops(CACHE, b'b', 1, 100);
        wire.step();
        wire.queue.push(None, frame(b'M', 100_000));
        wire.queue.push(None, frame(b'N', 100));
        wire.push_ops(CACHE, b'c', 1, 20_000);
        assert_eq!(wire.drain(), b"MNabc");
    }

    #[test]
    fn a_piece_of_a_sync_follows_earlier_ops_and_does_not_delay_later_ones() {
        let mut wire = Wire::default();
        wire.push_ops(CACHE, b'a', 1, 100_000);
        wire.queue.push(Some(FlowId::Sync(CACHE)), frame(b'P', 100));
        wire.queue.push(Some(FlowId::Sync(CACHE)), frame(b'Q', 1_000_000));
        wire.bytes_until(b'P');
        wire.step();
        wire.push_ops(CACHE, b'b', 1, 100);
        assert_eq!(wire.drain(), b"aPbQ");
    }

    #[test]
    fn a_pong_follows_the_earlier_ops_of_all_tables_but_no_later_ones() {
        let mut wire = Wire::default();
        wire.push_ops(CACHE, b'a', 1, 200_000);
        wire.push_ops(ROOMS, b'r', 1, 100);
        wire.queue.push_pong(1);
        wire.bytes_until(b'r');
        wire.push_ops(ROOMS, b's', 1, 1_000_000);
        wire.push_ops(CACHE, b'b', 1, 200_000);
        assert_eq!(wire.drain(), [b'r', b'a', PONG, b'b', b's']);
    }

    #[test]
    fn an_overflow_drops_only_the_longest_table_and_holds_back_pongs() {
        let mut wire = Wire::default();
        wire.push_ops(CACHE, b'a', 1, 100_000);
        wire.step();
        wire.push_ops(CACHE, b'x', 82, 100_000);
        wire.queue.push_pong(1);
        // The table that crosses the limit is not the one that has filled the queue.
        wire.push_ops(ROOMS, b'r', 4, 100_000);
        assert_eq!(wire.queue.ops_stats().overflows, 1);
        wire.push_ops(CACHE, b'x', 1, 100);
        assert_eq!(wire.drain(), b"arrrr");
        assert_eq!(wire.queue.take_resumed(), [CACHE]);
        wire.queue.push_pong(2);
        assert!(wire.queue.is_empty(), "the peer does not know of the gap yet");
        wire.queue.note_announced(1);
        wire.push_ops(CACHE, b'b', 1, 100);
        wire.queue.push_pong(3);
        assert_eq!(wire.drain()[5..], [b'b', PONG]);
    }

    #[test]
    fn a_large_packet_raises_the_limit_for_the_ops_behind_it_but_not_without_bound() {
        let mut wire = Wire::default();
        let large = 2 * OPS_LIMIT;
        let small = OPS_LIMIT / 16;
        wire.push_ops(CACHE, b'a', 1, small);
        wire.push_ops(CACHE, b'a', 1, large);
        wire.push_ops(CACHE, b'a', 47, small);
        assert_eq!(wire.queue.ops_stats().overflows, 0);
        assert_eq!(wire.queue.len(), OPS_LIMIT + 2 * large);
        wire.push_ops(CACHE, b'a', 1, small);
        assert_eq!((wire.queue.ops_stats().overflows, wire.queue.len()), (1, 0));
        assert!(wire.drain().is_empty() && wire.queue.has_resumed());
        wire.push_ops(CACHE, b'a', 18, small);
        assert_eq!(wire.queue.ops_stats().overflows, 1);
        wire.push_ops(CACHE, b'a', 1, small);
        assert_eq!(
            wire.queue.ops_stats().overflows,
            2,
            "the raised limit ends with the large packet"
        );
    }

    #[test]
    fn a_buffer_keeps_its_capacity_only_while_it_is_used() {
        let mut queue = PacketBuffer::default();
        let mut pass = |length| {
            for _ in 0..MAX_UNDERUSED {
                queue.push(&Packet::Copied(vec![0; length].into()));
                queue.consume(length);
            }
            queue.tail.capacity()
        };
        assert!(pass(100_000) >= 100_000);
        assert!(pass(100) <= SMALL_CAPACITY);
    }

    #[test]
    fn only_an_empty_queue_shrinks() {
        let mut queue = PacketBuffer::default();
        queue.push(&Packet::Copied(vec![0; 100_000].into()));
        queue.shrink();
        assert_eq!(queue.len(), 100_000);
        queue.consume(100_000);
        queue.shrink();
        assert_eq!(queue.tail.capacity(), 0);
    }

    #[test]
    fn a_queue_that_stays_empty_frees_its_buffer() {
        let roomy =
            || PacketBuffer { tail: Vec::with_capacity(100_000), ..PacketBuffer::default() };
        let [mut out, mut messages, mut ops] = std::array::from_fn(|_| roomy());
        for _ in 0..2 * MAX_UNDERUSED {
            messages.push(&Packet::Copied(vec![0; 100].into()));
            // As in a flush, which ends when it finds both queues empty.
            loop {
                out.append(&mut messages);
                out.append(&mut ops);
                if out.is_empty() {
                    break;
                }
                out.consume(out.len());
            }
        }
        for queue in [out, messages, ops] {
            assert!(queue.tail.capacity() <= SMALL_CAPACITY);
        }
    }

    #[test]
    fn bytes_leave_in_their_order_and_shared_ones_are_not_copied() {
        let shared = Bytes::from_static(b"SHARED");
        let mut queues = [PacketBuffer::default(), PacketBuffer::default()];
        for queue in &mut queues {
            queue.push(&Packet::Copied(b"<"[..].into()));
            queue.push(&Packet::Shared(shared.clone()));
            queue.push(&Packet::Copied(b">"[..].into()));
        }
        let [mut queue, mut other] = queues;
        queue.append(&mut other);
        assert_eq!((queue.len(), other.len()), (16, 0));
        queue.consume(1);
        assert_eq!(queue.front().as_ptr(), shared.as_ptr());
        let mut rest = Vec::new();
        while let Some(byte) = queue.front().first() {
            rest.push(*byte);
            queue.consume(1);
        }
        assert_eq!((&rest[..], queue.len()), (&b"SHARED><SHARED>"[..], 0));
    }
}
