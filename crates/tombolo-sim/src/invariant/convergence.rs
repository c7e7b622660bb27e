//! Checks invariant C, `Convergence`.
//!
//! After all partitions have healed, all nodes are linked, and have equal values, equal `seen` and
//! equal fingerprints. Every node has every table, open and with the same configuration. Tombstones
//! are not compared, because each node drops them at its own time.

use super::{Checked, Violation};
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{Dot, TableConfig, TableId, VersionVector};

#[derive(PartialEq, Debug)]
struct Content {
    table_config: Option<TableConfig>,
    seen: VersionVector,
    values: BTreeMap<Dot, Arc<[u8]>>,
    fingerprint: u64,
    writable: bool,
}

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    for (at, process) in alive.iter().enumerate() {
        // Check each pair of processes once.
        for other in &alive[..at] {
            // Require a link: unlinked nodes could be equal by chance.
            if world.network.up(*process, *other).is_none() {
                return Err(violation(world, *process, *other, "are not linked".to_string()));
            }
        }
    }
    let Some(first) = alive.first() else { return Ok(()) };
    for number in 0..world.config.tables.len() {
        let table = world.table_id(*first, number);
        let expected = content(world, *first, table);
        for other in &alive[1..] {
            let found = content(world, *other, table);
            if found != expected {
                let text = format!("differ: {expected:#?} and {found:#?}");
                return Err(violation(world, *first, *other, text));
            }
        }
    }
    Ok(())
}

fn content(world: &World, process: usize, table: TableId) -> Option<Content> {
    let writable = world.procs[process].writable.contains(&table);
    let table_config = world.procs[process].node.tables().config_of(table);
    world.procs[process].with_table(table, |t| {
        let mut values = BTreeMap::new();
        t.store().each(&mut |key, entry| {
            if entry.value.is_some() {
                // Dots and keys are enough here, because the fingerprint covers the values.
                values.insert(entry.dot, key.into());
            }
        });
        Content { table_config, seen: t.seen(), values, fingerprint: t.fingerprint(), writable }
    })
}

fn violation(world: &World, a: usize, b: usize, text: String) -> Violation {
    let involved = vec![world.procs[a].node_index, world.procs[b].node_index];
    let text = format!("n{} and n{} {text}", involved[0], involved[1]);
    Violation { invariant: Invariant::Convergence, involved, text }
}
