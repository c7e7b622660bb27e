//! The end phase of a schedule: all faults are repaired, and the cluster must converge in bounded
//! time.
//!
//! The simulator heals the network, resumes paused tables, corrects the clocks, and in most
//! schedules restarts the nodes that are down. It then plays rounds until nothing changes any more,
//! and checks the final invariants. If the cluster does not settle within `SETTLE_ROUNDS`, those
//! checks fail, and so report the liveness bug.

use crate::coverage::Situation;
use crate::invariant::{check, check_end, is_settled};
use crate::network::Channel;
use crate::process::Process;
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::Policy;

/// Number of rounds, each of ten milliseconds, in which the cluster must settle. It is several
/// times the sum of the longest pauses between dials, reports and syncs.
const SETTLE_ROUNDS: usize = 1_200;

/// Number of rounds after which an operator decides the blocked merges.
const OPERATOR_ROUNDS: usize = 100;

/// Largest number of frames in a round. A scan of the production store has 256 steps, each of which
/// may send a frame, and a dozen nodes sync with each other.
const MAX_FRAMES_PER_ROUND: usize = 100_000;

impl World {
    /// Marks the end of the faults, and gives every sync the memory that it needs.
    fn begin_end_phase(&mut self) {
        self.in_end_phase = true;
        self.procs.iter().for_each(|process| process.node.tables().limit.set(None));
    }

    /// Repairs all faults, lets time pass until the cluster has settled, and checks the final
    /// invariants.
    pub fn settle(&mut self) -> Checked {
        self.begin_end_phase();
        if !self.network.cut.is_empty() {
            let filter = self.filter;
            filter.apply(self.await_leaders())?;
        }
        self.network.cut.clear();
        for node_index in 0..self.config.nodes {
            if self.current[node_index].is_none() && self.config.restarts_all_at_end {
                self.restart(node_index);
            }
        }
        for process in self.alive() {
            // An operator stops the older of two processes with the same node name, because every
            // peer that is linked to the older one refuses the newer one.
            let is_duplicate = self.current[self.procs[process].node_index] != Some(process);
            if is_duplicate {
                self.crash(process);
                continue;
            }
            // No peer refuses the process's name any more, so clear that state, as a timeout would
            // in production.
            self.notify_name_taken(process, false);
            if !self.procs[process].discovered {
                self.discover(process);
            }
        }
        for process in self.alive() {
            for table in self.procs[process].paused.clone().into_keys() {
                self.unpause(process, table);
            }
        }
        self.ensure_database();
        let mut wrong = 0;
        for clock in &mut self.clocks {
            wrong = wrong.max(clock.wrong.unsigned_abs());
            clock.wrong = 0;
        }
        self.trace.record(self.now, &[], || "everything is healed".to_string());
        // Wait long enough for every expired record to be removed.
        let earliest = self.now + 150 + 2 * self.config.max_drift + wrong;
        // Number of consecutive rounds in which the cluster was settled.
        let mut quiet = 0;
        for round in 1..=SETTLE_ROUNDS {
            self.round()?;
            self.forget_dropped();
            if round % OPERATOR_ROUNDS == 0 {
                self.decide_blocked_merges();
            }
            let is_quiet = self.now > earliest && self.has_settled();
            quiet = if is_quiet { quiet + 1 } else { 0 };
            // Require two settled rounds: a single one may fall between two messages.
            if quiet == 2 {
                break;
            }
        }
        self.note_conflict_logs();
        self.pull_all();
        // Check all records once more, in case a change has escaped their summary.
        self.procs.iter_mut().for_each(|process| process.checked.clear());
        self.dirty.extend(self.alive());
        check(self)?;
        // These come first, because they name the cause of a difference between two nodes.
        if self.config.leases {
            self.check_leases_at_end()?;
        }
        check_end(self)?;
        if self.config.database { self.check_database_at_end() } else { Ok(()) }
    }

    /// Creates the database again if it ended with its last process, before the others heard of it.
    fn ensure_database(&mut self) {
        let Some(first) = self.alive().first().copied() else { return };
        let has_none = |process: &usize| self.procs[*process].node.tables().ids().is_empty();
        let needs_table = self.config.database || self.config.leases;
        if needs_table && self.alive().iter().all(has_none) {
            self.create(first, 0);
        }
    }

    /// Returns true if more waiting cannot change the result of the final checks. Call this once
    /// in each round, because it also lets the clients of leases take their last steps.
    fn has_settled(&mut self) -> bool {
        (!self.config.leases || self.settle_leases())
            && is_settled(self)
            && self.is_database_settled()
    }

    fn is_database_settled(&self) -> bool {
        !self.config.database || self.check_garbage().is_ok()
    }

    fn note_conflict_logs(&mut self) {
        let noted = |process: &Process| {
            let tables = process.node.tables();
            let entries = |id| tables.with_table(id, |t| t.conflict_log().noted()).unwrap_or(0);
            tables.ids().into_iter().any(|id| entries(id) > 0)
        };
        if self.procs.iter().any(noted) {
            self.cover(Situation::ConflictLogged);
        }
    }

    /// Decides about the merges that wait for an operator, on one node at a time.
    fn decide_blocked_merges(&mut self) {
        for process in self.alive() {
            for number in 0..self.config.tables.len() {
                let name = World::table_name(number);
                let table = self.table_id(process, number);
                let table_config = self.procs[process].node.tables().config_of(table);
                // `larger_side_wins` has to decide without an operator.
                let by_itself = table_config.is_none_or(|d| d.policy == Policy::LargerSideWins);
                let choose = self.rng.chance(30);
                if !by_itself && self.decide_merge(process, &name, choose) {
                    return;
                }
            }
        }
    }

    /// Lets ten milliseconds pass: every node gets a tick, and all frames in transit arrive.
    pub fn round(&mut self) -> Checked {
        self.now += 10;
        if self.config.leases {
            self.renew_due_leases();
        }
        for process in self.alive() {
            self.tick(process, None);
            self.settle_step()?;
            self.collect_garbage(process, usize::MAX);
            self.settle_step()?;
        }
        self.drain()
    }

    /// Delivers all frames that are not blocked, in random order.
    pub fn drain(&mut self) -> Checked {
        for _ in 0..MAX_FRAMES_PER_ROUND {
            if !self.drain_one() {
                return Ok(());
            }
            self.settle_step()?;
        }
        let text = format!(
            "{MAX_FRAMES_PER_ROUND} frames arrived at one moment, and more are on their way"
        );
        Err(Violation { invariant: Invariant::MessagesQuiesce, involved: Vec::new(), text })
    }

    /// Plays one pending event that is not blocked. Returns false if there is none.
    pub fn drain_one(&mut self) -> bool {
        if let Some((process, peer)) = self.broken_ends().first() {
            self.close_end(*process, *peer);
            return true;
        }
        if !self.pending_dials.is_empty() {
            self.resolve_dial(0);
            return true;
        }
        if let Some((process, peer)) = self.drained().first() {
            self.resume(*process, *peer);
            return true;
        }
        let mut ready: Vec<Channel> = Vec::new();
        let procs = &self.procs;
        self.network.ready(self.now, |process| procs[process].node_index, &mut ready);
        let pending_responses = self.pending_responses();
        // The one extra choice, beyond frames and responses, stands for finishing a sync.
        let choice = self.rng.below(ready.len() + pending_responses.len() + 1);
        if choice < ready.len() {
            self.deliver(ready[choice], 5);
            return true;
        }
        if let Some((process, to)) = pending_responses.get(choice - ready.len()) {
            self.respond_step(*process, *to);
            return true;
        }
        let finished = self.alive().into_iter().any(|process| self.finish(process));
        finished || !ready.is_empty() || !pending_responses.is_empty()
    }
}
