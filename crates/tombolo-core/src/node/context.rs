//! The parts that most steps of the node need, and the steps that must change several of them.

use super::bootstrap::JoinProgress;
use super::catalog::{Catalog, TableHost};
use super::clocks::ClockMonitor;
use super::event::{Effect, Effects, Notice};
use super::links::{Link, Links};
use super::settings::Settings;
use crate::config::{ConfigHistory, TableConfig};
use crate::error::AdminError;
use crate::id::{Incarnation, NodeId, TableId};
use crate::liveness::{FlapDamping, LinkSample, Liveness, NodeState};
use crate::membership::MembershipList;
use crate::message::Message;
use crate::sync::SyncGoal;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Most tables that one tick looks at. A new link wakes all tables. If each tick looked at
/// thousands of them, no time would be left for their syncs.
const MAX_TABLES_PER_TICK: usize = 512;

/// The lower parts of a node. The higher parts get it as an argument.
pub(super) struct Context<T> {
    pub(super) settings: Settings,
    pub(super) nodes: MembershipList,
    pub(super) links: Links,
    pub(super) liveness: Liveness,
    pub(super) clocks: ClockMonitor,
    pub(super) join: JoinProgress,
    pub(super) catalog: Catalog<T>,
    pub(super) active_tables: ActiveTables,
    pub(super) effects: Effects,
}

impl<T: TableHost> Context<T> {
    pub(super) fn new(settings: Settings, host: T, now: Millis) -> Context<T> {
        let damping =
            FlapDamping { redial: settings.redial.0, stable_after: settings.flap_reset_after };
        Context {
            nodes: MembershipList::new(settings.id.clone(), settings.address.clone()),
            links: Links::default(),
            liveness: Liveness::new(settings.id.incarnation(), settings.timeouts, damping, now),
            clocks: ClockMonitor::new(&settings, now),
            join: JoinProgress::new(now),
            catalog: Catalog::new(host),
            active_tables: ActiveTables::new(now),
            effects: Effects::default(),
            settings,
        }
    }

    pub(super) fn me(&self) -> Incarnation {
        self.settings.id.incarnation()
    }

    /// Returns true if this node may sync from the peer: at least one of the two has joined.
    pub(super) fn may_sync_from(&self, peer: Incarnation) -> bool {
        self.join.has_joined() || self.links.get(peer).is_some_and(Link::has_joined)
    }

    /// Returns true if `table` is zonal, and the linked `peer` is in another site (rule 21).
    pub(super) fn is_remote(&self, table: TableId, peer: Incarnation) -> bool {
        self.catalog[table].config.is_zonal() && self.links.is_remote(peer)
    }

    /// The linked nodes that have joined, and have not said goodbye.
    pub(super) fn joined_peers(&self) -> impl Iterator<Item = &NodeId> {
        let stays = |peer: &&NodeId| {
            let entry = self.nodes.named(&peer.name).filter(|entry| entry.node.id == **peer);
            entry.is_none_or(|entry| !entry.node.left)
        };
        let joined = self.links.iter().filter(|(_, link)| link.has_joined());
        joined.map(|(_, link)| &link.peer).filter(stays)
    }

    /// Notes that something happened to a table.
    pub(super) fn wake(&mut self, id: TableId) {
        if self.catalog.has(id) {
            self.active_tables.wake(id);
        }
    }

    /// Notes that something happened that concerns all tables.
    pub(super) fn wake_all(&mut self) {
        self.active_tables.wake_all(self.catalog.ids());
    }

    /// Wakes the tables that were written since the last call.
    pub(super) fn wake_dirty(&mut self) {
        self.catalog.take_dirty().into_iter().for_each(|id| self.wake(id));
    }

    /// Adds a link, and tells the peer of all tables.
    pub(super) fn link(&mut self, now: Millis, peer: NodeId, site: &str) {
        let to = peer.incarnation();
        let is_remote = site != self.settings.site;
        self.links.add(now, peer, is_remote);
        if !is_remote {
            self.liveness.note_in_site(to);
        }
        self.liveness.set_in_other_site(to, is_remote);
        self.publish_skipped_peers();
        self.join.forget(to);
        let dropped = self.catalog.dropped();
        if !dropped.is_empty() {
            self.effects.send(to, Message::Dropped(dropped));
        }
        // `JoinProgress` follows these declarations. So the peer knows when it has heard of all tables.
        self.catalog.iter().for_each(|(_, entry)| self.effects.send(to, entry.declare()));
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
            self.publish_skipped_peers();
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
            self.publish_skipped_peers();
        }
        // Elections may skip an unresponsive peer, and must wait again for one that answers.
        if unresponsive != self.liveness.unresponsive() {
            self.wake_all();
        }
    }

    /// Forgets a member on all nodes, unless it is up.
    pub(super) fn forget_node(&mut self, name: &str) -> Result<(), AdminError> {
        self.nodes.forget(name, |node| self.liveness.report(node).state == NodeState::Up)
    }

    /// Tells a table with `owner_down=hide` which owners are up, and which are superseded.
    pub(super) fn show_owners(&self, id: TableId) {
        self.catalog.show_owners(id, &self.nodes, &self.liveness);
    }

    /// Tells all tables which peers no writer waits for.
    pub(super) fn publish_skipped_peers(&self) {
        let skipped = self.liveness.skipped_by_writers();
        self.catalog.ids().for_each(|id| self.update_skipped_peers(id, skipped.clone()));
    }

    fn update_skipped_peers(&self, id: TableId, skipped: BTreeSet<Incarnation>) {
        let remote = self.links.peers().filter(|peer| self.is_remote(id, *peer)).collect();
        self.catalog.with(id, |table| {
            table.set_skipped(skipped);
            table.set_remote(remote);
        });
    }

    /// Creates a table, and declares it to every peer. Returns its id.
    pub(super) fn add_table(
        &mut self,
        now: Millis,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) -> TableId {
        let id = self.catalog.add(now, name, config, history, self.join.has_joined());
        self.update_skipped_peers(id, self.liveness.skipped_by_writers());
        self.show_owners(id);
        self.declare_to_all(id);
        self.active_tables.wake(id);
        id
    }

    /// Gives a table a new declaration. Every peer is informed before the first write of the new
    /// epoch. That includes the peer that sent the declaration, which must learn that both nodes
    /// now agree.
    pub(super) fn adopt(&mut self, table: TableId, config: &TableConfig, history: &ConfigHistory) {
        self.wake(table);
        self.catalog.alter(table, config, history);
        self.update_skipped_peers(table, self.liveness.skipped_by_writers());
        // Before `Adopt`: a peer must know an epoch before it gets an op of that epoch.
        self.declare_to_all(table);
        let history = history.clone();
        self.effects.push(Effect::Adopt { table, config: config.clone(), history });
        self.effects.notify(Notice::Altered { table, config: config.clone() });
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
    pub(super) fn start_sync(
        &mut self,
        now: Millis,
        peer: Incarnation,
        table: TableId,
        goal: SyncGoal,
    ) {
        let request = self.catalog.with(table, |table_state| {
            // A second request would make the peer abandon the response under way.
            let may = table_state.sync_activity(peer).is_none() && !table_state.is_paused();
            may.then(|| table_state.request_sync(peer, goal, Vec::new(), now))
        });
        if let Some((session, body)) = request {
            self.effects.send(peer, Message::Sync { table, session, body });
        }
    }
}

// MERGED: The choice between this node's declaration of a table and that of a peer.

/// The result of comparing two declarations of a table.
pub(super) enum Agreement {
    /// The winning declaration was adopted here, or will be adopted by the peer.
    Reached,
    /// The table was never in use here, and the cluster declares it as another kind. It must be
    /// created anew, which loses nothing.
    Replace,
    /// The declarations are incompatible.
    Mismatch,
}

/// Compares the declaration that the peer `from` has of the table `name` with this node's.
pub(super) fn agree(
    cx: &mut Context<impl TableHost>,
    from: Incarnation,
    name: &str,
    config: &TableConfig,
    history: &ConfigHistory,
) -> Agreement {
    let Some(id) = cx.catalog.find(name) else { return Agreement::Mismatch };
    let entry = &cx.catalog[id];
    let fits = entry.config.can_become(config);
    if !history.wins_over(config, &entry.history, &entry.config) {
        let may_be_replaced = fits || !history.is_settled();
        if entry.history.is_settled() && entry.config != *config && may_be_replaced {
            // Declare again: the peer may have received our declaration before it was in use, and
            // so believe that its own declaration wins.
            cx.effects.send(from, entry.declare());
        }
        return if fits { Agreement::Reached } else { Agreement::Mismatch };
    }
    // The table was in use here, and its records do not fit the peer's declaration.
    if !fits && entry.history.is_settled() {
        return Agreement::Mismatch;
    }
    if entry.config == *config && entry.history.past() == history.past() {
        // The declarations are equal. The only new fact is that the declaration is in use.
        cx.catalog.settle(id);
        return Agreement::Reached;
    }
    if !history.contains_config(&entry.config) {
        cx.effects.notify(Notice::Overruled(entry.mismatch(cx.links.name(from), config)));
    }
    if !fits {
        return Agreement::Replace;
    }
    cx.adopt(id, config, history);
    Agreement::Reached
}

// MERGED: The tables that need attention. A node can have thousands of tables at rest, which must cost
// next to nothing.
//
// A table is *awake* from any event that concerns it, until time alone can no longer change
// anything in it. A tick looks only at tables that are awake. Any other event looks only at the
// tables that it concerns.

/// The tables that need attention.
#[derive(Debug)]
pub(super) struct ActiveTables {
    /// The tables that ticks look at.
    awake: BTreeSet<TableId>,
    /// The tables that something happened to since the node last took steps that follow from it.
    concerned: BTreeSet<TableId>,
    /// The id from which on tables have their turn, if more are awake than a tick looks at.
    turn: u64,
    /// Time of the last round: a tick that also sends reports, and lets tables rest.
    last_round: Millis,
}

impl ActiveTables {
    pub(super) fn new(now: Millis) -> ActiveTables {
        ActiveTables {
            awake: BTreeSet::new(),
            concerned: BTreeSet::new(),
            turn: 0,
            last_round: now,
        }
    }

    /// Notes that something happened to a table.
    pub(super) fn wake(&mut self, id: TableId) {
        self.awake.insert(id);
        self.concerned.insert(id);
    }

    /// Notes that something happened that concerns `all` tables.
    pub(super) fn wake_all(&mut self, all: impl Iterator<Item = TableId>) {
        self.awake = all.collect();
        self.concerned.clone_from(&self.awake);
    }

    pub(super) fn remove(&mut self, id: TableId) {
        self.awake.remove(&id);
        self.concerned.remove(&id);
    }

    pub(super) fn awake(&self) -> &BTreeSet<TableId> {
        &self.awake
    }

    /// Returns the tables that are awake and have their turn, for a tick.
    pub(super) fn attend(&mut self) -> Vec<TableId> {
        let first = TableId(if self.awake.len() > MAX_TABLES_PER_TICK { self.turn } else { 0 });
        let in_turn = self.awake.range(first..).chain(self.awake.range(..first));
        let attended: Vec<TableId> = in_turn.take(MAX_TABLES_PER_TICK).copied().collect();
        self.concerned.extend(&attended);
        attended
    }

    /// Takes the tables that something happened to since the last call.
    pub(super) fn take_concerned(&mut self) -> Vec<TableId> {
        core::mem::take(&mut self.concerned).into_iter().collect()
    }

    /// Begins a round if the last one is `interval` milliseconds old. Returns true if it did.
    pub(super) fn begin_round(&mut self, now: Millis, interval: u64) -> bool {
        let is_due = now.since(self.last_round) >= interval;
        if is_due {
            self.last_round = now;
        }
        is_due
    }

    pub(super) fn last_round(&self) -> Millis {
        self.last_round
    }

    /// Ends the turn of a table. It `rests` if a tick has nothing left to do for it.
    pub(super) fn end_turn(&mut self, id: TableId, rests: bool) {
        if rests {
            self.awake.remove(&id);
        }
        self.turn = id.0.wrapping_add(1);
    }
}
