//! The state of a direct transaction in the store: its open keys, and its undo journal.
//!
//! `editing.rs` explains how they are used. A key that was only read is closed when the next one is
//! opened, so only changed keys make their readers wait until the commit.

use crate::collections::{Bounds, OpenCollection};
use crate::map::Writer;
use crate::record::Record;
use hashbrown::HashTable;
use std::ops::Range;
use tombolo_core::EntryRef;
use tombolo_data::Arrivals;

/// Number of open keys up to which a search compares them all, which is faster than an index.
const UNINDEXED_KEYS: usize = 8;

/// Number of items for which each list keeps its memory after a transaction.
const KEPT_ITEMS: usize = 64;

/// Bytes for which each buffer keeps its memory after a transaction.
const KEPT_BYTES: usize = 16 << 10;

/// The state of a direct transaction. It is empty between two of them.
#[derive(Default)]
pub(super) struct Edits {
    pub(super) is_open: bool,
    /// The keys that were changed. The last one may have been read only.
    pub(super) keys: Vec<OpenKey>,
    /// The bytes of these keys.
    pub(super) key_bytes: Vec<u8>,
    /// The numbers of the changed keys after the first [`UNINDEXED_KEYS`], by their hashes.
    index: HashTable<usize>,
    /// The number of the key that was opened last.
    current: usize,
    pub(super) journal: Journal,
}

pub(super) struct OpenKey {
    pub(super) bytes: Range<usize>,
    pub(super) hash: u64,
    pub(super) string: Option<Record>,
    pub(super) is_string_changed: bool,
    pub(super) collection: OpenCollection,
}

/// What it takes to undo the edits of a transaction, the oldest first.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) edits: Vec<Undo>,
    /// The saved versions, each with the range of its value.
    pub(super) versions: Vec<(EntryRef<'static>, Option<Range<usize>>)>,
    /// The keys of the edited records, and the values.
    pub(super) bytes: Vec<u8>,
}

/// The journal's entry for one edit.
pub(super) struct Undo {
    /// The number of the open key.
    pub(super) key: usize,
    /// The key of the record. It is empty for a string, which has that of the open key.
    pub(super) record: Range<usize>,
    pub(super) before: Before,
    /// The new value, if the record has one and a client watches any key.
    pub(super) arrived: Option<Range<usize>>,
}

pub(super) enum Before {
    String(Option<Record>),
    /// The versions of a collection's record, and the bounds of the collection if it was large.
    Versions(Range<usize>, Option<Bounds>),
}

/// Appends `piece` to `bytes`, and returns its range there.
#[inline]
pub(super) fn append(bytes: &mut Vec<u8>, piece: &[u8]) -> Range<usize> {
    bytes.extend_from_slice(piece);
    bytes.len() - piece.len()..bytes.len()
}

impl Journal {
    /// Saves the value of `new` for [`Undo::arrived`], if a client watches any key.
    #[inline]
    pub(super) fn save_arrival(
        &mut self,
        arrivals: &Arrivals,
        new: Option<&EntryRef<'_>>,
    ) -> Option<Range<usize>> {
        let watched = new.filter(|_| !arrivals.is_empty())?;
        Some(append(&mut self.bytes, watched.value?))
    }
}

impl OpenKey {
    #[inline]
    fn is_changed(&self) -> bool {
        self.is_string_changed || self.collection.is_edited()
    }
}

impl Edits {
    /// Returns the number of `key` among the open keys, and opens it if it is none of them.
    #[inline]
    pub(super) fn open(&mut self, map: &Writer<Record>, key: &[u8]) -> usize {
        if self.keys.get(self.current).is_none_or(|open| self.key_bytes[open.bytes.clone()] != *key)
        {
            self.current = self.open_other(map, key);
        }
        self.current
    }

    #[inline(never)]
    fn open_other(&mut self, map: &Writer<Record>, key: &[u8]) -> usize {
        let hash = map.hash(key);
        if !self.keys.is_empty() {
            self.close_unchanged();
            if let Some(number) = self.find(hash, key) {
                return number;
            }
        }
        let bytes = append(&mut self.key_bytes, key);
        let collection = OpenCollection::default();
        self.keys.push(OpenKey { bytes, hash, string: None, is_string_changed: false, collection });
        if let Some((open, entry)) = self.keys.last_mut().zip(map.get_hashed(hash, key)) {
            open.string = entry.string().cloned();
            entry.collection().into_iter().for_each(|collection| open.collection.open(collection));
        }
        self.keys.len() - 1
    }

    /// Finds a changed key. Adds the keys to the index that it lacks.
    #[inline(never)]
    fn find(&mut self, hash: u64, key: &[u8]) -> Option<usize> {
        let Edits { keys, key_bytes, index, .. } = self;
        for number in UNINDEXED_KEYS + index.len()..keys.len() {
            index.insert_unique(keys[number].hash, number, |other| keys[*other].hash);
        }
        let is = |at: &usize| keys[*at].hash == hash && key_bytes[keys[*at].bytes.clone()] == *key;
        (0..keys.len().min(UNINDEXED_KEYS)).find(is).or_else(|| index.find(hash, is).copied())
    }

    /// Returns the open key `key`, if there is one.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<&OpenKey> {
        let is = |open: &&OpenKey| self.key_bytes[open.bytes.clone()] == *key;
        self.keys.get(self.current).filter(is).or_else(|| self.keys.iter().find(is))
    }

    /// Gives the last key back to its readers, if it was only read.
    #[inline]
    pub(super) fn close_unchanged(&mut self) {
        if self.keys.last().is_some_and(|last| !last.is_changed()) {
            self.close_last();
        }
    }

    #[inline(never)]
    fn close_last(&mut self) {
        let Some(last) = self.keys.last_mut() else { return };
        last.collection.release_unchanged();
        self.key_bytes.truncate(last.bytes.start);
        self.keys.truncate(self.keys.len() - 1);
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        let Edits { keys, key_bytes, index, journal: Journal { edits, versions, bytes }, .. } =
            self;
        let is_large = edits.capacity().max(versions.capacity()) > KEPT_ITEMS
            || keys.capacity() > KEPT_ITEMS
            || key_bytes.capacity().max(bytes.capacity()) > KEPT_BYTES;
        if is_large {
            return self.free_memory();
        }
        keys.clear();
        key_bytes.clear();
        index.clear();
        edits.clear();
        versions.clear();
        bytes.clear();
    }

    #[cold]
    fn free_memory(&mut self) {
        *self = Edits::default();
    }
}
