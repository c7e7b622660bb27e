//! Records which keys were used recently, so that this node can report them to its peers.
//!
//! LRU and LFU eviction need to know how much each key is used. Every record has a small counter
//! for that, its [`LfuCounter`]. But each node sees only the reads of its own clients. If clients
//! read `x` only on node B, the leader A would consider `x` unused and evict it.
//!
//! So readers also note each use in [`RecentUses`], a fixed-size table of key hashes. The node
//! periodically takes the table's content and sends it to its peers, which add the uses to their
//! own counters.
//!
//! The table is lossy on purpose: it has no lock, and drops a use if the key's bucket is full. A
//! lost use only makes eviction slightly less accurate.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use tombolo_data::LfuCounter;

/// Maximum number of keys in [`RecentUses`]. The uses of further keys are dropped.
const SLOTS: usize = 8_192;

/// Number of slots in a bucket, which fills one cache line. A key may use any slot of its bucket.
const BUCKET: usize = 8;

/// The bits of a slot that contain the LFU counter. The other bits are those of the key's hash.
pub(crate) const USAGE_MASK: u64 = (1 << LfuCounter::BITS) - 1;

/// The hashes of the recently used keys, each with a count of its uses. Readers update the table
/// without a lock, so concurrent uses may overwrite each other.
#[derive(Default)]
pub(crate) struct RecentUses {
    /// True if the table's eviction policy needs the uses of keys.
    pub(crate) is_on: AtomicBool,
    /// Allocated when the first use is noted. A free slot holds 0.
    buckets: OnceLock<Box<[Bucket]>>,
    /// True if a use was noted since the last call of [`RecentUses::take`].
    has_new_uses: AtomicBool,
    /// A callback for the first use of a key after each [`RecentUses::take`]. It runs on the thread
    /// of the reader that sets `has_new_uses`.
    pub(crate) on_first_use: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
#[repr(align(64))]
struct Bucket([AtomicU64; BUCKET]);

impl RecentUses {
    /// Returns the content of all occupied slots, and empties the table.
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
        let noted = name | u64::from(used_again(LfuCounter::from_bits(current as u8)).bits());
        // The counter of a hot key rarely changes. Skipping the store lets all readers keep the
        // cache line in the shared state.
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

/// Resets this thread's random generator, so that a simulation is reproducible.
pub(crate) fn reset_random() {
    RANDOM_STATE.set(RANDOM_SEED);
}

/// Returns a pseudo-random number for the probabilistic increment of an LFU counter. A fixed
/// pattern, such as every second use, could miss all uses of a key in a periodic workload.
pub(crate) fn next_random() -> u32 {
    // The generator "xorshift32" of George Marsaglia.
    let mut next = RANDOM_STATE.get();
    next ^= next << 13;
    next ^= next >> 17;
    next ^= next << 5;
    RANDOM_STATE.set(next);
    next
}

/// Returns the LFU counter after one more use. As in Redis, a high counter grows only with a low
/// probability.
pub(crate) fn used_again(usage: LfuCounter) -> LfuCounter {
    usage.plus(LfuCounter::ONCE, next_random())
}
