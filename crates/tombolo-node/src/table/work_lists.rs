//! Lists of the tables that need the attention of a background task.
//!
//! A node can have thousands of idle tables, so a task that runs often must not scan them all.
//! Instead, a table adds itself to the task's [`WorkList`] when it has work, and the task takes the
//! entire list. For example, the first write to `users` lists that table for garbage collection.
//! Further writes find it listed already, which costs one atomic load.
//!
//! Invariant: a table is in a list at most once.

use crate::scheduling::LongSteps;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;
use tombolo_core::TableId;

/// The work lists of a node.
#[derive(Clone, Default)]
pub(crate) struct WorkLists {
    /// Tables that have changed, which the node machine must visit at its next tick.
    pub(crate) dirty: WorkList,
    /// Tables that have changed, or still have tombstones or expiring records, for the next pass of
    /// garbage collection.
    pub(crate) gc_due: WorkList,
    /// Tables with collections or client leases, which have their own garbage collection.
    pub(crate) collection_gc_due: WorkList,
    /// Tables whose keys were used, for the next report of key usage to the peers, whose eviction
    /// policies need it.
    pub(crate) keys_used: WorkList,
    /// Tables with writers that wait for acknowledgements. Such writers start without a timer, and
    /// a periodic task makes those that wait for long set one for their timeout.
    pub(crate) awaiting_acks: WorkList,
    /// Tracks the large transactions that currently lock a table.
    pub(crate) long_locks: LongSteps,
}

/// The tables that wait for one background task. Clones refer to the same list.
#[derive(Clone, Default)]
pub(crate) struct WorkList {
    entries: Arc<Mutex<Vec<Arc<WorkListEntry>>>>,
    /// Notified when a table enters the empty list.
    added: Arc<Notify>,
}

/// Entry of one table in a work list, with a flag that is set while the table is listed.
struct WorkListEntry {
    table: TableId,
    is_listed: AtomicBool,
}

/// Handle with which one table adds itself to a work list.
pub(crate) struct WorkListHandle {
    entry: Arc<WorkListEntry>,
    list: WorkList,
}

impl WorkList {
    /// Returns the tables in the list, and empties it.
    pub(crate) fn take(&self) -> Vec<TableId> {
        let entries = std::mem::take(&mut *self.entries.lock());
        let leave = |entry: Arc<WorkListEntry>| {
            // Clear the flag before the caller locks the table, so that any later change lists the
            // table again.
            entry.is_listed.store(false, Relaxed);
            entry.table
        };
        entries.into_iter().map(leave).collect()
    }

    /// Waits until there is a table in the list.
    pub(crate) async fn non_empty(&self) {
        // Register for the notification first, so that a table added right after the check is not
        // missed.
        let added = self.added.notified();
        if self.entries.lock().is_empty() {
            added.await;
        }
    }

    pub(crate) fn handle_for(&self, table: TableId) -> WorkListHandle {
        let entry = Arc::new(WorkListEntry { table, is_listed: AtomicBool::new(false) });
        WorkListHandle { entry, list: self.clone() }
    }
}

impl WorkListHandle {
    /// Adds the table to the list. This costs next to nothing if the table is there already, as
    /// after most writes.
    #[inline]
    pub(crate) fn add(&self) {
        // Most calls end at the load. A swap on every call would take the cache line from other
        // cores.
        if !self.entry.is_listed.load(Relaxed) && !self.entry.is_listed.swap(true, Relaxed) {
            let mut entries = self.list.entries.lock();
            entries.push(Arc::clone(&self.entry));
            if entries.len() == 1 {
                drop(entries);
                self.list.added.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_listed_once_until_the_list_is_taken() {
        let list = WorkList::default();
        let one = list.handle_for(TableId(1));
        let other = list.handle_for(TableId(2));
        one.add();
        other.add();
        one.add();
        assert_eq!(list.take(), [TableId(1), TableId(2)]);
        assert_eq!(list.take(), []);
        one.add();
        assert_eq!(list.take(), [TableId(1)]);
    }
}
