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
//! Notes must not take the place of the records that were freed, so three rules limit them:
//!
//! - A note that was made only because a partition might not be noticed yet is *provisional*. It is
//!   dropped after the grace period, unless an absent or forgotten member may then know the lease.
//!   All other notes are dropped two minutes after the last member has returned.
//! - Beyond [`MAX_RECORD_NOTES`], a lease gets one note for all its further records. That note ends
//!   the lease if it returns, even if the other side has all its records.
//! - Beyond [`MAX_NOTES`], a record gets no note, and counts as an overrun, which raises an alarm.

use super::progress::{LeaseReclaiming, NoteAge};
use crate::client_lease::LeaseId;
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::lease_notes::LeaseNotes;
use crate::replica::Replica;
use crate::replica::reclaimed::ReclaimedDots;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Milliseconds for which a loss note is kept while no member is absent or forgotten.
const NOTE_RETENTION: u64 = 60_000;

/// Number of loss notes beyond which a new note names only its lease, and no record.
const MAX_RECORD_NOTES: usize = 32_768;

/// Maximum number of loss notes in a table. They take at most 4 MB of a snapshot's last frame.
const MAX_NOTES: usize = MAX_RECORD_NOTES + 131_072;

/// Returns the dot that stands for any record of a lease. No write has this dot, because a lease
/// is no process.
fn any_record(id: LeaseId) -> Dot {
    Dot { origin: id.owner(), seq: 1 }
}

/// Returns false if the record of a loss note is known to be restored or deleted.
pub(super) fn may_be_missing(reclaimed: &ReclaimedDots, id: LeaseId, dot: Dot) -> bool {
    if dot == any_record(id) { !reclaimed.is_empty() } else { reclaimed.contains(dot) }
}

impl LeaseReclaiming {
    /// Adds a loss note, within the limits. A provisional note replaces no other note.
    pub(super) fn add_loss(&mut self, id: LeaseId, dot: Dot, age: NoteAge) {
        let fits = |dot, limit| self.losses.len() < limit || self.losses.contains_key(&(id, dot));
        let dot = if fits(dot, MAX_RECORD_NOTES) { dot } else { any_record(id) };
        if !fits(dot, MAX_NOTES) {
            self.dropped_count += 1;
            return;
        }
        let known = self.losses.entry((id, dot)).or_insert(age);
        if *known == NoteAge::Provisional {
            *known = age;
        }
    }

    /// Drops the provisional notes of a lease whose grace period is over.
    pub(super) fn drop_provisional_losses(&mut self, id: LeaseId) {
        let is_provisional = |dot: &Dot| self.losses[&(id, *dot)] == NoteAge::Provisional;
        let dots: Vec<Dot> = self.losses_of(id).filter(is_provisional).collect();
        dots.iter().for_each(|dot| _ = self.losses.remove(&(id, *dot)));
    }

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
            self.losses.retain(|_, age| match *age {
                NoteAge::AgingSince(since) => now.since(since) <= NOTE_RETENTION,
                NoteAge::Provisional | NoteAge::Kept => {
                    *age = NoteAge::AgingSince(now);
                    true
                }
            });
        }
    }
}

impl<S: Store> Replica<S> {
    /// Makes a provisional note that the record `dot` of a lease is being reclaimed, although a
    /// node may lack it.
    pub fn note_possible_loss(&mut self, id: LeaseId, dot: Dot) {
        self.owners.leases.reclaiming.add_loss(id, dot, NoteAge::Provisional);
    }

    /// Returns the state that a snapshot or a sync response has to carry.
    pub fn lease_notes(&self) -> LeaseNotes {
        if !self.remembers_leases() {
            return LeaseNotes::default();
        }
        let reclaiming = &self.owners.leases.reclaiming;
        let notes = reclaiming.losses.keys();
        let losses = notes.filter(|(id, dot)| may_be_missing(&self.reclaimed, *id, *dot));
        LeaseNotes { losses: losses.copied().collect(), forgotten: reclaiming.forgotten.clone() }
    }

    /// Applies the notes of a snapshot or a sync response, after its reclaimed dots.
    pub(in crate::replica) fn adopt_lease_notes(&mut self, notes: &LeaseNotes) {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        let mut live = BTreeSet::new();
        let is_open = |(id, dot): &&(LeaseId, Dot)| may_be_missing(&self.reclaimed, *id, *dot);
        for &(id, dot) in notes.losses.iter().filter(is_open) {
            reclaiming.add_loss(id, dot, NoteAge::Kept);
            live.extend(index.visible.contains(id.owner()).then_some(id));
        }
        reclaiming.loss_checks.extend(live.into_iter().map(|id| (now, id)));
        let mut known: BTreeSet<_> = reclaiming.forgotten.iter().map(|it| it.process).collect();
        let unknown = notes.forgotten.iter().filter(|node| known.insert(node.process));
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
            if noted.iter().any(|dot| may_be_missing(&self.reclaimed, id, *dot)) {
                reclaiming.dropped_count += 1;
                return Some(id);
            }
        }
    }
}
