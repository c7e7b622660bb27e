//! The first filling of one table (rule 1).
//!
//! An empty table is filled by one peer, or by several at once, a part of the keys from each.
//! Afterwards it syncs with one peer after the other, so that hardly any record is sent twice.

use crate::id::Incarnation;
use alloc::collections::BTreeSet;

/// The progress of a table from empty to complete.
#[derive(Default, Debug)]
pub(super) struct InitialSync {
    /// True once the filling has begun, or the table was restored from a snapshot.
    begun: bool,
    /// The peers that are still sending their part.
    parts: BTreeSet<Incarnation>,
    /// True if a sync was ever completed.
    synced: bool,
    /// The peers whose copy was open when their current sync response began.
    open_at_begin: BTreeSet<Incarnation>,
    /// True if the table was synced with an open copy.
    synced_with_open: bool,
    /// The unresponsive peers that the table does not wait for.
    skipped: BTreeSet<Incarnation>,
}

impl InitialSync {
    /// Begins the filling, with a part from each of `parts` if there are any.
    pub(super) fn begin(&mut self, parts: &[Incarnation]) {
        assert!(!self.begun && !self.synced, "a table is filled once");
        self.begun = true;
        self.parts.extend(parts);
    }

    pub(super) fn has_begun(&self) -> bool {
        self.begun
    }

    pub(super) fn awaits_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Notes that the part of `peer` has arrived, or will not.
    pub(super) fn end_part(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
    }

    /// Sets the peers that the table does not wait for, and stops waiting for their parts.
    pub(super) fn skip(&mut self, peers: BTreeSet<Incarnation>) {
        self.parts.retain(|peer| !peers.contains(peer));
        self.skipped = peers;
    }

    pub(super) fn skips(&self, peer: Incarnation) -> bool {
        self.skipped.contains(&peer)
    }

    pub(super) fn end_all_parts(&mut self) {
        self.parts.clear();
    }

    /// Notes that the response of a peer with an open copy has begun. A copy that opens later may
    /// have been incomplete at that moment.
    pub(super) fn on_open_response(&mut self, peer: Incarnation) {
        self.open_at_begin.insert(peer);
    }

    /// Notes a complete sync. Returns true if it is the first.
    pub(super) fn on_synced(&mut self, peer: Incarnation) -> bool {
        self.synced_with_open |= self.open_at_begin.remove(&peer);
        !core::mem::replace(&mut self.synced, true)
    }

    pub(super) fn has_synced(&self) -> bool {
        self.synced
    }

    /// Returns true if the table was synced with an open copy, which has the content of the whole
    /// cluster.
    pub(super) fn has_synced_with_open(&self) -> bool {
        self.synced_with_open
    }

    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
        self.open_at_begin.remove(&peer);
    }
}
