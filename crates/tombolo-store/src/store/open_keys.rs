//! The keys that the writer has opened since the last commit.
//!
//! One lookup *opens* a key, and further reads and edits of that key need none. `editing.rs`
//! changes the open keys, and `commit.rs` shows them to readers.
//!
//! A key that was only read is closed when the next one is opened, so only the changed keys and
//! the last one can make their readers wait until the commit.

use crate::collections::OpenCollection;
use crate::record::Record;
use hashbrown::HashTable;
use std::ops::Range;
use std::sync::Arc;
use tombolo_core::VisibleOwners;

/// Number of open keys up to which a search compares them all, which is faster than an index.
const UNINDEXED_KEYS: usize = 8;

/// Number of items for which a list keeps its memory after a commit.
pub(super) const RETAINED_ITEMS: usize = 64;

/// Bytes for which a buffer keeps its memory after a commit.
pub(super) const RETAINED_BYTES: usize = 16 << 10;

/// The open keys, each with a number. The list is empty between two batches.
#[derive(Default)]
pub(super) struct OpenKeyList {
    /// The keys that were changed. The last one may have been read only.
    pub(super) keys: Vec<OpenKey>,
    /// The bytes of these keys.
    pub(super) key_bytes: Vec<u8>,
    /// The numbers of the keys after the first [`UNINDEXED_KEYS`], by their hashes.
    ///
    /// Invariant: the index lacks no such key but `current`.
    index: HashTable<usize>,
    /// The number of the key that was opened last.
    current: usize,
}

/// The content of a key, with the edits so far.
pub(super) struct OpenKey {
    /// The place of the key in [`OpenKeyList::key_bytes`].
    pub(super) bytes: Range<usize>,
    pub(super) hash: u64,
    pub(super) string: Option<Record>,
    pub(super) is_string_changed: bool,
    pub(super) collection: OpenCollection,
    /// Set once the commit has to visit the key's entry a second time.
    pub(super) marker: Option<CommitMarker>,
}

/// The way in which a commit of several keys hides the change of one key until all are ready.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitMarker {
    /// The map has a [pending](Record::pending) entry.
    Pending,
    /// The map has the new string, or the one that is to be removed, and it is busy.
    Busy,
}

/// The changes of a batch that belong to no key, and wait for the commit.
#[derive(Default)]
pub(super) struct TableChanges {
    /// The visible owners, if the batch changes them.
    pub(super) owners: Option<Option<Arc<VisibleOwners>>>,
    /// The value of `TableMemory::hidden_keys`, if the batch changes it.
    pub(super) hidden_keys: Option<usize>,
    /// The records that may have to leave the ordered index.
    pub(super) index_removals: Vec<Box<[u8]>>,
}

/// Appends `piece` to `bytes`, and returns its range there.
#[inline]
pub(super) fn append(bytes: &mut Vec<u8>, piece: &[u8]) -> Range<usize> {
    bytes.extend_from_slice(piece);
    bytes.len() - piece.len()..bytes.len()
}

impl OpenKeyList {
    /// Returns the number of `key`, if that is the key that was opened last.
    #[inline]
    pub(super) fn current(&self, key: &[u8]) -> Option<usize> {
        let open = self.keys.get(self.current)?;
        (self.key_bytes[open.bytes.clone()] == *key).then_some(self.current)
    }

    /// Returns the number of `key`, if that is open and not the [current](Self::current) key.
    #[inline(never)]
    pub(super) fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let OpenKeyList { keys, key_bytes, index, .. } = self;
        let is = |at: &usize| keys[*at].hash == hash && key_bytes[keys[*at].bytes.clone()] == *key;
        (0..keys.len().min(UNINDEXED_KEYS)).find(is).or_else(|| index.find(hash, is).copied())
    }

    /// Leaves the current key, and makes `key` the current one if it is open. Returns its number
    /// then. After `None`, the caller must [push](Self::push) the key.
    #[inline]
    pub(super) fn switch_to(&mut self, hash: u64, key: &[u8]) -> Option<usize> {
        if self.keys.is_empty() {
            return None;
        }
        self.close_unchanged();
        let OpenKeyList { keys, index, .. } = self;
        for number in UNINDEXED_KEYS + index.len()..keys.len() {
            index.insert_unique(keys[number].hash, number, |other| keys[*other].hash);
        }
        self.find(hash, key).inspect(|number| self.current = *number)
    }

    /// Adds `key` without any content, as the current key. Returns its number.
    #[inline]
    pub(super) fn push(&mut self, hash: u64, key: &[u8]) -> usize {
        self.current = self.keys.len();
        self.keys.push(OpenKey {
            bytes: append(&mut self.key_bytes, key),
            hash,
            string: None,
            is_string_changed: false,
            collection: OpenCollection::default(),
            marker: None,
        });
        self.current
    }

    /// Gives the last key back to its readers, if it was only read.
    #[inline]
    pub(super) fn close_unchanged(&mut self) {
        let is_changed = |open: &OpenKey| open.is_string_changed || open.collection.is_edited();
        if self.keys.last().is_some_and(|last| !is_changed(last)) {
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

    /// Forgets the keys after their commit.
    #[inline]
    pub(super) fn clear(&mut self) {
        if self.keys.capacity() > RETAINED_ITEMS || self.key_bytes.capacity() > RETAINED_BYTES {
            return self.free_memory();
        }
        self.keys.clear();
        self.key_bytes.clear();
        self.index.clear();
    }

    #[cold]
    fn free_memory(&mut self) {
        *self = OpenKeyList::default();
    }
}
