//! The handles through which an application subscribes to topics, and the queue behind each.
//!
//! A [`Subscriber`] is the receiving end of one [`Inbox`]. For example, after a subscriber
//! on node B has subscribed to `news`, a message that node A publishes to `news` is put into that
//! inbox, and the subscriber's stream returns it. [`LocalTopics`] offers the same for topics that
//! never leave the process.
//!
//! A publisher never waits for a subscriber. So a subscriber that stops reading would make its
//! inbox grow for ever. As with `client-output-buffer-limit` in Redis, such a subscriber is *cut
//! off* instead: its inbox ends, and reports that messages were missed.
//!
//! Invariant: a subscriber never skips a message. If it would miss one, its stream ends instead.

use super::peer::PeerScope;
use super::{SubscribeError, Topics};
use crate::debug_as;
use crate::memory::{Account, Memory};
use crate::timeouts::SUBSCRIBE_TIMEOUT;
use futures_core::Stream;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use tombolo_io::timer;

/// Bookkeeping overhead of each queued message, in bytes.
const OVERHEAD: usize = 64;

/// A stream of the messages that are published to the subscribed topics, on any node. Get one from
/// [`Node::subscribe`](crate::Node::subscribe).
///
/// The stream never skips a message silently. If a message would be missed, the subscriber is
/// disconnected instead: the stream ends, and [`Subscriber::is_cut_off`] returns true. Then
/// subscribe again, and reload the data that the messages were about. A subscriber is disconnected
/// in these cases:
///
/// - The application does not read the messages, and the queue reaches its limit.
/// - The node has no memory for more subscriptions or buffers, and this subscriber uses the most.
/// - A message was published while this node was far behind, or on the other side of a network
///   partition.
/// - A partition lasted for more than a minute.
/// - A node from which the subscriber has received a message crashes.
/// - [`Subscriber::settled`] times out while it waits for a node.
///
/// A subscriber does not keep the node running.
pub struct Subscriber {
    topics: Arc<Topics>,
    inbox: Arc<Inbox>,
    number: u64,
    /// The subscribed topics at index 0, and the subscribed patterns at index 1.
    names: [BTreeSet<Vec<u8>>; 2],
}

debug_as!(Subscriber, it, topics: it.names[0].len(), patterns: it.names[1].len());

impl Subscriber {
    pub(crate) fn new(topics: &Arc<Topics>, limit: usize) -> Subscriber {
        let inbox = Inbox::new(limit, &topics.memory);
        let number = topics.register(&inbox);
        Subscriber { topics: Arc::clone(topics), inbox, number, names: Default::default() }
    }

    /// Subscribes to a topic. Returns false if the subscription already exists.
    ///
    /// Messages that are published on this node arrive from now on. Messages from other nodes
    /// arrive once those nodes know of the subscription; [`settled`](Subscriber::settled) waits for
    /// that.
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: the name is longer than 4 KiB, or the node has too many subscriptions.
    pub fn subscribe(&mut self, topic: impl AsRef<[u8]>) -> Result<bool, SubscribeError> {
        self.add(false, topic.as_ref())
    }

    /// Subscribes to all topics that match a pattern: `*` matches any number of bytes, `?` one
    /// byte, and `[a-z]` one byte in that range, as with `PSUBSCRIBE` in Redis. Topics that begin
    /// with a zero byte are private and match no pattern. Returns false if the subscription already
    /// exists.
    ///
    /// # Errors
    ///
    /// As [`Subscriber::subscribe`].
    pub fn subscribe_matching(
        &mut self,
        pattern: impl AsRef<[u8]>,
    ) -> Result<bool, SubscribeError> {
        self.add(true, pattern.as_ref())
    }

    fn add(&mut self, pattern: bool, name: &[u8]) -> Result<bool, SubscribeError> {
        let names = &mut self.names[usize::from(pattern)];
        if names.contains(name) {
            return Ok(false);
        }
        self.topics.subscribe(self.number, &self.inbox, pattern, name)?;
        Ok(names.insert(name.to_vec()))
    }

    /// Ends the subscription to a topic. Returns false if there was none. Messages that have
    /// arrived before can still be read.
    pub fn unsubscribe(&mut self, topic: impl AsRef<[u8]>) -> bool {
        self.remove(false, topic.as_ref())
    }

    /// Ends the subscription to a pattern, as [`Subscriber::unsubscribe`].
    pub fn unsubscribe_matching(&mut self, pattern: impl AsRef<[u8]>) -> bool {
        self.remove(true, pattern.as_ref())
    }

    fn remove(&mut self, pattern: bool, name: &[u8]) -> bool {
        let known = self.names[usize::from(pattern)].remove(name);
        if known {
            self.topics.unsubscribe(self.number, &self.inbox, pattern, name);
        }
        known
    }

    /// Returns the topics that were subscribed to by name.
    pub fn topics(&self) -> &BTreeSet<Vec<u8>> {
        &self.names[0]
    }

    /// Returns the patterns that were subscribed to.
    pub fn patterns(&self) -> &BTreeSet<Vec<u8>> {
        &self.names[1]
    }

    /// Waits until the healthy nodes of this node's site know of the subscriptions. Messages that
    /// those nodes publish afterwards are delivered.
    ///
    /// Like a write, the call stops waiting for an unresponsive node within a second. A backlog of
    /// messages does not delay the call. If a node of this site replies to pings but does not
    /// confirm the subscriptions within 15 s, the subscriber is disconnected.
    ///
    /// The call never waits for other [sites](crate::NodeBuilder::zone). Their nodes learn of the
    /// subscriptions later, but before they receive any message that this node publishes
    /// afterwards.
    ///
    /// The future does not borrow the subscriber, so you can read messages meanwhile.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub fn settled(&self) -> impl Future<Output = ()> + Send + use<> {
        let topics = Arc::clone(&self.topics);
        let inbox = Arc::clone(&self.inbox);
        async move {
            if timer::timeout(SUBSCRIBE_TIMEOUT, topics.settled(PeerScope::OwnSite)).await.is_err()
            {
                inbox.interrupt();
            }
        }
    }

    /// Returns the next message, or `None` if the stream has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no item of the stream is lost.
    pub async fn next(&mut self) -> Option<Published> {
        poll_fn(|context| self.inbox.poll(context)).await
    }

    /// Returns the next message without waiting, or `None` if no message is queued.
    pub fn try_next(&mut self) -> Option<Published> {
        self.inbox.take()
    }

    /// Returns true if the stream has ended because the subscriber was disconnected, and may have
    /// missed a message.
    pub fn is_cut_off(&self) -> bool {
        self.inbox.is_cut_off()
    }

    /// Waits until the subscriber is disconnected because it missed a message. Use this to notice a
    /// disconnect while you are not reading messages.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn cut_off(&self) {
        poll_fn(|context| self.inbox.poll_cut_off(context)).await;
    }
}

impl Stream for Subscriber {
    type Item = Published;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Published>> {
        self.inbox.poll(context)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for pattern in [false, true] {
            let names = std::mem::take(&mut self.names[usize::from(pattern)]);
            names
                .iter()
                .for_each(|name| self.topics.unsubscribe(self.number, &self.inbox, pattern, name));
        }
        self.topics.subscribers.lock().remove(&self.number);
    }
}

/// A separate namespace of topics that stays within this process.
///
/// Its messages reach only its own subscribers: neither other nodes, nor the node's ordinary
/// subscribers of the same topic. The limits are the same as for the cluster's topics.
pub struct LocalTopics(Arc<Topics>);

debug_as!(LocalTopics, it, subscribers: it.0.subscribers.lock().len());

impl LocalTopics {
    /// Creates a separate namespace of topics, which shares the memory limit of `cluster`, the
    /// node's cluster-wide topics. The new namespace has no routes to peers, so no peer ever learns
    /// of it.
    pub(crate) fn beside(cluster: &Topics) -> LocalTopics {
        let topics = Topics::new(cluster.me, &cluster.mesh, &cluster.memory, cluster.probe_timeout);
        LocalTopics(Arc::new(topics))
    }

    /// Returns a subscriber without topics, as [`Node::subscriber`](crate::Node::subscriber) does.
    /// Its stream does not end with the node.
    pub fn subscriber(&self, limit: usize) -> Subscriber {
        Subscriber::new(&self.0, limit)
    }

    /// Publishes a message.
    pub fn publish(&self, topic: impl AsRef<[u8]>, message: impl AsRef<[u8]>) {
        self.0.publish_here(topic.as_ref(), message.as_ref());
    }
}

/// A published message, as a [`Subscriber`] receives it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Published {
    /// Topic that the message was published to.
    pub topic: Arc<[u8]>,
    /// Pattern by which the subscription matched. `None` for a subscription to the topic itself. A
    /// subscriber gets a message once for each subscription that matches.
    pub pattern: Option<Arc<[u8]>>,
    /// Content of the message.
    pub message: Arc<[u8]>,
}

/// The messages that one subscriber has not read yet, up to `limit` bytes.
///
/// The messages and the subscriptions count against the node's memory limit through `account`.
/// Under memory pressure the node may close the account, which cuts off the subscriber.
pub(super) struct Inbox {
    limit: usize,
    state: Mutex<InboxState>,
    account: Account,
}

#[derive(Default)]
struct InboxState {
    messages: VecDeque<Published>,
    bytes: usize,
    /// Sum of the weights of this subscriber's subscriptions. A weight is a subscription's cost in
    /// memory and in pattern matching.
    weight: usize,
    /// The other processes from which this inbox has received a message. If one of them crashes,
    /// its last messages may be lost, so the subscriber is cut off.
    sources: Vec<u64>,
    /// True if the inbox accepts no more messages.
    ended: bool,
    /// True if the inbox has ended because the subscriber may have missed a message.
    cut_off: bool,
    waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn new(limit: usize, memory: &Arc<Memory>) -> Arc<Inbox> {
        Arc::new_cyclic(|inbox: &Weak<Inbox>| {
            let inbox = Weak::clone(inbox);
            let close = move || inbox.upgrade().iter().for_each(|inbox| inbox.cut_off());
            Inbox { limit, state: Mutex::default(), account: Account::open(memory, close) }
        })
    }

    /// Returns the total weight (the cost in memory and matching) of this subscriber's
    /// subscriptions, or `None` once the subscriber has been disconnected.
    pub(super) fn weight(&self) -> Option<usize> {
        let waiting = self.state.lock();
        (!waiting.cut_off).then_some(waiting.weight)
    }

    /// Adds to the weight of the subscriptions, or subtracts from it.
    pub(super) fn add_weight(&self, weight: isize) {
        let mut waiting = self.state.lock();
        waiting.weight = waiting.weight.saturating_add_signed(weight);
        self.update_account(waiting);
    }

    /// Releases the inbox's lock, and reports the inbox's memory usage to its account. The lock
    /// must be released first: if the clients exceed their memory budget, the report disconnects
    /// the largest of them, which may be this inbox.
    fn update_account(&self, waiting: MutexGuard<'_, InboxState>) {
        let bytes = waiting.bytes + waiting.weight;
        drop(waiting);
        // The error can be ignored: closing the account has already cut off the inbox.
        let _ = self.account.set_usage(bytes);
    }

    /// Cuts off the subscriber, and drops its queued messages to free their memory.
    pub(super) fn cut_off(&self) {
        let mut waiting = self.state.lock();
        waiting.messages = VecDeque::new();
        waiting.bytes = 0;
        waiting.cut_off = true;
        self.update_account(waiting);
        self.end();
    }

    /// Cuts off the subscriber because a message is missing. Unlike after [`Inbox::cut_off`], the
    /// messages before the gap can still be read.
    pub(super) fn interrupt(&self) {
        self.state.lock().cut_off = true;
        self.end();
    }

    /// Forgets a process that has ended. Returns true if this inbox has received a message from it.
    pub(super) fn remove_source(&self, process: u64) -> bool {
        self.state.lock().sources.extract_if(.., |source| *source == process).count() > 0
    }

    /// Adds a message, or cuts off the subscriber if the message would exceed the limit. `source`
    /// is the publisher's process, unless that is this process.
    ///
    /// The caller must not have taken any lock, because this wakes the subscriber.
    pub(super) fn offer(&self, message: Published, source: Option<u64>) {
        let mut waiting = self.state.lock();
        if waiting.ended {
            return;
        }
        let new = source.filter(|source| !waiting.sources.contains(source));
        waiting.sources.extend(new);
        let size = message.topic.len() + message.message.len() + OVERHEAD;
        // An empty inbox accepts a message of any size, because its subscriber is keeping up.
        if waiting.bytes + size > self.limit && !waiting.messages.is_empty() {
            drop(waiting);
            return self.cut_off();
        }
        waiting.messages.push_back(message);
        waiting.bytes += size;
        let waker = waiting.waker.take();
        self.update_account(waiting);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Closes the inbox for new messages. Queued messages can still be read.
    pub(super) fn end(&self) {
        let mut waiting = self.state.lock();
        waiting.ended = true;
        let waker = waiting.waker.take();
        drop(waiting);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Takes the next message. Returns `None` once the inbox is closed and empty.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<Option<Published>> {
        let mut waiting = self.state.lock();
        if let Some(message) = waiting.messages.pop_front() {
            waiting.bytes -= message.topic.len() + message.message.len() + OVERHEAD;
            self.update_account(waiting);
            return Poll::Ready(Some(message));
        }
        if waiting.ended {
            return Poll::Ready(None);
        }
        waiting.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Takes the next message, if there is one.
    pub(super) fn take(&self) -> Option<Published> {
        let mut waiting = self.state.lock();
        let message = waiting.messages.pop_front()?;
        waiting.bytes -= message.topic.len() + message.message.len() + OVERHEAD;
        self.update_account(waiting);
        Some(message)
    }

    /// Resolves when the subscriber is cut off.
    fn poll_cut_off(&self, context: &Context<'_>) -> Poll<()> {
        let mut waiting = self.state.lock();
        if waiting.cut_off {
            return Poll::Ready(());
        }
        waiting.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.state.lock().cut_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(size: usize) -> Published {
        let topic = Arc::from(&b""[..]);
        Published { topic, pattern: None, message: vec![0; size].into() }
    }

    #[test]
    fn a_subscriber_that_does_not_read_is_cut_off() {
        let inbox = Inbox::new(1_000, &Arc::new(Memory::new(None)));
        inbox.offer(message(5_000), None);
        assert_eq!(inbox.take(), Some(message(5_000)), "an empty inbox takes any size");
        inbox.offer(message(500), None);
        inbox.offer(message(300), None);
        assert!(!inbox.is_cut_off());
        inbox.offer(message(100), None);
        assert!(inbox.is_cut_off());
        assert_eq!(inbox.take(), None);
        inbox.offer(message(1), None);
        assert_eq!(inbox.take(), None, "it takes no more");
    }
}
