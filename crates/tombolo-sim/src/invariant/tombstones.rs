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
const TOMBSTONE: usize = 100;

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    let everybody = alive.len() == world.config.nodes;
    for process in &alive {
        let me = &world.procs[*process];
        for table in me.node.tables().ids() {
            let lives = |dot: &Dot| world.procs[world.by_incarnation[&dot.origin]].alive;
            let ahead = me.look(table, |t| t.origins().pending_removals()).unwrap_or_default();
            if let Some(dot) = Dot::each(&ahead).find(lives) {
                let text = format!("{dot:?} of a live origin is still removed ahead");
                return Err(left(me.slot, text));
            }
            // `seen` never covers a dot whose origin ended before any node had all earlier dots.
            let lost = |dot: &Dot| !lives(dot) && me.seen_of(table, dot.origin) < dot.seq;
            let kept = tombstones(world, *process, table);
            // While a node is down, it reports no version vector, so no new delete becomes stable.
            let may_wait = if everybody { 0 } else { world.config.waiting_bytes / TOMBSTONE };
            if let Some(dot) = kept.into_iter().filter(|dot| !lost(dot)).nth(may_wait) {
                return Err(left(me.slot, format!("the tombstone {dot:?} is left")));
            }
        }
    }
    Ok(())
}

fn tombstones(world: &World, process: usize, table: TableId) -> Vec<Dot> {
    let mut dots = Vec::new();
    world.procs[process].look(table, |t| {
        t.store().each(&mut |_, entry| {
            dots.extend(entry.value.is_none().then_some(entry.dot));
        });
    });
    dots
}

fn left(slot: usize, text: String) -> Violation {
    let text = format!("n{slot}: {text}");
    Violation { invariant: Invariant::DeletesLeaveNothing, slots: vec![slot], text }
}
