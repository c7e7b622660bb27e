//! Counts the keys that readers do not see in a table with `owner_down=hide`.
//!
//! `DBSIZE` must leave these keys out, and must not scan the table. A count of the values of each
//! owner is not enough: if nodes A and B have written `x` concurrently, `x` is one key, and is
//! hidden only while both nodes are down.
//!
//! So the keys are counted in groups, by the set of processes that own their values: `x` is in the
//! group {A, B}. A group is hidden while all of its processes are. When a node goes down or
//! returns, the table adds up the hidden groups, and visits no key. Every table counts its groups,
//! because it can be altered to `owner_down=hide` at any time.
//!
//! There are too many client leases to form groups of them. So a key is in no group while a running
//! lease owns one of its values, because readers see that key anyway. The values of ended leases do
//! not count for the group. A key that has only such values is therefore in the group without any
//! process, which is always hidden. When a lease ends or becomes live again, `leases/mod.rs` moves
//! its keys one by one.

use super::{RemovedVersion, Replica};
use crate::client_lease::LeaseId;
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::Store;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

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

    /// Counts one key in another group of `key_groups`, because its values belonged to the owners
    /// `before`, and now belong to the owners `after`.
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

    /// Adjusts the count of keys in the group for `owners`, the owners of one key's values. `by` is
    /// 1 to add the key, and -1 to remove it.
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
    pub(super) fn sum_hidden_groups(&mut self) {
        let groups = self.key_groups.counts.iter();
        let hidden = groups.filter(|(group, _)| group.iter().all(|it| self.owners.hides(*it)));
        self.key_groups.hidden = hidden.map(|(_, count)| count).sum();
    }
}
