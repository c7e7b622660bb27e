//! Writes RDB files that Redis, Valkey or KeyDB can load, and encodes the values of files and
//! dumps.
//!
//! To write a file, create a [`Writer`] for the target's [`Dialect`], add libraries and keys, and
//! call [`Writer::finish`]. The output is streamed in blocks of about 64 KiB.
//!
//! # Encoding a value
//!
//! The format has counts before the things that they count, and a hash's *form*, the byte that
//! gives its type and encoding, depends on whether any field expires. To avoid a copy of the value,
//! the caller passes its items twice:
//!
//! 1. [`ValueOutline::add`] gets each item, and finds the form and the counts.
//! 2. The caller writes the form, and in a file the key. [`ValueOutline::begin`] then returns an
//!    [`Encoder`], which gets each item again and writes it.
//!
//! Invariant: both passes get the same items in the same order.

use std::io::{self, Write};
use std::time::SystemTime;

use tombolo_data::time::millis_at;
use tombolo_data::{Producers, StreamId, Value};

use super::decode::SAME_NAMES;
use super::dialect::Dialect;
use super::format::{
    CHECKSUM, Item, ItemVisitor, PACKED_END, RunningChecksum, StreamItem, each_item, form, opcode,
    version,
};
use crate::lua::Library;
use crate::protocol::parse_i64;

/// Name of the auxiliary fields that each describe something that was left out of the file.
pub const LEFT_OUT: &str = "tombolo-left-out";

/// Name of the auxiliary fields that warn of data which will outlive its owner. In Tombolo, a
/// record can disappear when its lease ends or its node goes down. In Redis, the exported data
/// stays.
pub const WARNING: &str = "tombolo-warning";

/// Number of bytes that are buffered before they are written to the sink.
const FLUSH_BYTES: usize = 64 << 10;

/// Writes one file. Its methods fail only if the sink fails.
///
/// A server refuses to start from a file with anything that it cannot read. So the writer leaves
/// out what the dialect lacks, and says so in an auxiliary field named [`LEFT_OUT`].
pub struct Writer<W> {
    dialect: Dialect,
    /// The number of hashes that were written without the expiries of their fields.
    without_expiries: u64,
    /// The number of streams that were written without the messages that `XADD … IDMP` remembers,
    /// because the target server cannot load those.
    without_producers: u64,
    sink: W,
    checksum: RunningChecksum,
    buffer: Vec<u8>,
    /// The database of the latest key.
    database: Option<u8>,
}

#[expect(clippy::missing_errors_doc, reason = "the type says it for all methods")]
impl<W: Write> Writer<W> {
    /// Begins a file.
    pub fn new(sink: W, dialect: Dialect) -> Writer<W> {
        let buffer = dialect.header().into_bytes();
        Writer {
            dialect,
            without_expiries: 0,
            without_producers: 0,
            sink,
            checksum: CHECKSUM.digest(),
            buffer,
            database: None,
        }
    }

    /// Adds an auxiliary field. Servers ignore fields whose name they do not know.
    pub fn aux(&mut self, name: &str, value: &str) -> io::Result<()> {
        self.buffer.push(opcode::AUX);
        write_string(&mut self.buffer, name.as_bytes());
        write_string(&mut self.buffer, value.as_bytes());
        self.flush_if_full()
    }

    /// Adds a library of functions.
    pub fn library(&mut self, name: &[u8], source: &[u8]) -> io::Result<()> {
        let note = |why| format!("library {}: {why}", name.escape_ascii());
        if self.dialect.version < version::REDIS_7_0 {
            return self.aux(LEFT_OUT, &note("the target server does not support functions"));
        }
        if !self.dialect.has_name_server && Library::needs_name_server(source) {
            return self.aux(
                LEFT_OUT,
                &note("it uses the Lua global `server`, which Redis knows only as `redis`"),
            );
        }
        self.buffer.push(opcode::LIBRARY);
        write_string(&mut self.buffer, source);
        self.flush_if_full()
    }

    /// Adds a key with its value and expiry. The databases may come in any order.
    pub fn key(&mut self, database: u8, name: &[u8], value: &Value<'_>) -> io::Result<()> {
        self.key_with_expiry(database, name, value, value.clone().expires())
    }

    /// Adds a key as [`Writer::key`] does, but with another expiry than that of its value.
    pub fn key_with_expiry(
        &mut self,
        database: u8,
        name: &[u8],
        value: &Value<'_>,
        expires: Option<SystemTime>,
    ) -> io::Result<()> {
        self.write_key(database, name, expires, |visit| each_item(value, visit))
    }

    /// Adds a set. Its `members` must differ from each other.
    pub fn set(
        &mut self,
        database: u8,
        name: &[u8],
        members: &[&[u8]],
        expires: Option<SystemTime>,
    ) -> io::Result<()> {
        self.write_key(database, name, expires, |visit| {
            members.iter().try_for_each(|member| visit(Item::Member(member)))
        })
    }

    /// Adds a key, unless it has no items. `items` is called twice, and must pass the same items.
    fn write_key(
        &mut self,
        database: u8,
        name: &[u8],
        expires: Option<SystemTime>,
        items: impl Fn(ItemVisitor<'_, io::Error>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut outline = ValueOutline::new(self.dialect);
        items(&mut |item| {
            outline.add(item);
            io::Result::Ok(())
        })?;
        let Some(form) = outline.form() else { return Ok(()) };
        self.without_expiries += u64::from(outline.loses_expiries());
        self.without_producers += u64::from(outline.loses_producers);
        let out = &mut self.buffer;
        if self.database.replace(database) != Some(database) {
            out.push(opcode::DATABASE);
            write_length(out, database.into());
        }
        if let Some(expires) = expires {
            out.push(opcode::EXPIRY);
            out.extend(i64::try_from(millis_at(expires).0).unwrap_or(i64::MAX).to_le_bytes());
        }
        out.push(form);
        write_string(out, name);
        let mut encoder = outline.begin(out);
        items(&mut |item| {
            encoder.add(item, &mut self.buffer);
            self.flush_if_full()
        })?;
        encoder.end(&mut self.buffer);
        self.flush_if_full()
    }

    /// Ends the file with its checksum.
    pub fn finish(mut self) -> io::Result<()> {
        if let count @ 1.. = self.without_expiries {
            let note = format!(
                "the field TTLs of {count} hashes: the target server does not support them"
            );
            self.aux(LEFT_OUT, &note)?;
        }
        if let count @ 1.. = self.without_producers {
            let note = format!("the messages that IDMP remembers in {count} streams");
            self.aux(LEFT_OUT, &format!("{note}: only Redis 8.6 and later have them"))?;
        }
        self.buffer.push(opcode::END);
        self.checksum.update(&self.buffer);
        self.buffer.extend(self.checksum.finalize().to_le_bytes());
        self.sink.write_all(&self.buffer)
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() >= FLUSH_BYTES {
            self.checksum.update(&self.buffer);
            self.sink.write_all(&self.buffer)?;
            self.buffer.clear();
            self.buffer.shrink_to(2 * FLUSH_BYTES);
        }
        Ok(())
    }
}

// Encoding a value.

/// What must be known about a value before its first byte can be written: its encoding and its
/// counts. A first pass over the value's items collects this.
#[derive(Default)]
pub(super) struct ValueOutline {
    dialect: Dialect,
    /// The byte that gives the value's type and encoding. `None` while there is no item.
    form: Option<u8>,
    count: u64,
    /// The earliest expiry of a field.
    first_expiry: Option<u64>,
    stream: StreamCounts,
    /// True if the stream has messages that `XADD … IDMP` remembers, and the target server cannot
    /// load them, so that they are left out.
    pub(super) loses_producers: bool,
}

impl ValueOutline {
    pub(super) fn new(dialect: Dialect) -> ValueOutline {
        ValueOutline { dialect, ..ValueOutline::default() }
    }

    pub(super) fn add(&mut self, item: Item<'_>) {
        self.count += 1;
        self.form = Some(match item {
            Item::String(_) => form::STRING,
            Item::Element(_) => form::LIST,
            Item::Member(_) => form::SET,
            Item::Scored(..) => form::SORTED_SET,
            Item::Field(_, _, expires) => {
                self.first_expiry = self.first_expiry.into_iter().chain(expires).min();
                self.first_expiry.and(self.dialect.expiring_hash).unwrap_or(form::HASH)
            }
            Item::Stream(StreamItem::Producers(_)) if self.dialect.has_producers => {
                form::STREAM_WITH_PRODUCERS
            }
            Item::Stream(item) => {
                self.loses_producers |= matches!(item, StreamItem::Producers(_));
                self.stream.add(item);
                self.dialect.stream()
            }
        });
    }

    /// Returns the byte that gives the value's type and encoding. `None` if the value has no items.
    pub(super) fn form(&self) -> Option<u8> {
        self.form
    }

    /// Returns true if some fields of a hash have an expiry, and the target server cannot load such
    /// expiries, so that they are left out.
    fn loses_expiries(&self) -> bool {
        self.first_expiry.is_some() && self.dialect.expiring_hash.is_none()
    }

    /// Returns the earliest expiry of a hash's fields, if the encoding stores each expiry as its
    /// distance from that time.
    fn base_of_expiries(&self) -> Option<u64> {
        self.first_expiry.filter(|_| self.form == Some(form::HASH_WITH_EXPIRY))
    }

    /// Returns the oldest RDB version that has the value's encoding. A dump is marked with this
    /// version, because a server rejects a dump whose version is newer than its own.
    pub(super) fn version(&self) -> u16 {
        match self.form {
            Some(form::STREAM_WITH_PRODUCERS) => version::REDIS_8_6,
            Some(form::HASH_WITH_EXPIRY) => version::REDIS_7_4,
            Some(form::STREAM_WITH_ACTIVITY) => version::REDIS_7_2,
            _ => version::REDIS_7_0,
        }
    }

    /// Writes what comes between the value's type byte and its items, such as their count. Returns
    /// the encoder for the items.
    pub(super) fn begin(self, out: &mut Vec<u8>) -> Encoder {
        out.extend(self.base_of_expiries().iter().flat_map(|first| first.to_le_bytes()));
        match self.form {
            Some(form::STRING) => {}
            Some(form) if [self.dialect.stream(), form::STREAM_WITH_PRODUCERS].contains(&form) => {
                write_length(out, self.stream.nodes);
            }
            _ => write_length(out, self.count),
        }
        Encoder { stream: StreamEncoder::new(self.dialect), outline: self }
    }
}

/// The second pass over the items of a value, which writes them.
pub(super) struct Encoder {
    outline: ValueOutline,
    stream: StreamEncoder,
}

impl Encoder {
    pub(super) fn add(&mut self, item: Item<'_>, out: &mut Vec<u8>) {
        match item {
            Item::String(bytes) | Item::Element(bytes) | Item::Member(bytes) => {
                write_string(out, bytes);
            }
            Item::Scored(name, score) => {
                write_string(out, name);
                out.extend(score.to_le_bytes());
            }
            Item::Field(name, value, expires) => {
                if let Some(first) = self.outline.base_of_expiries() {
                    // Each expiry is stored as its distance from the earliest one, plus one. 0
                    // means that the field does not expire.
                    write_length(out, expires.map_or(0, |at| at - first + 1));
                }
                write_string(out, name);
                write_string(out, value);
                if self.outline.form == Some(form::HASH_WITH_PLAIN_EXPIRY) {
                    out.extend(expires.unwrap_or(u64::MAX).to_le_bytes());
                }
            }
            Item::Stream(item) => self.stream.add(item, &self.outline.stream, out),
        }
    }

    pub(super) fn end(mut self, out: &mut Vec<u8>) {
        self.stream.flush(out);
    }
}

// ---- Streams ------------------------------------------------------------------------------------

/// Maximum number of entries in a *node*, and its size limit in bytes. A node is here one listpack
/// of a stream's entries, as in Redis's radix tree. The limits are Redis's defaults.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4_096;

/// The number of entries and bytes that still fit into the stream's current node (listpack). The
/// pass that counts and the pass that writes both track this, so that they agree on the number of
/// nodes.
#[derive(Default)]
struct NodeSpace {
    entries: usize,
    bytes: usize,
}

impl NodeSpace {
    /// Reserves space for an entry. Returns true if the entry begins a new node.
    fn take(&mut self, fields: &[&[u8]]) -> bool {
        let size = fields.iter().map(|it| it.len() + 2).sum();
        let begins = self.entries == 0 || size > self.bytes;
        if begins {
            *self = NodeSpace { entries: NODE_ENTRIES, bytes: NODE_BYTES };
        }
        self.entries -= 1;
        self.bytes = self.bytes.saturating_sub(size);
        begins
    }
}

/// The numbers of a stream's nodes (listpacks of entries) and consumer groups. The format has these
/// numbers before the data, so a first pass counts them.
#[derive(Default)]
pub(super) struct StreamCounts {
    space: NodeSpace,
    pub(super) nodes: u64,
    groups: u64,
}

impl StreamCounts {
    pub(super) fn add(&mut self, item: StreamItem<'_>) {
        match item {
            StreamItem::Entry { fields, .. } => self.nodes += u64::from(self.space.take(fields)),
            StreamItem::Group { .. } => self.groups += 1,
            _ => {}
        }
    }
}

/// A listpack of stream entries that is being filled. Redis calls it a node.
struct StreamNode {
    base: StreamId,
    names: Vec<Vec<u8>>,
    count: i64,
    entries: Listpack,
}

impl StreamNode {
    fn new(base: StreamId, fields: &[&[u8]], dialect: Dialect) -> StreamNode {
        let names = fields.iter().step_by(2).map(|name| name.to_vec()).collect();
        StreamNode { base, names, count: 0, entries: Listpack::new(dialect) }
    }

    fn add(&mut self, id: StreamId, fields: &[&[u8]]) {
        let has_same_names = fields.iter().step_by(2).eq(&self.names);
        let pairs = fields.len() as i64 / 2;
        let out = &mut self.entries;
        out.number(if has_same_names { SAME_NAMES } else { 0 });
        out.number(id.ms.wrapping_sub(self.base.ms) as i64);
        out.number(id.seq.wrapping_sub(self.base.seq) as i64);
        // An entry ends with the number of its other listpack elements, for readers that iterate
        // backwards.
        if has_same_names {
            fields.iter().skip(1).step_by(2).for_each(|value| out.string(value));
            out.number(3 + pairs);
        } else {
            out.number(pairs);
            fields.iter().for_each(|bytes| out.string(bytes));
            out.number(4 + 2 * pairs);
        }
        self.count += 1;
    }

    fn write(self, dialect: Dialect, out: &mut Vec<u8>) {
        write_length(out, 16);
        write_raw_id(out, self.base);
        let mut head = Listpack::new(dialect);
        head.number(self.count);
        // The number of deleted entries.
        head.number(0);
        head.number(self.names.len() as i64);
        self.names.iter().for_each(|name| head.string(name));
        head.number(0);
        head.write_with(&self.entries, out);
    }
}

/// A list that is buffered until its length is known, because the length is written first.
#[derive(Default)]
struct CountedList {
    length: u64,
    bytes: Vec<u8>,
}

impl CountedList {
    /// Counts one more element, and returns the buffer to write it to.
    fn element(&mut self) -> &mut Vec<u8> {
        self.length += 1;
        &mut self.bytes
    }

    fn write(self, out: &mut Vec<u8>) {
        write_length(out, self.length);
        out.extend(self.bytes);
    }
}

/// The buffered pending entries and consumers of a group. The format lists each pending entry
/// twice, first for the group and then for its consumer, so neither list can be written before the
/// group ends.
#[derive(Default)]
struct GroupLists {
    pending: CountedList,
    consumers: CountedList,
    /// The pending ids of the latest consumer.
    claims: Option<CountedList>,
}

impl GroupLists {
    fn end_consumer(&mut self) {
        if let Some(claims) = self.claims.take() {
            claims.write(&mut self.consumers.bytes);
        }
    }
}

/// Encodes the items of one stream. The caller has already written the number of nodes.
#[derive(Default)]
pub(super) struct StreamEncoder {
    dialect: Dialect,
    space: NodeSpace,
    length: u64,
    first: Option<StreamId>,
    node: Option<StreamNode>,
    group: Option<GroupLists>,
}

impl StreamEncoder {
    pub(super) fn new(dialect: Dialect) -> StreamEncoder {
        StreamEncoder { dialect, ..StreamEncoder::default() }
    }

    pub(super) fn add(&mut self, item: StreamItem<'_>, counts: &StreamCounts, out: &mut Vec<u8>) {
        match item {
            StreamItem::Entry { id, fields } => {
                if self.space.take(fields) {
                    self.flush(out);
                }
                self.node
                    .get_or_insert_with(|| StreamNode::new(id, fields, self.dialect))
                    .add(id, fields);
                self.first.get_or_insert(id);
                self.length += 1;
            }
            StreamItem::Head { last, max_deleted, added } => {
                self.flush(out);
                write_length(out, self.length);
                write_id(out, last);
                if self.dialect.stream() >= form::STREAM_WITH_COUNTS {
                    write_id(out, self.first.unwrap_or_default());
                    write_id(out, max_deleted);
                    write_length(out, added);
                }
                write_length(out, counts.groups);
            }
            StreamItem::Group { name, last_delivered, read } => {
                self.flush(out);
                write_string(out, name);
                write_id(out, last_delivered);
                if self.dialect.stream() >= form::STREAM_WITH_COUNTS {
                    write_length(out, read.unwrap_or(u64::MAX));
                }
                self.group = Some(GroupLists::default());
            }
            StreamItem::Consumer { name, seen, active, .. } => {
                let group = self.group.get_or_insert_default();
                group.end_consumer();
                let consumer = group.consumers.element();
                write_string(consumer, name);
                consumer.extend(seen.to_le_bytes());
                if self.dialect.stream() >= form::STREAM_WITH_ACTIVITY {
                    consumer.extend(active.unwrap_or(u64::MAX).to_le_bytes());
                }
                group.claims = Some(CountedList::default());
            }
            StreamItem::Pending { id, delivered, deliveries, .. } => {
                let group = self.group.get_or_insert_default();
                write_raw_id(group.claims.get_or_insert_default().element(), id);
                let pending = group.pending.element();
                write_raw_id(pending, id);
                pending.extend(delivered.to_le_bytes());
                write_length(pending, deliveries);
            }
            StreamItem::Producers(producers) if self.dialect.has_producers => {
                self.flush(out);
                write_producers(out, producers);
            }
            StreamItem::Producers(_) => {}
        }
    }

    /// Writes the listpack of entries, or the consumer group, that is still buffered.
    pub(super) fn flush(&mut self, out: &mut Vec<u8>) {
        if let Some(node) = self.node.take() {
            node.write(self.dialect, out);
        }
        if let Some(mut group) = self.group.take() {
            group.end_consumer();
            group.pending.write(out);
            group.consumers.write(out);
        }
    }
}

fn write_producers(out: &mut Vec<u8>, Producers { dedup_limits, messages, counts }: Producers<'_>) {
    write_length(out, dedup_limits.seconds);
    write_length(out, dedup_limits.messages);
    let producers = || messages.chunk_by(|(one, _), (other, _)| one.producer == other.producer);
    write_length(out, producers().count() as u64);
    for own in producers() {
        write_string(out, own[0].0.producer);
        write_length(out, own.len() as u64);
        for (message, id) in own {
            write_string(out, message.name);
            write_id(out, *id);
        }
    }
    counts.into_iter().for_each(|count| write_length(out, count));
}

fn write_id(out: &mut Vec<u8>, id: StreamId) {
    write_length(out, id.ms);
    write_length(out, id.seq);
}

fn write_raw_id(out: &mut Vec<u8>, id: StreamId) {
    out.extend(id.ms.to_be_bytes());
    out.extend(id.seq.to_be_bytes());
}

// ---- Strings, lengths and listpacks -------------------------------------------------------------

/// Writes a string without compression. Redis compresses long strings, but no reader requires that.
pub(super) fn write_string(out: &mut Vec<u8>, value: &[u8]) {
    match parse_i64(value).map(|number| (i8::try_from(number), i16::try_from(number), number)) {
        // Numbers are stored in as few bytes as possible. The prefix says how many.
        Some((Ok(number), ..)) => out.extend([0xc0, number as u8]),
        Some((_, Ok(number), _)) => {
            out.push(0xc1);
            out.extend(number.to_le_bytes());
        }
        Some((.., number)) if i32::try_from(number).is_ok() => {
            out.push(0xc2);
            out.extend((number as i32).to_le_bytes());
        }
        _ => {
            write_length(out, value.len() as u64);
            out.extend_from_slice(value);
        }
    }
}

pub(super) fn write_length(out: &mut Vec<u8>, length: u64) {
    // The highest two bits of the first byte say how many bits the length has.
    match length {
        ..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend((length as u16 | 0x4000).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.extend((length as u32).to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend(length.to_be_bytes());
        }
    }
}

/// The elements of a listpack that is being built.
pub(super) struct Listpack {
    dialect: Dialect,
    bytes: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(super) fn new(dialect: Dialect) -> Listpack {
        Listpack { dialect, bytes: Vec::new(), count: 0 }
    }

    pub(super) fn number(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            _ if i16::try_from(number).is_ok() => self.push(&[0xf1], &number.to_le_bytes()[..2]),
            _ if i32::try_from(number).is_ok() => self.push(&[0xf3], &number.to_le_bytes()[..4]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn string(&mut self, bytes: &[u8]) {
        let [lowest, second, third, highest] = (bytes.len() as u32).to_le_bytes();
        match bytes.len() {
            ..0x40 => self.push(&[0x80 | lowest], bytes),
            0x40..0x1000 => self.push(&[0xe0 | second, lowest], bytes),
            _ => self.push(&[0xf0, lowest, second, third, highest], bytes),
        }
    }

    #[inline(always)]
    fn push(&mut self, prefix: &[u8], content: &[u8]) {
        self.bytes.extend_from_slice(prefix);
        self.bytes.extend_from_slice(content);
        // The element's size follows it, in digits of 7 bits. All digits but the first have their
        // highest bit set.
        let size = prefix.len() + content.len();
        let early = usize::from(self.dialect.pads_sizes);
        let limits = [127, 16_383 - early, 2_097_151 - early];
        let width = 1 + limits.iter().filter(|max| size > **max).count();
        for index in 0..width {
            let digit = (size >> (7 * (width - 1 - index))) as u8 & 0x7f;
            self.bytes.push(if index == 0 { digit } else { digit | 0x80 });
        }
        self.count += 1;
    }

    /// Writes the elements of `self`, then those of `rest`, as one string.
    fn write_with(&self, rest: &Listpack, out: &mut Vec<u8>) {
        // The header has 6 bytes, and the end has one.
        let size = 7 + self.bytes.len() + rest.bytes.len();
        write_length(out, size as u64);
        out.extend((size as u32).to_le_bytes());
        // A count of `u16::MAX` tells readers that they must count the elements themselves.
        out.extend(u16::try_from(self.count + rest.count).unwrap_or(u16::MAX).to_le_bytes());
        out.extend_from_slice(&self.bytes);
        out.extend_from_slice(&rest.bytes);
        out.push(PACKED_END);
    }
}
