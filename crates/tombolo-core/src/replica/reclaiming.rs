//! The decision between a record that one node holds and another has reclaimed (rule 18).

use super::{LeasePhase, ReclaimedDots, Replica};
use crate::causality::{Dot, Dots, Origins, VersionVector};
use crate::client_lease::LeaseId;
use crate::entry::{EntryRef, OriginalWrite};
use crate::message::SyncEnd;
use crate::store::Store;
use crate::time::Millis;

/// The knowledge of the node that has reclaimed a dot.
#[derive(Clone, Copy)]
pub enum Reclaimer<'a> {
    /// Nothing: the dot came in an op.
    Unknown,
    /// This node has reclaimed the dot, and a sync brings the record back. Every write in `seen`
    /// counts as known, also one that a client has made since the sync began.
    ThisNode,
    /// The node asks for a sync, and has seen these writes.
    Requester(&'a VersionVector),
    /// The node has answered a sync: its `seen`, and the end of its response.
    Responder(&'a VersionVector, &'a SyncEnd),
}

impl Reclaimer<'_> {
    /// Returns true if the write `ttl_record` may have kept `element` alive while the reclaimer let it
    /// expire. `here` is the causal context of this node.
    fn is_covered(
        self,
        element: &EntryRef<'_>,
        (ttl_record, creation_time): (Dot, OriginalWrite),
        here: &Origins,
    ) -> bool {
        // A lifetime that was born later belongs to a new collection under the same key.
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
    /// The dots that were freed because they had expired.
    pub fn reclaimed(&self) -> &ReclaimedDots {
        &self.reclaimed
    }

    /// The same, to age them.
    pub fn reclaimed_mut(&mut self) -> &mut ReclaimedDots {
        &mut self.reclaimed
    }

    /// Returns true if the table reclaims records. In any other a reclaim is a delete.
    pub fn reclaims(&self) -> bool {
        self.has_collections && !self.remembers_deletes()
    }

    /// Returns true if `entry` of `key` is alive here at `time`, although `by` has reclaimed it.
    pub fn keeps(&self, key: &[u8], entry: &EntryRef<'_>, time: Millis, by: Reclaimer<'_>) -> bool {
        if let Some(id) = LeaseId::of_entry(entry) {
            // A lease may time out and be renewed during one sync, so its term does not count.
            return self.lease(id).is_some_and(|lease| {
                let awaits_grant = lease.phase == LeasePhase::Incomplete;
                let is_requester = matches!(by, Reclaimer::ThisNode | Reclaimer::Requester(_));
                lease.granted.is_some() || awaits_grant && !is_requester
            });
        }
        // Any other record outside of a collection was reclaimed because its owner seemed gone.
        if self.allows_leases || self.is_bag || !self.is_of_collection(key) {
            return !self.hides(entry.owner());
        }
        if self.store.may_hide_others(key) {
            // Without the winner, a sibling that has lost would count.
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

    /// Does [`Replica::keeps`] for the event `dot`. Returns `None` if `key` does not hold it.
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

    /// Removes the event `dot` of `key`, which need not have arrived, and notes it as reclaimed.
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

    /// Takes in the end of a response whose answerer has `seen`: its removed-ahead dots, those that
    /// it has reclaimed, and those that are reclaimed here and dead there. Returns true if a
    /// reclaimed dot was new to this replica.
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
            // A value that is still live was reclaimed there, and is kept here. A tombstone stays
            // too, but an asker that still has its value must learn of the removal.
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

    /// Notes those of `theirs` as reclaimed that this replica has never taken in. Returns true if
    /// there are any.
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
