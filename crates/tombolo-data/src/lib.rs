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

mod absence;
mod announcements;
mod arrivals;
mod bag;
mod bytes;
mod call;
mod changes;
mod commit;
mod conflict;
mod counter;
mod direct;
mod editor;
pub mod encoding;
mod error;
mod eviction;
mod folding;
mod freeing;
mod hash;
mod key;
mod keyspace;
mod late_commit;
mod leader;
mod leases;
mod leftovers;
mod list;
mod logged;
mod long_double;
mod members;
mod meter;
mod open_keys;
mod operation;
mod reads;
mod recent;
mod records;
mod revoked;
mod room;
mod rules;
pub mod saved;
mod scan;
mod set;
mod shared_call;
mod sorted_set;
mod sparing;
mod staged;
pub mod stored;
mod stream;
mod string;
mod subject;
mod survey;
mod table_writer;
pub mod time;
mod transact;
mod transaction;
mod upkeep;
mod usage;
mod value;
mod watched;
mod written_keys;

pub use announcements::Announcement;
pub use arrivals::Arrivals;
pub use call::{Call, Interpreter, Procedure};
pub use commit::{Outbox, Refusal, Writer};
pub use encoding::BagFormat;
pub use encoding::{Bytes, CollectionType, MergedSiblings, StreamId};
pub use error::{StringsOnly, TransactionError};
pub use eviction::{NeighbourTables, Victim};
pub use hash::HashMut;
pub use keyspace::Keyspace;
pub use list::{End, ListAppender, ListMut};
pub use logged::{LogEntry, LogEntryBuilder, LogMismatch, LogPosition};
pub use long_double::LongDouble;
pub use members::{Members, MembersRef};
pub use meter::{Allowance, HaltReason, Meter, Supervisor};
pub use open_keys::{KeyView, OpenKeys};
pub use operation::{AtomicOp, AtomicResult, Edit, Expect, Expiry};
pub use reads::ReadSet;
pub use records::{
    BagSnapshot, Collection, CollectionRecord, DueCollection, KeyClone, Member, SAMPLE_SLOTS,
};
pub use records::{KeyVisitor, NewRows, Records, SampledKey, ShownObject};
pub use rules::{MemoryPressure, Order, TableRules};
pub use set::SetMut;
pub use shared_call::{PartResult, SharedCall};
pub use sorted_set::SortedSetMut;
pub use stream::{ClaimResult, Consumer, Fields, Group, GroupMut, Keep, NewId, PendingEntry};
pub use stream::{DedupLimits, Message, Producers, References, Stream, StreamEntry, StreamMut};
pub use subject::{Aspect, StreamPart, Subject};
pub use transaction::{ReadWriteSet, Transaction, TransactionContext};
pub use upkeep::GcProgress;
pub use usage::UsageLevel;
pub use value::{StringValue, Value};
pub use watched::WatchedKeys;
