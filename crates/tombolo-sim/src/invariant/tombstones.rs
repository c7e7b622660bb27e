//! Rule 7: deletes leave nothing behind.
//!
//! After every member is up and everything has settled, no tombstone is left, and `removed_ahead`
//! has no dot of a live origin. Only dots that no survivor can ever cover stay: they were lost with
//! their origin before any other node had all earlier ones. While a member is down, the tombstones
//! fit their memory limit.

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
            // While a member is down, its reports are missing and no new delete is stable.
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
