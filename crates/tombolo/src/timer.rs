//! Timers for the futures that a program polls.
//!
//! Tokio's own timers panic on a thread without a runtime, on a runtime without timers, and after
//! their runtime has ended. A future may also outlive the runtime of its node. So these timers
//! belong to a runtime that does nothing else, and that lasts as long as the process.

use parking_lot::Mutex;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::time::{Instant, Sleep, Timeout};

static RUNTIME: OnceLock<Handle> = OnceLock::new();

/// Starts the thread of the timers, unless it runs.
pub(crate) fn start() -> io::Result<()> {
    static STARTING: Mutex<()> = Mutex::new(());
    let _alone = STARTING.lock();
    if RUNTIME.get().is_some() {
        return Ok(());
    }
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("tombolo-timer".to_owned()).spawn(run)?;
    RUNTIME.get_or_init(|| handle);
    Ok(())
}

fn enter() -> EnterGuard<'static> {
    RUNTIME.get().expect("the first node has started the timers").enter()
}

/// Waits for `span`.
pub(crate) fn sleep(span: Duration) -> Sleep {
    let _inside = enter();
    tokio::time::sleep(span)
}

/// Waits until `deadline`.
pub(crate) fn sleep_until(deadline: Instant) -> Sleep {
    sleep(deadline.saturating_duration_since(Instant::now()))
}

/// Waits for `future` for at most `limit`.
pub(crate) fn timeout<F: Future>(limit: Duration, future: F) -> Timeout<F> {
    let _inside = enter();
    tokio::time::timeout(limit, future)
}

/// Waits for `future` until `deadline` at most.
pub(crate) fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    timeout(deadline.saturating_duration_since(Instant::now()), future)
}
