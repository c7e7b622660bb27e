//! Checks `RestartedStateExisted`: after a blackout, the cluster returns to the state of its newest
//! snapshot.
//!
//! For example, node A saved `x` and `y`, and node B, later, saved only `y`, because `x` had been
//! deleted. The restarted cluster must have only `y`, whichever node starts first.
//!
//! If nodes wrote concurrently, no snapshot may include all others. The cluster must then have seen
//! the writes of all snapshots, as after a partition.

use super::{Checked, ReplicaView, loss, transactions};
use crate::blackout::Blackout;
use crate::disk::TableState;
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::{Incarnation, VersionVector};

const EXISTED: Invariant = Invariant::RestartedStateExisted;

pub(super) fn check(world: &World) -> Checked {
    let Some(blackout) = &world.disks.blackout else { return Ok(()) };
    for (table, states) in &blackout.states {
        for process in world.alive() {
            let view = ReplicaView::of(world, process, *table, &world.oracle.logs[table]);
            check_view(world, &view, blackout, states)?;
        }
    }
    Ok(())
}

fn check_view(
    world: &World,
    view: &ReplicaView<'_>,
    blackout: &Blackout,
    states: &[TableState],
) -> Checked {
    let is_old = |origin: Incarnation| world.by_incarnation[&origin] < blackout.first;
    let seen: VersionVector = view.seen.iter().filter(|(origin, _)| is_old(*origin)).collect();
    let saved: VersionVector = states.iter().flat_map(|state| state.seen.iter()).collect();
    if seen != saved {
        return Err(view.violation(EXISTED, format!("has seen {seen:?}, the snapshots {saved:?}")));
    }
    let Some(newest) = states.iter().find(|state| state.seen == saved) else {
        let text = format!("the snapshots {states:?} are not of one history");
        return if blackout.was_ordered { Err(view.violation(EXISTED, text)) } else { Ok(()) };
    };
    let was_there = |found| newest.entries.contains(found) || view.log.lost.covers(found.1.dot);
    let values = view.entries.iter().filter(|(_, entry)| entry.value.is_some());
    if let Some(extra) = values.filter(|it| is_old(it.1.dot.origin)).find(|it| !was_there(it)) {
        return Err(view.violation(EXISTED, format!("{extra:?} is not in the newest snapshot")));
    }
    for op in newest.entries.iter().filter_map(|(_, entry)| view.log.find(entry.dot)) {
        // The nodes themselves write after the restart, to resolve conflicts and to collect
        // garbage.
        let is_replaced = loss::replacements(view, op)
            .any(|by| !is_old(by.dot.origin) || view.log.lost.covers(by.dot));
        if transactions::is_gone(world, view, op) && !is_replaced {
            return Err(view.violation(EXISTED, format!("{op:?} of the newest snapshot is gone")));
        }
    }
    Ok(())
}
