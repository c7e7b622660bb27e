//! Lock of a table's state machine. It notifies the table's hub when a step has left changes for
//! watchers.

use crate::patience::{Congestion, PatientMutex};
use parking_lot::MutexGuard;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Mutex that notifies a waiting task when it is unlocked and its contents have changes to report.
/// So no code path that writes a table can forget the watchers.
///
/// The check for changes runs before each release of the lock, also during a panic. A table uses
/// the check to queue the ops that its writer has left behind.
pub(crate) struct BellLock<T> {
    inner: PatientMutex<T>,
    has_news: fn(&mut T) -> bool,
    bell: Notify,
    /// Number of the steps that have left changes. Only the holder of the lock writes it.
    rings: AtomicU64,
}

impl<T> BellLock<T> {
    pub(crate) fn new(inner: T, has_news: fn(&mut T) -> bool) -> BellLock<T> {
        BellLock { inner: PatientMutex::new(inner), has_news, bell: Notify::new(), rings: 0.into() }
    }

    pub(crate) fn lock(&self) -> BellGuard<'_, T> {
        self.guard(self.inner.lock())
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &Congestion {
        &self.inner.congestion
    }

    /// Locks the mutex, unless that takes longer than `patience`.
    pub(crate) fn try_lock_for(&self, patience: Duration) -> Option<BellGuard<'_, T>> {
        Some(self.guard(self.inner.try_lock_for(patience)?))
    }

    fn guard<'a>(&'a self, guard: MutexGuard<'a, T>) -> BellGuard<'a, T> {
        BellGuard {
            guard,
            ring: Ring { bell: &self.bell, due: false },
            has_news: self.has_news,
            rings: &self.rings,
        }
    }

    /// Returns the number of the finished steps that have left changes.
    pub(crate) fn rings(&self) -> u64 {
        self.rings.load(Ordering::Acquire)
    }

    /// See [`PatientMutex::wait_for_short_holder`].
    pub(crate) fn wait_for_short_holder(&self) {
        self.inner.wait_for_short_holder();
    }

    /// Waits for the next notification. One that came while no task waited counts.
    pub(crate) async fn rung(&self) {
        self.bell.notified().await;
    }
}

/// Guard of a [`BellLock`]. The order of the fields matters: `guard` is dropped first, so the lock
/// is free when `ring` notifies the waiting task.
pub(crate) struct BellGuard<'a, T> {
    guard: MutexGuard<'a, T>,
    ring: Ring<'a>,
    rings: &'a AtomicU64,
    has_news: fn(&mut T) -> bool,
}

struct Ring<'a> {
    bell: &'a Notify,
    due: bool,
}

impl<T> Drop for BellGuard<'_, T> {
    fn drop(&mut self) {
        // Check for changes while the lock is still held, because the check mutates the contents.
        self.ring.due = (self.has_news)(&mut self.guard);
        if self.ring.due {
            self.rings.store(self.rings.load(Ordering::Relaxed) + 1, Ordering::Release);
        }
    }
}

impl Drop for Ring<'_> {
    fn drop(&mut self) {
        if self.due {
            self.bell.notify_one();
        }
    }
}

impl<T> Deref for BellGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for BellGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}
