//! Helpers with which tests build statuses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time `millis` milliseconds after the Unix epoch.
pub(crate) fn at(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}
