//! CLIENT PAUSE and UNPAUSE: the commands of all clients of this node wait.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tombolo::raw::RawTable;
use tombolo_platform::task;

use crate::lock::lock;

/// Longest pause in milliseconds. A pause holds up the writers of all nodes, so a hung client must
/// not keep it for ever.
pub(crate) const MAX_PAUSE_MILLIS: i64 = 600_000;

/// Longest time without a break between pauses: two pauses of the greatest length.
const PAUSE_BUDGET: Duration = Duration::from_millis(2 * MAX_PAUSE_MILLIS as u64);

/// Factor by which the budget returns more slowly than pauses spend it. A pause on any node holds
/// up the writers of all nodes, so a client must gain little by pausing the nodes in turn.
pub(crate) const REFILL_FACTOR: u32 = 100;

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

// MERGED: The limit of the time for which clients can keep tables paused. Each pause is limited
// too, but a client could renew it without end.

/// A leaky bucket of the time for which any table of this node was paused by a client.
#[derive(Clone, Default)]
pub(crate) struct PauseBudget(Arc<Mutex<Bucket>>);

#[derive(Default)]
struct Bucket {
    /// Time that is spent. It grows during pauses, and shrinks slowly between them.
    spent: Duration,
    /// Time at which `spent` was last brought up to date.
    updated: Option<Instant>,
    /// Number of pauses that are in force.
    pauses: usize,
}

impl Bucket {
    fn update(&mut self, now: Instant) {
        let passed = now - self.updated.replace(now).unwrap_or(now);
        self.spent = match self.pauses {
            0 => self.spent.saturating_sub(passed / REFILL_FACTOR),
            _ => self.spent + passed,
        };
    }

    fn begin(&mut self, now: Instant, time: Duration) -> Result<(), Duration> {
        self.update(now);
        let left = PAUSE_BUDGET.saturating_sub(self.spent);
        if time > left {
            return Err(left);
        }
        self.pauses += 1;
        Ok(())
    }

    fn end(&mut self, now: Instant) {
        self.update(now);
        debug_assert!(self.pauses > 0, "a pause ends only after it has begun");
        self.pauses -= 1;
    }
}

/// Guard of one pause, which spends the budget until it is dropped.
pub(crate) struct PauseCharge(PauseBudget);

impl PauseBudget {
    /// Begins a pause that lasts for `time` at most. The error is the time that is left.
    pub(crate) fn charge(&self, time: Duration) -> Result<PauseCharge, Duration> {
        lock(&self.0).begin(Instant::now(), time).map(|()| PauseCharge(self.clone()))
    }
}

impl Drop for PauseCharge {
    fn drop(&mut self) {
        lock(&self.0.0).end(Instant::now());
    }
}

/// Pause of a table. It ends after its time, or when it is dropped.
pub(crate) struct TimedPause {
    table: String,
    timer: AbortOnDropHandle<()>,
}

impl TimedPause {
    pub(crate) fn new(table: &RawTable, time: Duration, charge: PauseCharge) -> TimedPause {
        let guard = (table.pause(), charge);
        // The task owns the guard. So the pause ends in time while the connection is busy, and at
        // once when the connection closes, which aborts the task.
        let timer = task::spawn(async move {
            sleep(time).await;
            drop(guard);
        });
        TimedPause { table: table.name().to_owned(), timer: AbortOnDropHandle::new(timer) }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.timer.is_finished()
    }

    /// True while the pause holds up writes to `table`.
    pub(crate) fn blocks(&self, table: &str) -> bool {
        self.table == table && !self.timer.is_finished()
    }
}

#[cfg(test)]
mod tests {
    use super::{Bucket, Duration, Instant};

    #[test]
    fn overlapping_pauses_end_and_the_budget_returns_between_pauses() {
        let start = Instant::now();
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let mut bucket = Bucket::default();
        bucket.begin(start, minutes(10)).unwrap();
        bucket.begin(start + minutes(9), minutes(10)).unwrap();
        bucket.end(start + minutes(10));
        assert_eq!(bucket.begin(start + minutes(18), minutes(10)), Err(minutes(2)));
        bucket.end(start + minutes(19));
        assert_eq!(bucket.begin(start + minutes(119), minutes(10)), Err(minutes(2)));
        assert_eq!(bucket.begin(start + minutes(919), minutes(10)), Ok(()));
    }
}
