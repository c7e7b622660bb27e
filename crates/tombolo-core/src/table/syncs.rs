//! The syncs of a table (rule 4): the requests of this node, and the responses to requests of
//! peers.

use super::Table;
use crate::clock::Dot;
use crate::content::RestoreSyncs;
use crate::id::Incarnation;
use crate::message::{Chunk, SyncBegin, SyncBody, SyncEnd, SyncRequest};
use crate::store::Store;
use crate::sync::{
    ExclusiveWrite, FinishStep, MemoryUse, ResponseStep, SyncGoal, SyncProgress, SyncStage,
};
use crate::time::Millis;
use alloc::vec::Vec;

impl<S: Store> Table<S> {
    /// Requests a sync with `peer`, replacing any open one. Returns the session number and the
    /// request.
    ///
    /// If there are many origins, those that are gone for good are sent only as a digest, except
    /// for the digest parts listed in `named_parts`.
    pub fn request_sync(
        &mut self,
        peer: Incarnation,
        goal: SyncGoal,
        named_parts: Vec<u8>,
        now: Millis,
    ) -> (u64, SyncBody) {
        self.content.replica_mut().reclaimed_mut().note_possibly_shared();
        self.syncs.request(&self.content, &self.stability, peer, goal, named_parts, now)
    }

    /// The time of the last activity in the open sync with `peer`; `None` if no sync is open.
    pub fn sync_activity(&self, peer: Incarnation) -> Option<Millis> {
        self.syncs.last_activity(peer)
    }

    /// Notes that a message of `peer` is arriving, which may belong to the open sync.
    pub fn note_activity(&mut self, peer: Incarnation, now: Millis) {
        self.syncs.note_activity(peer, now);
    }

    /// The aim of the open sync with `peer`, if it has that session number.
    pub fn goal(&self, peer: Incarnation, session: u64) -> Option<SyncGoal> {
        self.syncs.goal(peer, session)
    }

    /// The last step that the sync with `peer` reached.
    pub fn sync_stage(&self, peer: Incarnation) -> SyncStage {
        self.syncs.sync_stage(peer)
    }

    /// The open syncs that change the table, with their progress.
    pub fn progress(&self) -> impl Iterator<Item = (Incarnation, SyncProgress)> + '_ {
        self.syncs.progress()
    }

    /// Returns true if a sync may have brought only a part of the collection `key`.
    pub fn may_be_cut_by_sync(&self, key: &[u8]) -> bool {
        self.syncs.may_have_cut(key)
    }

    /// Returns true if the write `dot` may have overtaken a sync, which then still has to bring the
    /// older records of its key.
    pub fn may_have_overtaken_sync(&self, dot: Dot) -> bool {
        dot.seq > self.seen_of(dot.origin) && self.peers.may_have_sent_as_op(dot)
    }

    /// Abandons the sync with `peer`. Entries that arrived stay, and `seen` has not moved (rule
    /// 4e).
    pub fn abandon(&mut self, peer: Incarnation) {
        self.syncs.abandon(peer);
    }

    /// Abandons a join with `peer` if this table has meanwhile got all of its writes from
    /// elsewhere.
    pub(crate) fn abandon_if_redundant(&mut self, peer: Incarnation) {
        if self.syncs.merging_writes(peer).is_some_and(|writes| self.origins().covers_all(writes)) {
            self.abandon(peer);
        }
    }

    /// Returns true if the response to a join with `peer` has begun, and has not ended.
    pub(crate) fn is_receiving_from(&self, peer: Incarnation) -> bool {
        self.syncs.merging_writes(peer).is_some()
    }

    /// Returns another peer whose running join makes the join `session` with `peer` redundant, if
    /// at least `min_entries` of that join are still to come.
    pub(crate) fn find_source(
        &self,
        (peer, session): (Incarnation, u64),
        min_entries: u64,
        now: Millis,
    ) -> Option<Incarnation> {
        self.syncs.find_source((peer, session), min_entries, now)
    }

    /// Returns true if the sync with `peer` has been silent for `timeout` milliseconds, and then
    /// abandons it. A sync in its final phase needs no more messages, so it goes on.
    pub fn abandon_silent(&mut self, peer: Incarnation, now: Millis, timeout: u64) -> bool {
        let is_silent = self.sync_activity(peer).is_some_and(|heard| now.since(heard) >= timeout);
        if is_silent && !self.syncs.is_finishing(peer) {
            self.abandon(peer);
        }
        is_silent
    }

    /// Takes in the first message of a response: the peer's `seen` as a difference from ours at the
    /// request, the peer's clock, and the number of entries to come.
    pub fn on_begin(&mut self, peer: Incarnation, session: u64, begin: &SyncBegin, now: Millis) {
        // `seen` of the peer may cover a delete whose tombstone is gone. Only its clock still has
        // the stamp, and later writes here must be newer.
        self.content.replica_mut().observe(begin.clock);
        // The beginning of a response is also the peer's first report. Later reports only name what
        // has changed since.
        if let Some(seen) = self.syncs.on_begin(peer, session, begin, now) {
            self.on_report(peer, &seen, begin.fingerprint, now);
        }
    }

    /// Makes the join with `peer` only measure its response from `chunk` on, unless that fits
    /// `memory`: all the rest, or only the chunk if the join `is_admitted` (rule 19).
    ///
    /// Returns the bytes that the join is expected to add after `chunk`.
    pub fn check_memory(
        &mut self,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
        is_admitted: bool,
    ) -> u64 {
        self.syncs.check_memory(&self.content, (peer, session), chunk, memory, is_admitted)
    }

    /// Returns true if the join with `peer` does not fit `memory`, and a survey would find hardly
    /// anything to prune. The join should then evict at once, so the table must be able to.
    pub(crate) fn skip_estimate(
        &mut self,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
    ) -> bool {
        self.syncs.skip_estimate(&mut self.content, (peer, session), chunk, memory)
    }

    /// Makes the steps after [`FinishStep::Estimated`] remove the records that are dead at `peer`,
    /// unless it has new entries for their keys.
    pub fn prune(&mut self, peer: Incarnation) {
        self.syncs.prune(&mut self.content, peer);
    }

    /// Takes in a chunk of a response. Returns exclusive writes, if the sync is to find them.
    pub fn on_chunk(
        &mut self,
        peer: Incarnation,
        session: u64,
        chunk: &Chunk,
        now: Millis,
    ) -> Vec<ExclusiveWrite> {
        let buffer_bytes = self.buffer_limit();
        self.syncs.on_chunk(&mut self.content, (peer, session), chunk, buffer_bytes, now)
    }

    /// Takes in the last message of a sync response. [`Table::finish_step`] applies the message.
    pub fn on_done(&mut self, peer: Incarnation, session: u64, end: SyncEnd, now: Millis) {
        self.syncs.on_done(&self.content, peer, session, end, now);
    }

    /// Returns true if the sync with `peer` is in its final phase, applying removals.
    pub fn is_finishing(&self, peer: Incarnation) -> bool {
        self.syncs.is_finishing(peer)
    }

    /// Does a bounded step of the final phase of the sync with `peer`.
    pub fn finish_step(&mut self, peer: Incarnation) -> FinishStep {
        let buffer_bytes = self.buffer_limit();
        match self.syncs.finish_step(&mut self.content, &mut self.peers, peer, buffer_bytes) {
            FinishStep::Waits => self.finish_at_once(peer),
            finished => finished,
        }
    }

    /// Returns true if the peers must be offered a sync, because this table has kept or restored a
    /// reclaimed record since the last call (rule 18).
    pub(crate) fn take_restore_syncs(&mut self) -> bool {
        let kept = self.content.take_restore_syncs();
        if kept == RestoreSyncs::OfferAndRequest {
            self.peers.iter().for_each(|(peer, _)| self.syncs.on_offer(peer));
        }
        kept != RestoreSyncs::Nothing
    }

    /// Notes that `peer` offers a sync. Even a table without reclaimed dots takes it: it may be
    /// about to adopt those of a third node.
    pub(crate) fn on_offer(&mut self, peer: Incarnation) {
        if self.is_attached(peer) {
            self.syncs.on_offer(peer);
        }
    }

    /// Returns true if a sync with `peer` is due for the sake of reclaimed records.
    pub(crate) fn has_offer(&self, peer: Incarnation) -> bool {
        self.syncs.has_offer(peer)
    }

    /// Leaves the offer of `peer` to the leader, which offers in turn what it has restored.
    pub(crate) fn decline_offer(&mut self, peer: Incarnation) {
        self.syncs.decline_offer(peer);
    }

    /// Returns true if a sync is open or due that may bring reclaimed records back.
    pub fn may_restore(&self) -> bool {
        !self.syncs.is_idle() && !self.reclaimed().is_empty()
    }

    /// Begins the response to a request of `peer`, and returns its first message. An older response
    /// to the same peer is abandoned.
    ///
    /// If the digest of the omitted origins differs here, the reply asks the asker to name more
    /// origins.
    pub fn begin_response(
        &mut self,
        peer: Incarnation,
        session: u64,
        request: SyncRequest,
    ) -> SyncBody {
        self.responses.begin(&mut self.content, peer, session, request)
    }

    /// Ends the response to `peer`, if it belongs to `session`.
    pub(crate) fn cancel_response(&mut self, peer: Incarnation, session: u64) {
        self.responses.cancel(peer, session);
    }

    /// Returns true if a response to `peer` is under way.
    pub fn is_responding(&self, peer: Incarnation) -> bool {
        self.responses.is_open(peer)
    }

    /// Does a bounded step of the response to `peer`: a step of the walk, or one chunk.
    pub fn response_step(&mut self, peer: Incarnation) -> ResponseStep {
        self.response_step_within(peer, usize::MAX)
    }

    /// Does the same, but adds no further key to a chunk that has `max_bytes`.
    pub(crate) fn response_step_within(
        &mut self,
        peer: Incarnation,
        max_bytes: usize,
    ) -> ResponseStep {
        self.responses.step(&mut self.content, peer, self.limits.chunk_bytes.min(max_bytes))
    }
}
