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
//! passes [`Replica::index_leases`], which counts the entries and notes the leases whose phase may
//! change. [`Replica::refresh_leases`] then moves those leases. `visibility.rs` explains how
//! readers and watchers learn that a lease has ended, and `reclaiming.rs` how its records are
//! freed.

mod check;
mod reclaiming;
mod visibility;

pub use reclaiming::ForgottenMember;
pub use visibility::TurnedLeases;

use super::Replica;
use crate::client_lease::{ClientLease, LeaseId};
use crate::clock::Dot;
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::Store;
use crate::time::Millis;
use crate::visible_owners::VisibleOwners;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Bound::{Excluded, Unbounded};
use reclaiming::LeaseReclaiming;

/// The state of a lease on one node. Only a live lease shows its records and can be renewed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum LeasePhase {
    /// The term is running.
    Live,
    /// The term is over. The node still has all entries, so a renewal makes the lease live again.
    TimedOut,
    /// An entry has arrived, but the grant or the term is missing. A sync may still bring it.
    #[default]
    Incomplete,
    /// The node has reclaimed the grant, and is reclaiming the records.
    Freeing,
    /// Only records are left that an absent member lacks. That member may be renewing the lease.
    Waiting,
    /// The grant was deleted, and the node is removing the other entries.
    Revoked,
    /// No entry is left. The node remembers the grant for a few seconds, to recognise late writes.
    Freed,
}

/// A lease as one node knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    /// The id of the lease.
    pub id: LeaseId,
    /// The user, the span and the end of the term. `None` if the node does not have the grant.
    pub granted: Option<ClientLease>,
    /// The state of the lease on this node.
    pub phase: LeasePhase,
    /// Number of the stored values that were written with the lease, expired ones included.
    pub records: usize,
}

/// All leases of one table.
#[derive(Default, Debug)]
pub(super) struct LeaseIndex {
    leases: BTreeMap<LeaseId, LeaseState>,
    /// The queues of all phases. Invariant: unless `changed` lists a lease, the lease has exactly
    /// one item, with its `phase` and its `order`.
    queues: BTreeSet<(LeasePhase, u64, LeaseId)>,
    /// The keys under which each lease has a value.
    keys: BTreeMap<(LeaseId, Box<[u8]>), IndexedKey>,
    /// The leases that have their grant, by user.
    by_user: BTreeSet<(u64, LeaseId)>,
    /// The leases whose phase has to be computed again.
    changed: Vec<LeaseId>,
    /// The leases that may have unsettled keys, each with the first key that was not visited.
    unsettled: BTreeMap<LeaseId, Box<[u8]>>,
    /// Invariant: a lease is visible if and only if its phase is `Live`.
    pub(super) visible: VisibleOwners,
    /// Number of the records, grants and terms of all leases.
    entries: usize,
    /// Number of the records of the leases that are not live.
    hidden_values: usize,
    /// Number of the keys whose values all belong to leases that were not live when the key was
    /// last settled.
    hidden_keys: usize,
    reclaiming: LeaseReclaiming,
}

#[derive(Default, Debug)]
struct LeaseState {
    phase: LeasePhase,
    /// The position in the queue of `phase`: the end of the term (`Live`, `TimedOut`), the time of
    /// entering the phase (`Incomplete`, `Freed`), the time of the next pass (`Freeing`), or
    /// `LeaseReclaiming::generation` at the last pass (`Waiting`).
    order: u64,
    granted: Option<ClientLease>,
    /// The dot of the grant and the time at which it was written. They outlast the grant.
    grant: Option<(Dot, Millis)>,
    /// The end of the latest term that is stored, or 0.
    until: Millis,
    /// Number of the values that were written with the lease.
    records: usize,
    /// Number of the stored grants and terms.
    bookkeeping: usize,
    /// Number of the times that the lease has become live or stopped being live. It is odd while
    /// the lease is live.
    turns: u32,
    /// True if an entry has arrived since the phase was computed.
    has_arrival: bool,
    /// True if the peers were asked for the grant since the term has changed.
    has_asked: bool,
    /// The time until which unstable records are not reclaimed.
    grace_end: Millis,
    /// The value of `LeaseReclaiming::reclaims` after the last reclaim of an entry, or a later one.
    last_reclaim: u64,
}

#[derive(Debug)]
struct IndexedKey {
    /// Number of the lease's values under the key. Concurrent writes make it more than 1.
    values: u32,
    /// The lease's `turns` when the key was last settled.
    settled_turns: u32,
}

impl LeaseIndex {
    /// Counts the value `entry` of `key` as stored, if it belongs to a lease.
    fn add(&mut self, key: &[u8], entry: &EntryRef<'_>) {
        let Some(id) = lease_of(key, entry.owner()) else { return };
        let last_reclaim = self.reclaiming.forgotten_reclaims;
        let new = || LeaseState { last_reclaim, ..LeaseState::default() };
        let state = self.leases.entry(id).or_insert_with(new);
        let is_record = entry.owner() == id.owner();
        self.entries += 1;
        if is_record {
            state.records += 1;
            self.hidden_values += usize::from(state.phase != LeasePhase::Live);
            let new = IndexedKey { values: 0, settled_turns: state.turns };
            self.keys.entry((id, key.into())).or_insert(new).values += 1;
        } else {
            state.bookkeeping += 1;
            if LeaseId::of_grant(key).is_some() {
                state.grant = Some((entry.dot, entry.stamp.millis()));
            }
        }
        if !is_record || state.granted.is_none() {
            state.has_arrival = true;
            self.changed.push(id);
        }
    }

    /// Counts a value of `key` that belonged to `owner` as removed, if that is a lease.
    fn remove(&mut self, key: &[u8], owner: Incarnation) {
        let Some(id) = lease_of(key, owner) else { return };
        let state = self.leases.get_mut(&id).expect("a stored entry was counted");
        let is_record = owner == id.owner();
        self.entries -= 1;
        if is_record {
            state.records -= 1;
            self.hidden_values -= usize::from(state.phase != LeasePhase::Live);
            let place = (id, key.into());
            let indexed = self.keys.get_mut(&place).expect("a stored record was indexed");
            debug_assert_eq!(indexed.settled_turns, state.turns, "a key is settled first");
            indexed.values -= 1;
            if indexed.values == 0 {
                self.keys.remove(&place);
            }
        } else {
            state.bookkeeping -= 1;
        }
        if !is_record || state.records + state.bookkeeping == 0 {
            self.changed.push(id);
        }
    }

    /// Puts a lease into the queue of `phase`. Returns true if the lease has turned: it has become
    /// live, or has stopped being live.
    fn move_to(&mut self, id: LeaseId, phase: LeasePhase, order: u64) -> bool {
        let Some(state) = self.leases.get_mut(&id) else { return false };
        self.queues.remove(&(state.phase, state.order, id));
        self.queues.insert((phase, order, id));
        if state.phase != phase {
            self.reclaiming.cancel_pass(id);
        }
        let is_live = phase == LeasePhase::Live;
        let has_turned = is_live != (state.phase == LeasePhase::Live);
        state.phase = phase;
        state.order = order;
        if has_turned {
            state.turns = state.turns.wrapping_add(1);
            match is_live {
                true => self.hidden_values -= state.records,
                false => self.hidden_values += state.records,
            }
            self.visible.set_lease(id, state.granted.filter(|_| is_live).map(|it| it.user));
            if state.records > 0 {
                self.unsettled.insert(id, Box::default());
            }
        }
        has_turned
    }

    /// The leases of `phase` in the order of its queue, each with its position.
    fn queue(&self, phase: LeasePhase) -> impl DoubleEndedIterator<Item = (u64, LeaseId)> + '_ {
        let all = (phase, 0, LeaseId::FIRST)..=(phase, u64::MAX, LeaseId::LAST);
        self.queues.range(all).map(|&(_, order, id)| (order, id))
    }

    /// The first lease of `phase`, if its position is at most `last`.
    fn first_due(&self, phase: LeasePhase, last: u64) -> Option<LeaseId> {
        self.queue(phase).next().filter(|(order, _)| *order <= last).map(|(_, id)| id)
    }

    /// The keys of a lease in ascending order, beginning at `from`.
    fn keys_of(&self, id: LeaseId, from: Box<[u8]>) -> impl Iterator<Item = &[u8]> {
        let all = self.keys.range((id, from)..).map(|(place, _)| place);
        all.take_while(move |place| place.0 == id).map(|place| &*place.1)
    }

    fn info(&self, id: LeaseId) -> Option<LeaseInfo> {
        let state = self.leases.get(&id)?;
        Some(LeaseInfo { id, granted: state.granted, phase: state.phase, records: state.records })
    }

    /// Number of the records of the leases that are not live.
    pub(super) fn hidden_values(&self) -> usize {
        self.hidden_values
    }

    /// The leases that are not live, as owners. Takes time in proportion to all leases.
    pub(super) fn hidden_owners(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.leases.iter().filter(|(_, it)| it.phase != LeasePhase::Live).map(|(id, _)| id.owner())
    }
}

/// Returns the lease that a value of `key` with this `owner` belongs to.
fn lease_of(key: &[u8], owner: Incarnation) -> Option<LeaseId> {
    // Only a faulty peer gives a keeper another key. The index could never free such an entry.
    let is_bookkeeping = |id: &LeaseId| id.records().iter().any(|record| record == key);
    LeaseId::of_owner(owner).or_else(|| LeaseId::of_keeper(owner).filter(is_bookkeeping))
}

impl<S: Store> Replica<S> {
    /// Updates the index after the store has removed the events of the delta from `key`, and has
    /// added `new`.
    #[inline]
    pub(super) fn index_leases(&mut self, key: &[u8], new: Option<EntryRef<'_>>) {
        if self.has_leases() || new.is_some_and(|entry| entry.mark.owner.is_some()) {
            self.index_change(key, new.filter(|entry| entry.value.is_some()));
        }
    }

    #[inline(never)]
    fn index_change(&mut self, key: &[u8], new: Option<EntryRef<'_>>) {
        let index = &mut self.owners.leases;
        let had_hidden_values = index.hidden_values > 0;
        // Adding comes first, so that an overwrite keeps the key's item in the index.
        if let Some(entry) = &new {
            index.add(key, entry);
        }
        let values = self.delta.removed_events().iter().filter(|event| event.print.is_some());
        values.filter_map(|event| event.owner).for_each(|owner| index.remove(key, owner));
        if had_hidden_values || index.hidden_values > 0 {
            self.recount_hidden_key(key, new);
        }
    }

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

    /// Hides at most `most` leases whose term is over. Shows those again whose term is running
    /// because the clock was set back. Returns true if more leases may be due.
    pub fn time_out_leases(&mut self, most: usize) -> bool {
        let time = self.lease_time().0;
        let index = &self.owners.leases;
        let over = index.queue(LeasePhase::Live).take_while(|(until, _)| *until <= time);
        let back = index.queue(LeasePhase::TimedOut).rev().take_while(|(until, _)| *until > time);
        let mut due: Vec<LeaseId> = over.chain(back).take(most).map(|(_, id)| id).collect();
        let is_full = due.len() == most;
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
            state.has_asked = false;
            // Another node may have the lease, so a reclaimed grant must not die of age here.
            self.reclaimed.disturb();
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
            (_, LeasePhase::Incomplete) if state.order > 0 => unchanged,
            _ => (LeasePhase::Incomplete, now.0),
        };
        let has_turned = index.move_to(id, phase, order);
        if has_turned && phase == LeasePhase::Live {
            index.reclaiming.note_return(id, now);
        }
        has_turned
    }

    /// Reads a lease from the store, with the end of its latest term.
    fn read_lease(&self, id: LeaseId) -> (Option<ClientLease>, Millis) {
        let entries = |key: &[u8], see: &mut dyn FnMut(EntryRef<'_>)| {
            self.store.entries(key, &mut |entry| {
                if entry.owner() == id.keeper() {
                    see(entry);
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
        !self.owners.leases.leases.is_empty() || self.owners.leases.reclaiming.has_notes()
    }

    /// See [`Table::lease`](crate::Table::lease).
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.owners.leases.info(id)
    }

    /// See [`Table::leases`](crate::Table::leases).
    pub fn leases(&self, after: Option<LeaseId>, most: usize) -> Vec<LeaseInfo> {
        let index = &self.owners.leases;
        let following = index.leases.range((after.map_or(Unbounded, Excluded), Unbounded));
        following.take(most).filter_map(|(id, _)| index.info(*id)).collect()
    }

    /// See [`Table::leases_of`](crate::Table::leases_of).
    pub fn leases_of(&self, user: u64, after: Option<LeaseId>, most: usize) -> Vec<LeaseInfo> {
        let index = &self.owners.leases;
        let from = (user, after.unwrap_or(LeaseId::FIRST));
        let ids = index.by_user.range(from..=(user, LeaseId::LAST)).map(|(_, id)| *id);
        ids.filter(|id| Some(*id) != after).take(most).filter_map(|id| index.info(id)).collect()
    }

    /// See [`Table::lease_users`](crate::Table::lease_users).
    pub fn lease_users(&self, after: Option<u64>, most: usize) -> Vec<u64> {
        let next = |after: Option<u64>| {
            let from = after.map_or(Unbounded, |user| Excluded((user, LeaseId::LAST)));
            self.owners.leases.by_user.range((from, Unbounded)).next().map(|(user, _)| *user)
        };
        core::iter::successors(next(after), |user| next(Some(*user))).take(most).collect()
    }
}
