//! Backup and restore.
//!
//! A backup is a file with the keys of one or all tables at one moment. Create it with
//! [`Node::backup`](crate::Node::backup). [`Node::restore`](crate::Node::restore) applies its keys
//! as new writes. A backup contains no replication metadata, so you can restore it into any cluster
//! at any time.
//!
//! If a table has a conflict function in Lua, the backup includes the function's source.
//!
//! In a table with [`OwnerDown::Hide`](crate::OwnerDown::Hide), each record belongs to a running
//! process or a client lease. So a restore creates such a table, but neither writes nor deletes its
//! records; see [`RestoreOptions::adopt_owned`].

pub(crate) mod format;
mod restore;
pub(crate) mod save;

pub use crate::persistence::container::Damage;
pub use restore::{Restore, RestoreError, RestoreOptions, Restored, RestoredTable};
pub use save::{Backup, BackupError};
