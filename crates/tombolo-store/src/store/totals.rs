//! The totals of a table: its bytes, its numbers of keys, and the deadlines of its collections.
//!
//! Each key contributes to the totals, and [`KeyTotals`] describes that contribution. The commit
//! passes the totals from before and after the change of a key to `TableMemory::account`.
//!
//! A key counts once, whatever its entry holds. For example, after `SET hits 10` and `INCR hits`,
//! the key counts as a string. If the string is then removed, the key counts as a collection.

use crate::collections::{CollectionStats, adjust};
use crate::record::Record;
use crate::records::TableMemory;
use tombolo_core::LeaseId;
use tombolo_data::Announcement;

/// The contribution of one key to the totals of its table. The default is that of a missing key.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyTotals {
    bytes: usize,
    shape: KeyShape,
}

/// The part of [`KeyTotals`] that most writes leave unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct KeyShape {
    /// True if the string has a value.
    has_string: bool,
    has_siblings: bool,
    /// The standing of the collection, with 0 for its bytes.
    collection: Option<CollectionStats>,
}

impl KeyTotals {
    /// Returns the totals of a key. `collection` is `None` if the key has no collection record.
    #[inline(always)]
    pub(crate) fn new(string: Option<&Record>, collection: Option<CollectionStats>) -> KeyTotals {
        let totals = match string {
            None => KeyTotals::default(),
            Some(value) if value.is_single_value() => KeyTotals {
                bytes: value.length(),
                shape: KeyShape { has_string: true, ..KeyShape::default() },
            },
            Some(other) => KeyTotals::of_any_string(other),
        };
        totals.with_collection(collection)
    }

    #[inline(never)]
    fn of_any_string(string: &Record) -> KeyTotals {
        let has_string = string.has_value();
        let has_siblings = string.versions().len() > 1;
        let shape = KeyShape { has_string, has_siblings, collection: None };
        KeyTotals { bytes: string.size(), shape }
    }

    #[inline]
    fn with_collection(self, mut collection: Option<CollectionStats>) -> KeyTotals {
        let bytes = collection.as_mut().map_or(0, |it| std::mem::take(&mut it.bytes));
        KeyTotals { bytes: self.bytes + bytes, shape: KeyShape { collection, ..self.shape } }
    }

    /// Returns true if the string of the key has a value.
    #[inline]
    pub(crate) fn has_string(&self) -> bool {
        self.shape.has_string
    }
}

impl TableMemory {
    /// Updates the table's totals for a change of `key`. Does not read the map.
    #[inline(always)]
    pub(super) fn account(&self, key: &[u8], before: KeyTotals, after: KeyTotals) {
        adjust(&self.bytes, before.bytes, after.bytes);
        if before.shape != after.shape {
            self.account_shape(key, before.shape, after.shape);
        }
    }

    #[inline(never)]
    fn account_shape(&self, key: &[u8], before: KeyShape, after: KeyShape) {
        adjust(&self.keys_with_siblings, before.has_siblings.into(), after.has_siblings.into());
        // A table without collections accepts all other keys with the reserved prefix.
        if key != Announcement::RECORD && !key.starts_with(&LeaseId::RECORDS) {
            adjust(&self.strings, before.has_string.into(), after.has_string.into());
        }
        if before.collection.is_some() || after.collection.is_some() {
            let stats_change = [before.collection, after.collection];
            self.collections.account(key, stats_change, [before.has_string, after.has_string]);
        }
    }
}
