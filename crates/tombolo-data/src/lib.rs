//! The data types, transactions, garbage collection and eviction of Tombolo, without any I/O.
//!
//! The crate `tombolo-core` replicates *records*: byte keys with byte values, whose meaning it does
//! not know. This crate gives them a meaning. For example, `HSET h a 1 b 2` writes two records, one
//! for each field, and a reader of `h` gets one [`Value::Hash`]. Each field is replicated and
//! merged separately, so a field that another node adds concurrently is not lost.
//! `docs/reference/data-types.md` has the merge rules of all types.
//!
//! # The way of a write
//!
//! Every write is made by a [`Transaction`], including requests to the leader, garbage collection
//! and eviction. A [`Writer`] is a table whose lock is held, and commits the transactions.
//!
//! 1. A short transaction is *direct*. It runs in [`Writer::transact`], under the table's lock, and
//!    edits the table's keys in place.
//! 2. Any other transaction is *staged*. It lists its changes, and [`Writer::commit`] validates its
//!    reads and replays the list.
//! 3. In both cases the core assigns the dots, and the resulting ops go to an [`Outbox`], which
//!    sends them to the peers.
//!
//! # Modules
//!
//! Each module uses only modules that stand above it, or in the same row.
//!
//! | module | contents |
//! |---|---|
//! | [`encoding`], [`time`] | how a collection is laid out as records; conversions of times |
//! | `error`, `rules`, `meter`, `timeouts` | errors, table settings, limits on work, intervals |
//! | `records`, `subject` | the traits through which the store is read; the meaning of one record |
//! | `transaction` | [`Transaction`]: reading and writing records, validating reads, and `WATCH` |
//! | `types` | the operations of strings, counters, hashes, sets, lists, streams and leases |
//! | `operation`, [`saved`], [`stored`] | operations as data; backups; raw records |
//! | `call` | the content of a request to the leader |
//! | `gc`, `eviction` | choosing the records to free |
//! | `writer` | [`Writer`]: commits, memory limits, requests, and the log of a strict table |
//!
//! Like the core, this crate has no clock, lock, task or source of randomness: callers pass in the
//! time and the seeds. So the simulator can run the same code that ships.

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
mod writer;

pub use call::{Call, Interpreter, PartResult, Procedure, SharedCall};
pub use encoding::{BagFormat, Bytes, CollectionType, MergedSiblings, StreamId};
pub use error::{StringsOnly, TransactionError};
pub use eviction::{NeighbourTables, Victim};
pub use gc::GcProgress;
pub use meter::{Allowance, HaltReason, Meter, Supervisor};
pub use operation::{AtomicOp, AtomicResult, Edit, Expect, Expiry};
pub use records::{
    BagSnapshot, Collection, CollectionRecord, DueCollection, Element, KeyClone, KeyView,
    KeyVisitor, LfuCounter, NewRows, OpenKeys, Records, SAMPLE_SLOTS, SampledKey, ShownObject,
};
pub use rules::{MemoryPressure, Order, TableRules};
pub use subject::{Aspect, StreamRecord, Subject};
pub use transaction::read_set::{Arrivals, ReadSet, WatchedKeys};
pub use transaction::{Announcement, ReadWriteSet, Transaction, TransactionContext};
pub use types::collections::{End, HashMut, ListAppender, ListMut, SetMut, SortedSetMut};
pub use types::stream::{
    ClaimResult, Consumer, DedupLimits, Fields, Group, GroupMut, Keep, Message, NewId,
    PendingEntry, Producers, References, Stream, StreamEntry, StreamMut,
};
pub use types::string::LongDouble;
pub use types::{Elements, ElementsRef, StringValue, Value};
pub use writer::strict::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition};
pub use writer::{Keyspace, Outbox, Refusal, Writer};
