//! The read buffer of a connection.

use std::cell::Cell;

/// Bytes to reserve for a read after an idle time.
const FIRST_READ: usize = 16 * 1024;
/// Bytes to reserve for a read if the previous one filled its buffer.
const LARGE_READ: usize = 64 * 1024;
/// Bytes of unexecuted input up to which a waiting connection keeps a copy instead of its buffer.
const MAX_COPIED: usize = 512;

thread_local! {
    /// The buffer that was released last on this thread, for the next connection that reads. Almost
    /// all input is executed at once, and allocating a buffer per read would cost more than the
    /// commands. The buffer has at most [`LARGE_READ`] bytes.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The input of a connection that has not been executed yet. Grows with the bytes that arrive, not
/// with the lengths that a client announces. An idle connection holds no memory.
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

    /// Bytes of memory that the buffer holds.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    pub(crate) fn consume(&mut self, count: usize) {
        self.start += count;
    }

    /// Returns the buffer with free capacity for the next read.
    pub(crate) fn prepare_read(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() < FIRST_READ {
            self.move_to(SPARE.take());
        }
        // Moving the rest of a long pipeline for every read would take quadratic time.
        if self.start > self.unread().len() / 4 {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        let read_size = if self.filled { LARGE_READ } else { FIRST_READ };
        let needed = self.bytes.len() + read_size;
        // After a burst the buffer is much too large for the rest, so it shrinks.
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
            SPARE.set(bytes);
        }
    }

    /// Copies the unexecuted input to `empty`, which becomes the buffer. Returns the old buffer.
    fn move_to(&mut self, mut empty: Vec<u8>) -> Vec<u8> {
        empty.extend_from_slice(self.unread());
        self.start = 0;
        std::mem::replace(&mut self.bytes, empty)
    }
}

#[cfg(test)]
mod tests {
    use super::{FIRST_READ, ReadBuffer};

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
}
