//! The errors of creating and administering tables.
//!
//! For example, node A has the table `users` with one configuration, and node B creates `users`
//! with another. That is a [`TableConfigMismatch`], whose text names a remedy. [`CreateTableError`]
//! and [`AdminError`] list the reasons for which a node refuses an operation. The documentation of
//! each error says what state it leaves.

use crate::config::{Kind, TableConfig, TableConfigError};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum number of dropped table names. A full list takes about 10 MB on every node, and is sent
/// on every new link.
pub(crate) const MAX_DROPPED_NAMES: usize = 100_000;

/// A table already exists with a different configuration, on this node or another. The requested
/// configuration was not applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "configuration mismatch: table {table:?} has {theirs} on {peer} and {ours} here; {}",
    self.remedy()
)]
pub struct TableConfigMismatch {
    /// The table's name.
    pub table: String,
    /// The name of the node whose configuration differs.
    pub peer: String,
    /// The configuration on this node.
    pub ours: TableConfig,
    /// The configuration on the other node.
    pub theirs: TableConfig,
}

impl TableConfigMismatch {
    fn remedy(&self) -> &'static str {
        if self.theirs.can_become(&self.ours) {
            "use the same configuration on both nodes, or alter the table (`node.admin().alter` \
             in Rust, or `tombolo alter`)"
        } else if self.theirs.encoding != self.ours.encoding {
            "one table stores typed Rust values, and the other stores bytes as Redis clients \
             write them: open the table as it was created (Definition::plain for bytes, ENCODING \
             typed for Rust values), or use another table name"
        } else {
            "use the same configuration on both nodes, or use another table name"
        }
    }
}

/// An error from creating or restoring a table. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CreateTableError {
    /// The config is invalid.
    #[error(transparent)]
    Invalid(#[from] TableConfigError),
    /// The table exists with another config.
    #[error(transparent)]
    Mismatch(Box<TableConfigMismatch>),
    /// The table was dropped after the snapshot from which it is being restored.
    #[error("the table {0:?} was dropped")]
    Dropped(String),
    /// The node has reached its limit of tables.
    #[error(
        "cannot create the table {0:?}: a cluster has at most {most} tables; drop a table, or \
         store the keys in an existing table",
        most = CreateTableError::MAX_TABLES
    )]
    TooMany(String),
}

impl CreateTableError {
    /// Maximum number of tables that can be created.
    pub const MAX_TABLES: usize = 16_384;
}

/// An error from an administrative operation. Nothing was changed, unless the variant says
/// otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// There is no such table.
    #[error("there is no table {0:?}; create it")]
    NoTable(String),
    /// The chosen side has an unresolved conflict of its own on this key, and choosing the side
    /// would keep only the newest value. Resolve the key first.
    #[error(
        "key {0:?} has concurrent values on this side, and only the newest would be kept; write \
         or resolve the key first, or approve the merge"
    )]
    Siblings(String),
    /// No other node has this name.
    #[error(
        "no node is called {name:?}, or it is forgotten already; other nodes: {}",
        if .known.is_empty() { "none".into() } else { .known.join(", ") }
    )]
    UnknownNode {
        /// The name that was given.
        name: String,
        /// Names of other nodes.
        known: Vec<String>,
    },
    /// The named node is this node, which cannot forget itself.
    #[error(
        "{0:?} is this node, which cannot forget itself; a node leaves the cluster when you stop it"
    )]
    OneSelf(String),
    /// The node is up, so it cannot be forgotten: it would rejoin at once.
    #[error(
        "{0:?} is up, and a running node cannot be forgotten; a node leaves the cluster when you \
         stop it"
    )]
    Up(String),
    /// The table has no blocked merge with any connected node.
    #[error("table {0:?} has no blocked merge with any linked node")]
    NoBlockedMerge(String),
    /// Too many tables with different names have been dropped. The cluster remembers every dropped
    /// name permanently, and has reached its limit.
    #[error(
        "the cluster remembers at most {MAX_DROPPED_NAMES} names of dropped tables, and has \
         reached that limit; delete the keys of {0:?} instead of dropping it, and reuse table names"
    )]
    TooMany(String),
    /// The new table configuration is invalid.
    #[error(transparent)]
    Invalid(#[from] TableConfigError),
    /// The kind of a table cannot be altered.
    #[error(
        "table {table:?} is kind={ours}, which cannot be altered; \
         create another table with kind={wanted} and move the records"
    )]
    Kind {
        /// The name of the table.
        table: String,
        /// The table's current kind.
        ours: Kind,
        /// The requested kind.
        wanted: Kind,
    },
    /// The encoding cannot be altered, because the records would not fit it.
    #[error(
        "the encoding of table {0:?} cannot be altered; create another table and move the records"
    )]
    Encoding(String),
    /// A table cannot be altered to or from `strict`.
    #[error(
        "table {0:?} cannot be altered from or to consistency=strict; copy it into a new table"
    )]
    Strict(String),
    /// The secondary key of a bag cannot be altered, because the bag's values are stored under that
    /// key.
    #[error(
        "the secondary key of the bag {0:?} cannot be altered, because its values are stored by \
         that key; create another table and move the records"
    )]
    Per(String),

    /// The policy names a field whose path is invalid.
    #[error("{0}")]
    Field(String),
    /// The table contains collections, which could not be read with the new configuration.
    #[error(
        "table {0:?} has hashes, sets, sorted sets, lists or counters, which need policy=newest \
         without ttl or owner_down=hide; delete them first, or create another table"
    )]
    Collections(String),
    /// The table has leases, which require `owner_down=hide`. Revoke them, or wait until they end.
    #[error("table {0:?} has leases, which need owner_down=hide; revoke them, or let them expire")]
    Leases(String),
    /// The table has records whose owners are down or have restarted. Changing to `owner_down=hide`
    /// would hide these records at once, and permanently delete those of restarted nodes.
    #[error(
        "owner_down=hide would lose {records} of the records of table {table:?}, because the nodes \
         that wrote them are down or have restarted; write these records again or delete them \
         first, or create another table"
    )]
    AbsentOwners {
        /// The name of the table.
        table: String,
        /// The number of records whose owner is not up.
        records: u64,
    },
    /// The table has reached the limit of 255 alterations.
    #[error("table {0:?} was altered 255 times, which is the limit; create another table")]
    TooOften(String),
    /// The change needs a majority of the voters of the strict tables, and this node cannot reach
    /// one. The message says why, and how to fix it. The change will not take effect later.
    #[error("{0}")]
    NoMajority(String),
    /// The change was sent to the named leader of the strict tables, which did not reply. The
    /// change may or may not take effect. Check the table before you retry.
    #[error(
        "no reply from {0}; the change may or may not take effect; check the table, and repeat \
         the change if necessary"
    )]
    Uncertain(String),
    /// The cluster's current state does not allow finishing the upgrade, removing the node, or
    /// recovering. The message says why, and what to do.
    #[error("{0}")]
    Cluster(String),
}

impl TableConfig {
    /// Checks that `table` can be altered from this configuration to `wanted`.
    ///
    /// # Errors
    ///
    /// [`AdminError`] names the first setting that cannot change.
    pub fn check_alteration(&self, table: &str, wanted: &TableConfig) -> Result<(), AdminError> {
        wanted.check()?;
        let table = table.into();
        let ours = self;
        if ours.kind != wanted.kind {
            return Err(AdminError::Kind { table, ours: ours.kind, wanted: wanted.kind });
        }
        if ours.encoding != wanted.encoding {
            return Err(AdminError::Encoding(table));
        }
        if ours.is_strict() != wanted.is_strict() {
            return Err(AdminError::Strict(table));
        }
        if ours.policy.per() != wanted.policy.per() {
            return Err(AdminError::Per(table));
        }
        Ok(())
    }
}
