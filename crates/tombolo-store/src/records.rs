//! The memory of a table.

use crate::collections::{BagIndex, BagRecords, Collections};
use crate::index::OrderedIndex;
use crate::map::Map;
use crate::record::Record;
use crate::uses::RecentUses;
use crate::view::ReadSettings;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use tombolo_core::{EntryRef, LeaseId, Millis, VisibleOwners};
use tombolo_data::Objects;
use tombolo_data::encoding::PartKey;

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

    fn form(&self) -> Objects {
        self.settings.objects().unwrap_or(Objects(None))
    }
}
