//! The random choices of a run. They all come from one global generator, so the seed decides them.
//!
//! Call [`seed`] first. The other functions panic without it.

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::time::Duration;

static RNG: Mutex<Option<StdRng>> = Mutex::new(None);

/// Seeds the choices.
pub fn seed(seed: u64) {
    *RNG.lock() = Some(StdRng::seed_from_u64(seed));
}

/// Returns a separate generator, seeded from the global one.
pub fn fork() -> StdRng {
    StdRng::seed_from_u64(any())
}

/// Returns 64 random bits.
pub fn any() -> u64 {
    RNG.lock().as_mut().expect("the run has a seed").random()
}

/// Returns a random number in `range`, which must not be empty.
pub fn within(range: Range<u64>) -> u64 {
    range.start + any() % (range.end - range.start)
}

/// Returns true in `percent` of 100 calls.
pub fn percent(percent: u64) -> bool {
    within(0..100) < percent
}

/// Returns a random duration, whose milliseconds are in `range`.
pub fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(within(range))
}

/// Returns a random one of `items`, or `None` if there are none.
pub fn pick<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    (!items.is_empty()).then(|| items.swap_remove(within(0..items.len() as u64) as usize))
}

/// Returns a random one of `items`. Panics if there are none.
pub fn one_of<T, const N: usize>(items: [T; N]) -> T {
    pick(items).expect("there are items")
}
