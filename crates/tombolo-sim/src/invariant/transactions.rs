//! Checks `NoPartialTransactions`: a table shows no part of a transaction, unless it reports that
//! it is catching up (rule "Catching up").
//!
//! For example, node A writes `x` and `y` in one transaction, as A.7 and A.8. Node B must not show
//! `x` without `y`. In detail, while a table is not catching up:
//!
//! - Its records reflect exactly the writes that its `seen` covers.
//! - `seen` ends between two transactions of each origin.
//! - If `seen` covers a write of a leader, it also covers the writes of earlier leaders that this
//!   leader had.
//!
//! The one exception is writes that some node has stopped waiting for, because no running process
//! had them.

use super::{Checked, ReplicaView, loss};
use crate::config::SYNC_INTERVAL;
use crate::oracle::Op;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use tombolo_core::{Dot, Incarnation, TableId, VersionVector};

const NO_PARTIAL: Invariant = Invariant::NoPartialTransactions;

pub(super) fn check(world: &World, view: &ReplicaView<'_>) -> Checked {
    // This is stricter than the promise to users: it also checks a table that is consistent again,
    // but still reports that it is catching up.
    let state = view.process.with_table(view.table, |t| (t.is_consistent(), t.is_catching_up()));
    match state {
        Some((_, true))
            if world.config.fault_free
                && !view.process.replica_logs[&view.table].has_waited_out =>
        {
            return Err(view.violation(NO_PARTIAL, "is catching up without a fault".to_string()));
        }
        Some((true, _)) => {}
        Some((false, true)) => return Ok(()),
        _ => {
            return Err(view.violation(
                NO_PARTIAL,
                "may expose part of a transaction, but is not catching up".to_string(),
            ));
        }
    }
    let counts = |dot: Dot| view.seen.covers(dot) || view.log.lost.covers(dot);
    if let Some((_, entry)) = view.entries.iter().find(|(_, entry)| !counts(entry.dot)) {
        return Err(view.violation(NO_PARTIAL, format!("{:?} is shown out of order", entry.dot)));
    }
    for op in view.log.iter().filter(|op| view.seen.covers(op.dot)) {
        let next = Dot { seq: op.dot.seq + 1, ..op.dot };
        let text = if !op.ends_transaction && !view.seen.covers(next) {
            format!("{:?} is shown without the rest of its transaction", op.dot)
        } else if is_gone(world, view, op) && !loss::replacements(view, op).any(|by| counts(by.dot))
        {
            format!("{:?} was removed by a write that was applied out of order", op.dot)
        } else if let Some(earlier) = followed(world, view, op).find(|dot| !counts(*dot)) {
            format!("{:?} is shown without {earlier:?}, which its leader had", op.dot)
        } else {
            continue;
        };
        return Err(view.violation(NO_PARTIAL, text));
    }
    Ok(())
}

/// Measures how long ops and sync responses wait for earlier writes. If such a wait is too long, a
/// table may be catching up even in a schedule without faults.
pub(super) fn note_waits(world: &mut World, process: usize, table: TableId) {
    let me = &mut world.procs[process];
    let waits: Option<Vec<_>> = me.with_table(table, |t| {
        let responses =
            t.attached_peers().map(|(peer, _)| peer).filter(|peer| t.is_finishing(*peer));
        let ops = t.waiting_ops().map(|(peer, dot)| (peer, Some(dot)));
        ops.chain(responses.map(|peer| (peer, None))).collect()
    });
    let is_catching_up = me.with_table(table, |t| t.is_catching_up()) == Some(true);
    let replica_log = me.replica_logs.entry(table).or_default();
    let before = std::mem::take(&mut replica_log.waits_since);
    replica_log.has_waited_out &= is_catching_up;
    replica_log.has_waited_out |=
        before.values().any(|since| world.now - since >= SYNC_INTERVAL / 4);
    let since = |wait| (wait, before.get(&wait).copied().unwrap_or(world.now));
    replica_log.waits_since = waits.into_iter().flatten().map(since).collect();
}

/// Tests if the value of `op` is missing for no other reason than a replacement: it was not covered
/// by a range tombstone, reclaimed, expired, or removed with its owner.
pub(super) fn is_gone(world: &World, view: &ReplicaView<'_>, op: &Op) -> bool {
    op.value.is_some()
        && !view.is_live(op.dot)
        && !view.log.is_range_deleted(op)
        && !loss::is_reclaimed(view, op.dot)
        && !world.oracle.may_be_over(op.expires)
        && !loss::is_removed_with_owner(world, view, op)
}

/// Returns the writes of earlier leaders that the writer of `op` had, and that `seen` does not
/// cover.
///
/// An op of a zonal table does not name the ops of other sites that it follows. They arrive before
/// it only over the links within its own site. After a fault, a sync may bring the op from another
/// site without them, so they are left out here.
fn followed<'a>(
    world: &'a World,
    view: &'a ReplicaView<'_>,
    op: &'a Op,
) -> impl Iterator<Item = Dot> + 'a {
    let writer = world.by_incarnation[&op.dot.origin];
    let viewer = world.by_incarnation[&view.process.incarnation];
    let replica_log = view.process.replica_logs.get(&view.table);
    let has_come_as_op =
        replica_log.is_some_and(|replica_log| replica_log.applied.contains(&op.dot));
    let has_come_round =
        world.are_in_different_sites(writer, viewer) || !world.config.fault_free && !has_come_as_op;
    let may_lack = move |origin: &Incarnation| {
        let origin = world.by_incarnation[origin];
        view.log.is_zonal(op) && world.are_in_different_sites(writer, origin) && has_come_round
    };
    let had = op.leader_had.iter().flat_map(VersionVector::iter);
    let lacked = had.filter(move |(origin, _)| !may_lack(origin)).flat_map(|(origin, last)| {
        (view.seen.seq_of(origin) + 1..=last).map(move |seq| Dot { origin, seq })
    });
    lacked.filter(|dot| view.log.find(*dot).is_some_and(|op| op.leader_had.is_some()))
}

/// Checks a process at the moment it stops waiting for the writes `missing`. It must not do so
/// while it is linked with their origin.
pub(crate) fn check_lost(
    world: &World,
    process: usize,
    table: TableId,
    missing: &VersionVector,
) -> Checked {
    let me = &world.procs[process];
    // Nothing comes from a peer whose merge is blocked for lack of memory
    // (rule "Memory for a sync").
    let is_fed = |peer: &usize| !me.blocked_by_memory.contains(&(table, *peer));
    let peers = world.network.peers(process).into_iter().filter(is_fed);
    let peers = peers.map(|peer| &world.procs[peer]);
    // The link to a process that has ended may still seem to be up.
    let mut origins = peers.filter(|peer| peer.alive && !world.is_superseded(peer.incarnation));
    let Some(origin) = origins.find(|peer| missing.seq_of(peer.incarnation) > 0) else {
        return Ok(());
    };
    let involved = vec![world.procs[process].node_index, origin.node_index];
    let text = format!("n{} stopped waiting for writes of its peer n{}", involved[0], involved[1]);
    Err(Violation { invariant: NO_PARTIAL, involved, text })
}

/// Checks that no table is catching up for ever.
pub(super) fn check_end(world: &World) -> Checked {
    for process in world.alive() {
        let me = &world.procs[process];
        let is_late = |id: &TableId| {
            me.with_table(*id, |t| t.is_catching_up() || t.waiting_ops().next().is_some())
                == Some(true)
        };
        if let Some(table) = me.node.tables().ids().into_iter().find(is_late) {
            let text = format!("n{} is still catching up on {table:?}", me.node_index);
            return Err(Violation {
                invariant: Invariant::CatchingUpEnds,
                involved: vec![me.node_index],
                text,
            });
        }
    }
    Ok(())
}
