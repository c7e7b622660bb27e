//! Owners of records: hidden while they are down, purged once they are superseded (rule 10).

use super::Replica;
use super::leases::{Leases, Turned};
use crate::client_lease::{Lapse, LeaseId};
use crate::clock::{Dot, VersionVector};
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The owners of a table's records.
///
/// Usually a record belongs to the process that wrote it. If a process wrote it for another one,
/// the record carries its owner, and is counted here.
#[derive(Default, Debug)]
pub(super) struct Owners {
    /// The owners that are up, in a table that hides the records of all others.
    up: Option<BTreeSet<Incarnation>>,
    /// Owners that a newer process of the same name has replaced. Their records are refused.
    superseded: BTreeSet<Incarnation>,
    /// Superseded owners and ended leases with live records here, which a sweep must remove.
    purged: BTreeSet<Incarnation>,
    /// Number of live records whose owner is not the process that wrote them.
    lent: usize,
    /// By process: the number of live records that the process owns, minus the number that it
    /// wrote. Entries of 0 are left out.
    surplus: BTreeMap<Incarnation, i64>,
    leases: Leases,
}

impl Owners {
    /// Returns true if the table hides the records of owners that are down.
    pub(super) fn are_watched(&self) -> bool {
        self.up.is_some()
    }

    /// Returns true if readers do not see the records of `owner`.
    pub(super) fn hides(&self, owner: Incarnation) -> bool {
        self.up.as_ref().is_some_and(|up| !up.contains(&owner) && !self.leases.shows(owner))
    }

    /// Returns true if records of `owner` are refused, because the owner is superseded.
    pub(super) fn refuses(&self, owner: Incarnation) -> bool {
        // This runs for every op, and most tables have no superseded owner.
        !self.superseded.is_empty() && self.superseded.contains(&owner)
    }

    /// Returns true if the records of `owner` are to be removed.
    pub(super) fn purges(&self, owner: Incarnation) -> bool {
        self.purged.contains(&owner)
    }

    /// Returns true if the records of any owner are to be removed.
    pub(super) fn purges_any(&self) -> bool {
        !self.purged.is_empty()
    }

    /// Counts the event `dot` as added or removed. `owner` is that of its mark.
    #[inline]
    pub(super) fn count(&mut self, dot: Dot, owner: Option<Incarnation>, by: i64) {
        let Some(owner) = owner else { return };
        debug_assert!(by > 0 || self.lent > 0, "a lent record that goes was counted");
        self.lent = self.lent.saturating_add_signed(by as isize);
        self.leases.count(dot, owner, by as isize);
        // `owned` starts from an origin's live dots, so move this record from its writer's count to
        // its owner's.
        for (process, by) in [(owner, by), (dot.origin, -by)] {
            let surplus = self.surplus.entry(process).or_default();
            *surplus += by;
            if *surplus == 0 {
                self.surplus.remove(&process);
            }
        }
    }
}

impl<S: Store> Replica<S> {
    /// Hides the records of all owners that are not in `up`. Without a list, hides none. Hidden
    /// records stay in the table, and show again as soon as their owner returns.
    ///
    /// Returns the owners whose records became hidden or visible.
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) -> BTreeSet<Incarnation> {
        if self.owners.up == up {
            return BTreeSet::new();
        }
        let hidden: BTreeSet<Incarnation> = self.hidden_owners().collect();
        if up.is_none() {
            // The table no longer has `owner_down=hide`, so records of superseded owners are kept.
            self.owners.superseded.clear();
            self.owners.purged.clear();
        }
        self.owners.up = up;
        self.show_owners();
        // Watchers are told only about owners whose visibility changed.
        let hides: BTreeSet<Incarnation> = self.hidden_owners().collect();
        self.stirred = true;
        hidden.symmetric_difference(&hides).copied().collect()
    }

    fn show_owners(&mut self) {
        let Owners { up, leases, .. } = &self.owners;
        let shown = up.as_ref().map(|up| up.iter().copied().chain(leases.live()).collect());
        self.store.show_owners(shown.as_ref());
        self.store.show_leases_hide(self.owners.leases.hides_any());
    }

    /// Returns true if any record belongs to a client's lease, or did a moment ago.
    pub fn has_leases(&self) -> bool {
        !self.owners.leases.is_empty()
    }

    /// Returns true if the records of `owner` are hidden.
    pub fn hides(&self, owner: Incarnation) -> bool {
        self.owners.hides(owner)
    }

    /// Returns true if the last change was that of a grant or a term.
    #[inline]
    pub fn has_stale_leases(&self) -> bool {
        self.owners.leases.are_stale()
    }

    /// Takes in changed grants and terms. Returns the owners whose records became hidden or
    /// visible.
    #[cold]
    pub fn refresh_leases(&mut self) -> BTreeSet<Incarnation> {
        let time = self.expiry_time();
        let turned = self.owners.leases.refresh(&self.store, time);
        self.show_leases(turned)
    }

    /// Hides the records of the leases whose term is over, and has the next sweeps remove those of
    /// the leases that have ended. Returns the owners whose records became hidden or visible.
    pub fn tick_leases(&mut self, stable: &VersionVector) -> BTreeSet<Incarnation> {
        let time = self.expiry_time();
        let turned = self.owners.leases.tick(time);
        if self.owners.are_watched() && self.is_whole() {
            self.owners.purged.extend(self.owners.leases.ended(|dot| stable.covers(dot)));
            self.forget_purged();
        }
        self.store.show_leases_hide(self.owners.leases.hides_any());
        self.show_leases(turned)
    }

    fn show_leases(&mut self, turned: Turned) -> BTreeSet<Incarnation> {
        if turned.is_empty() || !self.owners.are_watched() {
            return BTreeSet::new();
        }
        self.show_owners();
        self.stirred = true;
        turned.into_iter().filter(|(_, has_any)| *has_any).map(|(id, _)| id.owner()).collect()
    }

    /// Returns the next `most` writes for the leases whose term has ended by `time`. In a table
    /// that no longer hides, all leases end, and their records stay.
    pub fn lapses(
        &self,
        time: Millis,
        stable: &VersionVector,
        most: usize,
    ) -> Vec<(LeaseId, Lapse)> {
        let time = self.owners.are_watched().then_some(time);
        self.owners.leases.lapses(time, |dot| stable.covers(dot)).take(most).collect()
    }

    /// Returns true if writes of `owner` are refused, because a newer process superseded the owner.
    pub fn refuses_owner(&self, owner: Incarnation) -> bool {
        self.owners.refuses(owner)
    }

    /// The owner of a copy of `entry`, when the value is written again unchanged: its present
    /// owner, if that owner's records are visible. `None` stands for this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        Some(entry.as_ref().owner()).filter(|owner| !self.owners.hides(*owner))
    }

    /// Marks `owner` as superseded: the next sweeps remove its records, and new ones are refused.
    /// Records that the owner had replaced do not come back.
    pub fn supersede(&mut self, owner: Incarnation) {
        if self.owners.superseded.insert(owner) && self.owned(owner) > 0 {
            self.owners.purged.insert(owner);
            self.stirred = true;
        }
    }

    /// Number of live records that are hidden because their owner is down.
    pub fn hidden(&self) -> u64 {
        // A set, because the iterator may return an owner twice.
        let hidden: BTreeSet<Incarnation> = self.hidden_owners().collect();
        hidden.into_iter().map(|owner| self.owned(owner)).sum()
    }

    /// Takes the superseded owners that have no live records left off the purge list.
    pub fn forget_purged(&mut self) {
        let mut purged = core::mem::take(&mut self.owners.purged);
        purged.retain(|owner| self.owned(*owner) > 0);
        self.owners.purged = purged;
    }

    /// Number of live records that belong to `owner`.
    fn owned(&self, owner: Incarnation) -> u64 {
        let written = self.origins.live_count(owner);
        let surplus = self.owners.surplus.get(&owner).copied().unwrap_or(0);
        written.saturating_add_signed(surplus)
    }

    fn hidden_owners(&self) -> impl Iterator<Item = Incarnation> + '_ {
        let known = self.origins.iter().chain(self.owners.surplus.keys().copied());
        known.filter(|owner| self.owners.hides(*owner) && LeaseId::of_keeper(*owner).is_none())
    }
}
