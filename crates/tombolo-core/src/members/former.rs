//! Former members: processes that said goodbye, or were forgotten.

use super::NodeInfo;
use crate::id::{Incarnation, NodeId};
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Number of the most recent former members that are sent to peers. An older former member is sent
/// again if a node gossips stale information about it.
const MAX_ANNOUNCED_FORMER: usize = 64;

/// Number of former members that are remembered. Stale gossip about an older one makes it a member
/// that is down, until it is forgotten again.
const MAX_FORMER_NODES: usize = 10_000;

/// The former members, by name.
#[derive(Default, Debug)]
pub(super) struct FormerNodes {
    nodes: BTreeMap<String, FormerNode>,
    /// The names in the order of their last announcement to peers, keyed by [`FormerNode::announced`].
    order: BTreeMap<u64, String>,
    /// The highest number in `order` so far.
    announced: u64,
}

/// The record of how the newest process of a name stopped being a member.
#[derive(Clone, Copy, Debug)]
struct FormerNode {
    started: u64,
    left: bool,
    forgotten: u32,
    /// The position of this entry in the order of announcements.
    announced: u64,
}

impl FormerNodes {
    /// Returns true if there is no former member.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Number of former members.
    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The former members that did not say goodbye.
    pub(super) fn forgotten(&self) -> impl Iterator<Item = Incarnation> {
        let forgotten = self.nodes.iter().filter(|(_, end)| !end.left);
        forgotten
            .map(|(name, end)| NodeId { name: name.clone(), started: end.started }.incarnation())
    }

    /// The newest process of that name, if it is a former member.
    pub(super) fn find(&self, name: &str) -> Option<NodeId> {
        let end = self.nodes.get(name)?;
        Some(NodeId { name: name.into(), started: end.started })
    }

    /// Adds a process that said goodbye or was forgotten.
    pub(super) fn add(&mut self, node: &NodeInfo) {
        let end = FormerNode {
            started: node.id.started,
            left: node.left,
            forgotten: node.forgotten,
            announced: 0,
        };
        self.remove(&node.id.name);
        self.nodes.insert(node.id.name.clone(), end);
        self.announce_again(&node.id.name);
        if self.order.len() > MAX_FORMER_NODES
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.nodes.remove(&oldest);
        }
    }

    /// Removes the entry of a name.
    pub(super) fn remove(&mut self, name: &str) {
        if let Some(end) = self.nodes.remove(name) {
            self.order.remove(&end.announced);
        }
    }

    /// Moves a name to the most recent position, so that it is announced to peers again.
    fn announce_again(&mut self, name: &str) {
        let Some(end) = self.nodes.get_mut(name) else { return };
        self.order.remove(&end.announced);
        self.announced += 1;
        end.announced = self.announced;
        self.order.insert(end.announced, name.into());
    }

    /// Compares what a node reported about a former process with the entry here. Both must be about
    /// the same process.
    pub(super) fn check_report(&mut self, announced: &NodeInfo) -> ReportCheck {
        let Some(end) = self.nodes.get_mut(&announced.id.name) else {
            return ReportCheck::Returned;
        };
        // A goodbye is final, whatever the `forgotten` count says.
        if end.left || announced.left {
            let outdated = !announced.left || announced.forgotten > end.forgotten;
            end.left = true;
            end.forgotten = end.forgotten.max(announced.forgotten);
            if outdated {
                self.announce_again(&announced.id.name);
            }
            return if outdated { ReportCheck::Outdated } else { ReportCheck::Confirmed };
        }
        // The sender does not know the newer count yet, so the entry is announced again.
        if announced.forgotten < end.forgotten {
            self.announce_again(&announced.id.name);
            return ReportCheck::Outdated;
        }
        end.forgotten = announced.forgotten;
        if announced.is_forgotten() { ReportCheck::Confirmed } else { ReportCheck::Returned }
    }

    /// Forgets a process that has said goodbye. Returns false if this name has no such process.
    pub(super) fn forget(&mut self, name: &str) -> bool {
        let end =
            self.nodes.get_mut(name).filter(|end| end.left && end.forgotten.is_multiple_of(2));
        let Some(end) = end else { return false };
        end.forgotten += 1;
        self.announce_again(name);
        true
    }

    /// Removes a forgotten process that has proved to be alive. Returns its new `forgotten` count.
    pub(super) fn revive(&mut self, id: &NodeId) -> Option<u32> {
        let end = self.nodes.get(&id.name).filter(|end| end.started == id.started && !end.left)?;
        let returned = end.forgotten.saturating_add(1);
        self.remove(&id.name);
        Some(returned)
    }

    /// The most recent former members, as sent to other nodes.
    pub(super) fn to_gossip(&self) -> impl Iterator<Item = NodeInfo> + '_ {
        let newest = self.order.values().rev().take(MAX_ANNOUNCED_FORMER);
        newest.filter_map(|name| {
            let FormerNode { started, left, forgotten, .. } = *self.nodes.get(name)?;
            let id = NodeId { name: name.clone(), started };
            // The address is empty, so that no node dials a former member because of this entry.
            Some(NodeInfo { left, forgotten, ..NodeInfo::with_address(id, String::new()) })
        })
    }
}

/// The result of comparing a node's report with the entry of a former member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReportCheck {
    /// The report confirms that the process is a former member.
    Confirmed,
    /// The reporting node has not learned yet that the process is no longer a member, or this node
    /// had not learned that it was forgotten after its goodbye.
    Outdated,
    /// The process has refuted being forgotten, and is a member again.
    Returned,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_from_before_a_goodbye_does_not_take_it_back() {
        let node = NodeInfo::with_address(NodeId { name: "a".into(), started: 1 }, String::new());
        let mut former = FormerNodes::default();
        former.add(&NodeInfo { left: true, ..node.clone() });
        assert_eq!(former.check_report(&node), ReportCheck::Outdated);
    }
}
