//! The reader's part in eviction: it notes uses, and samples keys.

use crate::map::POSITIONS;
use crate::reader::Reader;
use crate::record::Record;
use crate::uses::{LEVEL, dice, used_again};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use tombolo_core::Millis;
use tombolo_data::{PLACES, Sampled, Usage};

/// Number of positions of a map for each place of a sample.
const WIDTH: u64 = POSITIONS / PLACES;

/// Number of records without a value after which a sample ends early.
const UNSEEN: usize = 4_096;

impl Reader {
    /// Turns the noting of uses on or off.
    pub fn set_notes_use(&self, notes: bool) {
        self.records.uses.is_on.store(notes, Relaxed);
    }

    /// Has `call` called by the first reader that notes a use after [`Reader::take_uses`]. Only the
    /// first function that is given counts.
    pub fn on_use(&self, call: impl Fn() + Send + Sync + 'static) {
        self.records.uses.on_filled.get_or_init(|| Box::new(call));
    }

    /// Notes the use of a string, if uses are noted.
    #[inline]
    pub(crate) fn note_use_of_record(&self, record: Option<&Record>) {
        if self.records.uses.is_on.load(Relaxed)
            && let Some(record) = record
        {
            record.change_usage(used_again);
            self.note_use_of_key(record.key());
        }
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
            self.change_usage(*used, |usage| usage.plus(more, dice()));
        }
    }

    /// Changes the levels of the string and the collection whose key has this hash, apart from its
    /// lowest bits. Returns the highest level before.
    pub(crate) fn change_usage(&self, hash: u64, change: impl Fn(Usage) -> Usage) -> Option<Usage> {
        let records = &self.records;
        let is_meant = |key: &[u8]| records.map.hash(key) | LEVEL == hash | LEVEL;
        let [string, page] = [&records.map, &records.collections.map].map(|map| {
            let pin = map.pin();
            let record = pin.find(hash, |record| is_meant(record.key()))?;
            Some(record.change_usage(&change))
        });
        string.max(page)
    }

    /// Does what [`tombolo_data::Records::sample`] describes.
    pub(crate) fn sample(
        &self,
        places: Range<u64>,
        now: Millis,
        age: &dyn Fn(Usage) -> Usage,
        see: &mut dyn FnMut(Sampled<'_>),
    ) -> u64 {
        let look = self.records.lens.look(|| now).without_asking();
        let first = places.start * WIDTH;
        let mut end = places.end * WIDTH;
        let mut unseen = 0;
        let mut from = first;
        while from < end && self.strings() > 0 {
            let pin = self.records.map.pin();
            let step = pin.step(from);
            for (_, record) in step.items.filter(|(position, _)| *position < end) {
                look.show(record.key(), Some(&record), |entry| {
                    let Some(entry) = entry else { return unseen += 1 };
                    let bytes = record.size();
                    let usage = record.change_usage(age);
                    let written = entry.stamp.millis();
                    see(Sampled {
                        key: record.key(),
                        usage,
                        written,
                        expires: entry.expires,
                        bytes,
                    });
                });
            }
            from = step.next.unwrap_or(end);
            if unseen >= UNSEEN {
                end = end.min(from.next_multiple_of(WIDTH));
            }
        }
        for found in self.records.collections.between(first, end - 1, now) {
            see(found.sampled(age));
        }
        end / WIDTH
    }
}
