//! Captures: a table as it was at one moment, read while writers go on.
//!
//! A capture walks the keys in the order of their positions. Before the writer first changes a key
//! that the walk has not passed, it hands the key's content to the capture, and the walk skips that
//! key. So the capture yields each key once, unchanged. Records and pages are shared, so nothing is
//! copied until the writer changes a page that the capture still has.
//!
//! The walk needs no lock of the table: a key that it reads has not changed, and cannot change
//! while the walk holds the capture's lock. That lock comes before those of large collections.
//! The walk never waits for a busy entry, because it skips the keys that have changed.
//!
//! A capture also keeps the policy and the visible owners of its moment. If a lease ends while a
//! backup is being read, the backup still has all records of that lease, and not only some.

pub(crate) mod export;

use crate::collections::{Collection, OutgoingPage, RecordFilter, StoredCollection};
use crate::record::Record;
use crate::table_memory::TableMemory;
use crate::view::ReadSettings;
use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tombolo_core::{ChunkPage, EntryRef, LeaseId, Millis, PageChoice, StoredPage};
use tombolo_data::encoding::{PartKey, RESERVED_PREFIX};
use tombolo_data::time::ClockOffset;
use tombolo_data::{Value, stored};
use xxhash_rust::xxh3::xxh3_64;

/// The position behind all keys.
const END: u128 = 1 << 64;

/// Number of a collection's records after which [`SnapshotKey::step`] ends.
const STEP_RECORDS: usize = 256;

/// Bytes of records after which a step of the walk ends.
const STEP_BYTES: usize = 1 << 20;

/// Bytes that a capture needs to remember a key, or to queue its content.
const OVERHEAD: usize = 32;

/// The unit in which a capture yields a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotUnit {
    /// Every record by itself, also those that readers do not see.
    Records,
    /// Every key as users know it, with all members of its collection.
    Keys,
}

/// Error of a capture whose reader fell so far behind the writers that it exceeded its memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotOverrun;

/// The content of one key at the moment of a capture.
pub struct SnapshotKey {
    record: Option<Record>,
    collection: Option<StoredCollection>,
}

impl SnapshotKey {
    /// Takes the content of a key entry.
    fn new(records: &TableMemory, entry: &Record) -> SnapshotKey {
        let collection = records.map.collection_in(entry).map(|it| StoredCollection::of(Some(&it)));
        SnapshotKey { record: entry.string().cloned(), collection }
    }

    /// The key. `None` if it held nothing.
    fn key(&self) -> Option<&[u8]> {
        self.record
            .as_ref()
            .map(Record::key)
            .or_else(|| Some(self.collection.as_ref()?.record()?.key()))
    }

    /// Bytes that the content keeps from being freed, without the pages of a large collection.
    fn size(&self) -> usize {
        let collection = self.collection.as_ref().and_then(StoredCollection::record);
        OVERHEAD + self.record.iter().chain(collection).map(Record::size).sum::<usize>()
    }

    /// Passes some records to `visit`, each with all its entries: first the string, then those of
    /// the collection that follow the record `after`. Passes entire pages to `visit_page` instead
    /// where that is possible. Returns the last record, if more may follow.
    pub(crate) fn step(
        &self,
        after: Option<&[u8]>,
        mut visit_page: impl FnMut(ChunkPage),
        mut visit: impl FnMut(&[u8], &[EntryRef<'_>]),
    ) -> Option<Box<[u8]>> {
        if let Some(record) = self.record.as_ref().filter(|_| after.is_none()) {
            visit(record.key(), &record.versions().iter().map(Record::entry).collect::<Vec<_>>());
        }
        let collection = self.collection.as_ref()?;
        if let Some(page) = collection.record().and_then(StoredCollection::entire_page)
            && self.record.is_none()
        {
            visit_page(page.to_chunk_page());
            return None;
        }
        let mut records = 0;
        let mut bytes = 0;
        let offer = &mut |page: &OutgoingPage<'_>| {
            visit_page(page.to_chunk_page());
            PageChoice::SkipAndPause
        };
        let after = after.and_then(PartKey::parse);
        collection.walk_leaves(RecordFilter::All, after, Some(offer), |key, versions| {
            let entries: Vec<_> = versions.iter().map(|version| version.entry()).collect();
            visit(key, &entries);
            records += 1;
            bytes +=
                key.len() + entries.iter().flat_map(|it| it.value).map(<[u8]>::len).sum::<usize>();
            let goes_on = records < STEP_RECORDS && bytes < STEP_BYTES;
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }
}

/// A table as it was at one moment; from [`ConcurrentStore::cow_snapshot`]. It yields each key
/// once, in no order. Dropping it ends the capture.
///
/// [`ConcurrentStore::cow_snapshot`]: crate::ConcurrentStore::capture
pub struct CowSnapshot {
    records: Arc<TableMemory>,
    /// The policy and the visible owners at the moment of the capture.
    settings: ReadSettings,
    unit: SnapshotUnit,
    state: Arc<Mutex<SnapshotState>>,
}

/// The state of a capture, which its reader shares with the table's writer.
struct SnapshotState {
    unit: SnapshotUnit,
    /// The position up to which the walk has passed the keys.
    passed: u128,
    /// True if the reader keeps all records that it gets. Every record that a writer replaces then
    /// counts against `memory_limit` until the capture ends, also one that the walk has passed.
    reader_keeps_records: bool,
    /// The keys that have changed: the position and a second hash of each. Those that the walk has
    /// passed are here only with `reader_keeps_records`.
    changed: BTreeSet<(u64, u64)>,
    /// Content that waits for the reader, each with its share of `queued`.
    ready: VecDeque<(SnapshotKey, usize)>,
    /// Bytes of the content that the writer has handed over.
    queued: usize,
    /// Bytes of replaced pages and records that the reader may still have.
    pinned: usize,
    /// Limit of the bytes that the capture holds.
    memory_limit: usize,
    is_overrun: bool,
}

impl Iterator for CowSnapshot {
    type Item = Result<SnapshotKey, SnapshotOverrun>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let mut state = lock(&self.state);
            if state.is_overrun {
                return Some(Err(SnapshotOverrun));
            }
            // Content that was handed over goes first, because only that takes memory.
            if let Some((content, size)) = state.ready.pop_front() {
                state.queued -= size;
                if state.reader_keeps_records {
                    state.pinned += size;
                }
                return Some(Ok(content));
            }
            debug_assert_eq!(state.queued, 0, "the queue gives back what it was counted with");
            if !state.reader_keeps_records {
                state.pinned = 0;
            }
            let from = u64::try_from(state.passed).ok()?;
            state.walk(&self.records, from);
        }
    }
}

impl CowSnapshot {
    /// Passes what readers saw of `content` at the time `now` to `visit`: keys with their values.
    /// With [`SnapshotUnit::Keys`] that is one key at most. With [`SnapshotUnit::Records`] all are
    /// strings. `offset` is that of the table's time.
    pub fn for_each_value(
        &self,
        content: SnapshotKey,
        now: Millis,
        offset: ClockOffset,
        mut visit: impl FnMut(&[u8], Value<'_>),
    ) {
        let context = self.settings.context(|| now);
        let mut show = |key: &[u8], string: Option<EntryRef<'_>>, found| {
            stored::value(string, found, now, offset, |value| {
                if !value.is_missing() {
                    visit(key, value);
                }
            });
        };
        let Some(key) = content.key().filter(|key| !is_of_lease(key)) else { return };
        let mut collection = None;
        match &content.collection {
            Some(stored) if self.unit == SnapshotUnit::Keys => {
                collection = Collection::captured(stored.clone(), now).map(|it| Arc::new(it) as _);
            }
            Some(stored) => drop(stored.walk(RecordFilter::All, None, |key, versions| {
                context.with_visible_part(key, versions, |entry| show(key, Some(entry), None));
                ControlFlow::Continue(())
            })),
            None => {}
        }
        context.with_visible(key, content.record.as_ref(), |string| show(key, string, collection));
    }
}

impl SnapshotState {
    /// Does the step of the walk that begins at the position `from`.
    fn walk(&mut self, records: &TableMemory, from: u64) {
        let pin = records.map.pin();
        let step = pin.step(from);
        let mut end = step.next.map_or(END, u128::from);
        let mut found: Vec<_> = step.items.collect();
        // A changed entry may be busy, and its writer may be waiting for the capture's lock.
        found
            .retain(|(position, entry)| !self.changed.contains(&(*position, xxh3_64(entry.key()))));
        found.sort_unstable_by(|(a, one), (b, other)| (a, one.key()).cmp(&(b, other.key())));
        let mut bytes = 0;
        let mut last = from;
        for (position, entry) in found {
            if bytes >= STEP_BYTES && position != last {
                end = position.into();
                break;
            }
            last = position;
            let mut content = SnapshotKey::new(records, &entry);
            if self.unit == SnapshotUnit::Keys && entry.key().starts_with(&RESERVED_PREFIX) {
                content.record = None;
            }
            if content.key().is_some() {
                bytes += content.size();
                self.ready.push_back((content, 0));
            }
        }
        assert!(end > self.passed, "every step of the walk advances");
        self.passed = end;
        if self.reader_keeps_records {
            return;
        }
        while self.changed.first().is_some_and(|(position, _)| u128::from(*position) < end) {
            self.changed.pop_first();
        }
    }

    /// Fails the capture if it holds more than it may.
    fn check_memory_limit(&mut self) {
        if self.queued + self.pinned + OVERHEAD * self.changed.len() > self.memory_limit {
            self.is_overrun = true;
            self.changed.clear();
            self.ready = VecDeque::new();
        }
    }

    /// Queues the content of `key`, unless the reader has it or will get it already.
    fn preserve(&mut self, records: &TableMemory, key: &[u8]) {
        let position = records.map.position(key);
        let is_passed = u128::from(position) < self.passed;
        if is_passed && !self.reader_keeps_records || !self.changed.insert((position, xxh3_64(key)))
        {
            return;
        }
        let pin = records.map.pin();
        let Some(entry) = pin.get(key) else { return };
        let content = SnapshotKey::new(records, &entry);
        if content.key().is_none() {
            return;
        }
        let size = content.size();
        if is_passed {
            self.pinned += size;
        } else {
            self.queued += size;
            self.ready.push_back((content, size));
        }
    }
}

/// Returns true for the grant or the term of a lease. These are no data, although the lens shows
/// them for a moment after a table was altered to hide nothing.
fn is_of_lease(key: &[u8]) -> bool {
    key.starts_with(&LeaseId::RECORDS)
}

fn lock(state: &Mutex<SnapshotState>) -> MutexGuard<'_, SnapshotState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The open captures of a table, as its writer has them.
#[derive(Default)]
pub(crate) struct OpenSnapshots(Vec<Weak<Mutex<SnapshotState>>>);

impl OpenSnapshots {
    /// Begins a capture of `records` as they are now.
    pub(crate) fn begin(
        &mut self,
        records: &Arc<TableMemory>,
        unit: SnapshotUnit,
        memory_limit: usize,
    ) -> CowSnapshot {
        let state = Arc::new(Mutex::new(SnapshotState {
            unit,
            passed: 0,
            reader_keeps_records: false,
            changed: BTreeSet::new(),
            ready: VecDeque::new(),
            queued: 0,
            pinned: 0,
            memory_limit,
            is_overrun: false,
        }));
        self.0.retain(|earlier| earlier.strong_count() > 0);
        self.0.push(Arc::downgrade(&state));
        CowSnapshot {
            records: Arc::clone(records),
            settings: records.settings.frozen(),
            unit,
            state,
        }
    }

    /// Hands to each capture what a change under `key` would destroy. Call this before the change,
    /// before the key's entry is marked as busy, and without the lock of a collection.
    #[inline]
    pub(crate) fn preserve(&mut self, records: &TableMemory, key: &[u8]) {
        if !self.0.is_empty() {
            self.0.retain(|state| state.strong_count() > 0);
            self.each(|state| state.preserve(records, key));
        }
    }

    /// Counts `bytes` of pages that were replaced while others had them.
    #[inline]
    pub(crate) fn pin(&self, bytes: usize) {
        self.each(|state| state.pinned += bytes);
    }

    #[inline(never)]
    fn each(&self, mut change: impl FnMut(&mut SnapshotState)) {
        for state in self.0.iter().filter_map(Weak::upgrade) {
            let mut state = lock(&state);
            if !state.is_overrun {
                change(&mut state);
                state.check_memory_limit();
            }
        }
    }
}
