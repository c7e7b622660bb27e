//! The tables of a node, with their memory and their upkeep.

mod dumps;
mod judging;
pub(in crate::engine) mod memory;
pub(crate) mod registry;
pub(in crate::engine) mod upkeep;

use crate::callback::resolve::Functions;
use crate::clock::steady_moment;
use crate::memory::Memory;
use crate::table::eviction::Caches;
use crate::table::lists::Lists;
use crate::table::{Common, RawTable};
use parking_lot::Mutex;
use registry::Registry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;
use tombolo_core::{SyncReport, TableId};
use tombolo_status::SyncStatus;

/// Every table of the node, and the work that waits for them.
pub(crate) struct Tables {
    pub(crate) functions: Arc<Functions>,
    registry: Arc<Registry>,
    /// Work lists of the tables that need attention.
    lists: Lists,
    memory: Arc<Memory>,
    caches: Arc<Caches>,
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
    dumps: Mutex<dumps::Dumps>,
}

impl Tables {
    pub(in crate::engine) fn new(registry: Arc<Registry>, common: &Common) -> Tables {
        Tables {
            registry,
            functions: Arc::clone(&common.functions),
            lists: common.lists.clone(),
            memory: Arc::clone(&common.memory),
            caches: Arc::clone(&common.caches),
            required: Mutex::default(),
            to_save: Mutex::default(),
            wants_save: Notify::new(),
            dropped: Notify::new(),
            syncs: Mutex::default(),
            dumps: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, id: TableId) -> Option<RawTable> {
        self.registry.by_id.pin().get(&id).cloned()
    }

    /// Returns the table with this name.
    pub(crate) fn named(&self, name: &str) -> Option<RawTable> {
        self.registry.by_name.pin().get(name).cloned()
    }

    /// Returns all tables that have a name.
    pub(crate) fn all_named(&self) -> Vec<RawTable> {
        self.registry.by_name.pin().values().cloned().collect()
    }

    pub(crate) fn all(&self) -> Vec<RawTable> {
        self.registry.by_id.pin().values().cloned().collect()
    }

    /// Returns the tables with these ids, without those that do not exist.
    pub(crate) fn with_ids(&self, ids: &[TableId]) -> Vec<RawTable> {
        let tables = self.registry.by_id.pin();
        ids.iter().filter_map(|id| tables.get(id).cloned()).collect()
    }

    /// Returns the tables that count for the freshness of the node. A strict table is never synced,
    /// so its age is not known.
    pub(crate) fn synced(&self) -> Vec<RawTable> {
        self.all().iter().filter(|table| !table.is_strict()).cloned().collect()
    }

    /// Returns the name of a table, or the empty one if it does not exist.
    pub(crate) fn name_of(&self, id: TableId) -> String {
        self.get(id).map(|table| table.name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Returns true if a large transaction holds one of the tables.
    pub(in crate::engine) fn are_held(&self) -> bool {
        self.lists.holds.are_there()
    }

    /// Keeps the node from being ready until the table is open.
    pub(crate) fn require(&self, name: &str) {
        self.required.lock().insert(name.to_owned());
    }

    /// Undoes [`Self::require`].
    pub(crate) fn waive(&self, name: &str) {
        self.required.lock().remove(name);
    }

    /// Returns the names of the required tables that have not opened yet.
    pub(crate) fn unopened(&self) -> Vec<String> {
        let mut required = self.required.lock();
        required.retain(|name| !self.named(name).is_some_and(|table| table.is_writable()));
        required.iter().cloned().collect()
    }

    /// Asks for a snapshot of a table now, because its declaration or the members have changed.
    pub(in crate::engine) fn save_soon(&self, name: &str) {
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
    pub(crate) async fn made_strict(&self) {
        self.registry.made_strict.notified().await;
    }

    /// Resolves once there has been a strict table.
    #[cfg(feature = "strict")]
    pub(crate) fn had_strict(&self) -> impl Future<Output = ()> + use<> {
        self.registry.has_strict.clone().cancelled_owned()
    }

    /// Waits until a table has changed since the last tick.
    pub(in crate::engine) async fn stirred(&self) {
        self.lists.stirred.filled().await;
    }

    /// Waits until a table has changed, or has work left, since the last round of upkeep.
    pub(in crate::engine) async fn unkept(&self) {
        self.lists.unkept.filled().await;
    }

    /// Waits until a table has writers that wait and may need a timer.
    pub(in crate::engine) async fn awaited(&self) {
        self.lists.awaited.filled().await;
    }

    /// Lets the writers that have waited since the last call set their timeouts. Returns their
    /// tables.
    pub(in crate::engine) fn nudge_awaited(&self) -> Vec<RawTable> {
        let tables = self.with_ids(&self.lists.awaited.take());
        tables.iter().for_each(|table| table.acks().nudge());
        tables
    }

    /// Waits until a table has collections to clean.
    pub(crate) async fn collected(&self) {
        self.lists.collected.filled().await;
    }

    /// Returns the tables with collections to clean, and empties that list.
    pub(crate) fn take_collected(&self) -> Vec<RawTable> {
        self.with_ids(&self.lists.collected.take())
    }

    /// Keeps the report of a sync for the status. A sync that changed nothing does not replace the
    /// report of an earlier one that did.
    pub(in crate::engine) fn remember_sync(&self, id: TableId, peer: &str, report: SyncReport) {
        let SyncReport { brought, removed, conflicts } = report;
        let mut tables = self.syncs.lock();
        let syncs = tables.entry(id).or_default();
        if brought + removed + conflicts > 0 || !syncs.contains_key(peer) {
            let at = steady_moment();
            let status = SyncStatus { peer: peer.to_owned(), at, brought, removed, conflicts };
            syncs.insert(peer.to_owned(), status);
        }
    }

    /// Drops the reports of all syncs with a peer.
    pub(in crate::engine) fn forget_syncs(&self, peer: &str) {
        self.syncs.lock().values_mut().for_each(|syncs| _ = syncs.remove(peer));
    }

    /// Returns the report of a sync of the table with each peer.
    pub(crate) fn syncs(&self, id: TableId) -> Vec<SyncStatus> {
        self.syncs.lock().get(&id).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Releases all writers and readers that wait, because the node has ended.
    pub(in crate::engine) fn release_all(&self) {
        self.all().iter().for_each(|table| table.acks().release_all());
    }
}
