//! Keeps the index of a bag in step with the writes to its records.
//!
//! Readers must not find an object in the map and miss it in the index, or the reverse. So the
//! writer holds the lock of the index from before a change becomes visible in the map until the
//! index has the change too. A large batch would keep readers waiting, so its changes are applied
//! to a copy of the index beforehand, and the commit only swaps the copy in.

use super::ConcurrentStore;
use crate::collections::owners_in;
use std::mem;
use std::sync::Arc;
use tombolo_core::{EntryRef, LeaseId, Replacement, Store};

/// Approximate memory of an object in the index, beside three copies of its record's key.
const INDEX_OVERHEAD: usize = 60;

impl ConcurrentStore {
    /// Returns true if `record` belongs into the index of a bag.
    #[inline]
    pub(super) fn is_object(&self, record: &[u8]) -> bool {
        self.records.bag.is_some() && !record.starts_with(&LeaseId::RECORDS)
    }

    /// Notes that `record` is about to be edited.
    #[inline(never)]
    pub(super) fn note_bag_change(&mut self, record: &[u8]) {
        if self.is_object(record) {
            let before = owners_in(&|visit| self.entries(record, visit));
            self.bag_changes.note_record(record, before);
        }
    }

    /// Calls `publish`, which shows the open keys to readers, and makes the index follow.
    #[inline(always)]
    pub(super) fn with_bag_index(&mut self, publish: impl FnOnce(&mut Self)) {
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
    pub(super) fn prepare_bag_commit(&mut self) {
        let Some(index) = &self.records.bag else { return };
        let mut changes = mem::take(&mut self.bag_changes);
        changes.prepare(index, &*self.records, &*self);
        self.bag_changes = changes;
    }

    /// Estimates the bytes by which a change makes the index of a bag grow.
    pub(super) fn bag_index_growth(&self, change: &Replacement<'_>) -> i64 {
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
