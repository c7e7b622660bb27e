//! Noticing that two clusters which never met are merging.
//!
//! They merge like the islands of a split. That may be a mistake of the configuration, so the
//! operator is told. Nothing here changes what is replicated.

use super::context::Context;
use super::event::{Effects, Notice};
use super::host::TableHost;
use super::replication::Replication;
use crate::id::{Incarnation, NodeId};
use crate::members::NodeInfo;
use crate::message::JoinState;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The links to peers that may be of another cluster.
#[derive(Default, Debug)]
pub(super) struct ClusterEncounters(Vec<Encounter>);

/// A link from this node, which has data, to a peer with which it shares no member. The peer may
/// still turn out to be a new node, or to have no data.
#[derive(Debug)]
struct Encounter {
    peer: NodeId,
    /// The processes that the peer knew. A table may be filled by any of them.
    theirs: BTreeSet<Incarnation>,
    since: Millis,
}

impl ClusterEncounters {
    /// Begins a meeting if the peer may be of another cluster. Call it before learning `nodes`.
    pub(super) fn begin(
        &mut self,
        cx: &Context<impl TableHost>,
        now: Millis,
        peer: &NodeId,
        nodes: &[NodeInfo],
    ) {
        // Names count, not processes: a node that restarts is a new process of a known name.
        let is_shared = |node: &NodeInfo| cx.nodes.knows_name(&node.id.name);
        let has_data = |id| cx.catalog.with(id, |table| !table.is_empty());
        if cx.join.has_joined() && !nodes.iter().any(is_shared) && cx.catalog.ids().any(has_data) {
            let theirs = nodes.iter().map(|node| node.id.incarnation()).collect();
            self.0.push(Encounter { peer: peer.clone(), theirs, since: now });
        }
    }

    /// Ends the meeting with a peer that is in no cluster yet.
    pub(super) fn on_join_state(&mut self, from: Incarnation, state: JoinState) {
        if state != JoinState::Joined {
            self.0.retain(|encounter| encounter.peer.incarnation() != from);
        }
    }

    /// Handles a table's first sync with `from`, which brings records. Tells the operator, once, if
    /// that node is of another cluster.
    pub(super) fn on_records(&mut self, from: Incarnation, effects: &mut Effects) {
        if let Some(at) = self.0.iter().position(|encounter| encounter.theirs.contains(&from)) {
            effects.notify(Notice::OtherCluster { peer: self.0.remove(at).peer });
        }
    }

    /// Ends the meetings whose first syncs are over, and have brought no records.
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
