//! Ops that have arrived before writes that they depend on, and wait for those writes
//! (rule "Catching up").
//!
//! Suppose that node C gets the op B.3 of a new leader, which depends on A.8 of the previous
//! leader. If C applied B.3 at once, its readers would see a state that never existed on a leader.
//! So B.3 waits here until A.8 has arrived. The table limits both the size and the duration of that
//! wait.
//!
//! An op is *in turn* once all its dependencies are applied. A waiting op is like one that is still
//! in flight: it is not acknowledged, and it is lost with its link.
//!
//! Invariant: the ops of one link leave in the order of their arrival, and the ops of one
//! transaction leave together.
//!
//! The unit that waits is a *frame*: a single op, or all ops of one transaction.

use crate::causality::{Dot, VersionVector};
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::request::{ExecutedRequest, RequestRef};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

/// The waiting ops, in the order of their arrival.
///
/// Invariant: `bytes` is the total size of `frames`, and `senders` has exactly their senders.
#[derive(Default, Debug)]
pub struct WaitingOps {
    frames: Vec<OpFrame>,
    bytes: usize,
    /// The peers that have sent the frames.
    senders: BTreeSet<Incarnation>,
    /// The peers whose ops have stopped waiting, and were not acknowledged since.
    unacknowledged: BTreeSet<Incarnation>,
    /// The ops that a pause of the table has dropped, by the peer that sent them. That peer's next
    /// op depends on them.
    dropped: BTreeMap<Incarnation, VersionVector>,
}

/// One op, or the ops of one transaction.
#[derive(Debug)]
pub struct OpFrame {
    /// The peer that sent the ops.
    pub from: Incarnation,
    ops: Vec<OwnedOp>,
    bytes: usize,
    /// The time of the first tick after the arrival.
    since: Option<Millis>,
    /// True once a sync was requested again because these ops were still waiting when the previous
    /// sync ended. That is done only once for them.
    has_repeated: bool,
}

/// One op, owned.
#[derive(Debug)]
struct OwnedOp {
    key: Box<[u8]>,
    entry: Entry,
    replaces: Box<[Dot]>,
    after: Box<[Dot]>,
    request: Option<ExecutedRequest>,
}

/// Returns true if `op` can be applied at once: `seen` covers all writes that it depends on, or
/// covers the op itself.
#[inline]
pub fn is_in_turn(op: &OpRef<'_>, seen: impl Fn(Incarnation) -> u64) -> bool {
    let Dot { origin, seq } = op.entry.dot;
    let seen_seq = seen(origin);
    seq <= seen_seq || seq == seen_seq + 1 && op.after.iter().all(|dot| dot.seq <= seen(dot.origin))
}

impl WaitingOps {
    /// Returns true if no op waits.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns the sender and the dot of each op that waits for missing writes.
    pub fn iter(&self) -> impl Iterator<Item = (Incarnation, Dot)> + '_ {
        self.frames.iter().flat_map(|it| it.ops.iter().map(|op| (it.from, op.entry.dot)))
    }

    /// Returns true if ops wait that `peer` has sent.
    #[inline]
    pub fn has_from(&self, peer: Incarnation) -> bool {
        self.senders.contains(&peer)
    }

    /// Makes `ops` wait, which are one op or one transaction. Returns false, and keeps none of
    /// them, if all waiting ops would take more than `max_bytes` bytes.
    pub fn keep(&mut self, from: Incarnation, ops: &[OpRef<'_>], max_bytes: usize) -> bool {
        let bytes = ops.iter().map(OwnedOp::size).sum::<usize>();
        if self.bytes + bytes > max_bytes {
            return false;
        }
        self.bytes += bytes;
        self.senders.insert(from);
        let ops = ops.iter().map(OwnedOp::of).collect();
        self.frames.push(OpFrame { from, ops, bytes, since: None, has_repeated: false });
        true
    }

    /// Returns true if the sync with `peer` should be requested again, because ops from that peer
    /// are still waiting. Returns true only once, unless further ops of the peer begin to wait.
    pub fn take_repeat(&mut self, peer: Incarnation) -> bool {
        let last = self.frames.iter_mut().rfind(|frame| frame.from == peer);
        last.is_some_and(|frame| !mem::replace(&mut frame.has_repeated, true))
    }

    /// Plans which waiting transactions could be applied, if the table had all writes that `seen`
    /// covers. Each of them may unblock others. Returns their positions in `frames`, in the order
    /// in which to apply them, and raises `seen` over their dots. The ops of one link keep their
    /// order.
    pub fn follow(&self, seen: &mut VersionVector) -> Vec<usize> {
        let mut order = Vec::new();
        let mut left: Vec<usize> = (0..self.frames.len()).collect();
        loop {
            let before = left.len();
            let mut stuck = BTreeSet::new();
            left.retain(|at| {
                let OpFrame { from, ops, .. } = &self.frames[*at];
                let goes = !stuck.contains(from)
                    && is_in_turn(&ops[0].as_ref(), |origin| seen.seq_of(origin));
                if goes {
                    let last = ops[ops.len() - 1].entry.dot;
                    seen.raise(last.origin, last.seq);
                    order.push(*at);
                } else {
                    stuck.insert(*from);
                }
                !goes
            });
            // Repeat until nothing changes: a frame may depend on a frame that arrived later on
            // another link.
            if left.len() == before {
                return order;
            }
        }
    }

    /// Takes the waiting transactions that a table with this `seen` can apply, ordered so that each
    /// follows the writes that it depends on.
    pub fn take_in_turn(&mut self, mut seen: VersionVector) -> Vec<OpFrame> {
        let order = self.follow(&mut seen);
        self.take(order)
    }

    /// Takes all frames.
    pub fn take_all(&mut self) -> Vec<OpFrame> {
        self.take((0..self.frames.len()).collect())
    }

    /// Takes the frames at `positions`, in that order.
    pub fn take(&mut self, positions: Vec<usize>) -> Vec<OpFrame> {
        let mut frames: Vec<Option<OpFrame>> = self.frames.drain(..).map(Some).collect();
        let taken: Vec<OpFrame> =
            positions.into_iter().filter_map(|at| frames[at].take()).collect();
        self.frames = frames.into_iter().flatten().collect();
        self.senders = self.frames.iter().map(|frame| frame.from).collect();
        self.bytes -= taken.iter().map(|frame| frame.bytes).sum::<usize>();
        debug_assert_eq!(self.bytes, self.frames.iter().map(|frame| frame.bytes).sum::<usize>());
        self.unacknowledged.extend(taken.iter().map(|frame| frame.from));
        taken
    }

    /// Takes the peers whose ops have stopped waiting since the last call.
    pub fn take_unacknowledged(&mut self) -> BTreeSet<Incarnation> {
        mem::take(&mut self.unacknowledged)
    }

    /// Returns true if an op has waited for `timeout` milliseconds, counted from the first call
    /// after its arrival.
    pub fn is_overdue(&mut self, now: Millis, timeout: u64) -> bool {
        let times = self.frames.iter_mut().map(|frame| *frame.since.get_or_insert(now));
        times.min().is_some_and(|since| now.since(since) >= timeout)
    }

    /// Drops the ops that `peer` has sent.
    pub fn forget(&mut self, peer: Incarnation) {
        self.frames.retain(|frame| frame.from != peer);
        self.senders.remove(&peer);
        self.dropped.remove(&peer);
        self.bytes = self.frames.iter().map(|frame| frame.bytes).sum();
    }

    /// Drops all waiting ops, because the table is paused. Their links stay.
    pub fn drop_all(&mut self) {
        let before = mem::take(self);
        self.dropped.clone_from(&before.dropped);
        before.iter().for_each(|(from, dot)| self.note_dropped(from, dot));
    }

    /// Records that the op `dot`, which `peer` has sent, was not applied.
    pub fn note_dropped(&mut self, peer: Incarnation, dot: Dot) {
        self.dropped.entry(peer).or_default().raise(dot.origin, dot.seq);
    }

    /// Returns true if a pause of the table has dropped ops of `peer` that
    /// [`WaitingOps::take_dropped`] has not returned yet.
    #[inline]
    pub fn has_dropped(&self, peer: Incarnation) -> bool {
        self.dropped.contains_key(&peer)
    }

    /// Takes the last dropped op of each origin, among those that `peer` has sent.
    pub fn take_dropped(&mut self, peer: Incarnation) -> Vec<Dot> {
        let dropped = self.dropped.remove(&peer).unwrap_or_default();
        dropped.iter().map(|(origin, seq)| Dot { origin, seq }).collect()
    }
}

impl OpFrame {
    /// The ops, in the order of their dots.
    pub fn ops(&self) -> Vec<OpRef<'_>> {
        self.ops.iter().map(OwnedOp::as_ref).collect()
    }
}

impl OwnedOp {
    fn of(op: &OpRef<'_>) -> OwnedOp {
        let dot = op.entry.dot;
        let request = op.request.map(|RequestRef { id, floor, payload, is_payload_lost }| {
            let payload = payload.map(Arc::from);
            ExecutedRequest { id, floor, dot, payload, is_payload_lost, old: false }
        });
        let entry = op.entry.to_entry();
        OwnedOp {
            key: op.key.into(),
            entry,
            replaces: op.replaces.into(),
            after: op.after.into(),
            request,
        }
    }

    fn as_ref(&self) -> OpRef<'_> {
        let request = self.request.as_ref().map(|known| RequestRef {
            id: known.id,
            floor: known.floor,
            payload: known.payload.as_deref(),
            is_payload_lost: known.is_payload_lost,
        });
        let entry = self.entry.as_ref();
        OpRef { key: &self.key, entry, replaces: &self.replaces, after: &self.after, request }
    }

    /// Returns the bytes of memory that a copy of `op` takes.
    fn size(op: &OpRef<'_>) -> usize {
        let payload = op.request.and_then(|request| request.payload);
        let bytes = [Some(op.key), op.entry.value, payload].into_iter().flatten().map(<[u8]>::len);
        size_of::<OwnedOp>()
            + size_of_val(op.replaces)
            + size_of_val(op.after)
            + bytes.sum::<usize>()
    }
}
