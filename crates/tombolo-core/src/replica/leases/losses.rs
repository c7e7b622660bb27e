//! Ends a lease that has lost a record, so that its client writes the records again.
//!
//! Suppose that a client writes `ada` through node A during a partition, and then renews only
//! through node B. A runs short of memory, and frees `ada`. After the heal, B's lease would go on
//! without `ada`, and the client would never learn of it.
//!
//! A cannot simply revoke the lease when it frees `ada`. It does not know whether B has the record,
//! so an idle node that is cut off would end leases which are complete on the other side.
//!
//! Instead, each node that frees a record which another side may lack keeps a *loss note*: the
//! lease and the dot of the record. The notes travel with the reclaimed dots, at the end of every
//! snapshot and sync response. So they outlast the process that made them, and reach B with the
//! heal. If a lease is live, no sync is due, and a noted dot is still reclaimed, then no reachable
//! node has that record. Any node that finds this revokes the lease.
//!
//! The notes need no limit. While a member is absent, only the leases from before its absence get
//! notes, and each note is smaller than the record that it replaces. All notes are dropped a minute
//! after the last member has returned.

use super::progress::LeaseReclaiming;
use crate::client_lease::LeaseId;
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::lease_notes::LeaseNotes;
use crate::replica::Replica;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Milliseconds for which a loss note is kept while no member is absent or forgotten.
const NOTE_RETENTION: u64 = 60_000;

impl LeaseReclaiming {
    fn losses_of(&self, id: LeaseId) -> impl Iterator<Item = Dot> + '_ {
        let first = Dot { origin: Incarnation(0), seq: 0 };
        let following = self.losses.range((id, first)..).map(|(note, _)| *note);
        following.take_while(move |(lease, _)| *lease == id).map(|(_, dot)| dot)
    }

    /// Schedules the check of a live lease for lost records, if the lease has loss notes.
    pub(super) fn schedule_loss_check(&mut self, id: LeaseId, now: Millis) {
        if self.losses_of(id).next().is_some() {
            self.loss_checks.push_back((now, id));
        }
    }

    /// Drops the loss notes of leases that cannot return any more, because all members are present.
    pub(super) fn age_losses(&mut self, now: Millis) {
        if self.absent_since.is_some() || !self.forgotten.is_empty() {
            self.last_absence = now;
        } else if now.since(self.last_absence) > NOTE_RETENTION && self.loss_checks.is_empty() {
            self.losses.retain(|_, since| now.since(*since.get_or_insert(now)) <= NOTE_RETENTION);
        }
    }
}

impl<S: Store> Replica<S> {
    /// Notes that the record `dot` of a lease is being reclaimed although a node may lack it.
    pub fn note_possible_loss(&mut self, id: LeaseId, dot: Dot) {
        self.owners.leases.reclaiming.losses.insert((id, dot), None);
    }

    /// Returns the state that a snapshot or a sync response has to carry.
    pub fn lease_notes(&self) -> LeaseNotes {
        if !self.remembers_leases() {
            return LeaseNotes::default();
        }
        let reclaiming = &self.owners.leases.reclaiming;
        let losses = reclaiming.losses.keys().filter(|(_, dot)| self.reclaimed.contains(*dot));
        LeaseNotes { losses: losses.copied().collect(), forgotten: reclaiming.forgotten.clone() }
    }

    /// Applies the notes of a snapshot or a sync response, after its reclaimed dots.
    pub(in crate::replica) fn adopt_lease_notes(&mut self, notes: &LeaseNotes) {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        let mut live = BTreeSet::new();
        for &(id, dot) in notes.losses.iter().filter(|(_, dot)| self.reclaimed.contains(*dot)) {
            reclaiming.losses.entry((id, dot)).or_default();
            live.extend(index.visible.contains(id.owner()).then_some(id));
        }
        reclaiming.loss_checks.extend(live.into_iter().map(|id| (now, id)));
        let mut known: BTreeSet<_> = reclaiming.forgotten.iter().map(|it| it.process).collect();
        let unknown = notes.forgotten.iter().filter(|member| known.insert(member.process));
        reclaiming.forgotten.extend(unknown.cloned());
    }

    /// Returns the next lease that has been live for `grace` milliseconds without one of its
    /// records. Call this only while no sync is due.
    pub fn take_lease_with_lost_record(&mut self, grace: u64) -> Option<LeaseId> {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        loop {
            reclaiming.loss_checks.front().filter(|(at, _)| now.0.abs_diff(at.0) >= grace)?;
            let (_, id) = reclaiming.loss_checks.pop_front()?;
            // A lease that has timed out again keeps its notes for its next return.
            if !index.visible.contains(id.owner()) {
                continue;
            }
            let noted: Vec<Dot> = reclaiming.losses_of(id).collect();
            noted.iter().for_each(|dot| _ = reclaiming.losses.remove(&(id, *dot)));
            if noted.iter().any(|dot| self.reclaimed.contains(*dot)) {
                reclaiming.given_up += 1;
                return Some(id);
            }
        }
    }
}
