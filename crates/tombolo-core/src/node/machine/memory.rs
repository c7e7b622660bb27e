//! The decisions about a sync that does not fit into the memory as it comes (rule 19).

use super::Node;
use crate::id::{Incarnation, TableId};
use crate::node::host::TableHost;
use crate::node::replication::Admission;
use crate::sync::MemoryNeed;
use crate::time::Millis;

/// Number of admitted joins in a row that may merge nothing, before one that fits is forced. One is
/// too few: a write on either side can make a survey disagree with the join before it.
const MAX_STALLS: u8 = 3;

impl<T: TableHost> Node<T> {
    /// Lets the join with `peer` go on, or holds the peer apart, now that its `need` is known.
    pub(super) fn on_estimated(
        &mut self,
        now: Millis,
        peer: Incarnation,
        id: TableId,
        need: MemoryNeed,
    ) {
        let memory = self.replication.memory_for(&self.cx, id);
        let missing = memory.map_or(0, |memory| memory.missing(need.bytes));
        let has_free_memory = memory.is_none_or(|memory| memory.has_space_for(need.bytes));
        let stalls = match self.replication[id].admission(peer).filter(|_| !need.has_merged) {
            Some(Admission::Pruned { stalls }) => stalls + 1,
            Some(_) => 1,
            None => 0,
        };
        // If the peer has all that is here, it has made the room already, or the limits differ.
        let must_evict = need.has_own_records && !has_free_memory;
        let cache = must_evict.then(|| self.cache_for(id, missing)).flatten();
        let is_open = |cache: &TableId| self.cx.catalog[*cache].writable;
        let is_blocked = self.blocked_merges.has(peer, id);
        let admission = match cache.filter(is_open) {
            Some(cache) if stalls == 0 => Some(Admission::Evicting(cache)),
            _ if missing == 0 && stalls < MAX_STALLS => Some(Admission::Pruned { stalls }),
            _ if missing == 0 => Some(Admission::Forced),
            _ => None,
        };
        if let Some(admission) = admission.filter(|_| !is_blocked) {
            return self.replication.admit(&self.cx, peer, id, admission, need.bytes);
        }
        self.cx.catalog.with(id, |table| table.abandon(peer));
        // A node that starts evicts nothing. It asks again while the peer takes its records.
        let peer_evicts = cache.is_some_and(|cache| !self.cx.catalog[cache].writable);
        if is_blocked && (admission.is_some() || peer_evicts) {
            self.merge_control(now).on_enough_memory(peer, id);
        } else if !peer_evicts {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_need(peer, id, need.bytes);
        }
    }

    /// Holds a table apart from `peer`, which lacks `missing` bytes to merge it.
    pub(super) fn on_out_of_memory(
        &mut self,
        now: Millis,
        peer: Incarnation,
        id: TableId,
        missing: u64,
    ) {
        let is_news = missing > 0 || self.blocked_merges.lacks_memory(peer, id);
        if is_news && self.shares(peer, id) {
            self.stop_replicating(peer, id);
            self.merge_control(now).on_out_of_memory(peer, id, missing);
        }
    }

    fn stop_replicating(&mut self, peer: Incarnation, id: TableId) {
        if self.replication[id].has_peer(peer) {
            self.part_from(peer, id);
        }
    }

    /// Returns the table that can free `missing` bytes for the table `id`. That is the table itself
    /// if it can evict at all, because the keys that arrive count too.
    fn cache_for(&self, id: TableId, missing: u64) -> Option<TableId> {
        let catalog = &self.cx.catalog;
        let largest = || catalog.iter().map(|(id, _)| (catalog.host().evictable(id), id)).max();
        let other = || largest().filter(|(bytes, _)| *bytes > missing).map(|(_, id)| id);
        (catalog.host().evictable(id) > 0).then_some(id).or_else(other)
    }
}
