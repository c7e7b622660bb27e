//! Validates frames of ops, and expands them to the records that the core applies.
//!
//! A frame leaves out what neighbouring records share, but the core needs each record complete.
//! For example, node A sends `HSET h f 1 g 2` with the key `h` and the dot A.7 only once. Node B
//! must apply two records: field `f` of `h` with the dot A.7, and field `g` of `h` with A.8.
//!
//! [`OpsFrame::parse`] reads the header, which names the table. [`decode_ops`] then reads the
//! records. Values and the keys of strings are borrowed from the frames. The keys of the records of
//! collections, and the lists of dots, are built in an [`OpsBuffer`].
//!
//! Invariants: if any frame is invalid, the caller gets an error and no records. A frame that
//! expands beyond the caller's limit is invalid, so a hostile peer cannot cause unbounded
//! allocations. Only the encoding that the encoder would have chosen is accepted.

use super::{
    AFTER, ALL_RARE, BEGINS, CONFIG_VERSION, EXPIRES, HAS_VALUE, IN_COLLECTION, NEW_ATOMIC_COMMIT,
    NEW_COMMIT, NEW_OP, OPS, ORIGINAL, OWNER, RARE, RELAYED_OPS, REPLACES, REQUEST, RESOLUTION,
    RecordKey, SAME_OP, SubkeySuffix, TIMESTAMP, distance, may_continue_op,
};
use crate::fields::{MAX_SEQ, read_dot, read_original, read_table};
use crate::framing::MAX_FRAME;
use crate::leader::read_executed_request;
use crate::read::{DecodeError, DecodeProblem, DecodeResult, FieldReader};
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, OpRef, TableId, Timestamp, WriteMeta};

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
