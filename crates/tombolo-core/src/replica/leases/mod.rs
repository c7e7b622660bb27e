//! The client leases of a table: their phases, and what readers and watchers see of them.
//!
//! # Phases
//!
//! A client lease consists of three kinds of *entries*: the *grant*, which creates the lease; the
//! *term*, which says when the lease ends, and is replaced by each renewal; and the *records* that
//! the client has written with the lease. On each node, each lease is in one [`LeasePhase`].
//!
//! A table may have 100,000 leases and millions of other records. The cost of handling one lease
//! must depend on neither number. So the index lists the keys of each lease, and keeps each lease
//! in the queue of its phase, which is ordered by the time at which the lease is next due. An idle
//! table reads only the heads of the queues.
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
//! may change. [`Replica::refresh_leases`] then moves those leases. `reclaiming.rs` explains how
//! the records of an ended lease are freed.
//!
//! # Ending and returning
//!
//! A lease *turns* when it ends, or *returns*, which means that it becomes live again. Readers see
//! a turn at once, because the store gets a new snapshot of the visible owners. But watchers need
//! one event for each key, and `DBSIZE` needs the number of hidden keys. A lease may have a million
//! keys, so the events and the count are updated key by key, in short steps. A key is *settled*
//! once its event is published and the count includes the turn.
//!
//! Suppose that a client sends `REVOKE` for the lease of `k`, and at once `SET k y`. A subscriber
//! must get `expired` and then `set`, although the steps may not have reached `k`. So every change
//! of a key settles that key first.
//!
//! Invariant: a key is settled if `IndexedKey::settled_turns` equals `LeaseState::turns` for each
//! lease that has a value under the key. All keys of a lease are settled, unless
//! `LeaseIndex::unsettled` lists the lease.

mod index;
mod reclaiming;

pub(super) use index::LeaseIndex;
pub use index::{LeaseInfo, LeasePhase};

use super::hidden_keys::{is_counted, is_process};
use super::{RemovedVersion, Replica};
use crate::client_lease::{ClientLease, LeaseId};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::Bound::{Excluded, Unbounded};
use index::lease_of;

impl LeaseIndex {
    /// Updates the index after the store has replaced the versions `removed` of `key` by `new`.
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
        // Add before removing. Otherwise an overwrite would drop the key from `keys`, only to
        // insert it again.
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

    /// Recomputes the phases of the leases whose entries have changed. Returns the leases that have
    /// ended or become live.
    pub fn refresh_leases(&mut self) -> Vec<LeaseId> {
        let mut changed = core::mem::take(&mut self.owners.leases.changed);
        changed.retain(|id| self.refresh_lease(*id));
        self.show_turned_leases(&changed);
        changed
    }

    /// Hides the records of the leases that have run out. If the clock was set back, this also
    /// makes timed-out leases live again whose end is now in the future. Handles at most `limit`
    /// leases, and returns true if more may be due.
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

    /// Returns the time that decides whether a lease has run out.
    ///
    /// A table without `owner_down=hide` can have leases, if they were granted while another node
    /// turned that setting off. Nobody can renew those leases, so the result is then the highest
    /// possible time, at which they have all run out.
    fn lease_time(&self) -> Millis {
        if self.allows_leases { self.expiry_time() } else { Millis(u64::MAX) }
    }

    /// Reads the lease's two internal records, the grant and the term, and moves the lease to the
    /// [`LeasePhase`] that follows from them. Returns true if the lease has ended or become live.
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
            // A renewal has arrived, so the lease is probably live on another node. If this node
            // has reclaimed the grant, that dot must stay restorable for longer than the usual
            // minute.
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
            // The lease stays `Incomplete`, and keeps its place in the queue. But if
            // `wait_for_end_of_term` has moved that place into the future, the lease is due again
            // from now. An `order` of 0 means that the lease is new to the index, and has no place
            // yet, so the next arm handles it.
            (_, LeasePhase::Incomplete) if state.order > 0 => (state.phase, state.order.min(now.0)),
            _ => (LeasePhase::Incomplete, now.0),
        };
        let has_turned = index.move_to(id, phase, order);
        if has_turned && phase == LeasePhase::Live {
            index.reclaiming.schedule_loss_check(id, now);
        }
        has_turned
    }

    /// Reads a lease from the store. Returns the lease, or `None` if its grant is missing, and the
    /// time at which its latest renewal ends.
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

    /// Returns true if the table stores anything of a client lease: a record that was written with
    /// a lease, or one of a lease's internal records.
    #[inline]
    pub fn has_leases(&self) -> bool {
        self.owners.leases.entries > 0
    }

    /// Returns true if garbage collection still has state of leases to drop later: leases in the
    /// index, or notes about freed records that may be lost.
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

/// The leases of one key that have ended or become live again since [`Replica::settle_key`] last
/// processed the key, by their owner ids. The value is true if the lease was live at that earlier
/// call.
pub type TurnedLeases = BTreeMap<Incarnation, bool>;

impl LeaseIndex {
    /// Returns true if `owner` is a lease that is not live.
    pub(super) fn is_hidden_lease(&self, owner: Incarnation) -> bool {
        LeaseId::of_owner(owner).is_some() && !self.visible.contains(owner)
    }
}

impl<S: Store> Replica<S> {
    /// Tells the store whose records its readers may see, after `leases` have ended or become live
    /// again.
    fn show_turned_leases(&mut self, leases: &[LeaseId]) {
        if !leases.is_empty() && self.owners.are_watched() {
            let turned: Vec<Incarnation> = leases.iter().map(|id| id.owner()).collect();
            self.show_owners(&turned);
        }
    }

    /// Tells the store how many keys are hidden from readers, for `DBSIZE`. While the keys of a
    /// lease that has ended or become live again are still being counted, the store is told that
    /// the number is unknown.
    pub fn show_hidden_keys(&mut self) {
        let index = &self.owners.leases;
        let count = match self.owners.are_watched() {
            true => index.unsettled.is_empty().then_some(self.key_groups.hidden()),
            false => Some(0),
        };
        self.store.show_hidden_keys(count);
    }

    /// Returns true if a lease has ended or become live again, and some of its keys are not
    /// *settled* yet: watchers have no event for them, and the count of hidden keys is out of date.
    /// See [`Replica::settle_key`].
    #[inline]
    pub fn has_unsettled_keys(&self) -> bool {
        !self.owners.leases.unsettled.is_empty()
    }

    /// Returns false if `owner` is a lease that has ended or become live again, and
    /// [`Replica::settle_key`] has not processed `key` since then.
    pub fn is_key_settled(&self, key: &[u8], owner: Incarnation) -> bool {
        let index = &self.owners.leases;
        let id = LeaseId::of_owner(owner).filter(|id| index.unsettled.contains_key(id));
        let found = id.and_then(|id| index.keys.get(&(id, key.into())).zip(index.leases.get(&id)));
        found.is_none_or(|(indexed, state)| indexed.settled_turns == state.turns)
    }

    /// Returns the next key that may still need [`Replica::settle_key`], because its lease has
    /// ended or become live again. The key belongs to `lease`, or to any lease if `lease` is
    /// `None`. The caller must settle the key, and call [`Replica::show_hidden_keys`] after the
    /// last key.
    pub fn take_unsettled_key(&mut self, lease: Option<LeaseId>) -> Option<Box<[u8]>> {
        let index = &mut self.owners.leases;
        loop {
            let (id, from) = match lease {
                Some(id) => index.unsettled.remove_entry(&id)?,
                None => index.unsettled.pop_first()?,
            };
            let mut keys: Vec<Box<[u8]>> = index.keys_of(id, from).take(2).map(Box::from).collect();
            if keys.len() == 2 {
                index.unsettled.extend(keys.pop().map(|next| (id, next)));
            }
            if let Some(key) = keys.pop() {
                return Some(key);
            }
        }
    }

    /// *Settles* `key`: updates the count of hidden keys for those leases of the key that have
    /// ended or become live again since the last call. Returns these leases. The caller must pass
    /// them to the feed, so that watchers get their events.
    pub fn settle_key(&mut self, key: &[u8]) -> TurnedLeases {
        let mut owners = Vec::new();
        self.store.entries(key, &mut |entry| owners.extend(entry.value.map(|_| entry.owner())));
        let index = &mut self.owners.leases;
        let mut turned = TurnedLeases::new();
        for id in owners.iter().copied().filter_map(LeaseId::of_owner) {
            let found = index.keys.get_mut(&(id, key.into())).zip(index.leases.get(&id));
            if let Some((indexed, state)) = found
                && indexed.settled_turns != state.turns
            {
                turned.insert(id.owner(), indexed.settled_turns % 2 == 1);
                indexed.settled_turns = state.turns;
            }
        }
        if !turned.is_empty() && is_counted(key) {
            self.count_in_group(&owners, &turned, -1);
            self.count_in_group(&owners, &TurnedLeases::new(), 1);
        }
        turned
    }
}

fn compare<T: PartialEq + Debug>(what: &str, indexed: T, stored: T) -> Result<(), String> {
    if indexed == stored {
        return Ok(());
    }
    Err(format!("{what}: the index of leases has {indexed:?}, and the store {stored:?}"))
}

impl<S: Store> Replica<S> {
    /// See [`Table::check_leases`](crate::Table::check_leases).
    pub fn check_leases(&self) -> Result<(), String> {
        let index = &self.owners.leases;
        let mut keys: BTreeMap<(LeaseId, Box<[u8]>), u32> = BTreeMap::new();
        // For each lease: the number of its records, and the number of its grants and terms.
        let mut counts: BTreeMap<LeaseId, [usize; 2]> = BTreeMap::new();
        let mut is_key_hidden: BTreeMap<Box<[u8]>, bool> = BTreeMap::new();
        let mut hidden_values = 0;
        self.store.walk_all(&mut |key, entry| {
            if entry.value.is_none() {
                return;
            }
            let is_hidden = index.is_hidden_lease(entry.owner());
            hidden_values += usize::from(is_hidden);
            let is_down = is_process(entry.owner()) && self.hides(entry.owner());
            *is_key_hidden.entry(key.into()).or_insert(true) &=
                is_counted(key) && (is_hidden || is_down);
            let Some(id) = lease_of(key, entry.owner()) else { return };
            let is_record = entry.owner() == id.owner();
            counts.entry(id).or_default()[usize::from(!is_record)] += 1;
            if is_record {
                *keys.entry((id, key.into())).or_default() += 1;
            }
        });
        let indexed_keys = index.keys.iter().map(|(position, it)| (position.clone(), it.values));
        compare("keys", indexed_keys.collect(), keys)?;
        compare("entries", index.entries, counts.values().flatten().sum())?;
        let stored = index.leases.iter().filter(|(_, it)| it.phase != LeasePhase::Freed);
        let indexed_counts = stored.map(|(id, it)| (*id, [it.records, it.bookkeeping]));
        compare("counts", indexed_counts.collect(), counts)?;
        compare("hidden values", index.hidden_values, hidden_values)?;
        if index.unsettled.is_empty() {
            let hidden_keys = is_key_hidden.values().filter(|is_hidden| **is_hidden).count();
            compare("hidden keys", self.key_groups.hidden(), hidden_keys)?;
        }
        self.check_phases()
    }

    fn check_phases(&self) -> Result<(), String> {
        let index = &self.owners.leases;
        let queued = index.leases.iter().map(|(id, it)| (it.phase, it.order, *id));
        compare("queues", &index.queues, &queued.collect())?;
        let waiting = index.leases.values().filter(|it| it.phase == LeasePhase::Waiting);
        compare("waiting values", index.waiting_values, waiting.map(|it| it.records).sum())?;
        let mut by_user = BTreeSet::new();
        for (&id, state) in &index.leases {
            compare("grant and term", (state.granted, state.until), self.read_lease(id))?;
            let is_live = state.phase == LeasePhase::Live;
            compare("visibility", (id, index.visible.contains(id.owner())), (id, is_live))?;
            compare("odd turns", (id, state.turns % 2 == 1), (id, is_live))?;
            by_user.extend(state.granted.map(|it| (it.user, id)));
        }
        for ((id, _), indexed) in &index.keys {
            let is_settled = index.leases[id].turns == indexed.settled_turns;
            let is_listed = index.unsettled.contains_key(id);
            compare("settled or listed", (id, is_settled || is_listed), (id, true))?;
        }
        compare("users", &index.by_user, &by_user)
    }
}
