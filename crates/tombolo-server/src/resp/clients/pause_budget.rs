//! The limit of the time for which clients can keep tables paused. Each pause is limited too, but a
//! client could renew it without end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tombolo_node::RawTable;
use tombolo_platform::task;

use crate::lock::lock;

/// Longest pause in milliseconds. A pause holds up the writers of all nodes, so a hung client must
/// not keep it for ever.
pub(crate) const LONGEST_PAUSE: i64 = 600_000;

/// Longest time without a break between pauses: two pauses of the greatest length.
const BUDGET: Duration = Duration::from_millis(2 * LONGEST_PAUSE as u64);

/// Factor by which the budget returns more slowly than pauses spend it. A pause on any node holds
/// up the writers of all nodes, so a client must gain little by pausing the nodes in turn.
pub(crate) const REFILL: u32 = 100;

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
            0 => self.spent.saturating_sub(passed / REFILL),
            _ => self.spent + passed,
        };
    }

    fn begin(&mut self, now: Instant, time: Duration) -> Result<(), Duration> {
        self.update(now);
        let left = BUDGET.saturating_sub(self.spent);
        if time > left {
            return Err(left);
        }
        self.pauses += 1;
        Ok(())
    }

    fn end(&mut self, now: Instant) {
        self.update(now);
        self.pauses -= 1;
    }
}

/// Guard of one pause, which spends the budget until it is dropped.
pub(crate) struct Charge(PauseBudget);

impl PauseBudget {
    /// Begins a pause that lasts for `time` at most. The error is the time that is left.
    pub(crate) fn charge(&self, time: Duration) -> Result<Charge, Duration> {
        lock(&self.0).begin(Instant::now(), time).map(|()| Charge(self.clone()))
    }
}

impl Drop for Charge {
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
    pub(crate) fn new(table: &RawTable, time: Duration, charge: Charge) -> TimedPause {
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
    pub(crate) fn holds(&self, table: &str) -> bool {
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
