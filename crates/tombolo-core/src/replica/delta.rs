//! Changes one record in the store, and describes that change. In a direct transaction, the
//! descriptions wait for the commit (see "Pending writes").
//!
//! Whenever the store loses a version, the live dots, the feed and the *fingerprint* (the checksum
//! of all live values) must change too. So a [`KeyWriter`] lists each such version in the replica's
//! [`Delta`]. For example, a write of `x` removes the version B.3 from the store, and adds A.7. The
//! delta then has B.3 with its hash, and the replica subtracts that hash from the fingerprint.
//!
//! Most changes can decide about each version by itself, and need one pass: [`KeyWriter::take`].
//! Others must see all versions first. They [choose](KeyWriter::choose) the versions to remove, and
//! then [replace](KeyWriter::replace) those.
//!
//! A *resolution* is a write that ends a conflict, by replacing siblings with the choice of the
//! conflict policy.
//!
//! Invariant: no other code of the core calls [`KeyCursor::exchange`] or [`KeyCursor::adopt`].
//! Local writes, ops of peers, syncs, eviction and garbage collection all end here.
//!
//! # Pending writes
//!
//! [`PendingWrites`] has the changes of a direct transaction, between their edits in the store and
//! the commit.
//!
//! A *direct* transaction edits the store at once, rather than staging its writes in a buffer, and
//! may still roll back. The store undoes its edits with a journal. But a write also changes derived
//! state: the live dots, the fingerprint, the counts of owners and `seen`. Each of these would need
//! its own undo code, so they change only at the commit.
//!
//! For example, node A runs `HSET h f 1 g 2`, and `f` has the dot B.3. The two edits store the rows
//! A.7 and A.8, and append "A.7 replaces B.3" and "A.8" to the pending list. The commit makes A.7
//! and A.8 live and B.3 dead. A rollback truncates the list, so the next write gets A.7 again.
//!
//! Invariant: the dots of the pending writes follow this process's component of `seen` without a
//! gap.

use crate::causality::Dot;
use crate::entry::{Entry, EntryRef, OriginalWrite, fingerprint_of};
use crate::id::Incarnation;
use crate::store::{ChunkPage, KeyCursor, PageRecords, RecordKey, Store};
use crate::time::Millis;
use alloc::vec::Vec;

/// The effect of the last change of a key.
///
/// The replica reuses one delta, because a new delta would cost each write an allocation.
#[derive(Default, Debug)]
pub struct Delta {
    /// The dots that were removed. After a write that resolves a conflict, these are all dots that
    /// the write replaces, even those that were not stored here.
    removed: Vec<Dot>,
    /// The versions that were removed.
    versions: Vec<RemovedVersion>,
    discarded: Vec<Discarded>,
    values_before: usize,
    values_after: usize,
    /// The key's values before and after the change, recorded only while the table is watched.
    recorded: Option<(Vec<Entry>, Vec<Entry>)>,
}

/// What the replica needs to know about a removed version, to update its counters and indexes.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovedVersion {
    pub(super) dot: Dot,
    /// The hash that the version has added to the table's checksum of live values. `None` for a
    /// tombstone.
    pub(super) fingerprint: Option<u64>,
    /// The version's owner, if that is not its origin.
    pub(super) owner: Option<Incarnation>,
    pub(super) original: OriginalWrite,
    pub(super) expires: Option<Millis>,
}

impl RemovedVersion {
    #[inline]
    pub(super) fn of(key: &[u8], entry: &EntryRef<'_>) -> RemovedVersion {
        RemovedVersion {
            dot: entry.dot,
            fingerprint: fingerprint_of(key, entry),
            owner: entry.meta.owner,
            original: entry.original(),
            expires: entry.expires,
        }
    }

    /// Returns the owner of the version, unless the version is a tombstone.
    #[inline]
    pub(super) fn owner_of_value(&self) -> Option<Incarnation> {
        self.fingerprint.map(|_| self.owner.unwrap_or(self.dot.origin))
    }
}

/// Versions that lost a conflict, for the conflict log. Either a newer concurrent write has removed
/// them, or they were siblings that the choice of the conflict policy has replaced.
#[derive(Debug)]
pub struct Discarded {
    /// The version that replaced the discarded versions. `None` for a delete.
    pub kept: Option<Entry>,
    /// The versions that were discarded.
    pub lost: Vec<Entry>,
    /// True if the discarded versions were siblings that the choice of the conflict policy has
    /// replaced. False if a newer concurrent write has removed them.
    pub by_resolution: bool,
}

impl Discarded {
    /// Builds the entry for the conflict log from the versions of `lost` whose value differs from
    /// `kept`. `None` if there are none.
    pub fn new(
        kept: Option<EntryRef<'_>>,
        mut lost: Vec<Entry>,
        by_resolution: bool,
    ) -> Option<Discarded> {
        let value = kept.and_then(|version| version.value);
        // Leave out the tombstones of expired values, because no client has deleted the key.
        lost.retain(|entry| {
            entry.value.as_deref() != value && (entry.value.is_some() || entry.expires.is_none())
        });
        if lost.is_empty() {
            return None;
        }
        let kept = kept.filter(|version| version.value.is_some()).map(|version| version.to_entry());
        Some(Discarded { kept, lost, by_resolution })
    }
}

impl Delta {
    /// The dots that the change has replaced. The op of a local write carries them.
    pub fn removed(&self) -> &[Dot] {
        &self.removed
    }

    /// Returns, for each removed value, the write that had created the value. If the removed
    /// version was a TTL update, that is an earlier write than the version itself. Values that had
    /// expired by `time` are left out.
    pub(crate) fn removed_originals(
        &self,
        time: Millis,
    ) -> impl Iterator<Item = OriginalWrite> + Clone {
        let values = self.versions.iter().filter(|version| version.fingerprint.is_some());
        let unexpired = values.filter(move |version| version.expires.is_none_or(|at| time < at));
        unexpired.map(|version| version.original)
    }

    /// Returns true if the key had, or has, more than one value.
    pub fn touches_siblings(&self) -> bool {
        self.values_before > 1 || self.values_after > 1
    }

    /// Returns true if the change has removed the last value of the key.
    pub fn has_emptied(&self) -> bool {
        self.values_before > 0 && self.values_after == 0
    }

    /// Number of values that the key has after the change.
    pub fn values_after(&self) -> usize {
        self.values_after
    }

    /// The values of the key before and after the change, the newest last. None if nothing changed,
    /// or if values are not recorded.
    pub fn values(&self) -> Option<(&[Entry], &[Entry])> {
        let (before, after) = self.recorded.as_ref()?;
        (before != after).then_some((before, after))
    }

    /// Starts recording the old and new values of each key that changes, which watchers need.
    pub fn start_recording(&mut self) {
        self.recorded.get_or_insert_default();
    }

    /// Takes the versions that lost a conflict in this change, for the conflict log.
    pub fn take_discarded(&mut self) -> impl Iterator<Item = Discarded> + '_ {
        self.discarded.drain(..)
    }

    /// Forgets the last change.
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.removed.clear();
        self.versions.clear();
        self.discarded.clear();
        self.values_before = 0;
        self.values_after = 0;
        if let Some((before, after)) = &mut self.recorded {
            before.clear();
            after.clear();
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, version: RemovedVersion) {
        self.removed.push(version.dot);
        self.versions.push(version);
    }

    #[inline]
    pub(super) fn removes(&self, dot: Dot) -> bool {
        self.removed.contains(&dot)
    }

    #[inline]
    pub(super) fn removed_versions(&self) -> &[RemovedVersion] {
        &self.versions
    }

    /// Swaps the removed versions with `other`, for a caller that cannot borrow the delta.
    #[inline]
    pub(super) fn swap_removed_versions(&mut self, other: &mut Vec<RemovedVersion>) {
        core::mem::swap(&mut self.versions, other);
    }

    /// Overwrites the list of removed dots, for the op of a write that resolves a conflict. That op
    /// must name all `dots` that the write replaces, including those that this replica does not
    /// store.
    pub(super) fn supersede(&mut self, dots: Vec<Dot>) {
        self.removed = dots;
    }

    #[inline]
    pub(super) fn count_values(&mut self, before: usize, after: usize) {
        self.values_before = before;
        self.values_after = after;
    }

    #[inline]
    pub(crate) fn is_recording(&self) -> bool {
        self.recorded.is_some()
    }

    /// Records the key's values `before` the change, and computes those after it, for the feed.
    pub(super) fn record(&mut self, before: Vec<Entry>, new: Option<EntryRef<'_>>) {
        let mut after = before.clone();
        after.retain(|entry| !self.removes(entry.dot));
        after.extend(new.filter(|entry| entry.value.is_some()).map(|entry| entry.to_entry()));
        // The new value is not always the newest: a sibling that stays may have a higher timestamp.
        after.sort_by_key(|entry| entry.as_ref().recency());
        self.recorded = Some((before, after));
    }

    /// Notes for the conflict log that the versions `lost` have lost against `kept`. See
    /// [`Discarded::new`].
    pub(super) fn discard(
        &mut self,
        kept: Option<EntryRef<'_>>,
        lost: Vec<Entry>,
        by_resolution: bool,
    ) {
        self.discarded.extend(Discarded::new(kept, lost, by_resolution));
    }
}

/// Changes one record in the store, and lists the removed versions in a [`Delta`]. `cursor` points
/// at the key that clients see, for example at the hash if the record is one of its fields.
pub(super) struct KeyWriter<'w, C> {
    cursor: C,
    record: &'w RecordKey<'w>,
    delta: &'w mut Delta,
}

/// Opens a writer for `record`. The writer appends to `delta`, and does not clear the delta first.
#[inline(always)]
pub(super) fn open<'w, S: Store>(
    store: &'w mut S,
    delta: &'w mut Delta,
    record: &'w RecordKey<'w>,
) -> KeyWriter<'w, impl KeyCursor> {
    debug_assert_eq!(*record, S::locate(record.encoded), "both forms name the same record");
    KeyWriter { cursor: store.open_key(record.key), record, delta }
}

/// Inserts `page`, a ready-made block of the elements `records`, into its collection. Returns false
/// if the store cannot take the page as it is. Adding a page removes no version, so there is
/// nothing to list in a [`Delta`].
pub(super) fn adopt<S: Store>(store: &mut S, page: &ChunkPage, records: &PageRecords) -> bool {
    store.open_key(&page.key).adopt(page, records)
}

impl<C: KeyCursor> KeyWriter<'_, C> {
    /// Removes the versions for which `should_remove` is true, and adds `new`, in one pass. The
    /// table must have no watchers.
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

    /// Lists the versions for which `should_remove` is true in the delta, but leaves them in the
    /// store until [`KeyWriter::replace`].
    #[inline]
    pub(super) fn choose(&mut self, mut should_remove: impl FnMut(&EntryRef<'_>) -> bool) {
        let KeyWriter { cursor, record, delta } = self;
        cursor.versions(record, &mut |version| {
            if should_remove(&version) {
                delta.remove(RemovedVersion::of(record.encoded, &version));
            }
        });
    }

    /// Removes the versions that the delta lists, and adds `new`.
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

/// After a transaction, the list is freed if it has capacity for more writes than this.
const KEPT_WRITES: usize = 64;

/// After a transaction, the list is freed if it has capacity for more bytes than this.
const KEPT_BYTES: usize = 16 << 10;

/// A local write that has changed the store, but not yet the replica's live dots and counters. The
/// versions that the write has removed are listed in the replica's `Delta`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edit<'c> {
    pub(super) version: EntryRef<'c>,
    /// False for a delete that leaves no tombstone.
    pub(super) is_stored: bool,
    /// The number of the key's other values that the write has left in place.
    pub(super) kept: usize,
}

/// The writes of the current direct transaction. They have changed the store already, but change
/// the replica's live dots and counters only at the commit.
#[derive(Default, Debug)]
pub(super) struct PendingWrites {
    writes: Vec<PendingWrite>,
    /// The key and the value of each write, one after the other.
    bytes: Vec<u8>,
}

/// One of the [`PendingWrites`], without its key and its value.
#[derive(Debug)]
pub(super) struct PendingWrite {
    /// The version, with an empty placeholder as its value. The real value is in
    /// `PendingWrites::bytes`.
    pub(super) version: EntryRef<'static>,
    /// False for a delete that leaves no tombstone.
    pub(super) is_stored: bool,
    /// The version that the write has replaced.
    pub(super) removed: Option<RemovedVersion>,
    key_length: usize,
    /// The offset in `bytes` at which the next write begins.
    end: usize,
}

/// Error for a write that a direct transaction cannot make, because its effects cannot wait for the
/// commit or cannot be undone. The caller must roll the transaction back, and can run it again with
/// staged (buffered) writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeedsStaging;

impl PendingWrites {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Appends the write `edit` of `key`, which has replaced the versions `removed`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] in two cases:
    ///
    /// - The key had siblings, so the conflict log must be updated at once.
    /// - The version's HLC timestamp is after `now`. Its collection may expire between the two
    ///   times. The element would then count as written after that expiry, and would wrongly
    ///   outlive the collection.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        now: Millis,
        key: &[u8],
        Edit { version, is_stored, kept }: &Edit<'_>,
        removed: &[RemovedVersion],
    ) -> Result<(), NeedsStaging> {
        if *kept > 0 || removed.len() > 1 || version.timestamp.millis() > now {
            return Err(NeedsStaging);
        }
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(version.value.unwrap_or_default());
        self.writes.push(PendingWrite {
            version: EntryRef { value: version.value.map(|_| &[][..]), ..*version },
            is_stored: *is_stored,
            removed: removed.first().copied(),
            key_length: key.len(),
            end: self.bytes.len(),
        });
        Ok(())
    }

    /// Returns the key, the value and the other data of each write.
    #[inline(always)]
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>, &PendingWrite)> {
        let mut start = 0;
        self.writes.iter().map(move |write| {
            let (key, value) = self.bytes[start..write.end].split_at(write.key_length);
            start = write.end;
            (key, write.version.value.map(|_| value), write)
        })
    }

    /// Drops all writes but the first `count`.
    #[inline]
    pub(super) fn truncate(&mut self, count: usize) {
        self.writes.truncate(count);
        self.bytes.truncate(self.writes.last().map_or(0, |last| last.end));
        let is_large = self.writes.capacity() > KEPT_WRITES || self.bytes.capacity() > KEPT_BYTES;
        if count == 0 && is_large {
            *self = PendingWrites::default();
        }
    }
}
