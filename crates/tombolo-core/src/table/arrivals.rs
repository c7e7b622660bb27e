//! Taking in the ops of peers (rule 3), in an order that keeps the table whole (rule 16).

use super::Table;
use crate::clock::{Dot, VersionVector};
use crate::early::{OpFrame, is_in_turn};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::store::{BatchKind, Store};
use crate::sync::FinishStep;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The result of an op that a peer sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpArrival {
    /// The op was taken in, or was known already.
    InOrder,
    /// A write that the op follows is missing: request a sync from the peer. The op was taken in,
    /// or waits for that write.
    Gap,
    /// The op was not taken in, because the table is paused. A sync brings it afterwards.
    Paused,
}

impl<S: Store> Table<S> {
    /// Takes in an op from the linked peer `from`: its own (rule 3), or one of the leader that it
    /// passes on (rule 12).
    #[inline]
    pub fn apply_op(&mut self, from: Incarnation, op: &OpRef<'_>) -> OpArrival {
        let ops = core::slice::from_ref(op);
        self.divert(from, ops).unwrap_or_else(|| {
            self.free_cleared_for_ops(from, 1);
            self.apply_in_turn(from, op)
        })
    }

    /// Takes in a batch of the linked peer `from`: its ops, in the order of their dots (rule 3).
    /// Readers see all of them at once.
    pub fn apply_batch(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> OpArrival {
        if let Some(arrival) = self.divert(from, ops) {
            return arrival;
        }
        self.content.replica_mut().begin(BatchKind::of_values(ops.iter().map(|op| op.entry.value)));
        let arrival = ops.iter().fold(OpArrival::InOrder, |_, op| self.apply_in_turn(from, op));
        self.content.replica_mut().commit();
        arrival
    }

    /// Handles the ops of one frame, unless they are in turn and the table is not paused.
    #[inline]
    fn divert(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> Option<OpArrival> {
        if self.paused {
            ops.iter().for_each(|op| self.waiting_ops.note_dropped(from, op.entry.dot));
            return Some(OpArrival::Paused);
        }
        let dot = ops.first()?.entry.dot;
        if self.waiting_ops.has_dropped(from) && dot.seq > self.seen_of(dot.origin) {
            return self.divert_after_pause(from, ops);
        }
        // The ops that a leader passes on are ordered with its own by nothing but the link.
        if is_in_turn(ops.first()?, |origin| self.seen_of(origin))
            && !self.waiting_ops.has_from(from)
        {
            return None;
        }
        self.wait_or_apply(from, ops);
        Some(OpArrival::Gap)
    }

    /// Makes the first new ops of a link follow those that the pause has dropped. If these were
    /// passed on for other origins, no gap in the sequence numbers shows that they are missing.
    #[cold]
    fn divert_after_pause(&mut self, from: Incarnation, ops: &[OpRef<'_>]) -> Option<OpArrival> {
        let after = [ops[0].after, self.waiting_ops.take_dropped(from).as_slice()].concat();
        let mut ops = ops.to_vec();
        ops[0].after = &after;
        self.divert(from, &ops)
    }

    /// Makes ops wait for the writes that they follow. Without room, applies them and all others.
    #[cold]
    fn wait_or_apply(&mut self, from: Incarnation, ops: &[OpRef<'_>]) {
        let buffer_bytes = self.buffer_limit();
        if !self.is_attached(from) || self.waiting_ops.keep(from, ops, buffer_bytes) {
            return;
        }
        let frames = self.waiting_ops.take_all();
        self.apply_at_once(frames);
        // A single op needs no batch, and a table that is catching up gets many of them.
        if ops.len() == 1 {
            return self.apply_in_any_order(from, ops);
        }
        self.content.replica_mut().begin(BatchKind::of_values(ops.iter().map(|op| op.entry.value)));
        self.apply_in_any_order(from, ops);
        self.content.replica_mut().commit();
    }

    #[inline]
    fn apply_in_turn(&mut self, from: Incarnation, op: &OpRef<'_>) -> OpArrival {
        let dot = op.entry.dot;
        // Observe the stamp even if the op is ignored: later local writes must have higher stamps
        // (rule 2).
        self.content.replica_mut().observe(op.entry.timestamp);
        let Some(is_new) = self.peers.on_op(from, dot, self.content.replica()) else {
            // The peer is not attached here yet, so the op was not taken in. A sync brings it.
            return OpArrival::Gap;
        };
        if is_new {
            // The op may be that of another side's leader, or come from another site and not be
            // passed on to a merging peer. So this node's next op has to name it (rule 16).
            if self.peers.has_merging_peers() {
                self.content.replica_mut().note_unrelayed();
            }
            self.content.merge_op(op);
        }
        let seen_seq = self.peers.advance_seen(from, dot.origin, self.content.replica_mut());
        if seen_seq >= dot.seq {
            OpArrival::InOrder
        } else {
            self.claim_overtaken(from, dot, seen_seq)
        }
    }

    /// Advances `seen` over an op that is next, although it is outside of its link's interval: the
    /// attachment at the end of a hold overtakes the ops that were queued before the hold.
    #[cold]
    fn claim_overtaken(&mut self, from: Incarnation, dot: Dot, seen: u64) -> OpArrival {
        if dot.seq - seen > 1 {
            return OpArrival::Gap;
        }
        self.content.replica_mut().advance(dot.origin, dot.seq);
        self.peers.advance_seen(from, dot.origin, self.content.replica_mut());
        OpArrival::InOrder
    }

    /// Applies ops, and moves the horizon over those that are not in turn.
    fn apply_in_any_order(&mut self, from: Incarnation, ops: &[OpRef<'_>]) {
        if self.is_remote(from) {
            self.content.replica_mut().note_unrelayed();
        }
        ops.iter().for_each(|op| _ = self.apply_in_turn(from, op));
        self.reflect(ops);
    }

    /// Moves the horizon over ops that were applied, and over the writes that they follow.
    fn reflect(&mut self, ops: &[OpRef<'_>]) {
        let dots = ops.iter().flat_map(|op| op.after.iter().chain([&op.entry.dot]));
        self.content.replica_mut().raise_high_water_mark(dots.map(|dot| (dot.origin, dot.seq)));
    }

    /// Applies the complete response of `peer` and the ops that follow it in one step, if the table
    /// is whole afterwards.
    pub(super) fn finish_at_once(&mut self, peer: Incarnation) -> FinishStep {
        let Some((theirs, high_water_mark)) = self.syncs.waiting(peer) else {
            return FinishStep::Nothing;
        };
        let mut seen = self.seen();
        seen.join(theirs);
        let in_turn = self.waiting_ops.follow(&mut seen);
        if !seen.includes(high_water_mark) {
            return FinishStep::Waits;
        }
        let frames = self.waiting_ops.take(in_turn);
        self.content.replica_mut().begin(BatchKind::Long);
        // The ops go first: unlike a chunk, an op tells the ledger what its writer has discarded.
        for frame in &frames {
            let ops = frame.ops();
            if self.is_remote(frame.from) {
                self.content.replica_mut().note_unrelayed();
            }
            ops.iter().for_each(|op| _ = self.apply_in_turn(frame.from, op));
            self.syncs.on_late_ops(peer, &ops);
        }
        let finished = self.syncs.close(&mut self.content, &mut self.peers, peer);
        frames.iter().for_each(|frame| self.reflect(&frame.ops()));
        self.content.replica_mut().commit();
        finished
    }

    /// Bytes that the ops, and each sync, may keep from the readers. A table that is not whole has
    /// nothing to gain by waiting.
    pub(super) fn buffer_limit(&self) -> usize {
        if self.is_open && self.is_consistent() { self.limits.one_step_bytes } else { 0 }
    }

    /// Notes that clients use the table from now on. Before, no op and no sync waits.
    pub fn open(&mut self) {
        self.is_open = true;
        if self.is_consistent() {
            self.content.replica_mut().drop_high_water_mark();
        }
    }

    /// Applies the ops that need not wait any more. Returns the peers whose ops have stopped
    /// waiting since the last call: they need an acknowledgement.
    pub fn release_ops(&mut self) -> BTreeSet<Incarnation> {
        if !self.waiting_ops.is_empty() {
            let frames = match self.is_consistent() {
                true => self.waiting_ops.take_in_turn(self.seen()),
                false => self.waiting_ops.take_all(),
            };
            self.apply_at_once(frames);
        }
        self.waiting_ops.take_unacknowledged()
    }

    fn apply_at_once(&mut self, frames: Vec<OpFrame>) {
        if !frames.is_empty() {
            self.content.replica_mut().begin(BatchKind::Long);
            frames.iter().for_each(|frame| self.apply_in_any_order(frame.from, &frame.ops()));
            self.content.replica_mut().commit();
        }
    }

    /// Ends the waits of ops and syncs that have lasted for `timeout` milliseconds. The table is
    /// catching up then.
    pub fn end_waits(&mut self, now: Millis, timeout: u64) {
        self.syncs.end_waits(&mut self.content, now, timeout);
        if self.waiting_ops.is_overdue(now, timeout) {
            let mut frames = self.waiting_ops.take_in_turn(self.seen());
            frames.extend(self.waiting_ops.take_all());
            self.apply_at_once(frames);
        }
    }

    /// The ops that wait for writes that they follow: the peer that sent each, and its dot.
    pub fn waiting_ops(&self) -> impl Iterator<Item = (Incarnation, Dot)> + '_ {
        self.waiting_ops.iter()
    }

    /// Returns true if the sync with `peer` that has just ended must be repeated for waiting ops:
    /// its response may have begun before the peer had the writes that they follow.
    ///
    /// An op causes one repeat at most. A peer that only passes it on may lack those writes too.
    pub fn take_repeat(&mut self, peer: Incarnation) -> bool {
        self.waiting_ops.take_repeat(peer)
    }

    /// Returns true if the table holds whole transactions, each with all that it follows. Only
    /// such a state may be saved.
    pub fn is_consistent(&self) -> bool {
        self.content.replica().is_consistent()
    }

    /// Returns true while the table is not whole, and for a moment afterwards.
    pub fn is_catching_up(&self) -> bool {
        self.content.replica().high_water_mark().is_catching_up()
    }

    /// The components of the horizon that `seen` does not cover.
    pub(crate) fn ahead(&self) -> VersionVector {
        self.content.replica().ahead()
    }

    /// Ends catching up once none of the missing writes could arrive for `calm` milliseconds.
    /// `may_arrive` tests the first missing write of an origin.
    ///
    /// Returns the writes that the table goes on without, if it has ended now. Usually there are
    /// none.
    pub fn end_catching_up(
        &mut self,
        now: Millis,
        calm: u64,
        may_arrive: impl Fn(&Self, Dot) -> bool,
    ) -> Option<VersionVector> {
        let ahead = self.ahead();
        let first = |origin| Dot { origin, seq: self.seen_of(origin) + 1 };
        let expects_more = ahead.iter().any(|(origin, _)| may_arrive(self, first(origin)));
        self.content
            .replica_mut()
            .drop_high_water_mark_when_calm(expects_more, now, calm)
            .then_some(ahead)
    }
}
