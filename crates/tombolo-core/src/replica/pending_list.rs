//! The list of local writes that the store has, and that the derived state does not count yet.
//!
//! `pending.rs` fills the list during a direct transaction, and empties it at the commit.

use super::delta::Removed;
use crate::entry::EntryRef;
use crate::time::Millis;
use alloc::vec::Vec;

/// A local write that the store has, and that the derived state does not count yet. The replica's
/// delta has the events that the write has removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edit<'c> {
    pub(super) event: EntryRef<'c>,
    /// False for a delete that leaves no tombstone.
    pub(super) is_stored: bool,
    /// Number of the key's values that stay beside the event.
    pub(super) kept: usize,
}

/// The writes that are in the store, but not in the derived state yet.
#[derive(Default, Debug)]
pub(super) struct PendingWrites {
    pub(super) writes: Vec<PendingWrite>,
    /// The key and the value of each write, one after the other.
    pub(super) bytes: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct PendingWrite {
    /// The event. Its value is empty, and stands for the one in `bytes`.
    pub(super) event: EntryRef<'static>,
    /// False for a delete that leaves no tombstone.
    pub(super) is_stored: bool,
    pub(super) removed: Option<Removed>,
    pub(super) key_end: usize,
    pub(super) value_end: usize,
}

/// Error for a write that a direct transaction cannot make, because its effects cannot wait for the
/// commit or cannot be undone. The caller must roll the transaction back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeedsStaging;

impl PendingWrites {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Appends the write of `event`, which has replaced `removed` as the only event of `key`.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if the event's HLC timestamp is after `now`. An element could then escape a
    /// deadline that has not passed at `now`.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        now: Millis,
        key: &[u8],
        (event, is_stored): (EntryRef<'_>, bool),
        removed: Option<Removed>,
    ) -> Result<(), NeedsStaging> {
        if event.stamp.millis() > now {
            return Err(NeedsStaging);
        }
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(event.value.unwrap_or_default());
        let event = EntryRef { value: event.value.map(|_| &[][..]), ..event };
        let value_end = self.bytes.len();
        self.writes.push(PendingWrite { event, is_stored, removed, key_end, value_end });
        Ok(())
    }
}
