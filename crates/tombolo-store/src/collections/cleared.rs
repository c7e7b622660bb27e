//! The clear markers of a table, and the members that they have removed from the index.

use super::member::Members;
use crate::record::Record;
use std::collections::{BTreeSet, VecDeque};
use std::iter;

/// The work that clear markers leave for later steps. Only the writer has it.
#[derive(Default)]
pub(crate) struct Cleared {
    /// The keys of the markers' records.
    pub(crate) markers: BTreeSet<Box<[u8]>>,
    /// Records that may still hold a cleared event. Each index is freed as it is read.
    left: VecDeque<Box<dyn Iterator<Item = Record> + Send>>,
}

impl Cleared {
    pub(super) fn push_all(&mut self, members: Members) {
        self.left.push_back(Box::new(members.into_records()));
    }

    pub(super) fn push(&mut self, record: Record) {
        self.left.push_back(Box::new(iter::once(record)));
    }

    /// Takes the next record that may still hold a cleared event.
    pub(crate) fn take(&mut self) -> Option<Record> {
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
