//! The complete state of a schedule: processes, clocks, network, disks, clients and the oracle.
//!
//! Most other modules add methods to [`World`], one module for each topic.
//!
//! There are four kinds of time. `now` is the true time, and `monotonic` returns it as the reading
//! of a monotonic clock. `wall` reads the clock of one machine, which may be wrong. `refresh_time`
//! returns the cluster time, which a node computes from the clocks of all nodes, and by which its
//! records expire.

use crate::clients::Clients;
use crate::config::Config;
use crate::coverage::{Situation, SituationCounts};
use crate::disk::Disks;
use crate::fault::{Fault, FaultCounts};
use crate::leases::{LeaseClients, LeaseModel, lease_of};
use crate::network::{Channel, Network};
use crate::oracle::{Op, Oracle};
use crate::policies::ConflictFn;
use crate::process::Process;
use crate::requests::Requests;
use crate::rng::Rng;
use crate::stream_clients::StreamClients;
use crate::trace::Trace;
use crate::violation::{InvariantFilter, Violation};
use crate::watcher::Watcher;
use crate::workload::Workload;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Incarnation, Millis, TableId};

/// Time at which every clock starts, in milliseconds. It is large, so that a clock that is behind
/// stays positive.
const START: u64 = 1_000_000;

/// Statistics of one or more schedules.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Number of schedules.
    pub schedules: u64,
    /// Number of steps, including those of the end phase.
    pub steps: u64,
    /// Number of writes and deletes.
    pub ops: u64,
    /// Number of frames delivered.
    pub frames: u64,
    /// Number of completed syncs.
    pub syncs: u64,
    /// Number of tombstones and expired records that were dropped as stable before the end phase.
    pub dropped: u64,
    /// Number of times that two replicas had seen the same versions and still differed.
    pub differing: u64,
    /// Number of faults of each kind.
    pub faults: FaultCounts,
    /// Situations that the schedules reached.
    pub situations: SituationCounts,
}

impl Counts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counts) {
        self.schedules += other.schedules;
        self.steps += other.steps;
        self.ops += other.ops;
        self.frames += other.frames;
        self.syncs += other.syncs;
        self.dropped += other.dropped;
        self.differing += other.differing;
        self.faults.add(&other.faults);
        self.situations.add(&other.situations);
    }
}

/// The clock of a node.
#[derive(Clone, Copy, Default, Debug)]
pub struct WallClock {
    /// Offset from the true time, in milliseconds. Positive if the clock is ahead.
    pub offset: i64,
    /// Milliseconds that the clock gains per second.
    pub drift: i64,
    /// Additional offset of a wrong clock, beyond the tolerated drift, in milliseconds.
    pub wrong: i64,
}

/// The world of a schedule.
pub struct World {
    /// Parameters of the schedule.
    pub config: Config,
    /// Source of all random decisions.
    pub rng: Rng,
    /// The true time, in milliseconds.
    pub now: u64,
    /// All processes that ever ran.
    pub procs: Vec<Process>,
    /// For each node, the number of its latest running process. `None` while the node is down.
    pub current: Vec<Option<usize>>,
    /// The clock of each node.
    pub clocks: Vec<WallClock>,
    /// The simulated network and its links.
    pub network: Network,
    /// Pending dials: process, and number of the node at the dialled address.
    pub pending_dials: Vec<(usize, usize)>,
    /// Record of all writes.
    pub oracle: Oracle,
    /// Disks of the nodes.
    pub(crate) disks: Disks,
    /// Statistics of the schedule so far.
    pub counts: Counts,
    /// Log of events, if tracing is on.
    pub trace: Trace,
    /// Processes that changed since the invariants were last checked.
    pub dirty: BTreeSet<usize>,
    /// Process numbers by incarnation.
    pub by_incarnation: BTreeMap<Incarnation, usize>,
    /// True from the beginning of the end phase.
    pub in_end_phase: bool,
    /// The user's conflict function, which replaces those that the table configurations name.
    pub resolver: Option<ConflictFn>,
    /// All requests for atomic operations.
    pub requests: Requests,
    /// The clients of the database, if the schedule has one.
    pub(crate) clients: Clients,
    /// The clients that write with leases, if the schedule has any.
    pub(crate) lease_clients: LeaseClients,
    /// Record of all leases.
    pub(crate) leases: LeaseModel,
    /// The simulated watchers of all nodes.
    pub watchers: Vec<Watcher>,
    /// Separate random generator for the watchers, so that they do not change the schedule's random
    /// numbers.
    pub(crate) watch_rng: Rng,
    /// False if no random watcher starts. A table stages all writes once it has had a watcher, so
    /// half of the schedules with a database have none, and their transactions stay direct.
    pub(crate) starts_watchers: bool,
    pub(crate) ready: Vec<Channel>,
    /// The first violation that was found inside a step.
    pub(crate) violation: Option<Violation>,
    /// Chooses the violations that end the schedule.
    pub(crate) filter: InvariantFilter,
}

impl World {
    /// Creates a world without processes.
    pub fn new(config: Config, rng: Rng, traced: bool) -> World {
        let mut trace = Trace::new(traced);
        for number in 0..config.tables.len() {
            let name = World::table_name(number);
            trace.name(format!("{:?}", TableId::of(&name)), name);
        }
        let workload = Workload::new(&mut rng.clone(), config.keys, config.expiry);
        let of_streams = StreamClients::new(&mut rng.clone());
        World {
            now: 0,
            procs: Vec::new(),
            current: vec![None; config.nodes],
            clocks: vec![WallClock::default(); config.nodes],
            network: Network::default(),
            pending_dials: Vec::new(),
            oracle: Oracle::default(),
            disks: Disks::default(),
            counts: Counts::default(),
            trace,
            dirty: BTreeSet::new(),
            by_incarnation: BTreeMap::new(),
            in_end_phase: false,
            resolver: None,
            requests: Requests::new(),
            clients: Clients { workload, of_streams, ..Clients::default() },
            lease_clients: LeaseClients::default(),
            leases: LeaseModel::default(),
            watchers: Vec::new(),
            // Draw the seed from a clone, so that `rng` itself does not advance.
            watch_rng: Rng::new(rng.clone().bits()),
            starts_watchers: !config.database || Rng::new(!rng.clone().bits()).chance(50),
            ready: Vec::new(),
            violation: None,
            filter: InvariantFilter::default(),
            config,
            rng,
        }
    }

    /// Returns the name of a table.
    pub fn table_name(number: usize) -> String {
        format!("t{number}")
    }

    /// Returns the running processes.
    pub fn alive(&self) -> Vec<usize> {
        (0..self.procs.len()).filter(|process| self.procs[*process].alive).collect()
    }

    /// Returns the monotonic time, by which nodes measure durations.
    pub fn monotonic(&self) -> Millis {
        Millis(START + self.now)
    }

    /// Returns the time of the wall clock on a process's machine.
    pub fn wall(&self, process: usize) -> Millis {
        let clock = self.clocks[self.procs[process].node_index];
        let bound = self.config.clock_bound();
        let ahead = clock.offset + clock.drift * self.now as i64 / 1000;
        // A correct clock stays within the bound, however long it drifts.
        let shown = (START + self.now) as i64 + ahead.clamp(-bound, bound) + clock.wrong;
        Millis(shown as u64)
    }

    /// Returns the cluster time of a process, and passes that time to the process's tables.
    pub fn refresh_time(&mut self, process: usize) -> Millis {
        let node = &self.procs[process].node;
        let time = node.clock().time(self.monotonic());
        node.tables().set_wall(time);
        self.clients.latest = self.clients.latest.max(time.0);
        let right = self.monotonic().plus(self.config.max_drift / 2);
        // A node's time may be wrong if the node knows no other node, or if all clocks are wrong.
        let free =
            node.nodes().awaited().is_empty() || self.clocks.iter().all(|clock| clock.wrong != 0);
        // Otherwise the node follows correct clocks, and is never further ahead than `right`.
        self.oracle.latest = self.oracle.latest.max(if free { time.max(right) } else { right });
        time
    }

    /// Counts a situation that the schedule reached.
    pub fn cover(&mut self, situation: Situation) {
        self.counts.situations.count(situation);
    }

    /// Tests if a newer process of the same node was ever started.
    pub fn is_superseded(&self, incarnation: Incarnation) -> bool {
        let me = self.by_incarnation[&incarnation];
        // Processes are numbered in the order in which they start.
        self.procs[me + 1..].iter().any(|other| other.node_index == self.procs[me].node_index)
    }

    /// Returns true if a table that hides may have removed the value of `op` because of its owner.
    /// The owner is a revoked lease or a superseded process, or some node has reclaimed this very
    /// value while the owner was hidden.
    pub(crate) fn may_have_ended(&self, op: &Op) -> bool {
        let is_owner_gone = match lease_of(op.owner) {
            Some(lease) => self.leases.was_revoked(lease),
            None => self.is_superseded(op.owner),
        };
        is_owner_gone || self.leases.was_freed(op.dot)
    }

    /// Returns the peers to which the ops of a table are sent.
    pub fn fan_out_of(&self, process: usize, table: TableId) -> Vec<(TableId, usize)> {
        let range = (table, 0)..=(table, usize::MAX);
        self.procs[process].fan_out.range(range).copied().collect()
    }

    /// Tests if no ops are sent to `peer` because its queue has overflowed.
    pub fn is_suspended(&self, process: usize, peer: usize) -> bool {
        self.network.link(process, peer).is_some_and(|link| link.suspended[link.side(process)])
    }

    /// Adds the state of every running process to the trace.
    pub fn trace_state(&mut self) {
        for process in self.alive() {
            let now = self.refresh_time(process);
            let me = &self.procs[process];
            for id in me.node.tables().ids() {
                let mut text = format!("holds at {now:?}, {id:?}:");
                me.with_table(id, |t| {
                    let pending = t.origins().pending_removals();
                    text += &format!(" seen {:?} pending removals {pending:?}", t.seen());
                    // The store's order is the same in every run of a seed, so the trace is
                    // reproducible.
                    t.store().each(&mut |key, entry| {
                        let dot = entry.dot;
                        let details = (entry.expires, entry.meta);
                        let kind = if entry.value.is_some() { "value" } else { "tombstone" };
                        text += &format!("\n    {key:?} {kind} {dot:?} {details:?}");
                    });
                });
                self.trace.record(self.now, &[me.node_index], || text);
            }
        }
    }

    /// Counts a fault, and adds it to the trace.
    pub fn fault(&mut self, fault: Fault, involved: &[usize]) {
        self.counts.faults.count(fault);
        self.trace.record(self.now, involved, || format!("FAULT {fault:?}"));
    }
}
