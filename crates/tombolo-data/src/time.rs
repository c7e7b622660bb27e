//! Conversions between the milliseconds that records store and the `SystemTime` that users see.

use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tombolo_core::{LATEST_START, Millis};

/// Milliseconds by which a table's own time is ahead of the *cluster time*, the time on which most
/// nodes agree. Only a strict table has an offset other than 0, because its time does not follow a
/// jump of the clocks.
///
/// Records store the table's time, and users give and see the cluster time. Conversions saturate.
/// They leave 0 and `u64::MAX` as they are, which stand for "long ago" and "never".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    /// The offset of a table whose time is the cluster time.
    pub const NONE: ClockOffset = ClockOffset(0);

    /// Converts a cluster time to the time of the table.
    #[inline]
    pub fn to_table(self, at: Millis) -> Millis {
        if is_limit(at) { at } else { Millis(at.0.saturating_add_signed(self.0)) }
    }

    /// Converts a time of the table to the cluster time.
    #[inline]
    pub fn to_cluster(self, at: Millis) -> Millis {
        ClockOffset(self.0.saturating_neg()).to_table(at)
    }

    /// Converts a user's time to the time of the table.
    #[inline]
    pub fn stored(self, at: SystemTime) -> Millis {
        self.to_table(millis_at(at))
    }

    /// Converts a time of the table, such as a record's expiry, to the time that users see.
    #[inline]
    pub fn shown(self, at: Millis) -> SystemTime {
        moment(self.to_cluster(at))
    }
}

#[inline]
fn is_limit(at: Millis) -> bool {
    matches!(at.0, 0 | u64::MAX)
}

/// Converts a `SystemTime` to whole milliseconds, rounding down. Times before 1970 become 0.
#[inline]
pub fn millis_at(at: SystemTime) -> Millis {
    let span = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// Converts milliseconds since the Unix epoch to a `SystemTime`.
#[inline]
pub fn moment(at: Millis) -> SystemTime {
    after_epoch(Duration::from_millis(at.0))
}

/// Returns the time `span` after the Unix epoch; the year 10,000 if the platform cannot hold it.
#[inline]
pub fn after_epoch(span: Duration) -> SystemTime {
    // The span may come from a peer or from JSON, so it must not cause a panic.
    UNIX_EPOCH.checked_add(span).unwrap_or_else(|| UNIX_EPOCH + Duration::from_micros(LATEST_START))
}

/// Serde helpers that encode a `SystemTime` as milliseconds. Unlike serde's own encoding, this does
/// not fail for a time before 1970.
pub(crate) mod in_millis {
    use serde::{Deserialize, Deserializer, Serializer};
    use std::time::SystemTime;

    pub(crate) fn serialize<S: Serializer>(at: &SystemTime, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(super::millis_at(*at).0)
    }

    pub(crate) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<SystemTime, D::Error> {
        u64::deserialize(from).map(|millis| super::moment(tombolo_core::Millis(millis)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_is_too_late_to_convert() {
        let year_10_000 = UNIX_EPOCH + Duration::from_micros(LATEST_START);
        assert!(moment(Millis(u64::MAX)) >= year_10_000);
        assert_eq!(after_epoch(Duration::MAX), year_10_000);
    }

    #[test]
    fn no_offset_moves_the_first_or_the_last_time() {
        for offset in [i64::MIN, -5, 5, i64::MAX].map(ClockOffset) {
            for limit in [Millis(0), Millis(u64::MAX)] {
                assert_eq!(offset.to_table(limit), limit);
                assert_eq!(offset.to_cluster(limit), limit);
            }
        }
        assert_eq!(ClockOffset(-5).to_table(Millis(3)), Millis(0));
        assert_eq!(ClockOffset(5).to_table(Millis(u64::MAX - 3)), Millis(u64::MAX));
    }

    #[test]
    fn a_time_is_rounded_down_to_milliseconds() {
        assert_eq!(millis_at(UNIX_EPOCH + Duration::from_micros(7_999)), Millis(7));
        assert_eq!(millis_at(UNIX_EPOCH - Duration::from_secs(1)), Millis(0));
        assert_eq!(millis_at(moment(Millis(1_800_000_000_123))), Millis(1_800_000_000_123));
    }
}
