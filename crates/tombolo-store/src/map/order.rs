//! The hash function of a map, and the order in which walks meet its items.
//!
//! Both depend only on the seed, and not on the size of the map. So a client can begin a `SCAN` on
//! node A and continue it on node B, if both nodes use the same seed.
//!
//! A *walk* is an iteration over the map, and a key's *position* is its place in the order of a
//! walk. Each shard of the map is divided into 64 *parts*, which are ranges of hashes.

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;
use std::hash::{Hash, Hasher};

/// Every key has a position (its place in the order of a walk) below this number. Scan cursors are
/// derived from positions and are passed between releases, so the number must not change.
pub(crate) const POSITIONS: u64 = 1 << 63;

/// Number of hash bits, after those of the shard, that select one *part* of the shard.
pub(super) const PART_BITS: u32 = 6;

const PARTS: u64 = 1 << PART_BITS;

/// After one part of a shard, a walk continues this many parts further on, modulo [`PARTS`]. The
/// ratio of the two numbers is near the golden ratio, which spreads the visited parts evenly over
/// the shard.
const STRIDE: u64 = 39;

/// The inverse of [`STRIDE`] modulo [`PARTS`].
const INVERSE: u64 = 23;

const _: () = assert!(STRIDE * INVERSE % PARTS == 1);

/// The hash function of a map, and the permutation between hashes and the *positions* of a walk.
///
/// A walk must not meet the hashes in ascending order, because an initial sync or a restore inserts
/// keys into a new map in the order of a walk. The new map is still small, so ascending hashes
/// would all land in its first few groups, and every insert would have to probe them all. A walk
/// therefore jumps between the parts of a shard.
pub(super) struct HashOrder {
    seed: u64,
    shared: SharedSeed,
    /// Number of hash bits below those that select the shard and the part of the shard.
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
