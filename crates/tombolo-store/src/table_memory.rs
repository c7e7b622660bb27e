//! The memory of a table.
//!
//! How readers take key entries from a table's map.
//!
//! While the writer edits a collection in place, the entry of that key is *busy*: the collection
//! may be half edited, and the other keys of the batch may not be visible yet. So every read by key
//! waits until the entry is no longer busy. The reader repeats the lookup meanwhile, because the
//! writer may replace the busy entry. A key that has only a string is busy only during the
//! commit of a direct transaction with several keys.
//!
//! A walk promises no order between keys, and a string never changes in place. So a walk reads
//! strings without waiting, and waits only for a collection.
//!
//! Invariant: a reader gets a collection only through [`Record::try_share`]. The writer must not
//! call these functions for a key that it has marked as busy, because it would wait for itself.
//!
//! The totals of a table: its bytes, its numbers of keys, and the deadlines of its collections.
//!
//! Each key contributes to the totals, and [`KeyTotals`] describes that contribution. The commit
//! passes the totals from before and after the change of a key to `TableMemory::account`.
//!
//! A key counts once, whatever its entry holds. For example, after `SET hits 10` and `INCR hits`,
//! the key counts as a string. If the string is then removed, the key counts as a collection.

use crate::backoff::retry;
use crate::collections::{
    BagIndex, BagRecords, Collection, CollectionStats, Collections, LargeSlot, adjust,
};
use crate::key_usage::RecentUses;
use crate::map::{ItemRef, Map, PinnedMap};
use crate::ordered_index::OrderedIndex;
use crate::record::Record;
use crate::view::ReadSettings;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use tombolo_core::{EntryRef, LeaseId, Millis, VisibleOwners};
use tombolo_data::encoding::PartKey;
use tombolo_data::{Announcement, BagFormat};

/// The memory of one table, shared by both ends.
pub struct TableMemory {
    /// The key entries. Each has the string of its key, the collection, or both.
    pub(crate) map: Arc<Map<Record>>,
    /// The keys of an ordered table that hold a value. Without tombstones, a range does not have to
    /// pass millions of them. A key is added after its first value, and removed after its last. So
    /// a key that holds a value all the time is always found.
    pub(crate) index: Option<OrderedIndex>,
    /// The index of the objects, if the table is a bag.
    pub(crate) bag: Option<BagIndex>,
    pub(crate) collections: Collections,
    pub(crate) settings: ReadSettings,
    /// Number of bytes of all values, with their keys. Only the writer changes it.
    pub(crate) bytes: AtomicUsize,
    /// Number of keys that hold a value and belong to no collection. Only the writer changes it.
    pub(crate) strings: AtomicUsize,
    /// Number of strings that have more than one version. Only the writer changes it.
    pub(crate) keys_with_siblings: AtomicUsize,
    /// Sequence lock of single changes: increased before and after each of a record.
    pub(crate) changes: AtomicU64,
    /// Sequence lock of batches: increased before and after each becomes visible.
    pub(crate) commits: AtomicU64,
    /// True while the table is catching up. Set before the first change that makes it so.
    pub(crate) is_catching_up: AtomicBool,
    /// See [`Store::show_hidden_keys`](tombolo_core::Store::show_hidden_keys). `usize::MAX` stands
    /// for `None`.
    pub(crate) hidden_keys: AtomicUsize,
    pub(crate) uses: RecentUses,
}

impl TableMemory {
    /// A copy of the record of `key`, if that belongs to a collection.
    #[inline]
    pub(crate) fn part(&self, key: &[u8]) -> Option<Record> {
        self.collections.record(key, PartKey::parse(key)?)
    }

    /// Calls `inspect` with the record of `key`, whether or not that belongs to a collection.
    fn with_record<R>(&self, key: &[u8], inspect: impl FnOnce(Option<&Record>) -> R) -> R {
        let part = self.part(key);
        let pin = self.map.pin();
        let entry = pin.entry(key);
        inspect(part.as_ref().or(entry.as_deref().and_then(Record::string)))
    }

    /// Returns the ordered index, if there is one and `record` belongs into it. A range must not
    /// have to pass the grants and terms of all leases.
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
        // The fence keeps the change behind the count of its beginning.
        fence(Ordering::Release);
    }

    /// Updates the table's totals for a change of `key`. Does not read the map.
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
        // A table without collections accepts all other keys with the reserved prefix.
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

/// The contribution of one key to the totals of its table. The default is that of a missing key.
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
    /// The standing of the collection, with 0 for its bytes.
    collection: Option<CollectionStats>,
}

impl PinnedMap<'_, Record> {
    /// Returns the entry of `key`, once it is not busy. The caller may read the entry's string.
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
        retry(|| match self.get(key) {
            Some(entry) if entry.is_busy() => None,
            found => Some(found),
        })
    }

    /// Does [`PinnedMap::entry`], and also returns the collection that readers see in the entry.
    #[inline]
    pub(crate) fn entry_and_collection(
        &self,
        key: &[u8],
    ) -> (Option<ItemRef<'_, Record>>, Option<Record>) {
        retry(|| match self.entry(key) {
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
    /// For example, `SET` on a large hash would show neither the new string nor the old fields. A
    /// new string always gets a new entry, so a second lookup detects that case.
    #[inline]
    pub(crate) fn entry_and_snapshot(
        &self,
        key: &[u8],
        now: Millis,
    ) -> (Option<ItemRef<'_, Record>>, Option<Collection>) {
        retry(|| {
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
        // The pin keeps the first entry allocated, so no other one can have its address.
        let is_same = |current: ItemRef<'_, Record>| current.key().as_ptr() == entry.key().as_ptr();
        let is_current = !is_large || self.entry(entry.key()).is_some_and(is_same);
        is_current.then_some(snapshot)
    }
}

impl Map<Record> {
    /// Returns the collection that readers see in an entry which a walk has met.
    #[inline]
    pub(crate) fn collection_in(&self, entry: &Record) -> Option<Record> {
        entry.collection()?.try_share().or_else(|| self.pin().entry_and_collection(entry.key()).1)
    }
}
