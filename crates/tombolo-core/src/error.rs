//! Errors of the core. Each error says what state it leaves.

use crate::declaration::{Kind, TableConfig, TableConfigError};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

/// A table is already declared differently, on this node or another. The requested declaration was
/// not made.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "table {table:?} is declared {theirs} on {peer} and {ours} here; {}",
    self.remedy()
)]
pub struct TableConfigMismatch {
    /// The table's name.
    pub table: String,
    /// Name of the node whose declaration differs.
    pub peer: String,
    /// The declaration on this node.
    pub ours: TableConfig,
    /// The declaration on the other node.
    pub theirs: TableConfig,
}

impl TableConfigMismatch {
    fn remedy(&self) -> &'static str {
        if self.theirs.can_become(&self.ours) {
            "declare it the same way on both, or alter it (node.admin().alter, tombolo alter)"
        } else if self.theirs.encoding != self.ours.encoding {
            "one has Rust values, and the other has bytes as Redis clients write them: open it as \
             it was created (Definition::plain for bytes, ENCODING typed for Rust values), or give \
             it another name"
        } else {
            "declare it the same way on both, or give it another name"
        }
    }
}

/// Error of declaring a table. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DeclareError {
    /// The declaration is invalid.
    #[error(transparent)]
    Invalid(#[from] TableConfigError),
    /// The table is declared differently.
    #[error(transparent)]
    Mismatch(Box<TableConfigMismatch>),
    /// The table was dropped after the snapshot from which it is being restored.
    #[error("the table {0:?} was dropped")]
    Dropped(String),
    /// The node has reached its limit of tables.
    #[error(
        "there is no room for the table {0:?}: a cluster has at most {most} tables; drop a table, \
         or keep the records in one that is there",
        most = DeclareError::MOST
    )]
    TooMany(String),
}

impl DeclareError {
    /// Maximum number of tables that can be declared.
    pub const MOST: usize = 16_384;
}

/// Maximum number of dropped table names. A full list takes about 10 MB on every node, and is sent
/// on every new link.
pub(crate) const MOST_DROPPED: usize = 100_000;

/// Error of an administrative operation. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// There is no such table.
    #[error("there is no table {0:?}; create it")]
    NoTable(String),
    /// The chosen side has concurrent values of its own under this key, which a function decides.
    #[error(
        "key {0:?} has concurrent values on this side, of which only the newest would stay; write \
         or resolve the key first, or approve the merge"
    )]
    Siblings(String),
    /// No other member has this name.
    #[error(
        "no member is called {name:?}, or it is forgotten already; there is {}",
        if .known.is_empty() { "no other".into() } else { .known.join(", ") }
    )]
    UnknownNode {
        /// The name that was asked for.
        name: String,
        /// Names of other members.
        known: Vec<String>,
    },
    /// The member to forget is this node.
    #[error("{0:?} is this node; stop it, and it leaves the cluster")]
    OneSelf(String),
    /// The member to forget is up, and would be a member again at once.
    #[error("{0:?} is up; stop it, and it leaves the cluster")]
    Up(String),
    /// The table to merge is not held apart from any node.
    #[error("table {0:?} is not kept apart from any linked node")]
    NoBlockedMerge(String),
    /// The limit of dropped names is reached. The name of every dropped table is remembered for
    /// ever.
    #[error(
        "tables of {MOST_DROPPED} names were dropped, and no more are remembered; delete the \
         records of {0:?} instead, and use the same names again"
    )]
    TooMany(String),
    /// The new declaration is invalid.
    #[error(transparent)]
    Invalid(#[from] TableConfigError),
    /// The kind of the records cannot be altered.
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
    #[error("the encoding of table {0:?} cannot be altered; create another and move the records")]
    Encoding(String),
    /// A table cannot become strict, or cease to be.
    #[error(
        "table {0:?} cannot be altered from or to consistency=strict; copy it into a new table"
    )]
    Strict(String),
    /// The second key of a bag cannot be altered, because the bag's objects are stored under that
    /// key.
    #[error(
        "the second key of the bag {0:?} cannot be altered, because its objects are kept by it; \
         create another table and move the records"
    )]
    Per(String),

    /// The policy names a field that cannot exist. The node machine does not know fields, so its
    /// caller checks them.
    #[error("{0}")]
    Field(String),
    /// The table has collections, which could not be read under the new declaration.
    #[error(
        "table {0:?} has hashes, sets, sorted sets, lists or counters, which need policy=newest \
         without ttl or owner_down=hide; delete them first, or create another table"
    )]
    Collections(String),
    /// The table has leases of clients, whose hidden records would be shown.
    #[error("table {0:?} has leases, which need owner_down=hide; revoke them, or let them end")]
    Leases(String),
    /// `owner_down=hide` would hide records at once, and delete those of restarted nodes for good.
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
    #[error("table {0:?} was altered 255 times, which is the most; create another")]
    TooOften(String),
    /// The change needs the log of the strict tables, and this node has no majority. The text has
    /// the reason and the remedy. The change will not be made later either.
    #[error("{0}")]
    NoMajority(String),
    /// The change was sent to the named leader of the strict tables, which has not answered. Unlike
    /// after other errors, the change may have been made, or may still be.
    #[error("{0} has not answered, so the change may have been made; look, and repeat it if not")]
    Uncertain(String),
    /// The state of the cluster does not allow the end of an upgrade, a removal, or a recovery. The
    /// text has the reason and the remedy.
    #[error("{0}")]
    Cluster(String),
}

impl TableConfig {
    /// Checks that an alteration to `wanted` keeps what the records of `table` depend on.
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
