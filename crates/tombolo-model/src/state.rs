//! The state of the model: processes, links, pending messages, and the content of all writes.
//!
//! The search visits millions of states, so a state is small and quick to hash. A write is stored
//! once, as a [`Record`] that is found by its dot. Processes and messages contain only sets of
//! dots. For example, after node A has written `x` as dot A.1, A's `seen` and live dots contain
//! A.1, and the queue from A to B contains `Op(A.1)`.
//!
//! Invariant: a record never changes after its dot was written.

use std::hash::{Hash, Hasher};

use crate::action::Kind;
use crate::bounds::{Bounds, Budget};
use crate::dots::{Dot, Dots, MAX_DOTS, MAX_ORIGINS};

/// Largest number of nodes. The successive processes of a node share its index.
pub const MAX_NODES: usize = 3;

/// The pairs of nodes, indexed by [`pair_of`].
pub const PAIRS: [(usize, usize); 3] = [(0, 1), (0, 2), (1, 2)];

/// Index of a pair of nodes.
#[must_use]
pub fn pair_of(one: usize, other: usize) -> usize {
    // The node indexes of the three pairs add up to 1, 2 and 3.
    one + other - 1
}

/// Content of a write or delete. The content never changes, so one global array stores it, and
/// messages carry only its dot.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Record {
    /// Kind of the operation.
    pub kind: Kind,
    /// The key.
    pub key: u8,
    /// Timestamp of the writer, compared together with the origin. Always 0 in sibling tables.
    pub timestamp: u8,
    /// True for the resolution of a conflict.
    pub is_resolution: bool,
    /// True if the writer bootstrapped without a peer, and so without an initial sync.
    pub alone: bool,
    /// Dots that the write replaces (its causal context). They are sent with the op but not stored,
    /// so a sync does not know them.
    pub replaces: Dots,
    /// All dots that the writer had applied. Used only to check resolved conflicts, not by any
    /// rule.
    pub past: Dots,
}

/// Hashes all fields as one word, because the search spends most of its time on hashing.
impl Hash for Record {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        // `kind` has three values, and so takes two bits.
        let flags = self.kind as u8 | u8::from(self.is_resolution) << 2 | u8::from(self.alone) << 3;
        let [low, high] = self.replaces.to_bytes();
        let [past_low, past_high] = self.past.to_bytes();
        let bytes = [flags, self.key, self.timestamp, low, high, past_low, past_high, 0];
        hasher.write_u64(u64::from_le_bytes(bytes));
    }
}

/// A message from one process to another. Each link delivers its messages in order.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Message {
    /// A write or delete of the sender.
    Op(Dot),
    /// A marker that ops were dropped at this point, so that the receiver has a gap.
    Resume,
    /// A request for a sync.
    RequestSync {
        /// The requester's `seen`.
        seen: Dots,
        /// The requester's live dots that its `seen` does not cover.
        live: Dots,
    },
    /// The beginning of a sync response.
    Begin {
        /// The responder's `seen` when the response began.
        seen: Dots,
        /// The responder's clock.
        clock: u8,
    },
    /// The content of one key, in a sync response.
    Chunk {
        /// The key.
        key: u8,
        /// The responder's `seen` when it read the key.
        now: Dots,
        /// All live dots of the key.
        list: Dots,
        /// The dots whose entries are included.
        entries: Dots,
    },
    /// The end of a sync response.
    Done(ResponseEnd),
}

/// Content of the last message of a sync response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ResponseEnd {
    /// The `seen` that the requester advances to.
    pub seen: Dots,
    /// The responder's live dots when the response began.
    pub alive: Dots,
    /// The responder's pending removals when the response began.
    pub pending_removals: Dots,
    /// The dead dots of the requester's list. Only used by a wrong variant.
    pub dead: Dots,
}

/// State of a sync at the requester.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum RequesterState {
    /// No sync is in progress.
    #[default]
    Idle,
    /// The sync request was sent. Parts of the response may have been applied.
    Requested,
    /// The response is complete and its removals are made, but `seen` has not advanced.
    Finishing(ResponseEnd),
}

/// State of a sync at the responder.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Scan {
    /// The requester's `seen`.
    pub requester_seen: Dots,
    /// The requester's live dots that its `seen` does not cover.
    pub requester_live: Dots,
    /// The responder's state, captured at the start of the response.
    pub at_begin: ResponseEnd,
    /// The keys that still have to be processed, one bit each.
    pub keys_left: u8,
}

/// The version vectors that another process has reported to this one. A report *counts* for
/// stability only once the receiver's own `seen` covers it, and is *pending* until then
/// (rule "Stability").
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Reports {
    /// The dots that count as seen by the other process.
    pub counted: Dots,
    /// The oldest pending report. If only the newest were kept, a busy cluster would never count
    /// any.
    pub oldest: Dots,
    /// The newest pending report, if there are two.
    pub newest: Dots,
}

/// Hashes all fields as one word, like [`Record`].
impl Hash for Reports {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let [a, b] = self.counted.to_bytes();
        let [c, d] = self.oldest.to_bytes();
        let [e, f] = self.newest.to_bytes();
        hasher.write_u64(u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
    }
}

/// One process and its replica of the table.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Node {
    /// Incarnation of the process, or `None` while the node is down.
    pub process: Option<u8>,
    /// Number of dots that the process has assigned.
    pub last_seq: u8,
    /// Hybrid logical clock of the process.
    pub clock: u8,
    /// True until the initial sync is complete.
    pub fresh: bool,
    /// True once the process has had a link.
    pub has_linked: bool,
    /// Version vector of the replica.
    pub seen: Dots,
    /// The live dots of the replica.
    pub live: Dots,
    /// Ops applied beyond a gap: one interval per link, and so per origin.
    pub applied: Dots,
    /// Pending removals: dots that were replaced before they arrived.
    pub pending_removals: Dots,
    /// Everything the process ever applied, and so acknowledged. Used to check invariants, not by
    /// any rule.
    pub ever_applied: Dots,
    /// The incarnations that the process knows, one bit each.
    pub membership: u8,
    /// Received reports, by incarnation.
    pub reports: [Reports; MAX_ORIGINS],
    /// Syncs that the process requested, indexed by peer.
    pub syncs: [RequesterState; MAX_NODES],
    /// Syncs that the process responds to, indexed by peer.
    pub scans: [Option<Scan>; MAX_NODES],
}

/// The complete state of the model.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The current process of each node.
    pub nodes: [Node; MAX_NODES],
    /// True for each pair that is linked.
    pub linked: [bool; PAIRS.len()],
    /// Pending messages, by sender and receiver.
    pub queues: [[Vec<Message>; MAX_NODES]; MAX_NODES],
    /// All writes so far, by dot.
    pub writes: [Record; MAX_DOTS],
    /// The node index of each incarnation so far.
    pub node_of: [u8; MAX_ORIGINS],
    /// Number of incarnations so far.
    pub processes: u8,
    /// The remaining budget of events.
    pub left: Budget,
}

impl State {
    /// The first state of the exploration, after the prelude.
    #[must_use]
    pub fn start(bounds: &Bounds) -> Self {
        let mut state = Self::empty(bounds);
        for action in bounds.prelude {
            state.apply(*action, bounds);
        }
        // The budget applies only to the exploration. The prelude uses none of it.
        Self { left: bounds.budget, ..state }
    }

    /// The state before the prelude: empty tables, and an unlimited budget for the prelude.
    pub(crate) fn empty(bounds: &Bounds) -> Self {
        let mut nodes = [Node::default(); MAX_NODES];
        let all_processes = (1 << bounds.nodes) - 1;
        for (node_index, node) in nodes.iter_mut().enumerate().take(bounds.nodes) {
            node.process = Some(node_index as u8);
            node.membership = all_processes;
            // The first processes count as joined. Only those that start later are fresh.
            node.has_linked = true;
        }
        let mut linked = [false; PAIRS.len()];
        for (pair, (one, other)) in PAIRS.into_iter().enumerate() {
            // With two nodes, only the first pair exists.
            let there = one.max(other) < bounds.nodes;
            linked[pair] = there && !bounds.unlinked[pair];
            if there && bounds.unlinked[pair] && bounds.knows_only_peers {
                nodes[one].membership &= !(1 << other);
                nodes[other].membership &= !(1 << one);
            }
        }
        Self {
            nodes,
            linked,
            queues: Default::default(),
            writes: [Record::default(); MAX_DOTS],
            // The last entry is reserved for a process that starts later.
            node_of: [0, 1, 2, 0],
            processes: bounds.nodes as u8,
            left: Budget::UNLIMITED,
        }
    }

    /// Content of a write or delete.
    #[must_use]
    pub fn record(&self, dot: Dot) -> &Record {
        &self.writes[dot.index()]
    }

    /// All dots written so far.
    #[must_use]
    pub fn written(&self) -> Dots {
        let dots = (0..usize::from(self.processes)).flat_map(Dots::of_origin);
        dots.filter(|dot| self.record(*dot).kind != Kind::Unwritten).collect()
    }

    /// The dots among `dots` that belong to this key.
    #[must_use]
    pub fn of_key(&self, dots: Dots, key: u8) -> Dots {
        dots.into_iter().filter(|dot| self.record(*dot).key == key).collect()
    }

    /// The dots among `dots` that are values, not tombstones.
    #[must_use]
    pub fn values(&self, dots: Dots) -> Dots {
        dots.into_iter().filter(|dot| self.record(*dot).kind == Kind::Put).collect()
    }

    /// Position in the order of last writer wins: timestamp first, then the origin.
    #[must_use]
    pub fn rank(&self, dot: Dot) -> (u8, usize, usize) {
        (self.record(dot).timestamp, dot.origin(), dot.number())
    }

    /// The indexes of the nodes that are up.
    pub fn nodes_up(&self) -> impl Iterator<Item = usize> + '_ {
        (0..MAX_NODES).filter(|node_index| self.nodes[*node_index].process.is_some())
    }

    /// True if the two nodes are linked.
    #[must_use]
    pub fn is_linked(&self, one: usize, other: usize) -> bool {
        one != other && self.linked[pair_of(one, other)]
    }

    /// Queues a message, if the two nodes are linked.
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        if self.is_linked(from, to) {
            // A link keeps the order of its messages.
            self.queues[from][to].push(message);
        }
    }
}
