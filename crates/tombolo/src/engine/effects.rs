//! Steps of the node machine: events and commands go in, and their effects reach the parts.

use crate::clock::{self, steady};
use crate::engine::parts::links::sending::Unflushed;
use crate::engine::parts::tables::registry::Host;
use crate::engine::{Engine, trace};
use crate::table::RawTable;
use std::sync::Arc;
use tombolo_core::{
    DeclareError, Effect, Event, Millis, Node, TableConfig, TableConfigMismatch, TableView,
};

impl Engine {
    /// Hands an event to the node machine, and carries out the effects in their order.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        let mut node = self.driver.lock_to_handle(&self.tables, &event);
        self.handle_in(&mut node, event);
    }

    /// Handles an event with the node machine that the caller has locked.
    pub(super) fn handle_in(self: &Arc<Self>, node: &mut Node<Host>, event: Event) {
        trace::event(&event);
        let effects = node.handle(steady(), event);
        clock::follow(node.clock());
        self.carry_out(node, effects);
    }

    /// Declares a table, and returns it. `None` if only the log of the strict
    /// tables can create it, or if a table of that log is still in its way.
    pub(crate) fn create(
        self: &Arc<Self>,
        name: &str,
        declaration: TableConfig,
    ) -> Result<Option<RawTable>, DeclareError> {
        // The node machine may wait for a large transaction, and most tables are open already.
        let is_same = |table: &RawTable| table.declaration() == declaration;
        if let Some(table) = self.tables.named(name).filter(is_same) {
            return Ok(Some(table));
        }
        let mut node = self.driver.lock();
        let id = node.id_of(name);
        if let Some(table) =
            self.tables.named(name).filter(|table| table.id() != id || node.declared(id).is_none())
        {
            if is_same(&table) || table.epochs().knew(&declaration) {
                return Ok(Some(table));
            }
            let theirs = table.declaration();
            let peer = self.me().name.clone();
            let found = TableConfigMismatch { table: name.into(), peer, ours: declaration, theirs };
            return Err(DeclareError::Mismatch(Box::new(found)));
        }
        if node.declared(id).is_none() && (declaration.is_strict() || self.table(id).is_some()) {
            return Ok(None);
        }
        let (id, effects) = node.create(steady(), name, declaration)?;
        self.carry_out(&node, effects);
        Ok(self.table(id))
    }

    /// Returns the view of a table. `None` if the table is withdrawn.
    pub(crate) fn view_of(&self, table: &RawTable) -> Option<TableView> {
        let node = self.driver.lock();
        let view = || node.table_view(table.id()).unwrap_or_else(|| self.view_of_logged(table));
        (!table.is_withdrawn()).then(view)
    }

    /// Returns the view of a strict table, which all nodes have by their log.
    pub(crate) fn view_of_logged(&self, table: &RawTable) -> TableView {
        TableView {
            id: table.id(),
            name: table.name().to_owned(),
            declaration: table.declaration(),
            writable: table.is_writable(),
            missing: Vec::new(),
            merging: Vec::new(),
            mismatches: Vec::new(),
            held: Vec::new(),
            epoch: table.epochs().current(),
            carried_by: self.mesh().links().iter().map(|link| link.incarnation).collect(),
            paused: false,
        }
    }

    /// Runs a command on the node machine, and carries out the effects.
    pub(crate) fn command<E>(
        self: &Arc<Self>,
        ask: impl FnOnce(&mut Node<Host>, Millis) -> Result<Vec<Effect>, E>,
    ) -> Result<(), E> {
        let mut node = self.driver.lock();
        let effects = ask(&mut node, steady())?;
        self.carry_out(&node, effects);
        Ok(())
    }

    /// Carries out effects of `node`, which stays locked, so that the effects of two events do not
    /// mix.
    pub(crate) fn carry_out(self: &Arc<Self>, node: &Node<Host>, effects: Vec<Effect>) {
        let mut unflushed = Unflushed::default();
        for effect in effects {
            trace::effect(&effect);
            match effect {
                Effect::Send { to, message } => {
                    self.links.send(&self.tables, to, &message, &mut unflushed)
                }
                Effect::Attach { table, to } => {
                    if let (Some(table), Some(link)) = (self.table(table), self.mesh().link(to)) {
                        table.attach(&link);
                        unflushed.note_data();
                    }
                }
                Effect::Dial { address } => self.admission.dial(address),
                Effect::CloseLink { peer, failure } => {
                    self.mesh().link(peer).inspect(|link| link.fail(failure));
                }
                Effect::PathsChanged => self.route_topics(node),
                Effect::Writable { table } => {
                    if let Some(table) = self.table(table) {
                        table.open();
                        // A site can restart during a partition only from snapshots. So it must
                        // have them even if its power fails before the first interval has passed.
                        if !self.admission.local().profile.site().is_empty() {
                            self.tables.save_soon(table.name());
                        }
                        tracing::info!(table = table.name(), "the table accepts writes");
                    }
                }
                Effect::Adopt { table, declaration, epochs } => {
                    if let Some(table) = self.table(table) {
                        table.adopt(&declaration, epochs);
                    }
                }
                Effect::Judge { table, rank } => {
                    self.tables.judge(&self.life, &self.callbacks, table, rank)
                }
                Effect::Override { table, exclusive } => {
                    if let Some(table) = self.table(table) {
                        table.with_writer(|writer| writer.override_writes(&exclusive));
                        unflushed.note_data();
                    }
                }
                Effect::Evict { table, bytes } => {
                    if let Some(table) = self.table(table) {
                        table.with_writer(|writer| writer.evict_for_sync(bytes));
                        unflushed.note_data();
                    }
                }
                Effect::Serve { table, to, request } => self.serve(table, to, request),
                Effect::Answered { id, reply, asked } => {
                    self.sequencer.callers().answer(id, reply, asked)
                }
                Effect::Notice(notice) => self.notice(node, notice),
            }
        }
        self.links.flush(unflushed);
        self.driver.wake_tasks(node);
    }

    /// Gives pub/sub the failure detector's paths, and the peers that subscriptions skip.
    fn route_topics(&self, node: &Node<Host>) {
        let sites = self.membership.sites();
        let own = sites.get(&self.me().name).map_or("", String::as_str);
        // The site of a member that this node has never been linked with is unknown.
        let is_remote = |name: &str| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let members = node.members().others().map(|known| &known.member.id);
        let remote = members.filter(|id| is_remote(&id.name)).map(|id| id.incarnation()).collect();
        self.links.topics().set_paths(node.liveness().paths(), &remote);
        self.links.topics().set_skipped(&node.liveness().skipped_by_writers());
    }

    /// Tells the peers that this node is leaving.
    pub(crate) fn say_goodbye(self: &Arc<Self>) {
        let mut node = self.driver.lock();
        let effects = node.leave();
        self.carry_out(&node, effects);
    }
}
