//! Input buffer of a link's connection.

use crate::clock::steady;
use crate::mesh::link::{Link, ReadingEnd};
use crate::mesh::noise::{Forged, MAX_CLEAR};
use crate::mesh::security::Opener;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use tokio::io::AsyncReadExt;
use tokio::net::tcp::OwnedReadHalf;
use tombolo_wire::{MAX_PACKET, PACKET_HEAD, PacketError};

/// Number of bytes that one read takes at most. A buffer returns to this size after a large frame.
const READ: usize = 64 * 1024;

/// Least number of bytes in which a large record arrives, however slow the path is.
const SEGMENT: usize = 512;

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
    #[error("the peer sent what this version cannot read: {0}")]
    Unreadable(String),
}

impl LaneError {
    /// Returns true if the peer itself is the cause. Neither the network nor a lack of time can
    /// make such bytes: the checksum around them was right.
    pub(crate) fn is_fault(&self) -> bool {
        use PacketError::{Frames, TooLong};
        matches!(self, LaneError::Unreadable(_) | LaneError::Packet(Frames | TooLong(_)))
    }
}

/// The bytes of a connection that were not taken in yet.
pub(crate) struct Input {
    stream: OwnedReadHalf,
    /// Decryption, if the link is encrypted.
    opening: Option<Opening>,
    bytes: Vec<u8>,
    /// Size that the buffer returns to.
    usual: usize,
    /// The unread bytes are those from `start` to `end`.
    start: usize,
    end: usize,
}

/// Decryption with the bytes of a record that is not complete.
struct Opening {
    opener: Opener,
    sealed: Vec<u8>,
}

impl Input {
    pub(crate) fn new((stream, opener): ReadingEnd) -> Input {
        // One read may complete a record that lacked its last byte, and bring others.
        let usual = if opener.is_some() { READ + 2 * MAX_CLEAR } else { READ };
        let mut bytes = vec![0; usual];
        let mut end = 0;
        let opening = opener.map(|mut opener| {
            // TLS may have read further than the handshake. An error returns with the next read.
            _ = opener.open(&[], &mut bytes, &mut end);
            Opening { opener, sealed: Vec::new() }
        });
        Input { stream, opening, bytes, usual, start: 0, end }
    }

    /// Reads once from the socket. The buffer grows only for a packet that does not fit, up to the
    /// packet's length. Returns false if a few bytes came that could not be decrypted yet. That
    /// goes on for minutes if the length of a record was changed on its way.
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
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            if self.bytes.len() > self.usual {
                self.bytes = vec![0; self.usual];
            }
        } else if self.start > 0 {
            // A packet must lie in one piece. So the bytes that are here move to the beginning, and
            // the rest follows them.
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        if self.end == self.bytes.len() {
            // More than the largest packet, so that there is always room behind an incomplete one.
            // A read without room returns 0, like one from a closed connection.
            let grown = (self.bytes.len() * 2).min(MAX_PACKET + PACKET_HEAD + READ);
            self.bytes.resize(grown, 0);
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
        link.counters.heard.store(steady().0, Relaxed);
        Ok(count)
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Notes that `count` of the unread bytes were taken in.
    pub(crate) fn consume(&mut self, count: usize) {
        self.start += count;
    }
}

impl Opening {
    async fn read(&mut self, stream: &mut OwnedReadHalf) -> io::Result<usize> {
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
