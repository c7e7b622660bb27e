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
use super::delta::Removed;
use super::pending_list::{NeedsStaging, PendingWrite, PendingWrites};
use crate::entry::{Change, EntryRef};
use crate::message::OpRef;
use crate::store::Store;
use crate::time::Millis;
use core::{mem, slice};

/// Number of writes for which the list keeps its memory after a transaction.
const KEPT_WRITES: usize = 64;

/// Bytes of keys and values for which the list keeps its memory after a transaction.
const KEPT_BYTES: usize = 16 << 10;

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
        debug_assert!(self.allows_pending_writes(), "no entry outlasts a put, or is recorded");
        let Change::Put { value, expires, owner } = change else {
            return self.write_pending_over_entries(now, key, change);
        };
        self.time = now;
        let event = self.new_value(now, value, expires, owner);
        let mut removed = None;
        let mut has_siblings = false;
        let mut takes = |entry: EntryRef<'_>| {
            has_siblings = removed.replace(Removed::of(key, &entry)).is_some();
            true
        };
        self.store.exchange(key, &mut takes, Some(event));
        if has_siblings {
            return Err(NeedsStaging);
        }
        self.pending.push(now, key, (event, true), removed)
    }

    /// Does [`Replica::write_pending`] for a change that depends on the entries of `key`.
    #[inline(never)]
    fn write_pending_over_entries(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        let Some(edit) = self.edit(now, key, change) else { return Ok(()) };
        let removed = self.delta.removed_events();
        if edit.kept > 0 || removed.len() > 1 {
            return Err(NeedsStaging);
        }
        self.pending.push(now, key, (edit.event, edit.is_stored), removed.first().copied())
    }

    /// Drops all pending writes but the first `count`. The caller must roll the store back too.
    pub fn truncate_pending(&mut self, count: usize) {
        let PendingWrites { writes, bytes } = &mut self.pending;
        writes.truncate(count);
        bytes.truncate(writes.last().map_or(0, |last| last.value_end));
        // A commit without writes leaves the list as it is.
        if count == 0 {
            writes.shrink_to(KEPT_WRITES);
            bytes.shrink_to(KEPT_BYTES);
        }
    }

    /// Counts each pending write in the derived state, and then passes its op to `follow`. Of the
    /// replica's delta, only the numbers of values describe that write meanwhile.
    #[inline]
    pub fn commit_pending(&mut self, mut follow: impl FnMut(&Self, &OpRef<'_>)) {
        if self.pending.writes.is_empty() {
            return;
        }
        let PendingWrites { mut writes, mut bytes } = mem::take(&mut self.pending);
        let mut start = 0;
        for PendingWrite { event, is_stored, removed, key_end, value_end } in &writes {
            let key = &bytes[start..*key_end];
            let value = event.value.map(|_| &bytes[*key_end..*value_end]);
            let replaces = removed.as_ref().map_or(&[][..], |old| slice::from_ref(&old.dot));
            let entry = EntryRef { value, ..*event };
            let mut op = OpRef { key, entry, replaces, after: &[], request: None };
            start = *value_end;
            self.basis.on_write(self.me, &self.origins);
            self.count_change(key, 0, removed.as_slice(), is_stored.then_some(&op.entry));
            self.cover_own(event.dot);
            op.after = self.basis.after();
            follow(self, &op);
        }
        if writes.capacity() <= KEPT_WRITES && bytes.capacity() <= KEPT_BYTES {
            writes.clear();
            bytes.clear();
            self.pending = PendingWrites { writes, bytes };
        }
    }
}
