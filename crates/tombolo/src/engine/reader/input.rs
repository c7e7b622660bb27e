//! Input buffer of a link's connection.

use crate::clock::steady;
use crate::memory::{Account, Memory};
use crate::mesh::link::{Link, ReadingEnd};
use crate::mesh::noise::{Forged, MAX_CLEAR};
use crate::mesh::security::Opener;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::io::AsyncReadExt;
use tombolo_platform::net::Stream;
use tombolo_wire::{DecodeError, MAX_FRAME, PacketError, Problem, packet_size};

/// Number of bytes that one read takes at most. A buffer returns to this size after a large frame.
const READ: usize = 64 * 1024;

/// Minimum number of bytes in a read that counts as progress on a large encrypted record.
const SEGMENT: usize = 512;

/// Size of the packets that a node takes however low its memory limit is: they may hold a record of
/// the largest size.
pub(super) const ALWAYS_TAKEN: usize = MAX_FRAME + (1 << 20);

/// Reasons for the end of a lane.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LaneError {
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Packet(#[from] PacketError),
    #[error(transparent)]
    Forged(#[from] Forged),
    #[error("the peer sent a message that this release cannot read: {0}")]
    Unreadable(String),
    #[error(
        "the peer sent {0} bytes in one transaction, request or reply, which is more than fits \
         into this node's memory; a sync will copy the writes one by one instead. Give all nodes \
         the same memory limit"
    )]
    TooLarge(usize),
}

impl From<DecodeError> for LaneError {
    fn from(error: DecodeError) -> LaneError {
        match error.problem {
            Problem::Expands { size } => LaneError::TooLarge(size),
            _ => LaneError::Unreadable(error.to_string()),
        }
    }
}

impl LaneError {
    /// Returns true if the peer itself is at fault. The checksum was valid, so neither the network
    /// nor a timeout can have caused the error.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(self, LaneError::Unreadable(_) | LaneError::Packet(PacketError::Frames))
    }
}

/// Returns the size in bytes of the largest packet that this node takes. The same limit applies to
/// the decoded records of a frame of ops.
pub(super) fn max_packet_size(memory: &Memory) -> usize {
    let limit = memory.limit().and_then(|limit| usize::try_from(limit).ok());
    limit.unwrap_or(usize::MAX).max(ALWAYS_TAKEN)
}

/// Fails if a packet of `size` bytes is too large for the memory limit of this node.
pub(super) fn check_packet_size(size: usize, memory: &Memory) -> Result<(), LaneError> {
    if size > max_packet_size(memory) {
        return Err(LaneError::TooLarge(size));
    }
    Ok(())
}

/// Buffer for the bytes of a connection that were received but not processed yet.
pub(crate) struct Input {
    stream: Stream,
    /// Decryption, if the link is encrypted.
    opening: Option<Opening>,
    /// The memory limit of the node, which is also the limit of a packet.
    memory: Arc<Memory>,
    /// The memory of a large packet, and of the copy that is decoded from it.
    account: Account,
    bytes: Vec<u8>,
    /// Normal size of the buffer, to which it shrinks after a large packet.
    usual: usize,
    /// The unread bytes are those from `start` to `end`.
    start: usize,
    end: usize,
}

/// Decryption state, with the bytes of an incomplete encrypted record.
struct Opening {
    opener: Opener,
    sealed: Vec<u8>,
}

impl Input {
    pub(crate) fn new((stream, opener): ReadingEnd, memory: Arc<Memory>) -> Input {
        // Leave extra room: one read may complete a buffered record and bring further ones.
        let usual = if opener.is_some() { READ + 2 * MAX_CLEAR } else { READ };
        let mut bytes = vec![0; usual];
        let mut end = 0;
        let opening = opener.map(|mut opener| {
            // TLS may have buffered data beyond the handshake. Any error shows up again at the next
            // read.
            _ = opener.open(&[], &mut bytes, &mut end);
            Opening { opener, sealed: Vec::new() }
        });
        let account = Account::of_peers(&memory);
        Input { stream, opening, memory, account, bytes, usual, start: 0, end }
    }

    /// Reads once from the socket. The buffer grows only for a packet that does not fit, up to the
    /// packet's length. Returns false if only a few bytes arrived that cannot be decrypted yet. A
    /// record whose length was corrupted in transit can cause that for minutes.
    pub(crate) async fn read(&mut self, link: &Link) -> Result<bool, LaneError> {
        let before = self.unread().len();
        let read = self.read_some(link).await;
        match &read {
            Err(LaneError::Closed) => link.data.note_error(&io::ErrorKind::UnexpectedEof.into()),
            Err(LaneError::Io(error)) => link.data.note_error(error),
            _ => {}
        }
        Ok(read? >= SEGMENT || self.unread().len() > before)
    }

    async fn read_some(&mut self, link: &Link) -> Result<usize, LaneError> {
        // A packet must be contiguous, so move the unread bytes to the front to make room for the
        // rest.
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if self.bytes.len() > self.usual && self.end < self.usual {
                self.bytes.truncate(self.usual);
                self.bytes.shrink_to_fit();
                let _ = self.account.hold(0);
            }
        }
        // Decryption grows the buffer by itself, so it must never find the buffer nearly full.
        if self.bytes.len() - self.end <= self.usual - READ {
            self.grow()?;
        }
        let count = match &mut self.opening {
            None => {
                let count = self.stream.read(&mut self.bytes[self.end..]).await?;
                self.end += count;
                count
            }
            Some(opening) => {
                let count = opening.read(&mut self.stream).await?;
                opening.open(&mut self.bytes, &mut self.end)?;
                count
            }
        };
        if count == 0 {
            return Err(LaneError::Closed);
        }
        link.counters.bytes_in.fetch_add(count as u64, Relaxed);
        link.activity.note_received(steady());
        Ok(count)
    }

    /// Makes room for more of an incomplete packet. The buffer at most doubles, so that a peer
    /// cannot reserve memory by announcing a size.
    fn grow(&mut self) -> Result<(), LaneError> {
        let size = packet_size(self.unread())?.unwrap_or_default();
        check_packet_size(size, &self.memory)?;
        let grown = size.saturating_add(self.usual).min(2 * self.bytes.len());
        let more = grown.saturating_sub(self.bytes.len());
        let _ = self.account.hold_and_promise(grown, grown);
        self.bytes.try_reserve_exact(more).map_err(|_| LaneError::TooLarge(size))?;
        self.bytes.resize(self.bytes.len() + more, 0);
        Ok(())
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Marks `count` of the unread bytes as processed.
    pub(crate) fn consume(&mut self, count: usize) {
        debug_assert!(count <= self.end - self.start, "only bytes that were read are consumed");
        self.start += count;
    }
}

impl Opening {
    async fn read(&mut self, stream: &mut Stream) -> io::Result<usize> {
        self.sealed.reserve(READ);
        stream.take(READ as u64).read_buf(&mut self.sealed).await
    }

    /// Decrypts all complete records, and appends them to the first `end` bytes of `clear`.
    fn open(&mut self, clear: &mut Vec<u8>, end: &mut usize) -> Result<(), LaneError> {
        let opened = self.opener.open(&self.sealed, clear, end)?;
        self.sealed.drain(..opened);
        Ok(())
    }
}
