//! Reads of a snapshot of a bag's index.
//!
//! [`BagView`] answers the questions about all keys, such as `DBSIZE`. [`BagObjects`] shows the
//! objects of one key as a set, so that the commands of sets need no code of their own for bags.
//! The module `bag_index` explains the trees.

use super::bag_index::{BagIndex, BagKey, BagRecords, BagTrees, deadline_of};
use crate::map::CURSOR_SHIFT;
use crate::page::{RowRef, SortKey};
use std::borrow::Cow;
use std::iter;
use std::ops::Range;
use std::sync::Arc;
use tombolo_core::{Incarnation, Millis};
use tombolo_data::encoding::{Bytes, CollectionType, Extents, Lifetime, Tally, composite};
use tombolo_data::{BagSnapshot, Collection, Member, Objects, Part, ShownObject};
use xxhash_rust::xxh3::xxh3_64;

/// Number of expired objects after which one page of a scan of a key ends.
const MAX_EXPIRED_OBJECTS: usize = 1_024;

/// Number of expired keys after which one page of a scan of the keys ends.
const MAX_EXPIRED_KEYS: usize = 256;

/// The objects of a bag at one moment, with the writes of one transaction.
pub(crate) struct BagView {
    trees: Arc<BagTrees>,
    records: Arc<dyn BagRecords>,
}

impl BagView {
    /// Does what [`TableMemory::bag`](tombolo_data::Records::bag) describes.
    pub(crate) fn of(
        index: &BagIndex,
        records: Arc<dyn BagRecords>,
        may_go_on: &mut dyn FnMut(usize) -> bool,
    ) -> Option<BagView> {
        Some(BagView { trees: index.snapshot(&*records, may_go_on)?, records })
    }

    /// Returns the ranks of the keys that have a visible object at `now`.
    fn visible_keys(&self, now: Millis) -> Range<usize> {
        let keys = self.trees.keys();
        keys.rank(SortKey { order: now.0.saturating_add(1), name: &[] })..keys.len()
    }
}

impl BagSnapshot for BagView {
    fn set(&mut self, record: &[u8], shown: Option<ShownObject<'_>>) {
        Arc::make_mut(&mut self.trees).set(record, shown);
    }

    fn objects(&self, name: &[u8], now: Millis) -> Option<Arc<dyn Collection>> {
        let key = BagKey::new(name);
        let ranks = self.trees.visible_ranks(&key, now);
        if ranks.is_empty() {
            return None;
        }
        Some(Arc::new(BagObjects {
            trees: Arc::clone(&self.trees),
            records: Arc::clone(&self.records),
            form: self.records.form(),
            name: name.into(),
            key,
            ranks,
            now,
        }))
    }

    fn records(&self, name: &[u8], now: Millis, visit: &mut dyn FnMut(&[u8]) -> bool) {
        let key = BagKey::new(name);
        let ranks = self.trees.visible_ranks(&key, now);
        for (_, identity) in self.trees.by_deadline().range(ranks, |it| key.parse_row(it)).flatten()
        {
            if !visit(&Bytes::joined(key.prefix(), &identity)) {
                return;
            }
        }
    }

    fn records_of(&self, owner: Incarnation, prefix: &[u8], visit: &mut dyn FnMut(&[u8]) -> bool) {
        for record in self.trees.records_of(owner, prefix) {
            if !record.starts_with(prefix) || !visit(&record) {
                return;
            }
        }
    }

    fn count_all(&self) -> usize {
        self.trees.by_hash().len()
    }

    fn keys(&self, now: Millis) -> usize {
        self.visible_keys(now).len()
    }

    fn any_key(&self, random: u64, now: Millis) -> Option<Box<[u8]>> {
        let ranks = self.visible_keys(now);
        let rank = ranks.start + random.checked_rem(ranks.len() as u64)? as usize;
        self.trees.keys().range(rank..rank + 1, |row| Box::from(&*row.name())).next()
    }

    fn scan(&self, cursor: u64, count: usize, now: Millis, visit: &mut dyn FnMut(&[u8])) -> u64 {
        let rows = self.trees.by_deadline();
        let mut rest = rows.from(SortKey { order: cursor, name: &[] });
        let mut last = cursor;
        let mut visible = 0;
        let mut expired = 0;
        while let Some((position, row_name)) = rest.element().map(|row| (row.order(), row.name())) {
            // No cursor could resume between two keys with the same cursor.
            if (visible >= count || expired >= MAX_EXPIRED_KEYS) && position != last {
                return position;
            }
            last = position;
            let (name, _) = composite::decode(&row_name).expect("a row begins with its key");
            let key = BagKey::new(&name);
            if self.trees.last_deadline(&key).is_some_and(|deadline| now < deadline) {
                visible += 1;
                visit(&name);
            } else {
                expired += 1;
            }
            rest = rows.at(self.trees.end_of(&key));
        }
        0
    }
}

/// The visible objects of one key, as a set. Its ranks are in the order of the deadlines.
#[derive(Clone)]
struct BagObjects {
    trees: Arc<BagTrees>,
    records: Arc<dyn BagRecords>,
    form: Objects,
    name: Box<[u8]>,
    key: BagKey,
    /// The ranks of the objects among those of all keys. Invariant: the range is not empty.
    ranks: Range<usize>,
    now: Millis,
}

fn element_named(name: Bytes<'_>) -> Member<'_> {
    Member::placed(name, 0, Bytes::default(), None)
}

impl BagObjects {
    /// Converts ranks among the objects of this key to ranks among those of all keys.
    fn in_tree(&self, ranks: Range<usize>) -> Range<usize> {
        let shift = |rank: usize| self.ranks.start + rank.min(self.ranks.len());
        shift(ranks.start)..shift(ranks.end)
    }

    /// Returns the member for a row of the tree that is sorted by deadlines.
    fn element_by_deadline<'a>(&'a self, row: RowRef<'a>) -> Member<'a> {
        let (_, identity) = self.key.parse_row(row).expect("the rank is one of this key");
        if self.form.0.is_none() {
            return element_named(identity);
        }
        self.find(&identity).expect("both trees have the same objects")
    }

    /// Returns the member with this identity, if it is visible.
    fn find(&self, identity: &[u8]) -> Option<Member<'_>> {
        let name = self.key.row_name(xxh3_64(identity), identity);
        self.trees.by_hash().get(self.key.sort_key(&name), |row| self.element_by_hash(row))?
    }

    /// Returns the member for a row of the tree that is sorted by hashes, if it is visible.
    fn element_by_hash<'a>(&self, row: RowRef<'a>) -> Option<Member<'a>> {
        let (_, identity) = self.key.parse_row(row).filter(|_| self.now < deadline_of(row))?;
        if self.form.0.is_none() {
            return Some(element_named(identity));
        }
        let stored = row.value().unwrap_or_default();
        let Some(has_conflict) = stored.first().map(|flag| *flag != 0) else {
            return Some(element_named(stored));
        };
        // The record may be gone since the snapshot. The member is listed all the same, because
        // the caller has counted it.
        let chosen = has_conflict.then(|| self.choice_of_policy(&identity)).flatten();
        Some(element_named(chosen.unwrap_or_else(|| stored.skipped(1))))
    }

    /// Returns the version of an object that the table's policy chooses among concurrent ones.
    fn choice_of_policy<'a>(&self, identity: &[u8]) -> Option<Bytes<'a>> {
        let record = Bytes::joined(self.key.prefix(), identity);
        self.records.chosen_value(&record, self.now).map(Bytes::from)
    }
}

impl Collection for BagObjects {
    fn snapshot(&self) -> Arc<dyn Collection> {
        Arc::new(self.clone())
    }

    fn key(&self) -> &[u8] {
        &self.name
    }

    fn lifetime(&self) -> Option<Lifetime> {
        let deadline = self.trees.last_deadline(&self.key).filter(|it| *it != Lifetime::NEVER)?;
        Some(Lifetime { deadline, ..Lifetime::default() })
    }

    fn of(&self) -> Option<CollectionType> {
        Some(CollectionType::Set)
    }

    fn types(&self) -> usize {
        1
    }

    fn count(&self) -> usize {
        self.ranks.len()
    }

    fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        let (record, _) = self.form.place(&self.name, name);
        self.find(&record[self.key.prefix().len()..]).filter(|element| element.name() == name)
    }

    fn nth(&self, rank: usize) -> Option<Member<'_>> {
        self.range(rank..rank.saturating_add(1)).next()
    }

    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        let rows = self.trees.by_deadline();
        Box::new(rows.range(self.in_tree(ranks), move |row| self.element_by_deadline(row)))
    }

    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        let rows = self.trees.by_deadline();
        Box::new(rows.range_back(self.in_tree(ranks), move |row| self.element_by_deadline(row)))
    }

    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(Member<'_>)) -> u64 {
        // A cursor that did not come from a scan may be too large.
        let Some(first) = cursor.checked_mul(1 << CURSOR_SHIFT) else { return 0 };
        let mut rest = self.trees.by_hash().from(self.key.sort_key(&self.key.row_name(first, &[])));
        let mut last = cursor;
        let mut visible = 0;
        let mut expired = 0;
        while let Some(row) = rest.element()
            && let Some((hash, _)) = self.key.parse_row(row)
        {
            let position = hash >> CURSOR_SHIFT;
            // No cursor could resume between two objects with the same cursor.
            if (visible >= count || expired >= MAX_EXPIRED_OBJECTS) && position != last {
                return position;
            }
            last = position;
            match self.element_by_hash(row) {
                Some(element) => {
                    visible += 1;
                    visit(element);
                }
                None => expired += 1,
            }
            rest.advance();
        }
        0
    }

    fn bytes(&self) -> usize {
        self.count() * self.trees.bytes_per_object()
    }

    // The other methods concern other types, or the records of a stored collection.

    fn oldest(&self) -> Option<Millis> {
        None
    }

    fn expired(&self, _: Millis) -> usize {
        0
    }

    fn last_position(&self) -> u64 {
        0
    }

    fn rank(&self, _: &[u8]) -> Option<usize> {
        None
    }

    fn count_before(&self, _: f64, _: &[u8]) -> usize {
        0
    }

    fn count_below(&self, _: &[u8]) -> usize {
        0
    }

    fn filed(
        &self,
        _: u64,
        _: &[u8],
        _: &[u8],
    ) -> (usize, Box<dyn Iterator<Item = Member<'_>> + '_>) {
        (0, Box::new(iter::empty()))
    }

    fn extents(&self) -> Cow<'_, Extents> {
        Cow::default()
    }

    fn values(&self, _: Range<usize>, _: &mut dyn FnMut(&[u8]) -> bool) {}

    fn base(&self, _: &[u8]) -> Option<Bytes<'_>> {
        None
    }

    fn has_sums(&self) -> bool {
        false
    }

    fn may_have_sums(&self) -> bool {
        false
    }

    fn sums<'c>(&'c self, _: &[u8], _: &mut dyn FnMut(&Part<'c>)) -> Option<Bytes<'c>> {
        None
    }

    fn remnants(&self, _: &[u8], _: Millis) -> Vec<Part<'_>> {
        Vec::new()
    }

    fn lapsed(&self, _: &[u8], _: Millis) -> Vec<Part<'_>> {
        Vec::new()
    }

    fn entries(&self) -> Box<dyn Iterator<Item = Part<'_>> + '_> {
        Box::new(iter::empty())
    }

    fn remains_from(&self, _: usize) -> Box<dyn Iterator<Item = Part<'_>> + '_> {
        Box::new(iter::empty())
    }

    fn tally(&self) -> Option<&Tally> {
        None
    }

    fn fingerprint(&self) -> u64 {
        0
    }

    fn leftover_bytes(&self) -> usize {
        0
    }

    fn note_use(&self) {}
}
