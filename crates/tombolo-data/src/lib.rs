//! The data types of Tombolo, its transactions and its upkeep, as pure rules.
//!
//! The core replicates records. This crate says what they mean: a key holds one [`Value`], which
//! is a string, a hash, a set, a sorted set, a list or a stream (`docs/reference/data-types.md`).
//!
//! Every write is made by a [`Transaction`], which reads the table at one given time. A short one
//! runs in [`Writer::transact`], and edits the table's keys in place. Any other one is *staged*: it
//! edits clones of the keys and lists its changes, and [`Writer::commit`] validates the reads and
//! replays the list. Both write through one layer above the core, and hand the ops to an
//! [`Outbox`]. Requests to the leader, expiry and eviction are transactions too.
//!
//! Like the core, the crate has no clock, lock, task or randomness. So the simulator runs it as it
//! ships.

mod call;
pub mod encoding;
mod error;
mod eviction;
mod gc;
mod meter;
mod operation;
mod records;
mod rules;
pub mod saved;
pub mod stored;
mod subject;
pub mod time;
mod timeouts;
mod transaction;
mod types;
mod watch;
mod writer;

pub use call::{Call, Interpreter, PartResult, Procedure, SharedCall};
pub use encoding::{BagFormat, Bytes, CollectionType, MergedSiblings, StreamId};
pub use error::{StringsOnly, TransactionError};
pub use eviction::{NeighbourTables, Victim};
pub use gc::GcProgress;
pub use meter::{Allowance, HaltReason, Meter, Supervisor};
pub use operation::{AtomicOp, AtomicResult, Edit, Expect, Expiry};
pub use records::{
    BagSnapshot, Collection, CollectionRecord, DueCollection, KeyClone, KeyView, KeyVisitor,
    Member, NewRows, OpenKeys, Records, SAMPLE_SLOTS, SampledKey, ShownObject, UsageLevel,
};
pub use rules::{MemoryPressure, Order, TableRules};
pub use subject::{Aspect, StreamPart, Subject};
pub use transaction::read_set::ReadSet;
pub use transaction::{Announcement, ReadWriteSet, Transaction, TransactionContext};
pub use types::counter::LongDouble;
pub use types::hash::HashMut;
pub use types::list::{End, ListAppender, ListMut};
pub use types::set::SetMut;
pub use types::sorted_set::SortedSetMut;
pub use types::stream::{
    ClaimResult, Consumer, DedupLimits, Fields, Group, GroupMut, Keep, Message, NewId,
    PendingEntry, Producers, References, Stream, StreamEntry, StreamMut,
};
pub use types::{Members, MembersRef, StringValue, Value};
pub use watch::{Arrivals, WatchedKeys};
pub use writer::strict::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition};
pub use writer::{Keyspace, Outbox, Refusal, Writer};
