//! `Default` for the types that cannot derive it, mostly because they hold a `SystemTime`.

use crate::conflict::{Conflict, KeyEvent, Unresolved};
use crate::discovery::{BackendStatus, DiscoveredStatus, DiscoveryPhase, Reach};
use crate::node::{
    CertificateStatus, DownReason, FaultStatus, LinkStatus, NodeDown, NodeStatus, Refusal, Status,
    TableSnapshot,
};
use crate::table::{PauseStatus, PendingMerge, PreviewStatus, ProgressStatus, SyncStatus};
use std::time::UNIX_EPOCH;
use tombolo_core::{Evidence, NodeState, Outcome};

/// Implements `Default`. The fields after the semicolon get the defaults of their types.
macro_rules! default {
    ($name:ident { $($given:ident: $value:expr),+; $($other:ident),+ }) => {
        impl Default for $name {
            fn default() -> $name {
                $name { $($given: $value,)+ $($other: Default::default(),)+ }
            }
        }
    };
}

default!(Status {
    started: UNIX_EPOCH, now: UNIX_EPOCH;
    name, cluster, cluster_names, secrets, version, address, cluster_state, summary, ready, missing,
    nodes, sites, links, tables, discovery, refusals, cuts, rehearsing, leader, clocks, available,
    unavailable, joined, peer_tables, strict, freshness, paths, downs, long_tasks, faults,
    snapshots, memory, certificates, protocol_version, not_serving, failover_scope, risks
});

default!(LinkStatus {
    since: UNIX_EPOCH, last_seen: UNIX_EPOCH;
    peer, old_secret, old_cluster_name, encrypted, lag_ops, lag_bytes, round_trip, bytes_in,
    bytes_out, ops_in, ops_out, overflows, memory_used, memory_limit
});

default!(ProgressStatus {
    since: UNIX_EPOCH;
    expected, received, remaining, from
});

default!(SyncStatus {
    at: UNIX_EPOCH;
    peer, brought, removed, conflicts
});

default!(PreviewStatus {
    looked: UNIX_EPOCH;
    adds, updates, deletes, conflicts, keys
});

default!(KeyEvent {
    written: UNIX_EPOCH;
    dot, value_text, value, expires, outcome
});

default!(Conflict {
    at: UNIX_EPOCH, outcome: Outcome::Unresolved;
    id, table, key, key_text, policy, kept, lost, settled
});

default!(Unresolved {
    since: UNIX_EPOCH;
    table, key, key_text, cause, siblings
});

default!(DiscoveredStatus {
    reach: Reach::Unknown;
    address, resolved
});

default!(BackendStatus {
    phase: DiscoveryPhase::StartUp;
    name, answered, asked, error, failing_since, addresses
});

default!(NodeStatus {
    state: NodeState::Down, since: UNIX_EPOCH, started: UNIX_EPOCH, evidence: Evidence::None;
    name, address, linked_to, is_self, release, protocol_min, protocol_max
});

default!(CertificateStatus {
    expires: UNIX_EPOCH;
    shown_to, file, is_ca
});

default!(Refusal {
    at: UNIX_EPOCH;
    peer, reason
});

default!(NodeDown {
    at: UNIX_EPOCH, reason: DownReason::Left;
    node, up_for
});

default!(FaultStatus {
    first: UNIX_EPOCH, last: UNIX_EPOCH;
    what, table, cause, count
});

default!(TableSnapshot {
    at: UNIX_EPOCH;
    bytes
});

default!(PauseStatus {
    since: UNIX_EPOCH;
    guards
});

default!(PendingMerge {
    since: UNIX_EPOCH;
    peer, blocked, preview, missing_memory
});
