//! The changes of a table's content that client leases cause: events for their keys, and the
//! reclaiming and restoring of their entries. `replica/leases` explains the rules.

use super::{RestoreSyncs, TableContent};
use crate::client_lease::LeaseId;
use crate::clock::Dot;
use crate::entry::EntryRef;
use crate::replica::LeasePhase;
use crate::store::Store;

/// Number of a lease's keys whose events the write that ends the lease publishes itself. So the
/// invalidations of a small lease are in the feed before `REVOKE` replies.
const INLINE_KEYS: usize = 16;

/// Bytes of events after which that write leaves the other keys to later steps.
const INLINE_BYTES: usize = 32 << 10;

impl<S: Store> TableContent<S> {
    /// Publishes what readers have already seen of `key`: the end or the return of its leases.
    /// This must precede every change of the key.
    #[inline]
    pub(super) fn settle_before_change(&mut self, key: &[u8]) {
        if self.replica.has_unsettled_keys() {
            self.settle_key(key);
        }
    }

    /// Settles `key`, and returns the bytes of its events.
    #[inline(never)]
    fn settle_key(&mut self, key: &[u8]) -> usize {
        let turned = self.replica.settle_key(key);
        self.feed.on_turned_leases(key, &turned, &self.replica)
    }

    /// Settles the next `max_keys` keys of `lease`, or of any leases, and fewer once their events
    /// have `max_bytes`. Returns false if there was nothing to do.
    pub fn settle_keys(
        &mut self,
        lease: Option<LeaseId>,
        max_keys: usize,
        max_bytes: usize,
    ) -> bool {
        if !self.replica.has_unsettled_keys() {
            return false;
        }
        let mut bytes = 0;
        for _ in 0..max_keys {
            let Some(key) = self.replica.take_unsettled_key(lease) else { break };
            bytes += self.settle_key(&key);
            if bytes >= max_bytes {
                break;
            }
        }
        self.replica.show_hidden_keys();
        true
    }

    /// Moves the leases that the last change concerned to their phases.
    #[inline(never)]
    pub(super) fn follow_leases(&mut self) {
        for id in self.replica.refresh_leases() {
            self.settle_keys(Some(id), INLINE_KEYS, INLINE_BYTES);
        }
    }

    /// Reclaims the entry `dot` of `key`, which belongs to the lease `id`.
    /// `is_stable` is true if the caller knows that every member has the entry.
    pub fn reclaim_lease_entry(&mut self, id: LeaseId, key: &[u8], dot: Dot, is_stable: bool) {
        self.settle_before_change(key);
        self.replica.note_lease_reclaim(id, key, dot, is_stable);
        self.replica.reclaim(key, dot);
        self.follow(key);
    }

    /// Reclaims the grant `dot` that an op has just stored, before the lease `id` can become live.
    ///
    /// Suppose that node A grants a lease, and its op to node C is late. C gets `ada` from node B,
    /// finds no grant, and reclaims `ada`. With the grant, C would show the lease without `ada`.
    /// So C treats the lease like any that it has freed: a sync restores it, the grant last.
    #[cold]
    pub(super) fn reclaim_late_grant(&mut self, id: LeaseId, key: &[u8], dot: Dot) {
        self.reclaim_lease_entry(id, key, dot, false);
        // The lease may be live on the other nodes, so the dot must not die of age here.
        self.replica.reclaimed_mut().note_possibly_shared();
        self.request_reclaimed();
    }

    /// Decides about an entry of the lease `id` that a peer has reclaimed.
    pub(super) fn follow_lease_reclaim(&mut self, id: LeaseId, key: &[u8], dot: Dot) {
        match self.replica.lease(id).map(|lease| lease.phase) {
            Some(LeasePhase::Live) => self.schedule_restore_syncs(RestoreSyncs::Offer),
            // Without an offer, because two such nodes would offer each other syncs for ever. This
            // node frees the lease by itself, unless a renewal arrives.
            Some(LeasePhase::TimedOut | LeasePhase::Incomplete) => {}
            _ => self.reclaim_lease_entry(id, key, dot, false),
        }
    }

    /// Puts back the reclaimed `entry` of `key`, unless its lease `id` is revoked.
    pub fn restore_lease_entry(&mut self, id: LeaseId, key: &[u8], entry: EntryRef<'_>) {
        if self.replica.is_lease_revoked(id) {
            return;
        }
        self.settle_before_change(key);
        self.replica.restore(key, entry);
        self.follow_version(key, &entry);
        // Other peers may have reclaimed the lease too, and may have no other source.
        if self.replica.lease(id).is_some_and(|lease| lease.phase == LeasePhase::Live) {
            self.schedule_restore_syncs(RestoreSyncs::Offer);
        }
    }

    /// Makes the table ask all peers for a sync, because one of them may have live records that
    /// this node has reclaimed.
    pub fn request_reclaimed(&mut self) {
        self.schedule_restore_syncs(RestoreSyncs::OfferAndRequest);
    }
}
