//! What the Raft group needs from its *host*, which is the node that runs it.
//!
//! This crate has no sockets, and does not know what a log entry means. The [`Host`] sends messages
//! over the node's links, reports which nodes exist, and is the replicated state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

/// Writes a copy-on-write snapshot of the host's state. It is called on a thread that may block.
pub type SnapshotWriter = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// The host's current view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The names of the linked nodes, each with the number of its link. A newer link has a higher
    /// number.
    pub links: BTreeMap<String, u64>,
    /// Number of nodes that the cluster is known or expected to have, this one included.
    pub expected: usize,
    /// True if this node is linked with every known node, including those that have left cleanly.
    pub is_fully_linked: bool,
    /// The names of the nodes whose processes are known to have ended.
    pub ended: BTreeSet<String>,
    /// The zone of each node that has one, including this node.
    pub zones: BTreeMap<String, String>,
    /// The *retired* member ids: those of nodes that an operator has removed, which must never vote
    /// again. See [`Group::member_ids_of`](crate::Group::member_ids_of).
    pub retired: BTreeSet<u64>,
}

/// How up to date the node's copy of the strict tables (the host's state machine) is. A greater
/// value is more recent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Stage {
    /// The state is about to be replaced by the one in this node's files, which may be older.
    #[default]
    Loading,
    /// The state has been loaded from this node's files, if it has any. It contains the snapshot,
    /// and the log entries that are known to be committed.
    Loaded,
    /// The state has caught up with a leader at some time since it was loaded.
    Current,
}

/// The links and the state machine of a node. An error of the state machine is handled like a fault
/// of the node's disk: the node stops voting, and copies the state from the leader.
pub trait Host: Send + Sync + 'static {
    /// Returns the cluster as it is now.
    fn cluster_view(&self) -> ClusterView;

    /// Queues a message for the [`Group::receive`](crate::Group::receive) of a linked node. An
    /// `urgent` message is small, and must not wait behind large ones. A message may be lost when
    /// its link ends.
    fn send(&self, to: &str, urgent: bool, message: &[u8]);

    /// Applies a committed command. Returns an error if the command does not fit the current state.
    fn apply(&self, command: &[u8]) -> io::Result<()>;

    /// Returns true if `command` records that an operator has removed the member `member_id`, so
    /// that applying it would add the id to [`ClusterView::retired`].
    fn retires(&self, command: &[u8], member_id: u64) -> bool;

    /// Reports that all entries up to `index` are applied.
    fn applied(&self, index: u64);

    /// Reports that the state has reached another [`Stage`].
    fn set_stage(&self, stage: Stage);

    /// Called during a *recovery*, in which this node becomes the only voter after the majority was
    /// lost. Committed commands that this node lacks are lost then. The host must ensure that later
    /// commands cannot be mistaken for lost ones. For example, it skips sequence numbers, so that
    /// no fencing token is given out twice.
    fn skip_lost(&self) -> io::Result<()>;

    /// Returns an estimate of the state's size in bytes. It must not wait for a lock that a long
    /// command can hold.
    fn state_bytes(&self) -> u64;

    /// Begins a copy-on-write snapshot of the state after the last applied command.
    fn begin_snapshot(&self) -> SnapshotWriter;

    /// Replaces the state by the one that a [`SnapshotWriter`] has written, or with `None` by the
    /// empty state. It is called on a thread that may block.
    fn install(&self, snapshot: Option<&mut dyn Read>) -> io::Result<()>;
}
