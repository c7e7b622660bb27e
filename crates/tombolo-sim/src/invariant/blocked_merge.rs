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
    table_config: Option<TableConfig>,
    seen: VersionVector,
    fingerprint: u64,
}

/// Returns the tables whose merge with `peer` is blocked. Call this before a frame of the peer is
/// applied.
pub(crate) fn before(world: &World, process: usize, peer: usize) -> Vec<BlockedTable> {
    let me = &world.procs[process];
    // Return early for speed: the code below copies `seen` for every frame, and few processes ever
    // block a merge.
    if !me.may_block_merge && me.blocked_by_memory.is_empty() {
        return Vec::new();
    }
    let from = world.procs[peer].incarnation;
    let mut blocked_tables = Vec::new();
    for view in me.node.table_views() {
        if view.blocked.iter().any(|blocked| blocked.peer == from) {
            let found = me.with_table(view.id, |t| {
                (!t.is_attached(from)).then(|| BlockedTable {
                    table: view.id,
                    table_config: me.node.tables().config_of(view.id),
                    seen: t.seen(),
                    fingerprint: t.fingerprint(),
                })
            });
            blocked_tables.extend(found.flatten());
        }
    }
    blocked_tables
}

/// Checks that the tables whose merge is still blocked have not changed since `before`.
pub(crate) fn after(
    world: &World,
    process: usize,
    peer: usize,
    blocked_tables: &[BlockedTable],
) -> Checked {
    if blocked_tables.is_empty() {
        return Ok(());
    }
    let still = before(world, process, peer);
    for before in blocked_tables {
        let now = still.iter().find(|now| now.table == before.table);
        // An alteration may merge or drop entries by itself, whatever the peer sent.
        let now = now.filter(|now| now.table_config == before.table_config);
        if now.is_some_and(|now| now != before) {
            let table = before.table;
            let involved = vec![world.procs[process].node_index, world.procs[peer].node_index];
            let text = format!(
                "n{} blocks the merge of {table:?} with n{}, yet got its changes",
                involved[0], involved[1]
            );
            return Err(Violation { invariant: Invariant::BlockedMergeIsolates, involved, text });
        }
    }
    Ok(())
}
