//! How a reader waits for a key that a transaction is editing in place.
//!
//! A command keeps its keys for about a microsecond, and a short script for two milliseconds at
//! most. Sleeping on a lock would cost the writer a system call, so the reader polls instead. After
//! a few attempts it yields its processor, because the writer may be waiting for that processor.
//! Rarely an edit takes long, for example if it ends the TTL of a large collection. The reader then
//! sleeps between its attempts.

use std::{hint, thread, time::Duration};

/// Number of attempts for which a reader keeps its processor.
const SPINS: usize = 100;

/// Number of attempts after which a reader sleeps.
const YIELDS: usize = 2_000;

/// The time for which it sleeps.
const SLEEP: Duration = Duration::from_micros(100);

/// Calls `attempt` until it returns a result.
#[inline]
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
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
        _ => thread::sleep(SLEEP),
    }
}
