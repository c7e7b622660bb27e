//! The writes of a direct transaction, between their edits in the store and the commit.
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

use super::delta::RemovedVersion;
use crate::entry::EntryRef;
use crate::time::Millis;
use alloc::vec::Vec;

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
