//! The read path of a table: lookups, scans, range reads, and sampling for eviction.
//!
//! A [`Reader`] works without the table's lock. For example, `GET x` takes these steps:
//!
//! 1. It pins the map, so that nothing that it finds is freed meanwhile.
//! 2. It looks up the key entry of `x`, and waits if the writer has marked that entry as *busy*,
//!    which means that the key is being changed (`table_memory.rs`).
//! 3. It counts the use of `x`, if the table's eviction policy needs that.
//! 4. It selects the visible version (`view.rs`), and passes it to the caller's closure without
//!    copying it.
//!
//! Separate reads may see the table at different moments. A caller that needs several keys from one
//! moment compares [`Reader::batch_count`] and [`Reader::change_count`] before and after its reads,
//! as with a sequence lock.
//!
//! `Reader` also implements [`data::Records`], the trait through which the data types and
//! transactions read a table.

use crate::collections::{
    BagRecords, BagView, ClonedCollection, Collection, Collections, RecordFilter, StoredCollection,
    build_pages,
};
use crate::key_usage::{USAGE_MASK, next_random, used_again};
use crate::map::POSITIONS;
use crate::record::Record;
use crate::table_memory::TableMemory;
use crate::view::{OwnedRecord, SiblingView, ViewResult};
use crate::walk;
use std::mem::replace;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::fence;
use tombolo_core::{ChunkPage, Entry, EntryRef, Millis, VisibleOwners, WalkCursor};
use tombolo_data as data;
use tombolo_data::encoding::Subkey;
use tombolo_data::{
    BagFormat, DueCollection, LfuCounter, SAMPLE_SLOTS, SampledKey, TransactionError,
};

/// Number of keys of a range read whose records are prefetched together.
const PREFETCH_KEYS: usize = 8;

/// Number of invisible records, such as tombstones, after which one call of a scan or a sample ends
/// early. This bounds the duration of the call.
const MAX_SKIPPED: usize = 4_096;

/// The number of *positions* (places in the hash order in which a scan meets the keys) in one
/// bucket. Eviction divides a table into [`SAMPLE_SLOTS`] equal buckets, and samples some of them
/// at a time.
const POSITIONS_PER_BUCKET: u64 = POSITIONS / SAMPLE_SLOTS;

/// The read handle of a table. Reads do not take the table's lock. A read of a key waits while the
/// writer is editing that key, and a read of a large collection briefly takes that collection's own
/// lock.
///
/// A version's *owner* is the process or client lease that it belongs to. A table may *hide* the
/// versions of owners that are down.
///
/// A reader sees at most one version of each record. A version is *visible* if it has a value, has
/// not expired at `now`, and its owner is not hidden. If several visible versions differ, the
/// table's [`SiblingView`] decides.
///
/// Clones are cheap, and share the [`SiblingView`] and the list of visible owners.
#[derive(Clone)]
pub struct Reader {
    pub(crate) records: Arc<TableMemory>,
}

impl Reader {
    pub(crate) fn new(records: Arc<TableMemory>) -> Reader {
        Reader { records }
    }

    /// Sets the view that decides what readers see of siblings. The default is
    /// [`NewestSibling`](crate::NewestSibling). Reads in progress finish with the old view.
    pub fn set_view(&self, view: Arc<dyn SiblingView>) {
        self.records.settings.set_view(view);
    }

    /// Returns a handle for range reads, or `None` if the table has no ordered index.
    pub fn ordered(&self) -> Option<OrderedKeys<'_>> {
        self.records.index.is_some().then_some(OrderedKeys { records: &self.records })
    }

    /// The collections of the table.
    #[inline]
    pub fn collections(&self) -> &Collections {
        &self.records.collections
    }

    /// Calls `inspect` with the visible version of the record `key`, or with `None`. `key` may also
    /// be the encoded key of a collection's record.
    ///
    /// No overwritten record of the table can be freed while `inspect` runs, so `inspect` should be
    /// short and must not wait. `now` is called only if the version has an expiry.
    #[inline]
    pub fn read<R>(
        &self,
        key: &[u8],
        now: impl Fn() -> Millis,
        inspect: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        if let Some(record) = self.records.collection_record(key) {
            return self.records.settings.context(now).with_visible(key, Some(&record), inspect);
        }
        self.read_plain(key, now, inspect)
    }

    /// Like [`Reader::read`], but faster, for a caller that knows that `key` is not the encoded key
    /// of a collection's record.
    #[inline]
    pub fn read_plain<R>(
        &self,
        key: &[u8],
        now: impl Fn() -> Millis,
        inspect: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        let pin = self.records.map.pin();
        let entry = pin.entry(key);
        let string = entry.as_deref().and_then(Record::string);
        self.note_use_of_record(string);
        self.records.settings.with_visible(key, string, now, inspect)
    }

    /// Returns the visible version of `key`, in a form that the caller can keep.
    pub fn get(&self, key: &[u8], now: impl Fn() -> Millis) -> Option<OwnedRecord> {
        if let Some(record) = self.records.collection_record(key) {
            return self.records.settings.context(now).visible_record(key, &record);
        }
        let pin = self.records.map.pin();
        let entry = pin.entry(key);
        let string = entry.as_deref().and_then(Record::string);
        self.note_use_of_record(string);
        self.records.settings.context(now).visible_record(key, string?)
    }

    /// Memory use of all values in bytes, including keys and per-record overhead.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.records.bytes.load(Relaxed)
    }

    /// Returns the number of commits of several keys so far, or `None` during such a commit.
    ///
    /// If two calls return the same number, the reads between them have seen each batch either
    /// completely or not at all.
    #[inline]
    pub fn batch_count(&self) -> Option<u64> {
        // Keeps the caller's earlier reads from being reordered after this load.
        fence(Acquire);
        let commits = self.records.commits.load(Acquire);
        commits.is_multiple_of(2).then_some(commits / 2)
    }

    /// Returns the number of commits of a single key so far, or `None` during such a commit.
    ///
    /// If both this number and [`Reader::batch_count`] are the same before and after some reads,
    /// those reads have seen the table as it was at one moment.
    #[inline]
    pub fn change_count(&self) -> Option<u64> {
        fence(Acquire);
        let changes = self.records.changes.load(Acquire);
        changes.is_multiple_of(2).then_some(changes / 2)
    }

    /// Returns the number of keys whose string has a value.
    pub(crate) fn strings(&self) -> usize {
        self.records.strings.load(Relaxed)
    }

    /// The visible siblings of `key`, newest last. There are several if writes were concurrent and
    /// no later write has replaced them.
    pub fn siblings(&self, key: &[u8], now: Millis) -> Vec<OwnedRecord> {
        if let Some(record) = self.records.collection_record(key) {
            return self.records.settings.context(|| now).siblings(&record);
        }
        let pin = self.records.map.pin();
        let context = self.records.settings.context(|| now);
        let entry = pin.entry(key);
        let string = entry.as_deref().and_then(Record::string);
        string.map_or_else(Vec::new, |string| context.siblings(string))
    }

    /// Loads the records of several keys into the processor's cache. Call this before taking the
    /// table's lock, so that the lock is needed for a shorter time. The loads overlap, so some
    /// dozens of keys take little longer than one.
    pub fn prefetch_keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        let key_of_entry = |key| Subkey::parse(key).map_or(key, |subkey| subkey.key);
        self.records.map.pin().prefetch_keys(keys.into_iter().map(key_of_entry));
    }

    /// The first half of a prefetch: starts to load the map's slots for `key`. Do some other work,
    /// and then pass the result to [`Reader::prefetch_record`].
    pub fn prefetch_slots(&self, key: &[u8]) -> KeyHash {
        let hash = self.records.map.hash(key);
        self.records.map.pin().prefetch_slots(hash);
        KeyHash(hash)
    }

    /// The second half of a prefetch: starts to load the record that the slots point to.
    pub fn prefetch_record(&self, KeyHash(hash): KeyHash) {
        self.records.map.pin().prefetch_record(hash);
    }

    /// Calls `visit` for every visible record, in no particular order. A record that exists during
    /// the entire call is visited exactly once. Records that are added or removed meanwhile may be
    /// missed.
    pub fn for_each(&self, now: Millis, mut visit: impl FnMut(&[u8], EntryRef<'_>)) {
        let context = self.records.settings.context(|| now);
        let map = &self.records.map;
        walk::each(map, |key_entry| {
            context.with_visible(key_entry.key(), key_entry.string(), |entry| {
                entry.into_iter().for_each(|entry| visit(key_entry.key(), entry));
            });
            let Some(collection) = map.collection_in(key_entry) else { return };
            StoredCollection::of(Some(&collection)).walk(
                RecordFilter::All,
                None,
                |key, versions| {
                    context.with_visible_record(key, versions, |entry| visit(key, entry));
                    ControlFlow::Continue(())
                },
            );
        });
    }

    /// Continues a scan from `cursor`, which is 0 at the start. Passes at least `min_keys` visible
    /// records to `visit`, and returns the next cursor, or 0 at the end.
    ///
    /// Where most keys are tombstones, or belong to owners that are down, a call passes fewer
    /// records or none, so that it never takes long. A record that exists during the entire scan is
    /// passed exactly once.
    pub fn scan(
        &self,
        cursor: u64,
        min_keys: usize,
        now: Millis,
        mut visit: impl FnMut(&[u8], EntryRef<'_>),
    ) -> u64 {
        let mut left = min_keys;
        self.scan_while(cursor, RecordFilter::All, now, |key, entry| {
            visit(key, entry);
            left = left.saturating_sub(1);
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }

    /// Like [`scan`](Reader::scan), but continues until `visit` breaks. `parts` selects the records
    /// of collections to visit.
    ///
    /// Several records can have the same cursor, and a later call could not resume between them. So
    /// `visit` may be called again after it has returned `Break`. In particular, it gets all
    /// selected records of one collection in one call.
    pub fn scan_while(
        &self,
        cursor: u64,
        parts: RecordFilter,
        now: Millis,
        mut visit: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) -> u64 {
        let next = self.scan_from(&WalkCursor::at(cursor), parts, false, now, &mut visit);
        next.map_or(0, |next| next.position)
    }

    /// Continues a scan of all visible records until `visit` breaks. Unlike [`Reader::scan_while`],
    /// this can stop inside a collection. Returns the cursor for the next call, or `None` at the
    /// end.
    pub fn resume(
        &self,
        from: &WalkCursor,
        now: Millis,
        mut visit: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) -> Option<WalkCursor> {
        self.scan_from(from, RecordFilter::All, true, now, &mut visit)
    }

    /// The implementation of all scans. It is not generic, because each caller would otherwise get
    /// its own compiled copy of the walk and its sort.
    fn scan_from(
        &self,
        from: &WalkCursor,
        parts: RecordFilter,
        stops_within: bool,
        now: Millis,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) -> Option<WalkCursor> {
        let context = self.records.settings.context(|| now);
        let mut enough = false;
        let mut skipped = 0;
        let map = &self.records.map;
        walk::resume(map, from, |key_entry, after| {
            if let Some(string) = key_entry.string().filter(|_| after.is_none()) {
                context.with_visible(string.key(), Some(string), |entry| match entry {
                    Some(entry) => enough |= visit(string.key(), entry).is_break(),
                    None => skipped += 1,
                });
            }
            let last = map.collection_in(key_entry).and_then(|collection| {
                StoredCollection::of(Some(&collection)).walk(parts, after, |key, versions| {
                    context.with_visible_record(key, versions, |entry| {
                        enough |= visit(key, entry).is_break()
                    });
                    skipped += 1;
                    enough |= skipped >= MAX_SKIPPED;
                    let stops = enough && stops_within;
                    if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                })
            });
            skipped += usize::from(key_entry.is_collection());
            enough |= skipped >= MAX_SKIPPED;
            if enough { ControlFlow::Break(last) } else { ControlFlow::Continue(()) }
        })
    }

    /// Implements [`Records::scan_keys`](tombolo_data::Records::scan_keys), for the `SCAN` command.
    fn scan_keys(
        &self,
        cursor: u64,
        count: usize,
        now: Millis,
        visit: &mut dyn FnMut(&[u8], bool),
    ) -> u64 {
        let context = self.records.settings.context(|| now).without_resolver();
        let mut visited = 0;
        let mut skipped = 0;
        walk::scan(&self.records.map, cursor, |entry| {
            let has_string = context.with_visible(entry.key(), entry.string(), |it| it.is_some());
            if has_string || entry.is_collection() {
                visit(entry.key(), has_string);
                visited += 1;
            } else {
                skipped += 1;
            }
            visited >= count || skipped >= MAX_SKIPPED
        })
    }

    /// The cursor at which a scan meets `key`.
    fn cursor_of(&self, key: &[u8]) -> u64 {
        walk::cursor_at(self.records.map.position(key))
    }

    /// Returns the key of a visible record, selected by the number `random`. A collection has the
    /// same chance as a string, and is represented by its first visible record.
    ///
    /// The search skips invisible records, such as tombstones, in steps. After each step without a
    /// result, `may_go_on` gets the number of records that were skipped. If it returns false, the
    /// search gives up.
    pub fn any_key(
        &self,
        random: u64,
        now: Millis,
        may_go_on: &dyn Fn(usize) -> bool,
    ) -> Option<Box<[u8]>> {
        let context = self.records.settings.context(|| now).without_resolver();
        self.select_key(random, now, may_go_on, &|collection| {
            let mut first = None;
            StoredCollection::of(Some(&collection)).walk(
                RecordFilter::All,
                None,
                |key, versions| {
                    context.with_visible_record(key, versions, |_| first = Some(key.into()));
                    let is_done = first.is_some() || !may_go_on(1);
                    if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                },
            );
            first
        })
    }

    /// Like [`Reader::any_key`], but for a collection it returns the key that clients know, and not
    /// the encoded key of an element. `RANDOMKEY` needs that. The collection may have expired.
    fn any_user_key(
        &self,
        random: u64,
        now: Millis,
        may_go_on: &dyn Fn(usize) -> bool,
    ) -> Option<Box<[u8]>> {
        self.select_key(random, now, may_go_on, &|collection| {
            let key = collection.key().into();
            Collection::unexpired(collection).map(|_| key)
        })
    }

    /// Selects a key entry by `random`. Returns its key if its string is visible, and otherwise the
    /// result of `of_collection` for its collection. If neither gives a key, the search continues
    /// with the next entry.
    fn select_key(
        &self,
        random: u64,
        now: Millis,
        may_go_on: &dyn Fn(usize) -> bool,
        of_collection: &dyn Fn(Record) -> Option<Box<[u8]>>,
    ) -> Option<Box<[u8]>> {
        let context = self.records.settings.context(|| now).without_resolver();
        let map = &self.records.map;
        let is_candidate =
            |entry: &Record| entry.is_collection() || context.has_visible_version(entry);
        // The table's `SiblingView` may be slow, so it runs only for the selected entry, and not
        // for all candidates.
        let pick = |entry: &Record| {
            let key = context
                .with_visible(entry.key(), entry.string(), |it| it.map(|_| entry.key().into()));
            key.or_else(|| of_collection(map.collection_in(entry)?))
        };
        map.pick_random(random % POSITIONS, is_candidate, pick, may_go_on)
    }

    /// Turns the counting of key uses on or off. It is off by default, and LRU and LFU eviction
    /// need it.
    pub fn set_tracks_usage(&self, notes: bool) {
        self.records.uses.is_on.store(notes, Relaxed);
    }

    /// Registers the callback `call`. It runs on a reader's thread when the first use of a key is
    /// counted after each [`Reader::take_uses`], to signal that there are new uses to take. Only
    /// the first registration has an effect.
    pub fn on_use(&self, call: impl Fn() + Send + Sync + 'static) {
        self.records.uses.on_first_use.get_or_init(|| Box::new(call));
    }

    /// Counts a read of the string `record` for LRU and LFU eviction, if the table tracks usage.
    #[inline]
    fn note_use_of_record(&self, record: Option<&Record>) {
        self.records.note_use_of_string(record);
    }

    /// Adds `key` to the recent uses that this node reports to its peers, so that their eviction
    /// also knows which keys are used here.
    fn note_use_of_key(&self, key: &[u8]) {
        self.records.uses.note(self.records.map.hash(key));
    }

    /// Returns and forgets which keys were used on this node since the last call, so that the
    /// peers' eviction can take that into account. There is one number for each key, and at most
    /// 8,192. It is the key's hash, whose lowest bits are replaced by an [`LfuCounter`] that counts
    /// the uses.
    pub fn take_uses(&self) -> Vec<u64> {
        self.records.uses.take()
    }

    /// Adds the uses that a peer has reported to the LFU counters of this table. `uses` must come
    /// from [`Reader::take_uses`] of a table with the same seed, so that the hashes agree.
    pub fn add_uses(&self, uses: &[u64]) {
        for used in uses {
            let more = LfuCounter::from_bits(*used as u8);
            self.change_usage(*used, |usage| usage.plus(more, next_random()));
        }
    }

    /// Applies `change` to the LFU counters of the key with this `hash`, whose lowest bits are
    /// ignored. The key's string and its collection each have a counter. Returns the higher of the
    /// old counters, or `None` if the key does not exist.
    pub(crate) fn change_usage(
        &self,
        hash: u64,
        change: impl Fn(LfuCounter) -> LfuCounter,
    ) -> Option<LfuCounter> {
        let records = &self.records;
        let is_meant = |key: &[u8]| records.map.hash(key) | USAGE_MASK == hash | USAGE_MASK;
        let pin = records.map.pin();
        let entry = pin.find(hash, |entry| is_meant(entry.key()))?;
        let parts = entry.string().into_iter().chain(entry.collection());
        parts.map(|record| record.change_usage(&change)).max()
    }

    /// Passes the keys in `buckets` to `visit` as candidates for eviction, and lowers their LFU
    /// counters by `age`. Implements [`tombolo_data::Records::sample`].
    ///
    /// A collection that the writer is editing in place is skipped instead of waited for. It is in
    /// use anyway, and the caller may be that very writer.
    pub(crate) fn sample(
        &self,
        buckets: Range<u64>,
        now: Millis,
        age: &dyn Fn(LfuCounter) -> LfuCounter,
        visit: &mut dyn FnMut(SampledKey<'_>),
    ) -> u64 {
        let context = self.records.settings.context(|| now).without_resolver();
        let mut end = buckets.end * POSITIONS_PER_BUCKET;
        let mut skipped = 0;
        let mut from = buckets.start * POSITIONS_PER_BUCKET;
        while from < end && (self.strings() > 0 || !self.collections().is_empty()) {
            let pin = self.records.map.pin();
            let step = pin.step(from);
            for (_, entry) in step.items.filter(|(position, _)| *position < end) {
                let key = entry.key();
                let string = context.with_visible(key, entry.string(), |shown| {
                    let (shown, string) = shown.zip(entry.string())?;
                    let usage = string.change_usage(age);
                    let written = shown.timestamp.millis();
                    let bytes = string.size();
                    Some(SampledKey { key, usage, written, expires: shown.expires, bytes })
                });
                let shared = entry.collection().and_then(Record::try_share);
                let collection = shared
                    .and_then(|shared| Collection::at(shared, now))
                    .filter(Collection::has_elements);
                skipped += usize::from(string.is_none() && collection.is_none());
                let collection = collection.as_ref().map(|found| found.sampled(age));
                string.into_iter().chain(collection).for_each(&mut *visit);
            }
            from = step.next.unwrap_or(end);
            if skipped >= MAX_SKIPPED {
                end = end.min(from.next_multiple_of(POSITIONS_PER_BUCKET));
            }
        }
        end / POSITIONS_PER_BUCKET
    }

    /// The slow path of [`data::Records::key`], for a `key` that looks like the encoded key of a
    /// collection's record, such as a hash field. Such a record is stored in the map's entry for
    /// its collection, and not under `key`.
    #[cold]
    fn read_reserved_key(&self, key: &[u8], now: Millis, visit: &mut data::KeyVisitor<'_>) {
        let collection = data::Records::collection(self, key, now);
        self.read(key, || now, |string| visit(string, collection.as_deref()));
    }
}

impl data::Records for Reader {
    #[inline]
    fn read(&self, key: &[u8], now: Millis, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.read(key, || now, |entry| entry.into_iter().for_each(visit));
    }

    #[inline]
    fn key(&self, key: &[u8], now: Millis, visit: &mut data::KeyVisitor<'_>) {
        if Subkey::parse(key).is_some() {
            return self.read_reserved_key(key, now, visit);
        }
        let pin = self.records.map.pin();
        let (entry, collection) = pin.entry_and_snapshot(key, now);
        let collection = collection.as_ref().map(|found| found as &dyn data::Collection);
        let string = entry.as_deref().and_then(Record::string);
        self.note_use_of_record(string);
        self.records.settings.with_visible(key, string, || now, |string| visit(string, collection));
    }

    fn conflict(&self, key: &[u8], now: Millis) -> Option<Vec<Entry>> {
        self.records.settings.function()?;
        let siblings = self.siblings(key, now);
        let differ = siblings.windows(2).any(|two| two[0].entry().value != two[1].entry().value);
        let is_open = differ && !siblings.iter().all(|kept| kept.entry().meta.is_resolution);
        is_open.then(|| siblings.iter().map(|kept| kept.entry().to_entry()).collect())
    }

    fn has_siblings(&self) -> bool {
        self.records.keys_with_siblings.load(Relaxed) > 0
    }

    fn decide(&self, key: &[u8], siblings: &[Entry]) -> Result<Option<Entry>, TransactionError> {
        let siblings: Vec<_> = siblings.iter().map(Entry::as_ref).collect();
        match self.records.settings.function().map(|view| view.view(key, &siblings)) {
            None | Some(ViewResult::Unresolved) => Err(TransactionError::Unresolved),
            Some(shown) => Ok(shown.entry(&siblings).map(|entry| entry.to_entry())),
        }
    }

    fn choose(&self, key: &[u8], siblings: &[Entry], now: Millis) -> Option<Entry> {
        let context = self.records.settings.context(|| now).without_resolver();
        context.with_visible_of(key, siblings.iter().map(Entry::as_ref), |seen| {
            seen.map(|it| it.to_entry())
        })
    }

    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.records.entries(key, visit);
    }

    fn owners(&self) -> Option<Arc<VisibleOwners>> {
        self.records.settings.owners()
    }

    fn objects(&self) -> Option<BagFormat> {
        self.records.settings.objects()
    }

    fn bag(&self, may_go_on: &mut dyn FnMut(usize) -> bool) -> Option<Box<dyn data::BagSnapshot>> {
        let index = self.records.bag.as_ref()?;
        Some(Box::new(BagView::of(index, Arc::clone(&self.records) as _, may_go_on)?))
    }

    fn ascend(
        &self,
        [from, to]: [Bound<&[u8]>; 2],
        now: Millis,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) {
        self.ordered().into_iter().for_each(|ordered| ordered.range(from, to, now, &mut *visit));
    }

    #[inline]
    fn collection(&self, key: &[u8], now: Millis) -> Option<Arc<dyn data::Collection>> {
        Some(Arc::new(self.collections().get(key, now)?))
    }

    fn clone_of(&self, found: Option<&dyn data::Collection>) -> Box<dyn data::KeyClone> {
        Box::new(found.map(ClonedCollection::of).unwrap_or_default())
    }

    fn build_pages(&self, rows: data::NewRows<'_, '_>) -> Vec<ChunkPage> {
        build_pages(rows)
    }

    fn note_use(&self, found: &dyn data::Collection) {
        found.note_use();
        self.note_use_of_key(found.key());
    }

    fn usage(&self, key: &[u8]) -> Option<LfuCounter> {
        self.change_usage(self.records.map.hash(key), |usage| usage)
    }

    fn scan_keys(
        &self,
        cursor: u64,
        count: usize,
        now: Millis,
        visit: &mut dyn FnMut(&[u8], bool),
    ) -> u64 {
        self.scan_keys(cursor, count, now, visit)
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = &[u8]>) {
        self.prefetch_keys(keys);
    }

    fn scan_collections(
        &self,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(&dyn data::Collection),
    ) -> u64 {
        self.collections().scan(cursor, count, |found| visit(found))
    }

    fn cursor_of(&self, key: &[u8]) -> u64 {
        self.cursor_of(key)
    }

    fn due(&self, after: Option<&DueCollection>, now: Millis, limit: usize) -> Vec<DueCollection> {
        self.collections().due(after, now, limit)
    }

    fn sample(
        &self,
        buckets: Range<u64>,
        now: Millis,
        age: &dyn Fn(LfuCounter) -> LfuCounter,
        visit: &mut dyn FnMut(SampledKey<'_>),
    ) -> u64 {
        self.sample(buckets, now, age, visit)
    }

    fn any_key(
        &self,
        random: u64,
        now: Millis,
        may_go_on: &dyn Fn(usize) -> bool,
    ) -> Option<Box<[u8]>> {
        self.any_user_key(random, now, may_go_on)
    }

    fn version(&self) -> Option<u64> {
        Some(self.change_count()? + self.batch_count()?)
    }

    fn is_catching_up(&self) -> bool {
        self.records.is_catching_up.load(std::sync::atomic::Ordering::SeqCst)
    }

    fn keys(&self) -> usize {
        self.strings() + self.collections().len()
    }

    fn string_keys(&self) -> usize {
        self.strings()
    }

    fn hidden_keys(&self) -> Option<usize> {
        Some(self.records.hidden_keys.load(Relaxed)).filter(|count| *count != usize::MAX)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }
}

/// The hash of a key, for [`Reader::prefetch_record`].
#[derive(Clone, Copy, Debug)]
pub struct KeyHash(u64);

/// Range reads over a table with an ordered index; from [`Reader::ordered`]. Keys are compared by
/// their bytes.
#[derive(Clone, Copy)]
pub struct OrderedKeys<'a> {
    records: &'a TableMemory,
}

impl OrderedKeys<'_> {
    /// Passes the visible keys from `from` to `to` to `visit`, in ascending order, until `visit`
    /// breaks. Contradictory bounds give an empty range.
    ///
    /// Records that exist throughout the call are passed exactly once; others may be missing.
    /// Finding the first key takes logarithmic time. Each skipped key whose value has expired, or
    /// whose owner is hidden, costs a lookup.
    pub fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        now: Millis,
        mut visit: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) {
        if let Some(index) = &self.records.index {
            let mut batch = KeyBatch::default();
            index.ascend(from, to, |keys| {
                self.visit_keys(keys.prefix(), keys.suffixes(), &mut batch, now, &mut visit)
            });
        }
    }

    /// Like [`range`](OrderedKeys::range), but in descending order from `to` to `from`. Takes the
    /// same time.
    pub fn range_back(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        now: Millis,
        mut visit: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) {
        if let Some(index) = &self.records.index {
            let mut batch = KeyBatch::default();
            index.descend(from, to, |keys| {
                self.visit_keys(keys.prefix(), keys.suffixes().rev(), &mut batch, now, &mut visit)
            });
        }
    }

    /// Looks up the keys that consist of `prefix` and each of the `suffixes`, and passes their
    /// visible versions to `visit`.
    fn visit_keys<'k>(
        &self,
        prefix: &[u8],
        mut suffixes: impl Iterator<Item = &'k [u8]>,
        batch: &mut KeyBatch,
        now: Millis,
        visit: &mut impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let context = self.records.settings.context(|| now);
        let pin = self.records.map.pin();
        while batch.fill(prefix, &mut suffixes) {
            // Prefetch all keys of the batch in parallel, instead of waiting for memory once per
            // key.
            pin.prefetch_keys(batch.keys());
            for key in batch.keys() {
                let subkey = self.records.collection_record(key);
                let key_entry = pin.entry(key);
                let string = key_entry.as_deref().and_then(Record::string);
                context.with_visible(key, subkey.as_ref().or(string), |entry| match entry {
                    Some(entry) => visit(key, entry),
                    None => ControlFlow::Continue(()),
                })?;
            }
        }
        ControlFlow::Continue(())
    }
}

/// A batch of complete keys, assembled from prefix and suffixes, so that their records can be
/// prefetched together. Looking up each key separately took more than twice as long.
struct KeyBatch {
    bytes: Vec<u8>,
    /// End of each key in `bytes`.
    ends: Vec<usize>,
    /// Size of the next batch.
    count: usize,
}

impl KeyBatch {
    /// Replaces the batch by the next keys. Returns false if there are none.
    fn fill<'k>(&mut self, prefix: &[u8], suffixes: &mut impl Iterator<Item = &'k [u8]>) -> bool {
        self.bytes.clear();
        self.ends.clear();
        for suffix in suffixes.take(replace(&mut self.count, PREFETCH_KEYS)) {
            self.bytes.extend_from_slice(prefix);
            self.bytes.extend_from_slice(suffix);
            self.ends.push(self.bytes.len());
        }
        !self.ends.is_empty()
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.ends.iter().scan(0, |begin, end| Some(&self.bytes[replace(begin, *end)..*end]))
    }
}

impl Default for KeyBatch {
    /// Begins with a batch of one key, because callers often need no more.
    fn default() -> KeyBatch {
        KeyBatch { bytes: Vec::new(), ends: Vec::new(), count: 1 }
    }
}

impl TableMemory {
    /// Counts a use of a string, if the table tracks usage: in the string's LFU counter, and in the
    /// recent uses for the peers.
    #[inline]
    pub(crate) fn note_use_of_string(&self, string: Option<&Record>) {
        if self.uses.is_on.load(Relaxed)
            && let Some(string) = string
        {
            string.change_usage(used_again);
            self.uses.note(self.map.hash(string.key()));
        }
    }
}
