//! The hooks for nodes that are down, and the value that they get.

use super::Node;
use crate::callback::events::{CleanupGuard, Hook};
use crate::engine::Engine;
use crate::membership;
use crate::timeouts::MEMBERSHIP_POLL_INTERVAL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tombolo_core::{NodeId, PeerState};
use tombolo_platform::timer::sleep;

/// Number of looks for which a process that was never up here may still turn out to be.
const GRACE_POLLS: usize = 3;

/// Number of looks after which a hook no longer waits for tables that are being filled.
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

    /// Returns a handle to the local node that makes cleanup safe. Open the tables and databases
    /// that you want to clean up through this handle.
    pub fn guarded(&self) -> &Node {
        &self.guarded
    }
}

impl Node {
    /// Starts the calls of a hook. Call it before the first link, while the members are those of
    /// the snapshots.
    pub(crate) fn call_when_down(&self, mut hook: Hook<NodeDownEvent>) {
        let engine = Arc::clone(self.engine());
        let node = Node { handle: self.handle.non_owning(None), ..self.clone() };
        let mut witnessed = engine.callbacks().node_downs(engine.life());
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
                    let called =
                        hook.run(NodeDownEvent { name, guarded }, engine.callbacks().tasks()).await;
                    let Some(called) = called else { return };
                    hook = called;
                }
            }
        });
    }
}

/// The processes that are down, although this one has not seen them go.
struct UnseenDowns {
    /// For each of them, the number of looks that have found it so.
    waiting: BTreeMap<NodeId, usize>,
    /// The processes for which the hook was called.
    notified: BTreeSet<NodeId>,
}

impl UnseenDowns {
    fn new(engine: &Engine) -> UnseenDowns {
        let saved = membership::node_states(&engine.driver().lock(), engine.me()).into_keys();
        UnseenDowns { waiting: saved.map(|id| (id, 0)).collect(), notified: BTreeSet::new() }
    }

    fn mark_notified(&mut self, id: &NodeId) {
        self.waiting.remove(id);
        self.notified.insert(id.clone());
    }

    /// Returns a guard for each process that is due.
    fn poll(&mut self, engine: &Engine) -> Vec<Arc<CleanupGuard>> {
        let machine = engine.driver().lock();
        let mut presence = membership::node_states(&machine, engine.me());
        let predecessor = machine.nodes().predecessor().max(engine.life().predecessor());
        presence.extend(predecessor.map(|id| (id.clone(), PeerState::Ended)));
        self.notified.retain(|id| presence.contains_key(id));
        for id in presence.keys().filter(|id| !self.notified.contains(id)) {
            self.waiting.entry(id.clone()).or_default();
        }
        self.waiting.retain(|id, _| !presence.get(id).is_some_and(|state| state.is_up()));
        self.waiting.values_mut().for_each(|polls| *polls += 1);
        // A guard spares the records that arrive after it was made.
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
