//! Frees the entries of client leases that have ended, without a write and without waiting for
//! other nodes.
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

/// If more records than this are waiting, no record is kept for a forgotten node.
const MAX_WAITING_RECORDS: usize = 32_768;

/// The number of loss notes beyond which a new note names only its lease, and no record.
const MAX_RECORD_NOTES: usize = 32_768;

/// Maximum number of loss notes in a table. They take at most 4 MB of a snapshot's last frame.
const MAX_NOTES: usize = MAX_RECORD_NOTES + 131_072;

/// Entries of a lease, each as its key and its dot.
pub type LeaseEntries = Vec<(Box<[u8]>, Dot)>;

impl LeaseState {
    /// Returns true if a node whose last contact with this node was at `since` may know the lease.
    fn is_exposed(&self, since: Millis) -> bool {
        self.grant.is_none_or(|(_, granted_at)| granted_at <= since)
    }
}

/// Choosing the next lease, and visiting its entries.
impl<S: Store> Replica<S> {
    /// See [`Table::set_absent_nodes`](crate::Table::set_absent_nodes). `stable` is empty if no
    /// node is absent.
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
            // Otherwise each node that is forgotten for good would leave its loss notes here for
            // ever.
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

    /// Returns true if a node was absent at the last call of [`Replica::set_absent_nodes`].
    pub fn has_absent_node(&self) -> bool {
        self.owners.leases.reclaiming.absent_since.is_some()
    }

    /// Returns a lease that is revoked, and still has entries.
    pub fn next_revoked_lease(&self) -> Option<LeaseId> {
        self.owners.leases.first_due(LeasePhase::Revoked, u64::MAX)
    }

    /// Returns a lease whose term ended at least `max_drift` ago, and that still has its grant.
    pub fn next_timed_out_lease(&self, max_drift: u64) -> Option<LeaseId> {
        let ended = self.lease_time().0.checked_sub(max_drift)?;
        self.owners.leases.first_due(LeasePhase::TimedOut, ended)
    }

    /// Returns a lease that has lacked its grant or its term for `max_drift`.
    pub fn next_incomplete_lease(&self, max_drift: u64) -> Option<LeaseId> {
        let arrived = self.expiry_time().0.checked_sub(max_drift)?;
        self.owners.leases.first_due(LeasePhase::Incomplete, arrived)
    }

    /// Returns a lease without a grant whose records are due for a pass. Under memory pressure, all
    /// such leases are due.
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

    /// Returns true if this node should request a sync to get the grant of an incomplete lease: a
    /// client is renewing the lease, and this node may have reclaimed the grant. The lease then
    /// moves to the end of its queue, to give the sync time.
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

    /// Postpones freeing an incomplete lease until the end of its term. Returns false if the term
    /// is over.
    ///
    /// A running term has replaced an older one, which may be running too. For example, node A has
    /// the grant and the term `t1`. Node B has lost the grant, and gets the term `t2` from node C.
    /// If B reclaimed `t2`, a sync from B would remove `t1` on A, and bring no term in its place.
    pub fn wait_for_end_of_term(&mut self, id: LeaseId) -> bool {
        let is_running = self.is_term_running(id);
        if is_running {
            let index = &mut self.owners.leases;
            let until = index.leases[&id].until;
            index.move_to(id, LeasePhase::Incomplete, until.0);
        }
        is_running
    }

    /// Begins to free a lease that is not live. Its unstable records wait for `grace` milliseconds.
    /// The caller must reclaim the [grant and the term](Replica::lease_bookkeeping) at once.
    pub fn begin_freeing_lease(&mut self, id: LeaseId, grace: u64) {
        let grace_end = self.expiry_time().plus(grace);
        let index = &mut self.owners.leases;
        index.leases.entry(id).and_modify(|state| state.grace_end = grace_end);
        let has_turned = index.move_to(id, LeasePhase::Freeing, 0);
        debug_assert!(!has_turned, "a live lease is not freed");
    }

    /// Returns the stored grants of a lease, and then its terms.
    pub fn lease_bookkeeping(&self, id: LeaseId) -> LeaseEntries {
        let mut found = LeaseEntries::new();
        id.records().iter().for_each(|key| self.find_values(key, id.keeper(), &mut found));
        found
    }

    /// Returns the records under the next `limit` keys of a lease, and the key that follows them.
    /// If a pass over this lease is under way, the keys continue that pass.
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

    /// Returns true if the unstable records of a lease have to wait, unless memory is under
    /// pressure.
    pub fn do_unstable_records_wait(&self, id: LeaseId) -> bool {
        let is_in_grace = |state: &LeaseState| self.expiry_time() < state.grace_end;
        self.owners.leases.leases.get(&id).is_some_and(is_in_grace) || self.is_exposed(id)
    }

    /// Returns true if the lease is *exposed*: it is old enough that an absent node may know it.
    fn is_exposed(&self, id: LeaseId) -> bool {
        let index = &self.owners.leases;
        let found = index.leases.get(&id).zip(index.reclaiming.absent_since);
        found.is_some_and(|(state, since)| state.is_exposed(since))
    }

    /// Returns true if the record `dot` of a lease must be kept for a forgotten node, unless memory
    /// is under pressure. This needs its own check, because stability ignores forgotten nodes.
    pub fn waits_for_forgotten_node(&self, id: LeaseId, dot: Dot) -> bool {
        self.owners.leases.waiting_values <= MAX_WAITING_RECORDS
            && self.awaited_nodes(id).any(|node| !node.confirmed.covers(dot))
    }

    /// Returns the forgotten nodes that are still awaited, and may know the lease.
    fn awaited_nodes(&self, id: LeaseId) -> impl Iterator<Item = &ForgottenNode> {
        let index = &self.owners.leases;
        let state = index.leases.get(&id);
        let awaited = index.reclaiming.forgotten.iter().filter(|node| node.is_awaited);
        awaited.filter(move |node| state.is_some_and(|it| it.is_exposed(node.since)))
    }

    /// Records that the pass over a lease continues at the key `next`, or is over.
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
            // Too many records would be kept. Position 0 makes the lease due again at once, and the
            // next pass frees the records that are kept only for a forgotten node.
            true if is_awaited && exceeds_limit => (LeasePhase::Waiting, 0),
            true => (LeasePhase::Waiting, index.reclaiming.generation),
            false => (LeasePhase::Freeing, state.grace_end.0),
        };
        index.reclaiming.pass = next.map(|key| (id, key));
        if index.reclaiming.pass.is_none() {
            index.move_to(id, phase, order);
        }
    }

    /// Drops at most `limit` leases that have had no entry for `retention` milliseconds. Returns
    /// true if more may be due.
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
            // No absent node can know the lease. So its records would have been freed by now even
            // without memory pressure, and need no note.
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
    /// Returns true if the grant of a lease is known to be dead, so that the lease cannot return.
    pub fn is_lease_revoked(&self, id: LeaseId) -> bool {
        let grant = self.owners.leases.leases.get(&id).and_then(|state| state.grant);
        grant.is_some_and(|(dot, _)| !self.origins.is_live(dot) && !self.reclaimed.contains(dot))
    }

    /// Returns true if the stored term of a lease is not over, with or without the grant.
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

    /// Checks whether the new `entry` of `key` is a *late grant*: this node may have reclaimed
    /// records of the lease while the grant was in flight. If so, returns the lease.
    ///
    /// The index may have dropped the lease since, so this compares write times. A false positive
    /// is therefore possible, but only for a grant that is as old as a record of another lease that
    /// was reclaimed without its grant.
    #[inline]
    pub fn lease_of_late_grant(&self, key: &[u8], entry: &EntryRef<'_>) -> Option<LeaseId> {
        let id = LeaseId::of_keeper(entry.meta.owner?)?;
        let latest = self.owners.leases.reclaiming.latest_record_without_grant;
        let is_late = entry.timestamp.millis() <= latest && !self.reclaimed.is_empty();
        let is_new = entry.value.is_some() && !self.origins.refuses(entry.dot);
        LeaseId::of_grant(key).filter(|granted| *granted == id && is_late && is_new)
    }

    /// Records that the entry `dot` of a lease is about to be reclaimed.
    ///
    /// `is_stable` is true if the caller knows that every node has the entry. The replica's own
    /// copy of the stable writes is up to a second old.
    pub fn note_lease_reclaim(&mut self, id: LeaseId, key: &[u8], dot: Dot, is_stable: bool) {
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        let Some(state) = index.leases.get_mut(&id) else { return };
        let is_record = !key.starts_with(&LeaseId::RECORDS);
        debug_assert!(!is_record || state.granted.is_none(), "the grant is reclaimed first");
        reclaiming.reclaims += 1;
        state.last_reclaim = reclaiming.reclaims;
        if is_record && state.grant.is_none() {
            // Cap the time at `now`. Otherwise a write from a wrong clock would make all future
            // grants seem late.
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

    /// Number of the entries of leases that this process has reclaimed.
    pub fn lease_reclaims(&self) -> u64 {
        self.owners.leases.reclaiming.reclaims
    }

    /// Returns false if no entry of a lease was reclaimed since [`Replica::lease_reclaims`]
    /// returned `reclaims`.
    pub fn may_have_reclaimed_since(&self, id: LeaseId, reclaims: u64) -> bool {
        self.owners.leases.leases.get(&id).is_none_or(|state| state.last_reclaim > reclaims)
    }

    /// Returns the number of losses since the last call: records that were reclaimed although they
    /// may exist nowhere else, and leases that had to end for that reason.
    pub fn take_lost_records(&mut self) -> u64 {
        core::mem::take(&mut self.owners.leases.reclaiming.dropped_count)
    }
}

/// Returns the placeholder dot of a loss note that stands for all records of a lease. No write has
/// this dot, because its origin is a lease and not a process.
fn any_record(id: LeaseId) -> Dot {
    Dot { origin: id.owner(), seq: 1 }
}

/// Returns false if the record of a loss note is known to be restored or deleted.
fn may_be_missing(reclaimed: &ReclaimedDots, id: LeaseId, dot: Dot) -> bool {
    if dot == any_record(id) { !reclaimed.is_empty() } else { reclaimed.contains(dot) }
}

impl LeaseReclaiming {
    /// Adds a loss note, within the limits. A provisional note replaces no other note.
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

    /// Drops the provisional notes of a lease whose grace period is over.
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

    /// Schedules the check of a live lease for lost records, if the lease has loss notes.
    pub(super) fn schedule_loss_check(&mut self, id: LeaseId, now: Millis) {
        if self.losses_of(id).next().is_some() {
            self.loss_checks.push_back((now, id));
        }
    }

    /// Drops the loss notes of leases that cannot return any more, because all nodes are present.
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
    /// Makes a provisional note that the record `dot` of a lease is being reclaimed, although a
    /// node may lack it.
    pub fn note_possible_loss(&mut self, id: LeaseId, dot: Dot) {
        self.owners.leases.reclaiming.add_loss(id, dot, NoteAge::Provisional);
    }

    /// Returns the loss notes and the forgotten nodes, to be sent with a snapshot or a sync
    /// response.
    pub fn lease_notes(&self) -> LeaseNotes {
        if !self.remembers_leases() {
            return LeaseNotes::default();
        }
        let reclaiming = &self.owners.leases.reclaiming;
        let notes = reclaiming.losses.keys();
        let losses = notes.filter(|(id, dot)| may_be_missing(&self.reclaimed, *id, *dot));
        LeaseNotes { losses: losses.copied().collect(), forgotten: reclaiming.forgotten.clone() }
    }

    /// Applies the notes of a snapshot or a sync response, after its reclaimed dots.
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

    /// Returns the next lease that has been live for `grace` milliseconds without one of its
    /// records. Call this only while no sync is due.
    pub fn take_lease_with_lost_record(&mut self, grace: u64) -> Option<LeaseId> {
        let now = self.expiry_time();
        let index = &mut self.owners.leases;
        let reclaiming = &mut index.reclaiming;
        loop {
            reclaiming.loss_checks.front().filter(|(at, _)| now.0.abs_diff(at.0) >= grace)?;
            let (_, id) = reclaiming.loss_checks.pop_front()?;
            // A lease that has timed out again keeps its notes for its next return.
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
