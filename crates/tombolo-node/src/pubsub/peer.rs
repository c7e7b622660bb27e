//! The Pub/Sub state for one other process: its subscriptions, and the streams in both directions.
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
//!   finds unresponsive, or whose link keeps breaking.
//! - The failure detector cannot probe a peer that A reaches only through other nodes. A stops
//!   waiting for such a peer once a pong is later than the probe timeout, and waits again after the
//!   next pong.
//!
//! Invariant: a peer that was not waited for still gets the subscription before every message that
//! is published on A afterwards, because both are items of one stream. So if a client on A
//! subscribes to `replies` and then publishes a request, the reply always finds that subscriber.

use super::index::{SubscriptionIndex, WEIGHT_LIMIT, read, write};
use super::outbox::{
    ControlOrder, ItemKind, Outbox, PeerRoute, StreamStep, Subscription, WINDOW, size,
};
use crate::memory::{Account, Memory};
use crate::timeouts::PUBSUB_PEER_EXPIRY;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tombolo_io::timer;
use tombolo_wire::Subscribers;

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

    /// Records whether the peer is *skipped*: writes and subscriptions do not wait for a peer that
    /// is unresponsive, or whose link keeps breaking.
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

    /// Sends the queued subscriptions and pings at once, [ahead](crate::pubsub::outbox) of any
    /// backlog.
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
    /// True if writes do not wait for the peer, because it is unresponsive or its link keeps
    /// breaking. Subscriptions then do not wait for it either.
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
    /// `scope`, is reachable, and is not skipped by writes.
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
