//! Rule 1: a process begins a cluster only if no other can exist, and opens a table only once it
//! has the cluster's content of it.
//!
//! A process that begins a cluster beside a live one would serve empty tables, and grant locks that
//! are held already.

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
    for (slot, met) in &me.met {
        let linked =
            world.network.peers(process).iter().any(|peer| world.procs[*peer].slot == *slot);
        // A linked process has said if it has joined. An unlinked process that answers may be in a
        // cluster.
        if *met == Met::Process && !linked {
            return violation(format!("though a process answered at the address of n{slot}"));
        }
    }
    Ok(())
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
