//! Describing and starting a node.

pub(crate) mod data_dir;
mod launch;

use crate::callback::events::{Hook, NodeEvent};
use crate::callback::resolve::{Functions, Resolver};
use crate::model::debug_as;
use crate::model::receipt::Ack;
#[cfg(feature = "tls")]
use crate::model::start_error::StartError;
use crate::node::Node;
use crate::node::departure::NodeDownEvent;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo_core::{BeginRule, Limits, LivenessTimeouts};
use tombolo_discovery::Discovery;
use tombolo_status::FailoverScope;
use tombolo_wire::hello::Secret;

/// Settings of a node. Every setting has a default. [`NodeBuilder::start`] starts the node.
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
    /// Returns the default settings of a node.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }
}

impl NodeBuilder {
    /// Sets the node's name, which is unique in the cluster and stays the same after a restart.
    /// Default: the name of the machine and the port that the node listens on.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Sets the name of the cluster. Nodes of other clusters refuse to link. Default: `tombolo`.
    #[must_use]
    pub fn cluster_name(mut self, name: &str) -> Self {
        // Index 0 holds the preferred name, initially the default.
        name.clone_into(&mut self.clusters[0]);
        self
    }

    /// Accepts links with nodes of the cluster name `name`, too. Use it to change the name of a
    /// running cluster node by node. May be called several times; a node accepts at most 8 names.
    #[must_use]
    pub fn accept_cluster_name(mut self, name: &str) -> Self {
        self.clusters.push(name.to_owned());
        self
    }

    /// Sets the address to listen on for other nodes. Port 0 takes any free port. Default:
    /// 127.0.0.1:7381. Any address beyond the loopback interface needs a
    /// [`secret`](NodeBuilder::secret) or a certificate.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address;
        self
    }

    /// Sets the `HOST:PORT` that other nodes dial. Default: the address that the node listens on.
    #[must_use]
    pub fn advertise(mut self, address: &str) -> Self {
        self.advertise = Some(address.to_owned());
        self
    }

    /// Adds addresses of nodes to link with, `HOST:PORT`. The nodes may start in any order, and
    /// later.
    #[must_use]
    pub fn join<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.join.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Adds a discovery back-end, which finds nodes besides those of [`NodeBuilder::join`].
    #[must_use]
    pub fn discovery(mut self, backend: impl Discovery) -> Self {
        self.discovery.push(Box::new(backend));
        self
    }

    /// Sets the time after which a node that finds no cluster begins one. During that time, no
    /// process may have been met at any known address. With `None` the node never begins one for
    /// that reason. Default: 30 s.
    ///
    /// Until then the node is not ready, and its tables are closed. It waits as long if a discovery
    /// back-end answers with an empty list. It waits only 3 s if the machines refuse the
    /// connections, and 2 s if only this node is listed. It begins at once without `join` and
    /// `discovery`, or if every address leads to another new node.
    ///
    /// Two conditions delay the start for as long as they last: a process that accepts the
    /// connection but refuses the link or stays silent, and a discovery back-end that has only
    /// failed. [`Node::open`] then fails with the reason after this time, or 30 s with `None`.
    ///
    /// A node with a [zone](NodeBuilder::zone) and the snapshot of a zonal table waits for less. It
    /// serves from its snapshots once it has reached no running node of its cluster for this time,
    /// whatever [`NodeBuilder::expect`] says. Only a node that refuses the link prevents that.
    #[must_use]
    pub fn bootstrap_timeout(mut self, time: impl Into<Option<Duration>>) -> Self {
        self.begin.after = time.into().map(|time| time.as_millis() as u64);
        self
    }

    /// Sets the number of new nodes, this one included, that must be linked before they begin a
    /// cluster. The node waits for them without a limit, unless it has a zone and the snapshot of a
    /// zonal table: see [`NodeBuilder::bootstrap_timeout`]. Set the size of the cluster on all
    /// nodes, so that the halves of a split network never begin two clusters. A node that finds a
    /// running cluster joins it at once. Default: no number.
    #[must_use]
    pub fn expect(mut self, nodes: usize) -> Self {
        self.begin.expect = Some(nodes);
        self
    }

    /// Begins a cluster as soon as every known address was tried once, unless one of them leads to
    /// a running cluster. Use it for a single start, if you know that no cluster is running: a node
    /// that is only cut off from its cluster would begin an empty one beside it.
    #[must_use]
    pub fn bootstrap(mut self) -> Self {
        self.begin.at_once = true;
        self
    }

    /// Sets the pause between two attempts to link again with a node whose link was lost. With
    /// `None` there is no attempt until [`Admin::heal`](crate::admin::Admin::heal) is called. A
    /// node that dials is still accepted, so set it on every node. A restarted node must then find
    /// the others by itself. Default: 0.1 s at first, doubled up to 3 s.
    #[must_use]
    pub fn reconnect(mut self, pause: impl Into<Option<Duration>>) -> Self {
        self.reconnect = Some(pause.into().map_or(u64::MAX, crate::clock::millis));
        self
    }

    /// Sets the secret that every node of the cluster must know. It is never sent. With a secret,
    /// the links are encrypted. Default: none.
    #[must_use]
    pub fn secret(mut self, secret: &str) -> Self {
        self.secrets[0] = Secret::from(secret);
        self
    }

    /// Accepts links with nodes that use `secret`, too. Use it to change the secret of a running
    /// cluster node by node. The empty string stands for nodes without a secret. May be called
    /// several times; a node accepts at most 8 secrets.
    #[must_use]
    pub fn accept_secret(mut self, secret: &str) -> Self {
        self.secrets.push(Secret::from(secret));
        self
    }

    /// Links with other nodes by certificates: each must have one that the authority issued.
    /// `certificate`, with those of its issuers after it, `key` and `authority` are files in the
    /// PEM format. They are read again every 5 s. Default: none.
    ///
    /// Every holder of such a certificate can join, so use an authority that issues no others. A
    /// node that also has a [`secret`](NodeBuilder::secret) accepts either credential, so that a
    /// running cluster can switch from one to the other.
    ///
    /// Needs the feature `tls`.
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

    /// Allows the node to listen beyond the loopback interface without a secret or a certificate.
    /// Anyone who reaches its port can then read and write every record.
    #[must_use]
    pub fn insecure(mut self) -> Self {
        self.insecure = true;
        self
    }

    /// Leaves links unencrypted even if there is a secret. A link is unencrypted only if both of
    /// its nodes set this option. An attacker who can alter their traffic can then write any
    /// record.
    #[must_use]
    pub fn plain_links(mut self) -> Self {
        self.plain_links = true;
        self
    }

    /// Sets the nodes that must have a write to a typed table before the write resolves. Default:
    /// [`Ack::All`].
    #[must_use]
    pub fn ack(mut self, ack: Ack) -> Self {
        self.ack = ack;
        self
    }

    /// Sets the time that a write to a typed table waits for acknowledgements. Default: 5 s.
    /// While a node is busy with a large transaction, the wait lasts up to two minutes longer.
    #[must_use]
    pub fn ack_timeout(mut self, timeout: Duration) -> Self {
        self.ack_timeout = timeout;
        self
    }

    /// Sets the largest tolerated difference between the clocks of two nodes. A starting node whose
    /// clock is further off is refused until the clock is set. A running node whose clock jumps
    /// follows the clocks of the others. An expired record is hidden at once, and removed after
    /// this additional time. Default: 1 s.
    #[must_use]
    pub fn max_drift(mut self, drift: Duration) -> Self {
        self.max_drift = drift;
        self
    }

    /// Says where the node stands: in a zone such as `eu`, or a zone of a site such as `eu/a`. The
    /// first part is the site. Each site has its own leader of the
    /// [zonal](crate::Consistency::Zonal) tables, and the voters of the strict tables are spread
    /// over sites and zones. Empty parts are left out. Default: a zone of its own, in the site of
    /// all nodes that name none.
    #[must_use]
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.trim_matches('/').to_owned()).filter(|zone| !zone.is_empty());
        self
    }

    /// Sets the group of nodes within which [`Node::lacks_majority`] counts: the cluster, or this
    /// node's [site](NodeBuilder::zone). Give all nodes the same scope. Default:
    /// [`FailoverScope::Cluster`].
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

    /// Sets the time that a member may be down before every node forgets it, as by
    /// [`Admin::forget`](crate::admin::Admin::forget). Until then, deletes are remembered for it. A
    /// node that returns later may bring back records that were deleted in its absence, if it wrote
    /// them itself while it was cut off. Default: 1 h.
    #[must_use]
    pub fn forget_after(mut self, time: Duration) -> Self {
        self.forget_after = time;
        self
    }

    /// Makes the node count as started after `moment`, whatever the machine's clock shows. Of two
    /// processes with the same name, the one that started later replaces the other; see
    /// [`StopReason::Outranked`](crate::StopReason::Outranked). Default: the Unix epoch.
    #[must_use]
    pub fn started_after(mut self, moment: SystemTime) -> Self {
        self.started_after = crate::clock::micros_at(moment);
        self
    }

    /// Sets the interval between pings to each peer, from 50 ms to 1 h. Peers are pinged at least
    /// once a second regardless, except in an idle cluster of more than nine nodes, where they take
    /// turns. Writers wait for a silent peer for about 0.7 intervals, and at least 0.7 s.
    /// Default: 1 s.
    #[must_use]
    pub fn ping_interval(mut self, interval: Duration) -> Self {
        self.timeouts.ping_interval = interval;
        self
    }

    /// Sets how long a peer may be silent before its link is closed. A leader that is suspended or
    /// cut off is replaced then. A short timeout also breaks links to nodes that were only
    /// briefly starved of CPU. Must be at least twice the [`NodeBuilder::ping_interval`].
    /// Default: 3 s.
    #[must_use]
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.node_timeout = timeout;
        self
    }

    /// Sets the time for which a member that no node can reach still counts as up. It is measured
    /// from the end of the member's last link, or from the first missed ping if that link timed
    /// out. A member whose process ended is down at once, because its port refuses connections.
    /// Default: 2.4 s.
    #[must_use]
    pub fn suspicion_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.suspicion_timeout = timeout;
        self
    }

    /// Limits the bytes per second that this node sends in syncs, to all nodes together. Writes are
    /// not slowed by it. Default: no limit.
    #[must_use]
    pub fn sync_rate(mut self, bytes_per_second: u64) -> Self {
        self.sync_rate = Some(bytes_per_second);
        self
    }

    /// Sets the size of each table's conflict ledger in bytes. Default: 1 MiB.
    #[must_use]
    pub fn conflict_log_bytes(mut self, bytes: usize) -> Self {
        self.conflict_log_bytes = bytes;
        self
    }

    /// Sets the memory limit in bytes. At the limit, writes that need more memory fail with
    /// [`WriteError::MemoryFull`](crate::WriteError::MemoryFull). Deletes and reads go on. Default:
    /// no limit.
    ///
    /// The records of all tables in this process are counted, and the rest of its memory if the
    /// program's allocator is [`CountedSystem`](crate::CountedSystem). Writes of other nodes are
    /// never refused. So give every node the same limit, and leave a quarter of the memory above it
    /// free.
    #[must_use]
    pub fn max_memory(mut self, bytes: u64) -> Self {
        self.max_memory = Some(bytes);
        self
    }

    /// Registers a resolver of bytes for all tables that are declared `resolve(NAME)`. Register the
    /// same one on every node: a node without it shows the newest value and raises an alarm. For
    /// the values of one table, use [`Definition::resolve`](crate::Definition::resolve).
    #[must_use]
    pub fn resolver(self, name: &str, resolver: impl Resolver) -> Self {
        self.functions.add_resolver(name, None, Arc::new(resolver));
        self
    }

    /// Calls `hook` for every node that goes down or says goodbye.
    ///
    /// Some seconds after the start it is also called for the processes that are gone already, as
    /// the snapshots and the peers tell. One of them may have had this node's name. So a hook must
    /// be fit to run again for a node that was cleaned up after.
    ///
    /// Each call has a thread of its own, where it may await and block, and ends before the next
    /// begins. In tables that hide the records of owners that are down, these records are hidden
    /// before the call. A panic is reported once, and the hook is called again for the next node.
    /// While a call takes more than a second, [`Status::long_tasks`](crate::Status) lists it.
    ///
    /// The node may return while the hook or its tasks run. Open the tables through
    /// [`NodeDownEvent::guarded`], so that no write harms what the node has written since.
    ///
    /// [`Table::remove_when_down`](crate::Table::remove_when_down) cleans a table without a hook.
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
    #[must_use]
    pub fn on_node_down(mut self, hook: impl AsyncFn(NodeDownEvent) + Send + 'static) -> Self {
        let call = move |down: &NodeDownEvent| tombolo_platform::task::block_on(hook(down.clone()));
        let name = format!("on_node_down hook {}", self.down_hooks.len() + 1);
        self.down_hooks.push(Hook { name, call: Box::new(call) });
        self
    }

    /// Calls `hook` with every event of the node, on a thread where it may block. A slow hook
    /// delays only its own later calls. Its removals spare nothing: to clean up after a node, use
    /// [`NodeBuilder::on_node_down`].
    #[must_use]
    pub fn on_event(mut self, hook: impl Fn(&NodeEvent) + Send + 'static) -> Self {
        let name = format!("on_event hook {}", self.hooks.len() + 1);
        self.hooks.push(Hook { name, call: Box::new(hook) });
        self
    }

    /// Keeps the log of the strict tables, and snapshots of all others, in the directory `dir`.
    /// Only a node with a data directory votes for strict tables. Default: nothing is kept.
    ///
    /// The directory belongs to this node alone, and is created if it does not exist. Each changed
    /// table is saved [at intervals](NodeBuilder::snapshot_every), and once more by
    /// [`Node::leave`]. Writers are not stopped. If the disk fails, the node goes on, and
    /// [`Status::snapshots`](crate::Status) has the error.
    ///
    /// The node's next process starts with the content of the snapshots, and asks its peers only
    /// for the difference. If the whole cluster was stopped, only the writes after each node's last
    /// snapshot are lost. Records that were deleted meanwhile do not come back. The process also
    /// dials the members that the snapshots name, so that it finds them without discovery.
    ///
    /// A snapshot that is damaged, of another version or of another cluster is renamed, with an
    /// error in the log, and that table starts empty.
    ///
    /// A file takes about as much space as the records, compressed. The memory for writing is
    /// bounded by the largest record.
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
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets the interval at which changed tables are saved in the
    /// [data directory](NodeBuilder::data_dir). Default: 60 s.
    #[must_use]
    pub fn snapshot_every(mut self, every: Duration) -> Self {
        self.snapshot_every = every;
        self
    }

    /// Runs the node on the runtime in which [`NodeBuilder::start`] is called, instead of on its
    /// own thread. Best for single-threaded programs: a write then needs no other thread. While
    /// the program blocks that runtime, writers on other nodes wait, for up to two minutes.
    #[must_use]
    pub fn on_current_runtime(mut self) -> Self {
        self.on_current_runtime = true;
        self
    }
}
