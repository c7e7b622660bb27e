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

use crate::backoff::retry;
use crate::collections::{Collection, LargeSlot};
use crate::map::{ItemRef, Map, PinnedMap};
use crate::record::Record;
use tombolo_core::Millis;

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
