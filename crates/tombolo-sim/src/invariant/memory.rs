//! Checks `BoundedMemory`: the state of a sync does not outlive its link.
//!
//! Otherwise each restart of a peer would leak a sync request or response.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;

pub(super) fn check(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let linked = world.network.peers(process);
    for (incarnation, peer) in &world.by_incarnation {
        // Only unlinked peers are checked: a linked peer may have open syncs.
        if linked.contains(peer) {
            continue;
        }
        let open = |id| {
            me.with_table(id, |t| {
                t.sync_activity(*incarnation).is_some()
                    || t.is_responding(*incarnation)
                    || t.is_attached(*incarnation)
            })
        };
        let left = me.node.tables().ids().into_iter().any(|id| open(id) == Some(true));
        if left {
            let involved = vec![me.node_index, world.procs[*peer].node_index];
            let text = format!("n{}: a sync with n{} outlived its link", involved[0], involved[1]);
            return Err(Violation { invariant: Invariant::BoundedMemory, involved, text });
        }
    }
    Ok(())
}
