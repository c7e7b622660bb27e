//! Decodes the values of RDB files and dumps.
//!
//! [`type_of`] says whether a *form* is supported, the byte that gives a value's type and encoding,
//! and [`read_value`] then passes the value's items to a visitor. No item is kept, because a few
//! compressed bytes can stand for millions of them. For a value that Tombolo cannot store, such as
//! that of a module, [`skip_value`] finds the end, so that the rest of the file can still be read.
//!
//! # Lengths, strings and packed collections
//!
//! [`Input`] reads the building blocks of values: lengths, strings, times and packed collections.
//! The input is untrusted. For example, ten bytes can announce a string of 500 MB, and a compressed
//! string can expand almost a hundredfold. So `Input` allocates a string in steps while its bytes
//! arrive, limits its length, and charges decompression to the transaction's meter.

use std::collections::BTreeMap;
use std::io::{self, Read};

use tombolo_data::{Bytes, DedupLimits, Message, Meter, Producers, StreamId};

use super::format::{
    Item, ItemVisitor, PACKED_END as END, StreamItem, Type, form, version, visit_producers,
};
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
        // Each entry ends with the number of its elements, so that Redis can iterate backwards.
        // That number is not needed here.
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

// Lengths, strings and packed collections.

/// Maximum number of bytes that are allocated for a string before they have been read.
const MAX_PREALLOCATION: u64 = 1 << 20;

/// Length of the longest string that is read without an allocation.
const MAX_SHORT_STRING: usize = 38;

/// Reason why a file cannot be read. `at` is the number of bytes that were read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum ReadError {
    #[error(transparent)]
    Io(io::Error),
    #[error("it is not an RDB file: it does not start with REDIS or VALKEY")]
    NotRdb,
    #[error("it is damaged near byte {at}")]
    Damaged { at: u64 },
    #[error("it is incomplete or damaged: it ends unexpectedly after byte {at}")]
    Truncated { at: u64 },
    #[error("it is damaged: its checksum is wrong")]
    Checksum,
    #[error("it has a string of {size} bytes near byte {at}, which is more than Redis allows")]
    TooLarge { at: u64, size: u64 },
    /// The rest of the file cannot be read, because the length of `what` is unknown.
    #[error("it cannot be read beyond byte {at}, where it has {what}")]
    Unreadable { at: u64, what: String },
}

/// A file or a dump that is being read.
pub(super) struct Input<'m, R> {
    pub(super) source: R,
    /// Version of the format.
    pub(super) version: u16,
    /// Number of bytes that were read.
    pub(super) position: u64,
    /// Length of the longest string that is accepted.
    pub(super) max_string_len: u64,
    pub(super) meter: Option<&'m Meter>,
}

/// Prefix of an encoded string.
enum Prefix {
    Length(u64),
    /// The string is stored as an integer (0 to 2), or is compressed (3).
    Special(u8),
}

impl<R: Read> Input<'_, R> {
    pub(super) fn damaged(&self) -> ReadError {
        ReadError::Damaged { at: self.position }
    }

    pub(super) fn unreadable(&self, what: String) -> ReadError {
        ReadError::Unreadable { at: self.position, what }
    }

    /// Turns the `None` of a failed check into [`ReadError::Damaged`] at the current position.
    #[inline(always)]
    pub(super) fn valid<T>(&self, checked: Option<T>) -> Result<T, ReadError> {
        checked.ok_or_else(|| self.damaged())
    }

    /// Counts an allocation that may be far larger than its input against the transaction's limits
    /// of work and memory. If a limit is reached, this reports the input as damaged. The executor
    /// then replaces that error by the error for the limit.
    pub(super) fn charge(&self, bytes: usize) -> Result<(), ReadError> {
        let is_allowed = self.meter.is_none_or(|meter| meter.take(bytes as u64 / 4, bytes));
        self.valid(is_allowed.then_some(()))
    }

    #[inline(always)]
    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.source.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ReadError::Truncated { at: self.position },
            _ => ReadError::Io(error),
        })?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    #[inline(always)]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    #[inline(always)]
    pub(super) fn byte(&mut self) -> Result<u8, ReadError> {
        self.array().map(|[byte]| byte)
    }

    /// Reads `length` bytes. A bogus length fails at the end of the input, and allocates no more.
    pub(super) fn bytes(&mut self, length: u64) -> Result<Vec<u8>, ReadError> {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            let read = bytes.len();
            if read as u64 >= self.max_string_len {
                return Err(ReadError::TooLarge { at: self.position, size: length });
            }
            bytes.resize(read + (length - read as u64).min(MAX_PREALLOCATION) as usize, 0);
            self.fill(&mut bytes[read..])?;
        }
        Ok(bytes)
    }

    /// Reads milliseconds since the Unix epoch. -1 stands for no time.
    pub(super) fn time(&mut self) -> Result<Option<u64>, ReadError> {
        let millis = i64::from_le_bytes(self.array()?);
        Ok((millis != -1).then(|| u64::try_from(millis).unwrap_or(0)))
    }

    pub(super) fn length(&mut self) -> Result<u64, ReadError> {
        match self.prefix()? {
            Prefix::Length(length) => Ok(length),
            Prefix::Special(_) => Err(self.damaged()),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<(), ReadError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads a count, followed by that many items.
    pub(super) fn many<E: From<ReadError>>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        // Each item takes at least one byte, so a bogus count fails at the end of the input.
        (0..self.length()?).try_for_each(|_| read(self))
    }

    pub(super) fn string(&mut self) -> Result<Vec<u8>, ReadError> {
        let prefix = self.prefix()?;
        self.string_after(prefix)
    }

    /// Like [`Input::string`], but allocates nothing for a short string.
    #[inline]
    pub(super) fn element(&mut self) -> Result<Bytes<'static>, ReadError> {
        match self.prefix()? {
            Prefix::Length(length) if length <= MAX_SHORT_STRING as u64 => {
                let bytes = &mut [0; MAX_SHORT_STRING][..length as usize];
                self.fill(bytes)?;
                Ok(Bytes::copied(bytes))
            }
            prefix => self.string_after(prefix).map(Bytes::from),
        }
    }

    fn string_after(&mut self, prefix: Prefix) -> Result<Vec<u8>, ReadError> {
        let number = match prefix {
            Prefix::Length(length) => return self.bytes(length),
            Prefix::Special(0) => i32::from(i8::from_le_bytes(self.array()?)),
            Prefix::Special(1) => i32::from(i16::from_le_bytes(self.array()?)),
            Prefix::Special(2) => i32::from_le_bytes(self.array()?),
            Prefix::Special(3) => return self.compressed(),
            Prefix::Special(_) => return Err(self.damaged()),
        };
        Ok(itoa::Buffer::new().format(number).into())
    }

    /// Reads a string that is compressed with LZF: its length in the file, then its real length.
    fn compressed(&mut self) -> Result<Vec<u8>, ReadError> {
        let packed_size = self.length()?;
        let size = self.length()?;
        let packed = self.bytes(packed_size)?;
        // Check the announced size first, because a string can expand almost a hundredfold.
        if size > self.max_string_len {
            return Err(ReadError::TooLarge { at: self.position, size });
        }
        self.charge(size as usize)?;
        self.valid(unpack(&packed, size as usize))
    }

    #[inline(always)]
    fn prefix(&mut self) -> Result<Prefix, ReadError> {
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        // The highest two bits tell the forms apart.
        Ok(match first >> 6 {
            0 => Prefix::Length(low),
            1 => Prefix::Length(low << 8 | u64::from(self.byte()?)),
            3 => Prefix::Special(first & 0x3f),
            _ if first == 0x80 => Prefix::Length(u32::from_be_bytes(self.array()?).into()),
            _ if first == 0x81 => Prefix::Length(u64::from_be_bytes(self.array()?)),
            _ => return Err(self.damaged()),
        })
    }
}

/// Unpacks a string that was compressed by LZF: runs of new bytes, and references to earlier ones.
fn unpack(mut packed: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(length.min(MAX_PREALLOCATION as usize));
    while let Some(&control) = packed.split_off_first() {
        let control = usize::from(control);
        if control < 0x20 {
            out.extend_from_slice(packed.split_off(..=control)?);
        } else {
            let mut count = control >> 5;
            // A count of 7 is the maximum, and means that the next byte is added to it.
            if count == 7 {
                count += usize::from(*packed.split_off_first()?);
            }
            let back = (control & 0x1f) << 8 | usize::from(*packed.split_off_first()?);
            let from = out.len().checked_sub(back + 1)?;
            // A back-reference may overlap the bytes that it produces, and so repeat them.
            let end = out.len() + count + 2;
            while out.len() < end {
                out.extend_from_within(from..out.len().min(from + end - out.len()));
            }
        }
        // A few bytes can expand enormously, so stop as soon as the announced length is exceeded.
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then_some(out)
}

// ---- Packed collections -------------------------------------------------------------------------
//
// Redis keeps a small collection in one string, and writes that string to a file as it is.

/// The bytes of an element. A number is converted to its decimal digits.
pub(super) type Element<'a> = Bytes<'a>;

/// An element in the form in which it is stored.
enum StoredElement<'a> {
    Number(i64),
    Text(&'a [u8]),
}

/// The encodings in which Redis packs a small collection into one string.
#[derive(Clone, Copy)]
enum Packing {
    /// The form that Redis uses since version 7.0.
    Listpack,
    /// The form of earlier versions.
    Ziplist,
    /// The form of hashes before Redis 2.6.
    Zipmap,
    /// Integers of one width.
    Intset,
}

/// The elements of a small collection that are still to be read.
struct Packed<'a> {
    packing: Packing,
    rest: &'a [u8],
    /// Bytes of each integer of an intset.
    width: usize,
    /// True if the next element of a zipmap is a value.
    is_value: bool,
}

impl<'a> Packed<'a> {
    fn new(packing: Packing, mut rest: &'a [u8]) -> Option<Packed<'a>> {
        let mut width = 0;
        match packing {
            // Skip the header: the size in bytes, and the number of elements.
            Packing::Listpack => rest = rest.get(6..)?.strip_suffix(&[END])?,
            // This header also has the offset of the last element.
            Packing::Ziplist => rest = rest.get(10..)?.strip_suffix(&[END])?,
            Packing::Zipmap => rest = rest.get(1..)?.strip_suffix(&[END])?,
            Packing::Intset => {
                width = u32::from_le_bytes(*take_array(&mut rest)?) as usize;
                let count = u32::from_le_bytes(*take_array(&mut rest)?) as usize;
                if !matches!(width, 2 | 4 | 8) || rest.len() != width.checked_mul(count)? {
                    return None;
                }
            }
        }
        Some(Packed { packing, rest, width, is_value: false })
    }

    fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next element. `None` if it is damaged or missing.
    #[inline(always)]
    fn element(&mut self) -> Option<Element<'a>> {
        Some(match self.stored()? {
            StoredElement::Number(number) => Bytes::digits(number),
            StoredElement::Text(text) => text.into(),
        })
    }

    #[inline(always)]
    fn stored(&mut self) -> Option<StoredElement<'a>> {
        match self.packing {
            Packing::Listpack => listpack_element(&mut self.rest),
            Packing::Ziplist => ziplist_element(&mut self.rest),
            Packing::Intset => integer(&mut self.rest, self.width).map(StoredElement::Number),
            Packing::Zipmap => {
                let element = zipmap_element(&mut self.rest, self.is_value);
                self.is_value = !self.is_value;
                element
            }
        }
    }

    /// Reads the next element, which must be a number.
    #[inline]
    fn number(&mut self) -> Option<i64> {
        match self.stored()? {
            StoredElement::Number(number) => Some(number),
            StoredElement::Text(text) => parse_i64(text),
        }
    }
}

#[inline]
fn listpack_element<'a>(rest: &mut &'a [u8]) -> Option<StoredElement<'a>> {
    let before = rest.len();
    let first = *rest.split_off_first()?;
    let element = match first {
        0..0x80 => StoredElement::Number(first.into()),
        0x80..0xc0 => bytes(rest, (first & 0x3f).into())?,
        0xc0..0xe0 => {
            // The number has 13 bits, and the highest is its sign.
            let number = with_next(first & 0x1f, rest)? as i64;
            StoredElement::Number(if number < 0x1000 { number } else { number - 0x2000 })
        }
        0xe0..0xf0 => {
            let length = with_next(first & 0x0f, rest)?;
            bytes(rest, length)?
        }
        0xf0 => {
            let length = u32::from_le_bytes(*take_array(rest)?);
            bytes(rest, length as usize)?
        }
        0xf1 => StoredElement::Number(integer(rest, 2)?),
        0xf2 => StoredElement::Number(integer(rest, 3)?),
        0xf3 => StoredElement::Number(integer(rest, 4)?),
        0xf4 => StoredElement::Number(integer(rest, 8)?),
        _ => return None,
    };
    // Skip the element's trailing size, which serves readers that iterate backwards. The size takes
    // one byte for each 7 bits. Redis 7 begins some sizes with a needless zero byte, and later
    // servers do not.
    let digits = (before - rest.len()).ilog2() as usize / 7 + 1;
    let width = digits + usize::from(digits > 1 && rest.first() == Some(&0));
    rest.split_off(..width)?;
    Some(element)
}

fn ziplist_element<'a>(rest: &mut &'a [u8]) -> Option<StoredElement<'a>> {
    // Skip the previous element's size, which serves readers that iterate backwards.
    match *rest.split_off_first()? {
        END => return None,
        0xfe => drop(take_array::<4>(rest)?),
        _ => {}
    }
    let first = *rest.split_off_first()?;
    Some(match first {
        0..0x40 => bytes(rest, first.into())?,
        0x40..0x80 => {
            let length = with_next(first & 0x3f, rest)?;
            bytes(rest, length)?
        }
        0x80 => {
            let length = u32::from_be_bytes(*take_array(rest)?);
            bytes(rest, length as usize)?
        }
        0xc0 => StoredElement::Number(integer(rest, 2)?),
        0xd0 => StoredElement::Number(integer(rest, 4)?),
        0xe0 => StoredElement::Number(integer(rest, 8)?),
        0xf0 => StoredElement::Number(integer(rest, 3)?),
        0xfe => StoredElement::Number(integer(rest, 1)?),
        // The low bits of the first byte hold a number from 0 to 12, plus one.
        0xf1..=0xfd => StoredElement::Number(i64::from(first & 0x0f) - 1),
        _ => return None,
    })
}

fn zipmap_element<'a>(rest: &mut &'a [u8], is_value: bool) -> Option<StoredElement<'a>> {
    let length = match *rest.split_off_first()? {
        END => return None,
        0xfe => u32::from_le_bytes(*take_array(rest)?) as usize,
        short => short.into(),
    };
    // Unused bytes may follow a value. Their number comes before it.
    let unused = if is_value { *rest.split_off_first()? } else { 0 };
    let element = bytes(rest, length)?;
    rest.split_off(..usize::from(unused))?;
    Some(element)
}

fn take_array<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn bytes<'a>(rest: &mut &'a [u8], length: usize) -> Option<StoredElement<'a>> {
    rest.split_off(..length).map(StoredElement::Text)
}

/// A number whose high bits are `high`, and whose low ones are the next byte.
fn with_next(high: u8, rest: &mut &[u8]) -> Option<usize> {
    Some(usize::from(high) << 8 | usize::from(*rest.split_off_first()?))
}

/// Reads a signed number of 1 to 8 bytes, the lowest first.
fn integer(rest: &mut &[u8], width: usize) -> Option<i64> {
    let bytes = rest.split_off(..width)?;
    let is_negative = bytes.last()? & 0x80 != 0;
    let mut all = [if is_negative { 0xff } else { 0 }; 8];
    all[..width].copy_from_slice(bytes);
    Some(i64::from_le_bytes(all))
}
