//! Direct transactions, which edit the table's keys in place. The [parent module](super) compares
//! them with staged transactions.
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

use super::change_list::{CHANGE_OVERHEAD, ChangeKind};
use super::staged::Staged;
use super::table_writer::TableWriter;
use crate::encoding::Subkey;
use crate::records::{Collection, KeyView, OpenKeys};
use tombolo_core::{Change, EntryRef, Incarnation, Millis, NeedsStaging, Savepoint, Store};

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
    /// The savepoint of the innermost [attempt](crate::Transaction::attempt).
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

    /// Checks that the transaction may write a record of `size` bytes.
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

    /// Ends an attempt. `outer` is the result of [`Direct::begin_attempt`].
    #[inline]
    pub(crate) fn end_attempt(&mut self, outer: Savepoint) {
        self.savepoint = outer;
    }

    /// Undoes the writes of the innermost attempt.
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

    /// Returns the work that the meter had counted when the transaction found that it must restart.
    #[inline]
    pub(crate) fn work_before_restart(&self) -> Option<u64> {
        self.restart
    }
}
