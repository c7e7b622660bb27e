//! The requesting end of a sync (rule "Syncs").
//!
//! A sync is *open* from its request until it is complete or abandoned. [`Syncs`] has at most one
//! open sync with each peer. Each request gets a new *session* number, so that late messages of an
//! abandoned response are ignored. The table drives a sync like this:
//!
//! 1. [`Syncs::request`] builds the request, and chooses the *sink* for its [`SyncGoal`]: the
//!    consumer that merges, previews or measures the response.
//! 2. [`Syncs::on_begin`] and [`Syncs::on_chunk`] pass the response to the sink.
//! 3. [`Syncs::on_end`] stores the responder's live dots.
//! 4. In the *final phase*, [`Syncs::finish_step`] is called until the dead versions are removed.
//!    For a merge, the last step advances `seen`.
//!
//! Invariant: only the last step of a merge changes `seen`, so a sync can be abandoned at any time.
//!
//! An *offer* is a peer's hint that this node should request a sync, because the peer still has
//! records that this node may have reclaimed. Garbage collection schedules its
//! [resyncs](crate::Table::nodes_to_resync) as offers too. `sync/mod.rs` defines the other terms.

use super::blocked_merge::{ExclusiveWrite, Overriding, Preview, PreviewSink};
use super::estimate::{self, MemoryCheck, MemoryDemand, MemoryNeed, MemoryUse, SizeEstimate};
use super::merge::{self, DamagedOrigins, MergeSink, SyncReport};
use super::removals::{DeadVersion, Removals};
use crate::causality::{Dot, Dots, VersionVector, digest_part};
use crate::client_lease::LeaseId;
use crate::content::TableContent;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::{
    Chunk, OpRef, OriginDigest, SyncBegin, SyncBody, SyncEnd, SyncPurpose, SyncRequest,
};
use crate::peers::PeerSet;
use crate::replica::LocalWrite;
use crate::stability::Stability;
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The number of origins up to which a request lists all of them. With more origins, it replaces
/// those of former nodes by checksums (see [`OriginDigest`]).
const MAX_NAMED_ORIGINS: usize = 256;

/// The maximum number of responses, running or broken off, whose [`PartialKeys`] are remembered.
const MAX_REMEMBERED_RESPONSES: usize = 64;

/// The reason for which this node requests a sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncGoal {
    /// Merge the peer's table into this one.
    Merge,
    /// Fetch one share of the peer's keys into an empty table. The keys are divided into `of`
    /// parts, and an ordinary merge fetches whatever is still missing afterwards.
    InitialSync {
        /// Number of the part, from 0.
        index: u32,
        /// Number of parts.
        of: u32,
    },
    /// Show what a merge would change.
    Preview,
    /// Find the writes that only the peer's side of a partition made, so that this side can
    /// overwrite them with its own values. This is used when this side was chosen as the winner.
    Override,
    /// Measure the memory that a merge would need.
    Estimate,
}

impl SyncGoal {
    fn purpose(self) -> SyncPurpose {
        match self {
            SyncGoal::Merge => SyncPurpose::Merge,
            SyncGoal::InitialSync { index, of } => SyncPurpose::InitialSync { index, of },
            SyncGoal::Preview | SyncGoal::Override | SyncGoal::Estimate => SyncPurpose::Preview,
        }
    }
}

/// Progress of a sync response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncProgress {
    /// Number of entries that the responder announced.
    pub expected: u64,
    /// Number of entries received so far.
    pub received: u64,
    /// The time at which the request was sent.
    pub since: Millis,
}

/// Stages of a sync at the requester. A sync may break off after any stage. Entries that have
/// arrived then stay, and `seen` advances only in the last step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum SyncStage {
    /// The request was sent, and no response has arrived yet.
    Requested,
    /// The first message of the response has arrived, with the responder's `seen`.
    Begun,
    /// Some of the entries have arrived.
    Receiving,
    /// All chunks and the responder's live dots have arrived. Nothing was removed yet.
    Ended,
    /// Versions that are dead on the responder are being removed.
    Removing,
    /// No sync is running: the last sync completed, or was abandoned.
    Closed,
}

/// The result of one step of a sync's final phase. That phase begins when the entire response has
/// arrived, and searches for the local versions that are dead on the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FinishStep {
    /// No complete response from the peer is waiting to be applied.
    Nothing,
    /// Some keys were scanned, and more steps follow.
    Walked,
    /// The response is complete and buffered, but may contain parts of transactions whose ops have
    /// not arrived yet. Call again later (rule "Catching up").
    Waits,
    /// The merge is complete: `seen` covers all that the peer had seen when its response began.
    Complete(SyncReport),
    /// An initial sync has received all keys of the part that it requested from this peer.
    PartReceived(SyncReport),
    /// The preview of a merge.
    Previewed(Preview),
    /// For [`SyncGoal::Override`]: keys that the peer's side has deleted, and this side still has.
    /// The caller must write those keys again, so that they survive the merge. More steps follow.
    Exclusive(Vec<ExclusiveWrite>),
    /// For [`SyncGoal::Override`]: the sync is complete. All writes and deletes that only the
    /// peer's side made were returned.
    Overridden,
    /// The memory that a merge would need was measured, and nothing more was merged. The caller
    /// must abandon the sync, or [prune](crate::Table::prune): free memory first, by removing the
    /// records that are dead on the peer (rule "Memory for a sync").
    Estimated(MemoryNeed),
    /// The records that are dead on the peer were removed, to make room for a merge that did not
    /// fit into memory. The merge must now be requested again.
    Pruned,
}

/// The syncs that a table requested, by peer.
#[derive(Default)]
pub struct Syncs {
    open: BTreeMap<Incarnation, OpenSync>,
    /// The peers with a pending offer: they may have records that their reports do not reveal, so a
    /// sync with them is due. Requesting that sync removes the peer from this set.
    offers: BTreeSet<Incarnation>,
    /// The peers whose last response contained an element that this node had reclaimed, and did not
    /// take back, for example because its collection still counts as expired here.
    refused: BTreeSet<Incarnation>,
    /// The collections of which a sync may have brought only some elements. There is one entry for
    /// each response that is still arriving or has broken off, under the number (session) of its
    /// sync.
    partial_keys: BTreeMap<u64, PartialKeys>,
    /// The nodes with which a [resync](crate::Table::nodes_to_resync) is due. Each maps to the
    /// value of `last_session` when the resync became due. Only a merge with a higher session
    /// number counts as that resync.
    resyncs: BTreeMap<Incarnation, u64>,
    last_session: u64,
    damage: DamagedOrigins,
    overriding: Overriding,
}

/// The collections of which one sync response may have brought only some elements so far. Eviction
/// must skip these collections, because the rest may still arrive.
///
/// The responder scans one key after the other. For each step of that scan, it sends a chunk with
/// whole pages (blocks of elements), and then chunks with single records. So a collection can be
/// incomplete in only two cases:
///
/// - It was the last key in the latest chunk of single records.
/// - One of the last two chunks of pages had only a part of the collection.
#[derive(Default)]
struct PartialKeys {
    of_records: Option<Box<[u8]>>,
    of_pages: [Vec<Box<[u8]>>; 2],
}

impl PartialKeys {
    fn follow<S: Store>(&mut self, chunk: &Chunk) {
        if chunk.pages.is_empty() {
            let last = chunk.keys.last().map(|last| S::locate(&last.key));
            self.of_records = last.filter(|last| last.subkey.is_some()).map(|last| last.key.into());
            return;
        }
        let parts = chunk.pages.iter().filter(|page| !page.is_entire_key);
        self.of_pages.swap(0, 1);
        self.of_pages[1] = parts.map(|page| page.key.clone()).collect();
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.of_pages.iter().flatten().chain(&self.of_records).any(|partial| **partial == *key)
    }
}

/// A sync that was requested, and is not complete.
struct OpenSync {
    session: u64,
    goal: SyncGoal,
    sink: Sink,
    /// The time at which the last message of the response arrived.
    last_activity: Millis,
    /// The `seen` that the request carried. The response sends the responder's own `seen` only as
    /// its differences from this vector.
    requested_seen: VersionVector,
    /// The responder's `seen`, once the response has begun.
    seen: Option<VersionVector>,
    progress: SyncProgress,
    /// The search for dead versions, once all chunks have arrived.
    removals: Option<Removals>,
}

impl OpenSync {
    /// The responder's `seen`, which covers the writes that this sync brings. `None` unless the
    /// sync is a merge whose response has begun and has not ended.
    fn arriving_writes(&self) -> Option<&VersionVector> {
        self.seen
            .as_ref()
            .filter(|_| matches!(self.sink, Sink::Merge(_)) && self.removals.is_none())
    }

    fn entries_left(&self) -> u64 {
        self.progress.expected.saturating_sub(self.progress.received)
    }

    /// Returns true if the sync `other` makes this sync redundant: `other` brings at least three
    /// quarters of the same writes, has at most twice as many versions left, and arrives at least
    /// half as fast.
    fn is_duplicate_of(&self, other: &OpenSync, now: Millis) -> bool {
        let Some((writes, other_writes)) = self.arriving_writes().zip(other.arriving_writes())
        else {
            return false;
        };
        let mut lacking = 0_u128;
        let mut exclusive = 0_u128;
        for (origin, seq) in writes.iter() {
            let here = self.requested_seen.seq_of(origin);
            lacking += u128::from(seq.saturating_sub(here));
            exclusive += u128::from(seq.saturating_sub(here.max(other_writes.seq_of(origin))));
        }
        let rate = |open: &OpenSync| {
            open.progress.received as f64 / (now.since(open.progress.since) as f64 + 1.0)
        };
        4 * exclusive <= lacking
            && other.entries_left() / 2 <= self.entries_left()
            && 2.0 * rate(other) >= rate(self)
    }
}

/// The consumer of a sync response.
enum Sink {
    Merge(MergeSink),
    InitialSync(MergeSink),
    Preview(PreviewSink),
    Estimate(SizeEstimate),
    /// Finds the writes of the losing side of a partition, so that this side can overwrite them.
    /// The state is in [`Overriding`], because it outlives a single sync.
    Override,
}

impl Syncs {
    /// Requests a sync with `peer`, replacing any unfinished sync with that peer. Returns the
    /// session number and the request.
    ///
    /// If there are many origins, the request does not list those of former nodes. It divides them
    /// into groups, and sends one checksum for each group (see [`OriginDigest`]). The origins of
    /// the groups in `named_parts` are listed all the same.
    pub fn request<S: Store>(
        &mut self,
        content: &TableContent<S>,
        stability: &Stability,
        peer: Incarnation,
        goal: SyncGoal,
        named_parts: Vec<u8>,
        now: Millis,
    ) -> (u64, SyncBody) {
        assert!(
            !matches!(goal, SyncGoal::InitialSync { index, of } if index >= of),
            "{goal:?} names no part"
        );
        // Use a new session number, so that late messages of an earlier response are recognised.
        self.last_session += 1;
        if goal == SyncGoal::Merge {
            self.offers.remove(&peer);
        }
        let replica = content.replica();
        let damaged = match goal {
            SyncGoal::Merge => self.damage.take(peer, stability.difference(peer, replica)),
            _ => BTreeSet::new(),
        };
        let seen = replica.origins().seen_vector();
        let sink = match goal {
            SyncGoal::Merge => {
                Sink::Merge(MergeSink::new(!damaged.is_empty(), replica.lease_reclaims()))
            }
            SyncGoal::InitialSync { .. } => Sink::InitialSync(MergeSink::default()),
            SyncGoal::Preview => Sink::Preview(PreviewSink::default()),
            SyncGoal::Estimate => Sink::Estimate(SizeEstimate::default()),
            SyncGoal::Override => {
                self.overriding.begin(peer, replica.origins().seen(peer));
                Sink::Override
            }
        };
        // `damaged` has the origins whose records differ in content between the two nodes, and must
        // be sent again. A request may summarize a group of origins by one checksum, and the
        // responder may then take them to be equal on both nodes. Prevent that by adding the groups
        // of the damaged origins to `named_parts`, the groups that are not summarized.
        let parts = damaged.iter().map(|origin| digest_part(*origin) as u8);
        let named_parts: BTreeSet<u8> = parts.chain(named_parts).collect();
        // The request omits the damaged origins, so that the responder sends all of their versions
        // again.
        let requested_seen: VersionVector =
            seen.iter().filter(|(origin, _)| !damaged.contains(origin)).collect();
        let request = build_request(
            content,
            stability,
            peer,
            &requested_seen,
            named_parts.into_iter().collect(),
            goal,
        );
        let open = OpenSync {
            session: self.last_session,
            goal,
            sink,
            last_activity: now,
            requested_seen,
            seen: None,
            progress: SyncProgress { since: now, ..SyncProgress::default() },
            removals: None,
        };
        self.open.insert(peer, open);
        (self.last_session, SyncBody::Request(request))
    }

    /// Records an *offer*: `peer` may have records that this node lacks, although its reports do
    /// not show that. A new sync is due, even if a sync is open (rule "Expired collections").
    pub fn on_offer(&mut self, peer: Incarnation) {
        self.offers.insert(peer);
    }

    /// Forgets the offer of `peer`. This undoes [`Syncs::on_offer`].
    pub fn decline_offer(&mut self, peer: Incarnation) {
        self.offers.remove(&peer);
    }

    /// Returns true if the last response of `peer` had an element that this node has reclaimed, and
    /// did not take back. A later sync may still restore the element, if the peer extends its TTL.
    pub fn has_refused(&self, peer: Incarnation) -> bool {
        self.refused.contains(&peer)
    }

    /// Returns true if a sync with `peer` is due for an offer, and was not requested yet.
    pub fn has_offer(&self, peer: Incarnation) -> bool {
        self.offers.contains(&peer)
    }

    /// Returns true if no sync is running, and none is due for an offer.
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.offers.is_empty()
    }

    /// Returns true while this node overwrites the changes of the losing side of a partition.
    #[inline]
    pub fn is_overriding(&self) -> bool {
        self.overriding.is_running()
    }

    /// Makes a [resync](crate::Table::nodes_to_resync) with each of `nodes` due. A sync that is
    /// running already does not count.
    pub fn require_resyncs(&mut self, nodes: impl Iterator<Item = Incarnation>) {
        self.resyncs.extend(nodes.map(|node| (node, self.last_session)));
    }

    /// Forgets the resyncs with all processes that are not among `nodes`.
    pub fn retain_resyncs(&mut self, nodes: &BTreeSet<Incarnation>) {
        self.resyncs.retain(|node, _| nodes.contains(node));
    }

    /// Returns the nodes with which a [resync](crate::Table::nodes_to_resync) is due.
    pub fn nodes_to_resync(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.resyncs.keys().copied()
    }

    /// Returns true if a response, running or broken off, may have brought only a part of the
    /// collection `key`.
    pub fn may_have_cut(&self, key: &[u8]) -> bool {
        self.partial_keys.values().any(|keys| keys.contains(key))
    }

    /// The session number of the latest sync that was requested, from any peer.
    pub fn last_session(&self) -> u64 {
        self.last_session
    }

    /// Makes the next sync get a session number above `session`.
    pub fn skip_sessions(&mut self, session: u64) {
        self.last_session = self.last_session.max(session);
    }

    /// The time at which the running sync with `peer` was requested, or last got a message. `None`
    /// if no sync with `peer` is running.
    pub fn last_activity(&self, peer: Incarnation) -> Option<Millis> {
        self.open.get(&peer).map(|open| open.last_activity)
    }

    /// The goal of the running sync with `peer`. `None` unless `session` is the number of that
    /// sync.
    pub fn goal(&self, peer: Incarnation, session: u64) -> Option<SyncGoal> {
        self.open.get(&peer).filter(|open| open.session == session).map(|open| open.goal)
    }

    /// The `seen` of `peer`, which covers the writes that the running merge with `peer` brings.
    /// `None` before the response has begun, and after all of it has arrived.
    pub(crate) fn merging_writes(&self, peer: Incarnation) -> Option<&VersionVector> {
        let open = self.open.get(&peer)?;
        open.seen.as_ref().filter(|_| open.goal == SyncGoal::Merge && open.removals.is_none())
    }

    /// Returns true if the merge with `peer` will add further records without anybody else's help:
    /// its response is still arriving, or is buffered and about to be merged.
    pub(crate) fn is_bringing_records(&self, peer: Incarnation) -> bool {
        let has_buffered =
            |open: &OpenSync| matches!(&open.sink, Sink::Merge(merge) if merge.is_about_to_merge());
        self.merging_writes(peer).is_some() || self.open.get(&peer).is_some_and(has_buffered)
    }

    /// Returns another peer whose running sync makes the sync `session` with `peer` redundant.
    /// Returns `None` if `session` has fewer than `min_entries` versions left to receive.
    pub(crate) fn find_source(
        &self,
        (peer, session): (Incarnation, u64),
        min_entries: u64,
        now: Millis,
    ) -> Option<Incarnation> {
        let open = self.open.get(&peer).filter(|open| open.session == session)?;
        if open.entries_left() < min_entries {
            return None;
        }
        let mut others = self.open.iter().filter(|(other, _)| **other != peer);
        others.find(|(_, other)| open.is_duplicate_of(other, now)).map(|(source, _)| *source)
    }

    /// The stage of the sync with `peer`.
    pub fn sync_stage(&self, peer: Incarnation) -> SyncStage {
        let Some(open) = self.open.get(&peer) else { return SyncStage::Closed };
        match &open.removals {
            Some(removals) if removals.is_begun() => SyncStage::Removing,
            Some(_) => SyncStage::Ended,
            None if open.progress.received > 0 => SyncStage::Receiving,
            None if open.seen.is_some() => SyncStage::Begun,
            None => SyncStage::Requested,
        }
    }

    /// The running syncs that change the table, with their progress. Previews and other syncs that
    /// only inspect the response are left out.
    pub fn progress(&self) -> impl Iterator<Item = (Incarnation, SyncProgress)> + '_ {
        let merges =
            self.open.iter().filter(|(_, open)| open.goal.purpose() != SyncPurpose::Preview);
        merges.map(|(peer, open)| (*peer, open.progress))
    }

    /// Abandons the sync with `peer`. The versions that have arrived stay, and `seen` does not
    /// advance.
    pub fn abandon(&mut self, peer: Incarnation) {
        self.open.remove(&peer);
    }

    /// Forgets that the changes of the side of `peer` are being overwritten.
    pub fn cancel_override(&mut self, peer: Incarnation) {
        self.overriding.forget(peer);
    }

    /// Abandons all open syncs.
    pub fn abandon_all(&mut self) {
        self.open.clear();
    }

    /// Forgets `peer`, whose link is gone.
    pub fn forget(&mut self, peer: Incarnation) {
        self.open.remove(&peer);
        self.offers.remove(&peer);
        self.refused.remove(&peer);
        self.overriding.forget(peer);
        self.damage.forget(peer);
    }

    /// Handles the first message of a response. Returns the responder's `seen`, if the sync is
    /// open.
    pub fn on_begin(
        &mut self,
        peer: Incarnation,
        session: u64,
        begin: &SyncBegin,
        now: Millis,
    ) -> Option<VersionVector> {
        let open = self.session(peer, session, now)?;
        open.progress.expected = begin.lacking;
        let seen = open.requested_seen.with_changes(&begin.seen);
        if let Sink::Merge(sink_merge) | Sink::InitialSync(sink_merge) = &mut open.sink {
            sink_merge.on_begin(&seen);
        }
        open.seen = Some(seen.clone());
        Some(seen)
    }

    /// Checks that the merge with `peer` fits into `memory`. If `chunk` or the rest of the response
    /// does not fit, the sync stops merging, and only measures how much memory the response needs.
    ///
    /// With [`MemoryCheck::MayEvict`], the result may be [`MemoryDemand::Eviction`] instead, and
    /// the sync stays a merge. Otherwise returns the bytes that the merge will add after `chunk`.
    pub(crate) fn check_memory<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
        mode: MemoryCheck,
    ) -> MemoryDemand {
        let open = self.open.get_mut(&peer).filter(|open| open.session == session);
        let Some(OpenSync { sink, progress, seen: Some(seen), .. }) = open else {
            return MemoryDemand::NONE;
        };
        let Sink::Merge(sink_merge) = sink else { return MemoryDemand::NONE };
        let later = progress.expected.saturating_sub(progress.received + chunk.entries());
        let replica = content.replica();
        let known = (&*seen, &sink_merge.reclaimed);
        let is_admitted = mode == MemoryCheck::Admitted;
        let mut growth = sink_merge.growth;
        if chunk.entries() == 0
            || growth.allows(replica, (chunk, later), known, memory, is_admitted)
        {
            sink_merge.growth = growth;
            return MemoryDemand::Bytes(growth.expected(later));
        }
        if mode == MemoryCheck::MayEvict && estimate::has_little_to_prune(replica, seen, memory) {
            // Allow readers to see part of a transaction, so that the merge spends no memory on
            // buffering chunks.
            content.replica_mut().raise_high_water_mark(sink_merge.high_water_mark().iter());
            return MemoryDemand::Eviction;
        }
        *sink = Sink::Estimate(sink_merge.estimate(replica));
        MemoryDemand::NONE
    }

    /// After the response of `peer` was measured, makes the next calls of [`Syncs::finish_step`]
    /// remove the records that are dead on that peer. That frees memory for the merge.
    pub fn prune<S: Store>(&mut self, content: &mut TableContent<S>, peer: Incarnation) {
        if let Some(OpenSync { sink: Sink::Estimate(estimate), removals: Some(removals), .. }) =
            self.open.get_mut(&peer)
        {
            estimate.prune(content, removals);
        }
    }

    /// Passes a chunk to the sync with `peer`, which merges, previews or measures it. A merge
    /// buffers up to `buffer_bytes`.
    ///
    /// If the goal is [`SyncGoal::Override`], returns the chunk's writes that only the peer's side
    /// of a partition has.
    pub fn on_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        buffer_bytes: usize,
        now: Millis,
    ) -> Vec<ExclusiveWrite> {
        let Some(open) = self.open.get_mut(&peer) else { return Vec::new() };
        // Chunks of an earlier session may still arrive after a new request.
        let Some(seen) = open.seen.as_ref().filter(|_| open.session == session) else {
            return Vec::new();
        };
        open.last_activity = now;
        open.progress.received += chunk.entries();
        // The responder read the chunk some time after the response began. `seen_since` says how
        // far its `seen` had advanced by then.
        let mut seen = seen.clone();
        seen.join(&chunk.seen_since);
        if matches!(open.sink, Sink::Merge(_)) && chunk.entries() > 0 {
            self.partial_keys.entry(session).or_default().follow::<S>(chunk);
            if self.partial_keys.len() > MAX_REMEMBERED_RESPONSES {
                self.partial_keys.pop_first();
            }
        }
        let mut exclusive = Vec::new();
        let merged = match &mut open.sink {
            Sink::Merge(sink_merge) => sink_merge.on_chunk(content, chunk, seen, buffer_bytes),
            Sink::InitialSync(sink_merge) => sink_merge.on_chunk(content, chunk, seen, 0),
            Sink::Preview(preview) => (chunk.without_pages::<S>())
                .map(|chunk| preview.on_chunk(content.replica(), &chunk, &seen)),
            Sink::Estimate(estimate) => (chunk.without_pages::<S>())
                .map(|chunk| estimate.on_chunk(content.replica(), &chunk, &seen)),
            Sink::Override => (chunk.without_pages::<S>())
                .map(|chunk| exclusive = self.overriding.on_chunk(content, &chunk)),
        };
        // If the sync went on, `seen` would advance over the records of the malformed page.
        if merged.is_err() {
            self.abandon(peer);
        }
        exclusive
    }

    /// Stores the last message of a response, which says which dots are live on the responder and
    /// which it has removed. [`Syncs::finish_step`] then removes the dead versions here.
    pub fn on_end<S: Store>(
        &mut self,
        content: &TableContent<S>,
        peer: Incarnation,
        session: u64,
        end: SyncEnd,
        now: Millis,
    ) {
        let Some(open) = self.open.get_mut(&peer).filter(|open| open.session == session) else {
            return;
        };
        open.last_activity = now;
        if let (Some(seen), SyncGoal::Merge) = (&open.seen, open.goal) {
            self.damage.search(peer, &open.requested_seen, seen, &end.live, content.replica());
        }
        open.removals = Some(Removals::new(end));
    }

    /// Returns true if the entire response of `peer` has arrived, so that only the calls of
    /// [`Syncs::finish_step`] remain.
    pub fn is_finishing(&self, peer: Incarnation) -> bool {
        self.open.get(&peer).is_some_and(|open| open.removals.is_some())
    }

    /// Does one short step of the work that follows the last message of `peer`: mainly removing the
    /// local versions that are dead on that peer. `seen` advances in the last step, once nothing is
    /// left to remove. So an interrupted sync leaves `seen` unchanged.
    pub fn finish_step<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        peers: &mut PeerSet,
        peer: Incarnation,
        buffer_bytes: usize,
    ) -> FinishStep {
        let Some(open) = self.open.get_mut(&peer) else { return FinishStep::Nothing };
        let (Some(seen), Some(removals)) = (&open.seen, &mut open.removals) else {
            return FinishStep::Nothing;
        };
        match &mut open.sink {
            // A part of an initial sync has only some of the keys, so it must neither remove
            // versions nor advance `seen`.
            Sink::InitialSync(_) => {}
            Sink::Merge(sink_merge) => {
                sink_merge.release(content, buffer_bytes, Some((seen, removals.end())));
                if let Some(dead) = removals.step(seen, content.replica(), true) {
                    sink_merge.buffer_dead(dead);
                    sink_merge.release(content, buffer_bytes, Some((seen, removals.end())));
                    return FinishStep::Walked;
                }
                if sink_merge.restore_surplus_grants(content, seen, removals.end()) {
                    return FinishStep::Walked;
                }
                if sink_merge.on_end(content, seen, buffer_bytes) {
                    return FinishStep::Waits;
                }
            }
            Sink::Preview(preview) => {
                if let Some(mut dead) = removals.step(seen, content.replica(), false) {
                    // A merge does not delete what has merely expired on the responder.
                    dead.retain(|dead| !dead.dot.is_in(&removals.end().reclaimed));
                    preview.on_dead(content.replica(), &dead);
                    return FinishStep::Walked;
                }
            }
            Sink::Estimate(estimate) => {
                if estimate.step(content, seen, removals) {
                    return FinishStep::Walked;
                }
                if !estimate.is_pruning() {
                    return FinishStep::Estimated(estimate.need(content.replica(), seen));
                }
            }
            Sink::Override => {
                if let Some(dead) = removals.step(seen, content.replica(), false) {
                    // A record that is live here and dead on the peer was deleted by the other
                    // side. There are two exceptions: a record whose client lease has merely timed
                    // out on the peer, and the internal records that store the leases themselves.
                    let deleted = dead.into_iter().filter(|DeadVersion { key, dot, .. }| {
                        let has_timed_out = dot.is_in(&removals.end().reclaimed)
                            && content.replica().lease_of_version(key, *dot).is_some();
                        !has_timed_out && !key.starts_with(&LeaseId::RECORDS)
                    });
                    let exclusive =
                        deleted.map(|dead| ExclusiveWrite { key: dead.key, writes: Vec::new() });
                    return FinishStep::Exclusive(exclusive.collect());
                }
            }
        }
        self.close(content, peers, peer)
    }

    /// For a merge that [waits](FinishStep::Waits), returns the `seen` of `peer`, and the
    /// response's high-water mark: all writes of which the response may contain a part.
    pub fn waiting(&self, peer: Incarnation) -> Option<(&VersionVector, &VersionVector)> {
        let open = self.open.get(&peer)?;
        let Sink::Merge(sink_merge) = &open.sink else { return None };
        Some((open.seen.as_ref()?, sink_merge.high_water_mark()))
    }

    /// Call this for ops that had to wait, and are applied together with the buffered response of
    /// `peer`. If the value of such an op is already dead on `peer`, the response will remove it
    /// too. The earlier search for dead versions missed that value, because it was not stored yet.
    pub fn on_late_ops(&mut self, peer: Incarnation, ops: &[OpRef<'_>]) {
        if let Some(OpenSync {
            sink: Sink::Merge(sink_merge),
            seen: Some(seen),
            removals: Some(removals),
            ..
        }) = self.open.get_mut(&peer)
        {
            sink_merge
                .buffer_dead(ops.iter().filter_map(|op| removals.find_in(op, seen)).collect());
        }
    }

    /// Limits how long a complete, buffered response waits for the ops that complete its
    /// transactions. After `timeout` milliseconds the response is merged anyway. The table is then
    /// *catching up*: readers may see part of a transaction.
    pub fn end_waits<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        now: Millis,
        timeout: u64,
    ) {
        for open in self.open.values_mut() {
            if let Sink::Merge(sink_merge) = &mut open.sink {
                sink_merge.end_wait(content, now, timeout);
            }
        }
    }

    /// Ends a complete sync with `peer`.
    pub fn close<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        peers: &mut PeerSet,
        peer: Incarnation,
    ) -> FinishStep {
        let Some(open) = self.open.remove(&peer) else { return FinishStep::Nothing };
        match open.sink {
            Sink::InitialSync(sink_merge) => FinishStep::PartReceived(sink_merge.report()),
            Sink::Merge(mut sink_merge) => {
                // The responder's `seen` and the end of its response have both arrived:
                // `finish_step` has checked that.
                if let Some((seen, end)) =
                    open.seen.as_ref().zip(open.removals.as_ref().map(Removals::end))
                {
                    sink_merge.merge_rest(content, Some((seen, end)));
                    merge::claim(content, peers, seen, end);
                    sink_merge.restore_grants(content, (seen, end), usize::MAX);
                }
                if self.resyncs.get(&peer).is_some_and(|since| *since < open.session) {
                    self.resyncs.remove(&peer);
                }
                self.partial_keys.remove(&open.session);
                if content.replica().is_consistent() && self.open.is_empty() {
                    self.partial_keys.clear();
                }
                // If the response had a reclaimed element that this node did not take back, repeat
                // the sync once. The obstacle may have been an expired TTL record that this very
                // sync has removed.
                if !sink_merge.has_refused {
                    self.refused.remove(&peer);
                } else if self.refused.insert(peer) {
                    self.offers.insert(peer);
                }
                FinishStep::Complete(sink_merge.report())
            }
            Sink::Preview(preview) => FinishStep::Previewed(preview.into_preview()),
            Sink::Estimate(_) => FinishStep::Pruned,
            Sink::Override => {
                self.overriding.end(peer);
                FinishStep::Overridden
            }
        }
    }

    /// Writes this node's value of `key` again, so that it replaces the writes `exclusive`, which
    /// only the other side of a partition made. See [`Overriding::write`].
    pub fn override_writes<'c, S: Store>(
        &mut self,
        content: &'c mut TableContent<S>,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'c>, Option<Entry>)> {
        self.overriding.write(content, now, key, exclusive)
    }

    /// Returns the running sync with `peer`, if `session` is its number. Also records that the sync
    /// was active at `now`, so that it does not time out.
    fn session(&mut self, peer: Incarnation, session: u64, now: Millis) -> Option<&mut OpenSync> {
        let open = self.open.get_mut(&peer).filter(|open| open.session == session)?;
        open.last_activity = now;
        Some(open)
    }
}

/// Builds the request of a sync, with `requested_seen` as this node's `seen`.
fn build_request<S: Store>(
    content: &TableContent<S>,
    stability: &Stability,
    peer: Incarnation,
    requested_seen: &VersionVector,
    named_parts: Vec<u8>,
    goal: SyncGoal,
) -> SyncRequest {
    let purpose = goal.purpose();
    let replica = content.replica();
    let origins = replica.origins();
    let live_beyond = origins.live_beyond_seen();
    let checksums = origins.checksums();
    let reclaimed = if matches!(goal, SyncGoal::Merge | SyncGoal::Estimate) {
        replica.reclaimed().to_dots()
    } else {
        Dots::new()
    };
    // The digest, which replaces the origins of former nodes by checksums, takes 2 KiB. That only
    // pays off with many origins.
    if origins.len() <= MAX_NAMED_ORIGINS {
        return SyncRequest {
            seen: requested_seen.clone(),
            rest: None,
            live_beyond,
            checksums,
            reclaimed,
            purpose,
        };
    }
    // List the origins whose state may still change. All others are gone for good, and usually
    // equal on both nodes.
    let is_named = |origin: Incarnation| {
        origin == replica.me()
            || origin == peer
            || stability.nodes().contains(&origin)
            || live_beyond.contains_key(&origin)
            || named_parts.contains(&(digest_part(origin) as u8))
    };
    let seen: VersionVector =
        requested_seen.iter().filter(|(origin, _)| is_named(*origin)).collect();
    // The digest has the checksums of all origins that `seen` does not list. That includes an
    // origin with the sequence number 0, because a version vector has no entry for such an origin.
    let digest = origins.digest(|origin| origin == peer || seen.seq_of(origin) > 0);
    // The responder fills in the checksums of the omitted origins itself, once the digests match.
    let mut named_checksums = checksums;
    named_checksums.retain(|origin, _| seen.seq_of(*origin) > 0);
    let rest = Some(OriginDigest { named_parts, checksums: digest });
    SyncRequest { seen, rest, live_beyond, checksums: named_checksums, reclaimed, purpose }
}
