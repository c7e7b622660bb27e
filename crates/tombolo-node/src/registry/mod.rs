//! The set of a node's tables.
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
//! [`TableRegistry::get`]. The periodic work on all tables is in [`maintenance`].
//!
//! Invariant: only the `RegistryHost` adds tables to the index or removes them, so the node
//! machine's lock orders all such changes. Every table that can be found by name can also be found
//! by id.
//!
//! A table is *open* once it has its initial data and accepts writes. A table is *shadowed* while a
//! strict table has the same name: `orders` then appears as `orders~shadowed`. A *dump* is a peer's
//! reading of all records of a table, page by page.

pub(crate) mod maintenance;

use crate::callback::functions::Functions;
use crate::clock::monotonic_system_time;
use crate::memory::Memory;
use crate::table::backend::TableBackend;
use crate::table::eviction::EvictableTables;
use crate::table::work_lists::WorkLists;
use crate::table::{NodeResources, RawTable};
use papaya::{Guard, HashMap};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::sync::Notify;
#[cfg(feature = "strict")]
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    EntryRef, Incarnation, Kind, MemoryUse, NewTable, SyncReport, Table, TableId, TableLimits,
    WalkCursor,
};
use tombolo_status::SyncStatus;
use tombolo_store::{ConcurrentStore, KeyOrder, TableMemory};
use tombolo_wire::{DumpPage, DumpPart, DumpRecord, DumpRequest};

/// Size in bytes at which a page of a dump is full. A dump sends all records of a table to a peer
/// that calls `RawTable::remote_dump`.
const MAX_DUMP_PAGE_BYTES: usize = 256 * 1024;

/// Maximum number of `RawTable::remote_dump` calls of peers whose position this node remembers.
/// Beyond that, the dump that has been idle the longest fails.
const MAX_OPEN_DUMPS: usize = 1_024;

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
    pub(crate) fn with_ids(&self, ids: &[TableId]) -> Vec<RawTable> {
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
