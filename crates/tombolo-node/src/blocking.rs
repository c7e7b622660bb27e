//! Long waits and long steps on the threads of a runtime.
//!
//! A large transaction holds its table's lock for seconds. A task that waits for that lock, or that
//! applies such a transaction, would hold up all other tasks of its thread. On a [`runtime`] it
//! first hands them over to another thread (`docs/internals/decisions/work-is-metered.md`).

use crate::timeouts::BLOCK_IN_PLACE_THRESHOLD;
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

thread_local! {
    /// True on the threads of a [`runtime`]. On others, tokio may panic at a handover.
    static CAN_BLOCK_IN_PLACE: Cell<bool> = const { Cell::new(false) };
    /// True if [`has_stayed_busy`] was called since this thread last ran out of tasks.
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
}

/// Builds a tokio runtime with `threads` threads, for a node that is started
/// [on it](crate::NodeBuilder::on_current_runtime). On this runtime a large transaction holds up no
/// task that does not need its table.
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

/// Runs a step that may take long. On a [`runtime`], another thread runs the other tasks meanwhile.
pub fn block_in_place<R>(step: impl FnOnce() -> R) -> R {
    if CAN_BLOCK_IN_PLACE.get() { tokio::task::block_in_place(step) } else { step() }
}

/// Returns true if this is a thread of a [`runtime`], and has not been idle since the last call on
/// it. Other tasks are probably ready to run then.
pub fn has_stayed_busy() -> bool {
    CAN_BLOCK_IN_PLACE.get() && IS_BUSY.replace(true)
}

/// Yields to the other tasks of this thread, and to other threads that wait for its processor.
/// Without the second, a thread that wakes beside a long walk waits for the scheduler's tick, which
/// may take 10 ms.
pub(crate) async fn yield_cpu() {
    std::thread::yield_now();
    tokio::task::yield_now().await;
}

/// A mutex that may be held for long. A long wait for it is made [`block_in_place`].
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

    /// Waits until the present holder has released the mutex, unless a large transaction has it or
    /// waits for it. Writes nothing if the mutex is free.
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

/// The threads that hold a mutex for long, or wait long for it. Tasks that wait behind them need no
/// thread each.
#[derive(Default)]
pub(crate) struct LockContention {
    threads: AtomicUsize,
    /// The part of `threads` that runs a large transaction.
    large_steps: AtomicUsize,
    released: Notify,
}

impl LockContention {
    #[inline]
    pub(crate) fn is_contended(&self) -> bool {
        self.threads.load(SeqCst) > 0
    }

    /// Waits until one of the threads has had the mutex, if there are any.
    pub(crate) async fn released(&self) {
        let released = self.released.notified();
        if self.is_contended() {
            released.await;
        }
    }

    #[cold]
    fn run_counted<R>(&self, step: impl FnOnce() -> R) -> R {
        self.threads.fetch_add(1, SeqCst);
        let _counted = CountGuard(&self.threads, Some(&self.released));
        block_in_place(step)
    }
}

/// The steps of a node that hold a table's lock for long. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct LongSteps {
    steps: Arc<AtomicUsize>,
    /// Each step reads this lock while it runs.
    running: Arc<RwLock<()>>,
}

impl LongSteps {
    /// Runs such a step, on the table that has `congestion`. The caller must hold no lock.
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

    /// Waits for the end of the present steps. Later ones wait until the guard is dropped.
    #[inline]
    pub(crate) fn wait(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        let long = || block_in_place(|| self.running.write());
        self.any_running()
            .then(|| self.running.try_write_for(BLOCK_IN_PLACE_THRESHOLD).unwrap_or_else(long))
    }
}

/// Takes a thread out of a count and tells those who wait for that, also if the thread panics.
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
