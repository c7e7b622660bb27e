//! Messages between programs: published to a topic on one node, and delivered to the subscribers of
//! that topic on all linked nodes.
//!
//! Delivery is best effort. The messages of one publisher come in their order, and nothing is kept
//! for later subscribers. Every queue is bounded: the one to a peer drops messages when it is full,
//! and a subscriber that does not read is cut off. Messages travel on a lane of their own, so that
//! they never hold up replication.
//!
//! Each node tells its peers how many subscribers it has for each topic. So a message goes only to
//! nodes with subscribers, and the publisher learns how many there are.

mod inbox;
mod index;
mod peer;
mod subscriber;

pub use inbox::Published;
pub use index::SubscribeError;
pub use subscriber::Subscriber;

use crate::mesh::Mesh;
use crate::mesh::link::Link;
use inbox::Inbox;
use index::Index;
use parking_lot::{Mutex, RwLock};
use peer::Peer;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Waker;
use tombolo_wire::MAX_RECORD;

/// Error of publishing: the topic and the message have more bytes than a record may have. Nothing
/// was sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a message of {0} bytes is over the limit of {MAX_RECORD}")]
pub struct PublishError(pub usize);

/// Inboxes of the subscribers of one topic or pattern, by their numbers.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

/// The subscriptions of this node and of its peers.
///
/// Lock order: `local`, then `peers`, then the queue of a link or an inbox.
#[derive(Default)]
pub(crate) struct Topics {
    mesh: Arc<Mesh>,
    local: RwLock<Index<Inboxes>>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// The inboxes of all subscribers, also of those without a topic.
    subscribers: Mutex<Inboxes>,
    /// Number of the latest subscriber.
    latest: AtomicU64,
}

impl Topics {
    pub(crate) fn new(mesh: Arc<Mesh>) -> Topics {
        Topics { mesh, ..Topics::default() }
    }

    /// Publishes a message on all linked nodes. Returns the number of subscribers that it is sent
    /// to.
    pub(crate) fn publish(&self, topic: &[u8], message: &[u8]) -> Result<usize, PublishError> {
        let size = topic.len() + message.len();
        if size > MAX_RECORD {
            return Err(PublishError(size));
        }
        let mut there = 0;
        let mut packet = Vec::new();
        for peer in self.peers.read().iter() {
            let count = peer.subscribers(topic);
            if count == 0 {
                continue;
            }
            there += count;
            // Encode the packet once, for the first peer with subscribers, and reuse it.
            if packet.is_empty() {
                tombolo_wire::packet(&mut packet, |out| {
                    tombolo_wire::encode_published(out, topic, message);
                });
            }
            peer.link.publish(&packet);
        }
        if there > 0 {
            self.mesh.schedule_flush();
        }
        Ok(there + self.publish_here(topic, message))
    }

    /// Publishes a message on this node only. Returns the number of its subscribers here.
    pub(crate) fn publish_here(&self, topic: &[u8], message: &[u8]) -> usize {
        let mut count = 0;
        let mut shared: Option<[Arc<[u8]>; 2]> = None;
        let mut wakers: Vec<Waker> = Vec::new();
        self.local.read().find(topic, |pattern, inboxes| {
            let [topic, message] = shared.get_or_insert_with(|| [topic.into(), message.into()]);
            count += inboxes.len();
            for inbox in inboxes.values() {
                wakers.extend(inbox.offer(Published {
                    topic: Arc::clone(topic),
                    pattern: pattern.cloned(),
                    message: Arc::clone(message),
                }));
            }
        });
        // Wake after releasing the lock: a waker may run user code, which may subscribe.
        wakers.into_iter().for_each(Waker::wake);
        count
    }

    /// Returns the topics or patterns that have subscribers on this node or a linked one, each with
    /// its number of subscribers.
    pub(crate) fn census(&self, patterns: bool) -> BTreeMap<Arc<[u8]>, usize> {
        let local = self.local.read();
        let here = local.all(patterns).iter();
        let mut all: BTreeMap<_, _> =
            here.map(|(name, inboxes)| (Arc::clone(name), inboxes.len())).collect();
        self.peers.read().iter().for_each(|peer| peer.add_to(patterns, &mut all));
        all
    }

    /// Returns the number of subscribers to the topic by its name, here and on linked nodes.
    pub(crate) fn subscribers(&self, topic: &[u8]) -> usize {
        let here = self.local.read().all(false).get(topic).map_or(0, BTreeMap::len);
        let there = self.peers.read().iter().map(|peer| peer.by_name(topic)).sum::<usize>();
        here + there
    }

    fn subscribe(
        &self,
        number: u64,
        inbox: &Arc<Inbox>,
        pattern: bool,
        name: &[u8],
    ) -> Result<(), SubscribeError> {
        let mut local = self.local.write();
        let inboxes = local.entry(pattern, name)?;
        inboxes.insert(number, Arc::clone(inbox));
        self.tell(pattern, name, inboxes.len());
        Ok(())
    }

    fn unsubscribe(&self, number: u64, pattern: bool, name: &[u8]) {
        let mut local = self.local.write();
        let Some(inboxes) = local.get_mut(pattern, name) else { return };
        inboxes.remove(&number);
        let left = inboxes.len();
        if left == 0 {
            local.remove(pattern, name);
        }
        self.tell(pattern, name, left);
    }

    /// Tells all peers the number of this node's subscribers. The caller holds the lock of `local`,
    /// so that the numbers arrive in their order.
    fn tell(&self, pattern: bool, name: &[u8], count: usize) {
        let peers = self.peers.read();
        peers.iter().for_each(|peer| peer.tell(pattern, name, count));
        if !peers.is_empty() {
            self.mesh.schedule_flush();
        }
    }

    /// Adds a peer, and tells it of all subscriptions.
    pub(crate) fn linked(&self, link: &Arc<Link>) {
        // This lock is held until the peer is listed. Otherwise the peer could miss a change of a
        // subscription.
        let local = self.local.read();
        let peer = Arc::new(Peer::new(Arc::clone(link)));
        for pattern in [false, true] {
            let all = local.all(pattern).iter();
            all.for_each(|(name, inboxes)| peer.tell(pattern, name, inboxes.len()));
        }
        self.peers.write().push(peer);
        self.mesh.schedule_flush();
    }

    pub(crate) fn unlinked(&self, link: &Arc<Link>) {
        self.peers.write().retain(|peer| !Arc::ptr_eq(&peer.link, link));
    }

    /// Returns the peer at the other end of a link.
    pub(crate) fn peer(&self, link: &Arc<Link>) -> Option<Arc<Peer>> {
        let peers = self.peers.read();
        peers.iter().find(|peer| Arc::ptr_eq(&peer.link, link)).map(Arc::clone)
    }

    /// Ends all subscribers, because the node has ended.
    pub(crate) fn end(&self) {
        // Take the inboxes out of the lock first: a waker may run user code, which may use topics.
        let inboxes = std::mem::take(&mut *self.subscribers.lock());
        inboxes.values().for_each(|inbox| inbox.end());
    }

    /// Registers a subscriber, and returns its number.
    fn enter(&self, inbox: &Arc<Inbox>) -> u64 {
        let number = self.latest.fetch_add(1, Relaxed);
        self.subscribers.lock().insert(number, Arc::clone(inbox));
        // If the node has already stopped, nothing else will close this inbox.
        if self.mesh.has_ended() {
            inbox.end();
        }
        number
    }
}
