//! The state that a table's writer shares with its readers, and the protocol for looking up a key.
//!
//! [`TableMemory`] owns the hash map, the indexes and the table's totals. The writer
//! (`ConcurrentStore`) and each `Reader` have an `Arc` of it.
//!
//! # Looking up a key
//!
//! The writer edits collections in place, so a reader could find one half edited. For example,
//! `HSET h f 1 g 2` may have written `f` but not yet `g`. The writer therefore marks the key entry
//! of `h` as *busy* until the commit, and a lookup by key waits while the entry is busy. The reader
//! repeats the entire lookup in each attempt, because the writer may replace the busy entry by a
//! new one. A key that has only a string is busy only during the commit of a short batch with
//! several keys.
//!
//! A walk over the table promises no order between keys, and a string never changes in place. So a
//! walk reads strings without waiting, and waits only for collections.
//!
//! Invariant: a reader gets a collection only through [`Record::try_share`]. The writer must not
//! use these lookups for a key that it has marked as busy, because it would wait for itself.
//!
//! # Totals
//!
//! The table counts its bytes and its keys, and indexes the deadlines (expiry times) of its
//! collections. [`KeyTotals`] is the contribution of one key. The commit passes the contribution
//! from before and after each change to [`TableMemory::account`].
//!
//! A key counts once, whatever its entry contains. For example, after `SET hits 10` and
//! `INCR hits`, the key has a string and a collection, and counts as a string. If the string is
//! then removed, the key counts as a collection.

use crate::collections::{
    BagIndex, BagRecords, Collection, CollectionStats, Collections, LargeSlot, adjust,
};
use crate::key_usage::RecentUses;
use crate::map::{ItemRef, Map, PinnedMap};
use crate::ordered_index::OrderedIndex;
use crate::record::Record;
use crate::timeouts::retry_with_backoff;
use crate::view::ReadSettings;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use tombolo_core::{EntryRef, LeaseId, Millis, VisibleOwners};
use tombolo_data::encoding::Subkey;
use tombolo_data::{Announcement, BagFormat};

/// The memory of one table, which its writer and its readers share. [`TableMemory::open`] creates
/// it.
pub struct TableMemory {
    /// The hash map, with one *key entry* for each key. An entry has the key's string, its
    /// collection, or both.
    pub(crate) map: Arc<Map<Record>>,
    /// The keys that have a value, if the table keeps its keys sorted. Tombstones are left out, so
    /// that a range read does not have to skip millions of them.
    ///
    /// Invariant: a key that has a value during an entire range read is in the index during that
    /// read.
    pub(crate) index: Option<OrderedIndex>,
    /// If the table is a *bag*, in which a key has several values, the index of those values.
    pub(crate) bag: Option<BagIndex>,
    pub(crate) collections: Collections,
    pub(crate) settings: ReadSettings,
    /// Number of bytes of all values, with their keys. Only the writer changes it.
    pub(crate) bytes: AtomicUsize,
    /// Number of keys whose string has a value. Only the writer changes it.
    pub(crate) strings: AtomicUsize,
    /// Number of strings that have more than one version. Only the writer changes it.
    pub(crate) keys_with_siblings: AtomicUsize,
    /// Sequence lock for commits of one key. The writer increments it before and after each such
    /// commit, so it is odd during one.
    pub(crate) changes: AtomicU64,
    /// Sequence lock for commits of several keys. It is odd while such a batch becomes visible.
    pub(crate) commits: AtomicU64,
    /// True while readers may see part of a transaction (rule "Catching up"). It is set before the
    /// first change that can expose such a part.
    pub(crate) is_catching_up: AtomicBool,
    /// Number of keys that readers do not see, because all their values belong to processes that
    /// are down or to client leases that have ended. `usize::MAX` while the number is unknown. See
    /// [`Store::show_hidden_keys`](tombolo_core::Store::show_hidden_keys).
    pub(crate) hidden_keys: AtomicUsize,
    pub(crate) uses: RecentUses,
}

impl TableMemory {
    /// Returns a copy of a collection's record, such as one field of a hash, by its encoded `key`.
    /// Returns `None` if the record does not exist, or if `key` is an ordinary key.
    #[inline]
    pub(crate) fn collection_record(&self, key: &[u8]) -> Option<Record> {
        self.collections.record(key, Subkey::parse(key)?)
    }

    /// Calls `inspect` with the record of `key`, whether or not that belongs to a collection.
    fn with_record<R>(&self, key: &[u8], inspect: impl FnOnce(Option<&Record>) -> R) -> R {
        let subkey = self.collection_record(key);
        let pin = self.map.pin();
        let entry = pin.entry(key);
        inspect(subkey.as_ref().or(entry.as_deref().and_then(Record::string)))
    }

    /// Returns the ordered index, if the table has one and `record` belongs in it. The records of
    /// client leases are not indexed, so that a range read does not have to skip them.
    #[inline]
    pub(crate) fn index_of(&self, record: &[u8]) -> Option<&OrderedIndex> {
        self.index.as_ref().filter(|_| !record.starts_with(&LeaseId::RECORDS))
    }

    /// Notes the beginning or the end of a commit of several keys. Only the writer calls this.
    pub(crate) fn count_commit(&self) {
        self.commits.fetch_add(1, Ordering::AcqRel);
    }

    /// Notes the beginning or the end of a commit of one key. Only the writer calls this.
    #[inline]
    pub(crate) fn count_change(&self) {
        self.changes.store(self.changes.load(Ordering::Relaxed) + 1, Ordering::Release);
        // Keeps the writes of the commit from becoming visible before the odd count does.
        fence(Ordering::Release);
    }

    /// Updates the table's counts of bytes and keys, and its index of expiry times, for a change of
    /// `key`. Does not read the map.
    #[inline(always)]
    pub(super) fn account(&self, key: &[u8], before: KeyTotals, after: KeyTotals) {
        adjust(&self.bytes, before.bytes, after.bytes);
        if before.shape != after.shape {
            self.account_shape(key, before.shape, after.shape);
        }
    }

    #[inline(never)]
    fn account_shape(&self, key: &[u8], before: KeyShape, after: KeyShape) {
        adjust(&self.keys_with_siblings, before.has_siblings.into(), after.has_siblings.into());
        // The record that carries keyspace notifications and the records of client leases are
        // internal, and do not count as keys. Other keys with the same reserved prefix do count,
        // because a table without collections lets users write them.
        if key != Announcement::RECORD && !key.starts_with(&LeaseId::RECORDS) {
            adjust(&self.strings, before.has_string.into(), after.has_string.into());
        }
        if before.collection.is_some() || after.collection.is_some() {
            let stats_change = [before.collection, after.collection];
            self.collections.account(key, stats_change, [before.has_string, after.has_string]);
        }
    }
}

impl BagRecords for TableMemory {
    fn owners(&self) -> Option<Arc<VisibleOwners>> {
        self.settings.owners()
    }

    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.with_record(key, |record| {
            record
                .into_iter()
                .flat_map(Record::versions)
                .for_each(|version| visit(version.entry()));
        });
    }

    fn chosen_value(&self, key: &[u8], now: Millis) -> Option<Vec<u8>> {
        let context = self.settings.context(|| now);
        self.with_record(key, |record| {
            context.with_visible(key, record, |it| it?.value.map(<[u8]>::to_vec))
        })
    }

    fn form(&self) -> BagFormat {
        self.settings.objects().unwrap_or(BagFormat(None))
    }
}

/// The contribution of one key to its table's counts of bytes and keys. The default is that of a
/// missing key.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyTotals {
    bytes: usize,
    shape: KeyShape,
}

impl KeyTotals {
    /// Returns the totals of a key. `collection` is `None` if the key has no collection record.
    #[inline(always)]
    pub(crate) fn new(string: Option<&Record>, collection: Option<CollectionStats>) -> KeyTotals {
        let totals = match string {
            None => KeyTotals::default(),
            Some(value) if value.is_single_value() => KeyTotals {
                bytes: value.length(),
                shape: KeyShape { has_string: true, ..KeyShape::default() },
            },
            Some(other) => KeyTotals::of_any_string(other),
        };
        totals.with_collection(collection)
    }

    #[inline(never)]
    fn of_any_string(string: &Record) -> KeyTotals {
        let has_string = string.has_value();
        let has_siblings = string.versions().len() > 1;
        let shape = KeyShape { has_string, has_siblings, collection: None };
        KeyTotals { bytes: string.size(), shape }
    }

    #[inline]
    fn with_collection(self, mut collection: Option<CollectionStats>) -> KeyTotals {
        let bytes = collection.as_mut().map_or(0, |it| std::mem::take(&mut it.bytes));
        KeyTotals { bytes: self.bytes + bytes, shape: KeyShape { collection, ..self.shape } }
    }

    /// Returns true if the string of the key has a value.
    #[inline]
    pub(crate) fn has_string(&self) -> bool {
        self.shape.has_string
    }
}

/// The part of [`KeyTotals`] that most writes leave unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct KeyShape {
    /// True if the string has a value.
    has_string: bool,
    has_siblings: bool,
    /// The statistics of the key's collection, with `bytes` set to 0.
    collection: Option<CollectionStats>,
}

impl PinnedMap<'_, Record> {
    /// Returns the map's entry for `key`, and waits while the writer has marked it as busy. The
    /// caller may read the entry's string. It must not read the collection, which the writer may
    /// begin to edit in place at any time.
    #[inline]
    pub(crate) fn entry(&self, key: &[u8]) -> Option<ItemRef<'_, Record>> {
        match self.get(key) {
            Some(entry) if entry.is_busy() => self.wait_for_entry(key),
            found => found,
        }
    }

    #[cold]
    #[inline(never)]
    fn wait_for_entry(&self, key: &[u8]) -> Option<ItemRef<'_, Record>> {
        retry_with_backoff(|| match self.get(key) {
            Some(entry) if entry.is_busy() => None,
            found => Some(found),
        })
    }

    /// Like [`PinnedMap::entry`], but also returns a reference to the entry's collection, which the
    /// caller may read.
    #[inline]
    pub(crate) fn entry_and_collection(
        &self,
        key: &[u8],
    ) -> (Option<ItemRef<'_, Record>>, Option<Record>) {
        retry_with_backoff(|| match self.entry(key) {
            Some(entry) if entry.is_collection() => {
                let collection = entry.try_share()?;
                Some((Some(entry), Some(collection)))
            }
            found => Some((found, None)),
        })
    }

    /// Returns the entry of `key` and a snapshot of its collection, which belong to one moment.
    ///
    /// A large collection changes in place, so its snapshot may be newer than the entry's string.
    /// For example, `SET k v` replaces the large hash `k` between the lookup and the snapshot. The
    /// old entry has no string, and the snapshot has no fields, so `k` would seem to be missing. A
    /// new string always gets a new entry, so a second lookup detects that case.
    #[inline]
    pub(crate) fn entry_and_snapshot(
        &self,
        key: &[u8],
        now: Millis,
    ) -> (Option<ItemRef<'_, Record>>, Option<Collection>) {
        retry_with_backoff(|| {
            let entry = self.entry(key);
            let snapshot = match entry.as_deref().and_then(Record::collection) {
                Some(collection) => self.snapshot_in(collection, now)?,
                None => None,
            };
            Some((entry, snapshot))
        })
    }

    /// Returns the snapshot for [`PinnedMap::entry_and_snapshot`], or `None` if the caller must
    /// look the key up again.
    #[inline(never)]
    fn snapshot_in(&self, entry: &Record, now: Millis) -> Option<Option<Collection>> {
        let collection = entry.try_share()?;
        let is_large = LargeSlot::of(&collection).is_some();
        let snapshot = Collection::at(collection, now);
        // Comparing addresses is safe: the pin keeps `entry` allocated, so no new entry can have
        // the same address.
        let is_same = |current: ItemRef<'_, Record>| current.key().as_ptr() == entry.key().as_ptr();
        let is_current = !is_large || self.entry(entry.key()).is_some_and(is_same);
        is_current.then_some(snapshot)
    }
}

impl Map<Record> {
    /// Returns the collection of an `entry` that a walk has found. If the writer is editing the
    /// collection, this waits, and returns the key's collection after the commit.
    #[inline]
    pub(crate) fn collection_in(&self, entry: &Record) -> Option<Record> {
        entry.collection()?.try_share().or_else(|| self.pin().entry_and_collection(entry.key()).1)
    }
}
