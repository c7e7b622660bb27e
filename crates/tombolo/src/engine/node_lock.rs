//! The lock of the node machine.

use super::registry::Host;
use crate::patience::{Holds, PatientMutex};
use crate::shared::SharedTable;
use parking_lot::MutexGuard;
use tombolo_core::Node;

/// A step of the node machine that waited for a table would hold up the requests of all others. So
/// it waits for large transactions before it takes the lock.
pub(crate) struct NodeLock {
    node: PatientMutex<Node<Host>>,
    holds: Holds,
}

impl NodeLock {
    pub(super) fn new(node: Node<Host>, holds: Holds) -> NodeLock {
        NodeLock { node: PatientMutex::new(node), holds }
    }

    /// Locks the machine for a step that may use any table.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Node<Host>> {
        self.holds.wait();
        self.node.lock()
    }

    /// Locks the machine for a step that concerns one table, or none.
    pub(super) fn lock_for(&self, table: Option<&SharedTable>) -> MutexGuard<'_, Node<Host>> {
        if table.is_some_and(|table| table.congestion().is_there()) {
            self.holds.wait();
        }
        self.node.lock()
    }
}
