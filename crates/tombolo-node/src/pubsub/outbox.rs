//! The sending end of the stream to one process: go-back-N, over a route that may change.

use crate::transport::link::Link;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// Bytes of items that are sent ahead of the acknowledgements. This bounds what a relay holds.
pub(super) const WINDOW: usize = 4 << 20;

/// Bytes of early copies that are queued on a control connection at once. The limit keeps a flood
/// of subscriptions from delaying the heartbeats.
const MAX_BURST: usize = 64 << 10;

/// Bytes of early copies that may wait to be applied. Further items arrive only in their stream.
const MAX_QUEUED: usize = 4 << 20;

pub(super) const ENVELOPE_PREFIX: &[u8] = b"\0tombolo:>";

/// A topic, or with `true` a pattern.
pub(super) type Subscription = (bool, Bytes);

/// Returns the bytes of memory that an item with this content takes.
pub(super) fn size(bytes: &[u8]) -> usize {
    bytes.len() + 96
}

/// The way to a process.
#[derive(Clone)]
pub(super) struct PeerRoute {
    /// The link of the first hop.
    pub(super) link: Arc<Link>,
    /// All processes on the way, with both ends.
    pub(super) path: Vec<u64>,
    /// True if the process is in another site.
    pub(super) is_remote: bool,
}

impl PartialEq for PeerRoute {
    fn eq(&self, other: &PeerRoute) -> bool {
        Arc::ptr_eq(&self.link, &other.link) && self.path == other.path
    }
}

/// The progress of the [early copies](EarlyCopy). All fields are numbers of items.
#[derive(Default)]
struct EarlyProgress {
    /// The control items below this number have been copied in the present attempt.
    next: u64,
    /// The number that follows the item which was copied last, or 0.
    after: u64,
    /// The control items below this number are to be copied now.
    due: u64,
    /// Somebody waits for the control items below this number.
    ///
    /// Invariant: `due <= awaited <= Outbox::next()`.
    awaited: u64,
}

/// The items that a process has not acknowledged. The caller flushes what it queues on a link.
#[derive(Default)]
pub(super) struct Outbox {
    items: VecDeque<(ItemKind, Bytes)>,
    /// Number of the first of `items`.
    first: u64,
    /// Number of times that the sending began anew at the first of `items`.
    attempt: u64,
    /// Number of the items that were sent in this attempt, and their size.
    sent: usize,
    in_flight: usize,
    /// Size of the messages, and of all other items.
    message_bytes: usize,
    other_bytes: usize,
    /// Size of the largest item that may still be waiting.
    largest: usize,
    /// The subscriptions with a gap that was not sent yet. That gap stands for later losses too.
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

    /// Returns true if the process is in reach, and its subscribers still lack an item.
    pub(super) fn is_delivering(&self) -> bool {
        self.route.is_some() && self.items.iter().any(|(kind, _)| *kind != ItemKind::Control)
    }

    /// Returns true if the process is in reach, and less than `limit` bytes of messages wait beside
    /// the largest one.
    pub(super) fn has_capacity(&self, limit: usize) -> bool {
        self.route.is_some() && self.message_bytes < limit + self.largest
    }

    pub(super) fn gaps(&self) -> &BTreeSet<Subscription> {
        &self.gaps
    }

    /// Notes that the subscribers of a subscription miss a message.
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

    fn go_back(&mut self) {
        self.attempt += 1;
        self.sent = 0;
        self.in_flight = 0;
        self.early.next = 0;
        self.early.after = 0;
        self.send_items();
    }

    /// Lets the control items so far overtake any backlog. If no message waits in this stream, they
    /// are copied only if they stay unacknowledged between two calls of [`Outbox::probe`].
    pub(super) fn expedite(&mut self) {
        self.early.awaited = self.next();
        debug_assert!(self.early.due <= self.early.awaited);
        if self.message_bytes > 0 {
            self.early.due = self.early.awaited;
            self.send_early_copies();
        }
    }

    /// Sends as many of the due copies as the control connection takes.
    fn send_early_copies(&mut self) {
        let Some(PeerRoute { link, path, .. }) = &self.route else { return };
        // A restart makes the receiver forget all subscriptions, so nothing may overtake it.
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

    /// Sends a step, if the process is in reach. It may be lost on its way.
    pub(super) fn send(&self, step: StreamStep, bytes: &[u8]) {
        if let Some(PeerRoute { link, path, .. }) = &self.route {
            link.publish(EnvelopeHeader { path: path[..].into(), step }.packet(bytes));
        }
    }

    /// Asks for an acknowledgement, and sends the early copies that are due. Returns false if no
    /// acknowledgement is missing.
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
        // Every probe of an attempt reports its failure, and only the first report counts.
        if failed == Some(self.attempt) { self.go_back() } else { self.send_items() }
    }

    /// Drops the items below `received`.
    fn release(&mut self, received: u64) {
        while self.first < received
            && let Some((kind, bytes)) = self.items.pop_front()
        {
            self.first += 1;
            *self.bytes_of(kind) -= size(&bytes);
            // An earlier attempt may have come further than this one.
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

// MERGED: Envelopes: the frames of the topics lane that can be repeated and relayed.
//
// An envelope is a published message whose topic is [`ENVELOPE_PREFIX`] and a head.

/// The head of an envelope. Processes are named by their incarnations.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
pub(super) struct EnvelopeHeader<'a> {
    /// All processes from the sender to the receiver.
    pub(super) path: Cow<'a, [u64]>,
    /// A step of the stream between the first and the last process of `path`.
    pub(super) step: StreamStep,
}

/// A step of a stream, whose items are numbered from 0.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Debug)]
pub(super) enum StreamStep {
    /// An item. The message of the envelope has its bytes.
    Item { number: u64, kind: ItemKind },
    /// Asks for an acknowledgement. It follows all items below `sent` on their path.
    Probe { sent: u64, attempt: u64 },
    /// The items below `received` have arrived. The next one was lost in the attempt `failed`.
    Ack { received: u64, failed: Option<u64> },
    /// An [early copy](crate::pubsub::outbox) of a control item. It follows the control items below
    /// `after`.
    Early { number: u64, after: u64 },
}

/// The meaning of an item's bytes.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ItemKind {
    /// A frame with a published message.
    Message,
    /// A frame with a number of subscribers, a ping or its answer.
    Control,
    /// The name of a topic or pattern whose subscribers miss a message.
    Gap { pattern: bool },
    /// No bytes. The sender has dropped all earlier items, and the receiver's subscriptions.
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

// MERGED: Lets subscriptions, and the pings that confirm them, overtake a backlog of messages.
//
// Suppose that node B has published 30 MB for a subscriber on node A, over a link of 20 Mbit/s.
// A client subscribes on A, so A sends B the subscription and a ping. B's answer is an item of the
// same stream as the 30 MB, and would keep the client waiting for 12 s.
//
// So a node sends an *early copy* of these control items on the control connection, which has no
// backlog. The items also stay in the stream, which repeats what is lost. The receiver applies
// whichever copy comes first. Each early copy names the control item before it, and is ignored
// unless that item has been applied.
//
// Invariant: the control items of a stream are applied once and in their order, and never after a
// later message. So the answer to a ping proves that all earlier subscriptions are known.

/// Returns the bytes of early copies that `link` can take now.
pub(super) fn free_bytes(link: &Link) -> usize {
    MAX_BURST.saturating_sub(link.control().waiting() as usize)
}

/// Queues an early copy on `link`. The caller flushes the control connection.
pub(super) fn send_early_copy(link: &Link, header: &EnvelopeHeader<'_>, bytes: &[u8]) {
    link.control().push_message(|out| header.encode(out, bytes));
}

/// The receiver's position among the control items of one stream.
pub(super) struct ControlOrder {
    /// All control items below this number have been applied. Locked while an item is applied.
    applied: Mutex<u64>,
}

impl ControlOrder {
    pub(super) fn starting_at(number: u64) -> ControlOrder {
        ControlOrder { applied: Mutex::new(number) }
    }

    /// Calls `apply` if the item `number` is new, and the items below `after` have been applied.
    /// The sender has no control item from `after` up to `number`.
    pub(super) fn apply(&self, after: u64, number: u64, apply: impl FnOnce()) {
        let mut applied = self.applied.lock();
        if (after..=number).contains(&*applied) {
            apply();
            *applied = number.saturating_add(1);
        }
    }
}

/// An early copy that has arrived from the process `from`.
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

/// The early copies that wait to be applied. The reader of a control connection does not apply them
/// itself, because a subscription may have to wait for a publisher that matches costly patterns.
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
