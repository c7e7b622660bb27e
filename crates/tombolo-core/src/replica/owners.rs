//! The owners of records, in tables with `owner_down=hide` (rule "Hidden owners").
//!
//! Such a table is for data that is valid only while its node runs. For example, node A writes
//! `ada` when that user connects to A. While A is down, every node *hides* `ada` from readers, but
//! keeps and replicates the record, because A may only be cut off. When a new process named A
//! starts, the old process is *superseded*: its records are removed (*purged*), and are refused if
//! they arrive later.
//!
//! The owner of a record is usually the origin of its dot, so the live dots already count the
//! records of each owner. [`Owners`] only counts the exceptions, such as a record that the leader
//! wrote for a follower.
//!
//! # Counting hidden keys
//!
//! `DBSIZE` must leave out the keys that readers do not see, and must not scan the table. A count
//! of the values of each owner is not enough: if nodes A and B have written `x` concurrently, `x`
//! is one key, and is hidden only while both nodes are down.
//!
//! So the keys are counted in groups, by the set of processes that own their values: `x` is in the
//! group {A, B}. A group is hidden while all of its processes are. When a node goes down or
//! returns, the table adds up the hidden groups, and visits no key. Every table counts its groups,
//! because it can be altered to `owner_down=hide` at any time.
//!
//! There are too many client leases to form groups of them. So a key is in no group while a running
//! lease owns one of its values, because readers see that key anyway. The values of ended leases do
//! not count for the group. A key that has only such values is therefore in the group without any
//! process, which is always hidden. When a lease ends or becomes live again, `leases.rs` moves
//! its keys one by one.

use super::leases::LeaseIndex;
use super::{RemovedVersion, Replica};
use crate::causality::Dot;
use crate::client_lease::LeaseId;
use crate::entry::{Entry, EntryRef};
use crate::id::Incarnation;
use crate::store::Store;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The state of a table's owners: which are up, which a restart of their node has replaced, and how
/// many records each has.
#[derive(Default, Debug)]
pub(super) struct Owners {
    /// The processes that are up. Readers do not see the records of any other process. `None`
    /// unless the table has `owner_down=hide`.
    up: Option<BTreeSet<Incarnation>>,
    /// Owners that a newer process of the same name has replaced. Their records are refused.
    superseded: BTreeSet<Incarnation>,
    /// The owners in `superseded` that still have records here. The background scan of the table
    /// (`Replica::sweep`) must remove those records.
    purged: BTreeSet<Incarnation>,
    /// Number of live records whose owner is not the process that wrote them.
    written_for_others: usize,
    /// For each process, the number of live records that the process owns, minus the number that
    /// the process wrote. For example, if leader A has written one record for node B, then A has -1
    /// and B has 1. Differences of 0 are left out.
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

    /// Returns true if a write leaves the versions of `owner` in place, because the owner is down
    /// and the writer does not see them. The two internal records of a client lease are the
    /// exception: readers never see them, but a renewal or a revocation must replace them.
    pub(super) fn hides_from_writers(&self, owner: Incarnation) -> bool {
        self.hides(owner) && LeaseId::of_keeper(owner).is_none()
    }

    /// Returns true if records of `owner` are refused, because a newer process with the same name
    /// has started.
    pub(super) fn refuses(&self, owner: Incarnation) -> bool {
        // This runs for every op, and most tables have no superseded owner.
        !self.superseded.is_empty() && self.superseded.contains(&owner)
    }

    /// Returns true if `owner` still has records here that must be removed, because a newer process
    /// with the same name has started.
    pub(super) fn purges(&self, owner: Incarnation) -> bool {
        self.purged.contains(&owner)
    }

    /// Returns true if [`Owners::purges`] is true for any owner.
    pub(super) fn purges_any(&self) -> bool {
        !self.purged.is_empty()
    }

    /// Updates the number of records of each owner, after the versions `removed` were replaced by
    /// `new`.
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
        // `Replica::owned` counts the records that a process wrote, and corrects that by `surplus`.
        // So move this record from its writer's count to its owner's count. An owner that is a
        // client lease gets no count here, because `LeaseIndex` counts its records.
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
    /// Hides from readers the records of all processes that are not in `up`. If `up` is `None`, no
    /// record is hidden. Hidden records stay in the table, and are visible again as soon as their
    /// owner returns.
    ///
    /// Returns the owners whose records became hidden or visible.
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) -> BTreeSet<Incarnation> {
        if self.owners.up == up {
            return BTreeSet::new();
        }
        let hidden: BTreeSet<Incarnation> = self.hidden_owners().collect();
        if up.is_none() {
            // The table no longer has `owner_down=hide`, so it keeps even the records of processes
            // that a restart has replaced.
            self.owners.superseded.clear();
            self.owners.purged.clear();
        }
        let is_switched = self.owners.up.is_some() != up.is_some();
        self.owners.leases.visible.set_processes(up.iter().flatten().copied());
        self.owners.up = up;
        self.sum_hidden_groups();
        // Find the owners whose records have become hidden or visible. Watchers get events only for
        // those.
        let hides: BTreeSet<Incarnation> = self.hidden_owners().collect();
        let mut toggled: Vec<Incarnation> = hidden.symmetric_difference(&hides).copied().collect();
        if is_switched {
            toggled.extend(self.owners.leases.hidden_owners());
        }
        self.show_owners(&toggled);
        toggled.into_iter().collect()
    }

    /// Tells the store whose records its readers may see. `toggled` are the owners whose records
    /// have just become visible or hidden.
    pub(super) fn show_owners(&mut self, toggled: &[Incarnation]) {
        // Update the number of hidden keys first, so that no reader sees the new set of owners
        // together with the old number.
        self.show_hidden_keys();
        let visible = self.owners.are_watched().then_some(&self.owners.leases.visible);
        self.store.show_owners(visible, toggled);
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

    /// Returns true if writes of `owner` are refused, because a newer process with the same name
    /// has started.
    pub fn refuses_owner(&self, owner: Incarnation) -> bool {
        self.owners.refuses(owner)
    }

    /// Returns the owner for a write that stores the value of `entry` again, unchanged. Normally
    /// the value keeps its owner. But if that owner is down, so that readers do not see its
    /// records, the result is `None`, and the value will belong to this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        Some(entry.as_ref().owner()).filter(|owner| !self.owners.hides(*owner))
    }

    /// Records that a newer process with the same name has replaced `owner`. The background scan
    /// ([`Replica::sweep`]) will remove the records of `owner`, and any that arrive later are
    /// refused. Older values that `owner` had overwritten do not come back.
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

    /// For each process whose records are hidden because it is down, returns the number of its
    /// stored versions. Processes without versions are left out. Takes time in proportion to the
    /// number of origins.
    pub fn hidden_processes(&self) -> BTreeMap<Incarnation, u64> {
        if !self.hides_owners() {
            return BTreeMap::new();
        }
        let counts = self.hidden_owners().map(|owner| (owner, self.owned(owner)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Updates the list of replaced processes whose records must still be removed (`purged`): drops
    /// each process that has no live record left.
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

/// Counts the keys that readers do not see because their owners are down, for `DBSIZE`. The keys
/// are grouped by the set of processes that own their values. For example, a key with siblings of
/// nodes A and B is in the group {A, B}, and is hidden while both are down. See "Counting hidden
/// keys" in the overview of this module.
#[derive(Default, Debug)]
pub(super) struct KeyGroups {
    /// The number of keys in each group. A group is a sorted list of processes. Groups without keys
    /// are left out.
    pub(super) counts: BTreeMap<Vec<Incarnation>, usize>,
    /// The number of hidden keys. Invariant: this is the sum of `counts` over the groups in which
    /// the records of every process are hidden.
    pub(super) hidden: usize,
}

impl KeyGroups {
    /// Returns the number of keys that readers do not see because of their owners. If a client
    /// lease has just ended or become live again, the number may not reflect that for all its keys
    /// yet.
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

/// Returns true if `owner` is a node's process, and not one of the two owner ids of a client lease.
/// A lease has one id for the records that its client writes, and one for its internal records.
pub(super) fn is_process(owner: Incarnation) -> bool {
    LeaseId::of_owner(owner).or(LeaseId::of_keeper(owner)).is_none()
}

/// Returns true if the record `key` counts as a key for readers. An internal record, such as an
/// element of a collection, does not. All internal records, including those of leases, begin with
/// the same three bytes.
#[inline]
pub(super) fn is_counted(key: &[u8]) -> bool {
    !key.starts_with(&LeaseId::RECORDS[..3])
}

/// Counting the keys that readers do not see because their owners are down, for `DBSIZE`.
impl<S: Store> Replica<S> {
    /// Updates the count of hidden keys after the store has replaced the versions `removed` of
    /// `key` by `new`. Keys are counted in groups, by the owners of their values, so the key may
    /// move to another group. `kept` is the number of the key's values that have stayed.
    ///
    /// If a lease of the key has ended or become live again, the caller must have called
    /// [`Replica::settle_key`] before the change, so that the key's old group is up to date.
    #[inline(always)]
    pub(super) fn regroup_key(
        &mut self,
        key: &[u8],
        kept: usize,
        removed: &[RemovedVersion],
        new: Option<&EntryRef<'_>>,
    ) {
        if !is_counted(key) {
            return;
        }
        let added = new.filter(|entry| entry.value.is_some());
        if kept > 0 || removed.len() > 1 {
            return self.regroup_siblings(key, removed, added);
        }
        // Most keys have one value, and need neither a lookup nor an allocation.
        let before = removed.first().and_then(RemovedVersion::owner_of_value);
        let after = added.map(EntryRef::owner);
        if before != after {
            self.move_key(before.as_slice(), after.as_slice());
        }
    }

    #[cold]
    fn regroup_siblings(
        &mut self,
        key: &[u8],
        removed: &[RemovedVersion],
        added: Option<&EntryRef<'_>>,
    ) {
        let mut before: Vec<_> =
            removed.iter().filter_map(RemovedVersion::owner_of_value).collect();
        let mut after = Vec::new();
        self.store.entries(key, &mut |entry| {
            if entry.value.is_some() {
                after.push(entry.owner());
                if added.is_none_or(|added| added.dot != entry.dot) {
                    before.push(entry.owner());
                }
            }
        });
        self.move_key(&before, &after);
    }

    /// Updates [`KeyGroups`], which counts keys by the owners of their values, for one key. The
    /// key's values belonged to the owners `before`, and now belong to the owners `after`.
    fn move_key(&mut self, before: &[Incarnation], after: &[Incarnation]) {
        if before == after {
            return;
        }
        let hidden_before = self.key_groups.hidden;
        self.count_in_group(before, &BTreeMap::new(), -1);
        self.count_in_group(after, &BTreeMap::new(), 1);
        if self.key_groups.hidden != hidden_before {
            self.show_hidden_keys();
        }
    }

    /// Adds one key to [`KeyGroups`] if `by` is 1, or removes it if `by` is -1. Keys are counted
    /// there in groups, by the owners of their values, and `owners` are those of this key.
    ///
    /// The group depends on which leases among `owners` are live. To remove a key from its old
    /// group, pass the earlier state of the leases that have changed in `was_live`.
    pub(super) fn count_in_group(
        &mut self,
        owners: &[Incarnation],
        was_live: &BTreeMap<Incarnation, bool>,
        by: isize,
    ) {
        let leases = &self.owners.leases;
        let is_live = |lease: Incarnation| match was_live.get(&lease) {
            Some(was_live) => *was_live,
            None => !leases.is_hidden_lease(lease),
        };
        if owners.is_empty() || owners.iter().any(|it| !is_process(*it) && is_live(*it)) {
            return;
        }
        let processes: Cow<'_, [Incarnation]> = match owners {
            [only] if is_process(*only) => Cow::Borrowed(owners),
            _ => {
                let distinct: BTreeSet<Incarnation> = owners.iter().copied().collect();
                Cow::Owned(distinct.into_iter().filter(|it| is_process(*it)).collect())
            }
        };
        let is_hidden = processes.iter().all(|process| self.owners.hides(*process));
        self.key_groups.add(&processes, is_hidden, by);
    }

    /// Recomputes the number of keys that readers do not see, by adding up the groups of keys whose
    /// owners are all down. Call this whenever an owner goes down or returns.
    fn sum_hidden_groups(&mut self) {
        let groups = self.key_groups.counts.iter();
        let hidden = groups.filter(|(group, _)| group.iter().all(|it| self.owners.hides(*it)));
        self.key_groups.hidden = hidden.map(|(_, count)| count).sum();
    }
}
