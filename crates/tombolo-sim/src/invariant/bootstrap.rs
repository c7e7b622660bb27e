//! Rule 1: a process begins a cluster only if no other can exist, and opens a table only once it
//! has the cluster's content of it.
//!
//! A process that begins a cluster beside a live one would serve empty tables, and grant locks that
//! are held already. A process that restarts its site is no exception, because it continues the
//! cluster that its snapshots are of.

use super::{Checked, Violation};
use crate::process::Process;
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::{Met, TableId};

/// Checks a process at the moment it begins a cluster.
pub fn check_begin(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let violation = |text: String| {
        let text = format!("n{} began a cluster {text}", me.slot);
        Err(Violation { invariant: Invariant::NoSecondCluster, slots: vec![me.slot], text })
    };
    if !me.discovered {
        return violation("before discovery had answered".to_string());
    }
    if let Some(peer) = me.joined_peers.keys().next() {
        let peer = world.procs[*peer].slot;
        return violation(format!("though it was linked with n{peer}, which had joined"));
    }
    if let Some(expected) = world.config.expect {
        let here = world.network.peers(process).len() + 1;
        return if here < expected { violation(format!("of {here} nodes")) } else { Ok(()) };
    }
    // A linked process has said if it has joined. An unlinked process that answers may be in a
    // cluster.
    match unlinked_node(world, process, &[Met::Process, Met::Refusal]) {
        Some(slot) => violation(format!("though a process answered at the address of n{slot}")),
        None => Ok(()),
    }
}

/// Checks a process at the moment it restarts its site.
pub fn check_site_restart(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let violation = |text: &str| {
        let text = format!("n{} restarted its site {text}", me.slot);
        Err(Violation { invariant: Invariant::NoSecondCluster, slots: vec![me.slot], text })
    };
    if !me.has_zonal_snapshot || world.config.sites == 1 {
        return violation("without a site, or without the snapshot of a zonal table");
    }
    // The id has the start time in microseconds.
    if world.steady().0 < me.id.started / 1_000 + world.config.bootstrap_timeout {
        return violation("before the bootstrap timeout");
    }
    if !me.joined_peers.is_empty() {
        return violation("though it was linked with a node that had joined");
    }
    // Until discovery has answered, the address of a forgotten member does not count.
    match unlinked_node(world, process, &[Met::Refusal]).filter(|_| me.discovered) {
        Some(slot) => violation(&format!("though n{slot} had refused the link")),
        None => Ok(()),
    }
}

/// Returns a node that `process` has no link with, and whose last dial had one of the `outcomes`.
fn unlinked_node(world: &World, process: usize, outcomes: &[Met]) -> Option<usize> {
    let peers = world.network.peers(process);
    let is_linked = |slot: usize| peers.iter().any(|peer| world.procs[*peer].slot == slot);
    let mut dialled = world.procs[process].met.iter();
    dialled.find(|(slot, met)| outcomes.contains(met) && !is_linked(**slot)).map(|(slot, _)| *slot)
}

/// Checks a process at the moment it opens a table. `feeds` tests for a peer that must fill it.
pub fn check_open(me: &Process, table: TableId, feeds: impl Fn(usize) -> bool) -> Checked {
    let violation = |text: &str| {
        let text = format!("n{} opened {table:?} {text}", me.slot);
        Err(Violation { invariant: Invariant::NoEmptyTable, slots: vec![me.slot], text })
    };
    if !me.joined {
        return violation("before it had joined");
    }
    let synced = me.truth.get(&table).is_some_and(|truth| truth.synced_open);
    let fed = me.joined_peers.iter().any(|(peer, open)| feeds(*peer) && open.contains(&table));
    // A table that is held apart from an island is not filled from that island.
    if fed && !synced && !me.may_hold {
        return violation("without what a linked peer's open copy has");
    }
    Ok(())
}
