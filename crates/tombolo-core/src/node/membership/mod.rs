//! Applies changes of the membership to the rest of the node (rule "Joining a cluster").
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

pub(crate) mod gossip;

use super::anti_entropy::Replication;
use super::bootstrap::dial::Dials;
use super::catalog::TableHost;
use super::context::Context;
use super::event::{DialResult, Effect, Effects, Notice};
use super::settings::Settings;
use crate::error::AdminError;
use crate::id::{Incarnation, NodeId};
use crate::liveness::{DownCause, Evidence, NodeState, StateChange};
use crate::membership::NodeInfo;
use crate::message::JoinState;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use gossip::{FloodGuard, Gossip};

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

    /// Applies the timeouts of the failure detector, and forgets the nodes that have been down for
    /// long enough.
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
        cx.catalog.set_roster(cx.nodes.roster());
        if cx.catalog.set_nodes(&awaited) {
            replication.keep_nodes(&awaited);
        }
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
        // Updating which records the tables hide (`show_owners` below) costs time, so do it only if
        // a node went up or down.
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
                    // Other nodes may have forgotten the node while it was still up here.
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

/// The new links whose peers may belong to another cluster.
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
            // The peer's tables may not be declared here yet, so wait for a while in any case.
            let peer = encounter.peer.incarnation();
            let awaits = |id| {
                replication[id].has_peer(peer) && !replication[id].has_content_of(cx, id, peer)
            };
            now.since(encounter.since) < cx.settings.sync_timeout || cx.catalog.ids().any(awaits)
        });
    }
}
