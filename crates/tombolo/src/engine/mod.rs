//! Driver of the node machine: hands it events and carries out its effects.

pub(crate) mod accept;
mod barred;
pub(crate) mod calls;
mod dial;
pub(crate) mod discovery;
pub(crate) mod down_history;
pub(crate) mod driver;
mod dumps;
pub(crate) mod freshness;
pub(crate) mod handle;
mod input;
pub(crate) mod memory;
pub(crate) mod names;
mod notice;
mod reader;
mod refusals;
pub(crate) mod registry;
mod requests;
mod rounds;
mod serving;
mod strangers;
mod trace;

use crate::callback::cleaning::Cleaning;
use crate::callback::events::Events;
use crate::callback::tasks::Tasks;
use crate::clock::{self, moment, now, steady};
use crate::engine::barred::Barred;
use crate::engine::calls::Procedure;
use crate::engine::discovery::DiscoveryState;
use crate::engine::down_history::DownHistory;
use crate::engine::input::LaneError;
use crate::engine::refusals::Refusals;
use crate::engine::registry::{Host, Registry};
use crate::engine::requests::Requests;
use crate::mesh::Mesh;
use crate::mesh::handshake::Local;
use crate::mesh::link::{Incoming, Link};
use crate::mesh::throttle::Throttle;
use crate::model::error::StopReason;
use crate::model::latencies::Latencies;
use crate::model::node::Refusal;
use crate::shared::callers::Callers;
use crate::shared::lists::Lists;
use crate::shared::memory::Memory;
use crate::shared::{Common, SharedTable};
use crate::swim::detector::Detector;
use crate::swim::{Output, Swim, SwimError, Token};
use crate::topics::Topics;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Declaration, DeclareError, Effect, Event, Incarnation, Member, Message, Millis, Node, NodeId,
    TableId,
};
use tombolo_wire::hello::Lane;

/// Maximum number of refused tables that the status lists for each peer.
const KEPT_TABLES: usize = 32;

/// One node: the node machine, its links, and the state of the tasks that drive them.
pub(crate) struct Engine {
    pub(crate) local: Local,
    pub(crate) me: NodeId,
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) registry: Arc<Registry>,
    /// Work lists of the tables that need attention.
    pub(crate) lists: Lists,
    /// Publish/subscribe state of this node and its peers.
    pub(crate) topics: Arc<Topics>,
    pub(crate) node: Mutex<Node<Host>>,
    pub(crate) swim: Mutex<Swim>,
    pub(crate) events: Events,
    /// Callers that wait for the replies of leaders.
    pub(crate) callers: Arc<Callers>,
    /// Atomic operations that this node sent to leaders, and those that it executes for others.
    pub(crate) requests: Requests,
    /// Procedure of the program, which other nodes may call.
    pub(crate) procedure: OnceLock<Procedure>,
    /// Admits the handshakes that this node begins.
    handshakes: tokio::sync::Semaphore,
    /// Time at which the procedure was first needed.
    first_call: OnceLock<tokio::time::Instant>,
    /// Latencies from the arrival of remote writes until they are applied to the tables.
    pub(crate) applied: Latencies,
    /// History of the nodes that went down, with the reasons.
    pub(crate) down_history: DownHistory,
    /// The tables of linked peers that cannot be created here, by peer.
    pub(crate) refused_tables: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// State of the discovery of other nodes.
    pub(crate) discovery: DiscoveryState,
    /// User callbacks that are running: hooks, resolvers, discovery back-ends.
    pub(crate) tasks: Arc<Tasks>,
    /// Nodes that may not link again yet, because hooks of the program still clean up after them.
    pub(crate) cleaning: Arc<Cleaning>,
    /// Limit on the bandwidth of syncs, if there is one.
    pub(crate) throttle: Option<Throttle>,
    /// Intervals and timeouts of the failure detector.
    pub(crate) detector: Detector,
    /// The time at which the program last asked how old the data is.
    freshness_read: AtomicU64,
    /// Wakes the ticker when the node machine has work to do.
    roused: Notify,
    swim_timers: UnboundedSender<(Instant, Token)>,
    pub(crate) runtime: tokio::runtime::Handle,
    /// Notified when a table was dropped.
    pub(crate) dropped: Notify,
    /// Wakes the task that drives syncs, when a sync has work to do.
    pub(crate) pump: Notify,
    /// Lock that serializes adding and removing links.
    linking: Mutex<()>,
    /// Processes that this node is dialling, each with the stage of its unfinished link.
    linking_with: Mutex<BTreeMap<Incarnation, dial::Stage>>,
    /// Names of the members that a drill cuts off from this node.
    pub(crate) cuts: Mutex<BTreeSet<String>>,
    /// Peers that are banned because they violated the protocol.
    pub(crate) barred: Barred,
    /// Links that were refused.
    pub(crate) refusals: Refusals,
    /// Times of the first and the last refusal of this node's name by a peer.
    pub(crate) name_refused: Mutex<Option<(Instant, Instant)>>,
    pub(crate) running: CancellationToken,
    pub(crate) stopped: watch::Sender<Option<StopReason>>,
}

/// Parts of an engine that its caller creates.
pub(crate) struct Parts {
    pub(crate) local: Local,
    pub(crate) common: Common,
    pub(crate) registry: Arc<Registry>,
    pub(crate) node: Node<Host>,
    pub(crate) swim: Swim,
    pub(crate) throttle: Option<Throttle>,
    pub(crate) detector: Detector,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) cleaning: Arc<Cleaning>,
}

impl Engine {
    pub(crate) fn new(
        parts: Parts,
        runtime: tokio::runtime::Handle,
        swim_timers: UnboundedSender<(Instant, Token)>,
    ) -> Engine {
        Engine {
            me: parts.local.id.clone(),
            local: parts.local,
            topics: Arc::new(Topics::new(Arc::clone(&parts.common.mesh))),
            mesh: parts.common.mesh,
            memory: parts.common.memory,
            registry: parts.registry,
            lists: parts.common.lists,
            node: Mutex::new(parts.node),
            swim: Mutex::new(parts.swim),
            callers: parts.common.callers,
            requests: Requests::default(),
            procedure: OnceLock::new(),
            handshakes: tokio::sync::Semaphore::new(dial::HANDSHAKES),
            first_call: OnceLock::new(),
            applied: Latencies::default(),
            events: parts.tasks.events.clone(),
            tasks: parts.tasks,
            cleaning: parts.cleaning,
            discovery: DiscoveryState::default(),
            down_history: DownHistory::default(),
            refused_tables: Mutex::default(),
            throttle: parts.throttle,
            detector: parts.detector,
            freshness_read: AtomicU64::new(0),
            roused: Notify::new(),
            swim_timers,
            runtime,
            dropped: Notify::new(),
            pump: Notify::new(),
            linking: Mutex::new(()),
            linking_with: Mutex::default(),
            cuts: Mutex::default(),
            barred: Barred::default(),
            refusals: Refusals::default(),
            name_refused: Mutex::new(None),
            running: parts.common.running,
            stopped: watch::Sender::new(None),
        }
    }

    pub(crate) fn table(&self, id: TableId) -> Option<Arc<SharedTable>> {
        self.registry.table(id)
    }

    /// Hands an event to the node machine, and carries out the effects in their order.
    pub(crate) fn handle(self: &Arc<Self>, event: Event) {
        self.handle_with(|| event);
    }

    /// Handles an event that is made once the node machine is locked.
    pub(crate) fn handle_with(self: &Arc<Self>, event: impl FnOnce() -> Event) {
        let mut node = self.node.lock();
        let event = event();
        trace::event(&event);
        let effects = node.handle(steady(), event);
        clock::follow(node.clock());
        self.carry_out(&node, effects);
    }

    /// Declares a table, and returns its first fragment.
    pub(crate) fn create(
        self: &Arc<Self>,
        name: &str,
        declaration: Declaration,
    ) -> Result<Arc<SharedTable>, DeclareError> {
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
                Effect::Dial { address } => dial::spawn(self, address),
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
                Effect::Judge { table, leads } => self.judge(table, leads),
                Effect::Override { table, exclusive } => {
                    if let Some(table) = self.table(table) {
                        table.override_writes(&exclusive);
                        sent = true;
                    }
                }
                Effect::Serve { table, to, request } => self.serve(table, to, request),
                Effect::Answered { id, reply } => self.callers.answer(id, reply),
                Effect::Notice(notice) => self.notice(notice),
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
        self.registry.all().iter().for_each(|table| table.release_all());
        self.topics.end();
    }

    /// Returns the members to tell a peer in the handshake of a lane, this node first. Only the
    /// data lane carries the full list.
    pub(crate) fn members_for(&self, lane: Lane) -> Vec<Member> {
        let node = self.node.lock();
        match lane {
            Lane::Data => node.members().to_tell(),
            Lane::Control | Lane::Topics => vec![node.members().me().member.clone()],
        }
    }

    /// Adds a link whose lanes are all connected.
    ///
    /// If two processes dial each other at once, the lower incarnation decides which link stays, so
    /// that both ends choose the same. The lower process accepts no link beside one that it has
    /// dialled and confirmed. The higher process gives up its own link in that case. Neither
    /// confirms a link beside one that is up. So a link is replaced only after one end has lost it.
    pub(crate) fn link_up(
        self: &Arc<Self>,
        link: Link,
        incoming: Incoming,
        address: &str,
        members: Vec<Member>,
    ) {
        if link.peer.started > tombolo_core::latest_believed_start(crate::clock::now()) {
            return self.bar(&link.peer.name, "it claims to have started in the far future");
        }
        let turn = self.linking.lock();
        let own = self.linking_with.lock().get(&link.incarnation).copied();
        if own == Some(dial::Stage::Confirmed) && self.me.incarnation() < link.dialled_by {
            return;
        }
        if let Some(old) = self.mesh.link(link.incarnation) {
            if old.dialled_by < link.dialled_by {
                return;
            }
            self.end_link(&old, "a newer connection takes its place");
        }
        // The handshake may have begun before a drill cut the link.
        if self.running.is_cancelled() || self.cuts.lock().contains(&link.peer.name) {
            return;
        }
        let link = Arc::new(link);
        tracing::info!(peer = link.peer.name, address, "linked");
        self.forget_name_refusal(Duration::ZERO);
        // Add the link to the mesh first, because the effects of `Linked` send messages on it.
        self.mesh.add(Arc::clone(&link));
        self.handle(Event::Linked { peer: link.peer.clone(), members });
        self.with_swim(|swim| swim.announce_to(&link.peer, address));
        self.topics.linked(&link);
        // Unlock only now. Otherwise a newer link could replace this one before `topics` knows it,
        // and `topics` would keep the old link for ever.
        drop(turn);
        self.spawn_link(link, incoming);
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

    fn spawn_link(self: &Arc<Self>, link: Arc<Link>, incoming: Incoming) {
        let engine = Arc::clone(self);
        let data = Arc::clone(&link);
        self.runtime.spawn(async move {
            // However this task ends, even by a panic, the other tasks of the link end with it.
            let _closes = data.closed.clone().drop_guard();
            let ended = tokio::select! {
                // Check for closing first, so that a resulting read error is not reported as the
                // cause.
                biased;
                () = data.closed.cancelled() => "the link was closed".to_owned(),
                () = engine.running.cancelled() => "the node ends".to_owned(),
                error = reader::run_data(&engine, &data, incoming.data) => {
                    engine.judge_end(&data, &error)
                }
            };
            engine.link_down(&data, &ended);
        });
        let engine = Arc::clone(self);
        let asked = Arc::clone(&link);
        self.runtime.spawn(async move {
            let answers = engine.answer_dumps(&asked);
            asked.closed.run_until_cancelled(answers).await;
        });
        let engine = Arc::clone(self);
        self.runtime.spawn(async move {
            let data = async {
                while link.data.unblocked().await {
                    engine.mesh.flush_data(&link);
                    if !link.data.is_crowded() {
                        engine.mesh.drained.notify_waiters();
                    }
                    if link.data.has_room() {
                        engine.mesh.room.notify_one();
                    }
                }
            };
            let control = async {
                while link.control.unblocked().await {
                    link.flush_control()
                }
            };
            let topics = async {
                while link.topics.unblocked().await {
                    link.flush_topics()
                }
            };
            let _closes = link.closed.clone().drop_guard();
            let ended = tokio::select! {
                biased;
                () = link.closed.cancelled() => "the link was closed".to_owned(),
                () = engine.running.cancelled() => "the node ends".to_owned(),
                error = reader::run_control(&engine, &link, incoming.control) => {
                    engine.judge_end(&link, &error)
                }
                () = data => "writing failed".to_owned(),
                error = reader::run_topics(&engine, &link, incoming.topics) => {
                    engine.judge_end(&link, &error)
                }
                () = control => "writing failed".to_owned(),
                () = topics => "writing failed".to_owned(),
            };
            engine.link_down(&link, &ended);
        });
    }

    /// Bans the peer for a while if it caused the link to end. Returns the reason why the link
    /// ended.
    fn judge_end(&self, link: &Link, error: &LaneError) -> String {
        let why = error.to_string();
        if error.is_fault() {
            self.bar(&link.peer.name, &why);
        } else if matches!(error, LaneError::Forged(_)) {
            self.refused(&link.peer.name, &why);
        }
        why
    }

    /// Refuses new links of a peer for a while, and names it in the status and the log.
    fn bar(&self, peer: &str, why: &str) {
        self.barred.add(peer);
        self.refused(peer, &format!("cut off for a minute: {why}"));
    }

    /// Ends a link, unless another has replaced it already.
    pub(crate) fn link_down(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let _turn = self.linking.lock();
        let known = self.mesh.link(link.incarnation);
        if known.is_some_and(|known| Arc::ptr_eq(&known, link)) {
            self.end_link(link, why);
        }
    }

    /// Ends the link with a peer, and refuses new ones.
    pub(crate) fn cut(self: &Arc<Self>, peer: &str) {
        let turn = self.linking.lock();
        // Record the cut before closing the link, or the two nodes would link again at once.
        self.cuts.lock().insert(peer.to_owned());
        drop(turn);
        if let Some(link) = self.mesh.named(peer) {
            self.link_down(&link, "a drill cut it");
        }
    }

    fn end_link(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let why = link.explain(why, self.detector.silence_timeout);
        tracing::info!(peer = link.peer.name, why, "the link is down");
        self.down_history.link_ended(&link.peer.name, &why, link.counters.fresh.load(Relaxed));
        self.refused_tables.lock().remove(&link.peer.name);
        self.mesh.remove(link);
        link.closed.cancel();
        // Dropping the link would not close its sockets: a table that is still read after the node
        // has ended holds its links.
        link.shut();
        self.topics.unlinked(link);
        // A newer process of this name may be linked already, and the membership protocol knows
        // links by name.
        if self.mesh.named(&link.peer.name).is_none() {
            self.swim.lock().unlinked(&link.peer.name);
        }
        // A stopping node skips `Unlinked`. The event would drop the peer's progress, which is
        // still needed to tell waiting writers which peers have their writes.
        if !self.mesh.has_ended() {
            let closed = link.data.is_closed() || link.control.is_closed();
            self.handle(Event::Unlinked { peer: link.peer.clone(), closed });
        }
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
