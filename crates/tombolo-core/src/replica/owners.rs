//! The owners of records, in tables with `owner_down=hide` (rule "Hidden owners").
//!
//! Such a table is for data that is valid only while its node runs. For example, node A writes
//! `ada` when that user connects to A. While A is down, every node hides `ada`, but keeps and
//! replicates the record, because A may only be cut off. When a new process named A starts, the old
//! process is *superseded*: its records are removed, and are refused if they arrive later.
//!
//! The owner of a record is usually the origin of its dot, so the live dots already count the
//! records of each owner. [`Owners`] only counts the exceptions, such as a record that the leader
//! wrote for a follower.

use super::leases::LeaseIndex;
use super::{RemovedVersion, Replica};
use crate::causality::Dot;
use crate::client_lease::LeaseId;
use crate::entry::{Entry, EntryRef};
use crate::id::Incarnation;
use crate::store::Store;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The state of a table's owners: which are up, which are superseded, and how many records each
/// has.
#[derive(Default, Debug)]
pub(super) struct Owners {
    /// The owners that are up, in a table that hides the records of all others.
    up: Option<BTreeSet<Incarnation>>,
    /// Owners that a newer process of the same name has replaced. Their records are refused.
    superseded: BTreeSet<Incarnation>,
    /// Superseded owners with live records here, which a sweep must remove.
    purged: BTreeSet<Incarnation>,
    /// Number of live records whose owner is not the process that wrote them.
    written_for_others: usize,
    /// For each process, the number of live records that the process owns, minus the number that
    /// the process wrote. Differences of 0 are left out.
    surplus: BTreeMap<Incarnation, i64>,
    pub(super) leases: LeaseIndex,
}

impl Owners {
    /// Returns true if the table hides the records of owners that are down.
    #[inline]
    pub(super) fn are_watched(&self) -> bool {
        self.up.is_some()
    }

    /// Returns true if readers do not see the records of `owner`.
    pub(super) fn hides(&self, owner: Incarnation) -> bool {
        self.up.is_some() && !self.leases.visible.contains(owner)
    }

    /// Returns true if a write keeps the versions of `owner`, because the writer does not see them.
    /// The grant and the term of a lease are hidden from readers, but their writers must replace
    /// them.
    pub(super) fn hides_from_writers(&self, owner: Incarnation) -> bool {
        self.hides(owner) && LeaseId::of_keeper(owner).is_none()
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

    /// Counts a change that has replaced the versions `removed` by `new`.
    #[inline]
    pub(super) fn count_change(&mut self, removed: &[RemovedVersion], new: Option<&EntryRef<'_>>) {
        // A client that overwrites its own records through the same leader changes no count.
        if let ([old], Some(new)) = (removed, new)
            && (old.owner, old.dot.origin) == (new.meta.owner, new.dot.origin)
        {
            return;
        }
        for old in removed {
            if let Some(owner) = old.owner {
                self.count_written_for_other(old.dot, owner, -1);
            }
        }
        if let Some((new, owner)) = new.and_then(|new| Some((new, new.meta.owner?))) {
            self.count_written_for_other(new.dot, owner, 1);
        }
    }

    /// Counts the version `dot`, whose `owner` is not its origin, as added (`by` is 1) or removed
    /// (`by` is -1).
    fn count_written_for_other(&mut self, dot: Dot, owner: Incarnation, by: i64) {
        debug_assert!(by > 0 || self.written_for_others > 0, "a lent record that goes was counted");
        self.written_for_others = self.written_for_others.saturating_add_signed(by as isize);
        // `owned` starts from an origin's live dots, so move this record from its writer's count to
        // its owner's count. Skip an owner that is a lease, because `LeaseIndex` counts those
        // records.
        let is_lease = LeaseId::of_owner(owner).or(LeaseId::of_keeper(owner)).is_some();
        let gain = (!is_lease).then_some((owner, by));
        for (process, by) in gain.into_iter().chain([(dot.origin, -by)]) {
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
        let is_switched = self.owners.up.is_some() != up.is_some();
        self.owners.leases.visible.set_processes(up.iter().flatten().copied());
        self.owners.up = up;
        self.sum_hidden_groups();
        // Watchers get events only for the owners whose visibility has changed.
        let hides: BTreeSet<Incarnation> = self.hidden_owners().collect();
        let mut turned: Vec<Incarnation> = hidden.symmetric_difference(&hides).copied().collect();
        if is_switched {
            turned.extend(self.owners.leases.hidden_owners());
        }
        self.show_owners(&turned);
        turned.into_iter().collect()
    }

    /// Publishes the visible owners to the store's readers. `turned` are the owners that have
    /// become visible or hidden.
    pub(super) fn show_owners(&mut self, turned: &[Incarnation]) {
        // Publish the count first, so that no reader sees the new owners with the old count.
        self.show_hidden_keys();
        let visible = self.owners.are_watched().then_some(&self.owners.leases.visible);
        self.store.show_owners(visible, turned);
        self.is_dirty = true;
    }

    /// Returns true if the table hides the records of owners that are not up.
    pub fn hides_owners(&self) -> bool {
        self.owners.are_watched()
    }

    /// Returns true if the records of `owner` are hidden.
    pub fn hides(&self, owner: Incarnation) -> bool {
        self.owners.hides(owner)
    }

    /// Returns true if writes of `owner` are refused, because a newer process superseded the owner.
    pub fn refuses_owner(&self, owner: Incarnation) -> bool {
        self.owners.refuses(owner)
    }

    /// Returns the owner for a write that stores the value of `entry` again, unchanged. The value
    /// keeps its owner, unless that owner's records are hidden. In that case the result is `None`,
    /// and the value will belong to this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        Some(entry.as_ref().owner()).filter(|owner| !self.owners.hides(*owner))
    }

    /// Marks `owner` as superseded: the next sweeps remove its records, and new ones are refused.
    /// Records that the owner had replaced do not come back.
    pub fn supersede(&mut self, owner: Incarnation) {
        if self.owners.superseded.insert(owner) && self.owned(owner) > 0 {
            self.owners.purged.insert(owner);
            self.is_dirty = true;
        }
    }

    /// Number of live records that are hidden because their owner is down, or their lease has
    /// ended.
    pub fn hidden(&self) -> u64 {
        let of_leases = if self.hides_owners() { self.owners.leases.hidden_values() } else { 0 };
        self.hidden_processes().values().sum::<u64>() + of_leases as u64
    }

    /// Returns the number of versions of each hidden process that has any. Takes time in proportion
    /// to the number of origins.
    pub fn hidden_processes(&self) -> BTreeMap<Incarnation, u64> {
        if !self.hides_owners() {
            return BTreeMap::new();
        }
        let counts = self.hidden_owners().map(|owner| (owner, self.owned(owner)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Removes the owners from `purged` that have no live records left.
    pub fn forget_purged(&mut self) {
        let mut purged = core::mem::take(&mut self.owners.purged);
        purged.retain(|owner| self.owned(*owner) > 0);
        self.owners.purged = purged;
    }

    /// Returns the number of records whose owner is not in `up`: those that the table would hide if
    /// it had `owner_down=hide`. An expired record counts until it is removed.
    pub fn records_of_absent_owners(&self, up: &BTreeSet<Incarnation>) -> u64 {
        let known = self.origins.iter().chain(self.owners.surplus.keys().copied());
        let absent: BTreeSet<Incarnation> = known.filter(|owner| !up.contains(owner)).collect();
        let records = |owner: Incarnation| {
            // A delete stays in effect while its writer is down, so tombstones of deletes do not
            // count.
            let tombstones = self.tombstones.of(owner).map_or(0, |dots| dots.len());
            let expired = self.tombstones.expired_of(owner).map_or(0, |dots| dots.len());
            self.owned(owner).saturating_sub(tombstones - expired)
        };
        absent.into_iter().map(records).sum()
    }

    /// Number of live records that belong to `owner`.
    fn owned(&self, owner: Incarnation) -> u64 {
        let written = self.origins.live_count(owner);
        let surplus = self.owners.surplus.get(&owner).copied().unwrap_or(0);
        written.saturating_add_signed(surplus)
    }

    /// The processes whose records are hidden.
    fn hidden_owners(&self) -> impl Iterator<Item = Incarnation> + '_ {
        let known = self.origins.iter().chain(self.owners.surplus.keys().copied());
        known.filter(|owner| self.owners.hides(*owner))
    }
}

/// The number of keys for each set of owning processes. `hidden_keys.rs` explains and maintains
/// these groups.
#[derive(Default, Debug)]
pub(super) struct KeyGroups {
    /// The number of keys in each group. A group is a sorted list of processes. Groups without keys
    /// are left out.
    pub(super) counts: BTreeMap<Vec<Incarnation>, usize>,
    /// Invariant: `hidden` is the sum of the `counts` whose processes are all hidden.
    pub(super) hidden: usize,
}

impl KeyGroups {
    /// Returns the number of hidden keys. A key whose lease has just ended or returned may not be
    /// counted yet.
    pub(super) fn hidden(&self) -> usize {
        self.hidden
    }

    pub(super) fn add(&mut self, processes: &[Incarnation], is_hidden: bool, by: isize) {
        match self.counts.get_mut(processes) {
            Some(count) if count.saturating_add_signed(by) > 0 => {
                *count = count.saturating_add_signed(by);
            }
            Some(_) => _ = self.counts.remove(processes),
            None => {
                debug_assert_eq!(by, 1, "a key that leaves a group was counted in that group");
                self.counts.insert(processes.to_vec(), 1);
            }
        }
        if is_hidden {
            self.hidden = self.hidden.saturating_add_signed(by);
        }
    }
}
