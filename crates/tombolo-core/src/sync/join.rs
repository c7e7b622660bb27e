//! The sink that merges a response into the table.

use super::damage;
use super::removals::Dead;
use crate::clock::{Dot, VersionVector};
use crate::content::Content;
use crate::message::{Chunk, ChunkKey};
use crate::progress::Peers;
use crate::store::Store;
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
        for found in &chunk.keys {
            if self.repairs {
                damage::repair(content, found);
            }
            self.report.brought += found.entries.len() as u64;
            self.report.removed += merge(content, found, seen);
        }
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
