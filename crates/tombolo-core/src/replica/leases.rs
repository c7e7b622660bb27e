//! The client leases of a table: their phases, what readers and watchers see of them, and how their
//! records are freed.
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
//! may change. [`Replica::refresh_leases`] then moves those leases.
//!
//! # Ending and returning
//!
//! A lease *toggles* when it ends, or *returns*, which means that it becomes live again. Readers
//! see a toggle at once, because the store gets a new snapshot of the visible owners. But watchers
//! need one event for each key, and `DBSIZE` needs the number of hidden keys. A lease may have a
//! million keys, so the events and the count are updated key by key, in short steps. A key is
//! *settled* once its event is published and the count includes the toggle.
//!
//! Suppose that a client sends `REVOKE` for the lease of `k`, and at once `SET k y`. A subscriber
//! must get `expired` and then `set`, although the steps may not have reached `k`. So every change
//! of a key settles that key first.
//!
//! Invariant: a key is settled if `IndexedKey::settled_toggles` equals `LeaseState::toggles` for
//! each lease that has a value under the key. All keys of a lease are settled, unless
//! `LeaseIndex::unsettled` lists the lease.
//!
//! # Freeing ended leases
//!
//! The entries of a lease that has ended are freed without a write, and without waiting for other
//! nodes.
//!
//! A node is *absent* if it is a member of the cluster, but does not keep up with this node's
//! writes. A node is *forgotten* if it was removed from the membership, but may still be running. A
//! *pass* walks over the keys of one lease in short steps, and frees the records that need not be
//! kept.
//!
//! Node A cannot tell whether node B has crashed, or is cut off and still gets the renewals. If A
//! deleted a lease that has timed out, the merge after the partition would end that lease on B too.
//! If A waited for B, ended leases would fill A's memory. So A *reclaims* the entries, like those
//! of an expired collection: their dots are neither live nor dead, and a sync can bring them back.
//!
//! 1. **Revoked leases are removed at once.** If the grant's dot is dead, each node removes the
//!    other entries as dead.
//! 2. **A lease that has timed out is reclaimed, the grant first,** `max_drift` after the end of
//!    its term. Without its grant the lease is neither shown nor renewed, even if a later term
//!    arrives. If a grant arrives, by an op or by a sync, after records of its lease were
//!    reclaimed, the grant is reclaimed at once.
//! 3. **Records that other nodes may lack are kept longer.** A record that is not stable is kept
//!    for a grace period, in case a partition has begun but is not noticed yet. After the grace
//!    period, the record is kept only if the lease is *exposed*: an absent node may know the lease,
//!    because the grant is older than the last contact with that node. Under memory pressure, the
//!    record is reclaimed in both cases. Records are kept for a forgotten node too, but only for a
//!    limited time and up to a limited number.
//! 4. **A sync restores the lease, the grant last.** See `restore_grants` in `sync/merge.rs`.
//! 5. **A lease that has lost a record ends.** If step 3 could not wait, because memory was under
//!    pressure or a limit was reached, the node notes the record's dot. If the lease returns
//!    without that record, the lease is revoked. See below.
//!
//! Invariant: a replica reclaims no entry of a lease while it has the lease's grant, and does not
//! begin to free a lease whose term is running.
//!
//! ## Loss notes
//!
//! A lease that has lost a record must end, so that its client writes the records again.
//!
//! Suppose that a client writes `ada` through node A during a partition, and then renews only
//! through node B. A runs short of memory, and frees `ada`. After the heal, the lease would go on
//! without `ada`, and the client would never learn that the record is lost.
//!
//! A cannot simply revoke the lease when it frees `ada`. It does not know whether B has the record,
//! so an idle node that is cut off would end leases which are complete on the other side.
//!
//! Instead, each node that frees a record which another side may lack keeps a *loss note*: the
//! lease and the dot of the record. The notes are sent with the reclaimed dots, at the end of every
//! snapshot and sync response. So they survive a restart of A, and reach B after the heal. If a
//! lease is live, no sync is due, and a noted dot is still reclaimed, then no reachable node has
//! that record. Any node that finds such a lease revokes the lease.
//!
//! The notes must not use up the memory that freeing the records has gained, so three rules limit
//! them:
//!
//! - A note that was made only because a partition might not be noticed yet is *provisional*. It is
//!   dropped after the grace period, unless an absent or forgotten node may then know the lease.
//!   All other notes are dropped two minutes after the last node has returned.
//! - Beyond [`MAX_RECORD_NOTES`], a lease gets one note for all its further records. That note ends
//!   the lease if it returns, even if the other side has all its records.
//! - Beyond [`MAX_NOTES`], a record gets no note, and counts as an overrun, which raises an alarm.

use super::owners::{is_counted, is_process};
use super::reclaimed_dots::ReclaimedDots;
use super::{RemovedVersion, Replica};
use crate::causality::{Dot, VersionVector};
use crate::client_lease::{ClientLease, ForgottenNode, LeaseId, LeaseNotes};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::store::{Store, VisibleOwners};
use crate::time::Millis;
use crate::timeouts::NOTE_RETENTION;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::Bound::{Excluded, Unbounded};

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
///
/// A record names its lease, but the store cannot find the records of a lease without scanning the
/// table. For example, a worker writes `job:7` with lease L into a table of 200,000 sessions, and
/// then revokes L. The node must notify the watchers of `job:7` and free that record, without
/// visiting the sessions.
///
/// The table therefore keeps this secondary index. `keys` is sorted by lease, so the keys of L are
/// one range. `queues` is sorted by phase and then by a time, so the lease whose term ends next is
/// the first item of the phase `Live`. `by_user` finds the leases of a deleted user.
///
/// Invariant: unless `changed` lists a lease, the lease has exactly one item in `queues`. A lease
/// is in `visible` if and only if its phase is `Live`.
#[derive(Default, Debug)]
pub(crate) struct LeaseIndex {
    leases: BTreeMap<LeaseId, LeaseState>,
    /// One queue of leases for each phase, sorted by `LeaseState::order`, which is usually a time.
    /// So the lease that is due next is the first item of its phase.
    ///
    /// Invariant: unless `changed` lists a lease, the lease has exactly one item, with its `phase`
    /// and its `order`.
    queues: BTreeSet<(LeasePhase, u64, LeaseId)>,
    /// The keys under which each lease has a value.
    keys: BTreeMap<(LeaseId, Box<[u8]>), IndexedKey>,
    /// The leases of each user. A lease is listed only while this node stores its grant, the
    /// internal record that names the user.
    by_user: BTreeSet<(u64, LeaseId)>,
    /// The leases whose phase has to be computed again.
    changed: Vec<LeaseId>,
    /// The leases that have ended or become live again, and whose keys are still being processed.
    /// For each key, watchers must get an event, and the count of hidden keys must be updated. That
    /// is called *settling* the key. The map's value is the lease's next key to settle.
    unsettled: BTreeMap<LeaseId, Box<[u8]>>,
    /// The processes and leases whose records readers may see. Invariant: a lease is in this set if
    /// and only if its phase is `Live`.
    pub(crate) visible: VisibleOwners,
    /// The number of stored values of all leases, including their internal grant and term records.
    entries: usize,
    /// Number of the records of the leases that are not live.
    hidden_values: usize,
    /// Number of the records of the leases in the phase `Waiting`.
    waiting_values: usize,
    reclaiming: LeaseReclaiming,
}

#[derive(Default, Debug)]
struct LeaseState {
    phase: LeasePhase,
    /// The sort key in the queue of `phase`:
    ///
    /// - `Live`, `TimedOut`: the end of the term.
    /// - `Incomplete`, `Freed`: the time of entering the phase. But if no peer could supply the
    ///   missing grant of an incomplete lease, this is the end of its term.
    /// - `Freeing`: the time at which its records are next examined, to free those that need not be
    ///   kept any longer.
    /// - `Waiting`: the value of `LeaseReclaiming::generation` when its records were last examined.
    order: u64,
    granted: Option<ClientLease>,
    /// The dot and the write time of the *grant*, the internal record that created the lease. Both
    /// are kept after the grant is removed, to tell whether the lease was revoked, and which nodes
    /// may know it.
    grant: Option<(Dot, Millis)>,
    /// The time at which the lease ends, according to the latest renewal that is stored. 0 if no
    /// term record is stored.
    until: Millis,
    /// Number of the values that were written with the lease.
    records: usize,
    /// The number of stored versions of the lease's two internal records, the grant and the term.
    bookkeeping: usize,
    /// The number of times that the lease has become live or stopped being live. It is odd while
    /// the lease is live.
    toggles: u32,
    /// True if something new has arrived since `phase` was last computed. That is either one of the
    /// lease's two internal records (the grant or the term), or a client's record while the grant
    /// is missing.
    has_arrival: bool,
    /// True if this node lacks the lease's grant (the record that creates the lease), and has
    /// already requested a sync to get it. The next renewal that arrives resets the flag.
    has_requested_grant: bool,
    /// The end of the grace period of an ended lease. Until then, its records that are not stable
    /// are not reclaimed, because a partition may have begun that nobody has noticed yet.
    grace_end: Millis,
    /// Says when an entry of this lease was last reclaimed, as the value of the counter
    /// `LeaseReclaiming::reclaims` at that moment. The field may be too high, but never too low.
    last_reclaim: u64,
}

#[derive(Debug)]
struct IndexedKey {
    /// Number of the lease's values under the key. Concurrent writes make it more than 1.
    values: u32,
    /// The value of `LeaseState::toggles` when this key was last *settled*: counted as hidden or
    /// visible, and published to watchers. If the two numbers differ, the lease has ended or become
    /// live since then.
    settled_toggles: u32,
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
            self.waiting_values += usize::from(state.phase == LeasePhase::Waiting);
            let new = IndexedKey { values: 0, settled_toggles: state.toggles };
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
    fn remove(&mut self, key: &[u8], owner: Incarnation) {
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
            debug_assert_eq!(indexed.settled_toggles, state.toggles, "a key is settled first");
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

    /// Schedules another check of the ended leases whose records are kept for an unreachable node
    /// (the phase `Waiting`).
    ///
    /// Call this when a reclaimed dot becomes dead. If that dot is the grant that created a lease,
    /// the lease is now revoked, and its records can be freed. No stored record changes in that
    /// case, so the index would not notice by itself.
    pub(crate) fn revisit_waiting(&mut self) {
        self.reclaiming.begin_generation();
    }

    /// Puts a lease into the queue of `phase`. Returns true if the lease has *toggled*, which means
    /// that it has become live or has stopped being live.
    fn move_to(&mut self, id: LeaseId, phase: LeasePhase, order: u64) -> bool {
        let Some(state) = self.leases.get_mut(&id) else { return false };
        self.queues.remove(&(state.phase, state.order, id));
        self.queues.insert((phase, order, id));
        if state.phase != phase {
            self.reclaiming.cancel_pass(id);
        }
        let waiting = |phase| if phase == LeasePhase::Waiting { state.records } else { 0 };
        self.waiting_values = self.waiting_values + waiting(phase) - waiting(state.phase);
        let is_live = phase == LeasePhase::Live;
        let has_toggled = is_live != (state.phase == LeasePhase::Live);
        state.phase = phase;
        state.order = order;
        if has_toggled {
            state.toggles = state.toggles.wrapping_add(1);
            match is_live {
                true => self.hidden_values -= state.records,
                false => self.hidden_values += state.records,
            }
            self.visible.set_lease(id, state.granted.filter(|_| is_live).map(|it| it.user));
            if state.records > 0 {
                self.unsettled.insert(id, Box::default());
            }
        }
        has_toggled
    }

    /// Returns the leases in `phase`, each with its `LeaseState::order`, sorted by that number.
    fn queue(&self, phase: LeasePhase) -> impl DoubleEndedIterator<Item = (u64, LeaseId)> + '_ {
        let all = (phase, 0, LeaseId::FIRST)..=(phase, u64::MAX, LeaseId::LAST);
        self.queues.range(all).map(|&(_, order, id)| (order, id))
    }

    /// Returns the first lease in the queue of `phase`, if that lease is due. Each queue is sorted
    /// by `LeaseState::order`, usually a time, and a lease is due if that is at most `last`.
    fn first_due(&self, phase: LeasePhase, last: u64) -> Option<LeaseId> {
        self.queue(phase).next().filter(|(order, _)| *order <= last).map(|(_, id)| id)
    }

    /// The keys of a lease in ascending order, beginning at `from`.
    fn keys_of(&self, id: LeaseId, from: Box<[u8]>) -> impl Iterator<Item = &[u8]> {
        let all = self.keys.range((id, from)..).map(|(position, _)| position);
        all.take_while(move |position| position.0 == id).map(|position| &*position.1)
    }

    fn info(&self, id: LeaseId) -> Option<LeaseInfo> {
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

    /// Returns true if `owner` is a lease that is not live.
    pub(super) fn is_hidden_lease(&self, owner: Incarnation) -> bool {
        LeaseId::of_owner(owner).is_some() && !self.visible.contains(owner)
    }
}

/// Returns the lease that a value of `key` with this `owner` belongs to.
fn lease_of(key: &[u8], owner: Incarnation) -> Option<LeaseId> {
    // The *keeper* is the owner id of a lease's two internal records, the grant and the term. Only
    // a faulty peer uses that id for any other key. Ignore such an entry, because the index could
    // never free it.
    let is_bookkeeping = |id: &LeaseId| id.records().iter().any(|record| record == key);
    LeaseId::of_owner(owner).or_else(|| LeaseId::of_keeper(owner).filter(is_bookkeeping))
}

/// The table-wide state for freeing the records of ended leases. It says which nodes are
/// unreachable, which lease is being freed, and which freed records may be lost. The rules are
/// under "Freeing ended leases" in the overview of this module.
#[derive(Default, Debug)]
struct LeaseReclaiming {
    /// The time of the last contact with the *absent* nodes: members of the cluster that do not
    /// keep up with this node's writes. They cannot know a lease that was granted later. `None` if
    /// no node is absent.
    absent_since: Option<Millis>,
    /// The writes that every node is known to have. Only needed while a node is absent (see
    /// `absent_since`), and empty otherwise.
    stable: VersionVector,
    /// A counter that grows whenever records that are kept for an unreachable node may no longer be
    /// needed: `absent_since`, `stable` or `forgotten` has changed, or a lease may have been
    /// revoked. Each lease with such records (the phase `Waiting`) is then examined again.
    generation: u64,
    forgotten: Vec<ForgottenNode>,
    /// The last time at which a node was unreachable, as a member (`absent_since`) or after its
    /// removal from the membership (`forgotten`). `losses` is kept for a while after this time.
    last_absence: Millis,
    /// The current *pass*, which walks over the keys of one ended lease in short steps to free its
    /// records: the lease, and the next key.
    pass: Option<(LeaseId, Box<[u8]>)>,
    /// The number of records of leases that this process has reclaimed so far, including their
    /// internal grant and term records.
    reclaims: u64,
    /// Preserves `LeaseState::last_reclaim` for the leases that were dropped from the index: this
    /// is the highest of their values. A lease that enters the index starts with this value,
    /// because it may be one of the dropped leases.
    forgotten_reclaims: u64,
    /// The latest write time among the records that were reclaimed because the *grant*, the record
    /// that creates their lease, had not arrived. A record is written after its grant. So if a
    /// grant arrives that is newer than this time, no record of its lease was reclaimed in that
    /// way.
    latest_record_without_grant: Millis,
    /// The *loss notes*: the lease and dot of each record that was reclaimed although the other
    /// side of a partition may lack it. If the lease becomes live again without the record, the
    /// lease is revoked.
    losses: BTreeMap<(LeaseId, Dot), NoteAge>,
    /// The leases that are live although `losses` lists records of them, each with the time at
    /// which that was noticed. After a grace period, each is checked for records that are still
    /// missing.
    loss_checks: VecDeque<(Millis, LeaseId)>,
    /// The number of records that may be lost, and that the table has not yet added to its
    /// [`Overruns`](crate::Overruns).
    dropped_count: u64,
}

/// The state of a *loss note*, which remembers a freed record of a lease that may exist on no other
/// node. The state decides when the note can be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum NoteAge {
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
    /// Schedules another check of all ended leases whose records are kept for an unreachable node
    /// (the phase `Waiting`), to see which records can be freed now. A check that is under way
    /// starts again.
    fn begin_generation(&mut self) {
        self.generation += 1;
        self.pass = None;
    }

    fn cancel_pass(&mut self, id: LeaseId) {
        self.pass.take_if(|(visited, _)| *visited == id);
    }

    /// Adds a *loss note*: remembers that the freed record `dot` of the lease `id` may exist on no
    /// other node. [`MAX_RECORD_NOTES`] and [`MAX_NOTES`] limit the number of notes. If the record
    /// has a note already, that note keeps its state, unless the state is [`NoteAge::Provisional`].
    fn add_loss(&mut self, id: LeaseId, dot: Dot, age: NoteAge) {
        let fits = |dot, limit| self.losses.len() < limit || self.losses.contains_key(&(id, dot));
        let dot = if fits(dot, MAX_RECORD_NOTES) { dot } else { any_record(id) };
        if !fits(dot, MAX_NOTES) {
            self.dropped_count += 1;
            return;
        }
        let known = self.losses.entry((id, dot)).or_insert(age);
        if *known == NoteAge::Provisional {
            *known = age;
        }
    }

    /// Forgets those possibly lost records of the lease `id` that were noted only in case a
    /// partition had begun unnoticed. Call this once such a partition would have been noticed.
    fn drop_provisional_losses(&mut self, id: LeaseId) {
        let is_provisional = |dot: &Dot| self.losses[&(id, *dot)] == NoteAge::Provisional;
        let dots: Vec<Dot> = self.losses_of(id).filter(is_provisional).collect();
        dots.iter().for_each(|dot| _ = self.losses.remove(&(id, *dot)));
    }

    fn losses_of(&self, id: LeaseId) -> impl Iterator<Item = Dot> + '_ {
        let first = Dot { origin: Incarnation(0), seq: 0 };
        let following = self.losses.range((id, first)..).map(|(note, _)| *note);
        following.take_while(move |(lease, _)| *lease == id).map(|(_, dot)| dot)
    }

    /// Call this when the lease `id` has become live. If records of the lease were noted as
    /// possibly lost, this schedules the check whether they are still missing.
    fn schedule_loss_check(&mut self, id: LeaseId, now: Millis) {
        if self.losses_of(id).next().is_some() {
            self.loss_checks.push_back((now, id));
        }
    }

    /// Drops the notes about possibly lost records once all nodes have been back for a while. No
    /// other side can then be renewing the leases, so they cannot become live again.
    fn age_losses(&mut self, now: Millis) {
        if self.absent_since.is_some() || !self.forgotten.is_empty() {
            self.last_absence = now;
        } else if now.since(self.last_absence) > NOTE_RETENTION && self.loss_checks.is_empty() {
            self.losses.retain(|_, age| match *age {
                NoteAge::AgingSince(since) => now.since(since) <= NOTE_RETENTION,
                NoteAge::Provisional | NoteAge::Kept => {
                    *age = NoteAge::AgingSince(now);
                    true
                }
            });
        }
    }
}

/// Moving leases between their phases.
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
        self.show_toggled_leases(&changed);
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
        self.show_toggled_leases(&due);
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
            // The lease is still incomplete, so it keeps its place in the queue (`order`). If
            // `wait_for_end_of_term` had postponed the lease to a future time, move it back to now.
            // A lease with an `order` of 0 is new to the index and has no place yet, so the next
            // arm handles it.
            (_, LeasePhase::Incomplete) if state.order > 0 => (state.phase, state.order.min(now.0)),
            _ => (LeasePhase::Incomplete, now.0),
        };
        let has_toggled = index.move_to(id, phase, order);
        if has_toggled && phase == LeasePhase::Live {
            index.reclaiming.schedule_loss_check(id, now);
        }
        has_toggled
    }

    /// Reads a lease from its two internal records in the store. Returns the lease, or `None` if
    /// the grant, the record that creates it, is missing. Also returns the time at which the latest
    /// renewal ends.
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

/// Those leases of one key that have ended or become live again, without the key's watchers having
/// been told yet. [`Replica::settle_key`] returns this map. It maps the owner id of each lease to
/// whether the lease was live before.
pub type ToggledLeases = BTreeMap<Incarnation, bool>;

/// Showing readers and watchers that leases have ended or returned.
impl<S: Store> Replica<S> {
    /// Tells the store whose records its readers may see, after `leases` have ended or become live
    /// again.
    fn show_toggled_leases(&mut self, leases: &[LeaseId]) {
        if !leases.is_empty() && self.owners.are_watched() {
            let toggled: Vec<Incarnation> = leases.iter().map(|id| id.owner()).collect();
            self.show_owners(&toggled);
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

    /// Returns true if watchers and the count of hidden keys are up to date about `key` and its
    /// `owner`. That is false only if `owner` is a lease that has ended or become live again, and
    /// [`Replica::settle_key`] has not processed `key` since then.
    pub fn is_key_settled(&self, key: &[u8], owner: Incarnation) -> bool {
        let index = &self.owners.leases;
        let id = LeaseId::of_owner(owner).filter(|id| index.unsettled.contains_key(id));
        let found = id.and_then(|id| index.keys.get(&(id, key.into())).zip(index.leases.get(&id)));
        found.is_none_or(|(indexed, state)| indexed.settled_toggles == state.toggles)
    }

    /// Returns the next key whose lease has ended or become live again, and whose watchers may not
    /// have been told yet. The key belongs to `lease`, or to any lease if `lease` is `None`. The
    /// caller must pass the key to [`Replica::settle_key`], and call [`Replica::show_hidden_keys`]
    /// after the last key.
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
    pub fn settle_key(&mut self, key: &[u8]) -> ToggledLeases {
        let mut owners = Vec::new();
        self.store.entries(key, &mut |entry| owners.extend(entry.value.map(|_| entry.owner())));
        let index = &mut self.owners.leases;
        let mut toggled = ToggledLeases::new();
        for id in owners.iter().copied().filter_map(LeaseId::of_owner) {
            let found = index.keys.get_mut(&(id, key.into())).zip(index.leases.get(&id));
            if let Some((indexed, state)) = found
                && indexed.settled_toggles != state.toggles
            {
                toggled.insert(id.owner(), indexed.settled_toggles % 2 == 1);
                indexed.settled_toggles = state.toggles;
            }
        }
        if !toggled.is_empty() && is_counted(key) {
            self.count_in_group(&owners, &toggled, -1);
            self.count_in_group(&owners, &ToggledLeases::new(), 1);
        }
        toggled
    }
}

fn compare<T: PartialEq + Debug>(what: &str, indexed: T, stored: T) -> Result<(), String> {
    if indexed == stored {
        return Ok(());
    }
    Err(format!("{what}: the index of leases has {indexed:?}, and the store {stored:?}"))
}

/// Checking the index against the records.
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
            compare("odd toggles", (id, state.toggles % 2 == 1), (id, is_live))?;
            by_user.extend(state.granted.map(|it| (it.user, id)));
        }
        for ((id, _), indexed) in &index.keys {
            let is_settled = index.leases[id].toggles == indexed.settled_toggles;
            let is_listed = index.unsettled.contains_key(id);
            compare("settled or listed", (id, is_settled || is_listed), (id, true))?;
        }
        compare("users", &index.by_user, &by_user)
    }
}

/// The limit for the records of ended leases that are kept because an unreachable node lacks them
/// and may still renew the lease. Above this number, records are kept only for nodes that are still
/// members of the cluster.
const MAX_WAITING_RECORDS: usize = 32_768;

/// The maximum number of *loss notes* that name one record each. A loss note remembers a freed
/// record that may exist on no other node. Beyond this number, a lease gets one note for all its
/// further records.
const MAX_RECORD_NOTES: usize = 32_768;

/// The maximum number of all loss notes in a table, including those that stand for an entire lease
/// (see [`MAX_RECORD_NOTES`]). They take at most 4 MB of a snapshot's last frame.
const MAX_NOTES: usize = MAX_RECORD_NOTES + 131_072;

/// A list of stored versions that belong to one lease, each as its key and its dot.
pub type LeaseEntries = Vec<(Box<[u8]>, Dot)>;

impl LeaseState {
    /// Returns true if a node whose last contact with this node was at `since` may know the lease.
    fn is_exposed(&self, since: Millis) -> bool {
        self.grant.is_none_or(|(_, granted_at)| granted_at <= since)
    }
}

/// Choosing the next ended lease to free, and finding its records.
impl<S: Store> Replica<S> {
    /// Sets the nodes that may be renewing leases on another side of a partition. See
    /// [`Table::set_absent_nodes`](crate::Table::set_absent_nodes). `stable` has the writes that
    /// every node has, and is empty if `absent_since` is `None`.
    pub fn set_absent_nodes(
        &mut self,
        absent_since: Option<Millis>,
        stable: VersionVector,
        forgotten: Vec<ForgottenNode>,
    ) {
        let reclaiming = &mut self.owners.leases.reclaiming;
        if reclaiming.absent_since != absent_since
            || reclaiming.stable != stable
            || reclaiming.forgotten != forgotten
        {
            reclaiming.begin_generation();
        }
        if reclaiming.forgotten != forgotten {
            // Drop the notes about possibly lost records that were restored or deleted meanwhile.
            // Notes never expire while `forgotten` lists a node. So without this step, a node that
            // never returns would leave its notes here for ever.
            reclaiming.losses.retain(|(id, dot), _| may_be_missing(&self.reclaimed, *id, *dot));
        }
        reclaiming.absent_since = absent_since;
        reclaiming.stable = stable;
        reclaiming.forgotten = forgotten;
        reclaiming.age_losses(self.time);
    }

    /// Returns the nodes that were removed from the membership, but may still be renewing leases on
    /// another side of a partition.
    pub fn forgotten_nodes(&self) -> &[ForgottenNode] {
        &self.owners.leases.reclaiming.forgotten
    }

    /// Returns true if some client lease was granted at or before `time`, or if the time of its
    /// grant is not known here.
    pub fn may_have_lease_from(&self, time: Millis) -> bool {
        self.owners.leases.leases.values().any(|state| state.is_exposed(time))
    }

    /// Returns true if the last call of [`Replica::set_absent_nodes`] said that a node is *absent*:
    /// a member of the cluster that does not keep up with this node's writes.
    pub fn has_absent_node(&self) -> bool {
        self.owners.leases.reclaiming.absent_since.is_some()
    }

    /// Returns a lease that was revoked, and that still has records to remove.
    pub fn next_revoked_lease(&self) -> Option<LeaseId> {
        self.owners.leases.first_due(LeasePhase::Revoked, u64::MAX)
    }

    /// Returns a lease that ran out at least `max_drift` milliseconds ago, and that this node has
    /// not begun to free.
    pub fn next_timed_out_lease(&self, max_drift: u64) -> Option<LeaseId> {
        let ended = self.lease_time().0.checked_sub(max_drift)?;
        self.owners.leases.first_due(LeasePhase::TimedOut, ended)
    }

    /// Returns a lease that has been [incomplete](LeasePhase::Incomplete) for `max_drift`
    /// milliseconds: one of its two internal records, the grant or the term, has not arrived.
    pub fn next_incomplete_lease(&self, max_drift: u64) -> Option<LeaseId> {
        let arrived = self.expiry_time().0.checked_sub(max_drift)?;
        self.owners.leases.first_due(LeasePhase::Incomplete, arrived)
    }

    /// Returns an ended lease whose records are due to be examined and, if possible, freed. A lease
    /// whose examination is under way comes first. Under memory pressure, a lease is due even if
    /// its records would normally be kept longer for other nodes.
    pub fn next_lease_to_free(&self, is_under_pressure: bool) -> Option<LeaseId> {
        let index = &self.owners.leases;
        let unless_under_pressure =
            |last: Option<u64>| if is_under_pressure { Some(u64::MAX) } else { last };
        let time = unless_under_pressure(Some(self.expiry_time().0));
        let generation = unless_under_pressure(index.reclaiming.generation.checked_sub(1));
        let visited = index.reclaiming.pass.as_ref().map(|(id, _)| *id);
        visited
            .or_else(|| index.first_due(LeasePhase::Freeing, time?))
            .or_else(|| index.first_due(LeasePhase::Waiting, generation?))
    }

    /// Returns true if this node should request a sync to get the missing *grant* of the lease
    /// `id`, the record that creates the lease. That is the case if renewals of the lease are
    /// arriving, and this node may have reclaimed the grant. The result is true only once for each
    /// renewal. The lease then moves to the end of its queue, to give the sync time.
    pub fn begin_requesting_grant(&mut self, id: LeaseId) -> bool {
        let may_be_reclaimed = self.is_term_running(id) && !self.reclaimed.is_empty();
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let Some(state) = index.leases.get_mut(&id) else { return false };
        let requests =
            may_be_reclaimed && !core::mem::replace(&mut state.has_requested_grant, true);
        if requests {
            index.move_to(id, LeasePhase::Incomplete, now.0);
        }
        requests
    }

    /// Postpones freeing a lease that lacks its *grant*, the record that creates it, until the
    /// lease's last renewal has run out. Returns false if that has already happened. The record
    /// that a renewal writes is the lease's *term*.
    ///
    /// A running term must not be reclaimed, because it has replaced an older term that other nodes
    /// may still rely on. For example, node A has the grant and the term `t1`. Node B has lost the
    /// grant, and gets the term `t2` from node C. If B reclaimed `t2`, a sync from B would remove
    /// `t1` on A, and bring no term in its place.
    pub fn wait_for_end_of_term(&mut self, id: LeaseId) -> bool {
        let is_running = self.is_term_running(id);
        if is_running {
            let index = &mut self.owners.leases;
            let until = index.leases[&id].until;
            index.move_to(id, LeasePhase::Incomplete, until.0);
        }
        is_running
    }

    /// Begins to free a lease that is not live. Its records that are not stable yet are kept for
    /// `grace` milliseconds, in case a partition has begun that nobody has noticed. The caller must
    /// reclaim the lease's [internal records](Replica::lease_bookkeeping) at once.
    pub fn begin_freeing_lease(&mut self, id: LeaseId, grace: u64) {
        let grace_end = self.expiry_time().plus(grace);
        let index = &mut self.owners.leases;
        index.leases.entry(id).and_modify(|state| state.grace_end = grace_end);
        let has_toggled = index.move_to(id, LeasePhase::Freeing, 0);
        debug_assert!(!has_toggled, "a live lease is not freed");
    }

    /// Returns the stored versions of a lease's two internal records: first those of the *grant*,
    /// which creates the lease, and then those of the *term*, which says when it ends.
    pub fn lease_bookkeeping(&self, id: LeaseId) -> LeaseEntries {
        let mut found = LeaseEntries::new();
        id.records().iter().for_each(|key| self.find_values(key, id.keeper(), &mut found));
        found
    }

    /// Returns the next portion of a lease's records, for the scan that frees them: the records
    /// under at most `limit` keys, and the key that follows those. The scan continues at the key
    /// that [`Replica::continue_lease_pass`] has stored for this lease, or else begins at the
    /// lease's first key.
    pub fn lease_records(&self, id: LeaseId, limit: usize) -> (LeaseEntries, Option<Box<[u8]>>) {
        let index = &self.owners.leases;
        let pass = index.reclaiming.pass.as_ref().filter(|(visited, _)| *visited == id);
        let mut keys = index.keys_of(id, pass.map_or_else(Box::default, |(_, key)| key.clone()));
        let mut found = LeaseEntries::new();
        keys.by_ref().take(limit).for_each(|key| self.find_values(key, id.owner(), &mut found));
        (found, keys.next().map(Box::from))
    }

    fn find_values(&self, key: &[u8], owner: Incarnation, found: &mut LeaseEntries) {
        self.store.entries(key, &mut |entry| {
            if entry.value.is_some() && entry.owner() == owner {
                found.push((key.into(), entry.dot));
            }
        });
    }

    /// Returns true if those records of an ended lease that are not stable must be kept for now.
    /// That is the case during the lease's grace period, and while an unreachable node may know the
    /// lease and still renew it. Under memory pressure, the caller frees the records anyway.
    pub fn do_unstable_records_wait(&self, id: LeaseId) -> bool {
        let is_in_grace = |state: &LeaseState| self.expiry_time() < state.grace_end;
        self.owners.leases.leases.get(&id).is_some_and(is_in_grace) || self.is_exposed(id)
    }

    /// Returns true if the lease is *exposed*: a node is unreachable, and the lease was granted
    /// before the last contact with that node. A client may then be renewing the lease there.
    fn is_exposed(&self, id: LeaseId) -> bool {
        let index = &self.owners.leases;
        let found = index.leases.get(&id).zip(index.reclaiming.absent_since);
        found.is_some_and(|(state, since)| state.is_exposed(since))
    }

    /// Returns true if the record `dot` of an ended lease must be kept for a *forgotten* node,
    /// which was removed from the membership, but may lack the record and still renew the lease. A
    /// stable record needs this check too, because stability ignores forgotten nodes. Under memory
    /// pressure, the caller frees the record anyway.
    pub fn waits_for_forgotten_node(&self, id: LeaseId, dot: Dot) -> bool {
        self.owners.leases.waiting_values <= MAX_WAITING_RECORDS
            && self.awaited_nodes(id).any(|node| !node.confirmed.covers(dot))
    }

    /// Returns the nodes that were removed from the membership, for which this node still keeps
    /// records, and that may know the lease `id`.
    fn awaited_nodes(&self, id: LeaseId) -> impl Iterator<Item = &ForgottenNode> {
        let index = &self.owners.leases;
        let state = index.leases.get(&id);
        let awaited = index.reclaiming.forgotten.iter().filter(|node| node.is_awaited);
        awaited.filter(move |node| state.is_some_and(|it| it.is_exposed(node.since)))
    }

    /// Records the progress of the *pass* that walks over the keys of the lease `id` to free its
    /// records. `next` is the key at which the pass continues. If `next` is `None`, the pass is
    /// over, and a lease that still has records is queued for a later pass.
    pub fn continue_lease_pass(&mut self, id: LeaseId, next: Option<Box<[u8]>>) {
        let is_awaited = self.awaited_nodes(id).next().is_some();
        let is_exposed = is_awaited || self.is_exposed(id);
        let index = &mut self.owners.leases;
        let is_left =
            |it: &&LeaseState| matches!(it.phase, LeasePhase::Freeing | LeasePhase::Waiting);
        let Some(state) = index.leases.get(&id).filter(is_left) else { return };
        let exceeds_limit = state.phase == LeasePhase::Freeing
            && index.waiting_values + state.records > MAX_WAITING_RECORDS;
        let (phase, order) = match is_exposed {
            // Too many records would be kept. An `order` of 0 makes the lease due again at once,
            // and the next pass frees the records that are kept only for a node that was removed
            // from the membership.
            true if is_awaited && exceeds_limit => (LeasePhase::Waiting, 0),
            true => (LeasePhase::Waiting, index.reclaiming.generation),
            false => (LeasePhase::Freeing, state.grace_end.0),
        };
        index.reclaiming.pass = next.map(|key| (id, key));
        if index.reclaiming.pass.is_none() {
            index.move_to(id, phase, order);
        }
    }

    /// Drops from the index at most `limit` leases that have had no record left for `retention`
    /// milliseconds. Returns true if more may be due.
    pub fn forget_freed_leases(&mut self, retention: u64, limit: usize) -> bool {
        let now = self.expiry_time().0;
        let index = &mut self.owners.leases;
        // The distance counts in both directions, because the clock may have been set back.
        let is_due = |(freed_at, _): &(u64, LeaseId)| now.abs_diff(*freed_at) >= retention;
        let due: Vec<_> = index.queue(LeasePhase::Freed).take_while(is_due).take(limit).collect();
        for &(freed_at, id) in &due {
            index.queues.remove(&(LeasePhase::Freed, freed_at, id));
            let Some(state) = index.leases.remove(&id) else { continue };
            let reclaiming = &mut index.reclaiming;
            reclaiming.forgotten_reclaims = reclaiming.forgotten_reclaims.max(state.last_reclaim);
            // If no unreachable or removed node can know the lease, no client is renewing it
            // elsewhere. The notes that were made in case of an unnoticed partition are then not
            // needed.
            let forgotten = reclaiming.forgotten.iter().map(|node| node.since);
            if !forgotten.chain(reclaiming.absent_since).any(|since| state.is_exposed(since)) {
                reclaiming.drop_provisional_losses(id);
            }
        }
        due.len() == limit
    }
}

/// Reclaiming and restoring single records of a lease.
impl<S: Store> Replica<S> {
    /// Returns true if the lease is known to be revoked for good: its *grant*, the record that
    /// created the lease, was deleted and not merely reclaimed.
    pub fn is_lease_revoked(&self, id: LeaseId) -> bool {
        let grant = self.owners.leases.leases.get(&id).and_then(|state| state.grant);
        grant.is_some_and(|(dot, _)| !self.origins.is_live(dot) && !self.reclaimed.contains(dot))
    }

    /// Returns true if the latest stored renewal of the lease has not run out yet. This can be true
    /// even if the grant is missing, so that the lease is not live.
    pub fn is_term_running(&self, id: LeaseId) -> bool {
        self.owners.leases.leases.get(&id).is_some_and(|state| self.lease_time() < state.until)
    }

    /// Returns the lease that the version `dot` of `key` belongs to, if the key has that version.
    pub fn lease_of_version(&self, key: &[u8], dot: Dot) -> Option<LeaseId> {
        let mut lease = None;
        if self.has_leases() {
            self.store.entries(key, &mut |entry| {
                lease = lease.or(LeaseId::of_entry(&entry).filter(|_| entry.dot == dot));
            });
        }
        lease
    }

    /// Checks whether the new `entry` of `key` is a *late grant*. A grant is the record that
    /// creates a lease. It is late if records of the lease may have arrived before it, and have
    /// been reclaimed for lack of a grant. If so, returns the lease.
    ///
    /// The index may have dropped the lease since then, so this compares write times: the grant is
    /// late if it is no newer than some record that was reclaimed without its grant. That record
    /// may belong to another lease, so a false positive is possible.
    #[inline]
    pub fn lease_of_late_grant(&self, key: &[u8], entry: &EntryRef<'_>) -> Option<LeaseId> {
        let id = LeaseId::of_keeper(entry.meta.owner?)?;
        let latest = self.owners.leases.reclaiming.latest_record_without_grant;
        let is_late = entry.timestamp.millis() <= latest && !self.reclaimed.is_empty();
        let is_new = entry.value.is_some() && !self.origins.refuses(entry.dot);
        LeaseId::of_grant(key).filter(|granted| *granted == id && is_late && is_new)
    }

    /// Call this before reclaiming the version `dot` of `key`, which belongs to the lease `id`. If
    /// an unreachable node may lack the record, this notes the possible loss.
    ///
    /// `is_stable` is true if the caller knows that every node has the version. The caller may know
    /// more than the replica, whose copy of the stable writes is up to a second old.
    pub fn note_lease_reclaim(&mut self, id: LeaseId, key: &[u8], dot: Dot, is_stable: bool) {
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        let Some(state) = index.leases.get_mut(&id) else { return };
        let is_record = !key.starts_with(&LeaseId::RECORDS);
        debug_assert!(!is_record || state.granted.is_none(), "the grant is reclaimed first");
        reclaiming.reclaims += 1;
        state.last_reclaim = reclaiming.reclaims;
        if is_record && state.grant.is_none() {
            // Cap the time at `now`. Otherwise one record with a timestamp from the future would
            // make `lease_of_late_grant` take every new grant for a late one.
            let now = self.time;
            let latest = &mut reclaiming.latest_record_without_grant;
            self.store.entries(key, &mut |entry| {
                if entry.dot == dot {
                    *latest = entry.timestamp.millis().min(now).max(*latest);
                }
            });
        }
        let is_exposed = reclaiming.absent_since.is_some_and(|since| state.is_exposed(since));
        let mut forgotten = reclaiming.forgotten.iter().filter(|it| state.is_exposed(it.since));
        if is_exposed || forgotten.clone().next().is_some() {
            // The dot must stay restorable while the other side may renew the lease.
            self.reclaimed.note_possibly_shared();
        }
        let absent_lacks = is_record && is_exposed && !is_stable && !reclaiming.stable.covers(dot);
        reclaiming.dropped_count += u64::from(absent_lacks);
        let may_be_lost =
            absent_lacks || is_record && forgotten.any(|it| !it.confirmed.covers(dot));
        if may_be_lost {
            reclaiming.add_loss(id, dot, NoteAge::Kept);
        }
    }

    /// The number of records of leases that this process has reclaimed, including their internal
    /// grant and term records.
    pub fn lease_reclaims(&self) -> u64 {
        self.owners.leases.reclaiming.reclaims
    }

    /// Returns true if a record of the lease `id` may have been reclaimed since the moment at which
    /// [`Replica::lease_reclaims`] returned `reclaims`. False means that this has certainly not
    /// happened.
    pub fn may_have_reclaimed_since(&self, id: LeaseId, reclaims: u64) -> bool {
        self.owners.leases.leases.get(&id).is_none_or(|state| state.last_reclaim > reclaims)
    }

    /// Returns the number of losses since the last call: records that were reclaimed although they
    /// may exist nowhere else, and leases that had to end for that reason.
    pub fn take_lost_records(&mut self) -> u64 {
        core::mem::take(&mut self.owners.leases.reclaiming.dropped_count)
    }
}

/// Returns the placeholder dot that stands for all records of a lease in `LeaseReclaiming::losses`,
/// when there is no room to note each possibly lost record. No write has this dot, because its
/// origin is a lease and not a process.
fn any_record(id: LeaseId) -> Dot {
    Dot { origin: id.owner(), seq: 1 }
}

/// Returns true if the record `dot` of the lease `id`, which was noted as possibly lost, may still
/// be missing. False means that the record was restored or deleted since.
fn may_be_missing(reclaimed: &ReclaimedDots, id: LeaseId, dot: Dot) -> bool {
    if dot == any_record(id) { !reclaimed.is_empty() } else { reclaimed.contains(dot) }
}

/// Notes about freed records of leases that may exist on no other node.
impl<S: Store> Replica<S> {
    /// Notes that the record `dot` of a lease is being reclaimed before it is stable, so that it
    /// may be lost if a partition has begun unnoticed. The note is only provisional: it is dropped
    /// if no node that may know the lease turns out to be unreachable.
    pub fn note_possible_loss(&mut self, id: LeaseId, dot: Dot) {
        self.owners.leases.reclaiming.add_loss(id, dot, NoteAge::Provisional);
    }

    /// Returns what a snapshot or a sync response must carry about leases beside the records: the
    /// freed records that may be lost, and the nodes that were removed from the membership but may
    /// still be running.
    pub fn lease_notes(&self) -> LeaseNotes {
        if !self.remembers_leases() {
            return LeaseNotes::default();
        }
        let reclaiming = &self.owners.leases.reclaiming;
        let notes = reclaiming.losses.keys();
        let losses = notes.filter(|(id, dot)| may_be_missing(&self.reclaimed, *id, *dot));
        LeaseNotes { losses: losses.copied().collect(), forgotten: reclaiming.forgotten.clone() }
    }

    /// Adds the [`LeaseNotes`] of a snapshot or a sync response to this node's own. Apply the
    /// response's reclaimed dots first, because a note about a lost record is ignored unless the
    /// record's dot is reclaimed here.
    pub(crate) fn adopt_lease_notes(&mut self, notes: &LeaseNotes) {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        let mut live = BTreeSet::new();
        let is_open = |(id, dot): &&(LeaseId, Dot)| may_be_missing(&self.reclaimed, *id, *dot);
        for &(id, dot) in notes.losses.iter().filter(is_open) {
            reclaiming.add_loss(id, dot, NoteAge::Kept);
            live.extend(index.visible.contains(id.owner()).then_some(id));
        }
        reclaiming.loss_checks.extend(live.into_iter().map(|id| (now, id)));
        let mut known: BTreeSet<_> = reclaiming.forgotten.iter().map(|it| it.process).collect();
        let unknown = notes.forgotten.iter().filter(|node| known.insert(node.process));
        reclaiming.forgotten.extend(unknown.cloned());
    }

    /// Returns the next lease that has been live for `grace` milliseconds although one of its
    /// records is lost. The caller must revoke that lease, so that its client writes the records
    /// again. Call this only while no sync is due, because a sync might still restore the record.
    pub fn take_lease_with_lost_record(&mut self, grace: u64) -> Option<LeaseId> {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        loop {
            reclaiming.loss_checks.front().filter(|(at, _)| now.0.abs_diff(at.0) >= grace)?;
            let (_, id) = reclaiming.loss_checks.pop_front()?;
            // The lease has timed out again. Keep its loss notes, to check them when it next
            // becomes live.
            if !index.visible.contains(id.owner()) {
                continue;
            }
            let noted: Vec<Dot> = reclaiming.losses_of(id).collect();
            noted.iter().for_each(|dot| _ = reclaiming.losses.remove(&(id, *dot)));
            if noted.iter().any(|dot| may_be_missing(&self.reclaimed, id, *dot)) {
                reclaiming.dropped_count += 1;
                return Some(id);
            }
        }
    }
}
