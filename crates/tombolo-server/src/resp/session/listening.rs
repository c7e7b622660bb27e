//! Subscriptions of a connection, and the delivery of published messages.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tombolo_node::{Published, SubscribeError, Subscriber};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::{Failure, Protocol, Reply};
use tombolo_redis::spec::{Done, Group, LISTENING, Spec};
use tombolo_redis::{OWN_TOPICS, SHARD_TOPICS};

use crate::resp::events;
use crate::resp::shared::Shared;
use crate::rights::Rights;

/// Bytes of [`Unconfirmed::ahead`] from which no further command runs before they are sent.
const AHEAD_LIMIT: usize = 256 << 10;

/// Refuses a subscription to a topic that nodes use among themselves.
pub(crate) fn check_channel(name: &[u8]) -> Done {
    match name.starts_with(OWN_TOPICS) {
        true => {
            Err(Failure::other("ERR this channel is reserved for the server; choose another name"))
        }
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
            Listens::Shard => [SHARD_TOPICS, name].concat(),
            Listens::Channel | Listens::Pattern => name.to_vec(),
        }
    }

    /// True if the subscription counts as a shard channel. A plain SUBSCRIBE can also name a shard
    /// topic.
    fn counts_as_shard(self, topic: &[u8]) -> bool {
        self != Listens::Pattern && topic.starts_with(SHARD_TOPICS)
    }

    /// Returns the channel name for a topic, or `None` if the topic belongs to another kind.
    pub(crate) fn channel(self, topic: &[u8]) -> Option<&[u8]> {
        match (self, topic.strip_prefix(SHARD_TOPICS)) {
            (Listens::Shard, channel) => channel,
            (_, None) if topic.starts_with(OWN_TOPICS) => None,
            (_, None) => Some(topic),
            (_, Some(_)) => None,
        }
    }
}

/// The subscriptions whose confirmations wait in the reply buffer until other nodes know them.
///
/// Invariant: from `held_from` on, the buffer has no message of a confirmed subscription. So later
/// messages of those subscriptions may overtake that part of the buffer.
pub(crate) struct Unconfirmed {
    /// The topics, and then the patterns.
    names: [BTreeSet<Vec<u8>>; 2],
    /// Offset in the reply buffer of the first reply that has to wait.
    pub(crate) held_from: usize,
    /// Messages of confirmed subscriptions that are to be inserted at `held_from`.
    pub(crate) ahead: Vec<u8>,
    /// True if the connection had subscriptions before.
    pub(crate) was_subscribed: bool,
    /// True if the reply to a transaction waits, which may contain values for the client's cache.
    pub(crate) has_transaction: bool,
}

impl Unconfirmed {
    fn matches(&self, message: &Published) -> bool {
        match &message.pattern {
            None => self.names[0].contains(&message.topic[..]),
            Some(pattern) => self.names[1].contains(&pattern[..]),
        }
    }
}

/// Subscriptions of a connection, with the messages that have come for them.
#[derive(Default)]
pub(crate) struct Listening {
    subscriber: Option<Box<Subscriber>>,

    shards: usize,
    unconfirmed: Option<Box<Unconfirmed>>,
    /// The client's user, if there may be keys that it must not hear of.
    pub(super) rights: Option<Box<(Arc<Shared>, Arc<User>)>>,
}

impl Listening {
    /// Subscribes to a channel. The reply that confirms the subscription begins at the offset
    /// `start` of the reply buffer. `open` is called for the first subscription.
    pub(crate) fn subscribe(
        &mut self,
        kind: Listens,
        name: &[u8],
        start: usize,
        open: impl FnOnce() -> Subscriber,
    ) -> Result<bool, SubscribeError> {
        let was_subscribed = self.is_subscribed();
        let subscriber = self.subscriber.get_or_insert_with(|| Box::new(open()));
        let topic = kind.topic(name);
        let added = match kind {
            Listens::Pattern => subscriber.subscribe_matching(&topic)?,
            Listens::Channel | Listens::Shard => subscriber.subscribe(&topic)?,
        };
        // Redis reports the number of shard channels separately from other subscriptions.
        self.shards += usize::from(added && kind.counts_as_shard(&topic));
        if added {
            let unconfirmed = self.unconfirmed.get_or_insert_with(|| {
                Box::new(Unconfirmed {
                    names: Default::default(),
                    held_from: start,
                    ahead: Vec::new(),
                    was_subscribed,
                    has_transaction: false,
                })
            });
            unconfirmed.names[usize::from(kind == Listens::Pattern)].insert(topic);
        }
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

    /// True if the reply buffer has confirmations that wait for other nodes.
    #[inline]
    pub(super) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// True if a command must not run before the waiting confirmations are sent. Only commands that
    /// change subscriptions may join them, so that a pipeline of these waits only once.
    #[inline]
    pub(crate) fn delays(&self, spec: &Spec) -> bool {
        self.unconfirmed.as_ref().is_some_and(|unconfirmed| {
            let changes_subscriptions = spec.group == Group::Pubsub && spec.has(LISTENING);
            !changes_subscriptions || unconfirmed.ahead.len() > AHEAD_LIMIT
        })
    }

    /// Makes the reply to a transaction, which begins at `start`, wait with the confirmations that
    /// it contains.
    pub(crate) fn hold_back_from(&mut self, start: usize) {
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.held_from = start;
            unconfirmed.has_transaction = true;
        }
    }

    /// Returns [`Unconfirmed::held_from`], for a caller that moves the replies in the buffer.
    pub(crate) fn held_from(&mut self) -> Option<&mut usize> {
        self.unconfirmed.as_mut().map(|unconfirmed| &mut unconfirmed.held_from)
    }

    /// Hands the waiting confirmations to the caller, which sends them once they are settled.
    #[inline]
    pub(crate) fn take_unconfirmed(&mut self) -> Option<Box<Unconfirmed>> {
        self.unconfirmed.take()
    }

    /// See [`Subscriber::settled`]. `None` if the connection has never subscribed.
    pub(crate) fn settled(&self) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.subscriber.as_ref().map(|subscriber| subscriber.settled())
    }

    /// Resolves when messages have come. Writes those of the `unconfirmed` subscriptions to `held`
    /// and the others to `due`, up to about `limit` bytes in all.
    pub(crate) fn poll_sort(
        &mut self,
        context: &mut Context<'_>,
        unconfirmed: &Unconfirmed,
        [due, held]: [&mut Reply; 2],
        limit: usize,
    ) -> Poll<io::Result<()>> {
        let Some(subscriber) = &mut self.subscriber else { return Poll::Pending };
        let mut next = Some(ready!(pin!(subscriber.next()).poll(context)).ok_or_else(missed)?);
        let most = due.len() + held.len() + limit;
        while let Some(message) = next {
            let target = if unconfirmed.matches(&message) { &mut *held } else { &mut *due };
            render(&message, self.rights.as_deref(), target);
            next = if due.len() + held.len() <= most { subscriber.try_next() } else { None };
        }
        Poll::Ready(Ok(()))
    }

    /// Writes all messages that have come, within the reply to a command. While confirmations wait,
    /// the messages of confirmed subscriptions go ahead of these instead.
    pub(crate) fn write_all(&mut self, reply: &mut Reply) {
        let Some(subscriber) = &mut self.subscriber else { return };
        while let Some(message) = subscriber.try_next() {
            // The size limit of the reply does not apply to messages.
            let mut rendered = Reply::new(reply.protocol);
            render(&message, self.rights.as_deref(), &mut rendered);
            match self.unconfirmed.as_mut().filter(|it| !it.matches(&message)) {
                Some(unconfirmed) => unconfirmed.ahead.extend_from_slice(rendered.bytes()),
                None => reply.raw(rendered.bytes()),
            }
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

pub(crate) fn missed() -> io::Error {
    io::Error::other("the client has missed messages on its subscribed channels")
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
