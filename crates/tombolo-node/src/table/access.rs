//! The conditions under which a table takes a write. Writers check them without its lock.

use crate::clock::{moment, steady};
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

/// The place where a write is executed; from `Access::route`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// On the caller's thread, because the write needs no leader.
    Local,
    /// On the caller's thread, because this node is the leader and no request is waiting.
    LocalLeader,
    /// In the sequencer of the leader, which may be this node.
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

/// The life of a table as its writers see it: it opens, is led, pauses, and is withdrawn.
pub(crate) struct Access {
    is_open: AtomicBool,
    /// True if the table was dropped, or if another node's has replaced it before it was ever open.
    is_withdrawn: AtomicBool,
    /// Notified when the table opens, or is withdrawn.
    changed: Notify,
    /// True if this node holds the leases, as of the last release of the table's lock.
    leads: Arc<AtomicBool>,
    /// True while requests wait in the sequencer, or one runs there.
    is_busy: AtomicBool,
    turnstile: Turnstile,
    /// True if writes are accepted also while the node is short of memory.
    writes_when_full: AtomicBool,
    running: CancellationToken,
}

impl Access {
    /// Creates the access to a closed table. The machine keeps `leads` up to date.
    pub(crate) fn new(leads: Arc<AtomicBool>, node: &CancellationToken) -> Access {
        Access {
            is_open: false.into(),
            is_withdrawn: false.into(),
            changed: Notify::new(),
            leads,
            is_busy: false.into(),
            turnstile: Turnstile::default(),
            writes_when_full: false.into(),
            running: node.child_token(),
        }
    }

    /// Decides where a write runs that asks for `order`. One that needs the leader runs here only
    /// if this node holds the leases, and no request waits that it would overtake.
    #[inline]
    pub(crate) fn route(&self, rules: TableRules, order: Order) -> Route {
        if !rules.needs_leader(order) {
            return Route::Local;
        }
        // A paused table has no leader. Its writers go on to the lock, and find the pause there.
        let may_lead = self.leads() || !self.turnstile.is_free();
        if may_lead && !self.is_busy() { Route::LocalLeader } else { Route::Leader }
    }

    /// Returns true if this node may execute requests by its leases. The commit checks again.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Acquire)
    }

    /// Returns true while a request has to wait for earlier ones.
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
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Acquire)
    }

    pub(crate) fn open(&self) {
        assert!(!self.is_withdrawn(), "a table that was withdrawn never works again");
        self.is_open.store(true, Release);
        self.changed.notify_waiters();
    }

    pub(crate) fn withdraw(&self) {
        // In this order, so that a writer that finds the table closed also learns why.
        self.is_withdrawn.store(true, Release);
        self.is_open.store(false, Release);
        self.changed.notify_waiters();
    }

    /// Returns a future that resolves when the table opens or is withdrawn, from this call on.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Returns the queue of the writers that wait while the table is paused.
    #[inline]
    pub(crate) fn turnstile(&self) -> &Turnstile {
        &self.turnstile
    }

    pub(crate) fn accept_writes_when_full(&self) {
        self.writes_when_full.store(true, Relaxed);
    }

    #[inline]
    pub(crate) fn writes_when_full(&self) -> bool {
        self.writes_when_full.load(Relaxed)
    }

    /// Returns the token that is cancelled when the node ends, or the table was dropped.
    pub(crate) fn running(&self) -> &CancellationToken {
        &self.running
    }
}

// MERGED: Queue of the writers that wait for a paused table.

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
