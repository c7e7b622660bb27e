//! The store as the rules of the data types read it.

use crate::collections::{Collection, Members};
use crate::reader::Reader;
use std::{ops::Range, sync::Arc};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{Lifetime, PartKey};
use tombolo_data::{self as data, CollectionType, Member, Subject};

impl data::Records for Reader {
    #[inline]
    fn read(&self, key: &[u8], now: Millis, see: &mut dyn FnMut(EntryRef<'_>)) {
        self.read(key, || now, |entry| entry.into_iter().for_each(see));
    }

    #[inline]
    fn collection(&self, key: &[u8], now: Millis) -> Option<Arc<dyn data::Collection>> {
        Some(self.collections().get(key, || now)?)
    }

    fn new_collection(&self, key: &[u8]) -> Arc<dyn data::Collection> {
        Arc::new(Collection::new(key))
    }

    fn note_use(&self, found: &dyn data::Collection) {
        if self.notes_use() {
            found.note_use();
        }
    }

    fn scan_strings(&self, at: u64, count: usize, now: Millis, see: &mut dyn FnMut(&[u8])) -> u64 {
        self.scan_strings(at, count, now, see)
    }

    fn scan_collections(
        &self,
        cursor: u64,
        count: usize,
        see: &mut dyn FnMut(&dyn data::Collection),
    ) -> u64 {
        self.collections().scan(cursor, count, |found| see(&**found))
    }

    fn due(&self, now: Millis, most: usize) -> Vec<Box<[u8]>> {
        self.collections().due_keys(now, most)
    }

    fn sample(
        &self,
        cursor: u64,
        now: Millis,
        fade: u32,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>, u32),
    ) -> u64 {
        self.review(cursor, now, fade, see)
    }

    fn any_key(&self, dice: u64, now: Millis) -> Option<Box<[u8]>> {
        // The high bits choose between strings and collections, the low ones among them.
        let rank = (dice >> 32) as usize % data::Records::keys(self).max(1);
        if rank >= self.strings() {
            return Some(self.collections().any(dice)?.key().into());
        }
        Some(Subject::of(&self.any_key(dice, now)?).key.into())
    }

    fn keys(&self) -> usize {
        self.strings() + self.collections().len()
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }
}

impl data::Collection for Collection {
    fn key(&self) -> &[u8] {
        self.key()
    }

    fn lifetime(&self) -> Option<Lifetime> {
        self.lifetime()
    }

    fn of(&self) -> Option<CollectionType> {
        self.members().map(Members::of)
    }

    fn types(&self) -> usize {
        self.types()
    }

    fn count(&self) -> usize {
        self.members().map_or(0, Members::len)
    }

    fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        self.members()?.get(name)
    }

    fn rank(&self, name: &[u8]) -> Option<usize> {
        self.members()?.rank(name)
    }

    fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.members().map_or(0, |members| members.count_before(score, name))
    }

    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        Box::new(self.members().unwrap_or(Members::none()).range(ranks))
    }

    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member<'_>> + '_> {
        Box::new(self.members().unwrap_or(Members::none()).range_back(ranks))
    }

    fn scan(&self, cursor: u64, count: usize, see: &mut dyn FnMut(Member<'_>)) -> u64 {
        self.members().map_or(0, |members| members.scan(cursor, count, see))
    }

    fn base(&self, name: &[u8]) -> Option<&[u8]> {
        self.members()?.set_value(name)
    }

    fn sums<'c>(&'c self, name: &[u8], see: &mut dyn FnMut(&'c [u8], EntryRef<'c>)) {
        self.members().into_iter().for_each(|members| members.sums(name, see));
    }

    fn entries(&self) -> Box<dyn Iterator<Item = (PartKey<'_>, EntryRef<'_>)> + '_> {
        Box::new(self.entries())
    }

    fn remains(&self) -> Box<dyn Iterator<Item = PartKey<'_>> + '_> {
        Box::new(self.remains())
    }

    fn fingerprint(&self) -> u64 {
        self.fingerprint()
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }

    fn note_use(&self) {
        self.note_use();
    }

    fn with(
        mut self: Arc<Self>,
        part: PartKey<'_>,
        entry: Option<EntryRef<'_>>,
        now: Millis,
    ) -> Arc<dyn data::Collection> {
        Arc::make_mut(&mut self).apply(part, entry, now);
        self
    }
}
