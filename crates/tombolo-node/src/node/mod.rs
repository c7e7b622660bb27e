//! [`Node`], the handle through which an application or the server uses a running node.
//!
//! A `Node` has almost no state. Its methods call into the [`Engine`], which owns the links, the
//! tables and the background tasks. The node and its open tables share one [`Handle`], and the
//! engine stops when the last of them is dropped.
//!
//! This file opens tables, and has the status, the memory limit, and publish and subscribe. The
//! other methods are grouped by topic:
//!
//! | module | topic |
//! |---|---|
//! | `health` | the list of nodes, pings, and readiness |
//! | `failover` | whether clients should use this node during a partition |
//! | `admin`, `database_numbers` | the operations of an operator |
//! | `shutdown` | leaving the cluster, and removing a node from it |
//! | `down_hooks`, `orphans` | cleaning up after a node that is down |
//! | `garbage_collection` | freeing the deleted and expired elements of collections |

pub(crate) mod admin;
#[cfg(feature = "strict")]
pub(crate) mod database_numbers;
pub(crate) mod down_hooks;
mod failover;
pub(crate) mod garbage_collection;
pub(crate) mod health;
pub(crate) mod orphans;
pub(crate) mod shutdown;

use crate::acknowledgement::Ack;
use crate::callback::events::EventStream;
use crate::clock::{millis, monotonic};
use crate::debug_as;
use crate::encoding::field::Path;
use crate::engine::Engine;
use crate::error::{CatalogError, WriteError};
use crate::handle::Handle;
use crate::memory::Account;
use crate::persistence::snapshot::SnapshotManager;
use crate::pubsub::{LocalTopics, PublishError, SubscribeError, Subscriber};
use crate::status_report::{self, readiness, risks};
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use crate::timeouts::NODE_POLL_INTERVAL;
use admin::Admin;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{
    CreateTableError, Kind, Millis, TableConfig, TableConfigError, TableConfigMismatch,
};
use tombolo_data::Transaction;
use tombolo_io::timer;
use tombolo_status::{MemoryStatus, Status};

/// Default limit on a subscriber's unread messages, in bytes.
const DEFAULT_UNREAD_LIMIT: usize = 32 << 20;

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
            let Some(table) = self.engine().create(name, config.clone())? else {
                timer::sleep(NODE_POLL_INTERVAL).await;
                continue;
            };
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

fn check_table(name: &str, config: &TableConfig) -> Result<(), CreateError> {
    if !tombolo_core::is_table_name(name) {
        return Err(CreateError::Name(name.to_owned()));
    }
    check_fields(config).map_err(CreateError::Field)?;
    config.check().map_err(CreateError::Invalid)
}

/// Checks the fields of values that the table's conflict policy refers to, such as a version field.
/// A field that contains `:` or starts with `/` must be a valid [`Path`]. Any other text is the
/// name of a registered function, and is not checked. In a bag (a table with several values for
/// each key), the field that serves as secondary key must always be a path.
fn check_fields(config: &TableConfig) -> Result<(), String> {
    let is_path = |field: &str| field.starts_with('/') || field.contains(':');
    let policy = &config.policy;
    let paths = policy.field().filter(|field| is_path(field)).into_iter().chain(policy.per());
    paths.map(Path::parse).try_for_each(|path| path.map(drop).map_err(|error| error.to_string()))
}

#[cfg(test)]
mod tests;
