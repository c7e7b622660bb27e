//! Packets that wait for a socket. Small ones are copied into one buffer, large ones are shared.

use bytes::Bytes;
use std::borrow::Cow;
use std::collections::VecDeque;
use tombolo_wire::{LARGE_PACKET, packet_size};

/// Capacity beyond which a buffer is freed once it is empty.
const KEPT_CAPACITY: usize = 1024 * 1024;

/// Capacity that a buffer keeps however little of it is used.
const SMALL_CAPACITY: usize = 16 * 1024;

/// Number of times in a row that a larger buffer may be filled to less than an eighth.
const UNDERUSED: u8 = 64;

/// Number of bytes from which a system call of their own costs less than copying them.
const WORTH_A_WRITE: usize = 64 * 1024;

/// A packet that can be queued for several peers.
pub(crate) enum Packet<'a> {
    /// Each queue makes a copy.
    Copied(Cow<'a, [u8]>),
    /// All queues hold the same bytes.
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

/// A queue of bytes: those of `parts`, followed by those of `tail`.
#[derive(Default)]
pub(super) struct Packets {
    parts: VecDeque<Bytes>,
    /// Total length of `parts`.
    in_parts: usize,
    tail: Vec<u8>,
    /// Number of bytes at the start of `tail` that were consumed.
    consumed: usize,
    /// Number of times in a row that `tail` was far too large.
    underused: u8,
}

impl Packets {
    pub(super) fn len(&self) -> usize {
        self.in_parts + self.tail.len() - self.consumed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn push(&mut self, packet: &Packet<'_>) {
        match packet {
            Packet::Copied(bytes) => self.tail.extend_from_slice(bytes),
            Packet::Shared(bytes) => self.push_part(bytes.clone()),
        }
    }

    /// Appends packets that [`Packets::split_front`] has returned.
    pub(super) fn push_bytes(&mut self, bytes: Bytes) {
        if bytes.len() < WORTH_A_WRITE {
            self.tail.extend_from_slice(&bytes);
        } else {
            self.push_part(bytes);
        }
    }

    /// Removes complete packets from the front, with at most `limit` bytes in all. If the first
    /// packet is longer than that, removes only that packet.
    ///
    /// The queue must not be empty, and [`Packets::consume`] must not have been called on it.
    pub(super) fn split_front(&mut self, limit: usize) -> Bytes {
        if self.parts.is_empty() {
            // The tail becomes a part. Otherwise it would grow for as long as it is never empty.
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
    pub(super) fn encode(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        tombolo_wire::packet(&mut self.tail, encode)
    }

    /// Moves all bytes of `other`, none of which were consumed, to the end.
    pub(super) fn append(&mut self, other: &mut Packets) {
        if self.is_empty() && !other.is_empty() {
            // Writers wait for the lock of a lane's queue, so the buffers are swapped, not copied.
            return std::mem::swap(self, other);
        }
        other.parts.drain(..).for_each(|part| self.push_part(part));
        other.in_parts = 0;
        self.tail.extend_from_slice(&other.tail);
        // Also if it was empty, or a queue that is no longer used would keep its room.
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

    /// Returns some of the first bytes; none only if the queue is empty.
    pub(super) fn front(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail[self.consumed..], |part| part)
    }

    /// Removes `count` bytes of those that [`Packets::front`] returned.
    pub(super) fn consume(&mut self, count: usize) {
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
    pub(super) fn shrink(&mut self) {
        let capacity = self.tail.capacity() + self.parts.capacity() * size_of::<Bytes>();
        if self.is_empty() && capacity > SMALL_CAPACITY {
            *self = Packets::default();
        }
    }

    fn clear_tail(&mut self) {
        let is_underused = self.tail.capacity() > SMALL_CAPACITY.max(8 * self.tail.len());
        self.underused = if is_underused { self.underused + 1 } else { 0 };
        self.consumed = 0;
        self.tail.clear();
        if self.tail.capacity() > KEPT_CAPACITY || self.underused == UNDERUSED {
            self.tail = Vec::new();
            self.underused = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_keeps_its_room_only_while_that_is_used() {
        let mut queue = Packets::default();
        let mut pass = |length| {
            for _ in 0..UNDERUSED {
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
        let mut queue = Packets::default();
        queue.push(&Packet::Copied(vec![0; 100_000].into()));
        queue.shrink();
        assert_eq!(queue.len(), 100_000);
        queue.consume(100_000);
        queue.shrink();
        assert_eq!(queue.tail.capacity(), 0);
    }

    #[test]
    fn a_queue_that_stays_empty_gives_up_its_room() {
        let roomy = || Packets { tail: Vec::with_capacity(100_000), ..Packets::default() };
        let [mut out, mut messages, mut ops] = std::array::from_fn(|_| roomy());
        for _ in 0..2 * UNDERUSED {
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
        let mut queues = [Packets::default(), Packets::default()];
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
