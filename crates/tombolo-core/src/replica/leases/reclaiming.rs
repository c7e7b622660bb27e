//! Frees the entries of client leases that have ended, without a write and without waiting for
//! other nodes.
//!
//! The *entries* of a lease are the records that its client wrote, and two internal records: the
//! *grant*, which creates the lease, and the *term*, which says when it ends. A node is *absent* if
//! it is a member of the cluster, but does not keep up with this node's writes. A node is
//! *forgotten* if it was removed from the membership, but may still be running. A *pass* walks over
//! the keys of one lease in short steps, and frees the records that need not be kept.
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
//! # Loss notes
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

use super::index::{LeasePhase, LeaseReclaiming, LeaseState, NoteAge};
use crate::causality::{Dot, VersionVector};
use crate::client_lease::{ForgottenNode, LeaseId, LeaseNotes};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::replica::Replica;
use crate::replica::reclaimed_dots::ReclaimedDots;
use crate::store::Store;
use crate::time::Millis;
use crate::timeouts::NOTE_RETENTION;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Records of ended leases are kept for a node that lacks them and may still renew the lease. If
/// more records than this are kept, they are no longer kept for *forgotten* nodes, which were
/// removed from the membership.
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

/// Choosing the next lease, and visiting its entries.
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
            // Drop the loss notes whose records were restored or deleted meanwhile. Notes do not
            // age while any node is forgotten, so otherwise each node that never returns would
            // leave its notes here for ever.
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
    /// whose examination is under way comes first. Under memory pressure, all leases in the phases
    /// `Freeing` and `Waiting` are due.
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

    /// Postpones freeing a lease whose grant is missing, until the end of its *term*, the record
    /// that the last renewal wrote. Returns false if the term is already over.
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
        let has_turned = index.move_to(id, LeasePhase::Freeing, 0);
        debug_assert!(!has_turned, "a live lease is not freed");
    }

    /// Returns the stored versions of a lease's two internal records: first those of the *grant*,
    /// which creates the lease, and then those of the *term*, which says when it ends.
    pub fn lease_bookkeeping(&self, id: LeaseId) -> LeaseEntries {
        let mut found = LeaseEntries::new();
        id.records().iter().for_each(|key| self.find_values(key, id.keeper(), &mut found));
        found
    }

    /// Returns the lease's records under its next `limit` keys, and the key that follows them. The
    /// keys begin where [`Replica::continue_lease_pass`] has left off for this lease, or else at
    /// the lease's first key.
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

/// Reclaiming and restoring single entries.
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

impl LeaseReclaiming {
    /// Notes that the record `dot` of the lease `id` may be lost, as far as [`MAX_RECORD_NOTES`]
    /// and [`MAX_NOTES`] allow. If the record has a note already, `age` replaces only the state
    /// [`NoteAge::Provisional`].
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

    /// Drops the loss notes of the lease `id` that were made only in case of an unnoticed
    /// partition. Call this when the lease's grace period is over.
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
    pub(super) fn schedule_loss_check(&mut self, id: LeaseId, now: Millis) {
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
