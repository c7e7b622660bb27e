//! Ops: the most frequent frames, whose encoding has to be as cheap as possible.
//!
//! The layout has fixed offsets; the documentation of the crate shows it. Decoding borrows key and
//! value from the buffer, and writes the replaced dots to a list that the caller reuses.

use crate::error::{DecodeError, Problem};
use crate::frame::{LENGTH_BYTES, length_of};
use crate::parts::{
    EXPIRES, HAS_VALUE, LAST_SEQ, ORIGINAL, OUTCOME, OWNER, flags_of, read_original, write_original,
};
use crate::read::{Read, Reader};
use tombolo_core::{
    Dot, EntryRef, Incarnation, Mark, Millis, OpRef, RequestId, RequestRef, Stamp, TOLD_BYTES,
    TableId,
};

/// Frame kind of an op.
pub(crate) const OP: u8 = 1;

/// Length of an op's fixed-size fields, including the kind and excluding the length prefix.
const HEAD: usize = 43;

/// Encoded length of a replaced dot, in bytes.
const DOT: usize = 16;

/// Flag of an op that executes a request.
const REQUEST: u8 = 8;

/// Flag of an op whose list of dots begins with writes that it follows.
const AFTER: u8 = 64;

/// Returns the length of the optional fields of fixed size that `flags` announce.
fn marks_length(flags: u8) -> usize {
    4 * usize::from(flags & AFTER != 0)
        + 8 * usize::from(flags & OWNER != 0)
        + 16 * usize::from(flags & ORIGINAL != 0)
}

/// The part of an op that identifies the request it executes, with the result.
pub(crate) struct Answered;

impl Answered {
    /// Length of the fixed-size fields: request id, floor, and length of the result.
    pub(crate) const LEAST: usize = 26;
    /// Reserved length that means "no result".
    const NOTHING: u16 = u16::MAX;
    /// Reserved length that means "the result is lost".
    const LOST: u16 = u16::MAX - 1;

    fn length(request: &RequestRef<'_>) -> usize {
        Answered::LEAST + request.told.map_or(0, <[u8]>::len)
    }
}

/// Appends the request that an op executes, with its result.
pub(crate) fn write_answered(out: &mut Vec<u8>, request: &RequestRef<'_>) {
    let length = match request.told {
        // The two largest lengths can serve as markers, because `TOLD_BYTES` is far below them.
        _ if request.lost => Answered::LOST,
        None => Answered::NOTHING,
        Some(told) => told.len() as u16,
    };
    out.extend_from_slice(&request.id.origin.0.to_le_bytes());
    out.extend_from_slice(&request.id.number.to_le_bytes());
    out.extend_from_slice(&request.floor.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(request.told.unwrap_or_default());
}

/// Reads the request that an op executes, with its result.
pub(crate) fn read_answered<'a>(reader: &mut Reader<'a>) -> Read<RequestRef<'a>> {
    let origin = Incarnation(reader.u64("asker")?);
    let id = RequestId { origin, number: reader.u64("number")? };
    let floor = reader.u64("floor")?;
    let length = reader.u16("told")?;
    // Two reserved lengths mean "no result" and "the result is lost".
    let (told, lost) = match length {
        Answered::NOTHING => (None, false),
        Answered::LOST => (None, true),
        length if usize::from(length) > TOLD_BYTES => {
            let length = length.into();
            let limit = TOLD_BYTES;
            return Err(reader.error("told", Problem::Length { length, limit }));
        }
        length => (Some(reader.take("told", length.into())?), false),
    };
    Ok(RequestRef { id, floor, told, lost })
}

/// Appends a frame with an op. The origin of its dot is left out, because the origin is the sender.
///
/// The record must not exceed [`MAX_RECORD`](crate::MAX_RECORD) bytes. Larger ones are refused when
/// a client writes them.
pub fn encode_op(out: &mut Vec<u8>, table: TableId, op: &OpRef<'_>) {
    let entry = &op.entry;
    let value = entry.value.unwrap_or_default();
    let answered = op.request.as_ref().map_or(0, Answered::length);
    let flags = flags_of(entry)
        | (u8::from(op.request.is_some()) * REQUEST)
        | (u8::from(!op.after.is_empty()) * AFTER);
    let dots = op.after.len() + op.replaces.len();
    let marks = marks_length(flags);
    let length = HEAD + marks + answered + dots * DOT + op.key.len() + value.len();

    // All fixed fields go into an array whose length is known at compile time, so that the writes
    // need no bounds checks.
    let mut head = [0; LENGTH_BYTES + HEAD];
    head[0..4].copy_from_slice(&length_of(length));
    head[4] = OP;
    head[5] = flags;
    head[6..10].copy_from_slice(&(dots as u32).to_le_bytes());
    head[10..14].copy_from_slice(&(op.key.len() as u32).to_le_bytes());
    head[14..22].copy_from_slice(&table.0.to_le_bytes());
    head[22..30].copy_from_slice(&entry.dot.seq.to_le_bytes());
    head[30..38].copy_from_slice(&entry.stamp.0.to_le_bytes());
    head[38..46].copy_from_slice(&entry.expires.unwrap_or_default().0.to_le_bytes());
    head[46] = entry.mark.epoch;

    // Reserve the full length, so that the buffer grows at most once per op.
    out.reserve(LENGTH_BYTES + length);
    out.extend_from_slice(&head);
    for dot in op.after.iter().chain(op.replaces) {
        let mut bytes = [0; DOT];
        bytes[..8].copy_from_slice(&dot.origin.0.to_le_bytes());
        bytes[8..].copy_from_slice(&dot.seq.to_le_bytes());
        out.extend_from_slice(&bytes);
    }
    if !op.after.is_empty() {
        out.extend_from_slice(&(op.after.len() as u32).to_le_bytes());
    }
    if let Some(owner) = entry.mark.owner {
        out.extend_from_slice(&owner.0.to_le_bytes());
    }
    if let Some(original) = entry.mark.original {
        write_original(out, original);
    }
    if let Some(request) = &op.request {
        write_answered(out, request);
    }
    // The value comes last, so that it needs no length: it ends with the frame.
    out.extend_from_slice(op.key);
    out.extend_from_slice(value);
}

/// The table and the key of an op, found with as little decoding as possible. `None` if the frame
/// is of another kind, or invalid.
///
/// Callers use this to prefetch the keys of many ops before they take the table's lock.
pub fn op_key(frame: &[u8]) -> Option<(TableId, &[u8])> {
    let (head, rest) = frame.split_first_chunk::<HEAD>()?;
    if head[0] != OP {
        return None;
    }
    let replaces = u32_at(head, 2);
    let key = u32_at(head, 6);
    let marks = marks_length(head[1]);
    let mut rest = rest.get(replaces.checked_mul(DOT)?.checked_add(marks)?..)?;
    if head[1] & REQUEST != 0 {
        // The request's result has a variable length, and must be parsed to find the key after it.
        let mut reader = Reader::new("op", rest);
        read_answered(&mut reader).ok()?;
        rest = reader.remainder();
    }
    let key = rest.get(..key)?;
    Some((TableId(u64_at(head, 10)), key))
}

/// Decodes a complete frame with an op from `from`. `replaces` is a buffer. Pass the same list
/// every time, so that decoding needs no allocation.
///
/// Inlined, because otherwise the op is returned through memory, and loading it waits for all
/// earlier stores. That cost 100 ns for each overwritten record.
#[inline]
pub fn decode_op<'a>(
    frame: &'a [u8],
    from: Incarnation,
    replaces: &'a mut Vec<Dot>,
) -> Result<(TableId, OpRef<'a>), DecodeError> {
    replaces.clear();
    let (table, op, after) = read_op(frame, from, replaces)?;
    let (after, replaces) = replaces.split_at(after);
    Ok((table, OpRef { replaces, after, ..op }))
}

/// Decodes a complete frame with an op. Its dots are appended to `replaces`, and left out of the
/// returned op. Also returns how many of them, at their front, are writes that the op follows.
#[inline]
pub(crate) fn read_op<'a>(
    frame: &'a [u8],
    from: Incarnation,
    replaces: &mut Vec<Dot>,
) -> Read<(TableId, OpRef<'a>, usize)> {
    let mut reader = Reader::new("op", frame);
    let head = reader.chunk::<HEAD>("fixed fields")?;
    let flags = head[1];
    let expires = u64_at(head, 34);
    if flags & !(HAS_VALUE | EXPIRES | OUTCOME | REQUEST | OWNER | ORIGINAL | AFTER) != 0 {
        return Err(reader.unknown("flags", flags));
    }
    // Unused fields must be zero, so that every op has a single encoding.
    if flags & EXPIRES == 0 && expires != 0 {
        return Err(reader.unknown("expires", expires));
    }
    // On overflow the product saturates to an impossible length, which `take` rejects below.
    let dots = u32_at(head, 2).saturating_mul(DOT);
    // The length is a multiple of `DOT`, so nothing is left over.
    let (dots, _) = reader.take("replaces", dots)?.as_chunks::<DOT>();
    let after = match flags & AFTER {
        0 => 0,
        _ => read_after(&mut reader, dots.len())?,
    };
    let owner = match flags & OWNER {
        0 => None,
        _ => Some(Incarnation(reader.u64("owner")?)),
    };
    let original = match flags & ORIGINAL {
        0 => None,
        _ => Some(read_original(&mut reader, "original")?),
    };
    let request = match flags & REQUEST {
        0 => None,
        _ => Some(read_answered(&mut reader)?),
    };
    let key = reader.take("key", u32_at(head, 6))?;
    // The value has no length field: it is the rest of the frame. For an op without a value, `end`
    // rejects surplus bytes.
    let value = (flags & HAS_VALUE != 0).then(|| reader.remainder());
    reader.end()?;

    let seq = u64_at(head, 18);
    let seqs = dots.iter().map(|dot| u64_at(dot, 8)).chain([seq]);
    if let Some(beyond) = seqs.max().filter(|seq| *seq > LAST_SEQ) {
        return Err(reader.error("sequence numbers", Problem::Beyond(beyond)));
    }

    // The caller's list changes only now, when the whole frame has proved valid.
    replaces.extend(
        dots.iter().map(|dot| Dot { origin: Incarnation(u64_at(dot, 0)), seq: u64_at(dot, 8) }),
    );
    let dot = Dot { origin: from, seq };
    let entry = EntryRef {
        dot,
        stamp: Stamp(u64_at(head, 26)),
        mark: Mark { epoch: head[42], outcome: flags & OUTCOME != 0, owner, original },
        expires: (flags & EXPIRES != 0).then_some(Millis(expires)),
        value,
    };
    let op = OpRef { key, entry, replaces: &[], after: &[], request };
    Ok((TableId(u64_at(head, 10)), op, after))
}

/// Reads how many of an op's `dots` are writes that it follows.
fn read_after(reader: &mut Reader<'_>, dots: usize) -> Read<usize> {
    match reader.u32("after")? {
        count if (1..=dots).contains(&(count as usize)) => Ok(count as usize),
        count => Err(reader.unknown("after", count)),
    }
}

/// Reads a little-endian `u64` at offset `at`, which must lie within the array.
fn u64_at<const N: usize>(bytes: &[u8; N], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

fn u32_at<const N: usize>(bytes: &[u8; N], at: usize) -> usize {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number) as usize
}
