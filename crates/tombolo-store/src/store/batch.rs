//! Batches: changes that readers see all at once.

use super::ConcurrentStore;
use crate::collections::{self, BagIndex, Changed, Cleared, Parts, Slot, Stored};
use crate::record::{Gone, Rare, Record};
use crate::walk;
use foldhash::fast::RandomState;
use indexmap::{IndexMap, map::Entry};
use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{Cursor, EntryRef, VisibleOwners};
use tombolo_data::encoding::{Bytes, PartKey, Role};

/// Number of changes of large collections beyond which readers do not wait for them. The changes
/// are then made to copies.
const LARGE: usize = 1_024;

/// Number of keys for which a batch keeps its room when it ends.
const USUAL: usize = 64;

/// Minimum number of records that a step of a walk examines, even if it must cross small shards.
const ENOUGH: usize = 256;

type ByKey<T> = IndexMap<Bytes<'static>, T, RandomState>;

/// The changes of a batch that is not committed. The maps change only at the commit, and each key
/// once. Otherwise a reader could read an intermediate state of a key and take it for the result.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) is_open: bool,
    /// The future content of the keys that belong to no collection.
    strings: ByKey<Option<Record>>,
    drafts: ByKey<Draft>,
    /// The future content of records of large collections, each with the number of its draft.
    ///
    /// They keep the order of their writes. That puts a clear marker before the members that follow
    /// it, where it is cheapest.
    deferred: ByKey<(usize, Option<Record>)>,
    /// The records of collections that may have to leave the ordered index.
    pub(super) unlisted: Vec<Box<[u8]>>,
    /// The future visible owners, if the batch changes them.
    pub(super) owners: Option<Option<Arc<VisibleOwners>>>,
    /// The future value of `Records::hidden_keys`, if the batch changes it.
    pub(super) hidden_keys: Option<usize>,
}

/// A collection that a batch changes.
struct Draft {
    /// The future record, apart from the deferred changes.
    record: Option<Record>,
    /// True if that is the record of a large collection that readers have too.
    is_public: bool,
    /// True once changes are deferred.
    defers: bool,
}

impl Batch {
    /// The future content of `key`, if the batch keeps it by itself.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Record>> {
        if !self.is_open {
            return None;
        }
        let deferred = || self.deferred.get(key).map(|(_, record)| record);
        self.strings.get(key).or_else(deferred).map(Option::as_ref)
    }

    /// The future record of the collection `key`, if the batch has changed it.
    #[inline]
    pub(super) fn draft(&self, key: &[u8]) -> Option<Option<&Record>> {
        self.drafts.get(key).map(|draft| draft.record.as_ref())
    }

    /// Makes the deferred changes of the drafts that are public, or of the others. Calls `then`
    /// with the results before it releases the locks, and returns them with their drafts' numbers.
    fn apply(
        &self,
        is_public: bool,
        cleared: &mut Cleared,
        then: impl FnOnce(&[(usize, Changed)]),
    ) -> Vec<(usize, Changed)> {
        let chosen = self
            .drafts
            .values()
            .enumerate()
            .filter(|(_, it)| it.defers && it.is_public == is_public);
        let records = chosen.filter_map(|(number, draft)| Some((number, draft.record.as_ref()?)));
        let mut locks: Vec<_> = records
            .filter_map(|(number, record)| Some((number, record, Slot::of(record)?.change())))
            .collect();
        for (key, (number, after)) in self.deferred.iter() {
            let Ok(at) = locks.binary_search_by_key(number, |(number, ..)| *number) else {
                continue;
            };
            let part = PartKey::parse(key).expect("only records of collections are deferred");
            let events: &[EntryRef<'_>] = match after.as_ref().map_or(&[][..], Record::events) {
                [only] => &[only.entry()],
                all => &all.iter().map(Record::entry).collect::<Vec<_>>(),
            };
            locks[at].2.replace(part, &mut { Gone::ALL }, events, cleared);
        }
        let changed: Vec<_> =
            locks.iter_mut().map(|(number, record, lock)| (*number, lock.finish(record))).collect();
        then(&changed);
        changed
    }

    /// Ends the batch, and keeps a little room for the next one.
    fn clear(&mut self) {
        if self.strings.len().max(self.drafts.len()).max(self.deferred.len()) > USUAL {
            *self = Batch::default();
        }
        self.strings.clear();
        self.drafts.clear();
        self.deferred.clear();
    }
}

impl ConcurrentStore {
    /// Does [`Store::exchange`](tombolo_core::Store::exchange) for a key that belongs to no
    /// collection.
    pub(super) fn replace_in_batch(
        &mut self,
        key: &[u8],
        gone: &mut Gone<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        match self.batch.strings.entry(Bytes::copied(key)) {
            Entry::Occupied(mut held) => {
                held.insert(Record::replaced(key, held.get().as_ref(), gone, new));
            }
            Entry::Vacant(place) => {
                let entry = self.writer.get(key);
                let old = entry.as_deref().and_then(Record::string);
                place.insert(Record::replaced(key, old, gone, new));
            }
        }
    }

    /// Does the same for the record `part`, whose key is `key`.
    pub(super) fn replace_part_in_batch(
        &mut self,
        key: &[u8],
        part: PartKey<'_>,
        gone: &mut Gone<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        let Batch { drafts, deferred, .. } = &mut self.batch;
        let number = drafts.get_index_of(part.key).unwrap_or_else(|| {
            let record = self.writer.get(part.key).and_then(|entry| entry.collection().cloned());
            let is_public = record.as_ref().and_then(Slot::of).is_some();
            drafts
                .insert_full(
                    Bytes::copied(part.key),
                    Draft { record, is_public, defers: is_public },
                )
                .0
        });
        let draft = &mut drafts[number];
        if draft.record.as_ref().and_then(Slot::of).is_none() {
            match collections::edit_small(&mut draft.record, part, gone, new) {
                Ok(()) => return,
                Err(_) => draft.record = Some(Slot::copy(part.key, draft.record.as_ref())),
            }
        }
        let record = draft.record.as_ref().expect("a large collection has a record");
        // A marker takes effect at the commit, in a new collection as in one that readers have.
        draft.defers |= part.role == Role::Cleared;
        if !draft.defers {
            let mut changing = Slot::of(record).expect("it is large").change();
            changing.replace(part, gone, new.as_slice(), &mut self.cleared);
            return;
        }
        match deferred.entry(Bytes::copied(key)) {
            Entry::Occupied(mut held) => {
                held.insert((number, Record::replaced(key, held.get().1.as_ref(), gone, new)));
            }
            Entry::Vacant(place) => {
                let mut after = new.map(|new| Record::new(key, new));
                collections::events(record, part, &mut |event| {
                    if !gone.takes(event) {
                        let none = &mut Gone::These(&[]);
                        after = Record::replaced(key, after.as_ref(), none, Some(event));
                    }
                });
                place.insert((number, after));
            }
        }
    }

    /// Does [`Store::commit`](tombolo_core::Store::commit).
    pub(super) fn commit_batch(&mut self) {
        if !mem::take(&mut self.batch.is_open) {
            return;
        }
        let mut batch = mem::take(&mut self.batch);
        self.complete_drafts(&mut batch);
        let is_public = |draft: &Draft| draft.is_public;
        let has_one_change =
            batch.strings.is_empty() && batch.drafts.len() == 1 && batch.owners.is_none();
        if has_one_change && !is_public(&batch.drafts[0]) && self.records.bag.is_none() {
            // Replacing a single record is atomic by itself.
            let (key, Draft { record, .. }) = batch.drafts.pop().expect("there is one");
            self.records.count_change(false);
            self.put_collection(&key, |_| record);
            self.records.count_change(false);
        } else {
            self.publish(&mut batch);
        }
        if let Some(count) = batch.hidden_keys.take() {
            self.records.hidden_keys.store(count, Ordering::Relaxed);
        }
        mem::take(&mut batch.unlisted).iter().for_each(|key| self.unlist(key));
        batch.clear();
        self.batch = batch;
    }

    /// Makes the changes that readers need not wait for.
    fn complete_drafts(&mut self, batch: &mut Batch) {
        let is_large = batch.deferred.len() > LARGE;
        let mut has_private = false;
        for (key, draft) in &mut batch.drafts {
            if is_large && mem::take(&mut draft.is_public) {
                draft.record = Some(Slot::copy(key, draft.record.as_ref()));
            }
            draft.defers = draft.record.as_ref().and_then(Slot::of).is_some();
            has_private |= draft.defers && !draft.is_public;
        }
        if !has_private {
            return;
        }
        for (number, changed) in batch.apply(false, &mut self.cleared, |_| ()) {
            self.captures.pin(changed.copied);
            changed.shrunk.into_iter().for_each(|small| batch.drafts[number].record = small);
        }
    }

    /// Shows all changes of `batch` at once.
    fn publish(&mut self, batch: &mut Batch) {
        self.is_committing = true;
        let mut committed: Option<Arc<AtomicBool>> = None;
        let mut pending = |before: Option<&Record>, after: Option<Record>| {
            let is_there = before.is_some() || after.is_some();
            let committed = committed.get_or_insert_default();
            is_there.then(|| Rare::pending(before.cloned(), after, committed))
        };
        for (key, after) in &mut batch.strings {
            self.change(key, |before| Some(Record::rare(key, pending(before, after.take())?)));
        }
        for (key, draft) in batch.drafts.iter_mut().filter(|(_, draft)| !draft.is_public) {
            self.put_collection(key, |before| {
                Some(Record::rare_collection(key, pending(before, draft.record.take())?))
            });
        }
        let mut cleared = mem::take(&mut self.cleared);
        let owners = batch.owners.take();
        let bag = self.records.bag.as_ref().map(BagIndex::lock_for_change);
        // Readers of the large collections wait for their locks until after the commit.
        let changed = batch.apply(true, &mut cleared, |changed| {
            for (number, Changed { standings, .. }) in changed {
                let (key, _) = batch.drafts.get_index(*number).expect("it is a draft");
                self.account_in_place(key, *standings);
            }
            self.records.commits.fetch_add(1, Ordering::Release);
            if let Some(owners) = owners {
                self.records.lens.show_owners(owners);
            }
            // This one atomic store makes all other changes of the batch visible at once.
            committed.inspect(|committed| committed.store(true, Ordering::Release));
            self.records.commits.fetch_add(1, Ordering::Release);
        });
        // The lock is released before a replaced index is freed.
        drop(
            bag.and_then(|mut bag| {
                mem::take(&mut self.bag_changes).apply(&mut bag, &*self.records)
            }),
        );
        self.cleared = cleared;
        for key in batch.strings.keys() {
            self.change(key, |record| record.and_then(Record::settled));
        }
        for (key, _) in batch.drafts.iter().filter(|(_, draft)| !draft.is_public) {
            self.put_collection(key, |record| record.and_then(Record::settled));
        }
        for (number, changed) in changed {
            self.end_change(batch.drafts.get_index(number).expect("it is a draft").0, changed);
        }
        self.is_committing = false;
    }

    /// Does [`Store::walk`](tombolo_core::Store::walk).
    pub(super) fn walk_step(
        &self,
        from: &Cursor,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<Cursor> {
        let mut looked_at = 0;
        let mut next = Some(from.clone());
        while let Some(at) = next.take_if(|_| looked_at < ENOUGH) {
            next = self.walk_entries(&at, &mut looked_at, see);
        }
        // No walk spans the commit of a batch, so its changes may be visited at any position.
        let is_passed = |key: &[u8]| {
            let place = walk::place(self.records.map.position(key));
            place >= from.place && next.as_ref().is_none_or(|next| place < next.place)
        };
        self.walk_batch(is_passed, see);
        next
    }

    /// Visits some entries of the map, without the strings and collections that the batch changes.
    fn walk_entries(
        &self,
        from: &Cursor,
        looked_at: &mut usize,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<Cursor> {
        let step = self.writer.step(walk::position(from.place)?);
        let entries: Vec<_> = step.items.map(|(_, entry)| entry).collect();
        // Without collections the step is short enough as a whole, and so needs no sorting.
        if from.after.is_none() && !entries.iter().any(|entry| entry.is_collection()) {
            *looked_at += entries.len();
            entries.iter().for_each(|entry| self.walk_string(entry, see));
            return step.next.and_then(walk::next_place).map(Cursor::at);
        }
        walk::resume(&self.records.map, from, |entry, after| {
            if after.is_none() && entry.string().is_some() {
                *looked_at += 1;
                self.walk_string(entry, see);
            }
            let found = entry.collection().filter(|it| !self.batch.drafts.contains_key(it.key()));
            let last = Stored::of(found).walk(Parts::All, after, |key, events| {
                events.iter().for_each(|event| see(key, event.entry()));
                *looked_at += 1;
                let stops = *looked_at >= ENOUGH && !self.batch.is_open;
                if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if *looked_at < ENOUGH { ControlFlow::Continue(()) } else { ControlFlow::Break(last) }
        })
    }

    /// Visits the string of a key entry, unless the batch changes it.
    fn walk_string(&self, entry: &Record, see: &mut dyn FnMut(&[u8], EntryRef<'_>)) {
        let key = entry.key();
        let string = entry.string().filter(|_| !self.batch.strings.contains_key(key));
        string.into_iter().flat_map(Record::events).for_each(|event| see(key, event.entry()));
    }

    /// Visits the future content of the batch's keys for which `is_passed` returns true.
    fn walk_batch(
        &self,
        is_passed: impl Fn(&[u8]) -> bool,
        see: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) {
        for (key, record) in self.batch.strings.iter().filter(|(key, _)| is_passed(key)) {
            record.iter().flat_map(Record::events).for_each(|event| see(key, event.entry()));
        }
        for draft in self.batch.drafts.iter().filter(|(key, _)| is_passed(key)).map(|(_, it)| it) {
            Stored::of(draft.record.as_ref()).walk(Parts::All, None, |key, events| {
                if !self.batch.deferred.contains_key(key) {
                    events.iter().for_each(|event| see(key, event.entry()));
                }
                ControlFlow::Continue(())
            });
        }
        for (key, (_, record)) in &self.batch.deferred {
            if PartKey::parse(key).is_some_and(|part| is_passed(part.key)) {
                record.iter().flat_map(Record::events).for_each(|event| see(key, event.entry()));
            }
        }
    }
}
