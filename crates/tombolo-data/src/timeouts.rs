//! The intervals and timeouts of garbage collection, eviction and streams.
//!
//! Garbage collection works in rounds of [`round_interval`], normally one second, and its timeouts
//! are counted in rounds:
//!
//! ```text
//! 1 round  <  ABSENT_AFTER_ROUNDS  <  MAX_LAG_ROUNDS
//! ```
//!
//! Each round checks whether a node has confirmed the writes of the round before. So a healthy node
//! needs one round, and must not count as absent after only one. A node that has missed writes
//! requests a sync after about one round, and [`MAX_LAG_ROUNDS`] leaves time for that sync.
//!
//! The times of eviction and of streams are independent of these.

use tombolo_core::TableLimits;

/// The longest time between two rounds of garbage collection, in milliseconds.
const MAX_GC_ROUND_MS: u64 = 1_000;

/// Returns the time between two rounds, in milliseconds. It is at most `max_drift`, the tolerated
/// difference between clocks.
pub(crate) fn round_interval(limits: TableLimits) -> u64 {
    MAX_GC_ROUND_MS.min(limits.max_drift).max(1)
}

/// The number of rounds of garbage collection within which a node must report that it has this
/// node's writes. Otherwise the node counts as *absent*: down, cut off or lagging.
pub(crate) const ABSENT_AFTER_ROUNDS: u64 = 2;

/// The number of rounds for which garbage still waits for a lagging node whose link has stayed up,
/// or for the writes that a node without a link passes on after a process has ended.
/// Beyond that, such a node could fill the memory of the others.
pub(crate) const MAX_LAG_ROUNDS: u64 = 30;

/// If the search for keys to evict has passed over all keys without finding one, it pauses for at
/// least this many milliseconds.
pub(crate) const MIN_EVICTION_PAUSE_MS: u64 = 10;

/// In a large table, the pause after a fruitless search for keys to evict lasts one millisecond for
/// this many keys. Searching all keys then takes about a twentieth of the pause.
pub(crate) const KEYS_PER_PAUSE_MS: u64 = 1_000;

/// The shortest time between two halvings of a key's LFU count, in milliseconds.
pub(crate) const LFU_HALF_LIFE_MS: u64 = 60_000;

/// The precision of the idle time of a stream's consumer, in milliseconds. A busy consumer's record
/// is rewritten only this often.
pub(crate) const CONSUMER_TIME_PRECISION_MS: u64 = 10;
