//! Checks `DeletesLeaveNothing`: tombstones and pending removals do not pile up
//! (rule "Last writer wins").
//!
//! Once every node is up and the cluster has settled, no tombstone is left, and no pending removal
//! of a running origin. While a node is down, the tombstones must fit their budget.
//!
//! The exception is a dot that `seen` can never cover, because an earlier write of its origin was
//! lost in a crash.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::{Dot, TableId};

/// Lower bound of the memory that a table counts for a tombstone, in bytes.
const MIN_TOMBSTONE_BYTES: usize = 100;

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    let are_all_up = alive.len() == world.config.nodes;
    for process in &alive {
        let me = &world.procs[*process];
        for table in me.node.tables().ids() {
            let lives = |dot: &Dot| world.procs[world.by_incarnation[&dot.origin]].alive;
            let pending =
                me.with_table(table, |t| t.origins().pending_removals()).unwrap_or_default();
            if let Some(dot) = Dot::each(&pending).find(lives) {
                let text = format!("{dot:?} of a live origin is still a pending removal");
                return Err(left(me.node_index, text));
            }
            // `seen` never covers a dot whose origin ended before any node had all earlier dots.
            let lost = |dot: &Dot| !lives(dot) && me.seen_of(table, dot.origin) < dot.seq;
            let kept = tombstones(world, *process, table);
            // While a node is down, it reports no version vector, so no new delete becomes stable.
            let may_wait =
                if are_all_up { 0 } else { world.config.waiting_bytes / MIN_TOMBSTONE_BYTES };
            if let Some(dot) = kept.into_iter().filter(|dot| !lost(dot)).nth(may_wait) {
                return Err(left(me.node_index, format!("the tombstone {dot:?} is left")));
            }
        }
    }
    Ok(())
}

fn tombstones(world: &World, process: usize, table: TableId) -> Vec<Dot> {
    let mut dots = Vec::new();
    world.procs[process].with_table(table, |t| {
        t.store().each(&mut |_, entry| {
            dots.extend(entry.value.is_none().then_some(entry.dot));
        });
    });
    dots
}

fn left(node_index: usize, text: String) -> Violation {
    let text = format!("n{node_index}: {text}");
    Violation { invariant: Invariant::DeletesLeaveNothing, involved: vec![node_index], text }
}
