//! One Raft group that founds and manages itself, over the links of its host.
//!
//! Consensus is the work of `openraft`. This crate adds what that leaves to its user: the log and
//! the snapshots on disk, the calls between nodes, the founding of the group, the choice of its
//! voters, and the recovery from a lost majority. It does not know what the entries mean: see
//! [`Host`].
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod directory;
mod formats;
mod group;
mod host;
mod log;
mod machine;
mod manager;
mod network;
mod pipeline;
mod replica;
mod rules;
mod runtime;
mod snapshot;
mod status;
mod types;
mod versions;
mod voters;

pub use directory::Directory;
pub use group::{Deposed, Group, Leader};
pub use host::{Capture, Host, Stage, Surroundings};
