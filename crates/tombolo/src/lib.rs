#![doc = include_str!("front.md")]
#![deny(missing_docs, missing_debug_implementations)]
// The build with the feature finds what nobody uses.
#![cfg_attr(not(feature = "raw"), allow(dead_code, unreachable_pub, unused_imports))]
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod backup;
mod builder;
mod callback;
mod clock;
mod codec;
mod database;
mod definition;
mod engine;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handle;
#[cfg(test)]
mod insider;
mod memory;
mod mesh;
mod model;
mod node;
mod orphans;
mod patience;
mod report;
mod sequencer;
mod snapshot;
mod strays;
#[cfg_attr(not(feature = "strict"), path = "strict/absent.rs")]
mod strict;
mod table;
mod test_cluster;
mod topics;
mod typed;
mod upkeep;
mod watch;

pub use builder::NodeBuilder;
pub use callback::events::{EventStream, NodeEvent};
pub use codec::{Compact, DecodeError, EncodeError, EncodesAs};
pub use database::{Counter, Database, List, Lock, LockGuard, Map, Set, SortedSet, Stream, Value};
pub use definition::{Definition, Handle};
pub use model::error::{ReadError, StopReason, WriteError};
pub use model::receipt::{Ack, AckTimeout, Acked, Receipt};
pub use model::start_error::StartError;
pub use node::departure::NodeDownEvent;
pub use node::health::{NotReady, PingError};
pub use node::{CreateError, Node};
pub use table::dump::DumpError;
pub use table::freshness::Stale;
pub use table::lease::Lease;
pub use table::pause::PauseGuard;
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
pub use topics::{PublishError, Published, SubscribeError, Subscriber};
pub use typed::{Bag, Batch, BeginsWith, Ref, Table, Transaction, Write};
pub use watch::{Cursor, DatabaseWatch, TableWatch, WatchEvent};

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
    pub use crate::callback::resolve::{Resolution, Resolver, Sibling, Version};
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
    pub use crate::backup::capture::{TableCapture, TableExport};
    pub use crate::backup::database_numbers::DATABASE_NUMBERS;
    pub use crate::backup::function_texts::FUNCTION_TEXTS;
    pub use crate::backup::tally::Tally;
    pub use crate::builder::data_dir::check_data_dir;
    pub use crate::clock::cluster_time;
    pub use crate::memory::Account;
    pub use crate::model::record::RawRecord;
    pub use crate::patience::{aside, has_stayed_busy, runtime};
    #[cfg(feature = "strict")]
    pub use crate::strict::Reservation;
    pub use crate::table::batch::RawBatch;
    pub use crate::table::conflict::Choice;
    pub use crate::table::convergence::Digest;
    pub use crate::table::info::TableInfo;
    pub use crate::table::key_watch::KeyWatch;
    pub use crate::table::lease_admin::GrantedLease;
    pub use crate::table::transaction_batch::TransactionBatch;
    pub use crate::table::write::{Call, ForwardReason, LocalOutcome};
    pub use crate::table::{RawTable, Value};
    pub use crate::topics::LocalTopics;
    pub use crate::watch::{Filter, Watch};
    pub use tombolo_core::LeaseId;
    pub use tombolo_data::{
        AtomicOp, AtomicResult, CollectionType, Edit, End, Expect, Expiry, Member, Members, Order,
        StringsOnly, Transaction, TransactionError,
    };
    pub use tombolo_store::{ExportLosses, ExportedValue};
}
