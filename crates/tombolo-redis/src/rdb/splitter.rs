//! Splits a collection of any size into dumps of bounded size, for an import.
//!
//! One `RESTORE` of a list with ten million elements would lock its table for a second, and would
//! not fit into a command. So an import sends a collection in *pieces*: it restores the first one
//! with `REPLACE`, and the others with `APPEND`. Each piece is a valid dump by itself.
//!
//! A Tombolo node stores a large collection as *pages*: blocks of a few KB with sorted elements. It
//! can build the pages of a piece without its table's lock, but only if the piece's elements sort
//! after those that the key already has. The elements of a list and the entries of a stream come in
//! that order. The members of a large hash, set or sorted set are collected and sorted first.
//!
//! The caller passes the key to [`Splitter::begin`] and each item to [`Splitter::add`], and calls
//! [`Splitter::finish`] at the end of the value. It takes the [pieces](Splitter::next_piece) after
//! each call of `add` and of `finish`.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;

use tombolo_data::{CollectionType, StreamId};

use super::dialect::Dialect;
use super::dump::finish;
use super::encode::{StreamCounts, StreamEncoder, write_length, write_string};
use super::format::{Item, StreamItem, form, version};

/// Maximum number of items in a piece. Restoring such a piece locks the table for a few
/// milliseconds. It needs less than 8 MiB, which even a node at its memory limit leaves to its
/// clients.
const MAX_PIECE_ITEMS: usize = 8_192;

/// Maximum size of a piece, in bytes. An item that is larger gets a piece of its own.
///
/// The size includes the key once for each item, because a node repeats the key in the record of
/// each item. For example, 8,192 integers under a key of 1,000 bytes need 8 MB.
const MAX_PIECE_BYTES: usize = 512 << 10;

/// Upper bound of the bytes that the encoding of a list adds to an element.
const ELEMENT_OVERHEAD: usize = 5;

/// A piece with at most this many items counts as small. The members of a small collection are not
/// sorted, but keep the order that they had in Redis, because clients can see that order.
const MAX_SMALL_ITEMS: usize = 1_024;

/// Maximum memory for the members that are sorted together, in bytes. A larger collection is sorted
/// in several batches. The members of a later batch fall between those already restored, so the
/// node inserts them one by one, which is slower.
const MAX_SORTED_BYTES: usize = 256 << 20;

/// The error of `RESTORE` if the entries of a stream are appended for the second time.
pub const APPENDED_BEFORE: &str = "ERR the id must be higher than the last one of the stream";

/// One dump with some of a collection's items, small enough for one `RESTORE`.
#[derive(Debug)]
pub struct Piece {
    /// The payload for `RESTORE`.
    pub dump: Vec<u8>,
    /// True for the first piece of its collection.
    pub is_first: bool,
    /// True if the piece has only a few items. The node then gains nothing from packing them into
    /// its storage format in advance, outside of the table's lock.
    pub is_small: bool,
    /// The number of elements in earlier pieces, if the collection is a list.
    pub earlier_elements: Option<usize>,
}

/// Turns the items of a collection into pieces: dumps that are each small enough for one `RESTORE`.
/// One splitter can be reused for many collections.
#[derive(Default)]
pub struct Splitter {
    /// Length of the collection's key, in bytes.
    key_length: usize,
    /// The type byte of the collection's dumps. `None` before its first item.
    form: Option<u8>,
    /// The encoded members that have not been put into a piece yet.
    bytes: Vec<u8>,
    members: Vec<EncodedMember>,
    stream: StreamPiece,
    /// Number of the items in the collection's earlier pieces. `None` if there are no pieces.
    earlier: Option<usize>,
    ready: VecDeque<Piece>,
}

/// A member in [`Splitter::bytes`].
struct EncodedMember {
    /// The number by which a node's store sorts this member; see [`CollectionType::page_order`].
    order: u64,
    bytes: Range<usize>,
}

impl Splitter {
    /// Begins the collection that will be restored under `key`.
    pub fn begin(&mut self, key: &[u8]) {
        self.key_length = key.len();
    }

    /// Adds the next item of the collection.
    ///
    /// # Panics
    ///
    /// If the item is a string.
    pub fn add(&mut self, item: Item<'_>) {
        if let Item::Element(value) = item
            && !self.fits(self.members.len() + 1, self.bytes.len() + value.len() + ELEMENT_OVERHEAD)
        {
            self.split_members(form::LIST);
        }
        let start = self.bytes.len();
        let out = &mut self.bytes;
        let (form, order) = match item {
            Item::String(_) => panic!("a string is no collection"),
            Item::Stream(item) => return self.add_to_stream(item),
            Item::Element(value) => {
                write_string(out, value);
                (form::LIST, 0)
            }
            Item::Member(name) => {
                write_string(out, name);
                (form::SET, CollectionType::Set.page_order(name))
            }
            Item::Scored(name, score) => {
                write_string(out, name);
                out.extend(score.to_le_bytes());
                (form::SORTED_SET, CollectionType::SortedSet.page_order(name))
            }
            Item::Field(name, value, expires) => {
                // In this form, 0 stands for no expiry.
                write_length(out, expires.map_or(0, |at| at.max(1)));
                write_string(out, name);
                write_string(out, value);
                (form::HASH_WITH_EXPIRY, CollectionType::Hash.page_order(name))
            }
        };
        self.form = Some(form);
        self.members.push(EncodedMember { order, bytes: start..self.bytes.len() });
        if self.bytes.len() + size_of_val(&self.members[..]) >= MAX_SORTED_BYTES {
            self.split_members(form);
        }
    }

    /// Ends the collection. One without items has no piece.
    pub fn finish(&mut self) {
        match self.form.take() {
            Some(form::STREAM) => {
                self.cut_stream();
                self.stream = StreamPiece::default();
            }
            Some(form) => self.split_members(form),
            None => {}
        }
        self.earlier = None;
    }

    /// Takes the next piece that is complete.
    #[inline]
    pub fn next_piece(&mut self) -> Option<Piece> {
        self.ready.pop_front()
    }

    /// Returns true if one piece may have this number of items, with `bytes` in total.
    fn fits(&self, items: usize, bytes: usize) -> bool {
        items == 1 || items <= MAX_PIECE_ITEMS && bytes + items * self.key_length <= MAX_PIECE_BYTES
    }

    /// Turns all buffered members into pieces.
    fn split_members(&mut self, form: u8) {
        let mut members = take(&mut self.members);
        if members.len() > MAX_SMALL_ITEMS && form != form::LIST {
            // A damaged file may repeat a member. Its last value counts, as in one `RESTORE`.
            members.sort_unstable_by_key(|member| (member.order, member.bytes.start));
        }
        let mut rest = &members[..];
        while !rest.is_empty() {
            let mut count = 0;
            let mut size = 0;
            while count < rest.len() && self.fits(count + 1, size + rest[count].bytes.len()) {
                size += rest[count].bytes.len();
                count += 1;
            }
            let mut dump = Vec::with_capacity(size + 32);
            dump.push(form);
            if form == form::HASH_WITH_EXPIRY {
                // An expiry is stored as its distance from this time, plus one.
                dump.extend(1_u64.to_le_bytes());
            }
            write_length(&mut dump, count as u64);
            for member in &rest[..count] {
                dump.extend_from_slice(&self.bytes[member.bytes.clone()]);
            }
            rest = &rest[count..];
            self.push_piece(dump, count);
        }
        members.clear();
        self.members = members;
        self.bytes.clear();
    }

    /// Completes a dump with this number of items.
    fn push_piece(&mut self, dump: Vec<u8>, items: usize) {
        self.ready.push_back(Piece {
            is_first: self.earlier.is_none(),
            is_small: items <= MAX_SMALL_ITEMS,
            earlier_elements: self.earlier.filter(|_| dump[0] == form::LIST),
            dump: finish(dump, version::REDIS_8_6),
        });
        *self.earlier.get_or_insert(0) += items;
    }

    fn add_to_stream(&mut self, item: StreamItem<'_>) {
        self.form = Some(form::STREAM);
        let StreamPiece { items, bytes, nodes, .. } = &self.stream;
        // Begin a new piece for the consumer groups. Creating a group reads the stream. After such
        // a read, the node would have to insert the entries of the same piece one by one, instead
        // of as pages that it has built in advance.
        let begins_groups = matches!(item, StreamItem::Group { .. }) && !nodes.is_empty();
        let is_head = matches!(item, StreamItem::Head { .. });
        if !is_head && !self.fits(items + 1, bytes + estimated_size(item))
            || begins_groups && *items > MAX_SMALL_ITEMS
        {
            self.cut_stream();
            self.stream.repeat_context_of(item);
        }
        self.stream.add(item);
    }

    fn cut_stream(&mut self) {
        let items = self.stream.items;
        let dump = self.stream.take_dump();
        self.push_piece(dump, items);
    }
}

/// Estimates the bytes that an item of a stream takes, either in a dump or once a Tombolo node has
/// stored it.
fn estimated_size(item: StreamItem<'_>) -> usize {
    let id = size_of::<StreamId>();
    match item {
        StreamItem::Entry { fields, .. } => {
            id + fields.iter().map(|it| it.len() + 2).sum::<usize>()
        }
        StreamItem::Head { .. } => 3 * id,
        StreamItem::Group { name, .. } => id + name.len(),
        StreamItem::Consumer { group, name, .. } => id + group.len() + name.len(),
        StreamItem::Pending { group, consumer, .. } => 3 * id + group.len() + consumer.len(),
        StreamItem::Producers(producers) => {
            producers.messages.iter().map(|(it, _)| id + it.producer.len() + it.name.len()).sum()
        }
    }
}

/// The piece of a stream that is being filled.
#[derive(Default)]
struct StreamPiece {
    items: usize,
    /// The sum of [`estimated_size`] for the items. The lengths of `nodes` and `groups` cannot
    /// serve instead, because the encoders still buffer the latest listpack of entries and the
    /// latest group.
    bytes: usize,
    counts: StreamCounts,
    /// The encoder of the entries, whose output is `nodes`. The groups have their own encoder and
    /// buffer, because the stream's head comes between the two, and contains the number of groups.
    entry_encoder: StreamEncoder,
    nodes: Vec<u8>,
    group_encoder: Option<StreamEncoder>,
    groups: Vec<u8>,
    has_producers: bool,
    context: StreamContext,
}

/// The earlier items of a stream that a later piece must repeat, to be a valid dump by itself. For
/// example, a piece that begins with a pending entry must first repeat that entry's group and
/// consumer.
#[derive(Default)]
struct StreamContext {
    /// The fields of [`StreamItem::Head`]. Until that item comes, they describe the entries so far.
    last: StreamId,
    max_deleted: StreamId,
    added: u64,
    /// The fields of the latest [`StreamItem::Group`].
    group: (Vec<u8>, StreamId, Option<u64>),
    /// The fields of the latest [`StreamItem::Consumer`], except for its group.
    consumer: (Vec<u8>, u64, Option<u64>),
}

impl StreamPiece {
    fn add(&mut self, item: StreamItem<'_>) {
        self.items += 1;
        self.bytes += estimated_size(item);
        self.counts.add(item);
        let context = &mut self.context;
        match item {
            StreamItem::Entry { id, .. } => {
                context.last = id;
                context.added += 1;
                return self.entry_encoder.add(item, &self.counts, &mut self.nodes);
            }
            StreamItem::Head { last, max_deleted, added } => {
                context.last = last;
                context.max_deleted = max_deleted;
                context.added = added;
                return;
            }
            StreamItem::Group { name, last_delivered, read } => {
                context.group = (name.to_vec(), last_delivered, read);
            }
            StreamItem::Consumer { name, seen, active, .. } => {
                context.consumer = (name.to_vec(), seen, active);
            }
            StreamItem::Pending { .. } => {}
            StreamItem::Producers(_) => self.has_producers = true,
        }
        let dialect = Dialect { has_producers: true, ..Dialect::default() };
        let encoder = self.group_encoder.get_or_insert_with(|| StreamEncoder::new(dialect));
        encoder.add(item, &self.counts, &mut self.groups);
    }

    /// Begins a piece with the group and the consumer that its first `item` belongs to, if any.
    fn repeat_context_of(&mut self, item: StreamItem<'_>) {
        let (group, last_delivered, read) = self.context.group.clone();
        let (name, seen, active) = self.context.consumer.clone();
        if matches!(item, StreamItem::Consumer { .. } | StreamItem::Pending { .. }) {
            self.add(StreamItem::Group { name: &group, last_delivered, read });
        }
        if matches!(item, StreamItem::Pending { .. }) {
            self.add(StreamItem::Consumer { group: &group, name: &name, seen, active });
        }
    }

    /// Returns the dump without its version and checksum, and begins the next piece.
    fn take_dump(&mut self) -> Vec<u8> {
        let context = take(&mut self.context);
        let StreamContext { last, max_deleted, added, .. } = context;
        let mut piece = std::mem::replace(self, StreamPiece { context, ..StreamPiece::default() });
        let mut dump = vec![match piece.has_producers {
            true => form::STREAM_WITH_PRODUCERS,
            false => form::STREAM_WITH_ACTIVITY,
        }];
        write_length(&mut dump, piece.counts.nodes);
        dump.extend_from_slice(&piece.nodes);
        let head = StreamItem::Head { last, max_deleted, added };
        piece.entry_encoder.add(head, &piece.counts, &mut dump);
        dump.extend_from_slice(&piece.groups);
        piece.group_encoder.iter_mut().for_each(|encoder| encoder.flush(&mut dump));
        dump
    }
}
