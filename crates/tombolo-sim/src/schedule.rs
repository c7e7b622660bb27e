//! The random part of a schedule: starts the nodes, and chooses each next step.
//!
//! [`World::step`] has the weights. About a fifth of the steps are writes, and over a third deliver
//! frames. Most others advance a sync, a tick or a dial, and about one in twenty injects a fault.
//! [`World::settle_step`] follows each step, and checks the invariants.

use crate::config::{Config, random_alteration};
use crate::fault::Fault;
use crate::invariant::{check, is_settled};
use crate::network::Channel;
use crate::tables::PlannedWrite;
use crate::violation::Checked;
use crate::world::World;
use tombolo_core::{Event, Kind, TableConfig};

/// Number of rounds in which a cluster without faults must form.
const WARM_UP_ROUNDS: usize = 40;

impl World {
    /// Starts the nodes, and plays the random steps.
    pub fn play(&mut self) -> Checked {
        self.set_up();
        if self.config.database || self.config.leases {
            self.warm_up()?;
        }
        if self.config.leases {
            return self.play_leases();
        }
        self.random_steps(self.config.steps)?;
        // Only plain tables get a blackout: after an alteration or a drop, the state depends on
        // more than the snapshots.
        let Config { snapshots, altering, config_mismatches, dropping, .. } = self.config;
        let is_plain = !(altering || config_mismatches || dropping || self.config.toggles_zonal);
        let Config { fault_free, expiry, streams, memory_pressure, .. } = self.config;
        if fault_free && expiry && !streams && !memory_pressure && self.rng.chance(70) {
            return self.idle_absence();
        }
        if memory_pressure && !fault_free && self.rng.chance(50) {
            return self.heal_at_the_limit();
        }
        if snapshots && is_plain && self.rng.chance(50) { self.black_out() } else { Ok(()) }
    }

    /// Plays `count` random steps, and checks the invariants after each.
    pub(crate) fn random_steps(&mut self, count: usize) -> Checked {
        (0..count).try_for_each(|_| {
            self.step();
            self.settle_step()
        })
    }

    /// Ends a step: executes waiting requests, stops superseded processes, and checks the
    /// invariants.
    pub fn settle_step(&mut self) -> Checked {
        self.counts.steps += 1;
        for process in self.alive() {
            self.serve_all(process);
            self.delete_overtaken(process);
        }
        for process in self.alive() {
            // In production a superseded process stops itself. Here the simulator must stop it.
            if self.procs[process].superseded {
                self.crash(process);
            }
        }
        self.random_watcher_step();
        let filter = self.filter;
        filter.apply(self.violation.take().map_or(Ok(()), Err))?;
        if self.config.leases {
            self.observe_leases();
            self.check_leases()?;
        }
        check(self)?;
        if self.config.database { filter.apply(self.check_database()) } else { Ok(()) }
    }

    /// Lets the nodes that have started form a cluster, so that clients can write from the first
    /// step on.
    fn warm_up(&mut self) -> Checked {
        self.alive().into_iter().for_each(|process| self.discover(process));
        for _ in 0..WARM_UP_ROUNDS {
            self.round()?;
            if is_settled(self) && self.procs[0].writable.contains(&self.database()) {
                return Ok(());
            }
        }
        assert!(!self.config.fault_free, "a cluster without faults does not form");
        Ok(())
    }

    fn set_up(&mut self) {
        if let Some(node_index) = self.config.slow {
            self.fault(Fault::SlowPeer, &[node_index]);
        }
        for node_index in 0..self.config.nodes {
            let bound = self.config.clock_bound();
            self.clocks[node_index].offset = self.rng.between(-bound, bound);
            if self.rng.chance(30) {
                self.clocks[node_index].drift = self.rng.between(-20, 20);
                self.fault(Fault::ClockDrift, &[node_index]);
            }
            // Two nodes always start, because one alone would test nothing.
            let starts_all =
                self.config.is_large_cluster() || self.config.fault_free || self.config.leases;
            if node_index < 2 || starts_all || self.rng.chance(60) {
                self.bring_up(node_index);
            }
        }
    }

    /// Starts a node. It creates some of the tables, and learns of the others from its peers.
    pub fn bring_up(&mut self, node_index: usize) {
        // Read the list of dropped tables first, because the first step of the new process
        // overwrites it on disk.
        let dropped = self.disks.dropped.get(&node_index).cloned().unwrap_or_default();
        let process = self.start(node_index);
        if self.config.snapshots {
            self.start_from_disk(process, dropped);
        }
        for number in 0..self.config.tables.len() {
            if self.rng.chance(60) || node_index == 0 {
                self.random_create(process, number);
            }
        }
        if self.rng.chance(70) {
            self.discover(process);
        } else {
            self.fault(Fault::LateDiscovery, &[node_index]);
            if self.rng.chance(50) {
                // Simulate partial discovery: one back end has returned an address, and another has
                // not replied yet.
                let addresses = vec![format!("n{}:1", self.rng.below(self.config.nodes))];
                self.event(process, Event::Discovered { addresses, complete: false });
            }
        }
    }

    /// Creates a table as an application does. Sometimes its configuration differs from that of the
    /// other nodes.
    fn random_create(&mut self, process: usize, number: usize) {
        let mut table_config = self.config.tables[number].clone();
        if self.config.config_mismatches && self.rng.chance(30) {
            table_config = random_alteration(&mut self.rng, &table_config);
        }
        self.create_with(process, number, table_config);
    }

    /// Gives a process the addresses of all nodes.
    pub fn discover(&mut self, process: usize) {
        self.procs[process].discovered = true;
        let addresses = (0..self.config.nodes).map(|node_index| format!("n{node_index}:1"));
        let addresses = addresses.collect();
        self.event(process, Event::Discovered { addresses, complete: true });
    }

    /// Plays a random step.
    pub fn step(&mut self) {
        if self.rng.chance(30) {
            self.now += self.rng.below(3) as u64 + 1;
        } else if self.rng.chance(1) {
            self.now += self.rng.below(150) as u64;
        }
        let alive = self.alive();
        let flapping = self.config.flapping;
        let Some(process) = self.rng.pick(&alive) else {
            return self.restart_any_node();
        };
        if self.rng.below(400) == 0 && !self.config.fault_free {
            return self.toggle_wrong_clock();
        }
        if self.config.toggles_zonal && !self.config.fault_free && self.rng.below(100) == 0 {
            return self.toggle_zonal(process);
        }
        if self.config.dropping && self.rng.below(200) == 0 {
            return self.random_drop(process);
        }
        if self.config.database && !self.config.fault_free && self.rng.below(100) == 0 {
            return self.isolate(process);
        }
        if self.config.snapshots && self.rng.chance(4) {
            return self.random_snapshot_step(process);
        }
        match self.rng.below(1000) {
            0..190 if self.config.streams => self.random_stream_step(process),
            0..190 if self.config.database => self.random_client_step(process),
            0..190 if self.config.leases => self.random_lease_step(process),
            0..90 if self.config.atomic_operations => self.random_request(process),
            0..190 => self.random_write(process),
            190..570 => self.random_delivery(),
            570..690 => self.random_response_step(),
            690..740 => drop(self.finish(process)),
            740..760 => self.collect_garbage(process, 1),
            760..870 => self.random_tick(process),
            870..930 => self.random_dial(),
            930..945 => self.random_resume(),
            945.. if self.config.fault_free => self.random_delay(process),
            945.. if self.config.short_losses && self.rng.chance(30) => self.random_link_loss(),
            945.. if self.rng.below(50) < flapping => self.random_network_fault(),
            _ => self.random_other_fault(process),
        }
    }

    /// Draws a client's next write.
    pub fn draw_write(&mut self, process: usize) -> PlannedWrite {
        let number = self.rng.below(self.config.tables.len());
        let letter = b'a' + self.rng.below(self.config.keys) as u8;
        let delete = self.rng.chance(35);
        let now = self.refresh_time(process);
        let has_ttl = self.config.expiry && self.rng.chance(35);
        let expires = has_ttl.then(|| now.plus(self.rng.below(120) as u64));
        let table_config = &self.config.tables[number];
        let bag = table_config.kind == Kind::Bag;
        let per = table_config.policy.per().is_some();
        // In a bag, the stored key also contains the value, or the field of the value that `per`
        // names.
        let object = b'0' + self.rng.below(3) as u8;
        let key: Box<[u8]> = if bag { [letter, object].into() } else { [letter].into() };
        let value = if bag && !per { vec![object] } else { self.random_value() };
        PlannedWrite {
            table: self.table_id(process, number),
            key,
            value: (!delete).then(|| value.into()),
            expires,
        }
    }

    /// Draws a value: a version byte and the number of the write. Some writes have equal values.
    fn random_value(&mut self) -> Vec<u8> {
        if !self.config.values.is_empty() {
            let at = self.rng.below(self.config.values.len());
            return self.config.values[at].clone();
        }
        let mut value = vec![self.rng.below(4) as u8];
        let same = self.rng.chance(7);
        let number = if same { 0 } else { self.counts.ops + 1 };
        value.extend(number.to_le_bytes());
        value
    }

    pub(crate) fn random_write(&mut self, process: usize) {
        let wrote = if self.rng.chance(15) {
            self.random_batch(process)
        } else {
            let wanted = self.draw_write(process);
            let updates_ttl = self.config.expiry && wanted.value.is_some() && self.rng.chance(30);
            updates_ttl && self.update_ttl(process, wanted.table, &wanted.key, wanted.expires)
                || self.write(process, &wanted)
        };
        // Only the leader writes to an ordered table.
        if !wrote && self.config.tables.iter().any(TableConfig::is_leased) {
            self.random_request(process);
        }
    }

    fn random_delivery(&mut self) {
        let mut ready = std::mem::take(&mut self.ready);
        let procs = &self.procs;
        self.network.ready(self.now, |process| procs[process].node_index, &mut ready);
        let slow = |channel: &Channel| Some(procs[channel.to].node_index) == self.config.slow;
        let picked = self.rng.pick(&ready);
        if let Some(channel) = picked.filter(|channel| !slow(channel) || self.rng.chance(12)) {
            let limit = [1, 1, 2, 5][self.rng.below(4)];
            self.deliver(channel, limit);
        }
        self.ready = ready;
    }

    fn random_tick(&mut self, process: usize) {
        let is_disturbed = self.rng.chance(20) && !self.config.database;
        let between = is_disturbed.then(|| (self.rng.below(6), self.draw_write(process)));
        self.tick(process, between);
    }

    fn random_response_step(&mut self) {
        let pending_responses = self.pending_responses();
        if let Some((process, to)) = self.rng.pick(&pending_responses) {
            self.respond_step(process, to);
        }
    }

    /// Returns the pairs of processes, responder first, that have a sync response under way.
    pub fn pending_responses(&self) -> Vec<(usize, usize)> {
        let mut pending_responses = Vec::new();
        for link in self.network.links() {
            for side in 0..2 {
                let process = link.ends[side];
                let to = link.ends[1 - side];
                let to_id = self.procs[to].incarnation;
                let tables = self.procs[process].node.tables();
                let scans = |id| tables.with_table(id, |t| t.is_responding(to_id)) == Some(true);
                if link.up[side] && tables.ids().into_iter().any(scans) {
                    pending_responses.push((process, to));
                }
            }
        }
        pending_responses
    }

    fn random_dial(&mut self) {
        if !self.pending_dials.is_empty() {
            let attempt = self.rng.below(self.pending_dials.len());
            self.resolve_dial(attempt);
        }
    }

    fn random_resume(&mut self) {
        let drained = self.drained();
        if let Some((process, peer)) = self.rng.pick(&drained) {
            self.resume(process, peer);
        }
    }

    fn two_nodes(&mut self) -> (usize, usize) {
        let a = self.rng.below(self.config.nodes);
        let b = (a + 1 + self.rng.below(self.config.nodes - 1)) % self.config.nodes;
        (a, b)
    }

    fn random_network_fault(&mut self) {
        let (a, b) = self.two_nodes();
        let broken = self.broken_ends();
        match self.rng.below(10) {
            0..2 if !self.is_cut(a, b) => self.cut(a, b),
            2..3 if !self.is_cut(a, b) => self.cut_one_way(a, b),
            0..6 if self.is_cut(a, b) => self.heal(a, b),
            _ => {
                if let Some((process, peer)) = self.rng.pick(&broken) {
                    self.close_end(process, peer);
                }
            }
        }
    }
}
