//! Long absences of one node from a database.
//!
//! A node that no client writes to must change nothing, however long it is away. For example, node
//! C is cut off while the key `k0` has a short TTL. A client of node A then sends `PERSIST k0`. C
//! sees the key expire and frees it, but must not delete it on A when it returns.
//!
//! This module also plays a heal while the nodes are at their memory limit.

use crate::clients::{ClientBatch, SendMode};
use crate::coverage::Situation;
use crate::fault::Fault;
use crate::reference::Content;
use crate::violation::{Checked, Invariant};
use crate::world::World;

/// Number of rounds in which the clients of the other nodes write.
const BUSY_ROUNDS: usize = 30;

impl World {
    /// Gives all keys of a healthy cluster a short TTL, and cuts off or stops one node for longer
    /// than that. Records what the other nodes show before the node returns.
    pub(crate) fn idle_absence(&mut self) -> Checked {
        self.cover(Situation::IdleAbsence);
        self.rounds(20)?;
        let mut busy = self.alive();
        let idle = busy.swap_remove(self.rng.below(busy.len()));
        let node_index = self.procs[idle].node_index;
        let keys: Vec<String> = self.clients.workload.keys().map(str::to_string).collect();
        for key in &keys {
            let deadline = self.refresh_time(busy[0]).0 + 150 + self.rng.below(200) as u64;
            self.send_line(busy[0], &format!("PEXPIREAT {key} {deadline}"))?;
        }
        self.rounds(6)?;
        self.config.fault_free = false;
        self.config.forgetting = self.rng.chance(50);
        self.send_away(idle);
        for _ in 0..BUSY_ROUNDS {
            let process = self.rng.pick(&busy).expect("a cluster has two nodes");
            let key = self.clients.workload.any_key(&mut self.rng);
            let later = self.refresh_time(process).0 + 100_000;
            match self.rng.below(12) {
                0 | 1 => self.send_line(process, &format!("PERSIST {key}"))?,
                2 | 3 => self.send_line(process, &format!("PEXPIREAT {key} {later}"))?,
                4 => self.send_line(process, &format!("DEL {key}"))?,
                5 if self.current[node_index].is_none() => self.restart(node_index),
                6 if self.config.forgetting => self.forget_all_absent(),
                _ => self.random_client_step(process),
            }
            self.settle_step()?;
            self.round()?;
        }
        // Wait until all short TTLs have passed, and every node has freed the expired keys.
        self.rounds(30 + self.config.max_drift as usize / 2)?;
        let time = self.refresh_time(busy[0]).0;
        self.clients.without_idle_node = Some(self.shown_at(busy[0], time).content);
        if self.current[node_index].is_none() {
            self.restart(node_index);
        }
        Ok(())
    }

    /// Lets clients write on both sides of a partition, and heals it while the memory limit
    /// applies.
    pub(crate) fn heal_at_the_limit(&mut self) -> Checked {
        let Some(away) = self.rng.pick(&self.alive()) else { return Ok(()) };
        self.isolate(away);
        for round in 0..3 * BUSY_ROUNDS {
            if round == 2 * BUSY_ROUNDS {
                self.network.cut.clear();
            }
            if let Some(process) = self.rng.pick(&self.alive()) {
                self.random_client_step(process);
            }
            self.settle_step()?;
            self.round()?;
        }
        Ok(())
    }

    /// Takes a process away: cuts it off, or stops it after a snapshot. If its node restarts, the
    /// new process is still cut off.
    pub(crate) fn send_away(&mut self, idle: usize) {
        let node_index = self.procs[idle].node_index;
        if self.rng.chance(50) {
            return self.isolate(idle);
        }
        self.config.snapshots = true;
        (0..50).for_each(|_| self.random_snapshot_step(idle));
        if self.rng.chance(50) {
            self.fault(Fault::Leave, &[node_index]);
            self.leave(idle);
            while self.drain_one() {}
        } else {
            self.fault(Fault::Crash, &[node_index]);
            self.crash(idle);
        }
        (0..self.config.nodes)
            .filter(|other| *other != node_index)
            .for_each(|it| self.reject(node_index, it));
    }

    /// Makes every process forget the nodes that it knows to be down.
    pub(crate) fn forget_all_absent(&mut self) {
        for process in self.alive() {
            (0..self.config.nodes).for_each(|node_index| _ = self.forget(process, node_index));
        }
    }

    fn send_line(&mut self, process: usize, line: &str) -> Checked {
        let commands = vec![line.split(' ').map(str::to_string).collect()];
        self.send_batch(
            process,
            ClientBatch { mode: SendMode::Pipeline, commands, watch: None, proposed: None },
        );
        self.settle_step()
    }

    pub(crate) fn rounds(&mut self, count: usize) -> Checked {
        (0..count).try_for_each(|_| self.round())
    }

    /// Checks that the return of the idle node has changed nothing. `shown` is what `process` shows
    /// at `time`, after the return.
    pub(super) fn check_idle_absence(&self, process: usize, shown: &Content, time: u64) -> Checked {
        let expected = self.clients.without_idle_node.as_ref().map(|content| content.at(time));
        let Some(expected) = expected.filter(|expected| expected != shown) else { return Ok(()) };
        let text = format!("shows {shown:?} after the return, and showed {expected:?} before");
        Err(self.broken(process, Invariant::IdleNodeChangesNothing, text))
    }
}
