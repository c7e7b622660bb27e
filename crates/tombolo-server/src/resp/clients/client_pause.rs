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
    current: Mutex<Option<Pause>>,
    /// True if a pause may be active. While false, commands skip the lock.
    may_be: AtomicBool,
    ended: Notify,
}

#[derive(Clone, Copy)]
struct Pause {
    until: Instant,
    only_writes: bool,
}

impl ClientPause {
    /// True if a command has to wait. `writes` is asked only during a pause of writes.
    pub(crate) fn holds(&self, writes: impl FnOnce() -> bool) -> bool {
        self.may_be.load(Relaxed)
            && self.current().is_some_and(|pause| !pause.only_writes || writes())
    }

    /// Begins a pause. If two overlap, the later end and the stricter mode apply, as in Redis.
    pub(crate) fn begin(&self, time: Duration, only_writes: bool) {
        let until = Instant::now() + time;
        let pause = self.current().map_or(Pause { until, only_writes }, |before| Pause {
            until: until.max(before.until),
            only_writes: only_writes && before.only_writes,
        });
        *lock(&self.current) = Some(pause);
        self.may_be.store(true, Relaxed);
    }

    pub(crate) fn end(&self) {
        *lock(&self.current) = None;
        self.ended.notify_waiters();
    }

    /// Waits for the end of the pause.
    pub(crate) async fn ended(&self) {
        loop {
            // Register before checking, so that a CLIENT UNPAUSE in between is not missed.
            let ended = self.ended.notified();
            let Some(pause) = self.current() else { return };
            let _ = timeout_at(pause.until, ended).await;
        }
    }

    fn current(&self) -> Option<Pause> {
        let mut current = lock(&self.current);
        *current = current.filter(|pause| Instant::now() < pause.until);
        self.may_be.store(current.is_some(), Relaxed);
        *current
    }
}
