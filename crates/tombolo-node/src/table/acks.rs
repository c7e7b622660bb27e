//! Tracks which of this node's writes the peers have acknowledged, and wakes the waiting writers.
//!
//! Acknowledgements are cumulative, as in TCP. Suppose that 50 tasks on node A have made the writes
//! A.1 to A.50, and wait. When B has acknowledged A.50 and C has acknowledged A.40,
//! [`AckTracker::acked`] becomes 40, and the first 40 tasks are woken together. A waiting writer
//! costs one entry in a queue that is sorted by sequence number.
//!
//! A timer costs more than a write, and nearly all writes are acknowledged long before their
//! timeout. So writers normally wait without a timer. A periodic task calls
//! [`AckTracker::request_timers`], which wakes the few writers that have waited for a full period.
//! Those then set their timers.
//!
//! A leader also waits for acknowledgements on behalf of the followers whose requests it has
//! executed. [`DeferredReplies`] has the replies that it owes them.
//!
//! A peer is *awaited* if `Ack::All` waits for it. That is every linked peer that has the table,
//! except for peers that are unresponsive or do not keep up, and in a `zonal` table for the peers
//! in other sites.

use super::state::WorkListHandle;
use crate::acknowledgement::Receipt;
use crate::transport::delegation::Delegation;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::Waker;
use tokio::time::Instant;
use tombolo_core::{Incarnation, RequestId};

/// The acknowledgements of this node's writes to one table.
///
/// Invariant: `acked <= written`, and `written` only grows. Both change only under the table's
/// lock.
pub(crate) struct AckTracker {
    /// Sequence number of this node's last write.
    written: AtomicU64,
    /// Sequence number up to which all *awaited* peers have acknowledged this node's writes. Those
    /// are the peers that `Ack::All` waits for: the linked ones, except slow ones and, in a `zonal`
    /// table, those in other sites.
    acked: AtomicU64,
    /// Writers that wait with `Ack::All` for a write of this node. Each is woken when `acked`
    /// reaches the sequence number of its write.
    for_all: AckWaiters,
    /// Writers that wait for anything else, such as a number of copies. They are woken after every
    /// `RawTable::with_core`, which may have recorded an acknowledgement, and check their condition
    /// themselves.
    for_some: AckWaiters,
    /// A sequence number, and the sorted names of all peers, each of which has this node's writes
    /// up to that number.
    ///
    /// A finished write returns the names of the peers that have it (`Acked::by`). One
    /// acknowledgement can finish many writes. With this cache, they need not each take the table's
    /// lock to find the names.
    ///
    /// Invariant: `confirmed` changes under the table's lock, and is reset when the peers change.
    confirmed: ArcSwap<(u64, Arc<[String]>)>,
    deferred_replies: DeferredReplies,
    /// Adds this table to the node's list of tables with waiting writers. A periodic task calls
    /// [`AckTracker::request_timers`] for the tables on that list.
    awaiting_acks: WorkListHandle,
}

impl AckTracker {
    pub(crate) fn new(awaiting_acks: WorkListHandle) -> AckTracker {
        AckTracker {
            written: 0.into(),
            acked: 0.into(),
            for_all: AckWaiters::default(),
            for_some: AckWaiters::default(),
            confirmed: ArcSwap::default(),
            deferred_replies: DeferredReplies::default(),
            awaiting_acks,
        }
    }

    /// Returns the sequence number of this node's last write.
    #[inline]
    pub(crate) fn written(&self) -> u64 {
        self.written.load(Acquire)
    }

    /// Returns the sequence number up to which this node's writes are acknowledged by all peers
    /// that `Ack::All` waits for.
    #[inline]
    pub(crate) fn acked(&self) -> u64 {
        self.acked.load(Acquire)
    }

    /// Returns the replies that this node owes for requests that it has executed as the leader.
    pub(crate) fn deferred_replies(&self) -> &DeferredReplies {
        &self.deferred_replies
    }

    /// Records this node's latest write. `is_acked` is true if there is no peer to wait for.
    #[inline]
    pub(crate) fn wrote(&self, seq: u64, is_acked: bool) {
        debug_assert!(seq > self.written(), "sequence numbers grow");
        self.written.store(seq, Release);
        if is_acked {
            self.acked.store(seq, Release);
        }
    }

    /// Records the sequence number up to which all peers that `Ack::All` waits for have
    /// acknowledged. Returns true if the number has changed.
    pub(crate) fn note_acked(&self, acked: u64) -> bool {
        debug_assert!(acked <= self.written(), "only a write can be acknowledged");
        self.acked.swap(acked, AcqRel) != acked
    }

    /// Caches that all linked peers, whose `names` are given, have the writes up to `seq`.
    pub(crate) fn confirm(&self, seq: u64, names: Arc<[String]>) {
        self.confirmed.store(Arc::new((seq, names)));
    }

    /// Empties the cache of [`AckTracker::confirm`], because the set of peers has changed, and the
    /// cached names are outdated.
    pub(crate) fn forget_confirmed(&self) {
        self.confirmed.store(Arc::default());
    }

    /// Returns the cached names of the peers, if all of them are known to have the write `seq`.
    #[inline]
    pub(crate) fn confirmed_by(&self, seq: u64) -> Option<Arc<[String]>> {
        let (confirmed, names) = &**self.confirmed.load();
        (seq <= *confirmed).then(|| Arc::clone(names))
    }

    /// Wakes the writers that may now have enough acknowledgements. `has_moved` is the result of
    /// [`AckTracker::note_acked`]: true if [`AckTracker::acked`] has changed. The caller must hold
    /// no lock.
    pub(crate) fn release(&self, has_moved: bool, delegation: &Delegation) {
        if has_moved {
            self.for_all.release(self.acked(), delegation);
        }
        // Even if `acked` has not moved, one more peer may have acknowledged a write. That can be
        // enough for a writer that waits for a number of copies.
        self.for_some.release_all();
    }

    /// Wakes all waiting writers, because the node has stopped.
    pub(crate) fn release_all(&self) {
        self.for_all.release_all();
        self.for_some.release_all();
    }

    /// Returns true if the writer of `seq` seems to be the only active one: all earlier writes are
    /// acknowledged, and the last acknowledgement woke at most two writers. Such a writer should
    /// flush the links to their sockets at once. Delaying the flush pays only if other writers add
    /// their ops meanwhile.
    #[inline]
    pub(crate) fn is_alone(&self, seq: u64) -> bool {
        self.acked() + 1 >= seq && !self.for_all.woke_many()
    }

    /// Registers the waker of a writer that waits for acknowledgements of the write `seq`. Returns
    /// the number of writers in the queue that it has joined.
    ///
    /// `is_for_all` is true if the writer only needs [`AckTracker::acked`] to reach `seq`.
    /// `is_timed` is true if the writer has already set a timer for its timeout.
    #[inline]
    pub(crate) fn register(
        &self,
        seq: u64,
        is_for_all: bool,
        waker: &Waker,
        is_timed: bool,
    ) -> usize {
        let waiters = if is_for_all { &self.for_all } else { &self.for_some };
        let waiting = waiters.register(seq, waker, is_timed);
        self.awaiting_acks.add();
        waiting
    }

    /// Writers begin to wait for acknowledgements without a timer, to save its cost. This wakes
    /// those that have waited for long, so that they set a timer for their timeout.
    pub(crate) fn request_timers(&self) {
        let for_all = self.for_all.request_timers();
        let for_some = self.for_some.request_timers();
        if for_all || for_some {
            // Newer writers still wait without a timer, so list the table for the next call.
            self.awaiting_acks.add();
        }
    }
}

/// A queue of waiting writers. One acknowledgement releases a prefix of the queue, and registering
/// a writer normally allocates nothing.
///
/// Invariant: the queue is sorted by sequence number.
#[derive(Default)]
struct AckWaiters {
    queue: Mutex<AckWaitQueue>,
    /// Number of writers that the last call of [`AckWaiters::release`] woke.
    woken: AtomicUsize,
}

#[derive(Default)]
struct AckWaitQueue {
    waiting: VecDeque<WaitingWriter>,
    /// The highest sequence number that was waiting at the last call of
    /// [`AckWaiters::request_timers`]. Writers up to this number have waited for a full period by
    /// the next call.
    last_checked: u64,
}

struct WaitingWriter {
    seq: u64,
    waker: Waker,
    /// True if the writer has set a timer, so that [`AckWaiters::request_timers`] can skip it.
    timed: bool,
}

impl AckWaiters {
    /// Registers `waker`, to be woken once [`AckWaiters::release`] is called with `seq` or more.
    /// Returns the number of waiting wakers.
    ///
    /// A writer that stops waiting need not unregister. Its waker is woken once, without effect.
    fn register(&self, seq: u64, waker: &Waker, timed: bool) -> usize {
        let waiting = &mut self.queue.lock().waiting;
        // Threads may register their writes out of order. The queue must be sorted, because a
        // release stops at the first write that is not acknowledged yet.
        let mut at = waiting.len();
        while at > 0 && waiting[at - 1].seq > seq {
            at -= 1;
        }
        waiting.insert(at, WaitingWriter { seq, waker: waker.clone(), timed });
        waiting.len()
    }

    /// Wakes the waiters of all writes up to `seq`. If they are many, `delegation` may wake only
    /// the first, whose task then wakes the others.
    fn release(&self, seq: u64, delegation: &Delegation) {
        let mut woken = 0;
        // Wake without the lock, because a waker may run its task at once. The wakers are moved to
        // the stack in groups, which needs no allocation.
        loop {
            let mut due: [Option<Waker>; 64] = [const { None }; 64];
            let mut queue = self.queue.lock();
            let waiting = &mut queue.waiting;
            let mut count = 0;
            while count < due.len() && waiting.front().is_some_and(|first| first.seq <= seq) {
                due[count] = waiting.pop_front().map(|first| first.waker);
                count += 1;
            }
            // A burst of writers must not hold its memory for ever.
            if waiting.is_empty() && waiting.capacity() > 4_096 {
                *waiting = VecDeque::new();
            }
            drop(queue);
            woken += count;
            if count < due.len() {
                // This is the last group, so `woken` is final. Store it before the writers wake up,
                // because their next write calls `woke_many` to decide whether to wait for other
                // writers before it sends its op.
                self.woken.store(woken, Relaxed);
            }
            delegation.wake(due[..count].iter_mut().map(|due| due.take().expect("it was filled")));
            if count < due.len() {
                return;
            }
        }
    }

    /// Returns true if the last acknowledgement woke more than two writers. They will probably all
    /// write again soon, so it pays to send their next ops in one flush of the links.
    fn woke_many(&self) -> bool {
        self.woken.load(Relaxed) > 2
    }

    /// Wakes all waiters, so that they check their conditions again.
    fn release_all(&self) {
        // Take the entire queue first, because a woken writer may register again before the last
        // one is woken.
        let all = std::mem::take(&mut self.queue.lock().waiting);
        all.into_iter().for_each(|waiting| waiting.waker.wake());
    }

    /// Wakes the writers that have no timer and were already waiting at the previous call, so that
    /// they set one. Returns true if newer writers without a timer remain, which need another call.
    fn request_timers(&self) -> bool {
        let mut due = Vec::new();
        let are_left = {
            let AckWaitQueue { waiting, last_checked } = &mut *self.queue.lock();
            let last = waiting.back().map_or(0, |last| last.seq);
            // The writers up to `last_checked` were already waiting at the previous call.
            let reached = std::mem::replace(last_checked, last);
            waiting.retain_mut(|one| {
                let waits = one.timed || one.seq > reached;
                if !waits {
                    due.push(one.waker.clone());
                }
                waits
            });
            waiting.iter().any(|one| !one.timed)
        };
        // Wakers are called outside of the lock, because they may run any code.
        due.into_iter().for_each(Waker::wake);
        are_left
    }
}

/// The reply to a request that this node has executed as the leader. It is sent once the peers have
/// acknowledged the write (rule "Requests to the leader").
pub(crate) struct DeferredReply {
    pub(crate) requester: Incarnation,
    pub(crate) id: RequestId,
    /// A requester may send one request several times, and numbers these attempts. This is the
    /// attempt that the reply answers.
    pub(crate) attempt: u32,
    pub(crate) receipt: Receipt,
    /// The output of the procedure.
    pub(crate) payload: Option<Arc<[u8]>>,
    /// True if the request was executed earlier, and its output was not kept.
    pub(crate) is_payload_lost: bool,
    /// The time at which the reply is sent even if acknowledgements are missing.
    pub(crate) deadline: Instant,
}

/// The replies that the leader of one table holds back until the peers have acknowledged their
/// writes, as `Ack::All` demands. One task serves the entire queue, because one acknowledgement
/// usually covers many writes.
///
/// Invariant: the queue is sorted by deadline.
#[derive(Default)]
pub(crate) struct DeferredReplies(Mutex<VecDeque<DeferredReply>>);

impl DeferredReplies {
    /// Appends a reply, and returns the length of the queue. If the length is 1, the caller must
    /// start the task that serves the queue.
    ///
    /// If the reply's deadline is earlier than that of the last queued reply, it is not queued, but
    /// returned as the error. The caller must then wait for that reply separately.
    pub(crate) fn push(&self, reply: DeferredReply) -> Result<usize, DeferredReply> {
        let mut all = self.0.lock();
        // The task watches only the first deadline, so no later entry may have an earlier one.
        if all.back().is_some_and(|last| last.deadline > reply.deadline) {
            return Err(reply);
        }
        all.push_back(reply);
        Ok(all.len())
    }

    /// Returns the write and the deadline of the oldest reply.
    pub(crate) fn first(&self) -> Option<(Receipt, Instant)> {
        self.0.lock().front().map(|first| (first.receipt, first.deadline))
    }

    /// Removes and returns the replies that can be sent now: the first one, and those that follow
    /// it as long as their writes have a sequence number up to `acked`. The flag is true if the
    /// queue is now empty, so that its task must end.
    pub(crate) fn take(&self, acked: u64) -> (Vec<DeferredReply>, bool) {
        let mut all = self.0.lock();
        // The first reply is due in any case: its write is acknowledged, or its deadline has
        // passed.
        let others = all.iter().skip(1).take_while(|reply| reply.receipt.seq <= acked).count();
        let count = all.len().min(1 + others);
        (all.drain(..count).collect(), all.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;
    use std::task::Wake;
    use std::time::Duration;

    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn one_release_wakes_all_due_writers_in_any_registration_order() {
        let waiters = AckWaiters::default();
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        for seq in [5, 3, 200, 4].into_iter().chain(6..160) {
            waiters.register(seq, &waker, false);
        }
        waiters.release(2, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 0);
        waiters.release(159, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 157);
        assert!(waiters.woke_many());
        waiters.release_all();
        assert_eq!(count.0.load(SeqCst), 158);
    }

    #[test]
    fn a_waker_runs_without_the_lock() {
        struct Inline(AckWaiters);

        impl Wake for Inline {
            fn wake(self: Arc<Self>) {
                assert!(!self.0.queue.is_locked());
            }
        }

        let inline = Arc::new(Inline(AckWaiters::default()));
        inline.0.register(1, &Waker::from(Arc::clone(&inline)), false);
        inline.0.release(1, &Delegation::default());
    }

    #[test]
    fn a_writer_without_a_timer_is_woken_at_its_second_timer_check() {
        let waiters = AckWaiters::default();
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        waiters.register(1, &waker, false);
        waiters.register(2, &waker, true);
        assert!(waiters.request_timers(), "the first has just come");
        waiters.register(3, &waker, false);
        assert_eq!(count.0.load(SeqCst), 0);
        assert!(waiters.request_timers());
        assert_eq!(count.0.load(SeqCst), 1, "the first has waited long");
        waiters.release(3, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 3, "the others are still there");
        assert!(!waiters.request_timers());
    }

    fn reply(seq: u64, deadline: Instant) -> DeferredReply {
        let origin = Incarnation(1);
        let id = RequestId { origin, number: seq };
        let receipt = Receipt { origin, seq };
        DeferredReply {
            requester: origin,
            id,
            attempt: 1,
            receipt,
            payload: None,
            is_payload_lost: false,
            deadline,
        }
    }

    fn numbers(served: &[DeferredReply]) -> Vec<u64> {
        served.iter().map(|reply| reply.receipt.seq).collect()
    }

    #[test]
    fn one_task_waits_for_all_replies_with_ascending_deadlines() {
        let all = DeferredReplies::default();
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        assert!(matches!(all.push(reply(1, later)), Ok(1)), "somebody must wait");
        assert!(matches!(all.push(reply(2, later)), Ok(2)));
        assert!(all.push(reply(3, now)).is_err(), "its time is over before");
        assert!(matches!(all.push(reply(4, later)), Ok(3)));
        let (served, were_all) = all.take(2);
        assert_eq!((numbers(&served), were_all), (vec![1, 2], false));
        assert_eq!(all.first().map(|(receipt, _)| receipt.seq), Some(4));
        let (served, were_all) = all.take(0);
        assert_eq!((numbers(&served), were_all), (vec![4], true), "the first goes in any case");
        assert!(matches!(all.push(reply(5, now)), Ok(1)), "somebody else must wait");
    }
}
