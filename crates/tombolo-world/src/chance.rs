//! The choices of a run. All come from its seed.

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

/// Returns a generator of its own.
pub fn fork() -> StdRng {
    StdRng::seed_from_u64(any())
}

/// Returns 64 random bits.
pub fn any() -> u64 {
    RNG.lock().as_mut().expect("the run has a seed").random()
}

/// Returns a number of a range that is not empty.
pub fn within(range: Range<u64>) -> u64 {
    range.start + any() % (range.end - range.start)
}

/// Returns true in `percent` of 100 calls.
pub fn percent(percent: u64) -> bool {
    within(0..100) < percent
}

/// Returns a time of so many milliseconds.
pub fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(within(range))
}

/// Returns one of `items`, unless there is none.
pub fn pick<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    (!items.is_empty()).then(|| items.swap_remove(within(0..items.len() as u64) as usize))
}

/// Returns one of `items`, of which there must be some.
pub fn one_of<T, const N: usize>(items: [T; N]) -> T {
    pick(items).expect("there are items")
}
