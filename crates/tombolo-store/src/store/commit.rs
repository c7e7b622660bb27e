//! The commit: shows the edits of the open keys to readers, and updates the table's totals.
//!
//! One key needs one step: the map gets its new entry, or its collection stops being busy.
//!
//! Several keys must change together, although the map changes one slot at a time. The commit of a
//! short batch or a direct transaction first marks its strings as busy, as its collections are
//! already. It releases the keys once all have their new content.
//!
//! Readers must not wait for a long batch, nor ever in a table without collections, whose batches
//! all count as long. Suppose that such a batch sets the strings `a` and `b`:
//!
//! 1. The map gets a *pending* entry for each. That has the old entry, the new one, and a flag
//!    which tells readers which of them to take.
//! 2. One atomic store sets the flag, which all pending entries share.
//! 3. The new entries replace the pending ones.
//!
//! That costs a third more than busy marks. A short batch uses a pending entry only for a key that
//! gains a collection, or whose collection a reader still has.
//!
//! Invariant: a reader that has seen one change of a batch sees all of them from then on.
//!
//! Keeps the index of a bag in step with the writes to its records.
//!
//! Readers must not find an object in the map and miss it in the index, or the reverse. So the
//! writer holds the lock of the index from before a change becomes visible in the map until the
//! index has the change too. A large batch would keep readers waiting, so its changes are applied
//! to a copy of the index beforehand, and the commit only swaps the copy in.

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

/// Approximate memory of an object in the index, beside three copies of its record's key.
const INDEX_OVERHEAD: usize = 60;

impl ConcurrentStore {
    /// Does [`Store::commit`].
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

    /// Takes those of the edited records out of the ordered index that have no value.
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

    /// Shows the change of the only open key, if there is one.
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

    /// Does [`ConcurrentStore::publish_one`] for any change of the key.
    #[inline(never)]
    fn publish_entry(&mut self) {
        self.records.count_change();
        self.records.collections.begin_commit();
        let closed = self.close_key(0);
        self.release_key(closed);
        self.records.collections.end_commit();
        self.records.count_change();
    }

    /// Shows the changes of several keys, and those of the visible owners, at once.
    #[inline(never)]
    fn publish_together(&mut self) {
        self.prepare_bag_commit();
        // Readers of a bag look records up while they hold a lock that the commit needs.
        let is_short = matches!(self.batch, Some(BatchKind::Short | BatchKind::Direct))
            && self.records.bag.is_none();
        // A read of several keys is repeated if it overlaps with a commit, at last under the
        // table's lock. A long batch must keep its totals out of that.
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

    /// Moves the new entry of a key into the map as a pending one, unless the key's readers wait.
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

    /// Counts the change of an open key without a collection, and makes its readers wait.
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

    /// Ends the wait that [`ConcurrentStore::store_busy_string`] has begun.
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

    /// Ends the edits of an open key, and counts them in the table's totals.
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

    /// Gives the map the key's new entry if it has one, and lets the key's readers go on.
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

    /// Returns true if `record` belongs into the index of a bag.
    #[inline]
    fn is_object(&self, record: &[u8]) -> bool {
        self.records.bag.is_some() && !record.starts_with(&LeaseId::RECORDS)
    }

    /// Notes that `record` is about to be edited.
    #[inline(never)]
    pub(crate) fn note_bag_change(&mut self, record: &[u8]) {
        if self.is_object(record) {
            let before = owners_in(&|visit| self.entries(record, visit));
            self.bag_changes.note_record(record, before);
        }
    }

    /// Calls `publish`, which shows the open keys to readers, and makes the index follow.
    #[inline(always)]
    fn with_bag_index(&mut self, publish: impl FnOnce(&mut Self)) {
        let records = self.records.bag.is_some().then(|| Arc::clone(&self.records));
        let state = records.as_ref().and_then(|it| Some(it.bag.as_ref()?.lock_for_change()));
        publish(self);
        if let Some(mut state) = state {
            let replaced = mem::take(&mut self.bag_changes).apply(&mut state, &*self.records);
            // The lock is released before a replaced index is freed.
            drop(state);
            drop(replaced);
        }
    }

    /// Does the part of a commit that readers need not wait for.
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

/// An open key after its last edit.
struct ClosedKey {
    number: usize,
    collection: ClosedCollection,
    /// `Some` if the map must get another entry for the key, or must lose the one that it has.
    entry: Option<Option<Record>>,
}

impl TableMemory {
    /// Replaces the entry of a key that has no collection by `string`. Returns whether the key has
    /// a value, before and after.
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
