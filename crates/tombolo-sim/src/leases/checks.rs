//! The promises about client leases, each as one invariant.
//!
//! - `RenewedLeaseSurvives`: a process keeps and shows a lease whose renewals reach it in time.
//!   After the heal, all processes show that lease with all its records.
//! - `LeaseIsComplete`: a process that has the grant has every record that it ever had, and a
//!   process without the grant shows none. So a freed lease comes back entirely or not at all.
//! - `RevokedStaysRevoked`: a process that has a revocation shows no record of the lease.
//! - `EndedLeasesAreFreed`: nothing is left of a lease that has ended, also beside a dead node.
//! - `IdleNodeChangesNothing`: the return of a node without clients changes no lease.
//!
//! One exception concerns a record that is lost for good. Node A writes the record during a
//! partition, and the client then renews through node B only. A normally keeps the record for B.
//! If A cannot, for example under memory pressure, the lease must end after the heal, also if A has
//! restarted since.

use super::model::{LeaseCopy, LeaseHistory, is_grant_or_term, is_key_of};
use crate::oracle::{Cause, Op};
use crate::violation::{Checked, Invariant};
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Dot, LeaseId};

impl World {
    /// Checks the invariants that hold after every step. Call [`World::observe_leases`] first.
    pub(crate) fn check_leases(&mut self) -> Checked {
        for op in std::mem::take(&mut self.leases.unchecked) {
            self.filter.apply(self.check_idle_write(&op))?;
            self.filter.apply(self.check_unrequested_write(&op))?;
        }
        self.filter.apply(self.check_idle_return(|process, busy| process == busy))?;
        for (id, lease) in &self.leases.leases {
            for (process, copy) in &lease.copies {
                if !self.dirty.contains(process) || !self.procs[*process].alive {
                    continue;
                }
                let fail = |invariant, problem: Option<String>| {
                    self.filter.apply(self.lease_result(*process, *id, invariant, problem))
                };
                fail(Invariant::LeaseIsComplete, self.find_lost_record(*process, lease, copy))?;
                fail(Invariant::LeaseIsComplete, self.find_shown_without_grant(*process, copy))?;
                fail(Invariant::RenewedLeaseSurvives, self.find_early_end(*process, lease, copy))?;
                fail(Invariant::RevokedStaysRevoked, self.find_revoked(*process, lease, copy))?;
            }
        }
        Ok(())
    }

    /// Checks the invariants that hold when everything has healed and settled.
    pub(crate) fn check_leases_at_end(&self) -> Checked {
        self.filter.apply(self.check_idle_return(|_, _| true))?;
        for (id, lease) in &self.leases.leases {
            let is_live = self.is_live_anywhere(*id);
            // Late records of a lease whose revocation a node has forgotten go with the next sync.
            // A difference of fingerprints causes one only after the renewals have stopped.
            if !is_live && !self.lease_clients.leases().is_empty() {
                continue;
            }
            for process in self.alive() {
                let (invariant, problem) = if is_live {
                    (Invariant::RenewedLeaseSurvives, self.find_missing(process, lease))
                } else {
                    (Invariant::EndedLeasesAreFreed, self.find_unfreed(process, *id, lease))
                };
                self.filter.apply(self.lease_result(process, *id, invariant, problem))?;
            }
        }
        Ok(())
    }

    /// Returns true if some running process has the grant of the lease, and a running term.
    pub(super) fn is_live_anywhere(&self, id: LeaseId) -> bool {
        let mut copies = self.leases.leases.get(&id).into_iter().flat_map(|lease| &lease.copies);
        copies.any(|(process, copy)| {
            let me = &self.procs[*process];
            me.alive && copy.stored.is_live(me.node.tables().wall())
        })
    }

    /// Looks for a record that a process has freed, although the process has the grant.
    fn find_lost_record(
        &self,
        process: usize,
        lease: &LeaseHistory,
        copy: &LeaseCopy,
    ) -> Option<String> {
        // A sync that brings a revocation may remove the records before the grant.
        if !copy.stored.has_grant || !lease.revocations.is_empty() {
            return None;
        }
        // A record can arrive long before its grant, and be freed. The sync that first brings the
        // grant may then bring that record later, like a record that the process never had.
        let is_catching_up = || {
            self.procs[process].with_table(self.lease_table(), |t| t.is_consistent()) == Some(false)
        };
        let is_due = |dot: &&Dot| !(copy.freed_before_grant.contains(dot) && is_catching_up());
        let mut gone = copy.had.difference(&copy.stored.records).filter(is_due);
        let lost = gone.find(|dot| !lease.missed.contains(dot) && self.is_current(**dot))?;
        Some(format!("has its grant, but has lost the record {lost:?}"))
    }

    /// Looks for a record that a process shows, although the process lacks the grant.
    fn find_shown_without_grant(&self, process: usize, copy: &LeaseCopy) -> Option<String> {
        if copy.stored.has_grant {
            return None;
        }
        let shown = copy.stored.records.iter().find(|dot| self.shows(process, **dot))?;
        Some(format!("shows the record {shown:?} without its grant"))
    }

    /// Looks for a sign that a process has ended a lease whose term is running there.
    fn find_early_end(
        &self,
        process: usize,
        lease: &LeaseHistory,
        copy: &LeaseCopy,
    ) -> Option<String> {
        if !copy.is_renewed || !lease.revocations.is_empty() {
            return None;
        }
        if !copy.stored.has_grant {
            return Some("has lost its grant during a term".to_string());
        }
        // After a clock was set back, the next garbage collection shows the lease again.
        if copy.has_seen_term_end() {
            return None;
        }
        // A record also expires by the clock of its process, even if that clock is wrong.
        let time = self.procs[process].node.tables().wall();
        let log = &self.oracle.logs[&self.lease_table()];
        let has_expired =
            |dot: Dot| log.find(dot).and_then(|op| op.expires).is_some_and(|at| at <= time);
        let mut records = copy.stored.records.iter().filter(|dot| !has_expired(**dot));
        let hidden = records.find(|dot| !self.shows(process, **dot) && self.is_current(**dot))?;
        Some(format!("hides the record {hidden:?} during a term"))
    }

    /// Looks for a record that a process shows, although the process has a revocation.
    fn find_revoked(
        &self,
        process: usize,
        lease: &LeaseHistory,
        copy: &LeaseCopy,
    ) -> Option<String> {
        let revocation = self.known_revocation(process, lease)?;
        let shown = copy.stored.records.iter().find(|dot| self.shows(process, **dot))?;
        Some(format!("shows the record {shown:?} after the revocation {revocation:?}"))
    }

    /// Looks for a part of a live lease that a process lacks after the heal.
    fn find_missing(&self, process: usize, lease: &LeaseHistory) -> Option<String> {
        let time = self.procs[process].node.tables().wall();
        if !lease.copies.get(&process).is_some_and(|copy| copy.stored.is_live(time)) {
            return Some("is live on another node, but not here".to_string());
        }
        let running = lease.copies.iter().filter(|(holder, _)| self.procs[**holder].alive);
        let mut records: BTreeSet<Dot> = running.flat_map(|(_, copy)| &copy.had).copied().collect();
        // A record that a running process knows as reclaimed counts too, even if all that had the
        // record have ended.
        let is_reclaimed_on = |process: usize, dot: Dot| {
            let table = self.lease_table();
            self.procs[process].with_table(table, |t| t.reclaimed().contains(dot)) == Some(true)
        };
        let is_reclaimed = |dot: &&Dot| self.alive().iter().any(|it| is_reclaimed_on(*it, **dot));
        records.extend(lease.missed.iter().filter(is_reclaimed));
        let is_excused = |dot: Dot| {
            let writer = &self.procs[self.by_incarnation[&dot.origin]];
            !writer.alive && lease.missed.contains(&dot) && self.was_lost_by_restart(lease, dot)
        };
        let mut missing = records.into_iter().filter(|dot| !self.shows(process, *dot));
        let dot = missing.find(|dot| self.is_current(*dot) && !is_excused(*dot))?;
        Some(format!("is live, but its record {dot:?} is not shown"))
    }

    /// Returns true if a node had a record, and then restarted from an older snapshot that has the
    /// lease without that record. The other nodes were right to believe that the node has it.
    fn was_lost_by_restart(&self, lease: &LeaseHistory, record: Dot) -> bool {
        let had_before = |later: usize| {
            let node_index = self.procs[later].node_index;
            let mut earlier = lease.copies.range(..later);
            earlier.any(|(it, copy)| {
                self.procs[*it].node_index == node_index && copy.had.contains(&record)
            })
        };
        lease.copies.iter().any(|(process, copy)| {
            let lacks = copy.had_grant && !copy.had.contains(&record);
            self.procs[*process].has_restored && lacks && had_before(*process)
        })
    }

    /// Looks for entries of an ended lease that a process must have freed by now.
    fn find_unfreed(&self, process: usize, id: LeaseId, lease: &LeaseHistory) -> Option<String> {
        let copy = lease.copies.get(&process).filter(|copy| !copy.stored.is_empty())?;
        // A node forgets a revoked lease after freeing it, and cannot recognise its late records.
        let is_all_late = copy.was_emptied && copy.stored.term.is_none();
        let knows_revocation = copy.had_grant && self.known_revocation(process, lease).is_some();
        // A node that seems dead may be cut off and get the renewals. Then it needs our records.
        let may_be_renewed_elsewhere = self.alive().len() < self.config.nodes
            && self.lease_clients.last_lease != Some(id)
            && (!knows_revocation || is_all_late);
        (!may_be_renewed_elsewhere).then(|| format!("has ended, but {:?} is left", copy.stored))
    }

    /// Checks a write that no client has requested. The only one that is allowed ends a lease whose
    /// record is lost, and comes from a process that does not have the record.
    fn check_unrequested_write(&self, op: &Op) -> Checked {
        let ends_incomplete_lease = self.leases.leases.iter().any(|(id, lease)| {
            let copy = lease.copies.get(&self.by_incarnation[&op.dot.origin]);
            let lacks = |dot: &&Dot| copy.is_some_and(|it| !it.stored.records.contains(dot));
            let mut lacking = lease.missed.iter().filter(lacks);
            is_key_of(*id, &op.key) && lacking.any(|dot| self.may_have_lost(lease, *dot))
        });
        if ends_incomplete_lease && op.value.is_none() {
            return Ok(());
        }
        let what = if is_grant_or_term(&op.key) { "a lease" } else { "a record" };
        let text = format!("changes {what} without a client, by {op:?}");
        let writer = self.by_incarnation[&op.dot.origin];
        Err(self.broken(writer, Invariant::RenewedLeaseSurvives, text))
    }

    /// Checks that a write without a client is not that of the idle node.
    fn check_idle_write(&self, op: &Op) -> Checked {
        let writer = self.by_incarnation[&op.dot.origin];
        if self.lease_clients.idle_node != Some(self.procs[writer].node_index) {
            return Ok(());
        }
        let text = format!("has no clients, but writes {op:?}");
        Err(self.broken(writer, Invariant::IdleNodeChangesNothing, text))
    }

    /// Checks the records that a busy process showed before the idle node returned. A process must
    /// show them if `must_show(process, busy)` is true.
    fn check_idle_return(&self, must_show: impl Fn(usize, usize) -> bool) -> Checked {
        for (busy, id, dot) in self.lease_clients.shown_before_return.iter().copied() {
            // The heal may delay a renewal, for example by a change of the leader.
            if self.leases.leases[&id].copies[&busy].has_timed_out || !self.is_current(dot) {
                continue;
            }
            let lacks = |process: &usize| must_show(*process, busy) && !self.shows(*process, dot);
            for process in self.alive().into_iter().filter(lacks) {
                let text = format!("had the record {dot:?} until the idle node returned");
                self.lease_result(process, id, Invariant::IdleNodeChangesNothing, Some(text))?;
            }
        }
        Ok(())
    }

    /// Returns true if a record may be gone from all nodes although its lease was renewed. Its
    /// holders may have forgotten the renewing node, or have been under memory pressure. Or the
    /// renewing node had the record, and then restarted from an older snapshot.
    fn may_have_lost(&self, lease: &LeaseHistory, record: Dot) -> bool {
        let has_cause = self.config.forgetting
            || self.config.memory_pressure
            || self.procs.iter().any(|process| process.has_restored);
        has_cause && lease.missed.contains(&record)
    }

    fn known_revocation(&self, process: usize, lease: &LeaseHistory) -> Option<Dot> {
        lease.revocations.iter().copied().find(|dot| self.knows(process, self.lease_table(), *dot))
    }

    /// Returns true if a record has not expired, and no client or policy has replaced it.
    fn is_current(&self, record: Dot) -> bool {
        let log = &self.oracle.logs[&self.lease_table()];
        let op = |dot: Dot| log.find(dot).expect("every entry was written");
        !self.oracle.may_be_over(op(record).expires)
            && log.replacers(record).iter().all(|by| op(*by).cause == Cause::GarbageCollection)
    }

    /// Returns true if readers on `process` see a record, alone or as a sibling.
    pub(super) fn shows(&self, process: usize, record: Dot) -> bool {
        let table = self.lease_table();
        let key = &self.oracle.logs[&table].find(record).expect("every entry was written").key;
        let me = &self.procs[process];
        let time = me.node.tables().wall();
        let visible = me.with_table(table, |t| t.visible(key, time)).unwrap_or_default();
        visible.iter().any(|entry| entry.dot == record)
    }

    fn lease_result(
        &self,
        process: usize,
        id: LeaseId,
        invariant: Invariant,
        problem: Option<String>,
    ) -> Checked {
        let Some(problem) = problem else { return Ok(()) };
        Err(self.broken(process, invariant, format!("the lease {id} {problem}")))
    }
}
