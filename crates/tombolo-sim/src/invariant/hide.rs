//! Checks tables with `owner_down=hide` (rule "Hidden owners").
//!
//! For example, a client of node A adds a user to a chat room, so A owns that record.
//!
//! - `HiddenWhileDown`: node B shows the record if and only if B believes A to be up. A broken link
//!   alone therefore hides nothing, as long as B still reaches A through other nodes.
//! - `GoneWithOwner`: once B knows a newer process of A, the record is removed permanently.
//!
//! `leases/checks.rs` checks the visibility of records that belong to a lease.

use super::{Checked, ReplicaView};
use crate::leases::lease_of;
use crate::process::Process;
use crate::tables::SimTable;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::Store;
use tombolo_core::{Dot, Entry, Incarnation, TableId};

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    let tables = view.process.node.tables();
    let hides = tables.hides(view.table);
    let up = view.process.node.liveness().up();
    let now = tables.wall();
    for (key, entry) in view.entries.iter().filter(|(_, entry)| entry.as_ref().is_visible(now)) {
        let seen = tables.with_table(view.table, |t| {
            t.visible(key, now).iter().any(|visible| visible.dot == entry.dot)
        });
        // Take the owner from the log, because the owner in the entry comes from the core under
        // test.
        let owner = view.log.find(entry.dot).map_or(entry.dot.origin, |op| op.owner);
        if hides && entry.as_ref().owner() != owner {
            let text = format!("{:?} of {key:?} does not belong to {owner:?}", entry.dot);
            return Err(view.violation(Invariant::HiddenWhileDown, text));
        }
        // Only the membership list decides which owners are up; a broken link alone does not.
        let wanted = !hides || up.contains(&owner);
        if seen != Some(wanted) && lease_of(owner).is_none() {
            let how = if wanted { "up, and it is hidden" } else { "down, and it is seen" };
            let text = format!("the owner of {:?} of {key:?} is {how}", entry.dot);
            return Err(view.violation(Invariant::HiddenWhileDown, text));
        }
    }
    Ok(())
}

/// Tests if a record was removed together with its owner since the last check of the process.
pub(super) fn removed_with_owner(view: &ReplicaView<'_>, live_dots: &BTreeMap<Dot, bool>) -> bool {
    let Some(replica_log) =
        view.process.replica_logs.get(&view.table).filter(|_| view.log.ever_hid())
    else {
        return false;
    };
    let superseded = view.process.node.nodes().superseded();
    let gone = replica_log
        .live
        .iter()
        .filter(|(dot, is_value)| **is_value && !live_dots.contains_key(dot));
    let mut owners = gone.filter_map(|(dot, _)| view.log.find(*dot)).map(|op| op.owner);
    owners.any(|owner| superseded.contains(&owner))
}

/// Checks at the end that no record is left of an owner that a newer process has replaced.
pub(super) fn check_end(world: &World) -> Checked {
    for process in world.alive() {
        for (table, log) in &world.oracle.logs {
            let view = ReplicaView::of(world, process, *table, log);
            // An alteration may have turned `owner_down=hide` off.
            if !view.process.node.tables().hides(*table) {
                continue;
            }
            let superseded = view.process.node.nodes().superseded();
            let left = view.entries.iter().find(|(_, entry)| {
                entry.value.is_some() && superseded.contains(&entry.as_ref().owner())
            });
            if let Some((key, entry)) = left {
                let text = format!("{:?} of {key:?} outlived its owner's successor", entry.dot);
                return Err(view.violation(Invariant::GoneWithOwner, text));
            }
        }
    }
    Ok(())
}

/// Tests if a value is live on a process, but hidden there.
pub fn is_hidden(process: &Process, table: TableId, key: &[u8], dot: Dot) -> bool {
    let tables = process.node.tables();
    if !tables.hides(table) {
        return false;
    }
    let up = process.node.liveness().up();
    let mut hidden = false;
    tables.with_table(table, |t| {
        t.store().entries(key, &mut |entry| {
            hidden |= entry.dot == dot && has_hidden_owner(t, &up, &entry.to_entry());
        });
    });
    hidden
}

/// Returns true if a table with `owner_down=hide` hides `entry` because of its owner. `up` has the
/// processes that are up. A lease is hidden by the first garbage collection after its term, so only
/// the table knows the exact moment.
pub(super) fn has_hidden_owner(
    table: &SimTable,
    up: &BTreeSet<Incarnation>,
    entry: &Entry,
) -> bool {
    let owner = entry.as_ref().owner();
    if lease_of(owner).is_some() {
        table.owner_of_copy(entry).is_none()
    } else {
        !up.contains(&owner)
    }
}
