//! Times as clients get them.

use std::time::{SystemTime, UNIX_EPOCH};

/// Converts a time to the unit of replies: milliseconds since the Unix epoch.
pub(crate) fn millis(at: SystemTime) -> u64 {
    let span = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
