//! Scheduling of the node's periodic background tasks.
//!
//! On an idle node, waking the thread costs more than the work itself. So idle rounds are rare, and
//! those of all tasks are aligned.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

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

/// Waits until the time since the first call is the next multiple of `period`.
async fn multiple_of(period: Duration) {
    static START: OnceLock<Instant> = OnceLock::new();
    let start = *START.get_or_init(Instant::now);
    let periods = start.elapsed().as_millis() / period.as_millis() + 1;
    tokio::time::sleep_until((start + period * periods as u32).into()).await;
}

/// Yields to the other tasks of this thread, and to other threads that wait for its processor.
/// Without the second, a thread that wakes beside a long walk waits for the scheduler's tick, which
/// may take 10 ms.
pub(crate) async fn give_way() {
    std::thread::yield_now();
    tokio::task::yield_now().await;
}
