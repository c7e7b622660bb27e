//! Drops tables and creates them again (rule "Dropped tables").
//!
//! A table that is created again has a new generation, and so a new id. The oracle treats it as an
//! unrelated table.

use crate::coverage::Situation;
use crate::world::World;
use tombolo_core::TableId;

impl World {
    /// Returns the id of a table, in the generation that a process has or would create.
    pub(crate) fn table_id(&self, process: usize, number: usize) -> TableId {
        let name = World::table_name(number);
        let generation = self.procs[process].node.generation(&name);
        TableId::of_generation(&name, generation)
    }

    /// Drops a random table, or creates it again if the process does not have it.
    pub(crate) fn random_drop(&mut self, process: usize) {
        let number = self.rng.below(self.config.tables.len());
        if !self.drop_table(process, number) {
            self.create(process, number);
            self.cover(Situation::TableRecreated);
        }
    }

    /// Drops a table through one process. Returns false if the process does not have it.
    pub fn drop_table(&mut self, process: usize, number: usize) -> bool {
        let name = World::table_name(number);
        let Ok(effects) = self.procs[process].node.drop_table(&name) else { return false };
        self.cover(Situation::TableDropped);
        self.carry_out(process, effects);
        true
    }

    /// Clears the simulator's records of the tables that a process has dropped. Called before the
    /// effects of the step are carried out.
    pub(crate) fn note_dropped(&mut self, process: usize) {
        let me = &mut self.procs[process];
        let ids = me.node.tables().ids();
        let is_there = |id: &TableId| ids.binary_search(id).is_ok();
        let gone: Vec<TableId> =
            me.replica_logs.keys().copied().filter(|id| !is_there(id)).collect();
        me.writable.retain(is_there);
        me.fan_out.retain(|(id, _)| is_there(id));
        me.replica_logs.retain(|id, _| is_there(id));
        me.paused.retain(|id, _| is_there(id));
        me.initial_syncs.retain(|(id, _)| is_there(id));
        me.joined_peers.values_mut().for_each(|open| open.retain(is_there));
        me.dropped.extend(gone);
        self.record_dropped(process);
    }

    /// Forgets the writes to tables that no process has any more: they need not survive.
    pub(crate) fn forget_dropped(&mut self) {
        let alive = self.alive();
        let procs = &self.procs;
        self.oracle.logs.retain(|id, _| {
            let dropped = procs.iter().any(|process| process.dropped.contains(id));
            !dropped || alive.iter().any(|at| procs[*at].with_table(*id, |_| ()).is_some())
        });
    }
}
