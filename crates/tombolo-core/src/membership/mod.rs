//! The membership list: which nodes belong to the cluster, as learned from handshakes and gossip
//! (rule "Joining a cluster").
//!
//! The list decides which nodes a write must reach to become stable. Whether a node is alive is a
//! separate question, which [`Liveness`](crate::Liveness) answers. A node that is down stays in the
//! list until it leaves cleanly, is *superseded* (replaced) by a newer process of its name, or is
//! *forgotten*, after a timeout or by an operator. A node that has left or was forgotten is then a
//! *former node*.
//!
//! In this module, a *report* is a [`NodeInfo`] that some node has sent, and not a report of
//! `seen`.
//!
//! Nodes merge their lists in any order, so every field has a rule that says which report wins. For
//! example, node A forgets node C, which raises C's counter [`NodeInfo::forgotten`] from 0 to 1.
//! Node B was cut off, and still gossips C with the count 0, but the larger count wins. If C is
//! alive and learns that it was forgotten, C refutes the report with the count 2, as in SWIM (Das,
//! Gupta and Motivala, 2002).
//!
//! Invariants:
//!
//! - Only a running process can return after it was forgotten. Stale gossip cannot revive a dead
//!   one, as long as the former node is remembered.
//! - While a process is linked, only its own reports change its links or say that it leaves. What
//!   other nodes report is deferred until the link is gone.

use crate::error::AdminError;
use crate::id::{Incarnation, NodeId};
use crate::roster::Roster;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// Latest start time that a message can contain, in microseconds since the Unix epoch: the year
/// 10,000.
pub const LATEST_START: u64 = 253_402_300_800_000_000;

/// The number of nodes that are accepted from gossip. Beyond it, only a direct link adds a node.
const MAX_GOSSIPED_NODES: usize = 2_000;

/// While a node is linked, what other nodes gossip about it is put aside until the link is gone.
/// This is the maximum number of such entries for one node. There is one entry for each process of
/// that name, so more than one means a restart that this node has not noticed yet, or false gossip.
const MAX_DEFERRED_REPORTS: usize = 8;

/// Of the nodes that have left or were forgotten, only this many are gossiped, the latest first. An
/// older one is gossiped again if a peer sends outdated information about that node.
const MAX_ANNOUNCED_FORMER: usize = 64;

/// The number of nodes that are remembered after they have left or were forgotten. Outdated gossip
/// can bring an older such node back into the list, where it counts as down until it is forgotten
/// again.
const MAX_FORMER_NODES: usize = 10_000;

/// One entry of the membership list, as nodes send it to each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeInfo {
    /// Name and start time of the node's process.
    pub id: NodeId,
    /// The address that the node advertises for dialling.
    pub address: String,
    /// True if the node has left the cluster cleanly.
    pub left: bool,
    /// A counter that grows each time the node is *forgotten* (removed from the list after being
    /// down for long, or by an operator) or comes back. It is odd while the node is forgotten. When
    /// two entries disagree, the larger count wins.
    pub forgotten: u32,
    /// The processes that the node was linked with when it last described itself.
    pub linked_to: Vec<Incarnation>,
    /// Version of `linked_to`: the list with the highest one is the newest.
    pub links_version: u64,
}

impl NodeInfo {
    /// Returns the entry for a node of which only the id and the address are known.
    pub(crate) fn with_address(id: NodeId, address: String) -> NodeInfo {
        NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
    }

    /// Returns true while the node is forgotten, so that the cluster no longer waits for it. A node
    /// that is still running raises its own `forgotten` count as soon as it finds out, and so
    /// returns.
    pub fn is_forgotten(&self) -> bool {
        self.forgotten % 2 == 1
    }
}

/// Returns the latest start time of a process, in microseconds, that a node accepts from gossip
/// when the cluster time is `now`.
///
/// Among the processes of one name, the latest start time wins. So if a new process finds a later
/// start time under its own name, it takes a start time just after that one. A fixed limit could
/// leave no such time. This limit moves with the clock, so there always is one.
pub fn latest_accepted_start(now: Millis) -> u64 {
    const MILLENNIUM: u64 = 1_000 * 365 * 24 * 3_600_000;
    now.plus(MILLENNIUM).0.saturating_mul(1_000)
}

/// The nodes of the cluster: the newest known process of each name.
///
/// Invariant: a name is that of `me`, or is in `others`, or is in `former`, but never two of these.
#[derive(Debug)]
pub struct MembershipList {
    me: NodeEntry,
    others: BTreeMap<String, NodeEntry>,
    former: FormerNodes,
    /// Processes that a newer process of the same name has replaced. They stay in this set for
    /// ever, as their origins do in `seen`.
    superseded: BTreeSet<Incarnation>,
    /// The newest process that has this node's name and started later, as other nodes report.
    own_successor: Option<NodeId>,
    /// The newest process that has this node's name and started earlier, as other nodes report.
    predecessor: Option<NodeId>,
    version: u64,
}

impl MembershipList {
    /// Creates a membership list that contains only this node.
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

    /// Every other node, by name.
    pub fn others(&self) -> impl Iterator<Item = &NodeEntry> {
        self.others.values()
    }

    /// Returns the processes that this node knows only from gossip that they have left cleanly.
    /// Only the most recent are listed, and none that was explicitly forgotten. They do not count
    /// for replication, but their nodes may start again.
    pub fn departed(&self) -> impl Iterator<Item = NodeEntry> {
        let departed = self.former.to_gossip().filter(|node| node.left && !node.is_forgotten());
        departed.map(NodeEntry::new)
    }

    /// The version of the list, which grows with every change that peers must learn.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the entries to send to other nodes. They include this node, and the latest nodes
    /// that have left or were forgotten.
    pub fn to_gossip(&self) -> Vec<NodeInfo> {
        let all = core::iter::once(&self.me).chain(self.others.values());
        all.map(|entry| entry.node.clone()).chain(self.former.to_gossip()).collect()
    }

    /// Returns the other nodes that a write must reach to become stable: all that have not left.
    pub fn awaited(&self) -> BTreeSet<Incarnation> {
        let awaited = self.others.values().filter(|entry| !entry.node.left);
        awaited.map(|entry| entry.node.id.incarnation()).collect()
    }

    /// Returns the other nodes that still report a link to a node that has left. They may yet
    /// receive the last writes of that node.
    pub(crate) fn linked_to_leaving(&self) -> BTreeSet<Incarnation> {
        let nodes = || self.others.values().map(|entry| &entry.node);
        let listed = nodes().filter(|it| it.left).map(|it| it.id.incarnation());
        let left: BTreeSet<_> = listed.chain(self.former.left()).collect();
        let is_linked = |node: &&NodeInfo| node.linked_to.iter().any(|it| left.contains(it));
        nodes().filter(|it| !it.left).filter(is_linked).map(|it| it.id.incarnation()).collect()
    }

    /// Returns true if there is any other node, or was one.
    pub fn had_others(&self) -> bool {
        !self.others.is_empty() || !self.former.is_empty()
    }

    /// Processes that a newer process of the same name has replaced.
    pub fn superseded(&self) -> &BTreeSet<Incarnation> {
        &self.superseded
    }

    /// The newest earlier process with this node's name that another node has reported.
    pub fn predecessor(&self) -> Option<&NodeId> {
        self.predecessor.as_ref()
    }

    /// The entry of the process `incarnation`, which may be this node. `None` if the process is not
    /// in the list, for example because a newer process of its name has replaced it.
    pub fn find(&self, incarnation: Incarnation) -> Option<&NodeEntry> {
        let mut all = core::iter::once(&self.me).chain(self.others.values());
        all.find(|entry| entry.node.id.incarnation() == incarnation)
    }

    /// The node called `name`.
    pub fn named(&self, name: &str) -> Option<&NodeEntry> {
        self.others.get(name)
    }

    /// Returns true if `name` is this node, another node in the list, or a node that has left or
    /// was forgotten.
    pub fn knows_name(&self, name: &str) -> bool {
        let is_node = self.me.node.id.name == name || self.others.contains_key(name);
        is_node || self.former.find(name).is_some()
    }

    /// The newer process of the same name that has replaced `id`, if one is known.
    pub fn successor(&self, id: &NodeId) -> Option<NodeId> {
        let node = self.others.get(&id.name).map(|entry| entry.node.id.clone());
        node.or_else(|| self.former.find(&id.name)).filter(|newest| newest.supersedes(id))
    }

    /// The newer process that has taken over this node's name, so that this process must stop.
    ///
    /// It counts only if most peers are linked with the newer process. A single peer's gossip may
    /// be wrong, or may refer to a process that started while its clock was ahead and ended long
    /// ago.
    pub fn superseded_by(&self) -> Option<&NodeId> {
        let own_successor = self.own_successor.as_ref()?;
        let peers = self.others.values().filter(|entry| entry.linked);
        let meets = |peer: &&NodeEntry| peer.node.linked_to.contains(&own_successor.incarnation());
        let (meet, others): (Vec<_>, Vec<_>) = peers.partition(meets);
        (meet.len() > others.len()).then_some(own_successor)
    }

    /// Merges what a third node has gossiped about `node`. Returns true if that report had new
    /// information.
    ///
    /// If `node` is linked with this node, the link is better evidence than gossip. A report that
    /// `node` was forgotten is contradicted at once, by raising its `forgotten` count. A report
    /// that `node` has left, or a newer list of its links, is put aside until the link is gone.
    ///
    /// Such a report must not be discarded, because no node repeats it. Suppose that the link from
    /// A to C is dead, but has not timed out yet, and that B relays C's new list of links. After
    /// the timeout, A needs that list to find the paths that lead through C.
    pub fn learn_from_others(&mut self, node: &NodeInfo) -> bool {
        let linked = self.others.get_mut(&node.id.name);
        let linked = linked.filter(|entry| entry.linked && entry.node.id == node.id);
        let Some(entry) = linked else { return self.learn(node) };
        if node.left {
            entry.defer_report(&NodeInfo { left: true, ..entry.node.clone() });
        }
        if node.links_version > entry.node.links_version {
            entry.defer_report(&NodeInfo {
                linked_to: node.linked_to.clone(),
                links_version: node.links_version,
                ..entry.node.clone()
            });
        }
        if node.forgotten <= entry.node.forgotten {
            return false;
        }
        let report = NodeInfo { forgotten: node.forgotten, ..entry.node.clone() };
        self.learn(&report)
    }

    /// Merges a gossiped entry into the list. The entry comes from the process that it describes,
    /// or describes a process that is not linked with this node. Returns true if it had new
    /// information.
    pub fn learn(&mut self, node: &NodeInfo) -> bool {
        let news = self.accepts_report_of(node) && self.learn_of(node);
        self.version += u64::from(news);
        news
    }

    /// Returns true if the list accepts no further node from gossip.
    pub fn is_full(&self) -> bool {
        self.others.len() >= MAX_GOSSIPED_NODES
    }

    /// Returns false if the gossiped entry `node` must not be applied now. There are two cases:
    ///
    /// - The name is unknown, and the list is full.
    /// - The entry names a newer process of a node whose older process is still linked. A link is
    ///   better evidence than gossip, which may be false. The entry is put aside until the link is
    ///   gone, because no node would send it again.
    fn accepts_report_of(&mut self, node: &NodeInfo) -> bool {
        let Some(entry) = self.others.get_mut(&node.id.name) else {
            return !self.is_full() || node.id.name == self.me.node.id.name;
        };
        let waits = entry.linked && node.id.supersedes(&entry.node.id);
        if waits {
            entry.defer_report(node);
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
            // The report is about the very process that has left or was forgotten. Only a higher
            // `forgotten` count brings that process back.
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
        let Some(entry) = self.others.get_mut(&node.id.name) else {
            return self.add_process(node);
        };
        if node.id.supersedes(&entry.node.id) {
            self.superseded.extend(entry.superseded_by(&node.id));
            self.others.remove(&node.id.name);
            return self.add_process(node);
        }
        // The report is about an older process of this name. It is outdated, but still tells this
        // node of a replaced process that it may not have known.
        if entry.node.id.supersedes(&node.id) {
            self.superseded.insert(node.id.incarnation());
        }
        if entry.node.id != node.id {
            return false;
        }
        let news = entry.update(node);
        if entry.node.is_forgotten() {
            self.retire(&node.id.name);
        }
        news
    }

    fn learn_of_own_name(&mut self, node: &NodeInfo) -> bool {
        let me = &mut self.me.node;
        if node.id == me.id && node.forgotten > me.forgotten {
            // Other nodes have forgotten this process, which is alive. An even `forgotten` count
            // means "not forgotten", and the larger count wins. So take the next even count.
            me.forgotten = node.forgotten.checked_next_multiple_of(2).unwrap_or(u32::MAX - 1);
            return true;
        }
        if me.id.supersedes(&node.id) {
            self.superseded.insert(node.id.incarnation());
            self.predecessor = self.predecessor.take().max(Some(node.id.clone()));
        }
        let newest = self.own_successor.as_ref().unwrap_or(&me.id);
        // A newer process of this name is no reason for this process to stop if that process has
        // already left or was forgotten.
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
        debug_assert_ne!(node.id.name, self.me.node.id.name, "this node is not among the others");
        self.others.insert(node.id.name.clone(), NodeEntry::new(node.clone()));
        true
    }

    /// Moves a node that was forgotten from `others` to `former`.
    fn retire(&mut self, name: &str) {
        if let Some(entry) = self.others.remove(name) {
            self.former.add(&entry.node);
            self.version += 1;
        }
    }

    /// Records that a link to a process came up. The link proves that the process is alive,
    /// whatever others reported.
    pub fn linked(&mut self, node: &NodeInfo) {
        // The node may be unknown, because gossip adds only a limited number of nodes.
        self.learn_of(node);
        if let Some(returned) = self.former.revive(&node.id) {
            // The larger `forgotten` count wins on every node, so the returning node needs a count
            // above the count that marked it as forgotten.
            let node = NodeInfo { forgotten: returned.max(node.forgotten), ..node.clone() };
            self.add_process(&node);
        }
        let id = &node.id;
        // The newest known process of this name may differ from the linked process.
        if let Some(entry) = self.others.get_mut(&id.name).filter(|entry| entry.node.id == *id) {
            entry.linked = true;
            // Trust the node itself: a report of others that it has left may be false.
            entry.node.left = node.left;
            // Replace the stored list of the peer's links by the list from the handshake. Otherwise
            // false gossip with a high `links_version` would make this node ignore the peer's own
            // lists. But a stored list with a higher version may also be true, and have overtaken
            // the handshake. So put that list aside until the link is gone.
            if entry.node.links_version > node.links_version {
                let relayed = entry.node.clone();
                entry.defer_report(&relayed);
            }
            entry.node.linked_to.clone_from(&node.linked_to);
            entry.node.links_version = node.links_version;
        }
        self.update_my_links();
    }

    /// Records that the link to `id` went down, and applies the gossip about that node which was
    /// put aside while it was linked, such as news of its restart. Returns true if that gossip has
    /// changed the list.
    pub fn unlinked(&mut self, id: &NodeId) -> bool {
        let mut succeeded = false;
        if let Some(entry) = self.others.get_mut(&id.name).filter(|entry| entry.node.id == *id) {
            entry.linked = false;
            for report in core::mem::take(&mut entry.deferred).into_values() {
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

    /// Forgets the node `name` in the entire cluster, so that writes can become stable without it.
    /// The node's writes stay, and `seen` keeps its sequence number, because the node may return.
    ///
    /// # Errors
    ///
    /// If the node is unknown, is this node, or `is_up`.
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
        let linked = self.others.values().filter(|entry| entry.linked);
        let linked: Vec<Incarnation> = linked.map(|entry| entry.node.id.incarnation()).collect();
        self.me.node.linked_to = linked;
        self.me.node.links_version += 1;
        self.version += 1;
    }

    /// Returns the [`Roster`] that follows `previous`: the processes that may still be running, and
    /// the size of the cluster. Tables need it to compact counter shards. The cost grows with the
    /// number of nodes that have left or were forgotten.
    pub fn roster(&self, previous: &Roster) -> Roster {
        let count = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        let mut may_run = self.awaited();
        let nodes = count(may_run.len() + 1);
        let expects_restart = may_run.len() < self.others.len();
        may_run.extend(self.former.forgotten());
        let size = previous.size.clamp(nodes, count(self.others.len() + 1));
        let mut roster = Roster { may_run, nodes, size, accounted: nodes };
        if !expects_restart && !roster.has_forgotten() {
            roster.accounted = nodes.saturating_add(count(self.former.len()));
        }
        roster
    }
}

/// An entry of the membership list. While its node is linked, the entry also keeps what third nodes
/// gossip about that node, to be applied when the link is gone.
#[derive(Clone, Debug)]
pub struct NodeEntry {
    /// The information about this entry's node that is gossiped.
    pub node: NodeInfo,
    /// True while the entry's node has a link to this node. Meanwhile only what that node says
    /// about itself is applied, and gossip from other nodes waits in `deferred`.
    linked: bool,
    /// Reports of other nodes that are deferred while this process is linked: that it has left, a
    /// newer list of its links, or newer processes of its name. Keyed by the start time of the
    /// process.
    deferred: BTreeMap<u64, NodeEntry>,
}

impl NodeEntry {
    fn new(node: NodeInfo) -> NodeEntry {
        NodeEntry { node, linked: false, deferred: BTreeMap::new() }
    }

    /// Merges `news`, a gossiped entry about the same process. Returns true if anything changed.
    fn update(&mut self, news: &NodeInfo) -> bool {
        let mut changed = false;
        if news.left && !self.node.left {
            self.node.left = true;
            changed = true;
        }
        if news.forgotten > self.node.forgotten {
            // Another node has forgotten this process, but the link proves that it is alive. An odd
            // `forgotten` count means "forgotten", and the larger count wins on every node. So
            // refute the report by raising the count to the next even number.
            let objects = self.linked && news.is_forgotten();
            self.node.forgotten = news.forgotten.saturating_add(u32::from(objects));
            changed = true;
        }
        // Several nodes relay the list of links, so an older version may arrive later.
        if news.links_version > self.node.links_version {
            self.node.links_version = news.links_version;
            self.node.linked_to.clone_from(&news.linked_to);
            self.node.address.clone_from(&news.address);
            changed = true;
        }
        changed
    }

    /// Puts gossip about a process of this name aside until the link is gone. Several reports about
    /// one process are merged, because each may be partial, and an outdated report may arrive last.
    fn defer_report(&mut self, report: &NodeInfo) {
        let started = report.id.started;
        let fresh = || NodeEntry::new(report.clone());
        self.deferred.entry(started).or_insert_with(fresh).update(report);
        if self.deferred.len() > MAX_DEFERRED_REPORTS {
            self.deferred.pop_first();
        }
    }

    /// The known processes of this name that started before `newer`, and that it therefore
    /// replaces.
    fn superseded_by(&self, newer: &NodeId) -> impl Iterator<Item = Incarnation> {
        let all = core::iter::once(self).chain(self.deferred.values());
        let older = all.filter(|entry| newer.supersedes(&entry.node.id));
        older.map(|entry| entry.node.id.incarnation())
    }
}

/// The processes that have left, or were *forgotten* (removed from the list after being down for
/// long, or by an operator), by name. They are remembered so that stale gossip cannot add them
/// again.
#[derive(Default, Debug)]
struct FormerNodes {
    nodes: BTreeMap<String, FormerNode>,
    /// The names in the order of their last announcement to peers, keyed by
    /// [`FormerNode::announced`].
    order: BTreeMap<u64, String>,
    /// The highest number in `order` so far.
    announced: u64,
}

/// The newest process of a name that has left or was forgotten.
#[derive(Clone, Copy, Debug)]
struct FormerNode {
    started: u64,
    left: bool,
    forgotten: u32,
    /// The position of this entry in the order of announcements.
    announced: u64,
}

impl FormerNodes {
    /// Returns true if no node is known to have left or to have been forgotten.
    fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The number of nodes that have left or were forgotten.
    fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The processes that were removed from the membership list without leaving cleanly. They may
    /// still be running behind a partition.
    fn forgotten(&self) -> impl Iterator<Item = Incarnation> {
        self.processes(false)
    }

    /// The processes that have left cleanly.
    fn left(&self) -> impl Iterator<Item = Incarnation> {
        self.processes(true)
    }

    fn processes(&self, left: bool) -> impl Iterator<Item = Incarnation> {
        let chosen = self.nodes.iter().filter(move |(_, end)| end.left == left);
        chosen.map(|(name, end)| NodeId { name: name.clone(), started: end.started }.incarnation())
    }

    /// The newest process called `name`, if that process has left or was forgotten.
    fn find(&self, name: &str) -> Option<NodeId> {
        let end = self.nodes.get(name)?;
        Some(NodeId { name: name.into(), started: end.started })
    }

    /// Adds a process that left or was forgotten.
    fn add(&mut self, node: &NodeInfo) {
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
    fn remove(&mut self, name: &str) {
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

    /// Compares `announced`, a gossiped entry, with this node's record that the same process has
    /// left or was forgotten.
    fn check_report(&mut self, announced: &NodeInfo) -> ReportCheck {
        let Some(end) = self.nodes.get_mut(&announced.id.name) else {
            return ReportCheck::Returned;
        };
        // A process that has left cleanly never comes back, whatever its `forgotten` count says.
        if end.left || announced.left {
            let outdated = !announced.left || announced.forgotten > end.forgotten;
            end.left = true;
            end.forgotten = end.forgotten.max(announced.forgotten);
            if outdated {
                self.announce_again(&announced.id.name);
            }
            return if outdated { ReportCheck::Outdated } else { ReportCheck::Confirmed };
        }
        // The sender has an outdated `forgotten` count, so gossip the current entry again.
        if announced.forgotten < end.forgotten {
            self.announce_again(&announced.id.name);
            return ReportCheck::Outdated;
        }
        end.forgotten = announced.forgotten;
        if announced.is_forgotten() { ReportCheck::Confirmed } else { ReportCheck::Returned }
    }

    /// Marks a process that has left cleanly as forgotten too, so that `MembershipList::departed`
    /// no longer lists it. Returns false if this name has no such process, or it is marked already.
    fn forget(&mut self, name: &str) -> bool {
        let end =
            self.nodes.get_mut(name).filter(|end| end.left && end.forgotten.is_multiple_of(2));
        let Some(end) = end else { return false };
        end.forgotten += 1;
        self.announce_again(name);
        true
    }

    /// Removes a forgotten process that has proved to be alive. Returns its new `forgotten` count.
    fn revive(&mut self, id: &NodeId) -> Option<u32> {
        let end = self.nodes.get(&id.name).filter(|end| end.started == id.started && !end.left)?;
        let returned = end.forgotten.saturating_add(1);
        self.remove(&id.name);
        Some(returned)
    }

    /// The gossip entries of the nodes that have most recently left or been forgotten.
    fn to_gossip(&self) -> impl Iterator<Item = NodeInfo> + '_ {
        let newest = self.order.values().rev().take(MAX_ANNOUNCED_FORMER);
        newest.filter_map(|name| {
            let FormerNode { started, left, forgotten, .. } = *self.nodes.get(name)?;
            let id = NodeId { name: name.clone(), started };
            // The address is empty, so that no node dials a former node because of this entry.
            Some(NodeInfo { left, forgotten, ..NodeInfo::with_address(id, String::new()) })
        })
    }
}

/// The result of comparing gossip about a process with this node's record that the process has left
/// or was forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReportCheck {
    /// The gossip agrees that the process has left or was forgotten.
    Confirmed,
    /// The reporting node has not learned yet that the process is gone. Or this node had not
    /// learned that the process was forgotten after it left.
    Outdated,
    /// The process was forgotten, but has since raised its `forgotten` count to show that it is
    /// alive. It belongs to the cluster again.
    Returned,
}

#[cfg(test)]
mod tests;
