//! The moment at which a member went down, and the records that a clean-up after it must spare.
//!
//! A hook may run for any time. The member may return meanwhile, and its new records may arrive
//! through any peer. So no link waits for the hook. Instead, the removals on the hook's thread
//! leave the records in place that the member wrote after it went down.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tombolo_core::{EntryRef, Incarnation, NodeId, TableId, VersionVector};

/// The knowledge of this node at the moment at which a member went down.
pub(crate) struct Departure {
    /// The process that went down.
    pub(crate) node: NodeId,
    /// The next process of that name, if it was known already.
    pub(crate) successor: Option<Incarnation>,
    /// The members with other names, this node included.
    pub(crate) others: BTreeSet<Incarnation>,
    /// The writes that each table had.
    pub(crate) seen: BTreeMap<TableId, VersionVector>,
}

// Thread-local, because a hook writes through the same handles as the rest of its program.
thread_local! {
    static CURRENT: RefCell<Option<Arc<Departure>>> = const { RefCell::new(None) };
}

/// Ends the clean-up of this thread, also when a hook panics.
struct Ending;

impl Drop for Ending {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

impl Departure {
    /// Returns the departure that this thread cleans up after.
    #[inline]
    pub(crate) fn current() -> Option<Arc<Departure>> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    /// Calls `clean` as a clean-up after this departure.
    pub(crate) fn during<R>(self: &Arc<Self>, clean: impl FnOnce() -> R) -> R {
        CURRENT.set(Some(Arc::clone(self)));
        let _ending = Ending;
        clean()
    }

    /// Returns true if the member may have written `entry` after it went down.
    pub(crate) fn spares(&self, table: TableId, entry: &EntryRef<'_>) -> bool {
        let owner = entry.owner();
        let is_old = self.seen.get(&table).is_some_and(|seen| seen.covers(entry.dot));
        // An id does not tell its name, so every unknown process counts as a successor.
        Some(owner) == self.successor || !is_old && !self.others.contains(&owner)
    }
}
