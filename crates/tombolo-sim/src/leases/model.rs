//! The simulator's own record of each lease: its writes, and its history on each process.
//!
//! The model reads the log of ops and the reference store. It never asks the core whether a lease
//! is live. A lease consists of a *grant*, which is written once, a *term*, which each renewal
//! writes again, and the *records* that its client has written with it.

use crate::coverage::Situation;
use crate::oracle::{Cause, Op};
use crate::tables::SimTable;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Incarnation, LeaseId, Millis};
use tombolo_data::MemoryPressure;

/// All leases of a schedule.
#[derive(Default)]
pub(crate) struct LeaseModel {
    pub(super) leases: BTreeMap<LeaseId, LeaseHistory>,
    /// The ops that nodes have made without a client, and that have not been checked yet.
    pub(super) unchecked: Vec<Op>,
    /// The entries that a process has removed while it was allowed to reclaim them: those of a
    /// lease without its grant, and the hidden records of an owner in `down_under_pressure`.
    freed: BTreeSet<Dot>,
    /// For each process, the records that it has freed without knowing the grant of their lease.
    /// Either the grant had never arrived, or the process had freed the entire lease, and so
    /// forgotten it, before the record arrived.
    freed_without_grant: BTreeMap<usize, BTreeSet<Dot>>,
    /// Each process, with the owners that it has believed to be down during memory pressure.
    down_under_pressure: BTreeSet<(usize, Incarnation)>,
    /// For each process, the values that it stored when they were last read, with their owners.
    values: BTreeMap<usize, BTreeMap<Dot, Incarnation>>,
    /// For each process, the change counter of its store when its entries were last read.
    read_at: BTreeMap<usize, u64>,
}

/// The history of one lease.
#[derive(Default)]
pub(super) struct LeaseHistory {
    grant: Option<Dot>,
    /// The deletes of the grant and the term.
    pub(super) revocations: Vec<Dot>,
    /// The records that one process has freed while another process had the grant, but had never
    /// stored the record. The second process can give the lease back only without these records.
    pub(super) missed: BTreeSet<Dot>,
    /// The records that a process has removed while it did not have the grant.
    removed: BTreeSet<Dot>,
    /// The state on each process that has ever had an entry of the lease.
    pub(super) copies: BTreeMap<usize, LeaseCopy>,
}

/// A lease on one process.
#[derive(Default)]
pub(super) struct LeaseCopy {
    pub(super) stored: StoredEntries,
    /// All records that the process has ever stored.
    pub(super) had: BTreeSet<Dot>,
    /// The records that the process has freed before it first had the grant. A record leaves this
    /// set when it is stored again, and all do when the process loses the grant.
    pub(super) freed_before_grant: BTreeSet<Dot>,
    /// True if the process has freed all entries since it last had the grant.
    pub(super) was_emptied: bool,
    /// True if the process has ever stored the grant.
    pub(super) had_grant: bool,
    /// The end of the latest term that the process has ever stored.
    latest_term: Millis,
    /// True from the moment at which the process has the grant and a running term, until
    /// `latest_term` passes. The loss of an entry does not clear the flag.
    pub(super) is_renewed: bool,
    /// True once the process has seen any term pass before the next one arrived.
    pub(super) has_timed_out: bool,
    /// The latest time that the clock of the process has shown since it first had an entry.
    latest_time: Millis,
}

impl LeaseCopy {
    /// Returns true if the process has seen the latest term pass, whatever its clock shows now.
    pub(super) fn has_seen_term_end(&self) -> bool {
        self.latest_term <= self.latest_time
    }
}

/// The entries of a lease that a process stores now.
#[derive(Default, PartialEq, Debug)]
pub(super) struct StoredEntries {
    pub(super) has_grant: bool,
    /// The end of the latest stored term.
    pub(super) term: Option<Millis>,
    pub(super) records: BTreeSet<Dot>,
}

impl StoredEntries {
    pub(super) fn is_empty(&self) -> bool {
        *self == StoredEntries::default()
    }

    /// Returns true if readers must see the records at `time`.
    pub(super) fn is_live(&self, time: Millis) -> bool {
        self.has_grant && self.term.is_some_and(|end| time < end)
    }
}

/// What a table stores at one moment.
#[derive(Default)]
pub(crate) struct TableReading {
    leases: BTreeMap<LeaseId, StoredEntries>,
    /// All values, with their owners.
    values: BTreeMap<Dot, Incarnation>,
}

impl TableReading {
    pub(crate) fn of(table: &SimTable) -> TableReading {
        let mut found = TableReading::default();
        table.store().each(&mut |key, entry| {
            let Some(value) = entry.value else { return };
            found.values.insert(entry.dot, entry.owner());
            let Some(id) = lease_of(entry.owner()) else { return };
            let stored = found.leases.entry(id).or_default();
            let [grant, term] = id.records();
            if key == grant {
                stored.has_grant = true;
            } else if key == term {
                let end = u64::from_be_bytes(value.try_into().expect("a term is a time"));
                stored.term = stored.term.max(Some(Millis(end)));
            } else {
                stored.records.insert(entry.dot);
            }
        });
        found
    }
}

/// Returns the lease whose record, grant or term belongs to `owner`. `None` for a process.
pub(crate) fn lease_of(owner: Incarnation) -> Option<LeaseId> {
    LeaseId::of_owner(owner).or(LeaseId::of_keeper(owner))
}

impl LeaseModel {
    /// Records an op at the moment at which it is made.
    pub(crate) fn note(&mut self, op: &Op) {
        if let Some(id) = lease_of(op.owner) {
            let lease = self.leases.entry(id).or_default();
            if op.value.is_some() && *op.key == id.records()[0] {
                lease.grant = Some(op.dot);
            }
        }
        let revoked = self.leases.iter_mut().find(|(id, _)| is_key_of(**id, &op.key));
        if let Some((_, lease)) = revoked.filter(|_| op.value.is_none()) {
            lease.revocations.push(op.dot);
        }
        if op.cause == Cause::GarbageCollection
            || op.cause != Cause::Client && is_grant_or_term(&op.key)
        {
            self.unchecked.push(op.clone());
        }
    }

    /// Returns true if some process has rightly reclaimed the entry `dot`. A sync may restore it.
    pub(crate) fn was_freed(&self, dot: Dot) -> bool {
        self.freed.contains(&dot)
    }

    /// Returns true if any process has revoked the lease.
    pub(crate) fn was_revoked(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some_and(|lease| !lease.revocations.is_empty())
    }
}

/// Returns true if `key` is that of the grant or the term of the lease `id`.
pub(super) fn is_key_of(id: LeaseId, key: &[u8]) -> bool {
    id.records().iter().any(|record| record == key)
}

pub(super) fn is_grant_or_term(key: &[u8]) -> bool {
    key.starts_with(&LeaseId::RECORDS)
}

impl World {
    /// Brings the model up to date with all running processes. Call this after every step, because
    /// a term ends without a change of the process.
    pub(crate) fn observe_leases(&mut self) {
        let table = self.lease_table();
        let alive = self.alive();
        let mut has_changed = false;
        // This comes first, because an owner may go down and lose its records in the same step.
        for process in alive.iter().copied() {
            let node = &self.procs[process].node;
            let has_table = self.procs[process].with_table(table, |_| ()).is_some();
            if has_table && node.tables().pressure.get() > MemoryPressure::None {
                let up = node.liveness().up();
                let down = self.by_incarnation.keys().filter(|owner| !up.contains(owner));
                self.leases.down_under_pressure.extend(down.map(|owner| (process, *owner)));
            }
        }
        for process in 0..self.procs.len() {
            for reading in self.procs[process].node.tables().before_writes.take() {
                self.observe_reading(process, reading);
            }
        }
        for process in alive.iter().copied() {
            let me = &self.procs[process];
            let state = me.with_table(table, |t| (t.store().changes, t.last_timestamp().millis()));
            let Some((changes, timestamp)) = state else { continue };
            // A transaction runs at the time of its HLC timestamp, which may be ahead of the clock.
            let time = me.node.tables().wall().max(timestamp);
            if self.leases.read_at.insert(process, changes) != Some(changes) {
                has_changed = true;
                let reading = me.with_table(table, |t| TableReading::of(t)).unwrap_or_default();
                self.read_leases(process, reading);
            }
            for lease in self.leases.leases.values_mut() {
                lease.advance(process, time);
            }
        }
        if has_changed {
            self.leases.leases.values_mut().for_each(|lease| lease.note_missed(&alive));
        }
    }

    /// Adds a state that `process` had in the middle of the present step.
    fn observe_reading(&mut self, process: usize, reading: TableReading) {
        let me = &self.procs[process];
        let timestamp = me.with_table(self.lease_table(), |t| t.last_timestamp().millis());
        let time = me.node.tables().wall().max(timestamp.unwrap_or_default());
        self.read_leases(process, reading);
        self.leases.leases.values_mut().for_each(|lease| lease.advance(process, time));
    }

    fn read_leases(&mut self, process: usize, reading: TableReading) {
        let TableReading { leases: mut found, values } = reading;
        self.note_reclaimed_values(process, &found, values);
        for (id, lease) in &mut self.leases.leases {
            let stored = found.remove(id).unwrap_or_default();
            if stored.is_empty() && !lease.copies.contains_key(&process) {
                continue;
            }
            let copy = lease.copies.entry(process).or_default();
            if copy.had_grant && !copy.stored.has_grant && stored.has_grant {
                self.counts.situations.count(Situation::LeaseRestored);
            }
            if !stored.has_grant {
                let removed = copy.stored.records.difference(&stored.records);
                lease.removed.extend(removed.clone());
                if !copy.had_grant || copy.was_emptied {
                    let freed = self.leases.freed_without_grant.entry(process).or_default();
                    freed.extend(removed.clone());
                }
                if copy.had_grant {
                    copy.freed_before_grant.clear();
                } else {
                    copy.freed_before_grant.extend(removed);
                }
            }
            copy.was_emptied |= copy.had_grant && stored.is_empty();
            copy.was_emptied &= !stored.has_grant;
            copy.freed_before_grant.retain(|dot| !stored.records.contains(dot));
            copy.had.extend(&stored.records);
            copy.had_grant |= stored.has_grant;
            copy.latest_term = copy.latest_term.max(stored.term.unwrap_or_default());
            copy.stored = stored;
        }
        self.note_late_grants(process);
    }

    /// Adds to `freed` the grants that `process` has reclaimed in the step in which they arrived,
    /// so that no reading has them. It may do that only if it has freed a record without its grant,
    /// and that record is at least as new as the reclaimed grant (rule "Client leases").
    fn note_late_grants(&mut self, process: usize) {
        let table = self.lease_table();
        let written =
            |dot: &Dot| Some(self.oracle.logs.get(&table)?.find(*dot)?.timestamp.millis());
        let freed = self.leases.freed_without_grant.get(&process);
        let Some(latest) = freed.into_iter().flatten().filter_map(written).max() else { return };
        let me = &self.procs[process];
        let is_reclaimed =
            |dot: &Dot| me.with_table(table, |t| t.reclaimed().contains(*dot)) == Some(true);
        let model = &mut self.leases;
        let had_grant = |it: &LeaseHistory| it.copies.get(&process).is_some_and(|it| it.had_grant);
        let grants = model.leases.values().filter(|it| !had_grant(it)).filter_map(|it| it.grant);
        model.freed.extend(grants.filter(|it| written(it) <= Some(latest)).filter(is_reclaimed));
    }

    /// Finds the values that have disappeared from `process` since the last call, and adds those
    /// that the process was allowed to reclaim to the model's set `freed`. `leases` and `values`
    /// are what the process stores now.
    fn note_reclaimed_values(
        &mut self,
        process: usize,
        leases: &BTreeMap<LeaseId, StoredEntries>,
        values: BTreeMap<Dot, Incarnation>,
    ) {
        let up = self.procs[process].node.liveness().up();
        let model = &mut self.leases;
        for (dot, owner) in model.values.remove(&process).unwrap_or_default() {
            let may_reclaim = match lease_of(owner) {
                Some(id) => leases.get(&id).is_none_or(|stored| !stored.has_grant),
                None => {
                    !up.contains(&owner) && model.down_under_pressure.contains(&(process, owner))
                }
            };
            if may_reclaim && !values.contains_key(&dot) {
                model.freed.insert(dot);
            }
        }
        model.values.insert(process, values);
    }
}

impl LeaseHistory {
    /// Notes whether the lease is live on `process` at `time`.
    fn advance(&mut self, process: usize, time: Millis) {
        let Some(copy) = self.copies.get_mut(&process) else { return };
        let is_live = copy.stored.is_live(time);
        let is_over = copy.latest_term <= time;
        copy.has_timed_out |= is_over && copy.latest_term > Millis(0);
        copy.is_renewed = is_live || copy.is_renewed && !is_over;
        copy.latest_time = copy.latest_time.max(time);
    }

    fn note_missed(&mut self, alive: &[usize]) {
        let copies = alive.iter().filter_map(|process| self.copies.get(process));
        for copy in copies.filter(|copy| copy.stored.has_grant) {
            self.missed.extend(self.removed.difference(&copy.had));
        }
    }
}
