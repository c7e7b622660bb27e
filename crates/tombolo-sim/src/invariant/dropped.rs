//! Checks `DroppedStaysDropped`: a dropped table does not come back on any node
//! (rule "Dropped tables").
//!
//! A table that is created again has another id, so the other invariants would detect any record of
//! the old table in it.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::TableId;

/// Checks a process after each of its steps.
pub(super) fn check(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let back = me.node.tables().ids().into_iter().find(|id| me.dropped.contains(id));
    back.map_or(Ok(()), |id| Err(violation(me.node_index, id)))
}

/// Checks at the end that all processes know of the same drops, and that no process has a table
/// that was dropped elsewhere.
pub(super) fn check_end(world: &World) -> Checked {
    let alive = world.alive();
    let dropped: BTreeSet<TableId> =
        alive.iter().flat_map(|process| world.procs[*process].dropped.iter().copied()).collect();
    // All nodes must agree, so the first node supplies the expected value.
    let expected = alive.first().map(|first| world.procs[*first].node.dropped());
    for process in alive {
        let me = &world.procs[process];
        let known = me.node.dropped();
        if Some(&known) != expected.as_ref() {
            let text =
                format!("n{} knows of {known:?}, another node of {expected:?}", me.node_index);
            return Err(Violation {
                invariant: Invariant::DroppedStaysDropped,
                involved: vec![me.node_index],
                text,
            });
        }
        if let Some(id) = me.node.tables().ids().into_iter().find(|id| dropped.contains(id)) {
            return Err(violation(me.node_index, id));
        }
    }
    Ok(())
}

fn violation(node_index: usize, id: TableId) -> Violation {
    let text = format!("n{node_index} has {id:?}, which was dropped");
    Violation { invariant: Invariant::DroppedStaysDropped, involved: vec![node_index], text }
}
