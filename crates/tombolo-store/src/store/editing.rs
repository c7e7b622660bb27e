//! Edits in place: the store's half of a direct transaction.
//!
//! A transaction *opens* each key that it uses: one lookup finds the key's entry, and takes its
//! collection away from readers ([`OpenCollection`]). Further reads and edits of that key need no
//! lookup. The string is never changed in place, because readers borrow it without a lock. A new
//! string waits in the open key until the commit.
//!
//! For example, `HSET h f 1 g 2` opens `h`, and replaces the row of `f` and that of `g`. Each edit
//! first saves the versions of its record in the *undo journal*. A rollback writes the saved
//! versions back, the last one first. The commit updates the table's totals, and gives `h` back to
//! its readers. Only if the entry has outgrown its memory does the map get another pointer.
//!
//! Invariant: a reader that has seen one change of a transaction sees all of them from then on. So
//! the commit first makes every changed key busy, and only then releases the first one.
//!
//! A table with a capture or an ordered index has no direct transactions: neither could take back a
//! change. A single change that cannot roll back is made in place in every table.

use super::ConcurrentStore;
use super::open_keys::{Before, Edits, Journal, OpenKey, Undo, append};
use super::totals::KeyTotals;
use crate::collections::{Closed, OpenCollection, adjust};
use crate::map::Place;
use crate::record::{Gone, Rare, Record};
use std::collections::BTreeSet;
use std::mem;
use std::sync::atomic::Ordering;
use tombolo_core::{EntryRef, Millis, Takes};
use tombolo_data::encoding::{CollectionType, PartKey};
use tombolo_data::{Collection, KeyView, Member, OpenKeys, Seek};

impl OpenKeys for ConcurrentStore {
    #[inline]
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        assert!(self.edits.is_open, "only a direct transaction opens keys");
        let number = self.edits.open(&self.writer, key);
        let OpenKey { string, collection, .. } = &mut self.edits.keys[number];
        let has_siblings = string.as_ref().is_some_and(|string| string.as_rare().is_some());
        KeyView {
            string: string.as_ref().map(Record::entry).filter(|entry| entry.is_visible(now)),
            has_siblings,
            collection: collection.view(now).map(|collection| collection as _),
        }
    }

    #[inline]
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        assert!(self.edits.is_open, "only a direct transaction opens keys");
        let number = self.edits.open(&self.writer, key);
        self.edits.keys[number].collection.view(now).map(|collection| collection as _)
    }

    #[inline(never)]
    fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>> {
        assert!(self.edits.is_open, "only a direct transaction opens keys");
        let number = self.edits.open(&self.writer, key);
        self.edits.keys[number].collection.view(now)?.seek(of, target)
    }

    fn note_use_of_string(&mut self, key: &[u8]) {
        let number = self.edits.open(&self.writer, key);
        self.records.note_use_of_string(self.edits.keys[number].string.as_ref());
    }
}

impl ConcurrentStore {
    /// Does [`Store::begin_edits`](tombolo_core::Store::begin_edits).
    #[inline]
    pub(super) fn try_begin_edits(&mut self) -> bool {
        debug_assert!(!self.batch.is_open && !self.edits.is_open, "batches do not overlap");
        self.edits.is_open = self.records.index.is_none() && self.captures.is_empty();
        self.edits.is_open
    }

    /// Passes the versions of `record` to `see`, if its key is open. Returns false otherwise.
    #[inline]
    pub(super) fn edited_versions(&self, record: &[u8], see: &mut dyn FnMut(EntryRef<'_>)) -> bool {
        let part = PartKey::parse(record);
        let Some(open) = self.edits.get(part.map_or(record, |part| part.key)) else { return false };
        match part {
            Some(part) => open.collection.versions(part, see),
            None => open.string.iter().flat_map(Record::events).for_each(|it| see(it.entry())),
        }
        true
    }

    /// Returns the collection under `key`, if that key is open.
    pub(super) fn edited_collection(&self, key: &[u8]) -> Option<&OpenCollection> {
        self.edits.get(key).map(|open| &open.collection)
    }

    /// Does [`Store::exchange`](tombolo_core::Store::exchange) in a direct transaction.
    #[inline]
    pub(super) fn edit(&mut self, record: &[u8], takes: &mut Takes<'_>, new: Option<EntryRef<'_>>) {
        match PartKey::parse(record) {
            Some(part) => self.edit_part(record, part, takes, new),
            None => self.edit_string(record, takes, new),
        }
    }

    #[inline(never)]
    fn edit_string(&mut self, record: &[u8], takes: &mut Takes<'_>, new: Option<EntryRef<'_>>) {
        let key = self.edits.open(&self.writer, record);
        let open = &mut self.edits.keys[key];
        let journal = &mut self.edits.journal;
        let start = journal.bytes.len();
        let arrived = journal.save_arrival(&self.arrivals, new.as_ref());
        let after = Record::replaced(record, open.string.as_ref(), &mut Gone::Chosen(takes), new);
        open.is_string_changed = true;
        let before = Before::String(mem::replace(&mut open.string, after));
        journal.edits.push(Undo { key, record: start..start, before, arrived });
    }

    #[inline(never)]
    fn edit_part(
        &mut self,
        record: &[u8],
        part: PartKey<'_>,
        takes: &mut Takes<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        let key = self.edits.open(&self.writer, part.key);
        let journal = &mut self.edits.journal;
        let record = append(&mut journal.bytes, record);
        let arrived = journal.save_arrival(&self.arrivals, new.as_ref());
        let first = journal.versions.len();
        let mut save = |old: EntryRef<'_>| {
            let value = old.value.map(|value| append(&mut journal.bytes, value));
            journal.versions.push((EntryRef { value: None, ..old }, value));
            takes(old)
        };
        let collection = &mut self.edits.keys[key].collection;
        let bounds = collection.bounds(new.as_ref());
        collection.edit(part, &mut Gone::Chosen(&mut save), new, &mut self.cleared);
        let before = Before::Versions(first..journal.versions.len(), bounds);
        journal.edits.push(Undo { key, record, before, arrived });
    }

    /// Changes one record of a collection outside of any batch, as a peer's op does. Such a change
    /// never rolls back, so it needs no journal.
    #[inline]
    pub(super) fn edit_and_commit(
        &mut self,
        part: PartKey<'_>,
        gone: &mut Gone<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        let key = self.edits.open(&self.writer, part.key);
        self.edits.keys[key].collection.edit(part, gone, new, &mut self.cleared);
        self.commit_edits();
    }

    /// Does [`Store::savepoint`](tombolo_core::Store::savepoint).
    #[inline]
    pub(super) fn journal_length(&self) -> usize {
        self.edits.journal.edits.len()
    }

    /// Does [`Store::roll_back`](tombolo_core::Store::roll_back).
    pub(super) fn undo_edits(&mut self, savepoint: usize) {
        let Journal { edits, versions, bytes } = &mut self.edits.journal;
        let mut small_keys = BTreeSet::new();
        for Undo { key, record, before, .. } in edits.drain(savepoint..).rev() {
            let open = &mut self.edits.keys[key];
            match before {
                Before::String(string) => open.string = string,
                Before::Versions(saved, bounds) => {
                    let part =
                        PartKey::parse(&bytes[record.clone()]).expect("it was parsed before");
                    let mut restored = versions.drain(saved).map(|(version, value)| EntryRef {
                        value: value.map(|value| &bytes[value]),
                        ..version
                    });
                    let cleared = &mut self.cleared;
                    open.collection.edit(part, &mut { Gone::ALL }, restored.next(), cleared);
                    for sibling in restored {
                        let gone = &mut Gone::These(&[]);
                        open.collection.edit(part, gone, Some(sibling), cleared);
                    }
                    match bounds {
                        Some(bounds) => open.collection.restore(bounds),
                        None => _ = small_keys.insert(key),
                    }
                }
            }
            bytes.truncate(record.start);
        }
        small_keys.into_iter().for_each(|key| self.edits.keys[key].collection.recount());
    }

    /// Does [`Store::commit`](tombolo_core::Store::commit) for a direct transaction.
    #[inline]
    pub(super) fn commit_edits(&mut self) {
        self.edits.is_open = false;
        self.edits.close_unchanged();
        if !self.arrivals.is_empty() {
            self.note_arrivals();
        }
        match &self.edits.keys[..] {
            [] => {}
            [only] if only.collection.is_absent() => self.publish_string(),
            [only] if !only.is_string_changed => self.publish_collection(),
            [only] if !only.collection.is_edited() => self.publish_entry(),
            _ => self.publish_together(),
        }
        self.edits.clear();
    }

    /// Reports the edits to the clients that watch keys.
    #[inline(never)]
    fn note_arrivals(&mut self) {
        let Edits { keys, key_bytes, journal: Journal { edits, bytes, .. }, .. } = &self.edits;
        for Undo { key, record, before, arrived } in edits {
            let record = match before {
                Before::String(_) => &key_bytes[keys[*key].bytes.clone()],
                Before::Versions(..) => &bytes[record.clone()],
            };
            self.arrivals.note(record, arrived.clone().map(|value| &bytes[value]));
        }
    }

    /// Shows the change of the only open key, which has no collection.
    #[inline(never)]
    fn publish_string(&mut self) {
        let open = &mut self.edits.keys[0];
        let key = &self.edits.key_bytes[open.bytes.clone()];
        let place = self.writer.place_hashed(open.hash, key);
        let before = KeyTotals::new(place.get().as_deref(), None);
        let after = KeyTotals::new(open.string.as_ref(), None);
        self.records.count_change(false);
        match open.string.take() {
            Some(string) => place.put(string),
            None => place.remove(),
        }
        self.records.account(key, before, after);
        self.records.count_change(false);
    }

    /// Shows the edits of the only open key, whose string is unchanged.
    #[inline(never)]
    fn publish_collection(&mut self) {
        let collection = &mut self.edits.keys[0].collection;
        let Some([before, after]) = collection.accept_resizing() else {
            return self.publish_entry();
        };
        self.records.count_change(false);
        adjust(&self.records.bytes, before, after);
        collection.release_unchanged();
        self.records.count_change(false);
    }

    /// Shows the change of the only open key: of its collection, or of the string beside that.
    #[inline(never)]
    fn publish_entry(&mut self) {
        self.records.count_change(false);
        let copied = self.store_entry(0).release();
        self.records.count_change(false);
        if copied > 0 {
            self.captures.pin(copied);
        }
    }

    /// Shows the changes of several keys at once.
    #[inline(never)]
    fn publish_together(&mut self) {
        self.records.commits.fetch_add(1, Ordering::AcqRel);
        // A key that loses its collection must be busy before the table stops counting it.
        let stored: Vec<_> =
            (0..self.edits.keys.len()).map(|number| self.store_busy_entry(number)).collect();
        // Readers skip the lookup while the table counts no collection. So the gains come first, or
        // a reader could miss both keys of a `RENAME`.
        for has_collection in [true, false] {
            for (open, busy) in self.edits.keys.iter().zip(&stored) {
                let [before, after] = &busy.totals;
                if after.has_collection() == has_collection {
                    let key = &self.edits.key_bytes[open.bytes.clone()];
                    self.records.account(key, *before, *after);
                }
            }
        }
        for (open, BusyKey { closed, item, .. }) in self.edits.keys.iter().zip(stored) {
            let key = &self.edits.key_bytes[open.bytes.clone()];
            match item {
                Some(Busy::Entry(entry)) => entry.clear_busy(),
                Some(Busy::Placeholder) => self.writer.place_hashed(open.hash, key).remove(),
                None => {}
            }
            if let Some(closed) = closed {
                closed.release();
            }
        }
        self.records.commits.fetch_add(1, Ordering::Release);
    }

    /// Ends the edits of an open key. Returns the loan of its collection, its totals before and
    /// after, and its new entry if the map needs one.
    #[inline]
    fn close_key(&mut self, number: usize) -> (Closed, [KeyTotals; 2], Option<Option<Record>>) {
        let open = &mut self.edits.keys[number];
        let mut closed = open.collection.close();
        let after = KeyTotals::new(open.string.as_ref(), closed.standings[1]);
        if !open.is_string_changed {
            let before = KeyTotals::new(open.string.as_ref(), closed.standings[0]);
            let entry = closed.replacement.take();
            let entry = entry.map(|collection| Record::key_entry(open.string.take(), collection));
            return (closed, [before, after], entry);
        }
        let old = self.writer.get_hashed(open.hash, &self.edits.key_bytes[open.bytes.clone()]);
        let before = KeyTotals::new(old.as_deref().and_then(Record::string), closed.standings[0]);
        let entry = Record::key_entry(open.string.take(), closed.take_record());
        (closed, [before, after], Some(entry))
    }

    /// Counts the one changed key, and gives the map its new entry if it has one.
    #[inline]
    fn store_entry(&mut self, number: usize) -> Closed {
        let (closed, [before, after], entry) = self.close_key(number);
        let open = &self.edits.keys[number];
        let key = &self.edits.key_bytes[open.bytes.clone()];
        // Readers skip the lookup while the table counts no collection, so the count must cover a
        // collection for as long as the map has it.
        if after.has_collection() {
            self.records.account(key, before, after);
        }
        match entry {
            Some(Some(entry)) => self.writer.place_hashed(open.hash, key).put(entry),
            Some(None) => self.writer.place_hashed(open.hash, key).remove(),
            None => {}
        }
        if !after.has_collection() {
            self.records.account(key, before, after);
        }
        closed
    }

    /// Makes readers of one of several changed keys wait, if they do not wait for its collection.
    fn store_busy_entry(&mut self, number: usize) -> BusyKey {
        let open = &mut self.edits.keys[number];
        if open.collection.is_absent() {
            let key = &self.edits.key_bytes[open.bytes.clone()];
            let place = self.writer.place_hashed(open.hash, key);
            let before = KeyTotals::new(place.get().as_deref(), None);
            let after = KeyTotals::new(open.string.as_ref(), None);
            let item = Some(Busy::store(place, key, open.string.take()));
            return BusyKey { closed: None, totals: [before, after], item };
        }
        let (closed, totals, entry) = self.close_key(number);
        let open = &self.edits.keys[number];
        let key = &self.edits.key_bytes[open.bytes.clone()];
        let item = entry.map(|it| Busy::store(self.writer.place_hashed(open.hash, key), key, it));
        BusyKey { closed: Some(Box::new(closed)), totals, item }
    }
}

/// One of several changed keys, whose readers wait.
struct BusyKey {
    /// The loan of the key's collection. Boxed, because it is large and strings have none.
    closed: Option<Box<Closed>>,
    /// The key's totals before and after the transaction.
    totals: [KeyTotals; 2],
    /// `None` if the map keeps its item, whose collection was edited in place.
    item: Option<Busy>,
}

/// The busy item that the map has for a key while several keys are being published.
enum Busy {
    /// The key's new entry.
    Entry(Record),
    /// An entry without records, for a key that was deleted.
    Placeholder,
}

impl Busy {
    /// Stores the new `entry` of `key` as a busy one. `None` stands for a key that was deleted.
    fn store(place: Place<'_, Record>, key: &[u8], entry: Option<Record>) -> Busy {
        let Some(entry) = entry.map(Record::into_busy) else {
            place.put(Record::rare(key, Rare::Siblings(Box::default())).into_busy());
            return Busy::Placeholder;
        };
        place.put(entry.clone());
        Busy::Entry(entry)
    }
}
