//! The kinds, flags and rules on which the encoder and the decoder of ops agree.

use tombolo_core::Dot;

/// Frame kind of the sender's own ops.
pub(crate) const OPS: u8 = 1;

/// Frame kind of ops that the sender passes on. The header ends with their origin.
pub(crate) const RELAYED_OPS: u8 = 24;

/// The two lowest bits of a record's flags say what begins with the record. Unless they are
/// [`SAME_OP`], the record begins an op, and the key of that op follows the flags.
pub(super) const BEGINS: u8 = 3;
pub(super) const SAME_OP: u8 = 0;
pub(super) const NEW_OP: u8 = 1;
pub(super) const NEW_COMMIT: u8 = 2;
pub(super) const NEW_ATOMIC_COMMIT: u8 = 3;

/// The record has a value, which may be empty. Without this flag, the record is a delete.
pub(super) const HAS_VALUE: u8 = 4;
/// The record belongs to a collection, so it has a role and a name.
pub(super) const PART: u8 = 8;
pub(super) const REPLACES: u8 = 16;
/// The HLC timestamp is not that of the previous record plus one.
pub(super) const TIMESTAMP: u8 = 32;
pub(super) const EXPIRES: u8 = 64;
/// A second byte of flags follows, with at least one of the flags below.
pub(super) const RARE: u8 = 128;

pub(super) const RESOLUTION: u8 = 1;
/// The epoch is not that of the previous record.
pub(super) const CONFIG_VERSION: u8 = 2;
pub(super) const OWNER: u8 = 4;
pub(super) const ORIGINAL: u8 = 8;
pub(super) const REQUEST: u8 = 16;
pub(super) const AFTER: u8 = 32;
pub(super) const ALL_RARE: u8 = RESOLUTION | CONFIG_VERSION | OWNER | ORIGINAL | REQUEST | AFTER;

/// How many bytes of repeated keys one byte of an op may stand for.
const MAX_KEY_EXPANSION: usize = 16;

/// Returns true if an op that has `records` records in `op_bytes` bytes may take another record.
///
/// The receiver copies the key for each record. Without this rule, a key of 1 MiB with a million
/// records of three bytes would make it allocate a terabyte. An op of up to 17 records is never
/// split, and neither is one whose records take at least a sixteenth of the key each.
#[inline]
pub(super) fn may_continue_op(key_bytes: usize, records: usize, op_bytes: usize) -> bool {
    records.saturating_mul(key_bytes) <= op_bytes.saturating_mul(MAX_KEY_EXPANSION)
}

/// Returns the number of writes from `dot` to `own`, or 0 unless it is an earlier dot of that node.
/// Most writes replace a write of their own node, and the distance takes fewer bytes than the dot.
#[inline]
pub(super) fn distance(dot: Dot, own: Dot) -> u64 {
    if dot.origin == own.origin { own.seq.saturating_sub(dot.seq) } else { 0 }
}
