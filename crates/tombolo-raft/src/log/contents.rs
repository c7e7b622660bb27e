//! The in-memory part of the log: an index of all entries, and a cache of the recent ones.
//!
//! An appended entry is in memory only. The writer thread takes it with the next [`Batch`], writes
//! it, and reports its location. From then on, the entry may leave the cache, and is read from its
//! file when needed.
//!
//! Sizes are measured as *weight*: the bytes of an entry's command, plus one sector for its
//! overhead.
//!
//! On disk, each batch is one *frame*, and the frames are appended to files called *segments*; see
//! `files.rs`.
//!
//! Invariant: every entry is in memory, or has a location on disk, or both.

use std::collections::BTreeMap;
use std::ops::Range;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::types::{Entry, LogId, Vote};

/// The size of a disk sector. Each *frame* (one flushed batch of changes) begins at a multiple of
/// this size, so that an interrupted write cannot damage a sector of an earlier frame.
pub(super) const SECTOR: u64 = 512;
/// Maximum size of the entries that are cached in memory, counted as the bytes of their commands
/// plus one `SECTOR` each. Entries that are not written yet may exceed it.
pub(super) const MAX_CACHE_WEIGHT: u64 = 4 << 20;

/// Everything that the log stores besides entries. Each batch that is written to disk has a full
/// copy.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct LogMetadata {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
}

/// The position of an entry on disk, and its checksum.
#[derive(Clone, Copy)]
pub(super) struct EntryLocation {
    pub(super) segment: u64,
    pub(super) at: u64,
    pub(super) len: u64,
    pub(super) checksum: u64,
}

/// The changes since the previous batch. A batch becomes durable entirely or not at all.
pub(super) struct Batch {
    pub(super) metadata: LogMetadata,
    /// The index after the last entry of the log. Entries from here on were truncated.
    pub(super) end: u64,
    pub(super) entries: Vec<Entry>,
    /// The number of the oldest segment (file of the log) that still has an entry which is not
    /// purged. Older segments can be deleted. `None` if no entry on disk is needed.
    pub(super) oldest: Option<u64>,
}

/// An entry from the cache, or the location from which to read it.
pub(super) enum EntrySource {
    Cached(Entry),
    Stored(EntryLocation),
}

impl EntrySource {
    pub(super) fn cached(self) -> Option<Entry> {
        match self {
            EntrySource::Cached(entry) => Some(entry),
            EntrySource::Stored(_) => None,
        }
    }

    pub(super) fn segment(&self) -> Option<u64> {
        match self {
            EntrySource::Cached(_) => None,
            EntrySource::Stored(location) => Some(location.segment),
        }
    }
}

/// One entry in the index.
///
/// Invariant: `location` or `entry` is `Some`.
struct EntrySlot {
    id: LogId,
    weight: u64,
    location: Option<EntryLocation>,
    entry: Option<Box<Entry>>,
}

#[derive(Default)]
pub(super) struct LogContents {
    pub(super) metadata: LogMetadata,
    slots: BTreeMap<u64, EntrySlot>,
    /// The size of all entries, as *weight*: the bytes of their commands, plus one `SECTOR` each.
    pub(super) weight: u64,
    /// The part of `weight` that belongs to entries in memory, whether or not they are also on
    /// disk.
    ///
    /// Invariant: `cached <= weight`.
    pub(super) cached: u64,
    /// No entry before this index is in memory.
    cached_from: u64,
    /// The lowest index that was appended since the last batch was taken.
    unwritten: Option<u64>,
    /// True from taking a batch until it is written.
    is_writing: bool,
}

impl LogContents {
    pub(super) fn last(&self) -> Option<LogId> {
        self.slots.last_key_value().map(|(_, slot)| slot.id).or(self.metadata.purged)
    }

    /// Appends an entry. Any entries from its index on are removed first.
    pub(super) fn append(&mut self, entry: Entry) {
        let id = entry.log_id;
        self.truncate(id.index);
        let weight = match &entry.payload {
            EntryPayload::Normal(command) => SECTOR + command.0.len() as u64,
            _ => SECTOR,
        };
        self.weight += weight;
        self.cached += weight;
        self.cached_from = self.cached_from.min(id.index);
        self.unwritten = Some(self.unwritten.map_or(id.index, |first| first.min(id.index)));
        self.slots.insert(
            id.index,
            EntrySlot { id, weight, location: None, entry: Some(Box::new(entry)) },
        );
    }

    /// Removes the entries from the index `end` on.
    pub(super) fn truncate(&mut self, end: u64) {
        while let Some(last) = self.slots.last_entry().filter(|last| *last.key() >= end) {
            let slot = last.remove();
            self.forget(&slot);
        }
    }

    /// Removes the entries that `metadata.purged` covers.
    pub(super) fn purge(&mut self) {
        let Some(purged) = self.metadata.purged else { return };
        while let Some(first) = self.slots.first_entry().filter(|e| *e.key() <= purged.index) {
            let slot = first.remove();
            self.forget(&slot);
        }
    }

    fn forget(&mut self, slot: &EntrySlot) {
        self.weight -= slot.weight;
        if slot.entry.is_some() {
            self.cached -= slot.weight;
        }
        assert!(self.cached <= self.weight, "the entries in memory are entries of the log");
        assert_eq!(self.weight == 0, self.slots.is_empty(), "every entry is counted once");
    }

    /// Finds the first entries of `range`, up to a total size (weight) of `limit` bytes. Returns
    /// the first entry even if it alone exceeds the limit.
    pub(super) fn find(&self, range: Range<u64>, limit: u64) -> Vec<EntrySource> {
        let mut found = Vec::new();
        let mut weight = 0;
        for (_, slot) in self.slots.range(range.start..range.end.max(range.start)) {
            weight += slot.weight;
            if weight > limit && !found.is_empty() {
                break;
            }
            found.push(match &slot.entry {
                Some(entry) => EntrySource::Cached(Entry::clone(entry)),
                None => EntrySource::Stored(
                    slot.location.expect("only written entries leave the cache"),
                ),
            });
        }
        found
    }

    /// Takes the next batch. The previous one must have been passed to [`LogContents::written`].
    pub(super) fn batch(&mut self) -> Batch {
        assert!(!self.is_writing, "one batch is written at a time");
        self.is_writing = true;
        let unwritten = self.slots.range(self.unwritten.take().unwrap_or(u64::MAX)..);
        let entry = |(_, slot): (_, &EntrySlot)| {
            assert!(slot.location.is_none(), "an entry is written once");
            slot.entry.as_deref().expect("only written entries leave the cache").clone()
        };
        Batch {
            metadata: self.metadata.clone(),
            end: self.last().map_or(0, |last| last.index + 1),
            entries: unwritten.map(entry).collect(),
            oldest: self.slots.values().next().and_then(|slot| Some(slot.location?.segment)),
        }
    }

    /// Records where a batch's entries were written, and drops old entries from the cache.
    pub(super) fn written(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        assert!(self.is_writing, "only a batch that was taken is written");
        self.is_writing = false;
        self.record_locations(batch, locations);
        // The callbacks of the batch are about to report these entries as flushed.
        let mut flushed = self.slots.range(..self.unwritten.unwrap_or(u64::MAX));
        let is_on_disk = flushed.next_back().is_none_or(|(_, last)| last.location.is_some());
        assert!(is_on_disk, "no entry counts as flushed before it is written");
    }

    fn record_locations(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        assert_eq!(batch.entries.len(), locations.len(), "every entry of a batch has a place");
        for (entry, location) in batch.entries.iter().zip(locations) {
            let index = entry.log_id.index;
            // While the batch was being written, a new leader's entry may have replaced the one at
            // this index. The location does not belong to that entry.
            let is_replaced = self.unwritten.is_some_and(|first| first <= index);
            if !is_replaced && let Some(slot) = self.slots.get_mut(&index) {
                slot.location = Some(*location);
            }
        }
        self.shrink_cache(MAX_CACHE_WEIGHT);
    }

    /// Drops the oldest entries from memory until the rest weighs at most `limit`. Entries that are
    /// not on disk yet stay.
    pub(super) fn shrink_cache(&mut self, limit: u64) {
        for (index, slot) in self.slots.range_mut(self.cached_from..) {
            if self.cached <= limit || slot.location.is_none() {
                break;
            }
            if slot.entry.take().is_some() {
                self.cached -= slot.weight;
            }
            self.cached_from = index + 1;
        }
    }

    /// Applies a batch that was read from disk.
    pub(super) fn replay(&mut self, batch: &Batch, locations: &[EntryLocation]) {
        for entry in &batch.entries {
            self.append(entry.clone());
        }
        self.truncate(batch.end);
        self.metadata = batch.metadata.clone();
        self.purge();
        self.unwritten = None;
        self.record_locations(batch, locations);
    }
}
