//! Checks how processes start (rule "Joining a cluster").
//!
//! Suppose that node A restarts empty while B and C are running. If A bootstrapped a second
//! cluster, or served a table before its initial sync, it would grant locks that clients of B
//! already own. So there are two invariants:
//!
//! - `NoSecondCluster`: a process bootstraps a cluster only if it has no sign of an existing one.
//! - `NoEmptyTable`: a process opens a table only after a sync with a peer that has it open, if
//!   there is such a peer.
//!
//! A process may restart its site from snapshots while the other sites are unreachable. That is no
//! second cluster, because it continues the cluster that wrote the snapshots.

use super::{Checked, Violation};
use crate::process::Process;
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::{DialResult, TableId};

/// Checks a process at the moment it bootstraps a cluster.
pub fn check_bootstrap(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let violation = |text: String| {
        let text = format!("n{} bootstrapped a cluster {text}", me.node_index);
        Err(Violation {
            invariant: Invariant::NoSecondCluster,
            involved: vec![me.node_index],
            text,
        })
    };
    if !me.discovered {
        return violation("before discovery had a result".to_string());
    }
    if let Some(peer) = me.joined_peers.keys().next() {
        let peer = world.procs[*peer].node_index;
        return violation(format!("though it was linked with n{peer}, which had joined"));
    }
    if let Some(expected) = world.config.expect {
        let here = world.network.peers(process).len() + 1;
        return if here < expected { violation(format!("of {here} nodes")) } else { Ok(()) };
    }
    // A linked process has said whether it has joined. A process that accepts connections but is
    // not linked may belong to a cluster.
    match unlinked_node(world, process, &[DialResult::Process, DialResult::Refusal]) {
        Some(node_index) => {
            violation(format!("though a process replied at the address of n{node_index}"))
        }
        None => Ok(()),
    }
}

/// Checks a process at the moment it restarts its site.
pub fn check_site_restart(world: &World, process: usize) -> Checked {
    let me = &world.procs[process];
    let violation = |text: &str| {
        let text = format!("n{} restarted its site {text}", me.node_index);
        Err(Violation {
            invariant: Invariant::NoSecondCluster,
            involved: vec![me.node_index],
            text,
        })
    };
    if !me.has_zonal_snapshot || world.config.sites == 1 {
        return violation("without a site, or without the snapshot of a zonal table");
    }
    // The id has the start time in microseconds.
    if world.monotonic().0 < me.id.started / 1_000 + world.config.bootstrap_timeout {
        return violation("before the bootstrap timeout");
    }
    if !me.joined_peers.is_empty() {
        return violation("though it was linked with a node that had joined");
    }
    // Until discovery has replied, the address of a forgotten node does not count.
    match unlinked_node(world, process, &[DialResult::Refusal]).filter(|_| me.discovered) {
        Some(node_index) => violation(&format!("though n{node_index} had refused the link")),
        None => Ok(()),
    }
}

/// Returns a node that `process` has no link with, and whose last dial had one of the `results`.
fn unlinked_node(world: &World, process: usize, results: &[DialResult]) -> Option<usize> {
    let peers = world.network.peers(process);
    let is_linked =
        |node_index: usize| peers.iter().any(|peer| world.procs[*peer].node_index == node_index);
    let mut dialled = world.procs[process].dial_results.iter();
    dialled
        .find(|(node_index, dial_result)| results.contains(dial_result) && !is_linked(**node_index))
        .map(|(node_index, _)| *node_index)
}

/// Checks a process at the moment it opens a table. `feeds` tests if a peer is a possible source of
/// the initial sync.
pub fn check_open(me: &Process, table: TableId, feeds: impl Fn(usize) -> bool) -> Checked {
    let violation = |text: &str| {
        let text = format!("n{} opened {table:?} {text}", me.node_index);
        Err(Violation { invariant: Invariant::NoEmptyTable, involved: vec![me.node_index], text })
    };
    if !me.joined {
        return violation("before it had joined");
    }
    let synced = me.replica_logs.get(&table).is_some_and(|replica_log| replica_log.synced_open);
    let fed = me.joined_peers.iter().any(|(peer, open)| feeds(*peer) && open.contains(&table));
    // A table gets no initial sync from a side with which its merge is blocked.
    if fed && !synced && !me.may_block_merge {
        return violation("without what a linked peer's open copy has");
    }
    Ok(())
}
