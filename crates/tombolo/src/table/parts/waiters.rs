//! Writers that wait for acknowledgements of one table.

use crate::mesh::delegation::Delegation;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Waker;

/// Wakers in the order of the writes that they wait for. One acknowledgement releases many, and a
/// write needs no allocation.
#[derive(Default)]
pub(crate) struct Waiters {
    line: Mutex<Line>,
    /// Number of wakers that the last release woke.
    woken: AtomicUsize,
}

#[derive(Default)]
struct Line {
    waiting: VecDeque<Waiting>,
    /// Highest waiting sequence number at the last call of [`Waiters::nudge`].
    mark: u64,
}

struct Waiting {
    seq: u64,
    waker: Waker,
    /// True if the writer has set a timer, and needs no nudge.
    timed: bool,
}

impl Waiters {
    /// Registers `waker`, to be woken once [`Waiters::release`] is called with `seq` or more. If
    /// its writer gives up, the waker may stay: it is woken once, without effect. Returns the
    /// number of wakers that wait now.
    pub(crate) fn register(&self, seq: u64, waker: &Waker, timed: bool) -> usize {
        let waiting = &mut self.line.lock().waiting;
        // Threads may register their writes out of order. The line must be sorted, because a
        // release stops at the first write that is not acknowledged yet.
        let mut at = waiting.len();
        while at > 0 && waiting[at - 1].seq > seq {
            at -= 1;
        }
        waiting.insert(at, Waiting { seq, waker: waker.clone(), timed });
        waiting.len()
    }

    /// Wakes the waiters of all writes up to `seq`, through `delegation`.
    pub(crate) fn release(&self, seq: u64, delegation: &Delegation) {
        let mut woken = 0;
        // Wake without the lock, because a waker may run its task at once. The wakers are moved to
        // the stack in groups, which needs no allocation.
        loop {
            let mut due: [Option<Waker>; 64] = [const { None }; 64];
            let mut line = self.line.lock();
            let waiting = &mut line.waiting;
            let mut count = 0;
            while count < due.len() && waiting.front().is_some_and(|first| first.seq <= seq) {
                due[count] = waiting.pop_front().map(|first| first.waker);
                count += 1;
            }
            // A burst of writers must not hold its memory for ever.
            if waiting.is_empty() && waiting.capacity() > 4_096 {
                *waiting = VecDeque::new();
            }
            drop(line);
            woken += count;
            if count < due.len() {
                // Store the count before waking the last group, because those writers read it at
                // their next write.
                self.woken.store(woken, Relaxed);
            }
            delegation.wake(due[..count].iter_mut().map(|due| due.take().expect("it was filled")));
            if count < due.len() {
                return;
            }
        }
    }

    /// Returns true if the last release woke so many writers that they will share the next flush.
    pub(crate) fn is_crowd(&self) -> bool {
        self.woken.load(Relaxed) > 2
    }

    /// Wakes all waiters, so that they check their conditions again.
    pub(crate) fn release_all(&self) {
        // Take the whole line first: a woken writer may register again before the last one is
        // woken.
        let all = std::mem::take(&mut self.line.lock().waiting);
        all.into_iter().for_each(|waiting| waiting.waker.wake());
    }

    /// Wakes the writers without a timer that have waited since before the last nudge, so that they
    /// set one. Nearly all writes are acknowledged earlier, and never need a timer. Returns true if
    /// some are left that may need a later nudge.
    pub(crate) fn nudge(&self) -> bool {
        let mut due = Vec::new();
        let are_left = {
            let Line { waiting, mark } = &mut *self.line.lock();
            let last = waiting.back().map_or(0, |last| last.seq);
            // All writers up to the mark were already waiting at the last call.
            let reached = std::mem::replace(mark, last);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::task::Wake;

    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn one_release_wakes_all_that_are_due_however_they_came() {
        let waiters = Waiters::default();
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        for seq in [5, 3, 200, 4].into_iter().chain(6..160) {
            waiters.register(seq, &waker, false);
        }
        waiters.release(2, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 0);
        waiters.release(159, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 157);
        assert!(waiters.is_crowd());
        waiters.release_all();
        assert_eq!(count.0.load(SeqCst), 158);
    }

    #[test]
    fn a_waker_runs_without_the_lock() {
        struct Inline(Waiters);

        impl Wake for Inline {
            fn wake(self: Arc<Self>) {
                assert!(!self.0.line.is_locked());
            }
        }

        let inline = Arc::new(Inline(Waiters::default()));
        inline.0.register(1, &Waker::from(Arc::clone(&inline)), false);
        inline.0.release(1, &Delegation::default());
    }

    #[test]
    fn a_nudge_wakes_a_writer_without_a_timer_that_waited_at_the_last_nudge() {
        let waiters = Waiters::default();
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        waiters.register(1, &waker, false);
        waiters.register(2, &waker, true);
        assert!(waiters.nudge(), "the first has just come");
        waiters.register(3, &waker, false);
        assert_eq!(count.0.load(SeqCst), 0);
        assert!(waiters.nudge());
        assert_eq!(count.0.load(SeqCst), 1, "the first has waited long");
        waiters.release(3, &Delegation::default());
        assert_eq!(count.0.load(SeqCst), 3, "the others are still there");
        assert!(!waiters.nudge());
    }
}
