//! Rounds of the tasks that look after the node again and again.
//!
//! To wake its thread costs a node at rest more than all that it does then. So while it rests, the
//! rounds are few, and those of all tasks fall together.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Waits for the next round of a task. While there is `work`, a round comes every `period`, and
/// otherwise every `rest`.
pub(crate) async fn next(period: Duration, rest: Duration, work: impl Future<Output = ()>) {
    tokio::select! {
        // It is checked first, because a round that is late must not come at once: the writes that
        // have just ended the rest would wait for it.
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
