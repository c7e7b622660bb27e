//! The peers that do not count for the choice of a cache's leader yet (rule 12).
//!
//! A common leader executes nothing until it has the writes of all that follow it. After a long
//! split that takes as long as the merge, and a cache must go on taking writes. So its islands keep
//! their leaders until both ends of a link have merged.

use super::leadership::Leadership;
use super::replication::Replicated;
use crate::clock::VersionVector;
use crate::id::Incarnation;
use crate::store::Store;
use crate::table::Table;
use alloc::collections::{BTreeMap, BTreeSet};

/// The progress of each peer towards a common leader.
#[derive(Default, Debug)]
pub(super) struct Strangers {
    /// The peers that do not count.
    waiting: BTreeMap<Incarnation, Stranger>,
    /// The peers that count.
    known: BTreeSet<Incarnation>,
}

#[derive(Default, Debug)]
struct Stranger {
    stage: Stage,
    /// True once a leader need not wait for the peer.
    is_passed: bool,
}

#[derive(Default, PartialEq, Debug)]
enum Stage {
    /// The first sync with the peer is not complete.
    #[default]
    Merging,
    /// This node's leader may lack these writes, and would stop to fetch them.
    Merged(VersionVector),
    /// The peer is told this node's route, and has yet to announce its own.
    Introduced,
}

impl Strangers {
    /// The peers that count.
    pub(super) fn known(&self) -> &BTreeSet<Incarnation> {
        &self.known
    }

    /// The peers that do not count.
    pub(super) fn waiting(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.waiting.keys().copied()
    }

    /// Returns the peers that are told this node's route.
    pub(super) fn listeners(&self) -> BTreeSet<Incarnation> {
        let introduced = self.waiting.iter().filter(|(_, it)| it.stage == Stage::Introduced);
        introduced.map(|(peer, _)| peer).chain(&self.known).copied().collect()
    }

    /// The peers that do not count, and that a leader waits for.
    pub(super) fn awaited(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.waiting.iter().filter(|(_, stranger)| !stranger.is_passed).map(|(peer, _)| *peer)
    }

    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.waiting.remove(&peer);
        self.known.remove(&peer);
    }

    /// Takes up `peer`, unless that was done before. It counts at once unless it `is_strange`.
    pub(super) fn meet(&mut self, peer: Incarnation, is_strange: bool) {
        if !is_strange {
            self.waiting.remove(&peer);
            self.known.insert(peer);
        } else if !self.known.contains(&peer) {
            self.waiting.entry(peer).or_default();
        }
    }

    /// Moves each peer on as far as the syncs, the reports and the announcements allow.
    pub(super) fn advance<S: Store>(
        &mut self,
        table: &Table<S>,
        replicated: &Replicated,
        leadership: &Leadership,
    ) {
        let leader = leadership.following().route.as_ref().map(|route| route.path[0]);
        let is_with_leader = |writes: &VersionVector| {
            let other = leader.filter(|leader| *leader != table.me());
            other.is_none_or(|it| table.reported(it).is_some_and(|(seen, _)| seen.includes(writes)))
        };
        self.waiting.retain(|&peer, Stranger { stage, is_passed }| {
            // The islands do not fit together, so the merge is long, and drops keys anyway.
            *is_passed = *is_passed || table.is_surveying(peer) && table.has_unseen_by(peer);
            if *stage == Stage::Merging && replicated.is_synced_with(peer) {
                *stage = Stage::Merged(table.seen());
            }
            if matches!(stage, Stage::Merged(writes) if is_with_leader(writes)) {
                *stage = Stage::Introduced;
                // The announcement precedes the end of the response, for which the peer waits.
                *is_passed |= table.is_answering(peer);
            }
            // A copy that is not open has had no leader.
            let counts = leadership.has_heard(peer)
                && (*stage == Stage::Introduced || !leadership.is_ready(peer));
            self.known.extend(counts.then_some(peer));
            !counts
        });
    }
}
