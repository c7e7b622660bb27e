//! The data of the index of leases: each lease's state, its keys, and the queues of the phases.
//!
//! A record names its lease, but the store cannot find the records of a lease without scanning the
//! table. For example, a worker writes `job:7` with lease L into a table of 200,000 sessions, and
//! then revokes L. The node must notify the watchers of `job:7` and free that record, without
//! visiting the sessions.
//!
//! [`LeaseIndex`] is therefore a secondary index. `keys` is sorted by lease, so the keys of L are
//! one range. `queues` is sorted by phase and then by a time, so the lease whose term ends next is
//! the first item of the phase `Live`. `by_user` finds the leases of a deleted user.
//!
//! This file updates those structures when an entry is added or removed, and when a lease moves to
//! another phase. It reads no record. The other files of the module decide when a lease moves.
//!
//! Invariant: unless `changed` lists a lease, the lease has exactly one item in `queues`. A lease
//! is in `visible` if and only if its phase is `Live`.

use crate::causality::{Dot, VersionVector};
use crate::client_lease::{ClientLease, ForgottenNode, LeaseId};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::visible_owners::VisibleOwners;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

/// The state of a lease on one node. Only a live lease shows its records and can be renewed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum LeasePhase {
    /// The term is running.
    Live,
    /// The term is over. The node still has all entries, so a renewal makes the lease live again.
    TimedOut,
    /// An entry of the lease has arrived, but the grant or the term is missing. A sync may still
    /// bring the missing entry.
    #[default]
    Incomplete,
    /// The node has reclaimed the grant, and is reclaiming the records.
    Freeing,
    /// The only entries left are records that an absent node lacks. A client may be renewing the
    /// lease on that node, so the records are kept.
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
    /// The user, the duration and the end of the term. `None` if the node does not have the grant.
    pub granted: Option<ClientLease>,
    /// The state of the lease on this node.
    pub phase: LeasePhase,
    /// Number of the stored values that were written with the lease, expired ones included.
    pub records: usize,
}

/// All leases of one table.
#[derive(Default, Debug)]
pub(crate) struct LeaseIndex {
    pub(super) leases: BTreeMap<LeaseId, LeaseState>,
    /// The queues of all phases. Invariant: unless `changed` lists a lease, the lease has exactly
    /// one item, with its `phase` and its `order`.
    pub(super) queues: BTreeSet<(LeasePhase, u64, LeaseId)>,
    /// The keys under which each lease has a value.
    pub(super) keys: BTreeMap<(LeaseId, Box<[u8]>), IndexedKey>,
    /// The leases that have their grant, by user.
    pub(super) by_user: BTreeSet<(u64, LeaseId)>,
    /// The leases whose phase has to be computed again.
    pub(super) changed: Vec<LeaseId>,
    /// The leases that have ended or become live again, and whose keys are not all settled. The
    /// value is the next key to settle.
    pub(super) unsettled: BTreeMap<LeaseId, Box<[u8]>>,
    /// Invariant: a lease is visible if and only if its phase is `Live`.
    pub(crate) visible: VisibleOwners,
    /// Number of the records, grants and terms of all leases.
    pub(super) entries: usize,
    /// Number of the records of the leases that are not live.
    pub(super) hidden_values: usize,
    /// Number of the records of the leases in the phase `Waiting`.
    pub(super) waiting_values: usize,
    pub(super) reclaiming: LeaseReclaiming,
}

#[derive(Default, Debug)]
pub(super) struct LeaseState {
    pub(super) phase: LeasePhase,
    /// The sort key in the queue of `phase`:
    ///
    /// - `Live`, `TimedOut`: the end of the term.
    /// - `Incomplete`, `Freed`: the time of entering the phase. An incomplete lease for which no
    ///   peer had the grant has the end of its term instead.
    /// - `Freeing`: the time of the next pass over its records.
    /// - `Waiting`: `LeaseReclaiming::generation` at the last pass.
    pub(super) order: u64,
    pub(super) granted: Option<ClientLease>,
    /// The dot of the grant, and the time at which the grant was written. Both are kept after the
    /// grant is removed.
    pub(super) grant: Option<(Dot, Millis)>,
    /// The end of the latest term that is stored, or 0.
    pub(super) until: Millis,
    /// Number of the values that were written with the lease.
    pub(super) records: usize,
    /// Number of the stored grants and terms.
    pub(super) bookkeeping: usize,
    /// The number of times that the lease has become live or stopped being live. It is odd while
    /// the lease is live.
    pub(super) turns: u32,
    /// True if an entry has arrived since the phase was computed.
    pub(super) has_arrival: bool,
    /// True if this node has requested a sync for the missing grant since the term last changed.
    pub(super) has_requested_grant: bool,
    /// The time until which unstable records are not reclaimed.
    pub(super) grace_end: Millis,
    /// An upper bound for the value that `LeaseReclaiming::reclaims` had when an entry of this
    /// lease was last reclaimed.
    pub(super) last_reclaim: u64,
}

#[derive(Debug)]
pub(super) struct IndexedKey {
    /// Number of the lease's values under the key. Concurrent writes make it more than 1.
    pub(super) values: u32,
    /// The lease's `turns` when this key was last *settled*: counted as hidden or visible, and
    /// published to watchers.
    pub(super) settled_turns: u32,
}

impl LeaseIndex {
    /// Counts the value `entry` of `key` as stored, if it belongs to a lease.
    pub(super) fn add(&mut self, key: &[u8], entry: &EntryRef<'_>) {
        let Some(id) = lease_of(key, entry.owner()) else { return };
        let last_reclaim = self.reclaiming.forgotten_reclaims;
        let new = || LeaseState { last_reclaim, ..LeaseState::default() };
        let state = self.leases.entry(id).or_insert_with(new);
        let is_record = entry.owner() == id.owner();
        self.entries += 1;
        if is_record {
            state.records += 1;
            self.hidden_values += usize::from(state.phase != LeasePhase::Live);
            self.waiting_values += usize::from(state.phase == LeasePhase::Waiting);
            let new = IndexedKey { values: 0, settled_turns: state.turns };
            self.keys.entry((id, key.into())).or_insert(new).values += 1;
        } else {
            state.bookkeeping += 1;
            if LeaseId::of_grant(key).is_some() {
                state.grant = Some((entry.dot, entry.timestamp.millis()));
            }
        }
        if !is_record || state.granted.is_none() {
            state.has_arrival = true;
            self.changed.push(id);
        }
    }

    /// Counts a value of `key` that belonged to `owner` as removed, if that is a lease.
    pub(super) fn remove(&mut self, key: &[u8], owner: Incarnation) {
        let Some(id) = lease_of(key, owner) else { return };
        let state = self.leases.get_mut(&id).expect("a stored entry was counted");
        let is_record = owner == id.owner();
        self.entries -= 1;
        if is_record {
            state.records -= 1;
            self.hidden_values -= usize::from(state.phase != LeasePhase::Live);
            self.waiting_values -= usize::from(state.phase == LeasePhase::Waiting);
            let position = (id, key.into());
            let indexed = self.keys.get_mut(&position).expect("a stored record was indexed");
            debug_assert_eq!(indexed.settled_turns, state.turns, "a key is settled first");
            indexed.values -= 1;
            if indexed.values == 0 {
                self.keys.remove(&position);
            }
        } else {
            state.bookkeeping -= 1;
        }
        if !is_record || state.records + state.bookkeeping == 0 {
            self.changed.push(id);
        }
    }

    /// Makes all leases in the phase `Waiting` due for another pass over their records. Call this
    /// when a reclaimed grant becomes dead: the lease is then revoked, but no stored entry changes,
    /// so the index would not notice.
    pub(crate) fn revisit_waiting(&mut self) {
        self.reclaiming.begin_generation();
    }

    /// Puts a lease into the queue of `phase`. Returns true if the lease has *turned*, which means
    /// that it has become live or has stopped being live.
    pub(super) fn move_to(&mut self, id: LeaseId, phase: LeasePhase, order: u64) -> bool {
        let Some(state) = self.leases.get_mut(&id) else { return false };
        self.queues.remove(&(state.phase, state.order, id));
        self.queues.insert((phase, order, id));
        if state.phase != phase {
            self.reclaiming.cancel_pass(id);
        }
        let waiting = |phase| if phase == LeasePhase::Waiting { state.records } else { 0 };
        self.waiting_values = self.waiting_values + waiting(phase) - waiting(state.phase);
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
    pub(super) fn queue(
        &self,
        phase: LeasePhase,
    ) -> impl DoubleEndedIterator<Item = (u64, LeaseId)> + '_ {
        let all = (phase, 0, LeaseId::FIRST)..=(phase, u64::MAX, LeaseId::LAST);
        self.queues.range(all).map(|&(_, order, id)| (order, id))
    }

    /// The first lease of `phase`, if its position is at most `last`.
    pub(super) fn first_due(&self, phase: LeasePhase, last: u64) -> Option<LeaseId> {
        self.queue(phase).next().filter(|(order, _)| *order <= last).map(|(_, id)| id)
    }

    /// The keys of a lease in ascending order, beginning at `from`.
    pub(super) fn keys_of(&self, id: LeaseId, from: Box<[u8]>) -> impl Iterator<Item = &[u8]> {
        let all = self.keys.range((id, from)..).map(|(position, _)| position);
        all.take_while(move |position| position.0 == id).map(|position| &*position.1)
    }

    pub(super) fn info(&self, id: LeaseId) -> Option<LeaseInfo> {
        let state = self.leases.get(&id)?;
        Some(LeaseInfo { id, granted: state.granted, phase: state.phase, records: state.records })
    }

    /// Number of the records of the leases that are not live.
    pub(crate) fn hidden_values(&self) -> usize {
        self.hidden_values
    }

    /// The leases that are not live, as owners. Takes time in proportion to all leases.
    pub(crate) fn hidden_owners(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.leases.iter().filter(|(_, it)| it.phase != LeasePhase::Live).map(|(id, _)| id.owner())
    }
}

/// Returns the lease that a value of `key` with this `owner` belongs to.
pub(super) fn lease_of(key: &[u8], owner: Incarnation) -> Option<LeaseId> {
    // The *keeper* is the owner id of a lease's grant and term. Only a faulty peer uses that id for
    // any other key. Ignore such an entry, because the index could never free it.
    let is_bookkeeping = |id: &LeaseId| id.records().iter().any(|record| record == key);
    LeaseId::of_owner(owner).or_else(|| LeaseId::of_keeper(owner).filter(is_bookkeeping))
}

/// The state of freeing leases that belongs to no single lease: the absent nodes, the current pass,
/// and the loss notes. `reclaiming.rs` has the rules.
#[derive(Default, Debug)]
pub(super) struct LeaseReclaiming {
    /// The time of the last contact with the absent nodes, which cannot know a lease that was
    /// granted later. `None` if no node is absent.
    pub(super) absent_since: Option<Millis>,
    /// The stable writes. Empty if no node is absent.
    pub(super) stable: VersionVector,
    /// Counts the changes of `absent_since`, `stable` and `forgotten`, and the possible revocations
    /// of reclaimed grants. Each change makes all waiting leases due for another pass.
    pub(super) generation: u64,
    pub(super) forgotten: Vec<ForgottenNode>,
    /// The last time at which a node was absent or forgotten.
    pub(super) last_absence: Millis,
    /// The lease whose records are being visited, and the next key.
    pub(super) pass: Option<(LeaseId, Box<[u8]>)>,
    /// Number of the entries of leases that were reclaimed so far.
    pub(super) reclaims: u64,
    /// The highest `last_reclaim` of all leases that were dropped from the index.
    pub(super) forgotten_reclaims: u64,
    /// The latest write time among the records that were reclaimed before their grant arrived. A
    /// record is written after its grant, so a lease that was granted later has lost no such
    /// record.
    pub(super) latest_record_without_grant: Millis,
    /// The loss notes: records that were reclaimed although another side may lack them.
    pub(super) losses: BTreeMap<(LeaseId, Dot), NoteAge>,
    /// The live leases that have a loss note, each with the time at which that was noticed.
    pub(super) loss_checks: VecDeque<(Millis, LeaseId)>,
    /// The number of records that may be lost, and that the table has not yet added to its
    /// [`Overruns`](crate::Overruns).
    pub(super) dropped_count: u64,
}

/// Decides when a loss note is dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoteAge {
    /// No absent node was known to need the note when it was made.
    Provisional,
    /// An absent or forgotten node may need the note.
    Kept,
    /// All nodes have been present since before this time.
    AgingSince(Millis),
}

impl LeaseReclaiming {
    /// Makes all waiting leases due for another pass. A pass that is under way starts again.
    pub(super) fn begin_generation(&mut self) {
        self.generation += 1;
        self.pass = None;
    }

    fn cancel_pass(&mut self, id: LeaseId) {
        self.pass.take_if(|(visited, _)| *visited == id);
    }
}
