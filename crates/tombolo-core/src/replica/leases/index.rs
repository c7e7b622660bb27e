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
//! The *entries* of a lease are the records that its client wrote, and two internal records: the
//! *grant*, which creates the lease, and the *term*, which says when it ends. `reclaiming.rs`
//! defines *absent* and *forgotten* nodes, *passes* and *loss notes*.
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

/// The state of a client lease on one node. Only a live lease can be renewed, and only its records
/// are visible to readers.
///
/// The *entries* of a lease are the records that its client wrote, and two internal records: the
/// *grant*, which creates the lease, and the *term*, which says when the lease ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum LeasePhase {
    /// The lease has not run out yet, so readers see its records.
    Live,
    /// The lease has run out, and its records are hidden. The node has not freed any of them yet,
    /// so a renewal that arrives makes the lease live again.
    TimedOut,
    /// Some record of the lease has arrived, but one of its two internal records is missing: the
    /// grant, which creates the lease, or the term, which says when it ends. A sync may still bring
    /// the missing record.
    #[default]
    Incomplete,
    /// The lease has ended, and the node is reclaiming its records. It has already reclaimed the
    /// grant, the record that creates the lease, so a renewal alone cannot make the lease live
    /// again.
    Freeing,
    /// The lease has ended here, and only those records are left that an unreachable node lacks. A
    /// client may still be renewing the lease on that node, so these records are kept.
    Waiting,
    /// The lease was revoked for good, by deleting the grant that created it. The node is removing
    /// the lease's other records.
    Revoked,
    /// No record of the lease is left. The node remembers the lease for a few more seconds, to
    /// recognise writes with this lease that arrive late.
    Freed,
}

/// A lease as one node knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    /// The id of the lease.
    pub id: LeaseId,
    /// The lease's user, duration and end. `None` if the node does not have the grant, the internal
    /// record that creates the lease.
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
    /// One queue of leases for each phase, sorted by `LeaseState::order`, which is usually a time.
    /// So the lease that is due next is the first item of its phase.
    ///
    /// Invariant: unless `changed` lists a lease, the lease has exactly one item, with its `phase`
    /// and its `order`.
    pub(super) queues: BTreeSet<(LeasePhase, u64, LeaseId)>,
    /// The keys under which each lease has a value.
    pub(super) keys: BTreeMap<(LeaseId, Box<[u8]>), IndexedKey>,
    /// The leases of each user. A lease is listed only while this node stores its grant, the
    /// internal record that names the user.
    pub(super) by_user: BTreeSet<(u64, LeaseId)>,
    /// The leases whose phase has to be computed again.
    pub(super) changed: Vec<LeaseId>,
    /// The leases that have ended or become live again, and whose keys are not all *settled* yet.
    /// To settle a key is to publish its event, and to update the count of hidden keys. The value
    /// is the next key to settle.
    pub(super) unsettled: BTreeMap<LeaseId, Box<[u8]>>,
    /// The processes and leases whose records readers may see. Invariant: a lease is in this set if
    /// and only if its phase is `Live`.
    pub(crate) visible: VisibleOwners,
    /// The number of stored values of all leases, including their internal grant and term records.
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
    /// - `Incomplete`, `Freed`: the time of entering the phase. But if no peer could supply the
    ///   missing grant of an incomplete lease, this is the end of its term.
    /// - `Freeing`: the time at which its records are next examined, to free those that need not be
    ///   kept any longer.
    /// - `Waiting`: the value of `LeaseReclaiming::generation` when its records were last examined.
    pub(super) order: u64,
    pub(super) granted: Option<ClientLease>,
    /// The dot and the write time of the *grant*, the internal record that created the lease. Both
    /// are kept after the grant is removed, to tell whether the lease was revoked, and which nodes
    /// may know it.
    pub(super) grant: Option<(Dot, Millis)>,
    /// The time at which the lease ends, according to the latest renewal that is stored. 0 if no
    /// term record is stored.
    pub(super) until: Millis,
    /// Number of the values that were written with the lease.
    pub(super) records: usize,
    /// The number of stored versions of the lease's two internal records, the grant and the term.
    pub(super) bookkeeping: usize,
    /// The number of times that the lease has become live or stopped being live. It is odd while
    /// the lease is live.
    pub(super) turns: u32,
    /// True if a grant or a term has arrived since the phase was computed, or a record that found
    /// no grant.
    pub(super) has_arrival: bool,
    /// True if this node lacks the lease's grant, and has already requested a sync to get it. The
    /// next renewal that arrives resets the flag.
    pub(super) has_requested_grant: bool,
    /// The end of the grace period of an ended lease. Until then, its records that are not stable
    /// are not reclaimed, because a partition may have begun that nobody has noticed yet.
    pub(super) grace_end: Millis,
    /// Says when an entry of this lease was last reclaimed, as the value of the counter
    /// `LeaseReclaiming::reclaims` at that moment. The field may be too high, but never too low.
    pub(super) last_reclaim: u64,
}

#[derive(Debug)]
pub(super) struct IndexedKey {
    /// Number of the lease's values under the key. Concurrent writes make it more than 1.
    pub(super) values: u32,
    /// The value of `LeaseState::turns` when this key was last *settled*: counted as hidden or
    /// visible, and published to watchers. If the two numbers differ, the lease has ended or become
    /// live since then.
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

    /// Schedules another look at the records of all leases in the phase `Waiting`. Call this when a
    /// reclaimed dot becomes dead. If that dot is the grant that created a lease, the lease is now
    /// revoked, and its records can go. No stored record changes in that case, so the index would
    /// not notice by itself.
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

    /// Returns the leases in `phase`, each with its `LeaseState::order`, sorted by that number.
    pub(super) fn queue(
        &self,
        phase: LeasePhase,
    ) -> impl DoubleEndedIterator<Item = (u64, LeaseId)> + '_ {
        let all = (phase, 0, LeaseId::FIRST)..=(phase, u64::MAX, LeaseId::LAST);
        self.queues.range(all).map(|&(_, order, id)| (order, id))
    }

    /// Returns the first lease in the queue of `phase`, if its `LeaseState::order` is at most
    /// `last`.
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

    /// Returns the owner ids of the leases that are not live. Takes time in proportion to the
    /// number of all leases.
    pub(crate) fn hidden_owners(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.leases.iter().filter(|(_, it)| it.phase != LeasePhase::Live).map(|(id, _)| id.owner())
    }
}

/// Returns the lease that a value of `key` with this `owner` belongs to.
pub(super) fn lease_of(key: &[u8], owner: Incarnation) -> Option<LeaseId> {
    // The *keeper* is the owner id of a lease's two internal records, the grant and the term. Only
    // a faulty peer uses that id for any other key. Ignore such an entry, because the index could
    // never free it.
    let is_bookkeeping = |id: &LeaseId| id.records().iter().any(|record| record == key);
    LeaseId::of_owner(owner).or_else(|| LeaseId::of_keeper(owner).filter(is_bookkeeping))
}

/// The table-wide state for freeing the records of ended leases. It says which nodes are
/// unreachable, which lease is being freed, and which freed records may be lost. `reclaiming.rs`
/// has the rules.
#[derive(Default, Debug)]
pub(super) struct LeaseReclaiming {
    /// The time of the last contact with the *absent* nodes: members of the cluster that do not
    /// keep up with this node's writes. They cannot know a lease that was granted later. `None` if
    /// no node is absent.
    pub(super) absent_since: Option<Millis>,
    /// The writes that every node is known to have. Only needed while a node is absent (see
    /// `absent_since`), and empty otherwise.
    pub(super) stable: VersionVector,
    /// Counts the events after which kept records may have become free to go: a change of
    /// `absent_since`, `stable` or `forgotten`, or a possible revocation. A lease in the phase
    /// `Waiting` is examined again whenever this number has grown.
    pub(super) generation: u64,
    pub(super) forgotten: Vec<ForgottenNode>,
    /// The last time at which a node was absent, or was listed in `forgotten`. `losses` is kept for
    /// a while after this time.
    pub(super) last_absence: Millis,
    /// The current *pass*, which walks over the keys of one ended lease in short steps to free its
    /// records: the lease, and the next key.
    pub(super) pass: Option<(LeaseId, Box<[u8]>)>,
    /// The number of records of leases that this process has reclaimed so far, including their
    /// internal grant and term records.
    pub(super) reclaims: u64,
    /// The highest `LeaseState::last_reclaim` of all leases that were dropped from the index. A
    /// lease that enters the index starts with this value, because it may be one of those leases.
    pub(super) forgotten_reclaims: u64,
    /// The latest write time among the records that were reclaimed because the grant of their lease
    /// had not arrived. A record is written after its grant. So if a grant arrives that is newer
    /// than this time, no record of its lease was reclaimed in that way.
    pub(super) latest_record_without_grant: Millis,
    /// The *loss notes*: the lease and dot of each record that was reclaimed although the other
    /// side of a partition may lack it. If the lease becomes live again without the record, the
    /// lease is revoked.
    pub(super) losses: BTreeMap<(LeaseId, Dot), NoteAge>,
    /// The leases that are live although `losses` lists records of them, each with the time at
    /// which that was noticed. After a grace period, each is checked for records that are still
    /// missing.
    pub(super) loss_checks: VecDeque<(Millis, LeaseId)>,
    /// The number of records that may be lost, and that the table has not yet added to its
    /// [`Overruns`](crate::Overruns).
    pub(super) dropped_count: u64,
}

/// The state of a *loss note*, which remembers a freed record of a lease that may exist on no other
/// node. The state decides when the note can be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoteAge {
    /// The note was made only because a partition may have begun that nobody has noticed yet. No
    /// unreachable node was known to lack the record.
    Provisional,
    /// The note must stay, because a node that is unreachable, or was removed from the membership,
    /// may lack the record and still be renewing the lease.
    Kept,
    /// All nodes have been back since before this time. The note is dropped `NOTE_RETENTION` after
    /// this time.
    AgingSince(Millis),
}

impl LeaseReclaiming {
    /// Makes all leases in the phase `Waiting` due for another pass over their records, to see
    /// which records can be freed now. A pass that is under way starts again.
    pub(super) fn begin_generation(&mut self) {
        self.generation += 1;
        self.pass = None;
    }

    fn cancel_pass(&mut self, id: LeaseId) {
        self.pass.take_if(|(visited, _)| *visited == id);
    }
}
