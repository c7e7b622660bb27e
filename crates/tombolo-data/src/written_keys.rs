//! The keys that a transaction has written to, as scans and counts need them.

use std::collections::{BTreeMap, BTreeSet};

/// The point at which a scan meets a key: true among the strings, false among the collections, and
/// the cursor there.
pub(crate) type Spot = (bool, u64);

/// An index of the written keys. A transaction builds it for its first scan or count, and then
/// looks only at the keys that have changed since.
#[derive(Default)]
pub(crate) struct WrittenKeys {
    /// The keys that were written since the last [`WrittenKeys::set`] for them.
    pub(crate) changed: BTreeSet<Box<[u8]>>,
    /// The spot of each written key; `None` if the key holds nothing.
    spots: BTreeMap<Box<[u8]>, Option<Spot>>,
    /// The written keys that hold something.
    existing: BTreeSet<(Spot, Box<[u8]>)>,
    /// Number of written keys that hold something in the table.
    stored: usize,
    /// Number of keys in the table, once they were counted.
    pub(crate) counted: Option<usize>,
}

impl WrittenKeys {
    /// Notes the spot of a written key. `is_stored` returns true if the table has the key.
    pub(crate) fn set(&mut self, key: &[u8], spot: Option<Spot>, is_stored: impl FnOnce() -> bool) {
        match self.spots.insert(key.into(), spot) {
            None => self.stored += usize::from(is_stored()),
            Some(None) => {}
            Some(Some(before)) => _ = self.existing.remove(&(before, key.into())),
        }
        self.existing.extend(spot.map(|spot| (spot, key.into())));
    }

    /// Returns the number of keys after the writes, if the table has `keys` keys.
    pub(crate) fn applied_to(&self, keys: usize) -> usize {
        (keys + self.existing.len()).saturating_sub(self.stored)
    }

    /// The existing strings or collections from a spot on, each with its cursor.
    pub(crate) fn from(&self, first: Spot) -> impl Iterator<Item = (u64, &[u8])> {
        let later = self.existing.range((first, Box::default())..);
        later.take_while(move |(spot, _)| spot.0 == first.0).map(|(spot, key)| (spot.1, &key[..]))
    }
}
