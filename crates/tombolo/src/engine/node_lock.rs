//! The lock of the node machine.

use super::registry::Host;
use crate::patience::{Holds, PatientMutex};
use crate::shared::SharedTable;
use parking_lot::{MutexGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};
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
    pub(crate) fn lock(&self) -> NodeGuard<'_> {
        loop {
            let no_holds = self.holds.wait();
            let node = self.node.lock();
            // A large transaction may have begun during the wait for the machine.
            if no_holds.is_some() || !self.holds.are_there() {
                return NodeGuard { node, _no_holds: no_holds };
            }
        }
    }

    /// Locks the machine for a step that concerns one table, or none.
    pub(crate) fn lock_for(&self, table: Option<&SharedTable>) -> NodeGuard<'_> {
        let node = self.node.lock();
        if table.is_some_and(|table| table.congestion().is_there()) {
            drop(node);
            return self.lock();
        }
        NodeGuard { node, _no_holds: None }
    }
}

/// The locked machine. A large transaction that has waited with it begins only after the step.
pub(crate) struct NodeGuard<'a> {
    node: MutexGuard<'a, Node<Host>>,
    _no_holds: Option<RwLockWriteGuard<'a, ()>>,
}

impl Deref for NodeGuard<'_> {
    type Target = Node<Host>;

    fn deref(&self) -> &Node<Host> {
        &self.node
    }
}

impl DerefMut for NodeGuard<'_> {
    fn deref_mut(&mut self) -> &mut Node<Host> {
        &mut self.node
    }
}
