//! Decides what happens to a record that one node has reclaimed and another still has
//! (rule "Expired collections").
//!
//! All elements of a collection expire by one *TTL record*, and `EXPIRE` rewrites only that record.
//! Suppose that the hash `h` expires at second 10. During a partition, node B extends its TTL,
//! while node A frees the fields at second 11. If A's removal counted as a delete, the merge would
//! leave B with an empty hash.
//!
//! So A *reclaims* the fields: it frees them, and lists their dots as neither live nor dead. When
//! the nodes sync, [`Replica::keeps`] decides for each field. If B has a TTL record under which the
//! field has not expired, B keeps the field, and A restores the field. Otherwise B reclaims the
//! field too.
//!
//! The hidden records of absent owners, and the entries of client leases, are reclaimed in the same
//! way.

use super::{LeasePhase, ReclaimedDots, Replica};
use crate::causality::{Dot, Dots, Origins, VersionVector};
use crate::client_lease::LeaseId;
use crate::entry::{EntryRef, OriginalWrite};
use crate::message::SyncEnd;
use crate::store::Store;
use crate::time::Millis;

/// The node that has reclaimed a dot, with what is known about the writes that it has seen.
#[derive(Clone, Copy)]
pub enum Reclaimer<'a> {
    /// The reclaim came as an op, which does not say what its writer had seen.
    Unknown,
    /// This node has reclaimed the dot, and a sync now brings the record back. This node counts as
    /// having known every write in its current `seen`, even a write that a client has made since
    /// the sync began.
    ThisNode,
    /// The requester of a sync, which has seen these writes.
    Requester(&'a VersionVector),
    /// The responder of a sync, with its `seen` and the end of its response.
    Responder(&'a VersionVector, &'a SyncEnd),
}

impl Reclaimer<'_> {
    /// Returns true if the version `ttl_record` may have kept `element` alive while the reclaiming
    /// node let it expire. `here` is the causal context of this node.
    fn is_covered(
        self,
        element: &EntryRef<'_>,
        (ttl_record, creation_time): (Dot, OriginalWrite),
        here: &Origins,
    ) -> bool {
        // A TTL record with a later creation time belongs to a new collection under the same key.
        let is_its_own = creation_time.timestamp.millis() <= element.original().timestamp.millis();
        match self {
            Reclaimer::Unknown => true,
            Reclaimer::ThisNode => is_its_own || here.seen(ttl_record.origin) < ttl_record.seq,
            Reclaimer::Responder(seen, end) if end.is_dead(ttl_record, seen) => false,
            Reclaimer::Requester(seen) | Reclaimer::Responder(seen, _) => {
                is_its_own || !seen.covers(ttl_record)
            }
        }
    }
}

impl<S: Store> Replica<S> {
    /// The dots of records that were freed as expired, and that a sync may still restore
    /// (rule "Expired collections").
    pub fn reclaimed(&self) -> &ReclaimedDots {
        &self.reclaimed
    }

    pub fn reclaimed_mut(&mut self) -> &mut ReclaimedDots {
        &mut self.reclaimed
    }

    /// Returns true if the table reclaims expired collections. In other tables, a reclaim acts as a
    /// delete.
    pub fn reclaims(&self) -> bool {
        self.has_collections && !self.remembers_deletes()
    }

    /// Returns true if `entry` of `key` is alive here at `time`, although the node `by` has
    /// reclaimed it.
    pub fn keeps(&self, key: &[u8], entry: &EntryRef<'_>, time: Millis, by: Reclaimer<'_>) -> bool {
        if let Some(id) = LeaseId::of_entry(entry) {
            // Keep the entry while this node has the grant, even if the term is over: a lease may
            // time out and be renewed during one sync.
            return self.lease(id).is_some_and(|lease| {
                let awaits_grant = lease.phase == LeasePhase::Incomplete;
                let is_requester = matches!(by, Reclaimer::ThisNode | Reclaimer::Requester(_));
                lease.granted.is_some() || awaits_grant && !is_requester
            });
        }
        // Any other record outside of a collection was reclaimed because its owner seemed gone. It
        // stays if the owner is up here.
        if self.allows_leases || self.is_bag || !self.is_of_collection(key) {
            return !self.hides(entry.owner());
        }
        if self.store.may_hide_others(key) {
            // A TTL record stays while there are expired elements that it hides. The winner among
            // sibling TTL records stays too, or a losing sibling would take effect.
            return self.store.hides_elements(key, time)
                || self.store.winner_of(key) == Some(entry.dot);
        }
        let record = self.store.ttl_record_of(key).filter(|_| !self.store.is_cleared(key, entry));
        let showing = record.and_then(|record| self.store.ttl_record_showing(&record, entry, time));
        showing.is_some_and(|ttl_record| by.is_covered(entry, ttl_record, &self.origins))
    }

    pub(super) fn is_of_collection(&self, key: &[u8]) -> bool {
        self.store.may_hide_others(key)
            || self.store.ttl_record_of(key).is_some()
            || self.store.range_tombstones().contains(key)
    }

    /// Applies [`Replica::keeps`] to the stored version `dot` of `key`. Returns `None` if there is
    /// no such version.
    pub fn keeps_stored(
        &self,
        key: &[u8],
        dot: Dot,
        at: Millis,
        by: Reclaimer<'_>,
    ) -> Option<bool> {
        let mut keeps = None;
        self.store.entries(key, &mut |entry| {
            keeps = keeps.or((entry.dot == dot).then(|| self.keeps(key, &entry, at, by)));
        });
        keeps
    }

    /// Removes the version `dot` of `key`, which need not have arrived, and notes it as reclaimed.
    pub fn reclaim(&mut self, key: &[u8], dot: Dot) {
        self.merge(key, &[dot], None, false);
        self.reclaimed.insert(dot);
    }

    /// Puts back `entry` of `key`, whose dot is reclaimed.
    pub fn restore(&mut self, key: &[u8], entry: EntryRef<'_>) {
        debug_assert!(self.reclaimed.contains(entry.dot), "a dead dot never returns");
        self.reclaimed.remove(entry.dot);
        self.origins.forget_removed(entry.dot);
        self.admit(key, &[], Some(entry), false);
    }

    /// Applies the sets of dots at the end of a sync response. `seen` is the responder's version
    /// vector.
    ///
    /// This adopts the responder's pending removals and reclaimed dots, and drops the dots that are
    /// reclaimed here but dead there. Returns true if one of the responder's reclaimed dots was new
    /// to this replica.
    pub fn adopt_removals(&mut self, seen: &VersionVector, end: &SyncEnd) -> bool {
        let mut has_dead = false;
        for theirs in &end.live {
            let reclaimed = end.reclaimed.get(&theirs.origin);
            has_dead |= self.reclaimed.change(theirs.origin, |mine| {
                let mut dead = &*mine - &theirs.live;
                dead.remove_range(seen.seq_of(theirs.origin).saturating_add(1)..);
                reclaimed.into_iter().for_each(|reclaimed| dead -= reclaimed);
                *mine -= &dead;
                !dead.is_empty()
            });
        }
        let has_adopted = self.adopt_unknown(&end.reclaimed);
        for dot in Dot::each(&end.pending_removals) {
            if !dot.is_in(&end.reclaimed) {
                has_dead |= self.reclaimed.remove(dot);
            }
            // A value that is still live here was only reclaimed on the responder, and stays. A
            // tombstone stays too, but becomes a pending removal: a node that syncs from this node
            // later may still have the version as a value, and must remove it.
            let is_tombstone =
                self.tombstones.of(dot.origin).is_some_and(|it| it.contains(dot.seq));
            if !self.origins.is_live(dot) || is_tombstone && !dot.is_in(&end.reclaimed) {
                self.origins.remember_removed(dot);
            }
        }
        if has_dead {
            // One of the dead dots may be the grant of a lease whose records wait.
            self.owners.leases.revisit_waiting();
        }
        self.reclaimed.note_possibly_shared();
        self.adopt_lease_notes(&end.leases);
        has_adopted
    }

    /// Marks those dots of `theirs` as reclaimed that this replica has never applied. Returns true
    /// if there are any.
    fn adopt_unknown(&mut self, theirs: &Dots) -> bool {
        let mut has_adopted = false;
        let pending_removals = self.origins.pending_removals();
        for (origin, dots) in theirs.iter().filter(|(origin, _)| **origin != self.me) {
            let seen = self.origins.seen(*origin);
            let mut unknown = dots - self.origins.live_above(*origin, seen);
            unknown.remove_range(..=seen);
            pending_removals.get(origin).into_iter().for_each(|removed| unknown -= removed);
            has_adopted |= !unknown.is_empty();
            self.reclaimed.insert_all(*origin, unknown);
        }
        has_adopted
    }
}
