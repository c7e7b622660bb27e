//! Checks `SameView`: in the end, readers see the same value of each key on every node.
//!
//! Equal stores are not enough, because a policy chooses the visible value among the siblings
//! (rule "Siblings").

use super::{Checked, Violation};
use crate::policies::shown;
use crate::violation::Invariant;
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::TableId;

/// The visible value of each key that has one.
type VisibleValues<'a> = BTreeMap<&'a [u8], Vec<u8>>;

pub(super) fn check(world: &World) -> Checked {
    let alive = world.alive();
    for (table, log) in &world.oracle.logs {
        // Check every key that was ever written, to catch a deleted key that is still visible.
        let keys: Vec<&[u8]> = log.keys().collect();
        let mut first: Option<(usize, VisibleValues<'_>)> = None;
        for process in &alive {
            let found = shown_by(world, *process, *table, &keys);
            match &first {
                None => first = Some((*process, found)),
                Some((other, expected)) if *expected != found => {
                    let involved =
                        vec![world.procs[*other].node_index, world.procs[*process].node_index];
                    let text = format!(
                        "n{} shows {expected:?} of {table:?} and n{} shows {found:?}",
                        involved[0], involved[1]
                    );
                    return Err(Violation { invariant: Invariant::SameView, involved, text });
                }
                Some(_) => {}
            }
        }
    }
    Ok(())
}

fn shown_by<'a>(
    world: &World,
    process: usize,
    table: TableId,
    keys: &[&'a [u8]],
) -> VisibleValues<'a> {
    let tables = world.procs[process].node.tables();
    let (Some(table_config), now) = (tables.config_of(table), tables.wall()) else {
        return BTreeMap::new();
    };
    let shown_of = |key: &&'a [u8]| {
        let visible = tables.with_table(table, |t| t.visible(key, now))?;
        Some((*key, shown(&table_config.policy, &visible)?.to_vec()))
    };
    keys.iter().filter_map(shown_of).collect()
}
