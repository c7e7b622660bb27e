//! Decides whether a table accepts a write now, and where the write must run.
//!
//! Every write asks these questions, and the table's lock may be held for seconds by a large
//! transaction. So [`WriteAccess`] answers them from atomics, without the lock. An answer may be
//! stale, and the commit therefore checks the leader lease and the pause again under the lock.
//!
//! A table starts *closed*, *opens* for writes after its initial sync, and may be *dropped* at any
//! time. A dropped table never opens again.
//!
//! # Pauses
//!
//! The application can pause an open table on its node with
//! [`RawTable::pause`](super::RawTable::pause). The pause lasts while a *guard*
//! ([`PauseGuard`](super::PauseGuard)) exists. Writers that arrive meanwhile wait in the
//! [`PauseQueue`], which keeps their order. For example, task 1 writes `x = 1` during a pause, and
//! task 2 writes `x = 2` just after the pause has ended. Task 2 queues behind task 1, so `x` ends
//! up as 2.

use crate::clock::{moment, monotonic};
use crate::error::WriteError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tombolo_core::Millis;
use tombolo_data::{Order, TableRules};
use tombolo_status::PauseStatus;

/// Where a write is executed. Returned by [`RawTable::route`](super::RawTable::route).
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// On the caller's thread, because the write needs no leader.
    Local,
    /// On the caller's thread, because this node is the leader and no earlier request is queued.
    LocalLeader,
    /// In the leader's queue of requests. This applies on the leader itself too, while earlier
    /// requests are queued.
    Leader,
}

impl Route {
    /// Fails with [`WriteError::Ordered`] if the write needs a leader. Synchronous methods such as
    /// `RawTable::insert` fail even on the leader, so that they behave the same on every node.
    #[inline]
    pub(crate) fn require_local(self) -> Result<(), WriteError> {
        if self == Route::Local { Ok(()) } else { Err(WriteError::Ordered) }
    }
}

/// The state that a writer checks before it takes the table's lock.
pub(crate) struct WriteAccess {
    /// True while the table accepts writes.
    is_open: AtomicBool,
    /// True if the table was dropped. A table also counts as dropped if another node's table
    /// replaced it before it began to accept writes.
    ///
    /// Invariant: `is_dropped` never becomes false again, and a dropped table is never opened.
    is_dropped: AtomicBool,
    /// Notified when the table begins to accept writes, or is dropped.
    changed: Notify,
    /// True if this node is the leader, and has its followers' permission to execute writes (their
    /// leader leases). This is a copy of the core table's state, which is updated at each release
    /// of the table's lock.
    leads: Arc<AtomicBool>,
    /// True while this node, as the leader, has queued or running requests for the table. A local
    /// write must not overtake them.
    is_busy: AtomicBool,
    pause_queue: PauseQueue,
    /// True if writes are accepted even under memory pressure.
    writes_when_full: AtomicBool,
    /// Cancelled when the node stops, or once the records of a dropped table are freed.
    running: CancellationToken,
}

impl WriteAccess {
    /// Creates the state of a table that does not accept writes yet. `LockedState` keeps `leads` up
    /// to date.
    pub(crate) fn new(leads: Arc<AtomicBool>, node: &CancellationToken) -> WriteAccess {
        WriteAccess {
            is_open: false.into(),
            is_dropped: false.into(),
            changed: Notify::new(),
            leads,
            is_busy: false.into(),
            pause_queue: PauseQueue::default(),
            writes_when_full: false.into(),
            running: node.child_token(),
        }
    }

    /// Decides where a write with this `order` runs. A write that needs the leader runs on the
    /// caller's thread only if this node is the leader, and the write would overtake no queued
    /// request.
    #[inline]
    pub(crate) fn route(&self, rules: TableRules, order: Order) -> Route {
        if !rules.needs_leader(order) {
            return Route::Local;
        }
        // `leads` is false while the table is paused, even on the leader. So during a pause, let
        // the writer go on to take the lock. The check under the lock then tells it that the table
        // is paused.
        let may_lead = self.leads() || !self.pause_queue.is_free();
        if may_lead && !self.is_busy() { Route::LocalLeader } else { Route::Leader }
    }

    /// Returns true if this node is the leader, and has its followers' permission to execute
    /// writes. The answer may be stale, so the commit checks again under the table's lock.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Acquire)
    }

    /// Returns true while a new request would have to queue behind earlier ones.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    pub(crate) fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Relaxed);
    }

    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Acquire)
    }

    #[inline]
    pub(crate) fn is_dropped(&self) -> bool {
        self.is_dropped.load(Acquire)
    }

    pub(crate) fn open(&self) {
        assert!(!self.is_dropped(), "a table that was dropped never works again");
        self.is_open.store(true, Release);
        self.changed.notify_waiters();
    }

    pub(crate) fn mark_dropped(&self) {
        // Set `is_dropped` first, so that a writer that sees `is_open == false` also sees the
        // reason.
        self.is_dropped.store(true, Release);
        self.is_open.store(false, Release);
        self.changed.notify_waiters();
    }

    /// Returns a future that resolves the next time that the table begins to accept writes, or is
    /// dropped.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Returns the queue of the writers that wait while the table is paused.
    #[inline]
    pub(crate) fn pause_queue(&self) -> &PauseQueue {
        &self.pause_queue
    }

    pub(crate) fn accept_writes_when_full(&self) {
        self.writes_when_full.store(true, Relaxed);
    }

    #[inline]
    pub(crate) fn writes_when_full(&self) -> bool {
        self.writes_when_full.load(Relaxed)
    }

    /// Returns the token that is cancelled when the node stops, or shortly after the table is
    /// dropped.
    pub(crate) fn running(&self) -> &CancellationToken {
        &self.running
    }
}

/// Counts the `PauseGuard`s that keep a table paused, and queues the writers that wait for the
/// pause to end, in the order of their arrival.
pub(crate) struct PauseQueue {
    /// The number of `PauseGuard`s plus the number of queued writers, including the writer whose
    /// turn it is. At 0, a writer can skip the queue, so the usual case costs one atomic load.
    entries: AtomicUsize,
    guards: Mutex<PauseGuards>,
    /// Notified when the pause ends, because the last `PauseGuard` was dropped.
    unpaused: Notify,
    /// Admits one writer at a time, first come, first served.
    writers: Semaphore,
}

#[derive(Default)]
struct PauseGuards {
    count: usize,
    /// The monotonic time at which the pause began, in milliseconds.
    since: u64,
}

impl Default for PauseQueue {
    fn default() -> PauseQueue {
        PauseQueue {
            entries: AtomicUsize::new(0),
            guards: Mutex::default(),
            unpaused: Notify::new(),
            writers: Semaphore::new(1),
        }
    }
}

/// Counts one writer in [`PauseQueue::entries`] until it is dropped.
pub(super) struct QueueEntry<'t>(&'t PauseQueue);

impl<'t> QueueEntry<'t> {
    pub(super) fn new(pause_queue: &'t PauseQueue) -> QueueEntry<'t> {
        pause_queue.entries.fetch_add(1, SeqCst);
        QueueEntry(pause_queue)
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.0.entries.fetch_sub(1, SeqCst);
    }
}

impl PauseQueue {
    /// Returns the number of `PauseGuard`s and the time at which the pause began. `None` if there
    /// is no pause.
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
    pub(super) fn is_free(&self) -> bool {
        self.entries.load(SeqCst) == 0
    }

    /// Counts a new `PauseGuard`. If it is the first, calls `pause` to begin the pause.
    pub(super) fn add_guard(&self, pause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        // Count the guard before the pause begins. Otherwise a writer that has failed with `Paused`
        // could see `entries == 0`, skip the wait, and retry in a busy loop.
        self.entries.fetch_add(1, SeqCst);
        guards.count += 1;
        if guards.count == 1 {
            guards.since = monotonic().0;
            pause();
        }
    }

    /// Stops counting a `PauseGuard`. If it was the last, calls `unpause` to end the pause.
    pub(super) fn remove_guard(&self, unpause: impl FnOnce()) {
        let mut guards = self.guards.lock();
        debug_assert!(guards.count > 0, "each `PauseGuard` is added once and removed once");
        guards.count -= 1;
        if guards.count == 0 {
            // `guards` stays locked until the table is unpaused, so a writer that finds no guard
            // can write at once.
            unpause();
            self.unpaused.notify_waiters();
        }
        drop(guards);
        self.entries.fetch_sub(1, SeqCst);
    }

    /// Waits until the writers that came earlier have dropped their permits.
    pub(super) async fn wait_until_first(&self) -> SemaphorePermit<'_> {
        self.writers.acquire().await.expect("the queue of writers is never closed")
    }

    /// Resolves once the table is not paused.
    pub(super) async fn wait_until_unpaused(&self) {
        loop {
            // Register for the notification first, so that an unpause right after the check is not
            // missed.
            let unpaused = self.unpaused.notified();
            if self.guards().is_none() {
                return;
            }
            unpaused.await;
        }
    }
}
