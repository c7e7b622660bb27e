//! Puts the packets together that the peer has sent in [`Fragment`]s.
//!
//! Suppose that node A sends a large value of the table `cache`, and a small write to `rooms` in
//! between its fragments. Node B applies the small write at once, and collects the fragments here.
//! The frames of the large packet then take the place of its last fragment.
//!
//! Invariant: each packet obeys the same size limit as one that arrives in one go, and memory is
//! allocated only as its bytes arrive. All incomplete packets together have a limit as well.

use super::input::{ALWAYS_TAKEN, LaneError, check_packet_size};
use crate::memory::{Account, Memory};
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_wire::{Fragment, PacketError, packet_size, split_packet};

/// Bytes that are counted for each packet besides its buffer, so that tiny packets are limited too.
const PACKET_OVERHEAD: usize = 128;

/// A packet whose last fragment has arrived.
pub(super) struct CompletePacket {
    /// The index of the last fragment among the frames of its read.
    position: usize,
    bytes: Vec<u8>,
}

/// The incomplete packets of one connection.
pub(super) struct Reassembly {
    memory: Arc<Memory>,
    account: Account,
    /// The bytes that have arrived, by the number of their packet.
    incomplete: BTreeMap<u64, Vec<u8>>,
    /// The memory of `incomplete`.
    incomplete_bytes: usize,
    /// The memory that `account` holds: `incomplete_bytes`, and the packets that are being applied.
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
    ) -> Result<Vec<CompletePacket>, LaneError> {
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
        // The promise is for the copy that will be decoded. An account of peers is never closed.
        let _ = self.account.hold_and_promise(bytes, bytes);
    }

    /// Adds a fragment, and returns its packet if that is complete now.
    fn add(&mut self, fragment: Fragment<'_>) -> Result<Option<Vec<u8>>, LaneError> {
        let mut bytes = self.incomplete.remove(&fragment.packet).unwrap_or_default();
        let header = if bytes.is_empty() { fragment.bytes } else { &bytes };
        // The outer checksum was right, so whatever is wrong here is the sender's fault.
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
    fn grow(&mut self, bytes: &mut Vec<u8>, capacity: usize, size: usize) -> Result<(), LaneError> {
        check_packet_size(size, &self.memory)?;
        let before = memory_of(bytes);
        bytes.try_reserve_exact(capacity - bytes.len()).map_err(|_| LaneError::TooLarge(size))?;
        let growth = memory_of(bytes) - before;
        self.incomplete_bytes += growth;
        self.set_accounted(self.accounted_bytes + growth);
        // One packet may take the memory limit, and those of other tables need room beside it.
        check_packet_size(self.incomplete_bytes.saturating_sub(ALWAYS_TAKEN), &self.memory)
    }
}

fn memory_of(packet: &Vec<u8>) -> usize {
    if packet.capacity() == 0 { 0 } else { packet.capacity() + PACKET_OVERHEAD }
}

/// Inserts the frames of each `complete` packet into `frames`, where its last fragment was.
pub(super) fn splice<'a>(
    frames: Vec<&'a [u8]>,
    complete: &'a [CompletePacket],
) -> Result<Vec<&'a [u8]>, LaneError> {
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

    fn read(reassembly: &mut Reassembly, frames: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, LaneError> {
        let mut frames = frames.iter().map(Vec::as_slice).collect();
        let complete = reassembly.collect(&mut frames)?;
        reassembly.release();
        Ok(splice(frames, &complete)?.into_iter().map(<[u8]>::to_vec).collect())
    }

    #[test]
    fn the_frames_of_a_packet_take_the_place_of_its_last_fragment() {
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
