//! The keys under which something was put recently. A leader checks watched keys against them.

use std::collections::{BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// Number of arrivals that are remembered, in 256 KiB. They must cover the time that a request
/// takes from its asker to its execution.
const MAX_RECENT_ARRIVALS: usize = 16_384;

/// The latest [arrivals](crate::Subject::arrival) among the writes of this node.
#[derive(Default)]
pub(crate) struct RecentArrivals {
    /// Sequence number and hash of the key, the oldest first.
    arrivals: VecDeque<(u64, u64)>,
    /// The sequence number up to which arrivals may be missing.
    forgotten: u64,
}

impl RecentArrivals {
    /// Notes an arrival under `key` by the write `seq`.
    #[inline]
    pub(crate) fn note(&mut self, key: &[u8], seq: u64) {
        debug_assert!(self.arrivals.back().is_none_or(|(last, _)| *last < seq), "in order");
        let hash = xxh3_64(key);
        // A later arrival under the same key stands for the earlier one.
        if let Some(last) = self.arrivals.back_mut().filter(|(_, known)| *known == hash) {
            last.0 = seq;
            return;
        }
        if self.arrivals.len() == MAX_RECENT_ARRIVALS {
            self.forgotten = self.arrivals.pop_front().map_or(0, |(seq, _)| seq);
        }
        self.arrivals.push_back((seq, hash));
    }

    /// Forgets all arrivals. The next write follows `seq`.
    pub(crate) fn forget(&mut self, seq: u64) {
        *self = RecentArrivals { arrivals: VecDeque::new(), forgotten: seq };
    }

    /// Returns true if it is certain that none of `keys` had an arrival after the write `seq`.
    pub(crate) fn has_none_after<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        seq: u64,
    ) -> bool {
        let hashes: BTreeSet<u64> = keys.map(xxh3_64).collect();
        let mut later = self.arrivals.iter().rev().take_while(|(at, _)| *at > seq);
        seq >= self.forgotten && !later.any(|(_, hash)| hashes.contains(hash))
    }
}
