//! `Default` for the types that hold a `SystemTime`, which has none.

use super::conflict::KeyEvent;
use super::node::{LinkStatus, Status};
use super::table::{PreviewStatus, ProgressStatus, SyncStatus};
use std::time::UNIX_EPOCH;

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
    name, cluster, cluster_names, secrets, version, address, verdict, verdict_line, ready, missing,
    members, links, tables, discovery, refusals, cuts, rehearsing, leader, clocks, available,
    unavailable, joined, peer_tables, freshness, paths, downs, long_tasks, faults, snapshots,
    memory, certificates
});

default!(LinkStatus {
    since: UNIX_EPOCH, last_heard: UNIX_EPOCH;
    peer, old_secret, old_cluster_name, encrypted, lag_ops, lag_bytes, round_trip, bytes_in,
    bytes_out, ops_in, ops_out, overflows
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
    dot, value, expires, outcome
});
