//! The first half of every write: opening keys, editing them, and undoing edits.
//!
//! For example, `HSET h f 1 g 2` opens `h`, replaces the row of `f`, and replaces the row of `g`.
//! The commit (`mod.rs`) then updates the table's totals, and lets readers see both rows at
//! once. A peer's op, a sync and garbage collection take the same path. Outside of a batch,
//! dropping the [`StoreCursor`] commits.
//!
//! # Open keys
//!
//! Opening a key looks it up once, and adds it to the [`OpenKeyList`]. Further reads and edits of
//! that key need no lookup. A key that was only read is closed when the next key is opened. So only
//! the changed keys and the last key can make their readers wait until the commit.
//!
//! A key's entry in the map is *busy* while it has a mark that makes its readers wait.
//!
//! Readers borrow a string without a lock, so a string never changes in place. The new string waits
//! in its [`OpenKey`] until the commit. What happens to a collection depends on the [`BatchKind`]:
//!
//! | batch | edits | readers of the collection | undo journal |
//! |---|---|---|---|
//! | none, or `Short` | in place | wait from the opening to the commit | no |
//! | `Direct` | in place | wait from the opening to the commit | yes |
//! | `Long` | in a clone | see the old collection | no |
//!
//! A *batch* here is a group of changes that readers see at once, not a pipeline of commands.
//! [`BatchKind::of`] chooses `Short` or `Long` by the size of the changes, so the commit of a long
//! script that writes little is `Short`. `Direct` is the batch of a direct transaction. In a bag (a
//! table with several values for each key), collections are always edited in a clone.
//!
//! Invariant: the writer reads an open key only through its [`OpenKey`]. The entry in the map lacks
//! the edits. It may also be busy until the commit, so the writer would wait for itself.
//!
//! # The undo journal
//!
//! A direct transaction edits its keys while it runs, and may still fail afterwards. So each edit
//! first saves what it replaces in the [`Journal`]. For example, `HSET h f 1 g 2` saves the old
//! version of `f`, and the fact that `g` had none. A rollback writes the saved versions back in
//! reverse order.
//!
//! No other kind of change can fail, so the journal is empty outside of direct transactions.

use super::ConcurrentStore;
use crate::collections::{self, IncomingPage, OpenCollection, RangeDeletes, UndoBounds};
use crate::record::{Record, Removal, RemovalFilter};
use hashbrown::HashTable;
use std::collections::BTreeSet;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use tombolo_core::{
    BatchKind, ChunkPage, EntryRef, KeyCursor, Millis, PageRecords, RecordKey, VisibleOwners,
};
use tombolo_data::encoding::{RecordRole, Subkey};
use tombolo_data::{Collection, KeyView, OpenKeys};

const IN_BATCH: &str = "only a commit closes a key, so readers would wait for ever";

/// The first this many keys of an [`OpenKeyList`] are searched linearly, which is faster than a
/// hash table for so few.
const UNINDEXED_KEYS: usize = 8;

/// After a commit, a list of the [`OpenKeyList`] or the [`Journal`] is freed if its capacity
/// exceeds this many items. Smaller lists keep their memory for the next batch.
const RETAINED_ITEMS: usize = 64;

/// Like [`RETAINED_ITEMS`], for the buffers of bytes.
const RETAINED_BYTES: usize = 16 << 10;

/// The handle through which the core edits the records of one key; from
/// [`Store::open_key`](tombolo_core::Store::open_key).
pub(crate) struct StoreCursor<'s> {
    store: &'s mut ConcurrentStore,
    key: &'s [u8],
    /// The index of the key in the [`OpenKeyList`], once the key is open. Only the first edit opens
    /// the key, so readers never wait for a change that turns out to have no effect.
    number: Option<usize>,
}

impl<'s> StoreCursor<'s> {
    #[inline]
    pub(crate) fn new(store: &'s mut ConcurrentStore, key: &'s [u8]) -> StoreCursor<'s> {
        StoreCursor { store, key, number: None }
    }
}

impl KeyCursor for StoreCursor<'_> {
    #[inline]
    fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.store.versions(record, visit);
    }

    #[inline(always)]
    fn exchange(
        &mut self,
        record: &RecordKey<'_>,
        mut removes: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        let StoreCursor { store, key, number } = self;
        debug_assert_eq!(record.key, *key, "the record belongs to the open key");
        let is_only_string = record.subkey.is_none() && number.is_none() && store.batch.is_none();
        if is_only_string && store.replace_lone_string(key, &mut |old| removes(&old), new) {
            return;
        }
        if store.records.bag.is_some() {
            store.note_bag_change(record.encoded);
        }
        let number = *number.get_or_insert_with(|| store.open_number(key));
        match Subkey::of_record(record) {
            Some(subkey) => store.edit_subkey(number, (subkey, record.encoded), removes, new),
            None => store.edit_string(number, key, &mut |old| removes(&old), new),
        }
    }

    fn adopt(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        let StoreCursor { store, key, number } = self;
        debug_assert_eq!(*page.key, **key, "the page belongs to the open key");
        debug_assert_ne!(store.batch, Some(BatchKind::Direct), "an adoption cannot be undone");
        // A table with a sorted index of keys must add each record to that index, so it cannot take
        // over an entire page at once.
        if store.records.index.is_some() {
            return false;
        }
        let number = *number.get_or_insert_with(|| store.open_number(key));
        let OpenKey { string, collection, .. } = &mut store.open.keys[number];
        // `is_entire_key` means that the page is all that the sender has under this key, so the
        // sender has no string there. If this node has a string, the sender may have deleted it.
        // The sync must then remove the string in the same step that adds the records, so the page
        // is refused.
        !(page.is_entire_key && string.is_some())
            && collection.adopt(&IncomingPage::already_checked(page), records)
    }
}

impl Drop for StoreCursor<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.store.batch.is_none() && self.number.is_some() {
            self.store.commit_open_keys();
        }
    }
}

impl ConcurrentStore {
    /// Returns the index of `key` in the list of open keys, and opens the key if necessary.
    #[inline]
    fn open_number(&mut self, key: &[u8]) -> usize {
        self.open.current(key).unwrap_or_else(|| self.open_other(key))
    }

    #[inline(never)]
    fn open_other(&mut self, key: &[u8]) -> usize {
        let hash = self.writer.hash(key);
        if let Some(number) = self.open.switch_to(hash, key) {
            return number;
        }
        // Let the snapshots in progress save the key's content, even if the key will only be read.
        // Opening marks the entry as busy, and a snapshot skips only the keys that it has saved. It
        // would otherwise wait for this entry while it has the snapshot's lock, and the writer
        // would wait for that lock when it opens the next key.
        self.snapshots.preserve(&self.records, key);
        let number = self.open.push(hash, key);
        let Some(entry) = self.writer.get_hashed(hash, key) else { return number };
        let open = &mut self.open.keys[number];
        open.string = entry.string().cloned();
        // A `Long` batch edits a clone, so that readers need not wait. So does a bag: its readers
        // look up records while they have the lock of the bag index, which the commit needs. Making
        // them wait for the commit would deadlock.
        let edits_clone = self.batch == Some(BatchKind::Long) || self.records.bag.is_some();
        match entry.collection() {
            Some(collection) if edits_clone => open.collection.open_clone(collection),
            // SAFETY: Readers reach a collection only through `try_share` (see `table_memory.rs`).
            // The writer's own lookups borrow the store, so they cannot overlap an edit.
            #[expect(unsafe_code, reason = "the edits of a lent record bypass the borrow checker")]
            Some(collection) => unsafe { open.collection.open(collection) },
            None => {}
        }
        number
    }

    /// Returns the uncommitted state of `key`, if the writer has opened that key since the last
    /// commit.
    #[inline]
    pub(crate) fn opened(&self, key: &[u8]) -> Option<&OpenKey> {
        if self.open.keys.is_empty() {
            return None;
        }
        let number = self.open.current(key).or_else(|| self.open.find(self.writer.hash(key), key));
        Some(&self.open.keys[number?])
    }

    /// Passes the versions of `record` to `visit`, with the edits so far.
    pub(crate) fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        let open = self.opened(record.key);
        let entry = if open.is_none() { self.writer.get(record.key) } else { None };
        let Some(subkey) = Subkey::of_record(record) else {
            let stored = || entry.as_deref().and_then(Record::string);
            let string = open.map_or_else(stored, |open| open.string.as_ref());
            return string.into_iter().flat_map(Record::versions).for_each(|it| visit(it.entry()));
        };
        if let Some(open) = open {
            open.collection.versions(subkey, visit);
        } else if let Some(found) = entry.as_deref().and_then(Record::collection) {
            collections::versions(found, subkey, visit);
        }
    }

    /// The fast path for a write to one string outside of a batch: edits and commits without
    /// opening the key, which would cost 10 % more. Returns false, and changes nothing, if the key
    /// has a collection or the table is a bag.
    #[inline(never)]
    fn replace_lone_string(
        &mut self,
        key: &[u8],
        removes: &mut RemovalFilter<'_>,
        new: Option<EntryRef<'_>>,
    ) -> bool {
        let slot = self.writer.slot(key);
        let old = slot.get();
        if self.records.bag.is_some() || old.as_deref().is_some_and(Record::is_collection) {
            return false;
        }
        self.snapshots.preserve(&self.records, key);
        let after = Record::replaced(key, old.as_deref(), &mut Removal::Chosen(removes), new);
        let [had_value, has_value] = self.records.publish_string(slot, key, after);
        match self.records.index_of(key) {
            Some(index) if has_value && !had_value => index.insert(key),
            Some(index) if had_value && !has_value => index.remove(key),
            _ => {}
        }
        true
    }

    /// Replaces versions of the string of the key with the index `number` in the [`OpenKeyList`]:
    /// removes those that `removes` selects, and adds `new`.
    #[inline(never)]
    fn edit_string(
        &mut self,
        number: usize,
        key: &[u8],
        removes: &mut RemovalFilter<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        let open = &mut self.open.keys[number];
        let after = Record::replaced(key, open.string.as_ref(), &mut Removal::Chosen(removes), new);
        open.is_string_changed = true;
        let before = mem::replace(&mut open.string, after);
        if self.records.index.is_some() {
            let has_value = open.string.as_ref().is_some_and(Record::has_value);
            if has_value != before.as_ref().is_some_and(Record::has_value) {
                self.update_index(key, has_value);
            }
        }
        if self.batch == Some(BatchKind::Direct) {
            self.journal.save_string(number, before);
        }
    }

    /// Like [`ConcurrentStore::edit_string`] for the record `subkey` of a collection, whose encoded
    /// key is `record`.
    #[inline(always)]
    fn edit_subkey(
        &mut self,
        number: usize,
        (subkey, record): (Subkey<'_>, &[u8]),
        mut removes: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        if self.records.index.is_some() {
            self.update_index(record, new.is_some_and(|new| new.value.is_some()));
        }
        let collection = &mut self.open.keys[number].collection;
        let mut journal = (self.batch == Some(BatchKind::Direct)).then_some(&mut self.journal);
        if let Some(journal) = &mut journal {
            journal.begin_subkey(number, subkey, collection.bounds(new.as_ref()));
        }
        let mut save = |old: EntryRef<'_>| {
            journal.iter_mut().for_each(|journal| journal.save_version(&old));
            removes(&old)
        };
        collection.edit(subkey, &mut Removal::Chosen(&mut save), new, &mut self.range_deletes);
    }

    /// Updates the ordered index after an edit that may have given `record` its first value, or
    /// removed its last one.
    ///
    /// A range read skips records without a visible value, so a record may enter the index before
    /// the commit. It must not leave the index before the commit, so removals are queued. The
    /// commit removes a queued record only if it has no value by then. A direct transaction also
    /// queues the records that it inserts, because a rollback may take their values away again.
    #[cold]
    fn update_index(&mut self, record: &[u8], has_value: bool) {
        let Some(index) = self.records.index_of(record) else { return };
        if has_value {
            index.insert(record);
        }
        if !has_value || self.batch == Some(BatchKind::Direct) {
            self.at_commit.index_removals.push(record.into());
        }
    }
}

impl OpenKeys for ConcurrentStore {
    #[inline]
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        assert!(self.batch.is_some(), "{IN_BATCH}");
        let number = self.open_number(key);
        let OpenKey { string, collection, .. } = &mut self.open.keys[number];
        let has_siblings = string.as_ref().is_some_and(|string| string.as_indirect().is_some());
        KeyView {
            string: string.as_ref().map(Record::entry).filter(|entry| entry.is_visible(now)),
            has_siblings,
            collection: collection.view(now).map(|collection| collection as _),
        }
    }

    #[inline]
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        assert!(self.batch.is_some(), "{IN_BATCH}");
        let number = self.open_number(key);
        self.open.keys[number].collection.view(now).map(|collection| collection as _)
    }

    fn note_use_of_string(&mut self, key: &[u8]) {
        assert!(self.batch.is_some(), "{IN_BATCH}");
        let number = self.open_number(key);
        self.records.note_use_of_string(self.open.keys[number].string.as_ref());
    }
}

/// The keys that the writer has opened since the last commit. A key's *number* is its index in
/// `keys`.
#[derive(Default)]
pub(crate) struct OpenKeyList {
    /// Invariant: every key except the last one has been edited.
    pub(crate) keys: Vec<OpenKey>,
    /// The bytes of all open keys, concatenated.
    pub(crate) key_bytes: Vec<u8>,
    /// A hash index that finds a key's index in `keys`. It leaves out the first [`UNINDEXED_KEYS`]
    /// keys, which are searched linearly.
    ///
    /// Invariant: every later key is in the index, except possibly the `current` one.
    index: HashTable<usize>,
    /// The number of the key that was opened last.
    current: usize,
}

impl OpenKeyList {
    /// Returns the index of `key` in `keys`, if `key` is the key that was opened last.
    #[inline]
    pub(crate) fn current(&self, key: &[u8]) -> Option<usize> {
        let open = self.keys.get(self.current)?;
        (self.key_bytes[open.bytes.clone()] == *key).then_some(self.current)
    }

    /// Returns the index of `key` in `keys`, if it is in the list. The [current](Self::current) key
    /// may not be found, so the caller must check that key first.
    #[inline(never)]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let OpenKeyList { keys, key_bytes, index, .. } = self;
        let is = |at: &usize| keys[*at].hash == hash && key_bytes[keys[*at].bytes.clone()] == *key;
        (0..keys.len().min(UNINDEXED_KEYS)).find(is).or_else(|| index.find(hash, is).copied())
    }

    /// If `key` is already in the list, makes it the current key and returns its index. After
    /// `None`, the caller must [push](Self::push) the key. Either way, the last key of the list is
    /// first removed if it was only read, so that its readers can continue.
    #[inline]
    fn switch_to(&mut self, hash: u64, key: &[u8]) -> Option<usize> {
        if self.keys.is_empty() {
            return None;
        }
        self.close_unchanged();
        let OpenKeyList { keys, index, .. } = self;
        for number in UNINDEXED_KEYS + index.len()..keys.len() {
            index.insert_unique(keys[number].hash, number, |other| keys[*other].hash);
        }
        self.find(hash, key).inspect(|number| self.current = *number)
    }

    /// Adds `key` without any content, as the current key. Returns its index in `keys`.
    #[inline]
    pub(crate) fn push(&mut self, hash: u64, key: &[u8]) -> usize {
        debug_assert!(
            self.keys
                .last()
                .is_none_or(|last| last.is_string_changed || last.collection.is_edited()),
            "a key that was only read is closed before the next one opens"
        );
        self.current = self.keys.len();
        self.keys.push(OpenKey {
            bytes: append(&mut self.key_bytes, key),
            hash,
            string: None,
            is_string_changed: false,
            collection: OpenCollection::default(),
            marker: None,
        });
        self.current
    }

    /// Closes the last key if it was only read, so that its readers can continue.
    #[inline]
    pub(crate) fn close_unchanged(&mut self) {
        let is_changed = |open: &OpenKey| open.is_string_changed || open.collection.is_edited();
        if self.keys.last().is_some_and(|last| !is_changed(last)) {
            self.close_last();
        }
    }

    #[inline(never)]
    fn close_last(&mut self) {
        let Some(last) = self.keys.last_mut() else { return };
        last.collection.release_unchanged();
        self.key_bytes.truncate(last.bytes.start);
        self.keys.truncate(self.keys.len() - 1);
    }

    /// Empties the list after a commit.
    #[inline]
    pub(crate) fn clear(&mut self) {
        if self.keys.capacity() > RETAINED_ITEMS || self.key_bytes.capacity() > RETAINED_BYTES {
            return self.free_memory();
        }
        self.keys.clear();
        self.key_bytes.clear();
        self.index.clear();
    }

    #[cold]
    fn free_memory(&mut self) {
        *self = OpenKeyList::default();
    }
}

/// A key that the writer has opened for editing, with its uncommitted string and collection.
pub(crate) struct OpenKey {
    /// The range of the key's bytes in [`OpenKeyList::key_bytes`].
    pub(crate) bytes: Range<usize>,
    pub(crate) hash: u64,
    pub(crate) string: Option<Record>,
    pub(crate) is_string_changed: bool,
    pub(crate) collection: OpenCollection,
    /// How a commit of several keys has hidden this key's change from readers, if the commit must
    /// remove that marker from the map once all keys are ready.
    pub(crate) marker: Option<CommitMarker>,
}

/// How a commit of several keys hides the change of one key until all keys are ready.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitMarker {
    /// The map has a [pending](Record::pending) entry, through which readers still see the old
    /// content.
    Pending,
    /// The map has a string that is marked as busy, so readers wait. That is the new string, or the
    /// old one if the key is being removed.
    Busy,
}

/// The changes of a batch that affect the entire table, and take effect at the commit.
#[derive(Default)]
pub(crate) struct TableChanges {
    /// The owners whose records readers may see, if the batch changes them. `Some(None)` lets
    /// readers see the records of all owners.
    pub(crate) owners: Option<Option<Arc<VisibleOwners>>>,
    /// The new number of keys that readers do not see because their owners are down, if the batch
    /// changes it. See `TableMemory::hidden_keys`.
    pub(crate) hidden_keys: Option<usize>,
    /// The records that must leave the ordered index if they have no value after the commit.
    pub(crate) index_removals: Vec<Box<[u8]>>,
}

/// The undo log of a direct transaction. The oldest edit comes first.
#[derive(Default)]
pub(crate) struct Journal {
    /// The edits, each with the index of its key in the [`OpenKeyList`].
    edits: Vec<(usize, Undo)>,
    /// The old versions of the edited records of collections, each with the range of its value in
    /// `bytes`.
    versions: Vec<(EntryRef<'static>, Option<Range<usize>>)>,
    /// The names of the edited records, and the values of the saved versions.
    bytes: Vec<u8>,
}

impl Journal {
    /// Returns the number of edits.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.edits.len()
    }

    /// Saves the old `string` of a key before an edit. `key` is the key's index in the
    /// [`OpenKeyList`].
    #[inline]
    fn save_string(&mut self, key: usize, string: Option<Record>) {
        self.edits.push((key, Undo::String(string)));
    }

    /// Begins the undo entry for an edit of the record `subkey` of a collection. `key` is the
    /// collection's index in the [`OpenKeyList`]. The caller must then pass each old version of the
    /// record to [`Journal::save_version`].
    #[inline]
    fn begin_subkey(&mut self, key: usize, subkey: Subkey<'_>, bounds: Option<UndoBounds>) {
        let name = append(&mut self.bytes, subkey.name);
        let first_version = self.versions.len();
        self.edits.push((key, Undo::Subkey { role: subkey.role, name, first_version, bounds }));
    }

    #[inline]
    fn save_version(&mut self, version: &EntryRef<'_>) {
        let value = version.value.map(|value| append(&mut self.bytes, value));
        self.versions.push((EntryRef { value: None, ..*version }, value));
    }

    /// Undoes edits in reverse order, until only the first `savepoint` edits remain.
    pub(crate) fn undo(
        &mut self,
        savepoint: usize,
        open: &mut OpenKeyList,
        range_deletes: &mut RangeDeletes,
    ) {
        let Journal { edits, versions, bytes } = self;
        let mut small_keys = BTreeSet::new();
        for (number, undo) in edits.drain(savepoint..).rev() {
            let edited = &mut open.keys[number];
            match undo {
                Undo::String(string) => edited.string = string,
                Undo::Subkey { role, name, first_version, bounds } => {
                    let key = &open.key_bytes[edited.bytes.clone()];
                    let subkey = Subkey { role, key, name: &bytes[name.clone()] };
                    let mut restored = versions.drain(first_version..).map(|(version, value)| {
                        EntryRef { value: value.map(|value| &bytes[value]), ..version }
                    });
                    let collection = &mut edited.collection;
                    collection.edit(subkey, &mut { Removal::ALL }, restored.next(), range_deletes);
                    for sibling in restored {
                        collection.edit(
                            subkey,
                            &mut Removal::These(&[]),
                            Some(sibling),
                            range_deletes,
                        );
                    }
                    match bounds {
                        Some(bounds) => collection.restore(bounds),
                        None => _ = small_keys.insert(number),
                    }
                    bytes.truncate(name.start);
                }
            }
        }
        small_keys.into_iter().for_each(|number| open.keys[number].collection.restore_small());
    }

    /// Empties the journal after a commit.
    #[inline]
    pub(crate) fn clear(&mut self) {
        let items = self.edits.capacity().max(self.versions.capacity());
        if items > RETAINED_ITEMS || self.bytes.capacity() > RETAINED_BYTES {
            return self.free_memory();
        }
        self.edits.clear();
        self.versions.clear();
        self.bytes.clear();
    }

    #[cold]
    fn free_memory(&mut self) {
        *self = Journal::default();
    }
}

/// What is needed to undo one edit: the old string, or the old versions of a collection's record.
enum Undo {
    String(Option<Record>),
    Subkey {
        role: RecordRole,
        name: Range<usize>,
        /// Index of the record's first old version in `Journal::versions`. Its versions end where
        /// those of the next edit begin.
        first_version: usize,
        /// If the collection was large: its earliest and latest write times, and the latest write
        /// of each origin, from before the edit. Writing the old versions back does not restore
        /// these.
        bounds: Option<UndoBounds>,
    },
}

/// Appends `piece` to `bytes`, and returns its range there.
#[inline]
pub(crate) fn append(bytes: &mut Vec<u8>, piece: &[u8]) -> Range<usize> {
    bytes.extend_from_slice(piece);
    bytes.len() - piece.len()..bytes.len()
}
