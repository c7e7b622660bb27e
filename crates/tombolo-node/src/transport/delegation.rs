//! Lets the application's threads flush their writes and wake each other. A node on its own thread
//! is then woken once for a batch of writes, and not for each write.
//!
//! Waking a thread takes a system call and a context switch, which together cost as much as several
//! writes. Suppose that 64 tasks of the application wait for one acknowledgement:
//!
//! - If the node's thread woke them one by one, the first would start at once, write again, and go
//!   to sleep before the second is woken.
//! - If that write woke the node's thread to flush it, the flush would carry one op, and the peers
//!   would be woken for one op too.
//!
//! So the node delegates both jobs. It [wakes](Delegation::wake) only the first of many waiters,
//! which [wakes the others](Delegation::wake_others) from within the application's runtime, without
//! a system call. And the first writer that is going to wait [claims](Delegation::claim_flush) the
//! next flush. It lets the other ready tasks write, and then flushes for all of them.
//!
//! A claimed flush is also the moment at which all ready tasks have made their calls. So tasks that
//! combine their calls into one request for the leader register a [job](Delegation::before_flush),
//! which sends that request just before the flush.
//!
//! An application may block a thread, or stop polling a future, and that must not delay its other
//! tasks. So a watchdog on the node's thread takes over.
//!
//! Invariant: whenever a job is delegated, [`Delegation::watch`] does that job itself after
//! [`WATCHDOG_INTERVAL`], unless the application has done it by then.
//!
//! Exception: a claim starts the watchdog only when its writer yields, or when another writer
//! relies on the claim. So a lone writer never starts the watchdog, whose timer would make each
//! write 5 % slower.
//!
//! A node on the application's runtime delegates nothing, because its wake-ups are cheap.

use crate::timeouts::WATCHDOG_INTERVAL;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Notify;

/// If at least this many tasks are to be woken, the node wakes only the first, which then wakes the
/// others.
const MIN_DELEGATED_WAITERS: usize = 4;

/// A writer that has promised to write all queued ops to the sockets (to *flush*) first yields, so
/// that other tasks can add their writes. It yields at most this many times.
const MAX_YIELDS: usize = 8;

/// The states of the watchdog, which does delegated jobs if the application fails to:
/// - `IDLE`: it sleeps until it is notified.
/// - `TIMING`: its timer runs.
/// - `NEEDED`: a job was delegated since the timer was started, so the timer must run once more.
const IDLE: u8 = 0;
const TIMING: u8 = 1;
const NEEDED: u8 = 2;

/// The value of `Delegation::claim` while no writer has promised to do the next flush, which writes
/// the queued ops of all links to their sockets.
const UNCLAIMED: usize = 0;

/// Returns a number that no other running thread has, and that is not [`UNCLAIMED`].
#[inline]
fn thread_number() -> usize {
    thread_local!(static MARKER: u8 = const { 0 });
    MARKER.with(|marker| std::ptr::from_ref(marker).addr())
}

/// Work that has to be done before the next flush. It must not block for long.
pub(crate) type FlushJob = Box<dyn FnOnce() + Send>;

/// The work that a node with its own thread leaves to the application's threads, to save thread
/// switches: flushing the links, and waking the tasks that wait for a reply.
#[derive(Default)]
pub(crate) struct Delegation {
    /// True if the node has a thread of its own, and has not ended. It is cleared under the lock of
    /// `unwoken`, so that no task is added there after [`Delegation::watch`], which would wake it
    /// as a last resort, has ended.
    is_enabled: AtomicBool,
    /// The [number of the thread](thread_number) on which a writer has promised to flush all links,
    /// or [`UNCLAIMED`]. A claim is ended under the lock of `flush_jobs`.
    claim: AtomicUsize,
    /// The jobs to run just before the writer in `claim` writes the queued messages to the sockets,
    /// as it has promised.
    ///
    /// Invariant: `flush_jobs` is empty while `claim` is [`UNCLAIMED`].
    flush_jobs: Mutex<Vec<FlushJob>>,
    /// A counter that a writer increments if another writer has already promised the next flush.
    /// That other writer delays its flush for as long as the counter changes.
    writers: AtomicUsize,
    /// The tasks whose wait has ended, but that the node has not woken. The one task that the node
    /// did wake will wake them.
    unwoken: Mutex<Vec<Waker>>,
    /// True if `unwoken` is not empty. It changes under the lock of `unwoken`.
    has_unwoken: AtomicBool,
    watchdog: AtomicU8,
    watchdog_needed: Notify,
    /// Notified after each pass of the watchdog, and when the node ends.
    watchdog_ran: Notify,
}

impl Delegation {
    pub(super) fn new(has_own_thread: bool) -> Delegation {
        Delegation { is_enabled: has_own_thread.into(), ..Delegation::default() }
    }

    /// Returns true if the node has a thread of its own, and has not ended.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    /// Stops leaving work to the application's threads, and does all such work that is pending. The
    /// task that would otherwise step in ([`Delegation::watch`]) ends with the node.
    pub(super) fn end(&self) {
        let unwoken = self.unwoken.lock();
        self.is_enabled.store(false, Relaxed);
        drop(unwoken);
        self.end_claim();
        self.wake_others();
        self.watchdog_ran.notify_waiters();
    }

    /// Wakes waiters, or only the first if they are many. The task of each waiter must call
    /// [`Delegation::wake_others`] when its wait ends.
    pub(crate) fn wake(&self, mut waiters: impl ExactSizeIterator<Item = Waker>) {
        let unwoken = (waiters.len() >= MIN_DELEGATED_WAITERS).then(|| self.unwoken.lock());
        let Some(mut unwoken) = unwoken.filter(|_| self.is_enabled()) else {
            return waiters.for_each(Waker::wake);
        };
        let first = waiters.next();
        unwoken.extend(waiters);
        self.has_unwoken.store(true, Release);
        drop(unwoken);
        self.need_watchdog();
        first.into_iter().for_each(Waker::wake);
    }

    /// Wakes the waiters that [`Delegation::wake`] has left out, in their order.
    #[inline]
    pub(crate) fn wake_others(&self) {
        if !self.has_unwoken.load(Acquire) {
            return;
        }
        let mut unwoken = self.unwoken.lock();
        self.has_unwoken.store(false, Relaxed);
        let waiters = std::mem::take(&mut *unwoken);
        // Unlock first, because a waker may run any code.
        drop(unwoken);
        waiters.into_iter().for_each(Waker::wake);
    }

    /// Tries to make the caller responsible for the next *flush*, which writes the queued messages
    /// of all links to their sockets. Returns true on success, and the caller must then call
    /// [`Delegation::end_claim`], and flush. Returns false if another writer is responsible
    /// already, if the node has no thread of its own, or if it has no peers.
    #[inline]
    pub(super) fn claim_flush(&self, has_peers: impl FnOnce() -> bool) -> bool {
        if !self.is_enabled() || !has_peers() {
            return false;
        }
        // Most writers find the flush claimed, and a load is cheaper than an exchange.
        let claim = || self.claim.compare_exchange(UNCLAIMED, thread_number(), SeqCst, SeqCst);
        if self.is_flush_claimed() || claim().is_err() {
            self.note_writer();
            self.need_watchdog();
            return false;
        }
        true
    }

    /// Returns true if a writer has promised the next flush, so that the caller need not arrange a
    /// flush of its ops. If that writer is on another thread, this starts the watchdog
    /// ([`Delegation::watch`]), which flushes if that thread blocks.
    #[inline]
    pub(super) fn rely_on_claim(&self) -> bool {
        let claim = self.claim.load(SeqCst);
        if claim != UNCLAIMED && claim != thread_number() {
            self.need_watchdog();
        }
        claim != UNCLAIMED
    }

    /// Tells the writer that has promised the next flush that other tasks are still writing, so
    /// that it waits for them.
    #[inline]
    fn note_writer(&self) {
        // This increment is not atomic. A lost update is harmless, because the value only has to
        // change.
        self.writers.store(self.writers.load(Relaxed).wrapping_add(1), Relaxed);
    }

    /// Lets the other ready tasks write before the caller flushes. Yields until no further task has
    /// written during one yield, or until the *watchdog* ([`Delegation::watch`]) has run, which
    /// does the flush if this writer is late.
    ///
    /// The watchdog is needed because Tokio wakes a task that yields only when the scheduler of its
    /// thread runs again. That never happens if a task blocks the thread on a write, for example
    /// with `Write::wait`.
    pub(super) async fn wait_for_writers(&self) {
        let watchdog_ran = self.watchdog_ran.notified();
        self.need_watchdog();
        if self.is_enabled() {
            tokio::select! {
                biased;
                () = self.yield_to_writers() => {}
                () = watchdog_ran => {}
            }
        }
    }

    async fn yield_to_writers(&self) {
        for _ in 0..MAX_YIELDS {
            let writers = self.writers.load(Relaxed);
            tokio::task::yield_now().await;
            if self.writers.load(Relaxed) == writers {
                return;
            }
        }
    }

    /// Runs `job` just before the flush that a writer has promised. If no writer has promised one,
    /// runs the job at once.
    pub(crate) fn before_flush(&self, job: FlushJob) {
        let mut jobs = self.flush_jobs.lock();
        if self.is_flush_claimed() && self.is_enabled() {
            jobs.push(job);
            drop(jobs);
            return self.need_watchdog();
        }
        drop(jobs);
        job();
    }

    /// Returns true while a writer has promised to flush all links.
    #[inline]
    pub(crate) fn is_flush_claimed(&self) -> bool {
        self.claim.load(SeqCst) != UNCLAIMED
    }

    /// Ends a writer's promise to flush: runs the jobs that wait for that flush, and makes later
    /// writers arrange a flush of their own. The caller must flush afterwards.
    pub(super) fn end_claim(&self) {
        // Two passes. The first runs the jobs while the writer's promise to flush still stands, so
        // that their writes do not wake the node's thread. The second runs the jobs that were added
        // meanwhile.
        for is_last in [false, true] {
            let mut waiting = self.flush_jobs.lock();
            if is_last {
                self.claim.store(UNCLAIMED, SeqCst);
            }
            let jobs = std::mem::take(&mut *waiting);
            drop(waiting);
            jobs.into_iter().for_each(|job| job());
        }
    }

    fn need_watchdog(&self) {
        // Under load the watchdog is needed already, and a load is cheaper than a swap.
        if self.watchdog.load(SeqCst) != NEEDED && self.watchdog.swap(NEEDED, SeqCst) == IDLE {
            self.watchdog_needed.notify_one();
        }
    }

    /// Runs the watchdog, which flushes and wakes tasks if the application's threads fail to do so
    /// in time. It runs for as long as the node does, and sleeps while nothing is delegated.
    /// `sleep` is a timer of the node's runtime, so that no other thread has to wake the watchdog.
    pub(super) async fn watch<F: Future>(&self, sleep: impl Fn(Duration) -> F, flush: impl Fn()) {
        loop {
            self.watchdog_needed.notified().await;
            // The watchdog stays awake under load, so that no writer has to wake it.
            while self.watchdog.compare_exchange(TIMING, IDLE, SeqCst, SeqCst).is_err() {
                self.watchdog.store(TIMING, SeqCst);
                sleep(WATCHDOG_INTERVAL).await;
                if self.is_flush_claimed() {
                    self.end_claim();
                    flush();
                }
                self.wake_others();
                self.watchdog_ran.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::task::Wake;
    use tokio::time::{sleep, timeout};

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    impl Counter {
        fn get(&self) -> usize {
            self.0.load(SeqCst)
        }

        fn wakers(self: &Arc<Self>, count: usize) -> impl ExactSizeIterator<Item = Waker> {
            vec![Waker::from(Arc::clone(self)); count].into_iter()
        }

        fn job(self: &Arc<Self>) -> FlushJob {
            let counter = Arc::clone(self);
            Box::new(move || counter.wake())
        }
    }

    #[test]
    fn a_claim_is_watched_once_another_thread_relies_on_it() {
        let delegation = Arc::new(Delegation::new(true));
        assert!(delegation.claim_flush(|| true));
        assert!(delegation.rely_on_claim());
        assert_eq!(delegation.watchdog.load(SeqCst), IDLE);
        let other = Arc::clone(&delegation);
        assert!(std::thread::spawn(move || other.rely_on_claim()).join().unwrap());
        assert_eq!(delegation.watchdog.load(SeqCst), NEEDED);
    }

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_does_the_jobs_that_the_application_has_left_and_then_sleeps() {
        let delegation = Delegation::new(true);
        let [woken, jobs, flushes]: [Arc<Counter>; 3] = Default::default();
        let mut watchdog = std::pin::pin!(delegation.watch(sleep, || flushes.wake_by_ref()));
        for pass in 1..=2 {
            assert!(delegation.claim_flush(|| true));
            assert!(!delegation.claim_flush(|| true));
            delegation.before_flush(jobs.job());
            delegation.wake(woken.wakers(10));
            assert_eq!([woken.get(), jobs.get()], [10 * pass - 9, pass - 1]);
            _ = timeout(10 * WATCHDOG_INTERVAL, &mut watchdog).await;
            assert_eq!([woken.get(), jobs.get(), flushes.get()], [10 * pass, pass, pass]);
            assert_eq!(delegation.watchdog.load(SeqCst), IDLE);
        }
    }

    #[test]
    fn the_end_of_the_node_does_all_jobs_and_nothing_is_delegated_afterwards() {
        let delegation = Delegation::new(true);
        let [woken, jobs]: [Arc<Counter>; 2] = Default::default();
        assert!(delegation.claim_flush(|| true));
        delegation.before_flush(jobs.job());
        delegation.wake(woken.wakers(10));
        delegation.end();
        assert_eq!([woken.get(), jobs.get()], [10, 1]);
        assert!(!delegation.claim_flush(|| true));
        delegation.before_flush(jobs.job());
        delegation.wake(woken.wakers(10));
        assert_eq!([woken.get(), jobs.get()], [20, 2]);
    }

    #[test]
    fn a_job_that_another_job_adds_is_done_before_the_same_flush() {
        let delegation = Arc::new(Delegation::new(true));
        let jobs = Arc::<Counter>::default();
        assert!(delegation.claim_flush(|| true));
        let nested = |job: FlushJob| -> FlushJob {
            let delegation = Arc::clone(&delegation);
            Box::new(move || delegation.before_flush(job))
        };
        delegation.before_flush(nested(nested(jobs.job())));
        delegation.end_claim();
        assert_eq!(jobs.get(), 1);
    }
}
