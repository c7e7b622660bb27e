//! Driver of the node machine: hands it events and carries out its effects.
//!
//! The engine owns the state in the modules `lifecycle`, `callback`, `registry`, `driver`, `links`
//! and `membership`. Each of those may only use the ones before it, and none knows the engine. The
//! modules here do the work that needs several of them.

pub(crate) mod connections;
mod failure_detection;
mod forwarding;
mod leading;
mod notices;
mod reader;
#[cfg(feature = "strict")]
mod strict_tables;
pub(crate) mod tasks;

use crate::callback::Callbacks;
use crate::clock::{self, monotonic};
use crate::driver::Driver;
use crate::error::StopReason;
use crate::leader::Sequencer;
use crate::leader::procedures::Procedures;
use crate::lifecycle::Lifecycle;
use crate::links::{Links, Unflushed};
use crate::membership::admission::Admission;
use crate::membership::discovery::DiscoveryState;
use crate::membership::upgrade::Upgrade;
use crate::membership::{ExpectedSize, Membership, PriorKnowledge};
use crate::registry::{RegistryHost, TableIndex, TableRegistry};
use crate::table::{NodeResources, RawTable};
use crate::transport::Mesh;
use crate::transport::flow_control::Throttle;
use crate::transport::handshake::HandshakeConfig;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tombolo_core::{
    CreateTableError, Effect, Event, LivenessTimeouts, Millis, Node, NodeId, TableConfig,
    TableConfigMismatch, TableId, TableView,
};
use tombolo_platform::task::Runtime;

// MERGED: Steps of the node machine: events and commands go in, and their effects reach the parts.

// MERGED: Trace of what enters and leaves the node machine.
//
// Together with the messages, which links trace as they pass, it shows a sync as the dialogue of
// `docs/internals/replication.md`. Keys and values are left out: a log is read by more people than
// a table.

/// One node, as a composition of parts. A part may only use those above it.
pub(crate) struct Engine {
    life: Lifecycle,
    callbacks: Callbacks,
    tables: TableRegistry,
    driver: Driver,
    links: Links,
    admission: Admission,
    upgrade: Upgrade,
    discovery: Arc<DiscoveryState>,
    membership: Membership,
    sequencer: Sequencer<Engine>,
}

/// The settings of an engine, and the objects that its caller creates.
pub(crate) struct EngineSetup {
    pub(crate) predecessor: Option<NodeId>,
    pub(crate) local: HandshakeConfig,
    pub(crate) common: NodeResources,
    pub(crate) registry: Arc<TableIndex>,
    pub(crate) node: Node<RegistryHost>,
    pub(crate) throttle: Option<Throttle>,
    pub(crate) timeouts: LivenessTimeouts,
    pub(crate) bootstrap_timeout: Option<Duration>,
    pub(crate) expected: ExpectedSize,
    pub(crate) past: PriorKnowledge,
}

/// Work that an engine hands to its tasks.
pub(crate) struct DialRequests {
    /// Addresses to dial. The node machine asks for one attempt at a time for each.
    addresses: UnboundedReceiver<String>,
}

impl Engine {
    pub(crate) fn new(setup: EngineSetup, runtime: Runtime) -> (Arc<Engine>, DialRequests) {
        let EngineSetup { local, common, node, .. } = setup;
        let me = local.id.clone();
        assert_eq!(node.nodes().me().node.id, me, "machine and handshakes name one process");
        let links = Links::new(me.incarnation(), &common, setup.timeouts, setup.throttle);
        let membership = Membership::new(&local, setup.expected, setup.past);
        let upgrade = Upgrade::new(&local);
        let (admission, addresses) = Admission::new(local);
        let overdue_after = setup.timeouts.overdue_after();
        let procedures = Procedures::new(Arc::clone(&common.functions.tasks), overdue_after);
        let engine = Engine {
            life: Lifecycle::new(me, setup.predecessor, runtime, common.running.clone()),
            callbacks: Callbacks::new(Arc::clone(&common.functions.tasks)),
            tables: TableRegistry::new(setup.registry, &common),
            driver: Driver::new(node, common.lists.long_locks),
            links,
            admission,
            upgrade,
            discovery: Arc::new(DiscoveryState::new(setup.bootstrap_timeout)),
            membership,
            sequencer: Sequencer::new(Arc::new(procedures)),
        };
        (Arc::new(engine), DialRequests { addresses })
    }

    pub(crate) fn life(&self) -> &Lifecycle {
        &self.life
    }

    pub(crate) fn callbacks(&self) -> &Callbacks {
        &self.callbacks
    }

    pub(crate) fn tables(&self) -> &TableRegistry {
        &self.tables
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.driver
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    pub(crate) fn upgrade(&self) -> &Upgrade {
        &self.upgrade
    }

    pub(crate) fn discovery(&self) -> &DiscoveryState {
        &self.discovery
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn procedures(&self) -> &Arc<Procedures> {
        self.sequencer.procedures()
    }

    // Shortcuts for the most frequent uses of the parts.

    pub(crate) fn me(&self) -> &NodeId {
        self.life.me()
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.life.runtime()
    }

    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        self.links.mesh()
    }

    pub(crate) fn table(&self, id: TableId) -> Option<RawTable> {
        self.tables.get(id)
    }

    /// Runs a task until it ends or the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.life.spawn(task);
    }

    /// Runs a task whose panic stops the node. Without the task, the node would keep its links and
    /// its leases, and do no work.
    pub(crate) fn spawn_vital(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let engine = Arc::clone(self);
        let mut task = Box::pin(task);
        self.spawn(poll_fn(move |context| {
            catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))).unwrap_or_else(|_| {
                engine.stop(StopReason::Panicked);
                Poll::Ready(())
            })
        }));
    }

    /// Stops the node if it has not joined its cluster and cannot hold the tables. Returns true if
    /// it has stopped.
    pub(crate) fn stop_if_out_of_memory(&self) -> bool {
        self.links.measure_memory(&self.tables);
        if let Some(reason) =
            self.tables.out_of_memory_reason().filter(|_| !self.driver.has_joined())
        {
            self.stop(reason);
        }
        self.life.has_ended()
    }

    /// Stops the node. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.life.note_stop(reason);
        // Mark the mesh as ended first. Links close as soon as the tasks end, and without peers all
        // writes would seem acknowledged.
        self.mesh().end();
        self.life.end();
        self.sequencer.callers().end();
        self.tables.release_all();
        self.links.topics().end();
    }

    /// Hands an event to the node machine, and carries out the effects in their order.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        let mut node = self.driver.lock_to_handle(&self.tables, &event);
        self.handle_in(&mut node, event);
    }

    /// Handles an event with the node machine that the caller has locked.
    pub(super) fn handle_in(self: &Arc<Self>, node: &mut Node<RegistryHost>, event: Event) {
        trace_event(&event);
        let effects = node.handle(monotonic(), event);
        clock::set_cluster_time(node.clock());
        self.carry_out(node, effects);
    }

    /// Declares a table, and returns it. `None` if only the log of the strict
    /// tables can create it, or if a table of that log is still in its way.
    pub(crate) fn create(
        self: &Arc<Self>,
        name: &str,
        config: TableConfig,
    ) -> Result<Option<RawTable>, CreateTableError> {
        // The node machine may wait for a large transaction, and most tables are open already.
        let is_same = |table: &RawTable| table.config() == config;
        if let Some(table) = self.tables.named(name).filter(is_same) {
            return Ok(Some(table));
        }
        let mut node = self.driver.lock();
        let id = node.id_of(name);
        if let Some(table) =
            self.tables.named(name).filter(|table| table.id() != id || node.declared(id).is_none())
        {
            if is_same(&table) || table.config_history().contains_config(&config) {
                return Ok(Some(table));
            }
            let theirs = table.config();
            let peer = self.me().name.clone();
            let found = TableConfigMismatch { table: name.into(), peer, ours: config, theirs };
            return Err(CreateTableError::Mismatch(Box::new(found)));
        }
        if node.declared(id).is_none() && (config.is_strict() || self.table(id).is_some()) {
            return Ok(None);
        }
        let (id, effects) = node.create(monotonic(), name, config)?;
        self.carry_out(&node, effects);
        Ok(self.table(id))
    }

    /// Returns the view of a table. `None` if the table is withdrawn.
    pub(crate) fn view_of(&self, table: &RawTable) -> Option<TableView> {
        let node = self.driver.lock();
        let view = || node.table_view(table.id()).unwrap_or_else(|| self.view_of_strict(table));
        (!table.is_dropped()).then(view)
    }

    /// Returns the view of a strict table, which all nodes have by their log.
    pub(crate) fn view_of_strict(&self, table: &RawTable) -> TableView {
        TableView {
            id: table.id(),
            name: table.name().to_owned(),
            config: table.config(),
            writable: table.is_writable(),
            missing: Vec::new(),
            merging: Vec::new(),
            mismatches: Vec::new(),
            blocked: Vec::new(),
            config_version: table.config_history().current(),
            carried_by: self.mesh().links().iter().map(|link| link.incarnation()).collect(),
            paused: false,
        }
    }

    /// Runs a command on the node machine, and carries out the effects.
    pub(crate) fn command<E>(
        self: &Arc<Self>,
        command: impl FnOnce(&mut Node<RegistryHost>, Millis) -> Result<Vec<Effect>, E>,
    ) -> Result<(), E> {
        let mut node = self.driver.lock();
        let effects = command(&mut node, monotonic())?;
        self.carry_out(&node, effects);
        Ok(())
    }

    /// Carries out effects of `node`, which stays locked, so that the effects of two events do not
    /// mix.
    pub(crate) fn carry_out(self: &Arc<Self>, node: &Node<RegistryHost>, effects: Vec<Effect>) {
        let mut unflushed = Unflushed::default();
        for effect in effects {
            trace_effect(&effect);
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
                Effect::Adopt { table, config, history } => {
                    if let Some(table) = self.table(table) {
                        table.adopt(&config, history);
                    }
                }
                Effect::ResolveConflicts { table, rank } => {
                    self.tables.resolve_conflicts(&self.life, &self.callbacks, table, rank)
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
                Effect::Replied { id, reply, executor } => {
                    self.sequencer.callers().reply(id, reply, executor)
                }
                Effect::Notice(notice) => self.notice(node, notice),
            }
        }
        self.links.flush(unflushed);
        self.driver.wake_tasks(node);
    }

    /// Gives pub/sub the failure detector's paths, and the peers that subscriptions skip.
    fn route_topics(&self, node: &Node<RegistryHost>) {
        let sites = self.membership.sites();
        let own = sites.get(&self.me().name).map_or("", String::as_str);
        // The site of a member that this node has never been linked with is unknown.
        let is_remote = |name: &str| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let nodes = node.nodes().others().map(|known| &known.node.id);
        let remote = nodes.filter(|id| is_remote(&id.name)).map(|id| id.incarnation()).collect();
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

/// Traces an event.
fn trace_event(event: &Event) {
    match event {
        // The link has already traced received messages, and the other events repeat many times
        // a second.
        Event::Received { .. }
        | Event::Arriving { .. }
        | Event::LinksSampled(_)
        | Event::Tick { .. } => {}
        Event::Replied { id, attempt, .. } => tracing::trace!("event: Answered {id:?}, {attempt}"),
        event => tracing::trace!("event: {event:?}"),
    }
}

/// Traces an effect.
fn trace_effect(effect: &Effect) {
    match effect {
        // The link traces the message.
        Effect::Send { .. } => {}
        Effect::Override { table, exclusive } => {
            tracing::trace!("effect: Override {table:?}, {} keys", exclusive.len());
        }
        Effect::Serve { table, to, request } => {
            tracing::trace!("effect: Serve {table:?} to {to:?}, {:?}", request.id);
        }
        Effect::Replied { id, .. } => tracing::trace!("effect: Answered {id:?}"),
        effect => tracing::trace!("effect: {effect:?}"),
    }
}
