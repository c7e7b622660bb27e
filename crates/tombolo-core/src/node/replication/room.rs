//! The room in memory for the chunks of a sync (rule 19).

use super::Replication;
use crate::id::{Incarnation, TableId};
use crate::message::{Chunk, ChunkKey};
use crate::node::catching_up;
use crate::node::context::Context;
use crate::node::event::Effect;
use crate::node::host::Tables;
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
    pub(super) fn has_content(&self, cx: &Context<impl Tables>, id: TableId) -> bool {
        self.has_restored || cx.join.has_joined() || self.is_past_filling(cx, id)
    }

    /// Returns true if a table from a snapshot is in its first sync, which may free memory.
    pub(in crate::node) fn is_restoring(&self, cx: &Context<impl Tables>) -> bool {
        self.restored.iter().any(|id| self.is_filling(cx, *id) && !cx.is_paused(*id))
    }

    pub(super) fn on_chunk(
        &self,
        cx: &mut Context<impl Tables>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        let admission = self[table].admission(from);
        let is_checked = self.has_content(cx, table) && admission != Some(Admission::Forced);
        let memory = is_checked.then(|| cx.catalog.host().memory()).flatten();
        let exclusive = cx.catalog.with(table, |it| {
            memory.inspect(|memory| {
                it.check_room((from, session), chunk, *memory, admission.is_some())
            });
            it.on_chunk(from, session, chunk, now)
        });
        cx.effects.override_writes(table, exclusive);
        catching_up::release_ops(cx, table);
        if let Some(Admission::Evicting(table)) = admission
            && memory.is_some_and(|memory| memory.used >= memory.limit - memory.limit / 8)
        {
            // Twice as much as has come, so that the memory falls again. The last eighth is left
            // for the gaps that eviction tears into the heap.
            let bytes = 2 * chunk.keys.iter().map(ChunkKey::size).sum::<usize>();
            cx.effects.push(Effect::Evict { table, bytes });
        }
    }

    /// Lets the survey of `peer` remove the dead records, and the next join go on these terms.
    pub(in crate::node) fn admit(
        &mut self,
        cx: &Context<impl Tables>,
        peer: Incarnation,
        id: TableId,
        admission: Admission,
    ) {
        self.of(id).admitted.insert(peer, admission);
        cx.catalog.with(id, |table| table.prune(peer));
        self.finishing.insert((peer, id));
    }
}
