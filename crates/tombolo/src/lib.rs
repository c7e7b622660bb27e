#![doc = include_str!("front.md")]
#![deny(missing_docs, missing_debug_implementations)]
// The build with the feature finds what nobody uses.
#![cfg_attr(not(feature = "raw"), allow(dead_code, unreachable_pub, unused_imports))]
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod backup;
mod blocking;
mod builder;
mod callback;
mod clock;
mod codec;
mod database;
mod debug;
mod definition;
mod driver;
mod encoding;
mod engine;
mod error;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handle;
mod leader;
mod lease;
mod lifecycle;
mod links;
mod membership;
mod memory;
mod node;
mod persistence;
#[cfg(test)]
mod protocol_tests;
mod pubsub;
mod receipt;
mod registry;
mod schedule;
mod status_report;
#[cfg_attr(not(feature = "strict"), path = "strict/disabled.rs")]
mod strict;
mod table;
mod test_cluster;
mod transport;
mod typed;
mod watch;

pub use builder::NodeBuilder;
pub use callback::events::{EventStream, NodeEvent};
pub use codec::{Compact, DecodeError, EncodeError, EncodesAs};
pub use database::{Counter, Database, List, Lock, LockGuard, Map, Set, SortedSet, Stream, Value};
pub use definition::{Definition, Handle};
pub use error::{ReadError, StartError, StopReason, WriteError};
pub use lease::Lease;
pub use node::down_hooks::NodeDownEvent;
pub use node::health::{NotReady, PingError};
pub use node::{CreateError, Node};
pub use pubsub::{PublishError, Published, SubscribeError, Subscriber};
pub use receipt::{Ack, AckTimeout, Acked, Receipt};
pub use table::PauseGuard;
pub use table::replication::{DumpError, Stale};
pub use table::watch::{Cursor, WatchEvent};
pub use tombolo_core::{
    Consistency, Encoding, Evict, Kind, Merge, OwnerDown, Policy, Refused, TableConfig,
    TableConfigError, TableConfigMismatch, UnknownWord, Versioned,
};
pub use tombolo_data::StreamId;
pub use tombolo_discovery as discovery;
pub use tombolo_status as status;
#[doc(no_inline)]
pub use tombolo_status::{FailoverScope, Status};
pub use tombolo_store::CountedSystem;
pub use typed::{Bag, Batch, BeginsWith, Ref, Table, Transaction, Write};
pub use watch::{DatabaseWatch, TableWatch};

/// Administrative operations, such as altering a table or removing a node. See [`Node::admin`].
pub mod admin {
    pub use crate::node::admin::Admin;
    pub use tombolo_core::AdminError;
}

/// Types for resolving conflicts. A conflict arises when nodes concurrently write different values
/// to one key, for example on two sides of a network partition.
///
/// [`Table::resolve`] resolves a conflict by hand, and [`Table::conflicts`] lists the values that
/// merges have discarded.
pub mod conflict {
    pub use crate::callback::functions::{Resolution, Resolver, Sibling, Version};
    pub use crate::table::conflict::ResolveError;
}

/// A cluster inside one process, for testing your application against network partitions and
/// crashes.
pub mod testing {
    pub use crate::test_cluster::Cluster;
}

/// The tables of bytes on which the daemon is built. **Not a part of the promised API**: any patch
/// may change this module, and the methods that its feature `raw` adds to other types.
///
/// A table stores times in whole milliseconds, and rounds an expiry down to them.
#[cfg(feature = "raw")]
pub mod raw {
    pub use crate::backup::format::Tally;
    pub use crate::backup::metadata::DATABASE_NUMBERS;
    pub use crate::backup::metadata::FUNCTION_TEXTS;
    pub use crate::backup::save::{TableCapture, TableExport};
    pub use crate::blocking::{aside, has_stayed_busy, runtime};
    pub use crate::clock::cluster_time;
    pub use crate::memory::Account;
    pub use crate::persistence::data_dir::check_data_dir;
    pub use crate::pubsub::LocalTopics;
    #[cfg(feature = "strict")]
    pub use crate::strict::Reservation;
    pub use crate::table::TableInfo;
    pub use crate::table::conflict::Choice;
    pub use crate::table::leases::GrantedLease;
    pub use crate::table::read::RawRecord;
    pub use crate::table::replication::Digest;
    pub use crate::table::watch::keys::KeyWatch;
    pub use crate::table::watch::{Filter, Watch};
    pub use crate::table::write::RawBatch;
    pub use crate::table::write::TransactionBatch;
    pub use crate::table::write::{Call, ForwardReason, LocalOutcome};
    pub use crate::table::{RawTable, Value};
    pub use tombolo_core::LeaseId;
    pub use tombolo_data::{
        AtomicOp, AtomicResult, CollectionType, Edit, End, Expect, Expiry, Member, Members, Order,
        StringsOnly, Transaction, TransactionError,
    };
    pub use tombolo_store::{ExportLosses, ExportedValue};
}
