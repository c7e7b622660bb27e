//! Merges a sync response into the table.
//!
//! A response is ordered by key, so one chunk may have half of a transaction. The response's
//! *high-water mark* is a version vector of all writes of which it may contain a part.
//! [`MergeSink`] has two modes (rule "Catching up"):
//!
//! - **Buffered.** A small response is kept in memory, and merged in one step at its end. Readers
//!   never see part of a transaction.
//! - **Streaming.** Once the response exceeds the buffer, the sink merges each chunk as it arrives.
//!   It raises the table's own high-water mark to that of the response, so the table is catching up
//!   until its `seen` covers that mark.
//!
//! For example, a link was down for a second, and node B lacks 100 writes: B buffers the response.
//! After an hour, B lacks a gigabyte, and streams it.
//!
//! A *piece* of a response is either a chunk, or a list of local versions that are dead on the
//! responder. In both modes, [`claim`] advances `seen` after the last piece.
//!
//! A merge also restores client leases that this node has reclaimed. A lease is stored as a *grant*
//! record, which is written once, and a *term* record, which has the time at which the lease ends.
//! Readers see the lease's records only while the grant is stored, so the grant is restored last.
//!
//! The end of this file repairs damaged records: see [`DamagedOrigins`]. `sync/mod.rs` defines the
//! other terms.

use super::estimate::{Growth, SizeEstimate};
use super::removals::{self, DeadVersion, KeyRemovals};
use crate::causality::{Dot, Dots, VersionVector, unite};
use crate::client_lease::LeaseId;
use crate::content::{RestoreSyncs, TableContent};
use crate::entry::{Entry, EntryRef};
use crate::id::Incarnation;
use crate::message::{Chunk, ChunkKey, LiveSet, SyncEnd};
use crate::peers::PeerSet;
use crate::replica::{Reclaimer, Replica};
use crate::store::{MalformedPage, PageRecords, Store};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

/// The number of reclaimed client leases that one step of a merge restores.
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

/// Merges the messages of one sync response into the table. A small response is buffered, and
/// merged in one step at its end. A large response is merged as it arrives.
#[derive(Default)]
pub(super) struct MergeSink {
    /// True if the response also has records that this table already has, in order to repair
    /// damaged ones.
    repairs: bool,
    /// The value of the counter [`Replica::lease_reclaims`] when this node requested the sync. If
    /// this node has reclaimed a record of a client lease after that, the request did not ask for
    /// the record, so the response may lack it.
    lease_reclaims: u64,
    /// The client leases that this node had reclaimed and the response has brought back, each with
    /// its *grant*, the record that creates the lease. The grants are stored only at the end of the
    /// response: see [`MergeSink::restore_grants`].
    grants: Vec<(LeaseId, Entry)>,
    /// The dots that the responder has reclaimed, according to its chunks. They are not dead,
    /// although the responder does not list them as live.
    pub(super) reclaimed: Dots,
    /// The dots that the responder has removed before its `seen` covered them, according to the
    /// chunks that were merged so far. The dots of a buffered chunk are not included yet, because
    /// they must not apply to the chunks before it.
    pending_removals: Dots,
    /// True if the responder sent an element that is reclaimed here, and this node did not restore
    /// the element.
    pub(super) has_refused: bool,
    /// True if the response has brought a version that this node has stored. A version that is
    /// already dead or reclaimed here does not count as progress, because later responses bring
    /// that version again.
    has_merged: bool,
    report: SyncReport,
    pub(super) growth: Growth,
    /// All writes of which the response so far may contain a part. Once `seen` covers them, the
    /// merged response leaves no transaction incomplete.
    high_water_mark: VersionVector,
    /// The chunks and removals that are buffered and not merged yet, the oldest first.
    waiting: VecDeque<BufferedPiece>,
    /// The memory of the buffered pieces, in bytes.
    bytes: usize,
    /// Range tombstones that are dead on the responder, but must stay here until `seen` advances.
    /// Until then, elements that they delete may still arrive, and would become visible
    /// (rule "Range tombstones").
    range_tombstones: Vec<DeadVersion>,
    /// True once the entire response is buffered. The merge may then still have to wait. The
    /// responder kept writing while it scanned its table, so the response may contain parts of
    /// later transactions, whose ops must arrive first.
    has_ended: bool,
    /// The time of the first tick after `has_ended` was set.
    ended_at: Option<Millis>,
}

/// A part of a sync response that waits in the buffer: a chunk of records, or a list of versions to
/// remove. `high_water_mark` covers all writes whose effects the part may contain. Once the table's
/// `seen` covers them too, the part can be merged without showing half of a transaction.
struct BufferedPiece {
    piece: ResponsePiece,
    high_water_mark: VersionVector,
    bytes: usize,
}

enum ResponsePiece {
    /// The records and the validated pages of a chunk, with the responder's `seen` at the time when
    /// it read them.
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

    /// Returns true if buffered records will be merged as soon as the search for dead versions is
    /// over. That is false once the merge waits for ops instead.
    pub(super) fn is_about_to_merge(&self) -> bool {
        !self.waiting.is_empty() && !self.has_ended
    }

    /// Turns this merge into a measurement of the memory that it would need, because it may not
    /// fit. The buffered chunks are included in the measurement.
    pub(super) fn estimate<S: Store>(&self, replica: &Replica<S>) -> SizeEstimate {
        let mut estimate = SizeEstimate::after(
            self.high_water_mark.clone(),
            self.reclaimed.clone(),
            self.pending_removals.clone(),
            self.has_merged,
        );
        for waiting in &self.waiting {
            if let ResponsePiece::Records(chunk, seen) = &waiting.piece {
                let chunk = chunk.without_pages::<S>().expect(PAGES_ARE_VALID);
                estimate.on_chunk(replica, &chunk, seen);
            }
        }
        estimate
    }

    /// Handles the first message of the response. The response may contain any write that the
    /// responder's `seen` covers.
    pub(super) fn on_begin(&mut self, seen: &VersionVector) {
        self.high_water_mark.join(seen);
    }

    /// Buffers or merges a chunk. `seen` is what the responder had seen when it read the chunk, and
    /// `buffer_bytes` is the size limit of the buffer.
    ///
    /// # Errors
    ///
    /// If a page is malformed. A part of the chunk may be merged then, and the sync must be
    /// abandoned.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk: &Chunk,
        seen: VersionVector,
        buffer_bytes: usize,
    ) -> Result<(), MalformedPage> {
        // Record the ids of executed client requests before their writes. Otherwise an interrupted
        // sync could leave a write here, and this node would not recognise a retry of its request.
        content.executed_mut().learn_all(&chunk.requests);
        self.high_water_mark.join(&chunk.seen_since);
        self.high_water_mark.join(&chunk.high_water_mark);
        unite(&mut self.reclaimed, &chunk.reclaimed);
        if chunk.keys.is_empty() && chunk.pages.is_empty() {
            return Ok(());
        }
        if buffer_bytes > 0 {
            let mut records = PageRecords::default();
            chunk.pages.iter().try_for_each(|page| S::unpack_page(page, &mut records))?;
            let copy = Chunk {
                pending_removals: chunk.pending_removals.clone(),
                keys: chunk.keys.clone(),
                pages: chunk.pages.clone(),
                ..Chunk::default()
            };
            self.buffer(ResponsePiece::Records(copy.into(), seen), chunk.size());
            self.release(content, buffer_bytes, None);
            return Ok(());
        }
        // Without a buffer, merge the borrowed chunk directly, so that a large sync copies nothing.
        self.release(content, buffer_bytes, None);
        content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
        self.merge_chunk(content, chunk, &seen)
    }

    /// Buffers local versions that are dead on the responder.
    pub(super) fn buffer_dead(&mut self, found: Vec<DeadVersion>) {
        if !found.is_empty() {
            let bytes = found.iter().map(|dead| size_of::<DeadVersion>() + dead.key.len()).sum();
            self.buffer(ResponsePiece::Dead(found), bytes);
        }
    }

    /// Call this when all chunks have arrived and all dead versions were found. Returns true if the
    /// response is buffered, and is to be merged in one step. Otherwise it is merged already, and
    /// only `seen` has to advance.
    pub(super) fn on_end<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        seen: &VersionVector,
        buffer_bytes: usize,
    ) -> bool {
        self.has_ended = buffer_bytes > 0 && content.replica().is_consistent();
        if !self.has_ended {
            // The response may reflect deletes that happened during the responder's walk, even if
            // it had no chunk.
            content.replica_mut().raise_high_water_mark(self.high_water_mark.beyond(seen).iter());
        }
        self.has_ended
    }

    /// Limits how long a complete, buffered response waits for the ops that complete its
    /// transactions. After `timeout` milliseconds, the table is marked as *catching up*, which
    /// allows readers to see part of a transaction. The response is then merged without those ops.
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

    /// Merges the buffered chunks and removals that need not wait: the table's `seen` covers all
    /// writes that they may contain, so readers cannot see part of a transaction. If the buffer
    /// exceeds `buffer_bytes`, merges all of it.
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

    /// Merges all chunks and removals that are still buffered, in the last step of the sync.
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
        // A chunk that was merged since the search may already have replaced the version.
        let was_live = content.replica().origins().is_live(dead.dot);
        remove(content, dead, seen, end);
        content.reclaim_orphans(&dead.key, RestoreSyncs::OfferAndRequest);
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

    /// Merges a small client key, such as a hash with a few fields, so that readers see all its
    /// changes at once. Adds the `records`, and removes the key's records that are dead or
    /// reclaimed on the responder.
    fn merge_small_key<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        records: &[ChunkKey],
        seen: &VersionVector,
    ) {
        let is_reclaimed = |dot: Dot| dot.is_in(&self.reclaimed);
        let was_known = |dot: Dot| seen.covers(dot) || dot.is_in(&self.pending_removals);
        let removals = KeyRemovals::find(content.replica(), records, &was_known, &is_reclaimed);
        let entries: usize = records.iter().map(|chunk_key| chunk_key.entries.len()).sum();
        content.in_one_step(entries + removals.dead().len(), |content| {
            self.merge_records(content, records, seen);
            for dead in removals.dead() {
                // Skip a value that the responder has reclaimed as expired, but that has not
                // expired here. The end of the response finds it again, and then tells the peers
                // that they can restore it from this node.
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

    /// Merges the single records of `chunk`, and then its pages (packed blocks of elements). The
    /// store takes over a page unchanged if it can. Otherwise the page is merged record by record.
    fn merge_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk: &Chunk,
        seen: &VersionVector,
    ) -> Result<(), MalformedPage> {
        unite(&mut self.pending_removals, &chunk.pending_removals);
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

    /// Merges one record of a chunk, and returns the number of local versions that it removes.
    ///
    /// A local version is removed if both of these hold:
    ///
    /// - The responder knows the dot: its `seen` covers the dot, or it has removed the dot before
    ///   `seen` covered it (a pending removal).
    /// - The responder neither lists the dot as live, nor has reclaimed it.
    fn merge_key<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk_key: &ChunkKey,
        seen: &VersionVector,
    ) -> u64 {
        let mut dead = Vec::new();
        content.replica().store().entries(
            &chunk_key.key,
            &mut |EntryRef { dot, value, .. }| {
                // The responder may have removed a dot before its `seen` covered the dot
                // (`pending_removals`). That removes a local value, but not a local tombstone,
                // because an older value may still arrive, which the tombstone must delete.
                let was_known =
                    seen.covers(dot) || value.is_some() && dot.is_in(&self.pending_removals);
                if was_known && !chunk_key.lists(dot) && !dot.is_in(&self.reclaimed) {
                    dead.push(dot);
                }
            },
        );
        // Remove the dead dots together with each new entry, so that readers never find the key
        // empty. Removing a dot twice does no harm.
        for entry in &chunk_key.entries {
            self.has_merged |= !content.replica().origins().refuses(entry.dot);
            if content.replica().reclaimed().contains(entry.dot) {
                // Do not set `has_merged` for a restored version. Under memory pressure, the same
                // version may be reclaimed and restored again and again, which is no progress.
                self.restore(content, &chunk_key.key, entry);
            }
            content.merge(&chunk_key.key, &dead, Some(entry.as_ref()));
        }
        if !dead.is_empty() {
            content.reclaim_orphans(&chunk_key.key, RestoreSyncs::OfferAndRequest);
        }
        dead.len() as u64
    }

    /// Stores `entry` of `key` again, which this node had reclaimed, unless it still counts as
    /// expired here. The grant record of a client lease is only put aside, and is restored at the
    /// end of the response.
    fn restore<S: Store>(&mut self, content: &mut TableContent<S>, key: &[u8], entry: &Entry) {
        match LeaseId::of_entry(&entry.as_ref()) {
            Some(id) if LeaseId::of_grant(key) == Some(id) => self.grants.push((id, entry.clone())),
            Some(id) => content.restore_lease_entry(id, key, entry.as_ref()),
            None => self.has_refused |= !content.restore(key, entry.as_ref()),
        }
    }

    /// If the response has brought back more client leases than one step may restore, restores some
    /// of them and returns true. Call this only after the entire response has arrived.
    ///
    /// After a partition, 100,000 leases may return. That is too many for one step. So the response
    /// is no longer buffered, and readers may see part of a transaction until the merge ends.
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

    /// Makes at most `limit` reclaimed client leases visible again, by restoring their grant
    /// records. All chunks and removals must be merged. `seen` is the responder's version vector.
    ///
    /// The other records of such a lease are restored as their chunks arrive, but readers do not
    /// see them without the grant. If the grant were restored with its chunk too, a sync that
    /// breaks off would leave a visible lease with only some of its records.
    pub(super) fn restore_grants<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        (seen, end): (&VersionVector, &SyncEnd),
        limit: usize,
    ) {
        let rest = self.grants.len().saturating_sub(limit);
        for (id, grant) in self.grants.drain(rest..) {
            let replica = content.replica();
            // The grant may have been deleted meanwhile, or restored by another sync.
            if !replica.reclaimed().contains(grant.dot) || !replica.is_term_running(id) {
                continue;
            }
            // Restore the lease only if the response has brought all its records. That needs two
            // things. The responder must have had the lease's grant record during the entire
            // response. And this node must not have reclaimed a record of the lease after it sent
            // its request.
            let had_grant = if seen.covers(grant.dot) {
                !grant.dot.is_in(&end.reclaimed)
            } else {
                // The responder's `seen` never covers the grant if an earlier write of the grant's
                // origin is lost. If the responder reclaims such a grant, it names the dot in a
                // chunk, and not in `end.reclaimed`.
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

/// Completes a merge: takes over the responder's pending removals and reclaimed dots, and advances
/// `seen` to the responder's `seen`. The table thereby *claims* to have applied all those writes.
pub(super) fn claim<S: Store>(
    content: &mut TableContent<S>,
    peers: &mut PeerSet,
    seen: &VersionVector,
    end: &SyncEnd,
) {
    content.adopt_removals(seen, end);
    let replica = content.replica_mut();
    // `seen` advances last, when nothing is left to remove.
    let me = replica.me();
    // Skip this node's own component: only local writes advance it.
    for (origin, seq) in seen.iter().filter(|(origin, _)| *origin != me) {
        replica.claim(origin, seq);
    }
    peers.advance_seen_for_all(replica);
}

/// Removes a version that is dead or reclaimed on the responder. `seen` is the responder's version
/// vector.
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
        // The value may have expired on the responder. Expire it here too, so that a tombstone
        // keeps older values from reappearing.
        content.expire(key, dot);
    } else {
        content.merge(key, &[dot], None);
    }
}

/// Finds damaged records: both nodes have the same write, but its content differs.
///
/// The protocol cannot cause such a difference, and checksums guard the messages, so the cause is
/// faulty memory. Both nodes have seen the same writes, so an ordinary sync brings nothing. But the
/// end of the response names the origins whose checksum differs. The next request to that peer
/// fetches all records of those origins again, and both nodes keep the content that sorts higher.
#[derive(Default, Debug)]
pub(super) struct DamagedOrigins {
    found: BTreeMap<Incarnation, BTreeSet<Incarnation>>,
    /// For each peer, the difference between the two tables' checksums (fingerprints) at the last
    /// repair attempt. A record with a damaged key cannot be repaired, so no repair is tried again
    /// while the difference stays the same.
    read_again: BTreeMap<Incarnation, u64>,
}

impl DamagedOrigins {
    /// Forgets `peer`, whose link is gone. Repairs may be tried again on the next link.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.found.remove(&peer);
        self.read_again.remove(&peer);
    }

    /// Looks for damaged records after a sync with `peer`. `live` has the peer's live dots of the
    /// origins whose `seen` or checksum differs from this node's. If both nodes have the same
    /// `seen` and the same live dots of such an origin, some value may be damaged, so the origin is
    /// remembered.
    ///
    /// `requested_seen` is this node's `seen` in the request, and `seen` is the peer's version
    /// vector at the start of its response.
    pub(super) fn search<S: Store>(
        &mut self,
        peer: Incarnation,
        requested_seen: &VersionVector,
        seen: &VersionVector,
        live: &[LiveSet],
        replica: &Replica<S>,
    ) {
        let origins = replica.origins();
        let has_same_dots = |theirs: &&LiveSet| {
            let seen_seq = origins.seen(theirs.origin);
            // While one side has seen more, different checksums do not indicate damage.
            let is_same_seq = seen.seq_of(theirs.origin) == seen_seq
                && requested_seen.seq_of(theirs.origin) == seen_seq;
            is_same_seq && origins.live(theirs.origin).as_ref() == Some(&theirs.live)
        };
        let found: BTreeSet<Incarnation> =
            live.iter().filter(has_same_dots).map(|theirs| theirs.origin).collect();
        self.found.insert(peer, found);
    }

    /// Takes the origins whose records must be fetched again from `peer`, because they seem
    /// damaged. `difference` is the current difference between the checksums of the two tables.
    ///
    /// The result is empty if there is no difference, because concurrent writes can cause a false
    /// suspicion. It is also empty if a repair was already tried for the same difference.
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

/// Repairs a damaged record: if the peer's version has the same dot as a local version but other
/// content, keeps the content that sorts higher. Both nodes make the same choice.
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

    /// Returns true if a response with [`DOT`] counts as progress, on a replica that `before` has
    /// prepared.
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

    /// A version that this node does not store must not count as progress. Otherwise a node whose
    /// memory is full would request the same response for ever.
    #[test]
    fn an_entry_that_every_response_brings_again_is_no_progress() {
        assert!(is_progress(|_| ()));
        assert!(!is_progress(|replica| replica.merge(b"k", &[DOT], None, false)));
        assert!(!is_progress(|replica| replica.reclaim(b"k", DOT)));
    }
}
