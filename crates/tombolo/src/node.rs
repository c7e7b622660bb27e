//! The public handle of a node, [`Node`]: its status and events, publish and subscribe, the other
//! nodes, readiness, leaving the cluster, and backups.
//!
//! The methods carry the documentation for applications, and delegate to the crate `tombolo-node`.

use crate::admin::Admin;
use crate::backup::{Backup, BackupError, Restore, RestoreOptions};
use crate::builder::NodeBuilder;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tombolo_node::{
    EventStream, NotReady, PingError, PublishError, StopReason, SubscribeError, Subscriber,
};
use tombolo_status::{Freshness, NodeDown, Status};

/// A Tombolo node that runs inside this process. It stores a full copy of all tables, and
/// replicates them with the other nodes of its cluster.
///
/// Start a node with [`Node::builder`], open tables with [`Node::open`], and call [`Node::leave`]
/// before the process exits.
///
/// Cloning is cheap, and all clones refer to the same node. The node runs until [`Node::leave`] is
/// called, or until all its clones and all its table handles are dropped.
#[derive(Clone)]
pub struct Node(pub(crate) tombolo_node::Node);

impl Node {
    /// The versions of the protocol between nodes that this release supports. A node can join a
    /// cluster whose [protocol version](crate::Status::protocol_version) is in this range.
    pub const PROTOCOLS: RangeInclusive<u16> = tombolo_node::Node::PROTOCOLS;

    /// Returns a [`NodeBuilder`] with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// Returns the node's name.
    #[inline]
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Returns a handle for administrative operations, such as altering or dropping a table,
    /// approving a blocked merge, removing a node, or simulating a network partition.
    pub fn admin(&self) -> Admin<'_> {
        Admin(self.0.admin())
    }

    /// Returns a stream of the node's events, starting now. For example, there is an event when
    /// another node goes down, or when a key has an unresolved conflict.
    #[doc(alias = "subscribe")]
    #[inline]
    pub fn events(&self) -> EventStream {
        self.0.events()
    }

    /// Returns the current status of this node, the cluster and the tables, as this node sees them.
    #[inline]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Sets this node's memory limit in bytes, as
    /// [`NodeBuilder::max_memory`](crate::NodeBuilder::max_memory) does. `None` removes the limit.
    #[inline]
    pub fn set_max_memory(&self, bytes: Option<u64>) {
        self.0.set_max_memory(bytes);
    }

    /// Publishes a message to the subscribers of `topic`, like `PUBLISH` in Redis. The message goes
    /// to all nodes that this node can reach, directly or through other nodes. Returns the number
    /// of subscribers on these nodes.
    ///
    /// The messages of one publisher arrive in order. The call never waits. If a subscriber's node
    /// is 32 MiB behind (8 MiB if memory is low), that [`Subscriber`] is disconnected, and is not
    /// counted. [`Node::leave`] waits for messages that are in flight; they are lost if the process
    /// exits without it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// let node = Node::builder().name("n1").listen("127.0.0.1:0".parse()?).start().await?;
    /// let mut news = node.subscribe("news").await?;
    /// assert_eq!(node.publish("news", "hello")?, 1);
    /// assert_eq!(&*news.next().await.unwrap().message, b"hello");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`PublishError`] if the message is larger than 64 MiB, or the topic is too long.
    #[inline]
    pub fn publish(
        &self,
        topic: impl AsRef<[u8]>,
        message: impl AsRef<[u8]>,
    ) -> Result<usize, PublishError> {
        self.0.publish(topic, message)
    }

    /// Subscribes to `topic`, like `SUBSCRIBE` in Redis, and waits until the other nodes [know of
    /// the subscription](Subscriber::settled).
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: the name is too long, or the node has too many topics.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call leaves no subscription.
    pub async fn subscribe(&self, topic: impl AsRef<[u8]>) -> Result<Subscriber, SubscribeError> {
        self.0.subscribe(topic).await
    }

    /// Creates a [`Subscriber`] that has no subscriptions yet. It is disconnected if its unread
    /// messages exceed `limit` bytes.
    #[inline]
    pub fn subscriber(&self, limit: usize) -> Subscriber {
        self.0.subscriber(limit)
    }

    /// Returns the number of subscribers to `topic` on all nodes that this node can reach. Pattern
    /// subscriptions are not counted.
    #[inline]
    pub fn subscribers(&self, topic: impl AsRef<[u8]>) -> usize {
        self.0.subscribers(topic)
    }

    /// Returns every topic that has subscribers on any node that this node can reach, with its
    /// number of subscribers. Pattern subscriptions are not included.
    #[inline]
    pub fn topics(&self) -> BTreeMap<Arc<[u8]>, usize> {
        self.0.topics()
    }

    /// Returns upper bounds on how stale this node's data may be. There is one bound for each other
    /// node, and it is valid for all tables.
    #[inline]
    pub fn freshness(&self) -> Freshness {
        self.0.freshness()
    }

    /// Returns the names of all nodes of the cluster, including this node and nodes that are down.
    /// Nodes that have shut down cleanly are not included. Briefly takes the node's lock.
    #[inline]
    pub fn nodes(&self) -> Vec<String> {
        self.0.nodes()
    }

    /// Returns the names of the other nodes that are up.
    #[inline]
    pub fn other_nodes(&self) -> Vec<String> {
        self.0.other_nodes()
    }

    /// Returns the name of the default leader, which is the lowest name among this node and its
    /// connected peers.
    ///
    /// A table's leader executes its atomic operations and transactions, and all its writes if the
    /// table is `ordered`. A table can have another leader than this default: strict tables elect
    /// their own, and a node can [take precedence](crate::admin::Admin::prefer_as_leader), as
    /// servers with a Redis port do.
    ///
    /// In a network partition, each side has its own leader. With
    /// [zonal](crate::Consistency::Zonal) tables, each site has its own leader.
    #[inline]
    pub fn leader(&self) -> String {
        self.0.leader()
    }

    /// Returns the last 256 times that a node went down, oldest first. Each entry has the node's
    /// name, the time, the reason, and how long the node had been up.
    #[inline]
    pub fn down_history(&self) -> Vec<NodeDown> {
        self.0.down_history()
    }

    /// Pings a connected node, and returns the round-trip time.
    ///
    /// If the node does not reply, the call fails when the connection closes, after the
    /// [`node_timeout`](crate::NodeBuilder::node_timeout).
    ///
    /// # Errors
    ///
    /// [`PingError`] if `node` is not connected, or the connection closed before the reply arrived.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping(&self, node: &str) -> Result<Duration, PingError> {
        self.0.ping(node).await
    }

    /// Waits until every connected node has replied to a ping, and has applied all writes that this
    /// node made before the call, in every table. The call stops waiting for a node that
    /// disconnects.
    ///
    /// Afterwards, [`Node::freshness`] reports data that is no older than the call.
    ///
    /// # Errors
    ///
    /// [`PingError`] lists the nodes that had not confirmed after `timeout`. The writes continue to
    /// replicate.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping_all(&self, timeout: Duration) -> Result<(), PingError> {
        self.0.ping_all(timeout).await
    }

    /// Waits until the node is ready to serve all its tables. This is the same check as the
    /// server's HTTP route `/ready`.
    ///
    /// A node is ready when it has joined or bootstrapped a cluster, and every table has finished
    /// its initial sync, has the same configuration on all connected nodes, and is not paused. A
    /// node that has only strict tables is also ready as soon as it serves them.
    ///
    /// The node stays ready when it loses its peers, and while it syncs with peers that return.
    /// [`NodeBuilder::bootstrap_timeout`](crate::NodeBuilder::bootstrap_timeout) explains how long
    /// a starting node looks for a cluster.
    ///
    /// # Errors
    ///
    /// [`NotReady`] lists the conditions that were not met after `timeout`, or says that the node
    /// has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        self.0.wait_for_ready(timeout).await
    }

    /// Returns the names of the tables that are catching up on this node. Readers of such a table
    /// may see part of a transaction or batch. In all other tables, they see all of its writes or
    /// none.
    ///
    /// A table catches up when it applies many missed writes in several steps, for example after a
    /// network partition. It serves reads and writes meanwhile. It is listed from before the first
    /// step until one second after the last.
    ///
    /// If the missing writes are on nodes that cannot be reached, the table is listed until the
    /// writes arrive, or until all those nodes are known to have stopped or are forgotten.
    #[inline]
    pub fn catching_up(&self) -> Vec<String> {
        self.0.catching_up()
    }

    /// Waits until at least `count` nodes are up, this node included.
    ///
    /// # Errors
    ///
    /// [`NotReady`] names the nodes that are up after `timeout`, or says that the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<(), NotReady> {
        self.0.wait_for_nodes(count, timeout).await
    }

    /// Checks whether this node is on the majority side of the cluster. Returns `None` if it is,
    /// and otherwise a message with the reason.
    ///
    /// Use this in a health check that sends clients to only one side of a network partition. The
    /// result does not restrict the node: it serves the tables that are not strict either way.
    ///
    /// A node has a majority if it reaches more than half of the [nodes](Node::nodes), including
    /// itself. For example, if five nodes split into three and two, only the three have a majority.
    /// In detail:
    ///
    /// - Exactly half of the nodes are a majority if they include the node with the lowest name.
    /// - A peer stops counting as reached as soon as it is unresponsive, which is when writes stop
    ///   waiting for it.
    /// - Nodes whose process is known to have ended are not part of the total. Other nodes that are
    ///   down remain part of it until they are forgotten.
    /// - With [`FailoverScope::Site`](crate::FailoverScope::Site), only the nodes of this node's
    ///   site count.
    /// - After a call has found no majority, a peer counts only when all tables are synced with it.
    ///   So a node that returns from a partition first receives the writes that it missed. A peer
    ///   from the other side never counts while the two sides have separate leaders.
    /// - A node has no majority if it cannot serve the strict tables but a connected peer can. This
    ///   does not apply if the scope is the site and there are several sites.
    #[inline]
    pub fn lacks_majority(&self) -> Option<String> {
        self.0.lacks_majority()
    }

    /// Shuts the node down cleanly. Call this before the process exits, for example on `SIGTERM`.
    ///
    /// The node waits until its peers have its writes, and replies to the requests that are in
    /// flight. It tells the peers that it is leaving, so they report it as `left` instead of
    /// `down`. Then it stops, frees its port, and writes a last snapshot of each table if it has a
    /// data directory. Every call returns only when all this is done. A node that has already
    /// [stopped for another reason](StopReason) does none of this.
    ///
    /// Leaving normally takes at most 2 s. It can take longer in these cases:
    ///
    /// - If pops were [cancelled](crate#dropping-a-future), the node first waits up to 15 s until
    ///   their elements are back in their lists. Pops that are still waiting count as cancelled.
    ///   They fail with [`WriteError::Stopped`](crate::WriteError::Stopped), and so do later pops.
    /// - A voter of strict tables hands over its vote and its leadership, which takes up to 5 s.
    /// - If the node has writes that no other node has, or published messages that have not
    ///   arrived, it waits up to 17 s instead of 2 s. This can happen right after a network
    ///   partition. Within these 17 s, a leader also keeps leading until its connection to a
    ///   suspended peer has closed.
    ///
    /// # Cancel safety
    ///
    /// The node continues to leave if the future is dropped. Call the method again to wait for the
    /// end.
    #[doc(alias = "shutdown")]
    #[doc(alias = "close")]
    pub async fn leave(&self) {
        self.0.leave().await;
    }

    /// Waits until the node has stopped, and returns the reason. If the node is
    /// [leaving](Node::leave), this includes the wait for its last snapshots.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn stopped(&self) -> StopReason {
        self.0.stopped().await
    }

    /// Starts a [backup](crate::backup) of all tables, or only of the table `only`. The cluster
    /// accepts writes during the backup. The call first waits for running transactions on these
    /// tables.
    ///
    /// The backup includes every write to a strict table that was acknowledged before the call. A
    /// backup of one table also includes the table's database number, and the source of its Lua
    /// conflict function if this node has it.
    ///
    /// # Errors
    ///
    /// Any [`BackupError`] except [`BackupError::TooSlow`], which only the iterator returns.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn backup(&self, only: Option<&str>) -> Result<Backup, BackupError> {
        self.0.backup(only).await
    }

    /// Starts to restore a [backup](crate::backup). Nothing is written until you call
    /// [`Restore::feed`].
    pub fn restore(&self, options: RestoreOptions) -> Restore {
        Restore(self.0.restore(options))
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Wraps the node of the crate `tombolo-node`, whose API any release may change.
impl From<tombolo_node::Node> for Node {
    fn from(inner: tombolo_node::Node) -> Node {
        Node(inner)
    }
}

/// Converts to the node of the crate `tombolo-node`, whose API any release may change.
impl From<Node> for tombolo_node::Node {
    fn from(outer: Node) -> tombolo_node::Node {
        outer.0
    }
}

/// Borrows the node of the crate `tombolo-node`, whose API any release may change.
impl AsRef<tombolo_node::Node> for Node {
    #[inline]
    fn as_ref(&self) -> &tombolo_node::Node {
        &self.0
    }
}
