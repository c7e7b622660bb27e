//! Frames of ops: the writes that a node has made to one table while it had the table's lock.
//!
//! Every record has its own key, dot and HLC timestamp, but neighbouring writes have most of that
//! in common. For example, node A runs `HSET h f 1 g 2` and `SET x 3` in one batch of commands:
//!
//! ```text
//! frame: table, 3 records, first dot A.7
//!   commit, atomic
//!     op `h`:  field `f` = 1, timestamp T, replaces B.3      (A.7)
//!              field `g` = 2                                 (A.8, T + 1)
//!   commit
//!     op `x`:  3                                             (A.9, T + 2)
//! ```
//!
//! - A *frame* names the table and the first dot. The dots of its records follow without a gap.
//! - A *commit* has the records of one transaction. If the commit is atomic, the receiver's readers
//!   must see all of its records at once.
//! - An *op* has the consecutive records of a commit that belong to one key, and names that key
//!   once.
//! - A *record* has its value, the dots that it replaces, and only those other fields that differ
//!   from their defaults. A record of a collection also has a *role*, one byte that says what kind
//!   of record it is, and a *name*, such as the name of a field.
//!
//! A sender fills an [`OpsEncoder`]. A receiver finds the table with [`OpsFrame::parse`], and
//! [`decode_ops`] returns the records, each as the [`OpRef`](tombolo_core::OpRef) that the sender's
//! core has produced. This file has the flags and rules on which both sides agree.
//! `docs/internals/protocol.md` has the bytes.
//!
//! Invariant: decoded records are at most a constant factor larger than their frame. To ensure
//! that, an op with a long key and very many short records is split, so that the key is sent again.
//!
//! # Keys of records
//!
//! The record of the field `f` in the hash `h` has the key `FF 'T' FF | role | 1 | h | f`, where 1
//! is the length of `h`. `Subkey` in `tombolo-data` defines that form. [`RecordKey`] splits such a
//! key into `h` and the rest. It needs only the shape, and does not know what a role means.
//!
//! Invariant: [`RecordKey::split`] loses nothing, for any bytes. A key of another shape is sent as
//! it is, so a change of `Subkey` could make ops larger, but never wrong.

mod decode;
mod encode;

pub use decode::{Commit, DecodedOps, OpsBuffer, OpsFrame, decode_ops};
pub use encode::OpsEncoder;

use tombolo_core::Dot;

/// Frame kind of the sender's own ops.
pub(crate) const OPS: u8 = 1;

/// Frame kind of ops that another node has made, and that the sender passes on. For example, a
/// follower passes its leader's ops to a node without a link to the leader. The header ends with
/// the origin of the ops.
pub(crate) const RELAYED_OPS: u8 = 24;

/// Mask of the two lowest bits of a record's flags. They say if the record continues the current
/// op, or begins a new op or a new commit. Unless they are [`SAME_OP`], the op's key follows the
/// flags.
const BEGINS: u8 = 3;
const SAME_OP: u8 = 0;
const NEW_OP: u8 = 1;
const NEW_COMMIT: u8 = 2;
const NEW_ATOMIC_COMMIT: u8 = 3;

/// The record has a value, which may be empty. Without this flag, the record is a delete.
const HAS_VALUE: u8 = 4;
/// The record belongs to a collection. It then has a role (one byte for the kind of record) and a
/// name within the collection, such as the name of a hash field.
const IN_COLLECTION: u8 = 8;
/// The record lists the dots of the versions that it overwrites.
const REPLACES: u8 = 16;
/// The record's HLC timestamp is sent. Without this flag, it is that of the previous record plus
/// one.
const TIMESTAMP: u8 = 32;
const EXPIRES: u8 = 64;
/// A second byte of flags follows, with at least one of the flags below.
const RARE: u8 = 128;

const RESOLUTION: u8 = 1;
/// The record's configuration version is sent: the number of times that the table had been altered
/// before the write. Without this flag, the version is that of the previous record.
const CONFIG_VERSION: u8 = 2;
const OWNER: u8 = 4;
const ORIGINAL: u8 = 8;
/// The write has executed a request that was forwarded to the leader. The record carries the
/// request's id and result, so that a retry is not executed twice.
const REQUEST: u8 = 16;
/// The record lists writes of other origins that it depends on, and that the receiver should apply
/// first (rule "Catching up").
const AFTER: u8 = 32;
const ALL_RARE: u8 = RESOLUTION | CONFIG_VERSION | OWNER | ORIGINAL | REQUEST | AFTER;

/// An op sends its key once, but the receiver copies the key for each record. These copies may take
/// about this many times the encoded size of the op; see [`may_continue_op`].
const MAX_KEY_EXPANSION: usize = 16;

/// The first bytes of the key of every record that belongs to a collection.
const SUBKEY_PREFIX: [u8; 3] = [0xff, b'T', 0xff];

/// The key of a collection's record contains the collection's key, preceded by its length in one
/// byte. For a length of 255 or more, that byte has this value, and the true length follows as a
/// big-endian `u32`.
const LONG_KEY: u8 = u8::MAX;

/// Returns true if an op that has `records` records in `op_bytes` bytes may take another record.
///
/// The receiver copies the key for each record. Without this rule, a key of 1 MiB with a million
/// records of three bytes would make it allocate a terabyte. An op of up to 17 records is never
/// split, and neither is one whose records take at least a sixteenth of the key each.
#[inline]
fn may_continue_op(key_bytes: usize, records: usize, op_bytes: usize) -> bool {
    records.saturating_mul(key_bytes) <= op_bytes.saturating_mul(MAX_KEY_EXPANSION)
}

/// Returns how many writes `dot` lies before `own`, the dot of the record that names it. For
/// example, A.5 lies 2 before A.7. Returns 0 if `dot` is not an earlier dot of the same origin.
///
/// Most writes replace a write of their own node, and the distance takes fewer bytes than the dot.
#[inline]
fn distance(dot: Dot, own: Dot) -> u64 {
    if dot.origin == own.origin { own.seq.saturating_sub(dot.seq) } else { 0 }
}

/// The part of a record's key that distinguishes it from the other records of its collection, such
/// as the name of a field.
#[derive(Clone, Copy)]
struct SubkeySuffix<'a> {
    role: u8,
    name: &'a [u8],
}

/// The key of a record, split into the key that clients use and the part that identifies the record
/// within that key.
#[derive(Clone, Copy)]
struct RecordKey<'a> {
    /// The key that clients use, such as the name of a hash.
    key: &'a [u8],
    /// `None` if `key` is the entire key of the record, as for a string.
    suffix: Option<SubkeySuffix<'a>>,
}

impl<'a> RecordKey<'a> {
    #[inline]
    fn split(record: &'a [u8]) -> RecordKey<'a> {
        RecordKey::split_subkey(record).unwrap_or(RecordKey { key: record, suffix: None })
    }

    #[inline]
    fn split_subkey(record: &'a [u8]) -> Option<RecordKey<'a>> {
        let (&[role, short], rest) = record.strip_prefix(&SUBKEY_PREFIX)?.split_first_chunk()?;
        let (key, name) = if short < LONG_KEY {
            rest.split_at_checked(short.into())?
        } else {
            let (long, rest) = rest.split_first_chunk()?;
            let length = u32::from_be_bytes(*long) as usize;
            // Refuse the long form for a short key, because `join` would not reproduce it.
            rest.split_at_checked(length).filter(|_| length >= LONG_KEY.into())?
        };
        Some(RecordKey { key, suffix: Some(SubkeySuffix { role, name }) })
    }
}

impl SubkeySuffix<'_> {
    /// Appends the entire key of a record to `out`: the record with this suffix in the collection
    /// `key`. This is the inverse of [`RecordKey::split`]. `key` must be shorter than 4 GiB.
    #[inline]
    fn join(self, key: &[u8], out: &mut Vec<u8>) {
        let short = u8::try_from(key.len()).unwrap_or(LONG_KEY);
        out.extend_from_slice(&SUBKEY_PREFIX);
        out.extend_from_slice(&[self.role, short]);
        if short == LONG_KEY {
            out.extend_from_slice(&(key.len() as u32).to_be_bytes());
        }
        out.extend_from_slice(key);
        out.extend_from_slice(self.name);
    }
}
