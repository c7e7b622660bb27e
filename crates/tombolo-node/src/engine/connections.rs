//! Dials and accepts links, runs their tasks, and ends them.
//!
//! A link consists of three TCP connections: data, control and topics. Suppose that node A dials B.
//! A opens the connections one after the other, and sends the same random link number in each
//! handshake. B collects them by that number in [`PendingLinks`]. When all three are there, each
//! node calls [`Engine::link_up`], which tells the node machine and starts a reader for each
//! connection. When any task of the link ends, the entire link ends.
//!
//! Invariant: there is at most one link to each process. Links are added to the *mesh*, the list of
//! this node's links, and removed from it under one lock. So the node machine gets the events
//! `Linked` and `Unlinked` in the order in which that list changes.
//!
//! # Unauthenticated connections
//!
//! Anybody can connect to the port, so the number of connections that have not finished their
//! handshake is limited. A new connection is never refused, because a flood would then lock real
//! nodes out. The oldest unauthenticated connection is closed instead; see
//! [`UnauthenticatedTasks`]. A real node sends its hello, the first message of the handshake, at
//! once. So its handshake finishes before its connection becomes the oldest.

use super::Engine;
use super::reader::{self, ConnectionError};
use crate::lifecycle::Lifecycle;
use crate::membership::discovery;
use crate::timeouts::{
    ACCEPT_RETRY_DELAY, CONNECT_TIMEOUT, FIRST_BYTE_TIMEOUT, LINK_COMPLETION_TIMEOUT,
    NAME_TAKEN_RETRY_DELAY, SLOW_HANDSHAKE_THRESHOLD,
};
use crate::transport::handshake::{AuthenticatedPeer, HandshakeError};
use crate::transport::link::{Connections, Link, ReadingEnds};
use crate::transport::security::{self, Connection};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::AbortHandle;
use tokio_util::sync::DropGuard;
use tombolo_core::{DialResult, Event, Incarnation, NodeId, NodeInfo};
use tombolo_io::net::{Listener, Stream};
use tombolo_io::random;
use tombolo_io::task::TaskSet;
use tombolo_wire::hello::{ConnectionKind, Hello, Refusal};

/// Largest number of connections that have not sent a byte yet: in total, and from one address.
const MAX_IDLE_CONNECTIONS: (usize, usize) = (256, 64);

/// The maximum number of incoming handshakes in progress: in total, and from one IP address.
const MAX_HANDSHAKES: (usize, usize) = (128, 64);

impl Engine {
    /// Adds a link whose three connections have finished their handshakes, or drops it if another
    /// link to the same process takes precedence.
    ///
    /// If nodes A and B dial each other at once, both must keep the same one of the two links. They
    /// keep the link that the lower incarnation, say A, has dialled:
    /// - A drops B's link if A's own link is up, or if A has already *confirmed* its own link, that
    ///   is, agreed to it in the last handshake.
    /// - B replaces its own link by A's.
    ///
    /// Neither node confirms a new link while it has a link to the other. So an established link is
    /// replaced only after one end has lost it.
    fn link_up(self: &Arc<Self>, link: Link, incoming: ReadingEnds, peer: AuthenticatedPeer) {
        let AuthenticatedPeer { address, nodes, protocol, profile, .. } = peer;
        if link.peer().started > tombolo_core::latest_accepted_start(crate::clock::now()) {
            return self.admission.ban(&link.peer().name, "its start time is far in the future");
        }
        let linking = self.admission.gate().linking();
        if linking.has_confirmed(link.incarnation()) && self.me().incarnation() < link.dialled_by()
        {
            return;
        }
        if let Some(old) = self.mesh().link(link.incarnation()) {
            if old.dialled_by() < link.dialled_by() {
                return;
            }
            self.end_link(&old, "a newer connection replaced it");
        }
        // The handshake may have begun before fault injection cut the link.
        if self.lifecycle.has_ended() || self.admission.gate().is_cut(&link.peer().name) {
            return;
        }
        let link = Arc::new(link);
        tracing::info!(peer = link.peer().name, address, "linked");
        self.forget_name_refusal(Duration::ZERO);
        self.upgrade.follow(&self.links, protocol);
        let site = profile.site().to_owned();
        self.membership.set_profile(&link.peer().name, Some(profile));
        // Add the link to this node's list of links first, because the effects of `Linked` send
        // messages on the link.
        self.links.add(&link);
        self.upgrade.send_releases(&link);
        // Send the names of the strict tables before `Linked` sends the other tables. The peer then
        // knows that these names are taken before it opens any other table.
        self.links.greet_strict(&link);
        self.handle(Event::Linked { peer: link.peer().clone(), site, nodes });
        drop(linking);
        self.spawn_link(&link, incoming);
    }

    fn spawn_link(self: &Arc<Self>, link: &Arc<Link>, incoming: ReadingEnds) {
        // Each connection has its own task, because one reader may wait for a table or for the
        // node machine, and the others must go on.
        self.spawn_for(link, move |engine, link| async move {
            engine.handle_read_error(&link, &reader::run_data(&engine, &link, incoming.data).await)
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.handle_read_error(
                &link,
                &reader::run_control(&engine, &link, incoming.control).await,
            )
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.handle_read_error(
                &link,
                &reader::run_topics(&engine, &link, incoming.topics).await,
            )
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.mesh().resume_flushes(&link).await;
            "a write to the connection failed".to_owned()
        });
        let engine = Arc::clone(self);
        let dump_link = Arc::clone(link);
        self.lifecycle.runtime().spawn(async move {
            let replies = engine.links.serve_dumps(&engine.tables, &dump_link);
            dump_link.run_until_closing(replies).await;
        });
    }

    /// Runs a task for as long as the link is up. If the task returns, the link ends, and the
    /// returned text is logged as the reason.
    fn spawn_for<F: Future<Output = String> + Send + 'static>(
        self: &Arc<Self>,
        link: &Arc<Link>,
        task: impl FnOnce(Arc<Engine>, Arc<Link>) -> F,
    ) {
        let task = task(Arc::clone(self), Arc::clone(link));
        let engine = Arc::clone(self);
        let link = Arc::clone(link);
        self.lifecycle.runtime().spawn(async move {
            // However this task ends, even by a panic, the other tasks of the link end with it.
            let _closes = link.close_on_drop();
            let ended = tokio::select! {
                // Check for closing first, so that a resulting read error is not reported as the
                // cause.
                biased;
                () = link.closing() => "the link was closed".to_owned(),
                () = engine.lifecycle.ended() => "this node is shutting down".to_owned(),
                why = task => why,
            };
            engine.link_down(&link, &ended);
        });
    }

    /// Handles the error that ended a reader, and returns it as text. A peer that has sent invalid
    /// data is banned for a while.
    fn handle_read_error(&self, link: &Link, error: &ConnectionError) -> String {
        let why = error.to_string();
        if error.is_fault() {
            self.admission.ban(&link.peer().name, &why);
        } else if matches!(error, ConnectionError::Forged(_)) {
            self.admission.refused(&link.peer().name, &why);
        }
        why
    }

    /// Ends `link`. Does nothing if the link has already ended, or a newer link to the same peer
    /// has replaced it.
    pub(crate) fn link_down(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let _linking = self.admission.gate().linking();
        let known = self.mesh().link(link.incarnation());
        if known.is_some_and(|known| Arc::ptr_eq(&known, link)) {
            self.end_link(link, why);
        }
    }

    /// Simulates a network partition, for fault injection: ends the link with `peer`, and refuses
    /// new links with that peer.
    pub(crate) fn cut(self: &Arc<Self>, peer: &str) {
        // Record the cut before closing the link, or the two nodes would link again at once.
        self.admission.gate().cut(peer);
        if let Some(link) = self.mesh().named(peer) {
            self.link_down(&link, "fault injection cut the link");
        }
    }

    /// Tells the node machine that this node's name is free again, if the last `NameTaken` refusal
    /// is at least `ago` old. Peers send that refusal while another process runs under this node's
    /// name.
    pub(crate) fn forget_name_refusal(self: &Arc<Self>, ago: Duration) {
        if self.admission.forget_name_refusals(ago) {
            self.handle(Event::NameTaken { taken: false });
        }
    }

    fn end_link(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let why = link.explain(why, self.links.timeouts().node_timeout);
        tracing::info!(peer = link.peer().name, why, "the link is down");
        self.membership.down_history().link_ended(&link.peer().name, &why, link.fresh_until());
        // Call `may_miss_tables` only for its side effect: once this node has synced with a
        // majority of the nodes, it remembers that for good. This link may have completed that
        // majority since the last tick, so check before the link is removed.
        self.membership.may_miss_tables(&self.machine);
        self.links.remove(link);
        // A stopping node skips `Unlinked`. The event would drop the peer's progress, which is
        // still needed to tell waiting writers which peers have their writes.
        if !self.mesh().has_ended() {
            let closed =
                link.data().is_closed() || link.control().is_closed() || link.topics().is_closed();
            self.handle(Event::Unlinked { peer: link.peer().clone(), closed });
            self.membership.peer_lost().notify_waiters();
        }
    }
}

/// The result of dialling: the node that replied, which may be this node itself, or the error.
type DialOutcome = Result<NodeId, HandshakeError>;

/// Dials each address that the node machine requests once, and reports the result as
/// `Event::Dialled`.
pub(crate) async fn dial_addresses(engine: Arc<Engine>, mut addresses: UnboundedReceiver<String>) {
    while let Some(address) = addresses.recv().await {
        let dialler = Arc::clone(&engine);
        engine.spawn(async move {
            let dialled = dial_name(&dialler, &address).await;
            dialler.discovery.dialled(&address, &dialled);
            dialler.handle(Event::Dialled { address, met: dial_result_of(dialled) });
        });
    }
}

/// Resolves a host name, and dials all its addresses at the same time. Returns the most informative
/// result. From best to worst: another node, a refusal, another error, no reply, a closed port,
/// this node itself.
async fn dial_name(engine: &Arc<Engine>, name: &str) -> DialOutcome {
    let late = || unreachable("the DNS lookup timed out".to_owned());
    let found = tokio::time::timeout(CONNECT_TIMEOUT, discovery::addresses(name)).await;
    let found = found.map_err(|_| late())?.map_err(|error| unreachable(error.to_string()))?;
    let mut dials = TaskSet::default();
    for address in found {
        let dialler = Arc::clone(engine);
        dials.spawn(async move { dial_with_retries(&dialler, address).await });
    }
    let weight = |dialled: &DialOutcome| match dialled {
        Ok(peer) if peer == engine.me() => 0,
        Ok(_) => 5,
        Err(HandshakeError::Closed(_)) => 1,
        Err(HandshakeError::Unreachable(_)) => 2,
        Err(error) if is_refusal(error) => 4,
        Err(_) => 3,
    };
    let mut results = Vec::new();
    while let Some(ended) = dials.join_next().await {
        results.extend(ended);
    }
    let best = results.into_iter().max_by_key(weight);
    best.unwrap_or_else(|| Err(unreachable("the host name has no address in DNS".to_owned())))
}

fn unreachable(cause: String) -> HandshakeError {
    HandshakeError::Unreachable(cause)
}

/// Translates the result of dialling for the node machine.
fn dial_result_of(dialled: DialOutcome) -> DialResult {
    match dialled {
        Ok(peer) => DialResult::Node(peer),
        Err(HandshakeError::Closed(_)) => DialResult::Closed,
        Err(HandshakeError::Unreachable(_)) => DialResult::NoResponse,
        Err(error) if matches!(error.refusal(), Some(Refusal::NotTombolo)) => {
            DialResult::NotTombolo
        }
        Err(error) if is_refusal(&error) => DialResult::Refusal,
        Err(_) => DialResult::Process,
    }
}

/// Returns true if a handshake failed because of how the two nodes are set up, for example with
/// different secrets, and not because of the network.
fn is_refusal(error: &HandshakeError) -> bool {
    match error.refusal() {
        // `Cut` comes from fault injection, which simulates a broken network.
        Some(Refusal::Cut | Refusal::Damaged | Refusal::NotTombolo) => false,
        Some(_) => true,
        None => matches!(error, HandshakeError::Tls(_)),
    }
}

/// Dials an address. Retries while the peer refuses this node's name as taken, because the peer may
/// still consider an earlier process of this node to be up.
async fn dial_with_retries(engine: &Arc<Engine>, address: SocketAddr) -> DialOutcome {
    loop {
        let offset = engine.machine.lock_for(None).clock().ahead();
        let dialled = match dial(engine, address).await {
            Err(HandshakeError::Refused { refusal: Refusal::OneSelf, .. }) => {
                Ok(engine.me().clone())
            }
            dialled => dialled,
        };
        engine.discovery.dialled(&address.to_string(), &dialled);
        let Err(error) = &dialled else { return dialled };
        log_dial_error(engine, address, error);
        if let Some(ahead) = time_ahead(error) {
            engine.handle(Event::TimeRefused { address: address.to_string(), ahead, offset });
        }
        let HandshakeError::RefusedByPeer { refusal, proved: true, .. } = error else {
            return dialled;
        };
        let Refusal::NameTaken { .. } = refusal else { return dialled };
        tokio::time::sleep(NAME_TAKEN_RETRY_DELAY).await;
    }
}

/// Logs why dialling has failed, and handles a refusal by an authenticated peer.
fn log_dial_error(engine: &Arc<Engine>, address: SocketAddr, error: &HandshakeError) {
    match (error.refusal(), error) {
        (_, HandshakeError::Tls(_) | HandshakeError::LargePackets) => {
            engine.admission.refused(&address.to_string(), &error.to_string());
        }
        (None | Some(Refusal::Cut), _) => {
            tracing::debug!(%address, %error, "no link");
        }
        (Some(refusal), _) => {
            engine.admission.refused(&address.to_string(), &error.to_string());
            // A refusal may stop this node, so it must come from a node that knows the secret.
            if matches!(error, HandshakeError::RefusedByPeer { proved: true, .. }) {
                on_refused(engine, refusal);
            }
        }
    }
}

/// Handles a refusal by a peer, which may stop this node.
fn on_refused(engine: &Arc<Engine>, refusal: &Refusal) {
    if let Refusal::NameTaken { .. } = refusal {
        engine.handle(Event::NameTaken { taken: true });
    }
    if let Some(reason) = engine.admission.refused_by_peer(&engine.machine, &engine.links, refusal)
    {
        engine.stop(reason);
    }
}

/// If a handshake failed because the clocks differ too much, returns the milliseconds by which the
/// peer's clock is ahead of this node's. The result is negative if the peer's clock is behind.
fn time_ahead(error: &HandshakeError) -> Option<i64> {
    // `ahead` describes the clock of the refused side. That is the peer's if this node refused.
    let (refusal, theirs) = match error {
        HandshakeError::Refused { refusal, .. } => (refusal, true),
        // This node adjusts its time by the result, so only an authenticated peer may be trusted.
        HandshakeError::RefusedByPeer { refusal, proved: true, .. } => (refusal, false),
        _ => return None,
    };
    let Refusal::ClockDrift { millis, ahead, .. } = refusal else { return None };
    let millis = i64::try_from(*millis).ok()?;
    Some(if *ahead == theirs { millis } else { -millis })
}

async fn connect(engine: &Engine, address: SocketAddr) -> Result<Stream, HandshakeError> {
    let connected =
        tokio::time::timeout(CONNECT_TIMEOUT, tombolo_io::current().connect(address)).await;
    let late = |_| unreachable(format!("no reply within {} s", CONNECT_TIMEOUT.as_secs()));
    let stream = connected.map_err(late)?.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => HandshakeError::Closed(error),
        _ => unreachable(error.to_string()),
    })?;
    crate::transport::tune(&stream, engine.links.timeouts().tcp_timeout());
    Ok(stream)
}

/// Dials a link. The number of outgoing handshakes is limited, so this waits for a permit first. A
/// slow handshake goes on, but gives its permit back early: its peer may be suspended, and must not
/// keep this node from dialling other peers.
async fn dial(engine: &Arc<Engine>, address: SocketAddr) -> DialOutcome {
    // Connect before taking a permit, so that addresses which do not reply never delay the others.
    let first = connect(engine, address).await?;
    let (first, permit) = match engine.admission.gate().try_permit() {
        Some(permit) => (first, permit),
        None => {
            // Close the connection while waiting for a permit, because the peer closes a connection
            // that sends nothing for long.
            drop(first);
            let permit = engine.admission.gate().permit().await;
            if let Some(peer) = engine.machine.linked_at(address) {
                return Ok(peer);
            }
            (connect(engine, address).await?, permit)
        }
    };
    let mut dialling = pin!(dial_link(engine, address, first));
    let early = tokio::time::timeout(SLOW_HANDSHAKE_THRESHOLD, &mut dialling).await;
    drop(permit);
    match early {
        Ok(dialled) => dialled,
        Err(_) => dialling.await,
    }
}

/// Opens the three connections of a link, and adds the link. `first` becomes the data connection.
async fn dial_link(engine: &Arc<Engine>, address: SocketAddr, first: Stream) -> DialOutcome {
    // The number tells the peer which connections belong to one link.
    let number: u64 = random();
    let nodes = |kind| move || Ok(engine.machine.nodes_for_handshake(kind));
    let (data, peer) = security::dial(
        first,
        engine.admission.local(),
        ConnectionKind::Data,
        number,
        nodes(ConnectionKind::Data),
    )
    .await?;
    let is_linked = || engine.mesh().link(peer.id.incarnation()).is_some();
    if is_linked() {
        // The peer is already linked under another address. Returning its id maps this address to
        // it, too.
        return Ok(peer.id);
    }
    // Refuse a peer that is banned, or cut off by fault injection. That depends on the peer's name,
    // which is known only after the first handshake.
    engine.admission.gate().admit(&peer.id.name)?;
    let Some(turn) = engine.admission.gate().turn(peer.id.incarnation()) else {
        // Another task is making a link to the same process under another address.
        return Ok(peer.id);
    };
    let (control, second) = dial_connection(
        engine,
        address,
        ConnectionKind::Control,
        number,
        nodes(ConnectionKind::Control),
    )
    .await?;
    let confirm = || {
        turn.confirm(is_linked).map(|()| engine.machine.nodes_for_handshake(ConnectionKind::Topics))
    };
    let last = dial_connection(engine, address, ConnectionKind::Topics, number, confirm).await;
    let (topics, third) = match last {
        Err(error) if matches!(error.refusal(), Some(Refusal::AlreadyLinked)) => {
            return Ok(peer.id);
        }
        last => last?,
    };
    if second.id != peer.id || third.id != peer.id {
        // The process at the address was replaced between two connections. The next attempt will
        // reach only the new process.
        return Err(HandshakeError::Timeout);
    }
    let connections = Connections { data, control, topics };
    let me = engine.me().incarnation();
    let (link, incoming) = Link::new(peer.id.clone(), me, connections, peer.outdated);
    let id = peer.id.clone();
    engine.link_up(link, incoming, peer);
    Ok(id)
}

async fn dial_connection(
    engine: &Arc<Engine>,
    address: SocketAddr,
    kind: ConnectionKind,
    number: u64,
    confirm: impl FnOnce() -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<(Connection, AuthenticatedPeer), HandshakeError> {
    let stream = connect(engine, address).await?;
    security::dial(stream, engine.admission.local(), kind, number, confirm).await
}

/// Authenticated connections that wait for the other connections of their link, by the peer's
/// incarnation and the link number.
type PendingLinks =
    Mutex<BTreeMap<(Incarnation, u64), BTreeMap<ConnectionKind, (Connection, AuthenticatedPeer)>>>;

/// The TCP listener on which other nodes connect. Fields are dropped in their order, so the
/// listener is closed before the guard `_freed` announces that the port is free.
pub(crate) struct PeerPort {
    listener: Listener,
    _freed: DropGuard,
}

impl PeerPort {
    pub(crate) fn new(lifecycle: &Lifecycle, listener: Listener) -> PeerPort {
        PeerPort { listener, _freed: lifecycle.port_guard() }
    }
}

/// Accepts links until the node ends.
pub(crate) async fn accept_links(engine: Arc<Engine>, port: PeerPort) {
    let idle = UnauthenticatedTasks::new(MAX_IDLE_CONNECTIONS.0, MAX_IDLE_CONNECTIONS.1);
    let handshaking = Arc::new(UnauthenticatedTasks::new(MAX_HANDSHAKES.0, MAX_HANDSHAKES.1));
    let pending = Arc::new(PendingLinks::default());
    loop {
        let (stream, address) = match port.listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                let reason = format!(
                    "cannot accept a connection from a node: {error}. If this continues, raise \
                     the limit of open files (ulimit -Hn)"
                );
                // `refused` logs only the first of a series of equal errors.
                engine.admission.refused("any node", &reason);
                // The usual cause is a lack of file descriptors. Other connections will close and
                // free some. Until then, the next attempt would fail at once.
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let engine = Arc::clone(&engine);
        let pending = Arc::clone(&pending);
        let handshaking = Arc::clone(&handshaking);
        let runtime = engine.lifecycle.runtime().clone();
        let waits = runtime.clone().spawn(async move {
            // A real node sends the first message of the handshake at once. A port scan sends
            // nothing, and must not count towards the limit on handshakes in progress.
            let spoke = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek()).await;
            if !matches!(spoke, Ok(Ok(_))) {
                tracing::debug!(%address, "closed a connection that sent nothing in time");
                return;
            }
            let handshake = runtime.spawn(handshake(engine, pending, stream, address));
            handshaking.admit(address.ip(), handshake.abort_handle());
        });
        idle.admit(address.ip(), waits.abort_handle());
    }
}

async fn handshake(
    engine: Arc<Engine>,
    pending: Arc<PendingLinks>,
    stream: Stream,
    address: SocketAddr,
) {
    let Err(error) = accept_connection(&engine, &pending, stream).await else { return };
    // These cases are normal and not worth a warning: a node dialled itself, fault injection cut
    // the link, two nodes dialled each other at once, or a port check closed the connection.
    let is_normal = match error.refusal() {
        None => !matches!(error, HandshakeError::Tls(_)),
        Some(refusal) => {
            matches!(refusal, Refusal::OneSelf | Refusal::Cut | Refusal::AlreadyLinked)
        }
    };
    if is_normal {
        tracing::debug!(%address, %error, "no link");
    } else {
        engine.admission.refused(&address.to_string(), &error.to_string());
    }
}

/// Does the handshake of one incoming connection. The third connection of a link brings the link
/// up.
async fn accept_connection(
    engine: &Arc<Engine>,
    pending: &Arc<PendingLinks>,
    stream: Stream,
) -> Result<(), HandshakeError> {
    crate::transport::tune(&stream, engine.links.timeouts().tcp_timeout());
    let admit = |hello: &Hello| engine.admission.admit(&engine.machine, &engine.links, hello);
    let (connection, peer) = security::accept(stream, engine.admission.local(), admit).await?;
    let key = (peer.id.incarnation(), peer.link);
    let mut waiting = pending.lock();
    // The handshakes of the three connections can finish here in any order: the dialler does not
    // wait for a reply to its last handshake message, and a lost packet can delay that message.
    let connections = waiting.entry(key).or_default();
    let is_first = connections.is_empty();
    connections.insert(peer.kind, (connection, peer));
    if connections.len() == ConnectionKind::ALL.len() {
        let connections = waiting.remove(&key).unwrap_or_default();
        drop(waiting);
        assemble_link(engine, key.0, connections);
    } else if is_first {
        let pending = Arc::clone(pending);
        engine.lifecycle.runtime().spawn(async move {
            tokio::time::sleep(LINK_COMPLETION_TIMEOUT).await;
            // A completed link has already left the map. Link numbers are random, so this removes
            // no other link.
            pending.lock().remove(&key);
        });
    }
    Ok(())
}

/// Makes a link of its three authenticated connections, and adds it.
fn assemble_link(
    engine: &Arc<Engine>,
    dialled_by: Incarnation,
    mut connections: BTreeMap<ConnectionKind, (Connection, AuthenticatedPeer)>,
) {
    let mut take = |kind| connections.remove(&kind);
    let (Some((data, peer)), Some((control, _)), Some((topics, _))) =
        (take(ConnectionKind::Data), take(ConnectionKind::Control), take(ConnectionKind::Topics))
    else {
        return;
    };
    let connections = Connections { data, control, topics };
    let (link, incoming) = Link::new(peer.id.clone(), dialled_by, connections, peer.outdated);
    engine.link_up(link, incoming, peer);
}

/// Tasks that each serve a connection that is not authenticated yet, the oldest first.
struct UnauthenticatedTasks {
    max_total: usize,
    max_per_address: usize,
    tasks: Mutex<VecDeque<(IpAddr, AbortHandle)>>,
}

impl UnauthenticatedTasks {
    /// Allows `max_total` connections, of which `max_per_address` may come from one IP address.
    fn new(max_total: usize, max_per_address: usize) -> UnauthenticatedTasks {
        UnauthenticatedTasks { max_total, max_per_address, tasks: Mutex::default() }
    }

    /// Adds the task of a connection from `source`. If a limit is reached, aborts the oldest task
    /// from that address, or the oldest of all.
    fn admit(&self, source: IpAddr, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        // Finished tasks belong to connections that are authenticated or closed, and free their
        // slots.
        tasks.retain(|(_, task)| !task.is_finished());
        let of_source = tasks.iter().filter(|(from, _)| *from == source).count();
        // A flood from one address replaces only connections from that address.
        let oldest = if of_source >= self.max_per_address {
            tasks.iter().position(|(from, _)| *from == source)
        } else {
            (tasks.len() >= self.max_total).then_some(0)
        };
        if let Some((_, oldest)) = oldest.and_then(|oldest| tasks.remove(oldest)) {
            oldest.abort();
        }
        tasks.push_back((source, task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn only_an_authenticated_node_can_report_a_clock_difference() {
        let refusal = Refusal::ClockDrift { millis: 5_000, ahead: false, max: 1_000 };
        let ahead = |proved| {
            let refusal = refusal.clone();
            time_ahead(&HandshakeError::RefusedByPeer { refusal, peer: None, proved })
        };
        assert_eq!(ahead(true), Some(5_000));
        assert_eq!(ahead(false), None);
        assert_eq!(time_ahead(&refusal.clone().into()), Some(-5_000), "this node refused");
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest() {
        let unauthenticated = UnauthenticatedTasks::new(4, 2);
        let [one, other] = [1, 2].map(|last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last)));
        let third = IpAddr::from(Ipv4Addr::new(10, 0, 0, 3));
        let mut tasks = Vec::new();
        for source in [one, one, other, one, other, third] {
            let task = tokio::spawn(std::future::pending::<()>());
            unauthenticated.admit(source, task.abort_handle());
            tasks.push(task);
        }
        tokio::task::yield_now().await;
        let ended: Vec<bool> = tasks.iter().map(|task| task.is_finished()).collect();
        // The third connection of `one` replaced its first. That of `third` replaced the oldest of
        // all, because all places were taken.
        assert_eq!(ended, [true, true, false, false, false, false]);
    }
}
