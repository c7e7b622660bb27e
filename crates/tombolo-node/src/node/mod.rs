//! [`Node`], the handle through which an application or the server uses a running node.
//!
//! A `Node` has almost no state. Its methods call into the [`Engine`], which owns the links, the
//! tables and the background tasks. The node and its open tables share one [`Handle`], and the
//! engine stops when the last of them is dropped.
//!
//! The methods come in four groups, each with an `impl` block that explains it:
//!
//! 1. Opening tables, the status, the memory limit, and publish and subscribe.
//! 2. Health: the list of nodes, pings, and readiness.
//! 3. Failover: whether clients should use this node during a partition.
//! 4. Shutdown: leaving the cluster, and removing a node from it.
//!
//! The submodules build on the handle:
//!
//! | module | topic |
//! |---|---|
//! | `admin` | the operations of an operator |
//! | `cleanup` | cleaning up after a node that is down |
//! | `garbage_collection` | freeing the deleted and expired elements of collections |

pub(crate) mod admin;
pub(crate) mod cleanup;
pub(crate) mod garbage_collection;

use crate::acknowledgement::Ack;
use crate::callback::events::EventStream;
use crate::clock::{millis, monotonic};
use crate::debug_as;
use crate::encoding::field;
use crate::engine::Engine;
use crate::error::{CatalogError, StartError, StopReason, WriteError};
use crate::handle::Handle;
use crate::memory::Account;
use crate::persistence::snapshot::SnapshotManager;
use crate::pubsub::{LocalTopics, PublishError, SubscribeError, Subscriber};
use crate::status_report::{self, readiness, risks};
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use crate::table::take::is_putting_back;
use crate::timeouts::{
    HANDOVER_TIMEOUT, HEALTH_POLL_INTERVAL, NODE_POLL_INTERVAL, REMOVAL_TIMEOUT,
    SHUTDOWN_FLUSH_TIMEOUT, SHUTDOWN_POLL_INTERVAL,
};
use crate::transport::link::Link;
use admin::Admin;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    AdminError, CreateTableError, Kind, Millis, NodeId, NodeState, TableConfig, TableConfigError,
    TableConfigMismatch,
};
use tombolo_data::Transaction;
use tombolo_io::{disk, timer};
use tombolo_status::{FailoverScope, Freshness, MemoryStatus, NodeDown, Status};
use tracing::Instrument;

/// Default limit on a subscriber's unread messages, in bytes.
const DEFAULT_UNREAD_LIMIT: usize = 32 << 20;

/// Name of the file that marks the data directory of a node that was removed.
const REMOVED_MARKER: &str = "removed";

/// A handle to a running node. Clones share the node. Applications use it through `tombolo::Node`,
/// which has the full documentation of the methods that both types share.
#[derive(Clone)]
pub struct Node {
    pub(crate) handle: Arc<Handle>,
    /// The acknowledgements that a write waits for by default, and the timeout of that wait.
    /// Administrative operations use the same timeout.
    pub(crate) ack: (Ack, Duration),
    pub(crate) snapshots: Option<Arc<SnapshotManager>>,
}

debug_as!(Node, node, name: node.name());

/// An error from `Node::open`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// The table already exists with a different configuration. Nothing was changed.
    /// [`Admin::alter`] can change the configuration on every node, except for the table's kind and
    /// a bag's secondary key.
    #[error(transparent)]
    Mismatch(Box<TableConfigMismatch>),
    /// The table configuration is invalid.
    #[error(transparent)]
    Invalid(TableConfigError),
    /// A bag was opened as a `Table`, or a table as a `Bag`. Contains
    /// the name and the kind of the table. Nothing was changed.
    #[error(
        "table {0:?} has kind={1}, which does not match the handle type: open kind=bag as a Bag, \
         and the other kinds as a Table"
    )]
    Kind(String, Kind),
    /// The definition of a `Database` has a setting that databases do not support: a TTL, a
    /// conflict policy, sorted keys, or hiding the records of owners that are down. Nothing was
    /// changed.
    #[error(
        "the definition of database {0:?} cannot use `.ttl()`, `.policy()`, `.sorted()` or \
         `.owner_down()`; remove that call"
    )]
    Database(String),
    /// The table's keys or values have other types than the definition. Nothing was changed.
    #[error("{0}; open the table with the types that it was created with, or drop it")]
    Types(String),
    /// The conflict policy names a field by a path, and that path is invalid.
    #[error("{0}")]
    Field(String),
    /// The table name is empty, is longer than 255 bytes, or contains control characters.
    #[error("{0:?} is not a valid table name: a name has 1 to 255 bytes and no control characters")]
    Name(String),
    /// The cluster has reached its limit on the number of tables. Nothing was changed.
    #[error("{0}")]
    TooMany(String),
    /// The node can neither join a cluster nor bootstrap a new one. It keeps trying, so a later
    /// call may succeed.
    ///
    /// A wrong secret, cluster name or protocol version is reported after 2 s. Other rejections,
    /// and failures of discovery, are reported after the
    /// [`bootstrap_timeout`](crate::NodeBuilder::bootstrap_timeout).
    #[error("the node cannot join its cluster: {0}")]
    CannotJoin(String),
    /// A strict table cannot be created in this cluster. The message says why, and how to fix it.
    #[error("{0}")]
    Strict(String),
    /// Opening this strict table needs a majority of the voters, and this node could not reach one
    /// within its [`ack_timeout`](crate::NodeBuilder::ack_timeout). The message says why, and how
    /// to fix it. Nothing was changed, and the request will not take effect later.
    #[error("nothing was done: {0}")]
    NoMajority(String),
    /// The request to create a strict table was sent to the named leader, which did not reply. The
    /// table may or may not be created. It is safe to repeat the call.
    #[error("no reply from {0}; the table may or may not have been created; repeat the call")]
    Uncertain(String),
    /// The node stopped before the table could be used.
    #[error("the node has stopped")]
    Stopped,
}

impl From<CreateTableError> for CreateError {
    fn from(error: CreateTableError) -> CreateError {
        match error {
            CreateTableError::Invalid(error) => CreateError::Invalid(error),
            CreateTableError::Mismatch(error) => CreateError::Mismatch(error),
            CreateTableError::TooMany(_) => CreateError::TooMany(error.to_string()),
            CreateTableError::Dropped(_) => {
                unreachable!("only tables of a snapshot can be dropped")
            }
        }
    }
}

impl From<CatalogError> for CreateError {
    fn from(error: CatalogError) -> CreateError {
        match error {
            CatalogError::NoMajority(why) => CreateError::NoMajority(why),
            CatalogError::Uncertain(leader) => CreateError::Uncertain(leader),
            CatalogError::Refused(why) => CreateError::Strict(why),
            CatalogError::CreateTable(error) => error.into(),
            CatalogError::Stopped => CreateError::Stopped,
        }
    }
}

/// An error from [`Node::ping`] or [`Node::ping_all`]: a node is not connected, it did not reply or
/// acknowledge in time, or this node has stopped. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{missing:?} did not reply, or lack writes of this node; the linked nodes are {linked:?}")]
#[non_exhaustive]
pub struct PingError {
    /// The names of the nodes that did not reply, or that lack writes of this node. May be empty if
    /// this node has stopped.
    pub missing: Vec<String>,
    /// The names of the nodes that are connected now.
    pub linked: Vec<String>,
}

/// An error from [`Node::wait_for_ready`] or [`Node::wait_for_nodes`]: the wait timed out, or the
/// node has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not ready: {}", .missing.join("; "))]
#[non_exhaustive]
pub struct NotReady {
    /// One message for each condition that was not met.
    pub missing: Vec<String>,
}

/// Tables, the status, the memory limit, and publish and subscribe.
impl Node {
    /// The versions of the protocol between nodes that this release supports. A node can join a
    /// cluster whose [protocol version](crate::Status::protocol_version) is in this range.
    pub const PROTOCOLS: std::ops::RangeInclusive<u16> = tombolo_wire::hello::PROTOCOLS;

    /// Returns which acknowledgements a write waits for by default, and for how long.
    pub fn default_ack(&self) -> (Ack, Duration) {
        self.ack
    }

    /// For tests: cuts the link to `peer` until [`Admin::heal`], also if `peer` is still unknown.
    pub fn simulate_partition(&self, peer: &str) {
        self.engine().cut(peer);
    }

    /// For tests: stops the node at once, without telling its peers.
    pub fn simulate_crash(&self) {
        self.engine().stop(crate::error::StopReason::Left);
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.handle.engine
    }

    /// Returns the node's name.
    pub fn name(&self) -> &str {
        &self.engine().me().name
    }

    /// Registers a procedure, which [`RawTable::call`](crate::RawTable::call) runs on the leader of
    /// a table. The procedure gets a transaction and the argument of the call, and returns the
    /// reply. Register the same procedure on every node right after the start, because any node may
    /// become the leader. Names that begin with `tombolo.` are reserved.
    ///
    /// The table's other requests wait while the procedure runs. The procedure runs again with a
    /// new transaction if another writer changes a key that it has read, or if it cannot edit its
    /// keys in place. So it must have no effects besides its writes. If it panics, nothing is
    /// written.
    ///
    /// Do not capture a [`Node`] or a table in the procedure, because that reference would keep the
    /// node running for ever. Do not call their methods either, because the procedure may run under
    /// their locks.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use tombolo_node::{Ack, TableConfig, Node};
    /// use tombolo_node::{Call, Transaction, TransactionError};
    ///
    /// /// Swaps the values of two keys.
    /// fn swap(seats: &mut Transaction) -> Result<(), TransactionError> {
    ///     let a = seats.get(b"a")?.unwrap_or_default();
    ///     let b = seats.get(b"b")?.unwrap_or_default();
    ///     seats.put(b"a", &b, None)?;
    ///     seats.put(b"b", &a, None)
    /// }
    ///
    /// let node = Node::builder().name("n").listen("127.0.0.1:0".parse()?).start().await?;
    /// node.set_procedure("swap", |seats, _argument| match seats.attempt(swap) {
    ///     Ok(()) => b"swapped".to_vec(),
    ///     Err(error) => error.to_string().into_bytes(),
    /// });
    /// let seats = node.raw_table_with("seats", TableConfig::default()).await?;
    /// seats.insert(b"a", b"ada", None)?;
    /// seats.insert(b"b", b"bob", None)?;
    /// let call = Call { procedure: "swap", ..Call::default() };
    /// let (_, answer) = seats.call(call, Ack::All, Duration::from_secs(5)).await?;
    /// assert_eq!(*answer, *b"swapped");
    /// assert_eq!(*seats.get(b"a").ok_or("taken")?, *b"bob");
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_procedure(
        &self,
        name: &str,
        procedure: impl Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> + Send + Sync + 'static,
    ) {
        self.engine().procedures().set(name, &(Arc::new(procedure) as _));
    }

    /// Sets the interpreter that resolves the conflicts of tables with
    /// [`Policy::Lua`](crate::Policy::Lua). Without an interpreter, readers get the newest value of
    /// a conflicting key, and the node refuses writes that depend on that value.
    pub fn set_interpreter(&self, interpreter: impl tombolo_data::Interpreter + 'static) {
        self.engine().tables().functions.set_interpreter(Arc::new(interpreter));
    }

    /// Opens or creates a table of bytes, and waits until the table accepts writes.
    ///
    /// A peer may have the table already. So before a new table opens, this node waits up to 1.5 s
    /// for each responsive peer to report its configuration of the table. If nodes A and B create
    /// the table at the same time with different configurations, the same one wins on every node,
    /// and the other caller gets [`CreateError::Mismatch`]. A strict table is created by an entry
    /// in the Raft log, which needs a majority of the voters.
    ///
    /// # Errors
    ///
    /// As `Node::open`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have created the table. The next call opens it.
    pub async fn raw_table_with(
        &self,
        name: &str,
        config: TableConfig,
    ) -> Result<RawTable, CreateError> {
        check_table(name, &config)?;
        let mut is_announced = false;
        loop {
            if self.raw_table(name).is_none() {
                self.handle.strict.wait_until_known(name, self.ack.1).await?;
            }
            if TableBackend::of(&config).has_logged_catalog() && self.raw_table(name).is_none() {
                self.prepare_strict().await?;
                if self.raw_table(name).is_none() {
                    self.handle.strict.create(name, &config, None, self.ack.1).await?;
                }
            }
            let created = self.engine().create(name, config.clone());
            // A strict table may have taken the name while the new table was opening. If this node
            // lags behind the Raft log, that strict table may have been dropped long ago. The peers
            // then keep the new table, so a refusal would be wrong.
            if let Err(CreateTableError::Mismatch(found)) = &created
                && is_announced
                && found.theirs.is_strict()
                && self.is_strict_table_gone(name).await
            {
                continue;
            }
            let Some(table) = created? else {
                timer::sleep(NODE_POLL_INTERVAL).await;
                continue;
            };
            is_announced = true;
            let table = table.with_node(Arc::clone(&self.handle));
            if table.is_writable() {
                return Ok(table);
            }
            let opened = tokio::select! {
                biased;
                opened = table.writable() => opened,
                why = readiness::join_failed(self.engine()) => {
                    return Err(CreateError::CannotJoin(why));
                }
            };
            if opened == Err(WriteError::Stopped) {
                return Err(CreateError::Stopped);
            }
            // Compare the configurations again, because a peer's may have replaced this node's
            // during the wait.
        }
    }

    /// Catches up with the Raft log, and returns true if the strict table `name` has been dropped.
    /// Returns false if there is no leader to ask.
    async fn is_strict_table_gone(&self, name: &str) -> bool {
        let Some(table) = self.raw_table(name).filter(RawTable::is_strict) else { return true };
        table.barrier(self.ack.1).await == Err(WriteError::TableDropped)
    }

    /// Waits until this node knows the tables of its cluster, and checks that the
    /// cluster can have strict tables.
    async fn prepare_strict(&self) -> Result<(), CreateError> {
        let engine = self.engine();
        let joined = async {
            while !engine.machine().has_joined() {
                timer::sleep(NODE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            joined = engine.lifecycle().unless_ended(joined) => joined.ok_or(CreateError::Stopped)?,
            why = readiness::join_failed(engine) => return Err(CreateError::CannotJoin(why)),
        }
        self.handle.strict.refusal().await.map(CreateError::Strict).map_or(Ok(()), Err)
    }

    /// Returns a handle for administrative operations, such as altering or dropping a table,
    /// approving a blocked merge, removing a node, or simulating a network partition.
    pub fn admin(&self) -> Admin<'_> {
        Admin { node: self }
    }

    /// Returns a stream of the node's events, starting now. For example, there is an event when
    /// another node goes down, or when a key has an unresolved conflict.
    pub fn events(&self) -> EventStream {
        let engine = self.engine();
        engine.callbacks().events(engine.lifecycle())
    }

    /// Returns the table `name` as a table of bytes; `None` if the node does not have it.
    pub fn raw_table(&self, name: &str) -> Option<RawTable> {
        let table = self.engine().tables().named(name)?;
        Some(table.with_node(Arc::clone(&self.handle)))
    }

    /// Returns all tables of the node, sorted by name.
    pub fn raw_tables(&self) -> Vec<RawTable> {
        let mut all = self.engine().tables().all_named();
        all.sort_by(|one, other| one.name().cmp(other.name()));
        all.iter().map(|table| table.with_node(Arc::clone(&self.handle))).collect()
    }

    /// Returns the current status of this node, the cluster and the tables, as this node sees them.
    pub fn status(&self) -> Status {
        let strict = self.handle.strict.status();
        let mut status = status_report::build(
            self.engine(),
            strict,
            (self.missing(), self.lacks_majority()),
            self.snapshots.as_deref(),
        );
        status.risks = risks::assess(&status, &self.engine().membership().profiles());
        status.risks.extend(risks::hidden_collections(&self.raw_tables()));
        status
    }

    /// Returns the part of the [status](Node::status) that describes the snapshots, which is
    /// cheaper than the entire status. Returns `None` if the node has no data directory.
    pub fn snapshots(&self) -> Option<tombolo_status::SnapshotStatus> {
        self.snapshots.as_deref().map(SnapshotManager::status)
    }

    /// Returns the number of writes that this node has not saved in a snapshot yet. Writes to
    /// strict tables do not count, because they are in the Raft log. Takes the lock of each table.
    pub fn unsaved_writes(&self) -> u64 {
        let tables = self.engine().tables().of_backend(TableBackend::Merging);
        tables
            .iter()
            .map(|it| crate::persistence::snapshot::unsaved_writes(self.snapshots.as_deref(), it))
            .sum()
    }

    /// Sets this node's memory limit in bytes, as
    /// [`NodeBuilder::max_memory`](crate::NodeBuilder::max_memory) does. `None` removes the limit.
    pub fn set_max_memory(&self, bytes: Option<u64>) {
        self.engine().tables().memory().set_limit(bytes);
    }

    /// Returns the memory in use and its limit. Much cheaper than [`Node::status`].
    pub fn memory(&self) -> MemoryStatus {
        self.engine().tables().memory_status()
    }

    /// Opens an [`Account`] for the memory that one client of a server uses. If the node closes the
    /// account, any thread may call `on_close`, which must make the client free its memory.
    pub fn account(&self, on_close: impl Fn() + Send + Sync + 'static) -> Account {
        Account::open(self.engine().tables().memory(), on_close)
    }

    // Publish and subscribe

    /// Publishes a message to the subscribers of `topic`, like `PUBLISH` in Redis. The message goes
    /// to all nodes that this node can reach, directly or through other nodes. Returns the number
    /// of subscribers on these nodes.
    pub fn publish(
        &self,
        topic: impl AsRef<[u8]>,
        message: impl AsRef<[u8]>,
    ) -> Result<usize, PublishError> {
        self.engine().links().topics().publish(topic.as_ref(), message.as_ref())
    }

    /// Publishes a message to the subscribers on this node only. Returns their number.
    pub fn publish_here(&self, topic: impl AsRef<[u8]>, message: impl AsRef<[u8]>) -> usize {
        self.engine().links().topics().publish_here(topic.as_ref(), message.as_ref())
    }

    /// Disconnects the subscribers on this node whose subscriptions may match a topic that begins
    /// with `prefix`. A caller of [`Node::publish_here`] uses this after it has dropped messages,
    /// so that no subscriber misses a message without noticing.
    pub fn cut_off_subscribers(&self, prefix: impl AsRef<[u8]>) {
        self.engine().links().topics().interrupt(prefix.as_ref());
    }

    /// Subscribes to `topic`, like `SUBSCRIBE` in Redis, and waits until the other nodes [know of
    /// the subscription](Subscriber::settled).
    ///
    /// # Cancel safety
    ///
    /// A cancelled call leaves no subscription.
    pub async fn subscribe(&self, topic: impl AsRef<[u8]>) -> Result<Subscriber, SubscribeError> {
        let mut subscriber = self.subscriber(DEFAULT_UNREAD_LIMIT);
        subscriber.subscribe(topic)?;
        subscriber.settled().await;
        Ok(subscriber)
    }

    /// Creates a [`Subscriber`] that has no subscriptions yet. It is disconnected if its unread
    /// messages exceed `limit` bytes.
    pub fn subscriber(&self, limit: usize) -> Subscriber {
        Subscriber::new(self.engine().links().topics(), limit)
    }

    /// Returns the number of subscribers to `topic` on all nodes that this node can reach. Pattern
    /// subscriptions are not counted.
    pub fn subscribers(&self, topic: impl AsRef<[u8]>) -> usize {
        self.engine().links().topics().subscribers(topic.as_ref())
    }

    /// Returns every topic that has subscribers on any node that this node can reach, with its
    /// number of subscribers. Pattern subscriptions are not included.
    pub fn topics(&self) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().subscriber_counts(false)
    }

    /// Like [`Node::topics`], but returns only the topics that begin with `prefix`, and counts only
    /// the subscribers on this node and on directly linked nodes.
    pub fn topics_beginning(&self, prefix: impl AsRef<[u8]>) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().subscriber_counts_of_linked(prefix.as_ref())
    }

    /// Returns every pattern that has subscribers on any node that this node can reach, with its
    /// number of subscribers.
    pub fn topic_patterns(&self) -> BTreeMap<Arc<[u8]>, usize> {
        self.engine().links().topics().subscriber_counts(true)
    }

    /// Returns a new namespace of topics whose messages are not sent to other nodes.
    pub fn local_topics(&self) -> LocalTopics {
        LocalTopics::beside(self.engine().links().topics())
    }

    // Pauses of the process

    /// Waits until the node has caught up after a pause of its process, such as the migration of
    /// its virtual machine. Writers on other nodes do not wait for a paused node, so its replicas
    /// may lack acknowledged writes until it has fetched them. A read of a table does not call this
    /// method, and may return an old value meanwhile.
    ///
    /// Catching up usually takes one round trip. The wait has two limits: a peer whose link is down
    /// gets one [`node_timeout`](crate::NodeBuilder::node_timeout) to link again, and a sync gets
    /// five times that timeout to finish.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn wait_while_behind(&self) {
        let pauses = self.engine().mesh().pauses();
        loop {
            // Register for the notification first, so that one right after the test is not missed.
            let caught_up = pauses.caught_up();
            if !pauses.is_behind(monotonic()) {
                return;
            }
            caught_up.await;
        }
    }

    /// Returns true if a client's request, which the server noticed at the time `received`, may
    /// have waited while the process was suspended. The node may then lack recent writes, and the
    /// client may have given up. The server should then call [`Node::wait_while_behind`], and drop
    /// the request if its client has left. `received` and `now` are readings of the monotonic clock
    /// of `tombolo-io`. Takes no lock.
    #[inline]
    pub fn may_have_delayed(&self, received: Duration, now: Duration) -> bool {
        self.engine()
            .mesh()
            .pauses()
            .may_have_delayed(Millis(millis(received)), Millis(millis(now)))
    }
}

/// Reports on the cluster: its nodes, pings, and readiness.
///
/// The server's health checks and an application's tests build on these methods. The waiting ones
/// poll their condition, and report what was still missing when they time out.
/// `status_report::readiness` writes those messages.
impl Node {
    /// Returns upper bounds on how stale this node's data may be, one for each other node. For
    /// example, a bound of 2 s for node B means that this node has all writes that B made more than
    /// 2 s ago, in all tables.
    pub fn freshness(&self) -> Freshness {
        let engine = self.engine();
        engine.membership().watch_freshness(
            engine.machine(),
            engine.links(),
            &engine.tables().synced(),
        )
    }

    /// Returns the names of all nodes of the cluster, including this node and nodes that are down.
    /// Nodes that have shut down cleanly are not included. Briefly takes the node's lock.
    pub fn nodes(&self) -> Vec<String> {
        let mut names = self.other_nodes_where(|state| state != NodeState::Left);
        names.push(self.name().to_owned());
        names.sort();
        names
    }

    /// Returns the names of the other nodes that are up.
    pub fn other_nodes(&self) -> Vec<String> {
        self.other_nodes_where(|state| state == NodeState::Up)
    }

    fn other_nodes_where(&self, counts: impl Fn(NodeState) -> bool) -> Vec<String> {
        let node = self.engine().machine().lock();
        let others =
            node.nodes().others().filter(|known| counts(node.liveness().report(&known.node).state));
        others.map(|known| known.node.id.name.clone()).collect()
    }

    /// Returns the name of the default leader, which is the lowest name among this node and its
    /// connected peers.
    pub fn leader(&self) -> String {
        self.engine().machine().lock().leader_name().to_owned()
    }

    /// Returns the last 256 times that a node went down, oldest first. Each entry has the node's
    /// name, the time, the reason, and how long the node had been up.
    pub fn down_history(&self) -> Vec<NodeDown> {
        self.engine().membership().down_history().history()
    }

    /// Pings a connected node, and returns the round-trip time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping(&self, node: &str) -> Result<Duration, PingError> {
        let failed = || self.ping_error(vec![node.to_owned()]);
        let link = self.engine().mesh().named(node).ok_or_else(failed)?;
        let begun = Instant::now();
        let reply = link.ping_control();
        tokio::select! {
            // If the link is dropped, this pattern does not match and the second branch reports the
            // loss.
            Ok(()) = reply => Ok(begun.elapsed()),
            () = link.closing() => Err(failed()),
        }
    }

    /// Waits until every connected node has replied to a ping, and has applied all writes that this
    /// node made before the call, in every table. The call stops waiting for a node that
    /// disconnects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping_all(&self, timeout: Duration) -> Result<(), PingError> {
        let engine = self.engine();
        let called = Instant::now();
        // Pings carry timestamps of the monotonic clock.
        let begun = monotonic().0;
        let links = engine.mesh().links();
        let tables = engine.tables().all();
        // Writes that other tasks make from now on must not prolong the wait.
        let written: Vec<u64> = tables.iter().map(|table| table.acks().written()).collect();
        let mut missing = BTreeSet::new();
        // Ping all peers before waiting for any, so that the round trips overlap.
        for link in links.iter() {
            link.ping_data();
        }
        // Flush now, because there may be no later write to flush the pings.
        engine.mesh().flush();
        for link in links.iter() {
            let left = timeout.saturating_sub(called.elapsed());
            let replied = timer::timeout(left, replied_since(link, begun)).await;
            if replied.is_err() {
                missing.insert(link.peer().name.clone());
            }
        }
        // A reply follows the ops that its sender has queued, so the replies prove that this node
        // has the peers' writes. For the other direction, the peers must acknowledge this node's
        // writes.
        for (table, seq) in tables.iter().zip(written) {
            let left = timeout.saturating_sub(called.elapsed());
            let receipt = table.receipt(seq);
            let acked = table.acknowledged(receipt, Ack::All, left).await;
            missing.extend(acked.err().into_iter().flat_map(|late| late.missing));
        }
        if missing.is_empty() && !engine.lifecycle().has_ended() {
            return Ok(());
        }
        Err(self.ping_error(missing.into_iter().collect()))
    }

    fn ping_error(&self, missing: Vec<String>) -> PingError {
        let links = self.engine().mesh().links();
        PingError { missing, linked: links.iter().map(|link| link.peer().name.clone()).collect() }
    }

    /// Waits until the node is ready to serve all its tables. This is the same check as the
    /// server's HTTP route `/ready`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        let span = tracing::debug_span!("wait_for_ready");
        self.wait_until(timeout, || self.missing()).instrument(span).await
    }

    /// Returns true once the node has joined a cluster or bootstrapped one. The node then knows all
    /// tables that its peers had. It may serve strict tables even before that.
    pub fn has_joined(&self) -> bool {
        self.engine().machine().has_joined()
    }

    /// Returns a reason if the cluster may have a table that this node does not know yet. With
    /// `only`, the question concerns just the table of that name.
    ///
    /// Callers use this before they report that a table does not exist. A reason is returned until
    /// the node has joined its cluster, and has opened every strict table that is listed in its own
    /// files or by a peer.
    pub fn may_lack_table(&self, only: Option<&str>) -> Option<String> {
        if only.is_some_and(|name| self.raw_table(name).is_some()) {
            return None;
        }
        if !self.has_joined() {
            return Some("this node has not joined its cluster yet; try again".to_owned());
        }
        self.handle.strict.may_lack(only)
    }

    /// Waits until [`Node::may_lack_table`] returns `None`.
    ///
    /// # Errors
    ///
    /// The reason that still applies after the node's `ack_timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn wait_until_table_known(&self, only: Option<&str>) -> Result<(), String> {
        let known = self.wait_until(self.ack.1, || self.may_lack_table(only).into_iter().collect());
        known.await.map_err(|late| late.missing.concat())
    }

    /// Lists the reasons why the node is not ready, as readable text. Empty if it is ready.
    pub fn missing(&self) -> Vec<String> {
        let strict = &self.handle.strict;
        let serves_strict_tables = strict.has_tables() && strict.outage().is_none();
        readiness::missing(self.engine(), serves_strict_tables)
    }

    /// Returns the names of the tables that are catching up on this node. Readers of such a table
    /// may see part of a transaction or batch. In all other tables, they see all of its writes or
    /// none.
    pub fn catching_up(&self) -> Vec<String> {
        let tables = self.engine().tables().all().into_iter();
        let late = tables.filter(|table| table.peek_core(|core| core.is_catching_up()));
        let names: BTreeSet<String> = late.map(|table| table.name().to_owned()).collect();
        names.into_iter().collect()
    }

    /// Waits until at least `count` nodes are up, this node included.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<(), NotReady> {
        let missing = || {
            let others = self.other_nodes();
            let here = others.len() + 1;
            let name = self.name();
            let text = || format!("{here} of {count} nodes are up: {name} and {others:?}");
            if here < count { vec![text()] } else { Vec::new() }
        };
        self.wait_until(timeout, missing).await
    }

    async fn wait_until(
        &self,
        timeout: Duration,
        missing: impl Fn() -> Vec<String>,
    ) -> Result<(), NotReady> {
        let begun = Instant::now();
        loop {
            // Test the condition before the timeout, so that a timeout of zero reports the current
            // state.
            let missing = missing();
            if missing.is_empty() {
                return Ok(());
            }
            if self.engine().lifecycle().has_ended() {
                return Err(NotReady { missing: vec!["the node has stopped".to_owned()] });
            }
            if begun.elapsed() >= timeout {
                return Err(NotReady { missing });
            }
            timer::sleep(HEALTH_POLL_INTERVAL).await;
        }
    }
}

/// Decides whether clients should use this node, so that they all stay on one side of a
/// partition.
///
/// Every side of a network partition accepts writes. Suppose that node A is cut off from B and C,
/// and that both sides have clients: each side then gives out the same lock. So load balancers and
/// Sentinels send clients only to the nodes that have a majority, here B and C.
///
/// The *electorate* is the set of nodes among which the majority is counted. Only the settings of
/// the node choose it: the cluster, the node's site, or the voters of the strict tables. If the
/// tables chose it, one `TOMBOLO CREATE` would change the failover of all databases, and the side
/// of a partition that does not know the table would count differently from the other side.
///
/// Invariant: a peer counts towards the majority only while this node's writes wait for its
/// acknowledgement. The same state in the failure detector, [`Liveness`](tombolo_core::Liveness),
/// decides both, and is read on every call. So once A has confirmed a write to a client without
/// waiting for B and C, A finds no majority until one of them is back.
///
/// There is one more condition. If a node on the majority side cannot serve the strict tables, but
/// a peer can, the node also reports that clients should avoid it. So clients move only within that
/// side, and the side always keeps a node for them. With the failover scope `site`, this condition
/// is ignored, because the strict tables depend on other sites.
impl Node {
    /// Checks whether this node is on the majority side of the cluster. Returns `None` if it is,
    /// and otherwise a message with the reason.
    pub fn lacks_majority(&self) -> Option<String> {
        let engine = self.engine();
        let site = self.failover_site();
        let voters = self.deciding_voters();
        // After a fault between sites, the nodes of a site regain the strict tables one by one.
        // With the failover scope `site`, that must not disconnect the clients of zonal tables.
        if site.is_none()
            && let Some(why) = self.strict_obstacle(voters.is_some())
        {
            engine.membership().note_cut_off();
            return Some(format!("the strict tables are unavailable: {why}"));
        }
        let scope = engine.admission().local().profile.failover_scope;
        let counts_all_nodes = voters.is_none() && scope == FailoverScope::Cluster;
        if counts_all_nodes && engine.membership().may_lack_nodes(engine.machine()) {
            engine.membership().note_cut_off();
            let why = "no majority: this node has restarted from its snapshots, and has not \
                       reached most nodes of its cluster since; start those nodes, or wait for \
                       the network partition to heal. Only if they are permanently gone, restart \
                       this node with --bootstrap";
            return Some(why.to_owned());
        }
        if engine.machine().lock_for(None).defers_to_other_side(site.is_some()) {
            engine.membership().note_cut_off();
            return Some("this node is catching up with writes that it has missed".to_owned());
        }
        let mut electorate = voters.unwrap_or_else(|| self.possibly_running(site.as_deref()));
        electorate.sort();
        let absent = engine.membership().absent_majority(
            engine.tables(),
            engine.machine(),
            engine.links(),
            self.name(),
            &electorate,
        );
        absent.map(|absent| self.explain_minority(&absent, &electorate))
    }

    /// Returns the message for a node that lacks a majority. `electorate` has the sorted names of
    /// the nodes among which the majority is counted, and `absent` has those that do not count for
    /// this node now. The message says either that this node cannot reach them, or that it reaches
    /// enough of them again but has not synced with them yet.
    fn explain_minority(&self, absent: &[&str], electorate: &[String]) -> String {
        let engine = self.engine();
        let has_stopped = engine.links().mesh().has_ended();
        let (syncing, unreached): (Vec<&str>, Vec<&str>) = {
            let node = engine.machine().lock_for(None);
            let is_reached = |name: &str| node.liveness().awaited().any(|peer| peer.name == name);
            absent.iter().copied().partition(|name| !has_stopped && is_reached(name))
        };
        let total = electorate.len();
        let count = unreached.len();
        if 2 * count > total || 2 * count == total && unreached[0] == electorate[0] {
            return format!(
                "no majority: this node cannot reach {count} of the {total} nodes ({}), so clients \
                 should use another node. Check the network, and whether those nodes are running",
                unreached.join(", ")
            );
        }
        format!(
            "no majority yet: this node is still syncing with {}. Clients should use another node \
             until the sync is complete",
            syncing.join(", ")
        )
    }

    /// Returns a future that resolves when a peer next becomes unresponsive or loses its link, so
    /// that this node may have lost its majority. The future also notices a loss between this call
    /// and its first poll.
    pub fn peer_lost(&self) -> impl Future<Output = ()> + Send {
        self.engine().membership().peer_lost().notified()
    }

    /// Returns the names of the Raft voters, if this node's settings say that the majority for
    /// failover is counted among the voters of the strict tables.
    fn deciding_voters(&self) -> Option<Vec<String>> {
        self.engine().admission().local().profile.fails_over_with_voters().then_some(())?;
        let group = self.handle.strict.status()?;
        let voters: Vec<String> = group.voters().map(|voter| voter.name.clone()).collect();
        (!voters.is_empty()).then_some(voters)
    }

    /// Returns the reason why this node cannot serve the strict tables, but only if clients should
    /// avoid this node because of that. That is the case if a peer can serve those tables, or if
    /// `required` is true, which means that failover follows the Raft voters.
    fn strict_obstacle(&self, required: bool) -> Option<String> {
        let strict = &self.handle.strict;
        strict.has_tables().then_some(())?;
        let why = strict.outage()?;
        let can_take_over = |name: &String| name != self.name();
        (required || strict.serving_nodes().iter().any(can_take_over)).then_some(why)
    }

    /// Returns the names of this node and of all others that may still be running, in `site` or
    /// else in the entire cluster.
    fn possibly_running(&self, site: Option<&[String]>) -> Vec<String> {
        let node = self.engine().machine().lock_for(None);
        let others = node.nodes().others().map(|known| &known.node.id);
        let running = others.filter(|id| !node.liveness().has_surely_ended(id));
        let in_scope = running.filter(|id| site.is_none_or(|site| site.contains(&id.name)));
        in_scope.map(|id| id.name.clone()).chain([self.name().to_owned()]).collect()
    }

    /// Returns the nodes of this node's site, if clients fail over only among those. Returns `None`
    /// if the failover scope is the cluster, or if the cluster has only one site.
    pub fn failover_site(&self) -> Option<Vec<String>> {
        match self.engine().admission().local().profile.failover_scope {
            FailoverScope::Cluster => None,
            FailoverScope::Site => self.own_site_among_several(),
        }
    }

    /// Returns the nodes of this node's site, if the cluster has a zonal table and several sites.
    pub fn site_nodes(&self) -> Option<Vec<String>> {
        let has_zonal_tables = || self.engine().machine().lock_for(None).has_zonal_tables();
        self.own_site_among_several().filter(|_| has_zonal_tables())
    }

    /// Returns the names of the nodes that are known to be in this node's site, including this
    /// node. Returns `None` if the cluster has no other site.
    fn own_site_among_several(&self) -> Option<Vec<String>> {
        let engine = self.engine();
        let sites = engine.membership().sites();
        let own = sites.get(self.name())?;
        let near = sites.iter().filter(|(_, site)| *site == own).map(|(name, _)| name.clone());
        let near: Vec<String> = near.collect();
        // A node that joined during a partition does not know the sites of the unreachable nodes.
        // If this node belongs to a site, it assumes that those nodes are in another site.
        let node = engine.machine().lock_for(None);
        let is_remote = |name| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let has_others = node.nodes().others().any(|known| is_remote(&known.node.id.name));
        has_others.then_some(near)
    }
}

/// The clean shutdown of a node, and the permanent removal of a node from its cluster.
///
/// A node that simply exits can lose data and stall its peers. For example, node A acknowledges a
/// write with `Ack::Local` and exits before B has received it. And if A was the leader, B's clients
/// wait until B notices that A is gone. So [`Node::leave`] takes these steps in order:
///
/// 1. Put back the elements that pops have removed from their collections, if the caller cancelled
///    the pop and never got them.
/// 2. Hand over the Raft leadership of the strict tables.
/// 3. Send the peers this node's writes, and then its published messages.
/// 4. Tell the peers that this node leaves (the *goodbye*), and wait until none of them has a
///    pending request that depends on this node.
/// 5. Stop the engine, and write the last snapshots.
///
/// Each wait for a peer has a timeout, so that an unreachable peer cannot prevent the shutdown.
///
/// A node that an operator *removes* shuts down in the same way, but first marks its data
/// directory, so that it cannot rejoin by accident.
impl Node {
    /// Shuts the node down cleanly. Call this before the process exits, for example on `SIGTERM`.
    ///
    /// # Cancel safety
    ///
    /// The node continues to leave if the future is dropped. Call the method again to wait for the
    /// end.
    pub async fn leave(&self) {
        self.leave_for(StopReason::Left).await;
    }

    /// Starts the shutdown in a task of its own, unless it has started already, and waits for its
    /// end.
    async fn leave_for(&self, reason: StopReason) {
        let left = CancellationToken::new();
        // Set `left` before the task starts. The task may stop the engine at once, and `stopped`
        // must then wait for the rest of the shutdown.
        if self.handle.left.set(left.clone()).is_ok() {
            let done = left.drop_guard();
            let node = self.clone();
            self.engine().runtime().spawn(async move {
                node.depart(reason).await;
                drop((node, done));
            });
        }
        self.handle.left.wait().cancelled().await;
        // The task has not run if the application has shut down the node's runtime.
        self.engine().stop(StopReason::Left);
    }

    /// Takes the steps of the shutdown; see the module's overview.
    async fn depart(&self, reason: StopReason) {
        let engine = self.engine();
        if engine.lifecycle().has_ended() {
            return;
        }
        self.handle.abandoned_takes.abandon_pending();
        if self
            .flush_while(HANDOVER_TIMEOUT, || is_putting_back(&self.handle.abandoned_takes))
            .await
        {
            tracing::error!(
                "this node is shutting down before it could put back the elements that cancelled \
                 pops had removed; these elements may be lost"
            );
        }
        self.handle.strict.hand_over().await;
        let begun = tokio::time::Instant::now();
        self.hand_over_writes().await;
        // The published messages were already being sent during `hand_over_writes`, so both steps
        // share one timeout. A second timeout would delay the last snapshot, and a supervisor may
        // kill the process before that snapshot is written.
        let left = HANDOVER_TIMEOUT.saturating_sub(begun.elapsed());
        if self.flush_while(left, || engine.links().topics().is_delivering()).await {
            tracing::warn!(
                "this node is shutting down before its published messages were delivered; \
                 subscribers may miss them"
            );
        }
        self.lead_until_peers_reply(HANDOVER_TIMEOUT.saturating_sub(begun.elapsed())).await;
        let linked = engine.mesh().links();
        engine.say_goodbye();
        // If this node stopped with a peer's request still open, that peer could not tell whether
        // the request took effect.
        self.flush_while(SHUTDOWN_FLUSH_TIMEOUT, || !engine.machine().lock().is_released()).await;
        if self.snapshots.is_none() {
            warn_if_data_is_lost(engine, linked.iter().map(|link| link.peer()));
        }
        engine.stop(reason);
        // The runtime that owns the port may be blocked.
        let _ = timer::timeout(SHUTDOWN_FLUSH_TIMEOUT, engine.lifecycle().port_freed()).await;
        if let Some(snapshots) = &self.snapshots {
            let _ = timer::timeout(HANDOVER_TIMEOUT, self.handle.strict.ended()).await;
            snapshots.finish(engine).await;
        }
    }

    /// If this node leads any table, delays the shutdown until each peer has replied to a ping or
    /// lost its link, for at most `limit`. The node keeps leading meanwhile.
    ///
    /// The next election may need every peer. For example, A leaves while B is suspended. C alone
    /// is no majority without B, so its clients would wait until the link to B has timed out.
    async fn lead_until_peers_reply(&self, limit: Duration) {
        let engine = self.engine();
        let leads = engine.machine().lock().leads_any_table();
        if leads {
            let since = monotonic();
            self.flush_while(limit, || engine.probe_peers_unseen_since(since)).await;
        }
    }

    /// Waits, for a limited time, until the peers have all of this node's writes.
    async fn hand_over_writes(&self) {
        let engine = self.engine();
        let mut unshared = engine.machine().lock().unshared();
        let mut is_alone_with_writes = || {
            engine.machine().lock().drop_shared(&mut unshared);
            !unshared.is_empty()
        };
        let is_ahead = || engine.tables().all().iter().any(|table| table.is_ahead());
        self.flush_while(SHUTDOWN_FLUSH_TIMEOUT, || is_alone_with_writes() || is_ahead()).await;
        if !is_alone_with_writes() {
            return;
        }
        tracing::info!("before shutting down, sending the writes that no other node has yet");
        if let Some(snapshots) = &self.snapshots {
            // Save first: a supervisor may kill the process before the peers have all writes.
            snapshots.save(engine).await;
        }
        if self.flush_while(HANDOVER_TIMEOUT, is_alone_with_writes).await {
            tracing::warn!(
                "this node is shutting down with writes that no other node has; unless it has \
                 saved them in its data directory, they are lost"
            );
        }
    }

    /// Flushes the queues to the peers while `is_pending` returns true, for at most `limit`.
    /// Returns true if the limit was reached.
    async fn flush_while(&self, limit: Duration, mut is_pending: impl FnMut() -> bool) -> bool {
        let engine = self.engine();
        let begun = tokio::time::Instant::now();
        // A stopped node has no links left to flush.
        while !engine.lifecycle().has_ended() && is_pending() {
            if begun.elapsed() >= limit {
                return true;
            }
            engine.mesh().flush();
            timer::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
        false
    }

    /// Waits until the node has stopped, and returns the reason. If the node is
    /// [leaving](Node::leave), this includes the wait for its last snapshots.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn stopped(&self) -> StopReason {
        let reason = self.engine().lifecycle().stopped().await;
        if let Some(left) = self.handle.left.get() {
            left.cancelled().await;
        }
        reason
    }

    // Permanent removal of a node

    /// Starts a task that shuts the node down once it learns that it was removed. `dir` is the
    /// node's data directory.
    pub(crate) fn leave_when_removed(&self, dir: Option<PathBuf>) {
        let node = Node { handle: self.handle.non_owning(None), ..self.clone() };
        self.engine().spawn(async move {
            node.handle.strict.removed().await;
            tracing::warn!("an operator has removed this node: it leaves its cluster permanently");
            let mark = move || dir.map_or(Ok(()), |dir| disk::save(&dir.join(REMOVED_MARKER), &[]));
            // A disk that hangs must not keep the node in its cluster.
            let marked =
                timer::timeout(REMOVAL_TIMEOUT / 4, node.engine().runtime().spawn_blocking(mark));
            if !matches!(marked.await, Ok(Ok(Ok(())))) {
                tracing::error!(
                    "cannot mark the data directory as that of a removed node; do not start a \
                     node with this directory"
                );
            }
            node.leave_for(StopReason::Removed).await;
        });
    }

    /// See [`Admin::remove`].
    async fn remove_other(&self, name: &str) -> Result<bool, AdminError> {
        if name == self.name() {
            let text =
                format!("{name} is this node; send the request to another node to remove it");
            return Err(AdminError::Cluster(text));
        }
        let is_known = self.status().nodes.iter().any(|member| member.name == name);
        let was_voter = self.handle.strict.retire(name).await?;
        let forgotten = async {
            let mut notified_link = None;
            while let Err(AdminError::Up(_)) = self.admin().forget(name) {
                let link = self.engine().mesh().named(name);
                let is_new =
                    |link: &_| notified_link.as_ref().is_none_or(|it| !Arc::ptr_eq(it, link));
                if let Some(link) = link.filter(is_new) {
                    self.handle.strict.notify_removed(&link)?;
                    notified_link = Some(link);
                }
                timer::sleep(NODE_POLL_INTERVAL).await;
            }
            Ok::<_, AdminError>(is_known || was_voter)
        };
        timer::timeout(REMOVAL_TIMEOUT, forgotten).await.unwrap_or_else(|_| {
            let text = format!(
                "{name} is no longer a voter, but is still running; stop it, and remove it again"
            );
            Err(AdminError::Cluster(text))
        })
    }
}

fn check_table(name: &str, config: &TableConfig) -> Result<(), CreateError> {
    if !tombolo_core::is_table_name(name) {
        return Err(CreateError::Name(name.to_owned()));
    }
    check_fields(config).map_err(CreateError::Field)?;
    config.check().map_err(CreateError::Invalid)
}

/// Checks the fields of values that the table's conflict policy refers to, such as a version field.
/// A field that contains `:` or starts with `/` must be a valid [`field::Path`]. Any other text is
/// the name of a registered function, and is not checked. In a bag (a table with several values for
/// each key), the field that serves as secondary key must always be a path.
fn check_fields(config: &TableConfig) -> Result<(), String> {
    let is_path = |field: &str| field.starts_with('/') || field.contains(':');
    let policy = &config.policy;
    let paths = policy.field().filter(|field| is_path(field)).into_iter().chain(policy.per());
    paths
        .map(field::Path::parse)
        .try_for_each(|path| path.map(drop).map_err(|error| error.to_string()))
}

/// Waits until the peer has replied to a ping that was sent at the monotonic time `begun` or later,
/// or until the link is closed.
async fn replied_since(link: &Arc<Link>, begun: u64) {
    loop {
        // Register for the notification first, so that a reply right after the test is not missed.
        let refreshed = link.next_data_pong();
        if link.fresh_until() >= begun {
            return;
        }
        tokio::select! {
            () = refreshed => {}
            () = link.closing() => return,
        }
    }
}

/// Fails if `dir` is the data directory of a node that was removed.
pub(crate) fn check_not_removed(dir: &Path) -> Result<(), StartError> {
    let file = dir.join(REMOVED_MARKER);
    if !disk::exists(&file) {
        return Ok(());
    }
    let reason =
        "this node was removed from its cluster. To add it again, empty its data directory";
    Err(StartError::Unreadable { file, reason: reason.to_owned() })
}

/// Logs an error if this node's data is about to be lost: the node has records, and all peers in
/// `linked` are shutting down too. `linked` has the peers from just before this node announced its
/// own shutdown. Call this only for a node without a data directory.
fn warn_if_data_is_lost<'a>(engine: &Engine, mut linked: impl Iterator<Item = &'a NodeId>) {
    let stays = |peer: &NodeId| {
        let node = engine.machine().lock();
        node.nodes().named(&peer.name).is_some_and(|known| !known.node.left)
    };
    let tables = engine.tables().all();
    if linked.any(stays) || tables.iter().all(|table| table.peek_core(|it| it.is_empty())) {
        return;
    }
    tracing::error!(
        "DATA IS LOST: this node is stopping with what may be the only copy of its tables. It has \
         no data directory, and no linked node keeps running. To keep the data next time, set \
         `data-dir`, or run `tombolo backup` first"
    );
}

#[cfg(test)]
mod tests;
