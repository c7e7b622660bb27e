//! The decisions that bring islands together: those of `larger_side_wins`, and those of an
//! operator.

use super::{BlockStage, BlockedPeer, MergeControl};
use crate::declaration::Policy;
use crate::error::AdminError;
use crate::id::{Incarnation, TableId};
use crate::node::event::Effect;
use crate::node::host::TableHost;
use crate::sync::SyncGoal;
use alloc::vec::Vec;

impl<T: TableHost> MergeControl<'_, T> {
    /// Ends the hold of a peer, whatever its island has written.
    pub(in crate::node) fn merge(&mut self, peer: Incarnation, id: TableId) {
        self.blocked_merges.sources.insert((id, peer));
        self.release(peer, id);
    }

    /// Applies the policy `larger_side_wins`. Islands without a conflict merge. Otherwise the
    /// island with more nodes wins, and on a tie the island whose lowest node name is greater.
    pub(super) fn apply_larger_side_wins(&mut self, peer: Incarnation, id: TableId) {
        if self.cx.catalog[id].config.policy != Policy::LargerSideWins {
            return;
        }
        let Some(BlockedPeer {
            since,
            side: Some(theirs),
            stage: BlockStage::Diverged,
            preview: Some((preview, _)),
            ..
        }) = self.blocked_merges.get(peer, id)
        else {
            return;
        };
        if preview.conflicts == 0 {
            return self.merge(peer, id);
        }
        let mine = self.side(peer, id);
        // The node with the lowest name decides for its island. If it has no link to the peer,
        // another node decides after a while.
        let leads = mine.1 == self.cx.settings.id.name;
        let long = self.now.since(*since) >= 10 * self.cx.settings.sync_interval;
        if mine > *theirs && (leads || long) {
            self.begin_override(peer, id);
        }
    }

    /// Makes this island win: the peer gets all writes that are made here from now on. Before any
    /// of the peer's data is taken in, the writes that only its island made are found and
    /// overridden.
    fn begin_override(&mut self, peer: Incarnation, id: TableId) {
        // Attach only once: a second attachment would move `acked` past ops that the peer never
        // acknowledged.
        let blocked = self
            .blocked_merges
            .get_mut(peer, id)
            .filter(|blocked| blocked.stage != BlockStage::Overriding);
        let Some(blocked) = blocked else { return };
        blocked.stage = BlockStage::Overriding;
        self.cx.catalog.with(id, |table| table.abandon(peer));
        self.cx.effects.push(Effect::Attach { table: id, to: peer });
        self.cx.start_sync(self.now, peer, id, SyncGoal::Override);
    }
}

/// The decisions of an operator.
impl<T: TableHost> MergeControl<'_, T> {
    /// Merges a table with every peer that it is held apart from.
    pub(in crate::node) fn approve(&mut self, name: &str) -> Result<(), AdminError> {
        self.blocked_peers_of(name)?.into_iter().for_each(|(peer, id)| self.merge(peer, id));
        Ok(())
    }

    /// Lets this island's content replace that of every peer that the table is held apart from.
    pub(in crate::node) fn choose(&mut self, name: &str) -> Result<(), AdminError> {
        let mut blocked = self.blocked_peers_of(name)?;
        blocked.retain(|(peer, id)| !self.blocked_merges.lacks_memory(*peer, *id));
        let table = self.cx.catalog.id_of(name);
        // A table that is being filled cannot be chosen as a side yet.
        if blocked.is_empty() || !self.cx.catalog[table].writable {
            return Err(AdminError::NoBlockedMerge(name.into()));
        }
        self.cx.wake(table);
        blocked.into_iter().for_each(|(peer, id)| self.begin_override(peer, id));
        Ok(())
    }

    fn blocked_peers_of(&self, name: &str) -> Result<Vec<(Incarnation, TableId)>, AdminError> {
        let table = self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        let blocked = self.blocked_merges.within(&[table]);
        if blocked.is_empty() { Err(AdminError::NoBlockedMerge(name.into())) } else { Ok(blocked) }
    }

    /// Starts or ends a rehearsal. At its end, tables with `merge=auto` join.
    pub(in crate::node) fn rehearse(&mut self, on: bool) {
        self.blocked_merges.is_rehearsal = on;
        let blocked: Vec<_> = self.blocked_merges.blocked.keys().copied().collect();
        for (id, peer) in blocked {
            if !on
                && !self.cx.catalog[id].config.holds()
                && !self.blocked_merges.lacks_memory(peer, id)
            {
                self.release(peer, id);
            }
        }
    }
}
