//! The uses of keys: their levels, and the latest ones for the other nodes.

use crate::map::MEMBERS;
use crate::reader::Reader;
use crate::record::Record;
use std::cell::Cell;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use tombolo_core::Millis;
use tombolo_data::{PLACES, Sampled, Usage};

/// Number of keys whose uses are kept until they are taken. Further ones are lost.
const SLOTS: usize = 8_192;

/// Number of slots that a key may take: one cache line.
const BUCKET: usize = 8;

/// The bits of a slot that hold the level. The others are those of the key's hash.
const LEVEL: u64 = (1 << Usage::BITS) - 1;

/// Number of positions of a map for each place of a sample.
const POSITIONS: u64 = MEMBERS / PLACES;

/// Number of records without a value after which a sample ends early.
const UNSEEN: usize = 4_096;

/// The keys that were used lately. Readers note them without a lock, so a few uses get lost.
#[derive(Default)]
pub(crate) struct Uses {
    is_on: AtomicBool,
    /// Allocated when the first use is noted. A free slot holds 0.
    buckets: OnceLock<Box<[Bucket]>>,
    /// True if a use was noted since the last ones were taken.
    is_filled: AtomicBool,
    on_filled: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
#[repr(align(64))]
struct Bucket([AtomicU64; BUCKET]);

impl Uses {
    fn note(&self, hash: u64) {
        let new = || (0..SLOTS / BUCKET).map(|_| Bucket::default()).collect();
        let name = hash & !LEVEL;
        // Similar keys share the middle bits of their hashes. Fibonacci hashing spreads them.
        let index = name.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - (SLOTS / BUCKET).ilog2());
        let Bucket(slots) = &self.buckets.get_or_init(new)[index as usize];
        let mut slots = slots.iter().map(|slot| (slot, slot.load(Relaxed)));
        let Some((slot, held)) = slots.find(|(_, held)| *held == 0 || held & !LEVEL == name) else {
            return;
        };
        let noted = name | u64::from(used_again(Usage::from_bits(held as u8)).bits());
        // Mostly nothing is written for a key that is read all the time, so readers share the line.
        if noted != held {
            slot.store(noted, Relaxed);
        }
        if !self.is_filled.load(Relaxed) && !self.is_filled.swap(true, Release) {
            self.on_filled.get().into_iter().for_each(|call| call());
        }
    }
}

/// The level of use of a collection that has no record to keep it in.
pub(crate) struct Level(AtomicU8);

impl Level {
    pub(crate) fn new(usage: Usage) -> Level {
        Level(usage.bits().into())
    }

    /// Changes the level, and returns the one before.
    pub(crate) fn change(&self, change: impl FnOnce(Usage) -> Usage) -> Usage {
        let before = Usage::from_bits(self.0.load(Relaxed));
        let after = change(before);
        if after != before {
            self.0.store(after.bits(), Relaxed);
        }
        before
    }
}

impl Clone for Level {
    fn clone(&self) -> Level {
        Level(self.0.load(Relaxed).into())
    }
}

thread_local! {
    static DICE: Cell<u32> = const { Cell::new(FIRST_THROW) };
}

const FIRST_THROW: u32 = 0x9e37_79b9;

/// Makes the random numbers of this thread begin anew, so that a simulation can be repeated.
pub(crate) fn reset_dice() {
    DICE.set(FIRST_THROW);
}

/// Returns a random number. Anything regular would miss uses that come in a regular order.
fn dice() -> u32 {
    // The generator "xorshift32" of George Marsaglia.
    let mut next = DICE.get();
    next ^= next << 13;
    next ^= next >> 17;
    next ^= next << 5;
    DICE.set(next);
    next
}

/// Returns the level after one more use.
pub(crate) fn used_again(usage: Usage) -> Usage {
    usage.plus(Usage::ONCE, dice())
}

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
        let uses = &self.records.uses;
        uses.is_filled.swap(false, Acquire);
        let slots = uses.buckets.get().into_iter().flatten().flat_map(|Bucket(slots)| slots);
        let taken = slots.filter(|slot| slot.load(Relaxed) != 0).map(|slot| slot.swap(0, Relaxed));
        taken.collect()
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
        let [string, page] = [&records.map, &records.pages].map(|map| {
            let pin = map.pin();
            let record = pin.find(hash, |record| is_meant(record.key()))?;
            Some(record.change_usage(&change))
        });
        let position = records.map.position_of_hash(hash);
        let spread = records.collections.spread_between(position & !LEVEL, position | LEVEL);
        spread.iter().map(|found| found.change_usage(&change)).chain(string).chain(page).max()
    }

    /// Does what [`tombolo_data::Records::sample`] describes.
    pub(crate) fn sample(
        &self,
        places: Range<u64>,
        now: Millis,
        age: &dyn Fn(Usage) -> Usage,
        see: &mut dyn FnMut(Sampled<'_>),
    ) -> u64 {
        let look = self.records.lens.look(|| now);
        let first = places.start * POSITIONS;
        let mut end = places.end * POSITIONS;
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
                end = end.min(from.next_multiple_of(POSITIONS));
            }
        }
        for found in self.records.collections.between(first, end - 1, now) {
            see(found.sampled(age));
        }
        end / POSITIONS
    }
}
