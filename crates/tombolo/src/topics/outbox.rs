//! The sending end of the stream to one process: go-back-N, over a route that may change.

use super::early;
use super::envelope::{Head, Kind, Step};
use crate::mesh::link::Link;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Bytes of items that are sent ahead of the acknowledgements. This bounds what a relay holds.
pub(super) const WINDOW: usize = 4 << 20;

/// A topic, or with `true` a pattern.
pub(super) type Subscription = (bool, Bytes);

/// Returns the bytes of memory that an item with this content takes.
pub(super) fn size(bytes: &[u8]) -> usize {
    bytes.len() + 96
}

/// The way to a process.
#[derive(Clone)]
pub(super) struct Route {
    /// The link of the first hop.
    pub(super) link: Arc<Link>,
    /// All processes on the way, with both ends.
    pub(super) path: Vec<u64>,
    /// True if the process is in another site.
    pub(super) is_remote: bool,
}

impl PartialEq for Route {
    fn eq(&self, other: &Route) -> bool {
        Arc::ptr_eq(&self.link, &other.link) && self.path == other.path
    }
}

/// The progress of the [early copies](early). All fields are numbers of items.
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
    items: VecDeque<(Kind, Bytes)>,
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
    route: Option<Route>,
    early: EarlyProgress,
}

impl Outbox {
    pub(super) fn beginning_at(first: u64) -> Outbox {
        Outbox { first, ..Outbox::default() }
    }

    /// Returns the number of the next item.
    pub(super) fn next(&self) -> u64 {
        self.first + self.items.len() as u64
    }

    pub(super) fn route(&self) -> Option<&Route> {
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
        self.route.is_some() && self.items.iter().any(|(kind, _)| *kind != Kind::Control)
    }

    /// Returns true if the process is in reach, and less than `limit` bytes of messages wait beside
    /// the largest one.
    pub(super) fn has_room(&self, limit: usize) -> bool {
        self.route.is_some() && self.message_bytes < limit + self.largest
    }

    pub(super) fn gaps(&self) -> &BTreeSet<Subscription> {
        &self.gaps
    }

    /// Notes that the subscribers of a subscription miss a message.
    pub(super) fn push_gap(&mut self, (pattern, name): Subscription) {
        if self.gaps.insert((pattern, name.clone())) {
            self.push(Kind::Gap { pattern }, name);
        }
    }

    pub(super) fn push(&mut self, kind: Kind, bytes: Bytes) {
        *self.bytes_of(kind) += size(&bytes);
        self.largest = self.largest.max(size(&bytes));
        self.items.push_back((kind, bytes));
        self.send_items();
    }

    fn bytes_of(&mut self, kind: Kind) -> &mut usize {
        if kind == Kind::Message { &mut self.message_bytes } else { &mut self.other_bytes }
    }

    pub(super) fn set_route(&mut self, route: Option<Route>) {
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
    pub(super) fn hurry(&mut self) {
        self.early.awaited = self.next();
        if self.message_bytes > 0 {
            self.early.due = self.early.awaited;
            self.send_early_copies();
        }
    }

    /// Sends as many of the due copies as the control connection takes.
    fn send_early_copies(&mut self) {
        let Some(Route { link, path, .. }) = &self.route else { return };
        // A restart makes the receiver forget all subscriptions, so nothing may overtake it.
        if self.items.front().is_some_and(|(kind, _)| *kind == Kind::Restart) {
            return;
        }
        let mut free_bytes = early::free_bytes(link);
        self.early.next = self.early.next.max(self.first);
        while free_bytes > 0 && self.early.next < self.early.due {
            let number = self.early.next;
            self.early.next += 1;
            if let (Kind::Control, bytes) = &self.items[(number - self.first) as usize] {
                let after = std::mem::replace(&mut self.early.after, number + 1);
                let head = Head { path: path[..].into(), step: Step::Early { number, after } };
                early::send(link, &head, bytes);
                free_bytes = free_bytes.saturating_sub(size(bytes));
            }
        }
    }

    fn send_items(&mut self) {
        while self.route.is_some()
            && self.in_flight < WINDOW
            && let Some((kind, bytes)) = self.items.get(self.sent)
        {
            if let Kind::Gap { pattern } = *kind {
                self.gaps.remove(&(pattern, bytes.clone()));
            }
            self.send(Step::Item { number: self.first + self.sent as u64, kind: *kind }, bytes);
            self.sent += 1;
            self.in_flight += size(bytes);
        }
    }

    /// Sends a step, if the process is in reach. It may be lost on its way.
    pub(super) fn send(&self, step: Step, bytes: &[u8]) {
        if let Some(Route { link, path, .. }) = &self.route {
            link.publish(Head { path: path[..].into(), step }.packet(bytes));
        }
    }

    /// Asks for an acknowledgement, and sends the early copies that are due. Returns false if no
    /// acknowledgement is missing.
    pub(super) fn probe(&mut self) -> bool {
        self.send_early_copies();
        self.early.due = self.early.awaited;
        if self.sent > 0 {
            let sent = self.first + self.sent as u64;
            self.send(Step::Probe { sent, attempt: self.attempt }, &[]);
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
        if self.message_bytes < self.largest {
            self.largest = 0;
        }
        if self.items.is_empty() {
            assert_eq!(self.message_bytes + self.other_bytes + self.in_flight, 0);
            self.items.shrink_to(1_024);
        }
    }
}
