//! The tables that need attention. A node can have thousands of tables at rest, which must cost
//! next to nothing.
//!
//! A table is *awake* from any event that concerns it, until time alone can no longer change
//! anything in it. A tick looks only at tables that are awake. Any other event looks only at the
//! tables that it concerns.

use crate::id::TableId;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Most tables that one tick looks at. A new link wakes all tables. If each tick looked at
/// thousands of them, no time would be left for their syncs.
const MAX_TABLES_PER_TICK: usize = 512;

/// The tables that need attention.
#[derive(Debug)]
pub(super) struct ActiveTables {
    /// The tables that ticks look at.
    awake: BTreeSet<TableId>,
    /// The tables that something happened to since the node last took steps that follow from it.
    concerned: BTreeSet<TableId>,
    /// The id from which on tables have their turn, if more are awake than a tick looks at.
    turn: u64,
    /// Time of the last round: a tick that also sends reports, and lets tables rest.
    last_round: Millis,
}

impl ActiveTables {
    pub(super) fn new(now: Millis) -> ActiveTables {
        ActiveTables {
            awake: BTreeSet::new(),
            concerned: BTreeSet::new(),
            turn: 0,
            last_round: now,
        }
    }

    /// Notes that something happened to a table.
    pub(super) fn wake(&mut self, id: TableId) {
        self.awake.insert(id);
        self.concerned.insert(id);
    }

    /// Notes that something happened that concerns `all` tables.
    pub(super) fn wake_all(&mut self, all: impl Iterator<Item = TableId>) {
        self.awake = all.collect();
        self.concerned.clone_from(&self.awake);
    }

    pub(super) fn remove(&mut self, id: TableId) {
        self.awake.remove(&id);
        self.concerned.remove(&id);
    }

    pub(super) fn awake(&self) -> &BTreeSet<TableId> {
        &self.awake
    }

    /// Returns the tables that are awake and have their turn, for a tick.
    pub(super) fn attend(&mut self) -> Vec<TableId> {
        let first = TableId(if self.awake.len() > MAX_TABLES_PER_TICK { self.turn } else { 0 });
        let in_turn = self.awake.range(first..).chain(self.awake.range(..first));
        let attended: Vec<TableId> = in_turn.take(MAX_TABLES_PER_TICK).copied().collect();
        self.concerned.extend(&attended);
        attended
    }

    /// Takes the tables that something happened to since the last call.
    pub(super) fn take_concerned(&mut self) -> Vec<TableId> {
        core::mem::take(&mut self.concerned).into_iter().collect()
    }

    /// Begins a round if the last one is `interval` milliseconds old. Returns true if it did.
    pub(super) fn begin_round(&mut self, now: Millis, interval: u64) -> bool {
        let is_due = now.since(self.last_round) >= interval;
        if is_due {
            self.last_round = now;
        }
        is_due
    }

    pub(super) fn last_round(&self) -> Millis {
        self.last_round
    }

    /// Ends the turn of a table. It `rests` if a tick has nothing left to do for it.
    pub(super) fn end_turn(&mut self, id: TableId, rests: bool) {
        if rests {
            self.awake.remove(&id);
        }
        self.turn = id.0.wrapping_add(1);
    }
}
