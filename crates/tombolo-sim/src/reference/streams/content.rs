//! The content of streams, and the events that change it.
//!
//! The model keeps each stream in plain collections, so that it can be compared with a node's reply
//! to `XINFO STREAM key FULL`. Each command also records a [`StreamEvent`], such as "group `g`
//! delivers entry 5-1". The history of these events is what a node is checked against after a
//! partition.

use crate::reference::reply::Reply;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

/// The id of an entry: milliseconds and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct StreamId(pub(crate) u64, pub(crate) u64);

/// A stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stream {
    /// The entries, each with the value of its only field, `v`.
    pub(crate) entries: BTreeMap<StreamId, String>,
    pub(crate) last: StreamId,
    pub(super) max_deleted: StreamId,
    pub(super) added: usize,
    pub(crate) groups: BTreeMap<String, Group>,
    pub(crate) expires: Option<u64>,
}

/// A consumer group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Group {
    pub(crate) last: StreamId,
    /// The pending entries, each with its consumer and its number of deliveries.
    pub(crate) pending: BTreeMap<StreamId, (String, usize)>,
}

/// A change of a stream, in the terms that the history checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StreamEvent {
    /// An entry is added with this value. True if its id was generated.
    Add(StreamId, String, bool),
    /// The stream with this key is copied here. These are its entries.
    Copy(String, BTreeMap<StreamId, String>),
    /// An entry is deleted or trimmed.
    Remove(StreamId),
    /// The key is deleted.
    Delete,
    /// The key gets this deadline.
    Expire(u64),
    /// A group is created under a new name. A `Define` follows.
    Create(String),
    /// A group gets its position, by `XGROUP CREATE` or `XGROUP SETID`.
    Define(String),
    /// A group is destroyed.
    Destroy(String),
    /// A group delivers an entry, which becomes pending.
    Deliver(String, StreamId),
    /// The group need not deliver these entries, or not again. For example, a client has
    /// acknowledged them, or has moved the group past them.
    Waive(String, RangeInclusive<StreamId>),
    /// The number of added entries is set.
    Recount,
    /// Something else may have changed.
    Other,
}

/// The streams of a database at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Streams {
    pub(crate) keys: BTreeMap<String, Stream>,
    /// The pending entries whose group is missing, by key and group. No command shows them.
    pub(crate) orphans: BTreeMap<String, BTreeMap<String, Group>>,
    /// The changes that commands have made, each with its key.
    pub(crate) events: Vec<(String, StreamEvent)>,
}

impl StreamId {
    pub(crate) const MIN: StreamId = StreamId(0, 0);

    /// Parses an id whose second half may be missing.
    pub(crate) fn parse(text: &str) -> Option<StreamId> {
        let (ms, seq) = text.split_once('-').unwrap_or((text, "0"));
        Some(StreamId(ms.parse().ok()?, seq.parse().ok()?))
    }

    pub(super) fn reply(self) -> Reply {
        Reply::Text(self.to_string())
    }

    fn of(reply: &Reply) -> StreamId {
        StreamId::parse(&text(reply)).expect("an id")
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

impl fmt::Debug for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Stream {
    /// Parses the reply of `XINFO STREAM key FULL COUNT 0`.
    pub(crate) fn of(info: &Reply, expires: Option<u64>) -> Stream {
        let entry = |it: &Reply| (StreamId::of(&all(it)[0]), text(&all(&all(it)[1])[1]));
        let pending =
            |it: &Reply| (StreamId::of(&all(it)[0]), (text(&all(it)[1]), count(&all(it)[3])));
        let group = |it: &Reply| {
            let last = StreamId::of(field(it, "last-delivered-id"));
            let pending = all(field(it, "pending")).iter().map(pending).collect();
            (text(field(it, "name")), Group { last, pending })
        };
        let entries: Vec<_> = all(field(info, "entries")).iter().map(entry).collect();
        assert!(entries.is_sorted_by(|one, two| one.0 < two.0), "{entries:?} are out of order");
        assert_eq!(count(field(info, "length")), entries.len(), "the length of {entries:?}");
        Stream {
            entries: entries.into_iter().collect(),
            last: StreamId::of(field(info, "last-generated-id")),
            max_deleted: StreamId::of(field(info, "max-deleted-entry-id")),
            added: count(field(info, "entries-added")),
            groups: all(field(info, "groups")).iter().map(group).collect(),
            expires,
        }
    }

    /// Returns the stream without the numbers that a merge may leave open.
    pub(crate) fn without_numbers(&self) -> Stream {
        let mut stream =
            Stream { last: StreamId::MIN, max_deleted: StreamId::MIN, added: 0, ..self.clone() };
        stream.groups.values_mut().for_each(|group| group.last = StreamId::MIN);
        stream
    }

    /// Returns the ids of the entries above `id`.
    pub(crate) fn after(&self, id: StreamId) -> impl Iterator<Item = StreamId> {
        self.entries.keys().copied().filter(move |other| *other > id)
    }

    /// Returns an entry as replies have it.
    pub(super) fn entry(&self, id: StreamId) -> Reply {
        let fields = |value: &String| Reply::Array(vec![Reply::text("v"), Reply::text(value)]);
        Reply::Array(vec![id.reply(), self.entries.get(&id).map_or(Reply::Nil, fields)])
    }
}

/// Returns the ids in the reply of `XREAD` or `XREADGROUP` for one stream.
pub(crate) fn ids_read(reply: &Reply) -> Vec<StreamId> {
    let Reply::Array(streams) = reply else { return Vec::new() };
    let entries = streams.iter().flat_map(|stream| all(&all(stream)[1]));
    entries.map(|entry| StreamId::of(&all(entry)[0])).collect()
}

fn all(reply: &Reply) -> &[Reply] {
    let Reply::Array(all) = reply else { panic!("{reply:?} is no array") };
    all
}

fn text(reply: &Reply) -> String {
    reply.clone().texts().remove(0)
}

fn count(reply: &Reply) -> usize {
    let Reply::Integer(count @ 0..) = reply else { panic!("{reply:?} is no count") };
    *count as usize
}

fn field<'r>(map: &'r Reply, name: &str) -> &'r Reply {
    let mut pairs = all(map).chunks(2);
    let found = pairs.find(|pair| matches!(&pair[0], Reply::Text(text) if text == name));
    &found.unwrap_or_else(|| panic!("{map:?} lacks {name}"))[1]
}
