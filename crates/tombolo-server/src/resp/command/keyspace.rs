//! Scanning, counting and sampling the keys of a table, whatever their type.

use std::time::SystemTime;

use tombolo::raw::{Collection, RESERVED, RawTable, Transaction};

use crate::collections::type_name;

/// Maximum number of records that one scan step visits when most records are collection members.
const MOST: usize = 4096;

/// A key, as a scan finds it.
#[derive(Clone, Copy)]
pub(crate) struct Found<'a> {
    pub(crate) key: &'a [u8],
    /// Redis's name for the type.
    pub(crate) kind: &'static str,
    pub(crate) expires: Option<SystemTime>,
}

/// Records whose keys can be scanned: a table, or a transaction on one.
pub(crate) trait Keys {
    /// Continues a scan of the strings.
    fn scan_records(
        &mut self,
        cursor: u64,
        count: usize,
        see: &mut dyn FnMut(&[u8], Option<SystemTime>),
    ) -> u64;

    /// Continues a scan of the collections.
    fn scan_members(&mut self, cursor: u64, count: usize, see: &mut dyn FnMut(&Collection)) -> u64;
}

impl Keys for &RawTable {
    fn scan_records(
        &mut self,
        cursor: u64,
        count: usize,
        see: &mut dyn FnMut(&[u8], Option<SystemTime>),
    ) -> u64 {
        // In a table without collections, an ordinary key may begin with the reserved prefix.
        let has_members = self.takes_collections();
        self.scan_stored(cursor, count, |key, record| {
            if !has_members || !key.starts_with(&RESERVED) {
                see(key, record.expires);
            }
        })
    }

    fn scan_members(&mut self, cursor: u64, count: usize, see: &mut dyn FnMut(&Collection)) -> u64 {
        self.scan_collections(cursor, count, see)
    }
}

impl Keys for &mut Transaction {
    fn scan_records(
        &mut self,
        cursor: u64,
        count: usize,
        see: &mut dyn FnMut(&[u8], Option<SystemTime>),
    ) -> u64 {
        self.scan(cursor, count, |key| {
            // A transaction's scan also yields the records of collection members, so filter them
            // out.
            if !key.starts_with(&RESERVED) {
                see(key, None);
            }
        })
    }

    fn scan_members(&mut self, cursor: u64, count: usize, see: &mut dyn FnMut(&Collection)) -> u64 {
        self.scan_collections(cursor, count, see)
    }
}

/// Continues a scan at `cursor`, or starts one at 0. Visits about `count` keys, or fewer if most
/// records are members of collections. Returns the next cursor, which is 0 at the end.
///
/// Strings come first. The lowest bit of a cursor says that the scan has reached the collections.
pub(crate) fn scan(
    mut keys: impl Keys,
    cursor: u64,
    count: usize,
    mut see: impl FnMut(Found<'_>),
) -> u64 {
    let mut members = cursor >> 1;
    if cursor & 1 == 0 {
        let mut next = cursor >> 1;
        // Records of members are left out, so a single step may find no key at all.
        for _ in 0..MOST.div_ceil(count) {
            let mut found = 0;
            next = keys.scan_records(next, count, &mut |key, expires| {
                found += 1;
                see(Found { key, kind: "string", expires });
            });
            if next == 0 || found > 0 {
                break;
            }
        }
        if next > 0 {
            return next << 1;
        }
        members = 0;
    }
    let next = keys.scan_members(members, count, &mut |found| {
        let kind = found.members().map_or("none", |members| type_name(members.of()));
        see(Found { key: found.key(), kind, expires: found.expires() });
    });
    if next == 0 { 0 } else { next << 1 | 1 }
}

/// Returns the number of strings and collections. Expired keys count until they are swept.
pub(crate) fn len(table: &RawTable) -> usize {
    let collections = table.collections();
    // Writers go on between the two counts, so the difference could be negative.
    table.len().saturating_sub(collections.records()) + collections.len()
}

/// A random key. `None` if there are none.
pub(crate) fn random(table: &RawTable) -> Option<Vec<u8>> {
    let collections = table.collections();
    let strings = table.len().saturating_sub(collections.records());
    let all = strings + collections.len();
    // Choose between strings and collections in proportion to their counts, so that each key is
    // equally likely.
    if all > 0 && rand::random_range(0..all) >= strings {
        let some = (0..MOST).find_map(|_| {
            let found = collections.any(rand::random())?;
            found.members().is_some().then(|| found.key().to_vec())
        });
        if some.is_some() {
            return some;
        }
    }
    if strings > 0 {
        let has_members = table.takes_collections();
        let is_string = |key: &Vec<u8>| !has_members || !key.starts_with(&RESERVED);
        let some = (0..MOST).find_map(|_| table.random_key().filter(is_string));
        if some.is_some() {
            return some;
        }
    }
    // Random probes found no string among the many member records, so fall back to a scan.
    let mut some = None;
    let mut cursor = 0;
    loop {
        cursor = scan(table, cursor, 1, |found| some = Some(found.key.to_vec()));
        if some.is_some() || cursor == 0 {
            return some;
        }
    }
}
