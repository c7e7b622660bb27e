//! The sequence of phases in a schedule with leases.
//!
//! The faults of random steps are mostly shorter than a term. So a schedule alternates between
//! random steps and long partitions, in which one side frees the leases that the other side renews.
//! The random steps after a partition play its heal, with further faults in the middle of syncs.
//!
//! A schedule without faults ends with the absence of an idle node instead.

use crate::coverage::Situation;
use crate::fault::Fault;
use crate::violation::Checked;
use crate::world::World;

/// Number of long partitions in a schedule with faults.
const PARTITIONS: usize = 2;

/// Number of rounds for which the clients renew their leases after the nodes have converged.
const AGREED_ROUNDS: usize = 10;

impl World {
    /// Plays a schedule up to its end phase. The cluster must have formed.
    pub(crate) fn play_leases(&mut self) -> Checked {
        self.random_steps(self.config.steps / 3)?;
        if self.config.fault_free {
            return self.idle_absence_with_leases();
        }
        for _ in 0..PARTITIONS {
            if let Some(process) = self.rng.pick(&self.alive()) {
                self.isolate(process);
            }
            let rounds = 5 + self.rng.below(35);
            self.busy_rounds(rounds)?;
            self.network.cut.clear();
            self.random_steps(self.config.steps / 2)?;
        }
        let alive = self.alive();
        if !self.config.restarts_all_at_end && alive.len() == self.config.nodes {
            let process = self.rng.pick(&alive).expect("a cluster has two nodes");
            self.fault(Fault::Crash, &[self.procs[process].node_index]);
            self.crash(process);
        }
        Ok(())
    }

    /// Cuts off or stops one node for longer than every term, while the clients use the other
    /// nodes. Notes the records that the other nodes show before the node returns.
    fn idle_absence_with_leases(&mut self) -> Checked {
        self.rounds(20)?;
        let mut others = self.alive();
        let idle = others.swap_remove(self.rng.below(others.len()));
        let node_index = self.procs[idle].node_index;
        self.lease_clients.idle_node = Some(node_index);
        // All nodes get the last writes of the idle node.
        self.rounds(8)?;
        self.config.fault_free = false;
        self.config.forgetting = self.rng.chance(60);
        self.send_away(idle);
        for _ in 0..4 {
            self.busy_rounds(15)?;
            if self.current[node_index].is_none() && self.rng.chance(40) {
                self.restart(node_index);
            }
            if self.config.forgetting {
                self.forget_all_absent();
            }
        }
        self.rounds(self.config.max_drift as usize / 5)?;
        let busy = others[0];
        for id in self.lease_clients.leases() {
            let Some(copy) = self.leases.leases[&id].copies.get(&busy) else { continue };
            let shown = copy.stored.records.iter().filter(|dot| self.shows(busy, **dot));
            let shown: Vec<_> = shown.map(|dot| (busy, id, *dot)).collect();
            self.lease_clients.shown_before_return.extend(shown);
        }
        if !self.lease_clients.shown_before_return.is_empty() {
            self.cover(Situation::IdleAbsenceWithLeases);
        }
        if self.current[node_index].is_none() {
            self.restart(node_index);
        }
        Ok(())
    }

    /// Plays rounds, each after the step of a random client.
    fn busy_rounds(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            if let Some(process) = self.rng.pick(&self.alive()) {
                self.random_lease_step(process);
            }
            self.settle_step()?;
            self.round()?;
        }
        Ok(())
    }

    /// Plays the part of the leases in one round of the end phase. Returns true if more waiting
    /// cannot change the result of their final checks.
    ///
    /// The clients go on renewing until all nodes have the same writes, and have passed the final
    /// checks for a while. If that never happens, those checks fail at the end. Then all clients
    /// stop, because nodes compare their fingerprints only while nobody writes. Two more leases
    /// are granted and abandoned, and the last must be freed even if a node is dead.
    pub(crate) fn settle_leases(&mut self) -> bool {
        if self.lease_clients.agreed_rounds < AGREED_ROUNDS {
            let table = self.lease_table();
            let seen = |process: usize| self.procs[process].with_table(table, |t| t.seen());
            let is_agreed = self.alive().windows(2).all(|two| seen(two[0]) == seen(two[1]))
                && self.check_leases_at_end().is_ok();
            let rounds = &mut self.lease_clients.agreed_rounds;
            *rounds = if is_agreed { *rounds + 1 } else { 0 };
            return false;
        }
        self.lease_clients.stop();
        self.abandon_last_leases()
            && !self.leases.leases.keys().any(|id| self.is_live_anywhere(*id))
            && self.check_leases_at_end().is_ok()
    }
}
