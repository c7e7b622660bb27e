//! The events that the node machine handles, and the effects that it returns.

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

/// An input to the node machine from the outside world.
#[derive(Clone, Debug)]
pub enum Event {
    /// A link is up; its handshake brought the peer's members.
    Linked {
        /// The peer.
        peer: NodeId,
        /// The [site](crate::Settings::site) of the peer.
        site: String,
        /// The members that the peer knows, itself included.
        nodes: Vec<NodeInfo>,
    },
    /// A link is gone.
    Unlinked {
        /// The peer.
        peer: NodeId,
        /// True if the peer closed the link, as happens when a process ends; false if this node
        /// gave the link up.
        closed: bool,
    },
    /// A message came in on a link that is up.
    Received {
        /// The peer.
        from: Incarnation,
        /// The message that arrived.
        message: Message,
    },
    /// Messages of a peer are late but not lost: one is large, or one of the two nodes is busy.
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
        /// True once every back-end has answered. A back-end's old answer still counts if the
        /// back-end fails later.
        complete: bool,
    },
    /// An attempt to dial has ended, with or without a link.
    Dialled {
        /// The address that was dialled.
        address: String,
        /// The outcome of the attempt.
        met: DialResult,
    },
    /// The ops of a table go to a peer again, after the link's full queue has dropped some.
    Resumed {
        /// The peer.
        peer: Incarnation,
        /// The table, whose requests may have been dropped too.
        table: TableId,
    },
    /// This node, as leader of the table, has answered one of its own requests, or a relayed one.
    Replied {
        /// The table.
        table: TableId,
        /// The id of the request.
        id: RequestId,
        /// The number of the attempt that is answered.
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
    /// A timer tick, which the driver sends about ten times a second.
    Tick {
        /// The wall clock of the machine, one of the clocks that the [cluster
        /// time](crate::ClusterClock) is derived from. An administrator may set it forwards or
        /// backwards. The time that is passed with every event must never jump, because timeouts
        /// are measured with it.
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

/// The outcome of an attempt to dial an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DialResult {
    /// A Tombolo node answered, with or without a link. The node may be the dialling node itself.
    Node(NodeId),
    /// Something accepted the connection, but the handshake did not end. It may be a node that
    /// hangs, or a proxy that cannot reach the node behind it.
    Process,
    /// A Tombolo node answered, and one side refused the other, for example because their secrets
    /// differ. So the network works, and the set-up is wrong.
    Refusal,
    /// A process that is not a Tombolo node.
    NotTombolo,
    /// A machine where no process listens at this port.
    Closed,
    /// No answer. A process may still be there: packets may be lost, or the host name may not
    /// resolve yet.
    NoResponse,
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

/// An effect that the driver must carry out.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Send `message` on the link to `to`, on its lane.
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
    /// The table has a new declaration: call [`Table::adopt`](crate::Table::adopt) before any
    /// further write. Peers were told by the messages before this effect, so they know the epoch of
    /// these writes.
    Adopt {
        /// The table.
        table: TableId,
        /// The new declaration.
        config: TableConfig,
        /// The earlier declarations of the table.
        history: ConfigHistory,
    },
    /// Some keys of the table hold siblings. Ask the policy about those that can be resolved
    /// ([`Table::resolvable`](crate::Table::resolvable)). The node of rank 0 writes the outcome
    /// ([`Table::resolve`](crate::Table::resolve)). Where the policy does not decide, every node
    /// raises an alarm ([`Table::alarm`](crate::Table::alarm)).
    ResolveConflicts {
        /// The table.
        table: TableId,
        /// Number of linked nodes that come before this one as the writer of outcomes. `None` if
        /// this node must write none.
        rank: Option<usize>,
    },
    /// This island won for these keys. Override the writes that only the other island made
    /// ([`Table::override_writes`](crate::Table::override_writes)).
    Override {
        /// The table.
        table: TableId,
        /// The keys that only the peer's island wrote or deleted.
        exclusive: Vec<ExclusiveWrite>,
    },
    /// Evict keys of about `bytes` bytes to make room for a sync, even if another node leads the
    /// table (rule 19).
    Evict {
        /// The table whose policy chooses the keys.
        table: TableId,
        /// Number of bytes to free.
        bytes: usize,
    },
    /// Execute a request with the rules of the data types (`tombolo-data`), and wait for as many
    /// nodes as it asks for. Then reply to the asker: to a peer by
    /// [`AtomicMessage::Reply`](crate::AtomicMessage::Reply), to this node by [`Event::Replied`].
    Serve {
        /// The table.
        table: TableId,
        /// The process to reply to: the asker, or this node if the request was relayed.
        to: Incarnation,
        /// The atomic request to execute.
        request: Request,
    },
    /// A request of this node has ended. [`Reply::Retry`] means that no leader took it in time.
    Replied {
        /// The leader that may have executed the request.
        executor: Option<Incarnation>,
        /// The id of the request.
        id: RequestId,
        /// The answer; never [`Reply::Retry`].
        reply: Reply,
    },
    /// A notice for the operator.
    Notice(Notice),
}

/// A notice for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The node has joined the cluster, and its tables open.
    Joined {
        /// True if the node has begun the cluster, since it found none.
        begun: bool,
    },
    /// The node has reached no running node of its cluster for the bootstrap timeout, and has
    /// restarted its site from its snapshots. It now counts as joined, and its tables open.
    SiteRestarted,
    /// This node's cluster and the peer's shared no member, both have data, and they are merging.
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
    /// A peer sent an invalid declaration of a table. The two nodes do not replicate the table.
    Refused {
        /// The table.
        table: String,
        /// The peer.
        peer: String,
        /// The error in the declaration.
        error: TableConfigError,
    },
    /// A peer declares a table differently, and neither declaration can be altered into the other.
    /// The two nodes do not exchange the table.
    Mismatch(TableConfigMismatch),
    /// A peer declared a table differently, without knowing of this node's declaration. The peer's
    /// declaration is valid from now on.
    Overruled(TableConfigMismatch),
    /// A peer has reported far more members than a cluster can have. Its link must end.
    Flood {
        /// The peer that reported the members.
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
    /// A table has stopped catching up without some writes, because no running process has them.
    /// It may show parts of their transactions.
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
    /// A peer began to answer a sync.
    Syncing {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// This node's table was empty, and a peer has sent its part of the records.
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
    /// A member is up.
    Up {
        /// The process that is up.
        node: NodeId,
    },
    /// A member is down: no node hears it any more, or it left the cluster.
    Down {
        /// The process that is down.
        node: NodeId,
        /// The reason why the member is down.
        cause: DownCause,
    },
    /// A member was forgotten, because it was down for too long or left a while ago. Stability no
    /// longer waits for the member. If it comes back, it is a member again.
    Forgotten {
        /// The process that was forgotten.
        node: NodeId,
        /// True if it had said goodbye. Any other may be running beyond a split.
        has_left: bool,
    },
    /// A table was altered, here or elsewhere.
    Altered {
        /// The table.
        table: TableId,
        /// The new declaration.
        config: TableConfig,
    },
    /// This node's island and the peer's island both wrote the table. The table is held apart until
    /// an operator or the policy decides.
    MergeBlocked {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
    /// A table is held apart from the peer's, because the memory of one of the two nodes is too
    /// small for both. They merge when there is room.
    NotEnoughMemory {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
        /// The memory that is missing.
        shortfall: MemoryShortfall,
    },
    /// A table that was held apart is merging with the peer's copy again.
    MergeUnblocked {
        /// The table.
        table: TableId,
        /// The peer.
        peer: Incarnation,
    },
}

// MERGED: The state of the node, for status reports.

/// A link that is up.
#[derive(Clone, Debug)]
pub struct LinkView {
    /// The peer.
    pub peer: NodeId,
    /// The time at which the link came up.
    pub since: Millis,
}

/// The node machine's view of a table. The table itself reports on its content.
#[derive(Clone, Debug)]
pub struct TableView {
    /// The id of the table.
    pub id: TableId,
    /// The name of the table.
    pub name: String,
    /// The declaration of the table here.
    pub config: TableConfig,
    /// True if the table accepts writes.
    pub writable: bool,
    /// The linked peers with which the table is not synced yet. Empty if the table is complete.
    pub missing: Vec<Incarnation>,
    /// The linked peers with an open copy that do not take part in the choice of the table's leader
    /// yet, because one end of the link has not caught up.
    pub merging: Vec<Incarnation>,
    /// The linked peers that declare the table differently, with their declarations.
    pub mismatches: Vec<(Incarnation, TableConfig)>,
    /// The linked peers that the table is held apart from.
    pub blocked: Vec<BlockedMergeView>,
    /// Number of alterations of the table.
    pub config_version: u8,
    /// The linked peers that also have the table.
    pub carried_by: Vec<Incarnation>,
    /// True while the table is paused.
    pub paused: bool,
}

/// A peer that a table is kept apart from.
#[derive(Clone, Debug)]
pub struct BlockedMergeView {
    /// The peer.
    pub peer: Incarnation,
    /// The time at which the hold began.
    pub since: Millis,
    /// True if the two nodes are known to be in different islands.
    pub is_diverged: bool,
    /// The last preview of a join here, with its time.
    pub preview: Option<(Preview, Millis)>,
    /// The memory that the merge lacks, if that is why the table is kept apart.
    pub shortfall: Option<MemoryShortfall>,
}

/// The memory that a node lacks to merge a table (rule 19).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShortfall {
    /// True if this node lacks it, and false if the peer does.
    pub is_here: bool,
    /// Bytes by which the limit is too low, at least.
    pub bytes: u64,
}

/// A reason why a node is not ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnreadyReason {
    /// A peer refuses this process because its node name is already in use.
    NameTaken,
    /// A discovery back-end has not answered since the node started.
    Discovery,
    /// A known address that is not linked, where a process may be.
    Address {
        /// The address, as `HOST:PORT`.
        address: String,
        /// True if a process answered at the address.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than are expected to begin a cluster.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// Number of nodes that are expected to begin the cluster.
        expected: usize,
    },
    /// The node will restart its site from its snapshots, whatever the other reasons say, once it
    /// has reached no running node of its cluster for `timeout`.
    SiteRestart {
        /// The bootstrap timeout, in milliseconds.
        timeout: u64,
    },
    /// The table was not filled yet.
    InitialSync(TableId),
    /// The table is paused.
    Paused(TableId),
    /// Linked peers declare the table differently.
    Mismatch(TableId),
}

/// The `seen` of each table when the node began to leave, for the tables that no peer is known to
/// have caught up with.
pub type UnsharedWrites = BTreeMap<TableId, VersionVector>;
