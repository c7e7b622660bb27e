//! Keeps one task from monopolising a thread of the Tokio runtime, by a long wait or by long work.
//!
//! A large transaction holds its table's lock for seconds. Suppose that one client trims a huge
//! list in the table `jobs`, and a second client's task then waits for the lock of `jobs`. That
//! wait blocks a thread of the runtime, and with it the clients of all other tables whose tasks are
//! queued on that thread.
//!
//! An asynchronous mutex would avoid this, but would slow down every write. So the node uses
//! ordinary mutexes, and handles the rare long wait separately:
//!
//! - [`block_in_place`] moves the other tasks to another thread before a long step.
//! - [`LongHeldMutex`] does the same when a wait exceeds [`BLOCK_IN_PLACE_THRESHOLD`].
//! - [`LockContention`] lets further tasks wait asynchronously, so that they need no thread each.
//! - [`LongSteps`] tracks the long steps, such as large transactions, of all tables. A task that
//!   has locked the node machine may need any table's lock. So a task waits for the long steps
//!   *before* it locks the node machine.
//!
//! Background tasks that work for long yield between steps, with [`yield_cpu`] or a [`TimeSlice`].
//!
//! See "Work is metered" in `docs/internals/command-path.md`.

use crate::timeouts::{BLOCK_IN_PLACE_THRESHOLD, MAX_TIME_SLICE};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use std::cell::Cell;
use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::Instant;

thread_local! {
    /// True on the threads of a [`runtime`]. On other threads, Tokio's `block_in_place` may panic.
    static CAN_BLOCK_IN_PLACE: Cell<bool> = const { Cell::new(false) };
    /// True if [`has_stayed_busy`] was called since this thread last ran out of tasks.
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
}

/// Builds a Tokio runtime with `threads` worker threads, for a node that is started [on
/// it](crate::NodeBuilder::on_current_runtime). On this runtime, a large transaction delays only
/// the tasks that need the same table.
///
/// # Errors
///
/// If the system refuses a thread or a file descriptor.
pub fn runtime(threads: NonZeroUsize) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(threads.get())
        .on_thread_start(|| CAN_BLOCK_IN_PLACE.set(true))
        .on_thread_unpark(|| IS_BUSY.set(false))
        .enable_all()
        .build()
}

/// Runs a step that may block for a long time. On a thread of a [`runtime`], the other tasks move
/// to another thread first. Anywhere else, this just calls `step`, whereas
/// [`tokio::task::block_in_place`] panics on a single-threaded runtime.
pub fn block_in_place<R>(step: impl FnOnce() -> R) -> R {
    if CAN_BLOCK_IN_PLACE.get() { tokio::task::block_in_place(step) } else { step() }
}

/// Returns true if the current thread belongs to a [`runtime`], and has not been idle since it last
/// called this function. Other tasks are then probably ready to run.
pub fn has_stayed_busy() -> bool {
    CAN_BLOCK_IN_PLACE.get() && IS_BUSY.replace(true)
}

/// Yields to the other tasks of this thread, and also to other threads that wait for this CPU.
///
/// Without yielding to other threads, a thread that wakes up during a long scan of a table would
/// wait for the next tick of the system's scheduler, which may take 10 ms.
pub(crate) async fn yield_cpu() {
    std::thread::yield_now();
    tokio::task::yield_now().await;
}

/// The time for which a background task, such as garbage collection or a sync, may run before it
/// yields.
///
/// Busy clients create work for such a task, and also keep it waiting for its thread. With slices
/// of a fixed length, the task would fall behind, and a heal might never end. So if the task had to
/// wait 3 ms after it yielded, its next slice lasts 3 ms. A slice lasts at least `min_length`, and
/// at most [`MAX_TIME_SLICE`].
pub(crate) struct TimeSlice {
    min_length: Duration,
    ends: Instant,
}

impl TimeSlice {
    pub(crate) fn new(min_length: Duration) -> TimeSlice {
        TimeSlice { min_length, ends: Instant::now() + min_length }
    }

    /// If the slice is over, yields to other tasks and begins the next slice.
    pub(crate) async fn yield_if_over(&mut self) {
        let ended = Instant::now();
        if ended >= self.ends {
            yield_cpu().await;
            self.ends = Instant::now() + ended.elapsed().clamp(self.min_length, MAX_TIME_SLICE);
        }
    }
}

/// A mutex that may be held for seconds. A long wait for it runs in [`block_in_place`].
pub(crate) struct LongHeldMutex<T> {
    inner: Mutex<T>,
    pub(crate) congestion: LockContention,
}

impl<T> LongHeldMutex<T> {
    pub(crate) fn new(inner: T) -> LongHeldMutex<T> {
        LongHeldMutex { inner: Mutex::new(inner), congestion: LockContention::default() }
    }

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.inner
            .try_lock_for(BLOCK_IN_PLACE_THRESHOLD)
            .unwrap_or_else(|| self.congestion.run_counted(|| self.inner.lock()))
    }

    /// Waits until the current holder has released the mutex, but does not keep the mutex. Returns
    /// at once if a large transaction holds the mutex or waits for it, because that wait could take
    /// seconds. If the mutex is free, this writes to no shared memory.
    pub(crate) fn wait_for_short_holder(&self) {
        if self.inner.is_locked() && self.congestion.large_steps.load(SeqCst) == 0 {
            drop(self.lock());
        }
        // `is_locked` is a relaxed load, but the caller must see what the last holder has done.
        std::sync::atomic::fence(SeqCst);
    }

    /// Locks the mutex, unless that takes longer than `timeout`.
    pub(crate) fn try_lock_for(&self, timeout: Duration) -> Option<MutexGuard<'_, T>> {
        self.inner.try_lock_for(timeout)
    }
}

/// Counts the threads that hold one mutex for a long time, or have waited long for it. While there
/// are any, other tasks await [`LockContention::released`] instead of blocking a thread each.
#[derive(Default)]
pub(crate) struct LockContention {
    threads: AtomicUsize,
    /// The number of threads that are running a large transaction on this mutex's table, or waiting
    /// to run one. They are also counted in `threads`.
    large_steps: AtomicUsize,
    released: Notify,
}

impl LockContention {
    #[inline]
    pub(crate) fn is_contended(&self) -> bool {
        self.threads.load(SeqCst) > 0
    }

    /// Waits until one of the threads that hold the mutex for long, or wait long for it, has
    /// finished doing so. Returns at once if there is no such thread.
    pub(crate) async fn released(&self) {
        let released = self.released.notified();
        if self.is_contended() {
            released.await;
        }
    }

    /// Runs `step`, which holds the mutex for long or waits long for it, in [`block_in_place`].
    /// Meanwhile this thread counts in `threads`, so that other tasks see the mutex as contended.
    #[cold]
    fn run_counted<R>(&self, step: impl FnOnce() -> R) -> R {
        self.threads.fetch_add(1, SeqCst);
        let _counted = CountGuard(&self.threads, Some(&self.released));
        block_in_place(step)
    }
}

/// The steps that currently hold the lock of any table for a long time, such as large transactions.
/// Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct LongSteps {
    steps: Arc<AtomicUsize>,
    /// Each step holds a read guard of this lock while it runs.
    running: Arc<RwLock<()>>,
}

impl LongSteps {
    /// Runs `step`, which will hold a table's lock for a long time, and registers it as running
    /// meanwhile. `congestion` belongs to that table's lock. The caller must hold no lock.
    pub(crate) fn run<R>(&self, congestion: &LockContention, step: impl FnOnce() -> R) -> R {
        self.steps.fetch_add(1, SeqCst);
        let _counted = CountGuard(&self.steps, None);
        congestion.large_steps.fetch_add(1, SeqCst);
        let _large_step = CountGuard(&congestion.large_steps, None);
        congestion.run_counted(|| {
            let _running = self.running.read();
            step()
        })
    }

    #[inline]
    pub(crate) fn any_running(&self) -> bool {
        self.steps.load(SeqCst) > 0
    }

    /// Waits until the running steps have ended, and blocks new steps until the guard is dropped.
    /// Returns `None` at once, and blocks nothing, if no step is running.
    #[inline]
    pub(crate) fn wait(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        let long = || block_in_place(|| self.running.write());
        self.any_running()
            .then(|| self.running.try_write_for(BLOCK_IN_PLACE_THRESHOLD).unwrap_or_else(long))
    }
}

/// Decrements a counter when it is dropped, also during a panic, and wakes the waiters, if any.
struct CountGuard<'a>(&'a AtomicUsize, Option<&'a Notify>);

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
        self.1.inspect(|released| released.notify_waiters());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn a_task_that_waits_for_a_lock_blocks_no_other_task() {
        let runtime = runtime(NonZeroUsize::MIN).unwrap();
        let mutex = Arc::new(LongHeldMutex::new(()));
        let held = mutex.lock();
        let (begins, has_begun) = mpsc::channel();
        let wanted = Arc::clone(&mutex);
        let waiter = runtime.spawn(async move {
            begins.send(()).unwrap();
            drop(wanted.lock());
        });
        has_begun.recv().unwrap();
        runtime.block_on(runtime.spawn(async {})).unwrap();
        drop(held);
        runtime.block_on(waiter).unwrap();
    }
}
