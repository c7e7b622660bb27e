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
pub(super) struct NewAcks {
    acked_up_to: BTreeMap<Incarnation, u64>,
    acked: Vec<(Dot, Incarnation)>,
    done_up_to: u64,
}

pub(super) fn check(world: &World, process: &Process, id: TableId) -> Result<NewAcks, Violation> {
    let me = process.incarnation;
    let replica_log = process.replica_logs.get(&id);
    let mut acks = NewAcks { acked_up_to: BTreeMap::new(), acked: Vec::new(), done_up_to: 0 };
    let last = process.with_table(id, |t| t.last_written()).unwrap_or(0);
    process.with_table(id, |table| {
        for (peer, contact) in table.attached_peers() {
            let before =
                replica_log.and_then(|replica_log| replica_log.acked_up_to.get(&peer)).copied();
            let mut up_to = before.unwrap_or(0);
            // Skip ops that were checked before, because no acknowledgement is withdrawn.
            for seq in up_to + 1..=last {
                if contact.has(seq) {
                    acks.acked.push((Dot { origin: me, seq }, peer));
                    // A peer can have single writes after a gap. `up_to` stops at the gap.
                    up_to += u64::from(up_to + 1 == seq);
                }
            }
            acks.acked_up_to.insert(peer, up_to);
        }
        acks.done_up_to = table.acked_by_all();
    });
    for (dot, peer) in &acks.acked {
        let holder = world.by_incarnation[peer];
        if !world.procs[holder].has(id, *dot) {
            let node_index = world.procs[holder].node_index;
            let text =
                format!("{dot:?} counts as acknowledged by n{node_index}, which never applied it");
            let involved = vec![process.node_index, node_index];
            return Err(Violation { invariant: Invariant::HonestAcks, involved, text });
        }
    }
    Ok(acks)
}

/// Stores the new `acks` for later checks. Then checks the invariant `AckedByAll` for each write
/// that `process` has stopped waiting for.
pub(super) fn remember(
    world: &mut World,
    process: usize,
    table: TableId,
    acks: NewAcks,
) -> Checked {
    let me = world.procs[process].incarnation;
    if let Some(log) = world.oracle.logs.get_mut(&table) {
        for (dot, peer) in acks.acked {
            log.note_acked(dot, peer);
        }
    }
    let replica_log = world.procs[process].replica_logs.entry(table).or_default();
    replica_log.acked_up_to = acks.acked_up_to;
    // `waiting` is sorted by sequence number.
    let done = replica_log.waiting.partition_point(|(seq, _)| *seq <= acks.done_up_to);
    for (seq, links) in replica_log.waiting.drain(..done).collect::<Vec<_>>() {
        for (peer, link) in links {
            // No writer waits for a peer whose link has broken since, that is unresponsive now, or
            // that has its own leader because the table has become zonal.
            let still = world.network.up(process, peer) == Some(link)
                && !world.have_separate_leaders(process, peer, table);
            let is_unresponsive =
                world.network.link(process, peer).is_some_and(|it| it.skips[it.side(process)]);
            if still && !is_unresponsive && !world.procs[peer].has(table, Dot { origin: me, seq }) {
                let involved = vec![world.procs[process].node_index, world.procs[peer].node_index];
                let text = format!("write {seq} of n{} lacks n{}", involved[0], involved[1]);
                return Err(Violation { invariant: Invariant::AckedByAll, involved, text });
            }
        }
    }
    Ok(())
}
