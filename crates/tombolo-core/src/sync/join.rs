//! The sink that merges a response into the table.

use super::damage;
use super::removals::Dead;
use crate::clock::{Dot, VersionVector};
use crate::content::Content;
use crate::message::{Chunk, ChunkKey};
use crate::progress::Peers;
use crate::store::Store;
use alloc::collections::BTreeMap;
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
pub(super) struct Join {
    /// True if the response also contains records that this table has, to repair damaged ones.
    repairs: bool,
    report: SyncReport,
}

impl Join {
    pub(super) fn new(repairs: bool) -> Join {
        Join { repairs, report: SyncReport::default() }
    }

    pub(super) fn report(&self) -> SyncReport {
        self.report
    }

    /// Merges a chunk. `seen` is what the responder had seen when it read the chunk.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        content: &mut Content<S>,
        chunk: &Chunk,
        seen: &VersionVector,
    ) {
        // Record the requests before the entries: an interrupted sync must leave no write whose
        // request is unknown.
        content.executed_mut().learn_all(&chunk.requests);
        let siblings = content.conflicts().siblings().len();
        let mut replaced: BTreeMap<usize, Vec<Dot>> = BTreeMap::new();
        for (number, dots) in chunk.batches.iter().flat_map(|batch| &batch.keys) {
            replaced.entry(*number as usize).or_default().extend(dots);
        }
        // The keys of a batch must become visible together. Other keys are cheaper to apply one by
        // one.
        let is_batch = !chunk.batches.is_empty();
        if is_batch {
            content.replica_mut().begin();
        }
        for (number, found) in chunk.keys.iter().enumerate() {
            if self.repairs {
                damage::repair(content, found);
            }
            self.report.brought += found.entries.len() as u64;
            let replaced = replaced.get(&number).map_or(&[][..], Vec::as_slice);
            self.report.removed += merge(content, found, replaced, seen);
        }
        if is_batch {
            content.replica_mut().commit();
        }
        content.batches_mut().remember_sent(chunk);
        self.report.conflicts +=
            content.conflicts().siblings().len().saturating_sub(siblings) as u64;
    }

    /// Removes events that are dead at the responder.
    pub(super) fn on_dead<S: Store>(&mut self, content: &mut Content<S>, found: Vec<Dead>) {
        self.report.removed += found.len() as u64;
        for Dead { key, dot, expires } in found {
            remove(content, &key, dot, expires);
        }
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
/// list it as live. Events that batches `replaced` are removed as well. Returns the number of
/// removed events.
fn merge<S: Store>(
    content: &mut Content<S>,
    found: &ChunkKey,
    replaced: &[Dot],
    seen: &VersionVector,
) -> u64 {
    let mut dead = Vec::new();
    let all_known = found.entries.is_empty();
    content.replica().store().entries(&found.key, &mut |entry| {
        let listed = found.lists(entry.dot);
        let gone = seen.covers(entry.dot) && !listed || replaced.contains(&entry.dot);
        // If no new entry arrives for the key, keep its tombstones until they are stable, as at the
        // end of a sync.
        if gone && !(all_known && entry.value.is_none()) {
            dead.push((entry.dot, entry.expires.is_some()));
        }
    });
    let removed = dead.len() as u64;
    if all_known {
        // A batch deleted the key, or this table already has every entry of it. So nothing has to
        // be added in the same step.
        dead.iter().for_each(|(dot, expires)| remove(content, &found.key, *dot, *expires));
    } else {
        // Remove the dead dots together with each new entry, so that readers never find the key
        // empty. Removing a dot twice does no harm.
        let dots: Vec<Dot> = dead.into_iter().map(|(dot, _)| dot).collect();
        for entry in &found.entries {
            content.merge(&found.key, &dots, Some(entry.as_ref()));
        }
    }
    // Ops that the batch replaced may still be in flight, and must not become visible beside the
    // batch.
    for dot in replaced {
        if !content.replica().origins().refuses(*dot) {
            content.replica_mut().remember_removed(*dot);
        }
    }
    removed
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
