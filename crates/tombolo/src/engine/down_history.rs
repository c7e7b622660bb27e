//! History of the nodes that went down, with the reasons.

use crate::callback::events::NodeEvent;
use crate::clock::steady_moment;
use crate::engine::Engine;
use crate::model::node::{DownReason, NodeDown};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::{DownCause, Event, Member, MemberState, NodeId};

/// Number of entries that the history keeps.
const KEPT: usize = 256;

/// History of the nodes that went down, oldest first, and the link state from which reasons are
/// derived.
#[derive(Default)]
pub(crate) struct DownHistory(Mutex<History>);

#[derive(Default)]
struct History {
    downs: VecDeque<NodeDown>,
    /// The time at which each member came up.
    up: BTreeMap<String, SystemTime>,
    /// For each node: why its last link ended, and the time up to which this node has its writes.
    links: BTreeMap<String, (String, u64)>,
}

impl DownHistory {
    /// Notes that the link to `peer` ended, and why. This node has the peer's writes up to the time
    /// `fresh`.
    pub(crate) fn link_ended(&self, peer: &str, why: &str, fresh: u64) {
        self.0.lock().links.insert(peer.to_owned(), (why.to_owned(), fresh));
    }

    /// Returns the time up to which this node has the writes of a member without a link. `None` if
    /// the member was never linked.
    pub(crate) fn fresh(&self, node: &str) -> Option<u64> {
        self.0.lock().links.get(node).map(|(_, fresh)| *fresh)
    }

    /// Returns the reason why the last link to a node ended.
    pub(crate) fn cause(&self, node: &str) -> Option<String> {
        self.0.lock().links.get(node).map(|(why, _)| why.clone())
    }

    pub(crate) fn history(&self) -> Vec<NodeDown> {
        self.0.lock().downs.iter().cloned().collect()
    }
}

impl Engine {
    /// True if a process may not link yet, because the program still cleans up after it or after an
    /// earlier process of its name.
    pub(crate) fn holds_back(self: &Arc<Self>, id: &NodeId) -> bool {
        if !self.cleaning.is_wanted() {
            return false;
        }
        // A known process of this name without a link has ended, because its successor is here.
        // Reporting it as down starts the clean-up that the successor must wait for.
        let earlier = {
            let node = self.node.lock();
            let known = node.members().named(&id.name);
            let known = known.filter(|known| known.state == MemberState::Up && !known.linked);
            known.map(|known| known.member.clone()).filter(|member| id.supersedes(&member.id))
        };
        if let Some(Member { id, address, .. }) = earlier {
            self.handle(Event::Heard { id, address, up: false });
        }
        self.cleaning.holds_back(&id.name)
    }

    pub(crate) fn node_up(self: &Arc<Self>, node: NodeId) {
        tracing::info!(node = node.name, "the node is up");
        self.down_history.0.lock().up.insert(node.name.clone(), steady_moment());
        self.discovery.recheck();
        self.events.tell(NodeEvent::NodeUp { node: node.name });
    }

    /// Logs that a member is forgotten, and drops what is known of its last link and its syncs.
    pub(crate) fn forgotten(&self, node: &str) {
        tracing::info!(node, "the node is forgotten");
        self.down_history.0.lock().links.remove(node);
        for table in self.registry.all() {
            table.syncs.lock().remove(node);
        }
    }

    pub(crate) fn node_down(self: &Arc<Self>, node: NodeId, cause: DownCause) {
        let at = steady_moment();
        let mut history = self.down_history.0.lock();
        let reason = match cause {
            DownCause::Left => DownReason::Left,
            DownCause::Superseded => DownReason::Superseded,
            DownCause::Silent => {
                let known = history.links.get(&node.name).map(|(why, _)| why.clone());
                let link = known.unwrap_or_else(|| "it was never linked with this node".to_owned());
                DownReason::Silent { link }
            }
        };
        tracing::info!(node = node.name, %reason, "the node is down");
        // A member that this node never saw up gets an uptime of zero.
        let since = history.up.remove(&node.name).unwrap_or(at);
        let up_for = at.duration_since(since).unwrap_or_default();
        if history.downs.len() == KEPT {
            history.downs.pop_front();
        }
        history.downs.push_back(NodeDown { node: node.name.clone(), at, reason, up_for });
        drop(history);
        // Start the hold-back before sending the event. A hook that returned first would not be
        // counted, and the node would be held back until the time limit.
        self.cleaning.begin(&node.name);
        self.discovery.recheck();
        let left = cause == DownCause::Left;
        self.events.tell(NodeEvent::NodeDown { node: node.name, left });
    }
}
