//! Clear markers: single records that delete many others (rule 15).

use super::Table;
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::store::Store;
use alloc::boxed::Box;
use alloc::vec::Vec;

/// Upper estimate of the memory of a clear marker with the index of its collection, in bytes.
const RANGE_TOMBSTONE_BYTES: usize = 1_024;

impl<S: Store> Table<S> {
    /// Frees the events of at most [`TableLimits::step`](super::TableLimits::step) records that clear markers
    /// have removed. Sends nothing: every node does so by itself. Returns false if there was none.
    pub fn free_cleared(&mut self) -> bool {
        !self.paused && self.free(self.limits.step)
    }

    /// Frees more cleared records than `ops` ops of `peer` can have added. Ops cannot be refused,
    /// so a node that is too busy for its upkeep would otherwise fill up. [`Table::apply_op`] calls
    /// this itself. Before a batch the driver does, in short steps until it returns false.
    ///
    /// The ops of a peer that is not attached are ignored, so they free nothing either.
    #[inline]
    pub fn free_cleared_for_ops(&mut self, peer: Incarnation, ops: usize) -> bool {
        self.can_free() && self.is_attached(peer) && self.free_cleared_for(ops)
    }

    /// Frees more cleared records than so many `writes` can have added.
    pub(super) fn free_cleared_for(&mut self, writes: usize) -> bool {
        self.can_free() && self.free(2 * writes)
    }

    #[inline]
    fn can_free(&self) -> bool {
        !self.content.replica().range_tombstones().is_empty() && !self.paused
    }

    fn free(&mut self, limit: usize) -> bool {
        (0..limit).take_while(|_| self.content.free_next()).count() > 0
    }

    /// Drops the clear markers that are stable, and those beyond
    /// [`TableLimits::waiting_bytes`](super::TableLimits::waiting_bytes). Each node keeps the same ones, so
    /// that the fingerprints agree. Returns the number of those that were not stable.
    pub(super) fn drop_range_tombstones(&mut self) -> u64 {
        let replica = self.content.replica();
        let may_wait = self.limits.waiting_bytes / RANGE_TOMBSTONE_BYTES;
        let mut droppable: Vec<(Box<[u8]>, Dot)> = Vec::new();
        for (number, key) in replica.range_tombstones().iter().enumerate() {
            // A marker may arrive before its members. Until they have, only it keeps them away.
            let has_elements =
                || replica.origins().covers_all(&replica.store().tombstone_range(key));
            replica.store().entries(key, &mut |entry| {
                if number >= may_wait && has_elements()
                    || entry.dot.seq <= self.stable(entry.dot.origin)
                {
                    droppable.push((key.clone(), entry.dot));
                }
            });
        }
        let waiting_ops =
            droppable.iter().filter(|(_, dot)| dot.seq > self.stable(dot.origin)).count();
        for (key, dot) in droppable {
            self.content.merge(&key, &[dot], None);
        }
        waiting_ops as u64
    }
}
