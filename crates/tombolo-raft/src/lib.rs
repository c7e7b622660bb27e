//! The Raft group behind the strict tables. It bootstraps and manages itself, without an operator.
//!
//! `openraft` implements the consensus. This crate adds what `openraft` leaves to its user: the log
//! and the snapshots on disk, the messages between nodes, the bootstrap, the choice of the voters,
//! and the recovery from a lost majority. It does not know what the entries mean. The node that
//! runs the group implements [`Host`], and uses the group through [`Group`].
//!
//! Three terms recur in this crate. The *host* is the node that runs the group. The *manager* is
//! the loop that makes the group's decisions on each node, once every *tick*. A *hello* is the
//! status message that each node sends to its peers. Unlike elsewhere in Tombolo, a *replica* here
//! is a running instance of `openraft`.
//!
//! A *member* is a voter or a learner of the group. Its *member id* is a random number that belongs
//! to the node's log, so a node that loses its disk returns as a new member.
//!
//! | module | contents |
//! |---|---|
//! | `group`, `host` | the interface to the node, in both directions |
//! | `manager` | the loop that bootstraps, changes the voters, compacts and recovers |
//! | `bootstrap`, `voters` | the manager's decisions, as pure functions |
//! | `replica` | one running instance of `openraft` |
//! | `log`, `state_machine`, `network` | the storage and the transport that `openraft` needs |
//! | `directory` | the layout of the files |
//! | `status`, `timeouts`, `types` | texts for operators, times, and type aliases |
//!
//! # `openraft` is compiled only in this crate
//!
//! Almost all of `openraft` is generic, so its machine code is generated in the crate that uses it.
//! Rust also generates the code of an `async fn` in the crate that polls the future, not in the
//! crate that defines it. For example, if [`Group::run`] were an `async fn`, the crate `tombolo`
//! would compile that function, every future that it awaits, and with those the Raft algorithm.
//! That would add about a tenth to the largest crate of the build, after every edit of that crate.
//!
//! The public interface therefore follows these rules:
//!
//! - No public function is `async`, generic or `#[inline]`, or has `impl Trait` in its signature.
//!   An asynchronous operation is an ordinary function that returns a boxed future, and callbacks
//!   are trait objects. The cost is one allocation for each call. `cargo xtask tidy` checks this.
//! - A public type contains types of `openraft` only behind an `Arc` or a trait object. Otherwise
//!   their destructors would be generated in each crate that drops the public type. An `Arc` is
//!   enough because it drops its content in an `#[inline(never)]` function, and even optimised
//!   builds reuse this crate's instance of such a function.
//! - A public type that contains types of `openraft` derives no traits, because most derived
//!   methods are `#[inline]` or generic.
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod bootstrap;
mod directory;
mod group;
mod host;
mod log;
mod manager;
mod network;
mod replica;
mod state_machine;
mod status;
mod timeouts;
mod types;
mod voters;

pub use directory::Directory;
pub use group::{Group, Leader, NotLeader};
pub use host::{ClusterView, Host, SnapshotWriter, Stage};
