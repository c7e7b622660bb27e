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
//! Leases are too many to form groups. A key with a value of a live lease is in no group, and the
//! values of other leases are ignored. So a key that only ended leases have written is in the empty
//! group, which is always hidden. When a lease ends or returns, `leases/mod.rs` moves its keys one
//! by one.

use super::{RemovedVersion, Replica};
use crate::client_lease::LeaseId;
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::Store;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Returns true if `owner` is a node's process. A client lease has two owner ids that are not
/// processes: one for its records, and one for its grant and its term.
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
    /// Moves `key` to its new group, after the store has replaced the versions `removed` by `new`.
    /// `kept` is the number of the key's values that have stayed. The key must be settled: its
    /// group reflects the current state of its leases.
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

    /// Moves a key between groups, because its values belonged to the owners `before` and now
    /// belong to `after`.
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

    /// Adds a key whose values belong to `owners` to its group (`by` is 1), or removes the key
    /// (`by` is -1). `was_live` overrides the current state of the leases that it lists.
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

    /// Recomputes the number of hidden keys from the groups. Call this whenever the set of visible
    /// processes changes.
    pub(super) fn sum_hidden_groups(&mut self) {
        let groups = self.key_groups.counts.iter();
        let hidden = groups.filter(|(group, _)| group.iter().all(|it| self.owners.hides(*it)));
        self.key_groups.hidden = hidden.map(|(_, count)| count).sum();
    }
}
