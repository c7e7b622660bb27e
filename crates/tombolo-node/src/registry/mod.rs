//! The tables of a node, with their memory and their upkeep.

pub(crate) mod maintenance;

use crate::callback::functions::Functions;
use crate::clock::monotonic_system_time;
use crate::memory::Memory;
use crate::table::eviction::EvictableTables;
use crate::table::work_lists::WorkLists;
use crate::table::{NodeResources, RawTable};
use papaya::{Guard, HashMap};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    EntryRef, Incarnation, Kind, MemoryUse, NewTable, SyncReport, Table, TableId, TableLimits,
    WalkCursor,
};
use tombolo_status::SyncStatus;
use tombolo_store::{ConcurrentStore, KeyOrder, TableMemory};
use tombolo_wire::{DumpPage, DumpPart, DumpRecord, DumpRequest};

/// Maximum bytes of records in one part of a dump, unless a single record is larger.
const MAX_DUMP_PAGE_BYTES: usize = 256 * 1024;

/// Number of dumps that can be under way. The one that has waited longest fails beyond that.
const MAX_OPEN_DUMPS: usize = 1_024;

/// Every table of the node, and the work that waits for them.
pub(crate) struct TableRegistry {
    pub(crate) functions: Arc<Functions>,
    index: Arc<TableIndex>,
    /// Work lists of the tables that need attention.
    lists: WorkLists,
    memory: Arc<Memory>,
    evictable_tables: Arc<EvictableTables>,
    /// Names of the tables that must open before the node is ready.
    required: Mutex<BTreeSet<String>>,
    /// Names of the tables whose snapshots must not wait for their interval.
    to_save: Mutex<BTreeSet<String>>,
    /// Notified when a name is added to `to_save`.
    wants_save: Notify,
    /// Notified when a table was dropped.
    dropped: Notify,
    /// Status of the last sync of each table with each peer that changed anything. If none did, of
    /// the first sync.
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

    /// Returns all tables that have a name.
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

    /// Returns the tables that count for the freshness of the node. A strict table is never synced,
    /// so its age is not known.
    pub(crate) fn synced(&self) -> Vec<RawTable> {
        self.all().iter().filter(|table| table.is_replicated_by_ops()).cloned().collect()
    }

    /// Returns the name of a table, or the empty one if it does not exist.
    pub(crate) fn name_of(&self, id: TableId) -> String {
        self.get(id).map(|table| table.name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Returns true if a large transaction holds one of the tables.
    pub(crate) fn has_long_lock(&self) -> bool {
        self.lists.long_locks.any_running()
    }

    /// Keeps the node from being ready until the table is open.
    pub(crate) fn require(&self, name: &str) {
        self.required.lock().insert(name.to_owned());
    }

    /// Undoes [`Self::require`].
    pub(crate) fn unrequire(&self, name: &str) {
        self.required.lock().remove(name);
    }

    /// Returns the names of the required tables that have not opened yet.
    pub(crate) fn unopened(&self) -> Vec<String> {
        let mut required = self.required.lock();
        required.retain(|name| !self.named(name).is_some_and(|table| table.is_writable()));
        required.iter().cloned().collect()
    }

    /// Asks for a snapshot of a table now, because its declaration or the members have changed.
    pub(crate) fn save_soon(&self, name: &str) {
        self.to_save.lock().insert(name.to_owned());
        self.wants_save.notify_one();
    }

    /// Waits until tables are to be saved, and returns their names. A dropped call loses none.
    pub(crate) async fn to_save(&self) -> BTreeSet<String> {
        self.wants_save.notified().await;
        std::mem::take(&mut self.to_save.lock())
    }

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

    /// Resolves once there has been a strict table.
    #[cfg(feature = "strict")]
    pub(crate) fn had_strict(&self) -> impl Future<Output = ()> + use<> {
        self.index.has_strict.clone().cancelled_owned()
    }

    /// Waits until a table has changed since the last tick.
    pub(crate) async fn dirty(&self) {
        self.lists.dirty.non_empty().await;
    }

    /// Waits until a table has changed, or has work left, since the last round of upkeep.
    pub(crate) async fn gc_due(&self) {
        self.lists.gc_due.non_empty().await;
    }

    /// Waits until a table has writers that wait and may need a timer.
    pub(crate) async fn awaiting_acks(&self) {
        self.lists.awaiting_acks.non_empty().await;
    }

    /// Lets the writers that have waited since the last call set their timeouts. Returns their
    /// tables.
    pub(crate) fn request_ack_timers(&self) -> Vec<RawTable> {
        let tables = self.with_ids(&self.lists.awaiting_acks.take());
        tables.iter().for_each(|table| table.acks().request_timers());
        tables
    }

    /// Waits until a table has collections to clean.
    pub(crate) async fn collection_gc_due(&self) {
        self.lists.collection_gc_due.non_empty().await;
    }

    /// Returns the tables with collections to clean, and empties that list.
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

    /// Releases all writers and readers that wait, because the node has ended.
    pub(crate) fn release_all(&self) {
        self.all().iter().for_each(|table| table.acks().release_all());
    }

    /// Returns the next part of a dump. It takes no lock of the table.
    pub(crate) fn dump(&self, request: DumpRequest) -> DumpPart {
        let DumpRequest { table, call, cursor } = request;
        let from = self.dumps.lock().take(cursor);
        let page = self.get(table).zip(from).map(|(table, from)| {
            let mut bytes = 0;
            let mut records = Vec::new();
            let next = table.records().resume(&from, table.now(), |stored, entry| {
                // Count the struct's size too, or a part could hold a million empty records.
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

// MERGED: Registry of a node's tables, for its threads and for the node machine.

/// The index of the tables. Only [`RegistryHost`] adds and removes them.
/// Readers take no lock.
#[derive(Default)]
pub(crate) struct TableIndex {
    by_id: HashMap<TableId, RawTable>,
    by_name: HashMap<String, RawTable>,
    /// The names that belong to strict tables. Other tables of these names are shadowed.
    strict_names: Mutex<BTreeSet<String>>,
    /// Cancelled once there has been a strict table.
    has_strict: CancellationToken,
    /// Notified when a strict table is created.
    strict_table_created: Notify,
    /// Dropped tables whose records are still to be freed.
    dropped: Mutex<Vec<RawTable>>,
}

/// The node machine's access to the tables.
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
    /// Creates a table that has no name yet.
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

    /// Lets a table be found by its name.
    fn name(&self, table: &RawTable) {
        self.index.by_name.pin().insert(table.name().to_owned(), table.clone());
        if table.is_strict() {
            self.index.has_strict.cancel();
            self.index.strict_table_created.notify_one();
        }
    }

    fn is_named(&self, table: &RawTable) -> bool {
        self.index.by_name.pin().get(table.name()).is_some_and(|it| it.is_same_table(table))
    }

    fn drop_table(&self, id: TableId) {
        let Some(table) = self.index.by_id.pin().remove(&id).cloned() else { return };
        if self.is_named(&table) {
            self.index.by_name.pin().remove(table.name());
        }
        // The maps free removed entries in batches of each thread. Tables are dropped rarely, so
        // without a flush the batch would keep this table in memory for good.
        self.index.by_id.guard().flush();
        self.index.by_name.guard().flush();
        table.mark_dropped();
        self.index.dropped.lock().push(table);
    }
}

#[cfg(feature = "strict")]
impl RegistryHost {
    /// Finds or creates a table of the log, and gives it a declaration. A new one has no name until
    /// [`RegistryHost::name_strict`].
    pub(crate) fn open_strict(&self, new: NewTable<'_>) -> RawTable {
        let found = self.index.by_id.pin().get(&new.id).filter(|it| it.is_strict()).cloned();
        let table = found.unwrap_or_else(|| self.add(new));
        table.adopt(new.config, new.history.clone());
        if !table.is_writable() {
            table.peek_core(Table::open);
            table.open();
        }
        table
    }

    /// Withdraws the strict tables that are not among `kept`. Returns the names that they had.
    pub(crate) fn retain_strict(&self, kept: &[&RawTable]) -> Vec<String> {
        let kept: BTreeSet<TableId> = kept.iter().map(|table| table.id()).collect();
        let all: Vec<_> = self.index.by_id.pin().values().cloned().collect();
        let mut names = Vec::new();
        for table in all.iter().filter(|it| it.is_strict() && !kept.contains(&it.id())) {
            names.extend(self.is_named(table).then(|| table.name().to_owned()));
            self.drop_table(table.id());
        }
        names
    }

    /// Gives strict tables their names. Call [`RegistryHost::shadow`] afterwards.
    pub(crate) fn name_strict(&self, tables: &[&RawTable]) {
        tables.iter().filter(|table| !self.is_named(table)).for_each(|table| self.name(table));
    }

    /// Shadows the tables that merge and have one of `names`, and no others.
    pub(crate) fn shadow(&self, names: BTreeSet<String>) {
        for table in self.index.by_id.pin().values().filter(|table| !table.is_strict()) {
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
        table.set_shadowed(!table.is_strict() && self.index.strict_names.lock().contains(new.name));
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

// MERGED: Responses to peers that read this node's copy of a table.

/// The places of the dumps under way. A place within a large collection does not fit into the
/// number that peers send, so they get a number that stands for it. These numbers grow, as peers
/// expect.
#[derive(Default)]
struct DumpCursors {
    cursors: BTreeMap<u64, WalkCursor>,
    last: u64,
}

impl DumpCursors {
    fn take(&mut self, number: u64) -> Option<WalkCursor> {
        if number == 0 { Some(WalkCursor::START) } else { self.cursors.remove(&number) }
    }

    fn keep(&mut self, cursor: WalkCursor) -> u64 {
        if self.cursors.len() == MAX_OPEN_DUMPS {
            self.cursors.pop_first();
        }
        self.last += 1;
        self.cursors.insert(self.last, cursor);
        self.last
    }
}
