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
    /// The names of the members that have said goodbye.
    pub left: BTreeSet<String>,
    /// The names of the members that were forgotten.
    pub forgotten: BTreeSet<String>,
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

    /// Notes that all entries up to `index` are applied.
    fn applied(&self, index: u64);

    /// Makes sure that no later command counts as one of those that a recovery has lost.
    fn skip_lost(&self) -> io::Result<()>;

    /// Begins to capture the state after the last command.
    fn capture(&self) -> Capture;

    /// Replaces the state by a captured one, or with `None` by the state before the first command.
    /// It is called on a thread that may block.
    fn install(&self, captured: Option<&mut dyn Read>) -> io::Result<()>;
}
