//! The public builder of a node, and the event that its hooks receive when a node is down.
//!
//! The methods carry the documentation for applications, and delegate to the crate `tombolo-node`.

use crate::node::Node;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tombolo_io::discovery::Discovery;
use tombolo_node::conflict::Resolver;
use tombolo_node::{Ack, NodeEvent, StartError};
use tombolo_status::FailoverScope;

/// The settings for a new [`Node`]. Get one from [`Node::builder`], and call [`NodeBuilder::start`]
/// to start the node.
///
/// Every setting has a default. With the defaults, the node runs alone, listens on
/// `127.0.0.1:7381`, and writes nothing to disk. For a cluster on several machines, set at least
/// [`NodeBuilder::listen`], [`NodeBuilder::secret`] and [`NodeBuilder::join`]. To keep the data
/// when all nodes restart, set [`NodeBuilder::data_dir`].
#[derive(Default)]
pub struct NodeBuilder(tombolo_node::NodeBuilder);

impl NodeBuilder {
    /// Sets the node's name. The name must be unique in the cluster, and should stay the same when
    /// the node restarts.
    ///
    /// Default: the host name and the port that the node listens on.
    #[must_use]
    pub fn name(self, name: &str) -> Self {
        NodeBuilder(self.0.name(name))
    }

    /// Sets the name of the cluster. Nodes with different cluster names refuse to connect to each
    /// other.
    ///
    /// Default: `tombolo`.
    #[must_use]
    pub fn cluster_name(self, name: &str) -> Self {
        NodeBuilder(self.0.cluster_name(name))
    }

    /// Also accepts connections from nodes whose cluster name is `name`. Use this to rename a
    /// running cluster, one node at a time.
    ///
    /// You can call this method several times. A node accepts at most 8 cluster names.
    #[must_use]
    pub fn accept_cluster_name(self, name: &str) -> Self {
        NodeBuilder(self.0.accept_cluster_name(name))
    }

    /// Sets the address on which this node listens for other nodes. Port 0 selects any free port.
    ///
    /// An address other than a loopback address requires a [`secret`](NodeBuilder::secret), a
    /// certificate, or [`NodeBuilder::insecure`].
    ///
    /// Default: `127.0.0.1:7381`.
    #[must_use]
    pub fn listen(self, address: SocketAddr) -> Self {
        NodeBuilder(self.0.listen(address))
    }

    /// Sets the address, as `HOST:PORT`, at which other nodes connect to this node. Set it if the
    /// node listens on `0.0.0.0`, or is behind NAT.
    ///
    /// Default: the address that the node listens on.
    #[must_use]
    pub fn advertise(self, address: &str) -> Self {
        NodeBuilder(self.0.advertise(address))
    }

    /// Adds the addresses of other nodes of the cluster, each as `HOST:PORT`.
    ///
    /// These nodes do not have to be running yet. The nodes of a cluster can start in any order.
    #[must_use]
    pub fn join<A: Into<String>>(self, addresses: impl IntoIterator<Item = A>) -> Self {
        NodeBuilder(self.0.join(addresses))
    }

    /// Adds a [discovery](crate::discovery) backend, which finds the addresses of other nodes, for
    /// example in DNS or in a file. These addresses are used in addition to those of
    /// [`NodeBuilder::join`].
    #[must_use]
    pub fn discovery(self, backend: impl Discovery) -> Self {
        NodeBuilder(self.0.discovery(backend))
    }

    /// Sets how long a starting node looks for a running cluster before it bootstraps, that is,
    /// starts a new cluster. With `None`, the node never bootstraps because of this timeout.
    ///
    /// Until the node has joined or bootstrapped a cluster, it is not ready, and does not serve its
    /// tables.
    ///
    /// Default: 30 s.
    ///
    /// How long the node waits depends on what it finds at the known addresses:
    ///
    /// | situation | the node bootstraps |
    /// |---|---|
    /// | no address responds, or discovery returns an empty list | after this timeout |
    /// | the machines refuse the connections | after 3 s |
    /// | only this node's own address is listed | after 2 s |
    /// | neither `join` nor `discovery` is set | at once |
    /// | every address leads to another new node | at once |
    ///
    /// The node does not bootstrap while a process accepts the TCP connection but then rejects this
    /// node or does not reply, or while a discovery backend has returned only errors. In these
    /// cases [`Node::open`] fails with the reason after this timeout, or after 30 s with `None`.
    ///
    /// One exception lets a site restart while it cannot reach the other sites. It applies to a
    /// node that has a [zone](NodeBuilder::zone), and a snapshot of a
    /// [zonal](crate::Consistency::Zonal) table in its data directory. If such a node reaches no
    /// running node of its cluster within this timeout, it serves the data from its snapshots,
    /// regardless of [`NodeBuilder::expect`]. It does not do so if another node rejects its
    /// connection.
    #[must_use]
    pub fn bootstrap_timeout(self, time: impl Into<Option<Duration>>) -> Self {
        NodeBuilder(self.0.bootstrap_timeout(time))
    }

    /// Sets how many new nodes, including this one, must be connected to each other before they
    /// bootstrap a new cluster.
    ///
    /// Set this to the size of the cluster on all nodes. The two sides of a network partition then
    /// cannot each bootstrap a cluster. A node that finds a running cluster joins it at once,
    /// regardless of this number.
    ///
    /// The node waits for the other nodes without a time limit, unless it has a zone and the
    /// snapshot of a zonal table; see [`NodeBuilder::bootstrap_timeout`].
    ///
    /// Default: not set.
    #[must_use]
    pub fn expect(self, nodes: usize) -> Self {
        NodeBuilder(self.0.expect(nodes))
    }

    /// Bootstraps a new cluster without waiting for the [bootstrap
    /// timeout](NodeBuilder::bootstrap_timeout). The node tries every known address once, and still
    /// joins a running cluster if it finds one.
    ///
    /// Use this for a single start only, when you know that no cluster is running. If the cluster
    /// is running but cannot be reached, this node starts a second, empty cluster.
    #[must_use]
    pub fn bootstrap(self) -> Self {
        NodeBuilder(self.0.bootstrap())
    }

    /// Sets the delay between attempts to reconnect to a node after the connection was lost.
    ///
    /// With `None`, this node does not reconnect until you call
    /// [`Admin::heal`](crate::admin::Admin::heal). It still accepts incoming connections, so set
    /// `None` on every node. A restarted node must then connect to the others itself.
    ///
    /// Default: 0.1 s at first, doubling up to 3 s.
    #[must_use]
    pub fn reconnect(self, pause: impl Into<Option<Duration>>) -> Self {
        NodeBuilder(self.0.reconnect(pause))
    }

    /// Sets the cluster secret, which must be the same on every node. Nodes use it to authenticate
    /// each other and to encrypt their connections. The secret itself is never sent.
    ///
    /// Default: no secret.
    #[must_use]
    pub fn secret(self, secret: &str) -> Self {
        NodeBuilder(self.0.secret(secret))
    }

    /// Also accepts connections from nodes that use `secret`. Use this to change the secret of a
    /// running cluster, one node at a time. An empty string accepts nodes without a secret.
    ///
    /// You can call this method several times. A node accepts at most 8 secrets.
    #[must_use]
    pub fn accept_secret(self, secret: &str) -> Self {
        NodeBuilder(self.0.accept_secret(secret))
    }

    /// Authenticates nodes with TLS certificates. Requires the feature `tls`.
    ///
    /// All three arguments are paths of PEM files, which the node reloads every 5 s:
    ///
    /// - `certificate` is this node's certificate, followed by any intermediate certificates.
    /// - `key` is its private key.
    /// - `ca` is the certificate of the CA that must have issued the other nodes'
    ///   certificates.
    ///
    /// Anyone with a certificate from this CA can join the cluster, so use a CA that issues no
    /// other certificates. A node that also has a [`secret`](NodeBuilder::secret) accepts either
    /// credential, so you can switch a running cluster from one to the other.
    ///
    /// Default: no certificate.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn certificate(
        self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Self {
        NodeBuilder(self.0.certificate(certificate, key, ca))
    }

    /// Allows the node to listen on an address other than loopback without a secret or a
    /// certificate. Anyone who can reach its port can then read and write all data.
    #[must_use]
    pub fn insecure(self) -> Self {
        NodeBuilder(self.0.insecure())
    }

    /// Turns off the encryption of connections between nodes, even if there is a secret. A
    /// connection is unencrypted only if both nodes set this option. An attacker who can modify the
    /// traffic can then write any key.
    #[must_use]
    pub fn plain_links(self) -> Self {
        NodeBuilder(self.0.plain_links())
    }

    /// Sets which nodes must acknowledge a write before the write returns.
    /// [`Write::ack`](crate::Write::ack) overrides this for one write.
    ///
    /// Default: [`Ack::All`].
    #[must_use]
    pub fn ack(self, ack: Ack) -> Self {
        NodeBuilder(self.0.ack(ack))
    }

    /// Sets how long a write waits for acknowledgements. [`Write::timeout`](crate::Write::timeout)
    /// overrides this for one write. While a node is busy with a large transaction, the wait can
    /// last up to two minutes longer.
    ///
    /// Default: 5 s.
    #[must_use]
    pub fn ack_timeout(self, timeout: Duration) -> Self {
        NodeBuilder(self.0.ack_timeout(timeout))
    }

    /// Sets the largest allowed difference between the clocks of two nodes.
    ///
    /// A starting node whose clock is off by more cannot join until you correct its clock. If the
    /// clock of a running node jumps, that node uses the time of the other nodes instead. An
    /// expired record is hidden at once, but is removed only after this additional time.
    ///
    /// Default: 1 s.
    #[must_use]
    pub fn max_drift(self, drift: Duration) -> Self {
        NodeBuilder(self.0.max_drift(drift))
    }

    /// Sets the node's location, such as `eu`, or `eu/a` for the zone `a` of the site `eu`. The
    /// first part names the *site*, which is usually a region or a data centre. Empty parts are
    /// ignored.
    ///
    /// Each site has its own leader for [zonal](crate::Consistency::Zonal) tables. The voters of
    /// strict tables are spread over the sites and zones.
    ///
    /// Default: the node counts as a zone of its own, and all nodes without a zone form one site.
    #[must_use]
    pub fn zone(self, zone: &str) -> Self {
        NodeBuilder(self.0.zone(zone))
    }

    /// Sets whether [`Node::lacks_majority`] counts all nodes of the cluster, or only the nodes of
    /// this node's [site](NodeBuilder::zone). Use the same scope on all nodes.
    ///
    /// Default: [`FailoverScope::Cluster`].
    #[must_use]
    pub fn failover_scope(self, scope: FailoverScope) -> Self {
        NodeBuilder(self.0.failover_scope(scope))
    }

    /// Sets how long a node may be down before the cluster forgets it, as
    /// [`Admin::forget`](crate::admin::Admin::forget) does.
    ///
    /// Until then, the other nodes keep track of the deletes that the node has missed. If the node
    /// returns later, a key that was deleted in the meantime can reappear, but only if the node
    /// wrote that key itself while it was disconnected.
    ///
    /// Default: 1 h.
    #[must_use]
    pub fn forget_after(self, time: Duration) -> Self {
        NodeBuilder(self.0.forget_after(time))
    }

    /// Makes the node report a start time later than `moment`, regardless of the machine's clock.
    ///
    /// If two processes have the same node name, the one that started later replaces the other. You
    /// need this method only after [`StopReason::Outranked`](crate::StopReason::Outranked), when a
    /// wrong clock has made the new process look older than the previous one.
    ///
    /// Default: the Unix epoch, which has no effect.
    #[must_use]
    pub fn started_after(self, moment: SystemTime) -> Self {
        NodeBuilder(self.0.started_after(moment))
    }

    /// Sets the interval between pings to each peer. It must be between 50 ms and 1 h.
    ///
    /// The interval sets how soon writes stop waiting for an unresponsive peer: after about 70 % of
    /// the interval, but at least 0.7 s.
    ///
    /// Even with a longer interval, each peer is pinged at least once per second, except in an idle
    /// cluster of more than nine nodes, where the peers are pinged in turn.
    ///
    /// Default: 1 s.
    #[must_use]
    pub fn ping_interval(self, interval: Duration) -> Self {
        NodeBuilder(self.0.ping_interval(interval))
    }

    /// Sets how long this node waits for any message from a peer before it closes the connection.
    /// If that peer is the leader, another node then takes over.
    ///
    /// A short timeout gives a faster failover, but also disconnects nodes that were only briefly
    /// starved of CPU. The timeout must be at least twice the [`NodeBuilder::ping_interval`].
    ///
    /// Default: 3 s.
    #[must_use]
    pub fn node_timeout(self, timeout: Duration) -> Self {
        NodeBuilder(self.0.node_timeout(timeout))
    }

    /// Sets how long the cluster waits before it reports a node as down, once no other node can
    /// reach that node.
    ///
    /// The time counts from when the node's last connection closed, or from the first missed ping
    /// if that connection timed out. A node whose process has ended is reported as down at once,
    /// because its port refuses connections.
    ///
    /// Default: 2.4 s.
    #[must_use]
    pub fn suspicion_timeout(self, timeout: Duration) -> Self {
        NodeBuilder(self.0.suspicion_timeout(timeout))
    }

    /// Limits the bandwidth that this node uses to sync other nodes, in bytes per second for all of
    /// them together. A sync sends the records that a new or returning node lacks. The limit does
    /// not slow down ordinary writes.
    ///
    /// Default: no limit.
    #[must_use]
    pub fn sync_rate(self, bytes_per_second: u64) -> Self {
        NodeBuilder(self.0.sync_rate(bytes_per_second))
    }

    /// Sets the size limit of each table's [conflict log](crate::Table::conflicts), in bytes. When
    /// the log is full, its oldest entries are dropped.
    ///
    /// Default: 1 MiB.
    #[must_use]
    pub fn conflict_log_bytes(self, bytes: usize) -> Self {
        NodeBuilder(self.0.conflict_log_bytes(bytes))
    }

    /// Sets the node's memory limit, in bytes. At the limit, writes that need more memory fail with
    /// [`WriteError::MemoryFull`](crate::WriteError::MemoryFull). Reads and deletes still work.
    ///
    /// The limit covers the records of all tables in this process. If the application's global
    /// allocator is [`CountedSystem`](crate::CountedSystem), it covers the rest of the process's
    /// memory too.
    ///
    /// Writes that are replicated from other nodes are never refused. So give every node the same
    /// limit, and give the machine at least 25 % more memory than the limit.
    ///
    /// Default: no limit.
    #[must_use]
    pub fn max_memory(self, bytes: u64) -> Self {
        NodeBuilder(self.0.max_memory(bytes))
    }

    /// Registers a conflict function for all tables whose policy is `resolve(NAME)`, where `NAME`
    /// is `name`. The function works on the stored bytes. To work with the Rust values of one
    /// table, use [`Definition::resolve`](crate::Definition::resolve) instead.
    ///
    /// Register the same function on every node. A node without it returns the newest of the
    /// conflicting values, and raises an alarm.
    #[must_use]
    pub fn resolver(self, name: &str, resolver: impl Resolver) -> Self {
        NodeBuilder(self.0.resolver(name, resolver))
    }

    /// Calls `hook` whenever another node goes down or leaves the cluster. Use it to clean up that
    /// node's data. For simple cases, [`Table::remove_when_down`](crate::Table::remove_when_down)
    /// does this without a hook.
    ///
    /// The node may come back while the hook, or a task that it spawned, is still running. Open
    /// tables through [`NodeDownEvent::guarded`], so that the cleanup cannot damage what the node
    /// has written since its return.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// let builder = Node::builder().on_node_down(async |down| {
    ///     let homes = down.guarded().open::<tombolo::Table<String, String>>("homes").await;
    ///     let Ok(homes) = homes else { return };
    ///     if let Err(error) = homes.remove(down.name()).await {
    ///         eprintln!("the home of {} may stay: {error}", down.name());
    ///     }
    /// });
    /// let node = builder.name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The hook must be idempotent. A few seconds after this node starts, the hook is also called
    /// for nodes that stopped earlier, if the snapshots or the peers still list them. Their data
    /// may have been cleaned up already. One of these calls may be for this node's own name, and
    /// then refers to the process that ran before the restart.
    ///
    /// Calls run one at a time, each on its own thread, where the hook may await or block. In
    /// tables with [`OwnerDown::Hide`](crate::OwnerDown::Hide), the node's records are already
    /// hidden when the hook is called. If the hook panics, the panic is reported once, and the hook
    /// is still called for the next node. A call that takes more than a second is listed in
    /// [`Status::long_tasks`](crate::Status).
    #[must_use]
    pub fn on_node_down(self, hook: impl AsyncFn(NodeDownEvent) + Send + 'static) -> Self {
        NodeBuilder(self.0.on_node_down(async move |down| hook(NodeDownEvent::new(&down)).await))
    }

    /// Calls `hook` for every [`NodeEvent`], on a thread where the hook may block. A slow hook
    /// delays only its own later calls.
    ///
    /// To clean up after a node that is down, use [`NodeBuilder::on_node_down`] instead. Only that
    /// hook can protect the records that the node writes after it returns.
    #[must_use]
    pub fn on_event(self, hook: impl Fn(&NodeEvent) + Send + 'static) -> Self {
        NodeBuilder(self.0.on_event(hook))
    }

    /// Sets the directory in which the node stores its data on disk: periodic snapshots of the
    /// tables, and the Raft log of the strict tables. Only a node with a data directory can be a
    /// voter for strict tables.
    ///
    /// The directory is created if it does not exist. Each node needs its own directory.
    ///
    /// Default: none, so nothing is written to disk.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let dir = tempfile::tempdir()?;
    /// let describe = || {
    ///     let node = Node::builder().name("a").listen("127.0.0.1:0".parse().unwrap());
    ///     node.data_dir(dir.path())
    /// };
    /// let node = describe().start().await?;
    /// node.open::<tombolo::Table<String, u32>>("online").await?.insert("ada", &3).await?;
    /// node.leave().await; // writes the last snapshot
    ///
    /// let node = describe().start().await?;
    /// let online = node.open::<tombolo::Table<String, u32>>("online").await?;
    /// assert_eq!(online.get(&"ada".to_owned())?, Some(3));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Saving
    ///
    /// Each table that has changed is saved [at intervals](NodeBuilder::snapshot_every), and once
    /// more by [`Node::leave`]. Saving does not block writes. If saving fails, the node keeps
    /// running, and reports the error in [`Status::snapshots`](crate::Status).
    ///
    /// A snapshot is about as large as the table's records after compression. The extra memory for
    /// writing it is bounded by the largest record.
    ///
    /// # Restarting
    ///
    /// A restarted node loads its snapshots, and fetches only the missing writes from its peers.
    /// Records that were deleted in the meantime do not come back. The node also connects to the
    /// nodes that are listed in the snapshots, so it finds them without discovery. If the entire
    /// cluster was stopped, only the writes after each node's last snapshot are lost.
    ///
    /// If a snapshot is damaged, has a format that this release cannot read, or belongs to another
    /// cluster, the node does not start. [`NodeBuilder::start`] returns the error
    /// [`Unreadable`](crate::StartError::Unreadable), which names the file and the next step. No
    /// file is changed.
    #[must_use]
    pub fn data_dir(self, dir: impl Into<PathBuf>) -> Self {
        NodeBuilder(self.0.data_dir(dir))
    }

    /// Sets how often the tables that have changed are saved to the [data
    /// directory](NodeBuilder::data_dir).
    ///
    /// Default: 60 s.
    #[must_use]
    pub fn snapshot_every(self, every: Duration) -> Self {
        NodeBuilder(self.0.snapshot_every(every))
    }

    /// Runs the node on the Tokio runtime that calls [`NodeBuilder::start`]. By default, the node
    /// runs on its own thread.
    ///
    /// This suits single-threaded applications, because a write then involves no other thread. But
    /// while the application blocks the runtime, writes on other nodes wait for this node, for up
    /// to two minutes.
    #[must_use]
    pub fn on_current_runtime(self) -> Self {
        NodeBuilder(self.0.on_current_runtime())
    }

    /// Starts the node.
    ///
    /// The node loads its data directory, if it has one, and tries to connect to the addresses that
    /// it knows. The call returns when all of them were tried, or after 2 s. The node may not be
    /// ready to serve tables yet; [`Node::wait_for_ready`] waits for that.
    ///
    /// If another process in the cluster has the same node name, the call retries for the
    /// [`node_timeout`](NodeBuilder::node_timeout) plus 5 s (8 s by default), because that process
    /// may have just ended.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the node cannot start. Nothing is left running.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the node and frees its port. The data directory is released as
    /// soon as the node has finished reading from it.
    pub async fn start(self) -> Result<Node, StartError> {
        self.0.start().await.map(Node)
    }
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Wraps the builder of the crate `tombolo-node`, whose API any release may change.
impl From<tombolo_node::NodeBuilder> for NodeBuilder {
    fn from(inner: tombolo_node::NodeBuilder) -> NodeBuilder {
        NodeBuilder(inner)
    }
}

/// Converts to the builder of the crate `tombolo-node`, whose API any release may change.
impl From<NodeBuilder> for tombolo_node::NodeBuilder {
    fn from(outer: NodeBuilder) -> tombolo_node::NodeBuilder {
        outer.0
    }
}

/// Tells the hook of [`NodeBuilder::on_node_down`](crate::NodeBuilder::on_node_down) which node is
/// down. You can move the event into a task, and keep it for any length of time.
#[derive(Clone, Debug)]
pub struct NodeDownEvent {
    name: String,
    guarded: Node,
}

impl NodeDownEvent {
    fn new(event: &tombolo_node::NodeDownEvent) -> NodeDownEvent {
        NodeDownEvent { name: event.name().to_owned(), guarded: Node(event.guarded().clone()) }
    }

    /// Returns the name of the node that is down.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle to the local node that makes cleanup safe. Open the tables and databases
    /// that you want to clean up through this handle.
    ///
    /// The node that went down may return while the cleanup runs, and write new records. Writes
    /// through the guarded handle never damage those records:
    ///
    /// - A removal skips such a record, and removes the others.
    /// - A write that would change its value or expiry fails with
    ///   [`WriteError::Protected`](crate::WriteError::Protected).
    /// - If such a record has not arrived on this node yet, it wins over the cleanup's write when
    ///   it arrives. This requires that the key already had a value. Otherwise the table's conflict
    ///   policy decides as usual.
    ///
    /// If it is unclear whether the returned node wrote a record, the record is protected too. This
    /// applies to new records of a strict table, values that a conflict policy has merged since the
    /// node went down, and records of nodes that joined later.
    ///
    /// If the event is about this node's own previous process, before a restart, everything that
    /// the current process has written is protected.
    ///
    /// Guarded handles do not keep the node running. Tables that were opened in any other way are
    /// not guarded, even inside the hook.
    pub fn guarded(&self) -> &Node {
        &self.guarded
    }
}
