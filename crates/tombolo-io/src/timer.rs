//! Timers for futures that an application polls, possibly outside any Tokio runtime.
//!
//! Tokio's own timers panic on a thread without a runtime, on a runtime without timers, and after
//! their runtime has ended. A future may also outlive the runtime of its node. So these timers
//! belong to a runtime that lasts as long as the process.

use crate::current;
use std::io;
use std::time::Duration;
use tokio::runtime::EnterGuard;
use tokio::time::{Instant, Sleep, Timeout};

/// Starts the runtime of the timers, unless it is running already.
///
/// # Errors
///
/// If the system refuses a thread.
pub fn start() -> io::Result<()> {
    current().timers().map(drop)
}

fn enter() -> EnterGuard<'static> {
    current().timers().expect("the first node has started the timers").enter()
}

/// Waits for `span`.
pub fn sleep(span: Duration) -> Sleep {
    let _inside = enter();
    tokio::time::sleep(span)
}

/// Waits until `deadline`.
pub fn sleep_until(deadline: Instant) -> Sleep {
    sleep(deadline.saturating_duration_since(Instant::now()))
}

/// Waits for `future` for at most `limit`.
pub fn timeout<F: Future>(limit: Duration, future: F) -> Timeout<F> {
    let _inside = enter();
    tokio::time::timeout(limit, future)
}

/// Waits for `future` until `deadline` at most.
pub fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    timeout(deadline.saturating_duration_since(Instant::now()), future)
}
