//! Items: the units in which a value is decoded and encoded.
//!
//! A string is one [`Item`], and a collection is one item for each element. For example, the hash
//! `{a: 1, b: 2}` is two `Item::Field`s. The decoder produces items from RDB bytes, [`each_item`]
//! produces them from a value in a table, and the encoder consumes either.

use std::collections::BTreeSet;
use std::time::SystemTime;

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
