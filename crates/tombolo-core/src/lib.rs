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
pub use client_lease::{ClientLease, Entries, LeaseId};
pub use clock::{Clock, ClusterClock, DIGEST_PARTS, Dot, DotSet, Dots, Origins, VersionVector};
pub use conflict::{Conflict, Ledger, Outcome, Resolvable, Resolved, Unresolved};
pub use declaration::{
    Arguments, Consistency, Encoding, Epochs, Evict, Kind, Merge, OwnerDown, Past, Policy,
    PolicyFacts, TableConfig, TableConfigError, Versioned,
};
pub use entry::{
    Change, Entry, EntryRef, MAX_RECORD, Mark, Original, Rank, Recency, fingerprint_of,
};
pub use error::{AdminError, DeclareError, TableConfigMismatch};
pub use feed::{BacklogReader, ChangeKind, KeyChange, ShrinkChange, TooOld};
pub use id::{Incarnation, NodeId, TableId};
pub use key_cursor::{KeyCursor, RecordKey};
pub use lease::{Duty, Relay, Served};
pub use list::some_of;
pub use liveness::{
    DownCause, Evidence, LinkFailure, LinkSample, Liveness, LivenessTimeouts, MemberLiveness,
    NodeState, PeerState, TICK,
};
pub use members::{Known, LATEST_START, Member, Members, latest_believed_start};
pub use message::{
    Ask, AtomicMessage, Begin, Chunk, ChunkKey, Dropped, JoinState, LiveSet, Message, OpRef,
    Purpose, Rest, SyncBody, SyncEnd, part_of,
};
pub use node::{
    Answer, BeginRule, Effect, Event, HeldView, LinkView, Met, NewTable, Node, Notice, Settings,
    Shortage, SyncWindow, TableView, Tables, Unready, Unshared,
};
pub use roster::Roster;

pub use atomic::{
    Asking, Done, Refused, Remembered, Reply, Request, RequestId, RequestRef, TOLD_BYTES,
};
pub use lease_notes::{ForgottenMember, LeaseNotes};
pub use page::{ChunkPage, MalformedPage, PageChoice, PageRecords, StoredPage};
pub use progress::Progress;
pub use replica::{LeaseInfo, LeasePhase, NeedsStaging, PrebuiltPages, Reclaimed, Sweep, Written};
pub use route::{Following, Route, Standing};
pub use store::{BTreeStore, BatchKind, Cursor, Replacement, SeeEntry, Store};
pub use sync::{
    Aim, Answered, Checkpoint, ExclusiveWrite, Finished, MAX_SMALL_KEY_ENTRIES, MemoryUse, Need,
    Preview, SyncProgress, SyncReport,
};
pub use table::{Arrival, Installed, Limits, Replayed, Savepoint, Table};
pub use table_name::{FIRST_LOGGED, full_name, is_full_name, is_table_name, split_name};
pub use time::{Millis, Stamp};
pub use visible_owners::VisibleOwners;
pub use word::UnknownWord;
