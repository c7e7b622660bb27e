//! Describing and starting a node.

use crate::callback::events::{Hook, NodeEvent};
use crate::callback::functions::{Functions, Resolver};
use crate::clock::{now, steady, unix_micros};
use crate::debug::debug_as;
use crate::engine::{Engine, Setup, tasks};
use crate::error::StartError;
use crate::handle::Handle;
use crate::membership::{Expected, Past};
use crate::node::down_hooks::NodeDownEvent;
use crate::node::{Node, shutdown};
use crate::persistence::data_dir;
use crate::persistence::snapshot::{Found, Keeper};
use crate::receipt::Ack;
use crate::registry::{Host, Registry};
use crate::strict;
use crate::table::Common;
use crate::transport::Mesh;
use crate::transport::flow_control::Throttle;
use crate::transport::handshake::{Local, Profile};
use crate::transport::heartbeat::Pulse;
use std::io;
use std::mem::take;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tombolo_core::{BeginRule, Limits, LivenessTimeouts, NodeId, Settings};
use tombolo_discovery::{Discovery, Static};
use tombolo_platform::net::Listener;
use tombolo_platform::task::Runtime;
use tombolo_platform::{disk, timer};
use tombolo_status::FailoverScope;
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME, Secret};

/// The settings for a new [`Node`]. Get one from [`Node::builder`], and call [`NodeBuilder::start`]
/// to start the node.
///
/// Every setting has a default. With the defaults, the node runs alone, listens on
/// `127.0.0.1:7381`, and writes nothing to disk. For a cluster on several machines, set at least
/// [`NodeBuilder::listen`], [`NodeBuilder::secret`] and [`NodeBuilder::join`]. To keep the data
/// when all nodes restart, set [`NodeBuilder::data_dir`].
pub struct NodeBuilder {
    name: Option<String>,
    zone: Option<String>,
    failover_scope: FailoverScope,
    strict_numbers: Vec<u8>,
    protocols: RangeInclusive<u16>,
    clusters: Vec<String>,
    listen: SocketAddr,
    advertise: Option<String>,
    join: Vec<String>,
    discovery: Vec<Box<dyn Discovery>>,
    secrets: Vec<Secret>,
    #[cfg(feature = "tls")]
    certificate: Option<CertificateFiles>,
    plain_links: bool,
    insecure: bool,
    ack: Ack,
    ack_timeout: Duration,
    max_drift: Duration,
    forget_after: Duration,
    started_after: u64,
    begin: BeginRule,
    reconnect: Option<u64>,
    timeouts: LivenessTimeouts,
    sync_rate: Option<u64>,
    conflict_log_bytes: usize,
    max_memory: Option<u64>,
    functions: Arc<Functions>,
    hooks: Vec<Hook<NodeEvent>>,
    down_hooks: Vec<Hook<NodeDownEvent>>,
    data_dir: Option<PathBuf>,
    snapshot_every: Duration,
    on_current_runtime: bool,
}

debug_as!(NodeBuilder, node, name: node.name, listen: node.listen, join: node.join);

/// Files of a node's certificate for other nodes.
#[cfg(feature = "tls")]
struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
    authority: PathBuf,
}

#[cfg(feature = "tls")]
impl CertificateFiles {
    fn open(self) -> Result<tombolo_tls::MutualTls, StartError> {
        let opened = tombolo_tls::MutualTls::open(&self.certificate, &self.key, &self.authority);
        opened.map_err(|error| StartError::Certificate(error.to_string()))
    }
}

impl Default for NodeBuilder {
    fn default() -> Self {
        NodeBuilder {
            name: None,
            zone: None,
            failover_scope: FailoverScope::Cluster,
            strict_numbers: Vec::new(),
            protocols: Node::PROTOCOLS,
            clusters: vec!["tombolo".to_owned()],
            listen: SocketAddr::from(([127, 0, 0, 1], 7381)),
            advertise: None,
            join: Vec::new(),
            discovery: Vec::new(),
            secrets: vec![Secret::none()],
            #[cfg(feature = "tls")]
            certificate: None,
            plain_links: false,
            insecure: false,
            ack: Ack::All,
            ack_timeout: Duration::from_secs(5),
            max_drift: Duration::from_secs(1),
            forget_after: Duration::from_secs(3_600),
            started_after: 0,
            begin: BeginRule::default(),
            reconnect: None,
            timeouts: LivenessTimeouts::default(),
            sync_rate: None,
            conflict_log_bytes: Limits::default().conflict_log_bytes,
            max_memory: None,
            functions: Arc::default(),
            hooks: Vec::new(),
            down_hooks: Vec::new(),
            data_dir: None,
            snapshot_every: Duration::from_secs(60),
            on_current_runtime: false,
        }
    }
}

impl Node {
    /// Returns a [`NodeBuilder`] with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }
}

impl NodeBuilder {
    /// Sets the node's name. The name must be unique in the cluster, and should stay the same when
    /// the node restarts.
    ///
    /// Default: the host name and the port that the node listens on.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Sets the name of the cluster. Nodes with different cluster names refuse to connect to each
    /// other.
    ///
    /// Default: `tombolo`.
    #[must_use]
    pub fn cluster_name(mut self, name: &str) -> Self {
        // Index 0 holds the preferred name, initially the default.
        name.clone_into(&mut self.clusters[0]);
        self
    }

    /// Also accepts connections from nodes whose cluster name is `name`. Use this to rename a
    /// running cluster, one node at a time.
    ///
    /// You can call this method several times. A node accepts at most 8 cluster names.
    #[must_use]
    pub fn accept_cluster_name(mut self, name: &str) -> Self {
        self.clusters.push(name.to_owned());
        self
    }

    /// Sets the address on which this node listens for other nodes. Port 0 selects any free port.
    ///
    /// An address other than a loopback address requires a [`secret`](NodeBuilder::secret), a
    /// certificate, or [`NodeBuilder::insecure`].
    ///
    /// Default: `127.0.0.1:7381`.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address;
        self
    }

    /// Sets the address, as `HOST:PORT`, at which other nodes connect to this node. Set it if the
    /// node listens on `0.0.0.0`, or is behind NAT.
    ///
    /// Default: the address that the node listens on.
    #[must_use]
    pub fn advertise(mut self, address: &str) -> Self {
        self.advertise = Some(address.to_owned());
        self
    }

    /// Adds the addresses of other nodes of the cluster, each as `HOST:PORT`.
    ///
    /// These nodes do not have to be running yet. The nodes of a cluster can start in any order.
    #[must_use]
    pub fn join<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.join.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Adds a [discovery](crate::discovery) backend, which finds the addresses of other nodes, for
    /// example in DNS or in a file. These addresses are used in addition to those of
    /// [`NodeBuilder::join`].
    #[must_use]
    pub fn discovery(mut self, backend: impl Discovery) -> Self {
        self.discovery.push(Box::new(backend));
        self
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
    pub fn bootstrap_timeout(mut self, time: impl Into<Option<Duration>>) -> Self {
        self.begin.after = time.into().map(|time| time.as_millis() as u64);
        self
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
    pub fn expect(mut self, nodes: usize) -> Self {
        self.begin.expect = Some(nodes);
        self
    }

    /// Bootstraps a new cluster without waiting for the [bootstrap
    /// timeout](NodeBuilder::bootstrap_timeout). The node tries every known address once, and still
    /// joins a running cluster if it finds one.
    ///
    /// Use this for a single start only, when you know that no cluster is running. If the cluster
    /// is running but cannot be reached, this node starts a second, empty cluster.
    #[must_use]
    pub fn bootstrap(mut self) -> Self {
        self.begin.at_once = true;
        self
    }

    /// Sets the delay between attempts to reconnect to a node after the connection was lost.
    ///
    /// With `None`, this node does not reconnect until you call
    /// [`Admin::heal`](crate::admin::Admin::heal). It still accepts incoming connections, so set
    /// `None` on every node. A restarted node must then connect to the others itself.
    ///
    /// Default: 0.1 s at first, doubling up to 3 s.
    #[must_use]
    pub fn reconnect(mut self, pause: impl Into<Option<Duration>>) -> Self {
        self.reconnect = Some(pause.into().map_or(u64::MAX, crate::clock::millis));
        self
    }

    /// Sets the cluster secret, which must be the same on every node. Nodes use it to authenticate
    /// each other and to encrypt their connections. The secret itself is never sent.
    ///
    /// Default: no secret.
    #[must_use]
    pub fn secret(mut self, secret: &str) -> Self {
        self.secrets[0] = Secret::from(secret);
        self
    }

    /// Also accepts connections from nodes that use `secret`. Use this to change the secret of a
    /// running cluster, one node at a time. An empty string accepts nodes without a secret.
    ///
    /// You can call this method several times. A node accepts at most 8 secrets.
    #[must_use]
    pub fn accept_secret(mut self, secret: &str) -> Self {
        self.secrets.push(Secret::from(secret));
        self
    }

    /// Authenticates nodes with TLS certificates. Requires the feature `tls`.
    ///
    /// All three arguments are paths of PEM files, which the node reloads every 5 s:
    ///
    /// - `certificate` is this node's certificate, followed by any intermediate certificates.
    /// - `key` is its private key.
    /// - `authority` is the certificate of the CA that must have issued the other nodes'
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
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authority: impl Into<PathBuf>,
    ) -> Self {
        self.certificate = Some(CertificateFiles {
            certificate: certificate.into(),
            key: key.into(),
            authority: authority.into(),
        });
        self
    }

    /// Allows the node to listen on an address other than loopback without a secret or a
    /// certificate. Anyone who can reach its port can then read and write all data.
    #[must_use]
    pub fn insecure(mut self) -> Self {
        self.insecure = true;
        self
    }

    /// Turns off the encryption of connections between nodes, even if there is a secret. A
    /// connection is unencrypted only if both nodes set this option. An attacker who can modify the
    /// traffic can then write any key.
    #[must_use]
    pub fn plain_links(mut self) -> Self {
        self.plain_links = true;
        self
    }

    /// Sets which nodes must acknowledge a write before the write returns.
    /// [`Write::ack`](crate::Write::ack) overrides this for one write.
    ///
    /// Default: [`Ack::All`].
    #[must_use]
    pub fn ack(mut self, ack: Ack) -> Self {
        self.ack = ack;
        self
    }

    /// Sets how long a write waits for acknowledgements. [`Write::timeout`](crate::Write::timeout)
    /// overrides this for one write. While a node is busy with a large transaction, the wait can
    /// last up to two minutes longer.
    ///
    /// Default: 5 s.
    #[must_use]
    pub fn ack_timeout(mut self, timeout: Duration) -> Self {
        self.ack_timeout = timeout;
        self
    }

    /// Sets the largest allowed difference between the clocks of two nodes.
    ///
    /// A starting node whose clock is off by more cannot join until you correct its clock. If the
    /// clock of a running node jumps, that node uses the time of the other nodes instead. An
    /// expired record is hidden at once, but is removed only after this additional time.
    ///
    /// Default: 1 s.
    #[must_use]
    pub fn max_drift(mut self, drift: Duration) -> Self {
        self.max_drift = drift;
        self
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
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.trim_matches('/').to_owned()).filter(|zone| !zone.is_empty());
        self
    }

    /// Sets whether [`Node::lacks_majority`] counts all nodes of the cluster, or only the nodes of
    /// this node's [site](NodeBuilder::zone). Use the same scope on all nodes.
    ///
    /// Default: [`FailoverScope::Cluster`].
    #[must_use]
    pub fn failover_scope(mut self, scope: FailoverScope) -> Self {
        self.failover_scope = scope;
        self
    }

    /// Promises the other nodes that a server on this one gives its clients no new table under
    /// these database numbers, except a strict one. If all members promise that, a strict table
    /// gets such a number while some are away. Default: none.
    #[must_use]
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn strict_numbers(mut self, numbers: impl IntoIterator<Item = u8>) -> Self {
        self.strict_numbers = numbers.into_iter().collect();
        self
    }

    /// Makes the node announce and accept these protocol versions, as if it ran another release.
    /// The formats stay those of this release. This exists for tests of rolling upgrades, which
    /// need a next release before there is one. Default: [`Node::PROTOCOLS`].
    ///
    /// # Panics
    ///
    /// If the range is empty.
    #[cfg(feature = "raw")]
    #[must_use]
    pub fn simulate_protocols(mut self, protocols: RangeInclusive<u16>) -> Self {
        assert!(!protocols.is_empty(), "a release speaks at least one protocol version");
        self.protocols = protocols;
        self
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
    pub fn forget_after(mut self, time: Duration) -> Self {
        self.forget_after = time;
        self
    }

    /// Makes the node report a start time later than `moment`, regardless of the machine's clock.
    ///
    /// If two processes have the same node name, the one that started later replaces the other. You
    /// need this method only after [`StopReason::Outranked`](crate::StopReason::Outranked), when a
    /// wrong clock has made the new process look older than the previous one.
    ///
    /// Default: the Unix epoch, which has no effect.
    #[must_use]
    pub fn started_after(mut self, moment: SystemTime) -> Self {
        self.started_after = crate::clock::micros_at(moment);
        self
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
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.timeouts.ping_interval = interval;
        self
    }

    /// Sets how long this node waits for any message from a peer before it closes the connection.
    /// If that peer is the leader, another node then takes over.
    ///
    /// A short timeout gives a faster failover, but also disconnects nodes that were only briefly
    /// starved of CPU. The timeout must be at least twice the [`NodeBuilder::ping_interval`].
    ///
    /// Default: 3 s.
    #[must_use]
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.node_timeout = timeout;
        self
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
    pub fn suspicion_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.suspicion_timeout = timeout;
        self
    }

    /// Limits the bandwidth that this node uses to sync other nodes, in bytes per second for all of
    /// them together. A sync sends the records that a new or returning node lacks. The limit does
    /// not slow down ordinary writes.
    ///
    /// Default: no limit.
    #[must_use]
    pub fn sync_rate(mut self, bytes_per_second: u64) -> Self {
        self.sync_rate = Some(bytes_per_second);
        self
    }

    /// Sets the size limit of each table's [conflict log](crate::Table::conflicts), in bytes. When
    /// the log is full, its oldest entries are dropped.
    ///
    /// Default: 1 MiB.
    #[must_use]
    pub fn conflict_log_bytes(mut self, bytes: usize) -> Self {
        self.conflict_log_bytes = bytes;
        self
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
    pub fn max_memory(mut self, bytes: u64) -> Self {
        self.max_memory = Some(bytes);
        self
    }

    /// Registers a conflict function for all tables whose policy is `resolve(NAME)`, where `NAME`
    /// is `name`. The function works on the stored bytes. To work with the Rust values of one
    /// table, use [`Definition::resolve`](crate::Definition::resolve) instead.
    ///
    /// Register the same function on every node. A node without it returns the newest of the
    /// conflicting values, and raises an alarm.
    #[must_use]
    pub fn resolver(self, name: &str, resolver: impl Resolver) -> Self {
        self.functions.add_resolver(name, None, Arc::new(resolver));
        self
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
    pub fn on_node_down(mut self, hook: impl AsyncFn(NodeDownEvent) + Send + 'static) -> Self {
        let call = move |down: &NodeDownEvent| tombolo_platform::task::block_on(hook(down.clone()));
        let name = format!("on_node_down hook {}", self.down_hooks.len() + 1);
        self.down_hooks.push(Hook { name, call: Box::new(call) });
        self
    }

    /// Calls `hook` for every [`NodeEvent`], on a thread where the hook may block. A slow hook
    /// delays only its own later calls.
    ///
    /// To clean up after a node that is down, use [`NodeBuilder::on_node_down`] instead. Only that
    /// hook can protect the records that the node writes after it returns.
    #[must_use]
    pub fn on_event(mut self, hook: impl Fn(&NodeEvent) + Send + 'static) -> Self {
        let name = format!("on_event hook {}", self.hooks.len() + 1);
        self.hooks.push(Hook { name, call: Box::new(hook) });
        self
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
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets how often the tables that have changed are saved to the [data
    /// directory](NodeBuilder::data_dir).
    ///
    /// Default: 60 s.
    #[must_use]
    pub fn snapshot_every(mut self, every: Duration) -> Self {
        self.snapshot_every = every;
        self
    }

    /// Runs the node on the Tokio runtime that calls [`NodeBuilder::start`]. By default, the node
    /// runs on its own thread.
    ///
    /// This suits single-threaded applications, because a write then involves no other thread. But
    /// while the application blocks the runtime, writes on other nodes wait for this node, for up
    /// to two minutes.
    #[must_use]
    pub fn on_current_runtime(mut self) -> Self {
        self.on_current_runtime = true;
        self
    }
}

// MERGED: Starting a node from its builder.

/// Time that a start which has failed waits at most until its port is free.
const PORT_FREED: Duration = Duration::from_secs(2);

impl NodeBuilder {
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
        timer::start().map_err(StartError::Thread)?;
        let (runtime, thread) = if self.on_current_runtime {
            (tokio::runtime::Handle::try_current().or(Err(StartError::NoRuntime))?.into(), None)
        } else {
            let (handle, stop) = Runtime::start("tombolo-tide").map_err(StartError::Thread)?;
            (handle, Some(stop))
        };
        let node = self.boxed_launch(&runtime, thread).await?;
        let started = async {
            // Until the known addresses were tried, the node may learn that its name is taken, and
            // stop.
            while !node.engine().driver().lock().has_started() {
                timer::sleep(Duration::from_millis(5)).await;
            }
            // The first messages of the program must find their subscribers.
            node.engine().links().topics().learn_subscriptions().await;
        };
        tokio::select! {
            () = started => {}
            reason = node.stopped() => {
                // The caller may start again at once. The runtime of the port may be blocked.
                let _ = timer::timeout(PORT_FREED, node.engine().life().port_freed()).await;
                return Err(StartError::Stopped(reason));
            }
        }
        Ok(node)
    }

    /// An `async fn` is compiled in the crate that awaits it. Without the box, every build of a
    /// program would compile the node's tasks and all of Raft again.
    fn boxed_launch(
        self,
        runtime: &Runtime,
        thread: Option<oneshot::Sender<()>>,
    ) -> Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send + '_>> {
        Box::pin(self.launch(runtime, thread))
    }

    /// Creates the node and starts its tasks.
    async fn launch(
        mut self,
        runtime: &Runtime,
        thread: Option<oneshot::Sender<()>>,
    ) -> Result<Node, StartError> {
        if !self.timeouts.is_valid() {
            return Err(StartError::Detector);
        }
        let (listener, address) = self.bind(runtime)?;
        if self.is_open() {
            return Err(StartError::Open(self.listen));
        }
        let lacks_expect =
            !self.discovery.is_empty() && self.begin.expect.is_none() && self.begin.after.is_some();
        let (backends, expected) = self.backends()?;
        let name = self.name.take().unwrap_or_else(|| default_name(&address));
        check_name(&name)?;
        self.clusters.iter().chain(&self.zone).try_for_each(|name| check_name(name))?;
        let clusters = distinct("cluster names", take(&mut self.clusters))?;
        let accepted = clusters.clone();
        let dir = self.data_dir.clone();
        let level = self.starting_level(runtime).await?;
        let kept = dir.clone().map(|dir| (dir, self.snapshot_every));
        let open = move || kept.map(|kept| open_snapshots(kept, &accepted)).transpose();
        let (snapshots, found) = blocking(runtime, open).await??.unzip();
        let past = match found.as_ref().is_some_and(Found::is_empty) {
            _ if self.begin.at_once => Past::None,
            true => Past::Lost,
            false => Past::Outdated,
        };
        let logged_names = found.as_ref().map(Found::logged_names).unwrap_or_default();
        let (predecessor, id) = next_process(name, found.as_ref(), self.started_after);
        let local = self.local(runtime, id, clusters, address, level, lacks_expect).await?;
        let setup = self.setup(local, predecessor, expected, past);
        let (engine, orders) = Engine::new(setup, runtime.clone());
        // Load before the tasks start, because nothing else may write to a table while it loads.
        if let (Some(keeper), Some(found)) = (&snapshots, found) {
            let loader = Arc::clone(keeper);
            let into = Arc::clone(&engine);
            blocking(runtime, move || loader.load(&into, found)).await??;
            engine.spawn_vital(Arc::clone(keeper).run(Arc::clone(&engine)));
        }
        let strict = strict::start(&engine, dir.clone().zip(snapshots.clone()), logged_names);
        let handle = Handle::new(Arc::clone(&engine), Arc::clone(&strict), thread);
        // Before any link: a peer that hears of no strict table may give its number to another.
        strict.loaded().await;
        engine.driver().lock().begin_search(steady());
        engine.spawn_vital(crate::node::garbage_collection::run(Arc::clone(&engine), strict));
        let pulse =
            Pulse::start(Arc::clone(engine.mesh()), self.timeouts).map_err(StartError::Thread)?;
        let node = Node { handle, ack: (self.ack, self.ack_timeout), snapshots };
        node.leave_when_removed(dir);
        spawn_hooks(&node, self.hooks, self.down_hooks);
        tasks::start(&engine, listener, orders, pulse, backends);
        Ok(node)
    }

    /// Returns the protocol version that the node writes at first.
    async fn starting_level(&mut self, runtime: &Runtime) -> Result<u16, StartError> {
        let Some(dir) = self.data_dir.clone() else { return Ok(*self.protocols.start()) };
        let speaks = self.protocols.clone();
        blocking(runtime, move || data_dir::prepare(&dir, &speaks)).await?
    }

    /// Creates the node machine, and all else that the engine starts with.
    fn setup(
        &self,
        local: Local,
        predecessor: Option<NodeId>,
        expected: Expected,
        past: Past,
    ) -> Setup {
        let Local { id, address, secrets, .. } = &local;
        let max_drift = local.max_drift;
        let mesh = Mesh::new(!self.on_current_runtime);
        let common = Common::new(mesh, Arc::clone(&self.functions), self.max_memory);
        let registry = Arc::new(Registry::default());
        let limits =
            Limits { max_drift, conflict_log_bytes: self.conflict_log_bytes, ..Limits::default() };
        let host = Host {
            me: id.incarnation(),
            // The scan seed derives from the secret, so outsiders cannot craft keys that collide.
            scan_seed: secrets.first().map_or(0, |secret| secret.derive("tombolo scan order 1")),
            limits,
            registry: Arc::clone(&registry),
            common: common.clone(),
        };
        let bootstrap_timeout = self.begin.after.map(Duration::from_millis);
        let settings = Settings {
            forget_after: self.forget_after.as_millis() as u64,
            max_drift,
            begin: self.begin.clone(),
            reconnect: self.reconnect,
            site: local.profile.site().to_owned(),
            clock_interval: self.timeouts.heartbeat_interval().as_millis() as u64,
            timeouts: self.timeouts,
            ..Settings::new(id.clone(), address.clone())
        };
        let node = tombolo_core::Node::new(settings, host, steady());
        let throttle = self.sync_rate.map(Throttle::new);
        let timeouts = self.timeouts;
        Setup {
            predecessor,
            local,
            common,
            registry,
            node,
            throttle,
            timeouts,
            bootstrap_timeout,
            expected,
            past,
        }
    }

    /// Returns the sources of addresses, and the number of nodes that the settings expect.
    fn backends(&mut self) -> Result<(Vec<Box<dyn Discovery>>, Expected), StartError> {
        let mut backends = take(&mut self.discovery);
        if !self.join.is_empty() {
            backends.insert(0, Box::new(Static::new(&self.join).map_err(StartError::Join)?));
        }
        // A node that looks for others is not alone.
        let least = if backends.is_empty() { 1 } else { self.join.len().max(2) };
        let named = self.begin.expect.unwrap_or(self.join.len()).max(1);
        Ok((backends, Expected { least: named.max(least), named }))
    }

    /// Prepares the identity and credentials that the node needs for handshakes.
    async fn local(
        &mut self,
        runtime: &Runtime,
        id: NodeId,
        clusters: Vec<String>,
        address: String,
        level: u16,
        lacks_expect: bool,
    ) -> Result<Local, StartError> {
        let given = distinct("secrets", take(&mut self.secrets))?;
        let stretch = move || given.iter().map(Secret::stretched).collect();
        let secrets: Vec<Secret> = blocking(runtime, stretch).await?;
        #[cfg(feature = "tls")]
        let certificate =
            self.certificate.take().map(crate::builder::CertificateFiles::open).transpose()?;
        let encrypts = !self.plain_links && secrets.iter().any(Secret::is_some);
        // With a certificate and no secret, only peers with a certificate are accepted.
        #[cfg(feature = "tls")]
        let secrets = if certificate.is_some() && !secrets.iter().any(Secret::is_some) {
            Vec::new()
        } else {
            secrets
        };
        Ok(Local {
            id,
            level: Arc::new(level.into()),
            speaks: self.protocols.clone(),
            profile: Profile {
                zone: self.zone.take(),
                failover_scope: self.failover_scope,
                strict_numbers: std::mem::take(&mut self.strict_numbers),
                can_keep_log: cfg!(feature = "strict") && self.data_dir.is_some(),
                functions: self.functions.names().iter().map(|it| Profile::number_of(it)).collect(),
                has_data_dir: self.data_dir.is_some(),
                lacks_expect,
            },
            clusters,
            address,
            secrets,
            #[cfg(feature = "tls")]
            certificate,
            encrypts,
            max_drift: self.max_drift.as_millis() as u64,
            clock: now,
        })
    }

    /// Returns true if strangers could join, and the program has not allowed that.
    fn is_open(&self) -> bool {
        #[cfg(feature = "tls")]
        if self.certificate.is_some() {
            return false;
        }
        !self.insecure && !self.listen.ip().is_loopback() && !self.secrets[0].is_some()
    }

    /// Opens the listener. Returns it with the address that other nodes dial.
    fn bind(&self, runtime: &Runtime) -> Result<(Listener, String), StartError> {
        let failed = |error| StartError::Listen { address: self.listen, error };
        let _entered = runtime.enter();
        let listener = tombolo_platform::current().listen(self.listen).map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        let address = match &self.advertise {
            Some(address) => {
                tombolo_discovery::check_address(address).map_err(StartError::Advertise)?;
                address.clone()
            }
            None if bound.ip().is_unspecified() => return Err(StartError::Unspecified(bound)),
            None => bound.to_string(),
        };
        Ok((listener, address))
    }
}

/// Returns the process that wrote the snapshots, and this one. The start time of this one is later,
/// even if the clock was set back.
fn next_process(
    name: String,
    found: Option<&Found>,
    started_after: u64,
) -> (Option<NodeId>, NodeId) {
    let saved = found.and_then(|found| found.newest_start(&name));
    let predecessor = saved.map(|started| NodeId { name: name.clone(), started });
    let before = saved.unwrap_or(0).max(started_after);
    (predecessor, NodeId { name, started: before.saturating_add(1).max(unix_micros()) })
}

fn spawn_hooks(node: &Node, all: Vec<Hook<NodeEvent>>, down: Vec<Hook<NodeDownEvent>>) {
    let engine = node.engine();
    all.into_iter().for_each(|hook| engine.callbacks().spawn_hook(engine.life(), hook));
    down.into_iter().for_each(|hook| node.call_when_down(hook));
}

/// Runs slow work of the start on a thread that may block.
async fn blocking<R: Send + 'static>(
    runtime: &Runtime,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, StartError> {
    runtime.spawn_blocking(work).await.map_err(|error| StartError::Thread(io::Error::other(error)))
}

/// Locks the directory of the snapshots, and checks those that the previous process left.
fn open_snapshots(
    (dir, every): (PathBuf, Duration),
    clusters: &[String],
) -> Result<(Arc<Keeper>, Found), StartError> {
    let failed = |error| StartError::Snapshots { dir: dir.clone(), error };
    shutdown::check(&dir)?;
    let keeper = Keeper::open(dir.clone(), every).map_err(failed)?;
    let found = keeper.check(clusters)?;
    strict::check(&dir)?;
    Ok((Arc::new(keeper), found))
}

fn check_name(name: &str) -> Result<(), StartError> {
    if name.is_empty() || name.len() > MAX_NAME || name.chars().any(char::is_control) {
        return Err(StartError::Name(name.to_owned()));
    }
    Ok(())
}

/// Removes duplicates from the accepted values. The preferred one stays first.
fn distinct<T: PartialEq>(what: &'static str, values: Vec<T>) -> Result<Vec<T>, StartError> {
    let mut distinct: Vec<T> = Vec::new();
    for value in values {
        if !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    if distinct.len() > MAX_ACCEPTED {
        return Err(StartError::TooMany { what, count: distinct.len() });
    }
    Ok(distinct)
}

/// Returns the name of the machine, with the port of `address`.
fn default_name(address: &str) -> String {
    // A hardened service does not see `/proc/sys`.
    let files = ["/proc/sys/kernel/hostname", "/etc/hostname"];
    let name = files.iter().find_map(|file| disk::read_to_string(file).ok()).unwrap_or_default();
    let name = name.trim();
    let host = if name.is_empty() { "node" } else { name };
    format!("{host}-{}", address.rsplit(':').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use crate::{Node, StopReason};

    #[tokio::test]
    async fn a_node_stops_if_a_task_that_it_needs_panics() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        node.engine().spawn_vital(async { panic!("a broken invariant") });
        assert_eq!(node.stopped().await, StopReason::Panicked);
    }
}
