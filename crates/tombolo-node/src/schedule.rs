//! Schedules the node's periodic background tasks.
//!
//! On an idle node, waking a thread costs more than the work itself. So an idle task runs rarely,
//! and every task wakes at a multiple of its period. Tasks with the same period then share one
//! wake-up.

use crate::blocking::yield_cpu;
use crate::timeouts::MAX_TIME_SLICE;
use std::time::Duration;
use tokio::time::Instant;

/// Waits for the next run of a periodic task. Once `work` resolves, that is the next multiple of
/// `period`. Without work, it is the next multiple of `idle_period`.
pub(crate) async fn next(period: Duration, idle_period: Duration, work: impl Future<Output = ()>) {
    tokio::select! {
        // Check for work first, so that an overdue idle run does not start at once. It would delay
        // the writes that have just ended the idle period.
        biased;
        () = work => multiple_of(period).await,
        () = multiple_of(idle_period.max(period)) => {}
    }
}

/// Waits until the monotonic time is the next multiple of `period`.
async fn multiple_of(period: Duration) {
    let begun = tombolo_io::current().monotonic().as_nanos() % period.as_nanos();
    tokio::time::sleep(period - Duration::from_nanos(begun as u64)).await;
}

/// The time for which a task that frees memory may run before it yields.
///
/// Busy clients create garbage, and also keep the collecting task waiting for its thread. So each
/// slice lasts as long as the task has waited for it, between `min_length` and [`MAX_TIME_SLICE`].
pub(crate) struct TimeSlice {
    min_length: Duration,
    ends: Instant,
}

impl TimeSlice {
    pub(crate) fn new(min_length: Duration) -> TimeSlice {
        TimeSlice { min_length, ends: Instant::now() + min_length }
    }

    /// If the slice is over, yields to other tasks and begins the next slice.
    pub(crate) async fn yield_if_over(&mut self) {
        let ended = Instant::now();
        if ended >= self.ends {
            yield_cpu().await;
            self.ends = Instant::now() + ended.elapsed().clamp(self.min_length, MAX_TIME_SLICE);
        }
    }
}
