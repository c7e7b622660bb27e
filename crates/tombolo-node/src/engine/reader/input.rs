//! Turns the bytes of a connection into complete packets.
//!
//! A *frame* is one encoded message, and a *packet* is a checksummed group of frames.
//! [`InputBuffer`] reads from the socket, decrypts the bytes if the link is encrypted, and keeps an
//! incomplete packet until its rest arrives.
//!
//! A large packet arrives in [`Fragment`]s, so that it does not delay other tables. Suppose that
//! node A sends a large value of the table `cache`, and a small write to `rooms` between its
//! fragments. Node B applies the small write at once, and collects the fragments in a
//! [`Reassembly`]. The frames of the large packet then take the place of its last fragment.
//!
//! Invariant: memory for a packet is allocated only as its bytes arrive, so a peer cannot exhaust
//! memory by announcing a size. Each packet is limited by [`max_packet_size`], whether or not it is
//! fragmented. All incomplete packets together have a limit as well.

use crate::clock::monotonic;
use crate::memory::{Account, Memory};
use crate::transport::link::{Link, ReadingEnd};
use crate::transport::noise::{Forged, MAX_CLEAR};
use crate::transport::security::Opener;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tombolo_io::net::Stream;
use tombolo_wire::{
    DecodeError, DecodeProblem, Fragment, MAX_FRAME, PacketError, packet_size, split_packet,
};

/// Number of bytes that one read takes at most. A buffer returns to this size after a large frame.
const READ_BYTES: usize = 64 * 1024;

/// A read that yields no decrypted bytes yet must have at least this many bytes to count as
/// progress. See [`InputBuffer::read`].
const MIN_PROGRESS_BYTES: usize = 512;

/// The packet size that a node accepts however low its memory limit is. It fits a record of the
/// maximum size.
pub(super) const MIN_PACKET_LIMIT: usize = MAX_FRAME + (1 << 20);

/// Bytes that are counted for each packet besides its buffer, so that tiny packets are limited too.
const PACKET_OVERHEAD: usize = 128;

/// The reason why reading from a connection has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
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

impl From<DecodeError> for ConnectionError {
    fn from(error: DecodeError) -> ConnectionError {
        match error.problem {
            DecodeProblem::Expands { size } => ConnectionError::TooLarge(size),
            _ => ConnectionError::Unreadable(error.to_string()),
        }
    }
}

impl ConnectionError {
    /// Returns true if the peer has sent invalid data, and so should be banned. These errors occur
    /// behind a valid checksum, so neither the network nor a timeout can have caused them.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(
            self,
            ConnectionError::Unreadable(_) | ConnectionError::Packet(PacketError::Frames)
        )
    }
}

/// Returns the size in bytes of the largest packet that this node accepts. The same limit applies
/// to the decoded records of a frame of ops.
pub(super) fn max_packet_size(memory: &Memory) -> usize {
    let limit = memory.limit().and_then(|limit| usize::try_from(limit).ok());
    limit.unwrap_or(usize::MAX).max(MIN_PACKET_LIMIT)
}

/// Fails if a packet of `size` bytes is too large for the memory limit of this node.
pub(super) fn check_packet_size(size: usize, memory: &Memory) -> Result<(), ConnectionError> {
    if size > max_packet_size(memory) {
        return Err(ConnectionError::TooLarge(size));
    }
    Ok(())
}

/// Buffer for the bytes of a connection that were received but not processed yet.
pub(crate) struct InputBuffer {
    stream: Stream,
    /// Decryption, if the link is encrypted.
    decryption: Option<Decryption>,
    /// The memory limit of the node, which is also the limit of a packet.
    memory: Arc<Memory>,
    /// Counts the buffer of a large packet, and the copy that is decoded from it, against the
    /// node's memory limit.
    account: Account,
    bytes: Vec<u8>,
    /// Normal size of the buffer, to which it shrinks after a large packet.
    normal_size: usize,
    /// Invariant: `start <= end <= bytes.len()`. The unread bytes are those from `start` to `end`.
    start: usize,
    end: usize,
}

/// Decryption state, with the bytes of an incomplete encrypted record.
struct Decryption {
    opener: Opener,
    ciphertext: Vec<u8>,
}

impl InputBuffer {
    pub(crate) fn new((stream, opener): ReadingEnd, memory: Arc<Memory>) -> InputBuffer {
        // Leave extra space for decryption, which works in blocks of up to `MAX_CLEAR` bytes. One
        // read may complete a block that began earlier, and bring further blocks.
        let normal_size = if opener.is_some() { READ_BYTES + 2 * MAX_CLEAR } else { READ_BYTES };
        let mut bytes = vec![0; normal_size];
        let mut end = 0;
        let decryption = opener.map(|mut opener| {
            // TLS may have buffered data beyond the handshake. Any error shows up again at the next
            // read.
            _ = opener.open(&[], &mut bytes, &mut end);
            Decryption { opener, ciphertext: Vec::new() }
        });
        let account = Account::of_peers(&memory);
        InputBuffer { stream, decryption, memory, account, bytes, normal_size, start: 0, end }
    }

    /// Reads once from the socket. The buffer grows only for a packet that does not fit.
    ///
    /// Returns false if only a few bytes arrived, and they cannot be decrypted yet. The caller must
    /// not count such a read as a sign that the connection works. If the length of an encrypted
    /// block was corrupted in transit, this node may wait for the end of that block for minutes.
    pub(crate) async fn read(&mut self, link: &Link) -> Result<bool, ConnectionError> {
        let before = self.unread().len();
        let read = self.read_some(link).await;
        match &read {
            Err(ConnectionError::Closed) => {
                link.data().note_error(&io::ErrorKind::UnexpectedEof.into())
            }
            Err(ConnectionError::Io(error)) => link.data().note_error(error),
            _ => {}
        }
        Ok(read? >= MIN_PROGRESS_BYTES || self.unread().len() > before)
    }

    async fn read_some(&mut self, link: &Link) -> Result<usize, ConnectionError> {
        // A packet must be contiguous, so move the unread bytes to the front to make space for the
        // rest.
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if self.bytes.len() > self.normal_size && self.end < self.normal_size {
                self.bytes.truncate(self.normal_size);
                self.bytes.shrink_to_fit();
                let _ = self.account.set_usage(0);
            }
        }
        // Grow early, so that the decrypted bytes fit. Otherwise decryption would grow the buffer
        // by itself, without the checks in `grow`.
        if self.bytes.len() - self.end <= self.normal_size - READ_BYTES {
            self.grow()?;
        }
        let count = match &mut self.decryption {
            None => {
                let count = self.stream.read(&mut self.bytes[self.end..]).await?;
                self.end += count;
                count
            }
            Some(decryption) => {
                let count = decryption.read(&mut self.stream).await?;
                decryption.open(&mut self.bytes, &mut self.end)?;
                count
            }
        };
        if count == 0 {
            return Err(ConnectionError::Closed);
        }
        link.note_bytes_in(count as u64);
        link.activity().note_received(monotonic());
        Ok(count)
    }

    /// Grows the buffer for more of an incomplete packet. The buffer at most doubles, so that a
    /// peer cannot reserve memory by announcing a size.
    fn grow(&mut self) -> Result<(), ConnectionError> {
        let size = packet_size(self.unread())?.unwrap_or_default();
        check_packet_size(size, &self.memory)?;
        let grown = size.saturating_add(self.normal_size).min(2 * self.bytes.len());
        let more = grown.saturating_sub(self.bytes.len());
        let _ = self.account.set_usage_and_promise(grown, grown);
        self.bytes.try_reserve_exact(more).map_err(|_| ConnectionError::TooLarge(size))?;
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

impl Decryption {
    async fn read(&mut self, stream: &mut Stream) -> io::Result<usize> {
        self.ciphertext.reserve(READ_BYTES);
        stream.take(READ_BYTES as u64).read_buf(&mut self.ciphertext).await
    }

    /// Decrypts all complete records, and appends them to the first `end` bytes of `clear`.
    fn open(&mut self, clear: &mut Vec<u8>, end: &mut usize) -> Result<(), ConnectionError> {
        let opened = self.opener.open(&self.ciphertext, clear, end)?;
        self.ciphertext.drain(..opened);
        Ok(())
    }
}

/// A packet whose last fragment has arrived.
pub(super) struct CompletePacket {
    /// The index at which [`splice`] inserts this packet's frames among the other frames of the
    /// same read. It is the number of ordinary frames, not fragments, that came before the packet's
    /// last fragment.
    position: usize,
    bytes: Vec<u8>,
}

/// Collects the fragments of the large packets on one connection, until each packet is complete.
pub(super) struct Reassembly {
    memory: Arc<Memory>,
    account: Account,
    /// The bytes that have arrived, by the number of their packet.
    incomplete: BTreeMap<u64, Vec<u8>>,
    /// The memory of `incomplete`.
    incomplete_bytes: usize,
    /// The bytes that `account` counts against the memory limit: `incomplete_bytes`, plus the
    /// complete packets whose frames are being applied.
    accounted_bytes: usize,
}

impl Reassembly {
    pub(super) fn new(memory: Arc<Memory>) -> Reassembly {
        let account = Account::of_peers(&memory);
        let incomplete = BTreeMap::new();
        Reassembly { memory, account, incomplete, incomplete_bytes: 0, accounted_bytes: 0 }
    }

    /// Returns the number of the packet that has been arriving for the longest time.
    pub(super) fn oldest_incomplete(&self) -> Option<u64> {
        self.incomplete.keys().next().copied()
    }

    /// Removes the fragments from `frames`, and returns the packets that they complete. Pass both
    /// to [`splice`], and call [`Reassembly::release`] once the frames are applied.
    pub(super) fn collect(
        &mut self,
        frames: &mut Vec<&[u8]>,
    ) -> Result<Vec<CompletePacket>, ConnectionError> {
        let mut complete = Vec::new();
        let mut kept = 0;
        for index in 0..frames.len() {
            if let Some(fragment) = Fragment::decode(frames[index])? {
                let packet = self.add(fragment)?;
                complete.extend(packet.map(|bytes| CompletePacket { position: kept, bytes }));
            } else {
                frames[kept] = frames[index];
                kept += 1;
            }
        }
        frames.truncate(kept);
        Ok(complete)
    }

    /// Stops counting the memory of the complete packets.
    pub(super) fn release(&mut self) {
        if self.accounted_bytes != self.incomplete_bytes {
            self.set_accounted(self.incomplete_bytes);
        }
    }

    fn set_accounted(&mut self, bytes: usize) {
        self.accounted_bytes = bytes;
        // The second argument reserves as many bytes again, for the copy that will be decoded. The
        // call cannot fail: only the accounts of clients are closed when memory runs out.
        let _ = self.account.set_usage_and_promise(bytes, bytes);
    }

    /// Adds a fragment, and returns its packet if that is complete now.
    fn add(&mut self, fragment: Fragment<'_>) -> Result<Option<Vec<u8>>, ConnectionError> {
        let mut bytes = self.incomplete.remove(&fragment.packet).unwrap_or_default();
        let header = if bytes.is_empty() { fragment.bytes } else { &bytes };
        // The packet that carried this fragment had a valid checksum, so an invalid header is the
        // sender's fault, and not the network's.
        let size = packet_size(header).ok().flatten().ok_or(PacketError::Frames)?;
        let length = bytes.len() + fragment.bytes.len();
        if length > size {
            return Err(PacketError::Frames.into());
        }
        if length > bytes.capacity() {
            self.grow(&mut bytes, size.min(2 * length), size)?;
        }
        bytes.extend_from_slice(fragment.bytes);
        if length < size {
            self.incomplete.insert(fragment.packet, bytes);
            return Ok(None);
        }
        self.incomplete_bytes -= memory_of(&bytes);
        Ok(Some(bytes))
    }

    /// Raises the `capacity` of the buffer for a packet of `size` bytes.
    fn grow(
        &mut self,
        bytes: &mut Vec<u8>,
        capacity: usize,
        size: usize,
    ) -> Result<(), ConnectionError> {
        check_packet_size(size, &self.memory)?;
        let before = memory_of(bytes);
        bytes
            .try_reserve_exact(capacity - bytes.len())
            .map_err(|_| ConnectionError::TooLarge(size))?;
        let growth = memory_of(bytes) - before;
        self.incomplete_bytes += growth;
        self.set_accounted(self.accounted_bytes + growth);
        // Limit all incomplete packets together too. Allow `MIN_PACKET_LIMIT` bytes extra, because
        // one packet may reach the limit by itself, and the packets of other tables must still fit.
        check_packet_size(self.incomplete_bytes.saturating_sub(MIN_PACKET_LIMIT), &self.memory)
    }
}

fn memory_of(packet: &Vec<u8>) -> usize {
    if packet.capacity() == 0 { 0 } else { packet.capacity() + PACKET_OVERHEAD }
}

/// Inserts the frames of each `complete` packet into `frames`, where its last fragment was.
pub(super) fn splice<'a>(
    frames: Vec<&'a [u8]>,
    complete: &'a [CompletePacket],
) -> Result<Vec<&'a [u8]>, ConnectionError> {
    if complete.is_empty() {
        return Ok(frames);
    }
    let mut spliced = Vec::with_capacity(frames.len() + complete.len());
    let mut copied = 0;
    for packet in complete {
        spliced.extend_from_slice(&frames[copied..packet.position]);
        copied = packet.position;
        let (content, _) = split_packet(&packet.bytes)?.expect("the packet is complete");
        tombolo_wire::frames(content, |frame| spliced.push(frame))?;
    }
    spliced.extend_from_slice(&frames[copied..]);
    Ok(spliced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_wire::{LENGTH_BYTES, encode_ping};

    fn ping(sent: u64) -> Vec<u8> {
        let mut frame = Vec::new();
        encode_ping(&mut frame, sent);
        frame.split_off(LENGTH_BYTES)
    }

    /// Returns a packet with two pings.
    fn packet(first: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        let write = |out: &mut Vec<u8>| (first..first + 2).for_each(|sent| encode_ping(out, sent));
        tombolo_wire::packet(&mut bytes, write);
        bytes
    }

    fn fragment(packet: u64, bytes: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        Fragment { packet, bytes }.encode(&mut frame);
        frame.split_off(LENGTH_BYTES)
    }

    fn read(
        reassembly: &mut Reassembly,
        frames: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, ConnectionError> {
        let mut frames = frames.iter().map(Vec::as_slice).collect();
        let complete = reassembly.collect(&mut frames)?;
        reassembly.release();
        Ok(splice(frames, &complete)?.into_iter().map(<[u8]>::to_vec).collect())
    }

    #[test]
    fn the_frames_of_a_packet_replace_its_last_fragment() {
        let mut reassembly = Reassembly::new(Arc::new(Memory::new(None)));
        let [one, two] = [10, 20].map(packet);
        let first = [fragment(1, &one[..20]), ping(1), fragment(2, &two[..16])];
        assert_eq!(read(&mut reassembly, &first).unwrap(), [ping(1)]);
        assert_eq!(reassembly.oldest_incomplete(), Some(1));
        let second = [ping(2), fragment(2, &two[16..]), fragment(1, &one[20..]), ping(3)];
        assert_eq!(read(&mut reassembly, &second).unwrap(), [2, 20, 21, 10, 11, 3].map(ping));
        assert_eq!((reassembly.oldest_incomplete(), reassembly.accounted_bytes), (None, 0));
    }

    #[test]
    fn fragments_without_a_header_or_beyond_their_packet_are_the_fault_of_the_peer() {
        let too_long = [packet(1), vec![0]].concat();
        for bytes in [&too_long[..], &too_long[..15], &[7; 40]] {
            let mut reassembly = Reassembly::new(Arc::new(Memory::new(None)));
            assert!(read(&mut reassembly, &[fragment(1, bytes)]).unwrap_err().is_fault());
        }
    }
}
