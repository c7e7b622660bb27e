//! Checks `BlockedMergeIsolates`: while node A blocks the merge of a table with node B, neither the
//! ops nor the syncs of B change the table on A.
//!
//! A merge is blocked by `merge=manual`, by the policies `ignore` and `larger_side_wins`
//! (rule "Siblings"), or by lack of memory. The check compares the table before and after each
//! frame from B.
//!
//! B is exempt if its side has lost the merge and already receives the ops of A. Its later writes
//! are no longer made in isolation.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;
use tombolo_core::{TableConfig, TableId, VersionVector};

/// A table whose merge with a peer is blocked, with a summary of its content.
#[derive(PartialEq)]
pub(crate) struct BlockedTable {
    table: TableId,
    declared: Option<TableConfig>,
    seen: VersionVector,
    fingerprint: u64,
}

/// Returns the tables whose merge with `peer` is blocked. Call this before a frame of the peer is
/// applied.
pub(crate) fn before(world: &World, process: usize, peer: usize) -> Vec<BlockedTable> {
    let me = &world.procs[process];
    // Return early for speed: the code below copies `seen` for every frame, and few processes ever
    // block a merge.
    if !me.may_hold && me.short.is_empty() {
        return Vec::new();
    }
    let from = world.procs[peer].incarnation;
    let mut apart = Vec::new();
    for view in me.node.table_views() {
        if view.blocked.iter().any(|held| held.peer == from) {
            let found = me.look(view.id, |t| {
                (!t.is_attached(from)).then(|| BlockedTable {
                    table: view.id,
                    declared: me.node.tables().declared(view.id),
                    seen: t.seen(),
                    fingerprint: t.fingerprint(),
                })
            });
            apart.extend(found.flatten());
        }
    }
    apart
}

/// Checks that the tables whose merge is still blocked have not changed since `before`.
pub(crate) fn after(world: &World, process: usize, peer: usize, apart: &[BlockedTable]) -> Checked {
    if apart.is_empty() {
        return Ok(());
    }
    let still = before(world, process, peer);
    for before in apart {
        let now = still.iter().find(|now| now.table == before.table);
        // An alteration may merge or drop entries by itself, whatever the peer sent.
        let now = now.filter(|now| now.declared == before.declared);
        if now.is_some_and(|now| now != before) {
            let table = before.table;
            let slots = vec![world.procs[process].slot, world.procs[peer].slot];
            let text = format!(
                "n{} keeps {table:?} apart from n{}, which changed it all the same",
                slots[0], slots[1]
            );
            return Err(Violation { invariant: Invariant::BlockedMergeIsolates, slots, text });
        }
    }
    Ok(())
}
