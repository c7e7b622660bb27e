//! Snapshots: a table is recorded, and later filled from the recording.
//!
//! A recording is the response of a sync (rule 4) to a peer that has nothing and reads it later. It
//! is made in the same short steps, concurrently with writers. It is replayed by the same code,
//! which advances `seen` last. So a restart from a recording keeps the guarantees of a sync. A
//! value that was deleted before the recording is not in it. A value that was deleted later is
//! removed by the first sync, as on a node that was away.

use super::Table;
use crate::id::Incarnation;
use crate::message::{Ask, SyncBody};
use crate::store::Store;
use crate::sync::{Aim, Answered, Finished, SyncReport};
use crate::time::Millis;
use alloc::vec::Vec;

/// The placeholder peer: the asker while a snapshot is recorded, and the responder in a replay.
const RECORD: Incarnation = Incarnation::NOBODY;

/// Result of replaying one message of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replayed {
    /// More messages must follow.
    More,
    /// The replay is complete, and the table's `seen` covers the snapshot.
    Complete(SyncReport),
    /// The messages are not in the recorded order. `seen` has not advanced.
    Refused,
}

impl<S: Store> Table<S> {
    /// Begins recording a snapshot: captures the state of the table in one step, and returns the
    /// first message. An unfinished recording is dropped.
    pub fn record(&mut self) -> SyncBody {
        // An empty request stands for a peer that has nothing, so the response contains everything.
        self.answer(RECORD, 0, Ask::default())
    }

    /// Does a bounded step of the recording: scans some records, or returns one chunk.
    /// [`SyncBody::Done`] is the last message.
    pub fn record_step(&mut self) -> Answered {
        self.answer_step(RECORD)
    }

    /// Drops an unfinished recording.
    pub fn drop_record(&mut self) {
        self.responses.close(RECORD);
    }

    /// Replays one message of a snapshot. Nothing else may fill or write the table during a replay.
    /// The last message costs a walk over the table.
    pub fn replay(&mut self, now: Millis, body: SyncBody) -> Replayed {
        let is_open = self.asking(RECORD).is_some();
        // No other sync runs during a replay, so the last session is that of the recording.
        let session = self.syncs.last_session();
        match body {
            SyncBody::Begin(begin) if !is_open => {
                let (session, _) = self.ask(RECORD, Aim::Join, Vec::new(), now);
                self.on_begin(RECORD, session, &begin, now);
                Replayed::More
            }
            SyncBody::Chunk(chunk) if is_open => {
                self.on_chunk(RECORD, session, &chunk, now);
                Replayed::More
            }
            SyncBody::Done { live, removed_ahead } if is_open => {
                // No client uses the table yet, so all steps of the final phase run at once.
                self.on_done(RECORD, session, live, removed_ahead, now);
                loop {
                    match self.finish_step(RECORD) {
                        Finished::Walked => {}
                        Finished::Complete(report) => return Replayed::Complete(report),
                        _ => break,
                    }
                }
                self.drop_replay();
                Replayed::Refused
            }
            _ => {
                self.drop_replay();
                Replayed::Refused
            }
        }
    }

    /// Ends a replay, complete or not. Entries that were replayed stay, and `seen` does not advance
    /// further.
    pub fn drop_replay(&mut self) {
        self.abandon(RECORD);
    }
}
