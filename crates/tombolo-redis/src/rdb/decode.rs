//! Decodes the values of RDB files and dumps.
//!
//! [`type_of`] says whether a *form* is supported, the byte that gives a value's type and encoding,
//! and [`read_value`] then passes the value's items to a visitor. No item is kept, because a few
//! compressed bytes can stand for millions of them. For a value that Tombolo cannot store, such as
//! that of a module, [`skip_value`] finds the end, so that the rest of the file can still be read.

use std::collections::BTreeMap;
use std::io::Read;

use tombolo_data::{DedupLimits, Message, Producers, StreamId};

use super::format::{form, version};
use super::input::{Element, Input, Packed, Packing, ReadError};
use super::item::{Item, ItemVisitor, StreamItem, Type, visit_producers};
use crate::protocol::{parse_float, parse_i64};

/// Latest time at which a field can expire, in milliseconds since the Unix epoch.
const MAX_FIELD_EXPIRY: u64 = i64::MAX as u64;

/// Returns the Redis type of a value whose first byte is `form`, or `None` if [`read_value`] cannot
/// read that encoding. `version` is the file's RDB version, because Redis and Valkey use some of
/// these bytes for different encodings.
pub(super) fn type_of(form: u8, version: u16) -> Option<Type> {
    let is_valkey = version >= version::VALKEY_9;
    Some(match form {
        form::STRING => Type::String,
        form::LIST | form::LIST_ZIPLIST | form::LIST_OF_ZIPLISTS | form::LIST_OF_LISTPACKS => {
            Type::List
        }
        form::SET | form::SET_INTSET | form::SET_LISTPACK => Type::Set,
        form::SORTED_SET_OF_TEXT
        | form::SORTED_SET
        | form::SORTED_SET_ZIPLIST
        | form::SORTED_SET_LISTPACK => Type::SortedSet,
        form::HASH | form::HASH_ZIPMAP | form::HASH_ZIPLIST | form::HASH_LISTPACK => Type::Hash,
        form::STREAM | form::STREAM_WITH_COUNTS | form::STREAM_WITH_ACTIVITY => Type::Stream,
        form::HASH_WITH_PLAIN_EXPIRY => Type::Hash,
        _ if is_valkey => return None,
        form::HASH_LISTPACK_WITH_PLAIN_EXPIRY
        | form::HASH_WITH_EXPIRY
        | form::HASH_LISTPACK_WITH_EXPIRY => Type::Hash,
        form::STREAM_WITH_PRODUCERS | form::STREAM_WITH_RELEASED => Type::Stream,
        _ => return None,
    })
}

/// Reads a value with the type and encoding `form`, and calls `visit` with each item: the string,
/// or each element of the collection. Panics if [`type_of`] does not know the form.
pub(super) fn read_value<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    match type_of(form, input.version).expect("the caller has checked the form") {
        Type::String => visit(Item::String(&input.element()?)),
        Type::List => read_list(form, input, visit),
        Type::Set => read_set(form, input, visit),
        Type::SortedSet => read_sorted_set(form, input, visit),
        Type::Hash => read_hash(form, input, visit),
        Type::Stream => read_stream(form, input, visit),
    }
}

fn read_list<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let mut visit = |element: &[u8]| visit(Item::Element(element));
    match form {
        form::LIST => input.many(|input| visit(&input.element()?)),
        form::LIST_ZIPLIST => read_packed(input, Packing::Ziplist, |[it]| Some(visit(it))),
        form::LIST_OF_ZIPLISTS => {
            input.many(|input| read_packed(input, Packing::Ziplist, |[it]| Some(visit(it))))
        }
        // Each node of a quicklist is either one long element (1), or a listpack of several (2).
        _ => input.many(|input| match input.length()? {
            1 => visit(&input.element()?),
            2 => read_packed(input, Packing::Listpack, |[it]| Some(visit(it))),
            _ => Err(input.damaged().into()),
        }),
    }
}

fn read_set<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::SET => return input.many(|input| visit(Item::Member(&input.element()?))),
        form::SET_INTSET => Packing::Intset,
        _ => Packing::Listpack,
    };
    read_packed(input, packing, |[name]| Some(visit(Item::Member(name))))
}

fn read_sorted_set<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::SORTED_SET_ZIPLIST => Packing::Ziplist,
        form::SORTED_SET_LISTPACK => Packing::Listpack,
        _ => {
            return input
                .many(|input| visit(Item::Scored(&input.element()?, read_score(form, input)?)));
        }
    };
    read_packed(input, packing, |[name, score]| {
        Some(visit(Item::Scored(name, parse_float(score)?)))
    })
}

fn read_score(form: u8, input: &mut Input<'_, impl Read>) -> Result<f64, ReadError> {
    let score = if form == form::SORTED_SET {
        Some(f64::from_le_bytes(input.array()?))
    } else {
        match input.byte()? {
            // These lengths stand for numbers without digits: NaN and the infinities.
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            length => parse_float(&input.bytes(length.into())?),
        }
    };
    input.valid(score.filter(|score| !score.is_nan()))
}

fn read_hash<E: From<ReadError>>(
    form: u8,
    input: &mut Input<'_, impl Read>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    let packing = match form {
        form::HASH_ZIPMAP => Packing::Zipmap,
        form::HASH_ZIPLIST => Packing::Ziplist,
        form::HASH_LISTPACK => Packing::Listpack,
        form::HASH_LISTPACK_WITH_EXPIRY | form::HASH_LISTPACK_WITH_PLAIN_EXPIRY => {
            if form == form::HASH_LISTPACK_WITH_EXPIRY {
                // Skip the earliest expiry, which is redundant: each field has its own.
                input.time()?;
            }
            return read_packed(input, Packing::Listpack, |[name, value, expires]| {
                // An expiry of 0 means that the field does not expire.
                let expires = u64::try_from(parse_i64(expires)?).ok()?;
                Some(visit(Item::Field(name, value, Some(expires).filter(|at| *at > 0))))
            });
        }
        form::HASH_WITH_PLAIN_EXPIRY if input.version >= version::VALKEY_9 => {
            return input.many(|input| {
                visit(Item::Field(&input.element()?, &input.element()?, input.time()?))
            });
        }
        form::HASH_WITH_EXPIRY | form::HASH_WITH_PLAIN_EXPIRY => {
            // Each expiry is stored as its distance from the earliest one, plus one. 0 means that
            // the field does not expire.
            let is_plain = form == form::HASH_WITH_PLAIN_EXPIRY;
            let first = if is_plain { 1 } else { u64::from_le_bytes(input.array()?) };
            return input.many(|input| {
                let expires = match input.length()? {
                    0 => None,
                    after => Some(input.valid(
                        first.checked_add(after - 1).filter(|at| *at <= MAX_FIELD_EXPIRY),
                    )?),
                };
                visit(Item::Field(&input.element()?, &input.element()?, expires))
            });
        }
        _ => {
            return input
                .many(|input| visit(Item::Field(&input.element()?, &input.element()?, None)));
        }
    };
    read_packed(input, packing, |[name, value]| Some(visit(Item::Field(name, value, None))))
}

/// Reads a small collection that Redis has packed into one string, such as a listpack. Calls
/// `visit` with the elements in groups of `N`, such as a field and its value. `visit` returns
/// `None` if a group is invalid.
fn read_packed<const N: usize, E: From<ReadError>>(
    input: &mut Input<'_, impl Read>,
    packing: Packing,
    mut visit: impl FnMut(&[Element<'_>; N]) -> Option<Result<(), E>>,
) -> Result<(), E> {
    let bytes = input.string()?;
    let mut packed = input.valid(Packed::new(packing, &bytes))?;
    let mut group = [const { Element::new() }; N];
    while !packed.is_at_end() {
        for element in &mut group {
            *element = input.valid(packed.element())?;
        }
        input.valid(visit(&group))??;
    }
    Ok(())
}

// ---- Streams ------------------------------------------------------------------------------------
//
// The entries are stored in *nodes*, which are listpacks. A node begins with the field names of its
// first entry, and stores each id as the difference from a base id. The consumer groups follow the
// nodes.

/// Flag of a stream entry that was deleted, but whose bytes are still in its listpack.
const DELETED: i64 = 1;
/// Flag of a stream entry that stores only its values, because its field names are those at the
/// beginning of its listpack.
pub(super) const SAME_NAMES: i64 = 2;
/// Maximum number of fields in a stream entry. A decoded field can take some fifty times the memory
/// of its encoding.
const MAX_ENTRY_FIELDS: i64 = 1 << 20;

/// Number of names and values up to which an entry is passed on without an allocation.
const MAX_INLINE_STRINGS: usize = 8;

/// The number of a stream's entries so far, with the first and the last id.
#[derive(Default)]
struct EntriesRead {
    count: u64,
    first: StreamId,
    last: StreamId,
}

/// The pending entries of a consumer group whose consumer is not known yet. The input first lists
/// all pending entries, and then each consumer with its ids. The values are the time of the latest
/// delivery, and the number of deliveries.
type Unclaimed = BTreeMap<StreamId, (u64, u64)>;

/// Calls `visit` with each item of a stream.
fn read_stream<E: From<ReadError>>(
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
    /// Returns the number of entries up to `id`, in a stream whose last id is `last`.
    ///
    /// The oldest encoding of streams does not store how many entries a group has read, so that
    /// number is inferred from the group's last delivered `id`. This is only possible at either end
    /// of the stream. In between, the result is `None`.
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
        // The sequence number may be below that of the base id, so the difference is signed.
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

/// Reads the pending entries of a group, and then its consumers. Each consumer lists the ids that
/// are pending for it.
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
        // Entries that XNACK has released have no consumer, and XPENDING shows an empty name for
        // them. Our encoder assigns each pending entry to the consumer item before it. So emit a
        // consumer with an empty name here, even if the group also has a real consumer of that
        // name. RESTORE ignores this item.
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
    let dedup_limits = DedupLimits { seconds: input.length()?, messages: input.length()? };
    input.valid((dedup_limits.seconds > 0 && dedup_limits.messages > 0).then_some(()))?;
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
    visit_producers(Producers { dedup_limits, messages, counts }, visit)
}

fn read_id(input: &mut Input<'_, impl Read>) -> Result<StreamId, ReadError> {
    Ok(StreamId { ms: input.length()?, seq: input.length()? })
}

fn id_of(bytes: [u8; 16]) -> StreamId {
    let both = u128::from_be_bytes(bytes);
    StreamId { ms: (both >> 64) as u64, seq: both as u64 }
}

// ---- Values that Tombolo cannot store -----------------------------------------------------------

/// Skips a value whose type or encoding is not supported, and returns a description of the value.
/// Fails if the end of the value cannot be found.
pub(super) fn skip_value(form: u8, input: &mut Input<'_, impl Read>) -> Result<String, ReadError> {
    match form {
        form::MODULE => Ok(format!("a value of the module type {}", skip_module(input)?)),
        form::MODULE_WITHOUT_END => {
            let name = module_name(input.length()?);
            Err(input.unreadable(format!("a value of the module type {name} from before Redis 4")))
        }
        form::ARRAY => skip_array(input).map(|()| "an array of Redis 8.8".to_owned()),
        form::CRON_JOB_OF_KEYDB => {
            // The script, the start and the interval, the keys, and the arguments.
            input.string()?;
            input.array::<16>()?;
            input.many(|input| input.string().map(drop))?;
            input.many(|input| input.string().map(drop))?;
            Ok("a cron job of KeyDB".to_owned())
        }
        _ => Err(input.unreadable(format!("damage, or an unknown kind of value ({form})"))),
    }
}

/// Skips the data of a module type, and returns its name.
pub(super) fn skip_module(input: &mut Input<'_, impl Read>) -> Result<String, ReadError> {
    let name = module_name(input.length()?);
    skip_tagged(input).map(|()| name)
}

/// Skips what a module has written: values with a tag each, up to the tag 0.
pub(super) fn skip_tagged(input: &mut Input<'_, impl Read>) -> Result<(), ReadError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => _ = input.length()?,
            3 => _ = input.array::<4>()?,
            4 => _ = input.array::<8>()?,
            5 => _ = input.string()?,
            _ => return Err(input.damaged()),
        }
    }
}

/// Returns the name in the id of a module type: nine characters of 6 bits, before a version.
fn module_name(id: u64) -> String {
    let character = |index: u64| match (id >> (58 - 6 * index)) as u8 & 0x3f {
        code @ 0..26 => b'A' + code,
        code @ 26..52 => b'a' + (code - 26),
        code @ 52..62 => b'0' + (code - 52),
        62 => b'-',
        _ => b'_',
    };
    (0..9).map(character).map(char::from).collect()
}

fn skip_array(input: &mut Input<'_, impl Read>) -> Result<(), ReadError> {
    let count = input.length()?;
    let has_cursor = input.length()? != 0;
    input.skip_lengths(has_cursor.into())?;
    (0..count).try_for_each(|_| {
        // The index, then a tag for a string, an integer or a float.
        input.length()?;
        match input.length()? {
            0 | 3 => input.string().map(drop),
            1 | 2 => input.array::<8>().map(drop),
            _ => Err(input.damaged()),
        }
    })
}
