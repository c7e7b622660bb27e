//! Key entries: the items of a table's map. One entry holds all records of one key.
//!
//! Most keys have either a string or a collection, and their entry is simply that one [`Record`].
//! Some keys have both. For example, after `SET hits 10` and `INCR hits`, the key has the string
//! `10` and a collection with one counter shard. The entry is then the record of the collection,
//! which owns a pointer to the record of the string. So one lookup finds everything under a key.
//!
//! # Editing in place
//!
//! Readers follow the map's pointers without a lock, so the writer normally replaces an entry by a
//! new one. For a small collection it can avoid that copy. If no reader has a reference to the
//! record, [`Record::lend`] marks it as *busy*, and gives the writer a handle through which
//! [`Record::resize`] changes the bytes in place. [`Record::end_loan`] clears the mark.
//!
//! A reader takes its reference with [`Record::try_share`], which fails while the record is busy.
//! The reader then looks the key up again, because the writer may have outgrown the record and
//! stored another one. A record that was replaced stays busy for ever, so nobody sees the
//! unfinished edits in it.
//!
//! Invariant: of a collection in the map, readers use only the key, the level of use and the string
//! until `try_share` has succeeded. These never change in place.

use super::{
    BUSY, COLLECTION, Header, OptionalFields, REFERENCES, Record, STRING, USAGE_SHIFT, string_at,
};
use crate::record::Indirect;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

impl Record {
    /// Creates the record of a collection whose content is not in its value: a large collection,
    /// or the pending change of a batch.
    pub(crate) fn indirect_collection(key: &[u8], indirect: Indirect) -> Record {
        let indirect = Some(Box::into_raw(Box::new(indirect)));
        Record::allocate(
            Header::empty(),
            OptionalFields::Collection { indirect, string: None },
            key,
            0,
            |_| (),
        )
    }

    /// Creates an entry that shows `before` to readers until `is_committed` is set, and then
    /// `after`.
    pub(crate) fn pending(
        key: &[u8],
        before: Option<Record>,
        after: Option<Record>,
        is_committed: &Arc<AtomicBool>,
    ) -> Record {
        // A scan of collections passes over the entries that are not marked as one.
        let has_collection = before.iter().chain(&after).any(Record::is_collection);
        let indirect = Indirect::pending(before, after, is_committed);
        if has_collection {
            Record::indirect_collection(key, indirect)
        } else {
            Record::indirect(key, indirect)
        }
    }

    /// Returns the entry that takes the place of a pending one, which shows `self`.
    ///
    /// The pending entry owns `self` until its readers have left. A small collection is copied,
    /// because it could not be [lent](Record::lend) meanwhile, and each commit would renew that.
    pub(crate) fn for_map(&self) -> Record {
        if self.is_collection() && self.as_indirect().is_none() {
            return self.copy_of_collection(self.string().cloned());
        }
        self.clone()
    }

    /// Returns the entry of a key with this string and this collection, or `None` without both.
    /// The collection is copied unless it owns just this string already.
    #[inline]
    pub(crate) fn key_entry(string: Option<Record>, collection: Option<Record>) -> Option<Record> {
        let Some(collection) = collection else { return string };
        if collection.string().map(|owned| owned.0) == string.as_ref().map(|wanted| wanted.0) {
            return Some(collection);
        }
        Some(collection.copy_of_collection(string))
    }

    /// Returns true if this is the record of a collection.
    #[inline]
    pub(crate) fn is_collection(&self) -> bool {
        self.header().flags & COLLECTION != 0
    }

    /// Returns the collection of a key entry.
    #[inline]
    pub(crate) fn collection(&self) -> Option<&Record> {
        self.is_collection().then_some(self)
    }

    /// Returns the bytes of a collection's record, without the pointer to a string. So the bytes
    /// of a key are the sum of those of its parts, and each part can change by itself.
    #[inline]
    pub(crate) fn collection_length(&self) -> usize {
        let flags = self.header().flags;
        self.length() - (super::key_at(flags) - super::key_at(flags & !STRING))
    }

    /// Returns the string of a key entry.
    #[inline]
    pub(crate) fn string(&self) -> Option<&Record> {
        let flags = self.header().flags;
        if flags & COLLECTION == 0 {
            return Some(self);
        }
        // SAFETY: The flag says that a record was written to this aligned place when `self` was
        // created. It stays there until `self` is freed.
        let owned = || unsafe { self.0.cast::<u8>().add(string_at(flags)).cast().as_ref() };
        (flags & STRING != 0).then(owned)
    }

    /// Returns an equal collection in new memory, which owns `string`.
    #[cold]
    pub(crate) fn copy_of_collection(&self, string: Option<Record>) -> Record {
        debug_assert!(self.is_collection());
        let old = self.header();
        let count =
            AtomicU32::new(old.count.load(Ordering::Relaxed) >> USAGE_SHIFT << USAGE_SHIFT | 1);
        let header = Header { version: (*self.anchor()).into(), count, ..Header::empty() };
        let indirect = self.as_indirect().map(|indirect| Box::into_raw(Box::new(indirect.clone())));
        let value = self.value();
        let extra = OptionalFields::Collection { indirect, string };
        Record::allocate(header, extra, self.key(), value.len(), |filler| filler.put(value))
    }

    /// Returns true while the writer is changing the key of this entry. The reader should then
    /// look the key up again.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.header().count.load(Ordering::Acquire) & BUSY != 0
    }

    /// Returns a new reference to the record, or `None` while it [is busy](Record::is_busy).
    #[inline]
    pub(crate) fn try_share(&self) -> Option<Record> {
        let add = |count: u32| {
            assert!(count & REFERENCES <= REFERENCES / 2, "references to a record were leaked");
            (count & BUSY == 0).then_some(count + 1)
        };
        // `Acquire` pairs with the `Release` that ends an edit in place.
        let added = self.header().count.fetch_update(Ordering::Acquire, Ordering::Relaxed, add);
        added.ok().map(|_| Record(self.0))
    }

    /// Lends the map's record to the writer, and marks it as busy. Returns `None` if the record has
    /// another owner than the map.
    ///
    /// The writer must pass the result to [`Record::end_loan`], or else replace the map's entry.
    /// It must not clone the result, and must read the value only through the result.
    #[inline]
    pub(crate) fn lend(&self) -> Option<Record> {
        let lend = |count: u32| (count & (BUSY | REFERENCES) == 1).then_some(count + 1 + BUSY);
        // `Acquire` orders the reads of the owners that have gone before the edits.
        let lent = self.header().count.fetch_update(Ordering::Acquire, Ordering::Relaxed, lend);
        lent.ok().map(|_| Record(self.0))
    }

    /// Ends the loan of [`Record::lend`], and shows the edits to readers.
    #[inline]
    pub(crate) fn end_loan(self) {
        let count = self.header().count.load(Ordering::Relaxed);
        assert!(count & (BUSY | REFERENCES) == BUSY | 2, "a lent record has no other owner");
        // Nobody else can change the references of a lent record. A concurrent use may get lost.
        self.header().count.store(count - 1 - BUSY, Ordering::Release);
        mem::forget(self);
    }

    /// Makes the readers of a string wait, or ends their wait.
    #[inline]
    pub(crate) fn set_busy(&self, is_busy: bool) {
        // Another owner of a busy collection would take it for a loan, and edit it in place.
        assert!(!self.is_collection(), "a collection is busy only while it is lent");
        let count = &self.header().count;
        match is_busy {
            true => count.fetch_or(BUSY, Ordering::Relaxed),
            false => count.fetch_and(!BUSY, Ordering::Release),
        };
    }
}
