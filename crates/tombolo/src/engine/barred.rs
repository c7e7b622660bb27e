//! Peers that are banned for a while because they violated the protocol.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Duration of a ban. Without a ban, the peer would link again at once, and each attempt would add
/// lines to the log.
const KEPT_OUT: Duration = Duration::from_secs(60);

/// Maximum number of banned names that are remembered.
const NAMES: usize = 1_000;

/// Names of the banned peers, each with the time at which its ban began.
#[derive(Default)]
pub(crate) struct Barred(Mutex<BTreeMap<String, Instant>>);

impl Barred {
    /// Bans the peer called `name`, starting now.
    pub(super) fn add(&self, name: &str) {
        let mut names = self.0.lock();
        names.retain(|_, since| since.elapsed() < KEPT_OUT);
        if names.len() < NAMES {
            names.insert(name.to_owned(), Instant::now());
        }
    }

    /// Returns true while the peer called `name` is banned.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|since| since.elapsed() < KEPT_OUT)
    }
}
