//! The store's part in a compaction of the heap.

use super::ConcurrentStore;
use crate::block;
use crate::collections::LargeSlot;
use crate::heap::Compaction;
use crate::map::{POSITIONS, WalkStep};
use crate::record::Record;

/// The trees of pages that a compaction has met, and not finished.
#[derive(Default)]
pub(super) struct CompactionProgress {
    /// The keys of large collections. The last one is under way.
    keys: Vec<Box<[u8]>>,
    /// The place in that collection.
    within: (usize, usize),
    /// The rank among the deadlines, while these are under way.
    deadlines: Option<usize>,
    /// The place in the index of a bag, while that is under way.
    bag: Option<(usize, usize)>,
}

impl ConcurrentStore {
    /// Does one step of a compaction, starting at `from` (0 at first): moves records out of the
    /// closed arenas. Returns the start of the next step, or `None` at the end.
    pub fn compact(&mut self, from: u64, compaction: &mut Compaction) -> Option<u64> {
        block::clear_cache();
        if self.move_pages(compaction) {
            return Some(from);
        }
        if from >= POSITIONS {
            return None;
        }
        let map = &mut self.writer;
        map.move_slots(from, |slots| compaction.moves(slots));
        let WalkStep { items, next } = map.step(from);
        let mut copies: Vec<Record> = Vec::new();
        for (_, old) in items {
            self.compaction_progress.keys.extend(LargeSlot::of(&old).map(|_| old.key().into()));
            copies.extend(old.moved(compaction));
        }
        copies.iter().for_each(|copy| map.slot(copy.key()).put(copy.clone()));
        let next = next.unwrap_or(POSITIONS);
        if next >= POSITIONS {
            // The remaining steps move the trees that belong to the whole table.
            map.free_removed();
            self.compaction_progress.deadlines = Some(0);
            self.compaction_progress.bag = Some((0, 0));
        }
        Some(next)
    }

    /// Moves some pages of trees. Returns false if none is waiting.
    fn move_pages(&mut self, compaction: &mut Compaction) -> bool {
        let CompactionProgress { keys, within, deadlines, bag } = &mut self.compaction_progress;
        if let Some(key) = keys.last() {
            let found = self.writer.get(key);
            let next = found
                .as_deref()
                .and_then(LargeSlot::of)
                .and_then(|it| it.compact(*within, compaction));
            *within = next.unwrap_or_default();
            keys.pop_if(|_| next.is_none());
            return true;
        }
        if let Some((position, index)) = bag.zip(self.records.bag.as_ref()) {
            *bag = index.lock_for_change().compact(position, compaction);
            return true;
        }
        let Some(rank) = *deadlines else { return false };
        *deadlines = self.records.collections.compact(rank, compaction);
        true
    }
}
