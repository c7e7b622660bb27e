//! The interface of the [`Node`](super::Node): the events that it handles, the effects and notices
//! that it returns, and the views of its state.
//!
//! The node performs no I/O. For example, it returns [`Effect::Dial`], and the driver later reports
//! the result with [`Event::Dialled`]. The driver must carry out the effects of one step in their
//! order.

use crate::causality::VersionVector;
use crate::config::{ConfigHistory, TableConfig, TableConfigError};
use crate::error::TableConfigMismatch;
use crate::id::{Incarnation, NodeId, TableId};
use crate::liveness::{DownCause, LinkFailure, LinkSample};
use crate::membership::NodeInfo;
use crate::message::Message;
use crate::request::{Reply, Request, RequestId};
use crate::sync::{ExclusiveWrite, Preview, SyncReport};
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

/// An input to the `Node` state machine from the outside world.
#[derive(Clone, Debug)]
pub enum Event {
    /// A link has come up.
    Linked {
        /// The peer.
        peer: NodeId,
        /// The [site](crate::Settings::site) of the peer.
        site: String,
        /// The peer's membership list from the handshake, including the peer itself.
        nodes: Vec<NodeInfo>,
    },
    /// A link is gone.
    Unlinked {
        /// The peer.
        peer: NodeId,
        /// True if the peer closed the link, as happens when a process ends. False if this node
        /// closed it.
        closed: bool,
    },
    /// A message came in on a link that is up.
    Received {
        /// The peer.
        from: Incarnation,
        /// The message that arrived.
        message: Message,
    },
    /// The messages of a peer are late but not lost, because a large message is in transit or one
    /// of the two nodes is busy. Open syncs with the peer must not time out.
    Arriving {
        /// The peer.
        from: Incarnation,
    },
    /// The driver has measured the links to these peers, for [`Liveness`](crate::Liveness).
    LinksSampled(Vec<(Incarnation, LinkSample)>),
    /// This process was suspended or blocked until now. Links that ended meanwhile say nothing
    /// about the network or the peers.
    Woken {
        /// Length of the pause, in milliseconds.
        paused: u64,
    },
    /// A table received ops after a gap in their sequence numbers.
    Gap {
        /// The origin of the ops.
        from: Incarnation,
        /// The table.
        table: TableId,
    },
    /// Discovery found these addresses, which replace the earlier ones.
    Discovered {
        /// The addresses of other nodes.
        addresses: Vec<String>,
        /// True once every back-end has replied. A back-end's old reply still counts if the
        /// back-end fails later.
        complete: bool,
    },
    /// An attempt to dial has ended, with or without a link.
    Dialled {
        /// The address that was dialled.
        address: String,
        /// What the dial has found at the address.
        met: DialResult,
    },
    /// A table's ops are sent to a peer again, after the link's full queue has dropped some.
    Resumed {
        /// The peer.
        peer: Incarnation,
        /// The table, whose requests may have been dropped too.
        table: TableId,
    },
    /// This node, as the leader of the table, has executed or refused one of its own requests, or a
    /// forwarded one.
    Replied {
        /// The table.
        table: TableId,
        /// The id of the request.
        id: RequestId,
        /// The number of the attempt that the reply is for.
        attempt: u32,
        /// The leader's reply.
        reply: Reply,
    },
    /// A peer has started or stopped refusing this process because its name is in use.
    NameTaken {
        /// True if the name is in use.
        taken: bool,
    },
    /// Another node refused to link because its time differs from this node's.
    TimeRefused {
        /// The address of the other process.
        address: String,
        /// Milliseconds by which the other node's time is ahead.
        ahead: i64,
        /// This node's [offset](crate::ClusterClock::ahead) when the attempt began.
        offset: i64,
    },
    /// A timer tick. The driver sends one every [`TICK`](crate::TICK), and less often while the
    /// node is idle.
    Tick {
        /// The wall clock of the machine, one of the clocks from which the [cluster
        /// time](crate::ClusterClock) is derived. An administrator may set the wall clock forwards
        /// or backwards. In contrast, the monotonic time that is passed with every event must never
        /// jump, because it measures the timeouts.
        wall: Millis,
    },
}

impl Event {
    /// The one table that the event is about.
    pub(super) fn table(&self) -> Option<TableId> {
        match self {
            Event::Received { message, .. } => message.table(),
            Event::Gap { table, .. } => Some(*table),
            _ => None,
        }
    }

    /// Returns true if the event is only an atomic request or its reply.
    pub(super) fn is_request_or_reply(&self) -> bool {
        let body = match self {
            Event::Replied { .. } => return true,
            Event::Received { message: Message::Atomic { body, .. }, .. } => body,
            _ => return false,
        };
        body.is_request_or_reply()
    }
}

/// The result of an attempt to dial an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DialResult {
    /// A Tombolo node replied, with or without a link. The node may be the dialling node itself.
    Node(NodeId),
    /// Something accepted the connection, but the handshake did not end. It may be a node that
    /// hangs, or a proxy that cannot reach the node behind it.
    Process,
    /// A Tombolo node replied, and one side refused the other, for example because their secrets
    /// differ. So the network works, and the set-up is wrong.
    Refusal,
    /// A process that is not a Tombolo node.
    NotTombolo,
    /// A machine where no process listens at this port.
    Closed,
    /// No response. A process may still be there: packets may be lost, or the host name may not
    /// resolve yet.
    NoResponse,
}

/// An effect that the driver must carry out.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Send `message` to the peer `to`.
    Send {
        /// The peer.
        to: Incarnation,
        /// The message to send.
        message: Message,
    },
    /// Under the table's lock: call [`Table::attach`](crate::Table::attach) for the peer `to`, send
    /// [`Message::Attach`] with the returned number, and from then on send every op of the table.
    Attach {
        /// The table.
        table: TableId,
        /// The peer.
        to: Incarnation,
    },
    /// Dial `address`, and report the result with [`Event::Dialled`].
    Dial {
        /// The address to dial, as `HOST:PORT`.
        address: String,
    },
    /// Close the link to `peer`, and report its end with [`Event::Unlinked`].
    CloseLink {
        /// The peer.
        peer: Incarnation,
        /// The reason for closing the link.
        failure: LinkFailure,
    },
    /// The [paths](crate::Liveness::paths) to the peers have changed.
    PathsChanged,
    /// The table accepts writes from now on.
    Writable {
        /// The table.
        table: TableId,
    },
    /// The table has a new config: call [`Table::adopt`](crate::Table::adopt) before any further
    /// write. The preceding effects send the config to the peers, so they know the config version
    /// of those writes.
    Adopt {
        /// The table.
        table: TableId,
        /// The new config.
        config: TableConfig,
        /// The earlier configs of the table.
        history: ConfigHistory,
    },
    /// Some keys of the table have siblings. Apply the conflict policy to those that are ready
    /// ([`Table::resolvable`](crate::Table::resolvable)). The node of rank 0 writes the resolution
    /// ([`Table::resolve`](crate::Table::resolve)). Where the policy does not decide, every node
    /// raises an alarm ([`Table::alarm`](crate::Table::alarm)).
    ResolveConflicts {
        /// The table.
        table: TableId,
        /// The number of joined peers with a lower id. They take precedence over this node as the
        /// writer of resolutions. `None` if this node must write no resolutions.
        rank: Option<usize>,
    },
    /// This side has won a blocked merge. Override the writes that only the other side made to
    /// these keys ([`Table::override_writes`](crate::Table::override_writes)).
    Override {
        /// The table.
        table: TableId,
        /// The keys that only the peer's side wrote or deleted.
        exclusive: Vec<ExclusiveWrite>,
    },
    /// Evict about `bytes` bytes of keys to free memory for a sync, even if another node leads the
    /// table (rule "Memory for a sync").
    Evict {
        /// The table whose policy chooses the keys.
        table: TableId,
        /// Number of bytes to free.
        bytes: usize,
    },
    /// Execute a request (see `tombolo-data`), and wait for as many acknowledgements as it
    /// specifies. Then reply: to a peer with [`AtomicMessage::Reply`](crate::AtomicMessage::Reply),
    /// and to this node with [`Event::Replied`].
    Serve {
        /// The table.
        table: TableId,
        /// The process to reply to: the requester, or this node if the request was relayed.
        to: Incarnation,
        /// The atomic request to execute.
        request: Request,
    },
    /// A request of this node has ended.
    Replied {
        /// The leader that may have executed the request.
        executor: Option<Incarnation>,
        /// The id of the request.
        id: RequestId,
        /// The reply. [`Reply::Retry`] means that no leader accepted the request in time, and that
        /// nothing was done.
        reply: Reply,
    },
    /// A notice for the operator.
    Notice(Notice),
}

/// The effects of one step of the node, in their order.
#[derive(Default, Debug)]
pub(super) struct Effects(Vec<Effect>);

impl Effects {
    pub(super) fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    pub(super) fn extend(&mut self, effects: impl IntoIterator<Item = Effect>) {
        self.0.extend(effects);
    }

    pub(super) fn send(&mut self, to: Incarnation, message: Message) {
        self.push(Effect::Send { to, message });
    }

    pub(super) fn notify(&mut self, notice: Notice) {
        self.push(Effect::Notice(notice));
    }

    /// Adds [`Effect::Override`], unless there is nothing to override.
    pub(super) fn override_writes(&mut self, table: TableId, exclusive: Vec<ExclusiveWrite>) {
        if !exclusive.is_empty() {
            self.push(Effect::Override { table, exclusive });
        }
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        core::mem::take(&mut self.0)
    }
}

/// A notice for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The node has joined the cluster, and its tables open.
    Joined {
        /// True if the node has bootstrapped the cluster, because it found none.
        bootstrapped: bool,
    },
    /// The node has reached no running node of its cluster for the bootstrap timeout, and has
    /// restarted its site from its snapshots. It now counts as joined, and its tables open.
    SiteRestarted,
    /// This node's cluster and the peer's had no node in common, both have data, and they are
    /// merging. That may be a mistake in the set-up.
    OtherCluster {
        /// The first node of the other cluster that was linked with this node.
        peer: NodeId,
    },
    /// A table was created here because a peer declared it.
    Adopted {
        /// The table.
        table: String,
        /// Name of the peer that declared the table.
        peer: String,
    },
    /// A table was dropped, here or elsewhere.
    Dropped {
        /// The table.
        table: String,
    },
    /// A peer sent an invalid config of a table. The two nodes do not replicate the table.
    Refused {
        /// The table.
        table: String,
        /// The peer.
        peer: String,
        /// The error in the config.
        error: TableConfigError,
    },
    /// A peer has an incompatible config for a table: neither config can be altered into the other.
    /// The two nodes do not replicate the table.
    Mismatch(TableConfigMismatch),
    /// A peer created or altered a table differently, without knowing this node's config. The
    /// peer's config has won, and applies from now on.
    Overruled(TableConfigMismatch),
    /// A peer has reported far more nodes than a cluster can have. Its link must end.
    Flood {
        /// The peer that reported the nodes.
        peer: NodeId,
    },
    /// A newer process has this node's name. This process must stop.
    Superseded {
        /// The newer process.
        by: NodeId,
    },
    /// A table has seen the same writes as the peer's copy, but their fingerprints have differed
    /// for some time. A sync now compares them. This can happen after a process dies that only some
    /// nodes were linked with.
    Differs {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// A table has stopped catching up without some writes, because no running process has them. It
    /// may show parts of their transactions.
    Lost {
        /// The table.
        table: TableId,
        /// For each origin, the last write that the table may reflect.
        missing: VersionVector,
    },
    /// A wall clock has moved out of, or back into, the tolerated drift from the cluster time.
    Clock {
        /// The node that the clock belongs to, which may be this node.
        node: NodeId,
        /// Offset of the clock from the cluster time, in milliseconds.
        ahead: i64,
        /// True if the offset exceeds the tolerated drift.
        wrong: bool,
    },
    /// A peer has begun its response to a sync.
    Syncing {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// A peer has sent its part of an initial sync.
    PartReceived {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
        /// The effect of the sync on the table.
        report: SyncReport,
    },
    /// A sync with a peer is complete.
    Synced {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
        /// The effect of the sync on the table.
        report: SyncReport,
    },
    /// A node has come up, or has become reachable again.
    Up {
        /// The process that is up.
        node: NodeId,
    },
    /// A node is down: no other node reaches it any more, or it has left the cluster.
    Down {
        /// The process that is down.
        node: NodeId,
        /// The reason why the node is down.
        cause: DownCause,
    },
    /// A node was forgotten, because it was down for too long or left a while ago. Stability no
    /// longer waits for the node. If it comes back, it joins again.
    Forgotten {
        /// The process that was forgotten.
        node: NodeId,
        /// True if the node had left cleanly. Any other node may be running behind a partition.
        has_left: bool,
    },
    /// A table was altered, here or elsewhere.
    Altered {
        /// The table.
        table: TableId,
        /// The new config.
        config: TableConfig,
    },
    /// Both this node's side and the peer's side have written to the table. The merge is blocked
    /// until an operator or the policy decides.
    MergeBlocked {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// The merge of a table with the peer is blocked, because one of the two nodes has too little
    /// memory for it. It continues when there is enough.
    NotEnoughMemory {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
        /// The memory that is missing.
        shortfall: MemoryShortfall,
    },
    /// A merge that was blocked is now under way.
    MergeUnblocked {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
}

/// A link that is up.
#[derive(Clone, Debug)]
pub struct LinkView {
    /// The peer.
    pub peer: NodeId,
    /// The time at which the link came up.
    pub since: Millis,
}

/// What the `Node` knows about a table. The table itself reports on its content.
#[derive(Clone, Debug)]
pub struct TableView {
    /// The id of the table.
    pub id: TableId,
    /// The name of the table.
    pub name: String,
    /// The config of the table here.
    pub config: TableConfig,
    /// True if the table accepts writes.
    pub writable: bool,
    /// The linked peers with which the table is not synced yet. Empty if the table is complete.
    pub missing: Vec<Incarnation>,
    /// The linked peers with an open copy that do not take part in the choice of the table's leader
    /// yet, because one end of the link has not caught up.
    pub merging: Vec<Incarnation>,
    /// The linked peers that have an incompatible config, each with that config.
    pub mismatches: Vec<(Incarnation, TableConfig)>,
    /// The linked peers with which the merge is blocked.
    pub blocked: Vec<BlockedMergeView>,
    /// Number of alterations of the table.
    pub config_version: u8,
    /// The linked peers that also have the table.
    pub carried_by: Vec<Incarnation>,
    /// True while the table is paused.
    pub paused: bool,
}

/// A peer with which the merge of a table is blocked.
#[derive(Clone, Debug)]
pub struct BlockedMergeView {
    /// The peer.
    pub peer: Incarnation,
    /// The time at which the merge was blocked.
    pub since: Millis,
    /// True if the two nodes are known to be on different sides. False while they may still turn
    /// out to have the same writes.
    pub is_diverged: bool,
    /// The last preview of what the merge would change here, with its time.
    pub preview: Option<(Preview, Millis)>,
    /// The memory that is missing, if that is why the merge is blocked.
    pub shortfall: Option<MemoryShortfall>,
}

/// The memory that a node lacks to merge a table (rule "Memory for a sync").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShortfall {
    /// True if this node lacks the memory, and false if the peer does.
    pub is_here: bool,
    /// The memory limit would have to be higher by at least this many bytes.
    pub bytes: u64,
}

/// A reason why a node is not ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnreadyReason {
    /// A peer refuses this process because its node name is already in use.
    NameTaken,
    /// A discovery back-end has not replied since the node started.
    Discovery,
    /// A known address that is not linked, where a process may be.
    Address {
        /// The address, as `HOST:PORT`.
        address: String,
        /// True if a process replied at the address.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than the bootstrap expects.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// Number of nodes that are expected to bootstrap the cluster.
        expected: usize,
    },
    /// The node will restart its site from its snapshots, whatever the other reasons say, once it
    /// has reached no running node of its cluster for `timeout`.
    SiteRestart {
        /// The bootstrap timeout, in milliseconds.
        timeout: u64,
    },
    /// The table's initial sync is not complete.
    InitialSync(TableId),
    /// The table is paused.
    Paused(TableId),
    /// Linked peers have an incompatible config for the table.
    Mismatch(TableId),
}

/// The `seen` of each table when the node began to leave, for the tables that no peer is known to
/// have caught up with.
pub type UnsharedWrites = BTreeMap<TableId, VersionVector>;
