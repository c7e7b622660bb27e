//! The results of a restore.

use crate::model::error::WriteError;
use crate::node::CreateError;
use crate::snapshot::Damage;
use serde::{Deserialize, Serialize};

/// Result of a restore, or of its dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The result for each table in the backup, followed by the tables that an exact restore has
    /// emptied.
    pub tables: Vec<RestoredTable>,
    /// The names of the nodes that were down. They get the data when they return. All other nodes
    /// already have it.
    pub down: Vec<String>,
}

/// The result of a restore or dry run for one table. In the counts, a collection is one key, and
/// each value of a bag is one key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// Name of the table.
    pub name: String,
    /// True if the table did not exist and was created.
    pub created: bool,
    /// The number of keys that did not exist, and were added.
    pub added: u64,
    /// The number of keys that were overwritten, because their type, value or expiry differed from
    /// the backup.
    pub changed: u64,
    /// The number of keys that already had the same type, value and expiry as in the backup.
    pub same: u64,
    /// The number of keys that were skipped, because they have expired since the backup was made.
    pub expired: u64,
    /// The number of keys that an exact restore deleted, because they are not in the backup.
    pub deleted: u64,
    /// The number of records that were skipped, because they belonged to a lease or a node: see
    /// [`RestoreOptions::adopt_owned`](super::RestoreOptions::adopt_owned).
    #[serde(default)]
    pub owned: u64,
    /// The database numbers (as in `SELECT 4`) that the table had in the backup. Set only if a
    /// single table is restored. The server assigns them when it restores a backup, but
    /// [`Node::restore`](crate::Node::restore) does not.
    #[serde(default)]
    pub numbers: Vec<u8>,
    /// Set if the table was skipped, because it exists with an incompatible configuration. Contains
    /// the reason.
    pub refused: Option<String>,
    /// Set if the table's conflict policy differs from the one in the backup. The message names
    /// both. The table keeps its own policy.
    pub kept_policy: Option<String>,
    /// Set if the cluster still lacks the table's conflict function. The message says how to add
    /// it.
    pub missing_function: Option<String>,
    /// True if the missing function is a Lua function, which you have to load. A Rust function
    /// comes with its application, which may start after the restore.
    #[serde(default)]
    pub lacks_lua_text: bool,
}

/// An error that ended a restore. Some keys may already have been restored, unless it was a dry
/// run. It is safe to repeat the restore.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup file cannot be read. Each key is either completely restored or unchanged, and no
    /// key was deleted.
    #[error("the backup cannot be used: {0}; use an intact backup that this release can read")]
    Damage(#[from] Damage),
    /// The node has just started, and may not know all tables of its cluster yet. The message says
    /// why. No key was deleted.
    #[error("nothing was restored, because this node may not know all tables yet: {0}")]
    TablesUnknown(String),
    /// A table cannot be created.
    #[error("table {table:?} cannot be created: {error}")]
    Create {
        /// Name of the table.
        table: String,
        /// Reason why the table could not be created.
        error: CreateError,
    },
    /// A write to a table failed. One large collection may contain only some of its elements from
    /// the backup.
    #[error("table {table:?} is restored only in part: {error}; then run the restore again")]
    Write {
        /// Name of the table.
        table: String,
        /// Reason why the write failed.
        error: Box<WriteError>,
    },
    /// The backup has a key that starts with the bytes `FF 54 FF`, and the target table reserves
    /// such keys for collections. Change the table's policy to `last_writer_wins`, which reserves
    /// no keys, and repeat the restore.
    ///
    /// A backup can have such keys if its table had a policy other than `newest`, or had fragments
    /// in release 0.3.0 or earlier.
    #[error(
        "table {table:?} is restored only in part: a key begins with the bytes FF 54 FF, which the \
         policy newest reserves for collections. Run `tombolo alter {table} --policy \
         last_writer_wins`, and then run the restore again"
    )]
    ReservedKey {
        /// Name of the table.
        table: String,
    },
    /// An earlier call of [`feed`](super::Restore::feed) failed or was cancelled. No key was
    /// deleted. One large collection may contain only some of its elements from the backup.
    #[error("the restore was interrupted, and is done only in part; run it again")]
    Interrupted,
    /// All keys were restored on this node, but a connected node cannot receive them, because the
    /// table has a blocked merge with that node.
    #[error(
        "everything was restored on this node, but {node} does not get table {table:?} while \
         their merge is blocked; `tombolo preview` shows why. Unblock the merge, and run the \
         restore again"
    )]
    MergeBlocked {
        /// Name of the table.
        table: String,
        /// Name of the linked node.
        node: String,
    },
    /// Everything is restored on this node, but nodes that were up have not confirmed it in time.
    #[error(
        "everything was written, but {} did not confirm it in time; keep this node running, and \
         run the restore again to wait for that",
        nodes.join(", ")
    )]
    Late {
        /// Names of these nodes.
        nodes: Vec<String>,
    },
}
