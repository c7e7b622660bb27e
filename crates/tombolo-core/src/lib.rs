//! The replication rules of Tombolo as pure state machines.
//!
//! The crate has two state machines. A [`Table`] is one replicated table: local writes, ops of
//! peers, anti-entropy, acknowledgements, stability. Its steps are short and never fail. In
//! production, the thread that has the data runs them under the table's lock. A [`Node`] is
//! everything slower: members, links, declarations, which sync to start and when; one driver owns
//! it.
//!
//! This crate knows nothing of wall time, wire bytes, sockets, threads, tasks and randomness. Time
//! comes in as [`Millis`], choices come in as events, and what must happen outside goes out as
//! [`Effect`]s. So a simulator can drive the same code that ships.
//!
//! The rules that the code cites by number ("rule 4") are those of `docs/internals/replication.md`.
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
    Policy, PolicyFacts, TableConfig, TableConfigError, Versioned,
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
pub use membership::{LATEST_START, MembershipList, NodeEntry, NodeInfo, latest_believed_start};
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
pub use store::page::{ChunkPage, MalformedPage, PageChoice, PageRecords, StoredPage};
pub use store::visible_owners::VisibleOwners;
pub use store::{
    BTreeStore, BatchKind, EntryVisitor, KeyCursor, RecordKey, Replacement, Store, WalkCursor,
};
pub use sync::{
    ExclusiveWrite, FinishStep, MAX_SMALL_KEY_ENTRIES, MemoryNeed, MemoryUse, Preview,
    ResponseStep, SyncGoal, SyncProgress, SyncReport, SyncStage,
};
pub use table::{InstalledDots, OpArrival, ReplayStep, Savepoint, ServeResult, Table, TableLimits};
pub use text::{UnknownWord, some_of};
pub use time::{HybridClock, Millis, Timestamp};
pub use timeouts::{LivenessTimeouts, TICK};
