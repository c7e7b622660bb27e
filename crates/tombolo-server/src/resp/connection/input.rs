//! The input side of a connection: its read buffer, and reading while a command waits.
//!
//! A server may have thousands of idle or blocked connections, so a connection owns a buffer only
//! while it has unexecuted input. Otherwise the buffer goes back to its thread ([`ReadBuffer`]).
//!
//! A blocked connection has to keep reading, because the end of the input is the only sign that its
//! client has gone. Suppose that a worker sends `BLPOP jobs 0` and crashes: the next job must not
//! be popped for it. [`hung_up`] buffers further input up to a limit, and then polls the socket.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use crate::resp::clients::ClientInfo;
use crate::resp::server::ServerState;
use crate::resp::statistics::ServerCounters;
use crate::socket::Socket;
use crate::timeouts::HANG_UP_POLL_INTERVAL;

/// Bytes of buffered, unexecuted input at which a client is disconnected: 1 GiB, as in Redis.
pub(super) const MAX_READ_AHEAD: usize = 1 << 30;

/// Bytes that a blocked connection may always buffer, however small the budget for clients is.
const MIN_READ_AHEAD: usize = 1 << 20;

/// Bytes to reserve for a read, unless the previous read filled its buffer.
const FIRST_READ: usize = 16 * 1024;
/// Bytes to reserve for a read if the previous one filled its buffer.
const LARGE_READ: usize = 64 * 1024;
/// Maximum size of the unexecuted input that a waiting connection copies into a small allocation,
/// so that it can release its read buffer.
const MAX_COPIED: usize = 512;

/// Bytes that must be transferred to restart a [`StallTimer`]. Without a minimum, a client could
/// keep a large buffer for ever by trickling single bytes.
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// Returns how many bytes of further commands a waiting connection buffers. Beyond that it stops
/// reading, so that TCP slows the client down.
pub(super) fn read_ahead(server: &ServerState) -> usize {
    let reserved = server.node().memory().reserved_for_clients.unwrap_or(u64::MAX);
    MAX_READ_AHEAD.min(reserved as usize) / 8
}

/// Returns true if a blocked connection may buffer more input. During `CLIENT PAUSE`, for example,
/// many connections block at once, and they must stop reading before they exhaust the budget and
/// get disconnected.
fn may_read_ahead(buffer: &ReadBuffer, server: &ServerState) -> bool {
    let memory = server.node().memory();
    let has_free_budget = memory.reserved_for_clients.is_none_or(|all| memory.clients < all / 2);
    has_free_budget && buffer.unread().len() < read_ahead(server)
}

/// Resolves when the client has closed the connection, or exceeds the memory budget. Input that
/// arrives meanwhile is buffered.
pub(super) async fn hung_up(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    client: &ClientInfo,
    server: &ServerState,
) -> io::Error {
    let before = buffer.memory_bytes();
    let mut account = None;
    while buffer.unread().len() < MIN_READ_AHEAD || may_read_ahead(buffer, server) {
        match poll_fn(|context| poll_receive(stream, buffer, server.counters(), context)).await {
            Ok(0) => return io::ErrorKind::ConnectionAborted.into(),
            Err(error) => return error,
            Ok(_) => {}
        }
        // The waiting command has borrowed the session, and with it the connection's account in the
        // memory budget for clients. So count this input in a second account.
        let account = account.get_or_insert_with(|| client.open_account(server.node()));
        if let Err(error) = account.set_usage(buffer.memory_bytes().saturating_sub(before)) {
            return error;
        }
    }
    while !stream.tcp().has_input_ended() {
        // Unread input keeps the socket ready, so sleep to avoid a busy loop.
        sleep(HANG_UP_POLL_INTERVAL).await;
    }
    io::ErrorKind::ConnectionAborted.into()
}

/// Reads input into the buffer. Returns the number of bytes, which is 0 at the end of the input.
pub(super) fn poll_receive(
    stream: &mut Socket,
    buffer: &mut ReadBuffer,
    counters: &ServerCounters,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    // An idle connection has no buffer, and takes one only once the socket is readable.
    let mut received = stream.poll_read_ready(context).map_ok(|()| 0);
    if let Poll::Ready(Ok(_)) = received {
        // A new future for each poll loses nothing, because reading keeps its state in the socket.
        received = pin!(stream.read_buf(buffer.prepare_read())).poll(context);
        buffer.received();
    }
    match received {
        Poll::Ready(Ok(bytes)) => {
            counters.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        Poll::Ready(Err(_)) => {}
        Poll::Pending => buffer.release(),
    }
    received
}

thread_local! {
    /// The buffer that was released last on this thread, for the next connection that reads. Almost
    /// all input is executed at once, and allocating a buffer per read would cost more than the
    /// commands. The buffer has at most [`LARGE_READ`] bytes.
    static REUSABLE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The input of a connection that has not been executed yet.
///
/// The buffer grows with the bytes that arrive, never with a length that a client announces. An
/// idle connection has no buffer at all.
///
/// Invariant: `start <= bytes.len()`.
#[derive(Default)]
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    /// Position of the first byte that has not been executed.
    start: usize,
    /// True if the last read filled the buffer, so that more input is probably waiting.
    filled: bool,
}

impl ReadBuffer {
    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.start == self.bytes.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    pub(crate) fn consume(&mut self, count: usize) {
        self.start += count;
        debug_assert!(self.start <= self.bytes.len(), "only received bytes are consumed");
    }

    /// Returns the buffer with free capacity for the next read.
    fn prepare_read(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() < FIRST_READ {
            self.move_to(REUSABLE_BUFFER.take());
        }
        // Move the unread input to the front only now and then. Doing so for every read of a long
        // pipeline would take quadratic time.
        if self.start > self.unread().len() / 4 {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        let read_size = if self.filled { LARGE_READ } else { FIRST_READ };
        let needed = self.bytes.len() + read_size;
        // Shrink a buffer that a burst has left much larger than its remaining input.
        if self.bytes.capacity() > 4 * needed.max(LARGE_READ) {
            self.bytes.shrink_to(needed);
        }
        if self.bytes.capacity() < needed {
            self.bytes.reserve(read_size);
        }
        &mut self.bytes
    }

    /// Records whether the last read filled the buffer.
    pub(crate) fn received(&mut self) {
        self.filled = self.bytes.len() == self.bytes.capacity();
    }

    /// Releases the buffer, unless much of its input has not been executed. A client that is
    /// blocked in `BRPOP jobs 0`, for example, keeps only the bytes of that command.
    pub(crate) fn release(&mut self) {
        let unread = self.unread().len();
        if unread > MAX_COPIED || self.bytes.capacity() == unread {
            return;
        }
        let mut bytes = self.move_to(Vec::with_capacity(unread));
        bytes.clear();
        // A larger buffer is freed. Otherwise one burst would occupy its memory for good.
        if (FIRST_READ..=LARGE_READ).contains(&bytes.capacity()) {
            REUSABLE_BUFFER.set(bytes);
        }
    }

    /// Copies the unexecuted input to `empty`, which becomes the buffer. Returns the old buffer.
    fn move_to(&mut self, mut empty: Vec<u8>) -> Vec<u8> {
        empty.extend_from_slice(self.unread());
        self.start = 0;
        std::mem::replace(&mut self.bytes, empty)
    }
}

/// The deadline for a client that is slow to read its replies, or to finish a request. It restarts
/// whenever [`MIN_PROGRESS_BYTES`] have been transferred.
#[derive(Default)]
pub(crate) struct StallTimer {
    moved: usize,
    deadline: Option<Instant>,
}

impl StallTimer {
    pub(crate) fn record_transfer(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= MIN_PROGRESS_BYTES {
            *self = StallTimer::default();
        }
    }

    /// Returns the deadline. The first call after enough progress sets it to `limit` from now.
    pub(crate) fn deadline(&mut self, limit: Duration) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + limit)
    }
}

#[cfg(test)]
mod tests {
    use super::{FIRST_READ, MIN_PROGRESS_BYTES, ReadBuffer, StallTimer};
    use std::time::Duration;

    #[test]
    fn memory_of_a_burst_is_released() {
        let mut read_buffer = ReadBuffer::default();
        for _ in 0..1000 {
            read_buffer.prepare_read().extend_from_slice(&[7; FIRST_READ]);
        }
        assert!(read_buffer.bytes.capacity() < 2 * 1000 * FIRST_READ + FIRST_READ);
        read_buffer.consume(read_buffer.unread().len() - 1);
        assert_eq!(read_buffer.prepare_read().len(), 1);
        assert!(read_buffer.bytes.capacity() <= 4 * FIRST_READ, "{}", read_buffer.bytes.capacity());
        read_buffer.consume(1);
        read_buffer.release();
        assert_eq!(read_buffer.bytes.capacity(), 0);
    }

    #[test]
    fn a_waiting_command_keeps_only_its_own_bytes() {
        let mut read_buffer = ReadBuffer::default();
        read_buffer.prepare_read().extend_from_slice(b"PING\r\nBRPOP jobs 0\r\n");
        read_buffer.consume(6);
        read_buffer.release();
        assert_eq!(read_buffer.memory_bytes(), "BRPOP jobs 0\r\n".len());
        read_buffer.prepare_read().extend_from_slice(b"QUIT\r\n");
        assert_eq!(read_buffer.unread(), b"BRPOP jobs 0\r\nQUIT\r\n");
    }

    #[test]
    fn a_released_buffer_is_reused() {
        let mut one = ReadBuffer::default();
        let mut other = ReadBuffer::default();
        one.prepare_read().extend_from_slice(b"PING\r\n");
        let buffer = one.bytes.as_ptr();
        one.release();
        assert_eq!(one.unread(), b"PING\r\n", "input that was not executed must stay");
        one.consume(6);
        one.release();
        assert!(one.is_empty());
        assert!(other.prepare_read().is_empty());
        assert_eq!(other.bytes.as_ptr(), buffer);
    }

    #[test]
    fn only_progress_extends_the_deadline() {
        let limit = Duration::from_secs(60);
        let mut stall = StallTimer::default();
        let first = stall.deadline(limit);
        stall.record_transfer(MIN_PROGRESS_BYTES - 1);
        assert_eq!(stall.deadline(2 * limit), first);
        stall.record_transfer(1);
        assert!(stall.deadline(2 * limit) > first);
    }
}
