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

pub use tombolo_node::backup::{
    Backup, BackupError, Damage, RestoreError, RestoreOptions, Restored, RestoredTable,
};

use std::fmt;

/// A restore in progress, from [`Node::restore`](crate::Node::restore). Pass it the bytes of the
/// backup file with [`Restore::feed`], and then call [`Restore::finish`].
///
/// Each key that is missing or differs is rewritten with its type, value and expiry from the
/// backup. These are ordinary writes, which replicate to every node, and overwrite any changes to
/// those keys since the backup.
///
/// Readers see each key change atomically, except that a collection of more than 1,024 elements or
/// 64 KiB is written in several steps. The restore keeps one such collection in memory at a time.
pub struct Restore(pub(crate) tombolo_node::backup::Restore);

impl Restore {
    /// Restores the next chunk of the backup file. A chunk can have any size. The call occasionally
    /// waits until the other nodes have acknowledged the writes.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. After an error, all later calls fail too.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future ends the restore. Later calls fail with [`RestoreError::Interrupted`].
    pub async fn feed(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        self.0.feed(bytes).await
    }

    /// Finishes the restore after the last chunk, and waits up to 30 s until every node that is up
    /// has the data. An exact restore deletes keys only in this step, once the file is known to be
    /// complete.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. It is [`RestoreError::Damage`] if the file is truncated.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, an exact restore may have deleted only some of the keys. Repeat
    /// the restore.
    pub async fn finish(self) -> Result<Restored, RestoreError> {
        self.0.finish().await
    }
}

impl fmt::Debug for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
