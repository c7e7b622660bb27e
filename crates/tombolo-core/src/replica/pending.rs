//! The writes of a direct transaction, between their edits in the store and the commit.
//!
//! A direct transaction edits the store at once, and may still roll back. The store undoes its part
//! with a journal. But a write also changes derived state: the live dots, the fingerprint, the
//! counts of owners and `seen`. Undoing those would need the inverse of each, so they change only
//! at the commit.
//!
//! For example, node A runs `HSET h f 1 g 2`, and `f` has the dot B.3. The two edits store the rows
//! A.7 and A.8, and append "A.7 replaces B.3" and "A.8" to the pending list. The commit makes A.7
//! and A.8 live and B.3 dead. A rollback truncates the list, so the next write gets A.7 again.
//!
//! Invariant: the dots of the pending writes follow [`Replica::last_written`] without a gap.

use super::Replica;
use super::pending_list::{Edit, PendingWrite, PendingWrites};
use crate::entry::{Change, EntryRef};
use crate::store::Store;
use crate::time::Millis;
use core::mem;

/// Number of writes for which the list keeps its memory after a transaction.
const KEPT_WRITES: usize = 64;

/// Bytes of keys and values for which the list keeps its memory after a transaction.
const KEPT_BYTES: usize = 16 << 10;

/// Error for a write that a direct transaction cannot make, because its effects cannot wait for the
/// commit or cannot be undone. The caller must roll the transaction back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeedsStaging;

impl<S: Store> Replica<S> {
    /// Returns true if no derived state has to see a key right before it changes, as the feed and
    /// the index of leases do.
    #[inline]
    pub fn allows_pending_writes(&self) -> bool {
        !self.delta.is_recording()
            && !self.owners.are_watched()
            && !self.has_leases()
            && !self.is_bag
            && self.deferral.is_none()
    }

    /// Returns the number of pending writes.
    #[inline]
    pub fn pending_writes(&self) -> usize {
        self.pending.len()
    }

    /// Does the store's part of [`Replica::write`], and appends the rest to the pending list.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if `key` has siblings, or if the write's HLC timestamp is after `now`.
    #[inline]
    pub fn write_pending(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        let Some(edit) = self.edit(now, key, change) else { return Ok(()) };
        let removed = self.delta.removed_events();
        // With a later timestamp, an element could escape a deadline that has not passed at `now`.
        if edit.kept > 0 || removed.len() > 1 || edit.event.stamp.millis() > now {
            return Err(NeedsStaging);
        }
        let PendingWrites { writes, bytes, .. } = &mut self.pending;
        bytes.extend_from_slice(key);
        let key_end = bytes.len();
        bytes.extend_from_slice(edit.event.value.unwrap_or_default());
        let event = EntryRef { value: edit.event.value.map(|_| &[][..]), ..edit.event };
        writes.push(PendingWrite {
            edit: Edit { event, is_stored: edit.is_stored, kept: 0 },
            removed: removed.first().copied(),
            key_end,
            value_end: bytes.len(),
        });
        Ok(())
    }

    /// Drops all pending writes but the first `count`. The caller must roll the store back too.
    pub fn truncate_pending(&mut self, count: usize) {
        let PendingWrites { writes, bytes, .. } = &mut self.pending;
        writes.truncate(count);
        bytes.truncate(writes.last().map_or(0, |last| last.value_end));
    }

    /// Counts each pending write in the derived state, and then passes its key and its event to
    /// `follow`. The replica's delta describes that write meanwhile.
    #[inline]
    pub fn commit_pending(&mut self, mut follow: impl FnMut(&mut Self, &[u8], &EntryRef<'_>)) {
        let mut writes = mem::take(&mut self.pending.writes);
        let mut bytes = mem::take(&mut self.pending.bytes);
        self.pending.is_committing = true;
        let mut start = 0;
        for PendingWrite { edit, removed, key_end, value_end } in &writes {
            let key = &bytes[start..*key_end];
            let value = edit.event.value.map(|_| &bytes[*key_end..*value_end]);
            let edit = Edit { event: EntryRef { value, ..edit.event }, ..*edit };
            start = *value_end;
            self.delta.clear();
            removed.iter().for_each(|removed| self.delta.remove(*removed));
            self.account(key, &edit);
            follow(self, key, &edit.event);
        }
        writes.clear();
        writes.shrink_to(KEPT_WRITES);
        bytes.clear();
        bytes.shrink_to(KEPT_BYTES);
        self.pending = PendingWrites { writes, bytes, is_committing: false };
    }
}
