//! The index of a table's client leases.
//!
//! A table may have 100,000 leases and millions of other records. Work for one lease must depend on
//! neither number. So the index lists the keys of each lease, and keeps each lease in one queue,
//! which is ordered by the time of its next step. An idle table looks only at the heads of the
//! queues.
//!
//! ```text
//! Live <--> TimedOut --> Freeing --> Waiting
//!  ^                      ^    |        |
//!  |                      |    +--------+--> Freed
//!  +----- Incomplete -----+                    ^
//!                                              |
//! any phase, once the grant is deleted --> Revoked
//! ```
//!
//! The index is derived from the records, so a snapshot or a sync rebuilds it. Each change of a key
//! passes [`LeaseIndex::note_change`], which counts the entries and notes the leases whose phase
//! may change. [`Replica::refresh_leases`] then moves those leases. `visibility.rs` explains how
//! readers and watchers learn that a lease has ended, and `reclaiming.rs` how its records are
//! freed. `losses.rs` ends a lease that returns without one of its records.

mod check;
mod index;
mod losses;
mod progress;
mod reclaiming;
mod visibility;

pub(super) use index::LeaseIndex;
pub use index::{LeaseInfo, LeasePhase};
pub use visibility::TurnedLeases;

use super::{RemovedVersion, Replica};
use crate::client_lease::{ClientLease, LeaseId};
use crate::entry::EntryRef;
use crate::store::Store;
use crate::time::Millis;
use alloc::vec::Vec;
use core::ops::Bound::{Excluded, Unbounded};

impl LeaseIndex {
    /// Updates the index after the store has replaced the events `removed` of `key` by `new`.
    #[inline]
    pub(super) fn note_change(
        &mut self,
        key: &[u8],
        removed: &[RemovedVersion],
        new: Option<&EntryRef<'_>>,
    ) {
        if self.entries > 0 || new.is_some_and(|entry| entry.meta.owner.is_some()) {
            self.replace(key, removed, new.filter(|entry| entry.value.is_some()));
        }
    }

    #[inline(never)]
    fn replace(&mut self, key: &[u8], removed: &[RemovedVersion], new: Option<&EntryRef<'_>>) {
        // Adding comes first, so that an overwrite keeps the key's item in the index.
        if let Some(entry) = new {
            self.add(key, entry);
        }
        let values = removed.iter().filter(|version| version.fingerprint.is_some());
        values.filter_map(|version| version.owner).for_each(|owner| self.remove(key, owner));
    }
}

impl<S: Store> Replica<S> {
    /// Returns true if the last change may have changed the phase of a lease.
    #[inline]
    pub fn has_changed_leases(&self) -> bool {
        !self.owners.leases.changed.is_empty()
    }

    /// Moves the leases whose entries have changed to their phases. Returns those that have turned.
    pub fn refresh_leases(&mut self) -> Vec<LeaseId> {
        let mut changed = core::mem::take(&mut self.owners.leases.changed);
        changed.retain(|id| self.refresh_lease(*id));
        self.show_turned_leases(&changed);
        changed
    }

    /// Hides at most `limit` leases whose term is over. Shows those again whose term is running
    /// because the clock was set back. Returns true if more leases may be due.
    pub fn time_out_leases(&mut self, limit: usize) -> bool {
        let time = self.lease_time().0;
        let index = &self.owners.leases;
        let over = index.queue(LeasePhase::Live).take_while(|(until, _)| *until <= time);
        let back = index.queue(LeasePhase::TimedOut).rev().take_while(|(until, _)| *until > time);
        let mut due: Vec<LeaseId> = over.chain(back).take(limit).map(|(_, id)| id).collect();
        let is_full = due.len() == limit;
        due.retain(|id| self.refresh_lease(*id));
        self.show_turned_leases(&due);
        is_full
    }

    /// The time that terms are compared with.
    ///
    /// A table without `owner_down=hide` can have leases if the alteration was concurrent with
    /// their grants. Nobody can renew those leases, so all their terms count as over.
    fn lease_time(&self) -> Millis {
        if self.allows_leases { self.expiry_time() } else { Millis(u64::MAX) }
    }

    /// Reads the grant and the term of a lease, and moves it to its phase. Returns true if the
    /// lease has turned.
    fn refresh_lease(&mut self, id: LeaseId) -> bool {
        let (granted, until) = self.read_lease(id);
        let time = self.lease_time();
        let now = self.expiry_time();
        let is_revoked = self.is_lease_revoked(id);
        let index = &mut self.owners.leases;
        let Some(state) = index.leases.get_mut(&id) else { return false };
        let user_before = state.granted.map(|it| it.user);
        if user_before != granted.map(|it| it.user) {
            user_before.into_iter().for_each(|user| _ = index.by_user.remove(&(user, id)));
            index.by_user.extend(granted.map(|it| (it.user, id)));
        }
        if granted.is_none() && until > state.until {
            state.has_requested_grant = false;
            // Another node may have the lease, so a reclaimed grant must not die of age here.
            self.reclaimed.note_possibly_shared();
        }
        state.granted = granted;
        state.until = until;
        let has_arrival = core::mem::take(&mut state.has_arrival);
        let unchanged = (state.phase, state.order);
        let (phase, order) = match (granted, state.phase) {
            (Some(lease), _) if lease.is_live(time) => (LeasePhase::Live, until.0),
            (Some(_), _) if until > Millis(0) => (LeasePhase::TimedOut, until.0),
            _ if state.records + state.bookkeeping == 0 => (LeasePhase::Freed, now.0),
            (None, _) if is_revoked => (LeasePhase::Revoked, 0),
            (None, LeasePhase::Freeing | LeasePhase::Waiting) if !has_arrival => unchanged,
            // A new lease is `Incomplete` too, but has no position yet.
            // A lease that waited for the end of its term is due earlier after a change.
            (_, LeasePhase::Incomplete) if state.order > 0 => (state.phase, state.order.min(now.0)),
            _ => (LeasePhase::Incomplete, now.0),
        };
        let has_turned = index.move_to(id, phase, order);
        if has_turned && phase == LeasePhase::Live {
            index.reclaiming.schedule_loss_check(id, now);
        }
        has_turned
    }

    /// Reads a lease from the store, with the end of its latest term.
    fn read_lease(&self, id: LeaseId) -> (Option<ClientLease>, Millis) {
        let entries = |key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)| {
            self.store.entries(key, &mut |entry| {
                if entry.owner() == id.keeper() {
                    visit(entry);
                }
            });
        };
        let granted = ClientLease::read(id, &entries);
        (granted, granted.map_or_else(|| ClientLease::read_term(id, &entries), |it| it.until))
    }

    /// Returns true if the table stores a record, a grant or a term of any lease.
    #[inline]
    pub fn has_leases(&self) -> bool {
        self.owners.leases.entries > 0
    }

    /// Returns true if the index has any state that a later step has to drop.
    pub fn remembers_leases(&self) -> bool {
        !self.owners.leases.leases.is_empty() || !self.owners.leases.reclaiming.losses.is_empty()
    }

    /// See [`Table::lease`](crate::Table::lease).
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.owners.leases.info(id)
    }

    /// See [`Table::leases`](crate::Table::leases).
    pub fn leases(&self, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        let index = &self.owners.leases;
        let following = index.leases.range((after.map_or(Unbounded, Excluded), Unbounded));
        following.take(limit).filter_map(|(id, _)| index.info(*id)).collect()
    }

    /// See [`Table::leases_of`](crate::Table::leases_of).
    pub fn leases_of(&self, user: u64, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        let index = &self.owners.leases;
        let from = (user, after.unwrap_or(LeaseId::FIRST));
        let ids = index.by_user.range(from..=(user, LeaseId::LAST)).map(|(_, id)| *id);
        ids.filter(|id| Some(*id) != after).take(limit).filter_map(|id| index.info(id)).collect()
    }

    /// See [`Table::lease_users`](crate::Table::lease_users).
    pub fn lease_users(&self, after: Option<u64>, limit: usize) -> Vec<u64> {
        let next = |after: Option<u64>| {
            let from = after.map_or(Unbounded, |user| Excluded((user, LeaseId::LAST)));
            self.owners.leases.by_user.range((from, Unbounded)).next().map(|(user, _)| *user)
        };
        core::iter::successors(next(after), |user| next(Some(*user))).take(limit).collect()
    }
}
