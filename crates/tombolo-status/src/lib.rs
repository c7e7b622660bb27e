//! The types in which a Tombolo node reports its state: [`Status`] and its parts, and [`Conflict`].
//!
//! The crate `tombolo` exports this crate as `tombolo::status`. The types also define the JSON of
//! the HTTP API, so a tool can parse that JSON without depending on `tombolo`. In JSON, a
//! `SystemTime` is a number of milliseconds since the Unix epoch.
//!
//! Two nodes are *linked* while they have a connection over which they replicate. A *peer* is
//! another node, and a *sync* sends a peer the records that it lacks.
//!
//! Any release may add fields to the structs. So end a pattern with `..`, and a literal with
//! `..Default::default()`.
#![deny(missing_docs, missing_debug_implementations)]

// Clients depend on the JSON, so its fields are renamed or reshaped only by serde attributes.
mod conflict;
mod defaults;
mod discovery;
mod failover_scope;
mod freshness;
mod json;
mod latencies;
mod memory;
mod node;
mod offset;
mod risk;
mod strict;
mod table;

pub use conflict::{Conflict, KeyEvent, Unresolved};
pub use discovery::{BackendStatus, DiscoveredStatus, DiscoveryPhase, DiscoveryStatus, Reach};
pub use failover_scope::FailoverScope;
pub use freshness::{Freshness, NodeFreshness};
pub use latencies::Latencies;
pub use memory::MemoryStatus;
pub use node::{
    CertificateStatus, ClockStatus, ClusterState, DownReason, FaultStatus, LinkStatus, LongTask,
    NodeDown, NodeStatus, PathStatus, PeerTables, Refusal, SiteStatus, SnapshotStatus, Status,
    TableSnapshot,
};
pub use offset::ClockOffset;
pub use risk::Risk;
pub use strict::{StrictNode, StrictStatus};
pub use table::{
    ConflictLogStatus, Convergence, MissingMemory, NodeConvergence, PauseStatus, PendingMerge,
    PreviewStatus, ProgressStatus, SyncStatus, TableStatus,
};
pub use tombolo_core::{Evidence, NodeState, Outcome};
