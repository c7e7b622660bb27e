//! Checks the membership at the end (rule "Joining a cluster").
//!
//! All nodes know the same nodes, including every running one, and so have also forgotten the same
//! ones. Each reports exactly the running nodes as up, and its writers wait for all of them again.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::NodeId;

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    let Some(first) = alive.first() else { return Ok(()) };
    let expected = known(world, *first);
    for process in &alive {
        let me = &world.procs[*process];
        let found = known(world, *process);
        let flapping = me.node.liveness().flapping_nodes();
        // All links are stable by now, so writers must wait for every peer again.
        if !flapping.is_empty() {
            let text = format!("no writer on n{} waits for {flapping:?}", me.node_index);
            let involved = vec![me.node_index];
            return Err(Violation { invariant: Invariant::PeersAwaitedAgain, involved, text });
        }
        let missing = alive.iter().find(|other| !found.contains(&world.procs[**other].id));
        if missing.is_some() || found != expected {
            let involved = vec![me.node_index, world.procs[*first].node_index];
            let text = format!("n{} knows {found:?}, another node {expected:?}", me.node_index);
            return Err(Violation { invariant: Invariant::SameMembership, involved, text });
        }
        let reported = me.node.liveness().up();
        let running = |id: &NodeId| alive.iter().any(|other| world.procs[*other].id == *id);
        if let Some(id) =
            found.iter().find(|id| reported.contains(&id.incarnation()) != running(id))
        {
            let text =
                format!("n{} reports {reported:?} as up, and is wrong about {id}", me.node_index);
            let involved = vec![me.node_index];
            return Err(Violation { invariant: Invariant::RunningNodesUp, involved, text });
        }
    }
    Ok(())
}

/// Returns the nodes in the membership of a process that have not left, including the process
/// itself.
fn known(world: &World, process: usize) -> BTreeSet<NodeId> {
    let membership = world.procs[process].node.nodes();
    let others = membership.others().filter(|known| !known.node.left);
    others.chain([membership.me()]).map(|known| known.node.id.clone()).collect()
}
