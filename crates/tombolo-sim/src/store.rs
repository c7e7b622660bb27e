//! The store of a simulated table, which tests the production store against a simple one.
//!
//! The production store packs collections into pages, edits them in place, and undoes edits with a
//! journal. The reference store is an ordered map. Every change goes to both, and the cursors and
//! rollbacks of the production store are compared with the reference store at once.
//!
//! The store also records which changes became visible together, for `invariant/small_keys.rs`.

use crate::coverage::Situation;
use std::borrow::{Borrow, BorrowMut};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use tombolo_core::{
    BTreeStore, Dot, Entry, EntryRef, Incarnation, Millis, OriginalWrite, Store, VersionVector,
    WalkCursor,
};
use tombolo_core::{BatchKind, EntryVisitor, KeyCursor, RecordKey, Replacement, VisibleOwners};
use tombolo_core::{ChunkPage, MalformedPage, PageChoice, PageRecords, StoredPage};
use tombolo_data::{Arrivals, Collection, KeyView, OpenKeys, Subject};
use tombolo_store::{ConcurrentStore, KeyOrder, Reader, TableMemory};

/// A store that writes to both the production store and the reference store.
///
/// The core and the data types read the production store, and the invariants the reference store.
pub struct SimStore {
    pub(crate) production: ConcurrentStore,
    reference: BTreeStore,
    /// True if syncs scan the production store. Otherwise they scan the reference store, which
    /// takes several steps even for a few keys.
    scans_production_store: bool,
    /// The changes of a direct transaction. `None` outside of one.
    journal: Option<Vec<SavedKey>>,
    /// The situations that the store has reached, and that are not counted yet.
    pub(crate) situations: Vec<Situation>,
    /// Number of changes so far.
    pub(crate) changes: u64,
    steps: Steps,
}

/// One change of a record.
pub(crate) struct RecordChange {
    pub(crate) removed: Vec<Dot>,
    pub(crate) added: Option<Dot>,
}

/// The changes since the last check, grouped into the steps in which they became visible to
/// readers.
#[derive(Default)]
struct Steps {
    shown: Vec<Vec<RecordChange>>,
    /// The changes of the open batch. `None` outside of a batch.
    batch: Option<Vec<RecordChange>>,
}

impl Steps {
    /// Adds changes that readers see at once: now, or at the commit of the open batch.
    fn add(&mut self, exchanges: Vec<RecordChange>) {
        match &mut self.batch {
            Some(batch) => batch.extend(exchanges),
            None => self.shown.push(exchanges),
        }
    }
}

/// A key, with the entries that the reference store had for it before a change.
type SavedKey = (Box<[u8]>, Vec<Entry>);

impl SimStore {
    /// Returns an empty store, and the handle by which transactions read it.
    pub(crate) fn open(scans_production_store: bool) -> (SimStore, Reader) {
        let (production, reader) = TableMemory::open(KeyOrder::Hashed, 0);
        let reference = BTreeStore::default();
        let situations = Vec::new();
        let steps = Steps::default();
        (
            SimStore {
                production,
                reference,
                scans_production_store,
                journal: None,
                situations,
                changes: 0,
                steps,
            },
            reader,
        )
    }

    /// Takes the steps that readers have seen since the last call, the oldest first.
    pub(crate) fn take_steps(&mut self) -> Vec<Vec<RecordChange>> {
        std::mem::take(&mut self.steps.shown)
    }

    /// Calls `see` with every entry of the reference store.
    pub fn each(&self, see: &mut dyn FnMut(&[u8], EntryRef<'_>)) {
        self.reference.walk_all(see);
    }
}

impl AsMut<Arrivals> for SimStore {
    fn as_mut(&mut self) -> &mut Arrivals {
        self.production.as_mut()
    }
}

impl Borrow<ConcurrentStore> for SimStore {
    fn borrow(&self) -> &ConcurrentStore {
        &self.production
    }
}

impl BorrowMut<ConcurrentStore> for SimStore {
    fn borrow_mut(&mut self) -> &mut ConcurrentStore {
        &mut self.production
    }
}

impl OpenKeys for SimStore {
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        self.production.open(key, now)
    }

    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        self.production.open_collection(key, now)
    }

    fn note_use_of_string(&mut self, key: &[u8]) {
        self.production.note_use_of_string(key);
    }
}

/// A cursor of the production store, whose results are all compared with the reference store. The
/// production store finds a record by its role and name, and the reference store by its encoded
/// key.
struct CheckedCursor<'s, C> {
    production: C,
    reference: &'s mut BTreeStore,
    journal: &'s mut Option<Vec<SavedKey>>,
    changes: &'s mut u64,
    situations: &'s mut Vec<Situation>,
    steps: &'s mut Steps,
}

/// Returns the entries of `record`, in the order of their dots.
fn sorted_entries(store: &impl Store, record: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    store.entries(record, &mut |entry| entries.push(entry.to_entry()));
    entries.sort_by_key(|entry| entry.dot);
    entries
}

/// Removes a `version` that the production store has returned from the `expected` ones. Panics if
/// it was not expected.
fn cross_off(expected: &mut Vec<Entry>, version: &EntryRef<'_>) {
    let at = expected.iter().position(|it| it.as_ref() == *version);
    expected.swap_remove(at.expect("the store passes each entry that it had once"));
}

impl<C: KeyCursor> KeyCursor for CheckedCursor<'_, C> {
    fn versions(&self, record: &RecordKey<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
        let mut expected = sorted_entries(&*self.reference, record.encoded);
        self.production.versions(record, &mut |version| {
            cross_off(&mut expected, &version);
            see(version);
        });
        assert!(expected.is_empty(), "the store passes all entries of the key");
    }

    fn exchange(
        &mut self,
        record: &RecordKey<'_>,
        mut takes: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        let mut expected = sorted_entries(&*self.reference, record.encoded);
        if let Some(journal) = self.journal {
            journal.push((record.encoded.into(), expected.clone()));
        }
        let mut gone = Vec::new();
        let checked = |version: &EntryRef<'_>| {
            cross_off(&mut expected, version);
            takes(version).then(|| gone.push(version.dot)).is_some()
        };
        self.production.exchange(record, checked, new);
        assert!(expected.is_empty(), "the store passes all entries of the key");
        self.reference.exchange(record, |version| gone.contains(&version.dot), new);
        *self.changes += 1;
        let exchange = RecordChange { removed: gone, added: new.map(|entry| entry.dot) };
        self.steps.add(vec![exchange]);
    }

    fn adopt(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        if !self.production.adopt(page, records) {
            self.situations.push(Situation::PageMergedByRecord);
            return false;
        }
        for (key, entry) in records.iter() {
            let is_replaced = |_: &EntryRef<'_>| panic!("an adopted record is new");
            self.reference.exchange(&RecordKey::string(key), is_replaced, Some(entry));
            self.versions(&ConcurrentStore::locate(key), &mut |_| ());
        }
        let added = |(_, entry): (_, EntryRef<'_>)| RecordChange {
            removed: vec![],
            added: Some(entry.dot),
        };
        self.steps.add(records.iter().map(added).collect());
        self.situations.push(Situation::PageAdopted);
        *self.changes += 1;
        true
    }
}

impl Store for SimStore {
    fn entries(&self, key: &[u8], see: &mut dyn FnMut(EntryRef<'_>)) {
        self.production.entries(key, see);
    }

    fn locate(encoded: &[u8]) -> RecordKey<'_> {
        ConcurrentStore::locate(encoded)
    }

    fn open_key<'s>(&'s mut self, key: &'s [u8]) -> impl KeyCursor + 's {
        let SimStore { production, reference, journal, changes, situations, steps, .. } = self;
        CheckedCursor {
            production: production.open_key(key),
            reference,
            journal,
            changes,
            situations,
            steps,
        }
    }

    fn begin(&mut self, kind: BatchKind) {
        self.journal = (kind == BatchKind::Direct).then(Vec::new);
        self.steps.batch = Some(Vec::new());
        self.production.begin(kind);
    }

    fn can_roll_back(&self) -> bool {
        self.production.can_roll_back()
    }

    fn note_change(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.production.note_change(key, value);
    }

    fn savepoint(&self) -> usize {
        self.production.savepoint()
    }

    fn roll_back(&mut self, savepoint: usize) {
        self.production.roll_back(savepoint);
        self.steps.batch.iter_mut().for_each(|batch| batch.truncate(savepoint));
        let undone = self.journal.as_mut().expect("the transaction is direct").split_off(savepoint);
        self.situations.extend((!undone.is_empty()).then_some(Situation::DirectRollback));
        for (key, entries) in undone.iter().rev() {
            let record = RecordKey::string(key);
            let mut cursor = self.reference.open_key(key);
            cursor.exchange(&record, |_| true, None);
            entries.iter().for_each(|it| cursor.exchange(&record, |_| false, Some(it.as_ref())));
        }
        for (key, _) in &undone {
            let production = sorted_entries(&self.production, key);
            let reference = sorted_entries(&self.reference, key);
            assert_eq!(production, reference, "a rollback restores the entries of each key");
        }
    }

    fn commit(&mut self) {
        let journal = self.journal.take().unwrap_or_default();
        let keys: BTreeSet<_> = journal.iter().map(|(record, _)| Subject::of(record).key).collect();
        self.situations.extend((!keys.is_empty()).then_some(Situation::DirectCommit));
        self.situations.extend((keys.len() > 1).then_some(Situation::DirectCommitOfSeveralKeys));
        self.steps.shown.extend(self.steps.batch.take());
        self.production.commit();
    }

    fn walk(
        &self,
        from: &WalkCursor,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        if self.scans_production_store {
            self.production.walk(from, see)
        } else {
            self.reference.walk(from, see)
        }
    }

    fn walk_pages(
        &self,
        from: &WalkCursor,
        offer: &mut dyn FnMut(&dyn StoredPage) -> PageChoice,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        if self.scans_production_store {
            self.production.walk_pages(from, offer, see)
        } else {
            self.reference.walk(from, see)
        }
    }

    fn rebase_page(page: &mut ChunkPage, first: &EntryRef<'_>) {
        ConcurrentStore::rebase_page(page, first);
    }

    fn unpack_page(page: &ChunkPage, records: &mut PageRecords) -> Result<(), MalformedPage> {
        ConcurrentStore::unpack_page(page, records).map_err(|error| panic!("{error}: {page:?}"))
    }

    fn walk_key(&self, key: &[u8], see: &mut EntryVisitor<'_>) -> ControlFlow<()> {
        self.production.walk_key(key, see)
    }

    fn growth(&self, changes: &[Replacement<'_>], structure: &mut dyn FnMut(&[u8], i64)) -> i64 {
        self.production.growth(changes, structure)
    }

    fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        self.production.range_tombstones()
    }

    fn tombstone_range(&self, range_tombstone: &[u8]) -> VersionVector {
        self.production.tombstone_range(range_tombstone)
    }

    fn is_cleared(&self, key: &[u8], entry: &EntryRef<'_>) -> bool {
        self.production.is_cleared(key, entry)
    }

    fn may_hide_others(&self, key: &[u8]) -> bool {
        self.production.may_hide_others(key)
    }

    fn key_gaining_from<'k>(&self, key: &'k [u8], value: &[u8]) -> Option<&'k [u8]> {
        self.production.key_gaining_from(key, value)
    }

    fn ttl_record_of(&self, key: &[u8]) -> Option<Box<[u8]>> {
        self.production.ttl_record_of(key)
    }

    fn ttl_record_showing(
        &self,
        ttl_record: &[u8],
        element: &EntryRef<'_>,
        time: Millis,
    ) -> Option<(Dot, OriginalWrite)> {
        self.production.ttl_record_showing(ttl_record, element, time)
    }

    fn winner_of(&self, ttl_record: &[u8]) -> Option<Dot> {
        self.production.winner_of(ttl_record)
    }

    fn reset_beside(&self, key: &[u8], value: &[u8]) -> Option<Dot> {
        self.production.reset_beside(key, value)
    }

    fn hides_elements(&self, ttl_record: &[u8], time: Millis) -> bool {
        self.production.hides_elements(ttl_record, time)
    }

    fn ttl_record_replaced_by(&self, key: &[u8]) -> Option<Box<[u8]>> {
        self.production.ttl_record_replaced_by(key)
    }

    fn note_expiry(&mut self, ttl_record: &[u8], time: Millis) -> bool {
        self.production.note_expiry(ttl_record, time)
    }

    fn take_cleared(&mut self) -> Option<Box<[u8]>> {
        self.production.take_cleared()
    }

    fn show_hidden_keys(&mut self, count: Option<usize>) {
        self.production.show_hidden_keys(count);
    }

    fn show_owners(&mut self, owners: Option<&VisibleOwners>, toggled: &[Incarnation]) {
        self.production.show_owners(owners, toggled);
    }

    fn show_catching_up(&mut self, is_catching_up: bool) {
        self.production.show_catching_up(is_catching_up);
    }
}
