//! The channels on which a node tells its clients of other nodes, and of conflicts.

use tombolo_node::{Node, NodeEvent};
use tombolo_redis::EVENT_CHANNELS;

use crate::rights::Rights;

/// The channel of `up NAME` and `down NAME`.
const NODES: &str = "__tombolo__:node";

/// The beginning of the channel with the unresolved keys of a table, whose name follows.
const CONFLICTS: &str = "__tombolo__:conflict:";

/// Publishes an event to the subscribers on this node, if it has a channel. Each node tells what it
/// sees itself.
pub(super) fn publish(node: &Node, event: &NodeEvent) {
    match event {
        NodeEvent::NodeUp { node: name } => _ = node.publish_here(NODES, format!("up {name}")),
        NodeEvent::NodeDown { node: name, .. } => {
            node.publish_here(NODES, format!("down {name}"));
        }
        NodeEvent::Conflict { table, key, .. } => {
            node.publish_here(format!("{CONFLICTS}{table}"), key);
        }
        NodeEvent::Missed { .. } => node.cut_off_subscribers(EVENT_CHANNELS),
        _ => {}
    }
}

/// Returns false for a message that names a key which the user may not read.
pub(super) fn may_hear(rights: Rights<'_>, channel: &[u8], message: &[u8]) -> bool {
    let Some(name) = channel.strip_prefix(CONFLICTS.as_bytes()) else { return true };
    let table = str::from_utf8(name).ok().and_then(|name| rights.node.raw_table(name));
    table.is_some_and(|table| rights.may_read_record(&table, message))
}
