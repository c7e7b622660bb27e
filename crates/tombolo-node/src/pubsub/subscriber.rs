//! The handles through which an application subscribes to topics.
//!
//! A [`Subscriber`] is the receiving end of one inbox (`inbox.rs`). For example, after a subscriber
//! on node B has subscribed to `news`, a message that node A publishes to `news` is put into that
//! inbox, and the subscriber's stream returns it. [`LocalTopics`] offers the same for topics that
//! never leave the process.
//!
//! Invariant: a subscriber never skips a message. If it would miss one, its stream ends instead.

use super::peer::PeerScope;
use super::{Inbox, Published, SubscribeError, Topics};
use crate::debug_as;
use crate::timeouts::SUBSCRIBE_TIMEOUT;
use futures_core::Stream;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tombolo_io::timer;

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
