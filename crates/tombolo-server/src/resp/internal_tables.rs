//! The replicated tables in which the server stores its users, scripts, libraries and settings.
//!
//! Their names begin with `tombolo:`. Each is created at its first use, and replicates and merges
//! like any other table. So `ACL SETUSER` on node A reaches node B without a protocol of its own.

use std::io;

use tombolo_node::{Filter, Node, RawTable};
use tombolo_redis::protocol::Failure;

use super::failure;
use crate::table_spec::{internal_table_config, open_or_create};
use crate::timeouts::{ADMIN_TIMEOUT, INTERNAL_TABLE_POLL_INTERVAL};

/// Opens an internal table, or creates it. Internal tables are `eventual`, so that a node can
/// change them without a leader.
pub(crate) async fn internal_table(node: &Node, name: &str) -> Result<RawTable, Failure> {
    open_or_create(node, name, internal_table_config(), ADMIN_TIMEOUT)
        .await
        .map_err(failure::of_create)
}

/// Fails with `LOADING` while this node is not ready, and may not have received all records of the
/// internal table `name`. The check is needed because the client's own table may finish its initial
/// sync earlier than the internal table.
pub(crate) fn check_synced(node: &Node, name: &str) -> Result<(), Failure> {
    let is_synced = node.raw_table(name).map_or_else(|| node.has_joined(), |it| it.is_writable());
    // An internal table can be created at any time. A node that is ready must not refuse clients
    // during the brief initial sync of such a table.
    if is_synced || node.missing().is_empty() { Ok(()) } else { Err(Failure::Loading) }
}

/// Saves an internal table to this node's disk. Call this before a client is told that its change
/// succeeded.
pub(crate) async fn save(node: &Node, name: &str) -> Result<(), Failure> {
    let saved = tokio::time::timeout(ADMIN_TIMEOUT, node.admin().save(name)).await;
    saved.unwrap_or_else(|_| Err(io::Error::other("the disk does not respond"))).map_err(|error| {
        Failure::Other(format!(
            "ERR the change is in effect, but this node cannot save it to disk: {error}; fix the \
             node's data directory, and send the command again"
        ))
    })
}

/// After each change of the table `name`, made on any node, calls `changed` and saves the table to
/// disk. Returns when the node stops.
pub(super) async fn keep_saved(node: &Node, name: &str, changed: impl Fn()) -> Option<()> {
    loop {
        let table = existing(node, name).await?;
        table.writable().await.ok()?;
        let mut changes = table.watch_changes(Filter::All);
        loop {
            changed();
            // The status and the log report the error, and the next periodic snapshot tries again.
            let _ = node.admin().save(name).await;
            if changes.next().await.is_none() {
                break;
            }
        }
        // A dropped table is created again at its next use.
        if !table.is_dropped() {
            return None;
        }
    }
}

/// Waits until a table exists. Returns `None` if the node stops first.
async fn existing(node: &Node, name: &str) -> Option<RawTable> {
    let mut events = node.events();
    loop {
        match node.raw_table(name) {
            Some(table) => return Some(table),
            // Poll as well, because a node without peers emits no event when it creates a table.
            None => {
                if let Ok(None) =
                    tokio::time::timeout(INTERNAL_TABLE_POLL_INTERVAL, events.next()).await
                {
                    return None;
                }
            }
        }
    }
}

/// Returns the memory limit in bytes that applies separately to loaded scripts, to cached `EVAL`
/// scripts and to libraries: 1/32 of `maxmemory`, but between 1 and 32 MiB.
pub(crate) fn script_memory_limit(node: &Node) -> usize {
    node.memory().limit.map_or(u64::MAX, |limit| limit / 32).clamp(1 << 20, 32 << 20) as usize
}
