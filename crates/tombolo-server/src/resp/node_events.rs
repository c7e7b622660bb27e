//! Publishes the events of the node to its Redis subscribers.
//!
//! For example, a subscriber of `__tombolo__:node` receives `down n2` when this node stops reaching
//! n2. Events are not forwarded: each node publishes its own view, to its own clients.

use tombolo_node::{Node, NodeEvent};
use tombolo_redis::EVENT_CHANNEL_PREFIX;

use crate::permissions::RecordPermissions;

/// The channel of `up NAME` and `down NAME`.
const NODES: &str = "__tombolo__:node";

/// The prefix of the channels that report keys with an unresolved conflict. The table's name
/// follows.
const CONFLICTS: &str = "__tombolo__:conflict:";

/// Publishes an event to the subscribers on this node. If the server has missed events, disconnects
/// those subscribers instead, so that they notice the gap.
pub(super) fn publish(node: &Node, event: &NodeEvent) {
    match event {
        NodeEvent::NodeUp { node: name } => _ = node.publish_here(NODES, format!("up {name}")),
        NodeEvent::NodeDown { node: name, .. } => {
            node.publish_here(NODES, format!("down {name}"));
        }
        NodeEvent::Conflict { table, key, .. } => {
            node.publish_here(format!("{CONFLICTS}{table}"), key);
        }
        NodeEvent::Missed { .. } => node.cut_off_subscribers(EVENT_CHANNEL_PREFIX),
        _ => {}
    }
}

/// Returns false if the user must not get this pub/sub message. That applies only to the
/// [`CONFLICTS`] channels, whose messages are keys: the user must be allowed to read the key.
pub(super) fn may_receive(
    permissions: RecordPermissions<'_>,
    channel: &[u8],
    message: &[u8],
) -> bool {
    let Some(name) = channel.strip_prefix(CONFLICTS.as_bytes()) else { return true };
    let table = str::from_utf8(name).ok().and_then(|name| permissions.node.raw_table(name));
    table.is_some_and(|table| permissions.may_read_record(&table, message))
}
