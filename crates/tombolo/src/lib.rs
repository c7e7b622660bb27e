#![doc = include_str!("front.md")]
#![deny(missing_docs, missing_debug_implementations)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod admin;
pub mod backup;
mod builder;
mod codec;
mod database;
mod definition;
mod lease;
mod node;
mod test_cluster;
mod timeouts;
mod typed;
mod watch;

pub use builder::{NodeBuilder, NodeDownEvent};
pub use codec::{Compact, DecodeError, EncodeError, EncodesAs};
pub use database::{Counter, Database, List, Lock, LockGuard, Map, Set, SortedSet, Stream, Value};
pub use definition::{Definition, Handle};
pub use lease::Lease;
pub use node::Node;
pub use tombolo_core::{
    Consistency, Encoding, Evict, Kind, Merge, OwnerDown, Policy, Refused, TableConfig,
    TableConfigError, TableConfigMismatch, UnknownWord, Versioned,
};
pub use tombolo_data::{StreamId, StringsOnly, TransactionError};
pub use tombolo_io::discovery;
pub use tombolo_node::{
    Ack, AckTimeout, Acked, CreateError, Cursor, DumpError, EventStream, NodeEvent, NotReady,
    PauseGuard, PingError, PublishError, Published, ReadError, Receipt, Stale, StartError,
    StopReason, SubscribeError, Subscriber, WatchEvent, WriteError,
};
pub use tombolo_status as status;
#[doc(no_inline)]
pub use tombolo_status::{FailoverScope, Status};
pub use tombolo_store::CountedSystem;
pub use typed::{Bag, Batch, BeginsWith, Ref, Table, Transaction, Write};
pub use watch::{DatabaseWatch, TableWatch};

/// Types for resolving conflicts. A conflict arises when nodes concurrently write different values
/// to one key, for example on two sides of a network partition.
///
/// [`Table::resolve`] resolves a conflict by hand, and [`Table::conflicts`] lists the values that
/// merges have discarded.
pub mod conflict {
    pub use tombolo_node::conflict::{
        Number, Resolution, ResolveError, Resolver, Sibling, Timestamp, Version,
    };
}

/// A cluster inside one process, for testing your application against network partitions and
/// crashes.
pub mod testing {
    pub use crate::test_cluster::Cluster;
}
