//! Batches are atomic: a node shows all writes of a batch or none. If one of them is live, the node
//! also knows each of the others, or a later write that replaced it. And the values that the batch
//! replaced are gone.
//!
//! Two kinds of node may show a partial batch: a node whose table is being filled for the first
//! time, and a node that was not a member when the batch was forgotten as stable.

use super::{Checked, View, loss};
use crate::oracle::Op;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Dot, TableId};

pub(super) fn check(world: &World, view: &View<'_>) -> Checked {
    if !view.process.writable.contains(&view.table) {
        return Ok(());
    }
    let values = view.entries.iter().filter(|(_, entry)| entry.value.is_some());
    let values: BTreeSet<Dot> = values.map(|(_, entry)| entry.dot).collect();
    for batch in view.log.batches.iter().filter(|b| b.is_owed_to(view.process.incarnation)) {
        // A batch with no visible write cannot be partially visible.
        let Some(shown) = batch.dots.iter().find(|dot| values.contains(dot)) else { continue };
        let ops: Vec<&Op> = batch.dots.iter().filter_map(|dot| view.log.find(*dot)).collect();
        for op in &ops {
            if let Some(old) = op.replaces.iter().find(|dot| values.contains(dot)) {
                let text = format!("{shown:?} is shown, and {old:?}, which {:?} replaced", op.dot);
                return Err(view.violation("batches stay whole", text));
            }
            // A batch may write a key several times, and only the last of these writes is visible.
            let is_last = !ops.iter().any(|later| later.replaces.contains(&op.dot));
            if is_last && !values.contains(&op.dot) && is_missing(world, view, op) {
                let text = format!("{shown:?} is shown, and {:?} of its batch is not", op.dot);
                return Err(view.violation("batches stay whole", text));
            }
        }
    }
    Ok(())
}

/// Tests if neither the write nor a replacement of it is known. A delete leaves no trace in tables
/// without tombstones, nor where a node has dropped its tombstone, so it is never missing there.
/// Neither is a write that such a delete replaced.
fn is_missing(world: &World, view: &View<'_>, op: &Op) -> bool {
    let leaves_nothing = |op: &Op| {
        op.value.is_none() && (!view.log.is_always_lww() || is_dropped(world, view.table, op.dot))
    };
    let over = world.oracle.may_be_over(op.expires) || loss::is_banished(world, view, op);
    !leaves_nothing(op)
        && !over
        && !view.knows(op.dot)
        && !loss::is_accounted_for(world, view, op)
        && !loss::beaters(view, op).any(leaves_nothing)
}

/// Tests if a process has seen the delete `dot` and dropped its tombstone.
fn is_dropped(world: &World, table: TableId, dot: Dot) -> bool {
    world.procs.iter().any(|process| {
        let dropped = process.look(table, |table| {
            table.seen_of(dot.origin) >= dot.seq && !table.origins().is_live(dot)
        });
        dropped == Some(true)
    })
}

/// Records the batches that a process has forgotten since its last check.
pub(super) fn remember(world: &mut World, process: usize, table: TableId) {
    let known = world.procs[process].look(table, |t| t.batches().map(|(first, _)| first).collect());
    let known: BTreeSet<Dot> = known.unwrap_or_default();
    let me = &mut world.procs[process];
    let truth = me.truth.entry(table).or_default();
    let before = std::mem::replace(&mut truth.batches, known);
    let forgotten: Vec<Dot> = before.difference(&truth.batches).copied().collect();
    let Some(log) = world.oracle.logs.get_mut(&table).filter(|_| !forgotten.is_empty()) else {
        return;
    };
    let mut awaited: BTreeSet<_> = me.node.members().awaited().into_iter().collect();
    awaited.insert(me.incarnation);
    // A batch is identified by the dot of its first write.
    for batch in log.batches.iter_mut().filter(|batch| forgotten.contains(&batch.dots[0])) {
        batch.forgotten(awaited.clone());
    }
}
