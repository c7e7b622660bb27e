//! Checks that acknowledgements are truthful.
//!
//! A client gets OK once the peers have acknowledged its write, so a false acknowledgement would
//! let a crash lose the write. There are two invariants:
//!
//! - `HonestAcks`: if node A counts one of its ops as acknowledged by node B, then B has applied
//!   it.
//! - `AckedByAll`: when A stops waiting for a write, every peer has applied it that was linked at
//!   the time of the write, still has the same link, and is responsive.

use super::{Checked, Violation};
use crate::process::Process;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Dot, Incarnation, TableId};

/// Acknowledgements that the process got since the last check.
pub(super) struct Acknowledged {
    held_up_to: BTreeMap<Incarnation, u64>,
    held: Vec<(Dot, Incarnation)>,
    done_up_to: u64,
}

pub(super) fn check(
    world: &World,
    process: &Process,
    id: TableId,
) -> Result<Acknowledged, Violation> {
    let me = process.incarnation;
    let truth = process.truth.get(&id);
    let mut told = Acknowledged { held_up_to: BTreeMap::new(), held: Vec::new(), done_up_to: 0 };
    let last = process.look(id, |t| t.last_written()).unwrap_or(0);
    process.look(id, |table| {
        for (peer, contact) in table.attached_peers() {
            let before = truth.and_then(|truth| truth.held_up_to.get(&peer)).copied();
            let mut up_to = before.unwrap_or(0);
            // Skip ops that were checked before, because no acknowledgement is withdrawn.
            for seq in up_to + 1..=last {
                if contact.has(seq) {
                    told.held.push((Dot { origin: me, seq }, peer));
                    // A peer can have single writes after a gap. `up_to` stops at the gap.
                    up_to += u64::from(up_to + 1 == seq);
                }
            }
            told.held_up_to.insert(peer, up_to);
        }
        told.done_up_to = table.acked_by_all();
    });
    for (dot, peer) in &told.held {
        let holder = world.by_incarnation[peer];
        if !world.procs[holder].has(id, *dot) {
            let slot = world.procs[holder].slot;
            let text = format!("{dot:?} counts as held by n{slot}, which never took it in");
            let slots = vec![process.slot, slot];
            return Err(Violation { invariant: Invariant::HonestAcks, slots, text });
        }
    }
    Ok(told)
}

/// Records the acknowledgements, and checks the writes that all links have acknowledged now.
pub(super) fn remember(
    world: &mut World,
    process: usize,
    table: TableId,
    told: Acknowledged,
) -> Checked {
    let me = world.procs[process].incarnation;
    if let Some(log) = world.oracle.logs.get_mut(&table) {
        for (dot, peer) in told.held {
            log.held(dot, peer);
        }
    }
    let truth = world.procs[process].truth.entry(table).or_default();
    truth.held_up_to = told.held_up_to;
    // `waiting` is sorted by sequence number.
    let done = truth.waiting.partition_point(|(seq, _)| *seq <= told.done_up_to);
    for (seq, links) in truth.waiting.drain(..done).collect::<Vec<_>>() {
        for (peer, link) in links {
            // No writer waits for a peer whose link has broken since, that is unresponsive now, or
            // that has its own leader because the table has become zonal.
            let still = world.network.up(process, peer) == Some(link)
                && !world.are_apart(process, peer, table);
            let is_silent =
                world.network.link(process, peer).is_some_and(|it| it.skips[it.side(process)]);
            if still && !is_silent && !world.procs[peer].has(table, Dot { origin: me, seq }) {
                let slots = vec![world.procs[process].slot, world.procs[peer].slot];
                let text = format!("write {seq} of n{} lacks n{}", slots[0], slots[1]);
                return Err(Violation { invariant: Invariant::AckedByAll, slots, text });
            }
        }
    }
    Ok(())
}
