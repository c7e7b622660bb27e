//! The undo journal of a direct transaction.
//!
//! A direct transaction edits its keys at once, and may still fail. So each edit first saves what
//! it replaces. For example, `HSET h f 1 g 2` saves the old version of `f`, and that `g` had none.
//! A rollback writes the saved versions back, the last one first.
//!
//! No other change of the store can fail, so the journal is empty outside of direct transactions.

use super::open_keys::{OpenKeyList, RETAINED_BYTES, RETAINED_ITEMS, append};
use crate::collections::{RangeDeletes, UndoBounds};
use crate::record::{Record, Removal};
use std::collections::BTreeSet;
use std::ops::Range;
use tombolo_core::EntryRef;
use tombolo_data::encoding::{PartKey, Role};

/// What it takes to undo the edits of a transaction, the oldest first.
#[derive(Default)]
pub(super) struct Journal {
    /// The edits, each with the number of its open key.
    edits: Vec<(usize, Undo)>,
    /// The saved versions, each with the range of its value.
    versions: Vec<(EntryRef<'static>, Option<Range<usize>>)>,
    /// The names of the edited records, and the values of the saved versions.
    bytes: Vec<u8>,
}

enum Undo {
    String(Option<Record>),
    Part {
        role: Role,
        name: Range<usize>,
        /// The number of the first saved version. The others follow up to those of the next edit.
        first_version: usize,
        /// The bounds of the collection, if it was large.
        bounds: Option<UndoBounds>,
    },
}

impl Journal {
    /// Returns the number of edits.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.edits.len()
    }

    /// Saves the `string` that an edit has taken from the open key with this number.
    #[inline]
    pub(super) fn save_string(&mut self, key: usize, string: Option<Record>) {
        self.edits.push((key, Undo::String(string)));
    }

    /// Notes an edit of the record `part`, in the open key with this number. The caller must then
    /// pass each version that the record has to [`Journal::save_version`].
    #[inline]
    pub(super) fn begin_part(&mut self, key: usize, part: PartKey<'_>, bounds: Option<UndoBounds>) {
        let name = append(&mut self.bytes, part.name);
        let first_version = self.versions.len();
        self.edits.push((key, Undo::Part { role: part.role, name, first_version, bounds }));
    }

    #[inline]
    pub(super) fn save_version(&mut self, version: &EntryRef<'_>) {
        let value = version.value.map(|value| append(&mut self.bytes, value));
        self.versions.push((EntryRef { value: None, ..*version }, value));
    }

    /// Undoes all edits of the `open` keys but the first `savepoint`.
    pub(super) fn undo(
        &mut self,
        savepoint: usize,
        open: &mut OpenKeyList,
        range_deletes: &mut RangeDeletes,
    ) {
        let Journal { edits, versions, bytes } = self;
        let mut small_keys = BTreeSet::new();
        for (number, undo) in edits.drain(savepoint..).rev() {
            let edited = &mut open.keys[number];
            match undo {
                Undo::String(string) => edited.string = string,
                Undo::Part { role, name, first_version, bounds } => {
                    let key = &open.key_bytes[edited.bytes.clone()];
                    let part = PartKey { role, key, name: &bytes[name.clone()] };
                    let mut restored = versions.drain(first_version..).map(|(version, value)| {
                        EntryRef { value: value.map(|value| &bytes[value]), ..version }
                    });
                    let collection = &mut edited.collection;
                    collection.edit(part, &mut { Removal::ALL }, restored.next(), range_deletes);
                    for sibling in restored {
                        collection.edit(
                            part,
                            &mut Removal::These(&[]),
                            Some(sibling),
                            range_deletes,
                        );
                    }
                    match bounds {
                        Some(bounds) => collection.restore(bounds),
                        None => _ = small_keys.insert(number),
                    }
                    bytes.truncate(name.start);
                }
            }
        }
        small_keys.into_iter().for_each(|number| open.keys[number].collection.restore_small());
    }

    /// Forgets the edits after their commit.
    #[inline]
    pub(super) fn clear(&mut self) {
        let items = self.edits.capacity().max(self.versions.capacity());
        if items > RETAINED_ITEMS || self.bytes.capacity() > RETAINED_BYTES {
            return self.free_memory();
        }
        self.edits.clear();
        self.versions.clear();
        self.bytes.clear();
    }

    #[cold]
    fn free_memory(&mut self) {
        *self = Journal::default();
    }
}
