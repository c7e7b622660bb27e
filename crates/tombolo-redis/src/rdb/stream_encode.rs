//! Writing streams.

use tombolo_data::{Producers, StreamId};

use super::dialect::Dialect;
use super::format::form;
use super::item::StreamItem;
use super::output::{Listpack, write_length, write_string};
use super::stream_decode::SAME_NAMES;

/// Largest number of entries in a node, and bytes at which it is full, as Redis has them.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4_096;

/// The room in the latest node.
#[derive(Default)]
struct NodeSpace {
    entries: usize,
    bytes: usize,
}

impl NodeSpace {
    /// Takes room for an entry. Returns true if the entry begins a node.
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

/// The numbers that a stream's encoding has before the things that they count.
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

/// A node that is being filled.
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
        // The last element is the number of the others.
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
        // No entry is deleted.
        head.number(0);
        head.number(self.names.len() as i64);
        self.names.iter().for_each(|name| head.string(name));
        head.number(0);
        head.write_with(&self.entries, out);
    }
}

/// A list that is being built. Its length comes before it.
#[derive(Default)]
struct CountedList {
    length: u64,
    bytes: Vec<u8>,
}

impl CountedList {
    /// Returns the place for one more element.
    fn element(&mut self) -> &mut Vec<u8> {
        self.length += 1;
        &mut self.bytes
    }

    fn write(self, out: &mut Vec<u8>) {
        write_length(out, self.length);
        out.extend(self.bytes);
    }
}

/// The lists of a group. They are kept until its end, because they have each pending entry twice.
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

/// A stream that is being written, after the number of its nodes.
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

    /// Writes the node or the group that was begun last.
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

fn write_producers(out: &mut Vec<u8>, Producers { remembering, messages, counts }: Producers<'_>) {
    write_length(out, remembering.seconds);
    write_length(out, remembering.messages);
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
