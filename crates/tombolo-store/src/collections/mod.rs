//! The collections of a table: for each key, the count, order and lifetime of its members.
//!
//! Each member is replicated as a record (see `tombolo_data::encoding::PartKey`), and stored as a
//! row of a page. A key has one item in the map of collections. Readers get a collection as a
//! consistent snapshot, and can keep it for as long as they like
//! (`docs/internals/decisions/members-are-rows-of-pages.md`).

mod bag_index;
mod bag_view;
mod cleared;
mod collection;
mod deadlines;
mod large;
mod member;
mod members;
mod rows;
mod shelf;
mod small;
mod stored;
mod tree;

pub(crate) use bag_index::{BagChanges, BagIndex, BagRecords, owners_in};
pub(crate) use bag_view::BagView;
pub(crate) use cleared::Cleared;
pub use collection::Collection;
pub(crate) use small::replaced as replaced_in_small;
pub use stored::Parts;
pub(crate) use stored::{Changed, Slot, Standing, Stored, events, growth};

use crate::heap::Compaction;
use crate::map::{Map, POSITIONS, UNWALKED_BITS};
use crate::record::{Gone, Record};
use crate::walk;
use deadlines::Deadlines;
use parking_lot::RwLock;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::PartKey;
use tombolo_data::{Collection as _, Due};

/// The collections of one table.
pub struct Collections {
    /// The records of the collections, by their keys. They are walked in the order of the strings.
    pub(crate) map: Arc<Map<Record>>,
    /// Number of items in the map. While it is 0, readers skip the lookup.
    items: AtomicUsize,
    /// Number of keys without a string that have members which readers see.
    shown: AtomicUsize,
    deadlines: RwLock<Deadlines>,
}

impl fmt::Debug for Collections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collections").field("keys", &self.len()).finish_non_exhaustive()
    }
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

    /// Counts an item of the map. Call this before one is added, and after one was removed.
    pub(crate) fn count_item(&self, is_added: bool) {
        let items = self.items.load(Ordering::Relaxed);
        self.items.store(if is_added { items + 1 } else { items - 1 }, Ordering::Release);
    }

    /// Follows a change of the collection `key` with the counts and the deadlines.
    #[inline]
    pub(crate) fn count(
        &self,
        key: &[u8],
        [before, after]: [Standing; 2],
        has_string: impl FnOnce() -> bool,
    ) {
        if before == (Standing { bytes: before.bytes, ..after }) {
            return;
        }
        let counted = self.counts(key, before);
        if before.deadline != after.deadline {
            self.deadlines.write().change(key, before.deadline, after.deadline);
        }
        let counts = self.counts(key, after);
        // A counter that was set has a string too, and is one key with it.
        if counted != counts && !has_string() {
            self.count_key(counts);
        }
    }

    /// Returns true if a collection with this standing is a key, unless it has a string.
    fn counts(&self, key: &[u8], Standing { shows, is_late, deadline, .. }: Standing) -> bool {
        shows && (deadline.is_none() || is_late || !self.deadlines.read().is_noted(key))
    }

    fn count_key(&self, is_added: bool) {
        let shown = self.shown.load(Ordering::Relaxed);
        self.shown.store(if is_added { shown + 1 } else { shown - 1 }, Ordering::Relaxed);
    }

    fn is_counted(&self, key: &[u8]) -> bool {
        self.item(key).is_some_and(|record| self.counts(key, Standing::of_record(&record)))
    }

    /// Stops counting a collection that has expired at `now`. Returns its deadline, only once.
    pub(crate) fn note_expiry(
        &self,
        key: &[u8],
        now: Millis,
        has_string: impl FnOnce() -> bool,
    ) -> Option<Millis> {
        if self.deadlines.read().is_noted(key) {
            return None;
        }
        let deadline = self.get(key, now).and_then(|found| {
            let deadline = found.lifetime()?.deadline;
            (deadline <= now && found.has_hidden_members()).then_some(deadline)
        })?;
        let counted = self.is_counted(key);
        self.deadlines.write().note(key);
        if counted && !self.is_counted(key) && !has_string() {
            self.count_key(false);
        }
        Some(deadline)
    }

    /// Returns true if the lifetime of a key hides a member at `now`, or will at its deadline.
    pub(crate) fn hides(&self, key: &[u8], now: Millis) -> bool {
        let Some(found) = self.get(key, now) else { return false };
        let is_ahead = found.lifetime().is_some_and(|it| now < it.deadline);
        found.has_hidden_members() || is_ahead && found.has_members()
    }

    /// Notes that a key has gained or lost its string. The caller must hold no collection's lock.
    #[inline]
    pub(crate) fn note_string(&self, key: &[u8], has_string: bool) {
        if !self.is_empty() && self.is_counted(key) {
            self.count_key(!has_string);
        }
    }

    /// The record of a collection, as readers see it.
    #[inline]
    fn item(&self, key: &[u8]) -> Option<Record> {
        if self.is_empty() {
            return None;
        }
        self.map.pin().get(key)?.shown().first().cloned()
    }

    /// A snapshot of all events under `key`.
    pub(crate) fn stored(&self, key: &[u8]) -> Option<Stored> {
        self.item(key).map(|record| Stored::of(Some(&record)))
    }

    /// A copy of the record `part`, whose key is `key`. Omits events that a clear marker removed.
    pub(crate) fn record(&self, key: &[u8], part: PartKey<'_>) -> Option<Record> {
        let found = self.item(part.key)?;
        let large = Slot::of(&found).map(Slot::get);
        let mut record = None;
        events(&found, part, &mut |event| {
            if large.as_ref().is_some_and(|large| large.is_cleared(part, &event)) {
                return;
            }
            record = Record::replaced(key, record.as_ref(), &mut Gone::These(&[]), Some(event));
        });
        record
    }

    /// Returns true if a clear marker has removed `event` of the record `part`.
    pub(crate) fn is_cleared(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        let record = self.item(part.key);
        record.as_ref().and_then(Slot::of).is_some_and(|slot| slot.get().is_cleared(part, event))
    }

    /// Returns true if a key has records of a collection, visible or not.
    #[inline]
    pub fn has(&self, key: &[u8]) -> bool {
        self.item(key).is_some()
    }

    /// The collection of a key as it is at `now`. `None` if the key has no members, and no lifetime
    /// either.
    #[inline]
    pub fn get(&self, key: &[u8], now: Millis) -> Option<Collection> {
        Collection::at(self.item(key)?, now)
    }

    /// Continues a scan of the collections from `cursor` (0 starts one). Passes about `count` of
    /// them to `see`, which may have expired. Returns the next cursor, 0 at the end. The cursor is
    /// also valid on another node.
    pub fn scan(&self, cursor: u64, count: usize, mut see: impl FnMut(&Collection)) -> u64 {
        let mut found = Vec::new();
        let next = walk::scan(&self.map, cursor, |item| {
            found.extend(item.shown().first().cloned());
            found.len() >= count
        });
        // Call `see` without the pin, because it may take long.
        found.into_iter().filter_map(Collection::unexpired).for_each(|found| see(&found));
        if next < POSITIONS >> UNWALKED_BITS { next } else { 0 }
    }

    /// The collections that have members at `now`, from the position `first` to `last`.
    pub(crate) fn between(&self, first: u64, last: u64, now: Millis) -> Vec<Collection> {
        let mut found = Vec::new();
        let mut next = (!self.is_empty()).then_some(first);
        while let Some(from) = next.filter(|from| *from <= last) {
            let pin = self.map.pin();
            let step = pin.step(from);
            let items = step.items.filter(|(position, _)| *position <= last);
            let records = items.filter_map(|(_, item)| item.shown().first().cloned());
            found.extend(
                records.filter_map(|it| Collection::at(it, now)).filter(Collection::has_members),
            );
            next = step.next;
        }
        found
    }

    /// A collection that `dice` selects. For a random one, pass a random number. `None` if there is
    /// no collection, or only leftover records of one.
    pub fn any(&self, dice: u64) -> Option<Collection> {
        let pick = |item: &Record| Collection::unexpired(item.shown().first()?.clone());
        self.map.any(dice % POSITIONS, |item| !item.shown().is_empty(), pick, &|_| true)
    }

    /// Does what [`Records::due`](tombolo_data::Records::due) describes.
    pub(crate) fn due(&self, after: Option<&Due>, now: Millis, most: usize) -> Vec<Due> {
        self.deadlines.read().due(after, now, most)
    }

    /// Moves some pages of the deadlines that `compaction` names, from the key with `rank` on.
    /// Returns the rank at which to go on.
    pub(crate) fn compact(&self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.deadlines.write().compact(rank, compaction)
    }
}
