//! Checks `RemovedStaysRemoved`: a dot that a process has removed never becomes live there again,
//! and a tombstone never becomes a value again.
//!
//! For example, the value A.3 expires on node B. A later sync from a node with a slower clock must
//! not bring it back (rule "Expiry and clocks").
//!
//! Only a reclaimed dot may return (rule "Expired collections"). Most reclaims are ops in the
//! oracle's log. Two kinds leave no op: the entries of a lease that has timed out, and hidden
//! records that are freed under memory pressure. `leases/model.rs` records those dots.

use super::{ReplicaView, Violation};
use crate::coverage::Situation;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Dot, TableId};

/// Returns the dots that are live now, or the violation if a dead one has returned.
pub(super) fn check(
    world: &World,
    view: &ReplicaView<'_>,
) -> Result<BTreeMap<Dot, bool>, Violation> {
    let replica_log = view.process.replica_logs.get(&view.table);
    let mut live_dots = BTreeMap::new();
    for (key, entry) in &view.entries {
        let is_value = entry.value.is_some();
        let is_replaced = || view.log.replacers(entry.dot).iter().any(|by| view.has(*by));
        let may_return = || view.log.was_reclaimed(entry.dot) || world.leases.was_freed(entry.dot);
        let was_gone = replica_log.is_some_and(|replica_log| replica_log.gone.contains(&entry.dot))
            && (!may_return() || is_replaced());
        // A tombstone may stay, but must not become a value again.
        let was_tombstone = replica_log
            .is_some_and(|replica_log| replica_log.live.get(&entry.dot) == Some(&false))
            && is_value;
        if was_gone || was_tombstone {
            let text = format!("{:?} of {key:?} was gone and is back", entry.dot);
            return Err(view.violation(Invariant::RemovedStaysRemoved, text));
        }
        live_dots.insert(entry.dot, is_value);
    }
    Ok(live_dots)
}

/// Keeps the live dots for the next check.
pub(super) fn remember(
    world: &mut World,
    process: usize,
    table: TableId,
    live_dots: BTreeMap<Dot, bool>,
) {
    let replica_log = world.procs[process].replica_logs.entry(table).or_default();
    if replica_log.live == live_dots {
        return;
    }
    if live_dots
        .keys()
        .any(|dot| !replica_log.live.contains_key(dot) && replica_log.gone.contains(dot))
    {
        world.counts.situations.count(Situation::ReclaimedRestored);
    }
    let mut dropped = Vec::new();
    for (dot, was_value) in std::mem::replace(&mut replica_log.live, live_dots) {
        if !replica_log.live.contains_key(&dot) {
            replica_log.gone.insert(dot);
            // Only tombstones are dropped as stable. A value that is gone was replaced.
            dropped.extend((!was_value).then_some(dot));
        }
    }
    let Some(log) = world.oracle.logs.get_mut(&table).filter(|_| !dropped.is_empty()) else {
        return;
    };
    let me = &world.procs[process];
    // Record the processes whose reports the node did not wait for. Their older writes may survive
    // the delete (rule "Last writer wins").
    let awaited = me.node.nodes().awaited();
    for dot in dropped {
        let unmet = world.by_incarnation.keys().copied();
        log.dropped(dot, unmet.filter(|id| *id != me.incarnation && !awaited.contains(id)));
        world.counts.dropped += u64::from(!world.in_end_phase);
    }
}
