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

/// Implements `Default` for a struct that cannot derive it, usually because it has a `SystemTime`.
/// The fields after the semicolon get the defaults of their types.
macro_rules! default {
    ($name:ident { $($given:ident: $value:expr),+; $($other:ident),+ }) => {
        impl Default for $name {
            fn default() -> $name {
                $name { $($given: $value,)+ $($other: Default::default(),)+ }
            }
        }
    };
}

// Clients depend on the JSON, so its fields are renamed or reshaped only by serde attributes.
mod json;
mod latencies;
mod node;
mod table;

pub use latencies::Latencies;
pub use node::{
    BackendStatus, CertificateStatus, ClockOffset, ClockStatus, ClusterState, DiscoveredStatus,
    DiscoveryPhase, DiscoveryStatus, DownReason, FailoverScope, FaultStatus, Freshness, LinkStatus,
    LongTask, MemoryStatus, NodeDown, NodeFreshness, NodeStatus, PathStatus, PeerTables,
    Reachability, Refusal, Risk, SiteStatus, SnapshotStatus, Status, StrictNode, StrictStatus,
    TableSnapshot,
};
pub use table::{
    Conflict, ConflictLogStatus, Convergence, KeyVersion, MissingMemory, NodeConvergence,
    PauseStatus, PendingMerge, PreviewStatus, ProgressStatus, SyncStatus, TableStatus, Unresolved,
};
pub use tombolo_core::{Evidence, NodeState, Outcome};
