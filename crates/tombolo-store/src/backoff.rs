//! How a reader waits for a key that a transaction is editing in place.
//!
//! A command keeps its keys for about a microsecond, and a short script for two milliseconds at
//! most. Sleeping on a lock would cost the writer a system call, so the reader polls instead. After
//! a few attempts it yields its processor, because the writer may be waiting for that processor.

use std::{hint, thread};

/// Number of attempts for which a reader keeps its processor.
const SPINS: usize = 100;

/// Calls `attempt` until it returns a result.
#[inline]
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut failures = 0;
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        failures += 1;
        if failures < SPINS { hint::spin_loop() } else { thread::yield_now() }
    }
}
