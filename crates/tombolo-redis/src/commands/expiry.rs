//! Expiry times as clients send and get them, and the conditions `NX`, `XX`, `GT` and `LT`.
//!
//! A client can give an expiry in four ways, which [`ExpiryUnit`] names. For example, `EX 10` means
//! ten seconds from now, and `PXAT 1700000000000` is a Unix time in milliseconds. The commands
//! convert all of them to an absolute time, using the transaction's clock.

use std::time::SystemTime;

use super::arguments::Keyword;
use crate::protocol::{Args, Failure, parse_i64};

/// Converts a time to milliseconds since the Unix epoch.
pub(super) fn millis(time: SystemTime) -> u64 {
    tombolo_data::time::millis_at(time).0
}

/// Converts milliseconds since the Unix epoch to a time.
pub(super) fn from_unix_millis(millis: u64) -> SystemTime {
    tombolo_data::time::moment(tombolo_core::Millis(millis))
}

/// How a client gives an expiry: in which unit, and whether relative to now or as a Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryUnit {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Unix time in seconds.
    UnixSeconds,
    /// Unix time in milliseconds.
    UnixMillis,
}

impl ExpiryUnit {
    /// Parses the option `EX`, `PX`, `EXAT` or `PXAT`.
    pub(super) fn from_arg(arg: &[u8]) -> Option<ExpiryUnit> {
        match Keyword::of(arg).as_slice() {
            b"ex" => Some(ExpiryUnit::Seconds),
            b"px" => Some(ExpiryUnit::Millis),
            b"exat" => Some(ExpiryUnit::UnixSeconds),
            b"pxat" => Some(ExpiryUnit::UnixMillis),
            _ => None,
        }
    }

    /// Parses a client's `time` in this unit, and converts it to the moment of expiry. Refuses
    /// times of 0 and below, as `SET` does.
    pub(super) fn parse_positive(
        self,
        time: &[u8],
        now: SystemTime,
        args: Args<'_>,
    ) -> Result<SystemTime, Failure> {
        let time = parse_i64(time).ok_or(Failure::NotInteger)?;
        let when = if time > 0 { self.resolve(time, now) } else { None };
        when.and_then(|when| u64::try_from(when).ok())
            .map(from_unix_millis)
            .ok_or_else(|| Failure::ExpireTime(args.name()))
    }

    /// Converts an expiry to this unit, for a reply such as that of `TTL`. `rounding` milliseconds
    /// are added before seconds are rounded down: 500 rounds to the nearest second, and 999 rounds
    /// up.
    pub(super) fn express(self, when: SystemTime, now: SystemTime, rounding: u64) -> i64 {
        let left = millis(when).saturating_sub(millis(now));
        let time = match self {
            ExpiryUnit::Seconds => left.saturating_add(rounding) / 1000,
            ExpiryUnit::Millis => left,
            ExpiryUnit::UnixSeconds => millis(when).saturating_add(rounding) / 1000,
            ExpiryUnit::UnixMillis => millis(when),
        };
        i64::try_from(time).unwrap_or(i64::MAX)
    }

    /// Converts `time` to Unix milliseconds, which may be negative. `None` if they overflow.
    pub(super) fn resolve(self, time: i64, now: SystemTime) -> Option<i64> {
        let base = i64::try_from(millis(now)).ok()?;
        match self {
            ExpiryUnit::Seconds => time.checked_mul(1000)?.checked_add(base),
            ExpiryUnit::Millis => time.checked_add(base),
            ExpiryUnit::UnixSeconds => time.checked_mul(1000),
            ExpiryUnit::UnixMillis => Some(time),
        }
    }
}

/// Conditions of EXPIRE: the options NX, XX, GT and LT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ExpireConditions {
    if_none: bool,
    if_some: bool,
    if_later: bool,
    if_earlier: bool,
}

impl ExpireConditions {
    pub(super) fn parse<'a>(
        option_args: impl Iterator<Item = &'a [u8]>,
    ) -> Result<ExpireConditions, Failure> {
        let mut given = ExpireConditions::default();
        for arg in option_args {
            match Keyword::of(arg).as_slice() {
                b"nx" => given.if_none = true,
                b"xx" => given.if_some = true,
                b"gt" => given.if_later = true,
                b"lt" => given.if_earlier = true,
                _ => {
                    let arg = String::from_utf8_lossy(arg);
                    return Err(Failure::other(format!("ERR Unsupported option {arg}")));
                }
            }
        }
        if given.if_none && (given.if_some || given.if_later || given.if_earlier) {
            let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
            return Err(Failure::other(text));
        }
        if given.if_later && given.if_earlier {
            let text = "ERR GT and LT options at the same time are not compatible";
            return Err(Failure::other(text));
        }
        Ok(given)
    }

    /// Returns true if the conditions allow replacing the `current` expiry by `when`, in Unix
    /// milliseconds. No expiry counts as infinitely late.
    pub(super) fn are_met(self, when: i64, current: Option<SystemTime>) -> bool {
        // Compare in 128 bits: `when` may be negative, and the current expiry may not fit into an
        // `i64`.
        let later = || current.is_some_and(|it| i128::from(when) > i128::from(millis(it)));
        let earlier = || current.is_none_or(|it| i128::from(when) < i128::from(millis(it)));
        (!self.if_none || current.is_none())
            && (!self.if_some || current.is_some())
            && (!self.if_later || later())
            && (!self.if_earlier || earlier())
    }
}

#[cfg(test)]
mod tests {
    use super::{ExpireConditions, ExpiryUnit};
    use crate::commands::expiry::from_unix_millis;
    use crate::protocol::{Failure, with_args};

    fn parse(line: &str) -> Result<ExpireConditions, Failure> {
        with_args(line, |args| ExpireConditions::parse(args.from(3)))
    }

    #[test]
    fn all_conditions_of_expire_must_hold() {
        let cases = [
            ("nx", None, true),
            ("nx", Some(5), false),
            ("xx", None, false),
            ("xx", Some(5), true),
            ("gt", None, false),
            ("gt", Some(10), false),
            ("gt", Some(9), true),
            ("lt", None, true),
            ("lt", Some(10), false),
            ("lt", Some(11), true),
            ("xx lt", None, false),
        ];
        for (option_args, current, expected) in cases {
            let conditions = parse(&format!("expire k 10 {option_args}")).unwrap();
            assert_eq!(
                conditions.are_met(10, current.map(from_unix_millis)),
                expected,
                "{option_args} {current:?}"
            );
        }
    }

    #[test]
    fn contradictory_options_are_refused_like_in_redis() {
        let refusal = |line| parse(line).unwrap_err().to_string();
        assert_eq!(
            refusal("expire k 1 nx gt"),
            "ERR NX and XX, GT or LT options at the same time are not compatible"
        );
        assert_eq!(
            refusal("expire k 1 gt lt"),
            "ERR GT and LT options at the same time are not compatible"
        );
        assert_eq!(refusal("expire k 1 foo"), "ERR Unsupported option foo");
    }

    #[test]
    fn overflowing_times_are_refused() {
        assert_eq!(ExpiryUnit::Seconds.resolve(i64::MAX / 1000, from_unix_millis(1_000)), None);
        assert_eq!(ExpiryUnit::Seconds.resolve(i64::MIN, from_unix_millis(1_000)), None);
        assert_eq!(ExpiryUnit::Millis.resolve(i64::MAX, from_unix_millis(1)), None);
        assert_eq!(ExpiryUnit::Seconds.resolve(-3, from_unix_millis(1_000)), Some(-2_000));
        assert_eq!(ExpiryUnit::UnixMillis.resolve(i64::MAX, from_unix_millis(1)), Some(i64::MAX));
    }
}
