//! Backup and restore.
//!
//! A backup is a file with the keys of one or all tables at one moment. Create it with
//! [`Node::backup`](crate::Node::backup). [`Node::restore`](crate::Node::restore) applies its keys
//! as new writes. A backup contains no replication metadata, so you can restore it into any cluster
//! at any time.
//!
//! If a table has a conflict function in Lua, the backup includes the function's source.
//!
//! For a table with [`OwnerDown::Hide`](crate::OwnerDown::Hide), a restore creates the table, but
//! neither writes nor deletes its records; see [`RestoreOptions::adopt_owned`].
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # use tombolo::backup::RestoreOptions;
//! # let node = tombolo::Node::builder().name("a").listen("127.0.0.1:0".parse()?);
//! # let node = node.start().await?;
//! let online = node.open::<tombolo::Table<String, u32>>("online").await?;
//! online.insert("ada", &3).await?;
//! let mut file = Vec::new();
//! for bytes in node.backup(None).await? {
//!     file.extend(bytes?);
//! }
//!
//! online.remove("ada").await?;
//! let mut restore = node.restore(RestoreOptions::default());
//! restore.feed(&file).await?;
//! assert_eq!(restore.finish().await?.tables[0].added, 1);
//! assert_eq!(online.get("ada")?, Some(3));
//! # Ok(())
//! # }
//! ```

pub(crate) mod format;
pub(crate) mod metadata;
mod restore;
mod restore_table;
pub(crate) mod save;

pub use crate::persistence::snapshot::Damage;
pub use restore::{Restore, RestoreOptions};
pub use restore_table::{RestoreError, Restored, RestoredTable};
pub use save::{Backup, BackupError};
