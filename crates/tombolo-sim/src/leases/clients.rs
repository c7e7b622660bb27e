//! The clients of a schedule with leases.
//!
//! Each client has one lease, and renews it after a third of its term. The client prefers one
//! process, and tries the others if that process refuses, as a connection pool does. So during a
//! partition, a lease is usually renewed on one side only.

use crate::coverage::Situation;
use crate::oracle::Cause;
use crate::tables::PlannedWrite;
use crate::world::World;
use std::time::Duration;
use tombolo_core::{Dot, Incarnation, LeaseId, TableId};
use tombolo_data::time::moment;
use tombolo_data::{MemoryPressure, Order, Transaction, TransactionError};

/// The user that all clients log in as.
const USER: u64 = 0;

/// Largest number of clients that renew their leases at the same time.
const MAX_CLIENTS: usize = 4;

/// The lengths of terms, in milliseconds. A round of the simulator takes 10.
const TERMS: [u64; 5] = [40, 90, 90, 200, 400];

/// The clients that renew their leases, and what the checks need to know about an idle node and
/// about the end phase.
#[derive(Default)]
pub(crate) struct LeaseClients {
    clients: Vec<LeaseClient>,
    /// The node that no client may use any more.
    pub(super) idle_node: Option<usize>,
    /// The records that a process showed just before the idle node returned, with their leases.
    pub(super) shown_before_return: Vec<(usize, LeaseId, Dot)>,
    /// The first of the two leases that are granted and abandoned in the end phase.
    next_to_last_lease: Option<LeaseId>,
    /// The second of those leases. No node that is down can know it.
    pub(super) last_lease: Option<LeaseId>,
    /// Number of consecutive rounds of the end phase in which all nodes have agreed on the leases.
    pub(super) agreed_rounds: usize,
}

#[derive(Clone, Copy)]
struct LeaseClient {
    lease: LeaseId,
    /// Length of a term, in milliseconds.
    term: u64,
    /// The process that the client tries first.
    process: usize,
    /// The true time of the next renewal.
    renews_at: u64,
}

impl LeaseClients {
    /// Returns the leases that are being renewed.
    pub(super) fn leases(&self) -> Vec<LeaseId> {
        self.clients.iter().map(|client| client.lease).collect()
    }

    /// Makes all clients abandon their leases.
    pub(super) fn stop(&mut self) {
        self.clients.clear();
        self.shown_before_return.clear();
    }
}

impl World {
    /// Returns the only table of a schedule with leases.
    pub(crate) fn lease_table(&self) -> TableId {
        TableId::of(&World::table_name(0))
    }

    /// Takes the step of a random client. Most steps go to `process`.
    pub(crate) fn random_lease_step(&mut self, process: usize) {
        self.renew_due_leases();
        if self.lease_clients.idle_node == Some(self.procs[process].node_index) {
            return;
        }
        let number = self.rng.below(MAX_CLIENTS);
        let Some(client) = self.lease_clients.clients.get(number).copied() else {
            return self.add_lease_client(process);
        };
        match self.rng.below(50) {
            0..10 => self.write_with_lease(process, client.lease),
            10..20 => self.write_with_lease(client.process, client.lease),
            20..25 => self.lease_clients.clients[number].process = process,
            25..27 => {
                self.lease_transaction(process, None, |it| it.revoke_lease(USER, client.lease));
                // Another part of the application may go on renewing, on another side.
                if self.rng.chance(50) {
                    self.lease_clients.clients.remove(number);
                }
            }
            27 => _ = self.lease_clients.clients.remove(number),
            28..30 if self.config.memory_pressure => {
                let pressure =
                    if self.rng.chance(50) { MemoryPressure::High } else { MemoryPressure::None };
                self.procs[process].node.tables().pressure.set(pressure);
            }
            // Short steps of the garbage collection let syncs meet a lease that is half freed.
            28..42 => self.collect_garbage(process, 2),
            _ => self.random_write(process),
        }
    }

    /// Lets each client renew its lease if that is due. A client whose lease is live nowhere stops.
    pub(crate) fn renew_due_leases(&mut self) {
        for mut client in std::mem::take(&mut self.lease_clients.clients) {
            if client.renews_at <= self.now {
                let mut processes = [client.process].into_iter().chain(self.alive());
                let renew = |it: &mut Transaction<'_>| it.renew_lease(USER, client.lease);
                match processes.find(|at| self.lease_transaction(*at, None, renew).is_some()) {
                    Some(process) => {
                        client.process = process;
                        client.renews_at = self.now + client.term / 3;
                    }
                    None if !self.is_live_anywhere(client.lease) => continue,
                    None => {}
                }
            }
            self.lease_clients.clients.push(client);
        }
    }

    /// Grants and abandons two leases, one after the other. Returns false until it has done so.
    ///
    /// A process notes the absence of a node only from its first lease on, so it must assume that a
    /// dead node knows that lease. No dead node can know the second lease.
    pub(super) fn abandon_last_leases(&mut self) -> bool {
        if self.lease_clients.last_lease.is_some() {
            return true;
        }
        let Some(process) = self.rng.pick(&self.alive()) else { return true };
        match self.lease_clients.next_to_last_lease {
            None => self.lease_clients.next_to_last_lease = self.grant_and_write(process, 100),
            Some(lease) if self.is_live_anywhere(lease) => {}
            Some(_) => self.lease_clients.last_lease = self.grant_and_write(process, TERMS[0]),
        }
        if self.lease_clients.last_lease.is_some() && self.alive().len() < self.config.nodes {
            self.cover(Situation::LeaseBesideDeadNode);
        }
        false
    }

    fn add_lease_client(&mut self, process: usize) {
        let term = TERMS[self.rng.below(TERMS.len())];
        if let Some(lease) = self.grant_and_write(process, term) {
            let renews_at = self.now + term / 3;
            self.lease_clients.clients.push(LeaseClient { lease, term, process, renews_at });
        }
    }

    fn grant_and_write(&mut self, process: usize, term: u64) -> Option<LeaseId> {
        let term = Duration::from_millis(term);
        let lease = self.lease_transaction(process, None, |it| it.grant_lease(USER, term))?;
        self.write_with_lease(process, lease);
        Some(lease)
    }

    /// Writes a key that other clients write too, or a key that nobody will overwrite.
    fn write_with_lease(&mut self, process: usize, lease: LeaseId) {
        let PlannedWrite { mut key, value, expires, .. } = self.draw_write(process);
        if value.is_some() && self.rng.chance(60) {
            key = [b'z', self.counts.ops as u8].into();
        }
        self.lease_transaction(process, Some(lease.owner()), |transaction| {
            transaction.with_lease(USER, lease, |transaction| match &value {
                Some(value) => transaction.put(&key, value, expires.map(moment)),
                None => transaction.delete_owned(&key).map(drop),
            })
        });
    }

    /// Runs and commits a transaction of a client of `process`. `owner` must own the new records.
    /// Returns `None` if the process is not available to clients, or refuses.
    fn lease_transaction<R>(
        &mut self,
        process: usize,
        owner: Option<Incarnation>,
        run: impl FnOnce(&mut Transaction<'_>) -> Result<R, TransactionError>,
    ) -> Option<R> {
        let table = self.lease_table();
        let me = &self.procs[process];
        let is_idle = self.lease_clients.idle_node == Some(me.node_index);
        if !me.alive || !me.writable.contains(&table) || is_idle {
            return None;
        }
        let (result, _) = self.with_writer(process, table, (Cause::Client, owner), |writer| {
            let mut transaction = writer.begin();
            let result = run(&mut transaction).ok()?;
            writer.commit(transaction.finish(), Order::Table).ok().map(|_| result)
        })?;
        // The next transaction of this step may already replace what this one has written.
        self.observe_leases();
        result
    }

    /// Does up to `steps` steps of freeing the leases that have ended, as the engine does.
    pub(crate) fn free_ended_leases(&mut self, process: usize, steps: usize) {
        let table = self.lease_table();
        let me = &self.procs[process];
        if !me.writable.contains(&table)
            || me.with_table(table, |t| t.needs_lease_gc()) != Some(true)
        {
            return;
        }
        for step in 0..steps {
            assert!(step < 10_000, "the garbage collection of leases never ends");
            let done = self.with_writer(process, table, (Cause::GarbageCollection, None), |it| {
                it.collect_garbage()
            });
            if !done.is_some_and(|(progress, _)| progress.has_more) {
                return;
            }
        }
    }
}
