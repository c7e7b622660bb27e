//! Registry of a node's tables, for its threads and for the node machine.

use crate::shared::{Common, SharedTable};
use papaya::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Incarnation, Kind, Limits, NewTable, Table, TableId, Tables};
use tombolo_store::{ConcurrentStore, Order, Records};

/// The index of the tables, one entry for each fragment. Only [`Host`] adds and removes them.
/// Readers take no lock.
#[derive(Default)]
pub(crate) struct Registry {
    pub(super) by_id: HashMap<TableId, Arc<SharedTable>>,
    /// The first fragment of each table.
    pub(super) by_name: HashMap<String, Arc<SharedTable>>,
    /// Cancelled once there has been a strict table.
    pub(super) has_strict: CancellationToken,
    /// Notified when a strict table is created.
    pub(super) made_strict: Notify,
    /// Dropped tables whose records are still to be freed.
    pub(super) dropped: Mutex<Vec<Arc<SharedTable>>>,
}

/// The node machine's access to the tables.
pub(crate) struct Host {
    pub(crate) me: Incarnation,
    /// Seed of the order in which tables are scanned. It is the same on all nodes of the cluster,
    /// so that a cursor is valid on each of them.
    pub(crate) scan_seed: u64,
    pub(crate) limits: Limits,
    pub(crate) registry: Arc<Registry>,
    pub(crate) common: Common,
}

impl Tables for Host {
    type Store = ConcurrentStore;

    fn create(&mut self, new: NewTable<'_>) {
        let NewTable { id, fragment, declaration, epochs, .. } = new;
        let order = match declaration.kind {
            Kind::Set => Order::Hashed,
            // A bag reads the objects of one key as a range, so they must be adjacent.
            Kind::OrderedSet | Kind::Bag => Order::Ordered,
        };
        let (store, records) = Records::open(order, self.scan_seed);
        let table = Table::new(self.me, store, self.limits, declaration, epochs.clone());
        let shared = SharedTable::new(new, table, records, self.common.clone());
        self.registry.by_id.pin().insert(id, Arc::clone(&shared));
        if fragment == 0 {
            self.registry.by_name.pin().insert(shared.name().to_owned(), shared);
        }
        if declaration.is_strict() {
            self.registry.has_strict.cancel();
            self.registry.made_strict.notify_one();
        }
    }

    fn remove(&mut self, id: TableId) {
        let Some(table) = self.registry.by_id.pin().remove(&id).map(Arc::clone) else { return };
        if table.fragment() == 0 {
            self.registry.by_name.pin().remove(table.name());
        }
        table.withdraw();
        self.registry.dropped.lock().push(table);
    }

    fn take_stirred(&mut self) -> Vec<TableId> {
        self.common.lists.stirred.take()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let tables = self.registry.by_id.pin();
        let table = tables.get(&id).expect("the node machine speaks only of tables it made");
        table.with(step)
    }
}
