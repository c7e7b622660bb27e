//! Lock of a table's state machine. It notifies the table's hub when a step has left changes for
//! watchers.

use crate::patience::{Congestion, PatientMutex};
use parking_lot::MutexGuard;
use std::ops::{Deref, DerefMut};
use std::time::Duration;
use tokio::sync::Notify;

/// Mutex that notifies a waiting task when it is unlocked and its contents have changes to report.
/// So no code path that writes a table can forget the watchers.
pub(crate) struct BellLock<T> {
    inner: PatientMutex<T>,
    has_news: fn(&mut T) -> bool,
    bell: Notify,
}

impl<T> BellLock<T> {
    pub(crate) fn new(inner: T, has_news: fn(&mut T) -> bool) -> BellLock<T> {
        BellLock { inner: PatientMutex::new(inner), has_news, bell: Notify::new() }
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
        BellGuard { guard, ring: Ring { bell: &self.bell, due: false }, has_news: self.has_news }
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
