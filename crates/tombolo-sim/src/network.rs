//! The simulated network: links between processes, and cuts between nodes.
//!
//! A real link has several connections, and gives some frames priority over others. The simulator
//! models this by [`FrameClass`]: each direction of a link has one first-in first-out queue of
//! encoded frames for each of the four classes. The schedule chooses which queue delivers next. For
//! example, node A may receive B's version vector before an op that B had sent earlier.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use tombolo_core::{Message, SyncBody};

/// A class of frames, which has its own queue in each direction of a link.
///
/// The queues for messages, ops and pieces share a connection, on which messages are sent first. So
/// a message may overtake ops and pieces, but nothing overtakes a message. Ops and pieces overtake
/// each other. Control frames have their own connection, unordered relative to the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FrameClass {
    /// Table configs, attachments, acknowledgements and sync requests. They are never dropped.
    Messages = 0,
    /// Ops, which are dropped when the queue overflows.
    Ops = 1,
    /// Membership lists, version vector gossip, sync offers and clock readings.
    Control = 2,
    /// The chunks and the end of a sync response. Unless a schedule has
    /// `Config::separate_pieces`, they keep their place among the messages instead.
    Pieces = 3,
}

/// All classes.
pub const FRAME_CLASSES: [FrameClass; 4] =
    [FrameClass::Messages, FrameClass::Ops, FrameClass::Control, FrameClass::Pieces];

impl FrameClass {
    /// Returns the class of a message.
    pub fn of(message: &Message) -> FrameClass {
        match message {
            Message::Membership(_)
            | Message::Report { .. }
            | Message::Sync { body: SyncBody::Offer, .. }
            | Message::ClockRequest { .. }
            | Message::ClockReply { .. } => FrameClass::Control,
            Message::Sync { body: SyncBody::Chunk(_) | SyncBody::End(_), .. } => FrameClass::Pieces,
            // Requests for atomic operations keep their place among the ops.
            message if message.goes_with_ops() => FrameClass::Ops,
            _ => FrameClass::Messages,
        }
    }
}

/// A frame in transit.
#[derive(Clone, Debug)]
pub struct Packet {
    /// Position in the order in which all frames of the schedule were sent.
    pub order: u64,
    /// The encoded frame. An op is encoded once for all peers.
    pub bytes: Rc<[u8]>,
}

/// The frames of one class in one direction.
#[derive(Default, Debug)]
pub struct Queue {
    /// Frames that were sent and have not arrived.
    pub packets: VecDeque<Packet>,
    /// Time before which no frame arrives.
    pub blocked_until: u64,
}

/// A link between two processes. Each end may be open or closed.
#[derive(Debug)]
pub struct Link {
    /// Number of the link, which distinguishes successive links between the same processes.
    pub generation: u64,
    /// The two linked processes, the lower index first.
    pub ends: [usize; 2],
    /// State of each end: true while it is open.
    pub up: [bool; 2],
    /// The queues by direction (0 is from the lower index) and frame class.
    pub queues: [[Queue; 4]; 2],
    /// For each direction: true from an overflow of the op queue until the queue has drained.
    pub suspended: [bool; 2],
    /// For each end: true while its writers do not wait for the other end, which is unresponsive.
    pub skips: [bool; 2],
}

impl Link {
    /// Opens a new link at both ends.
    pub fn new(generation: u64, ends: [usize; 2]) -> Link {
        Link {
            generation,
            ends,
            up: [true; 2],
            queues: Default::default(),
            suspended: [false; 2],
            skips: [false; 2],
        }
    }

    /// Returns the index of the end that belongs to `process`.
    pub fn side(&self, process: usize) -> usize {
        usize::from(self.ends[1] == process)
    }
}

/// One queue in one direction between two processes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Channel {
    /// The sending process.
    pub from: usize,
    /// The receiving process.
    pub to: usize,
    /// The class of the frames in the queue.
    pub class: FrameClass,
}

/// All links, and the cuts of the network.
#[derive(Default, Debug)]
pub struct Network {
    links: BTreeMap<(usize, usize), Link>,
    /// The directed pairs of nodes (from, to) between which the network is cut.
    pub cut: BTreeSet<(usize, usize)>,
    /// The pairs of nodes whose latest cut resets connections. Other cuts drop packets silently.
    pub rejects: BTreeSet<(usize, usize)>,
    generations: u64,
    orders: u64,
}

impl Network {
    /// Returns the link of a pair if at least one end is open.
    pub fn link(&self, a: usize, b: usize) -> Option<&Link> {
        self.links.get(&(a.min(b), a.max(b)))
    }

    /// Returns mutable access to the link of a pair.
    pub fn link_mut(&mut self, a: usize, b: usize) -> Option<&mut Link> {
        self.links.get_mut(&(a.min(b), a.max(b)))
    }

    /// Returns all links.
    pub fn links(&self) -> impl Iterator<Item = &Link> {
        self.links.values()
    }

    /// Opens a new link at both ends, in place of an existing one.
    pub fn establish(&mut self, a: usize, b: usize) {
        self.generations += 1;
        // Sort the pair, so that both directions use the same map key.
        let ends = [a.min(b), a.max(b)];
        let link = Link::new(self.generations, ends);
        self.links.insert((ends[0], ends[1]), link);
    }

    /// Returns the number of the link to `peer` if the end of `process` is open.
    pub fn up(&self, process: usize, peer: usize) -> Option<u64> {
        let link = self.link(process, peer)?;
        link.up[link.side(process)].then_some(link.generation)
    }

    /// Returns the peers to which `process` has an open end.
    pub fn peers(&self, process: usize) -> Vec<usize> {
        let mine = self.links().filter(|link| link.ends.contains(&process));
        let mine = mine.filter(|link| link.up[link.side(process)]);
        mine.map(|link| link.ends[1 - link.side(process)]).collect()
    }

    /// Closes the end of `process`. With `lose_sent`, its frames that have not arrived are lost.
    pub fn close(&mut self, process: usize, peer: usize, lose_sent: bool) {
        let key = (process.min(peer), process.max(peer));
        let Some(link) = self.links.get_mut(&key) else {
            return;
        };
        let side = link.side(process);
        link.up[side] = false;
        if lose_sent {
            link.queues[side] = Default::default();
        }
        // Frames in transit to the closed end are never read.
        link.queues[1 - side] = Default::default();
        if link.up == [false; 2] {
            self.links.remove(&key);
        }
    }

    /// Queues a frame if the sender's end is open.
    pub fn push(&mut self, channel: Channel, bytes: Rc<[u8]>) {
        // All queues share one counter, so that the send order of their frames can be compared.
        self.orders += 1;
        let order = self.orders;
        if let Some(link) = self.link_mut(channel.from, channel.to) {
            let side = link.side(channel.from);
            if link.up[side] {
                let queue = &mut link.queues[side][channel.class as usize];
                queue.packets.push_back(Packet { order, bytes });
            }
        }
    }

    /// Appends to `ready` the channels from which a frame can arrive at `now`. `node_of` maps
    /// processes to nodes.
    pub fn ready(&self, now: u64, node_of: impl Fn(usize) -> usize, ready: &mut Vec<Channel>) {
        ready.clear();
        for link in self.links.values() {
            for side in 0..2 {
                let from = link.ends[side];
                let to = link.ends[1 - side];
                // As with TCP, a network cut delays frames, and loses none until an end closes.
                if !link.up[1 - side] || self.cut.contains(&(node_of(from), node_of(to))) {
                    continue;
                }
                let queues = &link.queues[side];
                for class in FRAME_CLASSES {
                    let queue = &queues[class as usize];
                    let channel = Channel { from, to, class };
                    let is_due = !queue.packets.is_empty() && queue.blocked_until <= now;
                    if is_due && !self.waits_for_message(channel) {
                        ready.push(channel);
                    }
                }
            }
        }
    }

    /// Tests if the next frame of a channel has to wait for an earlier message.
    pub fn waits_for_message(&self, channel: Channel) -> bool {
        if !matches!(channel.class, FrameClass::Ops | FrameClass::Pieces) {
            return false;
        }
        self.link(channel.from, channel.to).is_some_and(|link| {
            let queues = &link.queues[link.side(channel.from)];
            let message = queues[FrameClass::Messages as usize].packets.front();
            let next = queues[channel.class as usize].packets.front();
            message.zip(next).is_some_and(|(message, next)| message.order < next.order)
        })
    }

    /// Returns the queue of a channel.
    pub fn queue_mut(&mut self, channel: Channel) -> Option<&mut Queue> {
        let link = self.link_mut(channel.from, channel.to)?;
        let side = link.side(channel.from);
        Some(&mut link.queues[side][channel.class as usize])
    }

    /// Tests if a frame that was sent before `order` is still on its way to `to`.
    pub fn overtaken(&self, to: usize, order: u64) -> bool {
        let mine = self.links.values().filter(|link| link.ends.contains(&to));
        mine.flat_map(|link| &link.queues[1 - link.side(to)])
            // The first frame of a queue is its oldest, so checking that frame is enough.
            .any(|queue| queue.packets.front().is_some_and(|first| first.order < order))
    }
}
