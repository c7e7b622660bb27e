//! The write handle of a table.

mod bags;
mod batch;
mod compacting;
mod editing;
mod open_keys;
mod parts;
mod totals;

pub(crate) use totals::KeyTotals;

use crate::capture::{Capture, Captures, Grain};
use crate::collections::{self, BagChanges, BagIndex, Cleared, Collections, Slot, Standing};
use crate::index::Index;
use crate::map::{Map, Writer};
use crate::reader::Reader;
use crate::record::{Gone, Record};
use crate::records::Records;
use crate::uses::{self, Uses};
use crate::view::Lens;
use batch::Batch;
use compacting::Moving;
use open_keys::Edits;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tombolo_core::{Cursor, Dot, EntryRef, Incarnation, LeaseId, Millis, Original};
use tombolo_core::{Replacement, Store, Takes, VersionVector, VisibleOwners};
use tombolo_data::encoding::{CollectionType, Lifetime, PartKey, Reach, Role, Sum};
use tombolo_data::{Announcement, Arrivals, Subject};

/// Number of shards of a table. The write that finds a shard full moves it to a larger array: at
/// ten million records that copies about 80,000 pointers.
pub const SHARDS: usize = 1 << SHARD_BITS;

const SHARD_BITS: u32 = 8;

/// Number of slot groups that one step of a walk examines: about 300 keys.
const STEP: u64 = 64;

/// Order of a table's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Order {
    /// Hash order, which is arbitrary.
    #[default]
    Hashed,
    /// Byte order. Adding and removing keys costs more, overwriting does not.
    Ordered,
    /// Byte order, for a table whose keys are the composites of a bag. The store also keeps an
    /// index by which the objects of a key are counted and paged in logarithmic time.
    Bag,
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
        let index = (order != Order::Hashed).then(Index::default);
        let records = Arc::new(Records {
            commits: 0.into(),
            is_catching_up: false.into(),
            hidden_keys: 0.into(),
            strings: 0.into(),
            keys_with_siblings: 0.into(),
            changes: 0.into(),
            collections: Collections::new(Arc::clone(&map)),
            map,
            index,
            bag: (order == Order::Bag).then(BagIndex::default),
            lens: Lens::default(),
            bytes: AtomicUsize::default(),
            uses: Uses::default(),
        });
        let store = ConcurrentStore {
            records: Arc::clone(&records),
            writer,
            batch: Batch::default(),
            edits: Edits::default(),
            bag_changes: BagChanges::default(),
            moving: Moving::default(),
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
    batch: Batch,
    edits: Edits,
    bag_changes: BagChanges,
    moving: Moving,
    arrivals: Arrivals,
    captures: Captures,
    cleared: Cleared,
    /// True while the changes of a batch are stored.
    is_committing: bool,
}

impl ConcurrentStore {
    /// Number of bytes of all values, as [`Reader::bytes`] returns it.
    pub fn bytes(&self) -> usize {
        self.records.bytes.load(Ordering::Relaxed)
    }

    /// Begins a capture of the table as it is now, in constant time. The capture fails once it
    /// holds `room` bytes of what writers have replaced.
    pub fn capture(&mut self, grain: Grain, room: usize) -> Capture {
        assert!(!self.batch.is_open, "a capture holds whole batches");
        self.captures.begin(&self.records, grain, room)
    }

    /// Frees the memory of all records that were removed or overwritten.
    ///
    /// Writes do that only in batches, so up to 1 MiB stays allocated after the last write. Call
    /// this function some time after a write, on any thread. It costs a system call if there is
    /// something to free.
    pub fn free_removed(&mut self) {
        self.writer.free_removed();
    }

    /// Does [`Store::exchange`] outside of a direct transaction.
    #[inline(never)]
    fn exchange_without_journal(
        &mut self,
        key: &[u8],
        takes: &mut Takes<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        match self.is_object(key) {
            true => self.exchange_object(key, takes, new),
            false => self.exchange_record(key, takes, new),
        }
    }

    /// Does [`Store::exchange`], except for the index of a bag.
    #[inline]
    fn exchange_record(&mut self, key: &[u8], takes: &mut Takes<'_>, new: Option<EntryRef<'_>>) {
        let gone = &mut Gone::Chosen(takes);
        let part = PartKey::parse(key);
        self.captures.keep(&self.records, part.map_or(key, |part| part.key));
        self.arrivals.note(key, new.and_then(|entry| entry.value));
        match part {
            Some(part) => self.replace_part(key, part, gone, new),
            None if self.batch.is_open => self.replace_in_batch(key, gone, new),
            None => self.change(key, |old| Record::replaced(key, old, gone, new)),
        }
    }

    /// Replaces the string of `key` with the result of `change`. The key keeps its collection.
    fn change(&mut self, key: &[u8], change: impl FnOnce(Option<&Record>) -> Option<Record>) {
        let place = self.writer.place(key);
        let entry = place.get();
        let old = entry.as_deref().and_then(Record::string);
        let collection = entry.as_deref().and_then(Record::collection);
        let new = change(old);
        let latest = |collection: &Record| collection.events().first().map(Standing::of_record);
        let standing = collection.map(|collection| latest(collection).unwrap_or_default());
        let before = KeyTotals::new(old, standing);
        let after = KeyTotals::new(new.as_ref(), standing);
        self.records.count_change(self.is_committing);
        match Record::key_entry(new, collection.cloned()) {
            Some(entry) => place.put(entry),
            None => place.remove(),
        }
        self.account(key, before, after);
        self.index_string(key, before.has_string(), after.has_string());
        self.records.count_change(self.is_committing);
    }

    /// Updates the ordered index for a change of the string `key`. `was` and `is` are true if the
    /// string has a value before and after the change.
    #[inline]
    fn index_string(&self, key: &[u8], was: bool, is: bool) {
        // A range must not have to pass the grants and terms of all leases.
        match self.records.index.as_ref().filter(|_| !key.starts_with(&LeaseId::RECORDS)) {
            Some(index) if is && !was => index.insert(key),
            Some(index) if was && !is => index.remove(key),
            _ => {}
        }
    }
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

impl ConcurrentStore {
    /// Updates the table's totals for a change of `key`. Does not read the map.
    ///
    /// Readers skip the lookup of a collection while the table counts none. So if the key gains a
    /// collection record, call this function before the change, or any other change of its
    /// transaction, becomes visible.
    #[inline]
    pub(crate) fn account(&self, key: &[u8], before: KeyTotals, after: KeyTotals) {
        self.records.account(key, before, after);
    }
}

impl Store for ConcurrentStore {
    fn entries(&self, key: &[u8], see: &mut dyn FnMut(EntryRef<'_>)) {
        if self.edits.is_open && self.edited_versions(key, see) {
            return;
        }
        if let Some(record) = self.batch.get(key) {
            record.into_iter().flat_map(Record::events).for_each(|event| see(event.entry()));
        } else if let Some(part) = PartKey::parse(key) {
            self.with_collection(part.key, |found| collections::events(found, part, see));
        } else if let Some(record) = self.writer.get(key).as_deref().and_then(Record::string) {
            record.events().iter().for_each(|event| see(event.entry()));
        }
    }

    #[inline]
    fn exchange(&mut self, key: &[u8], takes: &mut Takes<'_>, new: Option<EntryRef<'_>>) {
        if self.edits.is_open {
            return self.edit(key, takes, new);
        }
        self.exchange_without_journal(key, takes, new);
    }

    fn begin(&mut self) {
        debug_assert!(!self.batch.is_open, "batches do not overlap");
        self.batch.is_open = true;
    }

    #[inline]
    fn begin_edits(&mut self) -> bool {
        self.try_begin_edits()
    }

    #[inline]
    fn savepoint(&self) -> usize {
        self.journal_length()
    }

    fn roll_back(&mut self, savepoint: usize) {
        self.undo_edits(savepoint);
    }

    fn commit(&mut self) {
        if self.edits.is_open {
            return self.commit_edits();
        }
        self.prepare_bag_commit();
        self.commit_batch();
    }

    fn reindex_step(&mut self, most: usize) -> bool {
        self.records.bag.as_ref().is_some_and(|bag| bag.reindex_step(&*self.records, most))
    }

    fn growth<'a>(
        &self,
        changes: &[Replacement<'a>],
        structure: &mut dyn FnMut(&[u8], i64),
    ) -> i64 {
        let collection = |change: &Replacement<'a>| PartKey::parse(change.key).map(|part| part.key);
        let growth = |run: &[Replacement<'a>]| {
            let Some(key) = collection(&run[0]) else {
                return run.iter().map(|change| change.growth_as_record(self)).sum();
            };
            let mut found = None;
            self.with_collection(key, |record| found = Some(record.clone()));
            let (certain, beside) = collections::growth(key, found, run);
            structure(key, beside);
            certain
        };
        let runs = changes.chunk_by(|one, other| collection(one) == collection(other));
        runs.map(growth).chain(changes.iter().map(|change| self.bag_index_growth(change))).sum()
    }

    fn clear_markers(&self) -> &BTreeSet<Box<[u8]>> {
        &self.cleared.markers
    }

    fn reach_of(&self, marker: &[u8]) -> VersionVector {
        let reach = PartKey::parse(marker).map(|part| Reach::parse(part.name)).unwrap_or_default();
        reach.dots().map(|dot| (dot.origin, dot.seq)).collect()
    }

    fn is_cleared(&self, key: &[u8], entry: &EntryRef<'_>) -> bool {
        let Some(part) = PartKey::parse(key) else { return false };
        if let Some(open) = self.edited_collection(part.key) {
            return open.is_cleared(part, entry);
        }
        let found = self.stored_collection(part.key);
        found.as_deref().and_then(Slot::of).is_some_and(|slot| slot.is_cleared(part, entry))
    }

    fn may_hide_others(&self, key: &[u8]) -> bool {
        PartKey::parse(key).is_some_and(|part| part.role == Role::Lifetime)
    }

    fn gaining<'k>(&self, key: &'k [u8], value: &[u8]) -> Option<&'k [u8]> {
        Subject::arrival(key, value)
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

    fn reset_beside(&self, key: &[u8], value: &[u8]) -> Option<Dot> {
        Sum::latest_reset(self, key).filter(|_| !Sum::is_sealed(value))
    }

    fn hides_members(&self, lifetime: &[u8], time: Millis) -> bool {
        let found = PartKey::parse(lifetime).and_then(|part| self.stored_collection(part.key));
        found.is_some_and(|found| collections::hides_members(&found, time))
    }

    fn lifetime_replaced_by(&self, key: &[u8]) -> Option<Box<[u8]>> {
        let is_beside = || self.stored_collection(key).is_some();
        match PartKey::parse(key) {
            Some(_) => self.may_hide_others(key).then(|| key.into()),
            None => is_beside().then(|| PartKey::lifetime(key).to_bytes().into()),
        }
    }

    fn note_expiry(&mut self, lifetime: &[u8], time: Millis) -> bool {
        let Some(PartKey { key, .. }) = PartKey::parse(lifetime) else { return false };
        let found = self.stored_collection(key);
        let noted = found.and_then(|entry| self.records.collections.note_expiry(&entry, time));
        let Some(deadline) = noted else { return false };
        // A string that has expired earlier only waits for the sweep.
        let last = Millis(deadline.0.saturating_sub(1));
        let mut is_alone = true;
        self.entries(key, &mut |string| is_alone &= !string.is_visible(last));
        is_alone
    }

    fn key_of(record: &[u8]) -> &[u8] {
        Subject::of(record).key
    }

    fn is_field(record: &[u8]) -> bool {
        PartKey::parse(record).is_some_and(|part| part.role.of() == Some(CollectionType::Hash))
    }

    fn announced_keys(announcements: &[u8]) -> Vec<&[u8]> {
        Announcement::all_in(announcements).map(|it| it.key).collect()
    }

    fn announce_expiry(&self, hash: &[u8], records: &[&[u8]], time: Millis) -> Option<Vec<u8>> {
        self.announce_fields(hash, records, time)
    }

    fn take_cleared(&mut self) -> Option<Box<[u8]>> {
        self.cleared.take()
    }

    fn show_owners(&mut self, owners: Option<&VisibleOwners>, turned: &[Incarnation]) {
        let owners = owners.cloned().map(Arc::new);
        if self.batch.is_open {
            self.batch.owners = Some(owners);
            if self.records.bag.is_some() {
                self.bag_changes.note_owners(turned);
            }
            return;
        }
        let bag = self.records.bag.as_ref().map(BagIndex::lock_for_change);
        self.records.count_change(false);
        self.records.lens.show_owners(owners);
        self.records.count_change(false);
        if let Some(mut bag) = bag {
            bag.follow_owners(turned, &*self.records);
        }
    }

    fn show_hidden_keys(&mut self, count: Option<usize>) {
        let count = count.unwrap_or(usize::MAX);
        if self.batch.is_open {
            self.batch.hidden_keys = Some(count);
        } else {
            self.records.hidden_keys.store(count, Ordering::Relaxed);
        }
    }

    fn show_catching_up(&mut self, is_catching_up: bool) {
        self.records.is_catching_up.store(is_catching_up, std::sync::atomic::Ordering::SeqCst);
    }

    fn walk(&self, from: &Cursor, see: &mut dyn FnMut(&[u8], EntryRef<'_>)) -> Option<Cursor> {
        self.walk_step(from, see)
    }
}
