//! The files that a node keeps in its data directory, apart from the Raft log.
//!
//! - `data_dir` decides whether this release may use a directory at all.
//! - `snapshot` saves the tables periodically, and loads them at the next start.
//! - `container` is the checksummed and compressed envelope of snapshots and backups.

pub(crate) mod container;
pub(crate) mod data_dir;
pub(crate) mod snapshot;
