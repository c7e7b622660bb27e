//! A deterministic simulator that drives Tombolo's production core through random faults.
//!
//! Replication bugs need a rare order of events. For example, node A deletes a key while a sync
//! carries the old value from node B to node C, and then A crashes. Tests over real sockets hardly
//! ever meet such an order, and cannot repeat it. Here one thread plays all nodes, and a seed
//! decides every choice, so the same seed plays the same events on every machine.
//!
//! **To test a conflict function of your own, you need only [`check_resolver`].** The rest is for
//! Tombolo's own tests. Schedules with Redis clients panic without the feature `redis`.
//!
//! # Terms
//!
//! - A *schedule* is one run: a configuration and a sequence of random steps, both drawn from a
//!   seed. A *step* is one event, such as a write, the delivery of a frame, or a crash.
//! - A *node* has a name, a clock and a disk. Its number is its `node_index`. A *process* is
//!   one incarnation of a node, and a restart gives the node a new process. Process numbers are
//!   indexes into [`World::procs`].
//! - A *round* is ten simulated milliseconds in which every node gets a tick and all frames that
//!   are not blocked arrive.
//! - `seen` is a replica's version vector. An *entry* is one stored version of a record, identified
//!   by its dot. The dot is *live* on a replica while the replica stores that entry.
//! - To *reclaim* an expired record is to free it locally, without deleting it for other nodes.
//!
//! # How a schedule runs
//!
//! The [`World`] contains the processes (each a `tombolo_core::Node`), links that carry encoded
//! frames, clocks that differ, and an [`Oracle`] that records all writes. [`run_seed`] does this:
//!
//! 1. It draws a [`Config`], and starts the nodes.
//! 2. It plays random steps (`schedule.rs`). After each, it checks every [`invariant`] on the
//!    processes that the step has changed.
//! 3. In the *end phase* (`settle.rs`), it repairs all faults, waits for convergence, and checks
//!    the invariants that hold only then.
//!
//! [`play`] runs a hand-written scenario instead of random steps, with the same checks.
//!
//! Threads, sockets and real time are not simulated. The crate `tombolo-nodesim` covers those, by
//! running entire nodes.

mod atomic;
mod backups;
mod blackout;
mod calls;
mod check;
mod clients;
pub mod command;
mod config;
mod coverage;
mod database;
mod delivery;
mod disk;
mod driver;
mod dropping;
mod fault;
pub mod invariant;
mod leadership;
mod leases;
mod links;
mod listed;
mod network;
mod oracle;
mod policies;
mod process;
mod rare_steps;
mod reference;
mod requests;
mod rng;
mod run;
mod schedule;
mod script;
mod settle;
mod sites;
mod snapshots;
mod store;
mod stream_clients;
mod summary;
mod table_tasks;
mod tables;
mod trace;
mod violation;
mod watcher;
mod watching;
mod workload;
mod world;
mod writing;

pub use check::{Associativity, CheckSettings, CheckedResolver, Law, LawBroken, check_resolver};
pub use config::Config;
pub use coverage::{SITUATIONS, Situation, SituationCounts};
pub use fault::{FAULTS, Fault, FaultCounts};
pub use network::{Channel, FrameClass, Link, Network, Packet, Queue};
pub use oracle::{Cause, Op, Oracle, ReplicaLog, WriteLog};
pub use policies::{ConflictFn, Decision};
pub use process::{PausedState, Process};
pub use requests::{PendingReply, RequestState, Requests};
pub use rng::Rng;
pub use run::{Failure, ScheduleResult, run_seed};
pub use script::play;
pub use store::SimStore;
pub use tables::{PlannedWrite, SimTable, SimTables};
pub use tombolo_store::{Resolution, Resolver, Sibling};
pub use trace::{Trace, TraceLine};
pub use violation::{Invariant, Violation};
pub use watcher::{KeyFilter, Watcher};
pub use world::{Counts, WallClock, World};
