//! Changes of the records of collections.

use super::{ConcurrentStore, KeyTotals};
use crate::collections::{Changed, Collection, Standing};
use crate::map::Ref;
use crate::record::{Gone, Record};
use tombolo_core::{EntryRef, Millis, Store};
use tombolo_data::encoding::{CollectionType, PartKey};
use tombolo_data::{Announcement, Collection as _};

impl ConcurrentStore {
    /// Returns the entry of `key` in the map, if it has a collection. Ignores an open batch, and
    /// does not wait for a busy entry.
    #[inline]
    pub(super) fn stored_collection(&self, key: &[u8]) -> Option<Ref<'_, Record>> {
        self.writer.get(key).filter(|entry| entry.is_collection())
    }

    /// Calls `look` with the record of the collection `key`, as an open batch has left it.
    #[inline]
    pub(super) fn with_collection(&self, key: &[u8], look: impl FnOnce(&Record)) {
        match self.batch.draft(key) {
            Some(draft) => _ = draft.map(look),
            None => _ = self.stored_collection(key).as_deref().map(look),
        }
    }

    /// Does [`Store::exchange`](tombolo_core::Store::exchange) for the record `part`, whose key is
    /// `key`.
    #[inline]
    pub(super) fn replace_part(
        &mut self,
        key: &[u8],
        part: PartKey<'_>,
        gone: &mut Gone<'_>,
        new: Option<EntryRef<'_>>,
    ) {
        // A range shows only the keys that readers see, so a key may enter the index early.
        let has_value = new.is_some_and(|new| new.value.is_some());
        self.records.index.iter().filter(|_| has_value).for_each(|index| index.insert(key));
        let may_leave = !has_value && self.records.index.is_some();
        if self.batch.is_open {
            self.batch.unlisted.extend(may_leave.then(|| key.into()));
            return self.replace_part_in_batch(key, part, gone, new);
        }
        self.edit_and_commit(part, gone, new);
        if may_leave {
            self.unlist(key);
        }
    }

    /// Updates the table's totals for a change of the large collection `key` within its slot.
    #[inline]
    pub(super) fn account_in_place(&self, key: &[u8], standings: [Standing; 2]) {
        let entry = self.writer.get(key);
        let string = entry.as_deref().and_then(Record::string);
        let [before, after] = standings.map(|standing| KeyTotals::new(string, Some(standing)));
        self.account(key, before, after);
    }

    /// Does what follows changes of the large collection `key` once its lock is released.
    #[inline]
    pub(super) fn end_change(&mut self, key: &[u8], Changed { copied, shrunk, .. }: Changed) {
        if copied > 0 {
            self.captures.pin(copied);
        }
        // Both records show the same, so readers may find either.
        if let Some(small) = shrunk {
            self.put_collection(key, |_| small);
        }
    }

    /// Replaces the collection of `key` with the result of `change`, and updates the table's
    /// totals. The key keeps its string.
    #[inline]
    pub(super) fn put_collection(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&Record>) -> Option<Record>,
    ) {
        let place = self.writer.place(key);
        let entry = place.get();
        let string = entry.as_deref().and_then(Record::string);
        let old = entry.as_deref().and_then(Record::collection);
        let new = change(old);
        // A pending change counts as its result.
        let [before, after] = Standing::of([old, new.as_ref()].map(|it| it?.events().first()));
        let before = KeyTotals::new(string, old.map(|_| before));
        let after = KeyTotals::new(string, new.as_ref().map(|_| after));
        // The table counts the collection for as long as readers can find it.
        let stays = new.is_some();
        if stays {
            self.records.account(key, before, after);
        }
        match Record::key_entry(string.cloned(), new) {
            Some(entry) => place.put(entry),
            None => place.remove(),
        }
        if !stays {
            self.account(key, before, after);
        }
    }

    /// Does [`Store::announce_expiry`].
    pub(super) fn announce_fields(
        &self,
        key: &[u8],
        records: &[&[u8]],
        time: Millis,
    ) -> Option<Vec<u8>> {
        let mut hash = None;
        self.with_collection(key, |record| hash = Collection::at(record.clone(), time));
        let hash = hash?;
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
        let cutoff = hash.lifetime().map(|lifetime| lifetime.cutoff(time));
        let mut counts = false;
        self.entries(record, &mut |entry| {
            counts |= entry.value.is_some_and(|value| !part.is_reset(value))
                && cutoff.is_none_or(|cutoff| cutoff <= entry.original().stamp.millis())
                && !self.is_cleared(record, &entry);
        });
        counts.then(|| part.member_name())
    }

    /// Takes the record `key` of a collection out of the ordered index, if it has no value.
    pub(super) fn unlist(&self, key: &[u8]) {
        let mut has_value = false;
        self.entries(key, &mut |entry| has_value |= entry.value.is_some());
        self.records.index.iter().filter(|_| !has_value).for_each(|index| index.remove(key));
    }
}
