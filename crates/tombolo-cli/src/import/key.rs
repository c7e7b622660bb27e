//! The imported keys: their dumped values, the limits that decide whether Tombolo can store them,
//! and their expiries.
//!
//! The RDB reader presents a value as a sequence of *items*: one for a string, one for each field
//! of a hash, and so on. Tombolo's size limit applies to each item, and not to the entire value.
//!
//! # Expiries
//!
//! A key can expire too early in Tombolo. A Redis replica keeps an expired key until its primary
//! sends `DEL`. A Tombolo node expires the key by its own clock. Suppose that `cart` expires at
//! 12:00:00, and a client sends `HSET cart` and `PERSIST cart` to the source at 11:59:59. If the
//! import lags by two seconds, `cart` has expired in Tombolo before the two writes arrive. `HSET`
//! then creates a new hash without the old fields.
//!
//! The import therefore remembers all expiries in an [`ExpiryIndex`]. If a key expires within the
//! [`ReplayWindow`] of a write, `replay` marks the key as stale, and fetches it again.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::{anyhow, bail};
use tombolo_redis::protocol::{Args, Failure, parse_i64};
use tombolo_redis::rdb::{self, Item, StreamItem};
use tombolo_redis::{DATABASES, MAX_RECORD, Subject};

use crate::text::{bytes, shortened};
use crate::timeouts::{CLOCK_DRIFT_MS, EXPIRY_TOLERANCE_MS};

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

// Expiries.

/// The period from a write on the source to its replay in Tombolo, in Unix milliseconds.
#[derive(Clone, Copy)]
pub(super) struct ReplayWindow {
    /// The source's time at some moment before the write.
    pub(super) from: u64,
    /// The cluster's time at some moment after the replay.
    pub(super) until: u64,
}

impl ReplayWindow {
    fn earliest(self) -> u64 {
        self.from.saturating_sub(EXPIRY_TOLERANCE_MS + CLOCK_DRIFT_MS)
    }
}

/// The expiries of keys and of hash fields, in Unix milliseconds, by the hash of the key. An
/// outdated entry is harmless: it only causes a needless fetch.
#[derive(Default)]
pub(super) struct ExpiryIndex {
    hasher: RandomState,
    of_keys: HashMap<u64, u64>,
    of_fields: BTreeSet<(u64, u64)>,
    /// The number of entries that the last pruning has left.
    len_after_pruning: usize,
}

impl ExpiryIndex {
    pub(super) fn set(&mut self, key: &Key, expires: Option<u64>) {
        let id = self.hasher.hash_one(key);
        match expires {
            Some(at) => self.of_keys.insert(id, at),
            None => self.of_keys.remove(&id),
        };
    }

    pub(super) fn add_field(&mut self, key: &Key, expires: u64) {
        self.of_fields.insert((self.hasher.hash_one(key), expires));
    }

    /// True if the key or one of its fields expires within the window.
    pub(super) fn expires_within(&self, key: &Key, window: ReplayWindow) -> bool {
        let id = self.hasher.hash_one(key);
        let of_field = self.of_fields.range((id, window.earliest())..=(id, u64::MAX)).next();
        let mut both = of_field.map(|(_, at)| at).into_iter().chain(self.of_keys.get(&id));
        both.any(|at| (window.earliest()..=window.until + CLOCK_DRIFT_MS).contains(at))
    }

    /// Records the expiry that a write gives to its keys. Returns false if the expiry is relative,
    /// and the write was replayed so late that the expiry is off by more than
    /// [`EXPIRY_TOLERANCE_MS`].
    pub(super) fn record_write(
        &mut self,
        name: &str,
        args: Args<'_>,
        keys: &[Key],
        window: ReplayWindow,
    ) -> bool {
        match (name, keys) {
            ("del" | "unlink" | "persist", _) => keys.iter().for_each(|key| self.set(key, None)),
            ("rename" | "renamenx" | "copy", [from, to]) => self.copy(from, to),
            _ => {}
        }
        let Some(((unit, time), key)) = expiry_in(name, args).zip(keys.first()) else {
            return true;
        };
        let time = parse_i64(time).map_or(0, |time| time.max(0) as u64);
        let millis = if unit.starts_with('p') { time } else { time.saturating_mul(1000) };
        let is_absolute = unit.ends_with("at");
        let at = if is_absolute { millis } else { millis.saturating_add(window.from) };
        match name.starts_with('h') {
            true => self.add_field(key, at),
            false => self.set(key, Some(at)),
        }
        is_absolute || window.until.abs_diff(window.from) <= EXPIRY_TOLERANCE_MS
    }

    fn copy(&mut self, from: &Key, to: &Key) {
        let id = self.hasher.hash_one(from);
        self.set(to, self.of_keys.get(&id).copied());
        let of_fields: Vec<_> = self.of_fields.range((id, 0)..=(id, u64::MAX)).copied().collect();
        of_fields.into_iter().for_each(|(_, at)| self.add_field(to, at));
    }

    /// Drops the expiries that lie before the window. To amortise the cost, this happens only when
    /// the number of entries has doubled.
    pub(super) fn prune(&mut self, window: ReplayWindow) {
        if self.of_keys.len() + self.of_fields.len() > 2 * self.len_after_pruning {
            self.of_keys.retain(|_, at| *at >= window.earliest());
            self.of_fields.retain(|(_, at)| *at >= window.earliest());
            self.len_after_pruning = self.of_keys.len() + self.of_fields.len();
        }
    }
}

/// Finds the expiry argument of a command. Returns its unit, named like the option of `SET` (`ex`,
/// `px`, `exat` or `pxat`), and the argument.
fn expiry_in<'a>(name: &str, args: Args<'a>) -> Option<(&'static str, &'a [u8])> {
    let unit = match name {
        "expire" | "hexpire" | "setex" => "ex",
        "pexpire" | "hpexpire" | "psetex" => "px",
        "expireat" | "hexpireat" => "exat",
        "pexpireat" | "hpexpireat" => "pxat",
        "set" => return option_in(args, 3),
        "getex" | "hgetex" | "hsetex" => return option_in(args, 2),
        _ => return None,
    };
    Some((unit, args.get(2)?))
}

fn option_in(args: Args<'_>, first: usize) -> Option<(&'static str, &[u8])> {
    let is = |at: usize, word: &str| args.at(at).eq_ignore_ascii_case(word.as_bytes());
    (first..args.len()).take_while(|at| !is(*at, "fields")).find_map(|at| {
        let unit = ["ex", "px", "exat", "pxat"].into_iter().find(|unit| is(at, unit))?;
        Some((unit, args.get(at + 1)?))
    })
}
