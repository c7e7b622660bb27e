//! The parts that most steps of the node need, and the steps that must change several of them.

use super::attention::Attention;
use super::catalog::Catalog;
use super::clocks::Clocks;
use super::event::{Effect, Effects, Notice};
use super::host::Tables;
use super::join::Join;
use super::links::{Link, Links};
use super::settings::Settings;
use crate::declaration::{Epochs, TableConfig};
use crate::error::AdminError;
use crate::id::{Incarnation, NodeId, TableId};
use crate::liveness::{FlapDamping, LinkSample, Liveness, NodeState};
use crate::members::Members;
use crate::message::Message;
use crate::sync::Aim;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The lower parts of a node. The higher parts get it as an argument.
pub(super) struct Context<T> {
    pub(super) settings: Settings,
    pub(super) members: Members,
    pub(super) links: Links,
    pub(super) liveness: Liveness,
    pub(super) clocks: Clocks,
    pub(super) join: Join,
    pub(super) catalog: Catalog<T>,
    pub(super) attention: Attention,
    pub(super) effects: Effects,
}

impl<T: Tables> Context<T> {
    pub(super) fn new(settings: Settings, host: T, now: Millis) -> Context<T> {
        let damping =
            FlapDamping { redial: settings.redial.0, stable_after: settings.steady_after };
        Context {
            members: Members::new(settings.id.clone(), settings.address.clone()),
            links: Links::default(),
            liveness: Liveness::new(settings.id.incarnation(), settings.timeouts, damping, now),
            clocks: Clocks::new(&settings, now),
            join: Join::new(now),
            catalog: Catalog::new(host),
            attention: Attention::new(now),
            effects: Effects::default(),
            settings,
        }
    }

    pub(super) fn me(&self) -> Incarnation {
        self.settings.id.incarnation()
    }

    /// Returns true if this node may sync from the peer: at least one of the two has joined.
    pub(super) fn feeds(&self, peer: Incarnation) -> bool {
        self.join.has_joined() || self.links.get(peer).is_some_and(Link::has_joined)
    }

    /// Returns true if `table` is zonal, and the linked `peer` is in another site (rule 21).
    pub(super) fn is_far(&self, table: TableId, peer: Incarnation) -> bool {
        self.catalog[table].declaration.is_zonal() && self.links.is_far(peer)
    }

    /// The linked nodes that have joined, and have not said goodbye.
    pub(super) fn joined_peers(&self) -> impl Iterator<Item = &NodeId> {
        let stays = |peer: &&NodeId| {
            let known = self.members.named(&peer.name).filter(|known| known.member.id == **peer);
            known.is_none_or(|known| !known.member.left)
        };
        let joined = self.links.iter().filter(|(_, link)| link.has_joined());
        joined.map(|(_, link)| &link.peer).filter(stays)
    }

    /// Notes that something happened to a table.
    pub(super) fn wake(&mut self, id: TableId) {
        if self.catalog.has(id) {
            self.attention.wake(id);
        }
    }

    /// Notes that something happened that concerns all tables.
    pub(super) fn wake_all(&mut self) {
        self.attention.wake_all(self.catalog.ids());
    }

    /// Wakes the tables that were written since the last call.
    pub(super) fn wake_stirred(&mut self) {
        self.catalog.take_stirred().into_iter().for_each(|id| self.wake(id));
    }

    /// Adds a link, and tells the peer of all tables.
    pub(super) fn link(&mut self, now: Millis, peer: NodeId, site: &str) {
        let to = peer.incarnation();
        let is_far = site != self.settings.site;
        self.links.add(now, peer, is_far);
        if !is_far {
            self.liveness.note_in_site(to);
        }
        self.liveness.set_in_other_site(to, is_far);
        self.spread_doubts();
        self.join.forget(to);
        let dropped = self.catalog.dropped();
        if !dropped.is_empty() {
            self.effects.send(to, Message::Dropped(dropped));
        }
        // `Join` follows these declarations. So the peer knows when it has heard of all tables.
        self.catalog.iter().for_each(|(_, known)| self.effects.send(to, known.declare()));
        self.clocks.linked(now, to, &mut self.effects);
    }

    /// Removes a link, which the peer has `closed` or this node has dropped. Returns false if there
    /// was none.
    pub(super) fn unlink(&mut self, now: Millis, peer: &NodeId, closed: bool) -> bool {
        let was_up = self.links.remove(now, peer.incarnation());
        if was_up {
            self.join.forget(peer.incarnation());
            self.clocks.unlinked(peer.incarnation());
            self.liveness.link_down(peer.incarnation(), closed, now);
            self.spread_doubts();
            self.wake_all();
        }
        was_up
    }

    /// Passes measurements of links to the failure detector, and acts on its decisions.
    pub(super) fn on_links_sampled(&mut self, now: Millis, samples: &[(Incarnation, LinkSample)]) {
        let skipped = self.liveness.skipped_by_writers();
        let unresponsive = self.liveness.unresponsive();
        for (peer, sample) in samples {
            if let Some(failure) = self.liveness.link_sampled(*peer, sample, now) {
                self.effects.push(Effect::CloseLink { peer: *peer, failure });
            }
        }
        if skipped != self.liveness.skipped_by_writers() {
            self.spread_doubts();
        }
        // Elections may skip an unresponsive peer, and must wait again for one that answers.
        if unresponsive != self.liveness.unresponsive() {
            self.wake_all();
        }
    }

    /// Forgets a member on all nodes, unless it is up.
    pub(super) fn forget_member(&mut self, name: &str) -> Result<(), AdminError> {
        self.members.forget(name, |member| self.liveness.report(member).state == NodeState::Up)
    }

    /// Tells a table with `owner_down=hide` which owners are up, and which are superseded.
    pub(super) fn show_owners(&self, id: TableId) {
        self.catalog.show_owners(id, &self.members, &self.liveness);
    }

    /// Tells all tables which peers no writer waits for.
    pub(super) fn spread_doubts(&self) {
        let doubted = self.liveness.skipped_by_writers();
        self.catalog.ids().for_each(|id| self.tell_unawaited(id, doubted.clone()));
    }

    fn tell_unawaited(&self, id: TableId, doubted: BTreeSet<Incarnation>) {
        let far = self.links.peers().filter(|peer| self.is_far(id, *peer)).collect();
        self.catalog.with(id, |table| {
            table.set_doubted(doubted);
            table.set_far(far);
        });
    }

    /// Creates a table, and declares it to every peer. Returns its id.
    pub(super) fn add_table(
        &mut self,
        now: Millis,
        name: &str,
        declaration: &TableConfig,
        epochs: &Epochs,
    ) -> TableId {
        let id = self.catalog.add(now, name, declaration, epochs, self.join.has_joined());
        self.tell_unawaited(id, self.liveness.skipped_by_writers());
        self.show_owners(id);
        self.declare_to_all(id);
        self.attention.wake(id);
        id
    }

    /// Gives a table a new declaration. Every peer is informed before the first write of the new
    /// epoch. That includes the peer that sent the declaration, which must learn that both nodes
    /// now agree.
    pub(super) fn adopt(&mut self, table: TableId, declaration: &TableConfig, epochs: &Epochs) {
        self.wake(table);
        self.catalog.alter(table, declaration, epochs);
        self.tell_unawaited(table, self.liveness.skipped_by_writers());
        // Before `Adopt`: a peer must know an epoch before it gets an op of that epoch.
        self.declare_to_all(table);
        let epochs = epochs.clone();
        self.effects.push(Effect::Adopt { table, declaration: declaration.clone(), epochs });
        self.effects.notify(Notice::Altered { table, declaration: declaration.clone() });
        self.show_owners(table);
    }

    pub(super) fn declare_to_all(&mut self, id: TableId) {
        for to in self.links.peers() {
            self.effects.send(to, self.catalog[id].declare());
        }
    }

    pub(super) fn is_paused(&self, id: TableId) -> bool {
        self.catalog.with(id, |table| table.is_paused())
    }

    /// Requests a sync, unless the table is paused or has an open sync with this peer.
    pub(super) fn ask_for(&mut self, now: Millis, peer: Incarnation, table: TableId, aim: Aim) {
        let ask = self.catalog.with(table, |machine| {
            // A second request would make the peer abandon the response under way.
            let may = machine.asking(peer).is_none() && !machine.is_paused();
            may.then(|| machine.ask(peer, aim, Vec::new(), now))
        });
        if let Some((session, body)) = ask {
            self.effects.send(peer, Message::Sync { table, session, body });
        }
    }
}
