//! The write handle of a table.

use crate::block;
use crate::capture::{Capture, Captures, Grain};
use crate::collections::{Changing, Cleared, Collections};
use crate::heap::Compaction;
use crate::index::Index;
use crate::map::{Map, Step, Writer};
use crate::page::{self, Page, Unfit};
use crate::reader::Reader;
use crate::record::{Rare, Record};
use crate::records::Records;
use crate::uses::{self, Uses};
use crate::view::Lens;
use crate::walk;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, Original, Stamp, Store, VersionVector};
use tombolo_data::Arrivals;
use tombolo_data::encoding::{Lifetime, PartKey, RESERVED, Reach, Role};

/// Number of shards of a table. The write that finds a shard full moves it to a larger array: at
/// ten million records that copies about 80,000 pointers.
pub const SHARDS: usize = 1 << SHARD_BITS;

const SHARD_BITS: u32 = 8;

/// Number of slot groups that one step of a walk over records examines: about 300 records.
const STEP: u64 = 64;

/// Number of slot groups that one step of a walk over pages examines. A page has up to a few
/// hundred records in 2 KiB.
const PAGES_STEP: u64 = 2;

/// Minimum number of records that a step of a walk examines, even if it must cross small shards.
const ENOUGH: usize = 256;

/// Bytes of removed records after which their memory is freed. Small records are freed sooner, in
/// groups of a fixed number.
const REMOVED: usize = 512 << 10;

/// Number of changed records beyond which a collection cannot fit a page.
const MANY: usize = 1_024;

/// Number of changed records for which a batch has room at its beginning.
const USUAL_BATCH: usize = 14;

/// Number of records by which a commit fetches slots ahead of their use.
const AHEAD: usize = 8;

/// Order of a table's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Order {
    /// Hash order, which is arbitrary.
    #[default]
    Hashed,
    /// Byte order. Adding and removing keys costs more, overwriting does not.
    Ordered,
}

impl Records {
    /// Creates the store of an empty table. Returns its write handle and its read handle.
    ///
    /// The `seed` decides the order of a scan, so that a cursor is valid for every table with the
    /// same seed. The seed should be secret: an attacker who knows it can find keys that slow the
    /// table down.
    pub fn open(order: Order, seed: u64) -> (ConcurrentStore, Reader) {
        uses::reset_dice();
        let (writer, map) = Map::open(SHARD_BITS, seed, STEP);
        let (pages_writer, pages) = Map::open(SHARD_BITS, seed, PAGES_STEP);
        let index = (order == Order::Ordered).then(Index::default);
        let records = Arc::new(Records {
            commits: 0.into(),
            is_catching_up: false.into(),
            strings: 0.into(),
            changes: 0.into(),
            collections: Collections::new(Arc::clone(&pages)),
            map,
            pages,
            index,
            lens: Lens::default(),
            bytes: AtomicUsize::default(),
            uses: Uses::default(),
        });
        let store = ConcurrentStore {
            records: Arc::clone(&records),
            writer,
            pages: pages_writer,
            removed: 0,
            batch: None,
            arrivals: Arrivals::default(),
            captures: Captures::default(),
            cleared: Cleared::default(),
            is_committing: false,
        };
        (store, Reader::new(records))
    }
}

/// The write handle of a table. There is only one: the type is not `Clone`, and [`Store::replace`]
/// needs exclusive access.
pub struct ConcurrentStore {
    records: Arc<Records>,
    writer: Writer<Record>,
    pages: Writer<Record>,
    /// Number of bytes of records that were removed and are perhaps not freed yet.
    removed: usize,
    batch: Option<Batch>,
    arrivals: Arrivals,
    captures: Captures,
    cleared: Cleared,
    /// True while the changes of a batch are stored.
    is_committing: bool,
}

/// The changes of a batch that is not committed: the future content of each key. The maps change
/// only at the commit, and each key once. Otherwise a reader could read an intermediate state of a
/// key and take it for the result.
///
/// The keys keep the order of their writes. That is often the order of an index, and puts a clear
/// marker before the members that follow it, where it is cheapest.
type Batch = IndexMap<Box<[u8]>, Option<Record>, RandomState>;

impl ConcurrentStore {
    /// Number of bytes of all values, as [`Reader::bytes`] returns it.
    pub fn bytes(&self) -> usize {
        self.records.bytes.load(Ordering::Relaxed)
    }

    /// Begins a capture of the table as it is now, in constant time. `clock` is the table's latest
    /// stamp. The capture fails once it holds `room` bytes of what writers have replaced.
    pub fn capture(&mut self, grain: Grain, clock: Stamp, room: usize) -> Capture {
        assert!(self.batch.is_none(), "a capture holds whole batches");
        self.captures.begin(&self.records, grain, clock, room)
    }

    /// Does one step of a compaction, starting at `from` (0 at first): moves records out of the
    /// closed arenas. Returns the start of the next step, or `None` at the end.
    pub fn compact(&mut self, from: u64, compaction: &mut Compaction) -> Option<u64> {
        block::clear_cache();
        let (is_page, position) = walk::split(from);
        let map = if is_page { &mut self.pages } else { &mut self.writer };
        let collections = &self.records.collections;
        map.move_slots(position, |slots| compaction.moves(slots));
        let Step { items, next } = map.step(position);
        let mut moved = |old: &Record| {
            // A member with increments is shown as a further record, which is made anew with a sum.
            let sum = PartKey::parse(old.key()).filter(|part| part.role.is_sum() && !is_page);
            let shown = sum.and_then(|sum| collections.address_of_total(sum));
            let is_renewed = shown.is_some_and(|shown| compaction.moves(shown));
            old.moved(compaction).or_else(|| is_renewed.then(|| old.clone()))
        };
        let copies: Vec<Record> = items.filter_map(|(_, old)| moved(&old)).collect();
        copies.iter().for_each(|copy| map.place(copy.key()).put(copy.clone()));
        if next.is_none() {
            map.free_removed();
        }
        // Update the indexes of large collections, which refer to the old records of their members.
        let records = Arc::clone(&self.records);
        for copy in copies.iter().filter(|copy| !is_page && copy.key().starts_with(&RESERVED)) {
            self.index(&mut records.collections.change(), copy.key(), Some(copy));
        }
        walk::after(is_page, next)
    }

    /// Updates the index of collections after a change of the record `key`, which was `old`.
    fn index(&mut self, collections: &mut Changing<'_>, key: &[u8], old: Option<&Record>) {
        let stored = |key: &[u8]| self.writer.get(key).as_deref().cloned();
        collections.follow(key, old, stored, &mut self.cleared);
    }

    /// Replaces the record of a key with the result of `change`. Returns the old record if it
    /// belongs to a collection.
    fn change(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&Record>) -> Option<Record>,
    ) -> Option<Record> {
        let index = self.records.index.as_ref();
        let is_part = key.starts_with(&RESERVED);
        let is_listed = |record: Option<&Record>| record.is_some_and(Record::has_value);
        let place = self.writer.place(key);
        let old = place.get();
        let new = change(old.as_deref());
        let part = old.as_deref().filter(|_| is_part).cloned();
        let was = is_listed(old.as_deref());
        let is = is_listed(new.as_ref());
        let before = old.as_deref().map_or(0, Record::size);
        let after = new.as_ref().map_or(0, Record::size);
        self.records.count_change(self.is_committing);
        match new {
            Some(record) => place.put(record),
            None => place.remove(),
        }
        if !is_part && was != is {
            let strings = self.records.strings.load(Ordering::Relaxed) + usize::from(is);
            self.records.strings.store(strings - usize::from(was), Ordering::Relaxed);
            self.records.collections.note_string(key, is);
        }
        match index {
            Some(index) if is && !was => index.insert(key),
            Some(index) if was && !is => index.remove(key),
            _ => {}
        }
        self.count_bytes(before, after);
        part
    }

    /// Replaces the page of a collection with the result of `change`.
    fn change_page(&mut self, key: &[u8], change: impl FnOnce(Option<&Record>) -> Option<Record>) {
        let collections = &self.records.collections;
        let place = self.pages.place(key);
        let old = place.get();
        let had = old.is_some();
        let new = change(old.as_deref());
        let before = old.as_deref().map_or(0, Record::size);
        let after = new.as_ref().map_or(0, Record::size);
        self.records.count_change(self.is_committing);
        match new {
            Some(page) => {
                if !had {
                    collections.add_page();
                }
                place.put(page);
            }
            None => {
                place.remove();
                if had {
                    collections.remove_page();
                }
            }
        }
        self.count_bytes(before, after);
    }

    /// Updates the byte count for a changed key.
    fn count_bytes(&mut self, before: usize, after: usize) {
        let bytes = self.records.bytes.load(Ordering::Relaxed) + after - before;
        self.records.bytes.store(bytes, Ordering::Relaxed);
        self.records.count_change(self.is_committing);
        self.note_removed(before);
    }

    /// Frees the removed records once enough bytes of them have accumulated.
    fn note_removed(&mut self, bytes: usize) {
        self.removed += bytes;
        if self.removed >= REMOVED {
            self.removed = 0;
            self.writer.free_removed();
            self.pages.free_removed();
        }
    }

    /// Returns true if the records of the collection `key` belong in a page: it is packed or new,
    /// and the table has no ordered index.
    fn is_packed(&self, key: &[u8]) -> bool {
        let is_new = || !self.records.collections.is_spread(key);
        self.records.index.is_none() && (self.pages.get(key).is_some() || is_new())
    }

    /// Returns what [`Store::replace`] makes of the record of `key`, without an open batch.
    fn replaced(&self, key: &[u8], gone: &[Dot], new: Option<EntryRef<'_>>) -> Option<Record> {
        if let Some(part) = PartKey::parse(key)
            && let Some(page) = self.pages.get(part.key)
        {
            let kept = Page::of(&page).events_of(part).filter(|event| !gone.contains(&event.dot));
            return page::record(key, kept.chain(new));
        }
        Record::replaced(key, self.writer.get(key).as_deref(), gone, new)
    }

    /// Replaces events of a record inside its collection's page, and creates the page if needed.
    fn replace_in_page(
        &mut self,
        part: PartKey<'_>,
        gone: &[Dot],
        new: Option<EntryRef<'_>>,
    ) -> Result<(), Unfit> {
        let before = self.pages.get(part.key);
        let events =
            before.as_deref().map(|page| Page::of(page).events_of(part)).into_iter().flatten();
        let events = events.filter(|event| !gone.contains(&event.dot)).chain(new);
        let after = page::changed(part.key, before.as_deref(), iter::once((part, events)))?;
        self.count_page(part.key, before.as_deref(), after.as_ref());
        self.change_page(part.key, |_| after);
        Ok(())
    }

    fn count_page(&self, key: &[u8], before: Option<&Record>, after: Option<&Record>) {
        self.records.collections.count_page(key, before, after, || self.has_string(key));
    }

    fn has_string(&self, key: &[u8]) -> bool {
        self.writer.get(key).is_some_and(|string| string.has_value())
    }

    /// Splits the changes of a batch by where they are stored.
    fn sort(&self, batch: Batch) -> Sorted {
        let mut sorted = Sorted::default();
        let mut by_collection: BTreeMap<Box<[u8]>, Changes> = BTreeMap::new();
        for (key, after) in batch {
            let Some(part) = PartKey::parse(&key) else {
                sorted.strings.push((key, after));
                continue;
            };
            match by_collection.get_mut(part.key) {
                Some(parts) => parts.push((key, after)),
                None => drop(by_collection.insert(part.key.into(), vec![(key, after)])),
            }
        }
        for (key, mut parts) in by_collection {
            if self.is_packed(&key) {
                let before = self.pages.get(&key);
                let after = packed(&key, before.as_deref(), &mut parts);
                if after.is_err() {
                    let old = before.iter().flat_map(|page| Page::of(page).records());
                    // A capture has these members in the page, and must not find them again.
                    let old = old.inspect(|old| self.captures.keep(&self.records, old.key()));
                    let mut old: BTreeMap<Box<[u8]>, _> =
                        old.map(|record| (record.key().into(), Some(record))).collect();
                    parts.iter().for_each(|(key, _)| drop(old.remove(key)));
                    sorted.parts.extend(old);
                    sorted.parts.append(&mut parts);
                }
                sorted.pages.push((key, after.unwrap_or_default()));
            } else {
                sorted.parts.append(&mut parts);
            }
        }
        sorted
    }

    /// Changes records of large collections, and the index with them.
    fn change_parts(&mut self, collections: &mut Changing<'_>, parts: &mut Changes) {
        let is_large = parts.len() > LARGE_BATCH;
        for at in 0..parts.len() {
            if is_large {
                collections.admit_readers(&parts[at].0);
            }
            if let Some((later, _)) = parts.get(at + AHEAD) {
                self.records.map.pin().approach(self.records.map.hash(later));
            }
            let (key, after) = &mut parts[at];
            let old = self.change(key, |_| after.take());
            self.index(collections, key, old.as_ref());
        }
    }
}

/// Number of members in a batch beyond which readers do not wait for its end.
const LARGE_BATCH: usize = 1_024;

/// The new records of some keys; `None` removes the key.
type Changes = Vec<(Box<[u8]>, Option<Record>)>;

/// The changes of a batch, by where they are stored.
#[derive(Default)]
struct Sorted {
    /// The records that belong to no collection.
    strings: Changes,
    /// The pages of small collections.
    pages: Changes,
    /// The records of large collections.
    parts: Changes,
}

/// Returns the page of the collection `key` after changes of its records.
fn packed(
    key: &[u8],
    before: Option<&Record>,
    parts: &mut Changes,
) -> Result<Option<Record>, Unfit> {
    if parts.len() > MANY {
        return Err(Unfit);
    }
    parts.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let changes = parts.iter().filter_map(|(key, after)| {
        let events = after.iter().flat_map(Record::events).map(Record::entry);
        Some((PartKey::parse(key)?, events))
    });
    page::changed(key, before, changes)
}

impl AsMut<Arrivals> for ConcurrentStore {
    #[inline]
    fn as_mut(&mut self) -> &mut Arrivals {
        &mut self.arrivals
    }
}

impl Default for ConcurrentStore {
    /// An unordered store without a read handle, with a fixed seed for reproducible runs.
    fn default() -> Self {
        Records::open(Order::Hashed, 0).0
    }
}

impl Store for ConcurrentStore {
    fn entries(&self, key: &[u8], see: &mut dyn FnMut(EntryRef<'_>)) {
        if let Some(record) = self.batch.as_ref().and_then(|batch| batch.get(key)) {
            record.iter().flat_map(Record::events).for_each(|event| see(event.entry()));
        } else if let Some(part) = PartKey::parse(key)
            && let Some(page) = self.pages.get(part.key)
        {
            Page::of(&page).events_of(part).for_each(see);
        } else if let Some(record) = self.writer.get(key) {
            record.events().iter().for_each(|event| see(event.entry()));
        }
    }

    fn replace(&mut self, key: &[u8], gone: &[Dot], new: Option<EntryRef<'_>>) {
        self.captures.keep(&self.records, key);
        self.arrivals.note(key, new.and_then(|entry| entry.value));
        if let Some(mut batch) = self.batch.take() {
            batch
                .entry(key.into())
                .and_modify(|held| *held = Record::replaced(key, held.as_ref(), gone, new))
                .or_insert_with(|| self.replaced(key, gone, new));
            self.batch = Some(batch);
            return;
        }
        let Some(part) = PartKey::parse(key) else {
            self.change(key, |old| Record::replaced(key, old, gone, new));
            return;
        };
        if !self.is_packed(part.key) {
            let records = Arc::clone(&self.records);
            // Lock the index first, so that readers of collections wait until the index has the
            // change too.
            let mut collections = records.collections.change();
            let old = self.change(key, |old| Record::replaced(key, old, gone, new));
            self.index(&mut collections, key, old.as_ref());
        } else if self.replace_in_page(part, gone, new).is_err() {
            // The change does not fit the page. Use a batch, so that all records leave the page
            // atomically.
            self.begin();
            self.replace(key, gone, new);
            self.commit();
        }
    }

    fn begin(&mut self) {
        debug_assert!(self.batch.is_none(), "batches do not overlap");
        self.batch = Some(Batch::with_capacity_and_hasher(USUAL_BATCH, RandomState::default()));
    }

    fn commit(&mut self) {
        let Some(batch) = self.batch.take() else { return };
        let Sorted { strings, pages, mut parts } = self.sort(batch);

        // Replacing a single page is atomic by itself, and needs no pending records.
        if strings.is_empty() && parts.is_empty() && pages.len() == 1 {
            for (key, after) in pages {
                self.count_page(&key, self.pages.get(&key).as_deref(), after.as_ref());
                self.change_page(&key, |_| after);
            }
            return;
        }
        self.is_committing = true;
        let committed = Arc::default();
        let mut replaced = 0;
        let mut pending = |key: &[u8], before: Option<&Record>, after: Option<Record>| {
            replaced += before.map_or(0, Record::size);
            let is_there = before.is_some() || after.is_some();
            is_there.then(|| Record::rare(key, Rare::pending(before.cloned(), after, &committed)))
        };
        let mut keys = Vec::with_capacity(strings.len());
        for (key, after) in strings {
            self.change(&key, |before| pending(&key, before, after));
            keys.push(key);
        }
        let mut page_keys = Vec::with_capacity(pages.len());
        for (key, after) in pages {
            self.count_page(&key, self.pages.get(&key).as_deref(), after.as_ref());
            self.change_page(&key, |before| pending(&key, before, after));
            page_keys.push(key);
        }
        let records = Arc::clone(&self.records);
        // Readers reach the members of large collections through the index. It shows no change
        // until after the commit, so these records need not be pending.
        let mut collections = (!parts.is_empty()).then(|| records.collections.change());
        if let Some(collections) = &mut collections {
            self.change_parts(collections, &mut parts);
        }
        records.commits.fetch_add(1, Ordering::Release);
        // This one atomic store makes all changes of the batch visible at once.
        committed.store(true, Ordering::Release);
        records.commits.fetch_add(1, Ordering::Release);
        drop(collections);
        for key in keys {
            self.change(&key, |record| record.and_then(Record::settled));
        }
        for key in page_keys {
            self.change_page(&key, |page| page.and_then(Record::settled));
        }
        self.is_committing = false;
        // The pending records have held the old ones until here.
        self.note_removed(replaced);
    }

    fn clear_markers(&self) -> &BTreeSet<Box<[u8]>> {
        &self.cleared.markers
    }

    fn reach_of(&self, marker: &[u8]) -> VersionVector {
        let reach = PartKey::parse(marker).map(|part| Reach::parse(part.name)).unwrap_or_default();
        reach.dots().map(|dot| (dot.origin, dot.seq)).collect()
    }

    fn is_cleared(&self, key: &[u8], entry: &EntryRef<'_>) -> bool {
        PartKey::parse(key).is_some_and(|part| self.records.collections.is_cleared(part, entry))
    }

    fn may_hide_others(&self, key: &[u8]) -> bool {
        PartKey::parse(key).is_some_and(|part| part.role == Role::Lifetime)
    }

    fn lifetime_of(&self, key: &[u8]) -> Option<Box<[u8]>> {
        let member = PartKey::parse(key).filter(|part| part.role.of().is_some())?;
        Some(PartKey::lifetime(member.key).to_bytes().into())
    }

    fn lifetime_showing(
        &self,
        key: &[u8],
        of: &EntryRef<'_>,
        at: Millis,
    ) -> Option<(Dot, Original)> {
        let (value, dot, birth) = Lifetime::counting(self, key).filter(|it| at < it.0.deadline)?;
        (value.cutoff(at) <= of.original().stamp.millis()).then_some((dot, birth))
    }

    fn winner_of(&self, lifetime: &[u8]) -> Option<Dot> {
        Lifetime::winner(self, lifetime)
    }

    fn hides_members(&self, lifetime: &[u8], time: Millis) -> bool {
        PartKey::parse(lifetime).is_some_and(|it| self.records.collections.hides(it.key, time))
    }

    fn note_expiry(&mut self, lifetime: &[u8], time: Millis) -> bool {
        let note = |key| self.records.collections.note_expiry(key, time, || self.has_string(key));
        PartKey::parse(lifetime).is_some_and(|it| note(it.key))
    }

    fn take_cleared(&mut self) -> Option<Box<[u8]>> {
        Some(self.cleared.take()?.key().into())
    }

    fn show_owners(&mut self, up: Option<&BTreeSet<Incarnation>>) {
        // A `BTreeSet` iterates in sorted order, which `show_owners` requires.
        let up = up.map(|up| up.iter().copied().collect::<Arc<[Incarnation]>>());
        self.records.lens.show_owners(up);
    }

    fn show_catching_up(&mut self, is_catching_up: bool) {
        self.records.is_catching_up.store(is_catching_up, std::sync::atomic::Ordering::SeqCst);
    }

    fn walk(&self, from: u64, see: &mut dyn FnMut(&[u8], EntryRef<'_>)) -> Option<u64> {
        let changed = |key: &[u8]| self.batch.as_ref().is_some_and(|batch| batch.contains_key(key));
        let mut looked_at = 0;
        let mut next = Some(from);
        while let Some(from) = next.filter(|_| looked_at < ENOUGH) {
            let (is_page, position) = walk::split(from);
            let map = if is_page { &self.pages } else { &self.writer };
            let step = map.step(position);
            for (_, record) in step.items {
                if is_page {
                    Page::of(&record).for_each(|key, events| {
                        looked_at += 1;
                        if !changed(key) {
                            events.iter().for_each(|event| see(key, *event));
                        }
                    });
                    continue;
                }
                looked_at += 1;
                if !changed(record.key()) {
                    record.events().iter().for_each(|event| see(record.key(), event.entry()));
                }
            }
            next = walk::after(is_page, step.next);
        }
        // No walk spans the commit of a batch, so its pending changes may be visited at any
        // position.
        for (key, record) in self.batch.iter().flatten() {
            let place = walk::place(false, self.records.map.position(key));
            if place >= from && next.is_none_or(|next| place < next) {
                record.iter().flat_map(Record::events).for_each(|event| see(key, event.entry()));
            }
        }
        next
    }
}
