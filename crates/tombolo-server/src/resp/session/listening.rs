//! Subscriptions of a connection, and the delivery of published messages.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tombolo::{Published, SubscribeError, Subscriber};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::{Failure, Protocol, Reply};
use tombolo_redis::spec::Done;

use crate::resp::events;
use crate::resp::kill::OWN_TOPICS;
use crate::resp::shared::Shared;
use crate::rights::Rights;

/// Prefix of the topics of shard channels. As in Redis, no pattern matches these topics.
const SHARD: &[u8] = b"\0shard:";

/// Refuses a channel that belongs to the server.
pub(crate) fn check_channel(name: &[u8]) -> Done {
    match name.starts_with(OWN_TOPICS) {
        true => Err(Failure::other("ERR the channel belongs to the server; choose another name")),
        false => Ok(()),
    }
}

/// Kind of a subscription. Each kind has its own commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listens {
    Channel,
    Pattern,
    Shard,
}

impl Listens {
    /// Returns the cluster-wide topic for a channel of this kind.
    pub(crate) fn topic(self, name: &[u8]) -> Vec<u8> {
        match self {
            Listens::Shard => [SHARD, name].concat(),
            Listens::Channel | Listens::Pattern => name.to_vec(),
        }
    }

    /// True if the subscription counts as a shard channel. A plain SUBSCRIBE can also name a shard
    /// topic.
    fn counts_as_shard(self, topic: &[u8]) -> bool {
        self != Listens::Pattern && topic.starts_with(SHARD)
    }

    /// Returns the channel name for a topic, or `None` if the topic belongs to another kind.
    pub(crate) fn channel(self, topic: &[u8]) -> Option<&[u8]> {
        match (self, topic.strip_prefix(SHARD)) {
            (Listens::Shard, channel) => channel,
            (_, None) if topic.starts_with(OWN_TOPICS) => None,
            (_, None) => Some(topic),
            (_, Some(_)) => None,
        }
    }
}

/// Subscriptions of a connection, with the messages that have come for them.
#[derive(Default)]
pub(crate) struct Listening {
    subscriber: Option<Box<Subscriber>>,

    shards: usize,
    /// True if other nodes may not know the latest subscriptions yet.
    is_new: bool,
    /// The client's user, if there may be keys that it must not hear of.
    pub(super) rights: Option<Box<(Arc<Shared>, Arc<User>)>>,
}

impl Listening {
    /// Subscribes to a channel. `open` is called for the first subscription.
    pub(crate) fn subscribe(
        &mut self,
        kind: Listens,
        name: &[u8],
        open: impl FnOnce() -> Subscriber,
    ) -> Result<bool, SubscribeError> {
        let subscriber = self.subscriber.get_or_insert_with(|| Box::new(open()));
        let topic = kind.topic(name);
        let added = match kind {
            Listens::Pattern => subscriber.subscribe_matching(&topic)?,
            Listens::Channel | Listens::Shard => subscriber.subscribe(&topic)?,
        };
        // Redis reports the number of shard channels separately from other subscriptions.
        self.shards += usize::from(added && kind.counts_as_shard(&topic));
        self.is_new |= added;
        Ok(added)
    }

    pub(crate) fn unsubscribe(&mut self, kind: Listens, name: &[u8]) {
        let Some(subscriber) = &mut self.subscriber else { return };
        let topic = kind.topic(name);
        let removed = match kind {
            Listens::Pattern => subscriber.unsubscribe_matching(&topic),
            Listens::Channel | Listens::Shard => subscriber.unsubscribe(&topic),
        };
        self.shards -= usize::from(removed && kind.counts_as_shard(&topic));
    }

    /// Names of all channels or patterns of a kind.
    pub(crate) fn names(&self, kind: Listens) -> Vec<Vec<u8>> {
        let Some(subscriber) = &self.subscriber else { return Vec::new() };
        let all = match kind {
            Listens::Pattern => subscriber.patterns(),
            Listens::Channel | Listens::Shard => subscriber.topics(),
        };
        all.iter().filter_map(|topic| kind.channel(topic)).map(<[u8]>::to_vec).collect()
    }

    /// Number of subscriptions of a kind.
    pub(crate) fn count(&self, kind: Listens) -> usize {
        let Some(subscriber) = &self.subscriber else { return 0 };
        match kind {
            Listens::Channel => subscriber.topics().len() - self.shards,
            Listens::Pattern => subscriber.patterns().len(),
            Listens::Shard => self.shards,
        }
    }

    /// True if the connection has any subscription.
    pub(crate) fn is_subscribed(&self) -> bool {
        let subscriber = self.subscriber.as_ref();
        subscriber.is_some_and(|it| !it.topics().is_empty() || !it.patterns().is_empty())
    }

    /// True if the client may send only a few commands, because RESP2 cannot tell replies from
    /// messages.
    pub(crate) fn restricts(&self, protocol: Protocol) -> bool {
        protocol == Protocol::Resp2 && self.is_subscribed()
    }

    /// Waits until other nodes know the latest subscriptions. A client whose subscription is
    /// confirmed gets everything that is published after that, on whichever node.
    pub(crate) async fn settled(&mut self) {
        if let Some(subscriber) = &self.subscriber
            && std::mem::take(&mut self.is_new)
        {
            subscriber.settled().await;
        }
    }

    /// Resolves when a message has come, and writes it.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) -> Poll<io::Result<()>> {
        let Some(subscriber) = &mut self.subscriber else { return Poll::Pending };
        let message = ready!(pin!(subscriber.next()).poll(context)).ok_or_else(missed)?;
        render(&message, self.rights.as_deref(), reply);
        Poll::Ready(Ok(()))
    }

    /// Writes the messages that have come, until the reply has more than `limit` bytes.
    pub(crate) fn write(&mut self, reply: &mut Reply, limit: usize) {
        let Some(subscriber) = &mut self.subscriber else { return };
        while reply.len() <= limit
            && let Some(message) = subscriber.try_next()
        {
            render(&message, self.rights.as_deref(), reply);
        }
    }

    /// Resolves with an error when the client misses a message.
    pub(crate) async fn cut_off(&self) -> io::Error {
        match &self.subscriber {
            Some(subscriber) => subscriber.cut_off().await,
            // Without a subscriber, never resolve. The caller selects on another future too.
            None => pending().await,
        }
        missed()
    }
}

fn missed() -> io::Error {
    io::Error::other("the client has missed messages of its channels")
}

fn render(message: &Published, rights: Option<&(Arc<Shared>, Arc<User>)>, reply: &mut Reply) {
    let Published { topic, pattern, message, .. } = message;
    if let Some((shared, user)) = rights {
        let rights = Rights { user, node: &shared.node, commands: shared.commands };
        if !events::may_hear(rights, topic, message) {
            return;
        }
    }
    if let Some(pattern) = pattern {
        reply.push(4);
        reply.text("pmessage");
        reply.bulk(pattern);
        reply.bulk(topic);
    // Shard channels are topics with a prefix, so that they do not collide with plain channels.
    } else if let Some(channel) = Listens::Shard.channel(topic) {
        reply.push(3);
        reply.text("smessage");
        reply.bulk(channel);
    } else {
        reply.push(3);
        reply.text("message");
        reply.bulk(topic);
    }
    reply.bulk(message);
}
