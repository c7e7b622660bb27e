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
//! Two other kinds of records are reclaimed in the same way: those of an owner that seems gone for
//! good, in a table with `owner_down=hide`, and those of a client lease that has timed out.
//!
//! # Rescued elements
//!
//! The TTL record for which a node keeps an element may turn out to be dead. Suppose that node C
//! updates the TTL of `h` twice, as C.1 and C.2. A has only C.2, and evicts `h`: it deletes C.2
//! and reclaims the fields. B has only C.1, so B keeps the fields, and A restores them. When the
//! nodes learn that C.1 was overwritten, no TTL record is left, and the fields would never expire.
//!
//! So a node remembers the elements that it has kept or restored as *rescued*. If their collection
//! loses its last TTL record, they are *orphans*, and the node reclaims them after all. `PERSIST`
//! makes no orphans, because it writes a TTL record without an expiry time.
//!
//! A table with `merge=manual` has no orphans. If an operator chooses the side on which `h` never
//! had a TTL, the other side's TTL record is deleted, and the fields must stay.

use super::{LeasePhase, ReclaimedDots, Replica};
use crate::causality::{Dot, Dots, Origins, VersionVector};
use crate::client_lease::LeaseId;
use crate::entry::{EntryRef, OriginalWrite};
use crate::message::SyncEnd;
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::ControlFlow;

/// The number of versions up to which a collection is searched for orphans. The search runs under
/// the table's lock. An eviction reclaims only collections that are a quarter of this size.
const MAX_VERSIONS_WITH_ORPHANS: usize = 1_024;

/// The node that has reclaimed a dot, with what is known about the writes that it has seen.
/// [`Replica::keeps`] needs this to tell whether that node had missed an extension of the TTL.
#[derive(Clone, Copy)]
pub enum Reclaimer<'a> {
    /// The reclaim came as an op, which does not say what its writer had seen.
    Unknown,
    /// This node has reclaimed the dot, and a sync now offers the record back. The decision uses
    /// this node's current `seen`, and not that of its sync request, because a client may have
    /// created the key again since the sync began.
    ThisNode,
    /// The node that has requested a sync from this node. The field is that node's `seen`.
    Requester(&'a VersionVector),
    /// The node that is sending a sync response to this node. The fields are that node's `seen`,
    /// and the last message of its response.
    Responder(&'a VersionVector, &'a SyncEnd),
}

impl Reclaimer<'_> {
    /// Returns true if the TTL record with the dot `ttl_record` is a reason to keep `element`,
    /// which the reclaiming node has freed. That is the case if the reclaiming node may not have
    /// seen the TTL record, or if the TTL record belongs to the same collection as the element. A
    /// TTL record that the reclaiming node has overwritten or deleted is no such reason.
    ///
    /// `creation_time` says when the TTL record's collection was created, and `here` has this
    /// node's `seen`.
    fn is_covered(
        self,
        element: &EntryRef<'_>,
        (ttl_record, creation_time): (Dot, OriginalWrite),
        here: &Origins,
    ) -> bool {
        // If the TTL record's collection was created after the element was written, it is a new
        // collection under the same key, and the element does not belong to it.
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

    /// Returns true if the table frees expired collections in a way that a sync can undo. In a
    /// table without collections, or with tombstones, a reclaim acts as a delete.
    pub fn reclaims(&self) -> bool {
        self.has_collections && !self.remembers_deletes()
    }

    /// Returns true if this node should keep the version `entry` of `key`, although the node `by`
    /// has reclaimed it. For example, this node may know that the TTL of the entry's collection was
    /// extended beyond `time`.
    pub fn keeps(&self, key: &[u8], entry: &EntryRef<'_>, time: Millis, by: Reclaimer<'_>) -> bool {
        if let Some(id) = LeaseId::of_entry(entry) {
            // The entry belongs to a client lease. Keep the entry while this node has the lease's
            // grant, the record that creates the lease. Do so even if the lease has run out,
            // because a lease may time out and be renewed during one sync.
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
            // `key` is a TTL record. It must stay while expired elements are stored, or they would
            // be visible again. If it has several concurrent versions, the winning version must
            // stay too, or a losing version would take effect.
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

    /// Returns true if this node should keep its stored version `dot` of `key`, although the node
    /// `by` has reclaimed that version (see [`Replica::keeps`]). Returns `None` if the version is
    /// not stored.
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

    /// Frees the version `dot` of `key`, and notes the dot as reclaimed, so that a sync can restore
    /// the version. This also works for a version that has not arrived on this node yet.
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

    /// Notes that this node has kept or restored `dot`, which some node had reclaimed.
    pub fn note_rescued(&mut self, dot: Dot) {
        self.rescued.entry(dot.origin).or_default().insert(dot.seq);
    }

    /// Notes that a peer has `reclaimed` these dots. Those that are live here count as rescued.
    pub fn note_reclaimed_by_peer(&mut self, reclaimed: &Dots) {
        for (origin, dots) in reclaimed {
            let live = self.origins.live(*origin).unwrap_or_default() & dots;
            if !live.is_empty() {
                *self.rescued.entry(*origin).or_default() |= live;
            }
        }
    }

    /// Frees the memory of the rescued dots that are no longer live.
    pub(super) fn forget_removed_rescued(&mut self) {
        self.rescued.retain(|origin, dots| {
            *dots &= self.origins.live(*origin).unwrap_or_default();
            !dots.is_empty()
        });
    }

    /// Returns true if a removal from `record` may leave orphans, because it is a TTL record.
    #[inline]
    pub fn may_leave_orphans(&self, record: &[u8]) -> bool {
        !self.rescued.is_empty() && !self.is_merged_manually && self.store.may_hide_others(record)
    }

    /// Returns the rescued elements of the collection of `ttl_record`, each with its record key, if
    /// no version of `ttl_record` is left.
    pub fn orphans(&self, ttl_record: &[u8]) -> Vec<(Box<[u8]>, Dot)> {
        let mut orphans = Vec::new();
        let mut versions = 0;
        let walked = self.store.walk_key(S::locate(ttl_record).key, &mut |record, entry| {
            versions += 1;
            if record == ttl_record || versions > MAX_VERSIONS_WITH_ORPHANS {
                return ControlFlow::Break(());
            }
            if entry.dot.is_in(&self.rescued) && self.store.ttl_record_of(record).is_some() {
                orphans.push((record.into(), entry.dot));
            }
            ControlFlow::Continue(())
        });
        if walked.is_continue() { orphans } else { Vec::new() }
    }

    /// Applies what the last message of a sync response, `end`, says about removed dots. `seen` is
    /// the version vector of the responder, the node that sent the response.
    ///
    /// This replica takes over the dots that the responder has reclaimed, and its *pending
    /// removals*: the dots that it knows to be overwritten or deleted although its `seen` does not
    /// cover them. A dot that is reclaimed here but dead on the responder becomes dead here too.
    ///
    /// Returns true if the responder has reclaimed a dot that this replica had never applied.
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
            // The responder has removed this dot. Remember that here too, so that the version is
            // refused if it arrives later. Skip a value that is still live here: the responder has
            // only reclaimed it, and it stays. But do remember the dot of a live tombstone. A node
            // that syncs from this node later may still have that version as a value, and must
            // remove the value.
            let is_tombstone =
                self.tombstones.of(dot.origin).is_some_and(|it| it.contains(dot.seq));
            if !self.origins.is_live(dot) || is_tombstone && !dot.is_in(&end.reclaimed) {
                self.origins.remember_removed(dot);
            }
        }
        if has_dead {
            // One of the dead dots may be the grant that created a client lease. That lease is then
            // revoked, and its records need not be kept any longer.
            self.owners.leases.revisit_waiting();
        }
        self.reclaimed.note_possibly_shared();
        self.adopt_lease_notes(&end.leases);
        has_adopted
    }

    /// `theirs` are the dots that a peer has reclaimed. Marks those that this replica has never
    /// applied as reclaimed here too. Returns true if there are any.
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
