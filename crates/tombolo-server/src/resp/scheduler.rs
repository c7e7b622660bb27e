//! Shares the processor fairly among the connections of a server.
//!
//! Many connections run on one thread, so three things could make a quiet client wait:
//! - Busy connections. Each runs for one *turn* of about a millisecond, and then queues in
//!   [`Scheduler::yield_turn`]. With 100 busy connections, a quiet one waits for one turn, not for
//!   100.
//! - A slow command. It first gets a *short run*, with a limited allowance of work. If that is not
//!   enough, it is restarted as a *long run* on a thread of its own. [`Scheduler::reserve_thread`]
//!   limits those threads for each user. A *long read* is a long run that only reads.
//! - The order in which tokio runs woken tasks. [`in_order`] restores the order of arrival.

use std::cell::Cell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::available_parallelism;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tombolo_data::Allowance;

use crate::lock::lock;

/// One user's long reads may occupy half as many threads as there are processors, but at least this
/// many. A long read is a slow read-only command that runs on a thread of its own.
const MIN_THREADS_PER_USER: usize = 2;

/// The work that a command may do on its connection's thread while slow reads are running on
/// threads of their own: 1/32 of the usual [`Allowance::SHORT`]. See [`Scheduler::allowance`].
const REDUCED_ALLOWANCE: Allowance = Allowance::Fixed(1 << 12);

pub(crate) struct Scheduler {
    /// A permit for each worker thread, which a busy connection needs to resume after it has
    /// yielded. So the runtime's run queue has at most one busy connection for each thread. The
    /// other busy connections wait here, where they cannot delay a quiet one.
    yield_queue: Semaphore,
    /// For each user that has slow commands running, the semaphore that limits their threads.
    threads_by_user: Mutex<HashMap<String, Weak<Semaphore>>>,
    threads: usize,
    /// A counter of the slow reads that run on a thread of their own, or wait for one. Each keeps a
    /// clone, so the reference count gives their number.
    long_reads: Arc<()>,
}

impl Default for Scheduler {
    fn default() -> Scheduler {
        let threads =
            (available_parallelism().map_or(1, NonZeroUsize::get) / 2).max(MIN_THREADS_PER_USER);
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Scheduler {
            yield_queue: Semaphore::new(workers),
            threads_by_user: Mutex::default(),
            threads,
            long_reads: Arc::default(),
        }
    }
}

impl Scheduler {
    /// Lets other tasks run. Busy connections resume one at a time on each thread, so a quiet
    /// connection waits for only one of their turns, however many there are.
    pub(crate) async fn yield_turn(&self) {
        let _first = self.yield_queue.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns the work that a command may do on the thread of its connection. A command that needs
    /// more is undone, and restarted on a thread of its own.
    ///
    /// The allowance is smaller while such restarted reads are running. Many connections are then
    /// probably sending the same slow command, and each would waste the full allowance first.
    #[inline]
    pub(crate) fn allowance(&self) -> Allowance {
        if Arc::strong_count(&self.long_reads) > 1 { REDUCED_ALLOWANCE } else { Allowance::SHORT }
    }

    /// Returns the [allowance](Scheduler::allowance) of a command that runs under a table's lock
    /// right after other commands, which have `spent` units of work without releasing the lock.
    /// Together they get no more than [`Allowance::SHORT`].
    #[inline]
    pub(crate) fn allowance_after(&self, spent: u64) -> Allowance {
        let units = |(Allowance::Fixed(units) | Allowance::Proportional(units))| units;
        Allowance::Fixed(units(self.allowance()).min(units(Allowance::SHORT).saturating_sub(spent)))
    }

    /// Waits until `user` may occupy another thread. Keep the returned guards for as long as the
    /// thread is in use. The long reads of one user never wait for those of another user.
    pub(crate) async fn reserve_thread(&self, user: &str) -> (OwnedSemaphorePermit, Arc<()>) {
        let counted = Arc::clone(&self.long_reads);
        let threads = {
            let mut threads_by_user = lock(&self.threads_by_user);
            threads_by_user.retain(|_, threads| threads.strong_count() > 0);
            threads_by_user.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
                let threads = Arc::new(Semaphore::new(self.threads));
                threads_by_user.insert(user.to_owned(), Arc::downgrade(&threads));
                threads
            })
        };
        (threads.acquire_owned().await.expect("the semaphore is never closed"), counted)
    }
}

thread_local! {
    /// The number of connections that this thread has woken since it last polled a connection, and
    /// the waker of the connection that it woke last.
    static WOKEN: Cell<(usize, *const RecordingWaker)> = const { Cell::new((0, std::ptr::null())) };
}

/// Wraps the waker of a connection's task, and records each wake in [`WOKEN`].
struct RecordingWaker(Waker);

impl Wake for RecordingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        WOKEN.set((WOKEN.get().0 + 1, Arc::as_ptr(self)));
        self.0.wake_by_ref();
    }
}

/// Wraps the future of a connection's task, so that connections run in the order in which their
/// input arrived, as in Redis.
///
/// An application may send `UNSUBSCRIBE` on one connection and `PUBLISH` on another without waiting
/// in between. If both tasks wake together, tokio runs the last one first. So that task yields
/// once, which moves it to the end of the queue.
pub(crate) fn in_order<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // Not an `async fn`, which would reserve space for the future twice.
    let mut future = Box::pin(future);
    let mut own = None;
    poll_fn(move |context| {
        let (recording, waker) = own.get_or_insert_with(|| {
            let recording = Arc::new(RecordingWaker(context.waker().clone()));
            (Arc::clone(&recording), Waker::from(recording))
        });
        let (count, last) = WOKEN.replace((0, std::ptr::null()));
        if count > 1 && last == Arc::as_ptr(recording) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(waker))
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn commands_get_less_of_their_thread_while_a_long_read_runs() {
        let scheduler = Scheduler::default();
        let read = scheduler.reserve_thread("ada").await;
        assert_eq!(scheduler.allowance(), REDUCED_ALLOWANCE);
        assert_eq!(scheduler.allowance_after(1_000), REDUCED_ALLOWANCE);
        drop(read);
        assert_eq!(scheduler.allowance_after(1_000), Allowance::Fixed((1 << 17) - 1_000));
        assert_eq!(scheduler.allowance(), Allowance::SHORT);
    }

    #[test]
    fn tasks_that_wake_together_run_in_their_order() {
        let runtime = tombolo_node::runtime(NonZeroUsize::MIN).unwrap();
        let order = runtime.spawn(async {
            let (ran, mut order) = mpsc::unbounded_channel();
            let spawn = |number| {
                let (wake, woken) = oneshot::channel::<()>();
                let ran = ran.clone();
                tokio::spawn(super::in_order(
                    async move { woken.await.map(|()| ran.send(number)) },
                ));
                wake
            };
            let wakes = [1, 2, 3].map(spawn);
            tokio::task::yield_now().await;
            wakes.into_iter().for_each(|wake| wake.send(()).unwrap());
            [order.recv().await, order.recv().await, order.recv().await]
        });
        assert_eq!(runtime.block_on(order).unwrap(), [1, 2, 3].map(Some));
    }
}
