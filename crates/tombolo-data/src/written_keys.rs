//! The keys that a transaction has written to, as scans and counts need them.

use std::collections::{BTreeMap, BTreeSet};

/// An index of the written keys. A transaction builds it for its first scan or count, and then
/// looks only at the keys that have changed since.
#[derive(Default)]
pub(crate) struct WrittenKeys {
    /// The serial number of the first change that the index lacks.
    pub(crate) next_serial: u64,
    /// The cursor at which a scan meets each written key; `None` if the key holds nothing.
    cursors: BTreeMap<Box<[u8]>, Option<u64>>,
    /// The written keys that hold something.
    existing: BTreeSet<(u64, Box<[u8]>)>,
    /// Number of written keys that hold something in the table.
    stored: usize,
    /// Number of keys in the table, once they were counted.
    pub(crate) counted: Option<usize>,
}

impl WrittenKeys {
    /// Notes the cursor of a written key. `is_stored` returns true if the table has the key.
    pub(crate) fn set(
        &mut self,
        key: &[u8],
        cursor: Option<u64>,
        is_stored: impl FnOnce() -> bool,
    ) {
        match self.cursors.insert(key.into(), cursor) {
            None => self.stored += usize::from(is_stored()),
            Some(None) => {}
            Some(Some(before)) => _ = self.existing.remove(&(before, key.into())),
        }
        self.existing.extend(cursor.map(|cursor| (cursor, key.into())));
    }

    /// Returns the number of keys after the writes, if the table has `keys` keys.
    pub(crate) fn applied_to(&self, keys: usize) -> usize {
        (keys + self.existing.len()).saturating_sub(self.stored)
    }

    /// The existing keys from the cursor `first` on, each with its cursor.
    pub(crate) fn from(&self, first: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.existing.range((first, Box::default())..).map(|(cursor, key)| (*cursor, &key[..]))
    }
}
