//! Messages between programs: published to a topic on one node, and delivered to the subscribers of
//! that topic on all nodes in reach.
//!
//! A subscriber gets every message, or is cut off. Each process has a stream of numbered items to
//! every other, over their link or through other nodes. Every queue is bounded: a message that does
//! not fit into a stream becomes a gap, which cuts off its subscribers. Messages travel on a lane
//! of their own, so that they never hold up replication.
//!
//! Each node tells its peers how many subscribers it has for each topic. So a message goes only to
//! nodes with subscribers, and the publisher learns how many there are.

mod contact;
mod early;
mod envelope;
mod inbox;
mod index;
mod local;
mod network;
mod outbox;
mod peer;
mod subscriber;

pub use inbox::Published;
pub use index::SubscribeError;
pub use local::LocalTopics;
pub use subscriber::Subscriber;

use crate::memory::Memory;
use crate::mesh::Mesh;
use bytes::Bytes;
use early::EarlyQueue;
use envelope::Kind;
use inbox::Inbox;
use index::{Index, WEIGHT_LIMIT, check_name, read, weight, write};
use outbox::Route;
use parking_lot::{Mutex, RwLock};
use peer::{Peer, Position, frame};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_wire::{MAX_RECORD, Subscribers};

/// Highest limit of the bytes of messages that wait for one peer.
const WAITING_LIMIT: usize = 32 << 20;

/// Beginning of the topics of Tombolo's own server. They carry signals, and have no gaps.
const OWN_TOPICS: &[u8] = b"\0tombolo:";

/// An error from [`Node::publish`](crate::Node::publish). Nothing was sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The topic and the message together exceed 64 MiB.
    #[error("a message of {0} bytes is over the limit of {MAX_RECORD}")]
    TooLarge(usize),
    /// The topic name is so long that matching it against the subscribed patterns would take too
    /// much time. Use a shorter name: up to 128 bytes are always accepted.
    #[error("a topic of {0} bytes is too long for the patterns that are subscribed; shorten it")]
    TooLong(usize),
}

/// Inboxes of the subscribers of one topic or pattern, by their numbers.
type Inboxes = BTreeMap<u64, Arc<Inbox>>;

/// The subscriptions of this node and of its peers.
///
/// Lock order: the stream from a peer, the order of its control items, `local`, `routes`,
/// `forgotten`, `peers`, the outbox of a peer, then the queue of a link or an inbox.
pub(crate) struct Topics {
    /// The incarnation of this process.
    me: u64,
    mesh: Arc<Mesh>,
    memory: Arc<Memory>,
    /// Sum of the weights of the subscriptions on this node.
    weight: AtomicUsize,
    local: RwLock<Index<Inboxes>>,
    /// The route to each process in reach, as the failure detector has last reported it.
    routes: Mutex<BTreeMap<u64, Route>>,
    /// The processes that were peers. As in a version vector, each keeps some bytes for ever.
    forgotten: Mutex<BTreeMap<u64, Position>>,
    peers: RwLock<Vec<Arc<Peer>>>,
    early_copies: EarlyQueue,
    /// Wakes [`Topics::run`].
    roused: Arc<Notify>,
    /// Time after which a peer that has not answered a probe counts as unresponsive.
    probe_timeout: Duration,
    /// Each caller that waits for the answers of peers holds a clone.
    waiters: Arc<()>,
    /// Notified when such a wait begins.
    wait_began: Notify,
    /// The inboxes of all subscribers, also of those without a topic.
    subscribers: Mutex<Inboxes>,
    /// Number of the latest subscriber.
    latest: AtomicU64,
}

impl Topics {
    pub(crate) fn new(
        me: u64,
        mesh: &Arc<Mesh>,
        memory: &Arc<Memory>,
        probe_timeout: Duration,
    ) -> Topics {
        Topics {
            me,
            mesh: Arc::clone(mesh),
            memory: Arc::clone(memory),
            weight: 0.into(),
            local: RwLock::default(),
            routes: Mutex::default(),
            forgotten: Mutex::default(),
            peers: RwLock::default(),
            early_copies: EarlyQueue::default(),
            roused: Arc::default(),
            probe_timeout,
            waiters: Arc::default(),
            wait_began: Notify::new(),
            subscribers: Mutex::default(),
            latest: 0.into(),
        }
    }

    /// Publishes a message on all nodes. Returns the number of subscribers that it is sent to.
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
        let limit = WAITING_LIMIT.min(self.memory.reserved_for_clients());
        let encode = || {
            frame(|out| {
                out.reserve(size + 16);
                tombolo_wire::encode_published(out, topic, message);
            })
        };
        // Encoded for the first peer with subscribers, and shared by the others.
        let mut shared = None;
        let mut there = 0;
        for peer in peers {
            there += peer.publish(topic, limit, || shared.get_or_insert_with(encode).clone());
        }
        if shared.is_some() {
            self.mesh.schedule_flush();
        }
        Ok(there + self.publish_here(topic, message))
    }

    /// Publishes a message on this node only. Returns the number of its subscribers here.
    pub(crate) fn publish_here(&self, topic: &[u8], message: &[u8]) -> usize {
        self.deliver(topic, message, None)
    }

    /// Does the same for a message of any process. `source` is that process, if it is another one.
    fn deliver(&self, topic: &[u8], message: &[u8], source: Option<u64>) -> usize {
        let source = source.filter(|_| !topic.starts_with(OWN_TOPICS));
        let mut receivers = Vec::new();
        read(&self.local).find(topic, |pattern, inboxes| {
            receivers.extend(inboxes.values().map(|inbox| (pattern.cloned(), Arc::clone(inbox))));
        });
        let count = receivers.len();
        let mut shared: Option<[Arc<[u8]>; 2]> = None;
        // Offer after releasing the lock: a waker may run user code, which may subscribe.
        for (pattern, inbox) in receivers {
            let [topic, message] = shared.get_or_insert_with(|| [topic.into(), message.into()]);
            let topic = Arc::clone(topic);
            inbox.offer(Published { topic, pattern, message: Arc::clone(message) }, source);
        }
        count
    }

    /// Cuts off the subscribers on this node that may hear a topic which begins with `prefix`.
    pub(crate) fn interrupt(&self, prefix: &[u8]) {
        let local = read(&self.local);
        let patterns = local.all(true).iter().filter(|(pattern, _)| may_begin(pattern, prefix));
        let inboxes = inboxes_of(local.beginning(false, prefix).chain(patterns));
        drop(local);
        tell_of_gap(&inboxes);
    }

    /// Notes that no more messages will come from a process. If it `may_have_lost` some, the
    /// subscribers that have had one of its messages are cut off.
    pub(crate) fn end_source(&self, process: u64, may_have_lost: bool) {
        let mut inboxes = self.subscribers.lock().clone();
        inboxes.retain(|_, inbox| inbox.remove_source(process) && may_have_lost);
        tell_of_gap(&inboxes);
    }

    /// Cuts off the subscribers on this node of one topic or pattern.
    fn interrupt_one(&self, pattern: bool, name: &[u8]) {
        let inboxes = inboxes_of(read(&self.local).all(pattern).get_key_value(name).into_iter());
        tell_of_gap(&inboxes);
    }

    fn peers_that(&self, are: fn(&Peer) -> bool) -> Vec<Arc<Peer>> {
        self.peers.read().iter().filter(|peer| are(peer)).cloned().collect()
    }

    /// Returns the topics or patterns of all nodes in reach, each with its number of subscribers.
    pub(crate) fn census(&self, patterns: bool) -> BTreeMap<Arc<[u8]>, usize> {
        self.count(&self.peers_that(Peer::is_in_reach), patterns, b"")
    }

    /// Does the same for the topics of this node and the linked ones that begin with `prefix`.
    pub(crate) fn census_of_linked(&self, prefix: &[u8]) -> BTreeMap<Arc<[u8]>, usize> {
        self.count(&self.peers_that(Peer::is_linked), false, prefix)
    }

    fn count(
        &self,
        peers: &[Arc<Peer>],
        patterns: bool,
        prefix: &[u8],
    ) -> BTreeMap<Arc<[u8]>, usize> {
        let local = read(&self.local);
        let here = local.beginning(patterns, prefix);
        let mut all: BTreeMap<_, _> =
            here.map(|(name, inboxes)| (Arc::clone(name), inboxes.len())).collect();
        peers.iter().for_each(|peer| peer.add_to(patterns, prefix, &mut all));
        all
    }

    /// Returns the number of subscribers to the topic by its name, on all nodes in reach.
    pub(crate) fn subscribers(&self, topic: &[u8]) -> usize {
        let here = read(&self.local).all(false).get(topic).map_or(0, BTreeMap::len);
        let there = self
            .peers_that(Peer::is_in_reach)
            .iter()
            .map(|peer| peer.by_name(topic))
            .sum::<usize>();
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
        if !peers.is_empty() {
            let frame = subscribers_frame(pattern, name, count);
            peers.iter().for_each(|peer| peer.push(Kind::Control, frame.clone()));
            self.mesh.schedule_flush();
        }
    }

    /// Ends all subscribers, because the node has ended.
    pub(crate) fn end(&self) {
        self.reroute(BTreeMap::clear);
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

fn subscribers_frame(pattern: bool, name: &[u8], count: usize) -> Bytes {
    let subscribers = Subscribers { name, pattern, count: count as u64 };
    frame(|out| tombolo_wire::encode_subscribers(out, subscribers))
}

/// Returns false if no topic that begins with `prefix` matches the pattern.
fn may_begin(pattern: &[u8], prefix: &[u8]) -> bool {
    let literal = pattern.iter().take_while(|byte| !b"*?[\\".contains(byte));
    literal.zip(prefix).all(|(ours, theirs)| ours == theirs)
}

/// Returns the inboxes that a gap in these subscriptions concerns.
fn inboxes_of<'a>(names: impl Iterator<Item = (&'a Arc<[u8]>, &'a Inboxes)>) -> Inboxes {
    let concerned = names.filter(|(name, _)| !name.starts_with(OWN_TOPICS));
    concerned.flat_map(|(_, inboxes)| inboxes.clone()).collect()
}

/// Cuts subscribers off. The caller must not hold the lock of the index, because they are woken.
fn tell_of_gap(inboxes: &Inboxes) {
    let count = inboxes.values().filter(|inbox| !inbox.is_cut_off()).count();
    inboxes.values().for_each(|inbox| inbox.interrupt());
    if count > 0 {
        tracing::warn!(
            count,
            "closing subscriptions, because they may have missed messages; the subscribers must \
             subscribe again"
        );
    }
}
