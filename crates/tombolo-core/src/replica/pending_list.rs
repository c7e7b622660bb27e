//! The list of local writes that the store has, and that the derived state does not count yet.
//!
//! `pending.rs` fills the list during a direct transaction, and empties it at the commit.

use super::delta::Removed;
use crate::entry::EntryRef;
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
    /// True while the writes are being counted. The store is then ahead of the derived state.
    pub(super) is_committing: bool,
}

#[derive(Debug)]
pub(super) struct PendingWrite {
    /// The edit. Its value is empty, and stands for the one in `bytes`.
    pub(super) edit: Edit<'static>,
    pub(super) removed: Option<Removed>,
    pub(super) key_end: usize,
    pub(super) value_end: usize,
}

impl PendingWrites {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn is_committing(&self) -> bool {
        self.is_committing
    }
}
