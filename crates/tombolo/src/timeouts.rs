//! The delays of the typed API. All other timeouts belong to the runtime, in `tombolo-node`.
//!
//! `RENEW_RETRY_DELAY` must be less than `MIN_LEASE_LENGTH`. Otherwise one failed renewal would end
//! a short lease. `SETTLE_TIMEOUT` must be far longer than the runtime needs to notice a partition,
//! or to link and sync after a heal.

use std::time::Duration;

/// Delay before a blocking call tries again after its strict database had no majority.
pub(crate) const NO_MAJORITY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Delay before a failed renewal of a lease is retried.
pub(crate) const RENEW_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A shorter lease is lengthened to this.
pub(crate) const MIN_LEASE_LENGTH: Duration = Duration::from_millis(100);

/// A longer lease is shortened to this.
pub(crate) const MAX_LEASE_LENGTH: Duration = Duration::from_secs(365 * 24 * 3_600);

/// First and longest delay between two attempts to acquire a lock. The delay doubles each time.
pub(crate) const ACQUIRE_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(50));

/// Time after which [`Cluster::settle`](crate::testing::Cluster::settle) panics, and so fails the
/// test.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which a test cluster checks whether it has settled.
pub(crate) const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
