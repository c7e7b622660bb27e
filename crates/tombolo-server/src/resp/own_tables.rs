//! The tables in which the server keeps its users, scripts, functions and settings.

use std::io;

use tombolo_node::{Filter, Node, RawTable};
use tombolo_redis::protocol::Failure;

use super::failure;
use crate::declare::{PATIENCE, declare, own_declaration};

/// Opens one of these tables, or creates it. They are `eventual`, so that a node can change them
/// without a leader.
pub(crate) async fn own_table(node: &Node, name: &str) -> Result<RawTable, Failure> {
    declare(node, name, own_declaration(), PATIENCE).await.map_err(failure::of_create)
}

/// Fails while this node may lack records of one of these tables. Others can be served before.
pub(crate) fn check_filled(node: &Node, name: &str) -> Result<(), Failure> {
    let is_filled = node.raw_table(name).map_or_else(|| node.has_joined(), |it| it.is_writable());
    // The first record creates the table. A ready node refuses no client while it opens.
    if is_filled || node.missing().is_empty() { Ok(()) } else { Err(Failure::Loading) }
}

/// Puts a change of one of these tables on this node's disk, before a client is told of it.
pub(crate) async fn save(node: &Node, name: &str) -> Result<(), Failure> {
    let saved = tokio::time::timeout(PATIENCE, node.admin().save(name)).await;
    saved.unwrap_or_else(|_| Err(io::Error::other("the disk does not respond"))).map_err(|error| {
        Failure::Other(format!(
            "ERR the change is in effect, but this node cannot save it to disk: {error}; fix the \
             node's data directory, and send the command again"
        ))
    })
}

/// Calls `changed` and saves the table after its changes, whichever node has made them. Returns
/// when the node ends.
pub(super) async fn keep_saved(node: &Node, name: &str, changed: impl Fn()) -> Option<()> {
    loop {
        let table = existing(node, name).await?;
        table.writable().await.ok()?;
        let mut changes = table.watch_changes(Filter::All);
        loop {
            changed();
            // The status and the log have the error, and each periodic snapshot tries again.
            let _ = node.admin().save(name).await;
            if changes.next().await.is_none() {
                break;
            }
        }
        // A dropped table is created again at its next use.
        if !table.is_withdrawn() {
            return None;
        }
    }
}

/// Longest time between two checks whether a table exists.
const EXISTS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

/// Waits until a table exists. Returns `None` if the node ends first.
async fn existing(node: &Node, name: &str) -> Option<RawTable> {
    let mut events = node.events();
    loop {
        match node.raw_table(name) {
            Some(table) => return Some(table),
            // No event tells of a table that a node without peers creates.
            None => {
                if let Ok(None) = tokio::time::timeout(EXISTS_INTERVAL, events.next()).await {
                    return None;
                }
            }
        }
    }
}

/// Returns the bytes that each of these may take: loaded scripts, scripts of EVAL, and libraries.
pub(crate) fn room(node: &Node) -> usize {
    node.memory().limit.map_or(u64::MAX, |limit| limit / 32).clamp(1 << 20, 32 << 20) as usize
}
