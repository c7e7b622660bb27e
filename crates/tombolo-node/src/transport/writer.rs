//! Writing side of one TCP connection of a link: a bounded queue, emptied by writes that never
//! block.
//!
//! The [`SendQueue`] decides which table's bytes leave next. Once bytes have left that queue,
//! nothing can overtake them. Linux lets a socket take 4 MB, which is 1.6 s on a link of 20 Mbit/s.
//! So the data connection keeps both stages behind the queue short: the socket takes only
//! [`MAX_UNSENT`] bytes beyond those on their way, and a flush takes only one [`BatchSize`].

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
use tombolo_platform::net::Stream;

/// Bytes that may wait in the socket of the data connection, besides those on their way.
const MAX_UNSENT: u32 = 64 * 1024;

/// Largest [`BatchSize`] in bytes.
const MAX_BATCH: usize = 256 * 1024;

/// Backlog in bytes at which a table gets no more pieces of a sync, and a dump no more parts.
const MAX_BULK_BACKLOG: usize = 256 * 1024;

/// A lane that writes fewer bytes between two calls of [`ConnectionWriter::shrink_if_quiet`] is quiet.
const QUIET_BYTES: u64 = 16 * 1024;

/// Largest number of bytes that are encrypted before the socket takes them.
const SEALED_AT_ONCE: usize = 4 * MAX_CLEAR;

/// Writing side of one connection to a peer.
///
/// Writers append to the queue under a short lock and never touch the socket. A flush moves a
/// batch from the queue to the outgoing buffer, and writes as much as the socket takes.
pub(crate) struct ConnectionWriter {
    stream: Stream,
    queue: Mutex<WriterQueue>,
    out: Mutex<OutBuffer>,
    /// Wakes the lane's own task when the socket took only a part of the buffer.
    blocked: Notify,
    /// Counters that are read without a lock: bytes in the queue, number of pushes in the queue,
    /// and bytes that a flush has taken but not written yet. Each is changed under the lock of the
    /// buffer that it describes.
    queued: AtomicU64,
    queued_entries: AtomicUsize,
    in_out_buffer: AtomicU64,
    written: AtomicU64,
    /// True if [`ConnectionWriter::announce_gaps`] has something to do. It changes under the lock of the queue.
    has_resumed: AtomicBool,
    failed: AtomicBool,
    /// True once the peer has closed the connection.
    closed: AtomicBool,
    /// True once the system has given up the connection, because nothing was acknowledged.
    timed_out: AtomicBool,
    /// Value of `written` at the last check for progress, and the time when it last changed.
    progress: Mutex<(u64, Instant)>,
}

/// Result of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlushResult {
    /// The whole queue was written to the socket.
    Empty,
    /// The socket takes no more for now, or another thread is flushing.
    Busy,
    /// The connection is broken.
    Failed,
}

impl ConnectionWriter {
    /// Creates the lane of a connection, which encrypts if there is a `sealer`.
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

    /// Makes the flows take turns on this connection. The peer must reassemble fragments.
    pub(crate) fn with_fair_queueing(mut self) -> ConnectionWriter {
        // Without the limit the link works too, but urgent packets wait in the socket.
        let _ = self.stream.limit_unsent(MAX_UNSENT);
        let batch_size = BatchSize { bytes: MIN_TURN, was_full: false, has_blocked: false };
        self.out.get_mut().batch_size = Some(batch_size);
        self
    }

    /// Queues a message, encoded by `encode`, as a packet. Returns the length of its frame. If the
    /// peer does not read, and too many messages wait for it, the connection fails.
    pub(crate) fn push_message(&self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        self.push(None, encode)
    }

    /// Does the same for a packet that waits for the turns of its `flow`.
    pub(crate) fn push_in_flow(&self, flow: FlowId, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        self.push(Some(flow), encode)
    }

    fn push(&self, flow: Option<FlowId>, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let mut queue = self.queue.lock();
        // These packets cannot be dropped like ops, because no sync makes up for them.
        let Some(length) = queue.packets.push(flow, encode) else {
            self.fail();
            return 0;
        };
        queue.entries += 1;
        self.update_counters(&queue);
        length
    }

    /// Queues a packet of ops with `count` records of a table. If there is no room, the table with
    /// the longest backlog loses all ops that wait.
    pub(crate) fn push_ops(&self, table: TableId, packet: &Packet<'_>, count: u64) {
        let mut queue = self.queue.lock();
        queue.packets.push_ops(table, packet, count);
        queue.entries += 1;
        self.update_counters(&queue);
    }

    /// Queues the reply to a ping behind the waiting ops of all tables. After an overflow no reply
    /// is sent, because it would falsely imply that all earlier ops arrived.
    pub(crate) fn push_pong(&self, sent: u64) {
        let mut queue = self.queue.lock();
        queue.packets.push_pong(sent);
        queue.entries += 1;
        self.update_counters(&queue);
    }

    /// Returns true if a table takes ops again after an overflow, and the peer is yet to be told.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed.load(Relaxed)
    }

    /// Calls `announce` with each such table. It must queue the message that shows the gap.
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

    /// Returns true if every flow has room for more.
    pub(crate) fn has_capacity(&self) -> bool {
        (self.waiting() as usize) < MAX_BULK_BACKLOG
    }

    /// Returns true if a piece of a sync of `table` may be added. The table's ops count too,
    /// because the piece would wait for them, and meanwhile occupy the window of all syncs.
    pub(crate) fn can_queue_piece(&self, table: TableId) -> bool {
        let packets = &self.queue.lock().packets;
        packets.backlog(FlowId::Ops(table)) + packets.backlog(FlowId::Sync(table)) < MAX_BULK_BACKLOG
            // The huge values of several tables must not add up to the limit that ends the link.
            && !packets.exceeds_undroppable(UNDROPPABLE_LIMIT / 4)
    }

    /// Returns the number of syncs whose own backlog leaves no room for a further piece.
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

    /// Returns true if a part of a dump may be added.
    pub(crate) fn can_queue_dump(&self) -> bool {
        self.queue.lock().packets.backlog(FlowId::Dump) < MAX_BULK_BACKLOG
    }

    /// Returns true if the queue is so long that ops may soon be dropped.
    pub(crate) fn is_congested(&self) -> bool {
        self.waiting() as usize > OPS_LIMIT / 4
    }

    /// Returns true if the queue is crowded, and the ops of `table` are a cause of that.
    pub(crate) fn is_congested_by(&self, table: TableId) -> bool {
        self.is_congested() && self.queue.lock().packets.is_heavy_user(table)
    }

    /// Writes the queue, as far as the socket takes it. Never blocks.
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
                    // The lane's own task resumes the flush when the socket is writable again.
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

    /// Notes whether an error means that the peer closed the connection, or that the network lost
    /// it.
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

    /// Returns true if the peer closed the connection, as the system does for a process that ends.
    pub(crate) fn is_closed(&self) -> bool {
        // Only the first read or write reports the timeout. Later ones fail as if the peer had
        // closed.
        self.closed.load(Relaxed) && !self.has_timed_out()
    }

    /// Returns true if the system gave up the connection, because the peer acknowledged nothing.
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

    /// Has the lane free its large buffers, if it has written little since the last call.
    ///
    /// After a burst of writes a few buffers keep up to 1 MiB each for the next burst. The next
    /// flush frees them, which on an idle link is that of a ping. This function cannot do so
    /// itself: a thread that locks the outgoing buffer must also write what others queue meanwhile.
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

    /// Sets the time after which the system gives up the connection if the peer takes nothing.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) {
        // An error means that the connection is closed already.
        let _ = self.stream.set_timeout(timeout);
    }

    /// Closes the connection in both directions, even if other owners still hold the lane. Bytes
    /// that the socket has taken are still sent.
    pub(crate) fn shut(&self) {
        // An error means that the connection is closed already.
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// Waits until a flush has been cut short and the socket takes more. Returns false once the
    /// connection is broken.
    pub(crate) async fn unblocked(&self) -> bool {
        self.blocked.notified().await;
        !self.failed.load(Relaxed) && self.stream.writable().await.is_ok()
    }
}

#[derive(Default)]
struct WriterQueue {
    packets: SendQueue,
    /// Number of pushes that are in the queue. Each stands for a writer or a request.
    entries: usize,
    /// The value of [`ConnectionWriter::written`] at the last call of [`ConnectionWriter::shrink_if_quiet`].
    written_before: u64,
    /// True if the next flush that empties the lane is to free its large buffers.
    should_shrink: bool,
}

/// The number of bytes that a flush takes from the flows of the queue at once.
///
/// A fast link needs large batches, which save system calls. On a thin link, an urgent packet would
/// wait for the rest of a large batch. So the size follows what the socket takes without blocking.
struct BatchSize {
    bytes: usize,
    /// True if the queue had more than `bytes` when the last batch was taken.
    was_full: bool,
    /// True if the socket has refused a write of the last batch.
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

/// Outgoing buffer: bytes that were taken from the queue and are being written to the socket.
#[derive(Default)]
struct OutBuffer {
    /// Bytes that are neither written nor encrypted yet.
    packets: PacketBuffer,
    sealing: Option<Ciphertext>,
    /// `None` if each flush takes the whole queue, so that no packet is fragmented.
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
