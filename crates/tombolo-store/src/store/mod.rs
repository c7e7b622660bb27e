//! The write handle of a table: [`ConcurrentStore`], which implements the core's [`Store`] trait.
//!
//! Every change takes the same three steps, whether it comes from a client, a peer's op, a sync or
//! garbage collection: open the key, edit it, and commit. `edit.rs` has the first two steps and is
//! the place to start reading.
//!
//! This file has the commit (see below), and the rest of the `Store` trait:
//!
//! - **Queries about collections.** The core does not know how records form a collection, so it
//!   asks the store, for example whether a range tombstone has deleted a record.
//! - **Walks** over all records, for syncs and garbage collection. Unlike a reader's scan, they
//!   yield every version, including tombstones and expired values.
//! - **Compaction,** which moves records out of sparsely used parts of the heap.
//!
//! Invariant: queries and walks include the uncommitted edits of the current *batch*, the group of
//! changes that readers will see at once. A key that the writer is editing is *open*, and its edits
//! are not in the hash map yet. Queries and walks therefore read such a key from its `OpenKey`.
//!
//! # The commit
//!
//! The commit makes the edits of the open keys visible to readers, and updates the table's totals.
//!
//! The *totals* are the table's counts of keys and bytes. A key's entry in the map is
//! *busy* while it has a mark that makes readers wait. A *short* batch has few changes and may make
//! readers wait, and a *long* batch must not.
//!
//! A commit of one key is a single step: the map gets the key's new entry, or the key's collection
//! stops being busy.
//!
//! Several keys must change atomically, although the map changes one slot at a time. Suppose that a
//! batch sets the strings `a` and `b`. No reader may see the new `a` and then the old `b`. There
//! are two mechanisms for this.
//!
//! **Busy marks** serve short batches and direct transactions. The commit marks the strings of `a`
//! and `b` as busy, as open collections already are. It clears the marks once all keys have their
//! new content. Readers wait meanwhile.
//!
//! **Pending entries** serve long batches, for which readers must not wait. All batches of a table
//! without collections count as long.
//!
//! 1. The map gets a *pending* entry for `a` and for `b`. Each has the old entry, the new entry,
//!    and a flag that tells readers which of the two to use.
//! 2. One atomic store sets the flag, which all pending entries of the batch share.
//! 3. The new entries replace the pending ones.
//!
//! Pending entries cost a third more than busy marks. A short batch uses a pending entry only for a
//! key that gains a collection, or whose collection had to be copied because a reader still has a
//! reference to it.
//!
//! Invariant: a reader that has seen one change of a batch sees all of its changes from then on.
//!
//! ## Bags
//!
//! In a *bag*, a key has several values, its *objects*, which a separate index lists
//! (`collections/bag.rs`). A reader must not find an object in the map and miss it in the bag
//! index, or the reverse. So the writer locks the index before a change becomes visible in the map,
//! and unlocks it once the index has the change too. A large batch would block readers for long.
//! Its changes are therefore applied to a copy of the index beforehand, and the commit only swaps
//! the copy in.

mod edit;

use crate::collections::{
    self, BagChanges, BagIndex, ClosedCollection, Collection, CollectionStats, Collections,
    IncomingPage, LargeSlot, OutgoingPage, PageOffer, RangeDeletes, RecordFilter, StoredCollection,
    adjust, owners_in,
};
use crate::heap::Compaction;
use crate::key_usage::{self, RecentUses};
use crate::map::{ItemRef, Map, MapItem, MapWriter, POSITIONS, WalkStep, WriteSlot};
use crate::ordered_index::OrderedIndex;
use crate::reader::Reader;
use crate::record::Record;
use crate::snapshot::{CowSnapshot, OpenSnapshots, SnapshotUnit};
use crate::table_memory::{KeyTotals, TableMemory};
use crate::view::ReadSettings;
use crate::{block, walk};
use edit::{CommitMarker, Journal, OpenKeyList, StoreCursor, TableChanges};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tombolo_core::{
    BatchKind, ChunkPage, Dot, EntryRef, EntryVisitor, Incarnation, KeyCursor, LeaseId,
    MalformedPage, Message, Millis, OriginalWrite, PageChoice, PageRecords, RecordKey, Replacement,
    Store, StoredPage, SyncBody, VersionVector, VisibleOwners, WalkCursor,
};
use tombolo_data::encoding::{
    CollectionType, CounterShard, RecordRole, Subkey, TombstoneRange, TtlRecord,
};
use tombolo_data::{Announcement, Arrivals, Collection as _, Subject};

/// Number of shards of a table's hash map. Each shard grows separately, which bounds the pause of
/// the write that triggers the growth: at ten million records it copies about 80,000 pointers.
pub const SHARDS: usize = 1 << SHARD_BITS;

const SHARD_BITS: u32 = 8;

/// Number of slot groups of the hash map that one step of a walk over the table examines. A group
/// has about five keys, so a step finds about 300 keys.
const GROUPS_PER_STEP: u64 = 64;

/// Maximum total size of the pages in one chunk of a sync, after unpacking them into records.
///
/// A page stores its collection's key only once, and one element may take only three bytes in it.
/// Unpacked, each element has a full copy of the key, so the size limit of a message does not bound
/// this memory. A correct node stays below the limit: it stops filling a chunk at 32 KiB, and the
/// last page unpacks to 6 MiB at most.
const MAX_UNPACKED_CHUNK_BYTES: usize = 16 << 20;

/// A step of a walk continues, if necessary across several shards, until it has examined this many
/// records.
const MIN_STEP_RECORDS: usize = 256;

/// Converts a skipped page into work for [`MIN_STEP_RECORDS`]: this many of its elements count as
/// one examined record. They are cheap, because the walk's caller has read only their dots.
const ELEMENTS_PER_RECORD: usize = 8;

/// The order in which a table can list its keys, which decides the indexes that the store keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KeyOrder {
    /// Hash order, which is arbitrary.
    #[default]
    Hashed,
    /// Byte order. Adding and removing keys costs more, overwriting does not.
    Ordered,
    /// Byte order, for a *bag*: a table in which a key has several values, its *objects*. Each
    /// object is a record, whose key is the user's key followed by bytes that identify the object.
    /// The store keeps a further index, which counts the objects of a key, and finds them by rank,
    /// in logarithmic time.
    Bag,
}

/// The write handle of a table; from [`TableMemory::open`].
///
/// Invariant: each table has exactly one writer. The type is not `Clone`, and every change needs
/// `&mut self`.
pub struct ConcurrentStore {
    records: Arc<TableMemory>,
    writer: MapWriter<Record>,
    /// The kind of the current batch (a group of changes that readers see at once), or `None`
    /// outside of a batch.
    batch: Option<BatchKind>,
    /// The keys that the writer has opened for editing since the last commit, with their edits.
    open: OpenKeyList,
    journal: Journal,
    /// Uncommitted changes that concern the entire table and not one key, such as which owners'
    /// records readers may see.
    at_commit: TableChanges,
    bag_changes: BagChanges,
    compaction_progress: CompactionProgress,
    /// Counts the values that are written under the keys which clients watch with `WATCH`, or are
    /// blocked on.
    arrivals: Arrivals,
    snapshots: OpenSnapshots,
    range_deletes: RangeDeletes,
}

impl ConcurrentStore {
    /// Number of bytes of all values, as [`Reader::bytes`] returns it.
    pub fn bytes(&self) -> usize {
        self.records.bytes.load(Ordering::Relaxed)
    }

    /// Begins a copy-on-write snapshot of the table as it is now, in constant time. The snapshot
    /// fails if it has to preserve more than `memory_limit` bytes that writers have replaced.
    ///
    /// # Panics
    ///
    /// If a batch is open.
    pub fn cow_snapshot(&mut self, unit: SnapshotUnit, memory_limit: usize) -> CowSnapshot {
        assert!(self.batch.is_none(), "a snapshot contains only complete batches");
        self.snapshots.begin(&self.records, unit, memory_limit)
    }

    /// Validates the structure of the pages in a message from a peer or a file.
    ///
    /// # Errors
    ///
    /// If the message has a page that cannot be read, or more pages than any node puts into a
    /// chunk.
    pub fn check_pages(message: &Message) -> Result<(), MalformedPage> {
        let Message::Sync { body: SyncBody::Chunk(chunk), .. } = message else { return Ok(()) };
        if chunk.pages.iter().map(ChunkPage::size).sum::<usize>() > MAX_UNPACKED_CHUNK_BYTES {
            return Err(MalformedPage);
        }
        chunk.pages.iter().try_for_each(|page| IncomingPage::checked(page).map(drop))
    }

    /// Frees the memory of all records that were removed or overwritten.
    ///
    /// Writes do that only in batches, so up to 1 MiB stays allocated after the last write. Call
    /// this function some time after a write, on any thread. It costs a system call if there is
    /// something to free.
    pub fn free_removed(&mut self) {
        self.writer.free_removed();
    }

    /// Returns the entry of `key` in the map, if the key has a collection. If the writer has opened
    /// the key, that collection may be in the middle of an edit, and the caller must not read it.
    #[inline]
    fn stored_collection(&self, key: &[u8]) -> Option<ItemRef<'_, Record>> {
        self.writer.get(key).filter(|entry| entry.is_collection())
    }

    /// Returns the block of memory with the collection `key`, including the uncommitted edits.
    fn current_collection(&self, key: &[u8]) -> Option<Record> {
        match self.opened(key) {
            Some(open) => open.collection.snapshot(),
            None => self.stored_collection(key).as_deref().cloned(),
        }
    }

    /// If the collection `key` has expired at `now`, removes it from the table's count of keys.
    /// Returns the collection's expiry time, but only in the first call for each expiry.
    ///
    /// This uses the committed expiry time, even if the current batch has written another one.
    fn note_deadline(&self, key: &[u8], now: Millis) -> Option<Millis> {
        let entry = self.stored_collection(key)?;
        let counted = match self.opened(key) {
            Some(open) => open.collection.counted()?,
            None => CollectionStats::of_record(&entry),
        };
        let has_string = entry.string().is_some_and(Record::has_value);
        let current = || Collection::at(self.current_collection(key)?, now);
        self.records.collections.note_expiry(key, counted, has_string, now, current)
    }

    /// Implements [`Store::announce_expiry`]: builds the keyspace notification for `records`, the
    /// expired records of some fields of the hash `key`.
    ///
    /// Returns an empty notification if readers did not see these records even before they expired.
    /// Returns `None` if readers still see all these fields, because the fields have other records.
    fn announce_fields(&self, key: &[u8], records: &[&[u8]], time: Millis) -> Option<Vec<u8>> {
        let hash = Collection::at(self.current_collection(key)?, time)?;
        let mut fields = records.iter().filter_map(|it| self.field_in(&hash, it, time)).peekable();
        if fields.peek().is_none() {
            return Some(Vec::new());
        }
        // A field may consist of several records, such as counter shards, and can outlive some of
        // them.
        let is_left = |name| {
            hash.of() == Some(CollectionType::Hash)
                && hash.get(name).is_some_and(|field| field.is_visible(time))
        };
        fields.find(|name| !is_left(name))?;
        let mut is_emptied = hash.of().is_none();
        self.entries(key, &mut |string| is_emptied &= !string.is_visible(time));
        Some(Announcement::of_expired_fields(key, is_emptied))
    }

    /// Returns the name of the field that `record` would be part of at `time` if the record had not
    /// expired. Returns `None` if the record was deleted, or has expired together with the entire
    /// `hash`.
    fn field_in<'r>(&self, hash: &Collection, record: &'r [u8], time: Millis) -> Option<&'r [u8]> {
        let subkey = Subkey::parse(record)?;
        let cutoff = hash.ttl_record().map(|ttl_record| ttl_record.cutoff(time));
        let mut counts = false;
        self.entries(record, &mut |entry| {
            counts |= entry.value.is_some_and(|value| !subkey.is_reset(value))
                && cutoff.is_none_or(|cutoff| cutoff <= entry.original().timestamp.millis())
                && !self.is_cleared(record, &entry);
        });
        counts.then(|| subkey.element_name())
    }

    /// Does one step of a walk from the cursor `from`, and returns the next cursor. The callback
    /// `offer` gets entire pages of collections, and decides for each page whether `visit` must
    /// still get its records. See [`Store::walk_pages`].
    fn walk_step(
        &self,
        from: &WalkCursor,
        offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<WalkCursor> {
        // Pages are not offered during a batch, because taking one can end the step inside a
        // collection, which a walk in a batch must not do.
        let mut offer = offer.filter(|_| self.batch.is_none());
        let examined = Cell::new(0);
        let mut next = Some(from.clone());
        while let Some(at) = next.take_if(|_| examined.get() < MIN_STEP_RECORDS) {
            next = self.walk_entries(&at, &examined, offer.as_deref_mut(), visit);
        }
        // `walk_entries` has skipped the keys that the current batch has opened. Visit those that
        // belong to this step now, with their uncommitted edits. Their order within the step does
        // not matter, because a walk during a batch never continues after the commit.
        for open in &self.open.keys {
            let cursor = walk::cursor_at(self.records.map.position_of_hash(open.hash));
            if cursor >= from.position && next.as_ref().is_none_or(|next| cursor < next.position) {
                walk_string(open.string.as_ref(), visit);
                let collection = StoredCollection::of(open.collection.snapshot().as_ref());
                collection.walk(RecordFilter::All, None, |key, versions| {
                    versions.iter().for_each(|version| visit(key, version.entry()));
                    ControlFlow::Continue(())
                });
            }
        }
        next
    }

    /// Passes all versions of all records under `key` to `visit`, until `visit` breaks.
    fn walk_records_of(&self, key: &[u8], visit: &mut EntryVisitor<'_>) -> ControlFlow<()> {
        let open = self.opened(key);
        let entry = if open.is_none() { self.writer.get(key) } else { None };
        let string = open.map_or_else(|| entry.as_deref()?.string(), |open| open.string.as_ref());
        string.into_iter().flat_map(Record::versions).try_for_each(|it| visit(key, it.entry()))?;
        let edited = open.and_then(|open| open.collection.snapshot());
        let collection =
            StoredCollection::of(edited.as_ref().or_else(|| entry.as_deref()?.collection()));
        let mut flow = ControlFlow::Continue(());
        collection.walk(RecordFilter::All, None, |record, versions| {
            flow?;
            flow = versions.iter().try_for_each(|version| visit(record, version.entry()));
            flow
        });
        flow
    }

    /// Visits the next few key entries of the map, except those of the keys that the writer has
    /// opened for editing. Adds the number of examined records to `examined`, and returns the next
    /// cursor.
    fn walk_entries(
        &self,
        from: &WalkCursor,
        examined: &Cell<usize>,
        mut offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<WalkCursor> {
        let is_closed = |entry: &Record| self.opened(entry.key()).is_none();
        let step = self.writer.step(walk::position(from.position)?);
        let entries: Vec<_> = step.items.map(|(_, entry)| entry).collect();
        // If the map's step has only strings, it is short enough to visit completely. That saves
        // sorting its entries.
        if from.after.is_none() && !entries.iter().any(|entry| entry.is_collection()) {
            examined.update(|count| count + entries.len());
            let closed = entries.iter().filter(|entry| is_closed(entry));
            closed.for_each(|entry| walk_string(entry.string(), visit));
            return step.next.and_then(walk::next_cursor).map(WalkCursor::at);
        }
        walk::resume(&self.records.map, from, |entry, after| {
            if !is_closed(entry) {
                return ControlFlow::Continue(());
            }
            let last = self.walk_entry(entry, after, examined, offer.as_deref_mut(), visit);
            if examined.get() < MIN_STEP_RECORDS {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(last)
            }
        })
    }

    /// Visits the records of one key that follow the record `after`. Returns the last record that
    /// was visited, if the step has ended within the key.
    fn walk_entry(
        &self,
        entry: &Record,
        after: Option<Subkey<'_>>,
        examined: &Cell<usize>,
        offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<Box<[u8]>> {
        let is_enough_after = |records: usize| {
            examined.update(|count| count + records);
            examined.get() >= MIN_STEP_RECORDS
        };
        let mut offer = offer.map(|offer| {
            move |page: &OutgoingPage<'_>| {
                let records = match offer(page) {
                    PageChoice::VisitRecords => return PageChoice::VisitRecords,
                    PageChoice::Skip => 1 + page.len() / ELEMENTS_PER_RECORD,
                    PageChoice::SkipAndPause => MIN_STEP_RECORDS,
                };
                if is_enough_after(records) { PageChoice::SkipAndPause } else { PageChoice::Skip }
            }
        });
        if after.is_none() && entry.string().is_some() {
            is_enough_after(1);
            walk_string(entry.string(), visit);
        } else if let Some(offer) = offer.as_mut().filter(|_| after.is_none())
            && let Some(page) = entry.collection().and_then(StoredCollection::entire_page)
            && offer(&page) != PageChoice::VisitRecords
        {
            return None;
        }
        let offer = offer.as_mut().map(|offer| offer as PageOffer<'_, '_>);
        StoredCollection::of(entry.collection()).walk_leaves(
            RecordFilter::All,
            after,
            offer,
            |key, versions| {
                versions.iter().for_each(|version| visit(key, version.entry()));
                let stops = is_enough_after(1) && self.batch.is_none();
                if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        )
    }

    /// Does one step of a compaction: moves some records out of the sparsely used parts of the heap
    /// that `compaction` is emptying. `from` is 0 for the first step. Returns the `from` of the
    /// next step, or `None` at the end.
    pub fn compact(&mut self, from: u64, compaction: &mut Compaction) -> Option<u64> {
        block::clear_cache();
        if self.move_pages(compaction) {
            return Some(from);
        }
        if from >= POSITIONS {
            return None;
        }
        let map = &mut self.writer;
        map.move_slots(from, |slots| compaction.moves(slots));
        let WalkStep { items, next } = map.step(from);
        let mut copies: Vec<Record> = Vec::new();
        for (_, old) in items {
            self.compaction_progress.keys.extend(LargeSlot::of(&old).map(|_| old.key().into()));
            copies.extend(old.moved(compaction));
        }
        copies.iter().for_each(|copy| map.slot(copy.key()).put(copy.clone()));
        let next = next.unwrap_or(POSITIONS);
        if next >= POSITIONS {
            // The map is done. The remaining steps move the pages of two indexes: that of the
            // collections' expiry times, and that of a bag's objects.
            map.free_removed();
            self.compaction_progress.deadlines = Some(0);
            self.compaction_progress.bag = Some((0, 0));
        }
        Some(next)
    }

    /// Does one step of a compaction in the next waiting tree of pages, which belongs to a large
    /// collection or to an index. Returns false if no tree is waiting.
    fn move_pages(&mut self, compaction: &mut Compaction) -> bool {
        let CompactionProgress { keys, within, deadlines, bag } = &mut self.compaction_progress;
        if let Some(key) = keys.last() {
            let found = self.writer.get(key);
            let next = found
                .as_deref()
                .and_then(LargeSlot::of)
                .and_then(|it| it.compact(*within, compaction));
            *within = next.unwrap_or_default();
            keys.pop_if(|_| next.is_none());
            return true;
        }
        if let Some((position, index)) = bag.zip(self.records.bag.as_ref()) {
            *bag = index.lock_for_change().compact(position, compaction);
            return true;
        }
        let Some(rank) = *deadlines else { return false };
        *deadlines = self.records.collections.compact(rank, compaction);
        true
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
        TableMemory::open(KeyOrder::Hashed, 0).0
    }
}

impl Store for ConcurrentStore {
    fn entries(&self, record: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.versions(&Subkey::locate(record), visit);
    }

    #[inline]
    fn locate(encoded: &[u8]) -> RecordKey<'_> {
        Subkey::locate(encoded)
    }

    #[inline]
    fn open_key<'s>(&'s mut self, key: &'s [u8]) -> impl KeyCursor + 's {
        StoreCursor::new(self, key)
    }

    #[inline]
    fn begin(&mut self, kind: BatchKind) {
        debug_assert!(self.batch.is_none(), "batches do not overlap");
        self.batch = Some(kind);
    }

    #[inline]
    fn can_roll_back(&self) -> bool {
        true
    }

    #[inline]
    fn savepoint(&self) -> usize {
        self.journal.len()
    }

    fn roll_back(&mut self, savepoint: usize) {
        debug_assert_eq!(self.batch, Some(BatchKind::Direct), "no other batch has a journal");
        self.journal.undo(savepoint, &mut self.open, &mut self.range_deletes);
    }

    #[inline]
    fn commit(&mut self) {
        self.commit_open_keys();
    }

    #[inline]
    fn note_change(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.arrivals.note(key, value);
    }

    fn reindex_step(&mut self, limit: usize) -> bool {
        self.records.bag.as_ref().is_some_and(|bag| bag.reindex_step(&*self.records, limit))
    }

    fn growth<'a>(
        &self,
        changes: &[Replacement<'a>],
        structure: &mut dyn FnMut(&[u8], i64),
    ) -> i64 {
        let collection =
            |change: &Replacement<'a>| Subkey::parse(change.key).map(|subkey| subkey.key);
        let growth = |run: &[Replacement<'a>]| {
            let Some(key) = collection(&run[0]) else {
                return run.iter().map(|change| change.growth_as_record(self)).sum();
            };
            let (certain, beside) = collections::growth(self.current_collection(key), run);
            structure(key, beside);
            certain
        };
        let runs = changes.chunk_by(|one, other| collection(one) == collection(other));
        runs.map(growth).chain(changes.iter().map(|change| self.bag_index_growth(change))).sum()
    }

    fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        &self.range_deletes.tombstones
    }

    fn tombstone_range(&self, tombstone: &[u8]) -> VersionVector {
        let range = Subkey::parse(tombstone)
            .map(|subkey| TombstoneRange::parse(subkey.name))
            .unwrap_or_default();
        range.dots().map(|dot| (dot.origin, dot.seq)).collect()
    }

    fn is_cleared(&self, key: &[u8], entry: &EntryRef<'_>) -> bool {
        let Some(subkey) = Subkey::parse(key) else { return false };
        if let Some(open) = self.opened(subkey.key) {
            return open.collection.is_cleared(subkey, entry);
        }
        let found = self.stored_collection(subkey.key);
        found.as_deref().and_then(LargeSlot::of).is_some_and(|slot| slot.is_cleared(subkey, entry))
    }

    fn may_hide_others(&self, key: &[u8]) -> bool {
        Subkey::parse(key).is_some_and(|subkey| subkey.role == RecordRole::Ttl)
    }

    fn key_gaining_from<'k>(&self, key: &'k [u8], value: &[u8]) -> Option<&'k [u8]> {
        Subject::arrival(key, value)
    }

    fn ttl_record_of(&self, key: &[u8]) -> Option<Box<[u8]>> {
        let element = Subkey::parse(key).filter(|subkey| subkey.role.of().is_some())?;
        Some(Subkey::ttl(element.key).to_bytes().into())
    }

    fn ttl_record_showing(
        &self,
        key: &[u8],
        of: &EntryRef<'_>,
        at: Millis,
    ) -> Option<(Dot, OriginalWrite)> {
        let (value, dot, creation) =
            TtlRecord::effective(self, key).filter(|it| at < it.0.deadline)?;
        (value.cutoff(at) <= of.original().timestamp.millis()).then_some((dot, creation))
    }

    fn winner_of(&self, ttl_record: &[u8]) -> Option<Dot> {
        TtlRecord::winner(self, ttl_record)
    }

    fn reset_beside(&self, key: &[u8], value: &[u8]) -> Option<Dot> {
        CounterShard::latest_reset(self, key).filter(|_| !CounterShard::is_frozen(value))
    }

    fn hides_elements(&self, ttl_record: &[u8], time: Millis) -> bool {
        let found =
            Subkey::parse(ttl_record).and_then(|subkey| self.current_collection(subkey.key));
        found.is_some_and(|found| collections::hides_elements(&found, time))
    }

    fn ttl_record_replaced_by(&self, key: &[u8]) -> Option<Box<[u8]>> {
        let has_collection = || self.stored_collection(key).is_some();
        match Subkey::parse(key) {
            Some(_) => self.may_hide_others(key).then(|| key.into()),
            None => has_collection().then(|| Subkey::ttl(key).to_bytes().into()),
        }
    }

    fn note_expiry(&mut self, ttl_record: &[u8], time: Millis) -> bool {
        let Some(Subkey { key, .. }) = Subkey::parse(ttl_record) else { return false };
        let Some(deadline) = self.note_deadline(key, time) else { return false };
        // Report that the key has expired, unless the key also has a string that was still visible
        // just before the collection's deadline. A string that expired earlier does not keep the
        // key alive, although it may still be stored.
        let last = Millis(deadline.0.saturating_sub(1));
        let mut is_alone = true;
        self.entries(key, &mut |string| is_alone &= !string.is_visible(last));
        is_alone
    }

    fn key_of(record: &[u8]) -> &[u8] {
        Subject::of(record).key
    }

    fn is_field(record: &[u8]) -> bool {
        Subkey::parse(record).is_some_and(|subkey| subkey.role.of() == Some(CollectionType::Hash))
    }

    fn announced_keys(announcements: &[u8]) -> Vec<&[u8]> {
        Announcement::all_in(announcements).map(|it| it.key).collect()
    }

    fn announce_expiry(&self, hash: &[u8], records: &[&[u8]], time: Millis) -> Option<Vec<u8>> {
        self.announce_fields(hash, records, time)
    }

    fn take_cleared(&mut self) -> Option<Box<[u8]>> {
        self.range_deletes.take()
    }

    fn show_owners(&mut self, owners: Option<&VisibleOwners>, toggled: &[Incarnation]) {
        self.at_commit.owners = Some(owners.cloned().map(Arc::new));
        if self.records.bag.is_some() {
            self.bag_changes.note_owners(toggled);
        }
        if self.batch.is_none() {
            self.commit_open_keys();
        }
    }

    fn show_hidden_keys(&mut self, count: Option<usize>) {
        let count = count.unwrap_or(usize::MAX);
        if self.batch.is_some() {
            self.at_commit.hidden_keys = Some(count);
        } else {
            self.records.hidden_keys.store(count, Ordering::Relaxed);
        }
    }

    fn show_catching_up(&mut self, is_catching_up: bool) {
        self.records.is_catching_up.store(is_catching_up, std::sync::atomic::Ordering::SeqCst);
    }

    fn walk(
        &self,
        from: &WalkCursor,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        self.walk_step(from, None, visit)
    }

    fn walk_pages(
        &self,
        from: &WalkCursor,
        offer: &mut dyn FnMut(&dyn StoredPage) -> PageChoice,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        self.walk_step(from, Some(&mut |page| offer(page)), visit)
    }

    fn rebase_page(page: &mut ChunkPage, first: &EntryRef<'_>) {
        collections::rebase_page(page, first);
    }

    fn unpack_page(page: &ChunkPage, records: &mut PageRecords) -> Result<(), MalformedPage> {
        IncomingPage::checked(page)?.unpack(records)
    }

    fn walk_key(&self, key: &[u8], visit: &mut EntryVisitor<'_>) -> ControlFlow<()> {
        self.walk_records_of(key, visit)
    }
}

impl TableMemory {
    /// Creates the store of an empty table. Returns its write handle and its read handle.
    ///
    /// The `seed` decides the order of a scan, so that a cursor is valid for every table with the
    /// same seed. The seed should be secret: an attacker who knows it can find keys that slow the
    /// table down.
    pub fn open(order: KeyOrder, seed: u64) -> (ConcurrentStore, Reader) {
        key_usage::reset_random();
        let (writer, map) = Map::open(SHARD_BITS, seed, GROUPS_PER_STEP);
        let index = (order != KeyOrder::Hashed).then(OrderedIndex::default);
        let records = Arc::new(TableMemory {
            commits: 0.into(),
            is_catching_up: false.into(),
            hidden_keys: 0.into(),
            strings: 0.into(),
            keys_with_siblings: 0.into(),
            changes: 0.into(),
            collections: Collections::new(Arc::clone(&map)),
            map,
            index,
            bag: (order == KeyOrder::Bag).then(BagIndex::default),
            settings: ReadSettings::default(),
            bytes: AtomicUsize::default(),
            uses: RecentUses::default(),
        });
        let store = ConcurrentStore {
            records: Arc::clone(&records),
            writer,
            batch: None,
            open: OpenKeyList::default(),
            journal: Journal::default(),
            at_commit: TableChanges::default(),
            bag_changes: BagChanges::default(),
            compaction_progress: CompactionProgress::default(),
            arrivals: Arrivals::default(),
            snapshots: OpenSnapshots::default(),
            range_deletes: RangeDeletes::default(),
        };
        (store, Reader::new(records))
    }

    /// Commits a key that has no collection: replaces its entry by `string`, and updates the
    /// totals. Returns whether the key had a value before, and whether it has one now.
    #[inline(always)]
    pub(crate) fn publish_string(
        &self,
        slot: WriteSlot<'_, Record>,
        key: &[u8],
        string: Option<Record>,
    ) -> [bool; 2] {
        let before = KeyTotals::new(slot.get().as_deref(), None);
        let after = KeyTotals::new(string.as_ref(), None);
        self.count_change();
        slot.set(string);
        self.account(key, before, after);
        self.count_change();
        [before.has_string(), after.has_string()]
    }
}

/// The trees of pages that a compaction still has to move. A tree can be large, so it takes several
/// steps.
#[derive(Default)]
struct CompactionProgress {
    /// The keys of the large collections whose pages must still be moved. The last one is in
    /// progress.
    keys: Vec<Box<[u8]>>,
    /// Where to continue in the collection that is in progress: the index of one of its trees, and
    /// the index of an element in that tree.
    within: (usize, usize),
    /// The element at which to continue in the index of the collections' expiry times. `None`
    /// unless that index still has to be moved.
    deadlines: Option<usize>,
    /// Where to continue in the index of a bag's objects, in the same form as `within`. `None`
    /// unless that index still has to be moved.
    bag: Option<(usize, usize)>,
}

type Visitor<'s> = dyn FnMut(&[u8], EntryRef<'_>) + 's;

fn walk_string(string: Option<&Record>, visit: &mut Visitor<'_>) {
    let versions = string.into_iter().flat_map(Record::versions);
    versions.for_each(|version| visit(version.key(), version.entry()));
}

/// Approximate bytes that one object (value) of a bag takes in the bag's index, in addition to the
/// value itself and three copies of its record's key.
const INDEX_OVERHEAD: usize = 60;

/// The commit.
impl ConcurrentStore {
    /// Makes all edits since the last commit visible, and ends the batch if there is one.
    pub(crate) fn commit_open_keys(&mut self) {
        self.open.close_unchanged();
        if self.open.keys.len() > 1 || self.at_commit.owners.is_some() {
            self.publish_together();
        } else {
            self.with_bag_index(ConcurrentStore::publish_one);
        }
        self.batch = None;
        self.open.clear();
        self.journal.clear();
        if let Some(count) = self.at_commit.hidden_keys.take() {
            self.records.hidden_keys.store(count, Ordering::Relaxed);
        }
        if !self.at_commit.index_removals.is_empty() {
            self.apply_index_removals();
        }
    }

    /// Removes the records in `at_commit.index_removals` from the table's sorted index of keys,
    /// except those that have a value after the commit.
    #[cold]
    fn apply_index_removals(&mut self) {
        for record in mem::take(&mut self.at_commit.index_removals) {
            let mut has_value = false;
            self.entries(&record, &mut |entry| has_value |= entry.value.is_some());
            if let Some(index) = self.records.index.as_ref().filter(|_| !has_value) {
                index.remove(&record);
            }
        }
    }

    /// Commits when at most one key was edited. The two usual cases are inlined: the key has no
    /// collection, or its collection was edited in place and only the collection's size in bytes
    /// has changed.
    #[inline(always)]
    fn publish_one(&mut self) {
        let Some(open) = self.open.keys.first_mut() else { return };
        if open.collection.is_absent() {
            let key = &self.open.key_bytes[open.bytes.clone()];
            let slot = self.writer.slot_hashed(open.hash, key);
            self.records.publish_string(slot, key, open.string.take());
        } else if !open.is_string_changed
            && let Some([before, after]) = open.collection.accept_resizing()
        {
            self.records.count_change();
            adjust(&self.records.bytes, before, after);
            open.collection.release_unchanged();
            self.records.count_change();
        } else {
            self.publish_entry();
        }
    }

    /// The general case of [`ConcurrentStore::publish_one`].
    #[inline(never)]
    fn publish_entry(&mut self) {
        self.records.count_change();
        self.records.collections.begin_commit();
        let closed = self.close_key(0);
        self.release_key(closed);
        self.records.collections.end_commit();
        self.records.count_change();
    }

    /// Commits several keys atomically. If the batch changes which owners' records readers may see,
    /// that change takes effect at the same moment.
    #[inline(never)]
    fn publish_together(&mut self) {
        self.prepare_bag_commit();
        // A bag cannot mark its keys as busy. A reader of a bag looks up records while it has the
        // lock of the bag index. It would wait for a busy key, while this commit waits for that
        // lock.
        let is_short = matches!(self.batch, Some(BatchKind::Short | BatchKind::Direct))
            && self.records.bag.is_none();
        // A read of several keys is retried if it overlaps a commit, and in the end takes the
        // table's lock. To keep that window short, a long batch increments the `commits` counter
        // only later, after it has updated the totals.
        if is_short {
            self.records.count_commit();
        }
        self.records.collections.begin_commit();
        let mut is_committed = None;
        let mut busy_keys = Vec::new();
        for number in 0..self.open.keys.len() {
            if is_short && self.open.keys[number].collection.is_absent() {
                self.store_busy_string(number);
                continue;
            }
            let mut closed = self.close_key(number);
            self.store_pending(&mut closed, &mut is_committed);
            if closed.entry.is_some() || closed.collection.is_lent() {
                busy_keys.push(closed);
            } else {
                self.release_key(closed);
            }
        }
        self.with_bag_index(|store| {
            if !is_short {
                store.records.count_commit();
            }
            if let Some(owners) = store.at_commit.owners.take() {
                store.records.settings.show_owners(owners);
            }
            is_committed.inspect(|flag| flag.store(true, Ordering::Release));
            busy_keys.into_iter().for_each(|closed| store.release_key(closed));
            if is_short {
                store.release_busy_strings();
            }
            store.records.count_commit();
        });
        for open in self.open.keys.iter().filter(|open| open.marker == Some(CommitMarker::Pending))
        {
            let key = &self.open.key_bytes[open.bytes.clone()];
            let slot = self.writer.slot_hashed(open.hash, key);
            let entry = slot.get().and_then(|pending| pending.shown().map(Record::for_map));
            slot.set(entry);
        }
        self.records.collections.end_commit();
    }

    /// Puts a [pending](Record::pending) entry for the key `closed` into the map. It shows the
    /// key's old entry to readers until `flag` is set, and then the new entry. Does nothing if the
    /// key needs no new entry, or if its old entry is marked as busy, so that readers are waiting
    /// anyway.
    #[inline]
    fn store_pending(&mut self, closed: &mut ClosedKey, flag: &mut Option<Arc<AtomicBool>>) {
        if closed.entry.is_none() {
            return;
        }
        let open = &mut self.open.keys[closed.number];
        let key = &self.open.key_bytes[open.bytes.clone()];
        let slot = self.writer.slot_hashed(open.hash, key);
        let before = slot.get();
        if before.as_deref().is_some_and(Record::is_busy) {
            return;
        }
        let before = before.as_deref().cloned();
        let after = closed.entry.take().flatten();
        if before.is_some() || after.is_some() {
            open.marker = Some(CommitMarker::Pending);
            slot.put(Record::pending(key, before, after, flag.get_or_insert_default()));
        }
    }

    /// Commits an edited key that has no collection, and updates the table's totals. The key's
    /// string stays marked as busy, so that readers wait until all keys of the batch are committed.
    #[inline]
    fn store_busy_string(&mut self, number: usize) {
        let open = &mut self.open.keys[number];
        let key = &self.open.key_bytes[open.bytes.clone()];
        let slot = self.writer.slot_hashed(open.hash, key);
        let old = slot.get();
        let after = KeyTotals::new(open.string.as_ref(), None);
        self.records.account(key, KeyTotals::new(old.as_deref(), None), after);
        open.marker = Some(CommitMarker::Busy);
        match &open.string {
            Some(string) => {
                string.set_busy(true);
                slot.put(string.clone());
            }
            None => old.iter().for_each(|old| old.set_busy(true)),
        }
    }

    /// Clears the marks of [`ConcurrentStore::store_busy_string`], and removes the deleted strings
    /// from the map.
    #[inline]
    fn release_busy_strings(&mut self) {
        for open in self.open.keys.iter().filter(|open| open.marker == Some(CommitMarker::Busy)) {
            let key = &self.open.key_bytes[open.bytes.clone()];
            match &open.string {
                Some(string) => string.set_busy(false),
                None => self.writer.slot_hashed(open.hash, key).remove(),
            }
        }
    }

    /// Finishes the edits of an open key, and updates the table's totals. Readers do not see the
    /// result before [`ConcurrentStore::release_key`].
    #[inline(always)]
    fn close_key(&mut self, number: usize) -> ClosedKey {
        let open = &mut self.open.keys[number];
        let key = &self.open.key_bytes[open.bytes.clone()];
        let mut collection = open.collection.close();
        let [old_stats, new_stats] = collection.stats_change;
        let after = KeyTotals::new(open.string.as_ref(), new_stats);
        let (before, replacement) = if open.is_string_changed {
            let old = self.writer.get_hashed(open.hash, key);
            let before = KeyTotals::new(old.as_deref().and_then(Record::string), old_stats);
            (before, Some(collection.take_record()))
        } else {
            (KeyTotals::new(open.string.as_ref(), old_stats), collection.replacement.take())
        };
        self.records.account(key, before, after);
        let entry = replacement.map(|record| Record::key_entry(open.string.take(), record));
        ClosedKey { number, collection, entry }
    }

    /// Stores the key's new entry in the map if there is one, and lets the key's readers continue.
    #[inline(always)]
    fn release_key(&mut self, ClosedKey { number, collection, entry }: ClosedKey) {
        if let Some(entry) = entry {
            let open = &self.open.keys[number];
            let key = &self.open.key_bytes[open.bytes.clone()];
            self.writer.slot_hashed(open.hash, key).set(entry);
        }
        let copied = collection.release();
        if copied > 0 {
            self.snapshots.pin(copied);
        }
    }

    /// Returns true if the table is a bag (a table with several values, or *objects*, for each
    /// key), and `record` stores one of those objects. The other records of a bag are the internal
    /// ones of client leases.
    #[inline]
    fn is_object(&self, record: &[u8]) -> bool {
        self.records.bag.is_some() && !record.starts_with(&LeaseId::RECORDS)
    }

    /// In a bag, remembers the owners of the versions of `record` before an edit. The bag's index
    /// lists the records of each owner, and the commit must update those lists.
    #[inline(never)]
    pub(crate) fn note_bag_change(&mut self, record: &[u8]) {
        if self.is_object(record) {
            let before = owners_in(&|visit| self.entries(record, visit));
            self.bag_changes.note_record(record, before);
        }
    }

    /// Calls `publish`, which makes the edited keys visible. In a bag, this happens under the lock
    /// of the bag index, and the index is updated before the lock is released.
    #[inline(always)]
    fn with_bag_index(&mut self, publish: impl FnOnce(&mut Self)) {
        let records = self.records.bag.is_some().then(|| Arc::clone(&self.records));
        let state = records.as_ref().and_then(|it| Some(it.bag.as_ref()?.lock_for_change()));
        publish(self);
        if let Some(mut state) = state {
            let replaced = mem::take(&mut self.bag_changes).apply(&mut state, &*self.records);
            // Freeing a replaced index can take long, so release the lock first.
            drop(state);
            drop(replaced);
        }
    }

    /// If the table is a bag and the batch is large, applies the batch's changes to a copy of the
    /// bag's index. The commit then only swaps the copy in, so readers wait only briefly.
    fn prepare_bag_commit(&mut self) {
        let Some(index) = &self.records.bag else { return };
        let mut changes = mem::take(&mut self.bag_changes);
        changes.prepare(index, &*self.records, &*self);
        self.bag_changes = changes;
    }

    /// Estimates the bytes by which a change makes the index of a bag grow.
    fn bag_index_growth(&self, change: &Replacement<'_>) -> i64 {
        if !self.is_object(change.key) {
            return 0;
        }
        let size = |entry: &EntryRef<'_>| {
            entry.value.map(|value| 3 * change.key.len() + value.len() + INDEX_OVERHEAD)
        };
        let mut before = None;
        let mut after = change.new.iter().filter_map(size).max();
        self.entries(change.key, &mut |entry| {
            before = before.max(size(&entry));
            after = after.max(size(&entry).filter(|_| !change.gone.contains(&entry.dot)));
        });
        after.unwrap_or(0) as i64 - before.unwrap_or(0) as i64
    }
}

/// A key whose edits are finished, and that the commit has not shown to readers yet.
struct ClosedKey {
    number: usize,
    collection: ClosedCollection,
    /// The change of the map: `None` to keep the key's entry, `Some(None)` to remove it, or the new
    /// entry.
    entry: Option<Option<Record>>,
}
