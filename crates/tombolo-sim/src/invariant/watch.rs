//! Checks `WatcherHasTable`: a watcher that applies the change feed to a map ends up with the
//! visible content of the table.
//!
//! The check runs whenever a watcher has read all changes. Two kinds of keys are checked only at
//! the end, because their changes are reported late. An expired value is hidden some time before
//! its delete is reported. And when an owner goes down or comes back, its records are reported
//! gradually, by a scan.

use super::{Checked, Violation};
use crate::policies::shown;
use crate::tables::SimTable;
use crate::violation::Invariant;
use crate::watcher::Watcher;
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{SweepScope, TableId};

/// Returns the visible value of a key on a process.
pub fn shown_by(world: &World, process: usize, table: TableId, key: &[u8]) -> Option<Vec<u8>> {
    let tables = world.procs[process].node.tables();
    let table_config = tables.config_of(table)?;
    let now = tables.wall();
    let visible = tables.with_table(table, |t| t.visible(key, now))?;
    shown(&table_config.policy, &visible).map(<[u8]>::to_vec)
}

/// Compares the map of a watcher with the visible contents of its table.
pub fn check_watcher(world: &World, watcher: &Watcher, at_end: bool) -> Checked {
    let Some(process) = world.current[watcher.node_index] else { return Ok(()) };
    let tables = world.procs[process].node.tables();
    let Some(has_unreported_changes) =
        tables.with_table(watcher.table, |t| t.has_visibility_changes())
    else {
        return Ok(());
    };
    if has_unreported_changes && !at_end {
        return Ok(());
    }
    // Include the keys of the watcher's map, to catch a delete that was never reported.
    let mut keys: BTreeSet<Box<[u8]>> = watcher.map.keys().cloned().collect();
    let mut expiring: BTreeSet<Box<[u8]>> = BTreeSet::new();
    tables.with_table(watcher.table, |t| {
        t.store().each(&mut |key, entry| {
            keys.insert(key.into());
            if entry.expires.is_some() {
                expiring.insert(key.into());
            }
        });
    });
    // A node that knows other nodes but none of their clocks removes no expired record, so no
    // watcher is notified.
    let may_sweep = world.procs[process].node.may_sweep(world.monotonic());
    let removes_expired = at_end && may_sweep == SweepScope::All;
    for key in keys.iter().filter(|key| watcher.keys.has(key)) {
        let shown = shown_by(world, process, watcher.table, key);
        let watched = watcher.map.get(key);
        if watched != shown.as_ref() && (removes_expired || !expiring.contains(key)) {
            let node_index = watcher.node_index;
            let text = format!(
                "n{node_index} shows {shown:?} of {key:?}, and {watcher:?} has {watched:?}"
            );
            return Err(Violation {
                invariant: Invariant::WatcherHasTable,
                involved: vec![node_index],
                text,
            });
        }
    }
    Ok(())
}

/// Checks all watchers at the end, after they have read all changes.
pub(super) fn check_end(world: &World) -> Checked {
    world.watchers.iter().try_for_each(|watcher| check_watcher(world, watcher, true))
}

/// Tests if all changes of owners are reported, and all expired records removed.
pub(super) fn is_settled(world: &World) -> bool {
    world.alive().into_iter().all(|process| {
        let tables = world.procs[process].node.tables();
        let now = tables.wall();
        let settled = |table: &mut SimTable| {
            let mut unswept = false;
            table.store().each(&mut |_, entry| {
                // The sweep has yet to remove this record and notify the watchers.
                unswept |= entry.value.is_some() && !entry.is_visible(now);
            });
            !unswept && !table.has_visibility_changes()
        };
        tables.ids().into_iter().all(|id| tables.with_table(id, settled) != Some(false))
    })
}
