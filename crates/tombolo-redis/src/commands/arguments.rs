//! Parsers for the arguments that several groups of commands have, such as counts, ranks,
//! `numkeys`, expiry times and the timeouts of blocking pops. Their rules and error texts are
//! Redis's.
//!
//! # Expiry times
//!
//! A client can give an expiry in four ways, which [`ExpiryUnit`] names. For example, `EX 10` means
//! ten seconds from now, and `PXAT 1700000000000` is a Unix time in milliseconds. The commands
//! convert all of them to an absolute time, using the transaction's clock.
//!
//! # Blocking pops
//!
//! No function in this crate blocks. If `BLPOP jobs 5` finds no element, it returns
//! [`Executed::WouldBlock`]. The server then gets a [`Wait`] from the command's entry, which names
//! the keys to watch and the timeout, and runs the command again when an element may have arrived.
//! The functions here parse that `Wait` for each layout of arguments. `execute/wait_queues.rs`
//! decides the order among several blocked clients.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use tombolo_data::CollectionType::{self, List, SortedSet};
use tombolo_data::{Stream, StreamId, Transaction};

use crate::protocol::{Args, Command, DATABASES, Failure, ReplyBuffer, parse_float, parse_i64};
use crate::spec::{BlockingCommand, EmptyReplyFn, Executed, ParseWait, Run, Wait};

/// Error of an increment whose result would be infinite.
pub(super) const NOT_FINITE_ERROR: &str = "ERR increment would produce NaN or Infinity";

/// Parses a count that must not be negative.
pub(super) fn parse_count(text: &[u8]) -> Result<usize, Failure> {
    let count = parse_i64(text).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| Failure::other("ERR value is out of range, must be positive"))
}

pub(super) fn parse_integer(text: &[u8]) -> Result<i64, Failure> {
    parse_i64(text).ok_or(Failure::NotInteger)
}

/// Converts the `start` and `stop` of a command such as `LRANGE` to a range of indexes among `len`
/// elements. Negative numbers count from the end, and `stop` is included. For example, 1 and -1
/// give `1..3` for three elements.
pub(super) fn ranks(start: i64, stop: i64, len: usize) -> std::ops::Range<usize> {
    let len = len as i64;
    let from_start = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let start = from_start(start).max(0);
    let stop = from_start(stop).min(len - 1);
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

/// Builds the command `name key start stop`.
pub(super) fn with_ranks(name: &str, key: &[u8], start: i64, stop: i64) -> Command {
    let ranks = [start, stop].map(|rank| rank.to_string());
    [name.as_bytes(), key, ranks[0].as_bytes(), ranks[1].as_bytes()].into_iter().collect()
}

/// Parses `numkeys key [key ...]` from position `first` on. Returns the keys, and the position of
/// the next argument, which must exist.
pub(super) fn parse_keys(args: Args<'_>, first: usize) -> Result<(Vec<&[u8]>, usize), Failure> {
    let count = parse_i64(args.at(first)).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    let rest = first.saturating_add(1).saturating_add(count);
    if rest >= args.len() {
        return Err(Failure::Syntax);
    }
    Ok((args.from(first + 1).take(count).collect(), rest))
}

/// Parses the optional `COUNT count` at position `from`, which ends `LMPOP` and `ZMPOP`. The
/// default is 1.
pub(super) fn parse_pop_count(args: Args<'_>, from: usize) -> Result<usize, Failure> {
    let Some(arg) = args.get(from) else { return Ok(1) };
    let is_option = arg.eq_ignore_ascii_case(b"count") && args.len() == from + 2;
    let count = args.get(from + 1).filter(|_| is_option).ok_or(Failure::Syntax)?;
    let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    count.ok_or_else(|| Failure::other("ERR count should be greater than 0"))
}

/// Parses the arguments of `SINTERCARD` and `ZINTERCARD`. Returns the number of keys and the limit.
pub(super) fn parse_intercard(args: Args<'_>) -> Result<(usize, usize), Failure> {
    let keys = parse_i64(args.at(1)).and_then(|keys| usize::try_from(keys).ok());
    let keys = keys.filter(|keys| *keys > 0);
    let keys = keys.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    if keys > args.len() - 2 {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    let mut max = usize::MAX;
    let mut remaining = args.from(2 + keys);
    while let Some(arg) = remaining.next() {
        if !arg.eq_ignore_ascii_case(b"limit") {
            return Err(Failure::Syntax);
        }
        let limit = parse_i64(remaining.next().ok_or(Failure::Syntax)?);
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.ok_or_else(|| Failure::other("ERR LIMIT can't be negative"))?;
        // As in Redis, a LIMIT of 0 means no limit.
        max = if limit == 0 { usize::MAX } else { limit };
    }
    Ok((keys, max))
}

/// Parses the number of a database.
pub(crate) fn parse_database(arg: &[u8]) -> Result<u8, Failure> {
    let number = parse_i64(arg).ok_or(Failure::NotInteger)?;
    let number = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    number.ok_or_else(|| Failure::other("ERR DB index is out of range"))
}

/// An argument in lower case, for matching it against the names of options without an allocation.
pub(super) struct Keyword {
    bytes: [u8; 16],
    len: usize,
}

impl Keyword {
    /// Converts `arg`. An argument of more than 16 bytes cannot be an option, and becomes empty.
    #[inline]
    pub(super) fn of(arg: &[u8]) -> Keyword {
        let mut bytes = [0; 16];
        let arg = if arg.len() <= bytes.len() { arg } else { &[] };
        bytes.iter_mut().zip(arg).for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
        Keyword { bytes, len: arg.len() }
    }

    #[inline]
    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

// Expiry times.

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

// Blocking pops.

/// Result of the function of a blocking command.
pub(super) type BlockingResult = Result<Executed, Failure>;

/// Builds the [`Run`] of a blocking command, for its entry in the command table. Other commands
/// have `Data(…)` in that place.
pub(super) const fn blocking(
    run: fn(&mut Transaction<'_>, Args<'_>, &mut ReplyBuffer) -> BlockingResult,
    parse_wait: ParseWait,
    empty_reply: EmptyReplyFn,
) -> Run {
    Run::Blocking(BlockingCommand { run, parse_wait, empty_reply })
}

/// Parses the keys and the timeout of a command with the arguments `key [key ...] timeout`, such as
/// `BLPOP`.
pub(super) fn wait_for_all_keys(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(1..args.len() - 1, args.at(args.len() - 1))
}

/// Parses the key and the timeout of a command with the arguments `source destination ... timeout`,
/// such as `BLMOVE`. The command waits only for its source.
pub(super) fn wait_for_source(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(1..2, args.at(args.len() - 1))
}

/// Parses the keys and the timeout of a command with the arguments
/// `timeout numkeys key [key ...] ...`, such as `BLMPOP`.
pub(super) fn wait_for_counted_keys(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(3..parse_keys(args, 2)?.1, args.at(1))
}

fn wait_for_element(keys: Range<usize>, seconds: &[u8]) -> Result<Option<Wait<'static>>, Failure> {
    let seconds = parse_float(seconds).filter(|seconds| *seconds < f64::INFINITY);
    let text = "ERR timeout is not a float or out of range";
    let seconds = seconds.ok_or_else(|| Failure::other(text))?;
    if seconds < 0.0 {
        return Err(Failure::other("ERR timeout is negative"));
    }
    // Redis counts milliseconds in an `i64`, and a longer timeout could overflow the deadline.
    if seconds * 1e3 >= i64::MAX as f64 {
        return Err(Failure::other("ERR timeout is out of range"));
    }
    let timeout = Duration::try_from_secs_f64(seconds).map_err(|_| Failure::other(text))?;
    // As in Redis, a timeout of 0 means waiting for ever.
    let timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
    Ok(Some(Wait {
        keys,
        timeout,
        queue: Some(&[]),
        claim: None,
        may_succeed: has_elements,
        pin: None,
    }))
}

/// Returns true if one of the keys is a list or a sorted set. Such a key always has an element.
fn has_elements(txn: &mut Transaction<'_>, args: Args<'_>, mut keys: Range<usize>) -> bool {
    keys.any(|key| matches!(txn.type_of(args.at(key)), Some(Some(List | SortedSet))))
}

/// Counts the elements of `key` that its blocked clients could take, up to `max`. For a stream,
/// these are the entries that the consumer group with the name `queue` has not delivered yet.
pub(crate) fn count_available(
    txn: &mut Transaction<'_>,
    key: &[u8],
    queue: &[u8],
    max: usize,
) -> usize {
    let count = match txn.type_of(key).flatten() {
        Some(of @ (List | SortedSet)) => txn.read_elements(key, of, |it| it.len().min(max)),
        Some(CollectionType::Stream) => txn.elements(key, CollectionType::Stream).map(|records| {
            let stream = Stream::from(records);
            let next = stream.group(queue).and_then(|group| group.next_id());
            next.map_or(0, |id| stream.range(id..=StreamId::MAX).take(max).count())
        }),
        _ => Ok(0),
    };
    count.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::{ExpireConditions, ExpiryUnit, ranks};
    use crate::commands::arguments::from_unix_millis;
    use crate::protocol::{Failure, with_args};

    #[test]
    fn ranks_count_from_both_ends() {
        assert_eq!(ranks(0, -1, 3), 0..3);
        assert_eq!(ranks(-2, 100, 3), 1..3);
        assert_eq!(ranks(-100, 0, 3), 0..1);
        assert_eq!(ranks(2, 1, 3), 0..0);
        assert_eq!(ranks(3, 5, 3), 0..0);
        assert_eq!(ranks(0, -1, 0), 0..0);
        assert_eq!(ranks(i64::MIN, i64::MAX, 2), 0..2);
    }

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
