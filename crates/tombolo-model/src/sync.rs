//! The rule "Syncs", in steps that can interleave with all other steps.
//!
//! 1. The requester sends its `seen`.
//! 2. The responder notes its own `seen`, live dots and pending removals (`begin_response`).
//! 3. The responder scans its keys, and sends each of which the requester lacks something (`scan`).
//! 4. The responder sends what it noted in step 2 (`end_scan`).
//! 5. The requester removes the values that the responder had seen and no longer stored (`finish`),
//!    and then advances its `seen` (`advance_seen`).

use crate::bounds::{Rules, Variant};
use crate::dots::Dots;
use crate::state::{Message, RequesterState, ResponseEnd, Scan, State};

impl State {
    /// Delivers the first pending message between two nodes.
    pub(crate) fn deliver(&mut self, from: usize, to: usize, keys: usize, rules: &Rules) {
        let message = self.queues[from][to].remove(0);
        match message {
            Message::Op(dot) => self.apply_op(to, from, dot, rules),
            Message::Resume => self.request_sync(to, from, rules),
            Message::RequestSync { seen, live } => {
                self.begin_response(to, from, (seen, live), keys, rules)
            }
            Message::Begin { seen, clock } => self.begin(to, seen, clock, rules),
            Message::Chunk { key, now, list, entries } => {
                self.apply_chunk(to, key, now, list, entries, rules);
            }
            Message::Done(end) => self.finish(to, from, end, rules),
        }
    }

    /// Starts a sync response: the responder notes its state, in one step.
    fn begin_response(
        &mut self,
        at: usize,
        requester: usize,
        (requester_seen, requester_live): (Dots, Dots),
        keys: usize,
        rules: &Rules,
    ) {
        let node = &mut self.nodes[at];
        let at_begin = ResponseEnd {
            seen: node.seen,
            alive: node.live,
            pending_removals: node.pending_removals,
            dead: Dots::NONE,
        };
        let keys_left = (1 << keys) - 1;
        node.scans[requester] = Some(Scan { requester_seen, requester_live, at_begin, keys_left });
        let clock = if rules.has(Variant::BeginWithoutClock) { 0 } else { node.clock };
        let begin = Message::Begin { seen: node.seen, clock };
        // Without timestamps, `Begin` carries nothing that `Done` does not repeat, so it is
        // omitted.
        if rules.is_lww() || rules.has(Variant::SeenMovesFirst) {
            self.send(at, requester, begin);
        }
    }

    fn begin(&mut self, at: usize, seen: Dots, clock: u8, rules: &Rules) {
        self.advance_clock(at, clock);
        if rules.has(Variant::SeenMovesFirst) {
            self.advance(at, seen, rules);
        }
    }

    /// Sends the present content of a key, if the requester lacks any of it.
    pub(crate) fn scan(&mut self, at: usize, requester: usize, key: u8, rules: &Rules) {
        let node = &mut self.nodes[at];
        // Send the key's current content, even if it was written after the response began.
        let now = node.seen;
        let live = node.live;
        let scan = node.scans[requester].as_mut().expect("only a walk under way comes to a key");
        scan.keys_left &= !(1 << key);
        let scan = *scan;
        let list = self.of_key(live, key);
        let mut entries = list - scan.requester_seen - scan.requester_live;
        if rules.has(Variant::NothingNewerThanBegin) {
            entries = entries & scan.at_begin.seen;
        }
        // If the requester lacks nothing of the key, the end of the sync is enough to remove its
        // dead dots.
        if !entries.is_empty() {
            self.send(at, requester, Message::Chunk { key, now, list, entries });
        }
    }

    /// Applies the entries of a chunk, and removes the requester's siblings of the key that the
    /// responder has seen and does not list.
    fn apply_chunk(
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
    pub(crate) fn end_scan(&mut self, at: usize, requester: usize, rules: &Rules) {
        let node = &mut self.nodes[at];
        let scan = node.scans[requester].take().expect("only a walk under way ends");
        let mut end = scan.at_begin;
        if rules.has(Variant::SeenReadAtTheEnd) {
            end.seen = node.seen;
        }
        if rules.has(Variant::ResponseWithoutPendingRemovals) {
            end.pending_removals = Dots::NONE;
        }
        if rules.has(Variant::DeadFromRequestersList) {
            end.dead = (scan.requester_live & (node.seen | node.pending_removals)) - node.live;
        }
        self.send(at, requester, Message::Done(end));
    }

    /// Applies the end of the response at the requester: makes the removals. `seen` advances last,
    /// in the same step or in its own.
    fn finish(&mut self, at: usize, from: usize, end: ResponseEnd, rules: &Rules) {
        self.make_removals(at, &end, rules);
        self.nodes[at].syncs[from] = RequesterState::Finishing(end);
        if !rules.done_in_steps {
            self.advance_seen(at, from, rules);
        }
    }

    /// Completes a sync: `seen` advances.
    pub(crate) fn advance_seen(&mut self, at: usize, from: usize, rules: &Rules) {
        let RequesterState::Finishing(end) = self.nodes[at].syncs[from] else {
            panic!("`seen` moves only behind the end of a sync");
        };
        // Since the first removals, ops may have made a dot live that is dead in the response.
        if rules.done_in_steps && !rules.has(Variant::RemovalsWorkedOutOnce) {
            self.make_removals(at, &end, rules);
        }
        self.nodes[at].syncs[from] = RequesterState::Idle;
        self.nodes[at].fresh = false;
        // Advance `seen` last, so that it never covers a dot before the dot has arrived
        // (rule "Syncs").
        self.advance(at, end.seen, rules);
    }

    fn make_removals(&mut self, at: usize, end: &ResponseEnd, rules: &Rules) {
        let live = self.nodes[at].live;
        let mut gone = (live & end.seen) - end.alive;
        if rules.has(Variant::DeadFromRequestersList) {
            gone = end.dead;
        }
        // Tombstones are kept until they are stable. The responder may have dropped one although
        // older values are still on their way to the requester.
        if rules.is_lww() && !rules.has(Variant::TombstonesRemoved) {
            gone = self.values(gone);
        }
        self.remove_all(at, gone | end.pending_removals, rules);
    }

    /// Interrupts a sync. What was applied stays. Pending parts of the response are discarded.
    pub(crate) fn cut(&mut self, requester: usize, responder: usize) {
        self.nodes[requester].syncs[responder] = RequesterState::Idle;
        self.nodes[responder].scans[requester] = None;
        let is_request = |message: &Message| matches!(message, Message::RequestSync { .. });
        self.queues[requester][responder].retain(|message| !is_request(message));
        // The same queue also carries ops, and sync requests in the other direction. Keep both.
        let is_other = |message: &Message| matches!(message, Message::Op(_) | Message::Resume);
        self.queues[responder][requester]
            .retain(|message| is_other(message) || is_request(message));
    }
}
