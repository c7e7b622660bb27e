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
//! `send_queue.rs` explains the *flows*, which take turns in the queue, and the *overflow*, in
//! which a full queue drops the ops of one table.

use super::noise::MAX_CLEAR;
use super::security::Sealer;
use super::send_queue::{
    FlowId, MIN_TURN, OPS_LIMIT, OpsStats, Packet, PacketBuffer, SendQueue, UNDROPPABLE_LIMIT,
};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tombolo_core::TableId;
use tombolo_io::net::Stream;

/// Unsent bytes that the socket of the data connection may buffer (`TCP_NOTSENT_LOWAT`).
const MAX_UNSENT: u32 = 64 * 1024;

/// Largest [`BatchSize`] in bytes.
const MAX_BATCH: usize = 256 * 1024;

/// Once this many bytes of one table wait in the queue, no further chunk of its sync is queued. The
/// same limit applies to the parts of a dump, by which an operator reads a table from another node.
const MAX_BULK_BACKLOG: usize = 256 * 1024;

/// A connection is quiet if it writes fewer bytes than this between two calls of
/// [`ConnectionWriter::shrink_if_quiet`].
const QUIET_BYTES: u64 = 16 * 1024;

/// Largest number of bytes that are encrypted ahead of the socket.
const SEALED_AT_ONCE: usize = 4 * MAX_CLEAR;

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

    /// Returns the number of pushes that wait for a flush.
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
    /// Number of pushes since a flush last took a batch. Each stands for a write or a request.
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
    /// `None` if each flush takes the entire queue, so that no packet is fragmented.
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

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
}
