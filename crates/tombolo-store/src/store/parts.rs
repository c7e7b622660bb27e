//! The core's questions about collections. The answers include the edits of an open batch.

use super::ConcurrentStore;
use crate::collections::{Collection, CollectionStats};
use crate::map::ItemRef;
use crate::record::Record;
use tombolo_core::{Millis, Store};
use tombolo_data::encoding::{CollectionType, PartKey};
use tombolo_data::{Announcement, Collection as _};

impl ConcurrentStore {
    /// Returns the entry of `key` in the map, if it has a collection. If the key is open, the entry
    /// may be busy, and the caller must not read the collection.
    #[inline]
    pub(super) fn stored_collection(&self, key: &[u8]) -> Option<ItemRef<'_, Record>> {
        self.writer.get(key).filter(|entry| entry.is_collection())
    }

    /// Returns the record of the collection `key`, with the edits so far.
    pub(super) fn current_collection(&self, key: &[u8]) -> Option<Record> {
        match self.opened(key) {
            Some(open) => open.collection.snapshot(),
            None => self.stored_collection(key).as_deref().cloned(),
        }
    }

    /// Does [`Store::note_expiry`] for the collection `key`, and returns the deadline that has
    /// passed. That is the deadline which the table counts, whatever an open batch has written.
    pub(super) fn note_deadline(&self, key: &[u8], now: Millis) -> Option<Millis> {
        let entry = self.stored_collection(key)?;
        let counted = match self.opened(key) {
            Some(open) => open.collection.counted()?,
            None => CollectionStats::of_record(&entry),
        };
        let has_string = entry.string().is_some_and(Record::has_value);
        let current = || Collection::at(self.current_collection(key)?, now);
        self.records.collections.note_expiry(key, counted, has_string, now, current)
    }

    /// Does [`Store::announce_expiry`].
    pub(super) fn announce_fields(
        &self,
        key: &[u8],
        records: &[&[u8]],
        time: Millis,
    ) -> Option<Vec<u8>> {
        let hash = Collection::at(self.current_collection(key)?, time)?;
        let mut fields = records.iter().filter_map(|it| self.field_in(&hash, it, time)).peekable();
        if fields.peek().is_none() {
            return Some(Vec::new());
        }
        // A field outlasts the expiry of some of its records.
        let is_left = |name| {
            hash.of() == Some(CollectionType::Hash)
                && hash.get(name).is_some_and(|field| field.is_visible(time))
        };
        fields.find(|name| !is_left(name))?;
        let mut is_emptied = hash.of().is_none();
        self.entries(key, &mut |string| is_emptied &= !string.is_visible(time));
        Some(Announcement::of_expired_fields(key, is_emptied))
    }

    /// Returns the name of the field to which `record` would count at `time`, but for its expiry.
    /// `None` if that was deleted, or has ended with the lifetime of its `hash`.
    fn field_in<'r>(&self, hash: &Collection, record: &'r [u8], time: Millis) -> Option<&'r [u8]> {
        let part = PartKey::parse(record)?;
        let cutoff = hash.lifetime().map(|ttl_record| ttl_record.cutoff(time));
        let mut counts = false;
        self.entries(record, &mut |entry| {
            counts |= entry.value.is_some_and(|value| !part.is_reset(value))
                && cutoff.is_none_or(|cutoff| cutoff <= entry.original().stamp.millis())
                && !self.is_cleared(record, &entry);
        });
        counts.then(|| part.member_name())
    }
}
