//! Copy-on-write snapshots: the table as it was at one moment, read while writes continue. Also
//! exports, which present a snapshot as the keys of a Redis database.
//!
//! Snapshot files, backups and exports need a consistent state of the table, but must not block
//! writers for the seconds that reading takes. Redis forks for this. Here, the writer saves the old
//! content of a key before changing it.
//!
//! A [`CowSnapshot`] walks the keys in the order of their *positions*, which are derived from their
//! hashes. Suppose that the walk has passed `a` but not `z`, and a client overwrites both:
//!
//! - The walk has already read `a`, so the writer does nothing.
//! - Before the first change of `z`, the writer queues the old content of `z` for the snapshot
//!   ([`OpenSnapshots::preserve`]), and notes `z` as changed. The walk later skips `z`.
//!
//! Records and pages are reference-counted, so queuing them copies nothing. A page is copied only
//! when the writer edits it while the snapshot still has it. If a slow reader makes the preserved
//! content exceed a memory limit, the snapshot fails with [`SnapshotOverrun`]. Writers never wait
//! for the reader to catch up.
//!
//! Invariant: a snapshot yields each key exactly once, with the content that the key had when the
//! snapshot began.
//!
//! The walk does not need the table's lock. A key that it reads has not changed, and cannot change
//! while the walk has the snapshot's lock. In the lock order, that lock comes before the locks of
//! large collections. The walk never waits for a *busy* key, one that the writer is editing,
//! because the writer has noted that key as changed before.
//!
//! A snapshot also keeps the conflict policy and the set of owners whose records were visible when
//! it began. If a client lease ends while a backup is being read, the backup still has all records
//! of that lease.
//!
//! # Exports
//!
//! An export reads a snapshot as the keys of a Redis database, for a file in the RDB format.
//!
//! A table can have three things that Redis lacks, and an [`ExportReader`] translates each:
//!
//! - **Bags.** A bag stores each object (one of the values of a key) as a separate record, and a
//!   snapshot yields records in no order. An RDB file needs each key once, with all its members. So
//!   the reader first collects a handle of every object, then sorts the handles, and yields each
//!   key as a set. A handle shares its record with the table, so the reader needs 24 bytes for each
//!   object, whatever the object's size.
//! - **Owners.** Suppose that a chat server has written `ada` with a client lease. If the file had
//!   a plain string, Ada would be online in Redis for ever. So the exported key expires when the
//!   lease would end unless it is renewed. A set expires with its last member.
//! - **Siblings.** The file gets the value that readers see.
//!
//! The caller calls [`ExportReader::step`] until it returns false. [`ExportLosses`] then counts
//! what the translation could not express.

use crate::collections::{Collection, OutgoingPage, RecordFilter, StoredCollection};
use crate::record::{Indirect, Record};
use crate::table_memory::TableMemory;
use crate::view::{OwnedRecord, ReadSettings, ViewResult};
use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::SystemTime;
use tombolo_core::{ChunkPage, ClientLease, EntryRef, LeaseId, Millis, PageChoice, StoredPage};
use tombolo_data::encoding::{RESERVED_PREFIX, Subkey, composite};
use tombolo_data::time::ClockOffset;
use tombolo_data::{BagFormat, Value, stored};
use xxhash_rust::xxh3::xxh3_64;

/// The value of `SnapshotState::passed` once the walk has passed all keys.
const END: u128 = 1 << 64;

/// Number of a collection's records after which [`SnapshotKey::step`] ends.
const STEP_RECORDS: usize = 256;

/// Bytes of records after which a step of the walk ends.
const STEP_BYTES: usize = 1 << 20;

/// Estimated bytes for one item of `SnapshotState::changed` or `SnapshotState::ready`.
const OVERHEAD: usize = 32;

/// How a snapshot presents the content of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotUnit {
    /// Every record separately, including the records that readers do not see.
    Records,
    /// Every key as clients know it, with all elements of its collection.
    Keys,
}

/// The error of a snapshot whose reader fell so far behind the writers that the old content that
/// writers have saved for it exceeded the snapshot's memory limit. The snapshot is unusable; begin
/// a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotOverrun;

/// The content of one key at the moment of a snapshot.
pub struct SnapshotKey {
    record: Option<Record>,
    collection: Option<StoredCollection>,
}

impl SnapshotKey {
    /// Takes references to the string and the collection of a key entry.
    fn new(records: &TableMemory, entry: &Record) -> SnapshotKey {
        let collection = records.map.collection_in(entry).map(|it| StoredCollection::of(Some(&it)));
        SnapshotKey { record: entry.string().cloned(), collection }
    }

    /// Returns the key, or `None` if there is neither a string nor a collection.
    fn key(&self) -> Option<&[u8]> {
        self.record
            .as_ref()
            .map(Record::key)
            .or_else(|| Some(self.collection.as_ref()?.record()?.key()))
    }

    /// Returns the bytes that this content keeps allocated, not counting the pages of a large
    /// collection.
    fn size(&self) -> usize {
        let collection = self.collection.as_ref().and_then(StoredCollection::record);
        OVERHEAD + self.record.iter().chain(collection).map(Record::size).sum::<usize>()
    }

    /// Reads the next part of the key: first the string, then the records of the collection that
    /// follow the record `after`.
    ///
    /// `visit` gets each record with all its versions. Where possible, `visit_page` gets an entire
    /// page instead. Returns the value of `after` for the next call, or `None` once the key is
    /// complete.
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
        let after = after.and_then(Subkey::parse);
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

/// A table as it was at one moment; from [`ConcurrentStore::cow_snapshot`]. The iterator yields
/// each key once, in no particular order. Drop the snapshot to release the content that it
/// preserves.
///
/// [`ConcurrentStore::cow_snapshot`]: crate::ConcurrentStore::cow_snapshot
pub struct CowSnapshot {
    records: Arc<TableMemory>,
    /// The conflict policy, and the owners whose records were visible, at the moment of the
    /// snapshot.
    settings: ReadSettings,
    unit: SnapshotUnit,
    state: Arc<Mutex<SnapshotState>>,
}

/// The state of a snapshot, which its reader shares with the table's writer.
struct SnapshotState {
    unit: SnapshotUnit,
    /// The walk has read all keys whose position (place in the hash order) is below this one.
    /// Invariant: it never decreases.
    passed: u128,
    /// True if the reader keeps every record that it gets, as the export of a bag does in order to
    /// sort them. Every record that the writer replaces then counts against `memory_limit` until
    /// the snapshot ends, even if the walk has passed it.
    reader_keeps_records: bool,
    /// The keys that have changed since the snapshot began, each identified by its position in the
    /// walk and a second, independent hash. Keys that the walk has passed are listed only if
    /// `reader_keeps_records` is true.
    changed: BTreeSet<(u64, u64)>,
    /// The keys that the snapshot's reader gets next, each with the bytes that it adds to `queued`.
    /// Old content that the writer has saved adds its size. An unchanged key that the walk has
    /// found adds 0, because it shares its memory with the table.
    ready: VecDeque<(SnapshotKey, usize)>,
    /// Bytes of the content in `ready` that the writer has saved before changing it. Invariant:
    /// this is the sum of the sizes in `ready`, unless `is_overrun` is true.
    queued: usize,
    /// Bytes of the old pages and records that the writer has replaced, and that the snapshot's
    /// reader may still keep allocated.
    pinned: usize,
    /// Limit in bytes for `queued`, `pinned` and `changed` together.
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
            // Drain the queue before walking on, because only preserved content takes additional
            // memory.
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
    /// Passes the keys and values that readers saw in `content` to `visit`.
    ///
    /// With [`SnapshotUnit::Keys`], that is at most one key. With [`SnapshotUnit::Records`], each
    /// record is passed as a string. `now` is the table's time, by which expiry is decided, and
    /// `offset` converts the table's times to those that users see.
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
                collection =
                    Collection::from_snapshot(stored.clone(), now).map(|it| Arc::new(it) as _);
            }
            Some(stored) => drop(stored.walk(RecordFilter::All, None, |key, versions| {
                context.with_visible_record(key, versions, |entry| show(key, Some(entry), None));
                ControlFlow::Continue(())
            })),
            None => {}
        }
        context.with_visible(key, content.record.as_ref(), |string| show(key, string, collection));
    }

    /// Begins to read this snapshot for an export. Nothing must have been read from it yet. `now`
    /// is the table's time when the snapshot began, and `offset` converts the table's times to
    /// those that users see.
    pub fn into_export(self, now: Millis, offset: ClockOffset) -> ExportReader {
        let bag = self.settings.objects();
        let mut state = lock(&self.state);
        debug_assert_eq!(state.passed, 0, "an export reads all of its snapshot");
        state.reader_keeps_records = bag.is_some();
        drop(state);
        ExportReader {
            hides: self.settings.owners().is_some(),
            snapshot: self,
            now,
            offset,
            bag,
            objects: Vec::new(),
            is_sorted: false,
            losses: ExportLosses::default(),
        }
    }
}

impl SnapshotState {
    /// Queues the unchanged keys of the next step of the walk, which begins at the position `from`.
    fn walk(&mut self, records: &TableMemory, from: u64) {
        let pin = records.map.pin();
        let step = pin.step(from);
        let mut end = step.next.map_or(END, u128::from);
        let mut found: Vec<_> = step.items.collect();
        // Skip changed keys before reading them. The writer may be editing such a key, and may
        // itself be waiting for the snapshot's lock, so waiting for the entry would deadlock.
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

    /// If the snapshot exceeds its memory limit, makes it fail with [`SnapshotOverrun`], and frees
    /// its queue.
    fn check_memory_limit(&mut self) {
        if self.queued + self.pinned + OVERHEAD * self.changed.len() > self.memory_limit {
            self.is_overrun = true;
            self.changed.clear();
            self.ready = VecDeque::new();
        }
    }

    /// Queues the current content of `key`, which is about to change. Queues nothing if the walk
    /// has passed the key, or if the key was preserved before.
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

/// Returns true for the internal records of a client lease, which are not user data. Readers
/// usually do not see them. They become visible for a moment when a table is altered so that it no
/// longer hides the records of owners that are down.
fn is_of_lease(key: &[u8]) -> bool {
    key.starts_with(&LeaseId::RECORDS)
}

fn lock(state: &Mutex<SnapshotState>) -> MutexGuard<'_, SnapshotState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The writer's list of the snapshots in progress. The references are weak, so dropping a
/// [`CowSnapshot`] ends it.
#[derive(Default)]
pub(crate) struct OpenSnapshots(Vec<Weak<Mutex<SnapshotState>>>);

impl OpenSnapshots {
    /// Begins a snapshot of `records` as they are now.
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

    /// Lets each snapshot save the content of `key` before the writer changes it.
    ///
    /// Call this before marking the key's entry as busy, which makes readers wait, and without the
    /// lock of any collection.
    #[inline]
    pub(crate) fn preserve(&mut self, records: &TableMemory, key: &[u8]) {
        if !self.0.is_empty() {
            self.0.retain(|state| state.strong_count() > 0);
            self.each(|state| state.preserve(records, key));
        }
    }

    /// Adds `bytes` to the memory use of every snapshot. They are the size of old pages that the
    /// writer has replaced by copies, because someone else still had a reference to them. All
    /// snapshots are charged, because the writer cannot tell which snapshot or reader that is.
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

/// The value of an exported key.
#[derive(Debug)]
pub enum ExportedValue<'a> {
    /// A string or a collection.
    Value(Value<'a>),
    /// The values of one key of a bag, a table in which a key has several values. There is at least
    /// one.
    Set(&'a [&'a [u8]]),
}

/// Counts of the properties of a table that its export cannot express.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExportLosses {
    /// Number of records with an unresolved conflict. Only the newest sibling is exported.
    pub unresolved: u64,
    /// Number of records that the table would hide when the node that owns them goes down. They are
    /// exported without an expiry.
    pub owned_by_nodes: u64,
    /// Number of values in a bag (a table with several values for each key) that lose their expiry
    /// or lease in the export. A key is exported as one set with one expiry, and the set never
    /// expires if any of its values never does.
    pub member_expiries: u64,
}

/// How long a record stays visible if nobody writes it or renews its lease. A longer lifespan
/// compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lifespan {
    Until(Millis),
    WhileOwnerIsUp,
    Unlimited,
}

impl Lifespan {
    fn deadline(self) -> Option<Millis> {
        match self {
            Lifespan::Until(deadline) => Some(deadline),
            Lifespan::WhileOwnerIsUp | Lifespan::Unlimited => None,
        }
    }
}

/// A record as readers saw it at the moment of the snapshot.
struct VisibleRecord {
    record: OwnedRecord,
    lifespan: Lifespan,
}

/// Yields the keys of a snapshot for an export; from [`CowSnapshot::into_export`].
pub struct ExportReader {
    snapshot: CowSnapshot,
    /// The time of the table at the moment of the snapshot.
    now: Millis,
    offset: ClockOffset,
    /// True if the table hides a record once its owner, a client lease or a node, is gone.
    hides: bool,
    /// If the table is a bag, how its objects (the several values of a key) are stored as records.
    bag: Option<BagFormat>,
    /// The objects of a bag that were read and not yet exported.
    ///
    /// Invariant: once `is_sorted` is true, the objects are in descending order of their records'
    /// keys. The objects of one key of the bag are then adjacent.
    objects: Vec<VisibleRecord>,
    is_sorted: bool,
    losses: ExportLosses,
}

impl ExportReader {
    /// Passes the next few keys to `visit`, each with its value and expiry. A step may pass no key.
    /// Returns false at the end. In a bag (a table with several values for each key), one of the
    /// steps sorts all values, so call this on a thread that may block.
    ///
    /// # Errors
    ///
    /// [`SnapshotOverrun`] if writers have replaced more than the snapshot may keep in memory.
    pub fn step(
        &mut self,
        mut visit: impl FnMut(&[u8], ExportedValue<'_>, Option<SystemTime>),
    ) -> Result<bool, SnapshotOverrun> {
        let Some(content) = self.snapshot.next().transpose()? else {
            return Ok(self.export_set(visit));
        };
        if self.snapshot.unit == SnapshotUnit::Keys {
            // A table with collections has no bags, owners or unresolved keys.
            self.snapshot.for_each_value(content, self.now, self.offset, |key, value| {
                let expires = value.clone().expires();
                visit(key, ExportedValue::Value(value), expires);
            });
            return Ok(true);
        }
        for record in records_of(content) {
            let Some(visible) = self.visible(&record) else { continue };
            if self.bag.is_some() {
                self.objects.push(visible);
                continue;
            }
            let entry = visible.record.entry();
            let deadline = entry.expires.into_iter().chain(visible.lifespan.deadline()).min();
            if deadline.is_none() && visible.lifespan == Lifespan::WhileOwnerIsUp {
                self.losses.owned_by_nodes += 1;
            }
            let expires = deadline.map(|at| self.offset.shown(at));
            stored::value(Some(entry), None, self.now, self.offset, |value| {
                visit(record.key(), ExportedValue::Value(value), expires);
            });
        }
        Ok(true)
    }

    /// Returns counts of what the export could not express, for the keys that were exported so far.
    pub fn losses(&self) -> ExportLosses {
        self.losses
    }

    /// Passes the next key of a bag to `visit`, after all objects were read. Returns false if no
    /// key is left.
    fn export_set(
        &mut self,
        visit: impl FnOnce(&[u8], ExportedValue<'_>, Option<SystemTime>),
    ) -> bool {
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.objects.sort_unstable_by(|one, other| other.record.key().cmp(one.record.key()));
        }
        let (Some(form), Some(last)) = (&self.bag, self.objects.last()) else { return false };
        let Some((key, identity)) = composite::decode(last.record.key()) else {
            // The record's key is not the encoded key of an object, so no reader of the bag can see
            // the record.
            self.objects.pop();
            return true;
        };
        let prefix = &last.record.key()[..last.record.key().len() - identity.len()];
        let start = self.objects.partition_point(|object| !object.record.key().starts_with(prefix));
        let objects = &self.objects[start..];
        let elements = objects.iter().rev().map(|VisibleRecord { record, .. }| {
            form.object(&record.key()[prefix.len()..], record.entry().value.unwrap_or_default())
        });
        let lifespans = objects.iter().map(|object| object.lifespan);
        let deadline = lifespans.clone().max().and_then(Lifespan::deadline);
        if deadline.is_none() {
            for lifespan in lifespans {
                self.losses.member_expiries += u64::from(lifespan.deadline().is_some());
                self.losses.owned_by_nodes += u64::from(lifespan == Lifespan::WhileOwnerIsUp);
            }
        }
        let expires = deadline.map(|at| self.offset.shown(at));
        visit(&key, ExportedValue::Set(&elements.collect::<Vec<_>>()), expires);
        self.objects.truncate(start);
        true
    }

    /// Returns what readers saw of a record, and counts the record if it is unresolved.
    fn visible(&mut self, record: &Record) -> Option<VisibleRecord> {
        let key = record.key();
        let now = self.now;
        let context = self.snapshot.settings.context(|| now);
        let shown = context.visible_record(key, record).filter(|_| !is_of_lease(key))?;
        let siblings = context.siblings(record);
        let entries: Vec<EntryRef<'_>> = siblings.iter().map(OwnedRecord::entry).collect();
        let is_shown = |entry: &&EntryRef<'_>| entry.value == shown.entry().value;
        let function = self.snapshot.settings.function();
        if !entries.iter().all(|entry| is_shown(&entry))
            && function.is_some_and(|view| view.view(key, &entries) == ViewResult::Unresolved)
        {
            self.losses.unresolved += 1;
        }
        // Two leases may have added the same object of a bag, as two siblings with equal values.
        // The object then stays until both leases have ended. A conflict function may return a
        // value that equals no sibling. That value lasts as long as any sibling does.
        let of_copies = entries.iter().filter(is_shown).map(|entry| self.lifespan(entry)).max();
        let lifespan = of_copies.or_else(|| entries.iter().map(|it| self.lifespan(it)).max())?;
        // If the record has siblings, `shown` is a new copy. Keep the equal sibling instead, which
        // shares its memory with the table.
        let shared = siblings.iter().find(|sibling| **sibling == shown).cloned();
        Some(VisibleRecord { record: shared.unwrap_or(shown), lifespan })
    }

    fn lifespan(&self, entry: &EntryRef<'_>) -> Lifespan {
        let lease = LeaseId::of_owner(entry.owner()).filter(|_| self.hides);
        let term = lease.map(|lease| self.end_of_term(lease));
        match entry.expires.into_iter().chain(term).min() {
            Some(deadline) => Lifespan::Until(deadline),
            None if self.hides => Lifespan::WhileOwnerIsUp,
            None => Lifespan::Unlimited,
        }
    }

    /// Returns the time at which `lease` ends unless it is renewed again. If the lease has ended
    /// since the snapshot began, returns the time of the snapshot.
    fn end_of_term(&self, lease: LeaseId) -> Millis {
        let map = self.snapshot.records.map.pin();
        let found = ClientLease::read(lease, &|key, visit| {
            let entry = map.entry(key);
            let string = entry.as_deref().and_then(Record::string);
            string.into_iter().flat_map(Record::versions).for_each(|it| visit(it.entry()));
        });
        found.map_or(self.now, |lease| lease.until)
    }
}

/// Returns the records in the content of a key.
///
/// Even a table without collections can have a stored collection here. A user's key may look like
/// the encoded key of a collection's record, and the store then packs it into a page. Such records
/// are copied out of their page.
fn records_of(content: SnapshotKey) -> impl Iterator<Item = Record> {
    let mut packed = Vec::new();
    if let Some(stored) = &content.collection {
        stored.walk(RecordFilter::All, None, |key, versions| {
            let siblings =
                versions.iter().map(|version| Record::new(key, version.entry())).collect();
            packed.push(Record::indirect(key, Indirect::Siblings(siblings)));
            ControlFlow::Continue(())
        });
    }
    content.record.into_iter().chain(packed)
}
