//! The node around the group.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

/// Writes the state of one moment. It is called on a thread that may block.
pub type Capture = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// The cluster, as the host knows it.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// The names of the linked nodes, each with the number of its link. A newer link has a higher
    /// one.
    pub links: BTreeMap<String, u64>,
    /// Number of nodes that the cluster is known or expected to have, this one included.
    pub expected: usize,
    /// True if this node is linked with every member, also with those that have said goodbye.
    pub is_whole: bool,
    /// The names of the members whose processes are known to have ended.
    pub ended: BTreeSet<String>,
    /// The zones of the members that have one, this node included.
    pub zones: BTreeMap<String, String>,
    /// The seats that must never vote again. See [`Group::seats_of`](crate::Group::seats_of).
    pub retired: BTreeSet<u64>,
}

/// The age of the host's state, the oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Stage {
    /// The state is about to be replaced by that of the files, which may be any earlier one.
    #[default]
    Loading,
    /// The state has what the node's files know to be committed, if there are any.
    Loaded,
    /// The state has caught up with a leader's, and has only moved on since.
    Current,
}

/// The links and the state machine of a node. An error of the state machine counts as a fault of
/// the node's disk.
pub trait Host: Send + Sync + 'static {
    /// Returns the cluster as it is now.
    fn surroundings(&self) -> Surroundings;

    /// Queues a message for the [`Group::receive`](crate::Group::receive) of a linked node. Small
    /// messages that are `urgent` must not wait behind others.
    fn send(&self, to: &str, urgent: bool, message: &[u8]);

    /// Applies a committed command. Returns an error if it does not follow from the state.
    fn apply(&self, command: &[u8]) -> io::Result<()>;

    /// Returns true if a command asks to [retire](Surroundings::retired) a seat.
    fn retires(&self, command: &[u8], member_id: u64) -> bool;

    /// Notes that all entries up to `index` are applied.
    fn applied(&self, index: u64);

    /// Notes the age of the state.
    fn reach(&self, stage: Stage);

    /// Makes sure that no later command counts as one of those that a recovery has lost.
    fn skip_lost(&self) -> io::Result<()>;

    /// Returns an estimate of the size of the state in bytes. It must not wait for a lock that a
    /// command can hold for long.
    fn state_bytes(&self) -> u64;

    /// Begins to capture the state after the last command.
    fn capture(&self) -> Capture;

    /// Replaces the state by a captured one, or with `None` by the state before the first command.
    /// It is called on a thread that may block.
    fn install(&self, captured: Option<&mut dyn Read>) -> io::Result<()>;
}
