//! The replication rules of Tombolo, as pure state machines.
//!
//! Every node stores every record. A node applies a write at once, and sends it to its peers as an
//! *op*. If ops are lost, for example in a network partition, an anti-entropy exchange called a
//! *sync* delivers the missing writes. This crate decides what is sent, applied and removed. It has
//! no sockets, threads, clocks or randomness, so a simulator can run the code that ships.
//!
//! # The two state machines
//!
//! - A [`Table`] is one replicated table. It handles local writes, ops, acknowledgements and the
//!   steps of syncs. Each step is short, and runs under the table's lock on the thread that has the
//!   data.
//! - A [`Node`] handles everything that is slower: membership, links, table configs, elections, and
//!   the decision when to sync. It takes [`Event`]s and returns [`Effect`]s.
//!
//! The code that calls both and performs the I/O is the *driver*. It passes the time in as
//! [`Millis`].
//!
//! # Terms
//!
//! - A *record* is the unit of replication: a string key, or one element of a collection.
//! - A *version* ([`Entry`]) is one stored write of a record. Concurrent versions of one record are
//!   *siblings*. Most functions of this crate call the encoded key of a record simply `key`. A
//!   *client key* is a key as clients know it, with all its records.
//! - A [`Dot`] is the id of a write: its *origin* (the process that wrote) and a sequence number.
//!   In examples, A.7 is the seventh write of node A.
//! - `seen` is the [`VersionVector`] of the writes that a table has applied without a gap.
//! - A dot is *live* while its version is stored. A dot that `seen` covers and that is not live is
//!   *dead*: its version was overwritten or deleted, and never returns.
//! - To *reclaim* a record is to free it locally after it has expired, without deleting it for
//!   other nodes. A reclaimed dot is neither live nor dead, and a sync can restore it.
//! - A write is *stable* once every node is known to have it.
//! - A node's copy of a table is *open* once its initial sync is over and it accepts writes.
//!
//! More terms that recur in this crate:
//!
//! - An *incarnation* or *process* is one run of a node. A restart *supersedes* the old
//!   incarnation.
//! - A *link* is the connection between two nodes. A node is *absent* if it belongs to the cluster,
//!   but does not replicate with this node now, usually because it is down.
//! - The *cluster time* is the wall-clock time on which most nodes agree. Expiry uses this time.
//! - A *step* is a bounded piece of work under a table's lock. Long tasks consist of many steps.
//! - A *watcher* is a subscriber to the changes of a table, and reads them from the *change feed*.
//! - A *TTL record* stores the expiry time of an entire collection. A *range tombstone* is one
//!   record that deletes an entire collection.
//! - A *client lease* owns records, which disappear when its client stops renewing the lease. It is
//!   unrelated to the *leader lease*, by which followers allow a leader to execute requests.
//!
//! # Where to begin
//!
//! A local write starts in `table/mod.rs`, and changes the store in `replica/write.rs`. Ops of
//! peers arrive in `table/replication.rs`. `sync/mod.rs` explains anti-entropy, and
//! `node/leadership/` the choice of a leader. Comments cite the rules of `docs/internals` by their
//! titles, such as rule "Syncs".
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![no_std]

extern crate alloc;

mod budgets;
mod causality;
mod client_lease;
mod cluster_time;
mod config;
mod content;
mod entry;
mod error;
mod feed;
pub mod glob;
mod id;
mod liveness;
mod membership;
mod message;
mod node;
mod peers;
mod radix_map;
mod replica;
mod request;
mod roster;
mod stability;
mod store;
mod sync;
mod table;
mod text;
mod time;
mod timeouts;

pub use budgets::{Budget, Overruns};
pub use causality::{DIGEST_PARTS, Dot, DotSet, Dots, Origins, VersionVector};
pub use client_lease::{ClientLease, EntryLookup, ForgottenNode, LeaseId, LeaseNotes};
pub use cluster_time::ClusterClock;
pub use config::{
    Arguments, ConfigHistory, Consistency, Encoding, Evict, Kind, Merge, OwnerDown, PastConfig,
    Policy, PolicyInfo, PolicyParts, TableConfig, TableConfigError, Versioned,
};
pub use content::conflict::{
    Conflict, ConflictLog, Outcome, Resolution, ResolvableKey, Unresolved,
};
pub use entry::{
    Change, Entry, EntryRef, MAX_RECORD, OriginalWrite, Rank, Recency, WriteMeta, fingerprint_of,
};
pub use error::{AdminError, CreateTableError, TableConfigMismatch};
pub use feed::{BacklogReader, ChangeKind, KeyChange, ShrinkChange, TooOld};
pub use id::{
    FIRST_STRICT_GENERATION, Incarnation, NodeId, TableId, full_name, is_full_name, is_table_name,
    split_name,
};
pub use liveness::{
    DownCause, Evidence, LinkFailure, LinkSample, Liveness, NodeLiveness, NodeState, PeerState,
};
pub use membership::{LATEST_START, MembershipList, NodeEntry, NodeInfo, latest_accepted_start};
pub use message::{
    AtomicMessage, Chunk, ChunkKey, Dropped, Following, JoinState, LeaderPriority, LiveSet,
    Message, OpRef, OriginDigest, Route, SyncBegin, SyncBody, SyncEnd, SyncPurpose, SyncRequest,
    part_of,
};
pub use node::{
    BlockedMergeView, BootstrapRule, DialResult, Effect, Event, LinkView, MemoryShortfall,
    NewTable, Node, Notice, ResponseProgress, Settings, SyncWindow, TableHost, TableView,
    UnreadyReason, UnsharedWrites,
};
pub use peers::PeerProgress;
pub use replica::{
    LeaseInfo, LeasePhase, LocalWrite, NeedsStaging, PrebuiltPages, ReclaimedDots, SweepScope,
};
pub use request::{
    ExecutedReply, ExecutedRequest, LeaderRole, MAX_REMEMBERED_PAYLOAD, NewRequest, Refused, Relay,
    Reply, Request, RequestId, RequestRef,
};
pub use roster::Roster;
pub use store::{
    BTreeStore, BatchKind, ChunkPage, EntryVisitor, KeyCursor, MalformedPage, PageChoice,
    PageRecords, RecordKey, Replacement, Store, StoredPage, VisibleOwners, WalkCursor,
};
pub use sync::{
    ExclusiveWrite, FinishStep, MAX_SMALL_KEY_ENTRIES, MemoryNeed, MemoryUse, Preview,
    ResponseStep, SyncGoal, SyncProgress, SyncReport, SyncStage,
};
pub use table::{InstalledDots, OpArrival, ReplayStep, Savepoint, ServeResult, Table, TableLimits};
pub use text::{UnknownWord, some_of};
pub use time::{HybridClock, Millis, Timestamp};
pub use timeouts::{LivenessTimeouts, TICK};
