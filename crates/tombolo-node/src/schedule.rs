//! Scheduling of the node's periodic background tasks.
//!
//! On an idle node, waking the thread costs more than the work itself. So idle rounds are rare, and
//! those of all tasks are aligned.

use crate::blocking::give_way;
use std::time::Duration;
use tokio::time::Instant;

/// Waits for the next round of a task. While there is `work`, a round comes every `period`, and
/// otherwise every `rest`.
pub(crate) async fn next(period: Duration, rest: Duration, work: impl Future<Output = ()>) {
    tokio::select! {
        // Check for work first, so that an overdue round does not run at once. It would delay the
        // writes that have just ended the idle period.
        biased;
        () = work => multiple_of(period).await,
        () = multiple_of(rest.max(period)) => {}
    }
}

/// Waits until the steady time is the next multiple of `period`.
async fn multiple_of(period: Duration) {
    let begun = tombolo_platform::current().steady().as_nanos() % period.as_nanos();
    tokio::time::sleep(period - Duration::from_nanos(begun as u64)).await;
}

/// Longest turn of a background task.
const LONGEST_TURN: Duration = Duration::from_millis(10);

/// The turn of a task that frees memory. It lasts as long as the task has waited for it, so that
/// busy clients, who make its work, cannot starve it.
pub(crate) struct Turn {
    least: Duration,
    ends: Instant,
}

impl Turn {
    pub(crate) fn new(least: Duration) -> Turn {
        Turn { least, ends: Instant::now() + least }
    }

    /// Gives way if the turn is over, and begins the next.
    pub(crate) async fn pass(&mut self) {
        let ended = Instant::now();
        if ended >= self.ends {
            give_way().await;
            self.ends = Instant::now() + ended.elapsed().clamp(self.least, LONGEST_TURN);
        }
    }
}
