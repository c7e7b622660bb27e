//! A simulator that drives Tombolo's shipping core through random faults. A seed determines
//! everything.
//!
//! A [`World`] consists of processes (each a `tombolo_core::Node`), links that carry encoded
//! frames, clocks that differ, and an [`Oracle`] that records all writes. [`run_seed`] draws a
//! schedule from a seed and plays it. After every step it checks each [`invariant`] on the changed
//! processes. At the end it repairs all faults, lets the cluster settle, and checks the invariants
//! that hold only then. The same seed plays the same schedule on every machine.
//!
//! Threads, sockets, real time and the inner workings of the core are outside the simulation.
//!
//! Programs need only [`check_resolver`]. Other schedules may have clients of Redis, and panic
//! without the feature `redis`.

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
mod leading;
mod leases;
mod links;
mod listed;
mod mishaps;
mod model;
mod network;
mod oracle;
mod policies;
mod process;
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
pub use network::{Channel, Lane, Link, Network, Packet, Queue};
pub use oracle::{Cause, Op, Oracle, ReplicaLog, WriteLog};
pub use policies::{ConflictFn, Decision};
pub use process::{PausedState, Process};
pub use requests::{RequestState, Requests, UnansweredRequest};
pub use rng::Rng;
pub use run::{Failure, Outcome, run_seed};
pub use script::play;
pub use store::SimStore;
pub use tables::{PlannedWrite, SimTable, SimTables};
pub use tombolo_store::{Resolution, Resolver, Sibling};
pub use trace::{Line, Trace};
pub use violation::{Invariant, Violation};
pub use watcher::{KeyFilter, Watcher};
pub use world::{Counts, WallClock, World};
