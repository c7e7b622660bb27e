//! The hash function of a map, and the order in which walks meet its items.
//!
//! Both follow from the seed alone. So a walk over one map can go on in another one with the same
//! seed, however many items each of them has.

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;
use std::hash::{Hash, Hasher};

/// Number of positions that keys have. Cursors of scans depend on it, and all releases share them.
pub(crate) const POSITIONS: u64 = 1 << 63;

/// Number of bits of a hash that select a part of a shard.
pub(super) const PART_BITS: u32 = 6;

const PARTS: u64 = 1 << PART_BITS;

/// Distance between two parts of a shard that a walk meets one after the other, near the golden
/// ratio of their number.
const STRIDE: u64 = 39;

/// The inverse of [`STRIDE`] modulo [`PARTS`].
const INVERSE: u64 = 23;

const _: () = assert!(STRIDE * INVERSE % PARTS == 1);

/// The hash function of a map, and the position of each hash in a walk.
///
/// A walk does not meet the hashes in ascending order. A map that is filled in the order of its
/// hashes puts all items into the few groups at its beginning, and then has to search them all for
/// a free slot. Items arrive in the order of a walk when a node joins, or when a backup is
/// restored. So a walk jumps between the parts of a shard.
pub(super) struct HashOrder {
    seed: u64,
    shared: SharedSeed,
    /// Position of the lowest bit of those that select the part of a shard.
    shift: u32,
}

impl HashOrder {
    pub(super) fn new(seed: u64, shard_bits: u32) -> HashOrder {
        let shift = u64::BITS - shard_bits - PART_BITS;
        HashOrder { seed, shared: SharedSeed::from_u64(seed), shift }
    }

    #[inline]
    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, &self.shared);
        key.hash(&mut hasher);
        hasher.finish() >> 1
    }

    /// The position of a hash in a walk.
    pub(super) fn position(&self, hash: u64) -> u64 {
        self.move_part(hash, INVERSE)
    }

    /// The hash at a position of a walk.
    pub(super) fn hash_at(&self, position: u64) -> u64 {
        self.move_part(position, STRIDE)
    }

    fn move_part(&self, bits: u64, factor: u64) -> u64 {
        let part = (bits >> self.shift) % PARTS;
        let moved = (part * factor) % PARTS;
        bits ^ (part ^ moved) << self.shift
    }
}
