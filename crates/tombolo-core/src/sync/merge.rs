//! The sink that merges a response into the table.
//!
//! A piece of a response may hold a part of a transaction. So the pieces of a small response wait,
//! and are merged in one step at its end. Those of a large one are merged as they come, while the
//! table is catching up (rule 16).

use super::estimate::{Growth, SizeEstimate};
use super::removals::{self, DeadVersion, KeyRemovals};
use crate::causality::{Dot, Dots, VersionVector, unite};
use crate::client_lease::LeaseId;
use crate::content::TableContent;
use crate::entry::{Entry, EntryRef};
use crate::id::Incarnation;
use crate::message::{Chunk, ChunkKey, LiveSet, SyncEnd};
use crate::peers::PeerSet;
use crate::replica::{Reclaimer, Replica};
use crate::store::Store;
use crate::store::page::{MalformedPage, PageRecords};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

/// Number of reclaimed leases that one step of a join restores.
const GRANTS_PER_STEP: usize = 64;

const PAGES_ARE_VALID: &str = "pages are validated before they wait";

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
pub(super) struct MergeSink {
    /// True if the response also contains records that this table has, to repair damaged ones.
    repairs: bool,
    /// [`Replica::lease_reclaims`] at the request.
    lease_reclaims: u64,
    /// The reclaimed grants that the response has brought. See [`MergeSink::restore_grants`].
    grants: Vec<(LeaseId, Entry)>,
    /// The dots that the chunks have named as reclaimed.
    pub(super) reclaimed: Dots,
    /// True if a reclaimed member was sent, and is not alive here.
    pub(super) has_refused: bool,
    /// True if an entry was new. Every response brings those again that were removed ahead.
    has_merged: bool,
    report: SyncReport,
    pub(super) growth: Growth,
    /// All writes that the response may reflect so far.
    high_water_mark: VersionVector,
    /// The pieces that are not merged yet, the oldest first.
    waiting: VecDeque<BufferedPiece>,
    /// Memory of the waiting pieces.
    bytes: usize,
    /// The dead clear markers that must keep their members away until `seen` advances (rule 15).
    range_tombstones: Vec<DeadVersion>,
    /// True once the response is complete, and waits for writes that it reflects.
    has_ended: bool,
    /// The time of the first tick after that.
    ended_at: Option<Millis>,
}

/// A piece that waits, with the horizon of the response at its arrival.
struct BufferedPiece {
    piece: ResponsePiece,
    high_water_mark: VersionVector,
    bytes: usize,
}

enum ResponsePiece {
    /// The keys and the valid pages of a chunk, and what the responder had seen when it read them.
    Records(Box<Chunk>, VersionVector),
    Dead(Vec<DeadVersion>),
}

/// The responder's `seen` and the end of its response, once that has arrived.
pub(super) type ResponseEnd<'a> = Option<(&'a VersionVector, &'a SyncEnd)>;

impl MergeSink {
    pub(super) fn new(repairs: bool, lease_reclaims: u64) -> MergeSink {
        MergeSink { repairs, lease_reclaims, ..MergeSink::default() }
    }

    pub(super) fn report(&self) -> SyncReport {
        self.report
    }

    pub(super) fn high_water_mark(&self) -> &VersionVector {
        &self.high_water_mark
    }

    /// Returns the survey that takes the place of this join, and has the pieces that wait.
    pub(super) fn estimate<S: Store>(&self, replica: &Replica<S>) -> SizeEstimate {
        let mut estimate = SizeEstimate::after(
            self.high_water_mark.clone(),
            self.reclaimed.clone(),
            self.has_merged,
        );
        for waiting in &self.waiting {
            if let ResponsePiece::Records(chunk, seen) = &waiting.piece {
                estimate.on_keys(
                    replica,
                    &chunk.without_pages::<S>().expect(PAGES_ARE_VALID).keys,
                    seen,
                );
            }
        }
        estimate
    }

    /// Notes `seen` of the responder at its capture.
    pub(super) fn on_begin(&mut self, seen: &VersionVector) {
        self.high_water_mark.join(seen);
    }

    /// Takes in a chunk. `seen` is what the responder had seen when it read the chunk. After an
    /// error, a part of the chunk may be merged, and the sync must be abandoned.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk: &Chunk,
        seen: VersionVector,
        buffer_bytes: usize,
    ) -> Result<(), MalformedPage> {
        // Record the requests before the entries: an interrupted sync must leave no write whose
        // request is unknown.
        content.executed_mut().learn_all(&chunk.requests);
        self.high_water_mark.join(&chunk.seen_since);
        self.high_water_mark.join(&chunk.ahead);
        unite(&mut self.reclaimed, &chunk.reclaimed);
        if chunk.keys.is_empty() && chunk.pages.is_empty() {
            return Ok(());
        }
        if buffer_bytes > 0 {
            let mut records = PageRecords::default();
            chunk.pages.iter().try_for_each(|page| S::unpack_page(page, &mut records))?;
            let copy =
                Chunk { keys: chunk.keys.clone(), pages: chunk.pages.clone(), ..Chunk::default() };
            self.buffer(ResponsePiece::Records(copy.into(), seen), chunk.size());
            self.release(content, buffer_bytes, None);
            return Ok(());
        }
        // A large sync does not pay for copies of its chunks.
        self.release(content, buffer_bytes, None);
        content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
        self.merge_chunk(content, chunk, &seen)
    }

    /// Adds a piece with events that are dead at the responder.
    pub(super) fn buffer_dead(&mut self, found: Vec<DeadVersion>) {
        if !found.is_empty() {
            let bytes = found.iter().map(|dead| size_of::<DeadVersion>() + dead.key.len()).sum();
            self.buffer(ResponsePiece::Dead(found), bytes);
        }
    }

    /// Notes that all pieces have arrived. Returns true if the rest is to be merged in one step.
    /// Otherwise only the claim of `seen` is left.
    pub(super) fn on_end<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        seen: &VersionVector,
        buffer_bytes: usize,
    ) -> bool {
        self.has_ended = buffer_bytes > 0 && content.replica().is_consistent();
        if !self.has_ended {
            // The response lacks values that were deleted during its walk, even without a chunk.
            content.replica_mut().raise_high_water_mark(self.high_water_mark.beyond(seen).iter());
        }
        self.has_ended
    }

    /// Makes the table catch up if the complete response has waited for `timeout` milliseconds.
    pub(super) fn end_wait<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        now: Millis,
        timeout: u64,
    ) {
        if self.has_ended && now.since(*self.ended_at.get_or_insert(now)) >= timeout {
            content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
        }
    }

    fn buffer(&mut self, piece: ResponsePiece, of_piece: usize) {
        let bytes = of_piece + 2 * size_of::<Dot>() * self.high_water_mark.len();
        self.bytes += bytes;
        self.waiting.push_back(BufferedPiece {
            piece,
            high_water_mark: self.high_water_mark.clone(),
            bytes,
        });
    }

    /// Merges the pieces that need not wait because `seen` covers their writes, or all pieces if
    /// they take more than `buffer_bytes` bytes.
    pub(super) fn release<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        buffer_bytes: usize,
        ended: ResponseEnd<'_>,
    ) {
        let is_large = self.bytes > buffer_bytes;
        while let Some(next) = self.waiting.front()
            && (is_large || content.replica().origins().covers_all(&next.high_water_mark))
            && let Some(BufferedPiece { piece, high_water_mark, bytes }) = self.waiting.pop_front()
        {
            self.bytes -= bytes;
            content.replica_mut().raise_high_water_mark(high_water_mark.iter());
            self.merge_piece(content, piece, ended);
        }
    }

    /// Merges the pieces that have waited for the end, in the step that makes the table whole.
    pub(super) fn merge_rest<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        ended: ResponseEnd<'_>,
    ) {
        while let Some(waiting) = self.waiting.pop_front() {
            self.merge_piece(content, waiting.piece, ended);
        }
        for range_tombstone in core::mem::take(&mut self.range_tombstones) {
            self.merge_dead(content, &range_tombstone, ended);
        }
    }

    fn merge_piece<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        piece: ResponsePiece,
        ended: ResponseEnd<'_>,
    ) {
        match piece {
            ResponsePiece::Records(chunk, seen) => {
                self.merge_chunk(content, &chunk, &seen).expect(PAGES_ARE_VALID)
            }
            ResponsePiece::Dead(found) => {
                for step in removals::by_step::<S>(&found) {
                    if content.replica().awaits_elements(&step[0].key) {
                        self.range_tombstones.extend_from_slice(step);
                        continue;
                    }
                    content.in_one_step(step.len(), |content| {
                        step.iter().for_each(|dead| self.merge_dead(content, dead, ended));
                    });
                }
            }
        }
    }

    fn merge_dead<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        dead: &DeadVersion,
        ended: ResponseEnd<'_>,
    ) {
        let (seen, end) = ended.expect("only the end of a response removes events");
        // An earlier piece may have replaced the event.
        let was_live = content.replica().origins().is_live(dead.dot);
        remove(content, dead, seen, end);
        let is_live = content.replica().origins().is_live(dead.dot);
        self.report.removed += u64::from(was_live && (dead.expires || !is_live));
    }

    fn merge_keys<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        keys: &[ChunkKey],
        seen: &VersionVector,
    ) {
        let siblings = content.conflicts().siblings().len();
        for records in removals::by_key::<S>(keys) {
            if records.last().is_some_and(|last| last.rest_of_key.is_some()) {
                self.merge_small_key(content, records, seen);
            } else {
                self.merge_records(content, records, seen);
            }
        }
        self.report.conflicts +=
            content.conflicts().siblings().len().saturating_sub(siblings) as u64;
    }

    /// Adds the `records` of a small key, and removes what the responder lacks, in one step.
    fn merge_small_key<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        records: &[ChunkKey],
        seen: &VersionVector,
    ) {
        let is_reclaimed = |dot: Dot| dot.is_in(&self.reclaimed);
        let removals = KeyRemovals::find(content.replica(), records, seen, &is_reclaimed);
        let entries: usize = records.iter().map(|chunk_key| chunk_key.entries.len()).sum();
        content.in_one_step(entries + removals.dead().len(), |content| {
            self.merge_records(content, records, seen);
            for dead in removals.dead() {
                // Only the end of the response offers a sync for a value that is kept.
                let replica = content.replica();
                if replica.origins().is_live(dead.dot) && !removals.is_kept(replica, dead, seen) {
                    self.merge_dead(content, dead, Some((seen, removals.end())));
                }
            }
        });
    }

    fn merge_records<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        records: &[ChunkKey],
        seen: &VersionVector,
    ) {
        for chunk_key in records {
            if self.repairs {
                repair(content, chunk_key);
            }
            self.report.brought += chunk_key.entries.len() as u64;
            self.report.removed += self.merge_key(content, chunk_key, seen);
        }
    }

    /// Merges the keys of `chunk`. Then adopts each page, or else merges its records one by one.
    fn merge_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk: &Chunk,
        seen: &VersionVector,
    ) -> Result<(), MalformedPage> {
        self.merge_keys(content, &chunk.keys, seen);
        let mut records = PageRecords::default();
        for page in &chunk.pages {
            S::unpack_page(page, &mut records)?;
            if content.adopt_page(page, &records) {
                self.report.brought += u64::from(page.records);
                self.has_merged = true;
            } else {
                self.merge_keys(content, &ChunkKey::all_of_page(page, &records), seen);
            }
        }
        Ok(())
    }

    /// Merges one key of a chunk. An event is removed here if the responder has seen it, and
    /// neither lists it as live nor has reclaimed it. Returns the number of removed events.
    fn merge_key<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk_key: &ChunkKey,
        seen: &VersionVector,
    ) -> u64 {
        let mut dead = Vec::new();
        content.replica().store().entries(&chunk_key.key, &mut |EntryRef { dot, .. }| {
            if seen.covers(dot) && !chunk_key.lists(dot) && !dot.is_in(&self.reclaimed) {
                dead.push(dot);
            }
        });
        // Remove the dead dots together with each new entry, so that readers never find the key
        // empty. Removing a dot twice does no harm.
        for entry in &chunk_key.entries {
            self.has_merged |= !content.replica().origins().refuses(entry.dot);
            if content.replica().reclaimed().contains(entry.dot) {
                // That is no progress: making room may reclaim the entry again, for ever.
                self.restore(content, &chunk_key.key, entry);
            }
            content.merge(&chunk_key.key, &dead, Some(entry.as_ref()));
        }
        dead.len() as u64
    }

    /// Takes back the reclaimed `entry` of `key`, if it is alive.
    fn restore<S: Store>(&mut self, content: &mut TableContent<S>, key: &[u8], entry: &Entry) {
        match LeaseId::of_entry(&entry.as_ref()) {
            Some(id) if LeaseId::of_grant(key) == Some(id) => self.grants.push((id, entry.clone())),
            Some(id) => content.restore_lease_entry(id, key, entry.as_ref()),
            None => self.has_refused |= !content.restore(key, entry.as_ref()),
        }
    }

    /// Restores some grants if there are too many for the last step, and returns true then. Call
    /// this only after all pieces have arrived.
    ///
    /// A heal may bring back 100,000 leases. Such a response counts as large: no piece waits, and
    /// the table is catching up.
    pub(super) fn restore_surplus_grants<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        seen: &VersionVector,
        end: &SyncEnd,
    ) -> bool {
        if self.grants.len() <= GRANTS_PER_STEP {
            return false;
        }
        self.release(content, 0, Some((seen, end)));
        content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
        self.restore_grants(content, (seen, end), GRANTS_PER_STEP);
        true
    }

    /// Restores the grants of at most `limit` leases that are complete again. All pieces must be
    /// merged. The responder has `seen`.
    ///
    /// The records and terms of a reclaimed lease come back with their chunks, and stay hidden. Had
    /// the grant come back with its chunk too, a broken sync would leave half of a live lease.
    pub(super) fn restore_grants<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        (seen, end): (&VersionVector, &SyncEnd),
        limit: usize,
    ) {
        let rest = self.grants.len().saturating_sub(limit);
        for (id, grant) in self.grants.drain(rest..) {
            let replica = content.replica();
            // The grant may have been deleted, or restored by another sync.
            if !replica.reclaimed().contains(grant.dot) || !replica.is_term_running(id) {
                continue;
            }
            // The response has every record only if the responder had the grant throughout, and
            // if the request named all that this node has reclaimed.
            let had_grant = if seen.covers(grant.dot) {
                !grant.dot.is_in(&end.reclaimed)
            } else {
                // A grant stays beyond a gap for ever if an earlier write of its origin is lost.
                // If the responder reclaims such a grant, a chunk names it instead of the end.
                end.is_live(grant.dot) && !grant.dot.is_in(&self.reclaimed)
            };
            if had_grant && !replica.may_have_reclaimed_since(id, self.lease_reclaims) {
                content.restore_lease_entry(id, &id.records()[0], grant.as_ref());
            } else {
                self.has_refused = true;
            }
        }
    }
}

/// Completes a join: advances this table's `seen` to that of the responder.
pub(super) fn claim<S: Store>(
    content: &mut TableContent<S>,
    peers: &mut PeerSet,
    seen: &VersionVector,
    end: &SyncEnd,
) {
    content.adopt_removals(seen, end);
    let replica = content.replica_mut();
    // Rule 4d: `seen` moves last, when nothing is left to remove.
    let me = replica.me();
    // Skip this node's own component: only local writes advance it.
    for (origin, seq) in seen.iter().filter(|(origin, _)| *origin != me) {
        replica.claim(origin, seq);
    }
    peers.advance_seen_for_all(replica);
}

/// Removes an event that is dead or reclaimed at the responder, which has `seen`.
pub(super) fn remove<S: Store>(
    content: &mut TableContent<S>,
    dead: &DeadVersion,
    seen: &VersionVector,
    end: &SyncEnd,
) {
    let DeadVersion { ref key, dot, expires, .. } = *dead;
    if dot.is_in(&end.reclaimed) {
        content.reclaim(key, dot, content.replica().time(), Reclaimer::Responder(seen, end));
    } else if expires {
        // The value may have expired at the responder. Expire it here too, so that a tombstone
        // keeps older values from reappearing.
        content.expire(key, dot);
    } else {
        content.merge(key, &[dot], None);
    }
}

// MERGED: Repair of damaged records: both nodes have the same write, and its content differs.
//
// The protocol cannot cause such a difference, and checksums guard messages; that leaves faulty
// memory. Both nodes have seen the same writes, so an ordinary sync brings nothing. But the end of
// the response names the origins whose checksum differs. The next request to that peer fetches the
// records of these origins again, and the greater of two contents wins on both nodes.

/// For each peer, the origins whose records differ in content from those here.
#[derive(Default, Debug)]
pub(super) struct DamagedOrigins {
    found: BTreeMap<Incarnation, BTreeSet<Incarnation>>,
    /// The fingerprint difference at the last repair attempt with each peer. A record with a
    /// damaged key cannot be repaired, so an unchanged difference is not tried again.
    read_again: BTreeMap<Incarnation, u64>,
}

impl DamagedOrigins {
    /// Forgets `peer`, whose link is gone. Repairs may be tried again on the next link.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.found.remove(&peer);
        self.read_again.remove(&peer);
    }

    /// Notes the origins whose dots are the same at `peer` as here, while the checksums of their
    /// values differ.
    ///
    /// `sent_at` is our `seen` at the request, `seen` that of the peer at its capture.
    pub(super) fn search<S: Store>(
        &mut self,
        peer: Incarnation,
        sent_at: &VersionVector,
        seen: &VersionVector,
        live: &[LiveSet],
        replica: &Replica<S>,
    ) {
        let origins = replica.origins();
        let has_same_dots = |theirs: &&LiveSet| {
            let seen_seq = origins.seen(theirs.origin);
            // While one side has seen more, different checksums do not indicate damage.
            let is_same_seq =
                seen.seq_of(theirs.origin) == seen_seq && sent_at.seq_of(theirs.origin) == seen_seq;
            is_same_seq && origins.live(theirs.origin).as_ref() == Some(&theirs.live)
        };
        let found: BTreeSet<Incarnation> =
            live.iter().filter(has_same_dots).map(|theirs| theirs.origin).collect();
        self.found.insert(peer, found);
    }

    /// Takes the origins whose records must be read again from `peer`, if there still is a
    /// `difference` of fingerprints. A sync with concurrent writes may have reported false
    /// positives.
    pub(super) fn take(
        &mut self,
        peer: Incarnation,
        difference: Option<u64>,
    ) -> BTreeSet<Incarnation> {
        let found = self.found.remove(&peer).unwrap_or_default();
        let Some(difference) = difference.filter(|_| !found.is_empty()) else {
            return BTreeSet::new();
        };
        let before = self.read_again.insert(peer, difference);
        if before == Some(difference) { BTreeSet::new() } else { found }
    }
}

/// Replaces content of `found.key` for which the peer has greater content under the same dot.
pub(super) fn repair<S: Store>(content: &mut TableContent<S>, chunk_key: &ChunkKey) {
    for theirs in &chunk_key.entries {
        content.repair(&chunk_key.key, theirs.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigHistory, Consistency, TableConfig};
    use crate::content::conflict::Conflicts;
    use crate::entry::WriteMeta;
    use crate::feed::Feed;
    use crate::id::Incarnation;
    use crate::{BTreeStore, Timestamp};

    const DOT: Dot = Dot { origin: Incarnation(2), seq: 1 };

    /// Returns true if a response with [`DOT`] is progress for a replica after `before`.
    fn is_progress(before: impl FnOnce(&mut Replica<BTreeStore>)) -> bool {
        let config = TableConfig::database(Consistency::Ordered);
        let store = BTreeStore::default();
        let mut replica = Replica::new(Incarnation(1), store, &config, ConfigHistory::default());
        before(&mut replica);
        let mut content = TableContent::new(replica, Conflicts::new(0, &config), Feed::new(0));
        let value = Some([7].into());
        let entry = Entry {
            dot: DOT,
            timestamp: Timestamp(1),
            meta: WriteMeta::default(),
            expires: None,
            value,
        };
        let chunk_key = ChunkKey::new((*b"k").into(), Vec::new(), [entry].into());
        let mut join = MergeSink::default();
        join.merge_key(&mut content, &chunk_key, &VersionVector::default());
        join.has_merged
    }

    /// Otherwise a node whose memory is full would ask for the same response for ever (rule 19).
    #[test]
    fn an_entry_that_every_response_brings_again_is_no_progress() {
        assert!(is_progress(|_| ()));
        assert!(!is_progress(|replica| replica.merge(b"k", &[DOT], None, false)));
        assert!(!is_progress(|replica| replica.reclaim(b"k", DOT)));
    }
}
