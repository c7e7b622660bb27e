//! Fetches a large difference from one peer, although several peers have it (rule 4).
//!
//! Suppose that node A was cut off while B, C and D took a gigabyte of writes. When the links come
//! back, A requests a sync from each of them. Three gigabytes would cross the network, and on a
//! thin path the three transfers would overflow the router's queue. The lost packets then delay the
//! writes of B, C and D, which wait for A's acknowledgements.
//!
//! So A cancels a large first sync if another running join brings nearly the same writes, and is
//! not much slower. That join is the *source* of the cancelled one. A requests the cancelled sync
//! again once the source has delivered all entries, has broken off, or is unresponsive. The second
//! response lacks all that A has received meanwhile, so it is usually tiny.
//!
//! Invariant: a sync is cancelled at most once before it completes, so it cannot starve.

use super::{Replication, TableReplication};
use crate::id::{Incarnation, TableId};
use crate::message::{Chunk, Message, SyncBody};
use crate::node::context::Context;
use crate::node::host::TableHost;
use crate::time::Millis;

/// A sync is worth cancelling only if about this number of chunks is still to come.
const MIN_CHUNKS_LEFT: u64 = 4;

impl TableReplication {
    /// Returns true if the first sync with `peer` has begun, and was cancelled as a duplicate.
    pub(in crate::node) fn has_cancelled(&self, peer: Incarnation) -> bool {
        self.sources.contains_key(&peer)
    }

    /// Returns true if the sync with `peer` was cancelled, and its source is still delivering.
    pub(super) fn awaits_source(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        self.sources.get(&peer).is_some_and(|source| {
            !cx.liveness.is_unresponsive(*source)
                && cx.catalog.with(id, |table| table.is_receiving_from(*source))
        })
    }
}

impl Replication {
    /// Cancels the sync whose `chunk` has just been merged, if another join makes it redundant.
    pub(super) fn cancel_duplicate(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        (from, table, session): (Incarnation, TableId, u64),
        chunk: &Chunk,
    ) {
        let state = self.of(table);
        let may_cancel = state.awaits_sync(from)
            && !state.has_cancelled(from)
            && state.admission(from).is_none();
        if !may_cancel || chunk.entries() == 0 {
            return;
        }
        let min_entries = MIN_CHUNKS_LEFT * chunk.entries();
        let source = cx.catalog.with(table, |it| it.find_source((from, session), min_entries, now));
        let Some(source) = source else { return };
        cx.catalog.with(table, |it| it.abandon(from));
        state.sources.values_mut().filter(|it| **it == from).for_each(|it| *it = source);
        state.sources.insert(from, source);
        cx.effects.send(from, Message::Sync { table, session, body: SyncBody::Cancel });
    }
}
