//! The store as the rules of the data types read it.

use crate::collections::{BagRecords, BagView, ClonedCollection, build_pages};
use crate::reader::Reader;
use crate::record::Record;
use crate::view::ViewResult;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tombolo_core::{ChunkPage, Entry, EntryRef, Millis, VisibleOwners};
use tombolo_data::Objects;
use tombolo_data::encoding::PartKey;
use tombolo_data::{self as data, Due, Sampled, TransactionError, Usage};

impl Reader {
    /// Does [`data::Records::key`] for the key of a collection's record, which lies in the entry of
    /// another key.
    #[cold]
    fn read_reserved_key(&self, key: &[u8], now: Millis, visit: &mut data::SeeContent<'_>) {
        let collection = data::Records::collection(self, key, now);
        self.read(key, || now, |string| visit(string, collection.as_deref()));
    }
}

impl data::Records for Reader {
    #[inline]
    fn read(&self, key: &[u8], now: Millis, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.read(key, || now, |entry| entry.into_iter().for_each(visit));
    }

    #[inline]
    fn key(&self, key: &[u8], now: Millis, visit: &mut data::SeeContent<'_>) {
        if PartKey::parse(key).is_some() {
            return self.read_reserved_key(key, now, visit);
        }
        let pin = self.records.map.pin();
        let (entry, collection) = pin.entry_and_snapshot(key, now);
        let collection = collection.as_ref().map(|found| found as &dyn data::Collection);
        let string = entry.as_deref().and_then(Record::string);
        self.note_use_of_record(string);
        self.records.settings.with_visible(key, string, || now, |string| visit(string, collection));
    }

    fn conflict(&self, key: &[u8], now: Millis) -> Option<Vec<Entry>> {
        self.records.settings.function()?;
        let siblings = self.siblings(key, now);
        let differ = siblings.windows(2).any(|two| two[0].entry().value != two[1].entry().value);
        let is_open = differ && !siblings.iter().all(|kept| kept.entry().mark.outcome);
        is_open.then(|| siblings.iter().map(|kept| kept.entry().to_entry()).collect())
    }

    fn has_siblings(&self) -> bool {
        self.records.keys_with_siblings.load(Relaxed) > 0
    }

    fn decide(&self, key: &[u8], siblings: &[Entry]) -> Result<Option<Entry>, TransactionError> {
        let siblings: Vec<_> = siblings.iter().map(Entry::as_ref).collect();
        match self.records.settings.function().map(|view| view.view(key, &siblings)) {
            None | Some(ViewResult::Unresolved) => Err(TransactionError::Unresolved),
            Some(shown) => Ok(shown.entry(&siblings).map(|entry| entry.to_entry())),
        }
    }

    fn choose(&self, key: &[u8], siblings: &[Entry], now: Millis) -> Option<Entry> {
        let context = self.records.settings.context(|| now).without_resolver();
        context.with_visible_of(key, siblings.iter().map(Entry::as_ref), |seen| {
            seen.map(|it| it.to_entry())
        })
    }

    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.records.entries(key, visit);
    }

    fn owners(&self) -> Option<Arc<VisibleOwners>> {
        self.records.settings.owners()
    }

    fn objects(&self) -> Option<Objects> {
        self.records.settings.objects()
    }

    fn bag(&self, may_go_on: &mut dyn FnMut(usize) -> bool) -> Option<Box<dyn data::BagSnapshot>> {
        let index = self.records.bag.as_ref()?;
        Some(Box::new(BagView::of(index, Arc::clone(&self.records) as _, may_go_on)?))
    }

    fn ascend(
        &self,
        [from, to]: [Bound<&[u8]>; 2],
        now: Millis,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) {
        self.ordered().into_iter().for_each(|ordered| ordered.range(from, to, now, &mut *visit));
    }

    #[inline]
    fn collection(&self, key: &[u8], now: Millis) -> Option<Arc<dyn data::Collection>> {
        Some(Arc::new(self.collections().get(key, now)?))
    }

    fn clone_of(&self, found: Option<&dyn data::Collection>) -> Box<dyn data::KeyClone> {
        Box::new(found.map(ClonedCollection::of).unwrap_or_default())
    }

    fn build_pages(&self, rows: data::NewRows<'_, '_>) -> Vec<ChunkPage> {
        build_pages(rows)
    }

    fn note_use(&self, found: &dyn data::Collection) {
        found.note_use();
        self.note_use_of_key(found.key());
    }

    fn usage(&self, key: &[u8]) -> Option<Usage> {
        self.change_usage(self.records.map.hash(key), |usage| usage)
    }

    fn scan_keys(
        &self,
        cursor: u64,
        count: usize,
        now: Millis,
        visit: &mut dyn FnMut(&[u8], bool),
    ) -> u64 {
        self.scan_keys(cursor, count, now, visit)
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = &[u8]>) {
        self.prefetch_keys(keys);
    }

    fn scan_collections(
        &self,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(&dyn data::Collection),
    ) -> u64 {
        self.collections().scan(cursor, count, |found| visit(found))
    }

    fn cursor_of(&self, key: &[u8]) -> u64 {
        self.cursor_of(key)
    }

    fn due(&self, after: Option<&Due>, now: Millis, limit: usize) -> Vec<Due> {
        self.collections().due(after, now, limit)
    }

    fn sample(
        &self,
        buckets: Range<u64>,
        now: Millis,
        age: &dyn Fn(Usage) -> Usage,
        visit: &mut dyn FnMut(Sampled<'_>),
    ) -> u64 {
        self.sample(buckets, now, age, visit)
    }

    fn any_key(
        &self,
        random: u64,
        now: Millis,
        may_go_on: &dyn Fn(usize) -> bool,
    ) -> Option<Box<[u8]>> {
        self.any_user_key(random, now, may_go_on)
    }

    fn version(&self) -> Option<u64> {
        Some(self.change_count()? + self.batch_count()?)
    }

    fn is_catching_up(&self) -> bool {
        self.records.is_catching_up.load(std::sync::atomic::Ordering::SeqCst)
    }

    fn keys(&self) -> usize {
        self.strings() + self.collections().len()
    }

    fn string_keys(&self) -> usize {
        self.strings()
    }

    fn hidden_keys(&self) -> Option<usize> {
        Some(self.records.hidden_keys.load(Relaxed)).filter(|count| *count != usize::MAX)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }
}
