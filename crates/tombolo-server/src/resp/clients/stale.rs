//! Queue of the invalidations that have yet to be sent to a tracking client.

use std::mem::take;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tombolo::raw::Account;
use tombolo_redis::protocol::{Protocol, Reply};

use crate::lock::lock;

/// Maximum bytes of queued keys. Beyond this limit, the client's whole cache is invalidated
/// instead.
const LIMIT: usize = 1 << 20;
/// Estimated memory per queued key besides the key itself, in bytes.
const OVERHEAD: usize = 64;

/// Channel on which RESP2 clients receive invalidations.
pub(crate) const CHANNEL: &str = "__redis__:invalidate";

/// The stale keys of one client.
pub(crate) struct Stale {
    waiting: Mutex<Waiting>,
    account: Account,
}

#[derive(Default)]
struct Waiting {
    /// The keys of each message.
    messages: Vec<Vec<Arc<[u8]>>>,
    bytes: usize,
    /// True if all that the client has cached is stale.
    all: bool,
    /// Id of the client's redirect target, if that connection has closed.
    lost_redirect: Option<u64>,
    waker: Option<Waker>,
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && !self.all && self.lost_redirect.is_none()
    }
}

impl Stale {
    pub(crate) fn new(account: Account) -> Stale {
        Stale { waiting: Mutex::default(), account }
    }

    /// Queues one invalidation message for these keys.
    pub(crate) fn add(&self, keys: Vec<Arc<[u8]>>) {
        self.change(|waiting| {
            waiting.bytes += keys.iter().map(|key| key.len() + OVERHEAD).sum::<usize>();
            waiting.messages.push(keys);
            if waiting.bytes > LIMIT {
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

    /// Wakes the connection, so that it rechecks its user's rights.
    pub(crate) fn wake(&self) {
        self.change(|_| {});
    }

    fn change(&self, change: impl FnOnce(&mut Waiting)) {
        let mut waiting = lock(&self.waiting);
        change(&mut waiting);
        if waiting.all {
            // One message now says that everything has changed, so single keys are not needed.
            waiting.messages = Vec::new();
            waiting.bytes = 0;
        }
        self.hold(waiting.bytes);
        let waker = waiting.waker.take();
        drop(waiting);
        // Wake after releasing the lock, because the connection takes that lock first.
        waker.into_iter().for_each(Waker::wake);
    }

    fn hold(&self, bytes: usize) {
        // An account that is closed has ended its connection.
        let _ = self.account.hold(bytes);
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

    /// Writes the queued messages. A RESP2 client gets them only while it `listens` to channels,
    /// because it would mistake them for replies.
    pub(crate) fn write(&self, listens: bool, reply: &mut Reply) {
        let mut waiting = lock(&self.waiting);
        if waiting.is_empty() {
            return;
        }
        let messages = take(&mut waiting.messages);
        let all = take(&mut waiting.all);
        let lost_redirect = take(&mut waiting.lost_redirect);
        waiting.bytes = 0;
        self.hold(0);
        drop(waiting);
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
        let begin = |reply: &mut Reply| {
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
    use super::{LIMIT, Protocol, Reply, Stale};
    use std::sync::Arc;

    async fn stale() -> Stale {
        let node = tombolo::Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
        Stale::new(node.await.unwrap().account(|| ()))
    }

    fn told(stale: &Stale, protocol: Protocol, listens: bool) -> String {
        let mut reply = Reply::new(protocol);
        stale.write(listens, &mut reply);
        String::from_utf8(reply.bytes().to_vec()).unwrap().replace("\r\n", "|")
    }

    #[tokio::test]
    async fn keys_are_told_in_the_form_of_the_protocol() {
        let stale = stale().await;
        let [key, other] = [&b"k"[..], b"l"].map(Arc::from);
        stale.add(vec![Arc::clone(&key), other]);
        assert_eq!(told(&stale, Protocol::Resp3, false), ">2|$10|invalidate|*2|$1|k|$1|l|");
        assert_eq!(told(&stale, Protocol::Resp3, false), "");
        stale.add(vec![Arc::clone(&key)]);
        let message = "*3|$7|message|$20|__redis__:invalidate|*1|$1|k|";
        assert_eq!(told(&stale, Protocol::Resp2, true), message);
        stale.add(vec![key]);
        assert_eq!(told(&stale, Protocol::Resp2, false), "", "it would be taken for a reply");
        stale.lose_redirect(7);
        let message = ">2|$21|tracking-redir-broken|:7|";
        assert_eq!(told(&stale, Protocol::Resp3, false), message);
    }

    #[tokio::test]
    async fn a_message_after_a_reply_over_its_limit_is_whole() {
        let stale = stale().await;
        stale.add(vec![Arc::from(&b"k"[..])]);
        let mut reply = Reply::new(Protocol::Resp3);
        reply.begin(0);
        reply.bulk(b"a single value has no limit");
        let start = reply.len();
        stale.write(false, &mut reply);
        assert_eq!(&reply.bytes()[start..], b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n");
    }

    #[tokio::test]
    async fn too_many_keys_become_everything() {
        let stale = stale().await;
        let key: Arc<[u8]> = Arc::from(vec![b'k'; LIMIT / 4]);
        (0..100).for_each(|_| stale.add(vec![Arc::clone(&key)]));
        let message = told(&stale, Protocol::Resp3, false);
        assert!(message.starts_with(">2|$10|invalidate|_|"), "{}", message.len());
    }
}
