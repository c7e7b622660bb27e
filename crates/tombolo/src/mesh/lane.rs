//! Writing side of one TCP connection of a link: a bounded queue, emptied by writes that never
//! block.

use crate::mesh::noise::MAX_CLEAR;
use crate::mesh::packets::{Packet, Packets};
use crate::mesh::security::Sealer;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tombolo_platform::net::Stream;

/// Largest number of bytes of ops that wait for a peer, besides [`Queue::allowance`]. If there are
/// more, all are dropped, and a sync makes up for them (rule 13).
pub(crate) const QUEUE_LIMIT: usize = 8 * 1024 * 1024;

/// Largest number of bytes of messages that wait for a peer. A well-behaved peer stays far below
/// this limit.
const MESSAGE_LIMIT: usize = 128 * 1024 * 1024;

/// Queue size in bytes at which no more sync pieces are added.
pub(crate) const ROOM: usize = 256 * 1024;

/// A lane that writes fewer bytes between two calls of [`Lane::shrink_if_quiet`] is quiet.
const QUIET_BYTES: u64 = 16 * 1024;

/// Largest number of bytes that are encrypted before the socket takes them.
const SEALED_AT_ONCE: usize = 4 * MAX_CLEAR;

/// Writing side of one connection to a peer.
///
/// Writers append to the queue under a short lock and never touch the socket. A flush swaps the
/// queue with the outgoing buffer, and writes as much as the socket takes.
pub(crate) struct Lane {
    stream: Stream,
    queue: Mutex<Queue>,
    out: Mutex<Out>,
    /// Wakes the lane's own task when the socket took only a part of the buffer.
    blocked: Notify,
    /// Counters that are read without a lock: bytes in the queue, number of pushes in the queue,
    /// and bytes that a flush has taken but not written yet. Each is changed under the lock of the
    /// buffer that it describes.
    queued: AtomicU64,
    queued_entries: AtomicUsize,
    leaving: AtomicU64,
    pub(crate) written: AtomicU64,
    failed: AtomicBool,
    /// True once the peer has closed the connection.
    closed: AtomicBool,
    /// True once the system has given up the connection, because nothing was acknowledged.
    timed_out: AtomicBool,
    /// Value of `written` at the last check for progress, and the time when it last changed.
    progress: Mutex<(u64, Instant)>,
}

#[derive(Default)]
struct Queue {
    /// Messages that must arrive: declarations, attachments, acknowledgements, syncs. They go
    /// before the waiting ops. So an attachment may overtake older ops, but no op overtakes its
    /// attachment. Otherwise the peer would mistake dropped ops for ops from before the link.
    messages: Packets,
    /// Queued ops. They can be dropped, because a sync makes up for them.
    ops: Packets,
    /// Size of the largest packet of ops since the lane had nothing to write.
    largest: usize,
    /// Number of pushes that are in the queue. Each stands for a writer or a request.
    entries: usize,
    /// True after an overflow. All further ops are dropped until the rest of the queue is written.
    overflowed: bool,
    /// The value of [`Lane::written`] at the last call of [`Lane::shrink_if_quiet`].
    written_before: u64,
    /// True if the next flush that empties the lane is to free its large buffers.
    should_shrink: bool,
    tally: Tally,
}

/// Statistics of the ops that were queued.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    /// Number of ops that were queued, including dropped ones.
    pub(crate) queued: u64,
    /// Number of overflows.
    pub(crate) overflows: u64,
}

impl Queue {
    /// Returns the bytes by which the limits are raised. A large packet needs room for itself, and
    /// for the ops that pile up while the peer receives and applies it.
    fn allowance(&self) -> usize {
        2 * self.largest
    }

    fn bytes(&self) -> u64 {
        (self.messages.len() + self.ops.len()) as u64
    }
}

/// Outgoing buffer: bytes that were taken from the queue and are being written to the socket.
#[derive(Default)]
struct Out {
    /// Bytes that are neither written nor encrypted yet.
    packets: Packets,
    sealing: Option<Sealing>,
}

/// Encrypted bytes on their way to the socket.
struct Sealing {
    sealer: Sealer,
    bytes: Vec<u8>,
    written: usize,
}

impl Out {
    /// Returns the number of bytes that the socket has not taken yet.
    fn left(&self) -> usize {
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
    fn took(&mut self, count: usize) {
        match &mut self.sealing {
            Some(sealing) => sealing.written += count,
            None => self.packets.consume(count),
        }
    }
}

/// Result of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flushed {
    /// The whole queue was written to the socket.
    Empty,
    /// The queue was emptied after an overflow. Ops may be queued again, and each table begins with
    /// an attachment.
    Resumed,
    /// The socket takes no more for now, or another thread is flushing.
    Busy,
    /// The connection is broken.
    Failed,
}

impl Lane {
    /// Creates the lane of a connection, which encrypts if there is a `sealer`.
    pub(crate) fn new(stream: Stream, sealer: Option<Sealer>) -> Lane {
        let sealing = sealer.map(|sealer| Sealing { sealer, bytes: Vec::new(), written: 0 });
        Lane {
            stream,
            queue: Mutex::default(),
            out: Mutex::new(Out { sealing, ..Out::default() }),
            blocked: Notify::new(),
            queued: AtomicU64::new(0),
            queued_entries: AtomicUsize::new(0),
            leaving: AtomicU64::new(0),
            written: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            progress: Mutex::new((0, Instant::now())),
        }
    }

    /// Queues a message, encoded by `encode`, as a packet. Returns the length of its frame. If the
    /// peer does not read, and too many messages wait for it, the connection fails.
    pub(crate) fn push_message(&self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let mut queue = self.queue.lock();
        // Messages cannot be dropped like ops, because no sync makes up for them.
        if queue.messages.len() > MESSAGE_LIMIT + queue.allowance() {
            self.failed.store(true, Relaxed);
            // The lane's own task sees the failure and ends the link.
            self.blocked.notify_one();
            return 0;
        }
        let length = queue.messages.encode(encode);
        queue.entries += 1;
        self.show(&queue);
        length
    }

    /// Moves the waiting ops ahead of all messages that are queued later. These ops can no longer
    /// be dropped.
    pub(crate) fn keep_ops_ahead(&self) {
        let Queue { messages, ops, .. } = &mut *self.queue.lock();
        messages.append(ops);
    }

    /// Queues a packet of `count` encoded ops. If there is no room, it drops them and all ops that
    /// wait.
    pub(crate) fn push_ops(&self, packet: &Packet<'_>, count: u64) {
        let mut queue = self.queue.lock();
        queue.tally.queued += count;
        // The peer has to sync after the overflow, which also brings these ops.
        if queue.overflowed {
            return;
        }
        queue.largest = queue.largest.max(packet.len());
        if queue.ops.len() + packet.len() > QUEUE_LIMIT + queue.allowance() {
            // All waiting ops are dropped. If one is missing, a sync is needed anyway, and brings
            // all of them.
            queue.ops = Packets::default();
            queue.overflowed = true;
            queue.tally.overflows += 1;
        } else {
            queue.ops.push(packet);
            queue.entries += 1;
        }
        self.show(&queue);
    }

    /// Updates the counters that are read without the lock.
    fn show(&self, queue: &Queue) {
        self.queued.store(queue.bytes(), Relaxed);
        self.queued_entries.store(queue.entries, Relaxed);
    }

    /// Returns the statistics of the ops.
    pub(crate) fn tally(&self) -> Tally {
        self.queue.lock().tally
    }

    /// Returns the number of bytes that wait to be written.
    pub(crate) fn waiting(&self) -> u64 {
        self.queued.load(Relaxed) + self.leaving.load(Relaxed)
    }

    /// Returns the number of pushes that wait for a flush.
    pub(crate) fn waiting_entries(&self) -> usize {
        self.queued_entries.load(Relaxed)
    }

    /// Returns true if pieces of a sync may be added.
    pub(crate) fn has_room(&self) -> bool {
        (self.waiting() as usize) < ROOM
    }

    /// Returns true if there is room for more messages, which go before the ops.
    pub(crate) fn has_room_for_messages(&self) -> bool {
        self.queue.lock().messages.len() < ROOM
    }

    /// Returns true if the queue is so long that ops may soon be dropped.
    pub(crate) fn is_crowded(&self) -> bool {
        self.waiting() as usize > QUEUE_LIMIT / 4
    }

    /// Writes the queue, as far as the socket takes it. Never blocks.
    pub(crate) fn flush(&self) -> Flushed {
        loop {
            // No byte is left behind: the thread that holds the lock checks the queue again after
            // it has released the lock. Bytes that are queued after that check are flushed by their
            // own writer.
            let Some(mut out) = self.out.try_lock() else { return Flushed::Busy };
            let flushed = self.write_out(&mut out);
            drop(out);
            if flushed != Flushed::Empty {
                return flushed;
            }
            let queue = self.queue.lock();
            if queue.messages.is_empty() && queue.ops.is_empty() {
                return Flushed::Empty;
            }
        }
    }

    fn write_out(&self, out: &mut Out) -> Flushed {
        loop {
            if out.left() == 0
                && let Some(flushed) = self.refill(out)
            {
                return flushed;
            }
            match self.stream.try_write(out.next()) {
                Ok(count) if count > 0 => {
                    out.took(count);
                    self.leaving.store(out.left() as u64, Relaxed);
                    self.written.fetch_add(count as u64, Relaxed);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    // The lane's own task resumes the flush when the socket is writable again.
                    self.blocked.notify_one();
                    return Flushed::Busy;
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

    fn fail(&self) -> Flushed {
        self.failed.store(true, Relaxed);
        self.blocked.notify_one();
        Flushed::Failed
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

    /// Moves the queue into the empty buffer `out`, messages first. Returns the result of the flush
    /// if the queue was empty.
    fn refill(&self, out: &mut Out) -> Option<Flushed> {
        let mut queue = self.queue.lock();
        out.packets.append(&mut queue.messages);
        out.packets.append(&mut queue.ops);
        queue.entries = 0;
        self.show(&queue);
        if !out.packets.is_empty() {
            self.leaving.store(out.packets.len() as u64, Relaxed);
            return None;
        }
        queue.largest = 0;
        if std::mem::take(&mut queue.should_shrink) {
            out.packets.shrink();
            queue.messages.shrink();
            queue.ops.shrink();
        }
        // Everything from before an overflow is written by now, so new attachments may follow.
        let resumed = std::mem::take(&mut queue.overflowed);
        Some(if resumed { Flushed::Resumed } else { Flushed::Empty })
    }

    /// Has the lane free its large buffers, if it has written little since the last call.
    ///
    /// After a burst of writes the three buffers keep up to 1 MiB each for the next burst. The next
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

    async fn lane() -> (Lane, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (peer, _) = listener.accept().await.unwrap();
        stream.writable().await.unwrap();
        (Lane::new(stream.into(), None), peer)
    }

    #[tokio::test]
    async fn a_large_packet_makes_room_for_the_ops_behind_it_but_not_without_bound() {
        let (lane, _peer) = lane().await;
        let large = 2 * QUEUE_LIMIT;
        let small = Packet::Copied(vec![0; QUEUE_LIMIT / 16].into());
        lane.push_ops(&small, 1);
        lane.push_ops(&Packet::Shared(vec![0; large].into()), 1);
        (1..48).for_each(|_| lane.push_ops(&small, 1));
        assert_eq!(lane.tally().overflows, 0);
        assert_eq!(lane.waiting() as usize, QUEUE_LIMIT + 2 * large);
        lane.push_ops(&small, 1);
        assert_eq!((lane.tally().overflows, lane.waiting()), (1, 0));
        assert_eq!(lane.flush(), Flushed::Resumed);
        (0..18).for_each(|_| lane.push_ops(&small, 1));
        assert_eq!(lane.tally().overflows, 1);
        lane.push_ops(&small, 1);
        assert_eq!(lane.tally().overflows, 2, "the room is gone with the large packet");
    }

    #[tokio::test]
    async fn a_message_overtakes_the_waiting_ops_unless_they_are_kept_ahead() {
        let (lane, mut peer) = lane().await;
        lane.push_ops(&Packet::Copied(b"<kept>"[..].into()), 1);
        lane.keep_ops_ahead();
        lane.push_ops(&Packet::Copied(b"<overtaken>"[..].into()), 1);
        lane.push_message(|out| out.extend_from_slice(b"<message>"));
        assert_eq!(lane.flush(), Flushed::Empty);
        lane.shut();
        let mut bytes = Vec::new();
        peer.read_to_end(&mut bytes).await.unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.starts_with("<kept>") && text.ends_with("<message><overtaken>"), "{text}");
    }
}
