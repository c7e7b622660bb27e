//! The engine: feeds events to the node machine, and carries out its effects.
//!
//! The replication rules live in [`tombolo_core::Node`], the *node machine*: a state machine that
//! does no I/O. Suppose that a report from peer B shows writes that this node lacks. The reader of
//! B's link calls [`Engine::handle`] with `Event::Received`. The node machine returns
//! `Effect::Send` with a sync request, and [`Engine::carry_out`] queues that request on the link.
//! Plain reads and writes, and the ops of peers, go directly to their table and do not lock the
//! node machine.
//!
//! Invariant: the node machine stays locked until the effects of a step are carried out. So the
//! effects of two steps never interleave, and code that runs for an effect must not lock the node
//! machine again.
//!
//! The engine owns the state in the modules `lifecycle`, `callback`, `registry`, `node_machine`,
//! `links` and `membership`. Each of those may use only the ones before it, and none knows the
//! engine. The files here do the work that needs several of them:
//!
//! | File | Subject |
//! |---|---|
//! | `tasks` | the background tasks: ticks, syncs, garbage collection |
//! | `connections`, `reader` | dialling and accepting links; reading from them |
//! | `failure_detection` | probing peers; catching up after a pause of this process |
//! | `requests` | the requester's and the leader's side of a request |
//! | `notices` | log lines and events for the application |

pub(crate) mod connections;
mod failure_detection;
mod notices;
pub(crate) mod reader;
mod requests;
pub(crate) mod tasks;

use crate::callback::Callbacks;
use crate::clock::{self, monotonic};
use crate::error::StopReason;
use crate::lifecycle::Lifecycle;
use crate::links::{Links, Unflushed};
use crate::membership::admission::Admission;
use crate::membership::discovery::DiscoveryState;
use crate::membership::upgrade::Upgrade;
use crate::membership::{ExpectedSize, Membership, PriorKnowledge};
use crate::node_machine::NodeMachine;
use crate::registry::{RegistryHost, TableIndex, TableRegistry};
use crate::sequencer::{Procedures, Sequencer};
use crate::table::backend::TableBackend;
use crate::table::{NodeResources, RawTable};
use crate::transport::Mesh;
use crate::transport::flow_control::Throttle;
use crate::transport::handshake::HandshakeConfig;
#[cfg(feature = "strict")]
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
#[cfg(feature = "strict")]
use tombolo_core::Notice;
use tombolo_core::{
    CreateTableError, Effect, Event, LivenessTimeouts, Millis, Node, NodeId, TableConfig,
    TableConfigMismatch, TableId, TableView,
};
use tombolo_io::task::Runtime;

/// The runtime state of one node. Each field may use only the fields above it.
pub(crate) struct Engine {
    lifecycle: Lifecycle,
    callbacks: Callbacks,
    tables: TableRegistry,
    machine: NodeMachine,
    links: Links,
    admission: Admission,
    upgrade: Upgrade,
    discovery: Arc<DiscoveryState>,
    membership: Membership,
    sequencer: Sequencer<Engine>,
}

/// The arguments of [`Engine::new`]: the node's settings, and the parts that the caller has already
/// built.
pub(crate) struct EngineSetup {
    pub(crate) predecessor: Option<NodeId>,
    pub(crate) local: HandshakeConfig,
    pub(crate) resources: NodeResources,
    pub(crate) registry: Arc<TableIndex>,
    pub(crate) node: Node<RegistryHost>,
    pub(crate) throttle: Option<Throttle>,
    pub(crate) timeouts: LivenessTimeouts,
    pub(crate) bootstrap_timeout: Option<Duration>,
    pub(crate) expected: ExpectedSize,
    pub(crate) past: PriorKnowledge,
}

/// The channel on which the addresses arrive that the node machine wants to connect to
/// (`Effect::Dial`). [`tasks::start`] passes it to the task that dials.
pub(crate) struct DialRequests {
    /// The addresses to dial. The node machine requests one attempt at a time for each address.
    addresses: UnboundedReceiver<String>,
}

impl Engine {
    /// Creates an engine. It does nothing until the caller passes it to [`tasks::start`].
    pub(crate) fn new(setup: EngineSetup, runtime: Runtime) -> (Arc<Engine>, DialRequests) {
        let EngineSetup { local, resources, node, .. } = setup;
        let me = local.id.clone();
        assert_eq!(node.nodes().me().node.id, me, "machine and handshakes name one process");
        let links = Links::new(me.incarnation(), &resources, setup.timeouts, setup.throttle);
        let membership = Membership::new(&local, setup.expected, setup.past);
        let upgrade = Upgrade::new(&local);
        let (admission, addresses) = Admission::new(local);
        let overdue_after = setup.timeouts.overdue_after();
        let procedures = Procedures::new(Arc::clone(&resources.functions.runner), overdue_after);
        let engine = Engine {
            lifecycle: Lifecycle::new(me, setup.predecessor, runtime, resources.running.clone()),
            callbacks: Callbacks::new(Arc::clone(&resources.functions.runner)),
            tables: TableRegistry::new(setup.registry, &resources),
            machine: NodeMachine::new(node, resources.lists.long_locks),
            links,
            admission,
            upgrade,
            discovery: Arc::new(DiscoveryState::new(setup.bootstrap_timeout)),
            membership,
            sequencer: Sequencer::new(Arc::new(procedures)),
        };
        (Arc::new(engine), DialRequests { addresses })
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(crate) fn callbacks(&self) -> &Callbacks {
        &self.callbacks
    }

    pub(crate) fn tables(&self) -> &TableRegistry {
        &self.tables
    }

    pub(crate) fn machine(&self) -> &NodeMachine {
        &self.machine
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
        self.lifecycle.me()
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.lifecycle.runtime()
    }

    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        self.links.mesh()
    }

    pub(crate) fn table(&self, id: TableId) -> Option<RawTable> {
        self.tables.get(id)
    }

    /// Runs a task until it ends or the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.lifecycle.spawn(task);
    }

    /// Runs a task whose panic stops the node. Otherwise the node would keep its links and its
    /// leader leases, but no longer do the task's work.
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

    /// Stops the node if it is still joining its cluster, and the tables do not fit into its
    /// memory. Returns true if the node has stopped, for this or any other reason.
    pub(crate) fn stop_if_out_of_memory(&self) -> bool {
        self.links.measure_memory(&self.tables);
        if let Some(reason) =
            self.tables.out_of_memory_reason().filter(|_| !self.machine.has_joined())
        {
            self.stop(reason);
        }
        self.lifecycle.has_ended()
    }

    /// Stops the node. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.lifecycle.note_stop(reason);
        // Tell the links that the node has stopped before ending the tasks. The links close as soon
        // as the tasks end, and a write that has no peer left to wait for would seem acknowledged.
        self.mesh().end();
        self.lifecycle.end();
        self.sequencer.callers().end();
        self.tables.release_all();
        self.links.topics().end();
    }

    /// Passes an event to the node machine, and carries out the effects in their order.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        let mut node = self.machine.lock_to_handle(&self.tables, &event);
        self.handle_in(&mut node, event);
    }

    /// Does the same as [`Engine::handle`], for a caller that has already locked the node machine.
    pub(super) fn handle_in(self: &Arc<Self>, node: &mut Node<RegistryHost>, event: Event) {
        trace_event(&event);
        let now = monotonic();
        node.read_wall_for(now, &event, clock::wall);
        let effects = node.handle(now, event);
        clock::set_cluster_time(node.clock());
        self.carry_out(node, effects);
    }

    /// Returns the table `name`, and creates it with `config` if it does not exist.
    ///
    /// Returns `None` if the table would have to be created but is strict, because only the Raft
    /// log can create strict tables. Also returns `None` if the new table's id is still in use by a
    /// strict table.
    ///
    /// Fails if the table exists, and `config` is neither its current nor an earlier configuration.
    pub(crate) fn create(
        self: &Arc<Self>,
        name: &str,
        config: TableConfig,
    ) -> Result<Option<RawTable>, CreateTableError> {
        // Most tables are open already. Do not lock the node machine for them, because that may
        // have to wait for a large transaction.
        let is_same = |table: &RawTable| table.config() == config;
        if let Some(table) = self.tables.named(name).filter(is_same) {
            return Ok(Some(table));
        }
        let mut node = self.machine.lock();
        let id = node.id_of(name);
        if let Some(table) = self
            .tables
            .named(name)
            .filter(|table| table.id() != id || node.config_message(id).is_none())
        {
            if is_same(&table) || table.config_history().contains_config(&config) {
                return Ok(Some(table));
            }
            let theirs = table.config();
            let peer = self.me().name.clone();
            let found = TableConfigMismatch { table: name.into(), peer, ours: config, theirs };
            return Err(CreateTableError::Mismatch(Box::new(found)));
        }
        let needs_log = TableBackend::of(&config).has_logged_catalog();
        if node.config_message(id).is_none() && (needs_log || self.table(id).is_some()) {
            return Ok(None);
        }
        let (id, effects) = node.create(monotonic(), name, config)?;
        self.carry_out(&node, effects);
        Ok(self.table(id))
    }

    /// Returns the replication state of a table, or `None` if the table was dropped.
    pub(crate) fn view_of(&self, table: &RawTable) -> Option<TableView> {
        let node = self.machine.lock();
        let view = || node.table_view(table.id()).unwrap_or_else(|| self.view_of_strict(table));
        (!table.is_dropped()).then(view)
    }

    /// Returns the replication state of a strict table. The lists about syncs and merges are empty,
    /// because the table's records come from the Raft log.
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

    /// Calls `command` with the locked node machine and the monotonic time, and carries out the
    /// effects that it returns.
    pub(crate) fn command<E>(
        self: &Arc<Self>,
        command: impl FnOnce(&mut Node<RegistryHost>, Millis) -> Result<Vec<Effect>, E>,
    ) -> Result<(), E> {
        let mut node = self.machine.lock();
        let effects = command(&mut node, monotonic())?;
        self.carry_out(&node, effects);
        Ok(())
    }

    /// Carries out the `effects` that one call of the node machine has returned. Then flushes the
    /// messages that they queued, and wakes the tasks that now have work. `node` must have stayed
    /// locked since that call.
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
                        // The first periodic snapshot may come too late. After a crash, a client
                        // would create the table again with the default configuration. And a site
                        // that loses power during a partition can restart only from its snapshots.
                        self.tables.save_soon(table.name());
                        tracing::info!(table = table.name(), "the table accepts writes");
                    }
                }
                Effect::Adopt { table, config, history } => {
                    if let Some(table) = self.table(table) {
                        table.adopt(&config, history);
                    }
                }
                Effect::ResolveConflicts { table, rank } => {
                    self.tables.resolve_conflicts(&self.lifecycle, &self.callbacks, table, rank)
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
        self.machine.wake_tasks(node);
    }

    /// Tells pub/sub through which peer it can reach each node. Also tells it which nodes need not
    /// confirm a `SUBSCRIBE`: those in other sites, and those that are unresponsive.
    fn route_topics(&self, node: &Node<RegistryHost>) {
        let sites = self.membership.sites();
        let own = sites.get(&self.me().name).map_or("", String::as_str);
        // The site of a node is unknown until this node has linked with it. Treat such a node as
        // remote if this node has a site.
        let is_remote = |name: &str| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let nodes = node.nodes().others().map(|known| &known.node.id);
        let remote = nodes.filter(|id| is_remote(&id.name)).map(|id| id.incarnation()).collect();
        self.links.topics().set_paths(node.liveness().paths(), &remote);
        self.links.topics().skip_unresponsive(node.liveness());
    }

    /// Tells the peers that this node is leaving.
    pub(crate) fn say_goodbye(self: &Arc<Self>) {
        let mut node = self.machine.lock();
        let effects = node.leave();
        self.carry_out(&node, effects);
    }
}

/// Updates the node's set of tables from the *catalog*, the list of strict tables in the Raft log.
///
/// The Raft log creates, alters and drops strict tables. The node machine knows only their names,
/// so that it gives no other table such a name. Each method takes the locked node machine, so that
/// no table is created or dropped at the same time.
#[cfg(feature = "strict")]
impl Engine {
    /// Makes `tables` available under their names, and drops all other strict tables.
    pub(crate) fn publish_strict_tables(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        tables: &[&RawTable],
    ) {
        for table in node.tables().retain_strict(tables) {
            self.notice(node, Notice::Dropped { table });
        }
        node.tables().name_strict(tables);
        self.reserve_strict_names(
            node,
            tables.iter().map(|table| table.name().to_owned()).collect(),
        );
    }

    /// Reserves `names` for strict tables. Another table with such a name is *shadowed*: it is
    /// still replicated, but users find it under a different name.
    pub(crate) fn reserve_strict_names(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        names: BTreeSet<String>,
    ) {
        node.tables().shadow(names.clone());
        let effects = node.set_strict_names(monotonic(), names);
        self.carry_out(node, effects);
    }

    /// Logs that a strict table was altered, and tells the application.
    pub(crate) fn notify_altered(self: &Arc<Self>, node: &Node<RegistryHost>, table: &RawTable) {
        let config = table.config();
        self.notice(node, Notice::Altered { table: table.id(), config });
    }
}

/// Logs an event at the level `trace`.
///
/// Together with the effects, and the messages that the links trace, this shows each step of a
/// protocol. Keys and values are left out, because more people can read a log than a table.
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

/// Logs an effect at the level `trace`, without keys and values.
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
