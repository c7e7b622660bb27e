//! Upkeep of the tables: stable tombstones, expired values, and the records of dropped tables.

use super::Tables;
use crate::engine::parts::life::Life;
use crate::engine::schedule::Turn;
use crate::table::RawTable;
use std::collections::VecDeque;
use std::time::Duration;
use tombolo_core::{Cursor, Store, Sweep};

/// Least time for which the upkeep task works on tables before it yields.
const GC_TIME_SLICE: Duration = Duration::from_micros(500);

/// Number of rounds of upkeep in which each table at rest is looked at once.
const REST: usize = 100;

/// The tables at rest that wait for their turn. The memory of atomic operations grows old although
/// nothing happens to a table.
#[derive(Default)]
pub(in crate::engine) struct Resting {
    tables: Vec<RawTable>,
    /// Number of tables for each round.
    share: usize,
}

impl Tables {
    /// Does one round of upkeep, in short steps. A table with more to do goes to the end of the
    /// queue, so that it does not hold up the others.
    pub(in crate::engine) async fn keep_up(
        &self,
        life: &Life,
        resting: &mut Resting,
        may_sweep: Sweep,
    ) {
        self.wipe_dropped(life);
        let unkept = self.with_ids(&self.lists.unkept.take());
        if resting.tables.is_empty() {
            resting.tables = self.all();
            resting.share = resting.tables.len().div_ceil(REST);
        }
        let in_turn = resting.tables.drain(resting.tables.len().saturating_sub(resting.share)..);
        let mut busy: VecDeque<_> = unkept.into_iter().chain(in_turn).collect();
        let mut turn = Turn::new(GC_TIME_SLICE);
        while let Some(table) = busy.pop_front() {
            if table.upkeep(may_sweep) {
                busy.push_back(table);
            }
            turn.pass().await;
        }
    }

    /// Frees the records of dropped tables. Programs and connections may hold such tables for long.
    fn wipe_dropped(&self, life: &Life) {
        let dropped = std::mem::take(&mut *self.registry.dropped.lock());
        if dropped.is_empty() {
            return;
        }
        let is_in_use =
            |table: &RawTable| self.get(table.id()).is_some_and(|it| it.is_same_table(table));
        assert!(!dropped.iter().any(is_in_use), "only tables that nobody can open are wiped");
        // Freeing a large table would hold up the other tasks of this thread.
        life.runtime().spawn_blocking(move || {
            for table in dropped {
                let mut next = Some(Cursor::START);
                while let Some(from) = next {
                    next = table.peek(|machine| machine.wipe(&from));
                }
                // A dropped table gets no more garbage collection, which would otherwise do these
                // two steps.
                while table.peek(|machine| machine.store_mut().take_cleared()).is_some() {}
                table.peek(|machine| machine.store_mut().free_removed());
                table.access().running().cancel();
            }
        });
    }
}
