//! The set of a node's tables, and the background work on them.
//!
//! Two parties need the tables. The node machine (`tombolo_core::Node`) creates and drops them, and
//! runs its steps on them. The node's tasks and the application look them up all the time, and must
//! not wait for the node machine's lock to do so. Both therefore share one lock-free index:
//!
//! | type | used by | purpose |
//! |---|---|---|
//! | [`TableIndex`] | both of the others | finds a table by id or by name |
//! | [`RegistryHost`] | the node machine, under its lock | adds, renames and removes tables |
//! | [`TableRegistry`] | the engine's tasks | looks tables up, and waits for work on them |
//!
//! For example, when a peer announces the table `users`, the node machine calls `TableHost::create`
//! on the `RegistryHost`. From then on, the task that reads the link finds the table with
//! [`TableRegistry::get`].
//!
//! Invariant: only the `RegistryHost` adds tables to the index or removes them, so the node
//! machine's lock orders all such changes. Every table that can be found by name can also be found
//! by id.
//!
//! A table is *open* once it has its initial data and accepts writes. A table is *shadowed* while a
//! strict table has the same name: `orders` then appears as `orders~shadowed`. A *dump* is a peer's
//! reading of all records of a table, page by page.
//!
//! # Background work
//!
//! The engine's tasks decide when each kind of work runs.
//!
//! - **Garbage collection** frees tombstones that every node has seen, expired values, and the
//!   records of dropped tables: [`TableRegistry::collect_garbage`].
//! - **Conflict resolution** applies a table's policy to keys that have concurrent values
//!   (rule "Siblings"): [`TableRegistry::resolve_conflicts`].
//! - **Memory monitoring** logs warnings, evicts keys if the writers do not keep up, and returns
//!   free memory to the system: [`TableRegistry::watch_memory`].
//! - **Compaction** defragments the heap of the records: [`TableRegistry::compact`].
//!
//! This work shares threads and table locks with the clients. So it proceeds in short steps, and
//! releases the lock after each. Whatever may block, such as a conflict function of the
//! application, runs on a blocking thread.

use crate::callback::events::NodeEvent;
use crate::callback::policy::{PolicyDecision, common_expiry};
use crate::callback::{Callbacks, Functions};
use crate::clock::{monotonic_system_time, now};
use crate::error::StopReason;
use crate::lifecycle::Lifecycle;
use crate::memory::{Memory, WARN_PERCENT, warning, warning_while_joining};
use crate::scheduling::TimeSlice;
use crate::table::backend::TableBackend;
use crate::table::state::WorkLists;
use crate::table::{EvictableTables, NodeResources, RawTable};
use crate::timeouts::{COMPACTION_TIME_SLICE, GC_TIME_SLICE, KEY_USE_REPORT_INTERVAL};
use papaya::{Guard, HashMap};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::sync::Notify;
#[cfg(feature = "strict")]
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    EntryRef, Evict, Incarnation, Kind, MemoryUse, NewTable, Resolution, ResolvableKey, Store,
    SweepScope, SyncReport, Table, TableId, TableLimits, WalkCursor,
};
use tombolo_io::task::Blocking;
use tombolo_status::{MemoryStatus, ProgressStatus, SyncStatus};
use tombolo_store::{Compaction, ConcurrentStore, KeyOrder, TableMemory};
use tombolo_wire::{DumpPage, DumpPart, DumpRecord, DumpRequest};

/// Size in bytes at which a page of a dump is full. A dump sends all records of a table to a peer
/// that calls `RawTable::remote_dump`.
const MAX_DUMP_PAGE_BYTES: usize = 256 * 1024;

/// Maximum number of `RawTable::remote_dump` calls of peers whose position this node remembers.
/// Beyond that, the dump that has been idle the longest fails.
const MAX_OPEN_DUMPS: usize = 1_024;

/// Number of garbage collection passes within which each idle table is visited once.
const IDLE_CHECK_PASSES: usize = 100;

/// Maximum number of keys that one conflict resolution pass handles.
const MAX_KEYS_PER_PASS: usize = 256;

/// Percentages of the memory limit at which a warning is logged.
const WARNING_THRESHOLDS: [u64; 3] = [80, 90, 100];

/// Percentage points by which usage must fall below a threshold before its warning can repeat.
const WARNING_HYSTERESIS: u64 = 5;

/// Percentage of the memory limit at which a node stops trying to join its cluster. It is above
/// 100, because the other nodes may be full, and a new node needs a little more memory than they
/// do.
const JOIN_ABORT_PERCENT: u64 = 125;

/// Minimum number of freed bytes for which it is worth returning memory to the system.
const MIN_TRIM_BYTES: u64 = 2 << 20;

/// A new node estimates how much memory it will need after its initial sync. It does so only once
/// 1/20 of the expected records has arrived, because a smaller sample would be unreliable.
const ESTIMATE_SAMPLE_DIVISOR: u64 = 20;

/// The engine's view of the node's tables, and of the work that is waiting for them.
pub(crate) struct TableRegistry {
    pub(crate) functions: Arc<Functions>,
    index: Arc<TableIndex>,
    /// Work lists of the tables that need attention.
    lists: WorkLists,
    memory: Arc<Memory>,
    evictable_tables: Arc<EvictableTables>,
    /// Names of the tables that must accept writes before the node reports that it is ready.
    required: Mutex<BTreeSet<String>>,
    /// Names of the tables that must be saved to disk now, without waiting for the snapshot
    /// interval.
    to_save: Mutex<BTreeSet<String>>,
    /// Notified when a name is added to `to_save`.
    wants_save: Notify,
    /// Notified when a table was dropped.
    dropped: Notify,
    /// For each table and peer, the sync that the node's status shows. That is the last sync that
    /// changed anything, or the first sync if none has.
    syncs: Mutex<BTreeMap<TableId, BTreeMap<String, SyncStatus>>>,
    dumps: Mutex<DumpCursors>,
}

impl TableRegistry {
    pub(crate) fn new(index: Arc<TableIndex>, resources: &NodeResources) -> TableRegistry {
        TableRegistry {
            index,
            functions: Arc::clone(&resources.functions),
            lists: resources.lists.clone(),
            memory: Arc::clone(&resources.memory),
            evictable_tables: Arc::clone(&resources.evictable_tables),
            required: Mutex::default(),
            to_save: Mutex::default(),
            wants_save: Notify::new(),
            dropped: Notify::new(),
            syncs: Mutex::default(),
            dumps: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, id: TableId) -> Option<RawTable> {
        self.index.by_id.pin().get(&id).cloned()
    }

    /// Returns the table with this name.
    pub(crate) fn named(&self, name: &str) -> Option<RawTable> {
        self.index.by_name.pin().get(name).cloned()
    }

    /// Returns the tables that can be found by name. That leaves out a strict table that is still
    /// being loaded.
    pub(crate) fn all_named(&self) -> Vec<RawTable> {
        self.index.by_name.pin().values().cloned().collect()
    }

    pub(crate) fn all(&self) -> Vec<RawTable> {
        self.index.by_id.pin().values().cloned().collect()
    }

    /// Returns the tables with these ids, without those that do not exist.
    fn with_ids(&self, ids: &[TableId]) -> Vec<RawTable> {
        let tables = self.index.by_id.pin();
        ids.iter().filter_map(|id| tables.get(id).cloned()).collect()
    }

    /// Returns the tables of one back end.
    pub(crate) fn of_backend(&self, backend: TableBackend) -> Vec<RawTable> {
        self.index.of_backend(backend)
    }

    /// Returns all tables except the strict ones, which get their writes from the Raft log instead
    /// of ops and syncs. Only the returned tables count when the node estimates how stale its data
    /// may be, because that is not known for a strict table.
    pub(crate) fn synced(&self) -> Vec<RawTable> {
        self.of_backend(TableBackend::Merging)
    }

    /// Returns the name of a table, or an empty string if the table does not exist.
    pub(crate) fn name_of(&self, id: TableId) -> String {
        self.get(id).map(|table| table.name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Returns true if a large transaction currently locks one of the tables.
    pub(crate) fn has_long_lock(&self) -> bool {
        self.lists.long_locks.any_running()
    }

    /// Keeps the node from reporting that it is ready until the table has its initial data, and
    /// accepts writes.
    pub(crate) fn require(&self, name: &str) {
        self.required.lock().insert(name.to_owned());
    }

    /// Undoes [`Self::require`].
    pub(crate) fn unrequire(&self, name: &str) {
        self.required.lock().remove(name);
    }

    /// Returns the names of the tables that were passed to [`Self::require`], and do not accept
    /// writes yet.
    pub(crate) fn unopened(&self) -> Vec<String> {
        let mut required = self.required.lock();
        required.retain(|name| !self.named(name).is_some_and(|table| table.is_writable()));
        required.iter().cloned().collect()
    }

    /// Requests an immediate snapshot of a table on disk, because its configuration or the
    /// membership has changed.
    pub(crate) fn save_soon(&self, name: &str) {
        self.to_save.lock().insert(name.to_owned());
        self.wants_save.notify_one();
    }

    /// Waits for a call of [`Self::save_soon`], and returns the names of the tables to save. It is
    /// cancel safe.
    pub(crate) async fn to_save(&self) -> BTreeSet<String> {
        self.wants_save.notified().await;
        std::mem::take(&mut self.to_save.lock())
    }

    /// Forgets the syncs of dropped tables, and wakes the task that waits in [`Self::dropped`].
    pub(crate) fn note_dropped(&self) {
        self.syncs.lock().retain(|id, _| self.get(*id).is_some());
        self.dropped.notify_one();
    }

    /// Waits until a table was dropped.
    pub(crate) async fn dropped(&self) {
        self.dropped.notified().await;
    }

    /// Waits until a strict table was created.
    pub(crate) async fn strict_table_created(&self) {
        self.index.strict_table_created.notified().await;
    }

    /// Resolves once this node has, or has ever had, a strict table.
    #[cfg(feature = "strict")]
    pub(crate) fn had_strict(&self) -> impl Future<Output = ()> + use<> {
        self.index.has_strict.clone().cancelled_owned()
    }

    /// Waits until a table has changed since the node machine's last tick.
    pub(crate) async fn dirty(&self) {
        self.lists.dirty.non_empty().await;
    }

    /// Waits until a table needs a pass of garbage collection.
    pub(crate) async fn gc_due(&self) {
        self.lists.gc_due.non_empty().await;
    }

    /// Waits until a table has writers that wait for acknowledgements. Such writers start without a
    /// timer for their timeout, so the caller must then call [`Self::request_ack_timers`]
    /// periodically.
    pub(crate) async fn awaiting_acks(&self) {
        self.lists.awaiting_acks.non_empty().await;
    }

    /// Wakes the writers that have waited for acknowledgements since the previous call, so that
    /// they set timers for their timeouts. A timer costs more than a write, so writers set none at
    /// first. Returns the tables that had waiting writers.
    pub(crate) fn request_ack_timers(&self) -> Vec<RawTable> {
        let tables = self.with_ids(&self.lists.awaiting_acks.take());
        tables.iter().for_each(|table| table.acks().request_timers());
        tables
    }

    /// Waits until a table needs the garbage collection of its collections.
    pub(crate) async fn collection_gc_due(&self) {
        self.lists.collection_gc_due.non_empty().await;
    }

    /// Returns the tables that need the garbage collection of their collections, and empties that
    /// list.
    pub(crate) fn take_collection_gc_due(&self) -> Vec<RawTable> {
        self.with_ids(&self.lists.collection_gc_due.take())
    }

    /// Keeps the report of a sync for the status. A sync that changed nothing does not replace the
    /// report of an earlier one that did.
    pub(crate) fn remember_sync(&self, id: TableId, peer: &str, report: SyncReport) {
        let SyncReport { brought, removed, conflicts } = report;
        let mut tables = self.syncs.lock();
        let syncs = tables.entry(id).or_default();
        if brought + removed + conflicts > 0 || !syncs.contains_key(peer) {
            let at = monotonic_system_time();
            let status = SyncStatus { peer: peer.to_owned(), at, brought, removed, conflicts };
            syncs.insert(peer.to_owned(), status);
        }
    }

    /// Drops the reports of all syncs with a peer.
    pub(crate) fn forget_syncs(&self, peer: &str) {
        self.syncs.lock().values_mut().for_each(|syncs| _ = syncs.remove(peer));
    }

    /// Returns the report of a sync of the table with each peer.
    pub(crate) fn syncs(&self, id: TableId) -> Vec<SyncStatus> {
        self.syncs.lock().get(&id).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Wakes all writers that wait for acknowledgements, because the node has stopped.
    pub(crate) fn release_all(&self) {
        self.all().iter().for_each(|table| table.acks().release_all());
    }

    /// Responds to a peer that reads this node's replica with `RawTable::remote_dump`: returns the
    /// next page of records. It does not take the table's lock.
    pub(crate) fn dump(&self, request: DumpRequest) -> DumpPart {
        let DumpRequest { table, call, cursor } = request;
        let from = self.dumps.lock().take(cursor);
        let page = self.get(table).zip(from).map(|(table, from)| {
            let mut bytes = 0;
            let mut records = Vec::new();
            let next = table.records().resume(&from, table.now(), |stored, entry| {
                // Count the size of the struct too, or a page could contain a million empty
                // records.
                bytes += stored.len() + size_of::<DumpRecord>();
                table.visit_merging_counters(
                    stored,
                    entry,
                    |key, EntryRef { value, expires, .. }| {
                        let value = value.unwrap_or_default();
                        bytes += value.len();
                        records.push(DumpRecord { key: key.into(), value: value.into(), expires });
                    },
                );
                if bytes < MAX_DUMP_PAGE_BYTES {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
            DumpPage { next: next.map_or(0, |next| self.dumps.lock().keep(next)), records }
        });
        DumpPart { table, call, page }
    }
}

/// The background work.
impl TableRegistry {
    /// Does one pass of garbage collection, on the tables that have requested it and on some idle
    /// ones. The tables take turns in short steps, so that a large table does not delay the others.
    pub(crate) async fn collect_garbage(
        &self,
        lifecycle: &Lifecycle,
        idle: &mut IdleTables,
        may_sweep: SweepScope,
    ) {
        self.wipe_dropped(lifecycle);
        let gc_due = self.with_ids(&self.lists.gc_due.take());
        if idle.tables.is_empty() {
            idle.tables = self.all();
            idle.per_pass = idle.tables.len().div_ceil(IDLE_CHECK_PASSES);
        }
        let idle_due = idle.tables.drain(idle.tables.len().saturating_sub(idle.per_pass)..);
        let mut busy: VecDeque<_> = gc_due.into_iter().chain(idle_due).collect();
        let mut turn = TimeSlice::new(GC_TIME_SLICE);
        while let Some(table) = busy.pop_front() {
            if table.gc_step(may_sweep) {
                busy.push_back(table);
            }
            turn.yield_if_over().await;
        }
    }

    /// Frees the records of dropped tables. It does not wait until the last `RawTable` handle of
    /// such a table is gone, because applications and connections may keep one for a long time.
    fn wipe_dropped(&self, lifecycle: &Lifecycle) {
        let dropped = std::mem::take(&mut *self.index.dropped.lock());
        if dropped.is_empty() {
            return;
        }
        let is_in_use =
            |table: &RawTable| self.get(table.id()).is_some_and(|it| it.is_same_table(table));
        assert!(!dropped.iter().any(is_in_use), "only tables that nobody can open are wiped");
        // Freeing a large table would hold up the other tasks of this thread.
        lifecycle.runtime().spawn_blocking(move || {
            for table in dropped {
                let mut next = Some(WalkCursor::START);
                while let Some(from) = next {
                    next = table.peek_core(|core| core.wipe(&from));
                }
                // Empty the store's list of records that range tombstones have deleted, and free
                // the memory of the removed records. Garbage collection normally does both, but
                // does not visit a dropped table.
                while table.peek_core(|core| core.store_mut().take_cleared()).is_some() {}
                table.peek_core(|core| core.store_mut().free_removed());
                table.access().running().cancel();
            }
        });
    }

    /// Starts a pass that applies a table's conflict policy to the keys with siblings. The pass
    /// runs on a blocking thread, because the policy may call the application. Does nothing if a
    /// pass is already running.
    ///
    /// Only one node should write the chosen values (the *resolutions*). `rank` is the number of
    /// nodes that have precedence over this one for that job, or `None` if this node must write
    /// none. See [`Effect::ResolveConflicts`](tombolo_core::Effect::ResolveConflicts).
    pub(crate) fn resolve_conflicts(
        &self,
        lifecycle: &Lifecycle,
        callbacks: &Callbacks,
        id: TableId,
        rank: Option<usize>,
    ) {
        let Some(table) = self.get(id) else { return };
        if !table.resolution_passes().try_start(table.conflict_resolver().stuck_calls()) {
            return;
        }
        let callbacks = callbacks.clone();
        lifecycle.runtime().spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with_core(|core| core.resolvable(now(), MAX_KEYS_PER_PASS));
            // The node of rank 0 normally writes the resolutions. But the nodes before this one may
            // lack the application's conflict function, so step in if they have written nothing for
            // a while.
            let is_next = |rank| {
                table.conflict_resolver().calls_application
                    && table.resolution_passes().has_waited_for_rank(rank)
            };
            let mut has_decided = false;
            for resolvable in &resolvable {
                let leads = rank.is_some_and(|rank| rank == 0 || is_next(rank));
                has_decided |= resolve_key(&callbacks, &table, resolvable, leads);
            }
            table.resolution_passes().finish(has_decided);
        });
    }

    /// Acts on the last measurement of the memory: returns free memory to the system, logs
    /// warnings, and evicts keys. Returns false if the node has no memory limit.
    pub(crate) fn watch_memory(
        &self,
        lifecycle: &Lifecycle,
        monitor: &mut MemoryMonitor,
        is_joining: bool,
    ) -> bool {
        let MemoryMonitor { warnings, trim_trigger, eviction_trigger, trimming } = monitor;
        let memory = self.memory_status();
        let elsewhere = tombolo_store::allocated_elsewhere();
        let limit = memory.limit.map_or(usize::MAX, |limit| limit as usize);
        tombolo_store::set_heap_limit(limit.saturating_sub(elsewhere));
        if trimming.as_ref().is_none_or(Blocking::is_finished) {
            // Returning memory can take long, and would hold up the other tasks of this thread.
            let trim = || lifecycle.runtime().spawn_blocking(tombolo_store::trim_elsewhere);
            *trimming = trim_trigger.is_due(elsewhere as u64, memory.used).then(trim);
        }
        let Some(percent) = memory.percent() else { return false };
        if percent >= WARN_PERCENT
            && warnings.should_warn(percent)
            && let Some(warning) = warning(&memory, self.has_evicting_table())
        {
            // Warn a joining node's operator early, because the system may kill the process before
            // it reaches `JOIN_ABORT_PERCENT`.
            let warning = if is_joining { warning_while_joining(&memory) } else { warning };
            tracing::warn!("{warning}");
        }
        // Writers normally evict for themselves. Evict here if they do not keep up, for example
        // because the limit was lowered.
        let has_risen = eviction_trigger.has_risen(self.memory.records(), limit);
        eviction_trigger.is_evicting = (eviction_trigger.is_evicting || has_risen && !is_joining)
            && self.memory.is_nearly_full()
            // `is_nearly_full` is true if less than 1/128 of the limit is free, so evict that much.
            && self.evictable_tables.evict(limit / 128);
        true
    }

    /// Returns true if a table evicts keys when the memory is full.
    pub(crate) fn has_evicting_table(&self) -> bool {
        self.all().iter().any(|table| table.config().evict != Evict::NoEviction)
    }

    pub(crate) fn memory_status(&self) -> MemoryStatus {
        let reserved = self.memory.reserved_for_clients() as u64;
        MemoryStatus {
            clients: self.memory.client_bytes() as u64,
            reserved_for_clients: self.memory.limit().map(|_| reserved),
            evicted_clients: self.memory.closed_accounts(),
            used: self.memory.used(),
            limit: self.memory.limit(),
            evicted: self.memory.evicted(),
        }
    }

    /// Returns the reason to stop a joining node, if its memory is too small for the cluster's
    /// data.
    pub(crate) fn out_of_memory_reason(&self) -> Option<StopReason> {
        let memory = self.memory_status();
        let over = memory.percent().is_some_and(|percent| percent >= JOIN_ABORT_PERCENT);
        over.then(|| StopReason::Memory { limit: memory.limit.unwrap_or_default() })
    }

    /// Estimates the bytes that this node will need at the end of its initial sync, by
    /// extrapolating from the records received so far. Returns `None` until enough records have
    /// arrived.
    pub(crate) fn expected_memory(&self, progress: &ProgressStatus) -> Option<u64> {
        let ProgressStatus { expected, received, .. } = *progress;
        let has_sample = received > 0 && received >= expected / ESTIMATE_SAMPLE_DIVISOR;
        let all = u128::from(self.memory.used()) * u128::from(expected.max(received));
        has_sample.then(|| (all / u128::from(received)) as u64)
    }

    /// Reports to the peers which keys were used on this node, for their eviction policies. Runs
    /// until the node stops.
    pub(crate) async fn report_uses(&self) {
        loop {
            self.lists.keys_used.non_empty().await;
            tokio::time::sleep(KEY_USE_REPORT_INTERVAL).await;
            for table in self.with_ids(&self.lists.keys_used.take()) {
                table.report_uses();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Defragments the heap whenever it has too many gaps, by moving the records of all tables.
    /// Runs until the node stops.
    pub(crate) async fn compact(&self) {
        let mut round = 0;
        let mut turn = TimeSlice::new(COMPACTION_TIME_SLICE);
        loop {
            let mut compaction = Compaction::next(&mut round).await;
            for table in self.all() {
                let mut next = Some(0);
                while let Some(from) = next {
                    next = table.peek_core(|core| core.store_mut().compact(from, &mut compaction));
                    if !compaction.is_behind() {
                        turn.yield_if_over().await;
                    }
                }
            }
        }
    }
}

/// Finds the tables of a node by id or by name, without a lock. Only [`RegistryHost`] adds and
/// removes tables.
#[derive(Default)]
pub(crate) struct TableIndex {
    by_id: HashMap<TableId, RawTable>,
    by_name: HashMap<String, RawTable>,
    /// The names that belong to strict tables. Another table with such a name is *shadowed*: it
    /// appears as `NAME~shadowed`.
    strict_names: Mutex<BTreeSet<String>>,
    /// Signals that this node has, or has ever had, a strict table. The token is "cancelled" when
    /// the first one appears, and stays so.
    #[cfg(feature = "strict")]
    has_strict: CancellationToken,
    /// Notified when a strict table is created.
    strict_table_created: Notify,
    /// Dropped tables whose records are still to be freed.
    dropped: Mutex<Vec<RawTable>>,
}

impl TableIndex {
    fn of_backend(&self, backend: TableBackend) -> Vec<RawTable> {
        self.by_id.pin().values().filter(|table| table.backend() == backend).cloned().collect()
    }
}

/// The node machine's access to the tables, through the trait `TableHost`.
pub(crate) struct RegistryHost {
    pub(crate) me: Incarnation,
    /// Seed of the order in which tables are scanned. It is the same on all nodes of the cluster,
    /// so that a cursor is valid on each of them.
    pub(crate) scan_seed: u64,
    pub(crate) limits: TableLimits,
    pub(crate) index: Arc<TableIndex>,
    pub(crate) resources: NodeResources,
}

impl RegistryHost {
    /// Creates a table that can be found by its id, but not yet by its name.
    fn add(&self, new: NewTable<'_>) -> RawTable {
        let NewTable { id, config, history, .. } = new;
        let order = match config.kind {
            Kind::Set => KeyOrder::Hashed,
            Kind::OrderedSet => KeyOrder::Ordered,
            Kind::Bag => KeyOrder::Bag,
        };
        let (store, records) = TableMemory::open(order, self.scan_seed);
        let core = Table::new(self.me, store, self.limits, config, history.clone());
        let table = RawTable::new(new, core, records, self.resources.clone());
        let before = self.index.by_id.pin().insert(id, table.clone()).is_some();
        assert!(!before, "each table has an id of its own");
        table
    }

    /// Makes a table findable by its name.
    fn name(&self, table: &RawTable) {
        self.index.by_name.pin().insert(table.name().to_owned(), table.clone());
    }

    /// Returns true if a lookup of the table's name finds this very table, and not another table of
    /// the same name.
    fn is_named(&self, table: &RawTable) -> bool {
        self.index.by_name.pin().get(table.name()).is_some_and(|it| it.is_same_table(table))
    }

    /// Removes a table from the index, and makes it refuse all writes. The next garbage collection
    /// frees its records.
    fn drop_table(&self, id: TableId) {
        let Some(table) = self.index.by_id.pin().remove(&id).cloned() else { return };
        if self.is_named(&table) {
            self.index.by_name.pin().remove(table.name());
        }
        // These lock-free maps defer the freeing of removed entries until a thread has collected a
        // batch of them. Tables are dropped rarely, so that batch might never fill, and the table
        // would stay in memory. Flush the batch now.
        self.index.by_id.guard().flush();
        self.index.by_name.guard().flush();
        table.mark_dropped();
        self.index.dropped.lock().push(table);
    }
}

/// Strict tables, and the tables that they shadow.
#[cfg(feature = "strict")]
impl RegistryHost {
    /// Finds or creates a strict table, sets its configuration, and makes it accept writes. A new
    /// table cannot be found by name until [`RegistryHost::name_strict`].
    pub(crate) fn open_strict(&self, new: NewTable<'_>) -> RawTable {
        let found = self.index.by_id.pin().get(&new.id).cloned();
        let found = found.filter(|table| table.backend() == TableBackend::Raft);
        let table = found.unwrap_or_else(|| self.add(new));
        table.adopt(new.config, new.history.clone());
        if !table.is_writable() {
            table.peek_core(Table::open);
            table.open();
        }
        table
    }

    /// Drops the strict tables that are not among `kept`. Returns the names of those that could be
    /// found by name.
    pub(crate) fn retain_strict(&self, kept: &[&RawTable]) -> Vec<String> {
        let kept: BTreeSet<TableId> = kept.iter().map(|table| table.id()).collect();
        let strict = self.index.of_backend(TableBackend::Raft);
        let mut names = Vec::new();
        for table in strict.iter().filter(|it| !kept.contains(&it.id())) {
            names.extend(self.is_named(table).then(|| table.name().to_owned()));
            self.drop_table(table.id());
        }
        names
    }

    /// Makes strict tables findable by their names. Call [`RegistryHost::shadow`] afterwards, to
    /// rename any other tables that have the same names.
    pub(crate) fn name_strict(&self, tables: &[&RawTable]) {
        for table in tables.iter().filter(|table| !self.is_named(table)) {
            self.name(table);
            self.index.has_strict.cancel();
            self.index.strict_table_created.notify_one();
        }
    }

    /// Reserves `names` for strict tables. Other tables with these names are renamed to
    /// `NAME~shadowed`, and a table that was renamed earlier gets its name back if that name is no
    /// longer among `names`.
    pub(crate) fn shadow(&self, names: BTreeSet<String>) {
        for table in &self.index.of_backend(TableBackend::Merging) {
            let is_shadowed = names.contains(table.original_name());
            if is_shadowed == (table.name() != table.original_name()) {
                continue;
            }
            if self.is_named(table) {
                self.index.by_name.pin().remove(table.name());
            }
            if is_shadowed && table.is_writable() {
                tracing::warn!(
                    table = table.name(),
                    "a strict table has the same name as this table, so this table is renamed and \
                     keeps its data; the alarm in the status gives the new name"
                );
            }
            table.set_shadowed(is_shadowed);
            self.name(table);
        }
        *self.index.strict_names.lock() = names;
    }
}

impl tombolo_core::TableHost for RegistryHost {
    type Store = ConcurrentStore;

    fn create(&mut self, new: NewTable<'_>) {
        let table = self.add(new);
        table.set_shadowed(self.index.strict_names.lock().contains(new.name));
        self.name(&table);
    }

    fn remove(&mut self, id: TableId) {
        self.drop_table(id);
    }

    fn is_taken(&self, id: TableId) -> bool {
        self.index.by_id.pin().contains_key(&id)
    }

    fn memory(&self) -> Option<MemoryUse> {
        let limit = self.resources.memory.limit()?;
        Some(MemoryUse { used: self.resources.memory.used_now(), limit })
    }

    fn evictable(&self, id: TableId) -> u64 {
        let tables = self.index.by_id.pin();
        tables.get(&id).map_or(0, |table| table.with_writer(|writer| writer.evictable() as u64))
    }

    fn take_dirty(&mut self) -> Vec<TableId> {
        self.resources.lists.dirty.take()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let tables = self.index.by_id.pin();
        let table = tables.get(&id).expect("the node machine speaks only of tables it made");
        table.with_core(step)
    }
}

/// The position that each `RawTable::remote_dump` of a peer has reached in this node's records.
///
/// The protocol's cursor is a `u64`, which cannot express a position inside a large collection. So
/// the real position stays here, and the peer gets a number that stands for it. The numbers grow,
/// because a peer takes a cursor that does not grow as the end of the dump.
#[derive(Default)]
struct DumpCursors {
    cursors: BTreeMap<u64, WalkCursor>,
    last: u64,
}

impl DumpCursors {
    /// Removes and returns the position that `number` stands for. 0 starts a new dump.
    fn take(&mut self, number: u64) -> Option<WalkCursor> {
        if number == 0 { Some(WalkCursor::START) } else { self.cursors.remove(&number) }
    }

    /// Stores a position, and returns the number that stands for it.
    fn keep(&mut self, cursor: WalkCursor) -> u64 {
        if self.cursors.len() == MAX_OPEN_DUMPS {
            self.cursors.pop_first();
        }
        self.last += 1;
        self.cursors.insert(self.last, cursor);
        self.last
    }
}

/// The tables that garbage collection visits in rotation, even if they have not changed. A table
/// remembers the ids of executed requests to detect retries, and even an idle table must free the
/// old ids.
#[derive(Default)]
pub(crate) struct IdleTables {
    tables: Vec<RawTable>,
    /// Number of tables that each pass visits.
    per_pass: usize,
}

/// The state that [`TableRegistry::watch_memory`] keeps between its calls.
#[derive(Default)]
pub(crate) struct MemoryMonitor {
    warnings: WarningState,
    trim_trigger: TrimTrigger,
    eviction_trigger: EvictionTrigger,
    /// The task that returns free memory to the system.
    trimming: Option<Blocking<()>>,
}

/// Applies the table's policy to the siblings of one key. Returns true if the policy has chosen a
/// result. This node writes that result only if `leads` is true, which means that it is the one
/// node in charge of writing resolutions.
///
/// If the policy cannot decide, every node reports the key as unresolved, and the result is false.
fn resolve_key(
    callbacks: &Callbacks,
    table: &RawTable,
    resolvable: &ResolvableKey,
    leads: bool,
) -> bool {
    let write = |resolved: Resolution<'_>| {
        table.with_writer(|writer| writer.resolve(resolvable, resolved));
    };
    let siblings: Vec<EntryRef<'_>> = resolvable.siblings.iter().map(|one| one.as_ref()).collect();
    let resolver = table.conflict_resolver();
    // Leave the key for a later pass if the policy's conflict function is not on this node yet but
    // may still come, or if an earlier call of the function for this key hangs.
    let is_on_its_way =
        resolver.awaits_function() && !table.resolution_passes().is_function_missing();
    let is_early = is_on_its_way || resolvable.agree() && resolver.lacks_function();
    if is_early || resolver.is_stuck(&resolvable.key) {
        return false;
    }
    // Equal values are not a conflict, whatever the policy.
    let resolution = if resolvable.agree() {
        PolicyDecision::Keep(siblings.len() - 1)
    } else {
        resolver.decide(&resolvable.key, &siblings)
    };
    let key = String::from_utf8_lossy(&resolvable.key);
    // The key may have changed while the policy was running. The core table then ignores the
    // decision.
    match resolution {
        PolicyDecision::Unresolved(cause) => {
            if table.with_core(|core| core.alarm(resolvable, now(), &cause)) {
                tracing::warn!(table = table.name(), %key, cause, "a conflict is unresolved");
                let name = table.name().to_owned();
                let key = resolvable.key.to_vec();
                callbacks.emit(NodeEvent::Conflict { table: name, key, cause });
            }
            return false;
        }
        // Only one node on each side of a partition writes resolutions. If two nodes did, their
        // resolutions would be concurrent writes, and so a new conflict.
        _ if !leads => {}
        PolicyDecision::Keep(at) => {
            if !resolvable.agree() && resolver.lacks_field(&siblings) {
                tracing::warn!(
                    table = table.name(),
                    %key,
                    "some values in conflict lack the field that the policy compares"
                );
            }
            let kept = &resolvable.siblings[at];
            // If the application's function has chosen, write the chosen value again as a new
            // version, instead of only deleting the other siblings. That function may choose
            // differently on nodes A and B. Each node would then delete the value that the other
            // keeps, and no value would be left.
            let resolved = match (&kept.value, resolver.calls_application) {
                (Some(value), true) => Resolution::Value { value, expires: kept.expires },
                _ => table.peek_core(|core| core.keeping(kept)),
            };
            write(resolved);
        }
        PolicyDecision::Value(value) => {
            let expires = common_expiry(&siblings);
            write(Resolution::Value { value: &value, expires });
        }
        PolicyDecision::Delete => write(Resolution::Delete),
    }
    true
}

/// Decides when to return free memory to the system. Records live in a separate heap, which
/// compaction shrinks. This concerns only the general allocator, which has everything else, such as
/// tombstones and the indexes of collections.
#[derive(Default)]
struct TrimTrigger {
    /// Peak usage in bytes since free memory was last returned to the system.
    peak: u64,
}

impl TrimTrigger {
    /// Returns true if enough memory was freed to be worth returning to the system. `elsewhere` is
    /// the number of bytes allocated outside the heap of the records, and `used` is the node's
    /// total. `elsewhere` must have fallen from its peak by more than 1/64 of `used`, and by more
    /// than [`MIN_TRIM_BYTES`].
    fn is_due(&mut self, elsewhere: u64, used: u64) -> bool {
        self.peak = self.peak.max(elsewhere);
        let is_due = self.peak - elsewhere > MIN_TRIM_BYTES.max(used / 64);
        if is_due {
            self.peak = elsewhere;
        }
        is_due
    }
}

/// Decides when to start evicting in the background: only if the records have grown, or the limit
/// has fallen.
///
/// Being short of memory is not enough. Suppose that a small node B is cut off, and so becomes its
/// own leader. If B then evicted, its deletes would reach the other nodes after the partition,
/// although they have enough memory.
#[derive(Default)]
struct EvictionTrigger {
    records: usize,
    limit: usize,
    is_evicting: bool,
}

impl EvictionTrigger {
    /// Returns true if the `records` have grown since the last call, or the `limit` has fallen.
    fn has_risen(&mut self, records: usize, limit: usize) -> bool {
        let has_risen = records > self.records || limit < self.limit;
        self.records = records;
        self.limit = limit;
        has_risen
    }
}

/// State of the memory warnings. Each threshold is logged once.
#[derive(Default)]
struct WarningState {
    /// Number of thresholds that were logged.
    logged: usize,
}

impl WarningState {
    /// Returns true if usage has reached a threshold that is not logged yet.
    fn should_warn(&mut self, percent: u64) -> bool {
        let reached =
            |percent| WARNING_THRESHOLDS.iter().filter(|threshold| percent >= **threshold).count();
        // If usage has fallen well below a threshold, allow its warning to be logged again.
        self.logged = self.logged.min(reached(percent + WARNING_HYSTERESIS));
        let is_new = reached(percent) > self.logged;
        self.logged = self.logged.max(reached(percent));
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::{TrimTrigger, WarningState};

    #[test]
    fn memory_is_returned_once_after_each_fall_in_usage() {
        let mut trim_trigger = TrimTrigger::default();
        let used = [10, 200, 198, 190, 190, 20, 20, 21, 20, 200, 199];
        let due: Vec<bool> =
            used.into_iter().map(|mib| trim_trigger.is_due(mib << 20, 256 << 20)).collect();
        let at: Vec<usize> = (0..due.len()).filter(|at| due[*at]).collect();
        assert_eq!(at, [3, 5]);
    }

    #[test]
    fn each_threshold_is_logged_once_until_usage_has_fallen() {
        let mut warnings = WarningState::default();
        let percents = [10, 79, 80, 85, 79, 81, 95, 89, 91, 100, 130, 96, 100, 94, 100, 20, 80];
        let warned: Vec<u64> =
            percents.into_iter().filter(|it| warnings.should_warn(*it)).collect();
        assert_eq!(warned, [80, 95, 100, 100, 80]);
    }
}
