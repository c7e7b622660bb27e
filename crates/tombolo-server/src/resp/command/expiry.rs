//! Expiry of keys: EXPIRE, TTL, their variants, and PERSIST.

use std::time::SystemTime;

use tombolo::raw::Change;

use super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply},
    CommandResult, Flow,
    records::Records,
};
use crate::time::{millis, moment};

/// Unit and base of an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Unix time in seconds.
    UnixSeconds,
    /// Unix time in milliseconds.
    UnixMillis,
}

impl Expiry {
    /// Parses the option name that SET and GETEX use.
    pub(crate) fn from_word(word: &[u8]) -> Option<Expiry> {
        let words: [(&[u8], Expiry); 4] = [
            (b"ex", Expiry::Seconds),
            (b"px", Expiry::Millis),
            (b"exat", Expiry::UnixSeconds),
            (b"pxat", Expiry::UnixMillis),
        ];
        words.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|(_, kind)| kind)
    }

    /// Parses a client's `time` as an expiry. Refuses times of 0 and below, as SET does.
    pub(crate) fn positive(
        self,
        time: &[u8],
        now: SystemTime,
        command: &'static str,
    ) -> Result<SystemTime, Failure> {
        let time = parse_i64(time).ok_or(Failure::NotInteger)?;
        let when = if time > 0 { self.resolve(time, now) } else { None };
        when.and_then(|when| u64::try_from(when).ok())
            .map(moment)
            .ok_or(Failure::ExpireTime(command))
    }

    /// Converts `time` to Unix milliseconds, which may be negative. `None` if they overflow.
    pub(crate) fn resolve(self, time: i64, now: SystemTime) -> Option<i64> {
        let base = i64::try_from(millis(now)).ok()?;
        match self {
            Expiry::Seconds => time.checked_mul(1000)?.checked_add(base),
            Expiry::Millis => time.checked_add(base),
            Expiry::UnixSeconds => time.checked_mul(1000),
            Expiry::UnixMillis => Some(time),
        }
    }
}

/// Conditions of EXPIRE: the options NX, XX, GT and LT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Conditions {
    if_none: bool,
    if_some: bool,
    if_later: bool,
    if_earlier: bool,
}

impl Conditions {
    pub(crate) fn parse<'a>(words: impl Iterator<Item = &'a [u8]>) -> Result<Conditions, Failure> {
        let mut given = Conditions::default();
        for word in words {
            match word.to_ascii_lowercase().as_slice() {
                b"nx" => given.if_none = true,
                b"xx" => given.if_some = true,
                b"gt" => given.if_later = true,
                b"lt" => given.if_earlier = true,
                _ => {
                    let word = String::from_utf8_lossy(word);
                    return Err(Failure::other(format!("ERR Unsupported option {word}")));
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

    /// Tests the conditions against the present expiry. A key without expiry counts as infinitely
    /// late.
    pub(crate) fn hold(self, when: i64, current: Option<SystemTime>) -> bool {
        let current = current.map(millis);
        // Compare in 128 bits: `when` may be negative, and the current expiry may not fit into an
        // `i64`.
        let later = current.is_some_and(|current| i128::from(when) > i128::from(current));
        let earlier = current.is_none_or(|current| i128::from(when) < i128::from(current));
        (!self.if_none || current.is_none())
            && (!self.if_some || current.is_some())
            && (!self.if_later || later)
            && (!self.if_earlier || earlier)
    }
}

pub(crate) fn expire(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    change_expiry(records, args, Expiry::Seconds, "expire", reply)
}

pub(crate) fn pexpire(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    change_expiry(records, args, Expiry::Millis, "pexpire", reply)
}

pub(crate) fn expireat(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    change_expiry(records, args, Expiry::UnixSeconds, "expireat", reply)
}

pub(crate) fn pexpireat(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    change_expiry(records, args, Expiry::UnixMillis, "pexpireat", reply)
}

fn change_expiry(
    records: &mut impl Records,
    args: Args<'_>,
    kind: Expiry,
    command: &'static str,
    reply: &mut Reply,
) -> CommandResult {
    let conditions = Conditions::parse(args.from(3))?;
    let time = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
    let now = records.now();
    let when = kind.resolve(time, now).ok_or(Failure::ExpireTime(command))?;
    // Read and change in one step, so that no other write comes between the test and the change.
    let done = records.decide(args.at(1), |found| match found {
        Some(record) if conditions.hold(when, record.expires) => {
            let change = match u64::try_from(when).map(moment) {
                Ok(when) if when > now => Change::Expire { expires: Some(when) },
                // As in Redis, an expiry in the past deletes the key at once.
                _ => Change::Delete,
            };
            (change, true)
        }
        _ => (Change::Keep, false),
    })?;
    reply.integer(done.into());
    Ok(Flow::Next)
}

pub(crate) fn persist(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let done = records.decide(args.at(1), |found| match found {
        Some(record) if record.expires.is_some() => (Change::Expire { expires: None }, true),
        _ => (Change::Keep, false),
    })?;
    reply.integer(done.into());
    Ok(Flow::Next)
}

pub(crate) fn ttl(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let now = millis(records.now());
    tell_expiry(records, args, reply, |when| round_to_seconds(when.saturating_sub(now)))
}

pub(crate) fn pttl(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let now = millis(records.now());
    tell_expiry(records, args, reply, |when| when.saturating_sub(now))
}

pub(crate) fn expiretime(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    tell_expiry(records, args, reply, round_to_seconds)
}

pub(crate) fn pexpiretime(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    tell_expiry(records, args, reply, |when| when)
}

fn tell_expiry(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
    express: impl FnOnce(u64) -> u64,
) -> CommandResult {
    let expires = records.read(args.at(1), |found| found.map(|record| record.expires))?;
    reply.integer(match expires {
        // Redis replies -2 for a missing key, and -1 for a key without expiry.
        None => -2,
        Some(None) => -1,
        Some(Some(when)) => i64::try_from(express(millis(when))).unwrap_or(i64::MAX),
    });
    Ok(Flow::Next)
}

pub(crate) fn round_to_seconds(millis: u64) -> u64 {
    // Redis rounds to the nearest second, too.
    millis.saturating_add(500) / 1000
}

#[cfg(test)]
mod tests {
    use super::{Conditions, Expiry};
    use crate::resp::{command::tests::with_args, failure::Failure};
    use crate::time::moment;

    fn parse(line: &str) -> Result<Conditions, Failure> {
        with_args(line, |args| Conditions::parse(args.from(3)))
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
        for (words, current, expected) in cases {
            let conditions = parse(&format!("expire k 10 {words}")).unwrap();
            assert_eq!(conditions.hold(10, current.map(moment)), expected, "{words} {current:?}");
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
        assert_eq!(Expiry::Seconds.resolve(i64::MAX / 1000, moment(1_000)), None);
        assert_eq!(Expiry::Seconds.resolve(i64::MIN, moment(1_000)), None);
        assert_eq!(Expiry::Millis.resolve(i64::MAX, moment(1)), None);
        assert_eq!(Expiry::Seconds.resolve(-3, moment(1_000)), Some(-2_000));
        assert_eq!(Expiry::UnixMillis.resolve(i64::MAX, moment(1)), Some(i64::MAX));
    }
}
