//! Schedules with a Redis database: clients on all nodes send commands to the production executor.
//!
//! The invariants in `invariant/` know only records and dots. The checks here know what the
//! commands mean, and compare the nodes with the independent Redis in `reference/`.
//!
//! - `sending` and `stream_steps` play the clients, through `protocol` and `executor`.
//! - `commits` checks each transaction when it commits, and adds it to the history.
//! - `reading` checks the content of each node against that history, after every step.
//! - `ttl_updates`, `compaction`, `absence` and `streams` check one feature each.
//! - `end` checks convergence, and that no garbage is left.

mod absence;
mod commits;
mod compaction;
mod end;
#[cfg_attr(not(feature = "redis"), path = "no_executor.rs")]
mod executor;
mod neighbour;
mod protocol;
mod reading;
mod sending;
mod stream_steps;
mod streams;
mod ttl_updates;

pub(crate) use commits::AttemptResult;
pub(crate) use executor::serve;
