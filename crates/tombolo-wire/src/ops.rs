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
//! core has produced. `docs/internals/protocol.md` has the bytes.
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
//!
//! # Encoding
//!
//! The [`OpsEncoder`] appends each record to its packet at once, and leaves out the fields that
//! follow from the previous record. The lengths, the number of records and the checksum are filled
//! in when the packet is finished.
//!
//! Invariants: the dots of a frame are consecutive, and a commit is never split between frames. So
//! the size limits of a frame only keep further commits out, and a single commit may exceed them.
//!
//! # Decoding
//!
//! The core needs each record complete, with its own key and dot. [`OpsFrame::parse`] reads the
//! header, which names the table. [`decode_ops`] then reads the records. Values and the keys of
//! strings are borrowed from the frames. The keys of the records of collections, and the lists of
//! dots, are built in an [`OpsBuffer`].
//!
//! Invariants: if any frame is invalid, the caller gets an error and no records. A frame that
//! expands beyond the caller's limit is invalid, so a hostile peer cannot cause unbounded
//! allocations. Only the encoding that the encoder would have chosen is accepted.

use crate::fields::{MAX_SEQ, read_dot, read_original, read_table, write_dot, write_original};
use crate::framing::{LARGE_PACKET, LENGTH_BYTES, MAX_FRAME, PACKET_HEAD, fill_header, length_of};
use crate::leader::{read_executed_request, write_executed_request};
use crate::read::{DecodeError, DecodeProblem, DecodeResult, FieldReader};
use crate::write;
use std::borrow::Cow;
use std::ops::Range;
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, OpRef, TableId, Timestamp, WriteMeta};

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

/// [`decode_ops`] limits the decoded size of a frame. Each record counts this many bytes towards
/// that limit, in addition to its key, value and dots.
const RECORD_BYTES: usize = 48;

/// Memory is reserved in advance for at most this many records, because the count in a frame's
/// header may be forged.
const MAX_RESERVED: usize = 256;

/// A frame of ops whose header is valid. [`decode_ops`] checks the rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpsFrame<'a> {
    table: TableId,
    /// Number of records in the frame.
    ///
    /// Invariant: `1 <= records <= body.len()`, and the sequence number of the last record is at
    /// most `MAX_SEQ`.
    records: usize,
    first_seq: u64,
    relayed_for: Option<Incarnation>,
    body: &'a [u8],
}

impl<'a> OpsFrame<'a> {
    /// Reads the header of a frame, beginning with its kind. Returns `None` for a frame of another
    /// kind.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the frame is of a kind for ops, but its header is invalid.
    #[inline]
    pub fn parse(frame: &'a [u8]) -> Result<Option<OpsFrame<'a>>, DecodeError> {
        let [kind @ (OPS | RELAYED_OPS), rest @ ..] = frame else { return Ok(None) };
        let mut reader = FieldReader::new("ops", rest);
        let table = read_table(&mut reader)?;
        let count = reader.u64("records")?;
        let first_seq = reader.u64("sequence numbers")?;
        let relayed_for = match *kind {
            RELAYED_OPS => Some(Incarnation(reader.u64("origin")?)),
            _ => None,
        };
        let body = reader.remainder();
        if count == 0 {
            return Err(reader.unknown("records", count));
        }
        if count > body.len() as u64 {
            return Err(reader.error("records", DecodeProblem::Count { count }));
        }
        let last_seq = first_seq.saturating_add(count - 1);
        if last_seq > MAX_SEQ {
            return Err(reader.error("sequence numbers", DecodeProblem::Implausible(last_seq)));
        }
        Ok(Some(OpsFrame { table, records: count as usize, first_seq, relayed_for, body }))
    }

    /// Returns the table of the ops.
    pub fn table(&self) -> TableId {
        self.table
    }

    /// Returns the number of records, which is at least 1.
    pub fn records(&self) -> usize {
        self.records
    }

    /// Returns the node that made the writes, if the sender only passes them on. `None` if they are
    /// the sender's own writes.
    pub fn relayed_for(&self) -> Option<Incarnation> {
        self.relayed_for
    }
}

/// Storage for the keys and the lists of dots that decoded records borrow. Reuse it between calls
/// of [`decode_ops`] to avoid allocations.
#[derive(Default, Debug)]
pub struct OpsBuffer {
    keys: Vec<u8>,
    dots: Vec<Dot>,
    extents: Vec<RecordExtent>,
}

/// The end offsets of one record's key and dots in an [`OpsBuffer`]. They begin where those of the
/// previous record end.
#[derive(Debug)]
struct RecordExtent {
    /// The end of the record's key in [`OpsBuffer::keys`]. If the key is borrowed from the frame,
    /// as for a string, it takes no bytes there, and this equals the previous record's end.
    key_end: usize,
    after_end: usize,
    replaces_end: usize,
    /// The [`BEGINS`] bits of the record's flags, which say whether the record begins a new op or
    /// commit.
    begins: u8,
}

/// The records that [`decode_ops`] has decoded from some frames, in the order of their writing.
#[derive(Debug)]
pub struct DecodedOps<'a> {
    records: Vec<OpRef<'a>>,
    /// The location and the flags of each record.
    ///
    /// Invariant: there is one extent for each record, and the first record begins a commit.
    extents: &'a [RecordExtent],
}

/// The records that a writer has committed together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Commit<'a> {
    /// At least one record. Their dots are consecutive.
    pub records: &'a [OpRef<'a>],
    /// True if there are several records, and readers must see all of them at once.
    pub is_atomic: bool,
}

impl DecodedOps<'_> {
    /// Returns all records.
    pub fn records(&self) -> &[OpRef<'_>] {
        &self.records
    }

    /// Returns the number of ops, each of which has one or more records of one key.
    pub fn count_ops(&self) -> usize {
        self.extents.iter().filter(|extent| extent.begins != SAME_OP).count()
    }

    /// Returns the records in the groups in which they were committed.
    pub fn commits(&self) -> impl Iterator<Item = Commit<'_>> {
        let mut rest = self.records();
        self.extents.chunk_by(|_, next| next.begins < NEW_COMMIT).map(move |extents| {
            let (records, later) = rest.split_at(extents.len());
            rest = later;
            Commit { records, is_atomic: extents[0].begins == NEW_ATOMIC_COMMIT }
        })
    }

    /// Returns the records in groups that a receiver must apply in one step each. An atomic commit
    /// is one group. Each record of any other commit is a group of its own.
    pub fn transactions(&self) -> impl Iterator<Item = &[OpRef<'_>]> {
        self.commits().flat_map(|Commit { records, is_atomic }| {
            records.chunks(if is_atomic { records.len() } else { 1 })
        })
    }
}

/// Decodes `frames` of the peer `from`.
///
/// The decoded records of each frame may take at most `limit` bytes. Each record counts with its
/// key, its value, 16 bytes for each dot that it names, and 48 bytes for its other fields.
///
/// # Errors
///
/// [`DecodeError`] if any frame is invalid, with [`DecodeProblem::Expands`] if it exceeds the
/// limit.
pub fn decode_ops<'a>(
    frames: &[OpsFrame<'a>],
    from: Incarnation,
    limit: usize,
    buffer: &'a mut OpsBuffer,
) -> Result<DecodedOps<'a>, DecodeError> {
    buffer.keys.clear();
    buffer.dots.clear();
    buffer.extents.clear();
    let reserved = frames.iter().map(OpsFrame::records).sum::<usize>().min(MAX_RESERVED);
    buffer.extents.reserve(reserved);
    let mut records = Vec::with_capacity(reserved);
    for frame in frames {
        let mut decoder = FrameDecoder::new(frame, from, limit, buffer);
        for _ in 0..frame.records {
            records.push(decoder.read_record()?);
        }
        decoder.end_commit()?;
        decoder.reader.end()?;
    }
    // The buffer may have moved while it grew, so the records can borrow from it only now.
    let OpsBuffer { keys, dots, extents } = &*buffer;
    let mut key_start = 0;
    let mut dots_start = 0;
    for (record, extent) in records.iter_mut().zip(extents) {
        if extent.key_end > key_start {
            record.key = &keys[key_start..extent.key_end];
        }
        record.after = &dots[dots_start..extent.after_end];
        record.replaces = &dots[extent.after_end..extent.replaces_end];
        key_start = extent.key_end;
        dots_start = extent.replaces_end;
    }
    Ok(DecodedOps { records, extents })
}

/// Decodes the records of one frame, and remembers the fields that a record may take over from the
/// previous one.
///
/// The decoder tracks the same state as the encoder, and refuses every choice that the encoder
/// would not have made, such as a timestamp that could have been left out. So a frame has exactly
/// one encoding.
struct FrameDecoder<'a, 'b> {
    reader: FieldReader<'a>,
    buffer: &'b mut OpsBuffer,
    limit: usize,
    /// The size of the records so far, as [`decode_ops`] counts it.
    expanded: usize,
    next_dot: Dot,
    last_timestamp: Timestamp,
    last_config_version: u8,
    /// The [`BEGINS`] bits of the previous record.
    last_begins: u8,
    op_key: &'a [u8],
    /// Number of records in the current op (the run of records that share `op_key`), or 0 before
    /// the first record.
    op_records: usize,
    /// Number of unread bytes in the frame when the current op began.
    left_before_op: usize,
}

impl<'a, 'b> FrameDecoder<'a, 'b> {
    fn new(
        frame: &OpsFrame<'a>,
        from: Incarnation,
        limit: usize,
        buffer: &'b mut OpsBuffer,
    ) -> FrameDecoder<'a, 'b> {
        FrameDecoder {
            reader: FieldReader::new("ops", frame.body),
            buffer,
            limit,
            expanded: 0,
            next_dot: Dot { origin: frame.relayed_for.unwrap_or(from), seq: frame.first_seq },
            last_timestamp: Timestamp(0),
            last_config_version: 0,
            last_begins: SAME_OP,
            op_key: &[],
            op_records: 0,
            left_before_op: frame.body.len(),
        }
    }

    /// Reads the next record. Its lists of dots, and the key of a collection's record, are appended
    /// to the buffer. [`decode_ops`] fills them in later.
    #[inline]
    fn read_record(&mut self) -> DecodeResult<OpRef<'a>> {
        let left_before = self.reader.left();
        let flags = self.reader.u8("flags")?;
        let rare = if flags & RARE == 0 { 0 } else { self.read_rare_flags()? };
        self.enter_op(flags & BEGINS, left_before)?;
        let suffix = self.optional(flags & IN_COLLECTION, |reader| {
            Ok(SubkeySuffix { role: reader.u8("role")?, name: reader.bytes("name")? })
        })?;
        let timestamp = self.read_timestamp(flags)?;
        let expires = self.optional(flags & EXPIRES, |reader| reader.u64("expires").map(Millis))?;
        let meta = self.read_meta(rare)?;
        let request = self.optional(rare & REQUEST, read_executed_request)?;
        if rare & AFTER != 0 {
            self.read_dots("after")?;
        }
        let after_end = self.buffer.dots.len();
        if flags & REPLACES != 0 {
            self.read_dots("replaces")?;
        }
        let value = self.optional(flags & HAS_VALUE, |reader| reader.bytes("value"))?;
        self.build_key(suffix, value.map_or(0, <[u8]>::len))?;

        let OpsBuffer { keys, dots, extents } = &mut *self.buffer;
        let begins = flags & BEGINS;
        let key_end = keys.len();
        extents.push(RecordExtent { key_end, after_end, replaces_end: dots.len(), begins });
        let entry = EntryRef { dot: self.next_dot, timestamp, meta, expires, value };
        self.next_dot.seq += 1;
        Ok(OpRef { key: self.op_key, entry, replaces: &[], after: &[], request })
    }

    /// Reads an optional field with `read`, if it is present. `flag` is the field's bit of the
    /// record's flags, and is 0 if the field is absent.
    #[inline]
    fn optional<T>(
        &mut self,
        flag: u8,
        read: impl FnOnce(&mut FieldReader<'a>) -> DecodeResult<T>,
    ) -> DecodeResult<Option<T>> {
        if flag == 0 { Ok(None) } else { read(&mut self.reader).map(Some) }
    }

    fn read_rare_flags(&mut self) -> DecodeResult<u8> {
        match self.reader.u8("rare flags")? {
            rare if rare == 0 || rare & !ALL_RARE != 0 => {
                Err(self.reader.unknown("rare flags", rare))
            }
            rare => Ok(rare),
        }
    }

    /// Handles the [`BEGINS`] bits of the next record: either adds the record to the current op, or
    /// starts a new op and reads its key. `left_before` is the number of unread bytes before the
    /// record.
    #[inline]
    fn enter_op(&mut self, begins: u8, left_before: usize) -> DecodeResult<()> {
        if begins >= NEW_COMMIT {
            self.end_commit()?;
        } else if self.op_records == 0 {
            return Err(self.reader.unknown("flags of the first record", begins));
        }
        self.last_begins = begins;
        let op_bytes = self.left_before_op - left_before;
        let may_continue = may_continue_op(self.op_key.len(), self.op_records, op_bytes);
        if begins == SAME_OP {
            let limit = self.op_records;
            self.op_records += 1;
            let too_many = DecodeProblem::TooManyItems { count: self.op_records, limit };
            return if may_continue { Ok(()) } else { Err(self.reader.error("op", too_many)) };
        }
        let key = self.reader.bytes("key")?;
        if begins == NEW_OP && may_continue && key == self.op_key {
            return Err(self.reader.error("key", DecodeProblem::Redundant));
        }
        self.op_key = key;
        self.op_records = 1;
        self.left_before_op = left_before;
        Ok(())
    }

    /// Checks the commit that has just ended. Refuses it if it has a single record and is marked as
    /// atomic, because the encoder never marks such a commit.
    #[inline]
    fn end_commit(&self) -> DecodeResult<()> {
        match self.last_begins {
            NEW_ATOMIC_COMMIT => Err(self.reader.error("atomic commit", DecodeProblem::Redundant)),
            _ => Ok(()),
        }
    }

    #[inline]
    fn read_timestamp(&mut self, flags: u8) -> DecodeResult<Timestamp> {
        let usual = self.last_timestamp.0.wrapping_add(1);
        let sent = self.optional(flags & TIMESTAMP, |reader| reader.u64("timestamp"))?;
        if sent == Some(usual) {
            return Err(self.reader.error("timestamp", DecodeProblem::Redundant));
        }
        self.last_timestamp = Timestamp(sent.unwrap_or(usual));
        Ok(self.last_timestamp)
    }

    #[inline]
    fn read_meta(&mut self, rare: u8) -> DecodeResult<WriteMeta> {
        if let Some(config_version) =
            self.optional(rare & CONFIG_VERSION, |reader| reader.u8("config version"))?
            && config_version == std::mem::replace(&mut self.last_config_version, config_version)
        {
            return Err(self.reader.error("config version", DecodeProblem::Redundant));
        }
        let owner = self.optional(rare & OWNER, |reader| reader.u64("owner").map(Incarnation))?;
        let original =
            self.optional(rare & ORIGINAL, |reader| read_original(reader, "original"))?;
        Ok(WriteMeta {
            config_version: self.last_config_version,
            is_resolution: rare & RESOLUTION != 0,
            owner,
            original,
        })
    }

    /// Appends a list of dots to the buffer.
    #[inline]
    fn read_dots(&mut self, field: &'static str) -> DecodeResult<()> {
        let count = self.reader.count(field, 1)?;
        if count == 0 {
            return Err(self.reader.error(field, DecodeProblem::Redundant));
        }
        self.expand(count.saturating_mul(size_of::<Dot>()))?;
        let own = self.next_dot;
        for _ in 0..count {
            let dot = match self.reader.varint(field)? {
                0 => match read_dot(&mut self.reader, field)? {
                    dot if distance(dot, own) == 0 => dot,
                    _ => return Err(self.reader.error(field, DecodeProblem::Redundant)),
                },
                distance if distance <= own.seq => Dot { seq: own.seq - distance, ..own },
                distance => return Err(self.reader.unknown(field, distance)),
            };
            self.buffer.dots.push(dot);
        }
        Ok(())
    }

    /// Checks the size of a record. For a record of a collection, also assembles its full key in
    /// the buffer.
    #[inline]
    fn build_key(
        &mut self,
        suffix: Option<SubkeySuffix<'_>>,
        value_bytes: usize,
    ) -> DecodeResult<()> {
        let length = self.op_key.len() + suffix.map_or(0, |suffix| suffix.name.len()) + value_bytes;
        if length > MAX_FRAME {
            return Err(self
                .reader
                .error("record", DecodeProblem::Length { length, limit: MAX_FRAME }));
        }
        self.expand(RECORD_BYTES + length)?;
        match suffix {
            Some(suffix) => suffix.join(self.op_key, &mut self.buffer.keys),
            None if RecordKey::split(self.op_key).suffix.is_some() => {
                return Err(self.reader.error("key", DecodeProblem::Redundant));
            }
            None => {}
        }
        Ok(())
    }

    /// Adds `bytes` to the decoded size of the frame, and fails if that size exceeds the limit.
    /// Call this before allocating the bytes.
    #[inline]
    fn expand(&mut self, bytes: usize) -> DecodeResult<()> {
        self.expanded = self.expanded.saturating_add(bytes);
        if self.expanded > self.limit {
            return Err(self
                .reader
                .error("records", DecodeProblem::Expands { size: self.expanded }));
        }
        Ok(())
    }
}
