//! A table of bytes: the one type through which the application, the Redis port and the node's own
//! tasks all use a table.
//!
//! A [`RawTable`] is a cheap handle, and all its clones share one `TableState`. That state wraps
//! the pure replication logic of `tombolo-core` in a lock, and keeps the records beside the lock,
//! so that readers do not need it. This file has the type, its life cycle and the access to its
//! lock. The other files add one topic each. Begin with `write.rs`, the write path, and `read.rs`.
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
//! | with a lent `Handle` | [`RawTable::lend`] | no | hooks, and tasks that submit writes |
//! | without a node | [`RawTable::without_node`] | no | the engine, watches |
//!
//! The lent `Handle` of a clean-up hook also carries a [`CleanupGuard`], which restricts its writes.
//!
//! Invariant: the engine stores only handles without a node, and the application gets only handles
//! with one. A handle without a node can read, and can commit on this node. It must not be used for
//! methods that need the engine, such as [`RawTable::submit`]; they panic.

pub(crate) mod access;
pub(crate) mod acks;
mod bag;
pub(crate) mod config;
pub(crate) mod conflict;
pub(crate) mod eviction;
pub(crate) mod forwarding;
pub(crate) mod leases;
pub(crate) mod long_transaction;
pub(crate) mod read;
pub(crate) mod replication;
pub(crate) mod state;
#[cfg(feature = "strict")]
mod strict_log;
pub(crate) mod take;
pub(crate) mod watch;
pub(crate) mod work_lists;
pub(crate) mod write;

pub use access::PauseGuard;
pub(crate) use config::FunctionState;
pub use read::Value;
pub(crate) use write::Execution;

use crate::blocking::LockContention;
use crate::callback::events::CleanupGuard;
use crate::callback::functions::{Functions, Resolver, Version};
use crate::callback::policy::ConflictResolver;
use crate::clock::{ClockOffset, moment, monotonic, now, now_and_nanos};
use crate::debug_as;
use crate::encoding::shape::Shape;
use crate::engine::Engine;
use crate::error::WriteError;
use crate::handle::Handle;
use crate::memory::Memory;
use crate::receipt::Receipt;
use crate::strict::Strict;
use crate::timeouts::MULTI_TABLE_LOCK_TIMEOUT;
use crate::transport::Mesh;
use access::WriteAccess;
use acks::AckTracker;
use config::{LiveConfig, ResolutionPasses, TableIdentity, rules};
use eviction::EvictableTables;
use forwarding::UnsentRequests;
use state::{KeyWaitQueues, LockedState, NotifyingGuard, NotifyingLock, TableClock};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    ConfigHistory, Incarnation, KeyChange, Kind, Message, Millis, NewTable, Policy, SweepScope,
    Table, TableConfig, TableId, TooOld,
};
use tombolo_data::{DueCollection, TableRules};
use tombolo_status::PauseStatus;
use tombolo_store::{ConcurrentStore, CowSnapshot, Reader, SnapshotUnit};
use watch::hub::WatchHub;
use work_lists::WorkLists;

/// Number of times that a transaction runs without the table's lock before it takes the lock, so
/// that a busy key cannot starve the transaction.
const OPTIMISTIC_RUNS: usize = 4;

/// Bytes of replaced records that the capture of a small table may hold.
const SMALL_TABLE_SNAPSHOT_BUDGET: usize = 64 << 20;

/// Bytes that a capture may hold however low the node's memory limit is.
const MIN_SNAPSHOT_BUDGET: usize = 16 << 20;

/// Parts of the node that all its tables use.
#[derive(Clone)]
pub(crate) struct NodeResources {
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) functions: Arc<Functions>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) evictable_tables: Arc<EvictableTables>,
    pub(crate) lists: WorkLists,
    /// Cancelled when the node ends.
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

/// A table whose keys and values are bytes.
///
/// Reads are local, and do not take the table's lock. A read may wait while the same key is edited
/// in place, which only Redis commands and writes to collections do. A write is applied here at
/// once and sent to every linked node. [`RawTable::acknowledged`] waits until other nodes have it.
///
/// A [typed](RawTable::is_typed) table takes only the bytes of keys and values, as
/// [`RawTable::parse_key`] and [`RawTable::parse_value`] return them. It refuses the transactions
/// and calls of this type: use `Table::transaction`.
#[derive(Clone)]
pub struct RawTable {
    state: Arc<TableState>,
    /// The node of the table. `None` in the handles that the node's engine stores.
    node: Option<Arc<Handle>>,
}

debug_as!(RawTable, table, name: table.name(), kind: table.kind(), len: table.len());

/// The fields that all handles of a table share. The core's state machine is behind a lock
/// that is held briefly. The records beside it are read without a lock.
///
/// Lock order: the node machine, a table, a link's queue. None is held over a wait. The waiters'
/// lock is taken last. Wakers are called while neither it nor a table's lock is held.
struct TableState {
    identity: TableIdentity,
    resources: NodeResources,
    live_config: LiveConfig,
    clock: TableClock,
    records: Reader,
    locked: NotifyingLock<LockedState>,
    hub: WatchHub,
    acks: AckTracker,
    access: WriteAccess,
    unsent_requests: UnsentRequests,
    /// The shapes of the keys and the values that this process has first opened the table with.
    shapes: [OnceLock<Shape>; 2],
}

/// Creating a table, and handles to it.
impl RawTable {
    /// Creates a closed table, and returns a handle without a node.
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
            clock: TableClock::new(config.is_strict()),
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

    /// Returns a handle to the same table that has no guard, and does not keep the node running.
    #[inline]
    pub fn lend(&self) -> RawTable {
        self.with_node(self.node().non_owning(None))
    }

    /// Returns a handle to the same table that does not refer to the node at all.
    pub(crate) fn without_node(&self) -> RawTable {
        RawTable { state: Arc::clone(&self.state), node: None }
    }

    /// Returns a handle without a node, unless the table has been freed.
    fn upgrade(state: &Weak<TableState>) -> Option<RawTable> {
        Some(RawTable { state: state.upgrade()?, node: None })
    }

    /// Returns true if both handles refer to the same table, and not only to one of the same name.
    pub(crate) fn is_same_table(&self, other: &RawTable) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    /// Returns the node of this handle. Panics for a handle without a node.
    pub(crate) fn node(&self) -> &Handle {
        self.node.as_deref().expect("only handles with a node are used to reach the engine")
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.node().engine
    }

    /// Returns the back end that orders this table's requests through Raft, or `None` if the engine
    /// orders them under a leader lease. Only a handle with a node can reach the back end.
    #[inline]
    fn raft_backend(&self) -> Option<&Arc<Strict>> {
        self.is_strict().then(|| &self.node().strict)
    }

    /// Returns the guard of this handle's writes, if the handle belongs to a clean-up hook.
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
    pub fn runtime(&self) -> &tombolo_platform::task::Runtime {
        self.engine().runtime()
    }

    /// Returns true if this handle was opened through
    /// [`NodeDownEvent::guarded`](crate::NodeDownEvent::guarded).
    pub fn is_guarded(&self) -> bool {
        self.guard().is_some()
    }

    /// Registers a conflict resolver for this table under `name`, and ends the alarm for a missing
    /// function.
    pub fn add_resolver(&self, name: &str, resolver: impl Resolver) {
        self.engine().tables().functions.add_resolver(name, Some(self.name()), Arc::new(resolver));
        self.with_core(|table| table.end_alarms());
    }

    /// Registers the function that extracts the version from a value of this table under `name`,
    /// and ends the alarm for a missing function.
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

    /// Returns the current declaration. It can be altered while the cluster runs.
    pub fn config(&self) -> TableConfig {
        TableConfig::clone(&self.state.live_config.config())
    }

    /// True if the table takes writes: the node has joined its cluster, and the table is filled.
    /// Until then reads see the records that have arrived so far, which may be none.
    #[inline]
    pub fn is_writable(&self) -> bool {
        self.state.access.is_open()
    }

    /// True while readers on this node may see parts of transactions. See
    /// [`Node::catching_up`](crate::Node::catching_up).
    pub fn is_catching_up(&self) -> bool {
        self.peek_core(|table| table.is_catching_up())
    }

    /// True if the table was dropped, or replaced by another node's. This handle never works again.
    #[inline]
    pub fn is_dropped(&self) -> bool {
        self.state.access.is_dropped()
    }

    /// Accepts writes of this node to the table also while the node's memory is full. This is for a
    /// few small records that must be changed at such a time, such as the rights of users.
    pub fn accept_writes_when_full(&self) {
        self.access().accept_writes_when_full();
    }

    /// Waits until the table takes writes.
    ///
    /// # Errors
    ///
    /// [`WriteError::TableDropped`] or [`WriteError::Stopped`], if the table will never take any.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn writable(&self) -> Result<(), WriteError> {
        loop {
            // Register for the notification first, so that an opening right after the check is not
            // missed.
            let opened = self.access().changed();
            if self.is_writable() {
                return Ok(());
            }
            if self.is_dropped() {
                return Err(WriteError::TableDropped);
            }
            tokio::select! {
                () = opened => {}
                () = self.engine().life().ended() => return Err(WriteError::Stopped),
            }
        }
    }

    /// Returns true if the table can have collections: see [`TableConfig::takes_collections`].
    pub fn takes_collections(&self) -> bool {
        self.rules().has_collections
    }

    /// Returns true if the table contains collections that its configuration hides.
    ///
    /// `ALTER` refuses such a configuration, but cannot see beyond a network partition. For
    /// example, one side sets `owner_down=hide`, while the other side writes a hash to the table.
    pub fn hides_collections(&self) -> bool {
        if self.takes_collections() || self.records().collections().is_empty() {
            return false;
        }
        // In other kinds of tables, a key may only look like a record of a collection.
        let policy = tombolo_core::Policy::Newest;
        let owner_down = tombolo_core::OwnerDown::Keep;
        let config = TableConfig { policy, owner_down, ttl: None, ..self.config() };
        config.takes_collections() && !config.is_strict()
    }

    /// Returns the time that is left until `expires`.
    #[inline]
    pub fn time_until(&self, expires: SystemTime) -> Duration {
        // The time of a strict table stands still while it is idle, and may be ahead after a jump.
        let of_table = self.clock_offset().to_cluster(self.now());
        let now = of_table.max(crate::clock::now());
        expires.duration_since(moment(now)).unwrap_or_default()
    }

    /// Returns true if the table is declared `consistency=strict`.
    #[inline]
    pub fn is_strict(&self) -> bool {
        self.state.clock.follows_log()
    }

    /// Returns true if a write commits on one node first, and then reaches the peers as an op that
    /// they acknowledge, or by a sync. False if it commits through the Raft log.
    #[inline]
    pub(crate) fn is_replicated_by_ops(&self) -> bool {
        !self.is_strict()
    }

    /// Returns the number of records: keys that hold a value, or objects of a bag. An expired
    /// record counts until it is swept, some seconds later. This counts what is stored, so it
    /// includes hidden records, and the two records that each lease has for itself.
    pub fn len(&self) -> usize {
        self.with_core(|table| table.len())
    }

    /// Returns the number of deleted records that are remembered until every member knows of them.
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

    /// Returns the sum of hashes over the live records: dot, key, value and expiry of each. Two
    /// nodes that have taken in the same writes and have the same fingerprint have the same table.
    pub fn fingerprint(&self) -> u64 {
        self.with_core(|table| table.fingerprint())
    }

    /// Returns the kind of the table: set, ordered set or bag.
    #[inline]
    pub fn kind(&self) -> Kind {
        self.state.identity.kind()
    }

    /// Returns true if the declaration has changed since the table was created.
    pub fn was_altered(&self) -> bool {
        self.config_history().current() > 0
    }

    /// Returns true if this node knows of a write to the table, even if all its records are gone
    /// again. The result never changes back to false. Alterations are not writes.
    pub fn was_written(&self) -> bool {
        // The first test takes no lock.
        self.records().bytes() > 0 || self.peek_core(|table| !table.seen().is_empty())
    }

    /// Returns the declaration, size and peers of the table.
    pub fn info(&self) -> TableInfo {
        let view = self.engine().view_of(self);
        let leader = self.engine().driver().lock().leader_name().to_owned();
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

    /// Returns [`WriteError::Kind`] unless each key of the table holds a bag of objects.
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

/// The parts of the state, for the rest of this crate.
impl RawTable {
    /// Returns the shapes of the key and value types that the table was first opened with.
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

    /// Returns the name by which the node machine knows the table. It differs from
    /// [`RawTable::name`] while a strict table has that name.
    pub(crate) fn original_name(&self) -> &str {
        self.state.identity.original_name()
    }

    pub(crate) fn set_shadowed(&self, is_shadowed: bool) {
        self.state.identity.set_shadowed(is_shadowed);
    }

    pub(crate) fn config_history(&self) -> Arc<ConfigHistory> {
        self.state.live_config.config_history()
    }

    /// Returns the message that declares this table.
    pub(crate) fn declare(&self) -> Message {
        let config = self.config();
        Message::Declare {
            name: self.full_name(),
            config,
            history: (*self.config_history()).clone(),
        }
    }

    /// Returns the name by which nodes identify this table to each other.
    pub(crate) fn full_name(&self) -> String {
        self.state.identity.full_name()
    }

    /// Returns the receipt of a write of this node.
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

    /// Returns the current rules of transactions.
    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        self.state.live_config.rules()
    }

    /// Returns the current judge of siblings, which applies the table's policy.
    pub(crate) fn conflict_resolver(&self) -> Arc<ConflictResolver> {
        self.state.live_config.conflict_resolver()
    }

    pub(crate) fn resolution_passes(&self) -> &ResolutionPasses {
        self.state.live_config.resolution_passes()
    }

    /// Returns the time by which readers see expiries.
    #[inline]
    pub(crate) fn now(&self) -> Millis {
        self.state.clock.log_time().unwrap_or_else(now)
    }

    /// Returns true if renewals may wait unread, because the process has paused. A deadline that
    /// has passed by this node's clock is then no proof that its key has expired.
    #[inline]
    pub(crate) fn may_lack_ttl_updates(&self, monotonic_now: Millis) -> bool {
        let pauses = self.mesh().pauses();
        !self.state.clock.follows_log()
            && (pauses.is_behind(monotonic_now)
                || self.state.clock.lacks_missed_writes()
                || self.state.clock.is_expiry_check_late(monotonic_now, pauses.longest_unnoticed()))
    }

    /// Extends the deferral of expiries beyond the time for which the node is behind, or ends that
    /// extension. An extension must begin before the node counts as caught up.
    pub(crate) fn set_lacks_missed_writes(&self, lacks: bool) {
        self.state.clock.set_lacks_missed_writes(lacks);
    }

    /// Notes that the task of [`RawTable::publish_expiries`] runs.
    pub(crate) fn note_expiry_check(&self) {
        self.state.clock.note_expiry_check(monotonic());
    }

    /// Returns [`RawTable::now`] and the steady time for a step of the locked `table`, and
    /// [defers its expiries](Table::defer_expiries) if renewals may be missing. Both come from one
    /// reading of the clock, so no step gets the time after a pause without the deferral.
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

    /// Returns the offset of [`RawTable::now`] and of the stored times from the cluster time.
    #[inline]
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        // Reads of other tables do not pay for loading the rules.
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
    /// Adopts an altered declaration.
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

    /// Runs a short step on the machine, and wakes the writers whose wait it may have ended.
    pub(crate) fn with_core<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let mut locked = self.state.locked.lock();
        self.set_clock(locked.table_mut());
        let result = step(locked.table_mut());
        if locked.update_receivers() {
            self.state.acks.forget_confirmed();
        }
        // Sync chunks and op acknowledgements pass through here, so check for renewals of deleted
        // values (rule 9).
        if self.is_writable() {
            self.write_to(&mut locked, |writer| writer.delete_overtaken());
        }
        self.update_evictable(&mut locked);
        // A node that ends closes its links. Without peers to wait for, all writes would seem
        // acknowledged.
        let has_moved =
            !self.mesh().has_ended() && self.state.acks.note_acked(locked.table().acked_by_all());
        drop(locked);
        self.state.acks.release(has_moved, self.mesh().delegation());
        result
    }

    /// Runs a short step on the machine that cannot end the wait of any writer.
    pub(crate) fn peek_core<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        step(self.state.locked.lock().table_mut())
    }

    /// Runs a short step on the machine and the lines of clients that wait for its keys.
    pub(crate) fn with_wait_queues<R>(
        &self,
        step: impl FnOnce(&mut Table<ConcurrentStore>, &mut KeyWaitQueues) -> R,
    ) -> R {
        let mut locked = self.state.locked.lock();
        let (table, queues) = locked.table_and_wait_queues();
        step(table, queues)
    }

    /// True if a large transaction keeps a thread waiting for the table's lock. Each further writer
    /// would occupy another thread, unless it waits for [`RawTable::decongested`] first.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.congestion().is_contended()
    }

    /// Waits until a [congested](RawTable::is_congested) table has let a thread through.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn decongested(&self) {
        self.congestion().released().await;
    }

    /// Opens the table for writes.
    pub(crate) fn open(&self) {
        self.state.access.open();
        self.update_evictable(&mut self.state.locked.lock());
    }

    /// Marks the table as dropped, or as replaced by another before it was ever open. No writer
    /// waits for peers any more.
    pub(crate) fn mark_dropped(&self) {
        self.state.access.mark_dropped();
        self.with_core(|table| {
            let peers: Vec<Incarnation> = table.attached_peers().map(|(peer, _)| peer).collect();
            peers.into_iter().for_each(|peer| table.detach(peer));
        });
    }

    /// Keeps changes in the feed from now on. Returns the number of the last change so far.
    pub(crate) fn start_feed(&self) -> u64 {
        self.peek_core(Table::watch)
    }

    /// Returns at most `limit` changes after the one with the given number.
    pub(crate) fn changes_since(
        &self,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.peek_core(|table| table.changes_since(number, limit))
    }

    /// Returns a number that grows whenever a finished write has left changes for watches. It takes
    /// no lock, so it is a cheap way to find out that a watch has nothing new.
    pub fn feed_version(&self) -> u64 {
        self.state.locked.change_count()
    }

    /// Waits for the end of the write that is being applied, if there is one. Readers may see a
    /// write before [`RawTable::feed_version`] counts it. A large transaction is not waited for.
    pub fn wait_for_current_write(&self) {
        self.state.locked.wait_for_short_holder();
    }

    /// Frees old changes of the feed. See [`Table::trim_changes`].
    pub(crate) fn trim_changes(&self, delivered: u64) {
        self.peek_core(|table| table.trim_changes(delivered));
    }

    /// Waits until the feed has changes that no earlier call has reported.
    pub(crate) async fn changed(&self) {
        self.state.locked.changed().await;
    }

    /// Does one step of upkeep. Returns true if the current round has more to do.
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

    /// Returns the first deadline of a collection, or the first that follows `after`.
    pub(crate) fn next_deadline(&self, after: Option<&DueCollection>) -> Option<Millis> {
        Some(tombolo_data::Records::due(&self.state.records, after, Millis(u64::MAX), 1).pop()?.0)
    }

    /// Does one step of the upkeep of collections.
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

// MERGED: Facts about a table: declaration, size, and the nodes that have it.

/// Declaration and size of a table, and the nodes that have it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TableInfo {
    /// Name of the table.
    pub name: String,
    /// Kind of the table: set, ordered set or bag.
    pub kind: Kind,
    /// Policy for concurrent writes.
    pub policy: Policy,
    /// The whole declaration.
    pub config: TableConfig,
    /// Number of keys that hold a value.
    pub records: usize,
    /// Bytes of all keys and values, and about 40 more for each record.
    pub bytes: usize,
    /// Names of the linked nodes that also have the table.
    pub other_nodes: Vec<String>,
    /// Nodes among `other_nodes` that the table is synced with, by name.
    pub joined: Vec<String>,
    /// Name of the leader of this node's island.
    pub leader: String,
    /// True if the table takes writes on this node.
    pub writable: bool,
    /// Pause of the table on this node, if there is one.
    pub paused: Option<PauseStatus>,
}

// MERGED: Captures of several tables at one moment, for backups and exports.

/// Begins a capture of each table, all at one moment. Returns them with the time of that moment,
/// or else a table that is catching up.
///
/// This is the only place that holds the locks of several tables, and it never waits long for one
/// while it holds another.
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

/// Returns the bytes that a capture may hold: so few that a slow reader does not fill the node.
fn snapshot_budget(table: &RawTable) -> usize {
    let node_limit = (table.memory().max_request_bytes() / 16).max(MIN_SNAPSHOT_BUDGET);
    (table.state.records.bytes() / 4).max(SMALL_TABLE_SNAPSHOT_BUDGET).min(node_limit)
}
