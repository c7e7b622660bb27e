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
//! The lent `Handle` of a clean-up hook also carries a [`Guard`], which restricts its writes.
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

pub(crate) use config::FunctionState;
pub use read::Value;
pub(crate) use write::Execution;

use crate::blocking::Congestion;
use crate::callback::events::Guard;
use crate::callback::functions::{Functions, Resolver, Version};
use crate::callback::policy::Judge;
use crate::clock::{ClockOffset, moment, now, now_and_nanos, steady};
use crate::debug_as;
use crate::encoding::shape::Shape;
use crate::engine::Engine;
use crate::error::WriteError;
use crate::handle::Handle;
use crate::memory::Memory;
use crate::receipt::Receipt;
use crate::transport::Mesh;
use access::{Access, Busy, Turnstile};
use acks::Acks;
use config::{Declared, Identity, Judging, rules};
use eviction::Caches;
use forwarding::UnsentRequests;
use state::{BellGuard, BellLock, Lines, Machine, Time};
use std::convert::Infallible;
use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    ConfigHistory, Incarnation, KeyChange, Kind, Message, Millis, NewTable, Policy, SweepScope,
    Table, TableConfig, TableId, TooOld,
};
use tombolo_data::{DueCollection, TableRules};
use tombolo_status::PauseStatus;
use tombolo_store::{ConcurrentStore, CowSnapshot, Reader, SnapshotUnit};
use watch::hub::Hub;
use work_lists::Lists;

/// Number of times that a transaction runs without the table's lock before it takes the lock, so
/// that a busy key cannot starve the transaction.
const OPTIMISTIC_RUNS: usize = 4;

/// Parts of the node that all its tables use.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) functions: Arc<Functions>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) caches: Arc<Caches>,
    pub(crate) lists: Lists,
    /// Cancelled when the node ends.
    pub(crate) running: CancellationToken,
}

impl Common {
    pub(crate) fn new(mesh: Mesh, functions: Arc<Functions>, max_memory: Option<u64>) -> Common {
        Common {
            mesh: Arc::new(mesh),
            functions,
            memory: Arc::new(Memory::new(max_memory)),
            caches: Arc::default(),
            lists: Lists::default(),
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
    identity: Identity,
    common: Common,
    declared: Declared,
    time: Time,
    records: Reader,
    machine: BellLock<Machine>,
    hub: Hub,
    acks: Acks,
    access: Access,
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
        common: Common,
    ) -> RawTable {
        let NewTable { id, name, config: declaration, history: epochs, .. } = new;
        let identity = Identity::new(table.me(), &new);
        let used = common.lists.used.entrance(id);
        records.on_use(move || used.enter());
        let leads = Arc::<AtomicBool>::default();
        let access = Access::new(Arc::clone(&leads), &common.running);
        let rules = rules(declaration);
        let machine = Machine::new(id, table, records.clone(), rules, &common.lists, leads);
        let state = Arc::new(TableState {
            identity,
            declared: Declared::new(name, declaration, epochs, &common.functions, &records),
            time: Time::new(declaration.is_strict()),
            records,
            machine: BellLock::new(machine, Machine::before_unlock),
            hub: Hub::default(),
            acks: Acks::new(common.lists.awaited.entrance(id)),
            access,
            unsent_requests: UnsentRequests::default(),
            shapes: Default::default(),
            common,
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
        self.with_node(self.node().lend(None))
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

    /// Returns the guard of this handle's writes, if the handle belongs to a clean-up hook.
    #[inline]
    pub(crate) fn guard(&self) -> Option<&Arc<Guard>> {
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
        self.with(|table| table.end_alarms());
    }

    /// Registers the function that extracts the version from a value of this table under `name`,
    /// and ends the alarm for a missing function.
    pub fn add_versioner(
        &self,
        name: &str,
        version: impl Fn(&[u8]) -> Option<Version> + Send + Sync + 'static,
    ) {
        self.engine().tables().functions.add_versioner(name, self.name(), Arc::new(version));
        self.with(|table| table.end_alarms());
    }

    /// Returns the table's name.
    #[inline]
    pub fn name(&self) -> &str {
        self.state.identity.name()
    }

    /// Returns the current declaration. It can be altered while the cluster runs.
    pub fn declaration(&self) -> TableConfig {
        TableConfig::clone(&self.state.declared.declaration())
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
        self.peek(|table| table.is_catching_up())
    }

    /// True if the table was dropped, or replaced by another node's. This handle never works again.
    #[inline]
    pub fn is_withdrawn(&self) -> bool {
        self.state.access.is_withdrawn()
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
            if self.is_withdrawn() {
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
        let config = TableConfig { policy, owner_down, ttl: None, ..self.declaration() };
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
        self.state.time.is_logged()
    }

    /// Returns the number of records: keys that hold a value, or objects of a bag. An expired
    /// record counts until it is swept, some seconds later. This counts what is stored, so it
    /// includes hidden records, and the two records that each lease has for itself.
    pub fn len(&self) -> usize {
        self.with(|table| table.len())
    }

    /// Returns the number of deleted records that are remembered until every member knows of them.
    pub fn tombstones(&self) -> usize {
        self.with(|table| table.tombstones())
    }

    /// Returns the number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.with(|table| table.expired())
    }

    /// True if the table has no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sum of hashes over the live records: dot, key, value and expiry of each. Two
    /// nodes that have taken in the same writes and have the same fingerprint have the same table.
    pub fn fingerprint(&self) -> u64 {
        self.with(|table| table.fingerprint())
    }

    /// Returns the kind of the table: set, ordered set or bag.
    #[inline]
    pub fn kind(&self) -> Kind {
        self.state.identity.kind()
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
    pub(crate) fn declared_name(&self) -> &str {
        self.state.identity.declared_name()
    }

    pub(crate) fn set_shadowed(&self, is_shadowed: bool) {
        self.state.identity.set_shadowed(is_shadowed);
    }

    pub(crate) fn epochs(&self) -> Arc<ConfigHistory> {
        self.state.declared.epochs()
    }

    /// Returns the message that declares this table.
    pub(crate) fn declare(&self) -> Message {
        let declaration = self.declaration();
        Message::Declare {
            name: self.full_name(),
            config: declaration,
            history: (*self.epochs()).clone(),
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
        &self.state.common.mesh
    }

    #[inline]
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.state.common.memory
    }

    /// Returns the current rules of transactions.
    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        self.state.declared.rules()
    }

    /// Returns the current judge of siblings, which applies the table's policy.
    pub(crate) fn judge(&self) -> Arc<Judge> {
        self.state.declared.judge()
    }

    pub(crate) fn judging(&self) -> &Judging {
        self.state.declared.judging()
    }

    /// Returns the time by which readers see expiries.
    #[inline]
    pub(crate) fn now(&self) -> Millis {
        self.state.time.logged().unwrap_or_else(now)
    }

    /// Returns true if renewals may wait unread, because the process has paused. A deadline that
    /// has passed by this node's clock is then no proof that its key has expired.
    #[inline]
    pub(crate) fn may_lack_renewals(&self, steady: Millis) -> bool {
        let pauses = self.mesh().pauses();
        !self.is_strict()
            && (pauses.is_behind(steady)
                || self.state.time.lacks_missed_writes()
                || self.state.time.is_expiry_check_late(steady, pauses.longest_unnoticed()))
    }

    /// Extends the deferral of expiries beyond the time for which the node is behind, or ends that
    /// extension. An extension must begin before the node counts as caught up.
    pub(crate) fn set_lacks_missed_writes(&self, lacks: bool) {
        self.state.time.set_lacks_missed_writes(lacks);
    }

    /// Notes that the task of [`RawTable::tell_expiries`] runs.
    pub(crate) fn note_expiry_check(&self) {
        self.state.time.note_expiry_check(steady());
    }

    /// Returns [`RawTable::now`] and the steady time for a step of the locked `table`, and
    /// [defers its expiries](Table::defer_expiries) if renewals may be missing. Both come from one
    /// reading of the clock, so no step gets the time after a pause without the deferral.
    #[inline]
    fn read_clock(&self, table: &mut Table<ConcurrentStore>) -> (Millis, Millis) {
        let (now, nanos) = now_and_nanos();
        let steady = Millis(nanos / 1_000_000);
        table.defer_expiries(self.may_lack_renewals(steady));
        (self.state.time.logged().unwrap_or(now), steady)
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
        if self.is_strict() { self.rules().clock_offset } else { ClockOffset::NONE }
    }

    /// Returns the lock-free reader of the stored records.
    #[inline]
    pub fn records(&self) -> &Reader {
        &self.state.records
    }

    /// Returns the watchers of the table.
    pub(crate) fn hub(&self) -> &Hub {
        &self.state.hub
    }

    #[inline]
    pub(crate) fn acks(&self) -> &Acks {
        &self.state.acks
    }

    #[inline]
    pub(crate) fn access(&self) -> &Access {
        &self.state.access
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &Congestion {
        self.state.machine.congestion()
    }
}

/// The table's life cycle, and steps under its lock.
impl RawTable {
    /// Adopts an altered declaration.
    pub(crate) fn adopt(&self, declaration: &TableConfig, epochs: ConfigHistory) {
        let mut machine = self.state.machine.lock();
        machine.table_mut().adopt(declaration, epochs.clone());
        let functions = &self.state.common.functions;
        self.state.declared.alter(
            self.declared_name(),
            declaration,
            epochs,
            functions,
            &self.state.records,
        );
        machine.keyspace().set_rules(self.rules());
        self.note_if_cache(&mut machine);
    }

    /// Runs a short step on the machine, and wakes the writers whose wait it may have ended.
    pub(crate) fn with<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let mut machine = self.state.machine.lock();
        self.set_clock(machine.table_mut());
        let result = step(machine.table_mut());
        if machine.follow_peers() {
            self.state.acks.forget_confirmed();
        }
        // Sync chunks and op acknowledgements pass through here, so check for renewals of deleted
        // values (rule 9).
        if self.is_writable() {
            self.write_to(&mut machine, |writer| writer.delete_overtaken());
        }
        self.note_if_cache(&mut machine);
        // A node that ends closes its links. Without peers to wait for, all writes would seem
        // acknowledged.
        let has_moved =
            !self.mesh().has_ended() && self.state.acks.note_acked(machine.table().acked_by_all());
        drop(machine);
        self.state.acks.release(has_moved, self.mesh().delegation());
        result
    }

    /// Runs a short step on the machine that cannot end the wait of any writer.
    pub(crate) fn peek<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        step(self.state.machine.lock().table_mut())
    }

    /// Runs a short step on the machine and the lines of clients that wait for its keys.
    pub(crate) fn watching<R>(
        &self,
        step: impl FnOnce(&mut Table<ConcurrentStore>, &mut Lines) -> R,
    ) -> R {
        let mut machine = self.state.machine.lock();
        let (table, lines) = machine.watching();
        step(table, lines)
    }

    /// Opens the table for writes.
    pub(crate) fn open(&self) {
        self.state.access.open();
        self.note_if_cache(&mut self.state.machine.lock());
    }

    /// Marks the table as dropped, or as replaced by another before it was ever open. No writer
    /// waits for peers any more.
    pub(crate) fn withdraw(&self) {
        self.state.access.withdraw();
        self.with(|table| {
            let contacts: Vec<Incarnation> = table.attached_peers().map(|(peer, _)| peer).collect();
            contacts.into_iter().for_each(|peer| table.detach(peer));
        });
    }

    /// Keeps changes in the feed from now on. Returns the number of the last change so far.
    pub(crate) fn start_feed(&self) -> u64 {
        self.peek(Table::watch)
    }

    /// Returns at most `most` changes after the one with the given number.
    pub(crate) fn changes_since(
        &self,
        number: u64,
        most: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.peek(|table| table.changes_since(number, most))
    }

    /// Returns a number that grows whenever a finished write has left changes for watches. It takes
    /// no lock, so it is a cheap way to find out that a watch has nothing new.
    pub fn feed_version(&self) -> u64 {
        self.state.machine.rings()
    }

    /// Waits for the end of the write that is being applied, if there is one. Readers may see a
    /// write before [`RawTable::feed_version`] counts it. A large transaction is not waited for.
    pub fn wait_for_current_write(&self) {
        self.state.machine.wait_for_short_holder();
    }

    /// Frees old changes of the feed. See [`Table::trim_changes`].
    pub(crate) fn trim_changes(&self, delivered: u64) {
        self.peek(|table| table.trim_changes(delivered));
    }

    /// Waits until the feed has changes that no earlier call has reported.
    pub(crate) async fn changed(&self) {
        self.state.machine.rung().await;
    }

    /// Does one step of upkeep. Returns true if the current round has more to do.
    pub(crate) fn upkeep(&self, may_sweep: SweepScope) -> bool {
        let mut machine = self.state.machine.lock();
        let (now, steady) = self.read_clock(machine.table_mut());
        if self.pressure() > tombolo_data::MemoryPressure::None {
            machine.table_mut().relieve_memory_pressure();
        }
        let has_more = machine.upkeep(steady, now, may_sweep);
        machine.warn_of_overruns(self.name());
        has_more
    }

    /// Returns the first deadline of a collection, or the first that follows `after`.
    pub(crate) fn next_deadline(&self, after: Option<&DueCollection>) -> Option<Millis> {
        Some(tombolo_data::Records::due(&self.state.records, after, Millis(u64::MAX), 1).pop()?.0)
    }

    /// Does one step of the upkeep of collections.
    pub(crate) fn clean(&self) -> tombolo_data::GcProgress {
        let mut machine = self.state.machine.lock();
        if !self.is_withdrawn() {
            machine.list_collections();
        }
        if !self.is_writable() {
            return tombolo_data::GcProgress::default();
        }
        self.write_to(&mut machine, |writer| writer.collect_garbage())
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
    pub declaration: TableConfig,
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

impl RawTable {
    /// Returns true if the declaration has changed since the table was created.
    pub fn was_altered(&self) -> bool {
        self.epochs().current() > 0
    }

    /// Returns true if this node knows of a write to the table, even if all its records are gone
    /// again. The result never changes back to false. Alterations are not writes.
    pub fn was_written(&self) -> bool {
        // The first test takes no lock.
        self.records().bytes() > 0 || self.peek(|table| !table.seen().is_empty())
    }

    /// Returns the declaration, size and peers of the table.
    pub fn info(&self) -> TableInfo {
        let view = self.engine().view_of(self);
        let leader = self.engine().driver().lock().leader_name().to_owned();
        let (carried, missing) =
            view.map(|view| (view.carried_by, view.missing)).unwrap_or_default();
        let joined: Vec<Incarnation> =
            carried.iter().filter(|peer| !missing.contains(peer)).copied().collect();
        let declaration = self.declaration();
        TableInfo {
            name: self.name().to_owned(),
            kind: declaration.kind,
            policy: declaration.policy.clone(),
            declaration,
            records: self.len(),
            bytes: self.records().bytes(),
            other_nodes: self.engine().mesh().names(&carried),
            joined: self.engine().mesh().names(&joined),
            leader,
            writable: self.is_writable(),
            paused: self.turnstile().status(),
        }
    }
}

// MERGED: Pausing a table on this node for the lifetime of a guard.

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
        table.turnstile().open(|| {
            let id = table.id();
            let Ok(()) =
                table.engine().command::<Infallible>(|node, now| Ok(node.unpause(now, id)));
        });
    }
}

/// Turn of a writer that waited for the end of a pause; see [`RawTable::unpaused`]. Dropping it
/// lets the next waiting writer go.
struct Turn<'t> {
    turnstile: &'t Turnstile,
    /// Place in the queue; `None` if the writer did not have to wait.
    _place: Option<(SemaphorePermit<'t>, Busy<'t>)>,
}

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
    ///   asks for [`Ack::All`](crate::Ack::All) waits until its timeout.
    /// - The table asks for no syncs, and expired values are hidden but not removed.
    /// - Reads go on, and so do answers to the syncs of other nodes.
    /// - If this node is the leader, the atomic operations of the whole island wait. If another
    ///   node is the leader and has written since, no new leader can follow it before this node has
    ///   those writes.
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
        self.turnstile().close(|| self.engine().driver().lock().pause(self.id()));
        PauseGuard { table: self.clone() }
    }

    /// True if a large transaction keeps a thread waiting for the table's lock. Each further writer
    /// would occupy another thread, unless it waits for [`RawTable::decongested`] first.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.congestion().is_there()
    }

    /// Waits until a [congested](RawTable::is_congested) table has let a thread through.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn decongested(&self) {
        self.congestion().eased().await;
    }

    /// True if a writer has to wait: the table is paused, or writers that waited for the end of a
    /// pause have not all written yet. It costs one load of an atomic.
    #[inline]
    pub fn is_paused(&self) -> bool {
        !self.turnstile().is_free()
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
    /// A dropped call gives up its place in the queue.
    pub async fn unpaused(&self) -> Result<impl Send + use<'_>, WriteError> {
        let turnstile = self.turnstile();
        if turnstile.is_free() {
            return Ok(Turn { turnstile, _place: None });
        }
        self.stand_in_line(turnstile).await
    }

    async fn stand_in_line<'t>(&self, turnstile: &'t Turnstile) -> Result<Turn<'t>, WriteError> {
        // Count this writer as waiting now, so that later writers queue behind it.
        let busy = Busy::new(turnstile);
        let permit = self.while_running(turnstile.first_in_line()).await?;
        self.while_running(turnstile.no_guard()).await?;
        Ok(Turn { turnstile, _place: Some((permit, busy)) })
    }

    /// Calls `write` when it is this writer's turn. If the table is paused again before the write,
    /// the writer keeps its place in the queue.
    pub async fn in_turn<R>(
        &self,
        mut write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        // Fast path: nearly always the table is open and not paused, and no future is needed.
        if self.is_writable() && self.turnstile().is_free() {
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
        let turn = self.stand_in_line(self.turnstile()).await?;
        loop {
            match write() {
                Err(WriteError::Paused) => {
                    self.while_running(turn.turnstile.no_guard()).await?;
                }
                done => return done,
            }
        }
    }

    /// Returns the error of a write that timed out before its turn: the table was paused, or had
    /// not opened yet.
    #[inline]
    pub fn waited_for(&self) -> WriteError {
        if self.is_writable() { WriteError::Paused } else { WriteError::NotReady }
    }

    async fn while_running<R>(&self, wait: impl Future<Output = R>) -> Result<R, WriteError> {
        tokio::select! {
            // Prefer a completed wait, even if the node stops at the same moment.
            biased;
            done = wait => Ok(done),
            () = self.access().running().cancelled() => {
                let is_dropped = self.is_withdrawn();
                Err(if is_dropped { WriteError::TableDropped } else { WriteError::Stopped })
            }
        }
    }

    pub(crate) fn turnstile(&self) -> &Turnstile {
        self.access().turnstile()
    }
}

// MERGED: Captures of several tables at one moment, for backups and exports.

/// Time for which the locks of some tables are held while another one is busy.
const PATIENCE: Duration = Duration::from_millis(5);

/// Bytes of replaced records that the capture of a small table may hold.
const ROOM: usize = 64 << 20;

/// Bytes that a capture may hold however low the node's memory limit is.
const LEAST_ROOM: usize = 16 << 20;

/// Begins a capture of each table, all at one moment. Returns them with the time of that moment,
/// or else a table that is catching up.
///
/// This is the only place that holds the locks of several tables, and it never waits long for one
/// while it holds another.
pub(crate) fn capture_all(tables: &[RawTable]) -> Result<(Vec<CowSnapshot>, Millis), &RawTable> {
    let mut machines = Vec::with_capacity(tables.len());
    while let Some(table) = tables.get(machines.len()) {
        match table.state.machine.try_lock_for(PATIENCE) {
            Some(machine) => machines.push(machine),
            None => {
                machines.clear();
                drop(table.state.machine.lock());
            }
        }
    }
    if let Some(at) = machines.iter().position(|machine| !machine.table().is_consistent()) {
        return Err(&tables[at]);
    }
    let begin = |(table, machine): (&RawTable, &mut BellGuard<'_, Machine>)| {
        let grain =
            if table.rules().has_collections { SnapshotUnit::Keys } else { SnapshotUnit::Records };
        machine.table_mut().store_mut().cow_snapshot(grain, room(table))
    };
    Ok((tables.iter().zip(&mut machines).map(begin).collect(), now()))
}

/// Returns the bytes that a capture may hold: so few that a slow reader does not fill the node.
fn room(table: &RawTable) -> usize {
    let spare = (table.memory().room() / 16).max(LEAST_ROOM);
    (table.state.records.bytes() / 4).max(ROOM).min(spare)
}
