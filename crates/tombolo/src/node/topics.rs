//! Publishing and subscribing.

use super::Node;
use crate::topics::{LocalTopics, PublishError, SubscribeError, Subscriber};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Default limit on a subscriber's unread messages, in bytes.
const UNREAD: usize = 32 << 20;

impl Node {
    /// Publishes a message to the subscribers of `topic`, like `PUBLISH` in Redis. The message goes
    /// to all nodes that this node can reach, directly or through other nodes. Returns the number
    /// of subscribers on these nodes.
    ///
    /// The messages of one publisher arrive in order. The call never waits. If a subscriber's node
    /// is 32 MiB behind (8 MiB if memory is low), that [`Subscriber`] is disconnected, and is not
    /// counted. [`Node::leave`] waits for messages that are in flight; they are lost if the process
    /// exits without it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// let node = Node::builder().name("n1").listen("127.0.0.1:0".parse()?).start().await?;
    /// let mut news = node.subscribe("news").await?;
    /// assert_eq!(node.publish("news", "hello")?, 1);
    /// assert_eq!(&*news.next().await.unwrap().message, b"hello");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`PublishError`] if the message is larger than 64 MiB, or the topic is too long.
    pub fn publish(
        &self,
        topic: impl AsRef<[u8]>,
        message: impl AsRef<[u8]>,
    ) -> Result<usize, PublishError> {
        self.engine().links().topics().publish(topic.as_ref(), message.as_ref())
    }

    /// Publishes a message to the subscribers on this node only. Returns their number.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn publish_here(&self, topic: impl AsRef<[u8]>, message: impl AsRef<[u8]>) -> usize {
        self.engine().links().topics().publish_here(topic.as_ref(), message.as_ref())
    }

    /// Cuts off the subscribers on this node that may hear a topic which begins with `prefix`. For
    /// a caller of [`Node::publish_here`] that has left out messages.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn cut_off_subscribers(&self, prefix: impl AsRef<[u8]>) {
        self.engine().links().topics().interrupt(prefix.as_ref());
    }

    /// Subscribes to `topic`, like `SUBSCRIBE` in Redis, and waits until the other nodes [know of
    /// the subscription](Subscriber::settled).
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: the name is too long, or the node has too many topics.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call leaves no subscription.
    pub async fn subscribe(&self, topic: impl AsRef<[u8]>) -> Result<Subscriber, SubscribeError> {
        let mut subscriber = self.subscriber(UNREAD);
        subscriber.subscribe(topic)?;
        subscriber.settled().await;
        Ok(subscriber)
    }

    /// Creates a [`Subscriber`] that has no subscriptions yet. It is disconnected if its unread
    /// messages exceed `limit` bytes.
    pub fn subscriber(&self, limit: usize) -> Subscriber {
        Subscriber::new(self.engine().links().topics(), limit)
    }

    /// Returns the number of subscribers to `topic` on all nodes that this node can reach. Pattern
    /// subscriptions are not counted.
    pub fn subscribers(&self, topic: impl AsRef<[u8]>) -> usize {
        self.engine().links().topics().subscribers(topic.as_ref())
    }

    /// Returns every topic that has subscribers on any node that this node can reach, with its
    /// number of subscribers. Pattern subscriptions are not included.
    pub fn topics(&self) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().census(false)
    }

    /// Returns the part of [`Node::topics`] whose names begin with `prefix`, without the nodes
    /// that are in reach only through others.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn topics_beginning(&self, prefix: impl AsRef<[u8]>) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().census_of_linked(prefix.as_ref())
    }

    /// Returns each pattern that is subscribed to, on any node in reach, with its number of
    /// subscribers.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn topic_patterns(&self) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().census(true)
    }

    /// Returns a new set of topics that stay within this process.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn local_topics(&self) -> LocalTopics {
        LocalTopics::beside(self.engine().links().topics())
    }
}
