//! The sending end of a Pub/Sub stream, and the stream's wire format. A *stream* is the reliable,
//! ordered channel from one process to another.
//!
//! TCP alone does not make delivery reliable. Suppose that node A sends messages to node C through
//! node B. B may crash, its queue may overflow, or A may get a direct link to C, while messages are
//! in flight.
//!
//! So a stream uses [go-back-N](https://en.wikipedia.org/wiki/Go-Back-N_ARQ) from end to end. It
//! consists of numbered *items*, such as messages and changes of subscriptions ([`ItemKind`]). A
//! keeps each item in its [`Outbox`] until C acknowledges it. C accepts only the next item in
//! order. While acknowledgements are missing, A sends probes. If C's reply shows a loss, or if the
//! route changes, A starts a new *attempt* at the first unacknowledged item.
//!
//! Each protocol message of a stream (an item, a probe or an acknowledgement) is a *step*, and
//! travels in an *envelope* that lists its route. If A must drop a published message, it queues a
//! *gap* item instead, which makes C disconnect the subscribers of that message.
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

use crate::transport::link::Link;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// Bytes of items that may be sent but unacknowledged. This also bounds what a relay has to buffer.
pub(super) const WINDOW: usize = 4 << 20;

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
    pub(super) fn starting_at(first: u64) -> Outbox {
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

    pub(super) fn other_bytes(&self) -> usize {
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
    pub(super) fn push_gap(&mut self, (pattern, name): Subscription) {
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
    /// An [early copy](crate::pubsub::outbox): a duplicate of the control item `number`, which
    /// bypasses the backlog of messages. The receiver may apply it only if it has applied all
    /// control items with numbers below `after`.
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
        let topic = postcard::to_extend(self, prefix).expect("a vector takes any size");
        tombolo_wire::encode_published(out, &topic, bytes);
    }

    /// Returns a packet with the envelope.
    pub(super) fn packet(&self, bytes: &[u8]) -> Vec<u8> {
        let mut packet = Vec::with_capacity(bytes.len() + 96);
        tombolo_wire::packet(&mut packet, |out| self.encode(out, bytes));
        packet
    }
}

/// Returns how many more bytes of early copies may be queued on the control connection of `link`,
/// within [`MAX_BURST`].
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
    pub(super) fn starting_at(number: u64) -> ControlOrder {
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
            assert_eq!(postcard::to_stdvec(&header).unwrap(), bytes);
        }
    }
}
