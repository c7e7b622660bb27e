//! Snapshots: a table is recorded, and later filled from the recording.
//!
//! A recording has the form of a sync response (rule 4) to a peer that has nothing, but all of it
//! is of one moment. It is replayed by the code of a sync, which advances `seen` last. A value that
//! was deleted after that moment is removed by the first sync, as on a node that was away.

use super::Table;
use crate::id::Incarnation;
use crate::message::{Chunk, SyncBegin, SyncBody, SyncEnd};
use crate::store::Store;
use crate::sync::{FinishStep, SyncGoal, SyncReport};
use crate::time::Millis;
use alloc::vec;
use alloc::vec::Vec;

/// The placeholder for the responder in a replay.
const SNAPSHOT_PEER: Incarnation = Incarnation::NOBODY;

/// Result of replaying one message of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayStep {
    /// More messages must follow.
    More,
    /// The replay is complete, and the table's `seen` covers the snapshot.
    Complete(SyncReport),
    /// The messages are not in the recorded order. `seen` has not advanced.
    Refused,
}

impl<S: Store> Table<S> {
    /// Returns the messages that open a recording of the table as it is now, and the one that
    /// closes it. Between them belong chunks with all entries that the store holds now.
    pub fn record(&self) -> (Vec<SyncBody>, SyncBody) {
        let origins = self.origins();
        let mut opening = vec![SyncBody::Begin(SyncBegin {
            seen: self.seen().iter().collect(),
            clock: self.last_timestamp(),
            fingerprint: self.fingerprint(),
            lacking: origins.iter().map(|origin| origins.live_count(origin)).sum(),
        })];
        if !self.is_consistent() {
            let ahead = self.content.replica().ahead();
            opening.push(SyncBody::Chunk(Chunk { ahead, ..Chunk::default() }));
        }
        let executed = self.content.executed();
        let mut next = 0;
        while next < executed.learned() {
            let (requests, after) = executed.after(next, self.limits.chunk_bytes);
            opening.push(SyncBody::Chunk(Chunk { requests, ..Chunk::default() }));
            next = after;
        }
        // Live dots tell an asker what to remove, and a replay finds an empty table.
        let pending_removals = origins.pending_removals();
        let reclaimed = self.reclaimed().to_dots();
        let leases = self.content.replica().lease_notes();
        (opening, SyncBody::End(SyncEnd { live: Vec::new(), pending_removals, reclaimed, leases }))
    }

    /// Replays one message of a snapshot. Nothing else may fill or write the table during a replay.
    /// The last message costs a walk over the table.
    pub fn replay(&mut self, now: Millis, body: SyncBody) -> ReplayStep {
        let is_open = self.sync_activity(SNAPSHOT_PEER).is_some();
        // No other sync runs during a replay, so the last session is that of the recording.
        let session = self.syncs.last_session();
        match body {
            SyncBody::Begin(begin) if !is_open => {
                let (session, _) =
                    self.request_sync(SNAPSHOT_PEER, SyncGoal::Merge, Vec::new(), now);
                self.on_begin(SNAPSHOT_PEER, session, &begin, now);
                ReplayStep::More
            }
            SyncBody::Chunk(chunk) if is_open => {
                self.on_chunk(SNAPSHOT_PEER, session, &chunk, now);
                ReplayStep::More
            }
            SyncBody::End(end) if is_open => {
                // No client uses the table yet, so all steps of the final phase run at once.
                self.on_done(SNAPSHOT_PEER, session, end, now);
                loop {
                    match self.finish_step(SNAPSHOT_PEER) {
                        FinishStep::Walked => {}
                        FinishStep::Complete(report) => return ReplayStep::Complete(report),
                        _ => break,
                    }
                }
                self.drop_replay();
                ReplayStep::Refused
            }
            _ => {
                self.drop_replay();
                ReplayStep::Refused
            }
        }
    }

    /// Ends a replay, complete or not. Entries that were replayed stay, and `seen` does not advance
    /// further.
    pub fn drop_replay(&mut self) {
        self.abandon(SNAPSHOT_PEER);
    }
}
