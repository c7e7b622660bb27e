//! The error of an operation in a transaction.
//!
//! All data types share [`TransactionError`]. For example, adding 1 to a key that holds a hash
//! fails with [`WrongType`](TransactionError::WrongType). Most errors leave the transaction as it
//! was, so the caller may continue. The documentation of the type names the exceptions.

use serde::{Deserialize, Serialize};
use tombolo_core::{Encoding, Kind, OwnerDown, Policy, TableConfig};

/// The result of an operation in a transaction.
pub(crate) type TxResult<T = ()> = Result<T, TransactionError>;

/// The error of an operation on a key, such as an increment of a value that is not a number.
///
/// After [`TooLarge`](Self::TooLarge), [`MemoryFull`](Self::MemoryFull) or
/// [`Halted`](Self::Halted), an operation on several elements may be half done, so roll back or
/// discard the transaction. After the other errors, the operation had no effect.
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
    #[error(
        "the transaction does not fit into the free memory; split it, or raise max-memory on \
         every node"
    )]
    MemoryFull,
    /// The configuration of the table allows no collections.
    #[error(
        "this table holds only strings, and no hashes, sets, sorted sets, lists or streams, \
         because {0}"
    )]
    OnlyStrings(StringsOnly),
    /// The key begins with the bytes that mark the elements of collections. Choose another key.
    #[error("keys that begin with the bytes FF 54 FF are reserved")]
    Reserved,
    /// The transaction has reached its limit on work or memory. Reads after that point were
    /// incomplete, so discard the transaction.
    #[error(
        "the transaction exceeds the limit on work or memory; split it into smaller transactions"
    )]
    Halted,
    /// The transaction may only read.
    #[error("the transaction is read-only, and cannot write")]
    ReadOnly,
    /// The id for a new stream entry is not above the stream's last id.
    #[error("the id must be higher than the last one of the stream")]
    IdTooLow,
    /// An entry of a stream has no field, or a name without a value.
    #[error("an entry of a stream needs at least one field, with a name and a value")]
    NoFields,
    /// The stream has no consumer group with this name, or does not exist.
    #[error("there is no such stream or consumer group; create the group first")]
    NoGroup,
    /// The transaction has read concurrent values that the table's conflict function has not
    /// decided.
    #[error(
        "the write depends on a key with an unresolved conflict, so nothing was written; resolve \
         the conflict first, or, unless the policy is merge_only, try again on a node that has \
         the conflict function"
    )]
    Unresolved,
    /// The transaction is a clean-up of the records of a node that was down, and would have changed
    /// a record which that node may have written since its return.
    #[error(
        "the node that was down has returned, and may have written this key since, so the cleanup \
         must not change the key; skip it"
    )]
    Protected,
    /// The table is a bag, and the operation needs another type than a set.
    #[error(
        "this table is a bag, in which every key is a set: it has no strings, hashes, sorted \
         sets, lists or streams; use set operations, or a table with kind=set"
    )]
    OnlySets,
    /// The table does not have `owner_down=hide`, which leases need.
    #[error("leases need a table with owner_down=hide, and this table has owner_down=keep")]
    NoLeases,
    /// The lease has ended, was never taken in this table, or belongs to another user.
    #[error(
        "this user has no such lease in this table: it has expired, was revoked, or never \
         existed; acquire a new lease, and write again"
    )]
    NoLease,
    /// The user has 100,000 live leases in the table.
    #[error(
        "this user has reached the limit of 100000 leases in this table; revoke some, or share \
         one lease among several keys"
    )]
    TooManyLeases,
    /// An operation was given a lease, but cannot use it: the operation neither writes a value that
    /// the lease could own, nor removes a value that the lease owns.
    #[error(
        "this call neither writes a value nor removes one by its owner, so it cannot use a lease; \
         nothing was changed; leave `.lease()` out"
    )]
    LeaseUnused,
}

/// The table setting that rules out collections. Its error text names an alternative.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StringsOnly {
    /// The table keeps its keys in order. A bag reports [`TransactionError::OnlySets`] instead.
    #[error("it has kind=ordered_set, which sorts plain keys; use a table with kind=set")]
    Kind,
    /// The table stores typed Rust values (`encoding=typed`).
    #[error("it has encoding=typed; use a table with encoding=bytes, or a Database in Rust")]
    Typed,
    /// The table has `owner_down=hide`, so each record disappears with the node or lease that owns
    /// it.
    #[error(
        "it has owner_down=hide, so each record disappears with its own node or lease; for sets \
         whose members disappear that way, use a table with kind=bag and owner_down=hide; \
         otherwise store the object as one string"
    )]
    Hides,
    /// The policy of the table is not `newest`.
    #[error(
        "its conflict policy compares entire values, and only the policy newest merges \
         collections element by element; store the object as one string, such as JSON, or use a \
         table with policy=newest"
    )]
    Policy,
    /// The table has a default time to live.
    #[error(
        "it has a default TTL, which would expire each element separately; use a table without a \
         default TTL, and set an expiry on each key"
    )]
    Ttl,
}

impl StringsOnly {
    /// Returns the first setting that rules out collections, or `None` if the table takes them.
    pub(crate) fn of(config: &TableConfig) -> Option<StringsOnly> {
        let cause = if config.kind != Kind::Set {
            StringsOnly::Kind
        } else if config.encoding != Encoding::Bytes {
            StringsOnly::Typed
        } else if config.owner_down != OwnerDown::Keep {
            StringsOnly::Hides
        } else if config.policy != Policy::Newest && !config.is_strict() {
            StringsOnly::Policy
        } else {
            StringsOnly::Ttl
        };
        (!config.takes_collections()).then_some(cause)
    }
}
