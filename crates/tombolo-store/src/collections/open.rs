//! A collection that the writer has opened, to read it and to edit it in place.
//!
//! Opening takes the collection away from readers: a small one (a single block of memory) is marked
//! as *busy*, which makes readers wait, and [lent](Record::lend) to the writer, and a large one is
//! [taken](LargeSlot::take) out of its *slot*, the cell through which the map owns it. Readers of
//! that key wait until [`ClosedCollection::release`]. In between, an edit changes only the bytes of
//! its own row. For example, `INCR c` opens `c`, overwrites a few bytes, and releases `c`, usually
//! without an allocation.
//!
//! A reader that got its snapshot before the opening shares the memory. The first edit then copies
//! whatever is shared.
//!
//! Invariant: a snapshot never changes.
//!
//! Two kinds of clones build on this copying:
//!
//! - A long batch (many changes that readers see at once)
//!   [opens a clone](OpenCollection::open_clone). The map keeps the old collection until the
//!   commit, so no reader waits.
//! - A staged transaction, which runs without the table's lock, edits a [`ClonedCollection`] so
//!   that it can read its own writes. The table never sees that clone.

use super::collection::Collection;
use super::large::{LargeCollection, RangeDeletes, UndoBounds};
use super::small::{self, SmallCollection};
use super::stored::{CollectionStats, LargeEditResult, LargeSlot, stats_of_large};
use super::transfer::{IncomingPage, subkeys_of};
use crate::page::RecordAddress;
use crate::record::{Record, Removal};
use std::any::Any;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis, PageRecords};
use tombolo_data as data;
use tombolo_data::encoding::{RecordRole, Subkey};
use tombolo_data::{Collection as _, KeyClone};

/// The collection under one key, from its opening until the commit. The key may have no collection
/// yet.
#[derive(Default)]
pub(crate) struct OpenCollection {
    /// `None` while the key has no collection. A small collection stays `Some` even if edits have
    /// removed all its rows.
    collection: Option<Collection>,
    /// False if [`Collection::settle`] must work out again what readers see, before the next read.
    /// That is so after the opening, and after an edit that may have changed the collection's type,
    /// its TTL record, or which elements have expired.
    is_settled: bool,
    /// The collection's statistics from before the edits, which the table's counts of keys and
    /// bytes still include. `None` if the key had no collection.
    counted: Option<CollectionStats>,
    is_edited: bool,
    /// True if the collection is large, but its [`LargeSlot`] is not in the map yet, because it is
    /// a clone or has just become large.
    has_new_slot: bool,
}

impl OpenCollection {
    /// Opens the collection of a key's entry in the map. `self` must be the default.
    ///
    /// # Safety
    ///
    /// `entry` may be lent until the collection is released, so the caller must keep the contract
    /// of [`Record::lend`] for it.
    #[inline]
    #[expect(unsafe_code, reason = "passes on the contract of `Record::lend`")]
    pub(crate) unsafe fn open(&mut self, entry: &Record) {
        debug_assert!(self.is_absent() && entry.is_collection());
        let Some(slot) = LargeSlot::of(entry) else {
            // SAFETY: The caller keeps the contract for `entry`. This type never clones the lent
            // handle: `snapshot` copies the record.
            let lent = unsafe { entry.lend() };
            return self.open_small(lent.unwrap_or_else(|| entry.clone()));
        };
        self.open_large(entry, slot);
    }

    #[inline(always)]
    fn open_large(&mut self, entry: &Record, slot: &LargeSlot) {
        let (large, counted) = slot.take();
        self.collection = Some(Collection::unsettled(entry.clone(), Some(large)));
        self.counted = Some(counted);
    }

    #[inline(always)]
    fn open_small(&mut self, record: Record) {
        let small = self.collection.insert(Collection::unsettled(record, None));
        self.counted = Some(CollectionStats::with_ttl_record(small.parts().0, small.ttl_record()));
    }

    /// Opens a reader's snapshot for private edits. The result is never committed.
    fn detached(snapshot: Collection) -> OpenCollection {
        OpenCollection { collection: Some(snapshot), ..OpenCollection::default() }
    }

    /// Allows the next call of [`OpenCollection::view`] to pass a different time.
    fn forget_time(&mut self) {
        self.is_settled = false;
    }

    /// Drops all elements of a [detached](OpenCollection::detached) collection, whose key is `key`.
    pub(super) fn drop_elements(&mut self, key: &[u8]) {
        self.is_settled = false;
        match self.large_mut() {
            Some(large) => large.drop_elements(),
            None => self.enlarge(key).drop_elements(),
        }
    }

    /// Like [`OpenCollection::open`], but edits go to a clone, and readers keep seeing the old
    /// collection. Takes constant time.
    pub(crate) fn open_clone(&mut self, entry: &Record) {
        if LargeSlot::of(entry).is_none() {
            return self.open_small(entry.clone());
        }
        let copy = LargeSlot::copy(entry.key(), Some(entry));
        self.open_large(&copy, LargeSlot::of(&copy).expect("the copy is large"));
        self.has_new_slot = true;
    }

    /// Returns a record with the current content, which further edits do not change. While that
    /// record exists, edits copy the pages that they change.
    pub(crate) fn snapshot(&self) -> Option<Record> {
        let (record, large) = self.parts()?;
        let Some(large) = large else {
            return (!SmallCollection::of(record).is_empty())
                .then(|| record.copy_of_collection(None));
        };
        let copy = LargeSlot::copy(record.key(), Some(record));
        LargeSlot::of(&copy)?
            .put_back(Arc::new(large.clone()), stats_of_large(record.key(), large));
        Some(copy)
    }

    /// Returns the statistics from before the edits. `None` if the key had no collection.
    pub(crate) fn counted(&self) -> Option<CollectionStats> {
        self.counted
    }

    /// Returns true if the key had no collection when it was opened, and has not got one since.
    #[inline]
    pub(crate) fn is_absent(&self) -> bool {
        !self.is_edited && self.collection.is_none()
    }

    /// Returns true once the collection may have changed.
    #[inline]
    pub(crate) fn is_edited(&self) -> bool {
        self.is_edited
    }

    /// Returns the collection with its edits, as it is at `now`. Every call must pass the same
    /// time. Returns `None` if the key has neither elements nor a TTL record.
    #[inline]
    pub(crate) fn view(&mut self, now: Millis) -> Option<&Collection> {
        let collection = self.collection.as_mut()?;
        if !std::mem::replace(&mut self.is_settled, true) {
            collection.settle(now);
        }
        let has_rows = |(record, large): (&Record, Option<_>)| {
            large.is_some() || !SmallCollection::of(record).is_empty()
        };
        Some(&*collection).filter(|it| it.of().is_some() || !it.is_bare() && has_rows(it.parts()))
    }

    #[inline]
    fn parts(&self) -> Option<(&Record, Option<&LargeCollection>)> {
        self.collection.as_ref().map(Collection::parts)
    }

    fn large_mut(&mut self) -> Option<&mut LargeCollection> {
        self.collection.as_mut()?.large_mut()
    }

    /// Returns true if a range tombstone has removed this version of the record `subkey`.
    pub(crate) fn is_cleared(&self, subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
        self.parts().and_then(|(_, large)| large).is_some_and(|it| it.is_cleared(subkey, version))
    }

    /// Passes the versions of the record `subkey` to `visit`.
    pub(crate) fn versions(&self, subkey: Subkey<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        let address = RecordAddress::of(subkey);
        match self.parts() {
            Some((_, Some(large))) => large.versions(&address, visit),
            Some((record, None)) => {
                SmallCollection::of(record).rows(address.kind).versions(&address, visit)
            }
            None => {}
        }
    }

    /// Returns the [`UndoBounds`] of a large collection before an edit that adds `new`, for a
    /// rollback. Returns `None` for a small collection, which has none.
    #[inline]
    pub(crate) fn bounds(&self, new: Option<&EntryRef<'_>>) -> Option<UndoBounds> {
        Some(self.parts()?.1?.bounds(new))
    }

    /// Restores the [`UndoBounds`] from before an edit that was just undone.
    pub(crate) fn restore(&mut self, bounds: UndoBounds) {
        self.large_mut().into_iter().for_each(|large| large.restore(bounds));
    }

    /// Finishes the rollback of edits that began while the collection was small. The edits may have
    /// made the collection large, although it now has only its old rows again.
    ///
    /// A collection with few elements becomes small again. Otherwise a transaction that was rolled
    /// back would leave it ten times as large, and a retry of the transaction could be refused for
    /// lack of memory.
    pub(crate) fn restore_small(&mut self) {
        let Some((record, Some(large))) = self.parts() else { return };
        let Some(mut small) = SmallCollection::of_few_elements(record.key(), large) else {
            return self.large_mut().into_iter().for_each(LargeCollection::recount);
        };
        small.inherit_usage(record);
        self.collection = Some(Collection::unsettled(small, None));
        self.is_settled = false;
    }

    /// Removes the versions `gone` of the record `subkey`, and adds `new`. Creates the collection,
    /// or converts it to a large one, if necessary.
    #[inline]
    pub(crate) fn edit(
        &mut self,
        subkey: Subkey<'_>,
        gone: &mut Removal<'_>,
        new: Option<EntryRef<'_>>,
        range_deletes: &mut RangeDeletes,
    ) {
        self.is_edited = true;
        let edited = match (&mut self.collection, &new) {
            (Some(collection), _) => collection.edit(subkey, gone, new.as_slice(), range_deletes),
            (None, Some(new)) => small::create(subkey, new)
                .map(|record| self.collection = Some(Collection::unsettled(record, None)))
                .map(|()| false),
            (None, None) => Ok(false),
        };
        self.is_settled &= matches!(edited, Ok(true));
        if edited.is_err() {
            self.enlarge(subkey.key).replace(subkey, gone, new.as_slice(), range_deletes);
            self.collection.iter_mut().for_each(Collection::reload_ttl_record);
        }
    }

    /// Adds `page` to the collection as it is, without packing its `records` again. Returns false
    /// if that is impossible, for example because the collection has elements in the page's range,
    /// or because readers must not see one of the records. The caller then adds the records one by
    /// one.
    pub(crate) fn adopt(&mut self, page: &IncomingPage<'_>, records: &PageRecords) -> bool {
        if page.is_entire_key && self.collection.is_some() || !page.is_adoptable(records) {
            return false;
        }
        self.is_settled = false;
        if page.is_entire_key {
            let small = small::adopt(page.key, &page.pages).ok();
            self.collection = small.map(|record| Collection::unsettled(record, None));
            self.is_edited |= self.collection.is_some();
            return self.collection.is_some();
        }
        // A peer's leaf with a few rows is no reason for a tree, which takes more memory than the
        // size estimate of the sync expects. Merged one by one, the rows enlarge the collection
        // only if they must.
        let has_few_rows = page.pages.elements().rows() <= small::MAX_IRREGULAR;
        let is_large = self.large_mut().is_some();
        if has_few_rows && !is_large && !records.are_prebuilt() {
            return false;
        }
        // The page is one leaf of a large collection on the sender, so this collection becomes
        // large too, even if the page is refused.
        self.is_edited = true;
        let large = match self.large_mut() {
            Some(large) => large,
            None => self.enlarge(page.key),
        };
        let is_adopted = large.adopt(&page.pages, subkeys_of(records));
        self.parts().into_iter().for_each(|(record, _)| small::note_write(record));
        is_adopted
    }

    /// Converts the collection to a large one in a new [`LargeSlot`], and returns it for editing.
    #[cold]
    fn enlarge(&mut self, key: &[u8]) -> &mut LargeCollection {
        self.has_new_slot = true;
        let record = LargeSlot::copy(key, self.parts().map(|(record, _)| record));
        let (large, _) = LargeSlot::of(&record).expect("the copy is large").take();
        self.collection = Some(Collection::unsettled(record, Some(large)));
        self.large_mut().expect("the collection is large")
    }

    /// The fast path of a commit. If the edits were made in place and have changed no statistic
    /// except the size, returns the collection's bytes before and after. The caller must then add
    /// the difference to the table's total, and call [`OpenCollection::release_unchanged`].
    ///
    /// After `None`, the caller must [close](OpenCollection::close) the collection instead.
    #[inline]
    pub(crate) fn accept_resizing(&mut self) -> Option<[usize; 2]> {
        let collection = self.collection.as_ref()?;
        let (record, large) = collection.parts();
        let before = self.counted?;
        let after = match large {
            None if record.is_busy() && !SmallCollection::of(record).is_empty() => {
                CollectionStats::with_ttl_record(record, collection.ttl_record())
            }
            Some(large) if !self.has_new_slot && !large.has_copied() => {
                SmallCollection::of_large(record.key(), large).err()?;
                stats_of_large(record.key(), large)
            }
            _ => return None,
        };
        if after != (CollectionStats { bytes: after.bytes, ..before }) {
            return None;
        }
        self.counted = Some(after);
        self.is_edited = false;
        Some([before.bytes, after.bytes])
    }

    /// Ends the edits, and works out what the commit has to do. A large collection that has shrunk
    /// enough becomes small again.
    #[inline]
    pub(crate) fn close(&mut self) -> ClosedCollection {
        let before = self.counted;
        let ttl_record = self.collection.as_ref().and_then(Collection::ttl_record);
        let mut closed = ClosedCollection {
            stats_change: [before, None],
            replacement: None,
            copied: 0,
            loan: None,
        };
        match self.collection.take().map(Collection::into_parts) {
            None => closed.replacement = Some(None),
            Some((small, None)) if SmallCollection::of(&small).is_empty() => {
                closed.replacement = Some(None)
            }
            Some((small, None)) => {
                closed.stats_change[1] = Some(CollectionStats::with_ttl_record(&small, ttl_record));
                match small.is_busy() {
                    true => closed.loan = Some(Loan::Small(small)),
                    false => closed.replacement = Some(Some(small)),
                }
            }
            Some((record, Some(mut large))) => {
                let mut counted = before.unwrap_or_default();
                let LargeEditResult { shrunk, copied } =
                    LargeEditResult::of(&record, &mut large, &mut counted);
                closed.stats_change[1] = match &shrunk {
                    Some(small) => small.as_ref().map(CollectionStats::of_record),
                    None => Some(counted),
                };
                closed.replacement = shrunk.or(self.has_new_slot.then(|| Some(record.clone())));
                closed.copied = copied;
                let loan = Loan::Large(record, large, counted);
                // The collection's `LargeSlot` is new, and readers cannot find it before the map
                // has it. So the collection can go back into the slot at once.
                if self.has_new_slot { loan.end() } else { closed.loan = Some(loan) }
            }
        }
        closed
    }

    /// Lets readers access the collection again. It must be unedited, or
    /// [`OpenCollection::accept_resizing`] must have accepted its edits.
    #[inline]
    pub(crate) fn release_unchanged(&mut self) {
        debug_assert!(!self.is_edited, "the table must count the edits");
        let Some((record, large)) = self.collection.take().map(Collection::into_parts) else {
            return;
        };
        match large.zip(self.counted) {
            Some((large, counted)) => Loan::Large(record, large, counted).end(),
            None if record.is_busy() => record.end_loan(),
            None => {}
        }
    }
}

/// A collection after its last edit, which readers do not see yet.
pub(crate) struct ClosedCollection {
    /// The statistics before and after the edits. `None` stands for a key without a collection.
    pub(crate) stats_change: [Option<CollectionStats>; 2],
    /// The change of the map: `None` to keep the collection's record, `Some(None)` to remove it, or
    /// the new record.
    pub(crate) replacement: Option<Option<Record>>,
    /// The bytes of old pages that the edits have copied, and that readers or snapshots keep
    /// allocated.
    copied: usize,
    /// The collection that readers are waiting for, if it was edited in place.
    loan: Option<Loan>,
}

impl ClosedCollection {
    /// Returns true if readers wait for [`ClosedCollection::release`].
    #[inline]
    pub(crate) fn is_lent(&self) -> bool {
        self.loan.is_some()
    }

    /// Returns the collection's record, from which the caller builds a new entry for the map. This
    /// is needed if the key's string has changed, because an entry's string never changes in place.
    pub(crate) fn take_record(&mut self) -> Option<Record> {
        if let Some(replacement) = self.replacement.take() {
            return replacement;
        }
        match self.loan.take()? {
            // The record that was edited in place stays marked as busy when it leaves the map. So
            // its waiting readers look the key up again, and find the copy.
            Loan::Small(lent) => Some(lent.copy_of_collection(None)),
            Loan::Large(record, large, counted) => {
                self.loan = Some(Loan::Large(record.clone(), large, counted));
                Some(record)
            }
        }
    }

    /// Lets readers see the edits that were made in place. Returns the bytes of old pages that the
    /// edits have copied, and that snapshots keep allocated.
    #[inline]
    pub(crate) fn release(self) -> usize {
        self.loan.into_iter().for_each(Loan::end);
        self.copied
    }
}

/// What the writer has taken away from readers to edit it in place, and must give back to end their
/// wait: the [lent](Record::lend) record of a small collection, or the content of a large
/// collection's [`LargeSlot`].
enum Loan {
    Small(Record),
    Large(Record, Arc<LargeCollection>, CollectionStats),
}

impl Loan {
    #[inline]
    fn end(self) {
        match self {
            Loan::Small(lent) => lent.end_loan(),
            Loan::Large(record, large, counted) => {
                LargeSlot::of(&record).expect("the record is large").put_back(large, counted);
            }
        }
    }
}

/// A private clone of one collection, which a staged transaction edits so that it can read its own
/// writes. The default has no records.
#[derive(Default)]
pub(crate) struct ClonedCollection {
    open: OpenCollection,
    /// The time of the last read. The requests of one Raft entry may read at different times.
    now: Millis,
}

impl ClonedCollection {
    /// Returns a clone of `snapshot`, which a reader of this store must have returned.
    pub(crate) fn of(snapshot: &dyn data::Collection) -> ClonedCollection {
        let snapshot: Option<&Collection> = (snapshot as &dyn Any).downcast_ref();
        let open = OpenCollection::detached(snapshot.expect("the store has made it").clone());
        ClonedCollection { open, now: Millis(0) }
    }
}

impl KeyClone for ClonedCollection {
    fn collection(&mut self, now: Millis) -> Option<&dyn data::Collection> {
        if std::mem::replace(&mut self.now, now) != now {
            self.open.forget_time();
        }
        self.open.view(now).map(|collection| collection as _)
    }

    fn edit(&mut self, subkey: Subkey<'_>, version: Option<EntryRef<'_>>) {
        match (subkey.role, version) {
            (RecordRole::RangeTombstone, Some(_)) => self.open.drop_elements(subkey.key),
            (RecordRole::RangeTombstone, None) => {}
            _ => {
                self.open.edit(subkey, &mut { Removal::ALL }, version, &mut RangeDeletes::default())
            }
        }
    }
}
