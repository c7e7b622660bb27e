//! Queue of the writers that wait for a paused table.

use crate::clock::{moment, steady};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tombolo_core::Millis;
use tombolo_status::PauseStatus;

/// The writers that wait for a paused table, in the order in which they came.
pub(crate) struct Turnstile {
    /// Number of guards, of waiting writers, and of writers whose turn it is. At 0, a writer does
    /// not have to look at the queue.
    busy: AtomicUsize,
    guards: Mutex<Guards>,
    /// Notified when the last guard is gone.
    opened: Notify,
    /// Admits one writer at a time, first come, first served.
    line: Semaphore,
}

#[derive(Default)]
struct Guards {
    count: usize,
    since: u64,
}

impl Default for Turnstile {
    fn default() -> Turnstile {
        Turnstile {
            busy: AtomicUsize::new(0),
            guards: Mutex::default(),
            opened: Notify::new(),
            line: Semaphore::new(1),
        }
    }
}

/// Guard for one count in `busy`. Dropping it decrements the count.
pub(crate) struct Busy<'t>(&'t Turnstile);

impl<'t> Busy<'t> {
    pub(crate) fn new(turnstile: &'t Turnstile) -> Busy<'t> {
        turnstile.busy.fetch_add(1, SeqCst);
        Busy(turnstile)
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.busy.fetch_sub(1, SeqCst);
    }
}

impl Turnstile {
    /// Returns the number of guards and the time of the first, or `None` without one.
    fn guards(&self) -> Option<(usize, u64)> {
        let guards = self.guards.lock();
        (guards.count > 0).then_some((guards.count, guards.since))
    }

    /// Returns the pause of the table, if there is one.
    pub(crate) fn status(&self) -> Option<PauseStatus> {
        self.guards().map(|(guards, since)| PauseStatus { since: moment(Millis(since)), guards })
    }

    /// Returns true if a writer need not wait.
    #[inline]
    pub(crate) fn is_free(&self) -> bool {
        self.busy.load(SeqCst) == 0
    }

    /// Adds a guard. The first one pauses the table.
    pub(crate) fn close(&self, pause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        // Count the guard before the pause begins. Otherwise a refused writer could find the
        // turnstile free, and retry at once.
        self.busy.fetch_add(1, SeqCst);
        guards.count += 1;
        if guards.count == 1 {
            guards.since = steady().0;
            pause();
        }
    }

    /// Removes a guard. The last one ends the pause.
    pub(crate) fn open(&self, unpause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        // This cannot underflow: each `PauseGuard` closes once and opens once.
        guards.count -= 1;
        if guards.count == 0 {
            // The lock is held until the table is open. So a writer that finds no guard can write
            // at once.
            unpause();
            self.opened.notify_waiters();
        }
        drop(guards);
        self.busy.fetch_sub(1, SeqCst);
    }

    /// Waits until the writers that came earlier have dropped their permits.
    pub(crate) async fn first_in_line(&self) -> SemaphorePermit<'_> {
        self.line.acquire().await.expect("the line is never closed")
    }

    /// Resolves once no guard is left.
    pub(crate) async fn no_guard(&self) {
        loop {
            // Register for the notification first, so that an unpause right after the check is not
            // missed.
            let opened = self.opened.notified();
            if self.guards().is_none() {
                return;
            }
            opened.await;
        }
    }
}
