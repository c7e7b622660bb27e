//! Syncs between two replicas, step by step.

use super::Replica;
use std::collections::VecDeque;
use tombolo_core::{
    ExclusiveWrite, FinishStep, Millis, Preview, ResponseStep, SyncBody, SyncGoal, SyncReport,
};

/// The messages in flight from a responder to a requester. They outlive their sync, just as a
/// connection may still deliver the messages of an older response.
#[derive(Default)]
pub struct RecordedResponses {
    on_the_way: VecDeque<(u64, SyncBody)>,
    /// The responder's exclusive writes that the requester has found.
    pub exclusive: Vec<ExclusiveWrite>,
    /// The preview of a merge, once it is complete.
    pub preview: Option<Preview>,
    /// The report of the last merge.
    pub report: Option<SyncReport>,
    /// The number of times that the responder needed a request that lists more origins.
    pub repeated_requests: usize,
}

impl RecordedResponses {
    pub fn request_sync(&mut self, requester: &mut Replica, responder: &mut Replica) {
        self.start_sync(requester, responder, SyncGoal::Merge);
    }

    pub fn start_sync(&mut self, requester: &mut Replica, responder: &mut Replica, goal: SyncGoal) {
        self.request_with(requester, responder, goal, Vec::new());
    }

    /// Sends a request that lists all origins of these digest parts, and repeats it with the parts
    /// that the responder needs.
    pub fn request_with(
        &mut self,
        requester: &mut Replica,
        responder: &mut Replica,
        goal: SyncGoal,
        entire: Vec<u8>,
    ) {
        // Both nodes have exchanged their configs before a sync.
        responder.adopt(requester.config_version);
        let mut entire = entire;
        for _ in 0..2 {
            let (session, body) =
                requester.table.request_sync(responder.id, goal, entire, Millis(0));
            let SyncBody::Request(sync_request) = body else {
                panic!("a sync starts with a request, not {body:?}")
            };
            match responder.table.begin_response(requester.id, session, sync_request) {
                SyncBody::NeedOrigins { parts } => entire = parts,
                begin => return self.on_the_way.push_back((session, begin)),
            }
            self.repeated_requests += 1;
        }
        panic!("a request that lists the missing origins gets a response");
    }

    /// Does one step of the response. Returns false if there is nothing to do.
    pub fn respond(&mut self, requester: &Replica, responder: &mut Replica) -> bool {
        match responder.table.response_step(requester.id) {
            ResponseStep::Nothing => false,
            ResponseStep::Walked => true,
            ResponseStep::Send(session, body) => {
                self.on_the_way.push_back((session, body));
                true
            }
        }
    }

    /// Delivers the next message to the requester. Returns false if none is in flight.
    pub fn arrive(&mut self, requester: &mut Replica, responder: &Replica) -> bool {
        let Some((session, body)) = self.on_the_way.pop_front() else { return false };
        requester.adopt(responder.config_version);
        let table = &mut requester.table;
        let from = responder.id;
        let now = Millis(0);
        match body {
            SyncBody::Request(_) | SyncBody::NeedOrigins { .. } => {
                panic!("{body:?} was answered at once")
            }
            SyncBody::Offer | SyncBody::Cancel | SyncBody::OutOfMemory { .. } => {
                panic!("{body:?} is no part of a response")
            }
            SyncBody::Begin(begin) => table.on_begin(from, session, &begin, now),
            SyncBody::Chunk(chunk) => {
                self.exclusive.extend(table.on_chunk(from, session, &chunk, now));
            }
            SyncBody::End(end) => {
                table.on_end(from, session, end, now);
            }
        }
        true
    }

    /// Does one step of the requester's final phase. Returns false if there is nothing to apply.
    pub fn finish(&mut self, requester: &mut Replica, responder: &Replica) -> bool {
        match requester.table.finish_step(responder.id) {
            FinishStep::Waits => unreachable!("only an open table makes a response wait"),
            FinishStep::Estimated(_) | FinishStep::Pruned => {
                unreachable!("the memory has no limit")
            }
            FinishStep::Nothing => return false,
            FinishStep::Walked | FinishStep::PartReceived(_) | FinishStep::Overridden => {}
            FinishStep::Exclusive(exclusive) => self.exclusive.extend(exclusive),
            FinishStep::Previewed(preview) => self.preview = Some(preview),
            FinishStep::Complete(report) => self.report = Some(report),
        }
        true
    }

    /// Runs the rest of the sync.
    pub fn run(&mut self, requester: &mut Replica, responder: &mut Replica) {
        while self.respond(requester, responder)
            || self.arrive(requester, responder)
            || self.finish(requester, responder)
        {
            requester.check_counts();
        }
        assert_eq!(requester.table.sync_activity(responder.id), None, "the exchange is complete");
    }

    /// Drops the messages that were in flight, as a broken link does.
    pub fn clear(&mut self) {
        self.on_the_way.clear();
    }
}

/// Runs one complete sync.
pub fn exchange(
    requester: &mut Replica,
    responder: &mut Replica,
    goal: SyncGoal,
) -> RecordedResponses {
    let mut responses = RecordedResponses::default();
    responses.start_sync(requester, responder, goal);
    responses.run(requester, responder);
    responses
}
