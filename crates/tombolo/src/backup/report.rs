//! The results of a restore.

use crate::model::error::WriteError;
use crate::node::CreateError;
use crate::snapshot::Damage;
use serde::{Deserialize, Serialize};

/// Result of a restore, or of its dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The tables of the backup, then those that an exact restore has emptied.
    pub tables: Vec<RestoredTable>,
    /// Names of the members that were down, and get the data when they return. All others have it.
    pub down: Vec<String>,
}

/// Result of a restore, or of its dry run, for one table. A collection counts as one key, and so
/// does each object of a bag.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// Name of the table.
    pub name: String,
    /// True if the table did not exist and was created.
    pub created: bool,
    /// Keys that the table lacked.
    pub added: u64,
    /// Keys that the table held with another type, value or expiry.
    pub changed: u64,
    /// Keys that the table already held with the same type, value and expiry.
    pub same: u64,
    /// Keys left out because they expired after the backup was made.
    pub expired: u64,
    /// Keys that an exact restore deleted, because the backup lacks them.
    pub deleted: u64,
    /// Records left out because they belonged to a lease or a node: see
    /// [`RestoreOptions::adopt_owned`](super::RestoreOptions::adopt_owned).
    #[serde(default)]
    pub owned: u64,
    /// The database numbers that the backup has for the table, in a restore of one table. They are
    /// for Redis clients: a daemon assigns them, and [`Node::restore`](crate::Node::restore) does
    /// not.
    #[serde(default)]
    pub numbers: Vec<u8>,
    /// Reason why the table was skipped: it is declared differently here.
    pub refused: Option<String>,
    /// Both policies, if the table has another one than in the backup. The table keeps its own.
    pub kept_policy: Option<String>,
    /// A text with the remedy, if the cluster still lacks the table's conflict function.
    pub missing_function: Option<String>,
    /// True if `missing_function` is about a Lua text, which somebody has to load. A Rust function
    /// comes with its program, which may start after the restore.
    #[serde(default)]
    pub lacks_lua_text: bool,
}

/// Error that ended a restore. Keys before the error may have been restored, unless it was a dry
/// run. The restore can be repeated: it finds these keys unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be read. Every key is restored whole or untouched, and none was deleted.
    #[error("the backup cannot be used: {0}")]
    Damage(#[from] Damage),
    /// The node has just started, and may lack tables of its cluster. The text has the reason. No
    /// key was deleted.
    #[error("the restore could overlook tables: {0}")]
    TablesUnknown(String),
    /// A table cannot be created.
    #[error("table {table:?} cannot be created: {error}")]
    Create {
        /// Name of the table.
        table: String,
        /// Reason why the table could not be created.
        error: CreateError,
    },
    /// A table cannot be written. One large collection may hold only some of its saved members.
    #[error("table {table:?} is restored only in part: {error}; then run the restore again")]
    Write {
        /// Name of the table.
        table: String,
        /// Reason why the write failed.
        error: Box<WriteError>,
    },
    /// The backup has a key that begins with the bytes `FF 54 FF`, and the table reserves such keys
    /// for collections. The saved table did not: it had another policy than `newest`, or it had
    /// fragments in release 0.3.0 or earlier. The policy `last_writer_wins` reserves no keys.
    #[error(
        "table {table:?} is restored only in part: a key begins with the bytes FF 54 FF, which the \
         policy newest reserves for collections. Run `tombolo alter {table} --policy \
         last_writer_wins`, and then run the restore again"
    )]
    ReservedKey {
        /// Name of the table.
        table: String,
    },
    /// An earlier call of [`feed`](super::Restore::feed) failed or was dropped. No key was deleted.
    /// One large collection may hold only some of its saved members.
    #[error("the restore was interrupted, and is done only in part; run it again")]
    Interrupted,
    /// Everything is restored on this node, but a linked node cannot get it, because the merge of a
    /// table with that node waits for an operator.
    #[error(
        "everything was written, but {node} does not get table {table:?} while their merge is \
         blocked; `tombolo preview` shows why. Unblock the merge, and run the restore again"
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
