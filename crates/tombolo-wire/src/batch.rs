//! Batches: ops that are applied together.
//!
//! The frame of a batch holds the complete frames of its ops, however many they are.

use crate::error::Problem;
use crate::frame::{LENGTH_BYTES, length_of};
use crate::op::{OP, encode_op, read_op};
use crate::packet::{LARGE_PACKET, PACKET_HEAD, seal};
use crate::read::{Read, Reader};
use std::borrow::Cow;
use tombolo_core::{Dot, Incarnation, OpRef, TableId};

/// Frame kind of a batch.
pub(crate) const BATCH: u8 = 12;

/// Length of the header of a batch: the length prefix, the kind and the number of ops.
const HEAD: usize = LENGTH_BYTES + 9;

/// Encoder of the ops that travel in one packet. Keep it between packets, so that small ones need
/// no allocation.
#[derive(Default, Debug)]
pub struct Ops {
    /// Room for the headers of a packet and of a batch, followed by the frames of the ops.
    bytes: Vec<u8>,
    count: u64,
}

impl Ops {
    /// Appends an op, as [`encode_op`] writes it.
    #[inline]
    pub fn add(&mut self, table: TableId, op: &OpRef<'_>) {
        if self.count == 0 {
            self.bytes.clear();
            self.bytes.extend_from_slice(&[0; PACKET_HEAD + HEAD]);
        }
        encode_op(&mut self.bytes, table, op);
        self.count += 1;
    }

    /// Returns the number of ops since the last [`Ops::finish`].
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the packet with the ops, or no bytes if there are none, and begins anew. A packet
    /// above [`LARGE_PACKET`] is given away, so that links can share it without a copy.
    ///
    /// With `as_batch`, receivers show all ops at once. The ops must then be of one table, and have
    /// consecutive dots.
    pub fn finish(&mut self, as_batch: bool) -> Cow<'_, [u8]> {
        let start = match std::mem::take(&mut self.count) {
            0 => return Cow::Borrowed(&[]),
            count @ 2.. if as_batch => {
                let frame = &mut self.bytes[PACKET_HEAD..];
                let length = length_of(frame.len() - LENGTH_BYTES);
                frame[..LENGTH_BYTES].copy_from_slice(&length);
                frame[LENGTH_BYTES] = BATCH;
                frame[LENGTH_BYTES + 1..HEAD].copy_from_slice(&count.to_le_bytes());
                0
            }
            _ => HEAD,
        };
        seal(&mut self.bytes[start..]);
        if self.bytes.len() - start <= LARGE_PACKET {
            return Cow::Borrowed(&self.bytes[start..]);
        }
        let mut packet = std::mem::take(&mut self.bytes);
        packet.drain(..start);
        packet.shrink_to_fit();
        Cow::Owned(packet)
    }
}

/// Decodes a complete frame with a batch. Overwrites `replaces`.
pub(crate) fn decode_batch<'a>(
    frame: &'a [u8],
    from: Incarnation,
    replaces: &'a mut Vec<Dot>,
) -> Read<(TableId, Vec<OpRef<'a>>)> {
    let mut reader = Reader::new("batch", frame);
    // Skip the kind byte, which `decode_frame` has checked already.
    reader.u8("kind")?;
    let count = reader.u64("count")?;
    if count < 2 {
        // A single op must be sent without a batch, so that each message has one encoding.
        return Err(reader.unknown("count", count));
    }
    replaces.clear();
    let mut table = None;
    // A forged count reserves little memory.
    let room = count.min(16) as usize;
    // Two lists, because collecting a list of pairs would shrink its block. Each rest that stays in
    // use then leaves a hole in the heap, which is just too small for the next batch.
    let mut ops: Vec<OpRef<'a>> = Vec::with_capacity(room);
    let mut bounds = Vec::with_capacity(room);
    for _ in 0..count {
        let length = reader.u32("length of an op")? as usize;
        let op = reader.take("op", length)?;
        if op.first() != Some(&OP) {
            let kind = op.first().copied().unwrap_or_default();
            return Err(reader.unknown("kind of an op", kind));
        }
        let (of, op, after) = read_op(op, from, replaces)?;
        if of != *table.get_or_insert(of) {
            return Err(reader.unknown("table of an op", of.0));
        }
        // An origin numbers the writes of a batch without a gap.
        let expected = ops.last().map(|last| last.entry.dot.seq.saturating_add(1));
        if expected.is_some_and(|expected| op.entry.dot.seq != expected) {
            return Err(reader.error("sequence numbers", Problem::Order));
        }
        ops.push(op);
        bounds.push((after, replaces.len()));
    }
    reader.end()?;
    // `replaces` may have been reallocated while it grew, so the ops can borrow their slices only
    // now.
    let mut start = 0;
    for (op, (after, end)) in ops.iter_mut().zip(bounds) {
        (op.after, op.replaces) = replaces[start..end].split_at(after);
        start = end;
    }
    Ok((table.expect("the batch has ops"), ops))
}
