//! The owners whose records readers see, in a table with `owner_down=hide`.
//!
//! An owner is a process or a client lease. A process is visible while it is up, and a lease while
//! its term runs. The table passes a [`VisibleOwners`] to its store after each change, and every
//! read uses one such snapshot from start to end. So all records of an owner appear and disappear
//! at one moment, without a change of the records themselves.

use crate::client_lease::LeaseId;
use crate::id::Incarnation;
use crate::radix_map::RadixMap;
use alloc::sync::Arc;

/// A snapshot of the processes that are up and the leases that are live. A clone takes constant
/// time.
#[derive(Clone, Default, Debug)]
pub struct VisibleOwners {
    /// In ascending order.
    processes: Arc<[Incarnation]>,
    /// The live leases as owners, each with its user.
    leases: RadixMap<u64>,
    /// Invariant: the count of a user is the number of `leases` with that user, and is never 0.
    lease_counts: RadixMap<usize>,
}

impl VisibleOwners {
    /// Returns true if readers see the records of `owner`.
    #[inline]
    pub fn contains(&self, owner: Incarnation) -> bool {
        match LeaseId::of_owner(owner) {
            Some(_) => self.leases.get(owner.0).is_some(),
            None => self.processes.binary_search(&owner).is_ok(),
        }
    }

    /// Returns the number of live leases that `user` has.
    pub fn live_leases_of(&self, user: u64) -> usize {
        self.lease_counts.get(user).unwrap_or(0)
    }

    /// Returns the user of a lease, if the lease is live.
    pub fn user_of(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(id.owner().0)
    }

    /// Replaces the processes by `up`, which must be in ascending order.
    pub(crate) fn set_processes(&mut self, up: impl Iterator<Item = Incarnation>) {
        self.processes = up.collect();
        debug_assert!(self.processes.is_sorted());
    }

    /// Shows the lease `id`, which belongs to `user`. `None` hides the lease.
    pub(crate) fn set_lease(&mut self, id: LeaseId, user: Option<u64>) {
        if let Some(before) = self.leases.get(id.owner().0) {
            let count = self.live_leases_of(before) - 1;
            self.lease_counts.set(before, Some(count).filter(|count| *count > 0));
        }
        if let Some(user) = user {
            self.lease_counts.set(user, Some(self.live_leases_of(user) + 1));
        }
        self.leases.set(id.owner().0, user);
    }
}

/// Collects processes and the owners of leases, in any order. The leases belong to user 0.
impl FromIterator<Incarnation> for VisibleOwners {
    fn from_iter<I: IntoIterator<Item = Incarnation>>(owners: I) -> VisibleOwners {
        let mut visible = VisibleOwners::default();
        let mut processes = alloc::collections::BTreeSet::new();
        for owner in owners {
            match LeaseId::of_owner(owner) {
                Some(id) => visible.set_lease(id, Some(0)),
                None => _ = processes.insert(owner),
            }
        }
        visible.set_processes(processes.into_iter());
        visible
    }
}
