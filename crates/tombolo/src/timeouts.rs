//! The delays of the typed API. All other timeouts belong to the runtime, in `tombolo-node`.
//!
//! `RENEW_RETRY_DELAY` must be less than `MIN_LEASE_LENGTH`. Otherwise one failed renewal would end
//! a short lease.

use std::time::Duration;

/// Delay before a blocking call tries again after its strict database had no majority.
pub(crate) const NO_MAJORITY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Delay before a failed renewal of a lease is retried.
pub(crate) const RENEW_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A shorter lease is lengthened to this.
pub(crate) const MIN_LEASE_LENGTH: Duration = Duration::from_millis(100);

/// A longer lease is shortened to this.
pub(crate) const MAX_LEASE_LENGTH: Duration = Duration::from_secs(365 * 24 * 3_600);
