//! The runtime of a Tombolo node: it replicates tables of bytes over links to the other nodes.
//!
//! **Applications should use the crate [`tombolo`](https://docs.rs/tombolo),** which adds typed
//! tables and has a stable API. Any release may change this crate. The server and the command line
//! are built directly on it.
//!
//! Start a [`Node`] with [`Node::builder`], and open a [`RawTable`] with [`Node::raw_table_with`].
//! A table stores times in whole milliseconds, and rounds an expiry down to them.
//!
//! # Modules
//!
//! The replication rules are pure state machines in `tombolo-core`. This crate gives them sockets,
//! clocks, threads and files. Each group of modules builds on those before it:
//!
//! | Modules | Subject |
//! |---|---|
//! | `timeouts`, `clock`, `scheduling` | time, and sharing the threads of a runtime |
//! | `error`, `acknowledgement` | errors; how many nodes a write waits for |
//! | `encoding`, `memory`, `callback` | stored formats, memory limits, the application's hooks |
//! | `transport` | encrypted connections to a peer, send queues, flow control |
//! | `table` | [`RawTable`]: reads, the write path, watches |
//! | `sequencer`, `pubsub` | the order of requests on a leader; publish and subscribe |
//! | `registry`, `node_machine`, `links`, `membership` | the state that the engine owns |
//! | `engine` | the tasks that feed events to the state machines and carry out their effects |
//! | `persistence`, `strict`, `status_report` | snapshots, tables on Raft, the node's [`Status`] |
//! | `node`, `backup`, `builder` | [`Node`] and its operations |
#![deny(missing_docs)]
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod acknowledgement;
pub mod backup;
mod builder;
mod callback;
pub mod clock;
mod debug;
pub mod encoding;
mod engine;
mod error;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handle;
mod lifecycle;
mod links;
mod membership;
mod memory;
mod node;
mod node_machine;
mod persistence;
#[cfg(test)]
mod protocol_tests;
mod pubsub;
mod registry;
mod scheduling;
mod sequencer;
mod status_report;
#[cfg_attr(not(feature = "strict"), path = "strict/disabled.rs")]
mod strict;
mod table;
mod timeouts;
mod transport;

pub use acknowledgement::{Ack, AckTimeout, Acked, Receipt};
pub use backup::format::{BackupRecordCounter, DATABASE_NUMBERS, FUNCTION_TEXTS};
pub use backup::save::{TableExport, TableSnapshotReader};
pub use builder::NodeBuilder;
pub use callback::events::{EventStream, NodeEvent};
pub use clock::cluster_time;
pub use encoding::error::{DecodeError, EncodeError};
pub use error::{ReadError, StartError, StopReason, WriteError};
pub use memory::Account;
pub use node::cleanup::{NodeDownEvent, remove_orphans};
pub use node::{CreateError, Node, NotReady, PingError};
pub use persistence::data_dir::check_data_dir;
pub use pubsub::{LocalTopics, PublishError, Published, SubscribeError, Subscriber};
pub use scheduling::{block_in_place, has_stayed_busy, runtime};
#[cfg(feature = "strict")]
pub use strict::Reservation;
pub use table::access::Route;
pub use table::admin::{Choice, GrantedLease};
pub use table::backend::TableBackend;
pub use table::read::RawRecord;
pub use table::replication::{Digest, DumpError, Stale};
pub use table::watch::{Cursor, Filter, KeyWatch, Watch, WatchEvent, decode_event};
pub use table::write::{
    Call, Committed, ForwardReason, LocalOutcome, RawBatch, TransactionBatch, WriteRequest,
};
pub use table::{PauseGuard, RawTable, TableInfo, Value};
pub use tombolo_core::{
    Consistency, Encoding, Evict, Kind, LeaseId, Merge, OwnerDown, Policy, PolicyParts, Refused,
    TableConfig, TableConfigError, TableConfigMismatch, UnknownWord, Versioned,
};
pub use tombolo_data::{
    AtomicOp, AtomicResult, CollectionType, Edit, Element, Elements, End, Expect, Expiry, Order,
    StreamId, StringsOnly, Transaction, TransactionError,
};
pub use tombolo_io::discovery;
pub use tombolo_status as status;
#[doc(no_inline)]
pub use tombolo_status::{FailoverScope, Status};
pub use tombolo_store::{CountedSystem, ExportLosses, ExportedValue};
pub use transport::FlushClaim;

/// Administrative operations, such as altering a table or removing a node. See [`Node::admin`].
pub mod admin {
    pub use crate::node::admin::Admin;
    pub use tombolo_core::AdminError;
}

/// Types for resolving conflicts between concurrent writes to one key.
pub mod conflict {
    pub use crate::callback::{Number, Resolution, Resolver, Sibling, Timestamp, Version};
    pub use crate::table::admin::ResolveError;
}
