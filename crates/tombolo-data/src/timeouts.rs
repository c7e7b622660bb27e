//! Timeouts.

use tombolo_core::Limits;

/// Longest time between two rounds, in milliseconds. It is shorter if clocks differ by less.
pub(crate) const MAX_GC_ROUND_MS: u64 = 1_000;

/// Returns the time between two rounds, in milliseconds.
pub(crate) fn round_interval(limits: Limits) -> u64 {
    MAX_GC_ROUND_MS.min(limits.max_drift).max(1)
}

/// Number of rounds for which a member may leave writes unconfirmed before it counts as absent.
pub(crate) const ABSENT_AFTER_ROUNDS: u64 = 2;

/// Number of rounds for which an absent member still counts as a [recipient](DeliveryProgress), if
/// its link has stayed up. A member that lacks writes requests a sync after one round.
pub(crate) const MAX_LAG_ROUNDS: u64 = 30;

/// Least pause after the hand has gone round without a candidate, in milliseconds.
pub(crate) const MIN_EVICTION_PAUSE_MS: u64 = 10;

/// Number of keys for which that pause lasts a millisecond. The round takes a 20th of that.
pub(crate) const KEYS_PER_PAUSE_MS: u64 = 1_000;

/// Shortest time in which LFU halves the uses of a key, in milliseconds.
pub(crate) const LFU_HALF_LIFE_MS: u64 = 60_000;
