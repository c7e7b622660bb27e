//! Checks `AckedWritesSurvive`: no write is lost while its writer, or a node that acknowledged it,
//! is running.
//!
//! For example, node A writes `x`, node B acknowledges it, and A crashes. In the end every running
//! node must have the value, or a replacement of it (see [`loss`](super::loss)). The value may also
//! have expired, or have been removed with its owner.

use super::loss::is_accounted_for;
use super::{Checked, ReplicaView};
use crate::violation::Invariant;
use crate::world::World;

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    let lives = |incarnation| world.procs[world.by_incarnation[incarnation]].alive;
    for (table, log) in &world.oracle.logs {
        for process in &alive {
            let view = ReplicaView::of(world, *process, *table, log);
            for op in log.iter().filter(|op| op.value.is_some()) {
                // Only a running node can still have the write.
                let is_on_running_node = lives(&op.dot.origin) || op.acked_by.iter().any(lives);
                // A running owner gives its records back to a node that has reclaimed them.
                let owner_has_it = op.owner == op.dot.origin || op.acked_by.contains(&op.owner);
                let is_own = owner_has_it && lives(&op.owner);
                let may_have_ended =
                    world.may_have_ended(op) && (!is_own || world.is_superseded(op.owner));
                let removed_with_owner = log.ever_hid() && may_have_ended;
                let over = world.oracle.may_be_over(op.expires);
                if !is_on_running_node || removed_with_owner || over || view.is_live(op.dot) {
                    continue;
                }
                if !is_accounted_for(world, &view, op) {
                    let text = format!("{op:?} was acknowledged and is lost");
                    return Err(view.violation(Invariant::AckedWritesSurvive, text));
                }
            }
        }
    }
    Ok(())
}
