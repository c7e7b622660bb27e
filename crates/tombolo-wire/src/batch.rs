//! Batches: ops that are applied together.
//!
//! The frame of a batch has a header, followed by the complete frames of its ops.

use crate::error::Problem;
use crate::frame::{LENGTH_BYTES, framed};
use crate::op::{OP, read_op};
use crate::read::{Read, Reader};
use crate::write;
use tombolo_core::{Dot, Incarnation, OpRef, TableId};

/// Frame kind of a batch.
pub(crate) const BATCH: u8 = 12;

/// Maximum number of writes in a batch.
pub const MAX_BATCH_WRITES: usize = 16_384;

/// Maximum total size of the keys and values in a batch, in bytes.
pub const MAX_BATCH_BYTES: usize = 4 << 20;

/// Length of the batch header, including the kind and excluding the length prefix.
const HEAD: usize = 13;

/// Appends a frame with a batch. `ops` contains `count` frames, as [`encode_op`](crate::encode_op)
/// writes them. `count` must be between two and [`MAX_BATCH_WRITES`].
pub fn encode_batch(out: &mut Vec<u8>, table: TableId, count: u32, ops: &[u8]) {
    out.reserve(LENGTH_BYTES + HEAD + ops.len());
    framed(out, BATCH, |out| {
        write::u64(out, table.0);
        write::u32(out, count);
        out.extend_from_slice(ops);
    });
}

/// The table of a batch. `None` if the frame is of another kind, or incomplete.
pub fn batch_table(frame: &[u8]) -> Option<TableId> {
    let (kind, rest) = frame.split_first()?;
    let table = rest.first_chunk().filter(|_| *kind == BATCH)?;
    Some(TableId(u64::from_le_bytes(*table)))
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
    let table = TableId(reader.u64("table")?);
    let count = reader.u32("count")? as usize;
    if count < 2 {
        // A single op must be sent without a batch, so that each message has one encoding.
        return Err(reader.error("count", Problem::Unknown(count as u64)));
    }
    if count > MAX_BATCH_WRITES {
        let limit = MAX_BATCH_WRITES;
        return Err(reader.error("count", Problem::Many { count, limit }));
    }
    replaces.clear();
    // The limit above keeps a forged count from reserving much memory.
    let mut ops: Vec<(OpRef<'a>, usize)> = Vec::with_capacity(count);
    for _ in 0..count {
        let length = reader.u32("length of an op")? as usize;
        let op = reader.take("op", length)?;
        if op.first() != Some(&OP) {
            let kind = op.first().copied().unwrap_or_default();
            return Err(reader.error("kind of an op", Problem::Unknown(kind.into())));
        }
        let (of, op) = read_op(op, from, replaces)?;
        if of != table {
            return Err(reader.error("table of an op", Problem::Unknown(of.0)));
        }
        // An origin numbers the writes of a batch without a gap.
        let expected = ops.last().map(|(last, _)| last.entry.dot.seq.saturating_add(1));
        if expected.is_some_and(|expected| op.entry.dot.seq != expected) {
            return Err(reader.error("sequence numbers", Problem::Order));
        }
        ops.push((op, replaces.len()));
    }
    reader.end()?;
    // `replaces` may have been reallocated while it grew, so the ops can borrow their slices only
    // now.
    let mut start = 0;
    let ops = ops.into_iter().map(|(op, end)| {
        let op = OpRef { replaces: &replaces[start..end], ..op };
        start = end;
        op
    });
    Ok((table, ops.collect()))
}
