//! A numbered database, on which clients of all nodes run the shipping commands of Redis.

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
