//! The sink that merges a response into the table.
//!
//! A piece of a response may hold a part of a transaction. So the pieces of a small response wait,
//! and are merged in one step at its end. Those of a large one are merged as they come, while the
//! table is catching up (rule 16).

use super::damage;
use super::removals::Dead;
use crate::clock::{Dot, VersionVector};
use crate::content::Content;
use crate::message::{Chunk, ChunkKey};
use crate::progress::Peers;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The effect of a sync on the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncReport {
    /// Number of entries received.
    pub brought: u64,
    /// Number of values that were removed here because the peer had seen that they were deleted or
    /// replaced.
    pub removed: u64,
    /// Number of keys that gained siblings through the sync.
    pub conflicts: u64,
}

/// A sync response that is being merged.
#[derive(Default)]
pub(super) struct Join {
    /// True if the response also contains records that this table has, to repair damaged ones.
    repairs: bool,
    report: SyncReport,
    /// All writes that the response may reflect so far.
    horizon: VersionVector,
    /// The pieces that are not merged yet, the oldest first.
    waiting: VecDeque<Waiting>,
    /// Memory of the waiting pieces.
    bytes: usize,
    /// True once the response is complete, and waits for writes that it reflects.
    has_ended: bool,
    /// The time of the first tick after that.
    ended_at: Option<Millis>,
}

/// A piece that waits, with the horizon of the response at its arrival.
struct Waiting {
    piece: Piece,
    horizon: VersionVector,
    bytes: usize,
}

enum Piece {
    /// The keys of a chunk, and what the responder had seen when it read them.
    Keys(Vec<ChunkKey>, VersionVector),
    Dead(Vec<Dead>),
}

impl Join {
    pub(super) fn new(repairs: bool) -> Join {
        Join { repairs, ..Join::default() }
    }

    pub(super) fn report(&self) -> SyncReport {
        self.report
    }

    pub(super) fn horizon(&self) -> &VersionVector {
        &self.horizon
    }

    /// Notes `seen` of the responder at its capture.
    pub(super) fn on_begin(&mut self, seen: &VersionVector) {
        self.horizon.join(seen);
    }

    /// Takes in a chunk. `seen` is what the responder had seen when it read the chunk.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        content: &mut Content<S>,
        chunk: &Chunk,
        seen: VersionVector,
        room: usize,
    ) {
        // Record the requests before the entries: an interrupted sync must leave no write whose
        // request is unknown.
        content.executed_mut().learn_all(&chunk.requests);
        self.horizon.join(&chunk.seen_since);
        self.horizon.join(&chunk.ahead);
        if chunk.keys.is_empty() {
            return;
        }
        if room > 0 {
            let bytes = chunk.keys.iter().map(ChunkKey::size).sum();
            self.keep(Piece::Keys(chunk.keys.clone(), seen), bytes);
            return self.release(content, room);
        }
        // A large sync does not pay for copies of its chunks.
        self.release(content, room);
        content.replica_mut().run_ahead(self.horizon.iter());
        self.merge_keys(content, &chunk.keys, &seen);
    }

    /// Adds a piece with events that are dead at the responder.
    pub(super) fn keep_dead(&mut self, found: Vec<Dead>) {
        if !found.is_empty() {
            let bytes = found.iter().map(|dead| size_of::<Dead>() + dead.key.len()).sum();
            self.keep(Piece::Dead(found), bytes);
        }
    }

    /// Notes that all pieces have arrived. Returns true if the rest is to be merged in one step.
    /// Otherwise only the claim of `seen` is left.
    pub(super) fn on_end<S: Store>(
        &mut self,
        content: &mut Content<S>,
        seen: &VersionVector,
        room: usize,
    ) -> bool {
        self.has_ended = room > 0 && content.replica().is_whole();
        if !self.has_ended {
            // The response lacks values that were deleted during its walk, even without a chunk.
            content.replica_mut().run_ahead(self.horizon.beyond(seen).iter());
        }
        self.has_ended
    }

    /// Makes the table catch up if the complete response has waited for `patience` milliseconds.
    pub(super) fn end_wait<S: Store>(
        &mut self,
        content: &mut Content<S>,
        now: Millis,
        patience: u64,
    ) {
        if self.has_ended && now.since(*self.ended_at.get_or_insert(now)) >= patience {
            content.replica_mut().run_ahead(self.horizon.iter());
        }
    }

    fn keep(&mut self, piece: Piece, of_piece: usize) {
        let bytes = of_piece + 2 * size_of::<Dot>() * self.horizon.len();
        self.bytes += bytes;
        self.waiting.push_back(Waiting { piece, horizon: self.horizon.clone(), bytes });
    }

    /// Merges the pieces that need not wait because `seen` covers their writes, or all pieces if
    /// they take more than `room` bytes.
    pub(super) fn release<S: Store>(&mut self, content: &mut Content<S>, room: usize) {
        let is_large = self.bytes > room;
        while let Some(next) = self.waiting.front()
            && (is_large || content.replica().origins().covers_all(&next.horizon))
            && let Some(Waiting { piece, horizon, bytes }) = self.waiting.pop_front()
        {
            self.bytes -= bytes;
            content.replica_mut().run_ahead(horizon.iter());
            self.merge_piece(content, piece);
        }
    }

    /// Merges the pieces that have waited for the end, in the step that makes the table whole.
    pub(super) fn merge_rest<S: Store>(&mut self, content: &mut Content<S>) {
        while let Some(waiting) = self.waiting.pop_front() {
            self.merge_piece(content, waiting.piece);
        }
    }

    fn merge_piece<S: Store>(&mut self, content: &mut Content<S>, piece: Piece) {
        match piece {
            Piece::Keys(keys, seen) => self.merge_keys(content, &keys, &seen),
            Piece::Dead(found) => {
                for Dead { key, dot, expires } in found {
                    // An earlier piece may have replaced the event.
                    self.report.removed += u64::from(content.replica().origins().is_live(dot));
                    remove(content, &key, dot, expires);
                }
            }
        }
    }

    fn merge_keys<S: Store>(
        &mut self,
        content: &mut Content<S>,
        keys: &[ChunkKey],
        seen: &VersionVector,
    ) {
        let siblings = content.conflicts().siblings().len();
        for found in keys {
            if self.repairs {
                damage::repair(content, found);
            }
            self.report.brought += found.entries.len() as u64;
            self.report.removed += merge(content, found, seen);
        }
        self.report.conflicts +=
            content.conflicts().siblings().len().saturating_sub(siblings) as u64;
    }
}

/// Completes a join: advances this table's `seen` to that of the responder.
pub(super) fn claim<S: Store>(
    content: &mut Content<S>,
    peers: &mut Peers,
    seen: &VersionVector,
    removed_ahead: Vec<Dot>,
) {
    let replica = content.replica_mut();
    for dot in removed_ahead {
        replica.remember_removed(dot);
    }
    // Rule 4d: `seen` moves last, when nothing is left to remove.
    let me = replica.me();
    // Skip this node's own component: only local writes advance it.
    for (origin, seq) in seen.iter().filter(|(origin, _)| *origin != me) {
        replica.claim(origin, seq);
    }
    peers.join_all_arrivals(replica);
}

/// Merges one key of a chunk. An event is removed here if the responder has seen it and does not
/// list it as live. Returns the number of removed events.
fn merge<S: Store>(content: &mut Content<S>, found: &ChunkKey, seen: &VersionVector) -> u64 {
    let mut dead = Vec::new();
    content.replica().store().entries(&found.key, &mut |entry| {
        if seen.covers(entry.dot) && !found.lists(entry.dot) {
            dead.push(entry.dot);
        }
    });
    // Remove the dead dots together with each new entry, so that readers never find the key empty.
    // Removing a dot twice does no harm.
    for entry in &found.entries {
        content.merge(&found.key, &dead, Some(entry.as_ref()));
    }
    dead.len() as u64
}

fn remove<S: Store>(content: &mut Content<S>, key: &[u8], dot: Dot, expires: bool) {
    if expires {
        // The value may have expired at the responder. Expire it here too, so that a tombstone
        // keeps older values from reappearing.
        content.expire(key, dot);
    } else {
        content.merge(key, &[dot], None);
    }
}
