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
mod local;
mod peer;
mod subscriber;

pub use inbox::Published;
pub use index::SubscribeError;
pub use local::LocalTopics;
pub use subscriber::Subscriber;

use crate::memory::Memory;
use crate::mesh::Mesh;
use crate::mesh::link::Link;
use inbox::Inbox;
use index::{Index, WEIGHT_LIMIT, check_name, read, weight, write};
use parking_lot::{Mutex, RwLock};
use peer::Peer;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use tombolo_wire::MAX_RECORD;

/// Error of publishing. Nothing was sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The topic and the message have more bytes than a record may have.
    #[error("a message of {0} bytes is over the limit of {MAX_RECORD}")]
    TooLarge(usize),
    /// Matching the subscribed patterns against a topic of this length would take too long. That
    /// never happens up to 128 bytes.
    #[error("a topic of {0} bytes is too long for the patterns that are subscribed; shorten it")]
    TooLong(usize),
}

/// Inboxes of the subscribers of one topic or pattern, by their numbers.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

/// The subscriptions of this node and of its peers.
///
/// Lock order: `local`, then `peers`, then the queue of a link or an inbox.
pub(crate) struct Topics {
    mesh: Arc<Mesh>,
    memory: Arc<Memory>,
    /// Sum of the weights of the subscriptions on this node.
    weight: AtomicUsize,
    local: RwLock<Index<Inboxes>>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// The inboxes of all subscribers, also of those without a topic.
    subscribers: Mutex<Inboxes>,
    /// Number of the latest subscriber.
    latest: AtomicU64,
}

impl Topics {
    pub(crate) fn new(mesh: &Arc<Mesh>, memory: &Arc<Memory>) -> Topics {
        Topics {
            mesh: Arc::clone(mesh),
            memory: Arc::clone(memory),
            weight: 0.into(),
            local: RwLock::default(),
            peers: RwLock::default(),
            subscribers: Mutex::default(),
            latest: 0.into(),
        }
    }

    /// Publishes a message on all linked nodes. Returns the number of subscribers that it is sent
    /// to.
    pub(crate) fn publish(&self, topic: &[u8], message: &[u8]) -> Result<usize, PublishError> {
        let size = topic.len() + message.len();
        if size > MAX_RECORD {
            return Err(PublishError::TooLarge(size));
        }
        let can_match = read(&self.local).can_match(topic);
        let peers = self.peers.read().clone();
        if !can_match || !peers.iter().all(|peer| peer.can_match(topic)) {
            return Err(PublishError::TooLong(topic.len()));
        }
        let mut there = 0;
        let mut packet = Vec::new();
        for peer in peers {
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
        let mut receivers = Vec::new();
        read(&self.local).find(topic, |pattern, inboxes| {
            receivers.extend(inboxes.values().map(|inbox| (pattern.cloned(), Arc::clone(inbox))));
        });
        let count = receivers.len();
        let mut shared: Option<[Arc<[u8]>; 2]> = None;
        // Offer after releasing the lock: a waker may run user code, which may subscribe.
        for (pattern, inbox) in receivers {
            let [topic, message] = shared.get_or_insert_with(|| [topic.into(), message.into()]);
            inbox.offer(Published {
                topic: Arc::clone(topic),
                pattern,
                message: Arc::clone(message),
            });
        }
        count
    }

    /// Returns the topics or patterns that begin with `prefix` and have subscribers on this node or
    /// a linked one, each with its number of subscribers.
    pub(crate) fn census(&self, patterns: bool, prefix: &[u8]) -> BTreeMap<Arc<[u8]>, usize> {
        let local = read(&self.local);
        let here = local.beginning(patterns, prefix);
        let mut all: BTreeMap<_, _> =
            here.map(|(name, inboxes)| (Arc::clone(name), inboxes.len())).collect();
        self.peers.read().iter().for_each(|peer| peer.add_to(patterns, prefix, &mut all));
        all
    }

    /// Returns the number of subscribers to the topic by its name, here and on linked nodes.
    pub(crate) fn subscribers(&self, topic: &[u8]) -> usize {
        let here = read(&self.local).all(false).get(topic).map_or(0, BTreeMap::len);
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
        check_name(name)?;
        let weight = weight(pattern, name);
        self.make_room(inbox, weight)?;
        let mut local = write(&self.local);
        let inboxes = local.entry(pattern, name)?;
        inboxes.insert(number, Arc::clone(inbox));
        self.tell(pattern, name, inboxes.len());
        drop(local);
        self.weight.fetch_add(weight, Relaxed);
        inbox.add_weight(weight.cast_signed());
        Ok(())
    }

    /// Cuts off the heaviest subscriber if there is no room for a subscription of `asking`.
    fn make_room(&self, asking: &Inbox, weight: usize) -> Result<(), SubscribeError> {
        let limit = WEIGHT_LIMIT.min(self.memory.reserved_for_clients() / 2);
        let own = asking.weight().ok_or(SubscribeError::TooMany)? + weight;
        if self.weight.load(Relaxed) + weight <= limit {
            return Ok(());
        }
        let inboxes: Vec<_> = self.subscribers.lock().values().cloned().collect();
        let weighed = inboxes.iter().filter_map(|inbox| Some((inbox.weight()?, inbox)));
        if weighed.clone().map(|(weight, _)| weight).sum::<usize>() + weight <= limit {
            return Ok(());
        }
        let heaviest = weighed.max_by_key(|(weight, _)| *weight).filter(|(most, _)| *most > own);
        heaviest.map(|(_, inbox)| inbox.cut_off()).ok_or(SubscribeError::TooMany)
    }

    fn unsubscribe(&self, number: u64, inbox: &Inbox, pattern: bool, name: &[u8]) {
        let weight = weight(pattern, name);
        self.weight.fetch_sub(weight, Relaxed);
        inbox.add_weight(-weight.cast_signed());
        let mut local = write(&self.local);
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
        let local = read(&self.local);
        let peer = Arc::new(Peer::new(Arc::clone(link), &self.memory));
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
