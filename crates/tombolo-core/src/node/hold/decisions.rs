//! The decisions that bring islands together: those of `larger_side_wins`, and those of an
//! operator.

use super::{Held, Holding, Stage};
use crate::declaration::Policy;
use crate::error::AdminError;
use crate::id::{Incarnation, TableId};
use crate::node::event::Effect;
use crate::node::host::Tables;
use crate::sync::Aim;
use alloc::vec::Vec;

impl<T: Tables> Holding<'_, T> {
    /// Ends the hold of a peer, whatever its island has written.
    pub(in crate::node) fn merge(&mut self, peer: Incarnation, id: TableId) {
        self.holds.sources.insert((id, peer));
        self.release(peer, id);
    }

    /// Applies the policy `larger_side_wins`. Islands without a conflict merge. Otherwise the
    /// island with more nodes wins, and on a tie the island whose lowest node name is greater.
    pub(super) fn yield_or_not(&mut self, peer: Incarnation, id: TableId) {
        if self.cx.catalog[id].declaration.policy != Policy::LargerSideWins {
            return;
        }
        let Some(Held {
            since,
            island: Some(theirs),
            stage: Stage::Apart,
            preview: Some((preview, _)),
            ..
        }) = self.holds.get(peer, id)
        else {
            return;
        };
        if preview.conflicts == 0 {
            return self.merge(peer, id);
        }
        let mine = self.island(peer, id);
        // The node with the lowest name decides for its island. If it has no link to the peer,
        // another node decides after a while.
        let leads = mine.1 == self.cx.settings.id.name;
        let long = self.now.since(*since) >= 10 * self.cx.settings.sync_interval;
        if mine > *theirs && (leads || long) {
            self.speak(peer, id);
        }
    }

    /// Makes this island win: the peer gets all writes that are made here from now on. Before any
    /// of the peer's data is taken in, the writes that only its island made are found and
    /// overridden.
    fn speak(&mut self, peer: Incarnation, id: TableId) {
        // Attach only once: a second attachment would move `acked` past ops that the peer never
        // acknowledged.
        let held = self.holds.get_mut(peer, id).filter(|held| held.stage != Stage::Overriding);
        let Some(held) = held else { return };
        held.stage = Stage::Overriding;
        self.cx.catalog.with(id, |table| table.abandon(peer));
        self.cx.effects.push(Effect::Attach { table: id, to: peer });
        self.cx.ask_for(self.now, peer, id, Aim::Override);
    }
}

/// The decisions of an operator.
impl<T: Tables> Holding<'_, T> {
    /// Merges a table with every peer that it is held apart from.
    pub(in crate::node) fn approve(&mut self, name: &str) -> Result<(), AdminError> {
        self.held_of(name)?.into_iter().for_each(|(peer, id)| self.merge(peer, id));
        Ok(())
    }

    /// Lets this island's content replace that of every peer that the table is held apart from.
    pub(in crate::node) fn choose(&mut self, name: &str) -> Result<(), AdminError> {
        let mut held = self.held_of(name)?;
        held.retain(|(peer, id)| !self.holds.is_short(*peer, *id));
        let table = self.cx.catalog.id_of(name);
        // A table that is being filled cannot be chosen as a side yet.
        if held.is_empty() || !self.cx.catalog[table].writable {
            return Err(AdminError::NoBlockedMerge(name.into()));
        }
        self.cx.wake(table);
        held.into_iter().for_each(|(peer, id)| self.speak(peer, id));
        Ok(())
    }

    fn held_of(&self, name: &str) -> Result<Vec<(Incarnation, TableId)>, AdminError> {
        let table = self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        let held = self.holds.within(&[table]);
        if held.is_empty() { Err(AdminError::NoBlockedMerge(name.into())) } else { Ok(held) }
    }

    /// Starts or ends a rehearsal. At its end, tables with `merge=auto` join.
    pub(in crate::node) fn rehearse(&mut self, on: bool) {
        self.holds.is_rehearsal = on;
        let held: Vec<_> = self.holds.held.keys().copied().collect();
        for (id, peer) in held {
            if !on && !self.cx.catalog[id].declaration.holds() && !self.holds.is_short(peer, id) {
                self.release(peer, id);
            }
        }
    }
}
