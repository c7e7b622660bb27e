//! The uses of keys: their levels, and the latest ones for the other nodes.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use tombolo_data::UsageLevel;

/// Number of keys whose uses are kept until they are taken. Further ones are lost.
const SLOTS: usize = 8_192;

/// Number of slots that a key may take: one cache line.
const BUCKET: usize = 8;

/// The bits of a slot that hold the level. The others are those of the key's hash.
pub(crate) const USAGE_MASK: u64 = (1 << UsageLevel::BITS) - 1;

/// The keys that were used lately. Readers note them without a lock, so a few uses get lost.
#[derive(Default)]
pub(crate) struct RecentUses {
    pub(crate) is_on: AtomicBool,
    /// Allocated when the first use is noted. A free slot holds 0.
    buckets: OnceLock<Box<[Bucket]>>,
    /// True if a use was noted since the last ones were taken.
    has_new_uses: AtomicBool,
    pub(crate) on_first_use: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
#[repr(align(64))]
struct Bucket([AtomicU64; BUCKET]);

impl RecentUses {
    /// Returns the slots that are taken, and frees them.
    pub(crate) fn take(&self) -> Vec<u64> {
        self.has_new_uses.swap(false, Acquire);
        let slots = self.buckets.get().into_iter().flatten().flat_map(|Bucket(slots)| slots);
        let taken = slots.filter(|slot| slot.load(Relaxed) != 0).map(|slot| slot.swap(0, Relaxed));
        taken.collect()
    }

    /// Notes a use of the key with this hash.
    pub(crate) fn note(&self, hash: u64) {
        let new = || (0..SLOTS / BUCKET).map(|_| Bucket::default()).collect();
        let name = hash & !USAGE_MASK;
        // Similar keys share the middle bits of their hashes. Fibonacci hashing spreads them.
        let index = name.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - (SLOTS / BUCKET).ilog2());
        let Bucket(slots) = &self.buckets.get_or_init(new)[index as usize];
        let mut slots = slots.iter().map(|slot| (slot, slot.load(Relaxed)));
        let Some((slot, current)) =
            slots.find(|(_, current)| *current == 0 || current & !USAGE_MASK == name)
        else {
            return;
        };
        let noted = name | u64::from(used_again(UsageLevel::from_bits(current as u8)).bits());
        // Mostly nothing is written for a key that is read all the time, so readers share the line.
        if noted != current {
            slot.store(noted, Relaxed);
        }
        if !self.has_new_uses.load(Relaxed) && !self.has_new_uses.swap(true, Release) {
            self.on_first_use.get().into_iter().for_each(|call| call());
        }
    }
}

thread_local! {
    static RANDOM_STATE: Cell<u32> = const { Cell::new(RANDOM_SEED) };
}

const RANDOM_SEED: u32 = 0x9e37_79b9;

/// Makes the random numbers of this thread begin anew, so that a simulation can be repeated.
pub(crate) fn reset_random() {
    RANDOM_STATE.set(RANDOM_SEED);
}

/// Returns a random number. Anything regular would miss uses that come in a regular order.
pub(crate) fn next_random() -> u32 {
    // The generator "xorshift32" of George Marsaglia.
    let mut next = RANDOM_STATE.get();
    next ^= next << 13;
    next ^= next >> 17;
    next ^= next << 5;
    RANDOM_STATE.set(next);
    next
}

/// Returns the level after one more use.
pub(crate) fn used_again(usage: UsageLevel) -> UsageLevel {
    usage.plus(UsageLevel::ONCE, next_random())
}
