//! Registry of a node's tables, for its threads and for the node machine.

use crate::table::{Common, RawTable};
use papaya::{Guard, HashMap};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Incarnation, Kind, Limits, MemoryUse, NewTable, Table, TableId};
use tombolo_store::{ConcurrentStore, Order, Records};

/// The index of the tables. Only [`Host`] adds and removes them.
/// Readers take no lock.
#[derive(Default)]
pub(crate) struct Registry {
    pub(super) by_id: HashMap<TableId, RawTable>,
    pub(super) by_name: HashMap<String, RawTable>,
    /// The names that belong to strict tables. Other tables of these names are shadowed.
    taken: Mutex<BTreeSet<String>>,
    /// Cancelled once there has been a strict table.
    pub(super) has_strict: CancellationToken,
    /// Notified when a strict table is created.
    pub(super) made_strict: Notify,
    /// Dropped tables whose records are still to be freed.
    pub(super) dropped: Mutex<Vec<RawTable>>,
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

impl Host {
    /// Creates a table that has no name yet.
    fn add(&self, new: NewTable<'_>) -> RawTable {
        let NewTable { id, declaration, epochs, .. } = new;
        let order = match declaration.kind {
            Kind::Set => Order::Hashed,
            Kind::OrderedSet => Order::Ordered,
            Kind::Bag => Order::Bag,
        };
        let (store, records) = Records::open(order, self.scan_seed);
        let machine = Table::new(self.me, store, self.limits, declaration, epochs.clone());
        let table = RawTable::new(new, machine, records, self.common.clone());
        let before = self.registry.by_id.pin().insert(id, table.clone()).is_some();
        assert!(!before, "each table has an id of its own");
        table
    }

    /// Lets a table be found by its name.
    fn name(&self, table: &RawTable) {
        self.registry.by_name.pin().insert(table.name().to_owned(), table.clone());
        if table.is_strict() {
            self.registry.has_strict.cancel();
            self.registry.made_strict.notify_one();
        }
    }

    fn is_named(&self, table: &RawTable) -> bool {
        self.registry.by_name.pin().get(table.name()).is_some_and(|it| it.is_same_table(table))
    }

    fn withdraw(&self, id: TableId) {
        let Some(table) = self.registry.by_id.pin().remove(&id).cloned() else { return };
        if self.is_named(&table) {
            self.registry.by_name.pin().remove(table.name());
        }
        // The maps free removed entries in batches of each thread. Tables are dropped rarely, so
        // without a flush the batch would keep this table in memory for good.
        self.registry.by_id.guard().flush();
        self.registry.by_name.guard().flush();
        table.withdraw();
        self.registry.dropped.lock().push(table);
    }
}

#[cfg(feature = "strict")]
impl Host {
    /// Finds or creates a table of the log, and gives it a declaration. A new one has no name until
    /// [`Host::name_logged`].
    pub(crate) fn open_logged(&self, new: NewTable<'_>) -> RawTable {
        let found = self.registry.by_id.pin().get(&new.id).filter(|it| it.is_strict()).cloned();
        let table = found.unwrap_or_else(|| self.add(new));
        table.adopt(new.declaration, new.epochs.clone());
        if !table.is_writable() {
            table.peek(Table::open);
            table.open();
        }
        table
    }

    /// Withdraws the strict tables that are not among `kept`. Returns the names that they had.
    pub(crate) fn keep_logged(&self, kept: &[&RawTable]) -> Vec<String> {
        let kept: BTreeSet<TableId> = kept.iter().map(|table| table.id()).collect();
        let all: Vec<_> = self.registry.by_id.pin().values().cloned().collect();
        let mut names = Vec::new();
        for table in all.iter().filter(|it| it.is_strict() && !kept.contains(&it.id())) {
            names.extend(self.is_named(table).then(|| table.name().to_owned()));
            self.withdraw(table.id());
        }
        names
    }

    /// Gives strict tables their names. Call [`Host::shadow`] afterwards.
    pub(crate) fn name_logged(&self, tables: &[&RawTable]) {
        tables.iter().filter(|table| !self.is_named(table)).for_each(|table| self.name(table));
    }

    /// Shadows the tables that merge and have one of `names`, and no others.
    pub(crate) fn shadow(&self, names: BTreeSet<String>) {
        for table in self.registry.by_id.pin().values().filter(|table| !table.is_strict()) {
            let is_shadowed = names.contains(table.declared_name());
            if is_shadowed == (table.name() != table.declared_name()) {
                continue;
            }
            if self.is_named(table) {
                self.registry.by_name.pin().remove(table.name());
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
        *self.registry.taken.lock() = names;
    }
}

impl tombolo_core::Tables for Host {
    type Store = ConcurrentStore;

    fn create(&mut self, new: NewTable<'_>) {
        let table = self.add(new);
        table.set_shadowed(!table.is_strict() && self.registry.taken.lock().contains(new.name));
        self.name(&table);
    }

    fn remove(&mut self, id: TableId) {
        self.withdraw(id);
    }

    fn is_taken(&self, id: TableId) -> bool {
        self.registry.by_id.pin().contains_key(&id)
    }

    fn memory(&self) -> Option<MemoryUse> {
        let limit = self.common.memory.limit()?;
        Some(MemoryUse { used: self.common.memory.used_now(), limit })
    }

    fn evictable(&self, id: TableId) -> u64 {
        let tables = self.registry.by_id.pin();
        tables.get(&id).map_or(0, |table| table.with_writer(|writer| writer.evictable() as u64))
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
