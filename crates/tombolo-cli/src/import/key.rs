//! Keys and dumped values, and the limits that decide whether Tombolo can store them.
//!
//! The RDB reader presents a value as a sequence of *items*: one for a string, one for each field
//! of a hash, and so on. Tombolo's size limit applies to each item, and not to the entire value.

use std::fmt;

use anyhow::{anyhow, bail};
use tombolo_redis::protocol::{Failure, parse_i64};
use tombolo_redis::rdb::{self, Item, StreamItem};
use tombolo_redis::{DATABASES, MAX_RECORD, Subject};

use crate::text::{bytes, shortened};

/// Upper bound of the bytes that the record of a collection's element needs beside its key, name
/// and value.
const ELEMENT_OVERHEAD: usize = 64;

/// Upper bound of the bytes that the dump of a stream with one item has beside the item's strings.
/// A dump is one argument of `RESTORE`, so it has the same limit as a record.
const STREAM_OVERHEAD: usize = 192;

/// Upper bound of the bytes that a dump adds to each name and each value of a stream entry.
const STREAM_STRING_OVERHEAD: usize = 9;

/// Bytes of memory that a node needs for a key, beside its name and its items.
pub(super) const KEY_MEMORY: usize = 80;

/// A key of one database.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) database: u64,
    pub(super) name: Vec<u8>,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match str::from_utf8(&self.name) {
            Ok(text) => text.escape_debug().to_string(),
            Err(_) => self.name.escape_ascii().to_string(),
        };
        write!(f, "database {}, key \"{}\"", self.database, shortened(&name, 200))
    }
}

impl Key {
    pub(super) fn new(database: u64, name: &[u8]) -> Key {
        Key { database, name: name.to_vec() }
    }

    /// True if a node refuses every command on this key.
    pub(super) fn is_reserved(&self) -> bool {
        Subject::is_reserved(&self.name)
    }

    /// Returns the reason why a node would refuse to store `item` under this key, or `None` if the
    /// node accepts it.
    pub(super) fn refusal(&self, item: Item<'_>) -> Option<String> {
        if self.is_reserved() {
            return Some("a key that begins with the bytes FF 54 FF".to_owned());
        }
        if matches!(item, Item::Field(_, _, Some(at)) if at >= 1 << 46) {
            return Some("a field that expires after the year 4199".to_owned());
        }
        let overhead = match item {
            Item::String(_) => 0,
            Item::Stream(StreamItem::Entry { fields, .. }) => {
                STREAM_OVERHEAD + STREAM_STRING_OVERHEAD * fields.len()
            }
            Item::Stream(_) => STREAM_OVERHEAD,
            _ => ELEMENT_OVERHEAD,
        };
        let size = self.name.len() + size_of(item) + overhead;
        let limit = || bytes(MAX_RECORD as u64);
        (size > MAX_RECORD).then(|| format!("a value of {size} bytes; the limit is {}", limit()))
    }
}

/// True if Tombolo has a database of this number.
pub(super) fn is_numbered(database: u64) -> bool {
    database < u64::from(DATABASES)
}

/// Bytes of the strings in an item.
pub(super) fn size_of(item: Item<'_>) -> usize {
    match item {
        Item::String(it) | Item::Element(it) | Item::Member(it) | Item::Scored(it, _) => it.len(),
        Item::Field(name, value, _) => name.len() + value.len(),
        Item::Stream(StreamItem::Entry { fields, .. }) => fields.iter().map(|it| it.len()).sum(),
        Item::Stream(StreamItem::Pending { group, consumer, .. }) => group.len() + consumer.len(),
        Item::Stream(_) => 0,
    }
}

/// Estimates the bytes of memory that a node needs for an item. The numbers are from
/// `docs/how-to/sizing.md`.
pub(super) fn memory_of(item: Item<'_>) -> usize {
    match item {
        Item::String(value) => value.len(),
        Item::Element(value) => value.len() + 11,
        Item::Member(name) if parse_i64(name).is_some() => 13,
        Item::Member(name) => name.len() + 21,
        Item::Scored(name, _) => 2 * name.len() + 35,
        Item::Field(..) => size_of(item) + 14,
        Item::Stream(_) => size_of(item) + 28,
    }
}

/// A function that gets each item of a value.
pub(super) type ItemVisitor<'a> = &'a mut dyn FnMut(Item<'_>) -> anyhow::Result<()>;

/// A value as DUMP returns it, with its expiry in milliseconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Dump {
    pub(super) bytes: Vec<u8>,
    pub(super) expires: Option<u64>,
}

impl Dump {
    /// Visits the items. Fails if `visit` does, or if the value is of an unknown type.
    pub(super) fn items(&self, visit: ItemVisitor<'_>) -> anyhow::Result<()> {
        self.read(visit).map(drop)
    }

    /// Fails if the value cannot be imported at all. If only a part of the value is unsupported,
    /// returns a description of that part.
    pub(super) fn check(&self, key: &Key) -> anyhow::Result<Option<String>> {
        self.read(&mut |item| key.refusal(item).map_or(Ok(()), |it| Err(anyhow!(it))))
    }

    fn read(&self, visit: ItemVisitor<'_>) -> anyhow::Result<Option<String>> {
        let mut last = None;
        let decoded = rdb::decode(&self.bytes, None, |item| match last.insert(visit(item)) {
            Ok(()) => Ok(()),
            Err(_) => Err(Failure::Syntax),
        });
        let has_items = last.transpose()?.is_some();
        let Err(failure) = decoded.map_err(|it| it.to_string()) else { return Ok(None) };
        match failure.split_once("cannot read ") {
            Some((_, part)) if has_items => Ok(Some(part.to_owned())),
            Some((_, reason)) => bail!("{reason}"),
            None => bail!("{failure}"),
        }
    }
}
