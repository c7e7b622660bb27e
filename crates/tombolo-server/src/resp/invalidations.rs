//! Delivers the invalidations of `CLIENT TRACKING`, which tell a client that a key in its cache has
//! changed.
//!
//! The invalidations for a client's cache wait in its [`InvalidationQueue`], which orders them
//! among the replies. Suppose that a worker has cached `price`, and waits in `BLPOP jobs`. Another
//! client changes `price`, and then pushes a job. If the job reached the worker first, the worker
//! would use the old price. So invalidations must precede the replies that may depend on later
//! writes.
//!
//! The keys of the command itself are the exception. If `price` changes just after `GET price` has
//! read it, an invalidation before the reply would leave the old value in the cache for good.
//! [`InvalidationQueue::write_around`] therefore puts the invalidations of the command's own keys
//! behind its reply, as Redis does, and all others before the reply.

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tombolo_node::Account;
use tombolo_redis::protocol::{Protocol, ReplyBuffer};

use crate::lock::lock;

/// Maximum bytes of queued keys. Beyond this limit, the client's entire cache is invalidated
/// instead.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// Estimated memory per queued key besides the key itself, in bytes.
const KEY_OVERHEAD: usize = 64;

/// Channel on which RESP2 clients receive invalidations.
const CHANNEL: &str = "__redis__:invalidate";

/// The invalidations that one client has not been sent yet. Any thread may add to the queue.
pub(crate) struct InvalidationQueue {
    waiting: Mutex<QueuedInvalidations>,
    account: Account,
    /// True once another client has redirected its invalidations to this client.
    is_redirect_target: AtomicBool,
}

impl InvalidationQueue {
    pub(crate) fn new(account: Account) -> InvalidationQueue {
        InvalidationQueue { waiting: Mutex::default(), account, is_redirect_target: false.into() }
    }

    pub(crate) fn note_redirect(&self) {
        self.is_redirect_target.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_redirect_target(&self) -> bool {
        self.is_redirect_target.load(Ordering::Relaxed)
    }

    /// Queues one invalidation message for these keys.
    pub(crate) fn add(&self, keys: Vec<Arc<[u8]>>) {
        self.change(|waiting| {
            waiting.bytes += keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum::<usize>();
            waiting.messages.push(keys);
            if waiting.bytes > MAX_QUEUED_BYTES {
                waiting.all = true;
            }
        });
    }

    pub(crate) fn add_all(&self) {
        self.change(|waiting| waiting.all = true);
    }

    pub(crate) fn lose_redirect(&self, id: u64) {
        self.change(|waiting| waiting.lost_redirect = Some(id));
    }

    /// Wakes the connection, so that it rechecks its user's permissions.
    pub(crate) fn wake(&self) {
        self.change(|_| {});
    }

    fn change(&self, change: impl FnOnce(&mut QueuedInvalidations)) {
        let mut waiting = lock(&self.waiting);
        change(&mut waiting);
        if waiting.all {
            // One message now says that everything has changed, so single keys are not needed.
            waiting.messages = Vec::new();
            waiting.bytes = 0;
        }
        debug_assert!(waiting.bytes <= MAX_QUEUED_BYTES, "an overflow invalidates everything");
        self.charge_memory(waiting.bytes);
        let waker = waiting.waker.take();
        drop(waiting);
        // Wake after releasing the lock, because the connection takes that lock first.
        waker.into_iter().for_each(Waker::wake);
    }

    fn charge_memory(&self, bytes: usize) {
        // Ignore the error: if the budget is exceeded, the node has already closed this connection.
        let _ = self.account.set_usage(bytes);
    }

    /// Resolves when a message is waiting to be sent.
    pub(crate) fn poll_any(&self, context: &Context<'_>) -> Poll<()> {
        let mut waiting = lock(&self.waiting);
        if !waiting.is_empty() {
            return Poll::Ready(());
        }
        if !waiting.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            waiting.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Writes the queued messages to `reply`. `listens` says whether the client has pub/sub
    /// subscriptions. A RESP2 client without any would mistake the messages for replies, so they
    /// are dropped then.
    pub(crate) fn write(&self, listens: bool, reply: &mut ReplyBuffer) {
        if let Some(waiting) = self.take_waiting() {
            waiting.render(listens, reply);
        }
    }

    /// Writes the queued messages around the reply to `command`: the invalidations of the command's
    /// own keys after the reply, and the others before it. The reply occupies `reply` from the
    /// offset `start` to the end. Returns the reply's new position. The protocol must be RESP3.
    pub(crate) fn write_around(
        &self,
        command: &CommandKeys,
        start: usize,
        reply: &mut ReplyBuffer,
    ) -> Range<usize> {
        let end = reply.len();
        let Some(mut after) = self.take_waiting() else { return start..end };
        let mut before = QueuedInvalidations {
            all: after.all && !command.flushes,
            ..QueuedInvalidations::default()
        };
        after.all &= command.flushes || command.is_cached;
        for keys in take(&mut after.messages) {
            let (own, others): (Vec<_>, Vec<_>) =
                keys.into_iter().partition(|key| command.keys.contains(&key[..]));
            after.messages.extend((!own.is_empty()).then_some(own));
            before.messages.extend((!others.is_empty()).then_some(others));
        }
        let mut pushes = ReplyBuffer::new(reply.protocol);
        before.render(false, &mut pushes);
        reply.insert(start, pushes.bytes());
        after.render(false, reply);
        start + pushes.len()..end + pushes.len()
    }

    /// Empties the queue. Returns `None` if it was empty.
    fn take_waiting(&self) -> Option<QueuedInvalidations> {
        let mut waiting = lock(&self.waiting);
        if waiting.is_empty() {
            return None;
        }
        let emptied =
            QueuedInvalidations { waker: waiting.waker.take(), ..QueuedInvalidations::default() };
        self.charge_memory(0);
        Some(std::mem::replace(&mut *waiting, emptied))
    }
}

/// The keys that the current command of a tracking client has used, which decide the order of its
/// reply and its invalidations.
#[derive(Default)]
pub(crate) struct CommandKeys {
    /// The keys that the command names or has read.
    pub(crate) keys: BTreeSet<Box<[u8]>>,
    /// True if the client will cache a value that the command has read.
    pub(crate) is_cached: bool,
    /// True if the command empties a database.
    pub(crate) flushes: bool,
}

#[derive(Default)]
struct QueuedInvalidations {
    /// The keys of each message.
    messages: Vec<Vec<Arc<[u8]>>>,
    bytes: usize,
    /// True if the client's entire cache is invalid.
    ///
    /// Invariant: `messages` is empty then.
    all: bool,
    /// Id of the client's redirect target, if that connection has closed.
    lost_redirect: Option<u64>,
    waker: Option<Waker>,
}

impl QueuedInvalidations {
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && !self.all && self.lost_redirect.is_none()
    }

    fn render(self, listens: bool, reply: &mut ReplyBuffer) {
        let QueuedInvalidations { messages, all, lost_redirect, .. } = self;
        // The size limit of the last reply does not apply to push messages.
        reply.begin(usize::MAX);
        let is_resp3 = reply.protocol == Protocol::Resp3;
        if let Some(id) = lost_redirect.filter(|_| is_resp3) {
            reply.push(2);
            reply.text("tracking-redir-broken");
            reply.integer(id as i64);
        }
        // An unsubscribed RESP2 client cannot receive invalidations, so drop them as Redis does.
        if !is_resp3 && !listens {
            return;
        }
        let begin = |reply: &mut ReplyBuffer| {
            if is_resp3 {
                reply.push(2);
                reply.text("invalidate");
            } else {
                reply.push(3);
                reply.text("message");
                reply.text(CHANNEL);
            }
        };
        if all {
            begin(reply);
            reply.null();
        }
        for keys in messages {
            begin(reply);
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn queue() -> InvalidationQueue {
        let node = tombolo_node::Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
        InvalidationQueue::new(node.await.unwrap().account(|| ()))
    }

    fn written(queue: &InvalidationQueue, protocol: Protocol, listens: bool) -> String {
        let mut reply = ReplyBuffer::new(protocol);
        queue.write(listens, &mut reply);
        String::from_utf8(reply.bytes().to_vec()).unwrap().replace("\r\n", "|")
    }

    #[tokio::test]
    async fn invalidations_have_the_form_of_the_protocol() {
        let queue = queue().await;
        let [key, other] = [&b"k"[..], b"l"].map(Arc::from);
        queue.add(vec![Arc::clone(&key), other]);
        assert_eq!(written(&queue, Protocol::Resp3, false), ">2|$10|invalidate|*2|$1|k|$1|l|");
        assert_eq!(written(&queue, Protocol::Resp3, false), "");
        queue.add(vec![Arc::clone(&key)]);
        let message = "*3|$7|message|$20|__redis__:invalidate|*1|$1|k|";
        assert_eq!(written(&queue, Protocol::Resp2, true), message);
        queue.add(vec![key]);
        assert_eq!(written(&queue, Protocol::Resp2, false), "", "it would be taken for a reply");
        queue.lose_redirect(7);
        let message = ">2|$21|tracking-redir-broken|:7|";
        assert_eq!(written(&queue, Protocol::Resp3, false), message);
    }

    #[tokio::test]
    async fn a_message_after_an_oversized_reply_is_not_truncated() {
        let queue = queue().await;
        queue.add(vec![Arc::from(&b"k"[..])]);
        let mut reply = ReplyBuffer::new(Protocol::Resp3);
        reply.begin(0);
        reply.bulk(b"a single value has no limit");
        let start = reply.len();
        queue.write(false, &mut reply);
        assert_eq!(&reply.bytes()[start..], b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n");
    }

    #[tokio::test]
    async fn too_many_queued_keys_invalidate_the_entire_cache() {
        let queue = queue().await;
        let key: Arc<[u8]> = Arc::from(vec![b'k'; MAX_QUEUED_BYTES / 4]);
        (0..100).for_each(|_| queue.add(vec![Arc::clone(&key)]));
        let message = written(&queue, Protocol::Resp3, false);
        assert!(message.starts_with(">2|$10|invalidate|_|"), "{}", message.len());
    }
}
