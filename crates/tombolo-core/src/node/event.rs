//! The interface of the [`Node`](super::Node): the events that it handles, the effects and notices
//! that it returns, and the views of its state.
//!
//! The node performs no I/O. For example, it returns [`Effect::Dial`], and the driver later reports
//! the result with [`Event::Dialled`]. The driver must carry out the effects of one step in their
//! order.
//!
//! # Terms
//!
//! - A node has *joined* once it has synced all tables from a running cluster, or has
//!   *bootstrapped* (started) a new cluster.
//! - *Discovery* looks up the addresses of other nodes, in one or more *back-ends* such as DNS.
//! - A *side* is a group of nodes that stayed connected during a network partition.
//! - A merge is *blocked* while two linked nodes do not exchange a table's writes, because a
//!   decision or free memory is missing.
//! - The *cluster time* is the time on which the majority of the nodes' clocks agree.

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
    /// of the two nodes is busy. The running syncs with the peer must not time out.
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
    /// Discovery, which looks up other nodes in back-ends such as DNS, has found these addresses.
    /// They replace the addresses that it found earlier.
    Discovered {
        /// The addresses of other nodes.
        addresses: Vec<String>,
        /// True once every discovery back-end has replied at least once, even if a back-end has
        /// failed since.
        complete: bool,
    },
    /// An attempt to dial has ended, with or without a link.
    Dialled {
        /// The address that was dialled.
        address: String,
        /// What the dial has found at the address.
        met: DialResult,
    },
    /// The send queue to a peer has overflowed and dropped ops of a table. Now the table's ops are
    /// sent to that peer again.
    Resumed {
        /// The peer.
        peer: Incarnation,
        /// The table, whose requests may have been dropped too.
        table: TableId,
    },
    /// The driver has finished an [`Effect::Serve`] whose reply goes to this node. So this node, as
    /// the leader, has executed or refused one of its own requests, or a request that reached it
    /// through other nodes.
    Replied {
        /// The table.
        table: TableId,
        /// The id of the request.
        id: RequestId,
        /// A request may be sent several times. This number says which of those attempts the reply
        /// is for.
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
        /// The [offset](crate::ClusterClock::ahead) of this node's cluster time from its monotonic
        /// clock when the attempt to link began. If the offset has changed since, `ahead` is
        /// outdated.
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

    /// Returns true if the event only carries a request to a table's leader, or the reply to one.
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
    /// Start sending the table's ops to the peer `to`. Under the table's lock, call
    /// [`Table::attach`](crate::Table::attach) for the peer, and send [`Message::Attach`] with the
    /// returned sequence number. From then on, send the peer every op of the table.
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
    /// The shortest chains of links from this node to the other nodes, the
    /// [paths](crate::Liveness::paths), have changed. Published messages follow these paths.
    PathsChanged,
    /// The table accepts writes from now on.
    Writable {
        /// The table.
        table: TableId,
    },
    /// The table has a new config: call [`Table::adopt`](crate::Table::adopt) before any further
    /// write. The preceding effects send the config to the peers. So each peer has the config
    /// before it gets a write that was made under that config.
    Adopt {
        /// The table.
        table: TableId,
        /// The new config.
        config: TableConfig,
        /// The earlier configs of the table.
        history: ConfigHistory,
    },
    /// Some keys of the table have siblings. Apply the conflict policy to the keys whose siblings
    /// are ready to be resolved ([`Table::resolvable`](crate::Table::resolvable)).
    ///
    /// The node whose `rank` is 0 writes the *resolution*, a new write that replaces the siblings
    /// ([`Table::resolve`](crate::Table::resolve)). Where the policy does not decide, every node
    /// raises an alarm ([`Table::alarm`](crate::Table::alarm)).
    ResolveConflicts {
        /// The table.
        table: TableId,
        /// This node's position among the nodes that may write the resolution: the number of linked
        /// peers that have joined the cluster, and have a lower id. `None` if this node must not
        /// write resolutions at all.
        rank: Option<usize>,
    },
    /// Both sides of a partition have written the table, and an operator or the policy has chosen
    /// this node's side. Override the writes that only the other side made to these keys
    /// ([`Table::override_writes`](crate::Table::override_writes)), so that they do not survive the
    /// merge.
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
        /// The process to reply to. That is the requester, unless the request came through other
        /// nodes. Then it is this node, whose state machine sends the reply back the same way.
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
    /// The node has joined by restarting its site from snapshots, and its tables open. It has
    /// reached no running node of its cluster for the bootstrap timeout (30 s by default). This
    /// lets a site serve its zonal tables even if it restarts during a network partition.
    SiteRestarted,
    /// This node's cluster and the peer's had no node in common, both have data, and they are
    /// merging. That may be a mistake in the set-up.
    OtherCluster {
        /// The first node of the other cluster that was linked with this node.
        peer: NodeId,
    },
    /// A table was created here because a peer announced it.
    Adopted {
        /// The table.
        table: String,
        /// Name of the peer that announced the table.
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
    /// A peer has gossiped far more nodes than a cluster can have, so the peer is faulty or
    /// hostile. The driver must close the link to that peer.
    Flood {
        /// The peer that reported the nodes.
        peer: NodeId,
    },
    /// A newer process has this node's name. This process must stop.
    Superseded {
        /// The newer process.
        by: NodeId,
    },
    /// A table has seen the same writes as the peer's replica, but their fingerprints (checksums of
    /// the live values) have differed for some time. A sync now compares the two replicas. This can
    /// happen after the death of a process that only some nodes were linked with.
    Differs {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// A table has given up waiting for some writes, because no running process has them. The table
    /// no longer counts as catching up, but readers may see parts of the transactions that those
    /// writes belonged to.
    Lost {
        /// The table.
        table: TableId,
        /// For each origin whose writes are missing, the latest write whose effects the table's
        /// records may already include.
        missing: VersionVector,
    },
    /// A node's wall clock has become wrong, or is right again. A clock is wrong if it differs by
    /// more than `max_drift` from the cluster time, on which most nodes agree.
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
    /// A peer has sent its part of an initial sync. An empty table with several peers fetches a
    /// different part of the keys from each of them.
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
    /// Both sides of a network partition, this node's and the peer's, have written to the table,
    /// and the table must not merge automatically. The merge is blocked until an operator or the
    /// policy decides.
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
    /// The linked peers that serve the table, but do not elect a common leader with this node yet,
    /// because one of the two nodes still has to catch up with the other's writes.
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
    /// True if the two nodes are known to have been on different sides of a partition. False just
    /// after they have linked, while they still compare their writes.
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
    /// A known address to which this node has no link. A node of a running cluster may be there, so
    /// this node must not start a new cluster yet.
    Address {
        /// The address, as `HOST:PORT`.
        address: String,
        /// True if a process replied at the address.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than the setting `expect` demands for starting a new cluster.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// Number of nodes that are expected to bootstrap the cluster.
        expected: usize,
    },
    /// The node is waiting to restart its site from its snapshots. Once it has reached no running
    /// node of its cluster for `timeout`, it counts as joined, even if other reasons are still
    /// listed.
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

/// The writes that may be lost when this node leaves, because no peer is known to have them all.
/// Maps each such table to its `seen` at the moment when the node began to leave.
pub type UnsharedWrites = BTreeMap<TableId, VersionVector>;
