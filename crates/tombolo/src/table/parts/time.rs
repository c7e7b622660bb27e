//! The time by which the readers of a table see expiries.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Acquire, Ordering::Relaxed};
use tombolo_core::Millis;

/// Milliseconds since the last check for expiries that indicate a short pause of the process. The
/// checks are 50 ms apart.
const SHORT_PAUSE: u64 = 150;

/// Milliseconds by which the short pauses overlap with those that the node notices by itself.
const PAUSE_OVERLAP: u64 = 400;

/// The cluster time, or in a strict table the time of its log. Readers take no lock.
#[derive(Default)]
pub(in crate::table) struct Time {
    is_logged: bool,
    /// The time of the last entry.
    logged: AtomicU64,
    /// Number of times that the records began to be replaced by those of a snapshot.
    reloads: AtomicU64,
    /// The steady time of the last check for expiries that watchers get on time.
    expiries_checked: AtomicU64,
    /// True while the table lacks writes that were made during a pause of the process, although the
    /// node serves again.
    lacks_missed_writes: AtomicBool,
}

impl Time {
    pub(in crate::table) fn new(is_logged: bool) -> Time {
        Time { is_logged, ..Time::default() }
    }

    #[inline]
    pub(in crate::table) fn is_logged(&self) -> bool {
        self.is_logged
    }

    /// Returns the time of the last entry. `None` if the table goes by the cluster time.
    #[inline]
    pub(in crate::table) fn logged(&self) -> Option<Millis> {
        self.is_logged.then(|| Millis(self.logged.load(Acquire)))
    }

    pub(in crate::table) fn reloads(&self) -> u64 {
        self.reloads.load(Acquire)
    }

    #[inline]
    pub(in crate::table) fn lacks_missed_writes(&self) -> bool {
        self.lacks_missed_writes.load(Relaxed)
    }

    pub(in crate::table) fn set_lacks_missed_writes(&self, lacks: bool) {
        self.lacks_missed_writes.store(lacks, Relaxed);
    }

    pub(in crate::table) fn note_expiry_check(&self, steady: Millis) {
        self.expiries_checked.store(steady.0, Relaxed);
    }

    /// Returns true if the next check for expiries is so late that the process may have paused.
    ///
    /// The node itself notices a pause of more than `longest_unnoticed` milliseconds. A check that
    /// is even later does not count, because the checks may have stopped for good.
    #[inline]
    pub(in crate::table) fn is_expiry_check_late(
        &self,
        steady: Millis,
        longest_unnoticed: u64,
    ) -> bool {
        let age = steady.0.saturating_sub(self.expiries_checked.load(Relaxed));
        (SHORT_PAUSE..longest_unnoticed + PAUSE_OVERLAP).contains(&age)
    }
}

#[cfg(feature = "strict")]
mod log {
    use super::*;
    use std::sync::atomic::Ordering::Release;

    impl Time {
        /// Sets the time of the log. The caller holds the table's lock.
        pub(in crate::table) fn set(&self, time: Millis) {
            assert!(self.is_logged, "only a strict table has a log");
            self.logged.store(time.0, Release);
        }

        pub(in crate::table) fn note_reload(&self) {
            self.reloads.fetch_add(1, Release);
        }
    }
}
