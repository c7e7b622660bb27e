//! The rarer random steps: crashes, restarts, wrong clocks, full queues, and commands of operators.
//! `schedule.rs` chooses the frequent steps.

use crate::coverage::Situation;
use crate::fault::Fault;
use crate::network::{Channel, FRAME_CLASSES};
use crate::world::World;
use tombolo_core::Event;

/// Shortest delay, in milliseconds, at which the receiver considers the sender unresponsive.
const UNRESPONSIVE_AFTER: u64 = 45;

impl World {
    pub(crate) fn random_other_fault(&mut self, process: usize) {
        let peers = self.network.peers(process);
        let peer = self.rng.pick(&peers);
        // The ranges are weights. Each fault must occur within 1,500 schedules, or `sweep` fails.
        match self.rng.below(20) {
            0..2 => self.end_or_restart(),
            16..18 => self.random_operator_step(process),
            19 if self.config.duplicate_names => self.start_duplicate(),
            18..20 => self.random_link_loss(),
            2..5 => {
                if let Some(peer) = peer {
                    // The kernel has taken some of the ops already, and these still arrive.
                    let kept = self.rng.below(8);
                    self.overflow(process, peer, kept);
                }
            }
            5..7 => {
                let bound = self.config.clock_bound();
                let node_index = self.procs[process].node_index;
                // Stay within the error bound of a correct clock. `toggle_wrong_clock` simulates
                // wrong clocks.
                self.clocks[node_index].offset = self.rng.between(-bound, bound);
                self.fault(Fault::ClockJump, &[node_index]);
            }
            7..9 => self.random_delay(process),
            9..11 => {
                if self.procs[process].discovered {
                    self.random_pause(process);
                } else {
                    self.discover(process);
                }
            }
            11..14 => {
                if let Some(peer) = peer.filter(|peer| self.procs[*peer].alive) {
                    self.drop_link(process, peer);
                }
            }
            _ => {
                let broken = self.broken_ends();
                if let Some((process, peer)) = self.rng.pick(&broken) {
                    self.close_end(process, peer);
                }
            }
        }
    }

    /// Plays a random operator: alters a table, forgets a node, or decides a blocked merge.
    fn random_operator_step(&mut self, process: usize) {
        if self.config.altering && self.rng.chance(70) {
            return self.random_alter(process);
        }
        if self.config.forgetting && self.rng.chance(50) {
            let node_index = self.rng.below(self.config.nodes);
            self.forget(process, node_index);
            return;
        }
        let number = self.rng.below(self.config.tables.len());
        let choose = self.rng.chance(50);
        self.decide_merge(process, &World::table_name(number), choose);
    }

    /// Makes the clock of a random machine jump, or corrects the wrong clock. Only one clock is
    /// wrong at a time, because several wrong clocks that agree cannot be told from correct ones.
    pub(crate) fn toggle_wrong_clock(&mut self) {
        let wrong = self.clocks.iter().position(|clock| clock.wrong != 0);
        let node_index = wrong.unwrap_or_else(|| self.rng.below(self.config.nodes));
        let max_drift = self.config.max_drift as i64;
        let distance = self.rng.between(2 * max_drift, 4 * max_drift + 400);
        let jump = if self.rng.chance(40) { -distance } else { distance };
        self.clocks[node_index].wrong = if wrong.is_some() { 0 } else { jump };
        self.fault(Fault::WrongClock, &[node_index]);
    }

    /// Starts a second process with a node's name while the first one is still running, unaware of
    /// the second.
    fn start_duplicate(&mut self) {
        let node_index = self.rng.below(self.config.nodes);
        if self.current[node_index].is_some() {
            self.fault(Fault::DuplicateName, &[node_index]);
            self.cover(Situation::DuplicateNames);
            self.bring_up(node_index);
        }
    }

    /// Breaks the links of two nodes and opens them again, before any failure detector notices.
    pub(crate) fn random_link_loss(&mut self) {
        let alive = self.alive();
        let (Some(a), Some(b)) = (self.rng.pick(&alive), self.rng.pick(&alive)) else { return };
        let up = self.network.up(a, b).is_some() && self.network.up(b, a).is_some();
        if up && !self.is_cut(self.procs[a].node_index, self.procs[b].node_index) {
            self.fault(Fault::BriefLinkLoss, &[self.procs[a].node_index, self.procs[b].node_index]);
            self.close_end(a, b);
            self.close_end(b, a);
            self.now += self.rng.below(4) as u64;
            self.replace_link(a, b);
        }
    }

    /// Cuts a process off from all others, and lets both sides notice at once. Each side then soon
    /// has its own leader, which single random cuts seldom cause.
    pub(crate) fn isolate(&mut self, process: usize) {
        let cut = if self.rng.chance(50) { World::reject } else { World::cut };
        for peer in self.network.peers(process) {
            cut(self, self.procs[process].node_index, self.procs[peer].node_index);
            for (end, other) in [(process, peer), (peer, process)] {
                self.drop_link(end, other);
            }
        }
    }

    /// Breaks a link without a cause. One end notices at once, the other later.
    fn drop_link(&mut self, process: usize, peer: usize) {
        if self.network.up(process, peer).is_some() {
            self.close_end(process, peer);
        }
    }

    /// Blocks one queue to a random peer for a while.
    pub(crate) fn random_delay(&mut self, process: usize) {
        let Some(peer) = self.rng.pick(&self.network.peers(process)) else { return };
        // `Pieces` is the last frame class.
        let class = FRAME_CLASSES
            [self.rng.below(FRAME_CLASSES.len() - usize::from(!self.config.separate_pieces))];
        let until = self.now + self.rng.below(60) as u64;
        let channel = Channel { from: process, to: peer, class };
        if let Some(queue) = self.network.queue_mut(channel) {
            queue.blocked_until = until;
            self.fault(
                Fault::Delay,
                &[self.procs[process].node_index, self.procs[peer].node_index],
            );
            if until >= self.now + UNRESPONSIVE_AFTER && self.procs[peer].alive {
                self.fault(
                    Fault::UnresponsivePeer,
                    &[self.procs[peer].node_index, self.procs[process].node_index],
                );
                self.set_unresponsive(peer, process, true);
                // In half of these cases, the sender believes that its own process was suspended
                // for that time.
                if until.is_multiple_of(2) {
                    self.event(process, Event::Woken { paused: until - self.now });
                }
            }
        }
    }

    fn end_or_restart(&mut self) {
        if !self.config.crashes {
            // Nodes that have not been started yet still join the cluster.
            return self.restart_any_node();
        }
        if self.config.snapshots && self.rng.chance(15) {
            return self.stop_all();
        }
        let node_index = self.rng.below(self.config.nodes);
        match self.current[node_index] {
            // Keep the last process running: only `stop_all` crashes that one.
            Some(process) if self.alive().len() > 1 => {
                if self.rng.chance(15) {
                    self.fault(Fault::Leave, &[node_index]);
                    self.leave(process);
                } else {
                    self.fault(Fault::Crash, &[node_index]);
                    self.crash(process);
                }
            }
            Some(_) => {}
            None => self.restart(node_index),
        }
    }

    /// Crashes a process, and restarts its node at once. Does nothing if a newer process of that
    /// node is running.
    pub(crate) fn replace(&mut self, process: usize) {
        let node_index = self.procs[process].node_index;
        if self.current[node_index] == Some(process) {
            self.fault(Fault::Crash, &[node_index]);
            self.crash(process);
            self.restart(node_index);
        }
    }

    /// Crashes every process at once, and starts some nodes again. Only the data on their disks
    /// survives.
    fn stop_all(&mut self) {
        self.cover(Situation::AllStopped);
        for process in self.alive() {
            self.fault(Fault::Crash, &[self.procs[process].node_index]);
            self.crash(process);
        }
        for node_index in 0..self.config.nodes {
            // At least one node starts again.
            if node_index == 0 || self.rng.chance(70) {
                self.restart(node_index);
            }
        }
    }

    pub(crate) fn restart_any_node(&mut self) {
        let down = (0..self.config.nodes).find(|node_index| self.current[*node_index].is_none());
        if let Some(node_index) = down {
            self.restart(node_index);
        }
    }

    /// Starts a node that is not running, for the first time or again.
    pub fn restart(&mut self, node_index: usize) {
        if self.procs.iter().any(|process| process.node_index == node_index) {
            self.fault(Fault::Restart, &[node_index]);
        }
        self.bring_up(node_index);
    }
}
