//! The rule "Syncs", in steps that can interleave with all other steps.
//!
//! 1. The requester sends its `seen`.
//! 2. The responder notes its own `seen`, live dots and pending removals (`capture`).
//! 3. The responder scans its keys, and sends each of which the requester lacks something (`walk`).
//! 4. The responder sends what it noted in step 2 (`end_walk`).
//! 5. The requester removes the values that the responder had seen and no longer stored (`finish`),
//!    and then advances its `seen` (`move_seen`).

use crate::bounds::{Rules, Variant};
use crate::dots::Dots;
use crate::state::{Answer, Asking, Message, State, Walk};

impl State {
    /// Delivers the first pending message between two nodes.
    pub(crate) fn deliver(&mut self, from: usize, to: usize, keys: usize, rules: &Rules) {
        let message = self.queues[from][to].remove(0);
        match message {
            Message::Op(dot) => self.take_in(to, from, dot, rules),
            Message::Resume => self.ask(to, from, rules),
            Message::Ask { seen, live } => self.capture(to, from, (seen, live), keys, rules),
            Message::Begin { seen, clock } => self.begin(to, seen, clock, rules),
            Message::Chunk { key, now, list, entries } => {
                self.take_chunk(to, key, now, list, entries, rules);
            }
            Message::Done(answer) => self.finish(to, from, answer, rules),
        }
    }

    /// Starts a sync response: the responder notes its state, in one step.
    fn capture(
        &mut self,
        at: usize,
        asker: usize,
        (asker_seen, asker_live): (Dots, Dots),
        keys: usize,
        rules: &Rules,
    ) {
        let node = &mut self.nodes[at];
        let captured = Answer {
            seen: node.seen,
            alive: node.live,
            removed_ahead: node.removed_ahead,
            dead: Dots::NONE,
        };
        let keys_left = (1 << keys) - 1;
        node.walks[asker] = Some(Walk { asker_seen, asker_live, captured, keys_left });
        let clock = if rules.has(Variant::BeginWithoutClock) { 0 } else { node.clock };
        let begin = Message::Begin { seen: node.seen, clock };
        // Without timestamps, `Begin` carries nothing that `Done` does not repeat, so it is
        // omitted.
        if rules.is_lww() || rules.has(Variant::SeenMovesFirst) {
            self.send(at, asker, begin);
        }
    }

    fn begin(&mut self, at: usize, seen: Dots, clock: u8, rules: &Rules) {
        self.hear_clock(at, clock);
        if rules.has(Variant::SeenMovesFirst) {
            self.advance(at, seen, rules);
        }
    }

    /// Sends the present content of a key, if the requester lacks any of it.
    pub(crate) fn walk(&mut self, at: usize, asker: usize, key: u8, rules: &Rules) {
        let node = &mut self.nodes[at];
        // Send the key's current content, even if it was written after the response began.
        let now = node.seen;
        let live = node.live;
        let walk = node.walks[asker].as_mut().expect("only a walk under way comes to a key");
        walk.keys_left &= !(1 << key);
        let walk = *walk;
        let list = self.of_key(live, key);
        let mut entries = list - walk.asker_seen - walk.asker_live;
        if rules.has(Variant::NothingNewerThanCaptured) {
            entries = entries & walk.captured.seen;
        }
        // If the requester lacks nothing of the key, the end of the sync is enough to remove its
        // dead dots.
        if !entries.is_empty() {
            self.send(at, asker, Message::Chunk { key, now, list, entries });
        }
    }

    /// Applies the entries of a chunk, and removes the requester's siblings of the key that the
    /// responder has seen and does not list.
    fn take_chunk(
        &mut self,
        at: usize,
        key: u8,
        now: Dots,
        list: Dots,
        entries: Dots,
        rules: &Rules,
    ) {
        for dot in entries {
            self.put(at, dot, rules);
        }
        let siblings = self.of_key(self.nodes[at].live, key);
        // Remove only siblings that the responder has seen: its list says nothing about newer ones.
        self.remove_all(at, (siblings & now) - list, rules);
    }

    /// Sends the end of the response.
    pub(crate) fn end_walk(&mut self, at: usize, asker: usize, rules: &Rules) {
        let node = &mut self.nodes[at];
        let walk = node.walks[asker].take().expect("only a walk under way ends");
        let mut answer = walk.captured;
        if rules.has(Variant::SeenReadAtTheEnd) {
            answer.seen = node.seen;
        }
        if rules.has(Variant::AnswerWithoutRemovedAhead) {
            answer.removed_ahead = Dots::NONE;
        }
        if rules.has(Variant::DeadFromAskersList) {
            answer.dead = (walk.asker_live & (node.seen | node.removed_ahead)) - node.live;
        }
        self.send(at, asker, Message::Done(answer));
    }

    /// Applies the end of the response at the requester: makes the removals. `seen` advances last,
    /// in the same step or in its own.
    fn finish(&mut self, at: usize, from: usize, answer: Answer, rules: &Rules) {
        self.make_removals(at, &answer, rules);
        self.nodes[at].asking[from] = Asking::Finishing(answer);
        if !rules.done_in_steps {
            self.move_seen(at, from, rules);
        }
    }

    /// Completes a sync: `seen` advances.
    pub(crate) fn move_seen(&mut self, at: usize, from: usize, rules: &Rules) {
        let Asking::Finishing(answer) = self.nodes[at].asking[from] else {
            panic!("`seen` moves only behind the end of a sync");
        };
        // Since the first removals, ops may have made a dot live that is dead in the response.
        if rules.done_in_steps && !rules.has(Variant::RemovalsWorkedOutOnce) {
            self.make_removals(at, &answer, rules);
        }
        self.nodes[at].asking[from] = Asking::Idle;
        self.nodes[at].fresh = false;
        // Advance `seen` last, so that it never covers a dot before the dot has arrived
        // (rule "Syncs").
        self.advance(at, answer.seen, rules);
    }

    fn make_removals(&mut self, at: usize, answer: &Answer, rules: &Rules) {
        let live = self.nodes[at].live;
        let mut gone = (live & answer.seen) - answer.alive;
        if rules.has(Variant::DeadFromAskersList) {
            gone = answer.dead;
        }
        // Tombstones are kept until they are stable. The responder may have dropped one although
        // older values are still on their way to the requester.
        if rules.is_lww() && !rules.has(Variant::TombstonesRemoved) {
            gone = self.values(gone);
        }
        self.remove_all(at, gone | answer.removed_ahead, rules);
    }

    /// Interrupts a sync. What was applied stays. Pending parts of the response are discarded.
    pub(crate) fn cut(&mut self, asker: usize, answerer: usize) {
        self.nodes[asker].asking[answerer] = Asking::Idle;
        self.nodes[answerer].walks[asker] = None;
        let is_ask = |message: &Message| matches!(message, Message::Ask { .. });
        self.queues[asker][answerer].retain(|message| !is_ask(message));
        // The same queue also carries ops, and sync requests in the other direction. Keep both.
        let is_other = |message: &Message| matches!(message, Message::Op(_) | Message::Resume);
        self.queues[answerer][asker].retain(|message| is_other(message) || is_ask(message));
    }
}
