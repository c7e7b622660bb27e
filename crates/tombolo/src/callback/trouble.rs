//! The keys for which a table's function hangs or has panicked. It is not asked about them again
//! meanwhile, and goes on deciding all other keys.

use crate::clock::steady;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tombolo_core::Millis;

/// Longest time for which readers skip a key after the function panicked, in milliseconds.
const PAUSE: u64 = 1_000;

/// Age in milliseconds at which a call counts as stuck.
const STUCK: u64 = 100;

/// Number of stuck calls at which the function is asked about no key, because each takes a thread.
const MOST_STUCK: usize = 16;

/// The running and the failed calls of one table's function.
#[derive(Default)]
pub(super) struct Trouble {
    /// The key and the beginning of each running call.
    running: Mutex<Vec<(Box<[u8]>, Millis)>>,
    panicked: Mutex<Panicked>,
}

#[derive(Default)]
struct Panicked {
    keys: BTreeSet<Box<[u8]>>,
    /// The time at which all these keys are tried again.
    until: Millis,
}

impl Trouble {
    /// Makes a call about `key`. Its error is a panic that it has caught.
    pub(super) fn watch<R, E>(
        &self,
        key: &[u8],
        call: impl FnOnce() -> Result<R, E>,
    ) -> Result<R, E> {
        let listed = (Box::from(key), steady());
        self.running.lock().push(listed.clone());
        let result = call();
        let mut running = self.running.lock();
        let at = running.iter().position(|it| *it == listed).expect("the call was listed");
        running.swap_remove(at);
        drop(running);
        if result.is_err() {
            let mut panicked = self.panicked.lock();
            if panicked.until <= steady() {
                *panicked = Panicked { keys: BTreeSet::new(), until: steady().plus(PAUSE) };
            }
            panicked.keys.insert(listed.0);
        }
        result
    }

    /// Returns the key of each call that takes too long. Two calls may hang at one key.
    pub(super) fn stuck(&self) -> Vec<Box<[u8]>> {
        let now = steady();
        let running = self.running.lock();
        let stuck = running.iter().filter(|(_, began)| now.since(*began) > STUCK);
        stuck.map(|(key, _)| key.clone()).collect()
    }

    /// Returns true if a call about `key` would probably hang.
    pub(super) fn is_stuck(&self, key: &[u8]) -> bool {
        let stuck = self.stuck();
        stuck.iter().any(|it| **it == *key) || stuck.len() >= MOST_STUCK
    }

    /// Returns true if a call about `key` has just panicked.
    pub(super) fn has_panicked(&self, key: &[u8]) -> bool {
        let panicked = self.panicked.lock();
        steady() < panicked.until && panicked.keys.contains(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_hang_at_one_key_count_each() {
        let trouble = Trouble::default();
        trouble.running.lock().extend([(); 2].map(|()| (Box::from(*b"key"), Millis(0))));
        assert_eq!(trouble.stuck().len(), 2);
        assert!(trouble.is_stuck(b"key") && !trouble.is_stuck(b"other"));
    }
}
