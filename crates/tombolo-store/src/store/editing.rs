//! The one way to change a key: open it, edit it, and commit.
//!
//! For example, `HSET h f 1 g 2` opens `h`, and replaces the row of `f` and that of `g`. The commit
//! (`commit.rs`) updates the table's totals, and shows both rows at once. A peer's op, a sync and
//! the garbage collector do the same. Outside of a batch, dropping the [`StoreCursor`] commits.
//!
//! Readers borrow a string without a lock, so a string never changes in place. The new one waits in
//! the open key until the commit. What happens to a collection depends on the [`BatchKind`]:
//!
//! | batch | edits | readers of the collection | undo journal |
//! |---|---|---|---|
//! | none, or `Short` | in place | wait from the opening to the commit | no |
//! | `Direct` | in place | wait from the opening to the commit | yes |
//! | `Long` | in a clone | see the old collection | no |
//!
//! A *batch* here is a group of changes that readers see at once, not a pipeline of commands.
//! [`BatchKind::of`] chooses `Short` or `Long` by the size of the changes, so the commit of a long
//! script that writes little is `Short`. The collections of a bag are always edited in a clone.
//!
//! Invariant: the writer reads an open key only through its [`OpenKey`]. The entry in the map lacks
//! the edits, and may be busy until the commit, so the writer would wait for itself.

use super::ConcurrentStore;
use super::open_keys::OpenKey;
use crate::collections::{self, IncomingPage};
use crate::record::{Record, Removal, RemovalFilter};
use std::mem;
use tombolo_core::{BatchKind, ChunkPage, EntryRef, KeyCursor, Millis, PageRecords, RecordKey};
use tombolo_data::encoding::PartKey;
use tombolo_data::{Collection, KeyView, OpenKeys};

const IN_BATCH: &str = "only a commit closes a key, so readers would wait for ever";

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

/// The result of [`Store::open_key`](tombolo_core::Store::open_key).
pub(super) struct StoreCursor<'s> {
    store: &'s mut ConcurrentStore,
    key: &'s [u8],
    /// The number of the key among the open keys. Only the first edit opens the key, so that
    /// readers never wait for a change that turns out to have no effect.
    number: Option<usize>,
}

impl<'s> StoreCursor<'s> {
    #[inline]
    pub(super) fn new(store: &'s mut ConcurrentStore, key: &'s [u8]) -> StoreCursor<'s> {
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
        let is_lone = record.part.is_none() && number.is_none() && store.batch.is_none();
        if is_lone && store.replace_lone_string(key, &mut |old| removes(&old), new) {
            return;
        }
        if store.records.bag.is_some() {
            store.note_bag_change(record.encoded);
        }
        let number = *number.get_or_insert_with(|| store.open_number(key));
        match PartKey::of_record(record) {
            Some(part) => store.edit_part(number, (part, record.encoded), removes, new),
            None => store.edit_string(number, key, &mut |old| removes(&old), new),
        }
    }

    fn adopt(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        let StoreCursor { store, key, number } = self;
        debug_assert_eq!(*page.key, **key, "the page belongs to the open key");
        debug_assert_ne!(store.batch, Some(BatchKind::Direct), "an adoption cannot be undone");
        // The ordered index of a table lists each record.
        if store.records.index.is_some() {
            return false;
        }
        let number = *number.get_or_insert_with(|| store.open_number(key));
        let OpenKey { string, collection, .. } = &mut store.open.keys[number];
        // The sender of an entire key has no string under it. If it has deleted this string, the
        // sync must remove the string in the step that adds the records.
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
    /// Returns the number of `key` among the open keys, and opens it if it is none of them.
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
        // This also applies to a key that is only read. A capture would wait for the busy entry,
        // and hold the lock meanwhile that the next opening needs.
        self.snapshots.preserve(&self.records, key);
        let number = self.open.push(hash, key);
        let Some(entry) = self.writer.get_hashed(hash, key) else { return number };
        let open = &mut self.open.keys[number];
        open.string = entry.string().cloned();
        // Readers of a bag look records up while they hold a lock that the commit needs.
        let edits_clone = self.batch == Some(BatchKind::Long) || self.records.bag.is_some();
        match entry.collection() {
            Some(collection) if edits_clone => open.collection.open_clone(collection),
            Some(collection) => open.collection.open(collection),
            None => {}
        }
        number
    }

    /// Returns `key` with its edits, if it is open.
    #[inline]
    pub(super) fn opened(&self, key: &[u8]) -> Option<&OpenKey> {
        if self.open.keys.is_empty() {
            return None;
        }
        let number = self.open.current(key).or_else(|| self.open.find(self.writer.hash(key), key));
        Some(&self.open.keys[number?])
    }

    /// Passes the versions of `record` to `visit`, with the edits so far.
    pub(super) fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        let open = self.opened(record.key);
        let entry = if open.is_none() { self.writer.get(record.key) } else { None };
        let Some(part) = PartKey::of_record(record) else {
            let stored = || entry.as_deref().and_then(Record::string);
            let string = open.map_or_else(stored, |open| open.string.as_ref());
            return string.into_iter().flat_map(Record::versions).for_each(|it| visit(it.entry()));
        };
        if let Some(open) = open {
            open.collection.versions(part, visit);
        } else if let Some(found) = entry.as_deref().and_then(Record::collection) {
            collections::versions(found, part, visit);
        }
    }

    /// Edits and commits a string without listing its key as open, which would make each `insert`
    /// a tenth slower. Returns false if the commit has to do more than replace the string.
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

    /// Edits the record `part`, whose encoded key is `record`.
    #[inline(always)]
    fn edit_part(
        &mut self,
        number: usize,
        (part, record): (PartKey<'_>, &[u8]),
        mut removes: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        if self.records.index.is_some() {
            self.update_index(record, new.is_some_and(|new| new.value.is_some()));
        }
        let collection = &mut self.open.keys[number].collection;
        let mut journal = (self.batch == Some(BatchKind::Direct)).then_some(&mut self.journal);
        if let Some(journal) = &mut journal {
            journal.begin_part(number, part, collection.bounds(new.as_ref()));
        }
        let mut save = |old: EntryRef<'_>| {
            journal.iter_mut().for_each(|journal| journal.save_version(&old));
            removes(&old)
        };
        collection.edit(part, &mut Removal::Chosen(&mut save), new, &mut self.range_deletes);
    }

    /// Follows an edit that may have given `record` its first value, or else taken its last one.
    ///
    /// A range shows only the records that readers see, so a record may enter the ordered index
    /// before the commit. It must not leave the index until after the commit.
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
