//! The state that all parts of the [`Node`](super::Node) share, and the steps that change several
//! pieces of it.
//!
//! The higher parts, such as anti-entropy and leadership, each own their state, and get a
//! [`Context`] as an argument, called `cx`. Through it they read the links and the membership, lock
//! a table, and emit effects.
//!
//! # Awake tables
//!
//! A node can have thousands of idle tables, which must cost next to nothing. So a tick visits only
//! the tables that are *awake* ([`ActiveTables`]). For example, a write to `carts` wakes that
//! table. Ticks then send its reports and watch its peers, until no timeout or report is pending
//! for the table. Then the table sleeps, or is *at rest*. An event other than a tick visits only
//! the tables that the event concerns.
//!
//! Invariant: a tick would do nothing for a table that is asleep. The simulator checks that.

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

/// The maximum number of tables that one tick visits. A new link wakes all tables. If each tick
/// visited thousands of them, no time would be left for their syncs.
const MAX_TABLES_PER_TICK: usize = 512;

/// The shared state of a node, and the effects of the current step.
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

    /// Returns true if this node may sync from `peer`: at least one of the two has joined a
    /// cluster. Otherwise two new nodes could sync each other's empty tables, and wrongly conclude
    /// that they have the cluster's data.
    pub(super) fn may_sync_from(&self, peer: Incarnation) -> bool {
        self.join.has_joined() || self.links.get(peer).is_some_and(Link::has_joined)
    }

    /// Returns true if `table` is zonal, and the linked `peer` is in another site (rule "Sites").
    pub(super) fn is_remote(&self, table: TableId, peer: Incarnation) -> bool {
        self.catalog[table].config.is_zonal() && self.links.is_remote(peer)
    }

    /// The linked peers that have joined the cluster, and have not announced that they leave.
    pub(super) fn joined_peers(&self) -> impl Iterator<Item = &NodeId> {
        let stays = |peer: &&NodeId| {
            let entry = self.nodes.named(&peer.name).filter(|entry| entry.node.id == **peer);
            entry.is_none_or(|entry| !entry.node.left)
        };
        let joined = self.links.iter().filter(|(_, link)| link.has_joined());
        joined.map(|(_, link)| &link.peer).filter(stays)
    }

    /// Makes ticks visit a table again, because the current event may have given the table work.
    pub(super) fn wake(&mut self, id: TableId) {
        if self.catalog.has(id) {
            self.active_tables.wake(id);
        }
    }

    /// Makes ticks visit all tables again.
    pub(super) fn wake_all(&mut self) {
        self.active_tables.wake_all(self.catalog.ids());
    }

    /// Makes ticks visit the tables that were written since the last call.
    pub(super) fn wake_dirty(&mut self) {
        self.catalog.take_dirty().into_iter().for_each(|id| self.wake(id));
    }

    /// Adds a link, and sends the peer the dropped tables and the configs of all tables.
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
        // The message `Join` follows these configs, so the peer knows when it has all of them.
        self.catalog.iter().for_each(|(_, entry)| self.effects.send(to, entry.config_message()));
        self.clocks.linked(now, to, &mut self.effects);
    }

    /// Removes the link to `peer`. `closed` is true if the peer closed the link, and false if this
    /// node did. Returns false if there was no link.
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
        // An election may go on without an unresponsive peer, and must wait again for a peer that
        // has resumed replying. So wake the tables, to rerun their elections.
        if unresponsive != self.liveness.unresponsive() {
            self.wake_all();
        }
    }

    /// Removes the node `name` from the membership list, unless the node is up. Gossip spreads the
    /// removal to the entire cluster.
    pub(super) fn forget_node(&mut self, name: &str) -> Result<(), AdminError> {
        self.nodes.forget(name, |node| self.liveness.report(node).state == NodeState::Up)
    }

    /// If the table has `owner_down=hide`, tells it which processes are up, and which were replaced
    /// by a newer process of the same name. The table hides the records of owners that are not up.
    pub(super) fn show_owners(&self, id: TableId) {
        self.catalog.show_owners(id, &self.nodes, &self.liveness);
    }

    /// Tells all tables the peers whose acknowledgements writers do not wait for: the unresponsive
    /// peers, and those whose links keep breaking.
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

    /// Creates a table, and sends its name and config to every peer. Returns its id.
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
        self.send_config_to_all(id);
        self.active_tables.wake(id);
        id
    }

    /// Gives a table a new config, and sends that config to every peer before the first write under
    /// it. Even the peer from which the config came gets it, because that peer must learn that both
    /// nodes now agree.
    pub(super) fn adopt(&mut self, table: TableId, config: &TableConfig, history: &ConfigHistory) {
        self.wake(table);
        self.catalog.alter(table, config, history);
        self.update_skipped_peers(table, self.liveness.skipped_by_writers());
        // Send this before `Effect::Adopt`: a peer must know a config version before it gets an op
        // of that version.
        self.send_config_to_all(table);
        let history = history.clone();
        self.effects.push(Effect::Adopt { table, config: config.clone(), history });
        self.effects.notify(Notice::Altered { table, config: config.clone() });
        self.show_owners(table);
    }

    pub(super) fn send_config_to_all(&mut self, id: TableId) {
        for to in self.links.peers() {
            self.effects.send(to, self.catalog[id].config_message());
        }
    }

    pub(super) fn is_paused(&self, id: TableId) -> bool {
        self.catalog[id].is_paused
    }

    /// Abandons the table's sync with `peer`, if that sync has had no message for `sync_timeout`.
    pub(super) fn abandon_stalled_sync(&self, now: Millis, peer: Incarnation, id: TableId) {
        let last_arriving = self.links.last_arriving(peer);
        let timeout = self.settings.sync_timeout;
        self.catalog
            .with(id, |table| table.abandon_stalled_sync(peer, last_arriving, now, timeout));
    }

    /// Requests a sync, unless the table is paused or a sync with this peer is already running.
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

/// The result of comparing this node's config of a table with that of a peer.
pub(super) enum Agreement {
    /// The configs are equal, or the losing config can be altered into the winning one. This node
    /// has already switched if its config lost. Otherwise the peer will switch.
    Reached,
    /// The peer's config wins, and this node's config cannot be altered into it. The table must be
    /// removed and created again. That loses nothing, because the table has never opened here.
    Replace,
    /// The configs are incompatible.
    Mismatch,
}

/// Decides between this node's config of the table `name` and the config of the peer `from`, and
/// adopts the peer's config if that config wins.
///
/// For example, two nodes create `carts` at the same time with different policies. Each runs this
/// function, and [`ConfigHistory::wins_over`] picks the same config on both.
pub(super) fn agree(
    cx: &mut Context<impl TableHost>,
    from: Incarnation,
    name: &str,
    config: &TableConfig,
    history: &ConfigHistory,
) -> Agreement {
    let Some(id) = cx.catalog.find(name) else { return Agreement::Mismatch };
    let fits = cx.catalog[id].config.can_become(config);
    if !fits && cx.catalog.settle_if_written(id) {
        // The peer would otherwise expect this node to switch to the peer's config.
        cx.effects.send(from, cx.catalog[id].config_message());
    }
    let entry = &cx.catalog[id];
    if !history.wins_over(config, &entry.history, &entry.config) {
        let may_be_replaced = fits || !history.is_settled();
        if entry.history.is_settled() && entry.config != *config && may_be_replaced {
            // Send this node's config again. A config under which a table has opened beats one that
            // was never used. The peer may have received this node's config before the table
            // opened, and so believe that its own config wins.
            cx.effects.send(from, entry.config_message());
        }
        return if fits { Agreement::Reached } else { Agreement::Mismatch };
    }
    // The table has already opened under this node's config, so it may have records that do not fit
    // the peer's config.
    if !fits && entry.history.is_settled() {
        return Agreement::Mismatch;
    }
    if entry.config == *config && entry.history.past() == history.past() {
        // The configs are equal. The only new fact is that the table has opened under this config
        // on some node.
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

/// The tables that are *awake*, which means that ticks visit them, and the tables that the current
/// event has touched. All other tables sleep, and cost no time.
#[derive(Debug)]
pub(super) struct ActiveTables {
    /// The tables that ticks visit.
    awake: BTreeSet<TableId>,
    /// The tables that an event or a tick has touched since the last call of
    /// [`ActiveTables::take_concerned`].
    concerned: BTreeSet<TableId>,
    /// The id at which the next tick begins, if more tables are awake than one tick visits.
    turn: u64,
    /// The time of the last *round*: a tick that also sends reports, and lets tables sleep.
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

    /// Makes ticks visit a table again, and marks the table as touched by the current event.
    pub(super) fn wake(&mut self, id: TableId) {
        self.awake.insert(id);
        self.concerned.insert(id);
    }

    /// Makes ticks visit `all` tables, and marks each as touched by the current event.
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

    /// Returns the tables that this tick visits: those that may have pending work. If there are
    /// more than [`MAX_TABLES_PER_TICK`], they take turns.
    pub(super) fn tables_for_tick(&mut self) -> Vec<TableId> {
        let first = TableId(if self.awake.len() > MAX_TABLES_PER_TICK { self.turn } else { 0 });
        let in_turn = self.awake.range(first..).chain(self.awake.range(..first));
        let visited: Vec<TableId> = in_turn.take(MAX_TABLES_PER_TICK).copied().collect();
        self.concerned.extend(&visited);
        visited
    }

    /// Returns the tables that an event or a tick has touched since the last call.
    pub(super) fn take_concerned(&mut self) -> Vec<TableId> {
        core::mem::take(&mut self.concerned).into_iter().collect()
    }

    /// Returns true, and notes the time, if this tick is a *round*: a tick that also sends reports
    /// and lets idle tables sleep. Rounds are at least `interval` milliseconds apart.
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

    /// Ends a tick's work on a table. If `is_idle` is true, ticks have nothing left to do for the
    /// table, so the table goes to sleep.
    pub(super) fn end_table_tick(&mut self, id: TableId, is_idle: bool) {
        if is_idle {
            self.awake.remove(&id);
        }
        self.turn = id.0.wrapping_add(1);
    }
}
