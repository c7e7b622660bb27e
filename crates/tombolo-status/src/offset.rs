//! Difference between two clocks.

use crate::json::whole_millis;
use std::time::Duration;

/// Difference between the clock of a machine and the cluster time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockOffset {
    /// The clock shows a later time. A clock that is exactly right is ahead by zero.
    Ahead(Duration),
    /// The clock shows an earlier time.
    Behind(Duration),
}

impl Default for ClockOffset {
    fn default() -> ClockOffset {
        ClockOffset::Ahead(Duration::ZERO)
    }
}

impl ClockOffset {
    /// Returns the offset in seconds, to the millisecond; negative if the clock is behind.
    pub fn as_secs_f64(self) -> f64 {
        self.as_millis() as f64 / 1e3
    }

    /// Makes an offset from milliseconds, which are negative if the clock is behind.
    pub fn from_millis(ahead: i64) -> ClockOffset {
        let size = Duration::from_millis(ahead.unsigned_abs());
        if ahead < 0 { ClockOffset::Behind(size) } else { ClockOffset::Ahead(size) }
    }

    pub(crate) fn as_millis(self) -> i64 {
        match self {
            ClockOffset::Ahead(size) => 0_i64.saturating_add_unsigned(whole_millis(size)),
            ClockOffset::Behind(size) => 0_i64.saturating_sub_unsigned(whole_millis(size)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_offset_in_milliseconds_round_trips() {
        for ahead in [i64::MIN, -300, 0, 1, i64::MAX] {
            assert_eq!(ClockOffset::from_millis(ahead).as_millis(), ahead);
        }
        assert_eq!(ClockOffset::from_millis(-3), ClockOffset::Behind(Duration::from_millis(3)));
    }
}
