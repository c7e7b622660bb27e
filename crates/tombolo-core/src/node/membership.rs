//! Gossips about the membership, and applies its changes to the rest of the node
//! (rule "Joining a cluster").
//!
//! The list of nodes changes through handshakes, gossip, lost links, timeouts and operators. Each
//! change must reach several parts. For example, node C is *forgotten*, which removes it from the
//! list, because it has been down for an hour. Then stability must stop waiting for C, its clock
//! must no longer count for the cluster time, its address is dialled less often, and the peers must
//! learn of it. [`Membership`] makes all such changes, so that none of these steps is missed. It
//! also turns the failure detector's decisions into notices.
//!
//! [`ClusterEncounters`] notices when two clusters merge that have never met. They merge like the
//! sides of a partition. But the cause may be a wrong address, so the operator gets a notice.
//!
//! # Sending gossip
//!
//! Each peer is sent the entries of the membership list that have changed since its last update. An
//! entry also lists the links of its node. When `n` nodes start at once, each of these lists
//! changes `n` times. If every node passed every change on to every peer, that would be `n⁴`
//! entries. So [`Gossip`] batches the changes of links, and sends them only to peers that cannot
//! get them from the node itself. For example, A does not tell B about C's links while B is linked
//! with C.
//!
//! # Receiving gossip
//!
//! A faulty peer could invent any number of nodes. It could also invent a process with a start time
//! in the far future, which would *supersede* (replace) every real process of that name.
//! [`FloodGuard`] ignores such start times, and reports a peer that floods this node with names.

use super::anti_entropy::Replication;
use super::bootstrap::Dials;
use super::catalog::TableHost;
use super::context::Context;
use super::event::{DialResult, Effect, Effects, Notice};
use super::settings::Settings;
use crate::error::AdminError;
use crate::id::{Incarnation, NodeId};
use crate::liveness::{DownCause, Evidence, NodeState, StateChange};
use crate::membership::{MembershipList, NodeInfo, latest_accepted_start};
use crate::message::{JoinState, Message};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// The part of the node that changes the membership list, and spreads the changes.
#[derive(Debug)]
pub(super) struct Membership {
    dials: Dials,
    flood_guard: FloodGuard,
    gossip: Gossip,
}

impl Membership {
    pub(super) fn new(settings: &Settings) -> Membership {
        Membership {
            dials: Dials::new(settings.id.clone(), settings.address.clone(), settings.redial)
                .reconnecting(settings.reconnect),
            flood_guard: FloodGuard::default(),
            gossip: Gossip::default(),
        }
    }

    pub(super) fn dials(&self) -> &Dials {
        &self.dials
    }

    pub(super) fn on_discovered(&mut self, now: Millis, addresses: Vec<String>, complete: bool) {
        self.dials.discovered(addresses, complete, now);
    }

    /// Dials the addresses that are due.
    pub(super) fn dial(&mut self, cx: &mut Context<impl TableHost>, now: Millis) {
        cx.effects.extend(self.dials.due(now).into_iter().map(|address| Effect::Dial { address }));
    }

    /// Dials the lost peers now, instead of after the fixed pause of `Settings::reconnect`.
    pub(super) fn reconnect(&mut self, cx: &mut Context<impl TableHost>, now: Millis) {
        self.dials.reconnect(now);
        self.dial(cx, now);
    }

    /// Records what a dial attempt revealed about the node that is expected at `address`.
    pub(super) fn on_dialled(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
        address: &str,
        met: DialResult,
    ) {
        let evidence = match &met {
            // Another node at the address shows that the expected node no longer listens there.
            DialResult::Node(_) | DialResult::Closed | DialResult::NotTombolo => {
                Some(Evidence::Refused)
            }
            DialResult::Process | DialResult::Refusal => Some(Evidence::Answered),
            // Packets may be lost on the way, so a missing response proves nothing.
            DialResult::NoResponse => None,
        };
        if let Some(evidence) = evidence {
            for node in cx.nodes.others().map(|entry| &entry.node) {
                let has_replied = matches!(&met, DialResult::Node(peer) if *peer == node.id);
                if node.address == address && !has_replied {
                    cx.liveness.dialled(node.id.incarnation(), evidence);
                }
            }
            self.advance(cx, replication, now);
        }
        let linked =
            matches!(&met, DialResult::Node(peer) if cx.links.get(peer.incarnation()).is_some());
        self.dials.ended(address, met, linked, now);
    }

    /// Applies the gossip of the process `from`, about itself and about other nodes.
    pub(super) fn learn(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
        from: Incarnation,
        nodes: &[NodeInfo],
    ) {
        if self.flood_guard.learn(cx, &mut self.dials, now, from, nodes) {
            self.nodes_changed(cx, replication, now);
        }
    }

    /// Handles a new link, whose handshake has brought the `nodes` that the peer knows.
    pub(super) fn on_linked(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
        peer: &NodeId,
        nodes: &[NodeInfo],
    ) {
        self.learn(cx, replication, now, peer.incarnation(), nodes);
        let itself = nodes.iter().find(|node| node.id == *peer).cloned();
        cx.nodes
            .linked(&itself.unwrap_or_else(|| NodeInfo::with_address(peer.clone(), String::new())));
        cx.liveness.link_up(peer, now);
        self.nodes_changed(cx, replication, now);
        self.dials.linked(peer);
        self.flood_guard.forget(peer.incarnation());
        self.gossip.linked(peer.incarnation());
    }

    /// Handles the end of a link.
    pub(super) fn on_unlinked(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
        peer: &NodeId,
    ) {
        self.flood_guard.forget(peer.incarnation());
        self.gossip.unlinked(peer.incarnation());
        if cx.nodes.unlinked(peer)
            && let Some(successor) = cx.nodes.named(&peer.name)
        {
            self.dials.add_node(&successor.node, now);
            self.nodes_changed(cx, replication, now);
        } else {
            self.update_liveness(cx, now);
        }
        self.dials.unlinked(peer, now);
    }

    /// Applies the timeouts of the failure detector, and removes from the membership list the nodes
    /// that have been down for long enough.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
    ) {
        let changes = cx.liveness.advance(now);
        self.publish_changes(cx, changes);
        let mut due = cx.liveness.due_to_forget(cx.settings.forget_after, now);
        due.retain(|name| cx.forget_node(name).is_ok());
        if !due.is_empty() {
            self.nodes_changed(cx, replication, now);
        }
    }

    /// Removes the node `name` from the membership list of the entire cluster, unless the node is
    /// up.
    pub(super) fn forget(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        name: &str,
    ) -> Result<(), AdminError> {
        cx.forget_node(name)?;
        // Operator commands do not pass the current time. The time at which reports were last sent
        // is recent enough.
        let now = cx.active_tables.last_round();
        self.nodes_changed(cx, replication, now);
        self.announce(cx);
        Ok(())
    }

    /// Announces that this node leaves.
    pub(super) fn leave(&mut self, cx: &mut Context<impl TableHost>) {
        cx.nodes.leave();
        // The next tick hands the leadership over to another node.
        cx.wake_all();
        self.announce(cx);
    }

    /// Sends every peer the entries of the membership list that it has not received yet.
    pub(super) fn announce(&mut self, cx: &mut Context<impl TableHost>) {
        self.gossip.announce(cx);
    }

    /// Passes a changed membership list to the tables, the clocks and the failure detector.
    fn nodes_changed(
        &mut self,
        cx: &mut Context<impl TableHost>,
        replication: &mut Replication,
        now: Millis,
    ) {
        cx.wake_all();
        let awaited = cx.nodes.awaited();
        cx.clocks.retain_nodes(&awaited);
        cx.catalog.update_roster(&cx.nodes);
        if cx.catalog.set_nodes(&awaited) {
            replication.keep_nodes(&awaited);
        }
        cx.catalog.set_linked_to_leaving(cx.nodes.linked_to_leaving());
        self.update_liveness(cx, now);
    }

    /// Passes the nodes and their lists of links to the failure detector.
    fn update_liveness(&mut self, cx: &mut Context<impl TableHost>, now: Millis) {
        let changes = cx.liveness.update(cx.nodes.others().map(|entry| &entry.node), now);
        self.publish_changes(cx, changes);
        // This effect follows the notices, so that the driver still has the path to a node when it
        // learns that the node has left.
        if cx.liveness.take_paths_changed() {
            cx.effects.push(Effect::PathsChanged);
        }
    }

    /// Notifies the operator and the tables of the nodes that went up or down.
    fn publish_changes(&mut self, cx: &mut Context<impl TableHost>, changes: Vec<StateChange>) {
        // A table with `owner_down=hide` hides the records of nodes that are down. Updating that
        // (`show_owners` below) costs time, so do it only if a node went up or down.
        if changes.is_empty() {
            return;
        }
        // Requests and elections may be waiting for a node that has now ended.
        cx.wake_all();
        for StateChange { node, before, after } in changes {
            if after == Some(NodeState::Up) {
                cx.effects.notify(Notice::Up { node: node.clone() });
            } else if before == Some(NodeState::Up) {
                let cause = match after {
                    Some(NodeState::Left) => DownCause::Left,
                    None if cx.nodes.successor(&node).is_some() => DownCause::Superseded,
                    // This also covers a node that other nodes have removed from the membership
                    // list while it still counted as up here.
                    _ => DownCause::Unreachable,
                };
                cx.effects.notify(Notice::Down { node: node.clone(), cause });
            }
            if cx.nodes.named(&node.name).is_none() {
                self.dials.forget(&node);
                let has_left = before == Some(NodeState::Left);
                cx.effects.notify(Notice::Forgotten { node, has_left });
            }
        }
        cx.catalog.ids().for_each(|id| cx.show_owners(id));
    }
}

/// The new links whose peers may belong to another cluster. If two clusters that have never met
/// begin to merge their data, the cause may be a wrong address, so the operator gets a notice.
#[derive(Default, Debug)]
pub(super) struct ClusterEncounters(Vec<Encounter>);

/// A link from this node, which has data, to a peer that knows none of this cluster's nodes. The
/// peer may still turn out to be a new node, or to have no data.
#[derive(Debug)]
struct Encounter {
    peer: NodeId,
    /// The processes that the peer knew. The other cluster's records may come from any of them.
    theirs: BTreeSet<Incarnation>,
    since: Millis,
}

impl ClusterEncounters {
    /// Starts tracking the link as an [`Encounter`] if the peer may belong to another cluster. Call
    /// this before `nodes` are added to the membership list.
    pub(super) fn begin(
        &mut self,
        cx: &Context<impl TableHost>,
        now: Millis,
        peer: &NodeId,
        nodes: &[NodeInfo],
    ) {
        // Compare names, not processes: a restarted node is a new process with a known name.
        let is_shared = |node: &NodeInfo| cx.nodes.knows_name(&node.id.name);
        let has_data = |id| cx.catalog.with(id, |table| !table.is_empty());
        if cx.join.has_joined() && !nodes.iter().any(is_shared) && cx.catalog.ids().any(has_data) {
            let theirs = nodes.iter().map(|node| node.id.incarnation()).collect();
            self.0.push(Encounter { peer: peer.clone(), theirs, since: now });
        }
    }

    /// Handles the join state of a peer. A peer that has not joined any cluster is merely a new
    /// node, so its link is no longer tracked.
    pub(super) fn on_join_state(&mut self, from: Incarnation, state: JoinState) {
        if state != JoinState::Joined {
            self.0.retain(|encounter| encounter.peer.incarnation() != from);
        }
    }

    /// Handles a table's first sync with `from`, which brings records. If that node belongs to
    /// another cluster, notifies the operator once.
    pub(super) fn on_records(&mut self, from: Incarnation, effects: &mut Effects) {
        if let Some(at) = self.0.iter().position(|encounter| encounter.theirs.contains(&from)) {
            effects.notify(Notice::OtherCluster { peer: self.0.remove(at).peer });
        }
    }

    /// Stops tracking the links whose first syncs are over and have brought no records. Such a peer
    /// has no data, so the operator needs no notice.
    pub(super) fn tick(
        &mut self,
        cx: &Context<impl TableHost>,
        replication: &Replication,
        now: Millis,
    ) {
        self.0.retain(|encounter| {
            // The peer's tables may not be known here yet, so wait for a while in any case.
            let peer = encounter.peer.incarnation();
            let awaits = |id| {
                replication[id].has_peer(peer) && !replication[id].has_content_of(cx, id, peer)
            };
            now.since(encounter.since) < cx.settings.sync_timeout || cx.catalog.ids().any(awaits)
        });
    }
}

/// Gossip about which nodes are linked is sent in batches. The pause between two batches is one
/// `report_interval` for each group of this many peers: for example, three intervals with 24 peers.
const PEERS_PER_INTERVAL: u64 = 8;

/// The number of different unknown nodes that one link may report after the membership list is
/// full, before that counts as a flood. An honest peer stays far below this number, because its own
/// list has the same size limit.
const MAX_REJECTED_NODES: usize = 4_096;

/// For each linked peer, the entries of the membership list that it was sent, so that it gets only
/// the changes.
#[derive(Default, Debug)]
struct Gossip(BTreeMap<Incarnation, SentEntries>);

/// The entries of the membership list that were sent to one peer.
#[derive(Default, Debug)]
struct SentEntries {
    entries: BTreeMap<Incarnation, EntryVersion>,
    /// The known nodes, and whether each had left or was forgotten, when this node last checked
    /// what to send to the peer. If that is still the same, only the links between the nodes have
    /// changed.
    summary: ListSummary,
    /// The version of the membership list when this node last checked what to send to the peer.
    version: u64,
    /// True if some node's list of links has changed, and is held back until `quiet_until`.
    lacks_links: bool,
    /// The time until which changed lists of links are held back, so that they are sent in one
    /// batch.
    quiet_until: Millis,
}

/// Each known process, with the fields `left` and `forgotten` of its [`NodeInfo`].
type ListSummary = Vec<(Incarnation, bool, u32)>;

/// The fields of a [`NodeInfo`] that show whether it has changed since it was sent.
#[derive(Clone, Copy, Debug)]
struct EntryVersion {
    left: bool,
    forgotten: u32,
    links_version: u64,
}

impl SentEntries {
    fn is_due(&self, version: u64, now: Millis) -> bool {
        self.version != version || self.lacks_links && now >= self.quiet_until
    }

    /// Returns the entries to send now, and records them as sent. `learns_directly` returns true if
    /// the peer gets a process's list of links from that process itself.
    fn take_news(
        &mut self,
        all: &[(Incarnation, NodeInfo)],
        learns_directly: impl Fn(Incarnation) -> bool,
        now: Millis,
    ) -> Vec<NodeInfo> {
        self.lacks_links = false;
        let mut news = Vec::new();
        for (process, node) in all {
            let NodeInfo { left, forgotten, links_version, .. } = *node;
            let sent = self.entries.get(process);
            if let Some(sent) = sent.filter(|it| it.left == left && it.forgotten == forgotten) {
                if sent.links_version == links_version {
                    continue;
                }
                self.lacks_links |= now < self.quiet_until;
                if self.lacks_links || learns_directly(*process) {
                    continue;
                }
            }
            self.entries.insert(*process, EntryVersion { left, forgotten, links_version });
            news.push(node.clone());
        }
        if self.entries.len() > all.len() {
            self.entries.retain(|sent, _| all.iter().any(|(process, _)| process == sent));
        }
        news
    }
}

impl Gossip {
    fn linked(&mut self, peer: Incarnation) {
        self.0.insert(peer, SentEntries::default());
    }

    fn unlinked(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }

    /// Sends every peer the entries of the membership list that it has not received yet.
    fn announce(&mut self, cx: &mut Context<impl TableHost>) {
        // This is also called for operator commands, which do not pass the current time. The time
        // at which reports were last sent is recent enough.
        let now = cx.active_tables.last_round();
        let version = cx.nodes.version();
        if !self.0.values().any(|sent| sent.is_due(version, now)) {
            return;
        }
        let me = cx.me();
        let pause = self.0.len() as u64 / PEERS_PER_INTERVAL * cx.settings.report_interval;
        let nodes = cx.nodes.to_gossip().into_iter();
        let all: Vec<_> = nodes.map(|node| (node.id.incarnation(), node)).collect();
        let summary: ListSummary =
            all.iter().map(|(id, it)| (*id, it.left, it.forgotten)).collect();
        for (to, sent) in self.0.iter_mut().filter(|(_, sent)| sent.is_due(version, now)) {
            sent.version = version;
            // Shortcut: only lists of links have changed, and those are held back until
            // `quiet_until` anyway. This test is much faster than a comparison of each entry.
            if now < sent.quiet_until && sent.summary == summary {
                sent.lacks_links = true;
                continue;
            }
            sent.summary.clone_from(&summary);
            let peer = all.iter().find(|(process, _)| process == to);
            let linked = peer.map_or(&[][..], |(_, node)| &node.linked_to);
            let learns_directly =
                |process| process == *to || process != me && linked.contains(&process);
            let news = sent.take_news(&all, learns_directly, now);
            if news.is_empty() {
                continue;
            }
            if now >= sent.quiet_until {
                sent.quiet_until = now.plus(pause);
            }
            cx.effects.send(*to, Message::Membership(news));
        }
    }
}

/// Protects the membership list from a peer that invents nodes. It tracks, for each link, the
/// unknown nodes that the peer has gossiped.
#[derive(Default, Debug)]
struct FloodGuard(BTreeMap<Incarnation, ReportedNames>);

#[derive(Default, Debug)]
struct ReportedNames {
    /// The names that this node first learned from the link, at most [`MAX_REJECTED_NODES`].
    introduced: BTreeSet<String>,
    /// The reported nodes that were rejected since the membership list became full.
    rejected: BTreeSet<Incarnation>,
}

impl FloodGuard {
    /// Applies the gossip of the process `from`, about itself and about other nodes. Returns true
    /// if the membership list has changed.
    fn learn(
        &mut self,
        cx: &mut Context<impl TableHost>,
        dials: &mut Dials,
        now: Millis,
        from: Incarnation,
        nodes: &[NodeInfo],
    ) -> bool {
        // Ignore start times in the far future. The latest process of a name replaces the others,
        // so such an entry would shut out every real process of that name.
        let latest = latest_accepted_start(cx.clocks.time().time(now));
        let mut changed = false;
        for node in nodes.iter().filter(|node| node.id.started <= latest) {
            let is_new = cx.nodes.named(&node.id.name).is_none();
            changed |= match node.id.incarnation() == from {
                true => cx.nodes.learn(node),
                false => cx.nodes.learn_from_others(node),
            };
            // A name that is not in the list belongs to a node that has left or was forgotten.
            // Nobody is expected at its address, so dial that address less often.
            match cx.nodes.named(&node.id.name) {
                Some(entry) => dials.add_node(&entry.node, now),
                None => dials.forget(&node.id),
            }
            if is_new && cx.links.get(from).is_some() {
                self.0.entry(from).or_default().note(&cx.nodes, node);
            }
        }
        changed |= self.end_flood(cx, from);
        if let Some(by) = cx.nodes.superseded_by() {
            cx.effects.notify(Notice::Superseded { by: by.clone() });
        }
        changed
    }

    /// Checks whether the peer `from` has gossiped far more nodes than the membership list can
    /// take. If so, notifies the driver, forgets the nodes that were first learned from that peer,
    /// and returns true.
    fn end_flood(&mut self, cx: &mut Context<impl TableHost>, from: Incarnation) -> bool {
        let reported =
            self.0.get_mut(&from).filter(|reported| reported.rejected.len() > MAX_REJECTED_NODES);
        let Some((reported, link)) = reported.zip(cx.links.get(from)) else { return false };
        let peer = link.peer.clone();
        for name in core::mem::take(reported).introduced {
            // Forgetting fails for a node that is up. Such a node is real, and must stay.
            let _ = cx.forget_node(&name);
        }
        cx.effects.notify(Notice::Flood { peer });
        true
    }

    /// Forgets what `peer` has reported, because its link is gone or new.
    fn forget(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }
}

impl ReportedNames {
    /// Records that the peer has gossiped `node`, whose name was unknown here. The node counts as
    /// `introduced` if the membership list has accepted it, and as `rejected` if the list was full.
    fn note(&mut self, nodes: &MembershipList, node: &NodeInfo) {
        if nodes.named(&node.id.name).is_some() {
            if self.introduced.len() < MAX_REJECTED_NODES {
                self.introduced.insert(node.id.name.clone());
            }
        } else if !nodes.is_full() {
            self.rejected.clear();
        } else if !node.left && !node.is_forgotten() {
            self.rejected.insert(node.id.incarnation());
        }
    }
}
