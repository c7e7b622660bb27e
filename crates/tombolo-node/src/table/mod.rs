//! A table of bytes: the one type through which the application, the Redis port and the node's own
//! tasks all use a table.
//!
//! A [`RawTable`] is a cheap handle, and all its clones share one `TableState`. That state wraps
//! the pure replication logic of `tombolo-core` in a lock, and keeps the records beside the lock,
//! so that readers do not need it. This file has the type, its life cycle, the access to its
//! lock, pauses, and eviction. The other methods are grouped by topic:
//!
//! | module | topic |
//! |---|---|
//! | `write`, `take` | the write path (begin here); pops that are safe to cancel |
//! | `read` | reads, which usually take no lock |
//! | `replication` | ops, acknowledgements, the comparison of replicas, and the Raft log |
//! | `watch` | streams of changes, and watched keys |
//! | `admin` | conflicts and client leases, as an operator sees them |
//!
//! # Terms
//!
//! - The *core table* is the state machine [`Table`] inside the lock.
//! - The *node machine* is the state machine `tombolo_core::Node`, which the engine drives under
//!   another lock.
//! - The *feed* is the core table's buffer of recent changes, from which watches read.
//! - A table is *closed* to writes until it has its initial data, and *open* afterwards.
//! - A peer is *attached* to a table while it gets the stream of this node's ops for that table.
//! - A *bag* is a table in which each key has several values, called *objects*: see `read.rs`.
//! - A *conflict function* is the application's own code that merges concurrent values of a key.
//! - The *cluster time* is the wall-clock time on which most nodes agree. The *table's time*
//!   decides when keys expire. It is the cluster time, except in a strict table, where it is the
//!   time of the last applied Raft log entry.
//!
//! # Who keeps whom alive
//!
//! A node runs until the application drops its last `Node` and its last table, so a table must own
//! the node's engine. But the engine also owns all tables. If both references were in the shared
//! state, they would form a cycle, and the node would never stop. The reference to the node
//! therefore belongs to each handle, and not to the state:
//!
//! | handle | made by | keeps the node running | used by |
//! |---|---|---|---|
//! | with the node's [`Handle`] | [`RawTable::with_node`] | yes | the application |
//! | with a non-owning `Handle` | [`RawTable::lend`] | no | hooks, and tasks that submit writes |
//! | without a node | [`RawTable::without_node`] | no | the engine, watches |
//!
//! A *hook* is a callback of the application, for example one that deletes the sessions of a node
//! that went down. The `Handle` of such a clean-up hook also carries a [`CleanupGuard`], which
//! keeps the hook from changing records that the node has written since. The handle is then
//! *guarded*.
//!
//! Invariant: the engine stores only handles without a node, and the application gets only handles
//! with one. A handle without a node can read, and can commit on this node. It must not be used for
//! methods that need the engine, such as [`RawTable::submit`]; they panic.

pub(crate) mod access;
pub(crate) mod acks;
pub(crate) mod admin;
pub(crate) mod backend;
pub(crate) mod config;
pub(crate) mod forwarding;
pub(crate) mod long_transaction;
pub(crate) mod read;
pub(crate) mod replication;
pub(crate) mod state;
pub(crate) mod take;
pub(crate) mod watch;
pub(crate) mod watch_hub;
pub(crate) mod write;

pub(crate) use config::FunctionState;
pub use read::Value;
pub(crate) use write::Execution;

use crate::acknowledgement::Receipt;
use crate::callback::events::CleanupGuard;
use crate::callback::policy::ConflictResolver;
use crate::callback::{Functions, Resolver, Version};
use crate::clock::{ClockOffset, moment, monotonic, now, now_and_nanos};
use crate::debug_as;
use crate::encoding::shape::Shape;
use crate::engine::Engine;
use crate::error::WriteError;
use crate::handle::Handle;
use crate::memory::Memory;
use crate::scheduling::LockContention;
use crate::strict::Strict;
use crate::timeouts::{EVICTION_LOCK_TIMEOUT, MULTI_TABLE_LOCK_TIMEOUT};
use crate::transport::Mesh;
use access::{PauseQueue, QueueEntry, WriteAccess};
use acks::AckTracker;
use backend::TableBackend;
use config::{LiveConfig, ResolutionPasses, TableIdentity, rules};
use forwarding::UnsentRequests;
use parking_lot::RwLock;
use state::{KeyWaitQueues, LockedState, NotifyingGuard, NotifyingLock, TableClock, WorkLists};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    ConfigHistory, Evict, Incarnation, KeyChange, Kind, Message, Millis, NewTable, Policy,
    SweepScope, Table, TableConfig, TableId, TooOld,
};
use tombolo_data::{DueCollection, NeighbourTables, Records, TableRules, Victim};
use tombolo_status::PauseStatus;
use tombolo_store::{ConcurrentStore, CowSnapshot, Reader, SnapshotUnit};
use watch_hub::WatchHub;

/// Number of times that a transaction is tried without the table's lock. An attempt fails if
/// another writer changes a key that it has read. The next attempt after these takes the lock, so
/// that the transaction finishes even if its keys change all the time.
const OPTIMISTIC_RUNS: usize = 4;

/// A copy-on-write snapshot keeps the old versions of records that are overwritten while the
/// snapshot is read. They may take a quarter of the table's size, or this many bytes if that is
/// more. The node's memory limit can lower the result: see [`snapshot_budget`].
const SMALL_TABLE_SNAPSHOT_BUDGET: usize = 64 << 20;

/// Bytes of overwritten records that a copy-on-write snapshot may always keep in memory, however
/// low the node's memory limit is. See [`snapshot_budget`].
const MIN_SNAPSHOT_BUDGET: usize = 16 << 20;

/// The resources of a node that all its tables share.
#[derive(Clone)]
pub(crate) struct NodeResources {
    pub(crate) mesh: Arc<Mesh>,
    /// The functions that the application has registered to merge concurrent values of a key.
    pub(crate) functions: Arc<Functions>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) evictable_tables: Arc<EvictableTables>,
    pub(crate) lists: WorkLists,
    /// Cancelled when the node stops.
    pub(crate) running: CancellationToken,
}

impl NodeResources {
    pub(crate) fn new(
        mesh: Mesh,
        functions: Arc<Functions>,
        max_memory: Option<u64>,
    ) -> NodeResources {
        NodeResources {
            mesh: Arc::new(mesh),
            functions,
            memory: Arc::new(Memory::new(max_memory)),
            evictable_tables: Arc::default(),
            lists: WorkLists::default(),
            running: CancellationToken::new(),
        }
    }
}

/// A table whose keys and values are bytes. Clones are cheap, and refer to the same table.
///
/// Reads use this node's replica, and do not take the table's lock. A read may wait while the same
/// key is edited in place, which only Redis commands and writes to collections do. A local write is
/// applied at once and sent to every linked node. [`RawTable::acknowledged`] waits until other
/// nodes have it.
///
/// A [typed](RawTable::is_typed) table accepts only well-formed encodings of keys and values, such
/// as [`RawTable::parse_key`] and [`RawTable::parse_value`] return. It refuses the transactions and
/// calls of `RawTable`, which could write any bytes: use `Table::transaction` instead.
#[derive(Clone)]
pub struct RawTable {
    state: Arc<TableState>,
    /// The node that the table belongs to. `None` in the handles that the node's engine stores,
    /// because the engine would otherwise keep itself alive.
    node: Option<Arc<Handle>>,
}

debug_as!(RawTable, table, name: table.name(), kind: table.kind(), len: table.len());

/// The state that all handles of a table share. Only `locked` needs the table's lock.
///
/// Locks are taken in this order: the node machine, a table, a link's send queue, and last a queue
/// of waiting writers. No lock is held across an `await`. Wakers are called only while neither the
/// table's lock nor that of the waiting writers is held, because a waker may run any code.
struct TableState {
    identity: TableIdentity,
    resources: NodeResources,
    live_config: LiveConfig,
    clock: TableClock,
    /// Reads the records without the lock. The writing half of the store is in the core table.
    records: Reader,
    locked: NotifyingLock<LockedState>,
    hub: WatchHub,
    acks: AckTracker,
    access: WriteAccess,
    unsent_requests: UnsentRequests,
    /// What kind of Rust type (number, text, list and so on) the key and the value had when the
    /// typed API first opened the table in this process. The key comes first.
    shapes: [OnceLock<Shape>; 2],
}

/// Creating a table, and handles to it.
impl RawTable {
    /// Creates a table that accepts no writes until [`RawTable::open`]. The returned handle does
    /// not refer to the node; [`RawTable::with_node`] makes one that does.
    pub(crate) fn new(
        new: NewTable<'_>,
        table: Table<ConcurrentStore>,
        records: Reader,
        resources: NodeResources,
    ) -> RawTable {
        let NewTable { id, name, config, history, .. } = new;
        let identity = TableIdentity::new(table.me(), &new);
        let used = resources.lists.keys_used.handle_for(id);
        records.on_use(move || used.add());
        let leads = Arc::<AtomicBool>::default();
        let access = WriteAccess::new(Arc::clone(&leads), &resources.running);
        let rules = rules(config);
        let locked = LockedState::new(id, table, records.clone(), rules, &resources.lists, leads);
        let state = Arc::new(TableState {
            identity,
            live_config: LiveConfig::new(name, config, history, &resources.functions, &records),
            clock: TableClock::new(TableBackend::of(config).uses_log_time()),
            records,
            locked: NotifyingLock::new(locked, LockedState::before_unlock),
            hub: WatchHub::default(),
            acks: AckTracker::new(resources.lists.awaiting_acks.handle_for(id)),
            access,
            unsent_requests: UnsentRequests::default(),
            shapes: Default::default(),
            resources,
        });
        RawTable { state, node: None }
    }

    /// Returns a handle to the same table that belongs to `node`.
    pub(crate) fn with_node(&self, node: Arc<Handle>) -> RawTable {
        RawTable { state: Arc::clone(&self.state), node: Some(node) }
    }

    /// Returns a handle to the same table that does not keep the node running, for use in
    /// background tasks. If this handle is restricted to cleaning up after a node that went down
    /// (it is [guarded](RawTable::is_guarded)), the new handle does not have that restriction.
    #[inline]
    pub fn lend(&self) -> RawTable {
        self.with_node(self.node().non_owning(None))
    }

    /// Returns a handle to the same table that does not refer to the node at all.
    pub(crate) fn without_node(&self) -> RawTable {
        RawTable { state: Arc::clone(&self.state), node: None }
    }

    /// Turns a weak reference into a handle that does not refer to the node. Returns `None` if the
    /// table has been freed.
    fn upgrade(state: &Weak<TableState>) -> Option<RawTable> {
        Some(RawTable { state: state.upgrade()?, node: None })
    }

    /// Returns true if both handles refer to the same table, and not only to one of the same name.
    pub(crate) fn is_same_table(&self, other: &RawTable) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// Returns the node that the table belongs to. Panics if this handle does not refer to the
    /// node, like those from [`RawTable::without_node`].
    pub(crate) fn node(&self) -> &Handle {
        self.node.as_deref().expect("only handles with a node are used to reach the engine")
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.node().engine
    }

    /// Returns the node's Raft group if this is a strict table, and `None` for any other table. For
    /// a strict table it panics if this handle does not refer to the node.
    #[inline]
    pub(crate) fn raft_backend(&self) -> Option<&Arc<Strict>> {
        match self.backend() {
            TableBackend::Raft => Some(&self.node().strict),
            TableBackend::Merging => None,
        }
    }

    /// Returns the guard that restricts this handle's writes, if there is one. When node C goes
    /// down, the application's callback may delete C's records. The callback's handles have a
    /// guard, which protects the records that C writes if it comes back meanwhile.
    #[inline]
    pub(crate) fn guard(&self) -> Option<&Arc<CleanupGuard>> {
        self.node.as_ref()?.guard.as_ref()
    }
}

/// The configuration and the size of the table.
impl RawTable {
    /// Returns whether the table stores typed records or plain bytes.
    pub fn encoding(&self) -> tombolo_core::Encoding {
        self.state.identity.encoding()
    }

    /// Returns the identity of this node.
    pub fn node_id(&self) -> &tombolo_core::NodeId {
        self.engine().me()
    }

    /// Returns the runtime on which the node's tasks run.
    pub fn runtime(&self) -> &tombolo_io::task::Runtime {
        self.engine().runtime()
    }

    /// Returns true if this handle was opened through
    /// [`NodeDownEvent::guarded`](crate::NodeDownEvent::guarded). Such a handle serves to clean up
    /// after a peer that went down, and cannot change the records that the peer has written since.
    pub fn is_guarded(&self) -> bool {
        self.guard().is_some()
    }

    /// Registers, under `name`, a function that merges concurrent values of a key of this table.
    ///
    /// Conflicts may have stayed unresolved, and raised an alarm, because the function was missing.
    /// This clears those alarms, so that the conflict policy is applied to their keys again.
    pub fn add_resolver(&self, name: &str, resolver: impl Resolver) {
        self.engine().tables().functions.add_resolver(name, Some(self.name()), Arc::new(resolver));
        self.with_core(|table| table.end_alarms());
    }

    /// Registers, under `name`, a function that extracts the application's version number from a
    /// value of this table. A conflict policy can then choose among concurrent values by that
    /// number. Like [`RawTable::add_resolver`], this makes the table retry its unresolved
    /// conflicts.
    pub fn add_versioner(
        &self,
        name: &str,
        version: impl Fn(&[u8]) -> Option<Version> + Send + Sync + 'static,
    ) {
        self.engine().tables().functions.add_versioner(name, self.name(), Arc::new(version));
        self.with_core(|table| table.end_alarms());
    }

    /// Returns the table's name.
    #[inline]
    pub fn name(&self) -> &str {
        self.state.identity.name()
    }

    /// Returns the current configuration. It can be altered while the cluster runs.
    pub fn config(&self) -> TableConfig {
        TableConfig::clone(&self.state.live_config.config())
    }

    /// Returns true if the table accepts writes: the node has joined its cluster, and the table has
    /// finished its initial sync. Until then, reads see only the records that have arrived so far.
    #[inline]
    pub fn is_writable(&self) -> bool {
        self.state.access.is_open()
    }

    /// True while readers on this node may see parts of transactions. See
    /// [`Node::catching_up`](crate::Node::catching_up).
    pub fn is_catching_up(&self) -> bool {
        self.peek_core(|table| table.is_catching_up())
    }

    /// Returns true if the table was dropped. This handle will never accept a write again.
    ///
    /// A table also counts as dropped if another node's table replaced it before it began to accept
    /// writes.
    #[inline]
    pub fn is_dropped(&self) -> bool {
        self.state.access.is_dropped()
    }

    /// Makes the table accept this node's writes even while the node's memory is full. This is
    /// meant for a few small records that an operator must be able to change then, such as ACL
    /// users.
    pub fn accept_writes_when_full(&self) {
        self.access().accept_writes_when_full();
    }

    /// Waits until the table [accepts writes](RawTable::is_writable).
    ///
    /// # Errors
    ///
    /// [`WriteError::TableDropped`] or [`WriteError::Stopped`], if the table will never accept a
    /// write.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn writable(&self) -> Result<(), WriteError> {
        loop {
            // Register for the notification first. Otherwise the table could become writable
            // between the check and the wait, and this task would not be woken.
            let opened = self.access().changed();
            if self.is_writable() {
                return Ok(());
            }
            if self.is_dropped() {
                return Err(WriteError::TableDropped);
            }
            tokio::select! {
                () = opened => {}
                () = self.engine().lifecycle().ended() => return Err(WriteError::Stopped),
            }
        }
    }

    /// Returns true if the table can have collections: see [`TableConfig::takes_collections`].
    pub fn takes_collections(&self) -> bool {
        self.rules().has_collections
    }

    /// Returns true if the table stores collections, such as hashes, although its configuration
    /// does not allow any. Readers do not see those collections.
    ///
    /// `ALTER` refuses such a configuration, but cannot see beyond a network partition. For
    /// example, one side sets `owner_down=hide`, while the other side writes a hash to the table.
    pub fn hides_collections(&self) -> bool {
        if self.takes_collections() || self.records().collections().is_empty() {
            return false;
        }
        // Three settings can rule out collections and can be altered later. Reset those in a copy
        // of the configuration. If the table could not have collections even then, it never had
        // any, and its keys only happen to look like a collection's records.
        let policy = tombolo_core::Policy::Newest;
        let owner_down = tombolo_core::OwnerDown::Keep;
        let config = TableConfig { policy, owner_down, ttl: None, ..self.config() };
        config.takes_collections() && self.backend().replicates_by_ops()
    }

    /// Returns the time that is left until `expires`.
    #[inline]
    pub fn time_until(&self, expires: SystemTime) -> Duration {
        // Take the later of two times: the one by which the table's keys expire, and the wall-clock
        // time of the cluster. They differ only in a strict table, whose time comes from its Raft
        // log. That time stands still while the table is idle, and may be ahead after the cluster
        // time has jumped.
        let of_table = self.clock_offset().to_cluster(self.now());
        let now = of_table.max(crate::clock::now());
        expires.duration_since(moment(now)).unwrap_or_default()
    }

    /// Returns the protocol that commits the table's writes: Raft, or local commits that are
    /// merged. Its methods say what the table guarantees, for example
    /// [`TableBackend::is_linearizable`].
    #[inline]
    pub fn backend(&self) -> TableBackend {
        self.state.identity.backend()
    }

    /// Returns true if the table has `consistency=strict`. To test for a particular guarantee, such
    /// as linearizability, use the methods of [`RawTable::backend`] instead. This method is for the
    /// code that implements the consistency modes, and for settings that apply to strict tables.
    #[inline]
    pub fn is_strict(&self) -> bool {
        self.backend() == TableBackend::Raft
    }

    /// Returns the number of stored records: keys that have a value. In a bag, where a key has
    /// several values, each value counts. It takes the table's lock.
    ///
    /// The count includes records that readers do not see: expired records until they are freed
    /// some seconds later, records that are hidden because the node that owns them is down or their
    /// client lease has ended, and two internal records for each client lease.
    /// [`RawTable::shown_len`] leaves out the last two kinds.
    pub fn len(&self) -> usize {
        self.with_core(|table| table.len())
    }

    /// Returns the number of tombstones: deletes that are remembered until every node has seen
    /// them.
    pub fn tombstones(&self) -> usize {
        self.with_core(|table| table.tombstones())
    }

    /// Returns the number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.with_core(|table| table.expired())
    }

    /// True if the table has no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a checksum of the stored values. It includes the key, bytes and expiry time of each
    /// value, and the id of the write that made it. If two nodes have applied the same writes and
    /// have the same fingerprint, their replicas are equal.
    pub fn fingerprint(&self) -> u64 {
        self.with_core(|table| table.fingerprint())
    }

    /// Returns how the table stores its keys: unsorted (set), sorted (ordered set), or with several
    /// values for each key (bag).
    #[inline]
    pub fn kind(&self) -> Kind {
        self.state.identity.kind()
    }

    /// Returns true if the configuration has changed since the table was created.
    pub fn was_altered(&self) -> bool {
        self.config_history().current() > 0
    }

    /// Returns true if this node knows of a write to the table, even if all its records are gone
    /// again. The result never changes back to false. A change of the table's configuration does
    /// not count as a write.
    pub fn was_written(&self) -> bool {
        // The first test takes no lock.
        self.records().bytes() > 0 || self.peek_core(|table| !table.seen().is_empty())
    }

    /// Returns the table's configuration, size and peers. It briefly locks the node and the table.
    pub fn info(&self) -> TableInfo {
        let view = self.engine().view_of(self);
        let leader = self.engine().machine().lock().leader_name().to_owned();
        let (carried, missing) =
            view.map(|view| (view.carried_by, view.missing)).unwrap_or_default();
        let joined: Vec<Incarnation> =
            carried.iter().filter(|peer| !missing.contains(peer)).copied().collect();
        let config = self.config();
        TableInfo {
            name: self.name().to_owned(),
            kind: config.kind,
            policy: config.policy.clone(),
            config,
            records: self.len(),
            bytes: self.records().bytes(),
            other_nodes: self.engine().mesh().names(&carried),
            joined: self.engine().mesh().names(&joined),
            leader,
            writable: self.is_writable(),
            paused: self.access().pause_queue().status(),
        }
    }

    /// Fails with [`WriteError::Kind`] unless the table is a bag, in which a key has several
    /// values.
    pub(crate) fn must_be_bag(&self) -> Result<(), WriteError> {
        let kind = self.kind();
        if kind == Kind::Bag { Ok(()) } else { Err(WriteError::Kind(kind)) }
    }

    /// Returns [`WriteError::Kind`] unless each key of the table holds one value.
    #[inline]
    pub fn must_not_be_bag(&self) -> Result<(), WriteError> {
        let kind = self.kind();
        if kind == Kind::Bag { Err(WriteError::Kind(kind)) } else { Ok(()) }
    }
}

/// Accessors for the rest of this crate, and the table's clock.
impl RawTable {
    /// Returns what kind of Rust type (number, text, list and so on) the key and the value had when
    /// the typed API first opened the table in this process. Both cells are empty until then.
    #[inline]
    pub fn shapes(&self) -> &[OnceLock<Shape>; 2] {
        &self.state.shapes
    }

    pub(crate) fn unsent_requests(&self) -> &UnsentRequests {
        &self.state.unsent_requests
    }

    /// Returns the incarnation of this process.
    #[inline]
    pub(crate) fn me(&self) -> Incarnation {
        self.state.identity.me()
    }

    #[inline]
    pub(crate) fn id(&self) -> TableId {
        self.state.identity.id()
    }

    /// Returns the name under which the table was created, and by which the node machine knows it.
    /// It normally equals [`RawTable::name`]. But if a strict table is also called `orders`, then
    /// `name` returns `orders~shadowed` for this table, and this method returns `orders`.
    pub(crate) fn original_name(&self) -> &str {
        self.state.identity.original_name()
    }

    pub(crate) fn set_shadowed(&self, is_shadowed: bool) {
        self.state.identity.set_shadowed(is_shadowed);
    }

    pub(crate) fn config_history(&self) -> Arc<ConfigHistory> {
        self.state.live_config.config_history()
    }

    /// Returns the message that tells a peer of this table and its configuration.
    pub(crate) fn config_message(&self) -> Message {
        let config = self.config();
        Message::TableConfig {
            name: self.full_name(),
            config,
            history: (*self.config_history()).clone(),
        }
    }

    /// Returns the name by which nodes identify this table to each other. It includes the number of
    /// earlier tables of this name that were dropped, so that a new table differs from a dropped
    /// one of the same name.
    pub(crate) fn full_name(&self) -> String {
        self.state.identity.full_name()
    }

    /// Returns the receipt, the public form of a dot, for this node's write number `seq`.
    #[inline]
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        self.state.identity.receipt(seq)
    }

    #[inline]
    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        &self.state.resources.mesh
    }

    #[inline]
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.state.resources.memory
    }

    /// Returns the settings that transactions need, as derived from the current configuration.
    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        self.state.live_config.rules()
    }

    /// Returns the resolver that applies the table's current conflict policy to concurrent values.
    pub(crate) fn conflict_resolver(&self) -> Arc<ConflictResolver> {
        self.state.live_config.conflict_resolver()
    }

    pub(crate) fn resolution_passes(&self) -> &ResolutionPasses {
        self.state.live_config.resolution_passes()
    }

    /// Returns the *table's time*, by which its keys expire. This is the cluster time, the
    /// wall-clock time on which most nodes agree. A strict table uses the time of its last applied
    /// Raft log entry instead.
    #[inline]
    pub(crate) fn now(&self) -> Millis {
        self.state.clock.log_time().unwrap_or_else(now)
    }

    /// Returns true if this process has just been suspended, so that TTL updates may still be
    /// unread in its sockets. Meanwhile the table neither frees expired keys nor reports them to
    /// watchers.
    ///
    /// For example, node B freezes for ten seconds, while node A extends the TTL of `session`. When
    /// B wakes up, its old deadline has passed, but B must not announce that `session` has expired.
    /// A strict table needs no deferral, because its time advances only with its log.
    #[inline]
    pub(crate) fn may_lack_ttl_updates(&self, monotonic_now: Millis) -> bool {
        let pauses = self.mesh().pauses();
        !self.state.clock.follows_log()
            && (pauses.is_behind(monotonic_now)
                || self.state.clock.lacks_missed_writes()
                || self.state.clock.is_expiry_check_late(monotonic_now, pauses.longest_unnoticed()))
    }

    /// Sets whether the table still lacks writes that peers made while this process was suspended.
    /// Those writes may extend TTLs, so the table does not free or report expired keys while the
    /// flag is set.
    ///
    /// The node has a similar flag for all tables. Set the table's flag before the node's flag is
    /// cleared, or keys could expire wrongly in between.
    pub(crate) fn set_lacks_missed_writes(&self, lacks: bool) {
        self.state.clock.set_lacks_missed_writes(lacks);
    }

    /// Records that the periodic check for expired keys ([`RawTable::publish_expiries`]) has just
    /// run. If its next run is late, the process was probably suspended.
    pub(crate) fn note_expiry_check(&self) {
        self.state.clock.note_expiry_check(monotonic());
    }

    /// Returns [`RawTable::now`] and the monotonic time. If the process was just suspended and may
    /// have missed TTL updates, it also tells the locked `table` to [postpone the handling of
    /// expired keys](Table::defer_expiries).
    ///
    /// One reading of the clock serves both purposes. With two readings, the process could be
    /// suspended in between. The caller would then use the late time without the postponement, and
    /// keys whose TTL was extended would expire.
    #[inline]
    fn read_clock(&self, table: &mut Table<ConcurrentStore>) -> (Millis, Millis) {
        let (now, nanos) = now_and_nanos();
        let monotonic_now = Millis(nanos / 1_000_000);
        table.defer_expiries(self.may_lack_ttl_updates(monotonic_now));
        (self.state.clock.log_time().unwrap_or(now), monotonic_now)
    }

    /// Passes the present time to the locked `table`.
    #[inline]
    fn set_clock(&self, table: &mut Table<ConcurrentStore>) {
        let (now, _) = self.read_clock(table);
        table.set_wall(now);
    }

    /// Returns how far the table's own clock, by which expiry times are stored, is ahead of the
    /// cluster's wall-clock time, which users see. The offset is zero except in a strict table,
    /// whose time does not follow a jump of the clocks.
    #[inline]
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        // Test first, so that reads of other tables do not pay for loading the rules.
        if self.state.clock.follows_log() { self.rules().clock_offset } else { ClockOffset::NONE }
    }

    /// Returns the lock-free reader of the stored records.
    #[inline]
    pub fn records(&self) -> &Reader {
        &self.state.records
    }

    /// Returns the watchers of the table.
    pub(crate) fn hub(&self) -> &WatchHub {
        &self.state.hub
    }

    #[inline]
    pub(crate) fn acks(&self) -> &AckTracker {
        &self.state.acks
    }

    #[inline]
    pub(crate) fn access(&self) -> &WriteAccess {
        &self.state.access
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &LockContention {
        self.state.locked.congestion()
    }
}

/// The table's life cycle, and steps under its lock.
impl RawTable {
    /// Switches the table to an altered configuration.
    pub(crate) fn adopt(&self, config: &TableConfig, history: ConfigHistory) {
        let mut locked = self.state.locked.lock();
        locked.table_mut().adopt(config, history.clone());
        let functions = &self.state.resources.functions;
        self.state.live_config.alter(
            self.original_name(),
            config,
            history,
            functions,
            &self.state.records,
        );
        locked.keyspace().set_rules(self.rules());
        self.update_evictable(&mut locked);
    }

    /// Runs a short `step` on the table's replication state machine (the *core table*) under the
    /// lock, and then reacts to what the step may have changed. For example, it updates the list of
    /// links on which this node sends its ops, and wakes the writers whose acknowledgements have
    /// arrived. Use [`RawTable::peek_core`] if the step needs none of that.
    pub(crate) fn with_core<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let mut locked = self.state.locked.lock();
        self.set_clock(locked.table_mut());
        let result = step(locked.table_mut());
        if locked.update_receivers() {
            self.state.acks.forget_confirmed();
        }
        // Suppose that A deleted a key while B extended its TTL. The delete must win, but B's TTL
        // update has kept the value alive. The step may have been a sync message or an
        // acknowledgement that revealed such a case, so delete those values now
        // (rule "Expiry and clocks").
        if self.is_writable() {
            self.write_to(&mut locked, |writer| writer.delete_overtaken());
        }
        self.update_evictable(&mut locked);
        // A node that stops closes its links. With no peers left to wait for, all its writes would
        // wrongly seem acknowledged.
        let has_moved =
            !self.mesh().has_ended() && self.state.acks.note_acked(locked.table().acked_by_all());
        drop(locked);
        self.state.acks.release(has_moved, self.mesh().delegation());
        result
    }

    /// Runs a short `step` on the table's replication state machine (the *core table*) under the
    /// lock. Unlike [`RawTable::with_core`], this neither passes the time to the core table nor
    /// wakes writers. So `step` must do nothing that a waiting writer needs to learn of: it must
    /// not record an acknowledgement, or start or stop the stream of ops to a peer.
    pub(crate) fn peek_core<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        step(self.state.locked.lock().table_mut())
    }

    /// Runs a short `step` under the lock, on the core table and the queues of the clients that are
    /// blocked in commands such as `BLPOP`.
    pub(crate) fn with_wait_queues<R>(
        &self,
        step: impl FnOnce(&mut Table<ConcurrentStore>, &mut KeyWaitQueues) -> R,
    ) -> R {
        let mut locked = self.state.locked.lock();
        let (table, queues) = locked.table_and_wait_queues();
        step(table, queues)
    }

    /// Returns true while a large transaction keeps a thread waiting for the table's lock. Each
    /// further writer would block another thread, so an async caller should await
    /// [`RawTable::decongested`] first.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.congestion().is_contended()
    }

    /// Waits until the table is no longer [congested](RawTable::is_congested), or a waiting thread
    /// has got its lock.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn decongested(&self) {
        self.congestion().released().await;
    }

    /// Makes the table accept writes from now on, and wakes the tasks that wait for that.
    pub(crate) fn open(&self) {
        self.state.access.open();
        self.update_evictable(&mut self.state.locked.lock());
    }

    /// Marks the table as dropped, so that it never accepts a write again. This is also used if
    /// another node's table replaces this one before it has accepted writes.
    ///
    /// The table stops replicating with all peers, so that no writer keeps waiting for their
    /// acknowledgements.
    pub(crate) fn mark_dropped(&self) {
        self.state.access.mark_dropped();
        self.with_core(|table| {
            let peers: Vec<Incarnation> = table.attached_peers().map(|(peer, _)| peer).collect();
            peers.into_iter().for_each(|peer| table.detach(peer));
        });
    }

    /// Makes the core table record changes in its feed from now on. Changes are numbered
    /// consecutively; returns the number of the last change so far.
    pub(crate) fn start_feed(&self) -> u64 {
        self.peek_core(Table::watch)
    }

    /// Returns at most `limit` changes that follow the change `number`. Fails if the feed has
    /// already discarded some of them.
    pub(crate) fn changes_since(
        &self,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.peek_core(|table| table.changes_since(number, limit))
    }

    /// Returns a number that grows whenever a finished write has added changes to the feed. It
    /// takes no lock, so it is a cheap way to find out that a watch has nothing new.
    pub fn feed_version(&self) -> u64 {
        self.state.locked.change_count()
    }

    /// Blocks until the write that is being applied, if any, has finished. It does not wait for a
    /// large transaction.
    ///
    /// Readers may see a write a moment before [`RawTable::feed_version`] counts it. So call this
    /// first if `feed_version` must count every write that you have already read.
    pub fn wait_for_current_write(&self) {
        self.state.locked.wait_for_short_holder();
    }

    /// Frees old changes in the feed. `delivered` is the number of the change up to which every
    /// watcher has received them. See [`Table::trim_changes`].
    pub(crate) fn trim_changes(&self, delivered: u64) {
        self.peek_core(|table| table.trim_changes(delivered));
    }

    /// Waits until the feed has changes that no earlier call has reported.
    pub(crate) async fn changed(&self) {
        self.state.locked.changed().await;
    }

    /// Does one short step of garbage collection, which frees stable tombstones and expired values.
    /// `may_sweep` says which expired values may be freed, which depends on whether the node can
    /// trust its clock. Returns true if more steps are needed.
    pub(crate) fn gc_step(&self, may_sweep: SweepScope) -> bool {
        let mut locked = self.state.locked.lock();
        let (now, monotonic_now) = self.read_clock(locked.table_mut());
        if self.pressure() > tombolo_data::MemoryPressure::None {
            locked.table_mut().relieve_memory_pressure();
        }
        let has_more = locked.gc_step(monotonic_now, now, may_sweep);
        locked.warn_of_overruns(self.name());
        has_more
    }

    /// Returns the earliest time at which a collection, or one of its elements, expires. `after` is
    /// a pair of a time and a collection's key. If it is given, only later pairs are considered.
    pub(crate) fn next_deadline(&self, after: Option<&DueCollection>) -> Option<Millis> {
        Some(tombolo_data::Records::due(&self.state.records, after, Millis(u64::MAX), 1).pop()?.0)
    }

    /// Does one short step of the garbage collection of collections and client leases. It may
    /// write, so it collects nothing until the table accepts writes.
    pub(crate) fn collection_gc_step(&self) -> tombolo_data::GcProgress {
        let mut locked = self.state.locked.lock();
        if !self.is_dropped() {
            locked.request_collection_gc();
        }
        if !self.is_writable() {
            return tombolo_data::GcProgress::default();
        }
        self.write_to(&mut locked, |writer| writer.collect_garbage())
    }
}

/// Pausing the table on this node, and waiting for the end of a pause.
impl RawTable {
    /// Pauses the table on this node until the guard is dropped. That also happens when the task
    /// that owns the guard ends, panics or is aborted. With several guards the pause lasts until
    /// the last one is dropped.
    ///
    /// During the pause:
    ///
    /// - Local writes fail with [`WriteError::Paused`]. [`RawTable::unpaused`] and the writes of
    ///   typed tables wait instead, in the order in which they came.
    /// - Writes of other nodes are neither applied nor acknowledged. A writer on another node that
    ///   requires [`Ack::All`](crate::Ack::All) waits until its timeout.
    /// - The table requests no syncs, and expired values are hidden but not removed.
    /// - Reads continue, and the table still responds to the sync requests of other nodes.
    /// - If this node is the leader, the operations that need the leader, such as increments, wait
    ///   on all nodes.
    /// - If another node is the leader and writes during the pause, this node misses those writes.
    ///   Should that leader fail, no new leader can take over until this node has them.
    ///
    /// After the pause the table syncs with every linked node. A long pause costs a sync, but no
    /// memory.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo_node::{TableConfig, Node, WriteError};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let table = node.raw_table_with("stock", TableConfig::default()).await?;
    /// let guard = table.pause();
    /// assert_eq!(table.insert(b"nails", b"7", None), Err(WriteError::Paused));
    /// drop(guard);
    /// let turn = table.unpaused().await?;
    /// table.insert(b"nails", b"7", None)?;
    /// # drop(turn);
    /// # Ok(())
    /// # }
    /// ```
    pub fn pause(&self) -> PauseGuard {
        self.pause_queue().add_guard(|| self.engine().machine().lock().pause(self.id()));
        PauseGuard { table: self.clone() }
    }

    /// Returns true if a new writer would have to wait: the table is paused, or writers from an
    /// earlier pause are still queued. It costs one atomic load.
    #[inline]
    pub fn is_paused(&self) -> bool {
        !self.pause_queue().is_free()
    }

    /// Waits until the table is not paused and every writer that began to wait earlier has written.
    /// Returns this writer's turn: drop it after the write, so that the next writer can go. If
    /// there is nothing to wait for, the call costs one load of an atomic.
    ///
    /// The table may be paused again while the turn is held. The write then fails with
    /// [`WriteError::Paused`], and the caller should wait again.
    ///
    /// # Errors
    ///
    /// [`WriteError::TableDropped`] if the table is dropped first, [`WriteError::Stopped`] if the
    /// node stops.
    ///
    /// # Cancel safety
    ///
    /// A dropped call loses its position in the queue.
    pub async fn unpaused(&self) -> Result<impl Send + use<'_>, WriteError> {
        let pause_queue = self.pause_queue();
        if pause_queue.is_free() {
            return Ok(WriterTurn { pause_queue, _position: None });
        }
        self.enqueue_writer(pause_queue).await
    }

    /// Joins the queue, and waits until this writer is the first and the table is not paused.
    async fn enqueue_writer<'t>(
        &self,
        pause_queue: &'t PauseQueue,
    ) -> Result<WriterTurn<'t>, WriteError> {
        // Count this writer as waiting now, so that later writers queue behind it.
        let entry = QueueEntry::new(pause_queue);
        let permit = self.while_running(pause_queue.wait_until_first()).await?;
        self.while_running(pause_queue.wait_until_unpaused()).await?;
        Ok(WriterTurn { pause_queue, _position: Some((permit, entry)) })
    }

    /// Calls `write` once the table has finished its initial sync and is not paused, and all
    /// writers that began to wait earlier have written. If `write` fails because the table was
    /// paused again, it is retried after that pause, and keeps its position in the queue.
    pub async fn in_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        // Fast path: nearly always the table is open and not paused, and no future is needed.
        if self.is_writable() && self.pause_queue().is_free() {
            match write() {
                Err(WriteError::Paused) => {}
                done => return done,
            }
        }
        // Boxed, so that this rare wait does not enlarge the future of every write.
        Box::pin(self.wait_for_turn(write)).await
    }

    async fn wait_for_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        self.writable().await?;
        let turn = self.enqueue_writer(self.pause_queue()).await?;
        loop {
            match write() {
                Err(WriteError::Paused) => {
                    self.while_running(turn.pause_queue.wait_until_unpaused()).await?;
                }
                done => return done,
            }
        }
    }

    /// Returns the error for a write that timed out in [`RawTable::in_turn`]. The error names what
    /// the write was waiting for: the end of a pause, or the end of the table's initial sync.
    #[inline]
    pub fn wait_timeout_error(&self) -> WriteError {
        if self.is_writable() { WriteError::Paused } else { WriteError::NotReady }
    }

    /// Awaits `wait`, but fails if the node stops or the table is dropped first.
    async fn while_running<R>(&self, wait: impl Future<Output = R>) -> Result<R, WriteError> {
        tokio::select! {
            // Prefer a completed wait, even if the node stops at the same moment.
            biased;
            done = wait => Ok(done),
            () = self.access().running().cancelled() => {
                let is_dropped = self.is_dropped();
                Err(if is_dropped { WriteError::TableDropped } else { WriteError::Stopped })
            }
        }
    }

    fn pause_queue(&self) -> &PauseQueue {
        self.access().pause_queue()
    }
}

/// Eviction, and the sharing of key usage between nodes.
impl RawTable {
    /// Keeps the table listed in the [`EvictableTables`] exactly while this node may evict its
    /// keys. For example, an `ordered` table is added when this node becomes its leader, and
    /// removed when another node takes over.
    pub(crate) fn update_evictable(&self, locked: &mut LockedState) {
        let Some(is_evictable) = locked.update_evictable(self.is_writable()) else { return };
        match is_evictable {
            true => self
                .state
                .resources
                .evictable_tables
                .0
                .write()
                .insert(self.id(), Arc::downgrade(&self.state)),
            false => self.state.resources.evictable_tables.0.write().remove(&self.id()),
        };
    }

    /// Tells the peers which keys were used since the last call. Every node tracks usage, because
    /// any node may become the leader. The report is best effort: a peer whose connection has a
    /// backlog does not get it.
    pub(crate) fn report_uses(&self) {
        let uses = self.state.records.take_uses();
        let links = self.state.locked.lock().peers().links().to_vec();
        for link in links.iter().filter(|link| !uses.is_empty() && link.topics().waiting() == 0) {
            link.topics().push_message(|out| tombolo_wire::encode_key_usage(out, self.id(), &uses));
            link.flush_topics();
        }
    }
}

/// Starts a copy-on-write snapshot of each table, all at the same moment, for a backup or an
/// export. Returns the snapshots and the time of that moment. If a table is in the middle of a
/// large sync, its snapshot could contain half of a transaction. No snapshot is started then, and
/// that table is returned as the error.
///
/// To get one moment, this locks all tables at once. If a lock is busy, it releases the others,
/// waits for the busy one, and starts again. So one busy table cannot stall the rest.
pub(crate) fn snapshot_all(tables: &[RawTable]) -> Result<(Vec<CowSnapshot>, Millis), &RawTable> {
    let mut locks = Vec::with_capacity(tables.len());
    while let Some(table) = tables.get(locks.len()) {
        match table.state.locked.try_lock_for(MULTI_TABLE_LOCK_TIMEOUT) {
            Some(locked) => locks.push(locked),
            None => {
                locks.clear();
                drop(table.state.locked.lock());
            }
        }
    }
    if let Some(at) = locks.iter().position(|locked| !locked.table().is_consistent()) {
        return Err(&tables[at]);
    }
    let begin = |(table, locked): (&RawTable, &mut NotifyingGuard<'_, LockedState>)| {
        let unit =
            if table.rules().has_collections { SnapshotUnit::Keys } else { SnapshotUnit::Records };
        locked.table_mut().store_mut().cow_snapshot(unit, snapshot_budget(table))
    };
    Ok((tables.iter().zip(&mut locks).map(begin).collect(), now()))
}

/// Returns the memory budget of a copy-on-write snapshot of `table`, in bytes. The snapshot keeps
/// the old version of each record that is overwritten while the snapshot is read. Without a budget,
/// a slow reader could fill the node's memory that way.
fn snapshot_budget(table: &RawTable) -> usize {
    let node_limit = (table.memory().max_request_bytes() / 16).max(MIN_SNAPSHOT_BUDGET);
    (table.state.records.bytes() / 4).max(SMALL_TABLE_SNAPSHOT_BUDGET).min(node_limit)
}

/// The configuration and size of a table, and the nodes that have it. Returned by
/// [`RawTable::info`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TableInfo {
    /// Name of the table.
    pub name: String,
    /// How the table stores its keys: unsorted, sorted, or with several values for each key.
    pub kind: Kind,
    /// Policy for concurrent writes.
    pub policy: Policy,
    /// The entire configuration.
    pub config: TableConfig,
    /// Number of stored records: see [`RawTable::len`].
    pub records: usize,
    /// Bytes of all keys and values, and about 40 more for each record.
    pub bytes: usize,
    /// Names of the linked nodes that also have the table.
    pub other_nodes: Vec<String>,
    /// Names of those `other_nodes` with which this node has finished syncing the table.
    pub joined: Vec<String>,
    /// Name of the leader. During a network partition, this is the leader of this node's side.
    pub leader: String,
    /// True if the table accepts writes on this node.
    pub writable: bool,
    /// Set while the application or an operator has paused the table's writes on this node.
    pub paused: Option<PauseStatus>,
}

/// Keeps a table paused on this node until the guard is dropped. Returned by
/// `Table::pause`.
#[must_use = "the pause ends as soon as the guard is dropped"]
pub struct PauseGuard {
    table: RawTable,
}

debug_as!(PauseGuard, guard, table: guard.table.name());

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let table = &self.table;
        table.pause_queue().remove_guard(|| {
            let id = table.id();
            let Ok(()) =
                table.engine().command::<Infallible>(|node, now| Ok(node.unpause(now, id)));
        });
    }
}

/// A writer's permission to write, from [`RawTable::unpaused`]. Dropping it admits the next writer
/// in the queue.
///
/// The module [`access`] explains how the [`PauseQueue`] keeps the order of the writers.
struct WriterTurn<'t> {
    pause_queue: &'t PauseQueue,
    /// The writer's position at the head of the queue. `None` if the writer did not have to wait.
    _position: Option<(SemaphorePermit<'t>, QueueEntry<'t>)>,
}

/// The tables in which this node may evict keys now: they have an eviction policy, and this node
/// may write to them.
///
/// All tables share one memory limit, so the best key to evict may be in another table. For
/// example, a write to `pages` may choose an idle key of `thumbnails`. The writer holds only the
/// lock of `pages`, and samples the other tables through their lock-free readers
/// ([`NeighbourTables`]). It deletes the chosen keys after it has released its own lock
/// ([`EvictableTables::evict_displaced`]).
///
/// An eviction is a delete, which reaches every node. So a key that is read only on node B must not
/// look idle to node A, and the nodes [report](RawTable::report_uses) to each other which keys were
/// used.
///
/// Lock order: this lock may be taken while a table's lock is held.
#[derive(Default)]
pub(crate) struct EvictableTables(RwLock<BTreeMap<TableId, Weak<TableState>>>);

impl EvictableTables {
    /// Evicts about `bytes` bytes, from any of the tables. Returns false if there is no such table.
    pub(crate) fn evict(&self, bytes: usize) -> bool {
        let first = self.0.read().values().find_map(RawTable::upgrade);
        first.inspect(|table| table.with_writer(|writer| writer.evict(bytes))).is_some()
    }

    /// Evicts the keys that a write has chosen in other tables than its own, to free memory. If
    /// such a table stays locked for too long, its keys are skipped. Waiting could deadlock,
    /// because this thread itself may hold that lock.
    #[cold]
    pub(crate) fn evict_displaced(&self, displaced: Vec<(TableId, Victim)>) {
        let mut victims: BTreeMap<TableId, Vec<Victim>> = BTreeMap::new();
        displaced.into_iter().for_each(|(id, victim)| victims.entry(id).or_default().push(victim));
        for (id, victims) in victims {
            let Some(table) = self.0.read().get(&id).and_then(RawTable::upgrade) else { continue };
            let Some(mut locked) = table.state.locked.try_lock_for(EVICTION_LOCK_TIMEOUT) else {
                continue;
            };
            table.write_to(&mut locked, |writer| writer.evict_victims(&victims));
        }
    }
}

impl NeighbourTables for RawTable {
    fn for_each(&self, visit: &mut dyn FnMut(TableId, Evict, &dyn Records)) {
        let evictable_tables = self.state.resources.evictable_tables.0.read();
        for table in evictable_tables
            .values()
            .filter_map(RawTable::upgrade)
            .filter(|it| it.id() != self.id())
        {
            visit(table.id(), table.rules().evict, &table.state.records);
        }
    }
}
