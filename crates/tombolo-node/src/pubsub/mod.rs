//! Pub/Sub across the cluster: a message that is published on one node is delivered to the
//! subscribers of its topic on all reachable nodes. A *topic* is what Redis calls a channel.
//!
//! Suppose that a client subscribes to `news` on node A, and another client publishes on node B:
//!
//! 1. A adds the subscriber's [`Inbox`] to its index, and tells all peers that `news` now has one
//!    subscriber on A.
//! 2. B looks up `news` in its copy of each peer's subscriber counts. So B sends the message only
//!    to A, and can tell the publisher the number of receivers.
//! 3. A puts the message into the inbox, from which the [`Subscriber`] reads it.
//!
//! Each process has a reliable, ordered *stream* to every other process (see [`peer`]). A stream
//! carries numbered *items*: messages, changes of subscriptions, pings and pongs. It uses a TCP
//! connection of the link that is reserved for Pub/Sub, so it never delays replication. If A and B
//! have no link, other nodes relay the stream.
//!
//! Invariant: a subscriber never misses a message silently. Every queue is bounded, so a message
//! may have to be dropped, for example during a partition. B then sends a *gap* for `news` instead,
//! a notice that a message was dropped. A *cuts off* the subscribers of `news`: their subscriptions
//! end, so they know that they must subscribe again and reload their data.

mod index;
mod peer;
mod subscriber;

pub use index::SubscribeError;
pub use subscriber::{LocalTopics, Published, Subscriber};

use crate::memory::Memory;
use crate::timeouts::{PUBSUB_PEER_EXPIRY, PUBSUB_TICK, SUBSCRIPTION_SYNC_TIMEOUT};
use crate::transport::Mesh;
use crate::transport::link::Link;
use bytes::Bytes;
use index::{SubscriptionIndex, WEIGHT_LIMIT, check_name, read, weight, write};
use parking_lot::{Mutex, RwLock};
use peer::{
    ENVELOPE_PREFIX, EarlyCopy, EarlyQueue, EnvelopeHeader, ItemKind, PeerRoute, PeerScope,
    PubsubPeer, StreamPosition, StreamStep, frame,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use subscriber::Inbox;
use tokio::sync::Notify;
use tokio::time::Instant;
use tombolo_core::{Incarnation, Liveness};
use tombolo_io::timer;
use tombolo_wire::{Frame, LENGTH_BYTES, MAX_RECORD, Subscribers};

/// Upper limit on the bytes of messages that wait for one peer. A node with little memory has a
/// lower limit.
const WAITING_LIMIT: usize = 32 << 20;

/// Prefix of the topics that Tombolo's server uses internally. Their messages are only signals, so
/// their subscribers are not disconnected when a message is lost.
const INTERNAL_PREFIX: &[u8] = b"\0tombolo:";

/// Largest number of other processes for which a node keeps Pub/Sub state.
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

/// The inboxes of the subscribers of one topic or pattern, by subscriber number.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

/// The Pub/Sub state of a node: its own subscriptions, and those of its peers.
///
/// Lock order: a peer's `incoming`, its `control_order`, `local`, `routes`, `forgotten`, `peers`, a
/// peer's `outbox`, and last the queue of a link or an inbox.
pub(crate) struct Topics {
    /// The incarnation of this process.
    me: u64,
    mesh: Arc<Mesh>,
    memory: Arc<Memory>,
    /// Sum of the [weights](weight) of the subscriptions on this node. A weight is a subscription's
    /// cost in memory and in pattern matching, and the sum has a limit.
    weight: AtomicUsize,
    /// The subscriptions on this node.
    local: RwLock<SubscriptionIndex<Inboxes>>,
    /// The route to each reachable process, as the failure detector has last reported it.
    routes: Mutex<BTreeMap<u64, PeerRoute>>,
    /// For each former peer whose Pub/Sub state was freed: the numbers of the next items to send
    /// and to receive, so that the numbering continues if the peer returns. As in a version vector,
    /// each process keeps a small entry for ever.
    forgotten: Mutex<BTreeMap<u64, StreamPosition>>,
    peers: RwLock<Vec<Arc<PubsubPeer>>>,
    /// The [early copies](EarlyCopy) that have arrived, and wait to be applied. An early copy is a
    /// duplicate of a subscription, ping or pong that a peer has sent ahead of its backlog of
    /// messages.
    early_copies: EarlyQueue,
    /// Wakes [`Topics::maintain_streams`] when a route changes, or an empty outbox gets an item.
    maintenance_needed: Arc<Notify>,
    /// Time after which a peer that has not replied to a ping counts as unresponsive.
    probe_timeout: Duration,
    /// Counts the running calls of [`Topics::settled`], which wait for peers to confirm
    /// subscriptions. Each call owns a clone, so the reference count is the counter.
    waiters: Arc<()>,
    /// Notified when [`Topics::settled`] starts to wait for peers.
    wait_began: Notify,
    /// The inboxes of all subscribers, also of those without a topic.
    subscribers: Mutex<Inboxes>,
    /// The number for the next subscriber.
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

    /// Publishes a message on all nodes, without waiting for the delivery. Returns the number of
    /// subscribers that the message is sent to. If the message must be dropped for a peer, because
    /// the peer is unreachable or its queue is full, that peer's subscribers are not counted.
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

    /// Puts a message into the inboxes of the matching subscribers on this node, and returns their
    /// number. `source` is the publisher's process, unless that is this process.
    fn deliver(&self, topic: &[u8], message: &[u8], source: Option<u64>) -> usize {
        let source = source.filter(|_| !topic.starts_with(INTERNAL_PREFIX));
        let mut receivers = Vec::new();
        read(&self.local).find(topic, |pattern, inboxes| {
            receivers.extend(inboxes.values().map(|inbox| (pattern.cloned(), Arc::clone(inbox))));
        });
        let count = receivers.len();
        let mut shared: Option<[Arc<[u8]>; 2]> = None;
        // Fill the inboxes only after releasing the lock on `local`. Waking a subscriber may run
        // code of the application, which may subscribe and so need that lock.
        for (pattern, inbox) in receivers {
            let [topic, message] = shared.get_or_insert_with(|| [topic.into(), message.into()]);
            let topic = Arc::clone(topic);
            inbox.offer(Published { topic, pattern, message: Arc::clone(message) }, source);
        }
        count
    }

    /// Cuts off the subscribers on this node whose subscriptions may match a topic with this
    /// `prefix`.
    pub(crate) fn interrupt(&self, prefix: &[u8]) {
        let local = read(&self.local);
        let patterns =
            local.all(true).iter().filter(|(pattern, _)| may_match_prefix(pattern, prefix));
        let inboxes = inboxes_of(local.with_prefix(false, prefix).chain(patterns));
        drop(local);
        interrupt_all(&inboxes);
    }

    /// Records that no more messages will come from `process`. If `may_have_lost` is true, its last
    /// messages may not have arrived, so the subscribers that have ever received a message from it
    /// are disconnected.
    pub(crate) fn note_publisher_ended(&self, process: u64, may_have_lost: bool) {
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

    /// Returns the subscribed topics of this node and all reachable nodes, each with its number of
    /// subscribers. If `patterns` is true, returns the subscribed patterns instead.
    pub(crate) fn subscriber_counts(&self, patterns: bool) -> BTreeMap<Arc<[u8]>, usize> {
        self.count(&self.peers_that(PubsubPeer::is_reachable), patterns, b"")
    }

    /// Returns the subscribed topics with this `prefix` on this node and the directly linked nodes.
    /// Each comes with its number of subscribers.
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

    /// Returns the number of subscribers of `topic` on all reachable nodes, not counting patterns.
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

    /// Checks that a new subscription fits into the node's limit on the total weight of
    /// subscriptions. `weight` is the new subscription's cost in memory and in pattern matching,
    /// and `requester` is the inbox of its subscriber.
    ///
    /// If it does not fit, the subscriber with the highest total weight is disconnected to make
    /// space. If no subscriber would be heavier than `requester`, the subscription is refused
    /// instead. So one greedy client cannot keep all others from subscribing.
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
        let heaviest =
            weighed.max_by_key(|(weight, _)| *weight).filter(|(largest, _)| *largest > own);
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

    /// Tells all peers the new number of this node's subscribers of a topic or pattern. The caller
    /// must have locked `local` for writing, so that the updates are sent in order.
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

    /// Routes the streams along the failure detector's [`paths`](tombolo_core::Liveness::paths).
    /// Each path leads from this process to another. `remote` has the processes in other sites.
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

    /// Stops [`Topics::settled`], which waits for peers to confirm subscriptions, from waiting for
    /// the peers that `liveness` finds unresponsive.
    pub(crate) fn skip_unresponsive(&self, liveness: &Liveness) {
        let peers = self.peers.read().clone();
        peers
            .iter()
            .for_each(|it| it.set_skipped(liveness.is_unresponsive(Incarnation(it.process))));
    }

    /// Applies `change` to the routes, and passes each peer its new route.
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

    /// Returns true if there is a route to the process, directly or through other nodes.
    pub(crate) fn reaches(&self, process: u64) -> bool {
        self.peer(process).is_some_and(|peer| peer.is_reachable())
    }

    /// Creates the Pub/Sub state for another process, unless it exists, and queues all of this
    /// node's subscriptions for that process. The caller keeps `local` locked, so that the new peer
    /// misses no change of a subscription.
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

    /// Handles a Pub/Sub frame that has arrived on `link`. Such a frame is an
    /// [envelope](EnvelopeHeader), which lists the processes on its route. If this node is the last
    /// of them, it processes the content. Otherwise it relays the envelope to the next process.
    /// Returns `None` if the frame is not a valid envelope.
    pub(crate) fn on_frame(&self, link: &Link, frame: &Frame<'_>) -> Option<()> {
        let Frame::Published { topic, message } = frame else { return None };
        let header: EnvelopeHeader<'_> =
            postcard::from_bytes(topic.strip_prefix(ENVELOPE_PREFIX)?).ok()?;
        let here = header.path.iter().position(|process| *process == self.me)?;
        // The previous hop must be the peer of `link`. This also stops an envelope whose path has a
        // cycle, because `here` is the first occurrence of this process.
        header.path[..here].last().filter(|from| **from == link.incarnation().0)?;
        let Some(next) = header.path.get(here + 1) else {
            return self.on_step(header.path[0], header.step, message);
        };
        // Without a link to the next hop, drop the envelope. The sender will retransmit it.
        let Some(onward) = self.mesh.link(Incarnation(*next)) else { return Some(()) };
        if !matches!(header.step, StreamStep::Early { .. }) {
            onward.publish(header.packet(message));
            self.mesh.schedule_flush();
        } else if peer::free_bytes(&onward) > 0 {
            peer::send_early_copy(&onward, &header, message);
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
        // A frame may arrive before the gossip from which this node learns of its sender. The frame
        // is dropped then, and the sender retransmits it.
        if let Some(peer) = self.peer(from) {
            peer.on_step(step, bytes, |kind| taken = self.on_item(&peer, kind, bytes));
        }
        taken
    }

    /// Handles one item of the ordered stream from `peer`, such as a published message or a change
    /// of a subscription. Returns `None` if the item is malformed.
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
                // The peer has dropped the items that it had queued for this node, which may
                // include pongs that a subscriber here waits for. The pong to a new ping answers
                // all earlier pings too.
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

    /// Waits until this node and the peers in `scope` know each other's subscriptions. The module
    /// [`peer`] explains which peers are not waited for.
    async fn settled(&self, scope: PeerScope) {
        let _waiter = Arc::clone(&self.waiters);
        // Some peers are not waited for, such as those in other sites. Still send them the
        // subscriptions right now, so that the subscriptions leave before the caller's next writes.
        self.peers_that(PubsubPeer::is_reachable)
            .iter()
            .filter(|peer| !peer.is_awaited(scope))
            .for_each(|peer| peer.expedite());
        let mut pinged = BTreeSet::new();
        loop {
            // Further processes may have become reachable during the previous iteration.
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

    /// Waits until this node knows its peers' subscriptions, for at most
    /// [`SUBSCRIPTION_SYNC_TIMEOUT`].
    ///
    /// Call this after the process has started, or was suspended. Meanwhile the peers have
    /// confirmed subscriptions to their clients without waiting for this node. The next message
    /// from this node must reach those subscribers too.
    pub(crate) async fn learn_subscriptions(&self) {
        let _ = timer::timeout(SUBSCRIPTION_SYNC_TIMEOUT, self.settled(PeerScope::AllSites)).await;
    }

    /// Returns true while a call of [`Topics::settled`] waits for peers to confirm subscriptions.
    /// The failure detector must then send extra pings, so that an unresponsive peer is soon
    /// noticed and skipped.
    pub(crate) fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }

    /// Resolves when a call of [`Topics::settled`] begins to wait for peers. Resolves at once if
    /// that has happened since this method last resolved.
    pub(crate) async fn wait_began(&self) {
        self.wait_began.notified().await;
    }

    /// Returns true while a reachable peer has yet to acknowledge a published message from this
    /// node, or a notice that a message was dropped (a *gap*).
    pub(crate) fn is_delivering(&self) -> bool {
        self.peers.read().iter().any(|peer| peer.outbox.lock().is_delivering())
    }

    /// Returns the bytes of the messages that wait for the slowest peer. That approximates their
    /// total memory, because the outboxes share one copy of each message.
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

    /// Regularly frees the state of peers that have long been unreachable, and asks the other peers
    /// to acknowledge the items that were sent to them. Never returns.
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

    /// Frees the state of the peers that have long been unreachable, or have too large a backlog
    /// (see [`PubsubPeer::try_forget`]). Disconnects the subscribers that have received messages
    /// from those peers, because they may miss further ones.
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
        removed.iter().for_each(|process| self.note_publisher_ended(*process, true));
        if !removed.is_empty() {
            // A process whose state was freed because of its backlog may still be reachable.
            // Rerouting creates fresh state for it.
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

/// Returns the inboxes of these subscriptions, except those of internal topics.
fn inboxes_of<'a>(names: impl Iterator<Item = (&'a Arc<[u8]>, &'a Inboxes)>) -> Inboxes {
    let concerned = names.filter(|(name, _)| !name.starts_with(INTERNAL_PREFIX));
    concerned.flat_map(|(_, inboxes)| inboxes.clone()).collect()
}

/// Cuts off the subscribers, because they may have missed a message. The caller must not have
/// locked the index, because waking a subscriber may run code of the application.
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

/// Queues the subscriber counts of all topics and patterns on this node for `peer`.
fn announce_all(local: &SubscriptionIndex<Inboxes>, peer: &PubsubPeer) {
    for pattern in [false, true] {
        for (name, inboxes) in local.all(pattern) {
            peer.push(ItemKind::Control, subscribers_frame(pattern, name, inboxes.len()));
        }
    }
}
