//! The core's only way to change the store.
//!
//! The live dots, the fingerprint and the feed must follow every version that the store loses. So
//! a [`KeyWriter`] notes each such version in the replica's [`Delta`]. For example, a write of `x`
//! takes the version B.3 from the store, and adds A.7. The delta then has B.3 with its share of the
//! fingerprint, and the replica counts that delta.
//!
//! Most changes can decide about each version by itself, and need one pass: [`KeyWriter::take`].
//! Others must see all versions first. They [choose](KeyWriter::choose) the versions to remove, and
//! then [replace](KeyWriter::replace) those.
//!
//! Invariant: no other code of the core calls [`KeyCursor::exchange`] or [`KeyCursor::adopt`].
//! Local writes, ops of peers, syncs, eviction and garbage collection all end here.

use super::delta::{Delta, RemovedVersion};
use crate::entry::EntryRef;
use crate::key_cursor::{KeyCursor, RecordKey};
use crate::page::{ChunkPage, PageRecords};
use crate::store::Store;
use alloc::vec::Vec;

/// Changes one record of an open key, and describes the change in a delta.
pub(super) struct KeyWriter<'w, C> {
    cursor: C,
    record: &'w RecordKey<'w>,
    delta: &'w mut Delta,
}

/// Opens the key of `record`. The change is added to what `delta` has already.
#[inline(always)]
pub(super) fn open<'w, S: Store>(
    store: &'w mut S,
    delta: &'w mut Delta,
    record: &'w RecordKey<'w>,
) -> KeyWriter<'w, impl KeyCursor> {
    debug_assert_eq!(*record, S::locate(record.encoded), "both forms name the same record");
    KeyWriter { cursor: store.open_key(record.key), record, delta }
}

/// Adds the `records` of `page` to their key, if the store can adopt the page. The store loses no
/// version by that, so there is no delta.
pub(super) fn adopt<S: Store>(store: &mut S, page: &ChunkPage, records: &PageRecords) -> bool {
    store.open_key(&page.key).adopt(page, records)
}

impl<C: KeyCursor> KeyWriter<'_, C> {
    /// Removes the versions that `should_remove` chooses, and adds `new`. The table must have no watchers.
    #[inline(always)]
    pub(super) fn take(
        &mut self,
        mut should_remove: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        let KeyWriter { cursor, record, delta } = self;
        debug_assert!(!delta.is_recording(), "only `replace` records the values");
        let should_remove = |version: &EntryRef<'_>| {
            should_remove(version)
                .then(|| delta.remove(RemovedVersion::of(record.encoded, version)))
                .is_some()
        };
        cursor.exchange(record, should_remove, new);
    }

    /// Notes the versions that `should_remove` chooses as removed, but leaves them in the store.
    #[inline]
    pub(super) fn choose(&mut self, mut should_remove: impl FnMut(&EntryRef<'_>) -> bool) {
        let KeyWriter { cursor, record, delta } = self;
        cursor.versions(record, &mut |version| {
            if should_remove(&version) {
                delta.remove(RemovedVersion::of(record.encoded, &version));
            }
        });
    }

    /// Removes the versions that the delta has as removed, and adds `new`.
    pub(super) fn replace(&mut self, new: Option<EntryRef<'_>>) {
        let KeyWriter { cursor, record, delta } = self;
        if delta.is_recording() {
            let mut values = Vec::new();
            cursor.versions(record, &mut |it| values.extend(it.value.map(|_| it.to_entry())));
            values.sort_by_key(|entry| entry.as_ref().recency());
            delta.record(values, new);
        }
        cursor.exchange(record, |version| delta.removes(version.dot), new);
    }
}
