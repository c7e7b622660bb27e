//! The error of an operation in a transaction.

use serde::{Deserialize, Serialize};

/// Error of an operation in a [`Transaction`](crate::Transaction).
///
/// After [`TooLarge`](Self::TooLarge) and [`MemoryFull`](Self::MemoryFull) an operation on several
/// members may be half done, so give up the transaction. After the others it had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransactionError {
    /// The key holds another type than the operation needs.
    #[error("the key holds a value of another type")]
    WrongType,
    /// The value is not a 64-bit integer in decimal digits.
    #[error("the value is not an integer or out of range")]
    NotAnInteger,
    /// The value is not a floating-point number.
    #[error("the value is not a valid float")]
    NotAFloat,
    /// The result of the addition is out of range for its number type.
    #[error("the result would be out of range")]
    OutOfRange,
    /// Key and value together are larger than a record may be. Split the value.
    #[error("key and value are {size} bytes together, and at most {limit} are allowed")]
    TooLarge {
        /// Combined size of key and value, in bytes.
        size: usize,
        /// Maximum size of a record, in bytes.
        limit: usize,
    },
    /// The writes of the transaction alone exceed the node's memory limit.
    #[error("the transaction does not fit the memory; split it, or raise max-memory on every node")]
    MemoryFull,
    /// The declaration of the table allows no collections.
    #[error(
        "this table holds only strings; collections need kind=set policy=newest, with no other \
         option than consistency, max_memory and evict"
    )]
    OnlyStrings,
    /// The key begins with the bytes that mark the members of collections. Choose another key.
    #[error("keys that begin with the bytes FF 54 FF are reserved")]
    Reserved,
    /// The transaction has used up the work or the memory that it may take. What it has read since
    /// is incomplete, so give it up.
    #[error("the transaction takes more work or memory than it may; split it")]
    Halted,
    /// The transaction may only read.
    #[error("the transaction may only read")]
    ReadOnly,
    /// The id is not above those that the stream has.
    #[error("the id must be higher than the last one of the stream")]
    IdTooLow,
    /// An entry of a stream has no field, or a name without a value.
    #[error("an entry of a stream needs at least one field, with a name and a value")]
    NoFields,
    /// The stream has no consumer group with this name, or does not exist.
    #[error("there is no such stream or consumer group; create the group first")]
    NoGroup,
    /// The transaction has read concurrent values that the table's function has not decided.
    #[error(
        "the write depends on concurrent values that the table's function has not decided on this \
         node, so nothing was written; decide with `tombolo resolve`, or unless the policy is \
         merge_only, try again on a node that has the function"
    )]
    Undecided,
    /// A clean-up after a node would have changed a record that it must spare.
    #[error("the node has returned and may have written this key since; leave the key as it is")]
    Spared,
    /// The table is a bag, and the operation needs another type than a set.
    #[error("this table is a bag, whose keys are sets; use the commands of sets")]
    OnlySets,
    /// The table does not hide records, and so has no leases.
    #[error("leases need a table with owner_down=hide; create one, and select it")]
    NoLeases,
    /// The lease has ended, was never taken in this table, or belongs to another user.
    #[error("this user has no such lease in this table; take a new one, and write again")]
    NoLease,
    /// The user has 10,000 live leases in the table.
    #[error("this user has 10000 leases in this table; revoke some, or write more with each")]
    TooManyLeases,
}
