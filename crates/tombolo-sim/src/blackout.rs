//! A blackout: all processes crash at once, and the nodes restart from snapshots of different
//! moments. No client writes until the cluster has settled.

use crate::coverage::Situation;
use crate::disk::TableState;
use crate::fault::Fault;
use crate::violation::Checked;
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Consistency, TableId};

/// The facts about a blackout that `invariant/blackout_state.rs` compares the restarted cluster
/// with.
#[derive(Debug)]
pub(crate) struct Blackout {
    /// Number of the first process that started after the crash.
    pub(crate) first: usize,
    /// The state of each snapshot that a node restarted from.
    pub(crate) states: BTreeMap<TableId, Vec<TableState>>,
    /// True if one leader had ordered all writes. Each snapshot is then a prefix of the newest one.
    pub(crate) was_ordered: bool,
}

impl World {
    /// Crashes every process, and restarts all nodes in a random order. The first node may
    /// bootstrap the cluster before the others have started.
    pub(crate) fn black_out(&mut self) -> Checked {
        self.cover(Situation::Blackout);
        let was_fault_free = std::mem::take(&mut self.config.fault_free);
        let was_ordered =
            was_fault_free && self.config.tables[0].consistency == Consistency::Ordered;
        for process in self.alive() {
            self.fault(Fault::Crash, &[self.procs[process].node_index]);
            self.crash(process);
        }
        // A restarted node ignores snapshot files that were not completed.
        self.disks.open.clear();
        self.network.cut.clear();
        let first = self.procs.len();
        self.disks.blackout = Some(Blackout { first, states: BTreeMap::new(), was_ordered });
        let mut down: Vec<usize> = (0..self.config.nodes).collect();
        while !down.is_empty() {
            let next = self.rng.below(down.len());
            self.restart(down.swap_remove(next));
            self.settle_step()?;
            for _ in 0..[0, 0, 1, 10][self.rng.below(4)] {
                self.round()?;
            }
        }
        Ok(())
    }
}
