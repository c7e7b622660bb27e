//! Rejections of the core; each says what state it leaves.

use crate::declaration::{Declaration, DeclarationError, Kind};
use alloc::boxed::Box;
use alloc::string::String;

/// A table is declared differently on another node, or was on this one. The declaration that was
/// asked for was not made.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "table {table:?} is declared {theirs} on {peer} and {ours} here; {}",
    self.remedy()
)]
pub struct DeclarationMismatch {
    /// The table's name.
    pub table: String,
    /// Name of the node whose declaration differs.
    pub peer: String,
    /// The declaration on this node.
    pub ours: Declaration,
    /// The declaration on the other node.
    pub theirs: Declaration,
}

impl DeclarationMismatch {
    fn remedy(&self) -> &'static str {
        if self.theirs.can_become(&self.ours) {
            "declare it the same way on both, or alter it (node.admin().alter, tombolo alter)"
        } else {
            "declare it the same way on both, or give it another name"
        }
    }
}

/// Error of declaring a table. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DeclareError {
    /// It cannot be kept.
    #[error(transparent)]
    Invalid(#[from] DeclarationError),
    /// The table is declared differently.
    #[error(transparent)]
    Mismatch(Box<DeclarationMismatch>),
    /// It is to be restored, and was dropped since.
    #[error("the table {0:?} was dropped")]
    Dropped(String),
    /// The node has as many tables as it may have.
    #[error(
        "there is no room for the table {0:?}: a cluster has at most {most} tables, and each \
         fragment counts as one; drop a table, or keep the records in one that is there",
        most = DeclareError::MOST
    )]
    TooMany(String),
}

impl DeclareError {
    /// Number of tables that can be declared. A table with fragments counts as so many.
    pub const MOST: usize = 16_384;
}

/// Error of dropping a table. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DropError {
    /// There is no such table.
    #[error("there is no table {0:?}")]
    Unknown(String),
    /// Every name whose table was dropped is remembered.
    #[error(
        "tables of {most} names were dropped, and no more are remembered; delete the records of \
         {0:?} instead, and use the same names again",
        most = DropError::MOST
    )]
    TooMany(String),
}

impl DropError {
    /// Number of names that can be dropped. All of them take some 10 MB on every node, and as much
    /// on every new link.
    pub const MOST: usize = 100_000;
}

/// Error of altering a table. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AlterError {
    /// There is no such table.
    #[error("there is no table {0:?}; create it")]
    Unknown(String),
    /// The new declaration cannot be kept.
    #[error(transparent)]
    Invalid(#[from] DeclarationError),
    /// The kind of the records cannot be altered.
    #[error(
        "table {table:?} is kind={ours}, which cannot be altered; \
         create another table with kind={wanted} and move the records"
    )]
    Kind {
        /// The table.
        table: String,
        /// The kind that it has.
        ours: Kind,
        /// The kind that it was to get.
        wanted: Kind,
    },
    /// The objects of a bag are told apart by what the policy named when they were written.
    #[error(
        "the second key of the bag {0:?} cannot be altered, because its objects are kept by it; \
         create another table and move the records"
    )]
    Per(String),
    /// Every key would have to move to another fragment.
    #[error(
        "table {table:?} has fragments={ours}, which cannot be altered; \
         create another table with fragments={wanted} and move the records"
    )]
    Fragments {
        /// The table.
        table: String,
        /// The number that it has.
        ours: u16,
        /// The number that it was to get.
        wanted: u16,
    },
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
    /// Every alteration is remembered, and there is room for 255.
    #[error("table {0:?} was altered 255 times, which is the most; create another")]
    TooOften(String),
}
