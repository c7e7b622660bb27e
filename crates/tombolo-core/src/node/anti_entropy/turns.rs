//! The order in which concurrent syncs get their steps.
//!
//! After a heal, node A may owe node B a gigabyte of the table `cache`, and ten keys of `locks`. If
//! A served one table after the other, the clients of `locks` could wait for a minute. So the syncs
//! take turns, and a small sync ends after a few rounds.
//!
//! Plain round robin is not enough for hundreds of large syncs on a slow link. A round would
//! outlast the requester's timeout, and all syncs would start again and again. Every second step
//! therefore goes to the first sync, so that at least one sync always completes.

use crate::id::{Incarnation, TableId};
use alloc::collections::BTreeSet;
use core::ops::RangeInclusive;

/// A sync, by its peer and its table.
type SyncId = (Incarnation, TableId);

/// The position of a round robin over a changing set of syncs.
#[derive(Default, Debug)]
pub(super) struct SyncTurns {
    /// The sync that had the last turn of the round.
    last: Option<SyncId>,
    /// True if the last step was one of the extra steps, which go to the first sync and alternate
    /// with the steps of the round robin.
    has_served_first: bool,
}

impl SyncTurns {
    /// Returns the sync that gets the next step. A sync is eligible if its peer is in the range
    /// `peers`, and `is_ready` is true for its table.
    pub(super) fn next(
        &mut self,
        syncs: &BTreeSet<SyncId>,
        peers: RangeInclusive<Incarnation>,
        is_ready: impl Fn(TableId) -> bool,
    ) -> Option<SyncId> {
        let end = (*peers.end(), TableId(u64::MAX));
        let ready_from = |start| syncs.range(start..=end).copied().filter(|sync| is_ready(sync.1));
        let first = ready_from((*peers.start(), TableId(0))).next()?;
        self.has_served_first = !self.has_served_first;
        if self.has_served_first {
            return Some(first);
        }
        let after = |last: SyncId| ready_from(last).find(|sync| *sync > last.max(first));
        self.last = self.last.and_then(after).or_else(|| after(first));
        self.last.or(Some(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_sync_gets_every_second_step_and_the_others_take_turns() {
        let peer = Incarnation(5);
        let mut syncs: BTreeSet<SyncId> = (1..=4).map(|table| (peer, TableId(table))).collect();
        syncs.extend([(Incarnation(4), TableId(9)), (Incarnation(6), TableId(9))]);
        let mut turns = SyncTurns::default();
        let mut steps = |ready: &[u64]| -> [u64; 8] {
            let is_ready = |table: TableId| ready.contains(&table.0);
            [(); 8].map(|()| turns.next(&syncs, peer..=peer, is_ready).map_or(0, |sync| sync.1.0))
        };
        assert_eq!(steps(&[1, 2, 3, 4, 9]), [1, 2, 1, 3, 1, 4, 1, 2]);
        assert_eq!(steps(&[2, 4]), [2, 4, 2, 4, 2, 4, 2, 4]);
        assert_eq!(steps(&[3]), [3; 8]);
        assert_eq!(steps(&[9]), [0; 8]);
    }
}
