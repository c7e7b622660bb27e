//! The collections of a table: for each key, the count, order and lifetime of its members.
//!
//! Each member is replicated as a record (see `tombolo_data::encoding::PartKey`), and stored as a
//! row of a page. The collection of a key is part of the key's entry in the table's map. Readers
//! get a collection as a consistent snapshot, and can keep it for as long as they like
//! (`docs/internals/decisions/elements-are-rows-of-pages.md`).
//!
//! The deadlines of a table's collections.

mod bag;
mod collection;
mod elements;
mod large;
mod open;
mod rows;
mod small;
mod stored;
mod transfer;
mod tree;

pub(crate) use bag::{BagChanges, BagIndex, BagRecords, BagView, owners_in};
pub use collection::Collection;
pub(crate) use large::{RangeDeletes, UndoBounds};
pub(crate) use open::{ClonedCollection, ClosedCollection, OpenCollection};
pub use stored::RecordFilter;
pub(crate) use stored::{
    CollectionStats, LargeSlot, PageOffer, StoredCollection, growth, versions,
};
pub(crate) use transfer::{IncomingPage, OutgoingPage, build_pages, rebase_page};

use crate::heap::Compaction;
use crate::map::Map;
use crate::page::{PageKind, SortKey};
use crate::record::{Record, Removal};
use crate::walk;
use parking_lot::RwLock;
use rows::Rows;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tombolo_core::Millis;
use tombolo_data::encoding::PartKey;
use tombolo_data::{Collection as _, DueCollection};
use tree::Tree;

/// The collections of one table.
pub struct Collections {
    /// The key entries of the table, also those without a collection.
    map: Arc<Map<Record>>,
    /// Number of entries with a collection, plus one during a commit. While it is 0,
    /// readers skip the lookup.
    items: AtomicUsize,
    /// Number of keys without a string that have members which readers see.
    shown: AtomicUsize,
    deadlines: RwLock<Deadlines>,
}

impl Collections {
    pub(crate) fn new(map: Arc<Map<Record>>) -> Collections {
        Collections { map, items: 0.into(), shown: 0.into(), deadlines: RwLock::default() }
    }

    /// Returns true if no key has records of a collection.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.items.load(Ordering::Acquire) == 0
    }

    /// Number of keys with members, without the counters that have a string. An expired collection
    /// counts until its expiry is noted.
    pub fn len(&self) -> usize {
        self.shown.load(Ordering::Relaxed)
    }

    /// Updates the counts and the deadlines for a change of `key`. Both arguments describe the key
    /// before and after the change.
    pub(crate) fn account(
        &self,
        key: &[u8],
        stats_change: [Option<CollectionStats>; 2],
        [had_string, has_string]: [bool; 2],
    ) {
        let [existed, exists] = stats_change.map(|stats| usize::from(stats.is_some()));
        if existed != exists {
            let items = self.items.load(Ordering::Relaxed);
            self.items.store(items + exists - existed, Ordering::Release);
        }
        let [before, after] = stats_change.map(Option::unwrap_or_default);
        // A counter that was set has a string too, and is one key with it.
        let counted = !had_string && self.counts(key, before);
        if before.deadline != after.deadline {
            self.deadlines.write().change(key, before.deadline, after.deadline);
        }
        let counts = !has_string && self.counts(key, after);
        adjust(&self.shown, counted.into(), counts.into());
    }

    /// Returns true if a collection with this standing is a key, unless it has a string.
    fn counts(&self, key: &[u8], stats: CollectionStats) -> bool {
        let is_noted = || stats.deadline.is_some() && self.deadlines.read().is_noted(key);
        stats.shows && (stats.is_late || !is_noted())
    }

    /// Keeps readers from skipping their lookups until [`Collections::end_commit`]. The commit can
    /// then count a collection at any time before or after readers see its change.
    #[inline]
    pub(crate) fn begin_commit(&self) {
        self.items.store(self.items.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    #[inline]
    pub(crate) fn end_commit(&self) {
        self.items.store(self.items.load(Ordering::Relaxed) - 1, Ordering::Release);
    }

    /// Stops counting the collection `key`, if it has expired at `now`. Returns its deadline, only
    /// once. Only the writer calls this.
    ///
    /// `stats` and `has_string` describe the key as the table counts it. `current` returns the
    /// collection at `now`.
    pub(crate) fn note_expiry(
        &self,
        key: &[u8],
        stats: CollectionStats,
        has_string: bool,
        now: Millis,
        current: impl FnOnce() -> Option<Collection>,
    ) -> Option<Millis> {
        let deadline = stats.deadline.filter(|deadline| *deadline <= now)?;
        if self.deadlines.read().is_noted(key) {
            return None;
        }
        // An open batch may have overwritten the members that were shown until the deadline.
        let had_elements = stats.shows && !stats.is_late;
        if !had_elements && !current()?.has_hidden_elements() {
            return None;
        }
        let counts = || !has_string && self.counts(key, stats);
        let counted = counts();
        self.deadlines.write().note(key);
        adjust(&self.shown, counted.into(), counts().into());
        Some(deadline)
    }

    /// The record of a collection, as readers see it.
    #[inline]
    fn item(&self, key: &[u8]) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        self.map.pin().entry_and_collection(key).1
    }

    /// A copy of the record `part`, whose key is `key`. Omits events that a clear marker removed.
    pub(crate) fn record(&self, key: &[u8], part: PartKey<'_>) -> Option<Record> {
        let found = self.item(part.key)?;
        let large = LargeSlot::of(&found).map(LargeSlot::get);
        let mut record = None;
        versions(&found, part, &mut |version| {
            if large.as_ref().is_some_and(|large| large.is_cleared(part, &version)) {
                return;
            }
            record =
                Record::replaced(key, record.as_ref(), &mut Removal::These(&[]), Some(version));
        });
        record
    }

    /// Returns true if a key has records of a collection, visible or not.
    #[inline]
    pub fn has(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.map.pin().entry(key).as_deref().is_some_and(Record::is_collection)
    }

    /// The collection of a key as it is at `now`. `None` if the key has no members, and no lifetime
    /// either.
    #[inline]
    pub fn get(&self, key: &[u8], now: Millis) -> Option<Collection> {
        Collection::at(self.item(key)?, now)
    }

    /// Continues a scan of the collections from `cursor` (0 starts one). Passes about `count` of
    /// them to `visit`, which may have expired. Returns the next cursor, 0 at the end. The cursor
    /// is also valid on another node.
    ///
    /// Among very many strings a call passes fewer collections, or none, so that it is never long.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&Collection)) -> u64 {
        if self.is_empty() {
            return 0;
        }
        let mut found = Vec::new();
        let next = walk::scan_collections(&self.map, cursor, count, |entry| {
            found.extend(self.map.collection_in(entry));
            found.len() >= count
        });
        // Call `visit` without the pin, because it may take long.
        found.into_iter().filter_map(Collection::unexpired).for_each(|found| visit(&found));
        next
    }

    /// Does what [`TableMemory::due`](tombolo_data::Records::due) describes.
    pub(crate) fn due(&self, after: Option<&DueCollection>, now: Millis, limit: usize) -> Vec<DueCollection> {
        self.deadlines.read().due(after, now, limit)
    }

    /// Moves some pages of the deadlines that `compaction` names, from the key with `rank` on.
    /// Returns the rank at which to go on.
    pub(crate) fn compact(&self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.deadlines.write().compact(rank, compaction)
    }
}

impl fmt::Debug for Collections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collections").field("keys", &self.len()).finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Deadlines {
    /// The keys that have a deadline, sorted by it.
    keys: Tree,
    /// Those of them whose expiry was noted. They do not count as keys any more.
    noted: BTreeSet<Box<[u8]>>,
}

impl Deadlines {
    /// Changes the deadline of a collection.
    fn change(&mut self, key: &[u8], before: Option<Millis>, after: Option<Millis>) {
        self.noted.remove(key);
        let sort_key = |deadline: Millis| SortKey { order: deadline.0, name: key };
        if let Some(sort_key) = before.map(sort_key) {
            self.keys.remove(sort_key);
        }
        if let Some(sort_key) = after.map(sort_key) {
            self.keys.insert(sort_key, None, &[]);
        }
    }

    fn is_noted(&self, key: &[u8]) -> bool {
        self.noted.contains(key)
    }

    fn note(&mut self, key: &[u8]) {
        self.noted.insert(key.into());
    }

    /// Does what [`TableMemory::due`](tombolo_data::Records::due) describes.
    fn due(&self, after: Option<&DueCollection>, now: Millis, limit: usize) -> Vec<DueCollection> {
        let rows = Rows::in_tree(PageKind::Index, &self.keys);
        let first = after.map_or(0, |(at, name)| rows.rank(SortKey { order: at.0, name }));
        let later =
            rows.range(first..rows.len(), |row| (Millis(row.order()), (*row.name()).into()));
        let later = later.skip_while(|due| Some(due) == after);
        later.take_while(|(deadline, _)| *deadline <= now).take(limit).collect()
    }

    /// Does what [`Tree::compact`] describes.
    fn compact(&mut self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.keys.compact(rank, compaction)
    }
}

/// Returns true if the lifetime of the collection in `record` hides a member at `now`, or will at
/// its deadline.
pub(crate) fn hides_elements(record: &Record, now: Millis) -> bool {
    let Some(found) = Collection::at(record.clone(), now) else { return false };
    let is_ahead = found.ttl_record().is_some_and(|it| now < it.deadline);
    found.has_hidden_elements() || is_ahead && found.has_elements()
}

/// Replaces a key's share of a total. Only the writer changes totals, so this needs no atomic
/// addition.
#[inline]
pub(crate) fn adjust(total: &AtomicUsize, before: usize, after: usize) {
    total.store(total.load(Ordering::Relaxed) + after - before, Ordering::Relaxed);
}
