//! The invariants of replication, one file for each.
//!
//! Each check compares a replica with the oracle's own record of all writes. For example, the
//! oracle knows that the write B.1 replaced A.3. A node that has applied B.1 and still stores A.3
//! violates `NoZombie`. Three invariants are central, and the docs name them by letters:
//!
//! - **A**, no zombie: what was replaced is gone (`zombie.rs`).
//! - **B**, no loss: what was not replaced is still there (`loss.rs`).
//! - **C**, convergence: in the end all nodes are equal (`convergence.rs`).
//!
//! [`check`] runs after every step, for the processes that the step changed. [`check_write`] runs
//! when a write is made. [`check_end`] runs once, after all faults were repaired and the cluster
//! has settled. Most checks read a [`ReplicaView`] of one replica.

mod acks;
mod blackout_state;
pub(crate) mod blocked_merge;
mod bookkeeping;
mod bootstrap;
mod causal;
mod causal_siblings;
mod conflict_log;
mod convergence;
mod dropped;
mod final_resolutions;
mod hide;
mod idle_tables;
mod initial_sync;
mod loss;
mod membership;
mod memory;
mod newest_wins;
mod paused;
mod pending_removals;
mod same_view;
mod small_keys;
mod stays_removed;
mod stores;
mod survival;
pub(crate) mod sync_memory;
mod tombstones;
mod transactions;
mod ttl_update_deletes;
mod watch;
mod zombie;

pub use bootstrap::{check_bootstrap, check_open, check_site_restart};
pub use hide::is_hidden;
pub(crate) use idle_tables::check_idle_tick;
pub(crate) use transactions::check_lost;
pub use watch::{check_watcher, shown_by};

use crate::coverage::Situation;
use crate::oracle::{Op, WriteLog};
use crate::process::Process;
use crate::summary::TableSummary;
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{Dot, Entry, TableId, VersionVector};

/// The present state of one table on one process, read once for all invariants.
pub struct ReplicaView<'a> {
    /// The process under check.
    pub process: &'a Process,
    /// The table under check.
    pub table: TableId,
    /// All writes and deletes of the table so far.
    pub log: &'a WriteLog,
    /// All entries in the store.
    pub entries: Vec<(Box<[u8]>, Entry)>,
    /// The version vector of the replica.
    pub seen: VersionVector,
}

impl<'a> ReplicaView<'a> {
    /// Reads the present state of a table.
    pub fn of(
        world: &'a World,
        process: usize,
        table: TableId,
        log: &'a WriteLog,
    ) -> ReplicaView<'a> {
        let process = &world.procs[process];
        let mut entries = Vec::new();
        let seen = process.with_table(table, |t| {
            t.store().each(&mut |key, entry| {
                entries.push((key.into(), entry.to_entry()));
            });
            t.seen()
        });
        ReplicaView { process, table, log, entries, seen: seen.unwrap_or_default() }
    }

    /// Tests if the dot is live, as a value or as a tombstone.
    pub fn is_live(&self, dot: Dot) -> bool {
        self.entries.iter().any(|(_, entry)| entry.dot == dot)
    }

    /// Tests if the process has applied the write: `seen` covers the dot, or the dot arrived beyond
    /// a gap.
    pub fn has(&self, dot: Dot) -> bool {
        let replica_log = || self.process.replica_logs.get(&self.table);
        self.seen.covers(dot)
            || replica_log().is_some_and(|replica_log| replica_log.applied.contains(&dot))
    }

    /// Tests if the process has applied the write, or stores its entry. During a sync, an entry
    /// arrives before `seen` covers it.
    pub fn knows(&self, dot: Dot) -> bool {
        self.is_live(dot) || self.has(dot)
    }

    /// Returns a violation on this process.
    pub fn violation(&self, invariant: Invariant, text: String) -> Violation {
        let involved = vec![self.process.node_index];
        Violation { invariant, involved, text: format!("n{}: {text}", self.process.node_index) }
    }
}

/// Checks the processes that have changed since the last call.
pub fn check(world: &mut World) -> Checked {
    let dirty: Vec<usize> = std::mem::take(&mut world.dirty).into_iter().collect();
    for process in dirty {
        // An ended process serves no reader, and its memory is gone.
        if !world.procs[process].alive {
            continue;
        }
        world.filter.apply(memory::check(world, process))?;
        world.filter.apply(dropped::check(world, process))?;
        for table in world.procs[process].node.tables().ids() {
            if world.config.fault_free {
                transactions::note_waits(world, process, table);
            }
            world.filter.apply(world.check_gateway(process, table))?;
            check_records(world, process, table)?;
            let acks = acks::check(world, &world.procs[process], table)?;
            acks::remember(world, process, table, acks)?;
        }
    }
    Ok(())
}

/// Checks the records of a table, unless nothing has changed since the last check.
fn check_records(world: &mut World, process: usize, table: TableId) -> Checked {
    let me = &mut world.procs[process];
    let applied = me.replica_logs.get(&table).map_or(0, |replica_log| replica_log.applied.len());
    let summary = TableSummary::of(&me.node, table, applied).expect("the process has the table");
    if me.checked.get(&table) == Some(&summary) {
        return Ok(());
    }
    me.checked.insert(table, summary);
    // A table without any write has no log yet.
    let empty = WriteLog::default();
    let log = world.oracle.logs.get(&table).unwrap_or(&empty);
    let view = ReplicaView::of(world, process, table, log);
    world.filter.apply(bookkeeping::check(&view))?;
    world.filter.apply(zombie::check(&view))?;
    world.filter.apply(pending_removals::check(&view))?;
    world.filter.apply(hide::check(&view))?;
    // Count the hidden records only further below, because `view` borrows the world until
    // then.
    let hidden = view.process.with_table(table, |t| t.hidden()).unwrap_or(0);
    world.filter.apply(paused::check(&view))?;
    world.filter.apply(loss::check(world, &view))?;
    world.filter.apply(transactions::check(world, &view))?;
    let exemptions = small_keys::check(world, &view)?;
    // An older write of a forgotten node may win over a delete (rule "Last writer wins").
    if !world.config.forgetting {
        world.filter.apply(newest_wins::check(world, &view))?;
    }
    let live_dots = stays_removed::check(world, &view)?;
    let removed_with_owner = hide::removed_with_owner(&view, &live_dots);
    if removed_with_owner {
        world.cover(Situation::RemovedWithOwner);
    }
    if hidden > 0 {
        world.cover(Situation::RecordHidden);
    }
    let of_store =
        world.procs[process].with_table(table, |t| std::mem::take(&mut t.store_mut().situations));
    of_store.into_iter().flatten().for_each(|situation| world.cover(situation));
    // Record the new state last, because the checks above compare with the state at the
    // previous check.
    stays_removed::remember(world, process, table, live_dots);
    if let Some(log) = world.oracle.logs.get_mut(&table) {
        log.exemptions.add(exemptions);
    }
    Ok(())
}

/// Checks a write when it is made.
pub fn check_write(world: &World, process: usize, table: TableId, op: &Op) -> Checked {
    let empty = WriteLog::default();
    let log = world.oracle.logs.get(&table).unwrap_or(&empty);
    let view = ReplicaView::of(world, process, table, log);
    world.filter.apply(initial_sync::check(&view))?;
    world.filter.apply(causal::check(&view, op))?;
    world.filter.apply(final_resolutions::check(&view, op))?;
    world.filter.apply(ttl_update_deletes::check(&view, op))?;
    world.filter.apply(causal_siblings::check(world, &view, op))
}

/// Checks the invariants that hold only after everything has settled.
pub fn check_end(world: &World) -> Checked {
    world.filter.apply(membership::check(world))?;
    world.filter.apply(dropped::check_end(world))?;
    world.filter.apply(convergence::check(world))?;
    world.filter.apply(transactions::check_end(world))?;
    world.filter.apply(blackout_state::check(world))?;
    world.filter.apply(stores::check(world))?;
    world.filter.apply(same_view::check(world))?;
    world.filter.apply(survival::check(world))?;
    world.filter.apply(hide::check_end(world))?;
    world.filter.apply(conflict_log::check(world))?;
    world.filter.apply(watch::check_end(world))?;
    world.filter.apply(tombstones::check(world))?;
    world.filter.apply(world.check_replied())
}

/// Tests if the cluster has settled, so that more waiting cannot change the result of a check.
pub fn is_settled(world: &World) -> bool {
    membership::check(world).is_ok()
        && dropped::check_end(world).is_ok()
        && convergence::check(world).is_ok()
        && transactions::check_end(world).is_ok()
        && tombstones::check(world).is_ok()
        && hide::check_end(world).is_ok()
        && same_view::check(world).is_ok()
        && world.check_replied().is_ok()
        && watch::is_settled(world)
}
