//! The conditions under which a table takes a write. Writers check them without its lock.

use super::turnstile::Turnstile;
use crate::model::error::WriteError;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_data::{Order, Rules};

/// The place where a write is executed; from [`Access::route`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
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
    pub(in crate::table) fn new(leads: Arc<AtomicBool>, node: &CancellationToken) -> Access {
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
    pub(in crate::table) fn route(&self, rules: Rules, order: Order) -> Route {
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
    pub(in crate::table) fn is_open(&self) -> bool {
        self.is_open.load(Acquire)
    }

    #[inline]
    pub(in crate::table) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Acquire)
    }

    pub(in crate::table) fn open(&self) {
        assert!(!self.is_withdrawn(), "a table that was withdrawn never works again");
        self.is_open.store(true, Release);
        self.changed.notify_waiters();
    }

    pub(in crate::table) fn withdraw(&self) {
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
    pub(in crate::table) fn writes_when_full(&self) -> bool {
        self.writes_when_full.load(Relaxed)
    }

    /// Returns the token that is cancelled when the node ends, or the table was dropped.
    pub(crate) fn running(&self) -> &CancellationToken {
        &self.running
    }
}
