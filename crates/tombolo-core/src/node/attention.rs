//! The tables that need attention. A node can have thousands of tables at rest, which must cost
//! next to nothing.
//!
//! A table is *awake* from any event that concerns it, until time alone can no longer change
//! anything in it. A tick looks only at tables that are awake. Any other event looks only at the
//! tables that it concerns.

use super::{Node, Tables};
use crate::id::TableId;
use crate::members::{Known, MemberState};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Most tables that one tick looks at. A new link wakes all tables. If each tick looked at
/// thousands of them, no time would be left for their syncs.
const ATTENDED: usize = 512;

/// The tables that need attention.
#[derive(Default, Debug)]
pub(super) struct Attention {
    /// The tables that ticks look at.
    awake: BTreeSet<TableId>,
    /// The tables that something happened to since the node last took steps that follow from it.
    concerned: BTreeSet<TableId>,
    /// The id from which on tables have their turn, if more are awake than a tick looks at.
    turn: u64,
}

impl<T: Tables> Node<T> {
    /// Notes that something happened to a table, which may concern all its fragments.
    pub(super) fn wake(&mut self, id: TableId) {
        for fragment in self.fragments(id).iter() {
            self.attention.awake.insert(*fragment);
            self.attention.concerned.insert(*fragment);
        }
    }

    /// Notes that something happened that concerns all tables.
    pub(super) fn wake_all(&mut self) {
        self.attention.awake = self.tables.keys().copied().collect();
        self.attention.concerned.clone_from(&self.attention.awake);
    }

    /// Wakes the tables that were written since the last call.
    pub(super) fn wake_stirred(&mut self) {
        for id in self.host.take_stirred() {
            self.wake(id);
        }
    }

    /// Wakes all tables. Returns those that were at rest. The simulator checks that a tick then
    /// finds nothing to do for them.
    pub fn wake_resting(&mut self) -> Vec<TableId> {
        self.wake_stirred();
        let awake = &self.attention.awake;
        let resting = self.tables.keys().filter(|id| !awake.contains(id)).copied().collect();
        self.wake_all();
        resting
    }

    /// The tables that are awake.
    pub(super) fn awake(&self) -> Vec<TableId> {
        self.attention.awake.iter().copied().collect()
    }

    /// Returns the tables that are awake and have their turn, for a tick.
    pub(super) fn attend(&mut self) -> Vec<TableId> {
        let Attention { awake, concerned, turn } = &mut self.attention;
        let first = TableId(if awake.len() > ATTENDED { *turn } else { 0 });
        let in_turn = awake.range(first..).chain(awake.range(..first));
        let attended: Vec<TableId> = in_turn.take(ATTENDED).copied().collect();
        concerned.extend(&attended);
        attended
    }

    /// Takes the tables that something happened to since the last call.
    pub(super) fn take_concerned(&mut self) -> Vec<TableId> {
        core::mem::take(&mut self.attention.concerned).into_iter().collect()
    }

    /// Ends the turn of the `attended` tables, and puts those to rest for which a tick has nothing
    /// left to do.
    pub(super) fn let_rest(&mut self, attended: &[TableId]) {
        for id in attended {
            if self.is_table_at_rest(*id) {
                self.attention.awake.remove(id);
            }
            self.attention.turn = id.0.wrapping_add(1);
        }
    }

    /// Returns true if ticks may come at longer intervals: the tables are at rest, and each member
    /// is linked or is known to be gone.
    pub fn is_at_rest(&self) -> bool {
        let missed = |known: &Known| known.state == MemberState::Up && !known.linked;
        self.joined
            && self.attention.awake.is_empty()
            && !self.members.others().any(missed)
            && self.dials.is_patient()
    }

    /// Returns true if only another event can make a tick do anything for a table.
    fn is_table_at_rest(&self, id: TableId) -> bool {
        let Some(state) = self.tables.get(&id) else { return true };
        state.writable
            && state.parts.is_empty()
            && state.held.is_empty()
            && state.differs.is_empty()
            && state.peers.values().all(|synced| *synced)
            && state.requests.is_empty()
            && self.host.with(id, |table| {
                let waits = |peer: &_| {
                    // Routes change when a peer is trusted again.
                    state.leadership.is_wanted() && !table.is_awaited(*peer)
                        || table.asking(*peer).is_some()
                        || table.is_behind(*peer)
                        || table.differs(*peer)
                };
                !table.has_siblings() && !state.peers.keys().any(waits)
            })
    }
}
