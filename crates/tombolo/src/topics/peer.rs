//! Subscriptions of a linked node, as it has reported them.

use super::index::{Index, read, write};
use crate::memory::{Account, Memory};
use crate::mesh::link::Link;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::watch;
use tombolo_wire::{Frame, Subscribers};

/// A linked node.
pub(crate) struct Peer {
    pub(super) link: Arc<Link>,
    /// Number of the peer's subscribers for each topic and pattern.
    index: RwLock<Index<usize>>,
    /// The memory of `index`.
    account: Account,
    /// Number of the latest ping that asks the peer to confirm this node's subscriptions.
    asked: AtomicU64,
    /// Number of the latest subscription ping that the peer has answered.
    answered: watch::Sender<u64>,
}

impl Peer {
    pub(super) fn new(link: Arc<Link>, memory: &Arc<Memory>) -> Peer {
        let account = Account::of_peers(memory);
        let answered = watch::Sender::new(0);
        Peer { link, index: RwLock::default(), account, asked: AtomicU64::new(0), answered }
    }

    /// Returns the number of the peer's subscribers that get a message to this topic.
    pub(super) fn subscribers(&self, topic: &[u8]) -> usize {
        let mut count = 0;
        read(&self.index).find(topic, |_, there| count += there);
        count
    }

    /// Returns true if the peer's patterns can be matched against `topic` within the limit of work.
    pub(super) fn can_match(&self, topic: &[u8]) -> bool {
        read(&self.index).can_match(topic)
    }

    /// Returns the number of the peer's subscribers to the topic by its name.
    pub(super) fn by_name(&self, topic: &[u8]) -> usize {
        read(&self.index).all(false).get(topic).copied().unwrap_or(0)
    }

    /// Adds the peer's subscribers to those of other nodes.
    pub(super) fn add_to(
        &self,
        patterns: bool,
        prefix: &[u8],
        all: &mut BTreeMap<Arc<[u8]>, usize>,
    ) {
        for (name, count) in read(&self.index).beginning(patterns, prefix) {
            *all.entry(Arc::clone(name)).or_default() += count;
        }
    }

    /// Tells the peer the number of this node's subscribers.
    pub(super) fn tell(&self, pattern: bool, name: &[u8], count: usize) {
        let subscribers = Subscribers { name, pattern, count: count as u64 };
        self.link.topics.push_message(|out| tombolo_wire::encode_subscribers(out, subscribers));
    }

    /// Records the peer's subscriber count for a topic or pattern. The peer enforces the same
    /// limits, so only a peer that breaks the protocol exceeds them. The excess names are ignored.
    fn on_subscribers(&self, told: Subscribers<'_>) {
        let mut index = write(&self.index);
        if told.count == 0 {
            index.remove(told.pattern, told.name);
        } else if let Ok(count) = index.entry(told.pattern, told.name) {
            *count = usize::try_from(told.count).unwrap_or(usize::MAX);
        }
        let weight = index.weight;
        drop(index);
        let _ = self.account.hold(weight);
    }

    /// Takes in a frame of the topics lane that is not a published message. Returns false if it
    /// does not belong there.
    pub(crate) fn on_frame(&self, frame: &Frame<'_>) -> bool {
        match frame {
            Frame::Subscribers(told) => self.on_subscribers(*told),
            Frame::Ping { sent } => {
                self.link.topics.push_message(|out| tombolo_wire::encode_pong(out, *sent));
                self.link.flush_topics();
            }
            // An older answer must not replace a newer one.
            Frame::Pong { sent } => self.answered.send_modify(|it| *it = (*it).max(*sent)),
            _ => return false,
        }
        true
    }

    /// Pings the peer, to confirm that it has processed all subscriptions sent so far. Returns the
    /// ping's number.
    pub(super) fn ask(&self) -> u64 {
        let number = self.asked.fetch_add(1, Relaxed) + 1;
        self.link.topics.push_message(|out| tombolo_wire::encode_ping(out, number));
        self.link.flush_topics();
        number
    }

    /// Waits until the peer has answered the ping with this number, or the link closes.
    pub(super) async fn answered(&self, number: u64) {
        let mut answered = self.answered.subscribe();
        let answer = answered.wait_for(|latest| *latest >= number);
        // The sender lives as long as `self`, so that the only error is the end of the link.
        let _ = self.link.closed.run_until_cancelled(answer).await;
    }
}
