//! The Pub/Sub state for one other process: its subscriptions, and the streams in both directions.
//!
//! # Streams
//!
//! A *stream* is the reliable, ordered channel from one process to another. TCP alone does not make
//! delivery reliable. Suppose that node A sends messages to node C through node B. B may crash, its
//! queue may overflow, or A may get a direct link to C, while messages are in flight.
//!
//! So a stream uses [go-back-N](https://en.wikipedia.org/wiki/Go-Back-N_ARQ) from end to end. It
//! consists of numbered *items*, such as messages and changes of subscriptions ([`ItemKind`]). A
//! keeps each item in its [`Outbox`] until C acknowledges it. C accepts only the next item in
//! order. While acknowledgements are missing, A sends probes. If C's reply shows a loss, or if the
//! route changes, A starts a new *attempt* at the first unacknowledged item.
//!
//! Each protocol message of a stream (an item, a probe or an acknowledgement) is a *step*, and is
//! sent in an *envelope* that lists its route. If A must drop a published message, it queues a
//! *gap* item instead, which makes C disconnect the subscribers of that message.
//!
//! # Confirming a subscription
//!
//! A node sends a message only to the peers that it knows to have subscribers. Suppose that a
//! client subscribes on node A, and another client then publishes on node B. B must know the
//! subscription by then. So A sends B a ping behind the subscription, and confirms the subscription
//! to the client when B's pong arrives.
//!
//! If A waited for every peer, one suspended machine or one distant site would delay all
//! subscriptions. A therefore leaves out some peers, as a write does when it waits for
//! acknowledgements:
//!
//! - A does not wait for a peer in another site.
//! - A does not wait for a *skipped* peer: one that the [failure detector](tombolo_core::Liveness)
//!   finds unresponsive. Unlike a write, A does wait for a peer whose link keeps breaking: a sync
//!   repairs a missed write, but nothing repairs a missed message.
//! - The failure detector cannot probe a peer that A reaches only through other nodes. A stops
//!   waiting for such a peer once a pong is later than the probe timeout, and waits again after the
//!   next pong.
//!
//! Invariant: a peer that was not waited for still gets the subscription before every message that
//! is published on A afterwards, because both are items of one stream. So if a client on A
//! subscribes to `replies` and then publishes a request, the reply always finds that subscriber.
//!
//! # Early copies
//!
//! Suppose that node B has published 30 MB for a subscriber on node A, over a link of 20 Mbit/s. A
//! client subscribes on A, so A sends B the subscription and a ping. B's pong is an item of the
//! same stream as the 30 MB, and would keep the client waiting for 12 s.
//!
//! Subscriptions, pings and pongs are called *control items*. To avoid such a wait, a node sends a
//! duplicate of each, its *early copy*, on the link's control connection, which has no backlog. The
//! items also stay in the stream, which retransmits what is lost. The receiver applies whichever
//! copy comes first. Each early copy names the control item before it, and is ignored unless that
//! item has been applied.
//!
//! Invariant: the control items of a stream are applied once and in order, and never after a later
//! message. So a pong proves that all earlier subscriptions are known.

use super::index::{SubscriptionIndex, WEIGHT_LIMIT, read, write};
use crate::memory::{Account, Memory};
use crate::timeouts::PUBSUB_PEER_EXPIRY;
use crate::transport::link::Link;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tombolo_io::timer;
use tombolo_wire::Subscribers;

/// Bytes of items that may be sent but unacknowledged. This also bounds what a relay has to buffer.
const WINDOW: usize = 4 << 20;

/// Maximum bytes of early copies (duplicates of subscriptions, pings and pongs that bypass the
/// backlog of messages) in the queue of a control connection. The limit keeps a flood of
/// subscriptions from delaying the heartbeats on that connection.
const MAX_BURST: usize = 64 << 10;

/// Maximum bytes of received early copies that wait to be applied. Further copies are dropped. That
/// is harmless, because each is only a faster duplicate of an item in the stream.
const MAX_QUEUED: usize = 4 << 20;

/// Pub/Sub traffic between nodes is wrapped in `Published` frames, called *envelopes*. The topic of
/// such a frame is this prefix, followed by the encoded [`EnvelopeHeader`].
pub(super) const ENVELOPE_PREFIX: &[u8] = b"\0tombolo:>";

/// Returns the frame that `encode` writes.
pub(super) fn frame(encode: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    bytes.into_boxed_slice().into()
}

/// The numbers of the next item to send to a peer, and of the next item to receive from it. When a
/// peer's state is freed, only this is kept, so that the numbering continues if the peer returns.
#[derive(Clone, Copy, Default)]
pub(super) struct StreamPosition {
    sent: u64,
    received: u64,
}

/// The receiving end of a stream.
struct IncomingStream {
    received: u64,
    /// Size of the items since the last acknowledgement.
    unacknowledged: usize,
}

/// The Pub/Sub state for one other process: its subscriptions, and the streams to and from it. The
/// process is reachable, or was reachable within [`PUBSUB_PEER_EXPIRY`].
pub(super) struct PubsubPeer {
    pub(super) process: u64,
    /// The receiving end of the stream from the peer, or `None` once the peer's state has been
    /// given up. It stays locked while an item is delivered, because after a change of route two
    /// links may bring items at once.
    incoming: Mutex<Option<IncomingStream>>,
    pub(super) control_order: ControlOrder,
    /// Number of the peer's subscribers for each topic and pattern.
    index: RwLock<SubscriptionIndex<usize>>,
    /// Counts the memory of `index` against the node's limit.
    account: Account,
    pub(super) outbox: Mutex<Outbox>,
    contact: watch::Sender<PeerContact>,
    /// Wakes the task that requests acknowledgements.
    maintenance_needed: Arc<Notify>,
}

impl PubsubPeer {
    pub(super) fn new(
        process: u64,
        at: StreamPosition,
        memory: &Arc<Memory>,
        maintenance_needed: &Arc<Notify>,
    ) -> PubsubPeer {
        PubsubPeer {
            process,
            incoming: Mutex::new(Some(IncomingStream { received: at.received, unacknowledged: 0 })),
            control_order: ControlOrder::starting_at(at.received),
            index: RwLock::default(),
            account: Account::of_peers(memory),
            outbox: Mutex::new(Outbox::starting_at(at.sent)),
            contact: watch::Sender::new(PeerContact::new()),
            maintenance_needed: Arc::clone(maintenance_needed),
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.contact.borrow().lost.is_none()
    }

    /// Returns true if the peer has a direct link with this node, and its subscriptions are
    /// current.
    pub(super) fn is_linked(&self) -> bool {
        let is_direct = self.outbox.lock().route().is_some_and(|route| route.path.len() == 2);
        let contact = self.contact.borrow();
        is_direct && contact.has_replied(contact.returned)
    }

    /// Sets the route, or `None` if the peer is unreachable. If a peer with subscriptions becomes
    /// reachable again, it is pinged, because its subscriptions may have changed.
    pub(super) fn set_route(&self, route: Option<PeerRoute>) {
        match (self.is_reachable(), &route) {
            (true, None) => self.contact.send_modify(|it| it.lost = Some(Instant::now())),
            (false, Some(_)) => {
                let has_subscriptions = read(&self.index).weight > 0;
                let returned = if has_subscriptions { self.ping() } else { 0 };
                self.contact.send_modify(|it| {
                    it.lost = None;
                    it.returned = returned;
                });
            }
            _ => {}
        }
        if let Some(route) = &route {
            self.contact.send_modify(|it| {
                it.is_remote = route.is_remote;
                it.is_indirect = route.path.len() > 2;
            });
        }
        self.outbox.lock().set_route(route);
    }

    /// Records whether the peer is *skipped*: subscriptions do not wait for an unresponsive peer.
    pub(super) fn set_skipped(&self, is_skipped: bool) {
        let has_changed = self
            .contact
            .send_if_modified(|it| std::mem::replace(&mut it.is_skipped, is_skipped) != is_skipped);
        // Ping the peer, so that a pong is outstanding. Suppose that the peer is suspended, and its
        // link later times out. For a moment the peer then seems reachable through other nodes, and
        // subscriptions would wait for it again. But this ping is overdue by then, which ends their
        // wait at once.
        if has_changed && is_skipped {
            self.ping();
        }
    }

    /// Returns true if a subscription that waits for the peers in `scope` must wait for this peer's
    /// confirmation.
    pub(super) fn is_awaited(&self, scope: PeerScope) -> bool {
        self.contact.borrow().is_awaited(scope)
    }

    /// Gives up on the peer if it has been unreachable for [`PUBSUB_PEER_EXPIRY`], or if too many
    /// changes of subscriptions wait for it. Then ends the streams in both directions, and returns
    /// their next item numbers. Returns `None` if the peer is kept.
    pub(super) fn try_forget(&self, now: Instant) -> Option<StreamPosition> {
        let is_gone = self.contact.borrow().lost.is_some_and(|at| at + PUBSUB_PEER_EXPIRY <= now);
        if !is_gone && self.outbox.lock().other_bytes() <= WEIGHT_LIMIT {
            return None;
        }
        // Waiting for this lock would break the lock order. The maintenance task tries again later.
        let received = self.incoming.try_lock()?.take()?.received;
        self.set_route(None);
        Some(StreamPosition { sent: self.outbox.lock().next(), received })
    }

    /// Locks the outbox in order to add items. If it is empty, this wakes the maintenance task,
    /// which will request their acknowledgement.
    fn lock_outbox_for_push(&self) -> MutexGuard<'_, Outbox> {
        let outbox = self.outbox.lock();
        if outbox.is_empty() {
            self.maintenance_needed.notify_one();
        }
        outbox
    }

    pub(super) fn push(&self, kind: ItemKind, bytes: Bytes) {
        self.lock_outbox_for_push().push(kind, bytes);
    }

    /// Sends a message to the peer's subscribers of `topic`, and returns their number. `frame`
    /// encodes the message, and is called only if there are subscribers.
    ///
    /// If the peer is unreachable, or `limit` bytes already wait for it, the message is dropped and
    /// this returns 0. A *gap* is queued instead, which makes the peer disconnect the message's
    /// subscribers. The message is also dropped if gaps are already queued for all those
    /// subscribers.
    pub(super) fn publish(
        &self,
        topic: &[u8],
        limit: usize,
        frame: impl FnOnce() -> Bytes,
    ) -> usize {
        let mut count: usize = 0;
        let mut patterns = Vec::new();
        read(&self.index).find(topic, |pattern, there| {
            count = count.saturating_add(*there);
            patterns.push(pattern.cloned());
        });
        if count == 0 {
            return 0;
        }
        let subscriptions = patterns.iter().map(|pattern| -> Subscription {
            (pattern.is_some(), Bytes::copy_from_slice(pattern.as_deref().unwrap_or(topic)))
        });
        let frame = frame();
        let mut outbox = self.lock_outbox_for_push();
        let gaps = outbox.gaps();
        let is_pointless = !gaps.is_empty() && subscriptions.clone().all(|it| gaps.contains(&it));
        if outbox.has_capacity(limit) && !is_pointless {
            outbox.push(ItemKind::Message, frame);
            return count;
        }
        subscriptions.for_each(|subscription| outbox.push_gap(subscription));
        0
    }

    /// Handles one protocol message of the peer: an item, a probe or an acknowledgement. Calls
    /// `deliver` if it is the next item in order. An item out of order is dropped, and the sender
    /// retransmits it. Sends an acknowledgement after a probe, and after enough bytes of items.
    pub(super) fn on_step(&self, step: StreamStep, bytes: &[u8], deliver: impl FnOnce(ItemKind)) {
        let Some(incoming) = &mut *self.incoming.lock() else { return };
        let failed = match step {
            StreamStep::Ack { received, failed } => {
                self.outbox.lock().on_ack(received, failed);
                return self.flush();
            }
            StreamStep::Early { .. } => unreachable!("early copies have a queue of their own"),
            StreamStep::Probe { sent, attempt } => (incoming.received < sent).then_some(attempt),
            StreamStep::Item { number, kind } => {
                let skips = kind == ItemKind::Restart && number > incoming.received;
                if number != incoming.received && !skips {
                    return;
                }
                match kind {
                    ItemKind::Message | ItemKind::Gap { .. } => deliver(kind),
                    ItemKind::Control | ItemKind::Restart => {
                        self.control_order.apply(0, number, || deliver(kind));
                    }
                }
                incoming.received = number.saturating_add(1);
                incoming.unacknowledged += size(bytes);
                if incoming.unacknowledged < WINDOW / 16 {
                    return;
                }
                None
            }
        };
        incoming.unacknowledged = 0;
        self.outbox.lock().send(StreamStep::Ack { received: incoming.received, failed }, &[]);
        self.flush();
    }

    fn flush(&self) {
        let link = self.outbox.lock().route().map(|route| Arc::clone(&route.link));
        let Some(link) = link else { return };
        if link.control().waiting() > 0 {
            link.flush_control();
        }
        link.flush_topics();
    }

    /// Sends the queued subscriptions and pings at once, [ahead](self#early-copies) of any backlog.
    pub(super) fn expedite(&self) {
        self.outbox.lock().expedite();
        self.flush();
    }

    /// Returns true if the peer's patterns can be matched against `topic` without exceeding the
    /// limit on matching work.
    pub(super) fn can_match(&self, topic: &[u8]) -> bool {
        read(&self.index).can_match(topic)
    }

    /// Returns the number of the peer's subscribers of `topic`, not counting patterns.
    pub(super) fn subscribers_of(&self, topic: &[u8]) -> usize {
        read(&self.index).all(false).get(topic).copied().unwrap_or(0)
    }

    /// Adds the peer's subscriber counts to `all`, for the topics or patterns with this `prefix`.
    pub(super) fn add_counts_to(
        &self,
        patterns: bool,
        prefix: &[u8],
        all: &mut BTreeMap<Arc<[u8]>, usize>,
    ) {
        for (name, count) in read(&self.index).with_prefix(patterns, prefix) {
            *all.entry(Arc::clone(name)).or_default() += count;
        }
    }

    /// Records the peer's subscriber count for a topic or pattern. The peer enforces the same
    /// limits, so only a peer that breaks the protocol exceeds them. The excess names are ignored.
    pub(super) fn on_subscribers(&self, update: Subscribers<'_>) {
        let mut index = write(&self.index);
        if update.count == 0 {
            index.remove(update.pattern, update.name);
        } else if let Ok(count) = index.entry(update.pattern, update.name) {
            *count = usize::try_from(update.count).unwrap_or(usize::MAX);
        }
        let weight = index.weight;
        drop(index);
        let _ = self.account.set_usage(weight);
    }

    pub(super) fn forget_subscribers(&self) {
        *write(&self.index) = SubscriptionIndex::default();
        let _ = self.account.set_usage(0);
    }

    /// Pings the peer, and returns the ping's number. The pong confirms that the peer has processed
    /// all subscriptions that were sent before.
    pub(super) fn ping(&self) -> u64 {
        let mut outbox = self.lock_outbox_for_push();
        let number = outbox.next() + 1;
        outbox.push(ItemKind::Control, frame(|out| tombolo_wire::encode_ping(out, number)));
        drop(outbox);
        self.contact.send_modify(|contact| contact.on_ping_sent(number));
        self.expedite();
        number
    }

    pub(super) fn on_ping(&self, number: u64) {
        self.push(ItemKind::Control, frame(|out| tombolo_wire::encode_pong(out, number)));
        self.expedite();
    }

    pub(super) fn on_pong(&self, number: u64) {
        self.contact.send_modify(|contact| contact.on_pong(number));
    }

    /// Waits until the peer has answered the ping with this number. Also returns when the peer no
    /// longer has to be waited for: it is unreachable or unresponsive, or it is reached only
    /// through other nodes and its pong is more than `probe_timeout` late.
    pub(super) async fn wait_for_pong(
        &self,
        number: u64,
        scope: PeerScope,
        probe_timeout: Duration,
    ) {
        let mut changes = self.contact.subscribe();
        loop {
            let deadline = {
                let contact = changes.borrow_and_update();
                if contact.has_replied(number) || !contact.is_awaited(scope) {
                    return;
                }
                contact.deadline(probe_timeout)
            };
            // `changed` cannot fail, because the sender lives as long as `self`.
            match deadline {
                None => _ = changes.changed().await,
                Some(at) if at <= Instant::now() => return,
                Some(at) => _ = timer::timeout_at(at, changes.changed()).await,
            }
        }
    }
}

/// The peers that a subscription waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerScope {
    /// The peers in this node's site.
    OwnSite,
    /// The peers in all sites.
    AllSites,
}

/// The reachability of one peer, and the state of the pings in the stream to that peer.
struct PeerContact {
    /// The time since which the peer has been unreachable. `None` while it has a route.
    lost: Option<Instant>,
    /// The number of the ping that was sent when the peer last became reachable, or 0. Until its
    /// pong arrives, this node's copy of the peer's subscriptions may be outdated.
    returned: u64,
    /// True if the peer is in another site.
    is_remote: bool,
    /// True if the route to the peer leads through other nodes.
    is_indirect: bool,
    /// True if the peer is unresponsive, so that subscriptions do not wait for it.
    is_skipped: bool,
    /// Number of the latest ping that was sent.
    pinged: u64,
    /// Number of the latest ping that the peer has answered.
    ponged: u64,
    /// The time since which this node has been waiting for a pong without getting any.
    waiting_since: Option<Instant>,
}

impl PeerContact {
    /// Returns the state of a peer that has no route yet.
    fn new() -> PeerContact {
        PeerContact {
            lost: Some(Instant::now()),
            returned: 0,
            is_remote: false,
            is_indirect: false,
            is_skipped: false,
            pinged: 0,
            ponged: 0,
            waiting_since: None,
        }
    }

    fn on_ping_sent(&mut self, number: u64) {
        self.pinged = self.pinged.max(number);
        // Another thread may have flushed the ping, and received its pong already.
        if !self.has_replied(number) {
            self.waiting_since.get_or_insert_with(Instant::now);
        }
    }

    fn on_pong(&mut self, number: u64) {
        self.ponged = self.ponged.max(number);
        self.waiting_since = (self.ponged < self.pinged).then(Instant::now);
    }

    fn has_replied(&self, number: u64) -> bool {
        self.ponged >= number
    }

    /// Returns true if a subscription must wait for this peer's confirmation: the peer is in
    /// `scope`, is reachable, and is not skipped.
    fn is_awaited(&self, scope: PeerScope) -> bool {
        let is_in_scope = scope == PeerScope::AllSites || !self.is_remote;
        is_in_scope && self.lost.is_none() && !self.is_skipped
    }

    /// Returns the time at which a subscription stops waiting for the pong of a peer that is
    /// reached only through other nodes. Returns `None` for a directly linked peer, because the
    /// failure detector decides when to stop waiting for that peer.
    fn deadline(&self, probe_timeout: Duration) -> Option<Instant> {
        self.waiting_since.filter(|_| self.is_indirect).map(|since| since + probe_timeout)
    }
}

/// The name of a topic, or of a pattern if the flag is true.
pub(super) type Subscription = (bool, Bytes);

/// Returns the approximate memory of an item with this content, in bytes.
pub(super) fn size(bytes: &[u8]) -> usize {
    bytes.len() + 96
}

/// The route to a process.
#[derive(Clone)]
pub(super) struct PeerRoute {
    /// The link of the first hop.
    pub(super) link: Arc<Link>,
    /// The incarnations of all processes on the route, including both ends.
    pub(super) path: Vec<u64>,
    /// True if the process is in another site.
    pub(super) is_remote: bool,
}

impl PartialEq for PeerRoute {
    fn eq(&self, other: &PeerRoute) -> bool {
        Arc::ptr_eq(&self.link, &other.link) && self.path == other.path
    }
}

/// Tracks which control items (subscriptions, pings and pongs) have been sent ahead of the backlog,
/// as early copies. All fields are item numbers.
#[derive(Default)]
struct EarlyProgress {
    /// The control items below this number have been sent as early copies since the last
    /// retransmission began.
    next: u64,
    /// One more than the number of the last item that was sent as an early copy, or 0 if there is
    /// none. The next copy carries this number, so that the receiver notices a lost copy.
    after: u64,
    /// The control items below this number are to be sent as early copies as soon as the control
    /// connection has space.
    due: u64,
    /// A caller waits for the delivery of the control items below this number. The next
    /// [`Outbox::probe`] raises `due` to this number, so that they are sent as early copies if they
    /// stay unacknowledged.
    ///
    /// Invariant: `due <= awaited <= Outbox::next()`.
    awaited: u64,
}

/// The sending end of the stream to one process. It keeps the items (published messages,
/// subscriptions, and so on) that the receiver has not acknowledged yet.
///
/// The methods only queue packets on the route's link. The caller must flush that link.
#[derive(Default)]
pub(super) struct Outbox {
    items: VecDeque<(ItemKind, Bytes)>,
    /// Number of the first of `items`.
    first: u64,
    /// The number of the current *attempt*. It grows whenever sending restarts at the first
    /// unacknowledged item, after a loss or a change of route.
    attempt: u64,
    /// How many of `items` were sent since sending last restarted at the first item. `in_flight` is
    /// their total size.
    ///
    /// Invariant: `sent <= items.len()`.
    sent: usize,
    in_flight: usize,
    /// The total size of the messages in `items`. `other_bytes` is that of all other items.
    message_bytes: usize,
    other_bytes: usize,
    /// The size of the largest item that may still be in `items`. `has_capacity` does not count
    /// this size against its limit, so that one huge message does not cause the messages behind it
    /// to be dropped.
    largest: usize,
    /// The subscriptions for which a gap (a notice that a message was dropped) is queued, but not
    /// sent yet. The gap will disconnect their subscribers, so a further dropped message needs no
    /// second gap.
    gaps: BTreeSet<Subscription>,
    route: Option<PeerRoute>,
    early: EarlyProgress,
}

impl Outbox {
    fn starting_at(first: u64) -> Outbox {
        Outbox { first, ..Outbox::default() }
    }

    /// Returns the number of the next item.
    pub(super) fn next(&self) -> u64 {
        self.first + self.items.len() as u64
    }

    pub(super) fn route(&self) -> Option<&PeerRoute> {
        self.route.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    fn other_bytes(&self) -> usize {
        self.other_bytes
    }

    /// Returns true if the receiver is reachable, and has yet to acknowledge an item such as a
    /// published message or a gap. Subscriptions, pings and pongs (the control items) do not count.
    pub(super) fn is_delivering(&self) -> bool {
        self.route.is_some() && self.items.iter().any(|(kind, _)| *kind != ItemKind::Control)
    }

    /// Returns true if the receiver is reachable, and fewer than `limit` bytes of messages wait,
    /// not counting the largest item.
    pub(super) fn has_capacity(&self, limit: usize) -> bool {
        self.route.is_some() && self.message_bytes < limit + self.largest
    }

    pub(super) fn gaps(&self) -> &BTreeSet<Subscription> {
        &self.gaps
    }

    /// Queues a gap, which tells the receiver that the subscribers of a subscription miss a
    /// message.
    fn push_gap(&mut self, (pattern, name): Subscription) {
        if self.gaps.insert((pattern, name.clone())) {
            self.push(ItemKind::Gap { pattern }, name);
        }
    }

    pub(super) fn push(&mut self, kind: ItemKind, bytes: Bytes) {
        *self.bytes_of(kind) += size(&bytes);
        self.largest = self.largest.max(size(&bytes));
        self.items.push_back((kind, bytes));
        self.send_items();
    }

    fn bytes_of(&mut self, kind: ItemKind) -> &mut usize {
        if kind == ItemKind::Message { &mut self.message_bytes } else { &mut self.other_bytes }
    }

    pub(super) fn set_route(&mut self, route: Option<PeerRoute>) {
        if self.route != route {
            self.route = route;
            self.go_back();
        }
    }

    /// Starts a new attempt, which retransmits all unacknowledged items.
    fn go_back(&mut self) {
        self.attempt += 1;
        self.sent = 0;
        self.in_flight = 0;
        self.early.next = 0;
        self.early.after = 0;
        self.send_items();
    }

    /// Lets the queued control items (subscriptions, pings and pongs) overtake the backlog of
    /// messages, by sending duplicates of them, the early copies, on the control connection.
    ///
    /// If no message waits in this stream, the items will probably arrive soon anyway. They are
    /// then copied only if they stay unacknowledged between two calls of [`Outbox::probe`].
    pub(super) fn expedite(&mut self) {
        self.early.awaited = self.next();
        debug_assert!(self.early.due <= self.early.awaited);
        if self.message_bytes > 0 {
            self.early.due = self.early.awaited;
            self.send_early_copies();
        }
    }

    /// Sends early copies of the control items up to `early.due` on the control connection, until
    /// [`MAX_BURST`] bytes wait there.
    fn send_early_copies(&mut self) {
        let Some(PeerRoute { link, path, .. }) = &self.route else { return };
        // A `Restart` item makes the receiver forget all subscriptions of this node. A subscription
        // that overtook the `Restart` would be forgotten too, so wait until it is acknowledged.
        if self.items.front().is_some_and(|(kind, _)| *kind == ItemKind::Restart) {
            return;
        }
        let mut free_bytes = free_bytes(link);
        self.early.next = self.early.next.max(self.first);
        while free_bytes > 0 && self.early.next < self.early.due {
            let number = self.early.next;
            self.early.next += 1;
            if let (ItemKind::Control, bytes) = &self.items[(number - self.first) as usize] {
                let after = std::mem::replace(&mut self.early.after, number + 1);
                let header = EnvelopeHeader {
                    path: path[..].into(),
                    step: StreamStep::Early { number, after },
                };
                send_early_copy(link, &header, bytes);
                free_bytes = free_bytes.saturating_sub(size(bytes));
            }
        }
    }

    /// Sends the next unsent items, as far as [`WINDOW`] allows.
    fn send_items(&mut self) {
        while self.route.is_some()
            && self.in_flight < WINDOW
            && let Some((kind, bytes)) = self.items.get(self.sent)
        {
            if let ItemKind::Gap { pattern } = *kind {
                self.gaps.remove(&(pattern, bytes.clone()));
            }
            self.send(
                StreamStep::Item { number: self.first + self.sent as u64, kind: *kind },
                bytes,
            );
            self.sent += 1;
            self.in_flight += size(bytes);
        }
    }

    /// Sends one protocol message of the stream, if the receiver is reachable. It may be lost on
    /// the way.
    pub(super) fn send(&self, step: StreamStep, bytes: &[u8]) {
        if let Some(PeerRoute { link, path, .. }) = &self.route {
            link.publish(EnvelopeHeader { path: path[..].into(), step }.packet(bytes));
        }
    }

    /// Asks the receiver to acknowledge the items that were sent, and sends any pending early
    /// copies (duplicates that bypass the backlog). Returns false if no acknowledgement is missing.
    pub(super) fn probe(&mut self) -> bool {
        self.send_early_copies();
        self.early.due = self.early.awaited;
        if self.sent > 0 {
            let sent = self.first + self.sent as u64;
            self.send(StreamStep::Probe { sent, attempt: self.attempt }, &[]);
        }
        self.sent > 0
    }

    pub(super) fn on_ack(&mut self, received: u64, failed: Option<u64>) {
        self.release(received);
        // Several probes may report the same loss. Only the first report causes a retransmission:
        // `go_back` increments `attempt`, so the later reports no longer match.
        if failed == Some(self.attempt) { self.go_back() } else { self.send_items() }
    }

    /// Drops the items below `received`.
    fn release(&mut self, received: u64) {
        while self.first < received
            && let Some((kind, bytes)) = self.items.pop_front()
        {
            self.first += 1;
            *self.bytes_of(kind) -= size(&bytes);
            // `sent` counts only the items sent since the last `go_back`, but the acknowledgement
            // may also cover items that were sent before it.
            if self.sent > 0 {
                self.sent -= 1;
                self.in_flight -= size(&bytes);
            }
        }
        debug_assert!(self.sent <= self.items.len());
        if self.message_bytes < self.largest {
            self.largest = 0;
        }
        if self.items.is_empty() {
            assert_eq!(self.message_bytes + self.other_bytes + self.in_flight, 0);
            self.items.shrink_to(1_024);
        }
    }
}

/// The header of an *envelope*, the frame that carries one protocol message of a Pub/Sub stream
/// from its sender to its receiver, possibly through relaying nodes.
///
/// On the wire, an envelope is a `Published` frame. Its topic is [`ENVELOPE_PREFIX`] plus this
/// header, and its message is the content of the item, if any.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
pub(super) struct EnvelopeHeader<'a> {
    /// The incarnations of all processes from the sender to the receiver.
    pub(super) path: Cow<'a, [u64]>,
    /// The protocol message that the first process of `path` sends to the last.
    pub(super) step: StreamStep,
}

/// One protocol message of a stream. The items of a stream are numbered from 0.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Debug)]
pub(super) enum StreamStep {
    /// An item. Its content is the message of the envelope.
    Item { number: u64, kind: ItemKind },
    /// Requests an acknowledgement. The items with numbers below `sent` were sent before this probe
    /// on the same route. So if the receiver lacks any of them, they were lost.
    Probe { sent: u64, attempt: u64 },
    /// The items with numbers below `received` have arrived. If `failed` is set, the item
    /// `received` was lost, and the sender must retransmit from there. `failed` then repeats the
    /// `attempt` of the probe that revealed the loss.
    Ack { received: u64, failed: Option<u64> },
    /// An [early copy](self#early-copies): a duplicate of the control item `number`, which bypasses
    /// the backlog of messages. The receiver may apply it only if it has applied all control items
    /// with numbers below `after`.
    Early { number: u64, after: u64 },
}

/// The meaning of an item's bytes.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ItemKind {
    /// A frame with a published message.
    Message,
    /// A frame with a subscriber count, a ping or a pong.
    Control,
    /// A notice that the sender had to drop a message. The bytes are the name of the topic or
    /// pattern whose subscribers miss that message, and must be disconnected.
    Gap { pattern: bool },
    /// Says that the stream starts afresh, and has no bytes. The sender had freed its state for the
    /// receiver, for example after a long partition. So it has dropped all earlier items, and its
    /// copy of the receiver's subscriptions. The receiver must send its subscriptions again.
    Restart,
}

impl EnvelopeHeader<'_> {
    /// Appends the frame of an envelope.
    fn encode(&self, out: &mut Vec<u8>, bytes: &[u8]) {
        let mut prefix = Vec::with_capacity(64);
        prefix.extend_from_slice(ENVELOPE_PREFIX);
        let topic = postcard::serialize_with_flavor(self, prefix).expect("a vector takes any size");
        tombolo_wire::encode_published(out, &topic, bytes);
    }

    /// Returns a packet with the envelope.
    pub(super) fn packet(&self, bytes: &[u8]) -> Vec<u8> {
        let mut packet = Vec::with_capacity(bytes.len() + 96);
        tombolo_wire::packet(&mut packet, |out| self.encode(out, bytes));
        packet
    }
}

/// Returns how many more bytes of [early copies](self#early-copies) may be queued on the control
/// connection of `link`, within [`MAX_BURST`].
pub(super) fn free_bytes(link: &Link) -> usize {
    MAX_BURST.saturating_sub(link.control().waiting() as usize)
}

/// Queues an early copy on `link`. The caller flushes the control connection.
pub(super) fn send_early_copy(link: &Link, header: &EnvelopeHeader<'_>, bytes: &[u8]) {
    link.control().push_message(|out| header.encode(out, bytes));
}

/// Makes the receiver apply each control item (a subscription, ping or pong) once and in order. An
/// item may arrive twice: in the stream, and as an early copy on the control connection.
pub(super) struct ControlOrder {
    /// All control items below this number have been applied. Locked while an item is applied.
    applied: Mutex<u64>,
}

impl ControlOrder {
    fn starting_at(number: u64) -> ControlOrder {
        ControlOrder { applied: Mutex::new(number) }
    }

    /// Calls `apply` if the item `number` is new, and all control items below `after` have been
    /// applied. The sender guarantees that no control item lies in `after..number`.
    pub(super) fn apply(&self, after: u64, number: u64, apply: impl FnOnce()) {
        let mut applied = self.applied.lock();
        if (after..=number).contains(&*applied) {
            apply();
            *applied = number.saturating_add(1);
        }
    }
}

/// A duplicate of the control item `number` (a subscription, ping or pong), which the process
/// `from` has sent ahead of its backlog of messages. See [`StreamStep::Early`].
pub(super) struct EarlyCopy {
    pub(super) from: u64,
    pub(super) after: u64,
    pub(super) number: u64,
    pub(super) bytes: Vec<u8>,
}

impl EarlyCopy {
    fn size(&self) -> usize {
        size_of::<EarlyCopy>() + self.bytes.len()
    }
}

/// The received [`EarlyCopy`]s that wait to be applied. The reader of a control connection does not
/// apply them itself, because a subscription may have to wait for a publisher that matches costly
/// patterns.
#[derive(Default)]
pub(super) struct EarlyQueue {
    /// The copies, and the sum of their sizes.
    waiting: Mutex<(VecDeque<EarlyCopy>, usize)>,
    arrived: Notify,
}

impl EarlyQueue {
    pub(super) fn offer(&self, copy: EarlyCopy) {
        let (copies, bytes) = &mut *self.waiting.lock();
        if *bytes + copy.size() <= MAX_QUEUED {
            *bytes += copy.size();
            copies.push_back(copy);
            self.arrived.notify_one();
        }
    }

    /// Waits for copies, and takes all of them. Only one task may call this.
    pub(super) async fn take(&self) -> VecDeque<EarlyCopy> {
        self.arrived.notified().await;
        std::mem::take(&mut *self.waiting.lock()).0
    }
}

#[cfg(test)]
mod tests {
    use super::{ControlOrder, *};

    #[test]
    fn control_items_are_applied_once_and_in_order_whichever_copy_comes_first() {
        let order = ControlOrder::starting_at(0);
        let mut applied = Vec::new();
        // The control items are 3, 7 and 9. The early copy of 7 is lost, so that of 9 is ignored.
        let early = [(0, 3), (8, 9)];
        let in_stream = [(0, 3), (0, 7), (0, 9)];
        let repeated_early = [(0, 3), (4, 7), (8, 9)];
        for (after, number) in early.into_iter().chain(in_stream).chain(repeated_early) {
            order.apply(after, number, || applied.push(number));
        }
        assert_eq!(applied, [3, 7, 9]);
    }

    #[test]
    fn envelopes_are_encoded_as_the_protocol_describes_them() {
        let routed = |step| EnvelopeHeader { path: vec![7, 8].into(), step };
        let item = |kind| routed(StreamStep::Item { number: 9, kind });
        let heads: [(_, &[u8]); 7] = [
            (item(ItemKind::Message), &[2, 7, 8, 0, 9, 0]),
            (item(ItemKind::Control), &[2, 7, 8, 0, 9, 1]),
            (item(ItemKind::Gap { pattern: true }), &[2, 7, 8, 0, 9, 2, 1]),
            (item(ItemKind::Restart), &[2, 7, 8, 0, 9, 3]),
            (routed(StreamStep::Probe { sent: 9, attempt: 5 }), &[2, 7, 8, 1, 9, 5]),
            (routed(StreamStep::Ack { received: 9, failed: Some(5) }), &[2, 7, 8, 2, 9, 1, 5]),
            (routed(StreamStep::Early { number: 9, after: 5 }), &[2, 7, 8, 3, 9, 5]),
        ];
        for (header, bytes) in heads {
            assert_eq!(postcard::to_vec(&header).unwrap(), bytes);
        }
    }
}
