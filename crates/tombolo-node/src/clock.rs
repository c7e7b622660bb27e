//! The three clocks of a node, in the units of `tombolo-core`.
//!
//! | clock | function | used for |
//! |---|---|---|
//! | cluster time | [`now`] | the timestamps of writes, and expiry |
//! | monotonic time | `monotonic` | timeouts and failure detection |
//! | wall clock | `wall` | the start time of a process, and comparing the clocks of nodes |
//!
//! The *cluster time* is the monotonic time plus a correction that the nodes agree on. Suppose that
//! the wall clock of node A jumps ahead by an hour, while B and C keep the right time. A's cluster
//! time does not follow the jump, so A does not expire its keys early. See
//! rule "Expiry and clocks".
//!
//! All clocks are read through `tombolo-io`, so that a simulator can replace them.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tombolo_core::{ClusterClock, Millis};
use tombolo_io::current;

pub use tombolo_data::time::moment;
pub(crate) use tombolo_data::time::{ClockOffset, after_epoch, millis_at};

/// Returns the cluster time, in whole milliseconds. This is the time on which most nodes agree, and
/// by which records expire.
///
/// If this machine's clock jumps, the cluster time does not follow, provided that a node in this
/// process knows other nodes whose clocks are right.
pub fn cluster_time() -> SystemTime {
    moment(now())
}

/// Returns the cluster time, on which most nodes agree: this machine's monotonic time plus a
/// correction. See [`ClusterClock`].
#[inline]
pub fn now() -> Millis {
    now_and_nanos().0
}

/// Returns the cluster time, and the monotonic time in nanoseconds.
#[inline]
pub(crate) fn now_and_nanos() -> (Millis, u64) {
    let platform = current();
    let monotonic = platform.monotonic();
    let now =
        (monotonic.as_millis() as u64).saturating_add_signed(platform.correction().load(Relaxed));
    (Millis(now), monotonic.as_nanos() as u64)
}

/// Returns the time of this machine's wall clock, without correction by cluster time.
pub(crate) fn wall() -> Millis {
    Millis(since_epoch().as_millis() as u64)
}

/// Stores the correction that [`now`] adds to the monotonic time to get the cluster time. `clock`
/// has the correction that this node has agreed on with its peers. If several nodes run in one
/// process, they share the stored correction, because they share the machine's clock.
pub(crate) fn set_cluster_time(clock: &ClusterClock) {
    current().correction().store(clock.ahead(), Relaxed);
}

/// Converts a time to microseconds since 1970, the format of a process's start time. Earlier times
/// become 0.
pub(crate) fn micros_at(at: SystemTime) -> u64 {
    let span = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Returns the [`monotonic`] time as a `SystemTime`, which is how the status shows times.
pub(crate) fn monotonic_system_time() -> SystemTime {
    moment(monotonic())
}

/// Converts a duration to milliseconds. `u64::MAX` if it is longer.
#[inline]
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a monotonic time: the wall clock at the first call, plus the time elapsed since. Waits
/// and timeouts use it.
pub(crate) fn monotonic() -> Millis {
    Millis(current().monotonic().as_millis() as u64)
}

/// Returns the time of [`monotonic`] in microseconds.
pub(crate) fn monotonic_micros() -> u64 {
    current().monotonic().as_micros() as u64
}

/// Returns the time of this machine's clock in microseconds.
pub(crate) fn unix_micros() -> u64 {
    since_epoch().as_micros() as u64
}

fn since_epoch() -> Duration {
    // A clock that shows a time before 1970 is wrong, but must not stop the node.
    tombolo_io::wall().duration_since(UNIX_EPOCH).unwrap_or_default()
}
