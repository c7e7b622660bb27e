//! Reports of peers about members, and the limits of what a node believes.

use super::context::Context;
use super::dial::Dials;
use super::event::Notice;
use super::host::TableHost;
use crate::id::Incarnation;
use crate::members::{MembershipList, NodeInfo, latest_believed_start};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

/// Number of different members that one link may report beyond a full member list. An honest peer
/// stays far below: its own list has the same limit as this node's.
const MAX_REJECTED_NODES: usize = 4_096;

/// The members that this node has heard of, by link.
#[derive(Default, Debug)]
pub(super) struct FloodGuard(BTreeMap<Incarnation, ReportedNames>);

#[derive(Default, Debug)]
struct ReportedNames {
    /// Names of the members that the link reported first, at most [`MAX_REJECTED_NODES`].
    introduced: BTreeSet<String>,
    /// Reported members that were turned down since the member list became full.
    turned_down: BTreeSet<Incarnation>,
}

impl FloodGuard {
    /// Takes in what the process `from` reports about itself and about other members. Returns true
    /// if the members have changed.
    pub(super) fn learn(
        &mut self,
        cx: &mut Context<impl TableHost>,
        dials: &mut Dials,
        now: Millis,
        from: Incarnation,
        nodes: &[NodeInfo],
    ) -> bool {
        // A start time in the far future would supersede all later processes of its name.
        let latest = latest_believed_start(cx.clocks.time().time(now));
        let mut changed = false;
        for node in nodes.iter().filter(|node| node.id.started <= latest) {
            let is_new = cx.nodes.named(&node.id.name).is_none();
            changed |= match node.id.incarnation() == from {
                true => cx.nodes.learn(node),
                false => cx.nodes.learn_from_others(node),
            };
            // Nobody is expected at the address of a former member.
            match cx.nodes.named(&node.id.name) {
                Some(known) => dials.add_node(&known.node, now),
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

    /// Reports a peer that floods this node with members, and forgets those that it introduced.
    /// Returns true if there was a flood.
    fn end_flood(&mut self, cx: &mut Context<impl TableHost>, from: Incarnation) -> bool {
        let reported = self
            .0
            .get_mut(&from)
            .filter(|reported| reported.turned_down.len() > MAX_REJECTED_NODES);
        let Some((reported, link)) = reported.zip(cx.links.get(from)) else { return false };
        let peer = link.peer.clone();
        for name in core::mem::take(reported).introduced {
            // This fails for a member that is up, which therefore is no invention.
            let _ = cx.forget_node(&name);
        }
        cx.effects.notify(Notice::Flood { peer });
        true
    }

    /// Forgets what `peer` has reported, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }
}

impl ReportedNames {
    /// Notes the report of a process whose name was unknown.
    fn note(&mut self, nodes: &MembershipList, node: &NodeInfo) {
        if nodes.named(&node.id.name).is_some() {
            if self.introduced.len() < MAX_REJECTED_NODES {
                self.introduced.insert(node.id.name.clone());
            }
        } else if !nodes.is_full() {
            self.turned_down.clear();
        } else if !node.left && !node.is_forgotten() {
            self.turned_down.insert(node.id.incarnation());
        }
    }
}
