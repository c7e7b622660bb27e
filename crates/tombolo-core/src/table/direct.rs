//! Direct transactions: writes that edit the store at once, and can be rolled back.
//!
//! A caller that holds the table's lock for a whole command drives the table like this:
//!
//! 1. [`Table::begin_direct`]. If that returns false, the caller stages its writes instead, and
//!    makes them with [`Table::write_batch`].
//! 2. [`Table::write_direct`] for each change. The caller reads its own writes from the store.
//!    [`Table::savepoint`] and [`Table::roll_back`] undo any number of the latest writes.
//! 3. [`Table::commit_direct`] shows the remaining writes to readers, and yields their ops.
//!
//! No other step of the table may run between the first and the last of these calls. The result is
//! the same as that of `write_batch` with the remaining changes.

use super::Table;
use crate::entry::Change;
use crate::message::OpRef;
use crate::replica::NeedsStaging;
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
    /// Tries to begin a direct transaction. After `true`, the caller must call
    /// [`Table::commit_direct`], even if it has rolled all writes back.
    ///
    /// Returns false if the table is strict, has watchers or hides owners, or if the store cannot
    /// roll back.
    #[inline]
    pub fn begin_direct(&mut self) -> bool {
        let replica = self.content.replica_mut();
        let may_begin =
            !self.is_strict && replica.allows_pending_writes() && replica.store().can_roll_back();
        if may_begin {
            replica.begin(BatchKind::Direct);
        }
        may_begin
    }

    /// Begins a batch of about this number of `writes`, which cannot be rolled back. The caller
    /// makes them with [`Table::write`], and must then call [`Table::commit_direct`].
    pub fn begin_batch(&mut self, writes: usize) {
        self.content.replica_mut().begin(BatchKind::of(writes));
    }

    /// Does [`Table::write`] in a direct transaction. All its writes must have the same `now`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`]. The store may have changed, so the caller must roll back.
    #[inline]
    pub fn write_direct(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        self.content.write_pending(now, key, change)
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

    /// Ends the direct transaction, and shows its writes to readers at once. Calls `wrote` with the
    /// op of each write.
    ///
    /// The ops must be sent to every attached peer together, as those of [`Table::write_batch`].
    #[inline]
    pub fn commit_direct(&mut self, wrote: impl FnMut(&OpRef<'_>)) {
        self.content.replica_mut().commit();
        self.content.commit_pending(wrote);
    }
}
