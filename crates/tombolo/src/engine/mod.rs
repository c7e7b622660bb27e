//! Driver of the node machine: hands it events and carries out its effects.

pub(crate) mod accept;
mod backlog;
mod calls;
pub(crate) mod cleaning;
pub(crate) mod dial;
pub(crate) mod discovery;
pub(crate) mod down_history;
pub(crate) mod driver;
mod dumps;
pub(crate) mod freshness;
mod gate;
mod input;
mod links;
pub(crate) mod memory;
mod names;
mod node_lock;
mod notice;
pub(crate) mod presence;
mod procedures;
mod reader;
mod refusals;
pub(crate) mod registry;
mod requests;
pub(crate) mod rounds;
mod serving;
mod strangers;
mod trace;
pub(crate) mod upgrade;

use crate::callback::events::Events;
use crate::callback::tasks::Tasks;
use crate::clock::{self, moment, now, steady};
use crate::engine::discovery::DiscoveryState;
use crate::engine::down_history::DownHistory;
use crate::engine::gate::Gate;
use crate::engine::input::LaneError;
use crate::engine::node_lock::NodeLock;
use crate::engine::procedures::Procedures;
use crate::engine::refusals::Refusals;
use crate::engine::registry::{Host, Registry};
use crate::memory::Memory;
use crate::mesh::Mesh;
use crate::mesh::handshake::Local;
use crate::mesh::link::Link;
use crate::mesh::throttle::Throttle;
use crate::model::error::StopReason;
use tombolo_status::{Latencies, Refusal};

use crate::shared::callers::Callers;
use crate::shared::eviction::Caches;
use crate::shared::lists::Lists;
use crate::shared::{Common, SharedTable};
use crate::swim::detector::Detector;
use crate::swim::{Output, Swim, SwimError, Token};
use crate::topics::Topics;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Declaration, DeclareError, Effect, Event, Incarnation, Message, Millis, Node, NodeId, TableId,
};

/// Maximum number of refused tables that the status lists for each peer.
const KEPT_TABLES: usize = 32;

type Receive = dyn Fn(&Link, &[u8]) -> bool + Send + Sync;

/// One node: the node machine, its links, and the state of the tasks that drive them.
pub(crate) struct Engine {
    pub(crate) local: Local,
    pub(crate) me: NodeId,
    /// Start of this node, by the steady clock.
    pub(crate) started: Millis,
    /// The process of this name whose snapshots this one has loaded.
    pub(crate) predecessor: Option<NodeId>,
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) memory: Arc<Memory>,
    caches: Arc<Caches>,
    pub(crate) registry: Arc<Registry>,
    /// Work lists of the tables that need attention.
    pub(crate) lists: Lists,
    /// Publish/subscribe state of this node and its peers.
    pub(crate) topics: Arc<Topics>,
    pub(crate) node: NodeLock,
    /// Admits one caller at a time to the wait for `node`, so that no other blocks a thread.
    asking: tokio::sync::Mutex<()>,
    pub(crate) swim: Mutex<Swim>,
    pub(crate) events: Events,
    /// Callers that wait for the replies of leaders.
    pub(crate) callers: Arc<Callers>,
    /// Procedure of the program, which other nodes may call.
    pub(crate) procedures: Procedures,
    /// The receiver of the messages about strict tables. It returns false for a malformed one.
    pub(crate) messages: OnceLock<Box<Receive>>,
    pub(crate) expected: Expected,
    /// See [`Admin::is_blank`](crate::Admin::is_blank).
    pub(crate) is_blank: AtomicBool,
    /// Latencies from the arrival of remote writes until they are applied to the tables.
    pub(crate) applied: Latencies,
    /// History of the nodes that went down, with the reasons.
    pub(crate) down_history: DownHistory,
    /// The tables of linked peers that cannot be created here, by peer.
    pub(crate) refused_tables: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// State of the discovery of other nodes.
    pub(crate) discovery: Arc<DiscoveryState>,
    /// User callbacks that are running: hooks, resolvers, discovery back-ends.
    pub(crate) tasks: Arc<Tasks>,
    /// Cancelled once the port for other nodes is free again.
    pub(crate) port_freed: CancellationToken,
    /// Limit on the bandwidth of syncs, if there is one.
    pub(crate) throttle: Option<Throttle>,
    /// Intervals and timeouts of the failure detector.
    pub(crate) detector: Detector,
    /// The time at which the program last asked how old the data is.
    freshness_read: AtomicU64,
    /// True if this node had no majority when the program last asked.
    pub(crate) was_cut_off: AtomicBool,
    /// Wakes the ticker when the node machine has work to do.
    roused: Notify,
    swim_timers: UnboundedSender<(Instant, Token)>,
    dials: UnboundedSender<String>,
    pub(crate) runtime: tokio::runtime::Handle,
    /// Notified when a table was dropped.
    pub(crate) dropped: Notify,
    /// Wakes the task that drives syncs, when a sync has work to do.
    pub(crate) pump: Notify,
    /// Releases of the members, and the place of the level.
    upgrade: upgrade::Upgrade,
    /// Admission of links.
    pub(crate) gate: Gate,
    /// Links that were refused.
    pub(crate) refusals: Refusals,
    /// Times of the first and the last refusal of this node's name by a peer.
    pub(crate) name_refused: Mutex<Option<(Instant, Instant)>>,
    pub(crate) running: CancellationToken,
    pub(crate) stopped: watch::Sender<Option<StopReason>>,
}

/// Parts of an engine that its caller creates.
pub(crate) struct Parts {
    pub(crate) predecessor: Option<NodeId>,
    pub(crate) local: Local,
    pub(crate) common: Common,
    pub(crate) registry: Arc<Registry>,
    pub(crate) node: Node<Host>,
    pub(crate) throttle: Option<Throttle>,
    pub(crate) detector: Detector,
    pub(crate) begin_after: Option<Duration>,
    pub(crate) expected: Expected,
}

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct Expected {
    /// Number of nodes that the cluster has at least. Any discovery implies a second node.
    pub(crate) least: usize,
    /// Number of nodes that the settings name: `expect`, or else the addresses to join.
    pub(crate) named: usize,
}

/// Work that an engine hands to its tasks.
pub(crate) struct Orders {
    /// Timers that the membership protocol has requested.
    pub(crate) timers: UnboundedReceiver<(Instant, Token)>,
    /// Addresses to dial. The node machine asks for one attempt at a time for each.
    pub(crate) addresses: UnboundedReceiver<String>,
}

impl Engine {
    pub(crate) fn new(parts: Parts, runtime: tokio::runtime::Handle) -> (Arc<Engine>, Orders) {
        let (swim_timers, timers) = unbounded_channel();
        let (dials, addresses) = unbounded_channel();
        let Local { id, address, .. } = &parts.local;
        let swim = Swim::new(id, address, parts.detector.swim(), rand::random());
        let topics = Topics::new(id.incarnation().0, &parts.common.mesh, &parts.common.memory);
        let engine = Engine {
            me: parts.local.id.clone(),
            started: steady(),
            predecessor: parts.predecessor,
            local: parts.local,
            topics: Arc::new(topics),
            mesh: parts.common.mesh,
            memory: parts.common.memory,
            caches: parts.common.caches,
            registry: parts.registry,
            node: NodeLock::new(parts.node, parts.common.lists.holds.clone()),
            lists: parts.common.lists,
            asking: tokio::sync::Mutex::default(),
            swim: Mutex::new(swim),
            callers: parts.common.callers,
            procedures: Procedures::default(),
            messages: OnceLock::new(),
            expected: parts.expected,
            is_blank: false.into(),
            applied: Latencies::default(),
            events: parts.common.functions.tasks.events.clone(),
            tasks: Arc::clone(&parts.common.functions.tasks),
            port_freed: CancellationToken::new(),
            discovery: Arc::new(DiscoveryState::new(parts.begin_after)),
            down_history: DownHistory::default(),
            refused_tables: Mutex::default(),
            throttle: parts.throttle,
            detector: parts.detector,
            freshness_read: AtomicU64::new(0),
            was_cut_off: AtomicBool::new(false),
            roused: Notify::new(),
            swim_timers,
            dials,
            runtime,
            dropped: Notify::new(),
            pump: Notify::new(),
            upgrade: upgrade::Upgrade::default(),
            gate: Gate::default(),
            refusals: Refusals::default(),
            name_refused: Mutex::new(None),
            running: parts.common.running,
            stopped: watch::Sender::new(None),
        };
        (Arc::new(engine), Orders { timers, addresses })
    }

    pub(crate) fn table(&self, id: TableId) -> Option<Arc<SharedTable>> {
        self.registry.table(id)
    }

    /// Returns the other members with their names, except those that said goodbye and so apply no
    /// more writes.
    pub(crate) fn other_members(&self) -> Vec<(Incarnation, String)> {
        let node = self.node.lock();
        let awaited = node.members().awaited();
        let ids = node.members().others().map(|known| &known.member.id);
        let counted = ids.filter(|id| awaited.contains(&id.incarnation()));
        counted.map(|id| (id.incarnation(), id.name.clone())).collect()
    }

    /// Runs a task until it ends or the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.running.clone().run_until_cancelled_owned(task));
    }

    /// Hands an event to the node machine, and carries out the effects in their order.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        let table = match &event {
            Event::Received { message, .. } => message.table(),
            Event::Answered { table, .. } => Some(*table),
            _ => None,
        };
        let mut node = match table.filter(|_| self.lists.holds.are_there()) {
            Some(table) => self.node.lock_for(self.table(table).as_deref()),
            None => self.node.lock(),
        };
        self.handle_in(&mut node, event);
    }

    /// Handles an event with the node machine that the caller has locked.
    pub(crate) fn handle_in(self: &Arc<Self>, node: &mut Node<Host>, event: Event) {
        trace::event(&event);
        let effects = node.handle(steady(), event);
        clock::follow(node.clock());
        self.carry_out(node, effects);
    }

    /// Declares a table, and returns its first fragment.
    pub(crate) fn create(
        self: &Arc<Self>,
        name: &str,
        declaration: Declaration,
    ) -> Result<Arc<SharedTable>, DeclareError> {
        // The node machine may wait for a large transaction, and most tables are open already.
        let is_same = |table: &Arc<SharedTable>| *table.declaration() == declaration;
        if let Some(table) = self.registry.named(name).filter(is_same) {
            return Ok(table);
        }
        let mut node = self.node.lock();
        let (id, effects) = node.create(steady(), name, declaration)?;
        self.carry_out(&node, effects);
        Ok(self.table(id).expect("it was made above"))
    }

    /// Runs a command on the node machine, and carries out the effects.
    pub(crate) fn command<E>(
        self: &Arc<Self>,
        ask: impl FnOnce(&mut Node<Host>, Millis) -> Result<Vec<Effect>, E>,
    ) -> Result<(), E> {
        let mut node = self.node.lock();
        let effects = ask(&mut node, steady())?;
        self.carry_out(&node, effects);
        Ok(())
    }

    /// Carries out effects of `node`, which stays locked, so that the effects of two events do not
    /// mix.
    pub(crate) fn carry_out(self: &Arc<Self>, node: &Node<Host>, effects: Vec<Effect>) {
        let mut sent = false;
        let mut told = false;
        let mut timed = Vec::new();
        for effect in effects {
            trace::effect(&effect);
            match effect {
                Effect::Send { to, message } => {
                    let Some(link) = self.mesh.link(to) else { continue };
                    link.send(&message);
                    told |= link.control.waiting() > 0;
                    if let Message::AskClock { .. } | Message::Clock { .. } = message {
                        link.say_memory(self.memory.used(), self.memory.limit());
                        timed.push(link);
                    } else {
                        sent |= link.data.waiting() > 0;
                    }
                }
                Effect::Attach { table, to } => {
                    if let (Some(table), Some(link)) = (self.table(table), self.mesh.link(to)) {
                        table.attach(&link);
                        sent = true;
                    }
                }
                // Sending fails only after the end of the node.
                Effect::Dial { address } => _ = self.dials.send(address),
                Effect::Writable { table } => {
                    if let Some(table) = self.table(table) {
                        table.open();
                        if table.fragment == 0 {
                            tracing::info!(table = table.name, "the table accepts writes");
                        }
                    }
                }
                Effect::Adopt { table, declaration, epochs } => {
                    if let Some(table) = self.table(table) {
                        table.adopt(&declaration, epochs);
                    }
                }
                Effect::Judge { table, rank } => self.judge(table, rank),
                Effect::Override { table, exclusive } => {
                    if let Some(table) = self.table(table) {
                        table.write(|writer| writer.override_writes(&exclusive));
                        sent = true;
                    }
                }
                Effect::Serve { table, to, request } => self.serve(table, to, request),
                Effect::Answered { id, reply, asked } => self.callers.answer(id, (reply, asked)),
                Effect::Notice(notice) => self.notice(node, notice),
            }
        }
        // Flush once at the end, so that all control messages to a peer share a packet.
        if told {
            self.mesh.flush_control();
        }
        // Flush clock messages at once, because a scheduled flush would distort the measurement.
        timed.iter().for_each(|link| self.mesh.flush_data(link));
        if sent {
            self.mesh.schedule_flush();
        }
        // No effect announces pending syncs or ticks, so check for them here.
        if node.has_syncs() {
            self.pump.notify_one();
        }
        if !node.is_at_rest() {
            self.roused.notify_one();
        }
    }

    /// Tells the peers that this node is leaving.
    pub(crate) fn say_goodbye(self: &Arc<Self>) {
        let mut node = self.node.lock();
        let effects = node.leave();
        self.carry_out(&node, effects);
    }

    /// Stops the node. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            if first {
                match &reason {
                    StopReason::Left | StopReason::Outranked { .. } => tracing::info!("{reason}"),
                    _ => tracing::error!("stopping: {reason}"),
                }
                *stopped = Some(reason);
            }
            first
        });
        // Mark the mesh as ended first. Links close as soon as `running` is cancelled, and without
        // peers all writes would seem acknowledged.
        self.mesh.end();
        self.running.cancel();
        self.callers.end();
        self.registry.all().iter().for_each(|table| table.release_all());
        self.topics.end();
    }

    /// Forgets the refusals of this node's name, if the last one is at least `ago` old.
    pub(crate) fn forget_name_refusal(self: &Arc<Self>, ago: Duration) {
        let mut refused = self.name_refused.lock();
        if refused.is_some_and(|(_, last)| last.elapsed() >= ago) {
            *refused = None;
            drop(refused);
            self.handle(Event::NameTaken { taken: false });
        }
    }

    /// Refuses new links of a peer for a while, and names it in the status and the log.
    fn bar(&self, peer: &str, why: &str) {
        self.gate.bar(peer);
        self.refused(peer, &format!("cut off for a minute: {why}"));
    }

    /// Runs a step of the membership protocol and carries out its outputs.
    pub(crate) fn with_swim(
        self: &Arc<Self>,
        step: impl FnOnce(&mut Swim) -> Result<(), SwimError>,
    ) {
        // The lock is released before the outputs are carried out, because these take the node's
        // lock.
        let (result, outputs) = {
            let mut swim = self.swim.lock();
            let result = step(&mut swim);
            (result, swim.outputs().collect::<Vec<_>>())
        };
        match result {
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, "the membership protocol refused an input"),
        }
        for output in outputs {
            match output {
                Output::Send { to, data } => {
                    if let Some(link) = self.mesh.named(&to) {
                        link.send(&Message::Swim(data));
                        link.flush_control();
                    }
                }
                Output::Timer { after, token } => {
                    // Sending fails only after the end of the node, when no timer is needed.
                    let _ = self.swim_timers.send((Instant::now() + after, token));
                }
                Output::Heard { id, address, up } => {
                    tracing::info!(member = id.name, up, "the membership protocol has news");
                    self.handle(Event::Heard { id, address, up });
                }
            }
        }
    }

    /// Hands a packet of a peer to the membership protocol. Returns an error if the packet violates
    /// the protocol.
    fn on_swim(self: &Arc<Self>, packet: &[u8]) -> Result<(), LaneError> {
        // `with_swim` logs every error. Only a protocol violation ends the link.
        let mut fault = None;
        self.with_swim(|swim| {
            let received = swim.received(packet);
            fault = received.as_ref().err().filter(|it| it.is_fault()).map(ToString::to_string);
            received
        });
        fault.map_or(Ok(()), |fault| Err(LaneError::Unreadable(fault)))
    }

    /// Keeps the name of a peer's table that cannot be created here, for the status. Returns true
    /// if the name is new and the list had room for it.
    pub(crate) fn refused_table(&self, peer: &str, table: &str) -> bool {
        let mut refused = self.refused_tables.lock();
        let tables = refused.entry(peer.to_owned()).or_default();
        tables.len() < KEPT_TABLES && tables.insert(table.to_owned())
    }

    /// Keeps a refusal for the status, and logs it.
    pub(crate) fn refused(&self, peer: &str, reason: &str) {
        let refusal =
            Refusal { at: moment(now()), peer: peer.to_owned(), reason: reason.to_owned() };
        self.refusals.add(refusal);
    }
}
