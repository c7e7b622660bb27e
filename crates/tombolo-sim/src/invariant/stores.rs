//! Checks `StoresAgree`: the production store has exactly the entries of the simple reference
//! store.

use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{Entry, Store};

pub(super) fn check(world: &World) -> Checked {
    for process in world.alive() {
        let me = &world.procs[process];
        for table in me.node.tables().ids() {
            let mut stores: [Vec<(Vec<u8>, Entry)>; 2] = Default::default();
            me.with_table(table, |t| {
                t.store().each(&mut |key, entry| stores[0].push((key.into(), entry.to_entry())));
                let production = &t.store().production;
                production
                    .walk_all(&mut |key, entry| stores[1].push((key.into(), entry.to_entry())));
            });
            stores.iter_mut().for_each(|entries| entries.sort_by_key(|(_, entry)| entry.dot));
            let [expected, found] = stores;
            if expected != found {
                let text = format!("n{} holds {found:?}, not {expected:?}", me.node_index);
                return Err(Violation {
                    invariant: Invariant::StoresAgree,
                    involved: vec![me.node_index],
                    text,
                });
            }
        }
    }
    Ok(())
}
