//! Times as clients send and get them: milliseconds since the Unix epoch.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tombolo_node::cluster_time;

/// Converts a time to milliseconds since the Unix epoch.
pub(crate) fn millis(at: SystemTime) -> u64 {
    let span = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Converts milliseconds since the Unix epoch to a time.
pub(crate) fn moment(millis: u64) -> SystemTime {
    // On Unix a `SystemTime` has 63 bits of seconds, so no client can make this overflow.
    UNIX_EPOCH + Duration::from_millis(millis)
}

/// Returns the *cluster time* in milliseconds since the Unix epoch. That is the wall-clock time
/// with which expiries are compared. It does not follow a jump of this machine's clock, if other
/// nodes' clocks are right.
pub(crate) fn unix_millis() -> u64 {
    millis(cluster_time())
}
