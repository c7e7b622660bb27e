//! The clear markers of a table, and the records that they have left to be freed.

use super::tree::Tree;
use crate::page::{Page, PageKind};
use crate::record::Record;
use std::collections::{BTreeSet, VecDeque};
use std::iter;
use tombolo_data::encoding::PartKey;

/// The work that clear markers leave for later steps. Only the writer has it.
#[derive(Default)]
pub(crate) struct RangeDeletes {
    /// The keys of the markers' records.
    pub(crate) tombstones: BTreeSet<Box<[u8]>>,
    /// The keys of records that may still hold a cleared event.
    left: VecDeque<Box<dyn Iterator<Item = Box<[u8]>> + Send>>,
}

impl RangeDeletes {
    /// Adds all records in `tree`, of the collection `key`. The tree and its `index` are released
    /// as the records are taken.
    pub(super) fn push_all(&mut self, key: &[u8], kind: PageKind, tree: Tree, index: Tree) {
        let key: Box<[u8]> = key.into();
        let mut index = index.into_leaves();
        let records = move |leaf: Record| {
            index.next();
            Page::of(kind, &leaf)
                .all()
                .map(|row| row.part(&key).key().to_bytes().into())
                .collect::<Vec<_>>()
        };
        self.left.push_back(Box::new(tree.into_leaves().flat_map(records)));
    }

    pub(super) fn push(&mut self, record: PartKey<'_>) {
        self.left.push_back(Box::new(iter::once(record.to_bytes().into())));
    }

    /// Takes the key of the next record that may still hold a cleared event.
    pub(crate) fn take(&mut self) -> Option<Box<[u8]>> {
        while let Some(first) = self.left.front_mut() {
            if let Some(record) = first.next() {
                return Some(record);
            }
            self.left.pop_front();
        }
        self.left.shrink_to_fit();
        None
    }
}
