//! What a node keeps in its data directory: snapshots of tables, and their file format.

pub(crate) mod container;
pub(crate) mod data_dir;
pub(crate) mod snapshot;
mod snapshot_file;
