//! The room in memory for the chunks of a sync (rule 19).
//!
//! The joins of several tables run side by side. Suppose that the tables `a` and `b` need 60 MB
//! each, and that 100 MB are free. If each join looked only at the free memory, both would begin,
//! and both would stop half merged, with parts of transactions.
//!
//! So a join reserves the bytes that it still expects to add, and the joins of other tables count
//! them as used. Here `a` is merged completely, and `b` is held apart before it has changed. The
//! joins of one table do not count each other's bytes, because they mostly bring the same records.

use super::Replication;
use crate::id::{Incarnation, TableId};
use crate::message::Chunk;
use crate::node::catching_up;
use crate::node::context::Context;
use crate::node::event::Effect;
use crate::node::host::TableHost;
use crate::sync::MemoryUse;
use crate::time::Millis;

/// The terms of a join that did not fit into the memory at first (rule 19).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum Admission {
    /// It fits without the dead records. The last `stalls` admitted joins have merged nothing.
    Pruned { stalls: u8 },
    /// This table evicts keys for it.
    Evicting(TableId),
    /// It is merged whatever it takes.
    Forced,
}

impl Replication {
    /// Returns false for the first filling of a node that began empty. It has nothing to remove or
    /// to lose, and stops if the tables do not fit.
    pub(super) fn has_content(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        self.has_restored || cx.join.has_joined() || self.is_past_initial_sync(cx, id)
    }

    /// Returns true if a table from a snapshot is in its first sync, which may free memory.
    pub(in crate::node) fn is_restoring(&self, cx: &Context<impl TableHost>) -> bool {
        self.restored.iter().any(|id| self.is_in_initial_sync(cx, *id) && !cx.is_paused(*id))
    }

    /// Returns the memory as a join of the table `id` has to see it: the bytes that the joins of
    /// other tables have reserved count as used. `None` if the node has no limit.
    pub(in crate::node) fn memory_for(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
    ) -> Option<MemoryUse> {
        let memory = cx.catalog.host().memory()?;
        let of_others = self.reserved.iter().filter(|((_, table), _)| *table != id);
        let used = of_others.fold(memory.used, |used, (_, bytes)| used.saturating_add(*bytes));
        Some(MemoryUse { used, ..memory })
    }

    /// Sets the bytes that the join with `peer` is expected to add. A join that evicts makes its
    /// own room, and reserves nothing.
    fn reserve(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        if bytes == 0 || matches!(self[id].admission(peer), Some(Admission::Evicting(_))) {
            self.reserved.remove(&(peer, id));
        } else {
            self.reserved.insert((peer, id), bytes);
        }
    }

    /// Ends the reservations of the joins that have broken off.
    pub(super) fn release_abandoned(&mut self, cx: &Context<impl TableHost>) {
        self.reserved
            .retain(|(peer, id), _| cx.catalog.with(*id, |it| it.sync_activity(*peer).is_some()));
    }

    pub(super) fn on_chunk(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        self.admit_without_estimate(cx, (from, table, session), chunk);
        let admission = self[table].admission(from);
        let is_checked = self.has_content(cx, table) && admission != Some(Admission::Forced);
        let memory = is_checked.then(|| cx.catalog.host().memory()).flatten();
        // The admission has taken the reservations into account already.
        let available = memory.and_then(|memory| match admission {
            Some(_) => Some(memory),
            None => self.memory_for(cx, table),
        });
        let (expected, exclusive) = cx.catalog.with(table, |it| {
            let check =
                |available| it.check_memory((from, session), chunk, available, admission.is_some());
            let expected = available.map_or(0, check);
            (expected, it.on_chunk(from, session, chunk, now))
        });
        self.reserve(from, table, expected);
        cx.effects.override_writes(table, exclusive);
        catching_up::release_ops(cx, table);
        if let Some(Admission::Evicting(table)) = admission
            && cx.catalog.host().memory().is_some_and(MemoryUse::is_under_pressure)
        {
            // Twice as much as has come, so that the memory falls again.
            let bytes = 2 * chunk.size();
            cx.effects.push(Effect::Evict { table, bytes });
        }
    }

    /// Lets an open table that can evict do so from `chunk` on, if its join does not fit and has
    /// hardly anything to prune.
    fn admit_without_estimate(
        &mut self,
        cx: &Context<impl TableHost>,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        let may_evict = self[table].admission(from).is_none()
            && cx.catalog[table].writable
            && cx.catalog.host().evictable(table) > 0;
        let Some(memory) = may_evict.then(|| self.memory_for(cx, table)).flatten() else { return };
        if cx.catalog.with(table, |it| it.skip_estimate((from, session), chunk, memory)) {
            self.of(table).admitted.insert(from, Admission::Evicting(table));
        }
    }

    /// Lets the survey of `peer` remove the dead records, and the next join go on these terms.
    /// The survey has found that the join adds `bytes`.
    pub(in crate::node) fn admit(
        &mut self,
        cx: &Context<impl TableHost>,
        peer: Incarnation,
        id: TableId,
        admission: Admission,
        bytes: u64,
    ) {
        self.of(id).admitted.insert(peer, admission);
        self.reserve(peer, id, bytes);
        cx.catalog.with(id, |table| table.prune(peer));
        self.finishing.insert((peer, id));
    }
}
