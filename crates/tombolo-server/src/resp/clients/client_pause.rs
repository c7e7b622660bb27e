//! CLIENT PAUSE and UNPAUSE: the commands of all clients of this node wait.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::lock::lock;

#[derive(Default)]
pub(crate) struct ClientPause {
    ends: Mutex<PauseDeadlines>,
    /// True if a pause may be active. While false, commands skip the lock.
    may_be_active: AtomicBool,
    ended: Notify,
}

/// The end of the pause of each mode, if there is one.
#[derive(Clone, Copy, Default)]
struct PauseDeadlines {
    all: Option<Instant>,
    writes: Option<Instant>,
}

impl ClientPause {
    /// Returns false if no pause is active. A pause that has run out counts until the next call of
    /// [`ClientPause::blocks`].
    #[inline]
    pub(crate) fn may_be_active(&self) -> bool {
        self.may_be_active.load(Relaxed)
    }

    /// True if a command has to wait. `writes` is asked only during a pause of writes.
    pub(crate) fn blocks(&self, writes: impl FnOnce() -> bool) -> bool {
        if !self.may_be_active() {
            return false;
        }
        let ends = self.current();
        ends.all.is_some() || ends.writes.is_some() && writes()
    }

    /// Begins a pause. Of two in one mode, the later end applies.
    pub(crate) fn begin(&self, time: Duration, only_writes: bool) {
        let mut ends = lock(&self.ends);
        let end = if only_writes { &mut ends.writes } else { &mut ends.all };
        *end = (*end).max(Some(Instant::now() + time));
        self.may_be_active.store(true, Relaxed);
    }

    pub(crate) fn end(&self) {
        *lock(&self.ends) = PauseDeadlines::default();
        self.ended.notify_waiters();
    }

    /// Waits for the end of a pause that holds a command. Another one may hold it then.
    pub(crate) async fn ended(&self, is_write: bool) {
        // Register before checking, so that a CLIENT UNPAUSE in between is not missed.
        let ended = self.ended.notified();
        let PauseDeadlines { all, writes } = self.current();
        if let Some(end) = all.or(writes.filter(|_| is_write)) {
            let _ = timeout_at(end, ended).await;
        }
    }

    fn current(&self) -> PauseDeadlines {
        let mut ends = lock(&self.ends);
        let now = Instant::now();
        ends.all.take_if(|end| *end <= now);
        ends.writes.take_if(|end| *end <= now);
        self.may_be_active.store(ends.all.or(ends.writes).is_some(), Relaxed);
        *ends
    }
}
