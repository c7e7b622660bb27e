//! Messages between programs: published to a topic on one node, and delivered to the subscribers of
//! that topic on all nodes in reach.
//!
//! A subscriber gets every message, or is cut off. Each process has a stream of numbered items to
//! every other, over their link or through other nodes. Every queue is bounded: a message that does
//! not fit into a stream becomes a gap, which cuts off its subscribers. Messages travel on a lane
//! of their own, so that they never hold up replication.
//!
//! Each node tells its peers how many subscribers it has for each topic. So a message goes only to
//! nodes with subscribers, and the publisher learns how many there are.

mod inbox;
mod index;
mod outbox;
mod peer;
mod subscriber;

pub use inbox::Published;
pub use index::SubscribeError;
pub use subscriber::{LocalTopics, Subscriber};

use crate::memory::Memory;
use crate::timeouts::{PUBSUB_PEER_EXPIRY, PUBSUB_TICK, SUBSCRIPTION_SYNC_TIMEOUT};
use crate::transport::Mesh;
use crate::transport::link::Link;
use bytes::Bytes;
use inbox::Inbox;
use index::{SubscriptionIndex, WEIGHT_LIMIT, check_name, read, weight, write};
use outbox::{
    ENVELOPE_PREFIX, EarlyCopy, EarlyQueue, EnvelopeHeader, ItemKind, PeerRoute, StreamStep,
};
use parking_lot::{Mutex, RwLock};
use peer::{PeerScope, PubsubPeer, StreamPosition, frame};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tombolo_core::Incarnation;
use tombolo_platform::timer;
use tombolo_wire::{Frame, LENGTH_BYTES, MAX_RECORD, Subscribers};

/// Highest limit of the bytes of messages that wait for one peer.
const WAITING_LIMIT: usize = 32 << 20;

/// Beginning of the topics of Tombolo's own server. They carry signals, and have no gaps.
const INTERNAL_PREFIX: &[u8] = b"\0tombolo:";

/// Largest number of processes that a node keeps streams for.
const MAX_PEERS: usize = 4_096;

/// An error from [`Node::publish`](crate::Node::publish). Nothing was sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The topic and the message together exceed 64 MiB.
    #[error("a message of {0} bytes is over the limit of {MAX_RECORD}")]
    TooLarge(usize),
    /// The topic name is so long that matching it against the subscribed patterns would take too
    /// much time. Use a shorter name: up to 128 bytes are always accepted.
    #[error("a topic of {0} bytes is too long for the patterns that are subscribed; shorten it")]
    TooLong(usize),
}

/// Inboxes of the subscribers of one topic or pattern, by their numbers.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

/// The subscriptions of this node and of its peers.
///
/// Lock order: the stream from a peer, the order of its control items, `local`, `routes`,
/// `forgotten`, `peers`, the outbox of a peer, then the queue of a link or an inbox.
pub(crate) struct Topics {
    /// The incarnation of this process.
    me: u64,
    mesh: Arc<Mesh>,
    memory: Arc<Memory>,
    /// Sum of the weights of the subscriptions on this node.
    weight: AtomicUsize,
    local: RwLock<SubscriptionIndex<Inboxes>>,
    /// The route to each process in reach, as the failure detector has last reported it.
    routes: Mutex<BTreeMap<u64, PeerRoute>>,
    /// The processes that were peers. As in a version vector, each keeps some bytes for ever.
    forgotten: Mutex<BTreeMap<u64, StreamPosition>>,
    peers: RwLock<Vec<Arc<PubsubPeer>>>,
    early_copies: EarlyQueue,
    /// Wakes [`Topics::run`].
    maintenance_needed: Arc<Notify>,
    /// Time after which a peer that has not answered a probe counts as unresponsive.
    probe_timeout: Duration,
    /// Each caller that waits for the answers of peers holds a clone.
    waiters: Arc<()>,
    /// Notified when such a wait begins.
    wait_began: Notify,
    /// The inboxes of all subscribers, also of those without a topic.
    subscribers: Mutex<Inboxes>,
    /// Number of the latest subscriber.
    latest: AtomicU64,
}

impl Topics {
    pub(crate) fn new(
        me: u64,
        mesh: &Arc<Mesh>,
        memory: &Arc<Memory>,
        probe_timeout: Duration,
    ) -> Topics {
        Topics {
            me,
            mesh: Arc::clone(mesh),
            memory: Arc::clone(memory),
            weight: 0.into(),
            local: RwLock::default(),
            routes: Mutex::default(),
            forgotten: Mutex::default(),
            peers: RwLock::default(),
            early_copies: EarlyQueue::default(),
            maintenance_needed: Arc::default(),
            probe_timeout,
            waiters: Arc::default(),
            wait_began: Notify::new(),
            subscribers: Mutex::default(),
            latest: 0.into(),
        }
    }

    /// Publishes a message on all nodes. Returns the number of subscribers that it is sent to.
    pub(crate) fn publish(&self, topic: &[u8], message: &[u8]) -> Result<usize, PublishError> {
        let size = topic.len() + message.len();
        if size > MAX_RECORD {
            return Err(PublishError::TooLarge(size));
        }
        let can_match = read(&self.local).can_match(topic);
        let peers = self.peers.read().clone();
        if !can_match || !peers.iter().all(|peer| peer.can_match(topic)) {
            return Err(PublishError::TooLong(topic.len()));
        }
        let limit = WAITING_LIMIT.min(self.memory.reserved_for_clients());
        let encode = || {
            frame(|out| {
                out.reserve(size + 16);
                tombolo_wire::encode_published(out, topic, message);
            })
        };
        // Encoded for the first peer with subscribers, and shared by the others.
        let mut shared = None;
        let mut there = 0;
        for peer in peers {
            there += peer.publish(topic, limit, || shared.get_or_insert_with(encode).clone());
        }
        if shared.is_some() {
            self.mesh.schedule_flush();
        }
        Ok(there + self.publish_here(topic, message))
    }

    /// Publishes a message on this node only. Returns the number of its subscribers here.
    pub(crate) fn publish_here(&self, topic: &[u8], message: &[u8]) -> usize {
        self.deliver(topic, message, None)
    }

    /// Does the same for a message of any process. `source` is that process, if it is another one.
    fn deliver(&self, topic: &[u8], message: &[u8], source: Option<u64>) -> usize {
        let source = source.filter(|_| !topic.starts_with(INTERNAL_PREFIX));
        let mut receivers = Vec::new();
        read(&self.local).find(topic, |pattern, inboxes| {
            receivers.extend(inboxes.values().map(|inbox| (pattern.cloned(), Arc::clone(inbox))));
        });
        let count = receivers.len();
        let mut shared: Option<[Arc<[u8]>; 2]> = None;
        // Offer after releasing the lock: a waker may run user code, which may subscribe.
        for (pattern, inbox) in receivers {
            let [topic, message] = shared.get_or_insert_with(|| [topic.into(), message.into()]);
            let topic = Arc::clone(topic);
            inbox.offer(Published { topic, pattern, message: Arc::clone(message) }, source);
        }
        count
    }

    /// Cuts off the subscribers on this node that may hear a topic which begins with `prefix`.
    pub(crate) fn interrupt(&self, prefix: &[u8]) {
        let local = read(&self.local);
        let patterns =
            local.all(true).iter().filter(|(pattern, _)| may_match_prefix(pattern, prefix));
        let inboxes = inboxes_of(local.with_prefix(false, prefix).chain(patterns));
        drop(local);
        interrupt_all(&inboxes);
    }

    /// Notes that no more messages will come from a process. If it `may_have_lost` some, the
    /// subscribers that have had one of its messages are cut off.
    pub(crate) fn end_source(&self, process: u64, may_have_lost: bool) {
        let mut inboxes = self.subscribers.lock().clone();
        inboxes.retain(|_, inbox| inbox.remove_source(process) && may_have_lost);
        interrupt_all(&inboxes);
    }

    /// Cuts off the subscribers on this node of one topic or pattern.
    fn interrupt_one(&self, pattern: bool, name: &[u8]) {
        let inboxes = inboxes_of(read(&self.local).all(pattern).get_key_value(name).into_iter());
        interrupt_all(&inboxes);
    }

    fn peers_that(&self, are: fn(&PubsubPeer) -> bool) -> Vec<Arc<PubsubPeer>> {
        self.peers.read().iter().filter(|peer| are(peer)).cloned().collect()
    }

    /// Returns the topics or patterns of all nodes in reach, each with its number of subscribers.
    pub(crate) fn subscriber_counts(&self, patterns: bool) -> BTreeMap<Arc<[u8]>, usize> {
        self.count(&self.peers_that(PubsubPeer::is_reachable), patterns, b"")
    }

    /// Does the same for the topics of this node and the linked ones that begin with `prefix`.
    pub(crate) fn subscriber_counts_of_linked(&self, prefix: &[u8]) -> BTreeMap<Arc<[u8]>, usize> {
        self.count(&self.peers_that(PubsubPeer::is_linked), false, prefix)
    }

    fn count(
        &self,
        peers: &[Arc<PubsubPeer>],
        patterns: bool,
        prefix: &[u8],
    ) -> BTreeMap<Arc<[u8]>, usize> {
        let local = read(&self.local);
        let here = local.with_prefix(patterns, prefix);
        let mut all: BTreeMap<_, _> =
            here.map(|(name, inboxes)| (Arc::clone(name), inboxes.len())).collect();
        peers.iter().for_each(|peer| peer.add_counts_to(patterns, prefix, &mut all));
        all
    }

    /// Returns the number of subscribers to the topic by its name, on all nodes in reach.
    pub(crate) fn subscribers(&self, topic: &[u8]) -> usize {
        let here = read(&self.local).all(false).get(topic).map_or(0, BTreeMap::len);
        let there = self
            .peers_that(PubsubPeer::is_reachable)
            .iter()
            .map(|peer| peer.subscribers_of(topic))
            .sum::<usize>();
        here + there
    }

    fn subscribe(
        &self,
        number: u64,
        inbox: &Arc<Inbox>,
        pattern: bool,
        name: &[u8],
    ) -> Result<(), SubscribeError> {
        check_name(name)?;
        let weight = weight(pattern, name);
        self.evict_for_subscription(inbox, weight)?;
        let mut local = write(&self.local);
        let inboxes = local.entry(pattern, name)?;
        inboxes.insert(number, Arc::clone(inbox));
        self.announce_count(pattern, name, inboxes.len());
        drop(local);
        self.weight.fetch_add(weight, Relaxed);
        inbox.add_weight(weight.cast_signed());
        Ok(())
    }

    /// Cuts off the heaviest subscriber if there is no room for a subscription of `requester`.
    fn evict_for_subscription(
        &self,
        requester: &Inbox,
        weight: usize,
    ) -> Result<(), SubscribeError> {
        let limit = WEIGHT_LIMIT.min(self.memory.reserved_for_clients() / 2);
        let own = requester.weight().ok_or(SubscribeError::TooMany)? + weight;
        if self.weight.load(Relaxed) + weight <= limit {
            return Ok(());
        }
        let inboxes: Vec<_> = self.subscribers.lock().values().cloned().collect();
        let weighed = inboxes.iter().filter_map(|inbox| Some((inbox.weight()?, inbox)));
        if weighed.clone().map(|(weight, _)| weight).sum::<usize>() + weight <= limit {
            return Ok(());
        }
        let heaviest = weighed.max_by_key(|(weight, _)| *weight).filter(|(most, _)| *most > own);
        heaviest.map(|(_, inbox)| inbox.cut_off()).ok_or(SubscribeError::TooMany)
    }

    fn unsubscribe(&self, number: u64, inbox: &Inbox, pattern: bool, name: &[u8]) {
        let weight = weight(pattern, name);
        self.weight.fetch_sub(weight, Relaxed);
        inbox.add_weight(-weight.cast_signed());
        let mut local = write(&self.local);
        let Some(inboxes) = local.get_mut(pattern, name) else { return };
        inboxes.remove(&number);
        let left = inboxes.len();
        if left == 0 {
            local.remove(pattern, name);
        }
        self.announce_count(pattern, name, left);
    }

    /// Tells all peers the number of this node's subscribers. The caller holds the lock of `local`,
    /// so that the numbers arrive in their order.
    fn announce_count(&self, pattern: bool, name: &[u8], count: usize) {
        let peers = self.peers.read();
        if !peers.is_empty() {
            let frame = subscribers_frame(pattern, name, count);
            peers.iter().for_each(|peer| peer.push(ItemKind::Control, frame.clone()));
            self.mesh.schedule_flush();
        }
    }

    /// Ends all subscribers, because the node has ended.
    pub(crate) fn end(&self) {
        self.reroute(BTreeMap::clear);
        // Take the inboxes out of the lock first: a waker may run user code, which may use topics.
        let inboxes = std::mem::take(&mut *self.subscribers.lock());
        inboxes.values().for_each(|inbox| inbox.end());
    }

    /// Registers a subscriber, and returns its number.
    fn register(&self, inbox: &Arc<Inbox>) -> u64 {
        let number = self.latest.fetch_add(1, Relaxed);
        self.subscribers.lock().insert(number, Arc::clone(inbox));
        // If the node has already stopped, nothing else will close this inbox.
        if self.mesh.has_ended() {
            inbox.end();
        }
        number
    }

    // Peers: routes, incoming frames and background work

    /// Routes messages along the [`paths`](tombolo_core::Liveness::paths) of the failure detector.
    /// `remote` are the processes in other sites.
    pub(crate) fn set_paths(
        &self,
        paths: impl Iterator<Item = Vec<Incarnation>>,
        remote: &BTreeSet<Incarnation>,
    ) {
        let route = |path: Vec<Incarnation>| {
            let link = self.mesh.link(*path.get(1)?)?;
            let process = *path.last()?;
            let hops = path.iter().map(|hop| hop.0).collect();
            Some((process.0, PeerRoute { link, path: hops, is_remote: remote.contains(&process) }))
        };
        // A link may have ended before the failure detector knows. New paths follow in a moment.
        // The old routes stay until then, because a message without a route cuts off subscribers.
        let Some(found) = paths.map(route).collect::<Option<BTreeMap<_, _>>>() else { return };
        self.reroute(|routes| {
            if !self.mesh.has_ended() {
                *routes = found;
            }
        });
    }

    /// Makes subscriptions wait for none of the peers that writers skip.
    pub(crate) fn set_skipped(&self, skipped: &BTreeSet<Incarnation>) {
        let peers = self.peers.read().clone();
        peers.iter().for_each(|it| it.set_skipped(skipped.contains(&Incarnation(it.process))));
    }

    /// Applies `change` to the routes, and gives each process its route.
    fn reroute(&self, change: impl FnOnce(&mut BTreeMap<u64, PeerRoute>)) {
        let local = read(&self.local);
        let mut routes = self.routes.lock();
        change(&mut routes);
        routes.keys().for_each(|process| self.add_peer(&local, *process));
        let peers = self.peers.read().clone();
        peers.iter().for_each(|peer| peer.set_route(routes.get(&peer.process).cloned()));
        self.maintenance_needed.notify_one();
        self.mesh.schedule_flush();
    }

    fn peer(&self, process: u64) -> Option<Arc<PubsubPeer>> {
        self.peers.read().iter().find(|peer| peer.process == process).map(Arc::clone)
    }

    /// Returns true if messages can travel between this node and a process.
    pub(crate) fn reaches(&self, process: u64) -> bool {
        self.peer(process).is_some_and(|peer| peer.is_reachable())
    }

    /// Makes a process a peer, unless it is one. `local` stays locked until it is listed, so that
    /// it misses no change of a subscription.
    fn add_peer(&self, local: &SubscriptionIndex<Inboxes>, process: u64) {
        let mut forgotten = self.forgotten.lock();
        if self.peer(process).is_some() || self.peers.read().len() >= MAX_PEERS {
            return;
        }
        let before = forgotten.remove(&process);
        let peer = PubsubPeer::new(
            process,
            before.unwrap_or_default(),
            &self.memory,
            &self.maintenance_needed,
        );
        if before.is_some() {
            peer.push(ItemKind::Restart, Bytes::new());
        }
        announce_all(local, &peer);
        self.peers.write().push(Arc::new(peer));
    }

    /// Takes in an envelope that has arrived on `link`. `None` if the frame is malformed, or no
    /// envelope.
    pub(crate) fn on_frame(&self, link: &Link, frame: &Frame<'_>) -> Option<()> {
        let Frame::Published { topic, message } = frame else { return None };
        let header: EnvelopeHeader<'_> =
            postcard::from_bytes(topic.strip_prefix(ENVELOPE_PREFIX)?).ok()?;
        let here = header.path.iter().position(|process| *process == self.me)?;
        // This also refuses a path with a circle.
        header.path[..here].last().filter(|from| **from == link.incarnation().0)?;
        let Some(next) = header.path.get(here + 1) else {
            return self.on_step(header.path[0], header.step, message);
        };
        // The sender repeats what a relay drops.
        let Some(onward) = self.mesh.link(Incarnation(*next)) else { return Some(()) };
        if !matches!(header.step, StreamStep::Early { .. }) {
            onward.publish(header.packet(message));
            self.mesh.schedule_flush();
        } else if outbox::free_bytes(&onward) > 0 {
            outbox::send_early_copy(&onward, &header, message);
            onward.flush_control();
        }
        Some(())
    }

    fn on_step(&self, from: u64, step: StreamStep, bytes: &[u8]) -> Option<()> {
        if let StreamStep::Early { number, after } = step {
            self.early_copies.offer(EarlyCopy { from, after, number, bytes: bytes.to_vec() });
            return Some(());
        }
        let mut taken = Some(());
        // A step may arrive before the gossip about its sender. The sender then repeats the step.
        if let Some(peer) = self.peer(from) {
            peer.on_step(step, bytes, |kind| taken = self.on_item(&peer, kind, bytes));
        }
        taken
    }

    fn on_item(&self, peer: &PubsubPeer, kind: ItemKind, bytes: &[u8]) -> Option<()> {
        match kind {
            ItemKind::Message | ItemKind::Control => {
                let frame = tombolo_wire::decode_frame(bytes.get(LENGTH_BYTES..)?);
                self.on_item_frame(peer, &frame.ok()?)?;
            }
            ItemKind::Gap { pattern } => self.interrupt_one(pattern, bytes),
            ItemKind::Restart => {
                peer.forget_subscribers();
                announce_all(&read(&self.local), peer);
                // The answers to earlier pings may be among the dropped items.
                peer.ping();
                self.interrupt(b"");
            }
        }
        Some(())
    }

    fn on_item_frame(&self, peer: &PubsubPeer, frame: &Frame<'_>) -> Option<()> {
        match frame {
            Frame::Published { topic, message } => {
                self.deliver(topic, message, Some(peer.process));
            }
            Frame::Subscribers(update) => peer.on_subscribers(*update),
            Frame::Ping { sent } => peer.on_ping(*sent),
            Frame::Pong { sent } => peer.on_pong(*sent),
            _ => return None,
        }
        Some(())
    }

    /// Waits until this node and the [awaited](crate::pubsub::peer) peers in `scope` know each
    /// other's subscriptions.
    async fn settled(&self, scope: PeerScope) {
        let _waiter = Arc::clone(&self.waiters);
        // The other peers get the subscriptions at once too, ahead of the caller's next writes.
        self.peers_that(PubsubPeer::is_reachable)
            .iter()
            .filter(|peer| !peer.is_awaited(scope))
            .for_each(|peer| peer.expedite());
        let mut pinged = BTreeSet::new();
        loop {
            // Further processes may have come into reach during the previous round.
            let mut peers = self.peers.read().clone();
            peers.retain(|peer| peer.is_awaited(scope) && pinged.insert(peer.process));
            if peers.is_empty() {
                return;
            }
            self.wait_began.notify_one();
            let pings: Vec<u64> = peers.iter().map(|peer| peer.ping()).collect();
            for (peer, number) in peers.iter().zip(pings) {
                peer.wait_for_pong(number, scope, self.probe_timeout).await;
            }
        }
    }

    /// Waits for the subscriptions that the peers have confirmed without this node, because this
    /// node was not running. The next messages that are published here then find them.
    pub(crate) async fn learn_subscriptions(&self) {
        let _ = timer::timeout(SUBSCRIPTION_SYNC_TIMEOUT, self.settled(PeerScope::AllSites)).await;
    }

    /// Returns true while a caller waits for peers. The failure detector must then probe them.
    pub(crate) fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }

    /// Resolves when a caller has begun to wait for peers since the previous call.
    pub(crate) async fn wait_began(&self) {
        self.wait_began.notified().await;
    }

    /// Returns true while subscribers in reach lack messages of this node.
    pub(crate) fn is_delivering(&self) -> bool {
        self.peers.read().iter().any(|peer| peer.outbox.lock().is_delivering())
    }

    /// Returns the bytes of the messages that wait for the slowest peer. The others share them.
    pub(crate) fn waiting(&self) -> usize {
        self.peers.read().iter().map(|peer| peer.outbox.lock().message_bytes()).max().unwrap_or(0)
    }

    /// Does the background work of the streams while the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.maintain_streams(), self.apply_early_copies());
    }

    async fn apply_early_copies(&self) {
        loop {
            for EarlyCopy { from, after, number, bytes } in self.early_copies.take().await {
                let Some(peer) = self.peer(from) else { continue };
                // Only a peer that breaks the protocol sends a malformed item, which has no effect.
                let apply = || _ = self.on_item(&peer, ItemKind::Control, &bytes);
                peer.control_order.apply(after, number, apply);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Forgets lost peers, and asks for acknowledgements.
    async fn maintain_streams(&self) {
        loop {
            self.forget(Instant::now());
            let peers = self.peers.read().clone();
            let probed = peers.into_iter().filter(|peer| peer.outbox.lock().probe()).count();
            self.mesh.flush_control();
            self.mesh.schedule_flush();
            timer::sleep(PUBSUB_TICK).await;
            if probed == 0 {
                let _ = timer::timeout(PUBSUB_PEER_EXPIRY / 20, self.maintenance_needed.notified())
                    .await;
            }
        }
    }

    /// Frees the memory of the peers that are [given up](PubsubPeer::try_forget).
    pub(crate) fn forget(&self, now: Instant) {
        let routes = self.routes.lock();
        let mut forgotten = self.forgotten.lock();
        let mut removed = Vec::new();
        self.peers.write().retain(|peer| {
            let Some(position) = peer.try_forget(now) else { return true };
            forgotten.insert(peer.process, position);
            removed.push(peer.process);
            false
        });
        drop((forgotten, routes));
        removed.iter().for_each(|process| self.end_source(*process, true));
        if !removed.is_empty() {
            // A process that is still in reach gets new streams.
            self.reroute(|_| {});
        }
    }
}

fn subscribers_frame(pattern: bool, name: &[u8], count: usize) -> Bytes {
    let subscribers = Subscribers { name, pattern, count: count as u64 };
    frame(|out| tombolo_wire::encode_subscribers(out, subscribers))
}

/// Returns false if no topic that begins with `prefix` matches the pattern.
fn may_match_prefix(pattern: &[u8], prefix: &[u8]) -> bool {
    let literal = pattern.iter().take_while(|byte| !b"*?[\\".contains(byte));
    literal.zip(prefix).all(|(ours, theirs)| ours == theirs)
}

/// Returns the inboxes that a gap in these subscriptions concerns.
fn inboxes_of<'a>(names: impl Iterator<Item = (&'a Arc<[u8]>, &'a Inboxes)>) -> Inboxes {
    let concerned = names.filter(|(name, _)| !name.starts_with(INTERNAL_PREFIX));
    concerned.flat_map(|(_, inboxes)| inboxes.clone()).collect()
}

/// Cuts subscribers off. The caller must not hold the lock of the index, because they are woken.
fn interrupt_all(inboxes: &Inboxes) {
    let count = inboxes.values().filter(|inbox| !inbox.is_cut_off()).count();
    inboxes.values().for_each(|inbox| inbox.interrupt());
    if count > 0 {
        tracing::warn!(
            count,
            "closing subscriptions, because they may have missed messages; the subscribers must \
             subscribe again"
        );
    }
}

// MERGED: The topics of this node among those of the others: links, arriving frames, and upkeep.

/// Tells a peer of all subscriptions.
fn announce_all(local: &SubscriptionIndex<Inboxes>, peer: &PubsubPeer) {
    for pattern in [false, true] {
        for (name, inboxes) in local.all(pattern) {
            peer.push(ItemKind::Control, subscribers_frame(pattern, name, inboxes.len()));
        }
    }
}
