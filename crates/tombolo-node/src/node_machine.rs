//! The lock around the node machine, and the signals for the tasks that drive it.
//!
//! The *node machine* is the state machine [`tombolo_core::Node`]. All tables share it, and a
//! *step* of it, such as handling one event, may lock any table. Suppose that a large transaction
//! has locked the table `logs` for a second. A step that waited for `logs` with the node machine
//! locked would stall the requests of all other tables. So [`NodeMachine::lock`] waits for large
//! transactions first, and [`NodeMachine::lock_for`] skips that wait for a step that concerns only
//! an unaffected table.
//!
//! Lock order: the node machine first, and then a table.

use crate::registry::{RegistryHost, TableRegistry};
use crate::scheduling::{LongHeldMutex, LongSteps};
use crate::table::RawTable;
use parking_lot::{MutexGuard, RwLockWriteGuard};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use tokio::sync::Notify;
use tombolo_core::{Event, Incarnation, JoinState, Node, NodeId, NodeInfo};
use tombolo_wire::hello::ConnectionKind;

/// The node machine behind its lock, together with the signals that wake the tasks which drive it.
pub(crate) struct NodeMachine {
    node: LongHeldMutex<Node<RegistryHost>>,
    /// The large transactions that are running, on any table. A caller that may need their tables
    /// waits for them before it locks `node`, so that it does not stall other callers by waiting
    /// with `node` locked.
    long_transactions: LongSteps,
    /// Lets only one request at a time wait for `node`. The others wait here, without blocking a
    /// thread.
    request_queue: tokio::sync::Mutex<()>,
    /// Wakes the task that sends timer ticks to the node machine, when the machine has pending
    /// work.
    tick_needed: Notify,
    /// Wakes the task that drives syncs, when a sync has work to do.
    sync_needed: Notify,
}

impl NodeMachine {
    pub(crate) fn new(node: Node<RegistryHost>, long_transactions: LongSteps) -> NodeMachine {
        NodeMachine {
            node: LongHeldMutex::new(node),
            long_transactions,
            request_queue: tokio::sync::Mutex::default(),
            tick_needed: Notify::new(),
            sync_needed: Notify::new(),
        }
    }

    /// Locks the node machine for a step that may use any table. Waits for large transactions
    /// first.
    pub(crate) fn lock(&self) -> NodeMachineGuard<'_> {
        loop {
            let exclusion = self.long_transactions.wait();
            let node = self.node.lock();
            // A large transaction may have begun during the wait for the lock. If so, start again.
            if exclusion.is_some() || !self.long_transactions.any_running() {
                return NodeMachineGuard { node, _exclusion: exclusion };
            }
        }
    }

    /// Locks the node machine for a step that uses only `table`, or no table. Usually this does not
    /// wait for large transactions. But if some thread is holding or awaiting the lock of `table`
    /// for a long time, this behaves like [`NodeMachine::lock`].
    pub(crate) fn lock_for(&self, table: Option<&RawTable>) -> NodeMachineGuard<'_> {
        let node = self.node.lock();
        if table.is_some_and(|table| table.congestion().is_contended()) {
            drop(node);
            return self.lock();
        }
        NodeMachineGuard { node, _exclusion: None }
    }

    /// Waits, without blocking the thread, until it is the caller's turn to lock the node machine
    /// and submit a request for the leader of `table`. Keep the returned guard until the request is
    /// submitted.
    pub(crate) async fn request_turn(&self, table: &RawTable) -> tokio::sync::MutexGuard<'_, ()> {
        // Wait for the table before taking `request_queue`. Waiting while holding `request_queue`
        // would stall the requests to all other tables.
        loop {
            table.congestion().released().await;
            let turn = self.request_queue.lock().await;
            if !table.congestion().is_contended() {
                return turn;
            }
        }
    }

    /// Locks the node machine in order to handle `event`. If the event concerns only one table,
    /// this does not wait for large transactions on other tables.
    pub(crate) fn lock_to_handle(
        &self,
        tables: &TableRegistry,
        event: &Event,
    ) -> NodeMachineGuard<'_> {
        let table = match event {
            Event::Received { message, .. } => message.table(),
            Event::Replied { table, .. } => Some(*table),
            _ => None,
        };
        match table.filter(|_| self.long_transactions.any_running()) {
            Some(table) => self.lock_for(tables.get(table).as_ref()),
            None => self.lock(),
        }
    }

    /// Wakes the task that drives syncs and the task that sends ticks, if the node machine has work
    /// for them. Call this after each step of the node machine, because no `Effect` asks for a tick
    /// or a sync step.
    pub(crate) fn wake_tasks(&self, node: &Node<RegistryHost>) {
        if node.has_syncs() {
            self.sync_needed.notify_one();
        }
        if !node.is_at_rest() {
            self.tick_needed.notify_one();
        }
    }

    /// Waits until the node machine needs a tick.
    pub(crate) async fn needs_tick(&self) {
        self.tick_needed.notified().await;
    }

    /// Waits until a sync has work to do.
    pub(crate) async fn has_syncs(&self) {
        self.sync_needed.notified().await;
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.lock().join_state() == JoinState::Joined
    }

    /// Returns the incarnations and names of the other nodes, except those that have shut down and
    /// so apply no more writes.
    pub(crate) fn other_nodes(&self) -> Vec<(Incarnation, String)> {
        let node = self.lock();
        let awaited = node.nodes().awaited();
        let ids = node.nodes().others().map(|known| &known.node.id);
        let counted = ids.filter(|id| awaited.contains(&id.incarnation()));
        counted.map(|id| (id.incarnation(), id.name.clone())).collect()
    }

    /// Returns the nodes to announce in the handshake of a connection, this node first. Only the
    /// data connection carries the entire membership.
    pub(crate) fn nodes_for_handshake(&self, kind: ConnectionKind) -> Vec<NodeInfo> {
        let node = self.lock();
        match kind {
            ConnectionKind::Data => node.nodes().to_gossip(),
            ConnectionKind::Control | ConnectionKind::Topics => {
                vec![node.nodes().me().node.clone()]
            }
        }
    }

    /// Returns the linked peer that advertises `address`.
    pub(crate) fn linked_at(&self, address: SocketAddr) -> Option<NodeId> {
        let address = address.to_string();
        let node = self.lock();
        let mut others = node.nodes().others();
        let known = others.find(|known| {
            known.node.address == address && node.liveness().is_linked(&known.node.id)
        })?;
        Some(known.node.id.clone())
    }
}

/// The lock guard of the node machine, which dereferences to the [`Node`].
///
/// A step of the node machine may lock any table, so [`NodeMachine::lock`] first waits for running
/// large transactions. Suppose that it has waited for one on the table `logs`. If the next one
/// could begin at once, the step would have to wait for `logs` again, now with the node machine
/// locked. So after such a wait, `_exclusion` keeps new large transactions from beginning until
/// this guard is dropped. If there was no wait, `_exclusion` is `None`.
pub(crate) struct NodeMachineGuard<'a> {
    node: MutexGuard<'a, Node<RegistryHost>>,
    _exclusion: Option<RwLockWriteGuard<'a, ()>>,
}

impl Deref for NodeMachineGuard<'_> {
    type Target = Node<RegistryHost>;

    fn deref(&self) -> &Node<RegistryHost> {
        &self.node
    }
}

impl DerefMut for NodeMachineGuard<'_> {
    fn deref_mut(&mut self) -> &mut Node<RegistryHost> {
        &mut self.node
    }
}
