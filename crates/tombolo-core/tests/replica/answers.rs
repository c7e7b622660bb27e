//! Syncs between two replicas, step by step.

use super::Replica;
use std::collections::VecDeque;
use tombolo_core::{
    Aim, Answered, ExclusiveWrite, Finished, Millis, Preview, SyncBody, SyncReport,
};

/// The messages on their way from a responder to an asker. They outlive the exchange they belong
/// to, as a lane between two nodes keeps the messages of an older response.
#[derive(Default)]
pub struct Answers {
    on_the_way: VecDeque<(u64, SyncBody)>,
    /// The exclusive writes of the responder that were told.
    pub exclusive: Vec<ExclusiveWrite>,
    /// The preview of a join, once it is complete.
    pub preview: Option<Preview>,
    /// The report of the last join.
    pub report: Option<SyncReport>,
    /// Number of times that the responder had to be asked with more origins named.
    pub asked_more: usize,
}

impl Answers {
    pub fn ask(&mut self, asker: &mut Replica, answerer: &mut Replica) {
        self.ask_for(asker, answerer, Aim::Join);
    }

    pub fn ask_for(&mut self, asker: &mut Replica, answerer: &mut Replica, aim: Aim) {
        self.ask_with(asker, answerer, aim, Vec::new());
    }

    /// Asks with all origins of these parts, and again with those that the answerer wants named.
    pub fn ask_with(
        &mut self,
        asker: &mut Replica,
        answerer: &mut Replica,
        aim: Aim,
        whole: Vec<u8>,
    ) {
        // Each has told the other how the table is declared.
        answerer.adopt(asker.epoch);
        let mut whole = whole;
        for _ in 0..2 {
            let (session, body) = asker.table.ask(answerer.id, aim, whole, Millis(0));
            let SyncBody::Ask(ask) = body else { panic!("a question is an Ask, not {body:?}") };
            match answerer.table.answer(asker.id, session, ask) {
                SyncBody::AskMore { parts } => whole = parts,
                begin => return self.on_the_way.push_back((session, begin)),
            }
            self.asked_more += 1;
        }
        panic!("whoever names what the answerer wants named is answered");
    }

    /// The answerer does a piece. False if it has nothing to do.
    pub fn answer(&mut self, asker: &Replica, answerer: &mut Replica) -> bool {
        match answerer.table.answer_step(asker.id) {
            Answered::Nothing => false,
            Answered::Walked => true,
            Answered::Send(session, body) => {
                self.on_the_way.push_back((session, body));
                true
            }
        }
    }

    /// The asker gets the next piece. False if none is on its way.
    pub fn arrive(&mut self, asker: &mut Replica, answerer: &Replica) -> bool {
        let Some((session, body)) = self.on_the_way.pop_front() else { return false };
        asker.adopt(answerer.epoch);
        let table = &mut asker.table;
        let from = answerer.id;
        let now = Millis(0);
        match body {
            SyncBody::Ask(_) | SyncBody::AskMore { .. } => panic!("{body:?} was answered at once"),
            SyncBody::Offer | SyncBody::Cancel | SyncBody::Full { .. } => {
                panic!("{body:?} is no part of a response")
            }
            SyncBody::Begin(begin) => table.on_begin(from, session, &begin, now),
            SyncBody::Chunk(chunk) => {
                self.exclusive.extend(table.on_chunk(from, session, &chunk, now));
            }
            SyncBody::Done(end) => {
                table.on_done(from, session, end, now);
            }
        }
        true
    }

    /// The asker applies a piece of the end. False if there is nothing to apply.
    pub fn finish(&mut self, asker: &mut Replica, answerer: &Replica) -> bool {
        match asker.table.finish_step(answerer.id) {
            Finished::Waits => unreachable!("only an open table makes a response wait"),
            Finished::Surveyed(_) | Finished::Pruned => unreachable!("the memory has no limit"),
            Finished::Nothing => return false,
            Finished::Walked | Finished::Filled(_) | Finished::Overridden => {}
            Finished::Exclusive(exclusive) => self.exclusive.extend(exclusive),
            Finished::Looked(preview) => self.preview = Some(preview),
            Finished::Complete(report) => self.report = Some(report),
        }
        true
    }

    /// All that is left of an exchange.
    pub fn run(&mut self, asker: &mut Replica, answerer: &mut Replica) {
        while self.answer(asker, answerer)
            || self.arrive(asker, answerer)
            || self.finish(asker, answerer)
        {
            asker.check_counts();
        }
        assert_eq!(asker.table.asking(answerer.id), None, "the exchange is complete");
    }

    /// Drops the messages that were on their way, as a broken link does.
    pub fn clear(&mut self) {
        self.on_the_way.clear();
    }
}

/// One whole exchange.
pub fn exchange(asker: &mut Replica, answerer: &mut Replica, aim: Aim) -> Answers {
    let mut answers = Answers::default();
    answers.ask_for(asker, answerer, aim);
    answers.run(asker, answerer);
    answers
}
