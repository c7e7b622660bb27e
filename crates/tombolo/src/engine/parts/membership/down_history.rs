//! History of the nodes that went down, with the reasons.

use crate::clock::steady_moment;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;
use tombolo_core::DownCause;
use tombolo_status::{DownReason, NodeDown};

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
    pub(in crate::engine) fn link_ended(&self, peer: &str, why: &str, fresh: u64) {
        self.0.lock().links.insert(peer.to_owned(), (why.to_owned(), fresh));
    }

    /// Returns the time up to which this node has the writes of a member without a link. `None` if
    /// the member was never linked.
    pub(super) fn fresh(&self, node: &str) -> Option<u64> {
        self.0.lock().links.get(node).map(|(_, fresh)| *fresh)
    }

    /// Returns the reason why the last link to a node ended.
    pub(crate) fn cause(&self, node: &str) -> Option<String> {
        self.0.lock().links.get(node).map(|(why, _)| why.clone())
    }

    pub(crate) fn history(&self) -> Vec<NodeDown> {
        self.0.lock().downs.iter().cloned().collect()
    }

    /// Notes that a member is up.
    pub(in crate::engine) fn up(&self, node: &str) {
        self.0.lock().up.insert(node.to_owned(), steady_moment());
    }

    /// Drops what is known of the last link of a member.
    pub(in crate::engine) fn forget(&self, node: &str) {
        self.0.lock().links.remove(node);
    }

    /// Adds a member that is down to the history, and returns the reason.
    pub(in crate::engine) fn down(&self, node: &str, cause: DownCause) -> DownReason {
        let at = steady_moment();
        let mut history = self.0.lock();
        let reason = match cause {
            DownCause::Left => DownReason::Left,
            DownCause::Superseded => DownReason::Superseded,
            DownCause::Silent => {
                let known = history.links.get(node).map(|(why, _)| why.clone());
                let link = known.unwrap_or_else(|| "it was never linked with this node".to_owned());
                DownReason::Unreachable { link }
            }
        };
        // A member that this node never saw up gets an uptime of zero.
        let since = history.up.remove(node).unwrap_or(at);
        let up_for = at.duration_since(since).unwrap_or_default();
        if history.downs.len() == KEPT {
            history.downs.pop_front();
        }
        history.downs.push_back(NodeDown {
            node: node.to_owned(),
            at,
            reason: reason.clone(),
            up_for,
        });
        reason
    }
}
