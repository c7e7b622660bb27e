//! What decoding and encoding have in common: the items of a value, and the constants of the
//! format.
//!
//! An *item* is the unit in which a value is decoded and encoded. A string is one [`Item`], and a
//! collection is one item for each element. For example, the hash `{a: 1, b: 2}` is two
//! `Item::Field`s. The decoder produces items from RDB bytes, [`each_item`] produces them from a
//! value in a table, and the encoder consumes either.
//!
//! The constants are the versions, the *forms* (the byte that gives a value's type and encoding),
//! and the opcodes (the byte that begins anything else in a file).

use std::collections::BTreeSet;
use std::time::SystemTime;

use crc::{CRC_64_REDIS, Crc, Digest, Table};
use tombolo_data::time::millis_at;
use tombolo_data::{Consumer, Group, PendingEntry, Producers, Stream, StreamId, Value};

/// Latest expiry of a field that Redis loads, in the year 10889. Valkey allows later ones.
const MAX_REDIS_FIELD_EXPIRY: u64 = (1 << 48) - 1;

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the types of Redis")]
pub enum Type {
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
}

impl Type {
    /// The name that TYPE replies with.
    pub fn name(self) -> &'static str {
        match self {
            Type::String => "string",
            Type::List => "list",
            Type::Set => "set",
            Type::SortedSet => "zset",
            Type::Hash => "hash",
            Type::Stream => "stream",
        }
    }
}

/// A string, or one element of a collection. All items of one value have the same variant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Item<'a> {
    /// An entire string.
    String(&'a [u8]),
    /// An element of a list.
    Element(&'a [u8]),
    /// A member of a set.
    Member(&'a [u8]),
    /// A member of a sorted set.
    Scored(&'a [u8], f64),
    /// A field of a hash: name, value, and its own expiry in milliseconds since the Unix epoch.
    Field(&'a [u8], &'a [u8], Option<u64>),
    /// A part of a stream.
    Stream(StreamItem<'a>),
}

/// A part of a stream. The items come in this order: the entries, the `Head`, and the groups. Each
/// group is followed by its consumers, and each consumer by its pending entries. `Producers` comes
/// last, if the stream has ever used `XADD … IDMP`.
///
/// Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of XINFO STREAM FULL")]
pub enum StreamItem<'a> {
    /// An entry, with the names and values of its fields in turn.
    Entry { id: StreamId, fields: &'a [&'a [u8]] },
    /// The highest ids that were added and deleted, and the number of entries ever added.
    Head { last: StreamId, max_deleted: StreamId, added: u64 },
    /// A consumer group, with the number of entries that it has read, if that is known.
    Group { name: &'a [u8], last_delivered: StreamId, read: Option<u64> },
    /// A consumer. `seen` is the time of its latest attempt to read or claim entries, and `active`
    /// the time at which such an attempt last succeeded.
    Consumer { group: &'a [u8], name: &'a [u8], seen: u64, active: Option<u64> },
    /// An entry that was delivered, and not acknowledged. The stream may no longer have it.
    Pending { group: &'a [u8], consumer: &'a [u8], id: StreamId, delivered: u64, deliveries: u64 },
    /// The recent messages of each producer, which `XADD … IDMP` remembers to recognise a retry.
    Producers(Producers<'a>),
}

/// Receives the items of a value. If it returns an error, no further items follow.
pub(super) type ItemVisitor<'s, E> = &'s mut dyn FnMut(Item<'_>) -> Result<(), E>;

/// Calls `visit` with each item of a value. For the same value, this always passes the same items,
/// which the two passes of the encoder rely on.
pub(super) fn each_item<E>(value: &Value<'_>, visit: ItemVisitor<'_, E>) -> Result<(), E> {
    let millis = |at: SystemTime| millis_at(at).0.min(MAX_REDIS_FIELD_EXPIRY);
    match value {
        Value::Missing => Ok(()),
        Value::String(text) => visit(Item::String(text.bytes())),
        Value::Hash(fields) => fields
            .iter()
            .try_for_each(|it| visit(Item::Field(it.name(), it.value(), it.expires().map(millis)))),
        Value::Set(members) => members.iter().try_for_each(|it| visit(Item::Member(it.name()))),
        Value::SortedSet(members) => {
            members.iter().try_for_each(|it| visit(Item::Scored(it.name(), it.score())))
        }
        Value::List(elements) => {
            elements.iter().try_for_each(|it| visit(Item::Element(it.value())))
        }
        Value::Stream(records) => each_of_stream(&Stream::from(records.clone()), visit),
    }
}

fn each_of_stream<E>(stream: &Stream, visit: ItemVisitor<'_, E>) -> Result<(), E> {
    let mut fields = Vec::new();
    let mut length = 0;
    for entry in stream.range(StreamId::MIN..=StreamId::MAX) {
        fields.clear();
        fields.extend(entry.fields());
        visit(Item::Stream(StreamItem::Entry { id: entry.id, fields: &fields }))?;
        length += 1;
    }
    let last = stream.last_id();
    let max_deleted = stream.max_deleted_id();
    let added = stream.entries_added().max(length);
    visit(Item::Stream(StreamItem::Head { last, max_deleted, added }))?;
    stream.groups().try_for_each(|group| each_of_group(&group, visit))?;
    let messages = &stream.messages().collect::<Vec<_>>();
    let counts = stream.message_counts();
    visit_producers(Producers { dedup_limits: stream.dedup_limits(), messages, counts }, visit)
}

/// Calls `visit` with the messages that `XADD … IDMP` remembers for a stream, unless the stream has
/// never used that feature.
pub(super) fn visit_producers<E>(
    producers: Producers<'_>,
    visit: ItemVisitor<'_, E>,
) -> Result<(), E> {
    if producers == Producers::default() {
        return Ok(());
    }
    visit(Item::Stream(StreamItem::Producers(producers)))
}

fn each_of_group<E>(of: &Group<'_>, visit: ItemVisitor<'_, E>) -> Result<(), E> {
    let all = || StreamId::MIN..=StreamId::MAX;
    let group = of.name();
    // During a partition, each side may have delivered different entries, so the delivered entries
    // can have gaps. But RDB has only one last delivered id. Use the id up to which all entries
    // were delivered. Later entries may then be delivered twice, but none is lost.
    let last_delivered = of.delivered_through();
    let read = of.entries_read().filter(|_| last_delivered == of.last_delivered());
    visit(Item::Stream(StreamItem::Group { name: group, last_delivered, read }))?;
    // One side of a partition may have removed a consumer while another side delivered to it. RDB
    // needs a consumer for each pending entry, so list such consumers too.
    let mut removed = BTreeSet::new();
    removed.extend(of.pending(all()).map(|it| it.consumer).filter(|it| of.consumer(it).is_none()));
    let removed = removed.into_iter().map(|name| Consumer { name, seen: 0, active: None });
    for Consumer { name, seen, active } in of.consumers().chain(removed) {
        visit(Item::Stream(StreamItem::Consumer { group, name, seen, active }))?;
        // Entries that XNACK has released have no consumer. RDB needs one, so they are listed under
        // the empty name.
        let released = name.is_empty().then(|| of.pending(all()).filter(PendingEntry::is_released));
        let own = of.pending_of(name, all()).chain(released.into_iter().flatten());
        for PendingEntry { id, consumer, delivered, deliveries } in own {
            visit(Item::Stream(StreamItem::Pending {
                group,
                consumer,
                id,
                delivered,
                deliveries,
            }))?;
        }
    }
    Ok(())
}

// The constants of the format.

pub(super) static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The checksum of the bytes so far.
pub(super) type RunningChecksum = Digest<'static, u64, Table<16>>;

/// Versions of the format.
pub(super) mod version {
    /// The first version whose files end with a checksum.
    pub(crate) const CHECKSUM: u16 = 5;
    pub(crate) const REDIS_5: u16 = 9;
    pub(crate) const REDIS_7_0: u16 = 10;
    /// The last version that both Redis and Valkey read.
    pub(crate) const REDIS_7_2: u16 = 11;
    pub(crate) const REDIS_7_4: u16 = 12;
    pub(crate) const REDIS_8_6: u16 = 13;
    /// From this version on, the forms above 21 and the opcodes below 244 are Valkey's own.
    pub(crate) const VALKEY_9: u16 = 80;
}

/// The forms: the values of the byte that gives a value's type and encoding.
pub(super) mod form {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    /// A sorted set whose scores are stored as text.
    pub(crate) const SORTED_SET_OF_TEXT: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const SORTED_SET: u8 = 5;
    /// A module's value from before Redis 4. Only the module can find its end.
    pub(crate) const MODULE_WITHOUT_END: u8 = 6;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const SORTED_SET_LISTPACK: u8 = 17;
    pub(crate) const LIST_OF_LISTPACKS: u8 = 18;
    /// A stream with the numbers of added and of read entries. Each later encoding of streams only
    /// adds fields to the previous one.
    pub(crate) const STREAM_WITH_COUNTS: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_WITH_ACTIVITY: u8 = 21;
    /// A hash whose fields expire. Valkey 9 and the release candidates of Redis 7.4 use this number
    /// for different layouts.
    pub(crate) const HASH_WITH_PLAIN_EXPIRY: u8 = 22;
    pub(crate) const HASH_LISTPACK_WITH_PLAIN_EXPIRY: u8 = 23;
    pub(crate) const HASH_WITH_EXPIRY: u8 = 24;
    pub(crate) const HASH_LISTPACK_WITH_EXPIRY: u8 = 25;
    pub(crate) const STREAM_WITH_PRODUCERS: u8 = 26;
    pub(crate) const STREAM_WITH_RELEASED: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
    pub(crate) const CRON_JOB_OF_KEYDB: u8 = 64;
}

/// The bytes that begin anything other than a key in a file.
pub(super) mod opcode {
    /// The time of a key's last use, which Redis Enterprise stores for keys that it may move to
    /// flash memory.
    pub(crate) const FLASH_USE: u8 = 107;
    /// Metadata that modules have attached to the next key. In Valkey: a migration of slots.
    pub(crate) const KEY_METADATA: u8 = 243;
    pub(crate) const SLOT_SIZE: u8 = 244;
    /// A library of functions.
    pub(crate) const LIBRARY: u8 = 245;
    /// A function in the format of the release candidates of Redis 7.0.
    pub(crate) const EARLY_FUNCTION: u8 = 246;
    pub(crate) const MODULE_DATA: u8 = 247;
    pub(crate) const IDLE_TIME: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const AUX: u8 = 250;
    pub(crate) const DATABASE_SIZE: u8 = 251;
    pub(crate) const EXPIRY: u8 = 252;
    pub(crate) const EXPIRY_IN_SECONDS: u8 = 253;
    pub(crate) const DATABASE: u8 = 254;
    pub(crate) const END: u8 = 255;
}

/// The byte after the last element of a packed collection.
pub(super) const PACKED_END: u8 = 0xff;
