//! The change list of a staged transaction: its writes, before they have dots.
//!
//! A staged transaction cannot edit the table, because it lacks the table's lock or the right to
//! assign dots. It appends each change to a [`ChangeList`] instead. The commit replays the list, a
//! proposal sends it to the leader, and a strict table puts it into the Raft log. The last two send
//! it as [`EncodedChange`]s.
//!
//! For example, `HSET h f 1`, `SET s x` and `HDEL h f` append "put `h.f`", "put `s`" and "delete
//! `h.f`". Each change links to the previous change of its record and of its collection, so the
//! last state of a record takes one lookup. A rollback truncates the list to a savepoint.
//!
//! A script that increments one key a million times would make a million changes. So the list is
//! *compacted* like a log: a change is dropped if a later change of the same record
//! [supersedes](ChangeList::supersedes) it, which means makes it needless. The list is compacted
//! whenever its size has doubled, and whenever reads have walked over as many changes as the list
//! has.
//!
//! Indexing a change takes time. So a transaction that runs without the lock first collects
//! consecutive puts into one collection in a plain buffer, the *run* ([`PutRun`]). The run is the
//! end of the list. Before any other change, a savepoint or a read of that collection, its puts are
//! moved to the indexed changes ([`ChangeList::index_run`]).
//!
//! An *attempt* is a part of the transaction that can be undone by itself, such as one command of a
//! script. Its *savepoint* is the state of the list when it began. Attempts can be nested. Each
//! change has a *serial number*, which unlike its index is not altered by compaction.
//!
//! Invariant: compaction touches only the changes after the innermost savepoint, so no rollback can
//! need a change that was dropped.

use crate::encoding::{Bytes, CollectionType, CounterShard, RecordRole, Subkey};
use crate::records::{NewRows, Records};
use foldhash::fast::FixedState;
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::iter::successors;
use std::ops::Range;
use tombolo_core::{
    Change, Dot, EntryRef, Incarnation, Millis, OriginalWrite, PrebuiltPages, Timestamp, WriteMeta,
};

/// Memory in bytes that a change takes beside its key and value.
pub(crate) const CHANGE_OVERHEAD: usize = 128;

/// A change list drops overwritten changes to save memory, but only once it has grown by this many
/// bytes since the innermost savepoint, the state to which a rollback returns.
const MIN_COMPACTED_BYTES: usize = 64 << 10;

/// Number of changes for which a list keeps its memory after a transaction.
const KEPT_CHANGES: usize = 64;

/// The origin in the dot of a staged change, whose real dot is not known before the commit.
const STAGED: Incarnation = Incarnation(0);

const UNINDEXED: &str = "the run is indexed before its changes are read";

/// The fewest new elements that [`PutRun::build_pages`] packs into the store's blocks (*pages*)
/// before the commit. A collection of that size never fits into the store's format for small
/// collections.
const MIN_PAGED_ELEMENTS: usize = 2_048;

/// The longest value that a [`PutRun`], the plain buffer for consecutive puts, accepts, in bytes. A
/// buffered value may be copied a second time when it is moved to the change list proper. For a
/// longer value, that copy costs more than the buffering saves.
const MAX_VALUE_BYTES: usize = 16 << 10;

/// The buffer capacity that a [`PutRun`] keeps for reuse, in bytes.
const KEPT_BYTES: usize = 4_096;

/// A map by record or key. Its seed is not known to clients, so they cannot choose collisions.
pub(crate) type KeyMap<T> = IndexMap<Bytes<'static>, T, FixedState>;

/// What a transaction does to a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeKind {
    /// Removes the value. If the change has an expiry, the record is only *reclaimed*: it is freed
    /// as having expired at that time, and a node with a later TTL may restore it.
    Delete,
    /// Removes only the given owner's copy of a value. This is for a *bag*, a table with several
    /// values for each key, in which several owners can each have a copy of the same value.
    RemoveOwnerCopy(Incarnation),
    /// Writes a new value, with its owner. `None` means that the owner is the process that has
    /// requested the write.
    Put(Option<Incarnation>),
    /// Gives a value a new expiry. Names the value's owner, and the original write that made the
    /// value.
    UpdateTtl(Incarnation, OriginalWrite),
}

impl ChangeKind {
    /// Returns true if the change leaves a value.
    #[inline]
    pub(crate) fn has_value(self) -> bool {
        matches!(self, ChangeKind::Put(_) | ChangeKind::UpdateTtl(..))
    }

    /// Returns true for a new expiry of a value that the same staged transaction has put.
    pub(crate) fn updates_staged_put(self) -> bool {
        matches!(self, ChangeKind::UpdateTtl(_, original) if original.origin == STAGED)
    }

    /// Returns the owner of the value, or `None` if the owner is the requester of the write.
    pub(crate) fn owner(self) -> Option<Incarnation> {
        match self {
            ChangeKind::Delete | ChangeKind::RemoveOwnerCopy(_) | ChangeKind::Put(None) => None,
            ChangeKind::Put(Some(owner)) | ChangeKind::UpdateTtl(owner, _) => {
                (owner != STAGED).then_some(owner)
            }
        }
    }

    /// Converts this to the core's [`Change`]. `role` is `None` for a string. `requester` is the
    /// process that requested the write.
    #[inline]
    pub(crate) fn change<'c>(
        self,
        role: Option<RecordRole>,
        value: &'c [u8],
        expires: Option<Millis>,
        requester: Incarnation,
    ) -> Change<'c> {
        match self {
            ChangeKind::Delete => {
                expires.map_or(Change::Delete, |deadline| Change::Reclaim { deadline })
            }
            ChangeKind::RemoveOwnerCopy(owner) => Change::DeleteOwned { owner },
            ChangeKind::Put(_) => {
                Change::Put { value, expires, owner: self.owner().or(Some(requester)) }
            }
            ChangeKind::UpdateTtl(_, original) => {
                // By default, the core applies a TTL update to the record's newest sibling. But in
                // a counter shard, the newest sibling may be a *reset*, the version by which a
                // delete cancels increments, and may have been written after the key had expired.
                // So name the write to update explicitly.
                let is_given = role.is_some_and(RecordRole::is_shard) && !self.updates_staged_put();
                let owner = self.owner().unwrap_or(requester);
                Change::UpdateTtl { value, expires, owner, original: is_given.then_some(original) }
            }
        }
    }
}

/// One change of one record.
pub(crate) struct StagedChange {
    pub(crate) kind: ChangeKind,
    pub(crate) value: Vec<u8>,
    pub(crate) expires: Option<Millis>,
    /// Number of changes that the transaction had made before, including those that were dropped
    /// because later ones overwrote them. Unlike the change's index, this *serial number* never
    /// changes.
    serial: u64,
    /// The index of the record in [`ChangeList::records`].
    record: u32,
    /// The index of the record's collection in [`ChangeList::collections`]. `None` for a string.
    collection: Option<u32>,
    previous_of_record: Option<u32>,
    previous_of_collection: Option<u32>,
}

impl StagedChange {
    /// Returns the index of the previous change of the record, unless it is below `first`.
    fn previous_from(&self, first: usize) -> Option<usize> {
        self.previous_of_record.map(|index| index as usize).filter(|index| *index >= first)
    }
}

/// The undo record of [`ChangeList::patch`], which edits a staged string in place. It saves the
/// overwritten bytes if the string was put before the point to which a rollback returns (the
/// savepoint), so that a rollback can restore them.
struct Patch {
    /// The index of the change.
    change: usize,
    /// The length of the value before the patch.
    length: usize,
    start: usize,
    bytes: Vec<u8>,
}

/// A state of a [`ChangeList`] to roll back to. The default is the empty list.
#[derive(Clone, Copy, Default)]
pub(crate) struct ListSavepoint {
    changes: usize,
    records: usize,
    collections: usize,
    patches: usize,
    bytes: usize,
    serial: u64,
    /// The bytes that the changes after this savepoint took when overwritten changes were last
    /// dropped from the list.
    compacted_size: usize,
    /// The value of [`ChangeList::visited`] when overwritten changes were last dropped from the
    /// list.
    compacted_visits: usize,
}

/// The changes of a staged transaction, in the order in which they were made.
#[derive(Default)]
pub(crate) struct ChangeList {
    changes: Vec<StagedChange>,
    /// The latest puts, which follow `changes` and are only buffered, not indexed yet.
    ///
    /// Invariant: these puts were made after `savepoint`, and `collections` has the key of their
    /// collection.
    pub(crate) run: PutRun,
    /// True if new puts may be buffered in `run`.
    collects_runs: bool,
    /// The changed records, each with the index of its last change.
    records: KeyMap<Option<u32>>,
    /// The keys of the changed collections, each with the index of its last change.
    collections: KeyMap<Option<u32>>,
    patches: Vec<Patch>,
    /// The state to which a rollback returns: the beginning of the innermost
    /// [attempt](crate::Transaction::attempt), a part of the transaction that can be undone by
    /// itself.
    savepoint: ListSavepoint,
    /// Number of changes that must stay as they are: see [`ChangeList::mark_final`].
    final_changes: usize,
    /// Memory of the changes that have a value, in bytes. Deletes are not counted, so that a full
    /// node can always be emptied.
    bytes: usize,
    next_serial: u64,
    /// Number of changes that [`ChangeList::of_record`] has returned. If reads walk over many
    /// changes, the list drops those that later changes have overwritten.
    visited: Cell<usize>,
    /// The HLC timestamp that the first change would get.
    first_timestamp: Timestamp,
    /// True in a bag table in which each owner that adds a value gets its own copy of that value.
    keeps_copies: bool,
}

impl ChangeList {
    /// Prepares an empty list for a transaction. `seed` must not be known to clients.
    #[inline]
    pub(crate) fn begin(&mut self, seed: u64, first_timestamp: Timestamp, keeps_copies: bool) {
        debug_assert!(self.is_empty(), "a transaction begins without changes");
        if self.records.capacity() == 0 {
            self.records = KeyMap::with_hasher(FixedState::with_seed(seed));
            self.collections = KeyMap::with_hasher(FixedState::with_seed(seed));
        }
        self.first_timestamp = first_timestamp;
        self.keeps_copies = keeps_copies;
    }

    /// Allows the list to buffer consecutive puts in a [`PutRun`]. The list must not be encoded for
    /// other nodes afterwards, because [`ChangeList::iter`] omits the buffered puts.
    pub(crate) fn collect_runs(&mut self) {
        self.collects_runs = true;
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.run.is_empty()
    }

    /// Returns the number of changes.
    pub(crate) fn len(&self) -> usize {
        self.changes.len() + self.run.len()
    }

    /// Returns the memory of the changes that have a value, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.run.bytes() + CHANGE_OVERHEAD * self.run.len()
    }

    /// Returns the number that marks the present end of the list. Changes are numbered in the order
    /// in which they are made (their *serial numbers*), and all changes so far have lower numbers.
    pub(crate) fn next_serial(&self) -> u64 {
        self.next_serial
    }

    /// Returns the serial number, its position among all changes ever made, of the first change
    /// that a rollback would undo.
    pub(crate) fn savepoint_serial(&self) -> u64 {
        self.savepoint.serial
    }

    fn with_record<'l>(&'l self, change: &'l StagedChange) -> (&'l [u8], &'l StagedChange) {
        let (record, _) = self.records.get_index(change.record as usize).expect("it was added");
        (record, change)
    }

    /// Returns the changes from the serial number `first` on, each with the key of its record.
    pub(crate) fn since(&self, first: u64) -> impl Iterator<Item = (&[u8], &StagedChange)> + Clone {
        debug_assert!(self.run.is_empty(), "{UNINDEXED}");
        let start = self.changes.partition_point(|change| change.serial < first);
        self.changes[start..].iter().map(|change| self.with_record(change))
    }

    /// Returns all changes, each with the key of its record. Omits the puts that are buffered in
    /// `run`.
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &StagedChange)> + Clone {
        self.changes.iter().map(|change| self.with_record(change))
    }

    /// Returns the keys of the changed records, each once. Omits the puts that are buffered in
    /// `run`.
    pub(crate) fn records(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.records.keys().map(|record| &record[..])
    }

    /// Returns the keys of the changed collections, each once.
    #[inline]
    pub(crate) fn collections(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.collections.keys().map(|key| &key[..])
    }

    /// Returns the changes of `record`, the last one first.
    #[inline]
    pub(crate) fn of_record(&self, record: &[u8]) -> impl Iterator<Item = &StagedChange> {
        debug_assert!(!self.run.may_have(record), "{UNINDEXED}");
        let at = |index: Option<u32>| Some(&self.changes[index? as usize]);
        let last = self.records.get(record).and_then(|last| at(*last));
        let chain = successors(last, move |change| at(change.previous_of_record));
        chain.inspect(|_| self.visited.update(|visited| visited + 1))
    }

    /// Returns the last change of `record`.
    #[inline]
    pub(crate) fn last(&self, record: &[u8]) -> Option<&StagedChange> {
        debug_assert!(!self.run.may_have(record), "{UNINDEXED}");
        Some(&self.changes[(*self.records.get(record)?)? as usize])
    }

    /// Returns the changes of the collection under `key` from the serial number `first` on, the
    /// last one first.
    pub(crate) fn of_collection(
        &self,
        key: &[u8],
        first: u64,
    ) -> impl Iterator<Item = (Subkey<'_>, &StagedChange)> {
        debug_assert!(self.run.collection().is_none_or(|(of_run, _)| of_run != key), "{UNINDEXED}");
        let at = |index: Option<u32>| Some(&self.changes[index? as usize]);
        let last = self.collections.get(key).and_then(|last| at(*last));
        let chain = successors(last, move |change| at(change.previous_of_collection));
        chain.take_while(move |change| change.serial >= first).map(|change| {
            (Subkey::parse(self.with_record(change).0).expect("it was parsed before"), change)
        })
    }

    /// Returns true if the collection under `key` was changed.
    #[inline]
    pub(crate) fn has_collection(&self, key: &[u8]) -> bool {
        self.collections.contains_key(key)
    }

    /// Returns true if the string or the collection under `key` was changed.
    #[inline]
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.records.contains_key(key) || self.has_collection(key)
    }

    /// Returns the version that `change` will store, with a placeholder for its dot. `None` for a
    /// removal.
    pub(crate) fn version<'c>(&self, change: &'c StagedChange) -> Option<EntryRef<'c>> {
        let original = match change.kind {
            ChangeKind::Delete | ChangeKind::RemoveOwnerCopy(_) => return None,
            ChangeKind::Put(_) => None,
            ChangeKind::UpdateTtl(_, original) => Some(original),
        };
        // Keep the timestamp within the transaction's millisecond. A collection's TTL record
        // expires only the elements that were written before its deadline, so a later timestamp
        // could make the element outlive its collection.
        let Timestamp(first) = self.first_timestamp;
        Some(EntryRef {
            dot: Dot { origin: STAGED, seq: 0 },
            timestamp: Timestamp(first.saturating_add(change.serial).min(first | 0xffff)),
            meta: WriteMeta { original, owner: change.kind.owner(), ..WriteMeta::default() },
            expires: change.expires,
            value: Some(&change.value),
        })
    }

    /// Returns the version that `record` will have, if it was changed: `Some(None)` after a delete.
    #[inline]
    pub(crate) fn last_version(&self, record: &[u8]) -> Option<Option<EntryRef<'_>>> {
        self.last(record).map(|change| self.version(change))
    }

    /// Appends a change of `record`, which belongs to the `collection` with that key, if any.
    pub(crate) fn push(
        &mut self,
        record: &[u8],
        collection: Option<&[u8]>,
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) {
        let may_wait = self.collects_runs && kind == ChangeKind::Put(None) && expires.is_none();
        if !(may_wait && self.run.may_have(record)) {
            self.index_run();
        }
        if let Some(key) = collection.filter(|_| may_wait)
            && self.run.try_push(record, value)
        {
            if self.run.len() == 1 {
                index_in(&mut self.collections, key);
            }
            return;
        }
        self.index_run();
        self.push_indexed(record, collection, kind, value, expires);
    }

    /// Moves the puts that are buffered in `run` to the indexed changes, where reads find them.
    /// Discards the result of [`PutRun::build_pages`], if these puts were already packed for the
    /// store.
    #[inline]
    pub(crate) fn index_run(&mut self) {
        if !self.run.is_empty() {
            self.index_puts();
        }
    }

    #[inline(never)]
    fn index_puts(&mut self) {
        let mut run = std::mem::take(&mut self.run);
        let key = run.collection().map(|(key, _)| key);
        for (record, value) in run.iter() {
            self.push_indexed(record, key, ChangeKind::Put(None), value, None);
        }
        run.clear();
        self.run = run;
    }

    fn push_indexed(
        &mut self,
        record: &[u8],
        collection: Option<&[u8]>,
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) {
        let change = StagedChange {
            kind,
            value: value.to_vec(),
            expires,
            serial: self.next_serial,
            record: index_in(&mut self.records, record),
            collection: collection.map(|key| index_in(&mut self.collections, key)),
            previous_of_record: None,
            previous_of_collection: None,
        };
        self.next_serial += 1;
        self.link(change);
        self.compact_if_due();
    }

    /// Makes `change` the last one of the list, of its record and of its collection.
    #[inline]
    fn link(&mut self, mut change: StagedChange) {
        let index = u32::try_from(self.changes.len()).expect("so many changes fit into no memory");
        change.previous_of_record = self.records[change.record as usize].replace(index);
        change.previous_of_collection =
            change.collection.and_then(|number| self.collections[number as usize].replace(index));
        self.bytes += self.size_of(&change);
        self.changes.push(change);
    }

    /// Undoes [`ChangeList::link`] for all changes but the first `count`, and returns them.
    fn unlink_after(&mut self, count: usize) -> Vec<StagedChange> {
        let removed = self.changes.split_off(count);
        for change in removed.iter().rev() {
            self.records[change.record as usize] = change.previous_of_record;
            if let Some(number) = change.collection {
                self.collections[number as usize] = change.previous_of_collection;
            }
            self.bytes -= self.size_of(change);
        }
        removed
    }

    /// Returns the share of `change` in [`ChangeList::bytes`].
    #[inline]
    fn size_of(&self, change: &StagedChange) -> usize {
        let size = CHANGE_OVERHEAD + self.with_record(change).0.len() + change.value.len();
        if change.kind.has_value() { size } else { 0 }
    }

    /// Returns the string that the last change of `record` has put, so that the caller can change
    /// the bytes in `range` in place. The string is filled with zeros up to the end of `range`.
    ///
    /// Without this, each `SETBIT` of a script would copy the entire string.
    pub(crate) fn patch(&mut self, record: &[u8], range: Range<usize>) -> Option<&mut [u8]> {
        let index = (*self.records.get(record)?)? as usize;
        let StagedChange { kind, value, .. } = &mut self.changes[index];
        if *kind != ChangeKind::Put(None) || index < self.final_changes {
            return None;
        }
        let length = value.len();
        if index < self.savepoint.changes {
            let start = range.start.min(length);
            let bytes = value[start..range.end.min(length)].to_vec();
            self.patches.push(Patch { change: index, length, start, bytes });
        }
        value.resize(length.max(range.end), 0);
        self.bytes += value.len() - length;
        Some(value)
    }

    /// Returns the memory that the list has gained since the savepoint, in bytes.
    #[inline]
    fn size_since_savepoint(&self) -> usize {
        let ListSavepoint { changes, bytes, .. } = self.savepoint;
        self.bytes - bytes + CHANGE_OVERHEAD * (self.changes.len() - changes)
    }

    #[inline]
    fn compact_if_due(&mut self) {
        let ListSavepoint { changes, compacted_size, compacted_visits, .. } = self.savepoint;
        let has_doubled =
            self.size_since_savepoint() >= MIN_COMPACTED_BYTES.max(2 * compacted_size);
        let visits = self.visited.get() - compacted_visits;
        if has_doubled || visits > KEPT_CHANGES + self.changes.len() - changes {
            self.compact();
        }
    }

    /// Drops each change that a later change of the same record makes needless, for example the
    /// first of two puts. Changes before the savepoint stay, because a rollback returns to them.
    pub(crate) fn compact(&mut self) {
        let first = self.savepoint.changes.max(self.final_changes);
        if self.changes[first..].iter().any(|change| change.previous_from(first).is_some()) {
            let is_kept = self.needed_changes(first);
            let changes = self.unlink_after(first).into_iter().zip(is_kept);
            changes.filter(|(_, is_kept)| *is_kept).for_each(|(change, _)| self.link(change));
        }
        self.savepoint.compacted_size = self.size_since_savepoint();
        self.savepoint.compacted_visits = self.visited.get();
    }

    /// Returns one flag for each change from the index `first` on. The flag is false if a later
    /// change makes that change needless.
    fn needed_changes(&self, first: usize) -> Vec<bool> {
        let mut is_needed = vec![true; self.changes.len() - first];
        // The collections that a later range tombstone deletes.
        let mut deleted = BTreeSet::new();
        for (offset, later) in self.changes[first..].iter().enumerate().rev() {
            if self.role_of(later) == Some(RecordRole::RangeTombstone) {
                deleted.insert(later.collection);
            }
            if !is_needed[offset] {
                continue;
            }
            // A range tombstone deletes elements by their dots, so it cannot delete an element that
            // its own transaction has put. The transaction deletes such an element explicitly. Drop
            // the put in that case. Otherwise every node would have to search the collection for
            // elements that survive the tombstone.
            let supersedes_all =
                later.kind == ChangeKind::Delete && deleted.contains(&later.collection);
            let previous = |index: &usize| self.changes[*index].previous_from(first);
            for index in successors(later.previous_from(first), previous) {
                if supersedes_all || self.supersedes(later, &self.changes[index]) {
                    is_needed[index - first] = false;
                }
            }
        }
        is_needed
    }

    fn role_of(&self, change: &StagedChange) -> Option<RecordRole> {
        change.collection?;
        Subkey::parse(self.with_record(change).0).map(|subkey| subkey.role)
    }

    fn is_reset(&self, change: &StagedChange) -> bool {
        self.role_of(change)
            .is_some_and(|role| role.is_shard() && CounterShard::is_reset(&change.value))
    }

    /// Returns true if the change `later` makes an `earlier` change of the same record needless.
    ///
    /// A delete does not supersede a put: `WATCH` and notifications on every node must see that the
    /// key came and went. Nor does the reset of a counter shard supersede an increment.
    fn supersedes(&self, later: &StagedChange, earlier: &StagedChange) -> bool {
        match (later.kind, earlier.kind) {
            (ChangeKind::Put(_), ChangeKind::Put(_))
                if self.is_reset(later) && !self.is_reset(earlier) =>
            {
                false
            }
            (ChangeKind::UpdateTtl(owner, _), ChangeKind::UpdateTtl(earlier_owner, _)) => {
                owner == earlier_owner
            }
            (kind, _) if kind == earlier.kind => true,
            // In a bag, where a key has several values, each owner may have its own copy of a
            // value. A put then leaves the copies of other owners in place, so the earlier change
            // may still matter.
            (ChangeKind::Put(_), _) if self.keeps_copies => false,
            // If a stream expires before the commit, the commit skips the stream's puts, and writes
            // only its deletes (see `LateKeys`). So the earlier delete may still be needed.
            (ChangeKind::Put(_), ChangeKind::Delete) => {
                self.role_of(later) != Some(RecordRole::Element(CollectionType::Stream))
            }
            (kind, _) => matches!(kind, ChangeKind::Put(_)),
        }
    }

    /// Notes that the changes so far are never rolled back or altered, because they are in a Raft
    /// entry already, or belong to an earlier caller in a [`SharedCall`](crate::SharedCall), a
    /// request that combines the operations of several callers.
    pub(crate) fn mark_final(&mut self) {
        self.index_run();
        self.final_changes = self.changes.len();
    }

    /// Begins an *attempt*, a part of the transaction that can be undone by itself: a rollback now
    /// returns to the present state. Returns the previous savepoint, for
    /// [`ChangeList::end_attempt`].
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> ListSavepoint {
        self.index_run();
        let savepoint = ListSavepoint {
            changes: self.changes.len(),
            records: self.records.len(),
            collections: self.collections.len(),
            patches: self.patches.len(),
            bytes: self.bytes,
            serial: self.next_serial,
            compacted_size: 0,
            compacted_visits: self.visited.get(),
        };
        std::mem::replace(&mut self.savepoint, savepoint)
    }

    /// Ends the part of the transaction that [`ChangeList::begin_attempt`] began, so that a
    /// rollback returns to `outer` again. Drops the undo records (`patches`) that such a rollback
    /// does not need.
    #[inline]
    pub(crate) fn end_attempt(&mut self, outer: ListSavepoint) {
        let is_needless = |patch: &mut Patch| patch.change >= outer.changes;
        self.patches.extract_if(self.savepoint.patches.., is_needless).for_each(drop);
        self.savepoint = outer;
        self.compact_if_due();
    }

    /// Drops the changes since the savepoint. Returns false if there were none.
    pub(crate) fn roll_back(&mut self) -> bool {
        let savepoint = self.savepoint;
        debug_assert!(
            self.final_changes <= savepoint.changes,
            "a final change is never rolled back"
        );
        if self.len() == savepoint.changes && self.patches.len() == savepoint.patches {
            return false;
        }
        self.run.clear();
        self.unlink_after(savepoint.changes);
        self.records.truncate(savepoint.records);
        self.collections.truncate(savepoint.collections);
        for Patch { change, length, start, bytes } in self.patches.drain(savepoint.patches..).rev()
        {
            let value = &mut self.changes[change].value;
            value.truncate(length);
            value[start..][..bytes.len()].copy_from_slice(&bytes);
        }
        self.bytes = savepoint.bytes;
        true
    }

    /// Drops all changes, and keeps a little memory for the next transaction.
    pub(crate) fn clear(&mut self) {
        let capacities =
            [self.changes.capacity(), self.records.capacity(), self.patches.capacity()];
        if capacities.into_iter().any(|capacity| capacity > KEPT_CHANGES) {
            *self = ChangeList::default();
            return;
        }
        self.changes.clear();
        self.run.clear();
        self.collects_runs = false;
        self.records.clear();
        self.collections.clear();
        self.patches.clear();
        self.savepoint = ListSavepoint::default();
        self.final_changes = 0;
        self.bytes = 0;
        self.next_serial = 0;
        self.visited.set(0);
    }
}

/// Returns the index of `key` in `map`, and adds the key if it is new.
#[inline]
fn index_in(map: &mut KeyMap<Option<u32>>, key: &[u8]) -> u32 {
    let known = map.get_index_of(key);
    known.unwrap_or_else(|| map.insert_full(Bytes::copied(key), None).0) as u32
}

/// A buffer for the latest changes of a change list, called a *run*. It is used as long as these
/// changes only put elements without an expiry into one collection.
///
/// `RESTORE` of a list with a million elements makes a million changes, and reads none of them
/// back. Indexing each change would take longer than all other work. So a run only copies such
/// changes into one buffer. If the transaction does anything else afterwards, the change list
/// indexes them like any others.
///
/// If the transaction ends with a long run, the store packs the run into pages, still without the
/// table's lock ([`PutRun::build_pages`]). The commit then offers the pages to the core, instead of
/// replaying those changes.
///
/// Invariant: the run keeps all its changes, even after their pages were built. So the pages can be
/// dropped at any time, and the commit can always replay the run.
#[derive(Default)]
pub(crate) struct PutRun {
    /// The key of each record, followed by its value.
    bytes: Vec<u8>,
    puts: Vec<RunPut>,
    /// The length of a record's key before the element's name. All records share these bytes.
    prefix_length: usize,
    pages: Option<RunPages>,
}

/// The offsets of one put in [`PutRun::bytes`].
#[derive(Clone, Copy)]
struct RunPut {
    /// The element's [`CollectionType::page_order`], once the run is sorted.
    order: u64,
    start: usize,
    value_start: usize,
    end: usize,
}

/// The blocks in which the store keeps a collection (*pages*), built from some consecutive puts of
/// a [`PutRun`] before the table is locked. The commit can insert them into the table as they are.
pub(crate) struct RunPages {
    /// The indexes of those puts in the run.
    pub(crate) puts: Range<usize>,
    pub(crate) built: PrebuiltPages,
}

impl PutRun {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.puts.is_empty()
    }

    /// Returns the number of puts.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.puts.len()
    }

    /// Returns the bytes of all keys of records and of all values.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns true if the run may have a put of `record`.
    #[inline]
    pub(crate) fn may_have(&self, record: &[u8]) -> bool {
        !self.is_empty() && record.starts_with(&self.bytes[..self.prefix_length])
    }

    /// Returns the key and the type of the collection, unless the run is empty.
    #[inline]
    pub(crate) fn collection(&self) -> Option<(&[u8], CollectionType)> {
        let subkey = Subkey::parse(self.bytes.get(..self.prefix_length)?)?;
        Some((subkey.key, subkey.role.of()?))
    }

    /// Appends a put. Returns false, and does nothing, if the put does not qualify: for example,
    /// its value is too long, or it belongs to another collection than the run.
    #[inline]
    fn try_push(&mut self, record: &[u8], value: &[u8]) -> bool {
        if value.len() > MAX_VALUE_BYTES {
            return false;
        }
        if self.is_empty() {
            let is_element = |subkey: &Subkey<'_>| {
                matches!(subkey.role, RecordRole::Element(_)) && !subkey.role.is_shard()
            };
            let Some(subkey) = Subkey::parse(record).filter(is_element) else { return false };
            self.prefix_length = record.len() - subkey.name.len();
        } else if !self.may_have(record) {
            return false;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(record);
        self.bytes.extend_from_slice(value);
        let value_start = start + record.len();
        self.puts.push(RunPut { order: 0, start, value_start, end: self.bytes.len() });
        true
    }

    /// Returns the key of the record and the value of each put with one of these indexes.
    #[inline]
    pub(crate) fn puts(
        &self,
        indexes: Range<usize>,
    ) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        self.puts[indexes].iter().map(|put| {
            (&self.bytes[put.start..put.value_start], &self.bytes[put.value_start..put.end])
        })
    }

    /// Does [`PutRun::puts`] for the entire run.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        self.puts(0..self.len())
    }

    fn name_of(&self, put: &RunPut) -> &[u8] {
        &self.bytes[put.start + self.prefix_length..put.value_start]
    }

    /// If the run has thousands of puts, packs them into pages, the blocks in which the store keeps
    /// a collection. Each put becomes one row of a page. `origin` is the process that will make the
    /// writes, and `meta` is their metadata.
    ///
    /// The rows of a page have consecutive dots, so the puts of a hash, a set or a sorted set are
    /// sorted first. Two puts of the same record keep their order. Returns the number of rows.
    pub(crate) fn build_pages(
        &mut self,
        records: &dyn Records,
        origin: Incarnation,
        meta: WriteMeta,
    ) -> usize {
        let is_long = self.len() >= MIN_PAGED_ELEMENTS;
        let Some((key, of)) = self.collection().filter(|_| is_long) else { return 0 };
        let key = &key.to_vec();
        for at in 0..self.len() {
            self.puts[at].order = of.page_order(self.name_of(&self.puts[at]));
        }
        self.puts.sort_by_key(|put| put.order);
        let puts = self.longest_ascending();
        if puts.len() < MIN_PAGED_ELEMENTS {
            return 0;
        }
        let element = |put: &RunPut| (self.name_of(put), &self.bytes[put.value_start..put.end]);
        let elements = &mut self.puts[puts.clone()].iter().map(element);
        let pages = records.build_pages(NewRows { key, of, origin, meta, elements });
        self.pages
            .insert(RunPages { puts, built: PrebuiltPages { origin, meta, pages } })
            .puts
            .len()
    }

    /// Returns the indexes of the longest sequence of consecutive puts that are in the order of a
    /// page. For example, `RESTORE` of a stream puts the entries in ascending order, and also a
    /// bookkeeping record that is out of that order. The result is then the entries.
    fn longest_ascending(&self) -> Range<usize> {
        let sort_key = |put: &RunPut| (put.order, self.name_of(put));
        let mut longest = 0..0;
        let mut start = 0;
        for ascending in self.puts.chunk_by(|one, next| sort_key(one) < sort_key(next)) {
            if ascending.len() > longest.len() {
                longest = start..start + ascending.len();
            }
            start += ascending.len();
        }
        longest
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.pages.is_some()
    }

    /// Takes the result of [`PutRun::build_pages`].
    #[inline]
    pub(crate) fn take_pages(&mut self) -> Option<RunPages> {
        self.pages.take()
    }

    /// Drops all puts, and keeps a little memory.
    #[inline]
    fn clear(&mut self) {
        if self.bytes.capacity() > KEPT_BYTES {
            *self = PutRun::default();
        }
        self.bytes.clear();
        self.puts.clear();
        self.pages = None;
    }
}

/// One change of a record, in the form in which it is sent to another node: by a follower that asks
/// the leader to commit its transaction, or in a Raft entry.
#[derive(Serialize, Deserialize)]
pub(crate) struct EncodedChange<'a> {
    #[serde(with = "crate::encoding::bytes")]
    pub(crate) record: &'a [u8],
    #[serde(with = "crate::encoding::bytes")]
    pub(crate) value: &'a [u8],
    expires: Option<u64>,
    pub(crate) effect: EncodedKind,
}

/// A [`ChangeKind`] as it is sent to other nodes. A TTL update does not name its original write,
/// because the node that replays the change finds that write in its own table. The `u64` in a
/// variant is the incarnation of the value's owner.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum EncodedKind {
    Put,
    UpdateTtl,
    Delete,
    PutFor(u64),
    UpdateCopyTtl(u64),
    RemoveOwnerCopy(u64),
}

impl<'a> EncodedChange<'a> {
    /// Returns a change without an expiry.
    pub(crate) fn new(record: &'a [u8], value: &'a [u8], effect: EncodedKind) -> EncodedChange<'a> {
        EncodedChange { record, value, expires: None, effect }
    }

    /// Encodes `change` of `record`. `keeps_copies` is true in a bag that stores a separate copy of
    /// a value for each owner. A TTL update then says whose copy it updates.
    pub(crate) fn of(
        (record, change): (&'a [u8], &'a StagedChange),
        keeps_copies: bool,
    ) -> EncodedChange<'a> {
        let effect = match (change.kind, change.kind.owner()) {
            (ChangeKind::Put(_), None) => EncodedKind::Put,
            (ChangeKind::Put(_), Some(owner)) => EncodedKind::PutFor(owner.0),
            (ChangeKind::UpdateTtl(..), Some(owner)) if keeps_copies => {
                EncodedKind::UpdateCopyTtl(owner.0)
            }
            (ChangeKind::UpdateTtl(..), _) => EncodedKind::UpdateTtl,
            (ChangeKind::Delete, _) => EncodedKind::Delete,
            (ChangeKind::RemoveOwnerCopy(owner), _) => EncodedKind::RemoveOwnerCopy(owner.0),
        };
        let expires = change.expires.map(|at| at.0);
        EncodedChange { record, value: &change.value, expires, effect }
    }

    pub(crate) fn expires(&self) -> Option<Millis> {
        self.expires.map(Millis)
    }
}

#[cfg(test)]
mod tests {
    use super::{ChangeKind, ChangeList, MIN_COMPACTED_BYTES};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn put(list: &mut ChangeList, record: &[u8], value: &[u8]) {
        list.push(record, None, ChangeKind::Put(None), value, None);
    }

    #[test]
    fn a_script_that_rewrites_one_key_keeps_few_changes() {
        let mut list = ChangeList::default();
        put(&mut list, b"k", b"before");
        let outer = list.begin_attempt();
        for number in 0..100_000_u32 {
            let script = list.begin_attempt();
            put(&mut list, b"k", &number.to_be_bytes());
            list.push(b"k", None, ChangeKind::Delete, &[], None);
            list.end_attempt(script);
            assert!(list.bytes() < 2 * MIN_COMPACTED_BYTES);
        }
        list.compact();
        assert_eq!(list.len(), 3, "the last put and the last delete stay");
        list.roll_back();
        list.end_attempt(outer);
        assert_eq!(list.last(b"k").unwrap().value, b"before");
    }

    #[test]
    fn reading_all_changes_of_a_record_stays_cheap_in_a_long_list() {
        let mut list = ChangeList::default();
        (0..10_000_u32).for_each(|number| put(&mut list, &number.to_be_bytes(), b""));
        for _ in 0..2_000 {
            put(&mut list, b"k", b"");
            assert!(list.of_record(b"k").count() < 200);
        }
    }

    #[test]
    fn a_logged_change_is_neither_patched_nor_dropped() {
        let mut list = ChangeList::default();
        put(&mut list, b"k", b"logged");
        list.mark_final();
        assert!(list.patch(b"k", 0..1).is_none());
        put(&mut list, b"k", b"next");
        list.compact();
        assert_eq!(list.len(), 2);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(u8, Vec<u8>),
        Delete(u8),
        Patch(u8, usize),
        Begin,
        End,
        RollBack,
        Compact,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (0..3_u8, prop::collection::vec(any::<u8>(), 0..4))
                .prop_map(|(k, v)| Step::Put(k, v)),
            2 => (0..3_u8).prop_map(Step::Delete),
            3 => (0..3_u8, 0..6_usize).prop_map(|(key, at)| Step::Patch(key, at)),
            2 => Just(Step::Begin),
            2 => Just(Step::End),
            1 => Just(Step::RollBack),
            1 => Just(Step::Compact),
        ]
    }

    proptest! {
        #[test]
        fn replaying_the_list_gives_what_the_transaction_has_written(
            steps in prop::collection::vec(step(), 0..60),
        ) {
            let mut list = ChangeList::default();
            let mut model: BTreeMap<u8, Option<Vec<u8>>> = BTreeMap::new();
            let mut attempts = Vec::new();
            for step in steps {
                match step {
                    Step::Put(key, value) => {
                        put(&mut list, &[key], &value);
                        model.insert(key, Some(value));
                    }
                    Step::Delete(key) => {
                        list.push(&[key], None, ChangeKind::Delete, &[], None);
                        model.insert(key, None);
                    }
                    Step::Patch(key, at) => {
                        if let Some(value) = list.patch(&[key], at..at + 1) {
                            value[at] ^= 0xff;
                            model.insert(key, Some(value.to_vec()));
                        }
                    }
                    Step::Begin => attempts.push((list.begin_attempt(), model.clone())),
                    Step::End => attempts.pop().into_iter().for_each(|it| list.end_attempt(it.0)),
                    Step::RollBack => {
                        list.roll_back();
                        model = attempts.last().map(|it| it.1.clone()).unwrap_or_default();
                    }
                    Step::Compact => list.compact(),
                }
                let value =
                    |change| list.version(change).and_then(|it| it.value.map(<[u8]>::to_vec));
                let replayed = list.iter().map(|(key, change)| (key[0], value(change)));
                prop_assert_eq!(&replayed.collect::<BTreeMap<_, _>>(), &model);
                let last = list.records().map(|key| (key[0], value(list.last(key).unwrap())));
                prop_assert_eq!(&last.collect::<BTreeMap<_, _>>(), &model);
                let bytes: usize = list.iter().map(|it| list.size_of(it.1)).sum();
                prop_assert_eq!(list.bytes(), bytes);
            }
        }
    }
}
