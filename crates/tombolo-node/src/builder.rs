//! [`NodeBuilder`]: the settings of a node, and the steps that start it.
//!
//! [`NodeBuilder::start`] takes these steps:
//!
//! 1. Check the settings, and open the port.
//! 2. Lock the data directory, and check its files.
//! 3. Choose the identity of this process: the node's name and a start time. That time is later
//!    than the start time of the *predecessor*, the previous process that ran under this name.
//! 4. Create the [`Engine`], and load the snapshots and the Raft log.
//! 5. Start the tasks that accept and dial links.
//! 6. Wait until the known addresses have been tried, because a peer may reply that the node's name
//!    is taken.
//!
//! Invariant: all data on disk is loaded before the first link exists. Nothing else may write to a
//! table while it loads, and a peer must not conclude from a handshake that this node lacks a
//! table.
//!
//! The start does not wait until the node has joined its cluster. Only a call that opens a table
//! waits for that.

use crate::acknowledgement::Ack;
use crate::callback::events::{Hook, NodeEvent};
use crate::callback::{Functions, Resolver};
use crate::clock::{monotonic, now, unix_micros};
use crate::engine::{Engine, EngineSetup, tasks};
use crate::error::StartError;
use crate::handle::Handle;
use crate::membership::{ExpectedSize, PriorKnowledge};
use crate::node::cleanup::NodeDownEvent;
use crate::node::{self, Node};
use crate::persistence::data_dir;
use crate::persistence::snapshot::{CheckedSnapshots, SnapshotManager};
use crate::registry::{RegistryHost, TableIndex};
use crate::table::NodeResources;
use crate::timeouts::{
    DEFAULT_ACK_TIMEOUT, DEFAULT_FORGET_AFTER, DEFAULT_MAX_DRIFT, DEFAULT_SNAPSHOT_INTERVAL,
    PORT_RELEASE_TIMEOUT, START_POLL_INTERVAL,
};
use crate::transport::Mesh;
use crate::transport::flow_control::Throttle;
use crate::transport::handshake::{HandshakeConfig, NodeProfile};
use crate::transport::heartbeat::HeartbeatThread;
use crate::{debug_as, strict};
use std::io;
use std::mem::take;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tombolo_core::{BootstrapRule, LivenessTimeouts, NodeId, Settings, TableLimits};
use tombolo_io::discovery::{Discovery, Static};
use tombolo_io::net::Listener;
use tombolo_io::task::Runtime;
use tombolo_io::{disk, timer};
use tombolo_status::FailoverScope;
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME, Secret};

/// The settings of a node that has not started yet. Applications use it through
/// `tombolo::NodeBuilder`, which has the full documentation and the defaults of the settings.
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
    bootstrap: BootstrapRule,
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

/// The files with which a node authenticates its TLS connections to other nodes: its certificate,
/// its private key, and the certificate of the CA.
#[cfg(feature = "tls")]
struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

#[cfg(feature = "tls")]
impl CertificateFiles {
    fn open(self) -> Result<tombolo_io::tls::MutualTls, StartError> {
        let opened = tombolo_io::tls::MutualTls::open(&self.certificate, &self.key, &self.ca);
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
            ack_timeout: DEFAULT_ACK_TIMEOUT,
            max_drift: DEFAULT_MAX_DRIFT,
            forget_after: DEFAULT_FORGET_AFTER,
            started_after: 0,
            bootstrap: BootstrapRule::default(),
            reconnect: None,
            timeouts: LivenessTimeouts::default(),
            sync_rate: None,
            conflict_log_bytes: TableLimits::default().conflict_log_bytes,
            max_memory: None,
            functions: Arc::default(),
            hooks: Vec::new(),
            down_hooks: Vec::new(),
            data_dir: None,
            snapshot_every: DEFAULT_SNAPSHOT_INTERVAL,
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
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Sets the name of the cluster. Nodes with different cluster names refuse to connect to each
    /// other.
    #[must_use]
    pub fn cluster_name(mut self, name: &str) -> Self {
        // Index 0 holds the preferred name, initially the default.
        name.clone_into(&mut self.clusters[0]);
        self
    }

    /// Also accepts connections from nodes whose cluster name is `name`. Use this to rename a
    /// running cluster, one node at a time.
    #[must_use]
    pub fn accept_cluster_name(mut self, name: &str) -> Self {
        self.clusters.push(name.to_owned());
        self
    }

    /// Sets the address on which this node listens for other nodes. Port 0 selects any free port.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address;
        self
    }

    /// Sets the address, as `HOST:PORT`, at which other nodes connect to this node. Set it if the
    /// node listens on `0.0.0.0`, or is behind NAT.
    #[must_use]
    pub fn advertise(mut self, address: &str) -> Self {
        self.advertise = Some(address.to_owned());
        self
    }

    /// Adds the addresses of other nodes of the cluster, each as `HOST:PORT`.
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
    #[must_use]
    pub fn bootstrap_timeout(mut self, time: impl Into<Option<Duration>>) -> Self {
        self.bootstrap.after = time.into().map(|time| time.as_millis() as u64);
        self
    }

    /// Sets how many new nodes, including this one, must be connected to each other before they
    /// bootstrap a new cluster.
    #[must_use]
    pub fn expect(mut self, nodes: usize) -> Self {
        self.bootstrap.expect = Some(nodes);
        self
    }

    /// Bootstraps a new cluster without waiting for the [bootstrap
    /// timeout](NodeBuilder::bootstrap_timeout). The node tries every known address once, and still
    /// joins a running cluster if it finds one.
    #[must_use]
    pub fn bootstrap(mut self) -> Self {
        self.bootstrap.at_once = true;
        self
    }

    /// Sets the delay between attempts to reconnect to a node after the connection was lost.
    #[must_use]
    pub fn reconnect(mut self, pause: impl Into<Option<Duration>>) -> Self {
        self.reconnect = Some(pause.into().map_or(u64::MAX, crate::clock::millis));
        self
    }

    /// Sets the cluster secret, which must be the same on every node. Nodes use it to authenticate
    /// each other and to encrypt their connections. The secret itself is never sent.
    #[must_use]
    pub fn secret(mut self, secret: &str) -> Self {
        self.secrets[0] = Secret::from(secret);
        self
    }

    /// Also accepts connections from nodes that use `secret`. Use this to change the secret of a
    /// running cluster, one node at a time. An empty string accepts nodes without a secret.
    #[must_use]
    pub fn accept_secret(mut self, secret: &str) -> Self {
        self.secrets.push(Secret::from(secret));
        self
    }

    /// Authenticates nodes with TLS certificates. Requires the feature `tls`.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn certificate(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Self {
        self.certificate = Some(CertificateFiles {
            certificate: certificate.into(),
            key: key.into(),
            ca: ca.into(),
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
    /// `Write::ack` overrides this for one write.
    #[must_use]
    pub fn ack(mut self, ack: Ack) -> Self {
        self.ack = ack;
        self
    }

    /// Sets how long a write waits for acknowledgements. `Write::timeout`
    /// overrides this for one write. While a node is busy with a large transaction, the wait can
    /// last up to two minutes longer.
    #[must_use]
    pub fn ack_timeout(mut self, timeout: Duration) -> Self {
        self.ack_timeout = timeout;
        self
    }

    /// Sets the largest allowed difference between the clocks of two nodes.
    #[must_use]
    pub fn max_drift(mut self, drift: Duration) -> Self {
        self.max_drift = drift;
        self
    }

    /// Sets the node's location, such as `eu`, or `eu/a` for the zone `a` of the site `eu`. The
    /// first part names the *site*, which is usually a region or a data centre. Empty parts are
    /// ignored.
    #[must_use]
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.trim_matches('/').to_owned()).filter(|zone| !zone.is_empty());
        self
    }

    /// Sets whether [`Node::lacks_majority`] counts all nodes of the cluster, or only the nodes of
    /// this node's [site](NodeBuilder::zone). Use the same scope on all nodes.
    #[must_use]
    pub fn failover_scope(mut self, scope: FailoverScope) -> Self {
        self.failover_scope = scope;
        self
    }

    /// Declares to the other nodes that the server on this node uses these Redis database numbers
    /// only for strict tables.
    ///
    /// Before a strict table gets a number, every node must normally confirm that it will not give
    /// the number to an ordinary table. If all nodes have declared the number here, no confirmation
    /// is needed, so a strict table can get the number even while some nodes are unreachable.
    /// Default: none.
    #[must_use]
    pub fn strict_numbers(mut self, numbers: impl IntoIterator<Item = u8>) -> Self {
        self.strict_numbers = numbers.into_iter().collect();
        self
    }

    /// Makes the node announce and accept these protocol versions, as if it ran another release.
    /// The formats stay those of this release. This exists for tests of rolling upgrades, which
    /// have to imitate a future release. Default: [`Node::PROTOCOLS`].
    ///
    /// # Panics
    ///
    /// If the range is empty.
    #[must_use]
    pub fn simulate_protocols(mut self, protocols: RangeInclusive<u16>) -> Self {
        assert!(!protocols.is_empty(), "a release speaks at least one protocol version");
        self.protocols = protocols;
        self
    }

    /// Sets how long a node may be down before the cluster forgets it, as
    /// [`Admin::forget`](crate::admin::Admin::forget) does.
    #[must_use]
    pub fn forget_after(mut self, time: Duration) -> Self {
        self.forget_after = time;
        self
    }

    /// Makes the node report a start time later than `moment`, regardless of the machine's clock.
    /// Of two processes with the same node name, the peers accept the one with the later start
    /// time. So use this after [`StopReason::Outranked`](crate::StopReason::Outranked), when a
    /// wrong clock has made the previous process look newer.
    #[must_use]
    pub fn started_after(mut self, moment: SystemTime) -> Self {
        self.started_after = crate::clock::micros_at(moment);
        self
    }

    /// Sets the interval between pings to each peer. It must be between 50 ms and 1 h.
    #[must_use]
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.timeouts.ping_interval = interval;
        self
    }

    /// Sets how long this node waits for any message from a peer before it closes the connection.
    /// If that peer is the leader, another node then takes over.
    #[must_use]
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.node_timeout = timeout;
        self
    }

    /// Sets how long the cluster waits before it reports a node as down, once no other node can
    /// reach that node.
    #[must_use]
    pub fn suspicion_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.suspicion_timeout = timeout;
        self
    }

    /// Limits the bandwidth that this node uses to sync other nodes, in bytes per second for all of
    /// them together. A sync sends the records that a new or returning node lacks. The limit does
    /// not slow down ordinary writes.
    #[must_use]
    pub fn sync_rate(mut self, bytes_per_second: u64) -> Self {
        self.sync_rate = Some(bytes_per_second);
        self
    }

    /// Sets the size limit of each table's conflict log, in bytes. When
    /// the log is full, its oldest entries are dropped.
    #[must_use]
    pub fn conflict_log_bytes(mut self, bytes: usize) -> Self {
        self.conflict_log_bytes = bytes;
        self
    }

    /// Sets the node's memory limit, in bytes. At the limit, writes that need more memory fail with
    /// [`WriteError::MemoryFull`](crate::WriteError::MemoryFull). Reads and deletes still work.
    #[must_use]
    pub fn max_memory(mut self, bytes: u64) -> Self {
        self.max_memory = Some(bytes);
        self
    }

    /// Registers a conflict function for all tables whose policy is `resolve(NAME)`, where `NAME`
    /// is `name`. The function works on the stored bytes. To work with the Rust values of one
    /// table, use `Definition::resolve` instead.
    #[must_use]
    pub fn resolver(self, name: &str, resolver: impl Resolver) -> Self {
        self.functions.add_resolver(name, None, Arc::new(resolver));
        self
    }

    /// Calls `hook` whenever another node goes down or leaves the cluster. Use it to clean up that
    /// node's data. For simple cases, `Table::remove_when_down`
    /// does this without a hook.
    #[must_use]
    pub fn on_node_down(mut self, hook: impl AsyncFn(NodeDownEvent) + Send + 'static) -> Self {
        let call = move |down: &NodeDownEvent| tombolo_io::task::block_on(hook(down.clone()));
        let name = format!("on_node_down hook {}", self.down_hooks.len() + 1);
        self.down_hooks.push(Hook { name, call: Box::new(call) });
        self
    }

    /// Calls `hook` for every [`NodeEvent`], on a thread where the hook may block. A slow hook
    /// delays only its own later calls.
    #[must_use]
    pub fn on_event(mut self, hook: impl Fn(&NodeEvent) + Send + 'static) -> Self {
        let name = format!("on_event hook {}", self.hooks.len() + 1);
        self.hooks.push(Hook { name, call: Box::new(hook) });
        self
    }

    /// Sets the directory in which the node stores its data on disk: periodic snapshots of the
    /// tables, and the Raft log of the strict tables. Only a node with a data directory can be a
    /// voter for strict tables.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets how often the tables that have changed are saved to the [data
    /// directory](NodeBuilder::data_dir).
    #[must_use]
    pub fn snapshot_every(mut self, every: Duration) -> Self {
        self.snapshot_every = every;
        self
    }

    /// Runs the node on the Tokio runtime that calls [`NodeBuilder::start`]. By default, the node
    /// runs on its own thread.
    #[must_use]
    pub fn on_current_runtime(mut self) -> Self {
        self.on_current_runtime = true;
        self
    }

    // Starting the node

    /// Starts the node.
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
            // Wait until the node has dialled all addresses that it knows. A peer may reply that
            // another process has this node's name, and then the start must fail.
            while !node.engine().machine().lock().has_started() {
                timer::sleep(START_POLL_INTERVAL).await;
            }
            // Learn the peers' subscriptions, so that the application's first messages reach their
            // subscribers.
            node.engine().links().topics().learn_subscriptions().await;
        };
        tokio::select! {
            () = started => {}
            reason = node.stopped() => {
                // The caller may retry at once, and needs the port for that. The wait has a
                // timeout, because the runtime that owns the port may be blocked.
                let _ = timer::timeout(PORT_RELEASE_TIMEOUT, node.engine().lifecycle().port_freed())
                    .await;
                return Err(StartError::Stopped(reason));
            }
        }
        Ok(node)
    }

    /// Calls [`NodeBuilder::launch`], and boxes its future. An `async fn` is compiled in the crate
    /// that awaits it. Without the box, every build of an application would compile the node's
    /// tasks and all of Raft again.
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
        if self.accepts_anyone() {
            return Err(StartError::Open(self.listen));
        }
        let lacks_expect = !self.discovery.is_empty()
            && self.bootstrap.expect.is_none()
            && self.bootstrap.after.is_some();
        let (backends, expected) = self.backends()?;
        let name = self.name.take().unwrap_or_else(|| default_name(&address));
        check_name(&name)?;
        self.clusters.iter().chain(&self.zone).try_for_each(|name| check_name(name))?;
        let clusters = distinct("cluster names", take(&mut self.clusters))?;
        let accepted = clusters.clone();
        let dir = self.data_dir.clone();
        let protocol_version = self.initial_protocol_version(runtime).await?;
        let kept = dir.clone().map(|dir| (dir, self.snapshot_every));
        let open = move || kept.map(|kept| open_snapshots(kept, &accepted)).transpose();
        let (snapshots, found) = blocking(runtime, open).await??.unzip();
        let past = match found.as_ref().is_some_and(CheckedSnapshots::is_empty) {
            _ if self.bootstrap.at_once => PriorKnowledge::None,
            true => PriorKnowledge::Lost,
            false => PriorKnowledge::Outdated,
        };
        let strict_names = found.as_ref().map(CheckedSnapshots::strict_names).unwrap_or_default();
        let (predecessor, id) = predecessor_and_id(name, found.as_ref(), self.started_after);
        let local =
            self.local(runtime, id, clusters, address, protocol_version, lacks_expect).await?;
        let setup = self.setup(local, predecessor, expected, past);
        let (engine, dial_requests) = Engine::new(setup, runtime.clone());
        // Load before the tasks start, because nothing else may write to a table while it loads.
        if let (Some(manager), Some(found)) = (&snapshots, found) {
            let loader = Arc::clone(manager);
            let into = Arc::clone(&engine);
            blocking(runtime, move || loader.load(&into, found)).await??;
            engine.spawn_vital(Arc::clone(manager).run(Arc::clone(&engine)));
        }
        let strict = strict::start(&engine, dir.clone().zip(snapshots.clone()), strict_names);
        let handle = Handle::new(Arc::clone(&engine), Arc::clone(&strict), thread);
        // Load the Raft log before any link exists. Otherwise a peer could conclude that there is
        // no strict table, and give its database number to another table.
        strict.loaded().await;
        engine.machine().lock().begin_search(monotonic());
        engine.spawn_vital(crate::node::garbage_collection::run(Arc::clone(&engine), strict));
        let heartbeat = HeartbeatThread::start(Arc::clone(engine.mesh()), self.timeouts)
            .map_err(StartError::Thread)?;
        let node = Node { handle, ack: (self.ack, self.ack_timeout), snapshots };
        node.leave_when_removed(dir);
        spawn_hooks(&node, self.hooks, self.down_hooks);
        tasks::start(&engine, listener, dial_requests, heartbeat, backends);
        Ok(node)
    }

    /// Prepares the data directory, if there is one, and returns the protocol version that the node
    /// starts with.
    async fn initial_protocol_version(&mut self, runtime: &Runtime) -> Result<u16, StartError> {
        let Some(dir) = self.data_dir.clone() else { return Ok(*self.protocols.start()) };
        let speaks = self.protocols.clone();
        blocking(runtime, move || data_dir::prepare(&dir, &speaks)).await?
    }

    /// Creates the node machine, and everything else that the engine starts with.
    fn setup(
        &self,
        local: HandshakeConfig,
        predecessor: Option<NodeId>,
        expected: ExpectedSize,
        past: PriorKnowledge,
    ) -> EngineSetup {
        let HandshakeConfig { id, address, secrets, .. } = &local;
        let max_drift = local.max_drift;
        let mesh = Mesh::new(!self.on_current_runtime);
        let resources = NodeResources::new(mesh, Arc::clone(&self.functions), self.max_memory);
        let registry = Arc::new(TableIndex::default());
        let limits = TableLimits {
            max_drift,
            conflict_log_bytes: self.conflict_log_bytes,
            ..TableLimits::default()
        };
        let host = RegistryHost {
            me: id.incarnation(),
            // `scan_seed` seeds the order in which tables are scanned. It derives from the cluster
            // secret, so that outsiders cannot craft keys whose hashes collide.
            scan_seed: secrets.first().map_or(0, |secret| secret.derive("tombolo scan order 1")),
            limits,
            index: Arc::clone(&registry),
            resources: resources.clone(),
        };
        let bootstrap_timeout = self.bootstrap.after.map(Duration::from_millis);
        let settings = Settings {
            forget_after: self.forget_after.as_millis() as u64,
            max_drift,
            bootstrap: self.bootstrap.clone(),
            reconnect: self.reconnect,
            site: local.profile.site().to_owned(),
            clock_interval: self.timeouts.heartbeat_interval().as_millis() as u64,
            timeouts: self.timeouts,
            ..Settings::new(id.clone(), address.clone())
        };
        let node = tombolo_core::Node::new(settings, host, monotonic());
        let throttle = self.sync_rate.map(Throttle::new);
        let timeouts = self.timeouts;
        EngineSetup {
            predecessor,
            local,
            resources,
            registry,
            node,
            throttle,
            timeouts,
            bootstrap_timeout,
            expected,
            past,
        }
    }

    /// Returns the discovery backends, which supply the addresses of other nodes, including one
    /// backend for the `join` addresses. Also returns how many nodes the cluster should have,
    /// judging by the settings `expect` and `join`.
    fn backends(&mut self) -> Result<(Vec<Box<dyn Discovery>>, ExpectedSize), StartError> {
        let mut backends = take(&mut self.discovery);
        if !self.join.is_empty() {
            backends.insert(0, Box::new(Static::new(&self.join).map_err(StartError::Join)?));
        }
        // A node that has addresses or discovery backends expects at least one other node.
        let least = if backends.is_empty() { 1 } else { self.join.len().max(2) };
        let named = self.bootstrap.expect.unwrap_or(self.join.len()).max(1);
        Ok((backends, ExpectedSize { min_nodes: named.max(least), configured: named }))
    }

    /// Prepares the identity and credentials that the node needs for handshakes.
    async fn local(
        &mut self,
        runtime: &Runtime,
        id: NodeId,
        clusters: Vec<String>,
        address: String,
        protocol_version: u16,
        lacks_expect: bool,
    ) -> Result<HandshakeConfig, StartError> {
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
        Ok(HandshakeConfig {
            id,
            protocol: Arc::new(protocol_version.into()),
            speaks: self.protocols.clone(),
            profile: NodeProfile {
                zone: self.zone.take(),
                failover_scope: self.failover_scope,
                strict_numbers: std::mem::take(&mut self.strict_numbers),
                can_keep_log: cfg!(feature = "strict") && self.data_dir.is_some(),
                functions: self
                    .functions
                    .names()
                    .iter()
                    .map(|it| NodeProfile::number_of(it))
                    .collect(),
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

    /// Returns true if anybody on the network could join without authentication, and the
    /// application has not allowed that.
    fn accepts_anyone(&self) -> bool {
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
        let listener = tombolo_io::current().listen(self.listen).map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        let address = match &self.advertise {
            Some(address) => {
                tombolo_io::discovery::check_address(address).map_err(StartError::Advertise)?;
                address.clone()
            }
            None if bound.ip().is_unspecified() => return Err(StartError::Unspecified(bound)),
            None => bound.to_string(),
        };
        Ok((listener, address))
    }
}

/// Returns two identities: that of the *predecessor*, the earlier process of this node that wrote
/// the snapshots, if any, and that of this process. This process gets a later start time than the
/// predecessor, even if the clock was set back, because peers accept only the newest process of a
/// name.
fn predecessor_and_id(
    name: String,
    found: Option<&CheckedSnapshots>,
    started_after: u64,
) -> (Option<NodeId>, NodeId) {
    let saved = found.and_then(|found| found.newest_start(&name));
    let predecessor = saved.map(|started| NodeId { name: name.clone(), started });
    let before = saved.unwrap_or(0).max(started_after);
    (predecessor, NodeId { name, started: before.saturating_add(1).max(unix_micros()) })
}

fn spawn_hooks(node: &Node, all: Vec<Hook<NodeEvent>>, down: Vec<Hook<NodeDownEvent>>) {
    let engine = node.engine();
    all.into_iter().for_each(|hook| engine.callbacks().spawn_hook(engine.lifecycle(), hook));
    down.into_iter().for_each(|hook| node.call_when_down(hook));
}

/// Runs a slow step of the start on a thread that may block.
async fn blocking<R: Send + 'static>(
    runtime: &Runtime,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, StartError> {
    runtime.spawn_blocking(work).await.map_err(|error| StartError::Thread(io::Error::other(error)))
}

/// Locks the data directory, and checks the files that the previous process left in it.
fn open_snapshots(
    (dir, every): (PathBuf, Duration),
    clusters: &[String],
) -> Result<(Arc<SnapshotManager>, CheckedSnapshots), StartError> {
    let failed = |error| StartError::Snapshots { dir: dir.clone(), error };
    node::check_not_removed(&dir)?;
    let manager = SnapshotManager::open(dir.clone(), every).map_err(failed)?;
    let found = manager.check(clusters)?;
    strict::check(&dir)?;
    Ok((Arc::new(manager), found))
}

fn check_name(name: &str) -> Result<(), StartError> {
    if name.is_empty() || name.len() > MAX_NAME || name.chars().any(char::is_control) {
        return Err(StartError::Name(name.to_owned()));
    }
    Ok(())
}

/// Removes duplicates from a list of accepted secrets or cluster names, and fails if too many
/// remain. The first value, which is the one that the node prefers, stays first.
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

/// Returns the name for a node that was given none: the machine's host name and the port of
/// `address`, as in `web1-7381`.
fn default_name(address: &str) -> String {
    // A sandboxed system service may not see `/proc/sys`, so `/etc/hostname` is the fallback.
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
