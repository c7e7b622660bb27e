//! Changes of the members (rule 1): what causes them, and who learns of them.

use super::context::Context;
use super::dial::Dials;
use super::event::{Effect, Met, Notice};
use super::gossip::Gossip;
use super::hearsay::Hearsay;
use super::host::Tables;
use super::replication::Replication;
use super::settings::Settings;
use crate::error::AdminError;
use crate::id::{Incarnation, NodeId};
use crate::members::{DownCause, Evidence, Member, MemberState};
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

/// The only part that changes the members.
#[derive(Debug)]
pub(super) struct Membership {
    dials: Dials,
    hearsay: Hearsay,
    gossip: Gossip,
    /// The last known state of each member, to notice changes.
    states: BTreeMap<NodeId, MemberState>,
}

impl Membership {
    pub(super) fn new(settings: &Settings) -> Membership {
        Membership {
            dials: Dials::new(settings.id.clone(), settings.address.clone(), settings.redial)
                .reconnecting(settings.reconnect),
            hearsay: Hearsay::default(),
            gossip: Gossip::default(),
            states: BTreeMap::new(),
        }
    }

    pub(super) fn dials(&self) -> &Dials {
        &self.dials
    }

    pub(super) fn on_discovered(&mut self, now: Millis, addresses: Vec<String>, complete: bool) {
        self.dials.discovered(addresses, complete, now);
    }

    /// Dials the addresses that are due.
    pub(super) fn dial(&mut self, cx: &mut Context<impl Tables>, now: Millis) {
        cx.effects.extend(self.dials.due(now).into_iter().map(|address| Effect::Dial { address }));
    }

    /// Dials the lost peers that wait for the interval of reconnects.
    pub(super) fn reconnect(&mut self, cx: &mut Context<impl Tables>, now: Millis) {
        self.dials.reconnect(now);
        self.dial(cx, now);
    }

    /// Records what a dial attempt revealed about the member that is expected at `address`.
    pub(super) fn on_dialled(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
        address: &str,
        met: Met,
    ) {
        match &met {
            Met::Node(peer) => cx.members.occupied(address, peer),
            Met::Process => cx.members.probed(address, Evidence::Answered),
            Met::Closed | Met::Stranger => cx.members.probed(address, Evidence::Refused),
            Met::Silence => {}
        }
        // Packets may be lost on the way, so silence proves nothing.
        if met != Met::Silence {
            self.judge(cx, replication, now);
        }
        let linked = matches!(&met, Met::Node(peer) if cx.links.get(peer.incarnation()).is_some());
        self.dials.ended(address, met, linked, now);
    }

    /// Takes in what the process `from` reports about itself and about other members.
    pub(super) fn learn(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
        from: Incarnation,
        members: &[Member],
    ) {
        if self.hearsay.learn(cx, &mut self.dials, now, from, members) {
            self.members_changed(cx, replication);
        }
    }

    /// Takes in the handshake of a new link, which brought the `members` that the peer knows.
    pub(super) fn on_linked(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
        peer: &NodeId,
        members: &[Member],
    ) {
        self.learn(cx, replication, now, peer.incarnation(), members);
        let itself = members.iter().find(|member| member.id == *peer).cloned();
        cx.members
            .linked(&itself.unwrap_or_else(|| Member::unheard(peer.clone(), String::new())), now);
        self.members_changed(cx, replication);
        self.dials.linked(peer);
        self.hearsay.forget(peer.incarnation());
        self.gossip.linked(peer.incarnation());
    }

    /// Handles the end of a link, which the peer has `closed` or this node has given up.
    pub(super) fn on_unlinked(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
        peer: &NodeId,
        closed: bool,
    ) {
        self.hearsay.forget(peer.incarnation());
        self.gossip.unlinked(peer.incarnation());
        if cx.members.unlinked(peer, closed, now)
            && let Some(successor) = cx.members.named(&peer.name)
        {
            self.dials.member(&successor.member, now);
            self.members_changed(cx, replication);
        }
        self.states_changed(cx);
        self.dials.unlinked(peer, now);
    }

    /// Takes in that the membership protocol finds the process `id` up or down.
    pub(super) fn on_heard(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
        (id, address): (NodeId, String),
        up: bool,
    ) {
        // The membership protocol may hear of a process before any peer tells of it.
        if !cx.members.knows(&id) {
            self.learn(
                cx,
                replication,
                now,
                Incarnation::NOBODY,
                &[Member::unheard(id.clone(), address)],
            );
        }
        cx.members.heard(&id, up, now);
        self.states_changed(cx);
    }

    /// Declares members down if their port refuses connections, and forgets those that have been
    /// down for long enough.
    pub(super) fn judge(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        now: Millis,
    ) {
        if cx.members.judge(now) {
            self.states_changed(cx);
        }
        if cx.members.forget_old(cx.settings.forget_after, now) {
            self.members_changed(cx, replication);
        }
    }

    /// Forgets a member that is down, on all nodes.
    pub(super) fn forget(
        &mut self,
        cx: &mut Context<impl Tables>,
        replication: &mut Replication,
        name: &str,
    ) -> Result<(), AdminError> {
        cx.members.forget(name)?;
        self.members_changed(cx, replication);
        self.tell(cx);
        Ok(())
    }

    /// Announces that this node leaves.
    pub(super) fn leave(&mut self, cx: &mut Context<impl Tables>) {
        cx.members.leave();
        // The next tick hands the leadership over.
        cx.wake_all();
        self.tell(cx);
    }

    /// Sends every peer the member entries that it has not received yet.
    pub(super) fn tell(&mut self, cx: &mut Context<impl Tables>) {
        self.gossip.tell(cx);
    }

    /// Makes stability wait for the present members.
    fn members_changed(&mut self, cx: &mut Context<impl Tables>, replication: &mut Replication) {
        cx.wake_all();
        let awaited = cx.members.awaited();
        cx.clocks.keep(&awaited);
        cx.catalog.set_roster(cx.members.roster());
        if cx.catalog.set_members(&awaited) {
            replication.keep_members(&awaited);
        }
        self.states_changed(cx);
    }

    /// Tells the operator and the tables of members that went up or down.
    fn states_changed(&mut self, cx: &mut Context<impl Tables>) {
        let states: BTreeMap<NodeId, MemberState> =
            cx.members.others().map(|known| (known.member.id.clone(), known.state)).collect();
        // Walking the records of owners costs time, so do it only after a change.
        if states == self.states {
            return;
        }
        // A leader notes which members have ended.
        cx.wake_all();
        let before = core::mem::replace(&mut self.states, states);
        // Listeners know nodes by name, so a process goes down before its successor comes up.
        for (node, &state) in before.iter().filter(|(id, _)| !self.states.contains_key(id)) {
            if state == MemberState::Up {
                // No newer process has taken the node's place: other nodes gave it up and forgot it
                // before this node did.
                let succeeded = cx.members.successor(node).is_some();
                let cause = if succeeded { DownCause::Superseded } else { DownCause::Silent };
                cx.effects.notify(Notice::Down { node: node.clone(), cause });
            }
            if cx.members.named(&node.name).is_none() {
                self.dials.forget(node);
                cx.paths.forget(node);
                let node = node.clone();
                cx.effects.notify(Notice::Forgotten { node, has_left: state == MemberState::Left });
            }
        }
        for (node, state) in self.states.iter().filter(|(id, state)| before.get(id) != Some(state))
        {
            let was_up = before.get(node) == Some(&MemberState::Up);
            let node = node.clone();
            cx.effects.notify(match state {
                MemberState::Up => Notice::Up { node },
                // The node was never up here, so there is no loss to report.
                _ if !was_up => continue,
                MemberState::Left => Notice::Down { node, cause: DownCause::Left },
                MemberState::Down => Notice::Down { node, cause: DownCause::Silent },
            });
        }
        cx.catalog.ids().for_each(|id| cx.catalog.show_owners(id, &cx.members));
    }
}
