//! The interface through which the core changes the records of one key.
//!
//! The core replicates *records*, and knows each by its encoded key. A store groups them by the
//! key of clients. For example, the field `f` of the hash `h` is one record, and the store keeps it
//! with the other records of `h`. To change the field, the core [opens](crate::Store::open_key)
//! `h`, and names the record by its role (a field) and its name (`f`).

use crate::entry::EntryRef;
use crate::page::{ChunkPage, PageRecords};

/// The key of a record, both encoded and split into its parts.
///
/// Invariant: it equals the result of [`Store::locate`](crate::Store::locate) for `encoded`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordKey<'a> {
    /// The form that ops, syncs and fingerprints use.
    pub encoded: &'a [u8],
    /// The key of clients that the record belongs to.
    pub key: &'a [u8],
    /// The role of the record in the collection under `key`, and its name there. Only the store
    /// knows what a role means. `None` for the string under `key`.
    pub part: Option<(u8, &'a [u8])>,
}

impl<'a> RecordKey<'a> {
    /// Returns the key of a record that belongs to no collection.
    #[inline]
    pub fn string(key: &'a [u8]) -> RecordKey<'a> {
        RecordKey { encoded: key, key, part: None }
    }
}

/// An open key of a store. Every `record` that it gets must belong to that key.
///
/// Outside of a batch, readers see the changes once the cursor is dropped, or earlier.
pub trait KeyCursor {
    /// Calls `visit` for every version of `record`.
    fn versions(&self, record: &RecordKey<'_>, visit: &mut dyn FnMut(EntryRef<'_>));

    /// Removes the versions of `record` that `should_remove` chooses and adds `new`, atomically: readers
    /// see either the old versions or the new ones. `should_remove` gets each version once.
    fn exchange(
        &mut self,
        record: &RecordKey<'_>,
        should_remove: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    );

    /// Adds all `records` at once, by keeping the `page` that they were
    /// [unpacked](crate::Store::unpack_page) from. Returns false, and changes no record, if the
    /// store cannot do that, or may have a version of one of these records already.
    fn adopt(&mut self, _page: &ChunkPage, _records: &PageRecords) -> bool {
        false
    }
}
