//! The members of the cluster, as told by handshakes and gossip (rule 1). Whether a member is
//! alive is decided by [`Liveness`](crate::Liveness).
//!
//! All nodes forget a member that is gone. [`NodeInfo::forgotten`] counts how often, and the larger
//! count wins whenever two nodes compare their lists. A process that learns that it was forgotten
//! refutes this with the next count, as in SWIM. So only a live process can return; stale gossip
//! from a node that was away cannot revive a dead one.

mod former;
mod known;
mod roster;

use crate::error::AdminError;
use crate::id::{Incarnation, NodeId};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use former::{FormerNodes, ReportCheck};
pub use known::NodeEntry;

/// A member as nodes describe it to each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeInfo {
    /// Name and start time of the member's process.
    pub id: NodeId,
    /// The address that the member advertises for dialling.
    pub address: String,
    /// True if the member said goodbye.
    pub left: bool,
    /// Incremented each time the member is forgotten or comes back: odd while the member is
    /// forgotten.
    pub forgotten: u32,
    /// Processes that the member was linked with, by its last report.
    pub linked_to: Vec<Incarnation>,
    /// Version of `linked_to`: the list with the highest one is the newest.
    pub links_version: u64,
}

impl NodeInfo {
    /// A member that is known by its name and address only.
    pub(crate) fn with_address(id: NodeId, address: String) -> NodeInfo {
        NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
    }

    /// Returns true while the member is forgotten. A live member refutes this as soon as it finds
    /// out.
    pub fn is_forgotten(&self) -> bool {
        self.forgotten % 2 == 1
    }
}

/// The members of the cluster: the newest incarnation of each name.
///
/// A member that is down remains a member until it is superseded, says goodbye, or is forgotten.
#[derive(Debug)]
pub struct MembershipList {
    me: NodeEntry,
    others: BTreeMap<String, NodeEntry>,
    former: FormerNodes,
    /// Processes that a newer process of the same name has replaced. They are never forgotten, like
    /// their dots.
    superseded: BTreeSet<Incarnation>,
    /// The newest process that has this node's name and started later, as other nodes report.
    own_successor: Option<NodeId>,
    /// The newest process that has this node's name and started earlier, as other nodes report.
    predecessor: Option<NodeId>,
    version: u64,
}

/// Latest start time that a message can contain, in microseconds since the Unix epoch: the year
/// 10,000.
pub const LATEST_START: u64 = 253_402_300_800_000_000;

/// Returns the latest start time of a process that a node believes at the cluster time `now`.
///
/// A process that finds a later one under its name starts again just after that one. The limit
/// moves with the clock, so that there is always room for such a start.
pub fn latest_believed_start(now: Millis) -> u64 {
    const MILLENNIUM: u64 = 1_000 * 365 * 24 * 3_600_000;
    now.plus(MILLENNIUM).0.saturating_mul(1_000)
}

/// Limit of the members that a node accepts from gossip. Beyond the limit, only a direct link adds
/// a member.
const MAX_GOSSIPED_NODES: usize = 2_000;

impl MembershipList {
    /// Creates a member list that contains only this node.
    pub fn new(id: NodeId, address: String) -> MembershipList {
        MembershipList {
            me: NodeEntry::new(NodeInfo::with_address(id, address)),
            others: BTreeMap::new(),
            former: FormerNodes::default(),
            superseded: BTreeSet::new(),
            own_successor: None,
            predecessor: None,
            version: 1,
        }
    }

    /// This node, as it describes itself to others.
    pub fn me(&self) -> &NodeEntry {
        &self.me
    }

    /// Every other member, by name.
    pub fn others(&self) -> impl Iterator<Item = &NodeEntry> {
        self.others.values()
    }

    /// The latest processes that said goodbye before this node heard of them, and that nobody has
    /// forgotten. They count for nothing in the replication, but their nodes may start again.
    pub fn departed(&self) -> impl Iterator<Item = NodeEntry> {
        let departed = self.former.to_gossip().filter(|node| node.left && !node.is_forgotten());
        departed.map(NodeEntry::new)
    }

    /// Version of the member list, which grows with every change that peers must learn.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The member list as sent to other nodes, including this node and the former members.
    pub fn to_gossip(&self) -> Vec<NodeInfo> {
        let all = core::iter::once(&self.me).chain(self.others.values());
        all.map(|known| known.node.clone()).chain(self.former.to_gossip()).collect()
    }

    /// The members that stability waits for (rule 1): all but those that said goodbye.
    pub fn awaited(&self) -> BTreeSet<Incarnation> {
        let awaited = self.others.values().filter(|known| !known.node.left);
        awaited.map(|known| known.node.id.incarnation()).collect()
    }

    /// Returns true if there is any other member, or was one.
    pub fn had_others(&self) -> bool {
        !self.others.is_empty() || !self.former.is_empty()
    }

    /// Processes that a newer process of the same name has replaced.
    pub fn superseded(&self) -> &BTreeSet<Incarnation> {
        &self.superseded
    }

    /// The newest earlier process of this node's name that another node has told of.
    pub fn predecessor(&self) -> Option<&NodeId> {
        self.predecessor.as_ref()
    }

    /// The member with this incarnation, unless the incarnation is superseded.
    pub fn find(&self, incarnation: Incarnation) -> Option<&NodeEntry> {
        let mut all = core::iter::once(&self.me).chain(self.others.values());
        all.find(|known| known.node.id.incarnation() == incarnation)
    }

    /// The member called `name`.
    pub fn named(&self, name: &str) -> Option<&NodeEntry> {
        self.others.get(name)
    }

    /// Returns true if this node, a member or a former member is called `name`.
    pub fn knows_name(&self, name: &str) -> bool {
        let is_node = self.me.node.id.name == name || self.others.contains_key(name);
        is_node || self.former.find(name).is_some()
    }

    /// The newer process that superseded `id`, if one is known.
    pub fn successor(&self, id: &NodeId) -> Option<NodeId> {
        let node = self.others.get(&id.name).map(|known| known.node.id.clone());
        node.or_else(|| self.former.find(&id.name)).filter(|newest| newest.supersedes(id))
    }

    /// The newer process that has superseded this one, provided that most peers are linked with the
    /// newer process. A single peer's report may be wrong, or may refer to a process that started
    /// while its clock was ahead and ended long ago.
    pub fn superseded_by(&self) -> Option<&NodeId> {
        let own_successor = self.own_successor.as_ref()?;
        let peers = self.others.values().filter(|known| known.linked);
        let meets = |peer: &&NodeEntry| peer.node.linked_to.contains(&own_successor.incarnation());
        let (meet, others): (Vec<_>, Vec<_>) = peers.partition(meets);
        (meet.len() > others.len()).then_some(own_successor)
    }

    /// Merges another node's report about `node`. Returns true if the report had new information.
    ///
    /// Others may be wrong about a linked member. A report that the member was forgotten is refuted
    /// at once. A goodbye or a newer list of links is deferred until the link is gone.
    ///
    /// Such a report must not be discarded, because no node repeats it. Suppose that the link from
    /// A to C is dead, but has not timed out yet, and that B relays C's new list of links. After
    /// the timeout, A needs that list to find the paths that lead through C.
    pub fn learn_from_others(&mut self, node: &NodeInfo) -> bool {
        let linked = self.others.get_mut(&node.id.name);
        let linked = linked.filter(|known| known.linked && known.node.id == node.id);
        let Some(known) = linked else { return self.learn(node) };
        if node.left {
            known.defer_report(&NodeInfo { left: true, ..known.node.clone() });
        }
        if node.links_version > known.node.links_version {
            known.defer_report(&NodeInfo {
                linked_to: node.linked_to.clone(),
                links_version: node.links_version,
                ..known.node.clone()
            });
        }
        if node.forgotten <= known.node.forgotten {
            return false;
        }
        let report = NodeInfo { forgotten: node.forgotten, ..known.node.clone() };
        self.learn(&report)
    }

    /// Merges a process's report about itself, or another node's report about a process that is not
    /// linked. Returns true if the report had new information.
    pub fn learn(&mut self, node: &NodeInfo) -> bool {
        let news = self.is_believed(node) && self.learn_of(node);
        self.version += u64::from(news);
        news
    }

    /// Returns true if gossip can add no further member.
    pub fn is_full(&self) -> bool {
        self.others.len() >= MAX_GOSSIPED_NODES
    }

    /// Returns false for a reported successor of a linked process: a link is better evidence than
    /// gossip, which may be false. The report is kept until the link is gone, because no node
    /// repeats it. Also returns false if the member list is full.
    fn is_believed(&mut self, node: &NodeInfo) -> bool {
        let Some(known) = self.others.get_mut(&node.id.name) else {
            return !self.is_full() || node.id.name == self.me.node.id.name;
        };
        let waits = known.linked && node.id.supersedes(&known.node.id);
        if waits {
            known.defer_report(node);
        }
        !waits
    }

    fn learn_of(&mut self, node: &NodeInfo) -> bool {
        if node.id.name == self.me.node.id.name {
            return self.learn_of_own_name(node);
        }
        if let Some(newest) = self.former.find(&node.id.name) {
            if newest.supersedes(&node.id) {
                self.superseded.insert(node.id.incarnation());
                return false;
            }
            // The report is about the former member itself: only a higher `forgotten` count brings
            // it back.
            if newest == node.id {
                match self.former.check_report(node) {
                    ReportCheck::Confirmed => return false,
                    ReportCheck::Outdated => return true,
                    ReportCheck::Returned => {}
                }
            } else {
                self.superseded.insert(newest.incarnation());
            }
            self.former.remove(&node.id.name);
            return self.add_process(node);
        }
        let Some(known) = self.others.get_mut(&node.id.name) else {
            return self.add_process(node);
        };
        if node.id.supersedes(&known.node.id) {
            self.superseded.extend(known.superseded_by(&node.id));
            self.others.remove(&node.id.name);
            return self.add_process(node);
        }
        // A stale report still names a superseded process, which this node may not have known.
        if known.node.id.supersedes(&node.id) {
            self.superseded.insert(node.id.incarnation());
        }
        if known.node.id != node.id {
            return false;
        }
        let news = known.update(node);
        if known.node.is_forgotten() {
            self.retire(&node.id.name);
        }
        news
    }

    fn learn_of_own_name(&mut self, node: &NodeInfo) -> bool {
        let me = &mut self.me.node;
        if node.id == me.id && node.forgotten > me.forgotten {
            // This process is alive, so it refutes the report with the next even count, which means
            // "member".
            me.forgotten = node.forgotten.checked_next_multiple_of(2).unwrap_or(u32::MAX - 1);
            return true;
        }
        if me.id.supersedes(&node.id) {
            self.superseded.insert(node.id.incarnation());
            self.predecessor = self.predecessor.take().max(Some(node.id.clone()));
        }
        let newest = self.own_successor.as_ref().unwrap_or(&me.id);
        // A successor that has left or was forgotten is no reason for this process to stop.
        if node.id.supersedes(newest) && !node.left && !node.is_forgotten() {
            self.own_successor = Some(node.id.clone());
        }
        false
    }

    /// Adds an unknown process. Always returns true, because other nodes must learn of the process
    /// too.
    fn add_process(&mut self, node: &NodeInfo) -> bool {
        if node.left || node.is_forgotten() {
            self.former.add(node);
            return true;
        }
        self.others.insert(node.id.name.clone(), NodeEntry::new(node.clone()));
        true
    }

    /// Moves a member to the list of former members.
    fn retire(&mut self, name: &str) {
        if let Some(known) = self.others.remove(name) {
            self.former.add(&known.node);
            self.version += 1;
        }
    }

    /// Notes that a link to a process came up. The link proves that the process is alive, whatever
    /// others reported.
    pub fn linked(&mut self, node: &NodeInfo) {
        // The member may be unknown, because a node adds only a limited number of members from
        // reports.
        self.learn_of(node);
        if let Some(returned) = self.former.revive(&node.id) {
            // The larger `forgotten` count wins on every node, so the returning member needs the
            // larger one.
            let node = NodeInfo { forgotten: returned.max(node.forgotten), ..node.clone() };
            self.add_process(&node);
        }
        let id = &node.id;
        // The newest known process of this name may differ from the linked process.
        if let Some(known) = self.others.get_mut(&id.name).filter(|known| known.node.id == *id) {
            known.linked = true;
            // Trust the member itself: a goodbye that others reported may be false.
            known.node.left = node.left;
            // A false list of links would hide the member's own lists. A true one may have
            // overtaken the handshake, so a newer list is deferred until the link is gone.
            if known.node.links_version > node.links_version {
                let relayed = known.node.clone();
                known.defer_report(&relayed);
            }
            known.node.linked_to.clone_from(&node.linked_to);
            known.node.links_version = node.links_version;
        }
        self.update_my_links();
    }

    /// Notes that the link to `id` went down. Returns true if deferred reports, such as that of a
    /// successor, changed the member list.
    pub fn unlinked(&mut self, id: &NodeId) -> bool {
        let mut succeeded = false;
        if let Some(known) = self.others.get_mut(&id.name).filter(|known| known.node.id == *id) {
            known.linked = false;
            for report in core::mem::take(&mut known.deferred).into_values() {
                succeeded |= self.learn_of(&report.node);
            }
        }
        self.update_my_links();
        succeeded
    }

    /// Marks this node as having left the cluster.
    pub fn leave(&mut self) {
        self.me.node.left = true;
        self.version += 1;
    }

    /// Forgets a member on all nodes, unless the member `is_up`. Its writes stay, and `seen` keeps
    /// its component, because the member may return.
    pub fn forget(
        &mut self,
        name: &str,
        is_up: impl FnOnce(&NodeInfo) -> bool,
    ) -> Result<(), AdminError> {
        if name == self.me.node.id.name {
            return Err(AdminError::OneSelf(name.into()));
        }
        if self.former.forget(name) {
            self.version += 1;
            return Ok(());
        }
        let Some(known) = self.others.get_mut(name) else {
            let known = self.others.keys().take(20).cloned().collect();
            return Err(AdminError::UnknownNode { name: name.into(), known });
        };
        if is_up(&known.node) {
            return Err(AdminError::Up(name.into()));
        }
        known.node.forgotten = known.node.forgotten.saturating_add(1);
        self.retire(name);
        Ok(())
    }

    fn update_my_links(&mut self) {
        let linked = self.others.values().filter(|known| known.linked);
        let linked: Vec<Incarnation> = linked.map(|known| known.node.id.incarnation()).collect();
        self.me.node.linked_to = linked;
        self.me.node.links_version += 1;
        self.version += 1;
    }
}

#[cfg(test)]
mod tests;
