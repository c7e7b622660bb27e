//! A numbered database, on which clients of all nodes run the shipping commands of Redis.

mod absence;
mod end;
#[cfg_attr(not(feature = "redis"), path = "no_executor.rs")]
mod executor;
mod folds;
mod judging;
mod neighbour;
mod protocol;
mod reading;
mod renewals;
mod sending;
mod stream_steps;
mod streams;

pub(crate) use executor::serve;
pub(crate) use judging::Ending;
