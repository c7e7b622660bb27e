//! Lets the leader of an ordered table check `WATCH` against the writes of other nodes.
//!
//! Suppose that a client of node B watches `k`, which is missing. Another site sets `k` and deletes
//! it again, and both writes reach leader A before B has seen them. `k` looks unchanged on A, but
//! the transaction must fail.
//!
//! So for each recent write of another node, the leader remembers the key to which the write added
//! a value. A request says up to which dots its requester has checked the watched keys, and the
//! leader checks the later writes with [`RemoteWrites::leaves_unchanged`]. If the leader has
//! forgotten one of those writes, the keys count as changed.

use crate::causality::{Dot, VersionVector};
use crate::id::Incarnation;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// The number of recent writes of other nodes that a leader remembers, in about 1 MiB. It should
/// exceed the number of writes by which a follower lags behind the leader. Otherwise that
/// follower's transactions with `WATCH` fail needlessly.
const MAX_REMOTE_WRITES: usize = 16_384;

/// The keys to which the latest ops and syncs from other nodes have added a value. A leader uses
/// them to check whether a key under `WATCH` has changed.
#[derive(Debug)]
pub struct RemoteWrites {
    /// For each write, the hash of the key to which the write added a value.
    keys: BTreeMap<Dot, u64>,
    /// The dots of `keys`, in the order of their arrival.
    order: VecDeque<Dot>,
    /// The writes that may be missing from `keys`, because they are too old.
    forgotten: VersionVector,
}

impl RemoteWrites {
    /// Starts tracking. `before` are the writes that the table may have applied already, whose keys
    /// are therefore unknown.
    pub fn after(before: VersionVector) -> RemoteWrites {
        RemoteWrites { keys: BTreeMap::new(), order: VecDeque::new(), forgotten: before }
    }

    /// Records that the write `dot` has added a value to `key`.
    pub fn note(&mut self, key: &[u8], dot: Dot) {
        if self.keys.insert(dot, xxh3_64(key)).is_none() {
            self.order.push_back(dot);
        }
        if self.order.len() > MAX_REMOTE_WRITES
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
            self.forgotten.raise(oldest.origin, oldest.seq);
        }
    }

    /// Returns true if it is certain that the writes `after + 1..=last` of `origin` have added
    /// nothing to `keys`. A write that was overwritten before it arrived has added nothing.
    pub fn leaves_unchanged(
        &self,
        keys: &[&[u8]],
        origin: Incarnation,
        after: u64,
        last: u64,
    ) -> bool {
        debug_assert!(after < last, "there is a write");
        let hashes: BTreeSet<u64> = keys.iter().map(|key| xxh3_64(key)).collect();
        let mut gains = self.keys.range(Dot { origin, seq: after + 1 }..=Dot { origin, seq: last });
        self.forgotten.seq_of(origin) <= after && !gains.any(|(_, hash)| hashes.contains(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Incarnation = Incarnation(2);

    #[test]
    fn gains_are_found_in_any_order_until_they_are_forgotten() {
        let mut foreign = RemoteWrites::after([(ORIGIN, 3)].into_iter().collect());
        for (key, seq) in [(b"a", 9), (b"b", 5), (b"b", 6)] {
            foreign.note(key, Dot { origin: ORIGIN, seq });
        }
        let leaves_unchanged =
            |key: &[u8], after, last| foreign.leaves_unchanged(&[key], ORIGIN, after, last);
        assert!(
            !leaves_unchanged(b"a", 8, 9)
                && !leaves_unchanged(b"b", 4, 9)
                && !leaves_unchanged(b"c", 2, 9)
        );
        assert!(
            leaves_unchanged(b"a", 3, 8)
                && leaves_unchanged(b"b", 6, 9)
                && leaves_unchanged(b"c", 3, 9)
        );
        for seq in 1..=MAX_REMOTE_WRITES as u64 {
            foreign.note(&seq.to_le_bytes(), Dot { origin: Incarnation(3), seq });
        }
        assert_eq!(foreign.keys.len(), MAX_REMOTE_WRITES);
        assert!(
            !foreign.leaves_unchanged(&[b"c"], ORIGIN, 8, 10)
                && foreign.leaves_unchanged(&[b"a"], ORIGIN, 9, 10)
        );
    }
}
