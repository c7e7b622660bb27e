//! The two ways in which a client can pause others.
//!
//! `CLIENT PAUSE` suspends the commands of all clients of this node, as in Redis ([`ClientPause`]).
//!
//! `TOMBOLO PAUSE` freezes one table on this node ([`TimedPause`]), which also delays the writers
//! on other nodes. Each such pause is limited to ten minutes, but a client could renew it without
//! end. So the node also has a [`PauseBudget`] for the total time.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tombolo_io::task;
use tombolo_node::RawTable;

use crate::lock::lock;

/// The longest pause, in milliseconds. A client that hangs must not block writers for ever.
pub(crate) const MAX_PAUSE_MILLIS: i64 = 600_000;

/// The total time for which `TOMBOLO PAUSE` may pause this node's tables, before the
/// [`PauseBudget`] has to refill: two pauses of the maximum length.
const PAUSE_BUDGET: Duration = Duration::from_millis(2 * MAX_PAUSE_MILLIS as u64);

/// The budget refills this many times more slowly than a pause spends it. A pause on any node
/// delays the writers of all nodes, so a client must gain little by pausing the nodes in turn.
pub(crate) const REFILL_FACTOR: u32 = 100;

/// The state of `CLIENT PAUSE` on this node.
#[derive(Default)]
pub(crate) struct ClientPause {
    ends: Mutex<PauseDeadlines>,
    /// True if a pause may be active. While false, commands skip the lock.
    may_be_active: AtomicBool,
    ended: Notify,
}

impl ClientPause {
    /// Returns false if no pause is active. An expired pause still counts until the next call of
    /// [`ClientPause::blocks`].
    #[inline]
    pub(crate) fn may_be_active(&self) -> bool {
        self.may_be_active.load(Relaxed)
    }

    /// Returns true if a command has to wait. `writes` says whether it writes, and is called only
    /// during a pause of writes.
    pub(crate) fn blocks(&self, writes: impl FnOnce() -> bool) -> bool {
        if !self.may_be_active() {
            return false;
        }
        let ends = self.current();
        ends.all.is_some() || ends.writes.is_some() && writes()
    }

    /// Begins a pause. If one of the same mode is active, the later end applies.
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

    /// Waits for the end of the pause that blocks a command. Another pause may block it afterwards.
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

/// The end of the current pause in each mode, `ALL` and `WRITE`.
#[derive(Clone, Copy, Default)]
struct PauseDeadlines {
    all: Option<Instant>,
    writes: Option<Instant>,
}

/// A leaky bucket for the time during which clients have paused any table of this node.
#[derive(Clone, Default)]
pub(crate) struct PauseBudget(Arc<Mutex<Bucket>>);

impl PauseBudget {
    /// Starts to count a pause, which lasts at most `time`, against the budget. If less than `time`
    /// is left in the budget, fails with the time that is left.
    pub(crate) fn charge(&self, time: Duration) -> Result<PauseCharge, Duration> {
        lock(&self.0).begin(Instant::now(), time).map(|()| PauseCharge(self.clone()))
    }
}

#[derive(Default)]
struct Bucket {
    /// The used part of the budget. It grows during pauses, and shrinks slowly between them.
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

/// A guard for one pause. The pause uses up the budget until the guard is dropped.
pub(crate) struct PauseCharge(PauseBudget);

impl Drop for PauseCharge {
    fn drop(&mut self) {
        lock(&self.0.0).end(Instant::now());
    }
}

/// The pause of a table. It ends after its time, or when it is dropped.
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

    /// Returns true while this pause blocks writes to `table`.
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
