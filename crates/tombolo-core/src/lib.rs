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

mod atomic;
mod budgets;
mod client_lease;
mod clock;
mod conflict;
mod content;
mod declaration;
mod early;
mod entry;
mod error;
mod executed;
mod expiries;
mod feed;
mod foreign;
pub mod glob;
mod id;
mod key_cursor;
mod lease;
mod lease_notes;
mod list;
mod liveness;
mod members;
mod message;
mod node;
mod page;
mod progress;
mod radix_map;
mod renewals;
mod replica;
mod roster;
mod route;
mod stability;
mod store;
mod sync;
mod table;
mod table_name;
mod time;
mod visible_owners;
mod word;

pub use budgets::{Budget, Overruns};
pub use client_lease::{ClientLease, EntryLookup, LeaseId};
pub use clock::{
    ClusterClock, DIGEST_PARTS, Dot, DotSet, Dots, HybridClock, Origins, VersionVector,
};
pub use conflict::{Conflict, ConflictLog, Outcome, Resolution, ResolvableKey, Unresolved};
pub use declaration::{
    Arguments, ConfigHistory, Consistency, Encoding, Evict, Kind, Merge, OwnerDown, PastConfig,
    Policy, PolicyFacts, TableConfig, TableConfigError, Versioned,
};
pub use entry::{
    Change, Entry, EntryRef, MAX_RECORD, OriginalWrite, Rank, Recency, WriteMeta, fingerprint_of,
};
pub use error::{AdminError, CreateTableError, TableConfigMismatch};
pub use feed::{BacklogReader, ChangeKind, KeyChange, ShrinkChange, TooOld};
pub use id::{Incarnation, NodeId, TableId};
pub use key_cursor::{KeyCursor, RecordKey};
pub use lease::{LeaderRole, Relay, ServeResult};
pub use list::some_of;
pub use liveness::{
    DownCause, Evidence, LinkFailure, LinkSample, Liveness, LivenessTimeouts, NodeLiveness,
    NodeState, PeerState, TICK,
};
pub use members::{LATEST_START, MembershipList, NodeEntry, NodeInfo, latest_believed_start};
pub use message::{
    AtomicMessage, Chunk, ChunkKey, Dropped, JoinState, LiveSet, Message, OpRef, OriginDigest,
    SyncBegin, SyncBody, SyncEnd, SyncPurpose, SyncRequest, part_of,
};
pub use node::{
    BlockedMergeView, BootstrapRule, DialResult, Effect, Event, LinkView, MemoryShortfall,
    NewTable, Node, Notice, ResponseProgress, Settings, SyncWindow, TableHost, TableView,
    UnreadyReason, UnsharedWrites,
};
pub use roster::Roster;

pub use atomic::{
    ExecutedReply, ExecutedRequest, MAX_REMEMBERED_PAYLOAD, NewRequest, Refused, Reply, Request,
    RequestId, RequestRef,
};
pub use lease_notes::{ForgottenNode, LeaseNotes};
pub use page::{ChunkPage, MalformedPage, PageChoice, PageRecords, StoredPage};
pub use progress::PeerProgress;
pub use replica::{
    LeaseInfo, LeasePhase, LocalWrite, NeedsStaging, PrebuiltPages, ReclaimedDots, SweepScope,
};
pub use route::{Following, LeaderPriority, Route};
pub use store::{BTreeStore, BatchKind, EntryVisitor, Replacement, Store, WalkCursor};
pub use sync::{
    ExclusiveWrite, FinishStep, MAX_SMALL_KEY_ENTRIES, MemoryNeed, MemoryUse, Preview,
    ResponseStep, SyncGoal, SyncProgress, SyncReport, SyncStage,
};
pub use table::{InstalledDots, OpArrival, ReplayStep, Savepoint, Table, TableLimits};
pub use table_name::{FIRST_STRICT_GENERATION, full_name, is_full_name, is_table_name, split_name};
pub use time::{Millis, Timestamp};
pub use visible_owners::VisibleOwners;
pub use word::UnknownWord;
