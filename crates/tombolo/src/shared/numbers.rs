//! Numbers with increments, as readers see them: one value under the key (`docs/types.md`).

use super::SharedTable;
use crate::clock::now;
use crate::model::record::{RawRecord, record};
use tombolo_core::{EntryRef, Kind};
use tombolo_data::encoding::{CollectionType, PartKey, Role};
use tombolo_store::Kept;

impl SharedTable {
    /// Calls `look` with the entry that readers see of `key`, increments included.
    #[inline]
    pub(crate) fn read<R>(&self, key: &[u8], look: impl FnOnce(Option<EntryRef<'_>>) -> R) -> R {
        if self.records.collections().is_empty() {
            return self.records.read_plain(key, now, look);
        }
        self.read_among_collections(key, look)
    }

    // A separate function keeps the common lookup short, so that the CPU can start the next lookup
    // while it waits for memory.
    #[inline(never)]
    fn read_among_collections<R>(
        &self,
        key: &[u8],
        look: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        match self.records.number(key, now) {
            Some(number) => look(Some(number.entry())),
            None => self.records.read(key, now, look),
        }
    }

    /// Returns the entry that readers see of `key`, increments included.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Kept> {
        self.records.number(key, now).or_else(|| self.records.get(key, now))
    }

    /// Returns the key under which a scan shows a record, and the number if there are increments.
    /// `None` if the record is not shown: its increments are part of a number that is shown
    /// elsewhere.
    pub(crate) fn shown_as<'k>(&self, record: &'k [u8]) -> Option<(&'k [u8], Option<Kept>)> {
        let Some(key) = counted_key(record) else {
            return Some((record, self.records.number(record, now)));
        };
        // A number that was also set has a record of its own. The scan finds that one, too.
        let is_set = self.records.read(key, now, |set| set.is_some());
        let found = self.records.collections().get(key, now)?;
        let first = found.members()?.iter().next()?;
        let is_shown = !is_set && record.ends_with(first.name());
        let number = self.records.number(key, now).filter(|_| is_shown)?;
        Some((key, Some(number)))
    }

    /// Calls `see` with a scanned record in the form used for dumps and backups: a number and its
    /// increments become one record. Members of collections stay as they are stored.
    pub(crate) fn copied(
        &self,
        stored: &[u8],
        found: RawRecord<'_>,
        see: impl FnOnce(&[u8], RawRecord<'_>),
    ) {
        // The objects of a bag are never numbers, whatever their keys look like.
        if self.kind == Kind::Bag {
            return see(stored, found);
        }
        let Some((key, number)) = self.shown_as(stored) else { return };
        let number = number.as_ref().map(Kept::entry);
        see(key, number.as_ref().and_then(record).unwrap_or(found));
    }
}

/// Returns the key of the number whose increments a record holds. `None` for other records.
pub(crate) fn counted_key(record: &[u8]) -> Option<&[u8]> {
    let part = PartKey::parse(record)?;
    (part.role == Role::Member(CollectionType::Counter)).then_some(part.key)
}
