//! The reader's part in eviction: it notes uses, and samples keys.

use crate::collections::Collection;
use crate::map::POSITIONS;
use crate::reader::Reader;
use crate::record::Record;
use crate::records::TableMemory;
use crate::uses::{USAGE_MASK, next_random, used_again};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use tombolo_core::Millis;
use tombolo_data::{PLACES, Sampled, Usage};

/// Number of positions of a map for each place of a sample.
const POSITIONS_PER_BUCKET: u64 = POSITIONS / PLACES;

/// Number of entries without a visible key after which a sample ends early.
const MAX_SKIPPED: usize = 4_096;

impl TableMemory {
    /// Notes the use of a string, if uses are noted.
    #[inline]
    pub(crate) fn note_use_of_string(&self, string: Option<&Record>) {
        if self.uses.is_on.load(Relaxed)
            && let Some(string) = string
        {
            string.change_usage(used_again);
            self.uses.note(self.map.hash(string.key()));
        }
    }
}

impl Reader {
    /// Turns the noting of uses on or off.
    pub fn set_tracks_usage(&self, notes: bool) {
        self.records.uses.is_on.store(notes, Relaxed);
    }

    /// Has `call` called by the first reader that notes a use after [`Reader::take_uses`]. Only the
    /// first function that is given counts.
    pub fn on_use(&self, call: impl Fn() + Send + Sync + 'static) {
        self.records.uses.on_first_use.get_or_init(|| Box::new(call));
    }

    /// Notes the use of a string, if uses are noted.
    #[inline]
    pub(crate) fn note_use_of_record(&self, record: Option<&Record>) {
        self.records.note_use_of_string(record);
    }

    /// Notes the use of a key for the other nodes.
    pub(crate) fn note_use_of_key(&self, key: &[u8]) {
        self.records.uses.note(self.records.map.hash(key));
    }

    /// Returns the uses since the last call, of at most 8,192 keys. Each is the hash of a key, with
    /// a [`Usage`] in place of the lowest bits.
    pub fn take_uses(&self) -> Vec<u64> {
        self.records.uses.take()
    }

    /// Adds uses that [`Reader::take_uses`] has returned for another table with the same seed.
    pub fn add_uses(&self, uses: &[u64]) {
        for used in uses {
            let more = Usage::from_bits(*used as u8);
            self.change_usage(*used, |usage| usage.plus(more, next_random()));
        }
    }

    /// Changes the levels of the string and the collection whose key has this hash, apart from its
    /// lowest bits. Returns the highest level before.
    pub(crate) fn change_usage(&self, hash: u64, change: impl Fn(Usage) -> Usage) -> Option<Usage> {
        let records = &self.records;
        let is_meant = |key: &[u8]| records.map.hash(key) | USAGE_MASK == hash | USAGE_MASK;
        let pin = records.map.pin();
        let entry = pin.find(hash, |entry| is_meant(entry.key()))?;
        let parts = entry.string().into_iter().chain(entry.collection());
        parts.map(|part| part.change_usage(&change)).max()
    }

    /// Does what [`tombolo_data::Records::sample`] describes.
    ///
    /// A busy collection is left out. It is in use, and the caller may be the writer that is
    /// editing it.
    pub(crate) fn sample(
        &self,
        buckets: Range<u64>,
        now: Millis,
        age: &dyn Fn(Usage) -> Usage,
        visit: &mut dyn FnMut(Sampled<'_>),
    ) -> u64 {
        let context = self.records.settings.context(|| now).without_resolver();
        let mut end = buckets.end * POSITIONS_PER_BUCKET;
        let mut skipped = 0;
        let mut from = buckets.start * POSITIONS_PER_BUCKET;
        while from < end && (self.strings() > 0 || !self.collections().is_empty()) {
            let pin = self.records.map.pin();
            let step = pin.step(from);
            for (_, entry) in step.items.filter(|(position, _)| *position < end) {
                let key = entry.key();
                let string = context.with_visible(key, entry.string(), |shown| {
                    let (shown, string) = shown.zip(entry.string())?;
                    let usage = string.change_usage(age);
                    let written = shown.stamp.millis();
                    let bytes = string.size();
                    Some(Sampled { key, usage, written, expires: shown.expires, bytes })
                });
                let shared = entry.collection().and_then(Record::try_share);
                let collection = shared
                    .and_then(|shared| Collection::at(shared, now))
                    .filter(Collection::has_elements);
                skipped += usize::from(string.is_none() && collection.is_none());
                let collection = collection.as_ref().map(|found| found.sampled(age));
                string.into_iter().chain(collection).for_each(&mut *visit);
            }
            from = step.next.unwrap_or(end);
            if skipped >= MAX_SKIPPED {
                end = end.min(from.next_multiple_of(POSITIONS_PER_BUCKET));
            }
        }
        end / POSITIONS_PER_BUCKET
    }
}
