//! The store's only timed wait: the backoff of a reader that waits for a key which the writer is
//! editing in place. The store has no other timeouts or intervals.
//!
//! Such a wait is usually very short: a command edits its keys for about a microsecond, and a short
//! script for two milliseconds at most. If the reader slept on a lock, the writer would need a
//! system call to wake it. So the reader polls, in three stages:
//!
//! 1. The reader spins, which is enough for a single command.
//! 2. The reader yields its processor, because the writer may be waiting for that processor.
//! 3. The reader sleeps between attempts. This is for the rare edit that takes long, for example
//!    one that ends the TTL of a large collection.
//!
//! The stages begin after a number of attempts, so [`SPINS`] must be less than [`YIELDS`].

use std::time::Duration;
use std::{hint, thread};

/// Number of failed attempts after which a reader stops spinning, and yields its processor instead.
const SPINS: usize = 100;

/// Number of failed attempts after which a reader stops yielding, and sleeps instead.
const YIELDS: usize = 2_000;

/// Duration of each sleep.
const BACKOFF_SLEEP: Duration = Duration::from_micros(100);

/// Calls `attempt` until it returns `Some`, with a backoff between the calls. Never times out.
#[inline]
pub(crate) fn retry_with_backoff<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut failures = 0;
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        failures += 1;
        pause(failures);
    }
}

#[cold]
fn pause(failures: usize) {
    match failures {
        ..SPINS => hint::spin_loop(),
        SPINS..YIELDS => thread::yield_now(),
        _ => thread::sleep(BACKOFF_SLEEP),
    }
}
