//! Local transactions: several writes that readers see at once.
//!
//! The caller holds the table's lock, and drives the table like this:
//!
//! 1. [`Table::begin_direct`] if the writes may have to be undone, or else [`Table::begin_batch`].
//! 2. [`Table::write_record`] for each change. The caller reads its own writes from the store.
//! 3. In a direct transaction, [`Table::savepoint`] and [`Table::roll_back`] undo any number of the
//!    latest writes.
//! 4. [`Table::commit`] shows the writes to readers.
//!
//! No other step of the table may run between the first and the last of these calls. Both kinds
//! have the same result, and differ in when the caller gets the ops. A batch returns each op with
//! its write. A direct transaction yields its ops at the commit, when they are final. Either way,
//! the ops must be sent to every attached peer together.

use super::Table;
use crate::entry::Change;
use crate::id::Incarnation;
use crate::key_cursor::RecordKey;
use crate::message::OpRef;
use crate::replica::{LocalWrite, NeedsStaging, PrebuiltPages};
use crate::store::{BatchKind, Store};
use crate::time::Millis;

/// A state of a direct transaction to roll back to. The default is the transaction's beginning.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Savepoint {
    writes: usize,
    journal: usize,
}

impl Savepoint {
    /// Returns the number of writes that the transaction had made.
    pub fn writes(self) -> usize {
        self.writes
    }
}

impl<S: Store> Table<S> {
    /// Tries to begin a direct transaction. After `true`, the caller must call [`Table::commit`],
    /// even if it has rolled all writes back.
    ///
    /// Returns false if the table is strict or a bag, has watchers or leases, hides owners or
    /// defers expiries, or if the store cannot roll back.
    #[inline]
    pub fn begin_direct(&mut self) -> bool {
        let replica = self.content.replica_mut();
        let may_begin = !self.is_strict && replica.allows_direct();
        if may_begin {
            replica.begin(BatchKind::Direct);
        }
        may_begin
    }

    /// Begins a batch that cannot be rolled back. [`BatchKind::of`] gives its `kind`. Readers of
    /// its collections wait for a short batch, so the caller must not read the table as they do.
    pub fn begin_batch(&mut self, kind: BatchKind) {
        debug_assert_ne!(kind, BatchKind::Direct, "`begin_direct` checks that it is possible");
        self.content.replica_mut().begin(kind);
    }

    /// Writes `record` (rule 2). All writes of a direct transaction must have the same `now`.
    /// [`Store::locate`] makes the argument from an encoded key.
    ///
    /// Returns the op of the write, except in a direct transaction. A delete of a record that has
    /// no value does nothing, and has no op.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`], only in a direct transaction. The store may have changed, so the caller
    /// must roll back.
    #[inline]
    pub fn write_record(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<Option<LocalWrite<'_>>, NeedsStaging> {
        self.content.write(now, record, change)
    }

    /// Writes new records by adopting the `built` pages, in a batch that is not direct. `records`
    /// has the encoded key and the value of each row, and `owner` owns the values. Calls `wrote`
    /// with the op of each record.
    ///
    /// Returns the number of records that were written. The caller must pass the others to
    /// [`Table::write_record`]. The writes end at the first page in whose range the collection has
    /// members. Nothing is written if the table has watchers or leases.
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        built: PrebuiltPages,
        owner: Incarnation,
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        self.content.write_pages(now, (built, owner), records, wrote)
    }

    /// Returns the configuration version that local writes get in their [`WriteMeta`](crate::WriteMeta).
    #[inline]
    pub fn write_config_version(&self) -> u8 {
        self.content.replica().config_version()
    }

    /// Returns the present state of the direct transaction.
    #[inline]
    pub fn savepoint(&self) -> Savepoint {
        let replica = self.content.replica();
        Savepoint { writes: replica.pending_writes(), journal: replica.store().savepoint() }
    }

    /// Undoes the writes of the direct transaction since `savepoint`. Their dots are used again.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        let replica = self.content.replica_mut();
        replica.truncate_pending(savepoint.writes);
        replica.store_mut().roll_back(savepoint.journal);
    }

    /// Ends the transaction, and shows its writes to readers at once. If it is direct, calls
    /// `wrote` with the op of each write.
    #[inline]
    pub fn commit(&mut self, wrote: impl FnMut(&OpRef<'_>)) {
        self.content.commit(wrote);
    }
}
