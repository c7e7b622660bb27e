//! Calls the application's `on_node_down` hooks.
//!
//! A hook cleans up after a node, for example by deleting the sessions of node B. Usually this node
//! sees B go down, and the engine emits a [`CleanupGuard`], which keeps the hook from deleting what
//! B writes after it has come back. But B may also have gone down before this process started, or
//! before it ever linked with B. [`UnseenDowns`] finds such processes by polling, so that their
//! data is cleaned up too.
//!
//! Each hook has a task of its own, and gets one event at a time.

use super::Node;
use crate::callback::events::{CleanupGuard, Hook};
use crate::engine::Engine;
use crate::membership;
use crate::timeouts::MEMBERSHIP_POLL_INTERVAL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tombolo_core::{NodeId, PeerState};
use tombolo_io::timer::sleep;

/// Number of polls before the hook is called for a process that this node has never seen up. The
/// process may be running, and merely not linked yet.
const GRACE_POLLS: usize = 3;

/// Number of polls after which the hook is called even if some table is still in its initial sync.
const MAX_SYNC_WAIT_POLLS: usize = 60;

/// Tells the hook of [`NodeBuilder::on_node_down`](crate::NodeBuilder::on_node_down) which node is
/// down. You can move the event into a task, and keep it for any length of time.
#[derive(Clone, Debug)]
pub struct NodeDownEvent {
    name: String,
    guarded: Node,
}

impl NodeDownEvent {
    /// Returns the name of the node that is down.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle to the local node that makes cleanup safe. The node that is down may come
    /// back while the hook runs, and writes through this handle do not change the records that it
    /// may have written since. Open the tables and databases that you want to clean up through this
    /// handle.
    pub fn guarded(&self) -> &Node {
        &self.guarded
    }
}

impl Node {
    /// Starts the task that calls `hook` for each node that goes down. Call this before the node
    /// has any link. The task starts from the membership that was loaded from the snapshots, and a
    /// peer's gossip could remove old processes from that list before the hook has been called for
    /// them.
    pub(crate) fn call_when_down(&self, mut hook: Hook<NodeDownEvent>) {
        let engine = Arc::clone(self.engine());
        let node = Node { handle: self.handle.non_owning(None), ..self.clone() };
        let mut witnessed = engine.callbacks().node_downs(engine.lifecycle());
        let mut unseen = UnseenDowns::new(&engine);
        self.engine().spawn(async move {
            loop {
                let guards = tokio::select! {
                    biased;
                    Some(guard) = witnessed.next() => vec![guard],
                    () = sleep(MEMBERSHIP_POLL_INTERVAL) => unseen.poll(&engine),
                };
                for guard in guards {
                    unseen.mark_notified(&guard.node);
                    let name = guard.node.name.clone();
                    let guarded =
                        Node { handle: node.handle.non_owning(Some(guard)), ..node.clone() };
                    let called = hook
                        .run(NodeDownEvent { name, guarded }, engine.callbacks().runner())
                        .await;
                    let Some(called) = called else { return };
                    hook = called;
                }
            }
        });
    }
}

/// Tracks the processes that are down, although this process did not see them go down.
struct UnseenDowns {
    /// For each process that is down and has had no call of the hook yet: the number of polls that
    /// have found it not up.
    waiting: BTreeMap<NodeId, usize>,
    /// The processes for which the hook was called.
    notified: BTreeSet<NodeId>,
}

impl UnseenDowns {
    fn new(engine: &Engine) -> UnseenDowns {
        let saved = membership::node_states(&engine.machine().lock(), engine.me()).into_keys();
        UnseenDowns { waiting: saved.map(|id| (id, 0)).collect(), notified: BTreeSet::new() }
    }

    fn mark_notified(&mut self, id: &NodeId) {
        self.waiting.remove(id);
        self.notified.insert(id.clone());
    }

    /// Checks which processes are down, and counts one more poll for each. Returns a
    /// [`CleanupGuard`] for each process that has been down for enough polls, so that the hook must
    /// now be called for it.
    fn poll(&mut self, engine: &Engine) -> Vec<Arc<CleanupGuard>> {
        let machine = engine.machine().lock();
        let mut presence = membership::node_states(&machine, engine.me());
        let predecessor = machine.nodes().predecessor().max(engine.lifecycle().predecessor());
        presence.extend(predecessor.map(|id| (id.clone(), PeerState::Ended)));
        self.notified.retain(|id| presence.contains_key(id));
        for id in presence.keys().filter(|id| !self.notified.contains(id)) {
            self.waiting.entry(id.clone()).or_default();
        }
        self.waiting.retain(|id, _| !presence.get(id).is_some_and(|state| state.is_up()));
        self.waiting.values_mut().for_each(|polls| *polls += 1);
        // A `CleanupGuard` keeps the hook from changing records that arrive after the guard was
        // made. So wait for the initial syncs: otherwise the hook could not remove the old records
        // that they have yet to bring.
        let is_synced = || engine.tables().all().iter().all(|table| table.is_writable());
        let is_due =
            |polls: usize| polls >= MAX_SYNC_WAIT_POLLS || polls >= GRACE_POLLS && is_synced();
        let due = self.waiting.iter().filter(|(_, polls)| is_due(**polls));
        due.map(|(id, _)| {
            Arc::new(membership::cleanup_guard(&machine, engine.tables(), engine.me(), id))
        })
        .collect()
    }
}
