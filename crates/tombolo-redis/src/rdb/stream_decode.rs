//! Reading streams.
//!
//! The entries are in *nodes*: listpacks that begin with the field names of their first entry, and
//! have ids as differences from its id. The groups follow.

use std::collections::BTreeMap;
use std::io::Read;

use tombolo_data::{Message, Producers, Remembering, StreamId};

use super::format::form;
use super::input::{Input, ReadError};
use super::item::{Item, ItemVisitor, StreamItem, visit_producers};
use super::packed::{Element, Packed, Packing};

/// Flag of an entry that was deleted, and only keeps its place in the node.
const DELETED: i64 = 1;
/// Flag of an entry that has the field names of its node, and stores only the values.
pub(super) const SAME_NAMES: i64 = 2;
/// Maximum number of fields in an entry. Each takes some fifty times the memory of its encoding.
const MAX_ENTRY_FIELDS: i64 = 1 << 20;

/// Number of names and values up to which an entry is passed on without an allocation.
const MAX_INLINE_STRINGS: usize = 8;

/// The entries that were read.
#[derive(Default)]
struct EntriesRead {
    count: u64,
    first: StreamId,
    last: StreamId,
}

/// The pending entries of a group that have no consumer yet, with their latest delivery and the
/// number of their deliveries.
type Unclaimed = BTreeMap<StreamId, (u64, u64)>;

/// Calls `visit` with each item of a stream.
pub(super) fn read_stream<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let mut entries = EntriesRead::default();
    input.many(|input| read_node(input, &mut entries, visit))?;
    // Redis 5 could count deleted entries in its length, so that is no sign of damage.
    let length = input.length()?;
    let last = read_id(input)?;
    input.valid((last >= entries.last).then_some(()))?;
    let mut max_deleted = StreamId::default();
    let mut added = length.max(entries.count);
    if form >= form::STREAM_WITH_COUNTS {
        // Skip the first id, which is redundant.
        read_id(input)?;
        max_deleted = read_id(input)?;
        added = input.length()?.max(entries.count);
    }
    visit(Item::Stream(StreamItem::Head { last, max_deleted, added }))?;
    let mut names = std::collections::BTreeSet::new();
    input.many(|input| {
        let name = input.string()?;
        input.valid(names.insert(name.clone()).then_some(()))?;
        let last_delivered = read_id(input)?;
        let read = match form {
            form::STREAM => entries.up_to(last_delivered, last),
            _ => Some(input.length()?).filter(|read| i64::try_from(*read).is_ok()),
        };
        visit(Item::Stream(StreamItem::Group { name: &name, last_delivered, read }))?;
        read_consumers(form, &name, input, visit)
    })?;
    if form >= form::STREAM_WITH_PRODUCERS { read_producers(input, visit) } else { Ok(()) }
}

impl EntriesRead {
    /// Returns the number of entries up to `id` in a stream whose last id is `last`, if the ends of
    /// the stream tell it.
    fn up_to(&self, id: StreamId, last: StreamId) -> Option<u64> {
        match id {
            _ if self.count == 0 || id == last => Some(self.count),
            _ if id <= self.first => Some(u64::from(id == self.first)),
            _ => None,
        }
    }
}

fn read_node<E: From<ReadError>>(
    input: &mut Input<'_, impl Read>,
    entries: &mut EntriesRead,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let base = input.string()?;
    let base = id_of(input.valid(base.try_into().ok())?);
    let bytes = input.string()?;
    let mut node = input.valid(Packed::new(Packing::Listpack, &bytes))?;
    // Skip the numbers of live and of deleted entries.
    input.valid(node.number().and(node.number()))?;
    let count = read_count(input, &mut node)?;
    let mut names = Vec::new();
    let mut stored = Vec::new();
    read_elements(input, &mut node, count, &mut names)?;
    input.valid(node.number().filter(|end| *end == 0))?;
    while !node.is_at_end() {
        let flags = input.valid(node.number())?;
        // The second half of an id may be below that of the base.
        let ms = base.ms.wrapping_add_signed(input.valid(node.number())?);
        let seq = base.seq.wrapping_add_signed(input.valid(node.number())?);
        let id = StreamId { ms, seq };
        let has_same_names = flags & SAME_NAMES != 0;
        let count = if has_same_names { names.len() } else { 2 * read_count(input, &mut node)? };
        read_elements(input, &mut node, count, &mut stored)?;
        // Skip the number of the entry's elements, which serves readers that iterate backwards.
        input.valid(node.number())?;
        if flags & DELETED != 0 {
            continue;
        }
        input.valid((id > entries.last && count > 0).then_some(()))?;
        let string_at = |at: usize| match has_same_names {
            true if at.is_multiple_of(2) => &*names[at / 2],
            true => &*stored[at / 2],
            false => &*stored[at],
        };
        let string_count = if has_same_names { 2 * count } else { count };
        let mut few = [&[][..]; MAX_INLINE_STRINGS];
        let mut many = Vec::new();
        let fields = few.get_mut(..string_count).unwrap_or_else(|| {
            many.resize(string_count, &[][..]);
            &mut many
        });
        fields.iter_mut().enumerate().for_each(|(at, field)| *field = string_at(at));
        visit(Item::Stream(StreamItem::Entry { id, fields }))?;
        if entries.count == 0 {
            entries.first = id;
        }
        entries.last = id;
        entries.count += 1;
    }
    Ok(())
}

/// Reads a number of fields.
fn read_count(input: &Input<'_, impl Read>, node: &mut Packed<'_>) -> Result<usize, ReadError> {
    match input.valid(node.number())? {
        ..0 => Err(input.damaged()),
        count @ 0..=MAX_ENTRY_FIELDS => Ok(count as usize),
        count => Err(input.unreadable(format!("an entry of a stream with {count} fields"))),
    }
}

/// Replaces the content of `elements` by the next `count` elements of `node`.
#[inline]
fn read_elements<'a>(
    input: &Input<'_, impl Read>,
    node: &mut Packed<'a>,
    count: usize,
    elements: &mut Vec<Element<'a>>,
) -> Result<(), ReadError> {
    input.charge(count * size_of::<Element<'_>>())?;
    elements.clear();
    for _ in 0..count {
        elements.push(input.valid(node.element())?);
    }
    Ok(())
}

/// Reads the pending entries of a group, and then its consumers, which name theirs.
fn read_consumers<E: From<ReadError>>(
    form: u8,
    group: &[u8],
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let mut unclaimed = Unclaimed::new();
    input.many(|input| {
        let id = id_of(input.array()?);
        let before = unclaimed.insert(id, (input.time()?.unwrap_or(0), input.length()?));
        input.valid(before.is_none().then_some(()))
    })?;
    input.many(|input| {
        let name = input.string()?;
        let seen = input.time()?.unwrap_or(0);
        let active = if form >= form::STREAM_WITH_ACTIVITY { input.time()? } else { Some(seen) };
        visit(Item::Stream(StreamItem::Consumer { group, name: &name, seen, active }))?;
        read_claims(group, &name, &mut unclaimed, input, visit)
    })?;
    if form >= form::STREAM_WITH_RELEASED {
        // Entries that XNACK has released have no consumer. XPENDING shows an empty name for them.
        // An encoder assigns a pending entry to the latest consumer, so this item is needed even if
        // the group has a real consumer with an empty name. RESTORE ignores the item.
        if !unclaimed.is_empty() {
            visit(Item::Stream(StreamItem::Consumer { group, name: b"", seen: 0, active: None }))?;
        }
        read_claims(group, b"", &mut unclaimed, input, visit)?;
    }
    Ok(input.valid(unclaimed.is_empty().then_some(()))?)
}

/// Reads the ids of the entries that are pending for a consumer.
fn read_claims<E: From<ReadError>>(
    group: &[u8],
    consumer: &[u8],
    unclaimed: &mut Unclaimed,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    input.many(|input| {
        let id = id_of(input.array()?);
        let (delivered, deliveries) = input.valid(unclaimed.remove(&id))?;
        visit(Item::Stream(StreamItem::Pending { group, consumer, id, delivered, deliveries }))
    })
}

fn read_producers<E: From<ReadError>>(
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let remembering = Remembering { seconds: input.length()?, messages: input.length()? };
    input.valid((remembering.seconds > 0 && remembering.messages > 0).then_some(()))?;
    let mut producers = Vec::new();
    input.many(|input| {
        let producer = input.string()?;
        let mut messages = Vec::new();
        input.many(|input| {
            input.charge(size_of::<(Vec<u8>, Message<'_>, [StreamId; 2])>() + producer.len())?;
            messages.push((input.string()?, read_id(input)?));
            Ok::<(), ReadError>(())
        })?;
        producers.extend((!messages.is_empty()).then_some((producer, messages)));
        Ok::<(), ReadError>(())
    })?;
    let messages = producers.iter().flat_map(|(producer, messages)| {
        messages.iter().map(|(name, id)| (Message { producer, name }, *id))
    });
    let messages = &messages.collect::<Vec<_>>();
    let counts = [input.length()?, input.length()?];
    visit_producers(Producers { remembering, messages, counts }, visit)
}

fn read_id(input: &mut Input<'_, impl Read>) -> Result<StreamId, ReadError> {
    Ok(StreamId { ms: input.length()?, seq: input.length()? })
}

fn id_of(bytes: [u8; 16]) -> StreamId {
    let both = u128::from_be_bytes(bytes);
    StreamId { ms: (both >> 64) as u64, seq: both as u64 }
}
