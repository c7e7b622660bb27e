//! Rule 16: a table that is not catching up shows no part of a transaction.
//!
//! Its records reflect exactly the writes that its `seen` covers. `seen` ends between two
//! transactions, and covers all that a leader had of earlier leaders when it wrote.
//!
//! The one exception is writes that some node went on without, because no running process had them.

use super::{Checked, View, loss};
use crate::config::SYNC_INTERVAL;
use crate::oracle::Op;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use tombolo_core::{Dot, Incarnation, TableId, VersionVector};

const NO_PARTIAL: Invariant = Invariant::NoPartialTransactions;

pub(super) fn check(world: &World, view: &View<'_>) -> Checked {
    // Stricter than the promise: a table goes on saying that it is catching up when it is whole.
    let state = view.process.look(view.table, |t| (t.is_whole(), t.is_catching_up()));
    match state {
        Some((_, true)) if world.config.calm && !view.process.truth[&view.table].has_waited_out => {
            return Err(view.violation(NO_PARTIAL, "is catching up without a fault".to_string()));
        }
        Some((true, _)) => {}
        Some((false, true)) => return Ok(()),
        _ => {
            return Err(view.violation(NO_PARTIAL, "is not whole, and does not say so".to_string()));
        }
    }
    let counts = |dot: Dot| view.seen.covers(dot) || view.log.lost.covers(dot);
    if let Some((_, entry)) = view.entries.iter().find(|(_, entry)| !counts(entry.dot)) {
        return Err(
            view.violation(NO_PARTIAL, format!("{:?} is shown ahead of its turn", entry.dot))
        );
    }
    for op in view.log.iter().filter(|op| view.seen.covers(op.dot)) {
        let next = Dot { seq: op.dot.seq + 1, ..op.dot };
        let text = if !op.ends_transaction && !view.seen.covers(next) {
            format!("{:?} is shown without the rest of its transaction", op.dot)
        } else if is_gone(world, view, op) && !loss::beaters(view, op).any(|by| counts(by.dot)) {
            format!("{:?} was removed by a write ahead of its turn", op.dot)
        } else if let Some(earlier) = followed(world, view, op).find(|dot| !counts(*dot)) {
            format!("{:?} is shown without {earlier:?}, which its leader had", op.dot)
        } else {
            continue;
        };
        return Err(view.violation(NO_PARTIAL, text));
    }
    Ok(())
}

/// Measures how long ops and responses wait. Even without a fault, a table is catching up if the
/// writes that they follow are delayed for too long.
pub(super) fn note_waits(world: &mut World, process: usize, table: TableId) {
    let me = &mut world.procs[process];
    let waits: Option<Vec<_>> = me.look(table, |t| {
        let responses = t.contacts().map(|(peer, _)| peer).filter(|peer| t.is_finishing(*peer));
        let ops = t.waiting_ops().map(|(peer, dot)| (peer, Some(dot)));
        ops.chain(responses.map(|peer| (peer, None))).collect()
    });
    let is_catching_up = me.look(table, |t| t.is_catching_up()) == Some(true);
    let truth = me.truth.entry(table).or_default();
    let before = std::mem::take(&mut truth.waits_since);
    truth.has_waited_out &= is_catching_up;
    truth.has_waited_out |= before.values().any(|since| world.now - since >= SYNC_INTERVAL / 4);
    let since = |wait| (wait, before.get(&wait).copied().unwrap_or(world.now));
    truth.waits_since = waits.into_iter().flatten().map(since).collect();
}

/// Tests if the value of `op` is missing, although it was not cleared, and neither its time nor its
/// owner has ended.
pub(super) fn is_gone(world: &World, view: &View<'_>, op: &Op) -> bool {
    op.value.is_some()
        && !view.is_live(op.dot)
        && !view.log.is_cleared(op)
        && !loss::is_reclaimed(view, op.dot)
        && !world.oracle.may_be_over(op.expires)
        && !loss::is_removed_with_owner(world, view, op)
}

/// Returns the writes of leaders that `op` follows, and that `seen` does not cover.
///
/// An op of a zonal table does not name the ops of other sites. They precede it only on the links
/// of its own site. After a fault, a sync may bring it back from another site without them.
fn followed<'a>(
    world: &'a World,
    view: &'a View<'_>,
    op: &'a Op,
) -> impl Iterator<Item = Dot> + 'a {
    let writer = world.by_incarnation[&op.dot.origin];
    let viewer = world.by_incarnation[&view.process.incarnation];
    let truth = view.process.truth.get(&view.table);
    let has_come_as_op = truth.is_some_and(|truth| truth.applied.contains(&op.dot));
    let has_come_round = world.are_far(writer, viewer) || !world.config.calm && !has_come_as_op;
    let may_lack = move |origin: &Incarnation| {
        let origin = world.by_incarnation[origin];
        view.log.is_zonal(op) && world.are_far(writer, origin) && has_come_round
    };
    let had = op.leader_had.iter().flat_map(VersionVector::iter);
    let lacked = had.filter(move |(origin, _)| !may_lack(origin)).flat_map(|(origin, last)| {
        (view.seen.reach(origin) + 1..=last).map(move |seq| Dot { origin, seq })
    });
    lacked.filter(|dot| view.log.find(*dot).is_some_and(|op| op.leader_had.is_some()))
}

/// Checks a process at the moment it goes on without the writes `missing`.
pub(crate) fn check_lost(
    world: &World,
    process: usize,
    table: TableId,
    missing: &VersionVector,
) -> Checked {
    let me = &world.procs[process];
    // Nothing comes from a peer that is held apart for lack of memory (rule 19).
    let is_fed = |peer: &usize| !me.short.contains(&(table, *peer));
    let peers = world.network.peers(process).into_iter().filter(is_fed);
    let peers = peers.map(|peer| &world.procs[peer]);
    // The link to a process that has ended may still seem to be up.
    let mut origins = peers.filter(|peer| peer.alive && !world.is_superseded(peer.incarnation));
    let Some(origin) = origins.find(|peer| missing.reach(peer.incarnation) > 0) else {
        return Ok(());
    };
    let slots = vec![world.procs[process].slot, origin.slot];
    let text = format!("n{} gave up on writes of its peer n{}", slots[0], slots[1]);
    Err(Violation { invariant: NO_PARTIAL, slots, text })
}

/// Checks that no table is catching up for ever.
pub(super) fn check_end(world: &World) -> Checked {
    for process in world.alive() {
        let me = &world.procs[process];
        let is_late = |id: &TableId| {
            me.look(*id, |t| t.is_catching_up() || t.waiting_ops().next().is_some()) == Some(true)
        };
        if let Some(table) = me.node.tables().ids().into_iter().find(is_late) {
            let text = format!("n{} is still catching up on {table:?}", me.slot);
            return Err(Violation {
                invariant: Invariant::CatchingUpEnds,
                slots: vec![me.slot],
                text,
            });
        }
    }
    Ok(())
}
