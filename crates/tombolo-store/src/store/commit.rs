//! The second half of every write: makes the edits of the open keys visible to readers, and updates
//! the table's totals.
//!
//! The *open* keys are those that the writer has opened for editing since the last commit
//! (`edit.rs`). The *totals* are the table's counts of keys and bytes. A key's entry in the map is
//! *busy* while it has a mark that makes readers wait. A *batch* is a group of changes that readers
//! see at once. A *short* batch has few changes and may make readers wait, and a *long* batch must
//! not.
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
//! # Bags
//!
//! In a *bag*, a key has several values, its *objects*, which a separate index lists
//! (`collections/bag.rs`). A reader must not find an object in the map and miss it in the bag
//! index, or the reverse. So the writer locks the index before a change becomes visible in the map,
//! and unlocks it once the index has the change too. A large batch would block readers for long.
//! Its changes are therefore applied to a copy of the index beforehand, and the commit only swaps
//! the copy in.

use super::ConcurrentStore;
use super::edit::CommitMarker;
use crate::collections::{ClosedCollection, adjust, owners_in};
use crate::map::{MapItem, WriteSlot};
use crate::record::Record;
use crate::table_memory::{KeyTotals, TableMemory};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{BatchKind, EntryRef, LeaseId, Replacement, Store};

/// Approximate bytes that one object (value) of a bag takes in the bag's index, in addition to the
/// value itself and three copies of its record's key.
const INDEX_OVERHEAD: usize = 60;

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
    pub(crate) fn bag_index_growth(&self, change: &Replacement<'_>) -> i64 {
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

impl TableMemory {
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
