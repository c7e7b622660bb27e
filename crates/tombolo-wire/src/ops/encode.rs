//! Collects the records of several commits in one frame of ops.
//!
//! A frame for each record would repeat the table, the key and the dot, and would need a checksum
//! of its own. For example, `HSET h f 1 g 2` on node A writes two records with the dots A.7 and
//! A.8. One frame names the table, the key `h` and the dot A.7 once, and the receiver derives A.8.
//!
//! The [`OpsEncoder`] appends each record to its packet at once, and leaves out the fields that
//! follow from the previous record. The lengths, the number of records and the checksum are filled
//! in when the packet is finished.
//!
//! Invariants: the dots of a frame are consecutive, and a commit is never split between frames. (A
//! *commit* has the records of one transaction.) So the size limits of a frame only keep further
//! commits out, and a single commit may exceed them.

use super::{
    AFTER, CONFIG_VERSION, EXPIRES, HAS_VALUE, IN_COLLECTION, NEW_ATOMIC_COMMIT, NEW_COMMIT,
    NEW_OP, OPS, ORIGINAL, OWNER, RARE, RELAYED_OPS, REPLACES, REQUEST, RESOLUTION, RecordKey,
    SAME_OP, TIMESTAMP, distance, may_continue_op,
};
use crate::fields::{write_dot, write_original};
use crate::framing::{LARGE_PACKET, LENGTH_BYTES, PACKET_HEAD, fill_header, length_of};
use crate::leader::write_executed_request;
use crate::write;
use std::borrow::Cow;
use std::ops::Range;
use tombolo_core::{Dot, Incarnation, OpRef, TableId, Timestamp};

/// A frame with this many records accepts no further commit.
const FULL_RECORDS: u64 = 256;

/// A further commit is accepted only if its first record keeps the packet within this many bytes. A
/// larger packet might have to be cut into fragments for sending.
const FULL_BYTES: usize = 16 * 1024;

/// Offset in the packet of the number of records, which follows the frame's length, kind and table.
const COUNT_AT: usize = PACKET_HEAD + LENGTH_BYTES + 1 + 8;

/// Encoder of a packet with one frame of ops. Keep it between packets, so that small ones need no
/// allocation.
///
/// Call [`add`](Self::add) for each record, and [`end_commit`](Self::end_commit) after each
/// transaction. Call [`finish`](Self::finish) at the end, and whenever
/// [`can_append`](Self::can_append) refuses a record.
#[derive(Debug)]
pub struct OpsEncoder {
    table: TableId,
    kind: u8,
    /// The packet so far. Its lengths, its checksum and the number of its records are placeholders
    /// until `finish` fills them in.
    bytes: Vec<u8>,
    /// Number of records in `bytes`. While it is 0, all fields except `table` and `kind` are stale.
    records: u64,
    next_dot: Dot,
    last_timestamp: Timestamp,
    last_config_version: u8,
    /// Offset in `bytes` of the flags of the current commit's first record. `end_commit` marks the
    /// commit as atomic there.
    commit_start: usize,
    /// Number of records that were added since the last `end_commit`.
    commit_records: usize,
    last_op: OpExtent,
}

/// The location in the packet of an op, which is a run of records that share one key.
#[derive(Default, Debug)]
struct OpExtent {
    start: usize,
    key: Range<usize>,
    records: usize,
}

impl OpsEncoder {
    /// Creates an encoder for this node's own writes to `table`. Their origin is not sent, because
    /// it is the sender.
    pub fn new(table: TableId) -> OpsEncoder {
        OpsEncoder {
            table,
            kind: OPS,
            bytes: Vec::new(),
            records: 0,
            next_dot: Dot { origin: Incarnation::NOBODY, seq: 0 },
            last_timestamp: Timestamp(0),
            last_config_version: 0,
            commit_start: 0,
            commit_records: 0,
            last_op: OpExtent::default(),
        }
    }

    /// Creates an encoder for writes of another node that this node relays. Their origin is sent in
    /// the frame's header.
    pub fn relaying(table: TableId) -> OpsEncoder {
        OpsEncoder { kind: RELAYED_OPS, ..OpsEncoder::new(table) }
    }

    /// Returns the table of the ops.
    pub fn table(&self) -> TableId {
        self.table
    }

    /// Returns the number of records since the last [`finish`](Self::finish).
    #[inline]
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Returns false if the caller should finish this frame before adding `record`, because the
    /// frame is full, or because the dot of `record` is not the next one. Always returns true
    /// inside a commit, because a commit is never split.
    #[inline]
    pub fn can_append(&self, record: &OpRef<'_>) -> bool {
        if self.records == 0 || self.commit_records > 0 {
            return true;
        }
        let size = record.key.len() + record.entry.value.map_or(0, <[u8]>::len);
        record.entry.dot == self.next_dot
            && self.records < FULL_RECORDS
            && self.bytes.len() + size <= FULL_BYTES
    }

    /// Appends a record to the current commit. After [`end_commit`](Self::end_commit), the record
    /// begins a new commit.
    ///
    /// # Panics
    ///
    /// If the frame has records, and the dot of `record` does not follow that of the last one.
    pub fn add(&mut self, record: &OpRef<'_>) {
        let entry = &record.entry;
        if self.records == 0 {
            self.begin_frame(entry.dot);
        }
        assert_eq!(entry.dot, self.next_dot, "the dots of a frame have no gap");
        let RecordKey { key, suffix } = RecordKey::split(record.key);
        let start = self.bytes.len();
        let begins = self.boundary_before(key);
        let rare = self.rare_flags(record);
        let has_timestamp = entry.timestamp.0 != self.last_timestamp.0.wrapping_add(1);
        let flags = begins
            | flag(HAS_VALUE, entry.value.is_some())
            | flag(IN_COLLECTION, suffix.is_some())
            | flag(REPLACES, !record.replaces.is_empty())
            | flag(TIMESTAMP, has_timestamp)
            | flag(EXPIRES, entry.expires.is_some())
            | flag(RARE, rare != 0);

        let out = &mut self.bytes;
        out.push(flags);
        if rare != 0 {
            out.push(rare);
        }
        if begins != SAME_OP {
            write::bytes(out, key);
            self.last_op = OpExtent { start, key: out.len() - key.len()..out.len(), records: 0 };
        }
        if let Some(suffix) = suffix {
            out.push(suffix.role);
            write::bytes(out, suffix.name);
        }
        if has_timestamp {
            write::u64(out, entry.timestamp.0);
        }
        if let Some(expires) = entry.expires {
            write::u64(out, expires.0);
        }
        if rare != 0 {
            write_rare_fields(out, record, rare);
        }
        write_nonempty_dots(out, record.replaces, entry.dot);
        if let Some(value) = entry.value {
            write::bytes(out, value);
        }

        if begins == NEW_COMMIT {
            self.commit_start = start;
        }
        self.records += 1;
        self.commit_records += 1;
        self.last_op.records += 1;
        self.next_dot.seq += 1;
        self.last_timestamp = entry.timestamp;
        self.last_config_version = entry.meta.config_version;
    }

    fn begin_frame(&mut self, first: Dot) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&[0; PACKET_HEAD + LENGTH_BYTES]);
        self.bytes.push(self.kind);
        write::u64(&mut self.bytes, self.table.0);
        write::u64(&mut self.bytes, 0);
        write::u64(&mut self.bytes, first.seq);
        if self.kind == RELAYED_OPS {
            write::u64(&mut self.bytes, first.origin.0);
        }
        self.next_dot = first;
        self.last_timestamp = Timestamp(0);
        self.last_config_version = 0;
    }

    /// Decides whether the next record continues the current op, begins a new op, or begins a new
    /// commit, and returns the `BEGINS` bits that say so. `key` is the record's key as clients know
    /// it, such as the name of its hash.
    #[inline]
    fn boundary_before(&self, key: &[u8]) -> u8 {
        if self.commit_records == 0 {
            return NEW_COMMIT;
        }
        let op = &self.last_op;
        let continues = self.bytes[op.key.clone()] == *key
            && may_continue_op(key.len(), op.records, self.bytes.len() - op.start);
        if continues { SAME_OP } else { NEW_OP }
    }

    #[inline]
    fn rare_flags(&self, record: &OpRef<'_>) -> u8 {
        let meta = &record.entry.meta;
        flag(RESOLUTION, meta.is_resolution)
            | flag(CONFIG_VERSION, meta.config_version != self.last_config_version)
            | flag(OWNER, meta.owner.is_some())
            | flag(ORIGINAL, meta.original.is_some())
            | flag(REQUEST, record.request.is_some())
            | flag(AFTER, !record.after.is_empty())
    }

    /// Ends the current commit, if it has any records. With `is_atomic`, readers on the receiving
    /// node will see all of its records at once.
    #[inline]
    pub fn end_commit(&mut self, is_atomic: bool) {
        // A single record is atomic anyway. Leave it unmarked, so that the receiver can apply it
        // without the cost of an atomic batch.
        if std::mem::take(&mut self.commit_records) > 1 && is_atomic {
            self.bytes[self.commit_start] |= NEW_ATOMIC_COMMIT;
        }
    }

    /// Returns the finished packet, or no bytes if there are no records, and resets the encoder. A
    /// packet above [`LARGE_PACKET`] is returned as owned, so that links can share it without a
    /// copy.
    ///
    /// If `end_commit` was not called for the last records, because their writer has panicked, they
    /// are sent as an atomic commit.
    pub fn finish(&mut self) -> Cow<'_, [u8]> {
        self.end_commit(true);
        let records = std::mem::take(&mut self.records);
        if records == 0 {
            return Cow::Borrowed(&[]);
        }
        let length = length_of(self.bytes.len() - PACKET_HEAD - LENGTH_BYTES);
        self.bytes[PACKET_HEAD..][..LENGTH_BYTES].copy_from_slice(&length);
        self.bytes[COUNT_AT..][..8].copy_from_slice(&records.to_le_bytes());
        fill_header(&mut self.bytes);
        if self.bytes.len() <= LARGE_PACKET {
            return Cow::Borrowed(&self.bytes);
        }
        let mut packet = std::mem::take(&mut self.bytes);
        packet.shrink_to_fit();
        Cow::Owned(packet)
    }
}

#[inline]
fn flag(bit: u8, is_set: bool) -> u8 {
    u8::from(is_set) * bit
}

fn write_rare_fields(out: &mut Vec<u8>, record: &OpRef<'_>, rare: u8) {
    let meta = &record.entry.meta;
    if rare & CONFIG_VERSION != 0 {
        out.push(meta.config_version);
    }
    if let Some(owner) = meta.owner {
        write::u64(out, owner.0);
    }
    if let Some(original) = meta.original {
        write_original(out, original);
    }
    if let Some(request) = &record.request {
        write_executed_request(out, request);
    }
    write_nonempty_dots(out, record.after, record.entry.dot);
}

/// Writes a list of dots that belongs to the record with the dot `own`, or nothing if the list is
/// empty. An earlier dot of the same origin is written as its distance from `own`. Any other dot is
/// written as 0, followed by the entire dot.
#[inline]
fn write_nonempty_dots(out: &mut Vec<u8>, dots: &[Dot], own: Dot) {
    if dots.is_empty() {
        return;
    }
    write::list(out, dots, |out, dot| {
        let distance = distance(*dot, own);
        write::varint(out, distance);
        if distance == 0 {
            write_dot(out, *dot);
        }
    });
}
