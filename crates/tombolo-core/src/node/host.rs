//! The tables as the driver holds them.

use crate::declaration::{ConfigHistory, TableConfig};
use crate::id::TableId;
use crate::store::Store;
use crate::sync::MemoryUse;
use crate::table::Table;
use alloc::vec::Vec;

/// The tables, each behind its lock, as the driver gives them to the node machine.
pub trait TableHost {
    /// The store of the tables' records.
    type Store: Store;

    /// Creates an empty table.
    fn create(&mut self, new: NewTable<'_>);

    /// Removes a table that was dropped, or that never opened.
    fn remove(&mut self, id: TableId);

    /// Returns true if a table that the node machine does not know has this id.
    fn is_taken(&self, _: TableId) -> bool {
        false
    }

    /// Returns the memory of the node as it is now. `None` if it has no limit.
    fn memory(&self) -> Option<MemoryUse> {
        None
    }

    /// Returns the bytes that the eviction policy of a table can free at most.
    fn evictable(&self, _: TableId) -> u64 {
        0
    }

    /// Returns the tables for which [`Table::take_dirty`] was true since the last call. The host
    /// must call that method after every step on a table.
    fn take_dirty(&mut self) -> Vec<TableId>;

    /// Runs a short step on a table that was created.
    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<Self::Store>) -> R) -> R;
}

/// The description of a table to create.
#[derive(Clone, Copy, Debug)]
pub struct NewTable<'a> {
    /// The id of the table on the wire.
    pub id: TableId,
    /// The name of the table.
    pub name: &'a str,
    /// Number of tables of this name that were dropped before this one.
    pub generation: u32,
    /// The declaration of the table.
    pub config: &'a TableConfig,
    /// The earlier declarations of the table.
    pub history: &'a ConfigHistory,
}
