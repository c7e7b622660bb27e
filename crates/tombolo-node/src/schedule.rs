//! Scheduling of the node's periodic background tasks.
//!
//! On an idle node, waking the thread costs more than the work itself. So idle rounds are rare, and
//! those of all tasks are aligned.

use crate::blocking::yield_cpu;
use crate::timeouts::MAX_TIME_SLICE;
use std::time::Duration;
use tokio::time::Instant;

/// Waits for the next round of a task. While there is `work`, a round comes every `period`, and
/// otherwise every `rest`.
pub(crate) async fn next(period: Duration, idle_period: Duration, work: impl Future<Output = ()>) {
    tokio::select! {
        // Check for work first, so that an overdue round does not run at once. It would delay the
        // writes that have just ended the idle period.
        biased;
        () = work => multiple_of(period).await,
        () = multiple_of(idle_period.max(period)) => {}
    }
}

/// Waits until the steady time is the next multiple of `period`.
async fn multiple_of(period: Duration) {
    let begun = tombolo_platform::current().steady().as_nanos() % period.as_nanos();
    tokio::time::sleep(period - Duration::from_nanos(begun as u64)).await;
}

/// The turn of a task that frees memory. It lasts as long as the task has waited for it, so that
/// busy clients, who make its work, cannot starve it.
pub(crate) struct TimeSlice {
    min_length: Duration,
    ends: Instant,
}

impl TimeSlice {
    pub(crate) fn new(min_length: Duration) -> TimeSlice {
        TimeSlice { min_length, ends: Instant::now() + min_length }
    }

    /// Gives way if the turn is over, and begins the next.
    pub(crate) async fn yield_if_over(&mut self) {
        let ended = Instant::now();
        if ended >= self.ends {
            yield_cpu().await;
            self.ends = Instant::now() + ended.elapsed().clamp(self.min_length, MAX_TIME_SLICE);
        }
    }
}
