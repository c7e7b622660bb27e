//! The pub/sub subscriptions of one connection, and the encoding of their messages.
//!
//! Each Redis channel is a topic of the cluster, so a message published on node A reaches the
//! subscribers on node B. A shard channel is a topic with a prefix.
//!
//! A client expects every message that is published after its `SUBSCRIBE` was confirmed. That holds
//! only once the other nodes know the subscription. So the confirmation stays in the reply buffer
//! until then, and [`PendingConfirmations`] describes the part of the buffer that waits. The
//! connection does the waiting.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tombolo_node::{Published, SubscribeError, Subscriber};
use tombolo_redis::acl::User;
use tombolo_redis::protocol::{Failure, Protocol, ReplyBuffer};
use tombolo_redis::spec::{CommandResult, Group, Spec, WHILE_SUBSCRIBED};
use tombolo_redis::{INTERNAL_TOPIC_PREFIX, SHARD_TOPIC_PREFIX};

use crate::permissions::RecordPermissions;
use crate::resp::node_events;
use crate::resp::server::ServerState;

/// Size of [`PendingConfirmations::ahead`] above which it must be sent before another command runs.
const AHEAD_LIMIT: usize = 256 << 10;

/// Refuses a subscription to a topic that nodes use among themselves.
pub(crate) fn check_channel(name: &[u8]) -> CommandResult {
    match name.starts_with(INTERNAL_TOPIC_PREFIX) {
        true => {
            Err(Failure::other("ERR this channel is reserved for the server; choose another name"))
        }
        false => Ok(()),
    }
}

/// Kind of a subscription. Each kind has its own commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
    Shard,
}

impl SubscriptionKind {
    /// Returns the cluster-wide topic for a channel of this kind.
    pub(crate) fn topic(self, name: &[u8]) -> Vec<u8> {
        match self {
            SubscriptionKind::Shard => [SHARD_TOPIC_PREFIX, name].concat(),
            SubscriptionKind::Channel | SubscriptionKind::Pattern => name.to_vec(),
        }
    }

    /// Returns true if the subscription counts as a shard channel. A plain `SUBSCRIBE` can also
    /// name the topic of one.
    fn counts_as_shard(self, topic: &[u8]) -> bool {
        self != SubscriptionKind::Pattern && topic.starts_with(SHARD_TOPIC_PREFIX)
    }

    /// Returns the channel name for a topic, or `None` if the topic belongs to another kind.
    pub(crate) fn channel(self, topic: &[u8]) -> Option<&[u8]> {
        match (self, topic.strip_prefix(SHARD_TOPIC_PREFIX)) {
            (SubscriptionKind::Shard, channel) => channel,
            (_, None) if topic.starts_with(INTERNAL_TOPIC_PREFIX) => None,
            (_, None) => Some(topic),
            (_, Some(_)) => None,
        }
    }
}

/// New subscriptions that the other nodes may not know yet. Their *confirmations*, the replies to
/// `SUBSCRIBE`, wait in the reply buffer until the other nodes do.
///
/// Invariant: from `withheld_from` on, the buffer has no message of a confirmed subscription. So
/// new messages of confirmed subscriptions can be sent ahead of that part of the buffer, without
/// changing the order of any subscription's messages.
pub(crate) struct PendingConfirmations {
    /// The unconfirmed topics, and the unconfirmed patterns.
    names: [BTreeSet<Vec<u8>>; 2],
    /// Offset in the reply buffer of the first reply that has to wait.
    pub(crate) withheld_from: usize,
    /// Messages of confirmed subscriptions that are to be inserted at `withheld_from`.
    pub(crate) ahead: Vec<u8>,
    /// True if the connection already had subscriptions before these.
    pub(crate) was_subscribed: bool,
    /// True if the reply of an `EXEC` is withheld, which may contain values for the client's cache.
    pub(crate) has_transaction: bool,
}

impl PendingConfirmations {
    fn matches(&self, message: &Published) -> bool {
        match &message.pattern {
            None => self.names[0].contains(&message.topic[..]),
            Some(pattern) => self.names[1].contains(&pattern[..]),
        }
    }
}

/// The subscriptions of a connection, with the messages that have arrived for them.
#[derive(Default)]
pub(crate) struct Subscriptions {
    subscriber: Option<Box<Subscriber>>,

    shards: usize,
    unconfirmed: Option<Box<PendingConfirmations>>,
    /// The client's user, if it lacks some ACL permissions. The messages of
    /// `__tombolo__:conflict:…` name keys, and the client gets only those whose keys the user may
    /// read.
    pub(crate) permissions: Option<Box<(Arc<ServerState>, Arc<User>)>>,
}

impl Subscriptions {
    /// Subscribes to a channel or pattern. Returns false if the subscription exists already.
    ///
    /// The confirmation will begin at the offset `start` of the reply buffer. `open` creates the
    /// subscriber, and is called only for the connection's first subscription.
    pub(crate) fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        name: &[u8],
        start: usize,
        open: impl FnOnce() -> Subscriber,
    ) -> Result<bool, SubscribeError> {
        let was_subscribed = self.is_subscribed();
        let subscriber = self.subscriber.get_or_insert_with(|| Box::new(open()));
        let topic = kind.topic(name);
        let added = match kind {
            SubscriptionKind::Pattern => subscriber.subscribe_matching(&topic)?,
            SubscriptionKind::Channel | SubscriptionKind::Shard => subscriber.subscribe(&topic)?,
        };
        // Redis reports the number of shard channels separately from other subscriptions.
        self.shards += usize::from(added && kind.counts_as_shard(&topic));
        if added {
            let unconfirmed = self.unconfirmed.get_or_insert_with(|| {
                Box::new(PendingConfirmations {
                    names: Default::default(),
                    withheld_from: start,
                    ahead: Vec::new(),
                    was_subscribed,
                    has_transaction: false,
                })
            });
            unconfirmed.names[usize::from(kind == SubscriptionKind::Pattern)].insert(topic);
        }
        Ok(added)
    }

    pub(crate) fn unsubscribe(&mut self, kind: SubscriptionKind, name: &[u8]) {
        let Some(subscriber) = &mut self.subscriber else { return };
        let topic = kind.topic(name);
        let removed = match kind {
            SubscriptionKind::Pattern => subscriber.unsubscribe_matching(&topic),
            SubscriptionKind::Channel | SubscriptionKind::Shard => subscriber.unsubscribe(&topic),
        };
        self.shards -= usize::from(removed && kind.counts_as_shard(&topic));
    }

    /// Names of all channels or patterns of a kind.
    pub(crate) fn names(&self, kind: SubscriptionKind) -> Vec<Vec<u8>> {
        let Some(subscriber) = &self.subscriber else { return Vec::new() };
        let all = match kind {
            SubscriptionKind::Pattern => subscriber.patterns(),
            SubscriptionKind::Channel | SubscriptionKind::Shard => subscriber.topics(),
        };
        all.iter().filter_map(|topic| kind.channel(topic)).map(<[u8]>::to_vec).collect()
    }

    /// Number of subscriptions of a kind.
    pub(crate) fn count(&self, kind: SubscriptionKind) -> usize {
        let Some(subscriber) = &self.subscriber else { return 0 };
        match kind {
            SubscriptionKind::Channel => subscriber.topics().len() - self.shards,
            SubscriptionKind::Pattern => subscriber.patterns().len(),
            SubscriptionKind::Shard => self.shards,
        }
    }

    /// True if the connection has any subscription.
    pub(crate) fn is_subscribed(&self) -> bool {
        let subscriber = self.subscriber.as_ref();
        subscriber.is_some_and(|it| !it.topics().is_empty() || !it.patterns().is_empty())
    }

    /// Returns true if the client may send only pub/sub commands and a few others. That applies to
    /// a subscribed RESP2 client, which could not tell replies from messages.
    pub(crate) fn restricts(&self, protocol: Protocol) -> bool {
        protocol == Protocol::Resp2 && self.is_subscribed()
    }

    /// True if the reply buffer has confirmations that wait for other nodes.
    #[inline]
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// Returns true if a command must not run before the waiting confirmations are sent. Only
    /// commands that change subscriptions may run, so that a pipeline of those waits only once.
    #[inline]
    pub(crate) fn delays(&self, spec: &Spec) -> bool {
        self.unconfirmed.as_ref().is_some_and(|unconfirmed| {
            let changes_subscriptions = spec.group == Group::Pubsub && spec.has(WHILE_SUBSCRIBED);
            !changes_subscriptions || unconfirmed.ahead.len() > AHEAD_LIMIT
        })
    }

    /// Call this while `EXEC` runs. If it has added a subscription that other nodes may not know
    /// yet, its entire reply, which begins at `start`, waits until they do.
    pub(crate) fn withhold_from(&mut self, start: usize) {
        if let Some(unconfirmed) = &mut self.unconfirmed {
            unconfirmed.withheld_from = start;
            unconfirmed.has_transaction = true;
        }
    }

    /// Returns [`PendingConfirmations::withheld_from`], for a caller that moves the replies in the
    /// buffer.
    pub(crate) fn withheld_from(&mut self) -> Option<&mut usize> {
        self.unconfirmed.as_mut().map(|unconfirmed| &mut unconfirmed.withheld_from)
    }

    /// Hands the waiting confirmations to the caller, which sends them once other nodes know the
    /// subscriptions.
    #[inline]
    pub(crate) fn take_unconfirmed(&mut self) -> Option<Box<PendingConfirmations>> {
        self.unconfirmed.take()
    }

    /// Returns a future that resolves when the other nodes know all subscriptions, or `None` if the
    /// connection has never subscribed.
    pub(crate) fn settled(&self) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.subscriber.as_ref().map(|subscriber| subscriber.settled())
    }

    /// Resolves when messages have arrived. Writes those of the `unconfirmed` subscriptions to
    /// `withheld`, and the others to `due`, up to about `limit` bytes in total.
    pub(crate) fn poll_partition(
        &mut self,
        context: &mut Context<'_>,
        unconfirmed: &PendingConfirmations,
        [due, withheld]: [&mut ReplyBuffer; 2],
        limit: usize,
    ) -> Poll<io::Result<()>> {
        let Some(subscriber) = &mut self.subscriber else { return Poll::Pending };
        let mut next = Some(ready!(pin!(subscriber.next()).poll(context)).ok_or_else(missed)?);
        let max_len = due.len() + withheld.len() + limit;
        while let Some(message) = next {
            let target = if unconfirmed.matches(&message) { &mut *withheld } else { &mut *due };
            render(&message, self.permissions.as_deref(), target);
            next = if due.len() + withheld.len() <= max_len { subscriber.try_next() } else { None };
        }
        Poll::Ready(Ok(()))
    }

    /// Writes all messages that have arrived into the reply of the current command. If replies to
    /// `SUBSCRIBE` are waiting for other nodes, the messages of older subscriptions go to
    /// [`PendingConfirmations::ahead`] instead, so that they need not wait too.
    pub(crate) fn write_all(&mut self, reply: &mut ReplyBuffer) {
        let Some(subscriber) = &mut self.subscriber else { return };
        while let Some(message) = subscriber.try_next() {
            // The size limit of the reply does not apply to messages.
            let mut rendered = ReplyBuffer::new(reply.protocol);
            render(&message, self.permissions.as_deref(), &mut rendered);
            match self.unconfirmed.as_mut().filter(|it| !it.matches(&message)) {
                Some(unconfirmed) => unconfirmed.ahead.extend_from_slice(rendered.bytes()),
                None => reply.raw(rendered.bytes()),
            }
        }
    }

    /// Resolves when a message has arrived, and writes the message to `reply`.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        reply: &mut ReplyBuffer,
    ) -> Poll<io::Result<()>> {
        let Some(subscriber) = &mut self.subscriber else { return Poll::Pending };
        let message = ready!(pin!(subscriber.next()).poll(context)).ok_or_else(missed)?;
        render(&message, self.permissions.as_deref(), reply);
        Poll::Ready(Ok(()))
    }

    /// Writes the messages that have arrived, until `reply` has more than `limit` bytes.
    pub(crate) fn write(&mut self, reply: &mut ReplyBuffer, limit: usize) {
        let Some(subscriber) = &mut self.subscriber else { return };
        while reply.len() <= limit
            && let Some(message) = subscriber.try_next()
        {
            render(&message, self.permissions.as_deref(), reply);
        }
    }

    /// Resolves with an error when the client has missed a message, for example because its queue
    /// overflowed.
    pub(crate) async fn missed_message(&self) -> io::Error {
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

fn render(
    message: &Published,
    permissions: Option<&(Arc<ServerState>, Arc<User>)>,
    reply: &mut ReplyBuffer,
) {
    let Published { topic, pattern, message, .. } = message;
    if let Some((server, user)) = permissions {
        let permissions =
            RecordPermissions { user, node: server.node(), commands: server.commands() };
        if !node_events::may_receive(permissions, topic, message) {
            return;
        }
    }
    if let Some(pattern) = pattern {
        reply.push(4);
        reply.text("pmessage");
        reply.bulk(pattern);
        reply.bulk(topic);
    // Shard channels are topics with a prefix, so that they do not collide with plain channels.
    } else if let Some(channel) = SubscriptionKind::Shard.channel(topic) {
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
