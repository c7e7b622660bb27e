//! The turns that connections take at the processor, so that a busy one starves no other.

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

/// Least number of threads on which the long reads of one user run at the same time.
const MIN_THREADS_PER_USER: usize = 2;

/// A 32nd of [`Allowance::SHORT`].
const REDUCED_ALLOWANCE: Allowance = Allowance::Fixed(1 << 12);

pub(crate) struct Scheduler {
    /// Held by the busy connections that wait for the next round of the scheduler: one for each of
    /// its threads.
    yield_queue: Semaphore,
    /// The threads of each user that has long work.
    of_users: Mutex<HashMap<String, Weak<Semaphore>>>,
    threads: usize,
    /// Has a clone for each long read that runs or waits.
    long_reads: Arc<()>,
}

impl Default for Scheduler {
    fn default() -> Scheduler {
        let threads =
            (available_parallelism().map_or(1, NonZeroUsize::get) / 2).max(MIN_THREADS_PER_USER);
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Scheduler {
            yield_queue: Semaphore::new(workers),
            of_users: Mutex::default(),
            threads,
            long_reads: Arc::default(),
        }
    }
}

impl Scheduler {
    /// Lets other tasks run. On each thread busy connections pass one at a time, so that a quiet
    /// one waits for the turn of one of them, however many there are.
    pub(crate) async fn yield_turn(&self) {
        let _first = self.yield_queue.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns the work that a command may do on the thread of its connection. It shrinks while
    /// long reads run, so that a crowd of connections does not spend a full one each in vain.
    #[inline]
    pub(crate) fn allowance(&self) -> Allowance {
        if Arc::strong_count(&self.long_reads) > 1 { REDUCED_ALLOWANCE } else { Allowance::SHORT }
    }

    /// Returns the [allowance](Scheduler::allowance) of a command that runs under the same hold of
    /// a table's lock as earlier ones, which have `spent` so many units. Together they get no more
    /// than [`Allowance::SHORT`].
    #[inline]
    pub(crate) fn allowance_after(&self, spent: u64) -> Allowance {
        let units = |(Allowance::Fixed(units) | Allowance::Proportional(units))| units;
        Allowance::Fixed(units(self.allowance()).min(units(Allowance::SHORT).saturating_sub(spent)))
    }

    /// Waits until `user` may occupy another thread. The long reads of one user never wait for
    /// those of another.
    pub(crate) async fn reserve_thread(&self, user: &str) -> (OwnedSemaphorePermit, Arc<()>) {
        let counted = Arc::clone(&self.long_reads);
        let threads = {
            let mut of_users = lock(&self.of_users);
            of_users.retain(|_, threads| threads.strong_count() > 0);
            of_users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
                let threads = Arc::new(Semaphore::new(self.threads));
                of_users.insert(user.to_owned(), Arc::downgrade(&threads));
                threads
            })
        };
        (threads.acquire_owned().await.expect("the semaphore is never closed"), counted)
    }
}

// MERGED: Connections are served in the order in which their input has arrived, as in Redis.
//
// A program may send UNSUBSCRIBE on one connection and PUBLISH on another without waiting in
// between. Of several tasks that wake together, tokio runs the last one first.

thread_local! {
    /// Number of connections that this thread has woken since it ran one, and the last of them.
    static WOKEN: Cell<(usize, *const RecordingWaker)> = const { Cell::new((0, std::ptr::null())) };
}

/// The waker of a connection's task.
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

/// Runs the whole future of a task, which goes back in line whenever it would overtake others.
pub(crate) fn in_order<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // An `async fn` would keep room for the future twice.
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
    use super::*;
    use std::num::NonZeroUsize;
    use tokio::sync::{mpsc, oneshot};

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
        let runtime = tombolo::raw::runtime(NonZeroUsize::MIN).unwrap();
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
