//! The two modes in which a transaction edits its keys: [`Direct`] edits them in place, and
//! [`Staged`] edits clones. The [parent module](super) compares the two.
//!
//! # Direct transactions
//!
//! A direct transaction holds the table's lock from its first read to its commit. So it can give
//! each write its dot at once, and store it in the key's entry. Readers of that key wait for the
//! commit, and the store's undo journal serves a rollback.
//!
//! For example, `INCR hits` *opens* the key with [`Direct::open`], which is its only lookup. It
//! then writes its counter shard with [`Direct::write_subkey`], which passes the change through a
//! [`TableWriter`] to the core.
//!
//! A write that is not possible in place fails with [`NeedsStaging`], and the transaction
//! [leaves](Direct::leave) the direct mode. `Writer::transact` begins and commits direct
//! transactions, and runs them again as staged ones if necessary.
//!
//! Invariant: a direct transaction never reads a key through [`Records`](crate::Records). It would
//! wait for its own commit there.
//!
//! # Staged transactions
//!
//! Long commands, proposals and strict tables cannot edit the table: they lack its lock, or the
//! right to assign dots. Such a transaction *opens* a collection by cloning it into a private map.
//! A clone shares all pages with the table until it is edited. The code of the data types then
//! reads and edits the clone as it would the table's own key. Each change is also appended to the
//! [`ChangeList`], which `Writer::commit` replays. The clones serve only the transaction's own
//! reads: they are dropped before the replay, and never become part of the table.
//!
//! For example, a long script runs `RPUSH q a` and `LLEN q`. The push opens `q`, and appends a
//! change. `LLEN` applies that change to the clone, and counts. Without a later read, a change is
//! never applied to the clone. A string needs no clone, because its last change is its state.
//!
//! An *attempt* is a part of the transaction that can be undone by itself. Its *savepoint* is the
//! state at which it began.
//!
//! Invariant: a clone equals the stored collection plus all changes whose serial numbers are below
//! its [`next_serial`](ClonedKey::next_serial). A rollback drops each clone that contains an undone
//! change.

use super::change_list::{CHANGE_OVERHEAD, ChangeKind, ChangeList, KeyMap, ListSavepoint};
use super::table_writer::TableWriter;
use crate::encoding::{Bytes, Subkey};
use crate::records::{Collection, KeyClone, KeyView, OpenKeys};
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    Change, EntryRef, Incarnation, LeaseId, Millis, NeedsStaging, Savepoint, Store, Timestamp,
};

type DirectResult = Result<(), NeedsStaging>;

/// A transaction that writes more than this many bytes must be staged. A direct transaction blocks
/// the readers of its keys. It also keeps every write to a record, whereas a staged one drops the
/// writes that it has overwritten.
const MAX_DIRECT_BYTES: usize = 1 << 20;

/// The operations that a direct transaction needs from its table. The trait erases the store's
/// type, so that `Transaction` needs no type parameter.
trait DirectTable {
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;
    fn note_use_of_string(&mut self, key: &[u8]);
    fn store(&self) -> &dyn Store;
    fn write_string(&mut self, key: &[u8], change: Change<'_>) -> DirectResult;
    fn write_subkey(&mut self, subkey: Subkey<'_>, change: Change<'_>) -> DirectResult;
    fn savepoint(&self) -> Savepoint;
    fn roll_back(&mut self, savepoint: Savepoint);
    /// Undoes all writes, and ends the direct transaction.
    fn abort(&mut self);
}

/// A table on which a direct transaction has begun. Dropping this guard aborts the transaction,
/// unless `is_open` was set to false. So a panic in a command does not leave readers waiting for
/// ever.
pub(crate) struct OpenTable<'t, S: OpenKeys> {
    pub(crate) writer: TableWriter<'t, S>,
    pub(crate) is_open: bool,
}

impl<S: OpenKeys> DirectTable for OpenTable<'_, S> {
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        self.writer.table.store_mut().open(key, now)
    }

    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        self.writer.table.store_mut().open_collection(key, now)
    }

    fn note_use_of_string(&mut self, key: &[u8]) {
        self.writer.table.store_mut().note_use_of_string(key);
    }

    fn store(&self) -> &dyn Store {
        self.writer.table.store()
    }

    fn write_string(&mut self, key: &[u8], change: Change<'_>) -> DirectResult {
        self.writer.write_string(key, change)
    }

    fn write_subkey(&mut self, subkey: Subkey<'_>, change: Change<'_>) -> DirectResult {
        self.writer.write_subkey(subkey, change)
    }

    fn savepoint(&self) -> Savepoint {
        self.writer.table.savepoint()
    }

    fn roll_back(&mut self, savepoint: Savepoint) {
        self.writer.table.roll_back(savepoint);
    }

    #[cold]
    fn abort(&mut self) {
        self.is_open = false;
        self.writer.table.roll_back(Savepoint::default());
        self.writer.table.commit(|_| ());
    }
}

impl<S: OpenKeys> Drop for OpenTable<'_, S> {
    #[inline]
    fn drop(&mut self) {
        if self.is_open {
            self.abort();
        }
    }
}

/// The state of a direct transaction.
pub(crate) struct Direct<'a> {
    table: &'a mut dyn DirectTable,
    /// The buffers of the table's last staged transaction, in case this transaction becomes staged.
    reusable: &'a mut Option<Box<Staged>>,
    /// The process that requested the writes, and owns the new values.
    requester: Incarnation,
    /// The state to which a rollback returns: the beginning of the innermost
    /// [attempt](crate::Transaction::attempt), a part of the transaction that can be undone by
    /// itself.
    savepoint: Savepoint,
    /// Bytes that the transaction may still write.
    free_bytes: usize,
    /// True once the transaction has read or written a key.
    has_opened: bool,
    /// `Some` once the transaction must be rolled back and run again as a staged one. Contains the
    /// units of work that the meter had counted at that moment.
    restart: Option<u64>,
}

impl<'a> Direct<'a> {
    /// Returns the state of a transaction for `requester`, which may write `free_bytes`.
    #[inline]
    pub(crate) fn new<S: OpenKeys>(
        table: &'a mut OpenTable<'_, S>,
        reusable: &'a mut Option<Box<Staged>>,
        requester: Incarnation,
        free_bytes: usize,
    ) -> Self {
        Direct {
            table,
            reusable,
            requester,
            savepoint: Savepoint::default(),
            free_bytes: free_bytes.min(MAX_DIRECT_BYTES),
            has_opened: false,
            restart: None,
        }
    }

    /// Returns what `key` holds at `now`, the time of the transaction.
    #[inline]
    pub(crate) fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_> {
        self.has_opened = true;
        self.table.open(key, now)
    }

    /// Returns only the collection of [`Direct::open`].
    #[inline]
    pub(crate) fn collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection> {
        self.has_opened = true;
        self.table.open_collection(key, now)
    }

    /// Notes that a client has read the string under `key`, for eviction.
    pub(crate) fn note_use_of_string(&mut self, key: &[u8]) {
        self.table.note_use_of_string(key);
    }

    /// Returns true once the transaction has read or written a key. Readers of such a key wait for
    /// the commit, so the transaction would block for ever if it read the key through `Records`.
    pub(crate) fn has_opened(&self) -> bool {
        self.has_opened
    }

    /// Passes the one version of `record` to `visit`, if it has any.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if the record has siblings, or if a range tombstone has deleted it.
    pub(crate) fn read(
        &mut self,
        record: &[u8],
        now: Millis,
        visit: &mut dyn FnMut(EntryRef<'_>),
    ) -> Result<(), NeedsStaging> {
        let Some(subkey) = Subkey::parse(record) else {
            let view = self.open(record, now);
            view.string.into_iter().for_each(visit);
            return if view.has_siblings { Err(NeedsStaging) } else { Ok(()) };
        };
        self.collection(subkey.key, now);
        let store = self.table.store();
        let has_range_tombstones = !store.range_tombstones().is_empty();
        let mut versions = 0;
        store.entries(record, &mut |entry| {
            versions += 1 + usize::from(has_range_tombstones && store.is_cleared(record, &entry));
        });
        if versions > 1 {
            return Err(NeedsStaging);
        }
        store.entries(record, visit);
        Ok(())
    }

    /// Writes the string under `key`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`]. The caller must stage the transaction.
    #[inline]
    pub(crate) fn write_string(
        &mut self,
        key: &[u8],
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> DirectResult {
        self.admit(key.len() + value.len())?;
        self.table.write_string(key, kind.change(None, value, expires, self.requester))
    }

    /// Writes a record of a collection.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`]. The caller must stage the transaction.
    #[inline]
    pub(crate) fn write_subkey(
        &mut self,
        subkey: Subkey<'_>,
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> DirectResult {
        self.admit(subkey.encoded_length() + value.len())?;
        self.table
            .write_subkey(subkey, kind.change(Some(subkey.role), value, expires, self.requester))
    }

    /// Takes a record of `size` bytes from the bytes that the transaction may still write. Fails if
    /// they do not suffice, or if the transaction must run again as a staged one anyway.
    #[inline]
    fn admit(&mut self, size: usize) -> DirectResult {
        if self.must_restart() {
            return Err(NeedsStaging);
        }
        self.free_bytes =
            self.free_bytes.checked_sub(CHANGE_OVERHEAD + size).ok_or(NeedsStaging)?;
        self.has_opened = true;
        Ok(())
    }

    /// Returns the number of writes so far.
    pub(crate) fn written(&self) -> usize {
        self.table.savepoint().writes()
    }

    /// Returns true if the transaction has to run again, so that its further writes are useless.
    #[inline]
    pub(crate) fn must_restart(&self) -> bool {
        self.restart.is_some()
    }

    /// Begins an *attempt*: a part of the transaction that [`Direct::roll_back`] can undo by
    /// itself. Attempts can be nested. Returns the savepoint of the enclosing attempt, for
    /// [`Direct::end_attempt`].
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> Savepoint {
        std::mem::replace(&mut self.savepoint, self.table.savepoint())
    }

    /// Ends the part of the transaction that [`Direct::begin_attempt`] began, so that a rollback
    /// covers the enclosing part again. `outer` is the result of that call.
    #[inline]
    pub(crate) fn end_attempt(&mut self, outer: Savepoint) {
        self.savepoint = outer;
    }

    /// Undoes the writes since the innermost [`Direct::begin_attempt`] that has not ended, or all
    /// writes if there is none.
    pub(crate) fn roll_back(&mut self) {
        self.table.roll_back(self.savepoint);
    }

    /// Leaves the direct mode, and returns the buffers for continuing as a staged transaction.
    ///
    /// Returns `None` if the transaction has already written, and so must run again from the start.
    /// `spent`, the meter's count so far, is then saved for that second run.
    #[cold]
    pub(crate) fn leave(&mut self, spent: u64) -> Option<Box<Staged>> {
        if self.written() > 0 || self.must_restart() {
            self.restart.get_or_insert(spent);
            return None;
        }
        self.table.abort();
        Some(self.reusable.take().unwrap_or_default())
    }

    /// Returns the units of work that the transaction had been charged when it found that it must
    /// run again as a staged one.
    #[inline]
    pub(crate) fn work_before_restart(&self) -> Option<u64> {
        self.restart
    }
}

/// Number of clones for which the map keeps its memory after a transaction.
const KEPT_CLONES: usize = 64;

/// Length of the longest record key whose memory is kept after a transaction.
const KEPT_RECORD_BYTES: usize = 4_096;

/// A test for the records that a transaction must leave in place.
type ProtectedRecords = dyn Fn(&[u8]) -> bool + Send + Sync;

/// The state of a staged transaction.
#[derive(Default)]
pub(crate) struct Staged {
    pub(crate) changes: ChangeList,
    clones: KeyMap<ClonedKey>,
    /// The lengths to which a rollback truncates `revoked` and `announced`.
    savepoint: [usize; 2],
    /// The changed keys in the order of a scan, once a scan or a count has needed them.
    pub(crate) written_keys: Option<Box<WrittenKeys>>,
    /// The client leases that the transaction has revoked, in the order of their revocations.
    pub(crate) revoked: Vec<LeaseId>,
    /// In a clean-up after a node that was down, tells which records must not be changed. See
    /// [`Transaction::protect`](crate::Transaction::protect).
    pub(crate) is_protected: Option<Box<ProtectedRecords>>,
    /// Number of deletes that `is_protected` has stopped.
    pub(crate) skipped_deletes: usize,
    /// How many gaps consumer groups have lost track of in this transaction. A *gap* is a range of
    /// stream ids that a group has read past while entries were missing there. The group may never
    /// deliver an entry that arrives late in such a gap.
    pub(crate) lost_gaps: u64,
    /// The keyspace events that the transaction has reported, as encoded
    /// [announcements](crate::Announcement). `None` if the transaction does not collect them.
    pub(crate) announced: Option<Vec<u8>>,
    /// Memory for the key of a collection's record.
    pub(crate) record_buffer: Vec<u8>,
}

/// A staged transaction's private copy (*clone*) of one key's collection, from which it reads its
/// own writes.
pub(crate) struct ClonedKey {
    clone: Box<dyn KeyClone>,
    /// The changes of a transaction are numbered in order. Those with lower numbers than this have
    /// been applied to the copy.
    next_serial: u64,
}

impl ClonedKey {
    /// Returns the collection as it is at `now`.
    pub(crate) fn collection(&mut self, now: Millis) -> Option<&dyn Collection> {
        self.clone.collection(now)
    }
}

/// A state of a staged transaction to roll back to.
pub(crate) struct StagedSavepoint(ListSavepoint, [usize; 2]);

impl Staged {
    /// Prepares the empty state for a transaction. See [`ChangeList::begin`].
    #[inline]
    pub(crate) fn begin(&mut self, seed: u64, first_timestamp: Timestamp, keeps_copies: bool) {
        self.changes.begin(seed, first_timestamp, keeps_copies);
        if self.clones.capacity() == 0 {
            self.clones = KeyMap::with_hasher(FixedState::with_seed(seed));
        }
    }

    /// Returns true if the transaction has copied or changed the collection under `key`, and so
    /// must read it from its private copy.
    #[inline]
    pub(crate) fn is_open(&self, key: &[u8]) -> bool {
        self.clones.contains_key(key) || self.changes.has_collection(key)
    }

    /// Returns the transaction's private copy of the collection under `key`, with all changes so
    /// far. If there is no copy yet, `clone_stored` makes one from the table.
    #[inline]
    pub(crate) fn open(
        &mut self,
        key: &[u8],
        clone_stored: impl FnOnce() -> Box<dyn KeyClone>,
    ) -> &mut ClonedKey {
        let Staged { changes, clones, .. } = self;
        if changes.run.collection().is_some_and(|(of_run, _)| of_run == key) {
            changes.index_run();
        }
        let index = clones.get_index_of(key).unwrap_or_else(|| {
            // A script may open millions of keys without changing them, so do not keep all those
            // clones.
            let is_unchanged = |(last, _): (&Bytes<'_>, _)| !changes.has_collection(last);
            if clones.len() >= KEPT_CLONES && clones.last().is_some_and(is_unchanged) {
                clones.pop();
            }
            let cloned = ClonedKey { clone: clone_stored(), next_serial: 0 };
            clones.insert_full(Bytes::copied(key), cloned).0
        });
        let cloned = &mut clones[index];
        let mut lacking = changes.of_collection(key, cloned.next_serial);
        if let Some(last) = lacking.next() {
            // Usually the clone lacks only the last change, and then this allocates nothing.
            let earlier: Vec<_> = lacking.collect();
            for (subkey, change) in earlier.into_iter().rev().chain([last]) {
                cloned.clone.edit(subkey, changes.version(change));
            }
            cloned.next_serial = changes.next_serial();
        }
        cloned
    }

    /// Takes the clone of `key` out of the map, for a caller that needs the rest of the transaction
    /// while it reads the clone. The caller must call [`Staged::put_back`].
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<(Bytes<'static>, ClonedKey)> {
        self.clones.swap_remove_entry(key)
    }

    /// Undoes [`Staged::take`].
    pub(crate) fn put_back(&mut self, (key, cloned): (Bytes<'static>, ClonedKey)) {
        self.clones.insert(key, cloned);
    }

    /// Removes and returns the encoded keyspace events that were added since the innermost
    /// savepoint.
    pub(crate) fn take_announced(&mut self) -> Vec<u8> {
        let [_, since] = self.savepoint;
        self.announced.as_mut().map(|all| all.drain(since..).collect()).unwrap_or_default()
    }

    /// Begins an *attempt*, a part of the transaction that [`Staged::roll_back`] can undo by
    /// itself. Returns the state at which the enclosing attempt began, for [`Staged::end_attempt`].
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> StagedSavepoint {
        let lengths = [self.revoked.len(), self.announced.as_ref().map_or(0, Vec::len)];
        let outer_lengths = std::mem::replace(&mut self.savepoint, lengths);
        StagedSavepoint(self.changes.begin_attempt(), outer_lengths)
    }

    /// Ends the part of the transaction that [`Staged::begin_attempt`] began, so that a rollback
    /// covers the enclosing part again. The argument is the result of that call.
    #[inline]
    pub(crate) fn end_attempt(&mut self, StagedSavepoint(list, lengths): StagedSavepoint) {
        self.changes.end_attempt(list);
        self.savepoint = lengths;
    }

    /// Drops the changes since the innermost [`Staged::begin_attempt`] that has not ended, or all
    /// changes if there is none. Returns false if there were no such changes.
    pub(crate) fn roll_back(&mut self) -> bool {
        self.take_announced();
        if !self.changes.roll_back() {
            return false;
        }
        let [revoked, _] = self.savepoint;
        self.revoked.truncate(revoked);
        self.written_keys = None;
        let first_dropped = self.changes.savepoint_serial();
        self.clones.retain(|_, cloned| cloned.next_serial <= first_dropped);
        true
    }

    /// Prepares the change list for the commit, which makes the listed changes in the table. Drops
    /// the transaction's private copies of collections first. They share memory blocks with the
    /// table, so the commit would otherwise have to copy each block that it changes.
    #[inline]
    pub(crate) fn finish(&mut self) {
        self.clones.clear();
        if !self.changes.run.has_pages() {
            self.changes.index_run();
        }
        self.changes.compact();
    }

    /// Empties the state after [`Staged::finish`], and keeps a little memory for the next
    /// transaction.
    pub(crate) fn clear(&mut self) {
        self.changes.clear();
        if self.clones.capacity() > KEPT_CLONES {
            self.clones = KeyMap::default();
        }
        self.savepoint = [0; 2];
        self.written_keys = None;
        self.revoked = Vec::new();
        self.is_protected = None;
        self.skipped_deletes = 0;
        self.lost_gaps = 0;
        self.announced = None;
        self.record_buffer.clear();
        self.record_buffer.shrink_to(KEPT_RECORD_BYTES);
    }
}

/// An index of the keys that a staged transaction has written, so that its scans and key counts
/// include its own writes. It is built for the first scan or count, and updated for each later one.
#[derive(Default)]
pub(crate) struct WrittenKeys {
    /// The changes of a transaction are numbered in order. This is the number of the first change
    /// that the index lacks.
    pub(crate) next_serial: u64,
    /// For each written key, the cursor at which a scan reaches the key. `None` if the key is
    /// missing after the writes.
    cursors: BTreeMap<Box<[u8]>, Option<u64>>,
    /// The written keys that exist after the writes, sorted by cursor.
    existing: BTreeSet<(u64, Box<[u8]>)>,
    /// The number of written keys that existed in the table before the writes.
    stored: usize,
    /// Number of keys in the table, once they were counted.
    pub(crate) counted: Option<usize>,
}

impl WrittenKeys {
    /// Records the cursor at which a scan reaches a written key, or `None` if the key is missing
    /// after the writes. `is_stored` returns true if the table has the key.
    pub(crate) fn set(
        &mut self,
        key: &[u8],
        cursor: Option<u64>,
        is_stored: impl FnOnce() -> bool,
    ) {
        match self.cursors.insert(key.into(), cursor) {
            None => self.stored += usize::from(is_stored()),
            Some(None) => {}
            Some(Some(before)) => _ = self.existing.remove(&(before, key.into())),
        }
        self.existing.extend(cursor.map(|cursor| (cursor, key.into())));
    }

    /// Returns the number of keys after the writes, if the table has `keys` keys.
    pub(crate) fn applied_to(&self, keys: usize) -> usize {
        (keys + self.existing.len()).saturating_sub(self.stored)
    }

    /// The existing keys from the cursor `first` on, each with its cursor.
    pub(crate) fn from(&self, first: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.existing.range((first, Box::default())..).map(|(cursor, key)| (*cursor, &key[..]))
    }
}
