//! Does for a simulated node what the runtime does for a real one.
//!
//! The core is a state machine without I/O: it takes an event, and returns [`Effect`]s such as
//! "send this message" or "dial this address". This module starts and ends processes, and carries
//! out their effects in the same order as in production. It also checks the notices of a node when
//! they occur, for example that a node bootstraps a cluster only if it may.
//!
//! A random number decides everything that depends on chance in production: the arrival of a frame,
//! or the thread that gets a lock first.

use crate::coverage::Situation;
use crate::fault::Fault;
use crate::invariant::{check_bootstrap, check_lost, check_open, check_site_restart};
use crate::network::{Channel, FrameClass};
use crate::process::Process;
use crate::requests::ReceivedRequest;
use crate::tables::SimTables;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    DownCause, Effect, Event, Incarnation, Message, Millis, Node, NodeId, Notice, SyncBody,
    SyncPurpose, TableConfig, TableId,
};

impl World {
    /// Starts a node as a new process with empty memory.
    pub fn start(&mut self, node_index: usize) -> usize {
        let process = self.procs.len();
        // A node's later process gets a later start time, by the true time. A clock that was set
        // back is the operator's problem, and is not simulated.
        let id = NodeId {
            name: format!("n{node_index}"),
            // Two processes may start in the same millisecond, and need different identities.
            started: self.monotonic().0 * 1000 + process as u64,
        };
        let incarnation = id.incarnation();
        let settings = self.config.settings(id.clone(), node_index);
        let tables =
            SimTables::new(incarnation, self.config.limits(), self.config.scans_production_store);
        tables.limit.set(self.config.sync_limit.filter(|_| !self.in_end_phase));
        let born = self.monotonic();
        self.procs.push(Process {
            has_restored: false,
            has_zonal_snapshot: false,
            node_index,
            id,
            incarnation,
            node: Node::new(settings, tables, born),
            alive: true,
            writable: BTreeSet::new(),
            opened: BTreeSet::new(),
            early_tables: BTreeSet::new(),
            fan_out: BTreeSet::new(),
            replica_logs: BTreeMap::new(),
            discovered: false,
            dial_results: BTreeMap::new(),
            joined: false,
            joined_peers: BTreeMap::new(),
            checked: BTreeMap::new(),
            superseded: false,
            may_block_merge: false,
            blocked_by_memory: BTreeSet::new(),
            used_before_frame: 0,
            added_by_evictions: 0,
            ended: Millis(0),
            first_gc_at: None,
            dropped: BTreeSet::new(),
            paused: BTreeMap::new(),
            initial_syncs: BTreeSet::new(),
            to_serve: Vec::new(),
            pending_replies: Vec::new(),
        });
        self.clients.synced_at.insert(process, self.clients.history.len());
        self.by_incarnation.insert(incarnation, process);
        // The address of a node leads to its latest process.
        self.current[node_index] = Some(process);
        let nth = self.procs.iter().filter(|process| process.node_index == node_index).count();
        self.trace.name(format!("{incarnation:?}"), format!("n{node_index}.{nth}"));
        self.trace.record(self.now, &[node_index], || format!("starts as {incarnation:?}"));
        if self.alive().len() > 8 {
            self.cover(Situation::LargeCluster);
        }
        self.tick(process, None);
        process
    }

    /// Crashes a process, without a goodbye message. Its peers notice later.
    pub fn crash(&mut self, process: usize) {
        let node_index = self.procs[process].node_index;
        self.trace.record(self.now, &[node_index], || "ends".to_string());
        self.procs[process].alive = false;
        self.procs[process].ended = self.refresh_time(process);
        self.procs.iter_mut().for_each(|other| other.first_gc_at = None);
        // If another process of the same node is running, the node's address now leads to that
        // process.
        let others = self.procs.iter().enumerate().rev();
        let mut others = others.filter(|(_, other)| other.alive && other.node_index == node_index);
        self.current[node_index] = others.next().map(|(other, _)| other);
        for peer in self.network.peers(process) {
            // The last frames of the process may or may not have left its machine.
            let lose = self.rng.chance(50);
            self.network.close(process, peer, lose);
        }
    }

    /// Has a process announce that it leaves.
    pub(crate) fn say_goodbye(&mut self, process: usize) {
        let effects = self.procs[process].node.leave();
        self.carry_out(process, effects);
    }

    /// Shuts a process down cleanly. It ends right after its goodbye message, as if its wait for
    /// the peers had timed out.
    pub fn leave(&mut self, process: usize) {
        self.say_goodbye(process);
        for peer in self.network.peers(process) {
            // The goodbye and all earlier frames are still delivered.
            self.network.close(process, peer, false);
        }
        self.crash(process);
    }

    /// Passes an event to a node, and handles the effects that the node returns.
    pub fn event(&mut self, process: usize, event: Event) {
        if !self.procs[process].alive {
            return;
        }
        self.refresh_time(process);
        let now = self.monotonic();
        let wall = self.wall(process);
        self.procs[process].node.read_wall_for(now, &event, || wall);
        let effects = self.procs[process].node.handle(now, event);
        self.carry_out(process, effects);
    }

    /// Creates the table `number` on a process, with the configuration from `Config::tables`.
    pub fn create(&mut self, process: usize, number: usize) {
        let table_config = self.config.tables[number].clone();
        self.create_with(process, number, table_config);
    }

    /// Creates a table on a process. The process refuses if it has the table with another
    /// configuration.
    pub fn create_with(&mut self, process: usize, number: usize, table_config: TableConfig) {
        self.refresh_time(process);
        let now = self.monotonic();
        let name = World::table_name(number);
        self.trace.record(self.now, &[self.procs[process].node_index], || {
            format!("creates {name}: {table_config}")
        });
        match self.procs[process].node.create(now, &name, table_config) {
            Ok((_, effects)) => self.carry_out(process, effects),
            Err(_) => self.cover(Situation::ConfigMismatch),
        }
    }

    /// Handles the effects of a node in the same way as a driver in production.
    pub fn carry_out(&mut self, process: usize, effects: Vec<Effect>) {
        self.dirty.insert(process);
        // Record new tables first: the effects may write to tables that this event has created.
        self.note_tables(process);
        self.note_applied(process);
        if self.config.dropping {
            self.note_dropped(process);
        }
        for effect in effects {
            match effect {
                Effect::Adopt { .. } => self.adopt(process, &effect),
                Effect::ResolveConflicts { table, rank } => {
                    self.resolve_conflicts(process, table, rank == Some(0))
                }
                Effect::Override { table, exclusive } => {
                    self.override_writes(process, table, &exclusive)
                }
                Effect::Evict { bytes, .. } => self.evict_for_sync(process, bytes),
                Effect::Send { to, message } => self.send(process, to, &message),
                Effect::Attach { table, to } => self.attach(process, table, to),
                Effect::CloseLink { .. } => unreachable!("no simulated sample shows a failure"),
                Effect::PathsChanged => {}
                Effect::Dial { address } => {
                    // A simulated address has the form `n3:1`.
                    let node_index = address[1..]
                        .split(':')
                        .next()
                        .and_then(|node_index| node_index.parse().ok());
                    self.pending_dials
                        .push((process, node_index.expect("an address of this world")));
                }
                Effect::Writable { table } => self.opened(process, table),
                Effect::Serve { table, to, request } => {
                    self.procs[process].to_serve.push(ReceivedRequest::new(table, to, request));
                }
                Effect::Replied { id, reply, .. } => self.deliver_reply(process, id, reply),
                Effect::Notice(notice) => self.noticed(process, notice),
            }
        }
    }

    /// Encodes a message, and adds it to the queue of its frame class.
    pub fn send(&mut self, process: usize, to: Incarnation, message: &Message) {
        let Some(peer) = self.by_incarnation.get(&to).copied() else {
            return;
        };
        let involved = [self.procs[process].node_index, self.procs[peer].node_index];
        self.trace.record(self.now, &involved, || format!("sends {message:?}"));
        if let Message::Sync { table, body: SyncBody::Request(request), .. } = message
            && request.purpose != SyncPurpose::Merge
            && request.purpose != SyncPurpose::Preview
        {
            self.cover(Situation::ParallelInitialSync);
            self.procs[process].initial_syncs.insert((*table, peer));
        }
        if let Some(table) = table_to_block(message) {
            self.detach_if_blocked(process, table, peer);
        }
        let mut bytes = Vec::new();
        tombolo_wire::packet(&mut bytes, |out| tombolo_wire::encode_message(out, message));
        let class = match FrameClass::of(message) {
            FrameClass::Pieces if !self.config.separate_pieces => FrameClass::Messages,
            class => class,
        };
        // Like ops, atomic requests and replies are dropped after a queue overflow. The node
        // retries.
        if message.goes_with_ops() && self.is_suspended(process, peer) {
            return;
        }
        self.network.push(Channel { from: process, to: peer, class }, bytes.into());
    }

    fn attach(&mut self, process: usize, table: TableId, to: Incarnation) {
        let peer = self.by_incarnation[&to];
        let base = self.procs[process].with_table(table, |t| t.attach(to));
        let seq = base.expect("the node attaches tables that it made");
        self.send(process, to, &Message::Attach { table, seq });
        self.procs[process].fan_out.insert((table, peer));
        self.procs[process].blocked_by_memory.remove(&(table, peer));
        if let Some(replica_log) = self.procs[process].replica_logs.get_mut(&table) {
            replica_log.acked_up_to.remove(&to);
        }
    }

    fn opened(&mut self, process: usize, table: TableId) {
        let is_late = !self.procs[process].early_tables.contains(&table);
        let opens_in_site = is_late && self.is_zonal(process, table);
        self.procs[process].writable.insert(table);
        self.procs[process].opened.insert(table);
        // A new zonal table gets its initial sync only from its own site (rule "Sites").
        let feeds = |peer: usize| !(opens_in_site && self.are_in_different_sites(process, peer));
        let alone = self.procs[process].with_table(table, |t| {
            !t.attached_peers().any(|(peer, _)| feeds(self.by_incarnation[&peer]))
        });
        let opening = check_open(&self.procs[process], table, feeds);
        let replica_log = self.procs[process].replica_logs.entry(table).or_default();
        replica_log.opened_alone = alone.expect("the table exists");
        self.trace.record(self.now, &[self.procs[process].node_index], || {
            format!("may write {table:?}, alone {alone:?}")
        });
        if let Err(violation) = opening {
            self.violation.get_or_insert(violation);
        }
    }

    fn noticed(&mut self, process: usize, notice: Notice) {
        self.trace
            .record(self.now, &[self.procs[process].node_index], || format!("notes {notice:?}"));
        match notice {
            Notice::Joined { bootstrapped: begun } => {
                self.procs[process].joined = true;
                if begun && let Err(violation) = check_bootstrap(self, process) {
                    self.violation.get_or_insert(violation);
                }
            }
            Notice::SiteRestarted => {
                self.procs[process].joined = true;
                self.cover(Situation::SiteRestart);
                if let Err(violation) = check_site_restart(self, process) {
                    self.violation.get_or_insert(violation);
                }
            }
            Notice::Synced { table, peer, .. } => {
                self.counts.syncs += 1;
                let peer = self.by_incarnation[&peer];
                // The peer may have dropped its open copy since it sent the response.
                let open = self.procs[peer].opened.contains(&table);
                let replica_log = self.procs[process].replica_logs.entry(table).or_default();
                replica_log.synced = true;
                replica_log.synced_open |= open;
            }
            Notice::Lost { table, missing } => {
                self.cover(Situation::WritesLost);
                self.oracle.logs.entry(table).or_default().lost.join(&missing);
                if let Err(violation) = check_lost(self, process, table, &missing) {
                    self.violation.get_or_insert(violation);
                }
            }
            Notice::Down { node, cause: DownCause::Unreachable } => {
                let about = &self.procs[self.by_incarnation[&node.incarnation()]];
                if about.alive {
                    self.fault(
                        Fault::WrongSuspicion,
                        &[self.procs[process].node_index, about.node_index],
                    );
                }
            }
            Notice::Superseded { .. } => self.procs[process].superseded = true,
            // Differing fingerprints are rare, but allowed. There are two causes. A node may have
            // dropped a tombstone before it knew a process with an older value. Or a write follows
            // a gap that was lost with its origin.
            Notice::Differs { .. } => self.counts.differing += 1,
            Notice::Clock { wrong: true, .. } => self.cover(Situation::WrongClock),
            Notice::MergeBlocked { .. } => self.cover(Situation::MergeBlocked),
            Notice::NotEnoughMemory { table, peer, .. } => {
                self.note_blocked_by_memory(process, table, peer)
            }
            Notice::Overruled(_) => self.cover(Situation::ConfigOverruled),
            Notice::Dropped { .. } => self.cover(Situation::DropLearned),
            Notice::MergeUnblocked { .. } => self.cover(Situation::MergeUnblocked),
            _ => {}
        }
    }

    fn note_blocked_by_memory(&mut self, process: usize, table: TableId, peer: Incarnation) {
        self.cover(Situation::MergeBlockedByMemory);
        let peer = self.by_incarnation[&peer];
        self.procs[process].blocked_by_memory.insert((table, peer));
        self.detach(process, table, peer);
    }

    /// Detaches `peer` in the simulator too, if the node has detached it to block a merge
    /// (rule "Siblings").
    pub(crate) fn detach_if_blocked(&mut self, process: usize, table: TableId, peer: usize) {
        let other = self.procs[peer].incarnation;
        if self.procs[process].with_table(table, |t| t.is_attached(other)) == Some(false) {
            self.detach(process, table, peer);
        }
    }

    /// Stops sending the ops of a table to `peer`. No writer waits for it any more, as if its link
    /// had broken.
    fn detach(&mut self, process: usize, table: TableId, peer: usize) {
        let me = &mut self.procs[process];
        me.fan_out.remove(&(table, peer));
        for (_, links) in me.replica_logs.get_mut(&table).into_iter().flat_map(|it| &mut it.waiting)
        {
            links.retain(|(to, _)| *to != peer);
        }
    }

    /// Records the configs of the tables that a process has created.
    fn note_tables(&mut self, process: usize) {
        let tables = self.procs[process].node.tables();
        for (id, table_config, history) in tables.take_made() {
            self.oracle.logs.entry(id).or_default().note_config(&table_config, &history);
            self.procs[process].may_block_merge |= table_config.blocks_merges();
            if !self.procs[process].joined {
                self.procs[process].early_tables.insert(id);
            }
        }
    }
}

/// Returns the table whose merge with the sender the receiver of `message` must block, if any.
pub(crate) fn table_to_block(message: &Message) -> Option<TableId> {
    message.table().filter(|_| matches!(message, Message::MergeBlocked { must_block: true, .. }))
}
