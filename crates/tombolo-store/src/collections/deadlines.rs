//! The deadlines of a table's collections.

use super::rows::Rows;
use super::tree::Tree;
use crate::heap::Compaction;
use crate::page::{PageKind, SortKey};
use std::collections::BTreeSet;
use tombolo_core::Millis;
use tombolo_data::Due;

#[derive(Default)]
pub(super) struct Deadlines {
    /// The keys that have a deadline, sorted by it.
    keys: Tree,
    /// Those of them whose expiry was noted. They do not count as keys any more.
    noted: BTreeSet<Box<[u8]>>,
}

impl Deadlines {
    /// Changes the deadline of a collection.
    pub(super) fn change(&mut self, key: &[u8], before: Option<Millis>, after: Option<Millis>) {
        self.noted.remove(key);
        let sort_key = |deadline: Millis| SortKey { order: deadline.0, name: key };
        if let Some(sort_key) = before.map(sort_key) {
            self.keys.remove(sort_key);
        }
        if let Some(sort_key) = after.map(sort_key) {
            self.keys.insert(sort_key, None, &[]);
        }
    }

    pub(super) fn is_noted(&self, key: &[u8]) -> bool {
        self.noted.contains(key)
    }

    pub(super) fn note(&mut self, key: &[u8]) {
        self.noted.insert(key.into());
    }

    /// Does what [`TableMemory::due`](tombolo_data::Records::due) describes.
    pub(super) fn due(&self, after: Option<&Due>, now: Millis, limit: usize) -> Vec<Due> {
        let rows = Rows::in_tree(PageKind::Index, &self.keys);
        let first = after.map_or(0, |(at, name)| rows.rank(SortKey { order: at.0, name }));
        let later =
            rows.range(first..rows.len(), |row| (Millis(row.order()), (*row.name()).into()));
        let later = later.skip_while(|due| Some(due) == after);
        later.take_while(|(deadline, _)| *deadline <= now).take(limit).collect()
    }

    /// Does what [`Tree::compact`] describes.
    pub(super) fn compact(&mut self, rank: usize, compaction: &mut Compaction) -> Option<usize> {
        self.keys.compact(rank, compaction)
    }
}
