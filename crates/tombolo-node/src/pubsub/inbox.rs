//! The bounded queue of messages for one subscriber.
//!
//! A publisher never waits for a subscriber. So a subscriber that stops reading would make its
//! queue grow for ever. As with `client-output-buffer-limit` in Redis, such a subscriber is *cut
//! off* instead: its inbox ends, and reports that messages were missed.

use crate::memory::{Account, Memory};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

/// Bookkeeping overhead of each queued message, in bytes.
const OVERHEAD: usize = 64;

/// A published message, as a [`Subscriber`](crate::pubsub::Subscriber) receives it.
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
    pub(super) fn poll_cut_off(&self, context: &Context<'_>) -> Poll<()> {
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
