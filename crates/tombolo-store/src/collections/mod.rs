//! Collections: hashes, sets, sorted sets, lists, streams and counters.
//!
//! To the replication core, a collection is just many independent records. But commands such as
//! `HLEN`, `LINDEX` and `ZRANGE` need counts, ranks and order. This module stores the records of
//! each key together, as rows of [pages](crate::page), so that it can answer both.
//!
//! # The records of a collection
//!
//! `tombolo_data::encoding` defines them. The key of such a record is a `Subkey`.
//!
//! - An *element* is a field, a member, a list item or a stream entry.
//! - A *counter shard* contains the increments of one writer. For example, if two sides of a
//!   partition each run `HINCRBY h f 1`, the field `f` has two shards, which readers add up.
//! - The *TTL record* has the collection's *deadline*. From then on, the elements that were written
//!   before the deadline are *hidden*. The record's *floor* keeps the elements of an earlier,
//!   expired collection under the same key hidden. The time before which elements are hidden at a
//!   given moment is the *cutoff* (rule "Expired collections").
//! - A *range tombstone* deletes all elements up to certain dots with one record, as `DEL` of a
//!   large hash does (rule "Range tombstones").
//!
//! # Other terms
//!
//! - A collection is *small* if it fits into one block of memory, and otherwise *large*.
//! - A *row* is one version in a page, and an element's *rank* is its index in sort order.
//! - A *segment* is one tree of a large collection, with the rows of one kind that are all visible,
//!   all hidden, and so on.
//! - To *settle* a collection is to work out which elements are hidden at a given time.
//!
//! # Files
//!
//! | file | subject |
//! |---|---|
//! | `small.rs` | a collection that fits into the value of one record |
//! | `large.rs`, `tree.rs` | any other collection, as trees of pages |
//! | `rows.rs`, `elements.rs` | reading rows and elements, from either form |
//! | `collection.rs` | the snapshot of one collection that readers get |
//! | `open.rs` | a collection while the writer edits it |
//! | `stored.rs` | all versions of a collection, for the core; its statistics |
//! | `transfer.rs` | pages in syncs, snapshot files and imports |
//! | `bag.rs` | the index of a bag |
//!
//! This file has [`Collections`], which finds the collection of a key, counts the collections of a
//! table, and indexes their deadlines.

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
use tombolo_data::encoding::Subkey;
use tombolo_data::{Collection as _, DueCollection};
use tree::Tree;

/// The collections of one table; from [`Reader::collections`](crate::Reader::collections).
pub struct Collections {
    /// The table's hash map, including the keys without a collection.
    map: Arc<Map<Record>>,
    /// The number of keys with a collection, plus one during a commit. While the number is 0,
    /// readers skip their lookups of collections.
    items: AtomicUsize,
    /// Number of keys that have visible elements and no string. Keys with a string are counted in
    /// `TableMemory::strings`.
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

    /// Returns the number of keys that have visible elements and no string. An expired collection
    /// still counts until the writer has processed its expiry.
    pub fn len(&self) -> usize {
        self.shown.load(Ordering::Relaxed)
    }

    /// Updates the counts of collections and the index of their expiry times for a change of `key`.
    /// Each array describes the key before and after the change.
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
        // After `SET c 10` and `INCR c`, the key has a string and a collection. It counts only as a
        // string.
        let counted = !had_string && self.counts(key, before);
        if before.deadline != after.deadline {
            self.deadlines.write().change(key, before.deadline, after.deadline);
        }
        let counts = !has_string && self.counts(key, after);
        adjust(&self.shown, counted.into(), counts.into());
    }

    /// Returns true if a collection with these statistics counts as a key, provided that the key
    /// has no string.
    fn counts(&self, key: &[u8], stats: CollectionStats) -> bool {
        let is_noted = || stats.deadline.is_some() && self.deadlines.read().is_noted(key);
        stats.has_visible && (stats.has_late_elements || !is_noted())
    }

    /// Adds 1 to `items` until [`Collections::end_commit`], because readers skip their lookups of
    /// collections while `items` is 0. Without this, a commit would have to count a new collection
    /// before showing it, and remove a collection before uncounting it.
    #[inline]
    pub(crate) fn begin_commit(&self) {
        self.items.store(self.items.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    #[inline]
    pub(crate) fn end_commit(&self) {
        self.items.store(self.items.load(Ordering::Relaxed) - 1, Ordering::Release);
    }

    /// If the collection `key` has expired at `now`, removes it from the table's count of keys.
    /// Returns the collection's expiry time, but only in the first call for each expiry. Only the
    /// writer calls this.
    ///
    /// `stats` and `has_string` describe the key as of the last commit. `current` returns the
    /// collection at `now`, including uncommitted edits.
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
        // Check the committed statistics first, because uncommitted edits may have overwritten the
        // elements that were visible until the deadline.
        let had_elements = stats.has_visible && !stats.has_late_elements;
        if !had_elements && !current()?.has_hidden_elements() {
            return None;
        }
        let counts = || !has_string && self.counts(key, stats);
        let counted = counts();
        self.deadlines.write().note(key);
        adjust(&self.shown, counted.into(), counts().into());
        Some(deadline)
    }

    /// Looks up the record that contains the collection `key`, and waits while the writer is
    /// editing it in place.
    #[inline]
    fn item(&self, key: &[u8]) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        self.map.pin().entry_and_collection(key).1
    }

    /// Returns a copy of all versions of the record `subkey`, whose encoded key is `key`. Versions
    /// that a range tombstone has deleted are left out.
    pub(crate) fn record(&self, key: &[u8], subkey: Subkey<'_>) -> Option<Record> {
        let found = self.item(subkey.key)?;
        let large = LargeSlot::of(&found).map(LargeSlot::get);
        let mut record = None;
        versions(&found, subkey, &mut |version| {
            if large.as_ref().is_some_and(|large| large.is_cleared(subkey, &version)) {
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

    /// Returns a snapshot of the collection `key` as it is at `now`. Returns `None` if the key has
    /// neither elements nor a TTL record.
    #[inline]
    pub fn get(&self, key: &[u8], now: Millis) -> Option<Collection> {
        Collection::at(self.item(key)?, now)
    }

    /// Continues a scan of the collections from `cursor`, which is 0 at the start. Passes about
    /// `count` collections to `visit`, including expired ones. Returns the next cursor, or 0 at the
    /// end. The cursor is also valid on another node.
    ///
    /// If the table has very many strings, a call passes fewer collections or none, so that it
    /// never takes long.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&Collection)) -> u64 {
        if self.is_empty() {
            return 0;
        }
        let mut found = Vec::new();
        let next = walk::scan_collections(&self.map, cursor, count, |entry| {
            found.extend(self.map.collection_in(entry));
            found.len() >= count
        });
        // `visit` may take long, so call it only now, when the map is no longer pinned.
        found.into_iter().filter_map(Collection::unexpired).for_each(|found| visit(&found));
        next
    }

    /// Returns up to `limit` collections whose deadline (expiry time) is `now` or earlier, in the
    /// order of their deadlines. If `after` is given, returns only the collections that follow
    /// `after`.
    pub(crate) fn due(
        &self,
        after: Option<&DueCollection>,
        now: Millis,
        limit: usize,
    ) -> Vec<DueCollection> {
        self.deadlines.read().due(after, now, limit)
    }

    /// Does one step of [`Tree::compact`] for the index of the collections' expiry times.
    pub(crate) fn compact(&self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.deadlines.write().compact(rank, compaction)
    }
}

impl fmt::Debug for Collections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collections").field("keys", &self.len()).finish_non_exhaustive()
    }
}

/// The index of the collections that have a TTL, by which garbage collection finds the expired
/// ones.
#[derive(Default)]
struct Deadlines {
    /// The keys of the collections that have an expiry time, sorted by that time.
    keys: Tree,
    /// The keys in `keys` for which [`Collections::note_expiry`] has seen that the collection has
    /// expired. They are still stored, but no longer count as keys of the table.
    noted: BTreeSet<Box<[u8]>>,
}

impl Deadlines {
    /// Moves the collection `key` from the expiry time `before` to `after`. `None` means no expiry.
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

    /// See [`Collections::due`].
    fn due(&self, after: Option<&DueCollection>, now: Millis, limit: usize) -> Vec<DueCollection> {
        let rows = Rows::in_tree(PageKind::Index, &self.keys);
        let first = after.map_or(0, |(at, name)| rows.rank(SortKey { order: at.0, name }));
        let later =
            rows.range(first..rows.len(), |row| (Millis(row.order()), (*row.name()).into()));
        let later = later.skip_while(|due| Some(due) == after);
        later.take_while(|(deadline, _)| *deadline <= now).take(limit).collect()
    }

    /// See [`Tree::compact`].
    fn compact(&mut self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.keys.compact(rank, compaction)
    }
}

/// Returns true if the collection in `record` still needs its TTL record, because that keeps
/// readers from seeing an element that has expired at `now`, or will do so when the collection
/// expires. Without the TTL record, that element would be visible for ever.
pub(crate) fn hides_elements(record: &Record, now: Millis) -> bool {
    let Some(found) = Collection::at(record.clone(), now) else { return false };
    let is_ahead = found.ttl_record().is_some_and(|it| now < it.deadline);
    found.has_hidden_elements() || is_ahead && found.has_elements()
}

/// Changes one key's contribution to `total` from `before` to `after`. Only the writer changes
/// totals, so this needs no atomic addition.
#[inline]
pub(crate) fn adjust(total: &AtomicUsize, before: usize, after: usize) {
    total.store(total.load(Ordering::Relaxed) + after - before, Ordering::Relaxed);
}
